//! The transactional ids that a node lends to Write calls.

use std::sync::{Mutex, PoisonError};

use uuid::Uuid;

/// The start of the names in [`Writers`].
pub(crate) const POOL_PREFIX: &str = "__quipu.";

/// A pool of transactional ids for Write calls without a `writer`, each with its last call number.
/// Each running call borrows one id.
#[derive(Debug, Default)]
pub(crate) struct Writers(Mutex<Vec<Writer>>);

/// The identity of a Write call, by which the coordinator recognizes a retry.
#[derive(Debug, Clone)]
pub(crate) struct Writer {
    pub(crate) name: String,
    /// The number of the call among the calls with this name.
    pub(crate) number: u64,
}

impl Writers {
    /// Borrows a free id, or creates a new one. Returns the id with its next call number.
    pub(crate) fn take(&self) -> Writer {
        let free = self.0.lock().unwrap_or_else(PoisonError::into_inner).pop();
        match free {
            Some(Writer { name, number }) => Writer { name, number: number + 1 },
            None => Writer { name: format!("{POOL_PREFIX}{}", Uuid::new_v4().simple()), number: 1 },
        }
    }

    pub(crate) fn put(&self, writer: Writer) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(writer);
    }
}
