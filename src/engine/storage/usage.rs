//! The space that the entries of a segment use, for retention.

use std::sync::atomic::{AtomicU64, Ordering};

use super::index::SparseIndex;

const UNKNOWN: u64 = u64::MAX;

/// The length of a segment's entries. Unknown after the segment was opened or truncated, until it
/// is measured. Meanwhile, the whole file counts as records.
#[derive(Debug)]
pub(super) struct Usage {
    /// The end of the entries, if it differs from the end of the segment.
    end: AtomicU64,
    /// Length of the entries with records.
    record_bytes: AtomicU64,
}

impl Usage {
    pub(super) fn new(is_known: bool) -> Self {
        let record_bytes = if is_known { 0 } else { UNKNOWN };
        Self { end: AtomicU64::new(UNKNOWN), record_bytes: AtomicU64::new(record_bytes) }
    }

    pub(super) fn is_known(&self) -> bool {
        self.record_bytes.load(Ordering::Acquire) != UNKNOWN
    }

    pub(super) fn forget(&self) {
        self.record_bytes.store(UNKNOWN, Ordering::Release);
    }

    /// Notes the length of the records in a complete index.
    pub(super) fn note(&self, index: &SparseIndex) {
        self.record_bytes.store(index.record_bytes(), Ordering::Release);
    }

    /// Like [`Self::note`], for a sealed segment whose entries end at `end`.
    pub(super) fn note_sealed(&self, index: &SparseIndex, end: u64) {
        self.end.store(end, Ordering::Relaxed);
        self.note(index);
    }

    /// Returns the length of all entries with the checkpoint, and of those with records. The
    /// segment ends at `end`.
    pub(super) fn bytes(&self, end: u64) -> (u64, u64) {
        let record_bytes = self.record_bytes.load(Ordering::Acquire);
        let bytes = self.end.load(Ordering::Relaxed).min(end);
        (bytes, record_bytes.min(bytes))
    }
}
