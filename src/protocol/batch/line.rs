//! A record as a line of JSON: `quipu consume -o json` prints it, and `GET /topics/NAME` returns
//! it.
//!
//! Text is a string. Bytes that are not UTF-8 are `{"hex": "ff00"}`. A value of null is a
//! tombstone.

use std::borrow::Cow;

use serde::{Serialize, Serializer};

/// A record as a line of JSON.
#[derive(Debug, Serialize)]
pub struct RecordLine<'a> {
    /// The topic.
    pub topic: &'a str,
    /// The partition.
    pub partition: u32,
    /// The offset in the partition.
    pub offset: u64,
    /// The time when the leader appended the record, in RFC 3339.
    pub append_time: Cow<'a, str>,
    /// The time of the event, in milliseconds since 1970.
    pub event_time_ms: Option<i64>,
    /// The key.
    pub key: Option<HexOrText<'a>>,
    /// The value, without `schema_id`.
    pub value: Option<HexOrText<'a>>,
    /// The id of a schema, if the value is JSON behind such an id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema_id: Option<u32>,
    /// The headers, in the producer's order.
    pub headers: Vec<HeaderLine<'a>>,
}

/// A header in a [`RecordLine`].
#[derive(Debug, Serialize)]
pub struct HeaderLine<'a> {
    /// The name.
    pub name: &'a str,
    /// The value. Null differs from an empty value.
    pub value: Option<HexOrText<'a>>,
}

/// Bytes that are text if possible.
#[derive(Debug, Clone, Copy)]
pub struct HexOrText<'a>(pub &'a [u8]);

#[derive(Serialize)]
struct Hex {
    hex: String,
}

impl Serialize for HexOrText<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => text.serialize(serializer),
            Err(_) => Hex { hex: hex::encode(self.0) }.serialize(serializer),
        }
    }
}
