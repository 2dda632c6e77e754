//! Tests the values at a path of a JSON document. A tree of the document would need many times the
//! memory of its text, so this module builds none.

use jiter::{Jiter, JiterError, Peek};

use super::parse::number_in;
use super::{Number, Value};

/// The deepest nesting of arrays and objects that a search follows.
const DEPTH_MAX: u8 = 128;
/// .NET's streams write this before their text.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The text is not JSON.
#[derive(Debug, Clone, Copy)]
pub(super) struct NotJson;

impl From<JiterError> for NotJson {
    fn from(_: JiterError) -> Self {
        Self
    }
}

/// Returns true if any value at the path passes a test, and `None` if there is no such value. An
/// array stands for each of its items, and `null` is no value. The path `a.b` finds both
/// `{"a": {"b": 1}}` and `{"a.b": 1}`.
pub(super) fn any(
    text: &[u8],
    path: Option<&str>,
    passes: &dyn Fn(Value<'_>) -> bool,
) -> Result<Option<bool>, NotJson> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    let mut json = Jiter::new(text).with_allow_inf_nan();
    let first = json.peek()?;
    let found = Search { path, passes, depth: 0 }.in_value(&mut json, first)?;
    json.finish()?;
    Ok(found)
}

#[derive(Clone, Copy)]
struct Search<'a> {
    /// The rest of the path. `None` at its end.
    path: Option<&'a str>,
    passes: &'a dyn Fn(Value<'_>) -> bool,
    depth: u8,
}

impl Search<'_> {
    /// Reads the value that begins with `first`.
    fn in_value(self, json: &mut Jiter<'_>, first: Peek) -> Result<Option<bool>, NotJson> {
        if self.depth > DEPTH_MAX {
            return Err(NotJson);
        }
        let inner = Self { depth: self.depth + 1, ..self };
        let value = match (first, self.path) {
            (Peek::Array, _) => return inner.in_items(json),
            (Peek::Object, Some(path)) => return inner.in_fields(json, path),
            (Peek::Null, _) | (_, Some(_)) => {
                json.known_skip(first)?;
                return Ok(None);
            }
            (Peek::Object, None) => {
                json.known_skip(first)?;
                Value::Object
            }
            (Peek::True | Peek::False, None) => Value::Bool(json.known_bool(first)?),
            (Peek::String, None) => Value::Text(json.known_str()?.as_bytes()),
            (_, None) => Value::Number(number_of(json.known_number_bytes(first)?)?),
        };
        Ok(Some((self.passes)(value)))
    }

    fn in_items(self, json: &mut Jiter<'_>) -> Result<Option<bool>, NotJson> {
        let mut found = None;
        let mut next = json.known_array()?;
        while let Some(first) = next {
            found = found.max(self.in_value(json, first)?);
            next = json.array_step()?;
        }
        Ok(found)
    }

    fn in_fields(self, json: &mut Jiter<'_>, path: &str) -> Result<Option<bool>, NotJson> {
        let mut found = None;
        // The rest of the path after the last name that has matched.
        let mut last = None;
        let mut next = json.known_object()?;
        while let Some(name) = next {
            let rest = match path.strip_prefix(name) {
                Some("") => Some(None),
                Some(rest) => rest.strip_prefix('.').map(Some),
                None => None,
            };
            let first = json.peek()?;
            if let Some(rest) = rest {
                let in_field = Search { path: rest, ..self }.in_value(json, first)?;
                // Of two fields with the same name, the last one counts, as in most JSON parsers.
                let is_repeated = last.replace(rest) == Some(rest);
                found = if is_repeated { in_field } else { found.max(in_field) };
            } else {
                json.known_skip(first)?;
            }
            next = json.next_key()?;
        }
        Ok(found)
    }
}

fn number_of(text: &[u8]) -> Result<Number, NotJson> {
    match text {
        b"NaN" => Ok(Number::Float(f64::NAN)),
        b"Infinity" => Ok(Number::Float(f64::INFINITY)),
        b"-Infinity" => Ok(Number::Float(f64::NEG_INFINITY)),
        _ => number_in(text).ok_or(NotJson),
    }
}
