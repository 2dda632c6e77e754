//! Decodes replicated state: commands in logs, and checkpoints. Also the identity of a node, which
//! it writes again.
//!
//! Protobuf skips fields that it does not know. A replica that skips a part of a command differs
//! from the others from then on. So replicas accept only the bytes that their own version writes.

use prost::Message;

/// Reason why bytes are not a message of replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// No version writes such bytes.
    #[error("it is damaged")]
    Malformed,
    /// A newer version wrote the message: it has fields that this version does not know.
    #[error("it has parts that this version does not know; upgrade this node")]
    Unknown,
}

/// Decodes a message. Accepts only the bytes to which this version encodes it.
///
/// # Errors
/// [`DecodeError`].
pub fn decode<M: Message + Default>(bytes: &[u8]) -> Result<M, DecodeError> {
    let message = M::decode(bytes).map_err(|_| DecodeError::Malformed)?;
    if message.encode_to_vec() == bytes { Ok(message) } else { Err(DecodeError::Unknown) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, PartialEq, Message)]
    struct Old {
        #[prost(uint32, tag = "1")]
        number: u32,
    }

    #[derive(Clone, Copy, PartialEq, Message)]
    struct New {
        #[prost(uint32, tag = "1")]
        number: u32,
        #[prost(bool, tag = "2")]
        is_doubled: bool,
    }

    #[test]
    fn a_field_of_a_newer_version_is_refused_only_if_it_is_used() {
        let new = |is_doubled| New { number: 7, is_doubled }.encode_to_vec();
        assert_eq!(decode(&new(false)), Ok(Old { number: 7 }));
        assert_eq!(decode::<Old>(&new(true)), Err(DecodeError::Unknown));
        assert_eq!(decode::<Old>(&[8]), Err(DecodeError::Malformed));
        assert_eq!(decode::<Old>(&[8, 0]), Err(DecodeError::Unknown), "0 is encoded as nothing");
    }
}
