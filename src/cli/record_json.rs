//! Records as lines of JSON: `consume` and `topic export` write them, `produce` and `topic import`
//! read them.
//!
//! Text is a string. Bytes that are not UTF-8 are `{"hex": "ff00"}`. A value of null is a
//! tombstone. In an input, any other JSON as a key or value stands for its own text.

use bytes::Bytes;
use quipu_client::Record;
use quipu_protocol::batch::{HeaderLine, HexOrText, RecordLine, split_schema_id};
use quipu_protocol::types::text::time;
use quipu_protocol::types::{DefaultZone, parse_time};
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

const ONE_OBJECT: &str = "each line must be one whole JSON object; `jq -c .` joins the lines of \
                          an object, and `jq -c '.[]'` splits an array";

/// Returns the line of a record.
pub(super) fn line(record: &Record) -> RecordLine<'_> {
    let headers = record
        .headers
        .iter()
        .map(|h| HeaderLine { name: &h.name, value: h.value.as_deref().map(HexOrText) });
    let value = record.value.as_deref().map(split_schema_id);
    RecordLine {
        topic: &record.topic,
        partition: record.partition,
        offset: record.offset,
        append_time: time(record.append_time_ms).into(),
        event_time_ms: record.event_time_ms,
        key: record.key.as_deref().map(HexOrText),
        value: value.map(|(_, value)| HexOrText(value)),
        schema_id: value.and_then(|(id, _)| id),
        headers: headers.collect(),
    }
}

/// A record that is read.
///
/// * Only `value` is required. So a misspelled field is an error and no tombstone.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InputLine {
    #[serde(rename = "topic")]
    _topic: Option<String>,
    pub(super) partition: Option<u32>,
    #[serde(rename = "offset")]
    _offset: Option<u64>,
    append_time: Option<String>,
    /// [`Self::parse`] falls back to `append_time`, so that a copy keeps the time of its original.
    pub(super) event_time_ms: Option<i64>,
    #[serde(default, deserialize_with = "optional_bytes")]
    pub(super) key: Option<Bytes>,
    #[serde(deserialize_with = "optional_bytes")]
    pub(super) value: Option<Bytes>,
    /// [`Self::parse`] puts it back in front of the value.
    schema_id: Option<u32>,
    #[serde(default)]
    pub(super) headers: Vec<InputHeader>,
}

/// A header that is read.
#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InputHeader {
    pub(super) name: String,
    #[serde(deserialize_with = "optional_bytes")]
    pub(super) value: Option<Bytes>,
}

impl InputLine {
    /// Parses a line.
    ///
    /// # Errors
    /// The position and the reason, for the user.
    pub(super) fn parse(line: &[u8]) -> Result<Self, serde_json::Error> {
        if !line.trim_ascii_start().starts_with(b"{") {
            return Err(serde_json::Error::custom(ONE_OBJECT));
        }
        let parsed = serde_json::from_slice::<Self>(line).or_else(|error| match quote_json(line) {
            Some(quoted) => serde_json::from_slice(&quoted),
            None if error.is_eof() => Err(serde_json::Error::custom(ONE_OBJECT)),
            None => Err(error),
        });
        // The caller knows the number of the line.
        let mut parsed = parsed.map_err(|error| {
            serde_json::Error::custom(error.to_string().replace(" at line 1 column", " at column"))
        })?;
        if let (None, Some(text)) = (parsed.event_time_ms, &parsed.append_time) {
            let invalid = |_| serde_json::Error::custom("`append_time` must be a time of RFC 3339");
            parsed.event_time_ms = Some(parse_time(text, DefaultZone::Utc).map_err(invalid)?);
        }
        if let Some(id) = parsed.schema_id {
            let Some(value) = &parsed.value else {
                return Err(serde::de::Error::custom("a `schema_id` needs a value"));
            };
            parsed.value = Some([&[0][..], &id.to_be_bytes(), value].concat().into());
        }
        Ok(parsed)
    }
}

fn optional_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.into())),
        other => match hex_in(&other).map(hex::decode) {
            Some(Ok(bytes)) => Ok(Some(bytes.into())),
            Some(Err(_)) => Err(D::Error::custom("invalid hex: use pairs of 0-9 a-f")),
            None => Err(D::Error::custom(r#"use a string, or {"hex": "ff00"} for other bytes"#)),
        },
    }
}

/// Returns the digits in `{"hex": "ff00"}`, and `None` for any other JSON.
fn hex_in(value: &Value) -> Option<&str> {
    value.as_object().filter(|fields| fields.len() == 1)?.get("hex")?.as_str()
}

/// Rewrites a line so that JSON in its key and value becomes a string with exactly that text.
/// Parsing and printing the JSON would round its numbers. Returns `None` if the line is not JSON.
fn quote_json(line: &[u8]) -> Option<Vec<u8>> {
    serde_json::from_slice::<IgnoredAny>(line).ok()?;
    // Splits off the JSON that follows one of `{`, `:` and `,`.
    let next = |rest| {
        let rest = <[u8]>::trim_ascii_start(rest).get(1..)?.trim_ascii_start();
        let mut values = serde_json::Deserializer::from_slice(rest).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        Some(rest.split_at(values.byte_offset()))
    };
    let mut fields = Vec::new();
    let mut rest = line;
    while let Some((name, after_name)) = next(rest) {
        let (text, after) = next(after_name)?;
        let is_bytes = serde_json::from_slice::<Value>(text)
            .is_ok_and(|value| value.is_null() || value.is_string() || hex_in(&value).is_some());
        let text = if matches!(name, br#""key""# | br#""value""#) && !is_bytes {
            serde_json::to_vec(std::str::from_utf8(text).ok()?).ok()?
        } else {
            text.to_vec()
        };
        fields.push([name, b":", &text].concat());
        rest = after;
    }
    Some([&b"{"[..], &fields.join(&b','), b"}"].concat())
}

#[cfg(test)]
mod tests {
    use quipu_client::Header;

    use super::*;

    fn record() -> Record {
        Record {
            topic: "t".into(),
            partition: 1,
            offset: 2,
            leader_epoch: 1,
            append_time_ms: 0,
            key: None,
            value: Some(vec![0xff, 0x0a].into()),
            headers: vec![Header { name: "h".into(), value: Some("v".into()) }],
            event_time_ms: Some(3),
        }
    }

    #[test]
    fn text_is_a_string_and_other_bytes_are_hexadecimal() {
        assert_eq!(
            serde_json::to_string(&line(&record())).unwrap(),
            r#"{"topic":"t","partition":1,"offset":2,"append_time":"1970-01-01T00:00:00.000Z","#
                .to_owned()
                + r#""event_time_ms":3,"key":null,"value":{"hex":"ff0a"},"#
                + r#""headers":[{"name":"h","value":"v"}]}"#
        );
    }

    #[test]
    fn a_written_line_is_read_as_the_same_record() {
        for (key, value) in [
            (None, Some(&b"text"[..])),
            (Some(&b"\xff\x00"[..]), None),
            (Some(&b""[..]), Some(&b"\x80"[..])),
            (None, Some(&b"\0\0\0\x01\x02{\"behind\": \"a schema id\"}"[..])),
        ] {
            let bytes = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
            let record = Record { key: key.map(bytes), value: value.map(bytes), ..record() };
            let written = serde_json::to_vec(&line(&record)).unwrap();
            let read = InputLine::parse(&written).unwrap();
            assert_eq!((read.key, read.value), (record.key, record.value));
            assert_eq!((read.partition, read.event_time_ms), (Some(1), Some(3)));
            assert_eq!(read.headers, [InputHeader { name: "h".into(), value: Some("v".into()) }]);
        }
    }

    #[test]
    fn a_line_that_is_no_record_is_rejected_with_the_reason() {
        let error = |line: &str| InputLine::parse(line.as_bytes()).unwrap_err().to_string();
        assert!(error(r#"{"key":"k"}"#).contains("missing field `value`"));
        assert!(error(r#"{"vaule":"v"}"#).contains("unknown field `vaule`"));
        assert!(error(r#"{"value":{"a":1},"vaule":2}"#).contains("unknown field `vaule`"));
        assert!(error("{").contains("one whole JSON object"));
        assert!(error(r#"{"value":{"hex":"f"}}"#).contains("use pairs of 0-9 a-f"));
        assert!(error(r#"{"value":{"hex":"+f"}}"#).contains("use pairs of 0-9 a-f"));
        assert!(InputLine::parse(br#"{"value":null}"#).unwrap().value.is_none());
    }
}
