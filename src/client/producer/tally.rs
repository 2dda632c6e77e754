//! Counts the records of a producer by their outcomes, so that a flush can report them.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard};

use crate::Error;

/// The records of a producer that are not stored.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The records without an outcome. An outcome can be counted just before its record.
    pending: AtomicI64,
    /// The number of records that have failed since the last report, and the error to report.
    failed: Mutex<Option<(u64, Error)>>,
}

impl Tally {
    pub(super) fn on_accepted(&self) {
        self.pending.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn on_stored(&self, records: usize) {
        self.pending.fetch_sub(records as i64, Ordering::Relaxed);
    }

    pub(super) fn on_failed(&self, records: usize, error: &Error) {
        let mut failed = self.failed();
        let (count, reported) = failed.get_or_insert_with(|| (0, error.clone()));
        *count += records as u64;
        // Any other error would tell the application that none of the records is stored.
        if !matches!(reported, Error::OutcomeUnknown(_)) {
            *reported = error.clone();
        }
        self.pending.fetch_sub(records as i64, Ordering::Relaxed);
    }

    /// Reports the failures since the last report, and the pending records if they are late.
    pub(super) fn report(&self, is_late: bool) -> Result<(), Error> {
        let mut failures = self.failed();
        let pending = if is_late { self.pending.load(Ordering::Relaxed).max(0) as u64 } else { 0 };
        match failures.take() {
            Some((failed, cause)) => {
                Err(Error::Undelivered { failed, pending, cause: Some(Box::new(cause)) })
            }
            None if pending > 0 => Err(Error::Undelivered { failed: 0, pending, cause: None }),
            None => Ok(()),
        }
    }

    fn failed(&self) -> MutexGuard<'_, Option<(u64, Error)>> {
        self.failed.lock().expect("no thread panics with the lock")
    }
}
