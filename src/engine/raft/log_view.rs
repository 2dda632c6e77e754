//! The log as the `raft` crate sees it. All in memory, without file reads.
//!
//! It knows the start and end of the log, the first index of each term, and the latest entries: at
//! least the unapplied ones, with payloads received since the replica started. Older entries are on
//! disk. When a follower needs them, [`Storage::entries`] returns `LogTemporarilyUnavailable` and
//! records the request. Another thread reads the entries and provides them.
//!
//! Invariants:
//! * `tail` is contiguous and ends at `tip`. `base` is the tip before its first entry.
//! * `terms` ascend in both fields. The first one starts at or before the log's first index.
//! * For its own use, the library only reads the index, term and type of entries. It gets payloads
//!   only to send them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use ::raft::eraftpb::{Entry as RaftEntry, EntryType, Snapshot};
use ::raft::{GetEntriesContext, RaftState, Storage, StorageError};
use bytes::Bytes;

use super::hard_state::HardState;
use super::membership::Membership;
use crate::storage::{Discontinuity, Entry, EntryHeader, Kind, Tip};

/// The first entry of a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TermStart {
    pub term: u64,
    /// Index of the term's first entry in this log.
    pub first_index: u64,
}

/// The start of a log: the basis of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotBase {
    /// Tip before the log's first entry.
    pub tip: Tip,
    /// State at the tip, as encoded by the state machine.
    pub state: Bytes,
    /// First offset that the replica has. Compaction keeps records before the tip, which are not
    /// part of the snapshot.
    pub records_start: u64,
}

/// A follower's request for entries that are not in memory.
#[derive(Debug)]
pub(super) struct PendingRead {
    pub(super) context: GetEntriesContext,
    pub(super) first_index: u64,
}

/// Entries that were read for a follower.
#[derive(Debug)]
struct Fetched {
    first_index: u64,
    entries: Vec<RaftEntry>,
}

#[derive(Debug)]
pub(super) struct RaftStorage {
    hard_state: HardState,
    membership: Membership,
    start: Tip,
    terms: Vec<TermStart>,
    base: Tip,
    tail: VecDeque<Entry>,
    /// Total size of the payloads in `tail`.
    tail_bytes: usize,
    /// Size of the largest payload appended or read since the log was last idle.
    entry_bytes_max: usize,
    tip: Tip,
    /// Indices of the unapplied membership entries in `tail`, ascending.
    changes: VecDeque<u64>,
    pending_reads: RefCell<Vec<PendingRead>>,
    fetched: Option<Fetched>,
    needs_snapshot: Cell<bool>,
    snapshot: Option<Snapshot>,
}

impl RaftStorage {
    /// Creates the view of a log that starts after `start` and ends with `entries`. The first of
    /// these follows the tip `base`.
    pub(super) fn new(
        hard_state: HardState,
        membership: Membership,
        start: Tip,
        terms: Vec<TermStart>,
        base: Tip,
        entries: Vec<Entry>,
    ) -> Self {
        assert!(base.index >= start.index, "{base:?} is before the log's start {start:?}");
        let tip = entries.last().map_or(base, |entry| entry.header.tip());
        assert_eq!(tip.index, base.index + entries.len() as u64, "the entries must be contiguous");
        let changes = entries.iter().filter(|entry| entry.header.kind == Kind::Membership);
        Self {
            hard_state,
            membership,
            start,
            terms,
            base,
            changes: changes.map(|entry| entry.header.index).collect(),
            tail_bytes: entries.iter().map(|entry| entry.payload.len()).sum(),
            entry_bytes_max: largest(&entries),
            tail: entries.into(),
            tip,
            pending_reads: RefCell::default(),
            fetched: None,
            needs_snapshot: Cell::default(),
            snapshot: None,
        }
    }

    pub(super) fn start(&self) -> Tip {
        self.start
    }

    pub(super) fn tip(&self) -> Tip {
        self.tip
    }

    pub(super) fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    /// Returns the size of the largest payload that followers may still need.
    pub(super) fn entry_bytes_max(&self) -> usize {
        self.entry_bytes_max
    }

    /// Frees unused memory, and forgets the sizes of payloads that are no longer in memory.
    pub(super) fn shrink(&mut self) {
        self.tail.shrink_to_fit();
        self.entry_bytes_max = largest(&self.tail);
    }

    /// Returns the indices of unapplied membership entries.
    pub(super) fn changes(&self) -> &VecDeque<u64> {
        &self.changes
    }

    /// Returns the entry at `index` if it is in memory. Its payload may be missing.
    pub(super) fn entry(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.base.index + 1)?;
        self.tail.get(usize::try_from(at).ok()?)
    }

    /// Returns the tip of the log as of the entry `index`. Works for entries in memory and the one
    /// before them.
    pub(super) fn tip_at(&self, index: u64) -> Option<Tip> {
        if index == self.base.index {
            return Some(self.base);
        }
        self.entry(index).map(|entry| entry.header.tip())
    }

    /// Appends entries.
    ///
    /// # Errors
    /// The entry that does not continue the log: the histories of two replicas differ.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<(), LogConflict> {
        for entry in entries {
            let header = &entry.header;
            self.tip.check_continued_by(header)?;
            self.tip.check_chain_to(header).map_err(LogConflict::Chain)?;
            if self.terms.last().is_none_or(|last| last.term < header.term) {
                let before = self.terms.last().map_or(0, |term| term.first_index);
                assert!(
                    before < header.index,
                    "term {} starts at {}, but the previous one at {before}",
                    header.term,
                    header.index
                );
                self.terms.push(TermStart { term: header.term, first_index: header.index });
            }
            if header.kind == Kind::Membership {
                self.changes.push_back(header.index);
            }
            self.tip = header.tip();
            self.tail_bytes += entry.payload.len();
            self.tail.push_back(entry.clone());
        }
        self.entry_bytes_max = self.entry_bytes_max.max(largest(entries));
        Ok(())
    }

    /// Removes the entries after `last_index`.
    pub(super) fn truncate(&mut self, last_index: u64) {
        assert!(
            last_index >= self.base.index,
            "cannot truncate after {last_index}: entries up to {} are applied",
            self.base.index
        );
        while self.tail.back().is_some_and(|entry| entry.header.index > last_index) {
            let entry = self.tail.pop_back().expect("the tail has a last entry");
            self.tail_bytes -= entry.payload.len();
        }
        self.tip = self.tail.back().map_or(self.base, |entry| entry.header.tip());
        assert_eq!(self.tip.index, last_index, "the log must end at the truncation");
        self.terms.retain(|term| term.first_index <= last_index);
        self.changes.retain(|index| *index <= last_index);
        self.snapshot = None;
    }

    /// Restarts the log after `tip`.
    pub(super) fn reset(&mut self, tip: Tip) {
        let base = self.base.index;
        assert!(tip.index >= base, "cannot restart the log after {}: {base} is applied", tip.index);
        self.start = tip;
        self.base = tip;
        self.tip = tip;
        self.tail.clear();
        self.tail_bytes = 0;
        self.changes.clear();
        self.terms = vec![TermStart { term: tip.term, first_index: tip.index }];
        self.fetched = None;
        self.snapshot = None;
    }

    /// Advances the log start to `start`.
    pub(super) fn advance_start(&mut self, start: Tip) {
        assert!(start.index >= self.start.index, "the log start cannot move back to {start:?}");
        self.drop_up_to(start.index);
        self.start = start;
        let first = self.terms.partition_point(|term| term.first_index <= start.index);
        self.terms.drain(..first.saturating_sub(1));
        self.snapshot = None;
    }

    /// Drops entries up to `replicated`. Also drops entries up to `index` while the payloads in
    /// memory exceed `bytes_max`. With a limit of 0, frees unused memory, too.
    pub(super) fn trim(&mut self, replicated: u64, index: u64, bytes_max: usize) {
        let last_index = self.tip.index;
        assert!(
            replicated <= index && index <= last_index,
            "invalid limits {replicated} and {index} for a log that ends at {last_index}"
        );
        self.drop_up_to(replicated);
        while self.base.index < index && (self.tail_bytes > bytes_max || bytes_max == 0) {
            self.drop_up_to(self.base.index + 1);
        }
        if self.tail.is_empty() && bytes_max == 0 {
            self.tail.shrink_to_fit();
        }
    }

    fn drop_up_to(&mut self, index: u64) {
        while self.tail.front().is_some_and(|entry| entry.header.index <= index) {
            let entry = self.tail.pop_front().expect("the tail has a first entry");
            self.tail_bytes -= entry.payload.len();
            self.base = entry.header.tip();
        }
    }

    /// Marks membership entries up to `index` as applied.
    pub(super) fn changes_applied(&mut self, index: u64) {
        while self.changes.front().is_some_and(|change| *change <= index) {
            self.changes.pop_front();
        }
    }

    /// Returns the pending requests of followers.
    pub(super) fn take_pending_reads(&mut self) -> Vec<PendingRead> {
        self.pending_reads.take()
    }

    pub(super) fn offer(&mut self, first_index: u64, entries: &[Entry]) {
        let found = entries.first().map_or(first_index, |entry| entry.header.index);
        assert!(found == first_index, "entry {first_index} was requested, but {found} was read");
        self.entry_bytes_max = self.entry_bytes_max.max(largest(entries));
        let entries = entries.iter().map(to_raft_cold).collect();
        self.fetched = Some(Fetched { first_index, entries });
    }

    pub(super) fn end_offer(&mut self) {
        self.fetched = None;
    }

    pub(super) fn take_needs_snapshot(&self) -> bool {
        self.needs_snapshot.take()
    }

    pub(super) fn offer_snapshot(&mut self, snapshot: Snapshot) {
        self.snapshot = Some(snapshot);
    }

    pub(super) fn forget_snapshot(&mut self) {
        self.snapshot = None;
    }

    fn payloadless_entries(&self, low: u64, high: u64) -> Vec<RaftEntry> {
        let stub = |index| {
            let entry = self.entry(index).expect("unapplied entries are in memory");
            stub_of(&entry.header)
        };
        (low..high).map(stub).collect()
    }

    fn hot(&self, low: u64, high: u64, bytes_max: u64) -> Option<Vec<RaftEntry>> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        for index in low..high {
            let entry = self.entry(index)?;
            if entry.payload.len() as u64 != u64::from(entry.header.payload_len) {
                // The payload was not loaded when the replica started.
                return (!entries.is_empty()).then_some(entries);
            }
            bytes += entry.header.frame_bytes();
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(to_raft(entry));
        }
        Some(entries)
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> ::raft::Result<RaftState> {
        let mut hard_state = ::raft::eraftpb::HardState::default();
        hard_state.term = self.hard_state.term;
        hard_state.vote = self.hard_state.vote;
        hard_state.commit = self.hard_state.commit;
        Ok(RaftState::new(hard_state, self.membership.to_conf_state()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> ::raft::Result<Vec<RaftEntry>> {
        assert!(
            high <= self.tip.index + 1,
            "entry {high} is after the log's end at {}",
            self.tip.index
        );
        if low <= self.start.index {
            return Err(StorageError::Compacted.into());
        }
        if !context.can_async() {
            return Ok(self.payloadless_entries(low, high));
        }
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        if let Some(entries) = self.hot(low, high, bytes_max) {
            return Ok(entries);
        }
        if let Some(fetched) = &self.fetched
            && fetched.first_index == low
        {
            return Ok(fetched.entries.clone());
        }
        self.pending_reads.borrow_mut().push(PendingRead { context, first_index: low });
        Err(StorageError::LogTemporarilyUnavailable.into())
    }

    fn term(&self, index: u64) -> ::raft::Result<u64> {
        if index < self.start.index {
            return Err(StorageError::Compacted.into());
        }
        if index == self.start.index {
            return Ok(self.start.term);
        }
        if index > self.tip.index {
            return Err(StorageError::Unavailable.into());
        }
        let at = self.terms.partition_point(|term| term.first_index <= index);
        Ok(self.terms[at.checked_sub(1).expect("the first term starts with the log")].term)
    }

    fn first_index(&self) -> ::raft::Result<u64> {
        Ok(self.start.index + 1)
    }

    fn last_index(&self) -> ::raft::Result<u64> {
        Ok(self.tip.index)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> ::raft::Result<Snapshot> {
        self.snapshot.clone().ok_or_else(|| {
            self.needs_snapshot.set(true);
            StorageError::SnapshotTemporarilyUnavailable.into()
        })
    }
}

/// A conflict between the logs of two replicas where Raft expects them to be equal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogConflict {
    /// An entry does not continue the log.
    #[error("{0}")]
    Order(#[from] Discontinuity),
    /// The leader has a different entry at a committed index.
    #[error("the leader has an entry {index} of term {found}, which is not the committed one")]
    Committed {
        /// Index of the entry.
        index: u64,
        /// Term of the leader's entry.
        found: u64,
    },
    /// The chain value of an entry does not match.
    #[error("{0}")]
    Chain(String),
}

fn largest<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> usize {
    entries.into_iter().map(|entry| entry.payload.len()).max().unwrap_or(0)
}

/// Returns the type of an entry in the `raft` crate.
pub(super) fn type_of(kind: Kind) -> EntryType {
    match kind {
        Kind::Membership => EntryType::EntryConfChangeV2,
        _ => EntryType::EntryNormal,
    }
}

fn stub_of(header: &EntryHeader) -> RaftEntry {
    let mut stub = RaftEntry { index: header.index, term: header.term, ..RaftEntry::default() };
    stub.set_entry_type(type_of(header.kind));
    stub
}

/// Converts an entry. Its header can be looked up by index.
fn to_raft(entry: &Entry) -> RaftEntry {
    let mut raft = stub_of(&entry.header);
    raft.data = entry.payload.clone();
    raft
}

/// Converts an entry and includes its header.
pub(super) fn to_raft_cold(entry: &Entry) -> RaftEntry {
    let mut raft = to_raft(entry);
    raft.context = Bytes::copy_from_slice(&entry.header.encode(HEADER_SEED));
    raft
}

/// Reverses [`to_raft_cold`]. Returns `None` if there is no header.
pub(super) fn from_raft(raft: &RaftEntry) -> Option<Entry> {
    let header = raft.context.as_ref().try_into().ok()?;
    let header =
        EntryHeader::decode(header, HEADER_SEED).expect("the header was encoded by `to_raft_cold`");
    Some(Entry { header, payload: raft.data.clone() })
}

/// Seed for headers inside the `raft` crate. They never leave the process, so they need no salt.
const HEADER_SEED: u32 = 0;
