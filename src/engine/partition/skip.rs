//! Skips offsets after a loss, so that no offset ever names two records.
//!
//! After a recovery, a failover or a restore, the log can lack records that consumers have read.
//! If new records got their offsets, a consumer with a stored position would miss the new ones.
//!
//! The metadata therefore counts the losses of each partition, in [`DueSkips`], and the partition
//! notes the last loss for which it has skipped. While it is behind, its leader accepts no records
//! and appends an entry of kind [`Kind::Skip`]. The metadata also has the total length of the
//! skips. So a log that has lost an earlier skip passes the offsets that followed that skip, too.
//!
//! ```text
//! 0 u64 first skipped offset   8 u64 number of the loss
//! ```

use bytes::{Buf, BufMut, BytesMut};
use prost::Message;
use quipu_protocol::proto::v1::OffsetRange;
use quipu_protocol::skips::{self, SKIP_OFFSETS};

use super::command::Reply;
use super::error::{CommandError, Rejection};
use super::state::State;
use crate::raft::proposal;
use crate::storage::{Entry, EntryHeader, Kind};

/// The skips that a partition must have made before it accepts a record.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DueSkips {
    /// The number of losses in this cluster. Each needs at least one skip.
    #[prost(uint64, tag = "1")]
    pub losses: u64,
    /// The number of skips since the first record, including those that other clusters have made.
    #[prost(uint64, tag = "2")]
    pub total: u64,
}

impl State {
    /// Returns the skipped offsets in order. A mirror has those of its origin.
    pub fn skips(&self) -> &[OffsetRange] {
        self.mirror().map_or(&self.skips, |mirror| mirror.state().skips())
    }

    /// Returns the entry that makes the missing skips of a log that ends at `log_end`, if any.
    pub(super) fn skip_entry(&self, due: DueSkips, log_end: u64) -> Option<Entry> {
        if self.skipped_losses >= due.losses {
            return None;
        }
        let mut payload = BytesMut::new();
        payload.put_u64_le(log_end);
        payload.put_u64_le(due.losses);
        let end =
            log_end + due.total.saturating_sub(skips::total(&self.skips)).max(1) * SKIP_OFFSETS;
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
        self.skipped_losses = payload.try_get_u64_le().map_err(malformed)?;
        match self.skips.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => self.skips.push(OffsetRange { start, end }),
        }
        Ok(Reply::Skipped)
    }
}
