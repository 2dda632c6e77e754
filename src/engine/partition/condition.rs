//! Checks the condition of an append: that a key has no record at or after an offset.
//!
//! No state is kept for this. The leader scans its log from the offset to the end, and appends in
//! the same step. The shard does that only within a budget and without waiting for the disk.
//! Otherwise, the caller scans the committed records on another thread, and asks again.
//!
//! INVARIANT: a condition holds only if every offset up to the end of the log was examined. That
//! includes uncommitted records, and those of open and aborted transactions.

use bytes::Bytes;
use quipu_protocol::batch::{Scratch, plain_bytes, verify_stored};

use super::State;
use crate::raft::Group;
use crate::storage::{self, Access, Entry, Kind, LogReader};

/// The size of one read.
const READ_BYTES: usize = 256 << 10;
/// The cost of an entry besides its records, so that the budget also limits small entries.
const ENTRY_BYTES: usize = 64;

/// The reason why the condition of an append has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("the record at offset {0} was stored after the position")]
    Record(u64),
    #[error("records after the position were deleted, compacted or archived, or cannot be read")]
    Unreadable,
    #[error("the partition may have lost records since the position was read")]
    BeforeSkip,
    #[error("the position is beyond the end of the partition")]
    BeyondEnd,
    #[error("the position is too far back to check")]
    TooFarBack,
    #[error("the position has no offset for partition {0}, to which the records belong")]
    MissingPartition(u32),
}

/// The search for records that conflict with an append.
#[derive(Debug, Clone)]
pub struct Condition {
    /// `None` conflicts with any record.
    pub key: Option<Bytes>,
    /// The first offset that is not examined yet.
    pub offset: u64,
    /// The bytes that the search may still examine before it fails with [`Conflict::TooFarBack`].
    pub budget: usize,
    pub reader: LogReader,
}

impl Condition {
    /// Examines the whole log of a leader. `state` includes the uncommitted entries.
    pub(super) fn check(mut self, state: &State, group: &Group) -> Result<(), Conflict> {
        let mut end = group.last_tip().end_offset;
        if self.offset > end {
            return Err(Conflict::BeyondEnd);
        }
        // DURABILITY: the caller may have based its decision on lost records.
        if state.skips().last().is_some_and(|skip| self.offset < skip.end) {
            return Err(Conflict::BeforeSkip);
        }
        if self.offset < state.log_start() {
            return Err(Conflict::Unreadable);
        }
        // The newest entries may not be written yet.
        let mut scratch = Scratch::default();
        for entry in (1..=group.last_index()).rev().map_while(|index| group.entry(index)) {
            if end <= self.offset {
                break;
            }
            if entry.header.kind == Kind::Records {
                if entry.payload.is_empty() || entry.header.end_offset() != end {
                    break;
                }
                self.examine(entry, &mut scratch)?;
                end = entry.header.base_offset;
            }
        }
        self.scan(end, Access::NonBlocking)
    }

    /// Examines the written records before `end`, and advances `offset` past them.
    ///
    /// # Errors
    /// Any [`Conflict`]. A read that would block counts as [`Conflict::TooFarBack`].
    pub fn scan(&mut self, end: u64, access: Access) -> Result<(), Conflict> {
        if self.offset >= end {
            return Ok(());
        }
        let unreadable = |error| match error {
            storage::Error::WouldBlock => Conflict::TooFarBack,
            _ => Conflict::Unreadable,
        };
        let mut scratch = Scratch::default();
        let mut entries = Vec::new();
        let mut index = self.reader.index_of_offset(self.offset, access).map_err(unreadable)?;
        let last = self.reader.index_of_offset(end - 1, access).map_err(unreadable)?;
        while index <= last {
            self.reader.read(index, last, READ_BYTES, access, &mut entries).map_err(unreadable)?;
            index += entries.len() as u64;
            for entry in entries.drain(..) {
                self.spend(ENTRY_BYTES)?;
                if entry.header.kind == Kind::Records && entry.header.base_offset <= self.offset {
                    self.examine(&entry, &mut scratch)?;
                    self.offset = entry.header.end_offset();
                }
            }
        }
        // The offset stops at a gap in the log.
        if self.offset < end { Err(Conflict::Unreadable) } else { Ok(()) }
    }

    fn examine(&mut self, batch: &Entry, scratch: &mut Scratch) -> Result<(), Conflict> {
        if self.key.is_none() {
            return Err(Conflict::Record(self.offset.max(batch.header.base_offset)));
        }
        self.spend(plain_bytes(&batch.payload))?;
        let verified = verify_stored(&batch.payload, None, batch.header.record_count, scratch);
        for record in verified.map_err(|_| Conflict::Unreadable)?.records() {
            let offset = batch.header.base_offset + u64::from(record.offset_delta);
            if offset >= self.offset && record.key == self.key.as_deref() {
                return Err(Conflict::Record(offset));
            }
        }
        Ok(())
    }

    fn spend(&mut self, bytes: usize) -> Result<(), Conflict> {
        self.budget = self.budget.checked_sub(bytes).ok_or(Conflict::TooFarBack)?;
        Ok(())
    }
}
