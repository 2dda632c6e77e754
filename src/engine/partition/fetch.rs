//! Reads committed records from the log of a replica.
//!
//! # Invariants
//! * The log start offset includes the records that are only in the bucket. If it were the first
//!   offset on disk, retention would delete them.
//! * A reader can wait at any offset up to the end that includes open transactions, because Kafka
//!   clients with `read_uncommitted` are given that end.

use std::ops::Range;

use super::transaction::outcomes::Outcomes;
use crate::raft::ReplicaStatus;
use crate::storage::{self, Access, Entry, Kind, LogReader};

/// Result of a fetch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fetched {
    /// Record batches, in order. The first may start below the requested offset.
    pub batches: Vec<Entry>,
    /// Offset to continue from.
    pub next_offset: u64,
    /// High watermark at the time of the read. All returned records are below it.
    pub high_watermark: u64,
    /// First readable offset.
    pub log_start: u64,
    /// True if the requested offset is in a skip, which ends at `next_offset`.
    pub is_skip: bool,
}

/// Reason why a fetch failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The offset is not in the log, or not committed.
    #[error(
        "offset {requested} cannot be read: the partition starts at {log_start} and ends before \
         {high_watermark}"
    )]
    OutOfRange {
        /// The requested offset.
        requested: u64,
        /// First readable offset.
        log_start: u64,
        /// High watermark, exclusive.
        high_watermark: u64,
    },
    /// The record is only in the bucket.
    #[error("offset {0} is only in the bucket")]
    Archived(u64),
    /// An error of the storage engine. After [`storage::Error::WouldBlock`], the caller reads again
    /// on a thread that may block.
    #[error(transparent)]
    Storage(#[from] storage::Error),
}

/// The committed records of a replica, according to its status at one moment.
#[derive(Debug, Clone, Copy)]
pub struct CommittedLog<'a> {
    pub reader: &'a LogReader,
    pub status: ReplicaStatus,
    pub outcomes: &'a Outcomes,
}

impl CommittedLog<'_> {
    /// Returns the first readable offset. An entry in the log advances it on all replicas, and a
    /// size limit deletes segments on each replica by itself.
    pub fn log_start(&self) -> u64 {
        self.log_start_with(self.reader.log_start_offset())
    }

    pub(super) fn log_start_with(&self, disk_start: u64) -> u64 {
        let local_start =
            disk_start.max(self.status.archived.map_or(0, |archived| archived.inherited_end));
        let stored_start = match self.status.archived {
            Some(archived) if archived.end_offset >= local_start => {
                archived.start_offset.min(local_start)
            }
            // A size limit has deleted records after the archive, so the archive has expired, too.
            Some(_) => local_start,
            None => local_start,
        };
        self.status.log_start.max(stored_start)
    }

    /// Returns the first offset on the disk. Earlier records are deleted, or only in the bucket.
    pub fn local_start(&self) -> u64 {
        self.reader
            .log_start_offset()
            .max(self.status.archived.map_or(0, |archived| archived.inherited_end))
    }

    /// Returns false if the replica has copied compacted records, and lacks later ones that have
    /// replaced others. A reader that stops at its end would miss keys.
    pub fn has_latest_records(&self) -> bool {
        self.reader.compacted_end() == 0
            || self.reader.compacted().replaced_before <= self.status.high_watermark
    }

    /// Reads the record batches with these offsets. Returns about `bytes_max` bytes, but at least
    /// one batch if there is any.
    ///
    /// # Errors
    /// [`FetchError`].
    pub fn fetch(
        &self,
        offsets: Range<u64>,
        bytes_max: usize,
        access: Access,
    ) -> Result<Fetched, FetchError> {
        use storage::Error::{IndexOutOfRange, OffsetOutOfRange};
        loop {
            let starts = || (self.reader.compacted_end(), self.local_start());
            let before = starts();
            match self.try_fetch(offsets.clone(), bytes_max, access) {
                // The records were compacted during the read, or have left the disk.
                Err(FetchError::Storage(OffsetOutOfRange { .. } | IndexOutOfRange { .. }))
                    if starts() != before => {}
                fetched => return fetched,
            }
        }
    }

    fn try_fetch(
        &self,
        offsets: Range<u64>,
        bytes_max: usize,
        access: Access,
    ) -> Result<Fetched, FetchError> {
        let mut offset = offsets.start;
        let end = offsets.end.max(offset.saturating_add(1));
        let Self { reader, outcomes, .. } = *self;
        let ReplicaStatus { committed_index, high_watermark, committed_end, .. } = self.status;
        let log_start = self.log_start();
        // Compacted records are committed, also if this replica has copied them and does not know
        // it yet.
        let compacted_end = reader.compacted_end();
        let high_watermark = high_watermark.max(compacted_end);
        // A reader can begin after the first record of an open transaction. It waits like the
        // others.
        if offset < log_start || offset > high_watermark.max(committed_end) {
            return Err(FetchError::OutOfRange { requested: offset, log_start, high_watermark });
        }
        if offset < self.local_start() {
            return Err(FetchError::Archived(offset));
        }
        let mut fetched = Fetched {
            batches: Vec::new(),
            next_offset: offset,
            high_watermark,
            log_start,
            is_skip: false,
        };
        // If its disk is full, a leader knows of committed entries that it has not written yet.
        let mut last_index = committed_index.min(reader.last_index());
        let log_end = reader.log_end_offset().max(compacted_end);
        let readable_end = high_watermark.min(log_end);
        let end = end.min(readable_end);
        while offset < end && fetched.batches.is_empty() {
            let batches = &mut fetched.batches;
            let read = reader.read_compacted(offset..end, bytes_max, access, batches)?;
            let Some(next) = read else { break };
            (offset, fetched.next_offset) = (next, next);
        }
        if offset >= end || !fetched.batches.is_empty() {
            return Ok(fetched);
        }
        let mut index = reader.index_of_offset(offset, access)?;
        if end < readable_end {
            let last = reader.index_of_offset(end - 1, access)?;
            last_index = last_index.min(last);
        }
        while fetched.batches.is_empty() && fetched.next_offset < end && index <= last_index {
            let batches = &mut fetched.batches;
            let read = reader.read(index, last_index, bytes_max, access, batches);
            // Return the batches before a page that is not in memory or corrupt.
            if let Err(error) = read
                && batches.is_empty()
            {
                return Err(error.into());
            }
            let last = batches.last().expect("a read returns an entry or fails").header;
            (index, fetched.next_offset) = (last.index + 1, last.end_offset().min(high_watermark));
            // The committed batches after the high watermark can belong to open transactions. Other
            // entries stay for now, because they can have the outcomes of transactions.
            batches.retain(|entry| {
                entry.header.kind != Kind::Records || entry.header.base_offset < high_watermark
            });
            outcomes.remove_aborted(batches, reader, committed_index, access)?;
            batches.retain(|entry| entry.header.kind == Kind::Records);
        }
        Ok(fetched)
    }
}
