//! Tests the values at a path of a JSON document. A tree of the document would need many times the
//! memory of its text, so this module builds none.

use std::cell::Cell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::{Number, Value};

/// .NET's streams write this before their text.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// The numbers that Python writes although JSON lacks them, each with its closest value in JSON.
const SPECIAL_NUMBERS: [(&[u8], &[u8]); 2] = [(b"NaN", b"null"), (b"Infinity", b"1e308")];

/// The text is not JSON.
#[derive(Debug, Clone, Copy)]
pub(super) struct NotJson;

/// Returns true if a text begins like a JSON object.
pub(super) fn begins_object(text: &[u8]) -> bool {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text).trim_ascii_start().starts_with(b"{")
}

/// Returns true if any value at the path passes a test, and `None` if there is no such value. An
/// array stands for each of its items, and `null` is no value. The path `a.b` finds both
/// `{"a": {"b": 1}}` and `{"a.b": 1}`.
pub(super) fn any(
    text: &[u8],
    path: Option<&str>,
    passes: &dyn Fn(Value<'_>) -> bool,
) -> Result<Option<bool>, NotJson> {
    let search = |text: &[u8]| {
        let mut document = serde_json::Deserializer::from_slice(text);
        let found = Search { path, passes }.deserialize(&mut document).map_err(|_| NotJson)?;
        document.end().map(|()| found).map_err(|_| NotJson)
    };
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    match search(text) {
        Err(NotJson) if begins_object(text) => search(&without_special_numbers(text)),
        found => found,
    }
}

/// Replaces the [`SPECIAL_NUMBERS`] outside of strings.
///
/// `serde_json` has no option for them. The parser `jiter` has one, but refuses the half of an
/// emoji that JavaScript writes for a truncated text, even in fields that no filter tests.
fn without_special_numbers(mut text: &[u8]) -> Vec<u8> {
    let mut replaced = Vec::with_capacity(text.len());
    let mut is_in_string = false;
    while let Some(&byte) = text.first() {
        let special = SPECIAL_NUMBERS.into_iter().find(|(name, _)| text.starts_with(name));
        let (read, written) = match special {
            Some(special) if !is_in_string => special,
            _ => {
                is_in_string ^= byte == b'"';
                let unit = &text[..text.len().min(if byte == b'\\' { 2 } else { 1 })];
                (unit, unit)
            }
        };
        replaced.extend_from_slice(written);
        text = &text[read.len()..];
    }
    replaced
}

#[derive(Clone, Copy)]
struct Search<'a> {
    /// The rest of the path. `None` at its end.
    path: Option<&'a str>,
    passes: &'a dyn Fn(Value<'_>) -> bool,
}

impl Search<'_> {
    fn test(self, value: Value<'_>) -> Option<bool> {
        self.path.is_none().then(|| (self.passes)(value))
    }
}

impl<'de> DeserializeSeed<'de> for Search<'_> {
    type Value = Option<bool>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Search<'_> {
    type Value = Option<bool>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(self.test(Value::Bool(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(self.test(Value::Number(Number::Integer(value.into()))))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(self.test(Value::Number(Number::Integer(value.into()))))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Self::Value, E> {
        Ok(self.test(Value::Number(Number::Float(value))))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(self.test(Value::Text(value.as_bytes())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(in_item) = items.next_element_seed(self)? {
            found = found.max(in_item);
        }
        Ok(found)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let Some(path) = self.path else {
            IgnoredAny.visit_map(fields)?;
            return Ok(self.test(Value::Object));
        };
        // The rest of the path after the last name that has matched.
        let rest = Cell::new(None);
        let is_wanted = |name: Value<'_>| {
            let Value::Text(name) = name else { return false };
            match path.as_bytes().strip_prefix(name) {
                Some([]) => rest.set(None),
                Some([b'.', ..]) => rest.set(Some(&path[name.len() + 1..])),
                _ => return false,
            }
            true
        };
        let mut found = None;
        let mut last = None;
        while let Some(name) = fields.next_key_seed(Search { path: None, passes: &is_wanted })? {
            if name == Some(true) {
                let in_field = fields.next_value_seed(Self { path: rest.get(), ..self })?;
                // Of two fields with the same name, the last one counts, as in most JSON parsers.
                let is_repeated = last.replace(rest.get()) == Some(rest.get());
                found = if is_repeated { in_field } else { found.max(in_field) };
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }
}
