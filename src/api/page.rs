//! Pages of long lists. Each response stays below the size limit of a message.

use prost::Message;

use super::error::Error;
use super::limits::RESPONSE_BYTES_MAX;

/// Space for the tag and the length of an element, in bytes.
const ELEMENT_HEAD_BYTES: usize = 5;
const PAGE_DEFAULT: u32 = 1_000;
const PAGE_MAX: u32 = 10_000;

/// Returns the number of elements on a page, of which the client has requested `requested`.
pub(crate) fn page_size(requested: u32) -> usize {
    match requested {
        0 => PAGE_DEFAULT as usize,
        size => size.min(PAGE_MAX) as usize,
    }
}

/// The space for lists in a response.
#[derive(Debug)]
pub struct Page {
    bytes_left: usize,
    is_empty: bool,
}

impl Page {
    /// Creates the space beside the other fields of a response.
    pub fn beside(response: &impl Message) -> Self {
        let bytes_left = RESPONSE_BYTES_MAX.saturating_sub(response.encoded_len());
        Self { bytes_left, is_empty: true }
    }

    /// Returns the first elements that fit, at most `count_max`, and the element after them. The
    /// first element of a page always fits, so that each page makes progress.
    pub fn take<T: Message>(
        &mut self,
        elements: impl IntoIterator<Item = T>,
        count_max: usize,
    ) -> (Vec<T>, Option<T>) {
        let mut taken = Vec::new();
        for element in elements {
            let bytes = element.encoded_len() + ELEMENT_HEAD_BYTES;
            let fits = bytes <= self.bytes_left || self.is_empty;
            if taken.len() == count_max || !fits {
                return (taken, Some(element));
            }
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.is_empty = false;
            taken.push(element);
        }
        (taken, None)
    }
}

/// Returns the token of the page that begins with a partition.
pub fn partition_token(topic: &str, partition: u32) -> String {
    format!("{topic}:{partition}")
}

/// Parses the token of a page: the topic and the number of its first partition.
///
/// # Errors
/// The server has not returned this token.
pub fn parse_partition_token(token: &str) -> Result<(&str, u32), Error> {
    if token.is_empty() {
        return Ok(("", 0));
    }
    let start = token.rsplit_once(':').and_then(|(topic, n)| Some((topic, n.parse().ok()?)));
    start.ok_or_else(|| Error::field("page_token", "the token of the previous page"))
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::limits::MESSAGE_BYTES_MAX;
    use quipu_protocol::proto::v1 as api;

    use super::*;

    #[test]
    fn a_page_fits_into_a_message() {
        let offset =
            api::GroupOffset { metadata: "m".repeat(4_096), lag_ms: Some(9), ..Default::default() };
        let empty = api::FetchOffsetsResponse::default();
        let (offsets, next) = Page::beside(&empty).take(vec![offset.clone(); 1_000], 2_000);
        assert!((800..1_000).contains(&offsets.len()), "{} offsets fit", offsets.len());
        assert!(next.is_some());
        let response = api::FetchOffsetsResponse { offsets, ..empty };
        assert!(response.encoded_len() < MESSAGE_BYTES_MAX);
        let mut full = Page::beside(&response);
        assert_eq!(full.take(vec![offset.clone(); 2], 2), (vec![offset.clone()], Some(offset)));
        let small = api::GroupOffset::default();
        assert_eq!(full.take([small.clone()], 0), (vec![], Some(small)));
    }

    #[test]
    fn tokens_name_the_first_partition() {
        assert_eq!(parse_partition_token(&partition_token("t", 7)).unwrap(), ("t", 7));
        assert_eq!(parse_partition_token("").unwrap(), ("", 0));
        assert!(parse_partition_token("t").is_err() && parse_partition_token("t:x").is_err());
    }
}
