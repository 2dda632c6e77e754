//! The text form of a reader's position, such as `0:42,1:7@TOPIC_ID.key-616c696365.lost`.
//!
//! Applications store this text, so it must stay readable. It needs no escaping in a URL, in JSON
//! or in a shell. The libraries of all languages are tested against `proto/positions.json`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::v1::Position;

/// Precedes [`Position::key`] in hexadecimal.
const KEY: &str = ".key-";
/// Precedes [`Position::reading_since_ms`].
const SINCE: &str = ".since-";
/// The suffix of a position with [`Position::includes_lost_records`].
const LOST: &str = ".lost";

/// The error for text that is not a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected the position of a reader, or PARTITION:OFFSET pairs such as 0:42,1:7")]
pub struct InvalidPosition;

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, (partition, offset)) in BTreeMap::from_iter(&self.offsets).iter().enumerate() {
            write!(f, "{}{partition}:{offset}", if n == 0 { "" } else { "," })?;
        }
        if !self.topic_id.is_empty() {
            write!(f, "@{}", self.topic_id)?;
        }
        if let Some(key) = &self.key {
            write!(f, "{KEY}{}", hex::encode(key))?;
        }
        if self.reading_since_ms > 0 {
            write!(f, "{SINCE}{}", self.reading_since_ms)?;
        }
        if self.includes_lost_records {
            f.write_str(LOST)?;
        }
        Ok(())
    }
}

impl FromStr for Position {
    type Err = InvalidPosition;

    /// Parses the text form. The empty text is the position before all records.
    fn from_str(text: &str) -> Result<Self, InvalidPosition> {
        let mut position = Self::default();
        let mut rest = text;
        if let Some(before) = rest.strip_suffix(LOST) {
            position.includes_lost_records = true;
            rest = before;
        }
        if let Some((before, since_ms)) = rest.split_once(SINCE) {
            position.reading_since_ms = number::<i64>(since_ms)?.cast_unsigned();
            rest = before;
        }
        if let Some((before, key)) = rest.split_once(KEY) {
            position.key = Some(hex::decode(key).map_err(|_| InvalidPosition)?.into());
            rest = before;
        }
        if let Some((before, id)) = rest.split_once('@') {
            if id.len() != 36 || !id.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit()) {
                return Err(InvalidPosition);
            }
            id.clone_into(&mut position.topic_id);
            rest = before;
        }
        if rest.is_empty() {
            return Ok(position);
        }
        for pair in rest.split(',') {
            let (partition, offset) = pair.split_once(':').ok_or(InvalidPosition)?;
            let offset = number::<i64>(offset)?.cast_unsigned();
            if position.offsets.insert(number(partition)?, offset).is_some() {
                return Err(InvalidPosition);
            }
        }
        Ok(position)
    }
}

impl Serialize for Position {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Position {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

fn number<T: FromStr>(digits: &str) -> Result<T, InvalidPosition> {
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(InvalidPosition);
    }
    digits.parse().map_err(|_| InvalidPosition)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn the_common_test_vectors_hold() {
        let vectors: Value =
            serde_json::from_str(include_str!("../../../proto/positions.json")).unwrap();
        for valid in vectors["valid"].as_array().unwrap() {
            let expected = Position {
                offsets: from_value(valid["offsets"].clone()).unwrap(),
                topic_id: valid["topic_id"].as_str().unwrap_or_default().to_owned(),
                key: valid["key_hex"].as_str().map(|key| hex::decode(key).unwrap().into()),
                includes_lost_records: valid["lost"] == true,
                reading_since_ms: valid["since_ms"].as_u64().unwrap_or(0),
            };
            assert_eq!(from_value::<Position>(valid["text"].clone()).unwrap(), expected);
            assert_eq!(&json!(expected), valid.get("canonical").unwrap_or(&valid["text"]));
        }
        for invalid in vectors["invalid"].as_array().unwrap() {
            assert!(from_value::<Position>(invalid.clone()).is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn any_position_survives_its_text(
            offsets in prop::collection::hash_map(any::<u32>(), 0..=i64::MAX as u64, 0..4),
            topic_id in "([0-9a-f-]{36})?",
            key: Option<Vec<u8>>,
            includes_lost_records: bool,
            reading_since_ms in 0..=i64::MAX as u64,
        ) {
            let offsets = offsets.into_iter().collect();
            let key = key.map(Into::into);
            let position =
                Position { offsets, topic_id, key, includes_lost_records, reading_since_ms };
            prop_assert_eq!(position.to_string().parse(), Ok(position));
        }

        #[test]
        fn any_text_is_refused_or_has_one_meaning(
            text in concat!(
                r"([0-9]{1,20}:[-+]?[0-9]{1,20},?|@[0-9a-fé-]{35,36}|",
                r"\.key-[0-9a-fé]{0,4}|\.lost|.){0,5}",
            ),
        ) {
            if let Ok(position) = text.parse::<Position>() {
                prop_assert_eq!(position.to_string().parse(), Ok(position));
            }
        }
    }
}
