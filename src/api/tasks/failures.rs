//! The failures of one step of a task.

use std::collections::BTreeMap;
use std::fmt::Display;

/// The maximum number of failures of a step. One cause often fails the work for thousands of
/// partitions.
const FAILURES_MAX: usize = 100;

/// The first error for each subject of a step.
///
/// A subject is written as in the findings of `quipu doctor`, such as `orders/3`, `group billing`
/// or `link hq`, and is empty for the task as a whole. Only users who may see the subject see its
/// error.
#[derive(Debug, Clone, Default)]
pub struct Failures(pub(super) BTreeMap<String, String>);

impl Failures {
    /// Returns a failure of the task as a whole.
    pub fn of(error: impl Display) -> Self {
        Self::about(String::new(), error)
    }

    /// Returns the failure of one subject.
    pub fn about(subject: String, error: impl Display) -> Self {
        Self(BTreeMap::from([(subject, error.to_string())]))
    }

    /// Adds the failure of a subject, so that the step can continue with the other subjects.
    pub fn add(&mut self, subject: String, error: impl Display) {
        self.0.entry(subject).or_insert_with(|| error.to_string());
        // Each step keeps the same subjects, whatever its order is. Otherwise, no failure would
        // seem to last.
        if self.0.len() > FAILURES_MAX {
            self.0.pop_last();
        }
    }

    /// Adds the failures of a part of the step.
    pub fn merge(&mut self, result: Result<(), impl Into<Self>>) {
        if let Err(failures) = result {
            for (subject, error) in failures.into().0 {
                self.add(subject, error);
            }
        }
    }

    pub fn into_result(self) -> Result<(), Self> {
        if self.0.is_empty() { Ok(()) } else { Err(self) }
    }
}

impl<E: std::error::Error> From<E> for Failures {
    fn from(error: E) -> Self {
        Self::of(error)
    }
}
