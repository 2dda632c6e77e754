//! Skips offsets after a loss, so that no offset ever names two records.
//!
//! After a recovery, a forced move or a restore, the log can lack records that consumers have read.
//! If new records got their offsets, a consumer with a stored position would miss the new ones.
//!
//! The metadata therefore counts the skips that each partition owes, in [`DueSkips`], and the
//! partition counts those that it has made. While it is behind, its leader accepts no records and
//! appends an entry of kind [`Kind::Skip`]. A log that has lost an earlier skip is further behind,
//! and so it also passes the offsets that were assigned after that skip.
//!
//! ```text
//! 0 u64 first skipped offset   8 u64 count of the skips, including this one
//! ```

use bytes::{Buf, BufMut, BytesMut};
use prost::Message;
use quipu_protocol::proto::v1::OffsetRange;
use quipu_protocol::skips::SKIP_OFFSETS;

use super::command::Reply;
use super::error::{CommandError, Rejection};
use super::state::State;
use crate::raft::proposal;
use crate::storage::{Entry, EntryHeader, Kind};

/// The skips that a partition must have made before it accepts a record.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DueSkips {
    #[prost(uint64, tag = "1")]
    pub count: u64,
    /// For a restored partition, the part of `count` that was already due in its source.
    #[prost(uint64, tag = "2")]
    pub inherited: u64,
}

impl State {
    /// Returns the skipped offsets in order. A mirror has those of its origin.
    pub fn skips(&self) -> &[OffsetRange] {
        self.mirror().map_or(&self.skips, |mirror| mirror.state().skips())
    }

    /// Returns the entry that makes the missing skips of a log that ends at `log_end`, if any.
    pub(super) fn skip_entry(&self, due: DueSkips, log_end: u64) -> Option<Entry> {
        // DURABILITY: the source of a restore may not have made all skips that were due.
        let skipped: u64 = self.skips.iter().map(|skip| skip.end - skip.start).sum();
        let made = self.skip_count.max(due.inherited.min(skipped / SKIP_OFFSETS));
        if made >= due.count {
            return None;
        }
        let mut payload = BytesMut::new();
        payload.put_u64_le(log_end);
        payload.put_u64_le(due.count);
        let end = log_end + (due.count - made) * SKIP_OFFSETS;
        Some(proposal(Kind::Skip, payload.freeze()).with_records(end, 0))
    }

    pub(super) fn apply_skip(
        &mut self,
        header: &EntryHeader,
        mut payload: &[u8],
    ) -> Result<Reply, Rejection> {
        let malformed = |_| CommandError::Malformed { position: 0, fault: "the skip is truncated" };
        let end = header.base_offset;
        let start = payload.try_get_u64_le().map_err(malformed)?.min(end);
        self.skip_count = payload.try_get_u64_le().map_err(malformed)?;
        match self.skips.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => self.skips.push(OffsetRange { start, end }),
        }
        Ok(Reply::Skipped)
    }
}
