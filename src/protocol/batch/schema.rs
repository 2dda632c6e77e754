//! Values that begin with the id of a schema.
//!
//! The serializers for a schema registry put a zero byte and the id of the schema, as four
//! big-endian bytes, before each value.

use serde::de::IgnoredAny;

/// Splits a value into the id of its schema and its JSON object or array. Returns any other value
/// as it is, without an id.
pub fn split_schema_id(value: &[u8]) -> (Option<u32>, &[u8]) {
    if let [0, a, b, c, d, json @ ..] = value
        && matches!(json.trim_ascii_start().first(), Some(b'{' | b'['))
        && serde_json::from_slice::<IgnoredAny>(json).is_ok()
    {
        return (Some(u32::from_be_bytes([*a, *b, *c, *d])), json);
    }
    (None, value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_json_loses_the_id_of_its_schema() {
        assert_eq!(split_schema_id(b"\0\0\0\x01\x02{\"a\": 1}"), (Some(258), &b"{\"a\": 1}"[..]));
        for other in [&b"\0\0\0\0\x01{avro"[..], b"\0\0\0\0\x017", b"\0\0\0\0\x01", b"{}"] {
            assert_eq!(split_schema_id(other), (None, other));
        }
    }
}
