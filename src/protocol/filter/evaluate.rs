//! Evaluates a filter for one record.
//!
//! A condition is true, false or unknown, as in SQL. A field has any number of values,
//! because headers can repeat and JSON has arrays. A test is true if one value passes it, and
//! unknown if the field has no value. A test of a field in a value that is not JSON could have any
//! result, and so could one that runs out of steps. Such a record is unreadable unless the other
//! tests decide.

use std::cell::Cell;
use std::cmp::Ordering;

use memchr::memmem::Finder;

use super::json::NotJson;
use super::parse::number_in;
use super::{Condition, Field, Literal, Match, Part, Test, Value, json};
use crate::batch::split_schema_id;

const STEPS_PER_RECORD: usize = 10_000;
const STEPS_PER_BYTE: usize = 100;
/// Number of bytes that one step parses or compares.
const BYTES_PER_STEP: usize = 8;

/// Evaluates a condition for a record of `bytes` bytes.
pub(super) fn matches<'a>(
    condition: &Condition,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    headers: impl Iterator<Item = (&'a str, &'a [u8])> + Clone,
    bytes: usize,
) -> Match {
    let steps = Steps(Cell::new(STEPS_PER_RECORD + STEPS_PER_BYTE * bytes));
    let record = Evaluation { key, value, headers, steps };
    let Bounds { lowest, highest } = record.evaluate(condition);
    if lowest == Truth::True {
        Match::Yes
    } else if highest == Truth::True {
        Match::Unreadable
    } else {
        Match::No
    }
}

/// In this order, `AND` is the minimum, and `OR` the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Truth {
    False,
    Unknown,
    True,
}

/// The results that a condition could have if its value were readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Bounds {
    lowest: Truth,
    highest: Truth,
}

impl Truth {
    fn negated(self) -> Self {
        match self {
            Self::False => Self::True,
            Self::Unknown => Self::Unknown,
            Self::True => Self::False,
        }
    }
}

impl Bounds {
    const UNDECIDED: Self = Self { lowest: Truth::False, highest: Truth::True };

    fn exactly(truth: Truth) -> Self {
        Self { lowest: truth, highest: truth }
    }

    fn of(found: Result<Option<bool>, NotJson>) -> Self {
        match found {
            Ok(Some(true)) => Self::exactly(Truth::True),
            Ok(Some(false)) => Self::exactly(Truth::False),
            Ok(None) => Self::exactly(Truth::Unknown),
            Err(NotJson) => Self::UNDECIDED,
        }
    }
}

struct Evaluation<'a, H> {
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    headers: H,
    steps: Steps,
}

impl<'a, H: Iterator<Item = (&'a str, &'a [u8])> + Clone> Evaluation<'a, H> {
    fn evaluate(&self, condition: &Condition) -> Bounds {
        let found = match condition {
            Condition::Constant(constant) => return Bounds::of(Ok(Some(*constant))),
            Condition::HasKey(key) => return Bounds::of(Ok(Some(self.key == Some(key)))),
            Condition::Not(inner) => {
                let Bounds { lowest, highest } = self.evaluate(inner);
                return Bounds { lowest: highest.negated(), highest: lowest.negated() };
            }
            Condition::And(parts) => return self.join(parts, Truth::False, Truth::min),
            Condition::Or(parts) => return self.join(parts, Truth::True, Truth::max),
            Condition::IsNull(field) => {
                self.any(field, &|_| true).map(|found| Some(found.is_none()))
            }
            Condition::IsJson { field, is_object } => {
                let is_wanted = |value: Value<'_>| matches!(value, Value::Object) == *is_object;
                let found = match (field, self.value) {
                    // This test lets a filter skip other formats, but not a damaged object.
                    (Field::Value(None), Some(text)) => {
                        match self.in_json(text, None, &is_wanted) {
                            Err(NotJson) if !json::begins_object(split_schema_id(text).1) => {
                                Ok(None)
                            }
                            found => found,
                        }
                    }
                    _ => self.any(field, &is_wanted),
                };
                found.map(|found| Some(found == Some(true)))
            }
            Condition::Test { field, test, is_negated } => {
                self.any(field, &|value| self.steps.passes(test, value) != *is_negated)
            }
        };
        if self.steps.0.get() == 0 { Bounds::UNDECIDED } else { Bounds::of(found) }
    }

    /// Combines conditions until one of them has the `decisive` result.
    fn join(
        &self,
        parts: &[Condition],
        decisive: Truth,
        combine: fn(Truth, Truth) -> Truth,
    ) -> Bounds {
        let mut result = Bounds::exactly(decisive.negated());
        for part in parts {
            let found = self.evaluate(part);
            result.lowest = combine(result.lowest, found.lowest);
            result.highest = combine(result.highest, found.highest);
            if result == Bounds::exactly(decisive) {
                break;
            }
        }
        result
    }

    /// Like [`json::any`], and counts the steps.
    fn in_json(
        &self,
        text: &[u8],
        path: Option<&str>,
        passes: &dyn Fn(Value<'_>) -> bool,
    ) -> Result<Option<bool>, NotJson> {
        self.steps.take(text.len()).ok_or(NotJson)?;
        json::any(split_schema_id(text).1, path, passes)
    }

    /// Returns true if any value of a field passes a test, and `None` if the field has no value.
    fn any(
        &self,
        field: &Field,
        passes: &dyn Fn(Value<'_>) -> bool,
    ) -> Result<Option<bool>, NotJson> {
        let in_header = |text: &[u8]| {
            let is_array = text.starts_with(b"[");
            let in_array = if is_array { self.in_json(text, None, passes) } else { Err(NotJson) };
            in_array.unwrap_or_else(|NotJson| Some(passes(Value::Untyped(text))))
        };
        Ok(match field {
            Field::Key => self.key.map(Value::Untyped).map(passes),
            Field::Value(None) => self.value.map(Value::Untyped).map(passes),
            Field::Value(Some(path)) => match self.value {
                None | Some([]) => None,
                Some(text) => self.in_json(text, Some(path), passes)?,
            },
            Field::Header(wanted) => {
                let headers = self
                    .headers
                    .clone()
                    .take_while(|(name, _)| self.steps.take(name.len()).is_some());
                headers
                    .filter(|(name, _)| name == wanted)
                    .filter_map(|(_, text)| in_header(text))
                    .max()
            }
        })
    }
}

/// The number of steps that an evaluation has left. At 0, all tests end early with any result.
struct Steps(Cell<usize>);

impl Steps {
    /// Counts the steps for some bytes. Returns `None` if no step is left.
    fn take(&self, bytes: usize) -> Option<()> {
        self.0.set(self.0.get().saturating_sub(1 + bytes / BYTES_PER_STEP));
        (self.0.get() > 0).then_some(())
    }

    fn passes(&self, test: &Test, value: Value<'_>) -> bool {
        match (test, value) {
            (Test::Compare(accepts, literal), _) => {
                self.compare(value, literal).is_some_and(accepts)
            }
            (Test::In(list), _) => {
                // A value of another type is above all items.
                let order =
                    |item| self.compare(value, item).map_or(Ordering::Less, Ordering::reverse);
                list.binary_search_by(order).is_ok()
            }
            (Test::Between(low, high), _) => {
                self.compare(value, low).is_some_and(Ordering::is_ge)
                    && self.compare(value, high).is_some_and(Ordering::is_le)
            }
            (Test::Like { pattern, ignores_case }, Value::Untyped(text) | Value::Text(text)) => {
                // In UTF-8, all bytes of a character except the first begin with the bits 10.
                let characters = text.chunk_by(|_, next| next >> 6 == 0b10);
                self.fits(pattern, characters, *ignores_case)
            }
            (Test::Texts { texts, ignores_case }, Value::Untyped(text) | Value::Text(text)) => {
                if self.take(text.len() + texts.len()).is_none() {
                    false
                } else if *ignores_case {
                    consists_of(&text.to_ascii_lowercase(), texts)
                } else {
                    consists_of(text, texts)
                }
            }
            (Test::Matches(pattern), Value::Untyped(text) | Value::Text(text)) => {
                self.fits(pattern, text.split(|byte| *byte == b'.'), false)
            }
            (Test::Like { .. } | Test::Texts { .. } | Test::Matches(_), _) => false,
        }
    }

    /// Compares a value with a literal. Returns `None` if their types differ.
    fn compare(&self, value: Value<'_>, literal: &Literal) -> Option<Ordering> {
        let (bytes, ordering) = match (value, literal) {
            (Value::Untyped(text) | Value::Text(text), Literal::Text(other)) => {
                (text.len().min(other.len()), Some(text.cmp(other.as_bytes())))
            }
            (Value::Untyped(text), Literal::Number(other)) => {
                (text.len(), number_in(text).and_then(|number| number.compare(*other)))
            }
            (Value::Number(number), Literal::Number(other)) => (0, number.compare(*other)),
            (Value::Bool(true) | Value::Untyped(b"true"), Literal::Bool(other)) => {
                (0, Some(true.cmp(other)))
            }
            (Value::Bool(false) | Value::Untyped(b"false"), Literal::Bool(other)) => {
                (0, Some(false.cmp(other)))
            }
            _ => (0, None),
        };
        self.take(bytes).and(ordering)
    }

    /// Returns true if a pattern covers all units, which are characters or words.
    ///
    /// After a mismatch, only the last [`Part::AnyNumber`] takes one more unit. Extending an
    /// earlier wildcard cannot help, so the time is never exponential.
    fn fits<'a>(
        &self,
        mut pattern: &[Part],
        mut units: impl Iterator<Item = &'a [u8]> + Clone,
        ignores_case: bool,
    ) -> bool {
        let is_same = |unit: &[u8], text: &[u8]| {
            if ignores_case { unit.eq_ignore_ascii_case(text) } else { unit == text }
        };
        let mut after_wildcard = None;
        loop {
            let part = pattern.split_off_first();
            let unit = if matches!(part, Some(Part::AnyNumber)) { None } else { units.next() };
            if self.take(unit.map_or(0, <[u8]>::len)).is_none() {
                return false;
            }
            match (part, unit) {
                (Some(Part::AnyNumber), _) if pattern.is_empty() => return true,
                (Some(Part::AnyNumber), _) => after_wildcard = Some((pattern, units.clone())),
                (part, None) => return part.is_none(),
                (Some(Part::AnyOne), _) => {}
                (Some(Part::Exactly(text)), Some(unit)) if is_same(unit, text.as_bytes()) => {}
                _ => {
                    let Some((rest, later_units)) = &mut after_wildcard else { return false };
                    later_units.next();
                    pattern = rest;
                    units = later_units.clone();
                }
            }
        }
    }
}

/// Returns true if `text` consists of `parts` in their order, with any bytes between them.
fn consists_of(text: &[u8], parts: &[Finder<'_>]) -> bool {
    let [first, middle @ .., last] = parts else {
        return parts.iter().all(|only| only.needle() == text);
    };
    let inner = text.strip_prefix(first.needle()).and_then(|it| it.strip_suffix(last.needle()));
    let Some(mut rest) = inner else { return false };
    for part in middle {
        let Some(start) = part.find(rest) else { return false };
        rest = &rest[start + part.needle().len()..];
    }
    true
}
