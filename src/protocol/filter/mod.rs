//! Filters: conditions that select records by their key, headers and value.
//!
//! ```text
//! region = 'eu' AND value.total >= 100
//! ```
//!
//! The language is the `WHERE` clause of SQL without arithmetic, like the selectors of JMS.
//! `src/docs/reference/filters.md` describes it for users. `parse` has the grammar, `evaluate` the
//! meaning, and `json` finds the fields of a value.
//!
//! Users choose both filters and records, so a filter has limits for its length, for its depth, and
//! for the work that one record can cause.

mod evaluate;
mod json;
mod parse;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use memchr::memmem::Finder;

use crate::batch::RecordView;

/// Maximum length of a filter, in bytes.
pub const FILTER_BYTES_MAX: usize = 4096;

/// A parsed filter. Create it with [`str::parse`].
#[derive(Debug, Clone)]
pub struct Filter {
    condition: Condition,
    text_bytes: usize,
}

/// The result of a filter for one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Match {
    /// The filter selects the record.
    Yes,
    /// The filter does not select the record.
    No,
    /// The result depends on a field of a value that is not JSON, or needs more than 100 steps for
    /// each byte of the record. The record must neither be delivered, which could reveal it, nor be
    /// left out in silence.
    Unreadable,
}

/// The reason why a text is not a filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("at position {position}: expected {expected}, found {found}")]
pub struct SyntaxError {
    /// The number of the first wrong character, counted from 1.
    pub position: usize,
    expected: &'static str,
    found: String,
}

impl Filter {
    /// Returns the filter that selects the records with exactly this key.
    pub fn of_key(key: &[u8]) -> Self {
        Self { condition: Condition::HasKey(key.into()), text_bytes: 0 }
    }

    /// Decides whether the filter selects a record.
    pub fn matches(&self, record: &RecordView<'_>) -> Match {
        let RecordView { key, value, .. } = *record;
        evaluate::matches(
            &self.condition,
            key,
            value,
            record.headers().map(or_empty),
            record.encoded_bytes(),
        )
    }

    /// Like [`Self::matches`], for a decoded record. Each header is a name and a value.
    pub fn matches_parts<'a>(
        &self,
        key: Option<&'a [u8]>,
        value: Option<&'a [u8]>,
        headers: impl Iterator<Item = crate::batch::Header<'a>> + Clone,
    ) -> Match {
        let headers = headers.map(or_empty);
        let header_bytes = headers.clone().map(|(name, value)| name.len() + value.len());
        let bytes = key.into_iter().chain(value).map(<[u8]>::len).chain(header_bytes).sum();
        evaluate::matches(&self.condition, key, value, headers, bytes)
    }

    /// Like [`Self::matches`], for a message of the API.
    pub fn matches_record(&self, record: &crate::proto::v1::LogRecord) -> Match {
        let headers = record.headers.iter().map(|it| (it.name.as_str(), it.value.as_deref()));
        self.matches_parts(record.key.as_deref(), record.value.as_deref(), headers)
    }

    /// Returns the key if the filter is `key = 'text'`.
    pub fn only_key(&self) -> Option<&str> {
        let Condition::Test {
            field: Field::Key,
            test: Test::Compare(accepts, Literal::Text(key)),
            is_negated: false,
        } = &self.condition
        else {
            return None;
        };
        let is_equality = !accepts(Ordering::Less) && !accepts(Ordering::Greater);
        is_equality.then_some(key)
    }

    /// Estimates how often the filter reads each byte of a record, at worst.
    pub fn passes(&self) -> usize {
        1 + self.text_bytes / 8
    }
}

#[derive(Debug, Clone)]
enum Condition {
    Constant(bool),
    /// Compares bytes, unlike the text of a filter.
    HasKey(Box<[u8]>),
    Not(Box<Self>),
    And(Vec<Self>),
    Or(Vec<Self>),
    IsNull(Field),
    /// True if a value of the field is a JSON object, or a scalar.
    IsJson {
        field: Field,
        is_object: bool,
    },
    /// A field can have several values, so `a NOT IN (1)` differs from `NOT a IN (1)`.
    Test {
        field: Field,
        test: Test,
        is_negated: bool,
    },
}

#[derive(Debug, Clone)]
enum Field {
    Key,
    /// A path into the JSON of the value, with dots between the names. `None` is the whole value,
    /// as text.
    Value(Option<String>),
    Header(String),
}

/// A test of one value. All of its literals have the same type.
#[derive(Debug, Clone)]
enum Test {
    Compare(fn(Ordering) -> bool, Literal),
    /// A sorted list.
    In(Vec<Literal>),
    Between(Literal, Literal),
    /// A pattern of characters.
    Like {
        pattern: Vec<Part>,
        ignores_case: bool,
    },
    /// A pattern of characters without `_`: the texts around its `%`, which are searched quickly.
    /// They are in lower case if the test ignores the case.
    Texts {
        texts: Vec<Finder<'static>>,
        ignores_case: bool,
    },
    /// A pattern of words between dots.
    Matches(Vec<Part>),
}

/// A part of a pattern. It stands for characters or for words.
#[derive(Debug, Clone)]
enum Part {
    AnyNumber,
    AnyOne,
    Exactly(String),
}

#[derive(Debug, Clone)]
enum Literal {
    Text(String),
    Number(Number),
    Bool(bool),
}

/// One value of a field.
#[derive(Debug, Clone, Copy)]
enum Value<'a> {
    /// A key, a header or a whole value. It is text, but also a number or a boolean if it looks
    /// like one.
    Untyped(&'a [u8]),
    Text(&'a [u8]),
    Number(Number),
    Bool(bool),
    Object,
}

/// A number. Integers of 64 bits stay exact, because ids above 2^53 are common.
#[derive(Debug, Clone, Copy)]
enum Number {
    Integer(i128),
    Float(f64),
}

impl Literal {
    /// Compares two literals of the same type.
    fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Number(a), Self::Number(b)) => a.compare(*b).expect("no literal is NaN"),
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            _ => unreachable!("the literals of a test have one type"),
        }
    }
}

impl Number {
    fn compare(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Integer(a), Self::Integer(b)) => Some(a.cmp(&b)),
            (Self::Float(a), Self::Float(b)) => a.partial_cmp(&b),
            // The conversion rounds, so equal floats are compared again as integers.
            (Self::Integer(a), Self::Float(b)) => {
                Some((a as f64).partial_cmp(&b)?.then(a.cmp(&(b as i128))))
            }
            (Self::Float(_), Self::Integer(_)) => other.compare(self).map(Ordering::reverse),
        }
    }
}

/// Returns a header as filters read it: a null value counts as an empty one.
fn or_empty((name, value): crate::batch::Header<'_>) -> (&str, &[u8]) {
    (name, value.unwrap_or_default())
}
