//! Evaluates a filter for one record.
//!
//! A condition is true, false or unknown (`None`), as in SQL. A field has any number of values,
//! because headers can repeat and JSON has arrays. A test is true if one value passes it, and
//! unknown if the field has no value.

use std::cell::Cell;
use std::cmp::Ordering;

use super::parse::number_in;
use super::{Condition, Field, Literal, Part, Test, Value, json};
use crate::batch::split_schema_id;

const STEPS_PER_RECORD: usize = 10_000;
const STEPS_PER_BYTE: usize = 100;
/// Number of bytes that one step parses or compares.
const BYTES_PER_STEP: usize = 8;

/// Returns true if a record of `bytes` bytes meets the condition, or needs too many steps.
pub(super) fn matches<'a>(
    condition: &Condition,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    headers: impl Iterator<Item = (&'a str, &'a [u8])> + Clone,
    bytes: usize,
) -> bool {
    let steps = Steps(Cell::new(STEPS_PER_RECORD + STEPS_PER_BYTE * bytes));
    let record = Evaluation { key, value, headers, steps };
    record.evaluate(condition) == Some(true) || record.steps.0.get() == 0
}

struct Evaluation<'a, H> {
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    headers: H,
    steps: Steps,
}

impl<'a, H: Iterator<Item = (&'a str, &'a [u8])> + Clone> Evaluation<'a, H> {
    fn evaluate(&self, condition: &Condition) -> Option<bool> {
        match condition {
            Condition::Constant(constant) => Some(*constant),
            Condition::HasKey(key) => Some(self.key == Some(key)),
            Condition::Not(inner) => self.evaluate(inner).map(|is_true| !is_true),
            Condition::And(parts) => self.join(parts, false),
            Condition::Or(parts) => self.join(parts, true),
            Condition::IsNull(field) => Some(self.any(field, &|_| true).is_none()),
            Condition::IsJson { field, is_object } => {
                let is_wanted = |value: Value<'_>| matches!(value, Value::Object) == *is_object;
                let found = match field {
                    Field::Value(None) => {
                        self.value.and_then(|text| self.in_json(text, None, &is_wanted)?)
                    }
                    _ => self.any(field, &is_wanted),
                };
                Some(found == Some(true))
            }
            Condition::Test { field, test, is_negated } => {
                self.any(field, &|value| self.steps.passes(test, value) != *is_negated)
            }
        }
    }

    /// Evaluates conditions until one of them has the `decisive` result.
    fn join(&self, parts: &[Condition], decisive: bool) -> Option<bool> {
        let mut result = Some(!decisive);
        for part in parts {
            match self.evaluate(part) {
                Some(found) if found == decisive => return Some(decisive),
                Some(_) => {}
                None => result = None,
            }
        }
        result
    }

    /// Like [`json::any`]. Returns `None` if the text is not JSON.
    #[expect(
        clippy::option_option,
        reason = "a text that is not JSON differs from a missing value"
    )]
    fn in_json(
        &self,
        text: &[u8],
        path: Option<&str>,
        passes: &dyn Fn(Value<'_>) -> bool,
    ) -> Option<Option<bool>> {
        self.steps.take(text.len())?;
        json::any(split_schema_id(text).1, path, passes).ok()
    }

    /// Returns true if any value of a field passes a test, and `None` if the field has no value.
    fn any(&self, field: &Field, passes: &dyn Fn(Value<'_>) -> bool) -> Option<bool> {
        let in_header = |text: &[u8]| {
            let in_array =
                if text.starts_with(b"[") { self.in_json(text, None, passes) } else { None };
            in_array.unwrap_or_else(|| Some(passes(Value::Untyped(text))))
        };
        match field {
            Field::Key => self.key.map(Value::Untyped).map(passes),
            Field::Value(None) => self.value.map(Value::Untyped).map(passes),
            Field::Value(Some(path)) => self.in_json(self.value?, Some(path), passes)?,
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
        }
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
            (Test::Matches(pattern), Value::Untyped(text) | Value::Text(text)) => {
                self.fits(pattern, text.split(|byte| *byte == b'.'), false)
            }
            (Test::Like { .. } | Test::Matches(_), _) => false,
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
