//! The text form of a reader's position.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use super::v1::ReadPosition;

/// The suffix of a position with [`ReadPosition::includes_lost_records`].
const LOST: &str = ".lost";

impl fmt::Display for ReadPosition {
    /// Writes the form that [`FromStr`] parses, which omits the key and needs no escaping in a URL.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, (partition, offset)) in BTreeMap::from_iter(&self.offsets).iter().enumerate() {
            write!(f, "{}{partition}:{offset}", if n == 0 { "" } else { "," })?;
        }
        if !self.topic_id.is_empty() {
            write!(f, "@{}", self.topic_id)?;
        }
        if self.includes_lost_records {
            f.write_str(LOST)?;
        }
        Ok(())
    }
}

impl FromStr for ReadPosition {
    type Err = &'static str;

    /// Parses pairs of a partition and its next offset, such as `0:42,1:7`, optionally followed by
    /// `@` and the id of the topic, and by `.lost`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let includes_lost_records = text.ends_with(LOST);
        let text = text.trim_end_matches(LOST);
        let (text, topic_id) = text.split_once('@').unwrap_or((text, ""));
        let pair = |pair: &str| {
            let (partition, offset) = pair.split_once(':')?;
            partition.parse::<u32>().ok().zip(offset.parse::<u64>().ok())
        };
        let offsets = text.split(',').map(pair).collect::<Option<_>>();
        let offsets = offsets.ok_or("expected PARTITION:OFFSET pairs, such as 0:42,1:7")?;
        Ok(Self { offsets, topic_id: topic_id.to_owned(), includes_lost_records, key: None })
    }
}
