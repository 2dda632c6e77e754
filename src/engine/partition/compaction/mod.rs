//! Compaction by key: removes the records of a partition that a later one with the same key has
//! replaced.
//!
//! The leader decides up to which offset to compact, and writes that as a [`Compact`] command
//! (`decision.rs`). Each replica then compacts its own log (`pass.rs`). A replica that lacks
//! compacted records gets them from another replica (`transfer.rs`).
//!
//! A tombstone is a record that deletes its key. It stays until no replica has an earlier record of
//! the key. Otherwise, the key would return when another replica takes over.
//!
//! # Invariants
//! * An earlier record also holds back a tombstone if it remains only in a segment, because new
//!   replicas receive all entries of the segments.

mod decision;
mod pass;
mod transfer;
mod writer;

use std::time::Duration;

use quipu_protocol::batch;

pub use self::decision::CompactFacts;
pub use self::pass::{CompactReport, Pass, compact};
pub use self::transfer::{RecordTransfer, TransferredRecords};
use super::command::Compact;
use super::fetch::FetchError;
use super::producers::RETRY_WINDOW_MS;
use crate::storage::{self, LogReader};

/// The configuration of compaction by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactionConfig {
    /// All records stay for this time. Until then, producers repeat batches, and replicas that were
    /// away for a moment need their entries.
    pub delay: Duration,
    /// Memory for the keys of a partition.
    pub memory_bytes: usize,
    /// The maximum rate at which records are read.
    pub bytes_per_second: u64,
}

impl Default for CompactionConfig {
    fn default() -> Self {
        Self {
            delay: Duration::from_millis(RETRY_WINDOW_MS.cast_unsigned()),
            memory_bytes: 64 << 20,
            bytes_per_second: 64 << 20,
        }
    }
}

impl CompactionConfig {
    /// Returns the time between two checks of all partitions.
    pub fn interval(&self) -> Duration {
        (self.delay / 5).clamp(Duration::from_millis(100), Duration::from_secs(60))
    }
}

/// Reason why a pass or a transfer ended early.
#[derive(Debug, thiserror::Error)]
pub enum CompactError {
    /// A record cannot be read.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The content of an entry is not a valid record batch.
    #[error("the record batch at offset {offset} is invalid: {error}")]
    Batch { offset: u64, error: batch::Error },
    /// No other replica has returned records.
    #[error("the records from offset {offset} on are missing: {reason}")]
    Missing { offset: u64, reason: String },
    /// A bug in Quipu. The node has logged the panic.
    #[error("the thread panicked; please report it")]
    Panicked,
    /// The replica stops, or another thread has changed the compacted records. The next pass
    /// continues.
    #[error("the log has changed")]
    Changed,
}

/// Returns true if a replica has something to compact.
pub fn is_compaction_due(reader: &LogReader, goal: &Compact) -> bool {
    let state = reader.compacted();
    goal.before > state.compared_before || goal.removable_before() > state.first_deletion
}

/// Returns the offset before which no record replaces another one that a replica still has.
///
/// DURABILITY: the segments count, too. A new replica gets all their entries, even if readers get
/// compacted records instead.
pub fn compacted_before(reader: &LogReader) -> u64 {
    reader.compacted().compared_before.min(reader.segments()[0].base_offset())
}
