//! Messages between replicas, in a form between the `raft` crate and the wire format.
//!
//! # Invariants
//! * A message of a new level is sent only after the upgrade is finalized. Old nodes would reject
//!   the whole frame, which would stall all partitions.

use ::raft::eraftpb::{Message, MessageType, Snapshot};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quipu_protocol::types::{Level, LogId, NodeId, ReplicaId};

use super::log_view::{SnapshotBase, to_raft_cold};
use super::membership::Membership;
use super::peers::Heartbeat;
use crate::storage::{Entry, EntryHeader, Tip};

/// Type of a message. The numbers are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MessageKind {
    /// Entries, or only a new commit index.
    Append = 1,
    /// Highest index at which the follower's log matches and is on disk.
    AppendResponse = 2,
    /// Heartbeat of the leader.
    Heartbeat = 3,
    HeartbeatResponse = 4,
    /// Request for a pre-vote.
    PreVote = 5,
    /// Response to a pre-vote request.
    PreVoteResponse = 6,
    /// Request for a vote.
    Vote = 7,
    /// Response to a vote request.
    VoteResponse = 8,
    /// Snapshot for a follower whose next entry was removed from the leader's log.
    Snapshot = 9,
    /// Request to start an election at once.
    TimeoutNow = 10,
    /// All entries are committed and the group is idle: the follower stops ticking. If its state
    /// does not match, it treats the message as a heartbeat.
    Quiesce = 11,
    /// Heartbeat of a shard, for all its groups. `index` is the id of its process, `commit` the
    /// number of the shard, and `log_term` the number of shards.
    Alive = 12,
    /// Request for corrupt entries from `index` on. `commit` and `log_term` identify a later entry
    /// of the log, and `reject_hint` and `term` the last one if the replica does not run.
    RepairRequest = 13,
    /// The requested entries. A rejection says that the entries will not be supplied, and repeats
    /// `index`, `commit`, `log_term` and `reject_hint` of the request.
    RepairResponse = 14,
    /// Request to a leader that may be quiescent, from a replica that is awake and has not heard
    /// from it.
    Wake = 15,
}

impl MessageKind {
    /// Message types of the `raft` crate, in the order of their numbers.
    const OF_RAFT: [(Self, MessageType); 10] = [
        (Self::Append, MessageType::MsgAppend),
        (Self::AppendResponse, MessageType::MsgAppendResponse),
        (Self::Heartbeat, MessageType::MsgHeartbeat),
        (Self::HeartbeatResponse, MessageType::MsgHeartbeatResponse),
        (Self::PreVote, MessageType::MsgRequestPreVote),
        (Self::PreVoteResponse, MessageType::MsgRequestPreVoteResponse),
        (Self::Vote, MessageType::MsgRequestVote),
        (Self::VoteResponse, MessageType::MsgRequestVoteResponse),
        (Self::Snapshot, MessageType::MsgSnapshot),
        (Self::TimeoutNow, MessageType::MsgTimeoutNow),
    ];

    pub(super) fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            11 => Some(Self::Quiesce),
            12 => Some(Self::Alive),
            13 => Some(Self::RepairRequest),
            14 => Some(Self::RepairResponse),
            15 => Some(Self::Wake),
            _ => Self::OF_RAFT.get(usize::from(byte).checked_sub(1)?).map(|(kind, _)| *kind),
        }
    }

    /// Returns the level to which messages of this kind belong.
    pub(super) fn level(self) -> Level {
        match self {
            Self::Append
            | Self::AppendResponse
            | Self::Heartbeat
            | Self::HeartbeatResponse
            | Self::PreVote
            | Self::PreVoteResponse
            | Self::Vote
            | Self::VoteResponse
            | Self::Snapshot
            | Self::TimeoutNow
            | Self::Quiesce
            | Self::Alive
            | Self::RepairRequest
            | Self::RepairResponse
            | Self::Wake => Level::FIRST,
        }
    }

    fn from_raft(found: MessageType) -> Option<Self> {
        Self::OF_RAFT.iter().find(|(_, raft)| *raft == found).map(|(kind, _)| *kind)
    }

    fn to_raft(self) -> Option<MessageType> {
        Self::OF_RAFT.get(self as usize - 1).map(|(_, raft)| *raft)
    }

    pub(super) fn is_vote(self) -> bool {
        matches!(self, Self::PreVote | Self::PreVoteResponse | Self::Vote | Self::VoteResponse)
    }
}

/// Priority of a message. Each node pair has a separate stream for each priority. Order is only
/// kept within a priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// Votes, heartbeats and responses. Small, and never delayed by larger messages.
    Control,
    /// New entries.
    Append,
    /// Snapshots, and entries read from disk for followers that are far behind.
    Bulk,
}

impl Priority {
    /// All priorities.
    pub const ALL: [Self; 3] = [Self::Control, Self::Append, Self::Bulk];
}

/// Context of a vote request that the leader has requested. Voters then ignore the leader's lease.
const TRANSFER_CONTEXT: &[u8] = b"CampaignTransfer";

/// Entries that a replica requests from others, because it cannot read them. Entries are named by
/// their index and term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MissingRange {
    /// Index of the first missing entry.
    pub(super) index: u64,
    /// A later entry that the log has.
    pub(super) anchor: (u64, u64),
    /// The last entry of the log. The index is 0 if the replica runs: its log is not truncated.
    pub(super) last: (u64, u64),
}

/// A message from one replica to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerMessage {
    pub group: LogId,
    /// The sender.
    pub from: ReplicaId,
    /// The receiver.
    pub to: ReplicaId,
    /// Type of the message.
    pub kind: MessageKind,
    /// Term of the sender. In a pre-vote, the term of the planned election.
    pub term: u64,
    /// Index that the message refers to. In an append, the entry before the first one.
    pub index: u64,
    /// Term of the entry at `index`.
    pub log_term: u64,
    /// Commit index of the sender.
    pub commit: u64,
    /// Term of the entry at `commit`. Only in votes.
    pub commit_term: u64,
    /// In a rejected append, the index to try next. In a repair request, the last index of the log.
    pub reject_hint: u64,
    /// True if the response is a rejection.
    pub is_reject: bool,
    /// True for a vote request that the leader has requested.
    pub is_transfer: bool,
    /// Number of the read that a heartbeat confirms.
    pub read: Option<u64>,
    /// Entries of an append, with verified payloads.
    pub entries: Vec<Entry>,
    /// The encoded snapshot.
    pub body: Bytes,
}

impl PeerMessage {
    /// Creates a message without content, in term 1.
    pub(super) fn new(kind: MessageKind, group: LogId, from: ReplicaId, to: ReplicaId) -> Self {
        Self {
            group,
            from,
            to,
            kind,
            term: 1,
            index: 0,
            log_term: 0,
            commit: 0,
            commit_term: 0,
            reject_hint: 0,
            is_reject: false,
            is_transfer: false,
            read: None,
            entries: Vec::new(),
            body: Bytes::new(),
        }
    }

    /// Creates the heartbeat of a shard.
    pub(super) fn alive(from: NodeId, to: NodeId, heartbeat: Heartbeat) -> Self {
        let from = ReplicaId::new(from, 0);
        let to = ReplicaId::new(to, 0);
        let Heartbeat { process, shard, shards } = heartbeat;
        let message = Self::new(MessageKind::Alive, LogId::NIL, from, to);
        Self { index: process, commit: shard as u64, log_term: shards as u64, ..message }
    }

    /// Returns the content of a message created by [`Self::alive`].
    pub(super) fn heartbeat(&self) -> Heartbeat {
        let shard = usize::try_from(self.commit).unwrap_or(usize::MAX);
        let shards = usize::try_from(self.log_term).unwrap_or(usize::MAX);
        Heartbeat { process: self.index, shard, shards }
    }

    /// Converts a message of the `raft` crate. `entry` returns the entry for a raft entry. Returns
    /// `None` for messages that stay within the process, and if an entry is missing.
    pub(super) fn from_raft(
        group: LogId,
        mut message: Message,
        entry: impl FnMut(&::raft::eraftpb::Entry) -> Option<Entry>,
    ) -> Option<Self> {
        let kind = MessageKind::from_raft(message.get_msg_type())?;
        let context = message.take_context();
        Some(Self {
            group,
            from: ReplicaId(message.from),
            to: ReplicaId(message.to),
            kind,
            term: message.term,
            index: message.index,
            log_term: message.log_term,
            commit: message.commit,
            commit_term: message.commit_term,
            reject_hint: message.reject_hint,
            is_reject: message.reject,
            is_transfer: &context[..] == TRANSFER_CONTEXT,
            read: context.as_ref().try_into().ok().map(u64::from_le_bytes),
            entries: message.get_entries().iter().map(entry).collect::<Option<_>>()?,
            body: message.take_snapshot().take_data(),
        })
    }

    /// Splits an append into several messages, in order. Each has at most `bytes_max` bytes of
    /// entries, or a single larger entry.
    pub(super) fn split(mut self, bytes_max: u64) -> Vec<Self> {
        let bytes_of = |entry: &Entry| entry.header.frame_bytes();
        if self.entries.iter().map(bytes_of).sum::<u64>() <= bytes_max {
            return vec![self];
        }
        let entries = std::mem::take(&mut self.entries);
        let head = self.clone();
        let mut parts = vec![self];
        let mut bytes = 0;
        for entry in entries {
            let part = parts.last_mut().expect("there is a first part");
            bytes += bytes_of(&entry);
            match part.entries.last().map(|last| last.header) {
                Some(EntryHeader { index, term: log_term, .. }) if bytes > bytes_max => {
                    bytes = bytes_of(&entry);
                    let entries = vec![entry];
                    parts.push(Self { index, log_term, entries, ..head.clone() });
                }
                _ => part.entries.push(entry),
            }
        }
        parts
    }

    /// Creates a request to `to` for entries that are missing in the log of `from`.
    pub(super) fn repair_request(
        group: LogId,
        (from, to): (ReplicaId, ReplicaId),
        missing: MissingRange,
    ) -> Self {
        let request = Self::new(MessageKind::RepairRequest, group, from, to);
        let MissingRange { index, anchor: (commit, log_term), last: (reject_hint, term) } = missing;
        Self { index, commit, log_term, reject_hint, term, ..request }
    }

    /// Returns the entries that a repair request names, or a rejection of it, which lacks the term
    /// of the last entry.
    pub(super) fn missing_range(&self) -> MissingRange {
        MissingRange {
            index: self.index,
            anchor: (self.commit, self.log_term),
            last: (self.reject_hint, self.term),
        }
    }

    /// Creates the response to a repair request that the entries will not be supplied.
    pub(super) fn repair_rejection(
        group: LogId,
        (from, to): (ReplicaId, ReplicaId),
        missing: MissingRange,
    ) -> Self {
        let rejection = Self::new(MessageKind::RepairResponse, group, from, to);
        let MissingRange { index, anchor: (commit, log_term), last: (reject_hint, _) } = missing;
        Self { index, commit, log_term, reject_hint, is_reject: true, ..rejection }
    }

    /// Creates the response to a repair request.
    pub(super) fn repair_response(
        group: LogId,
        (from, to): (ReplicaId, ReplicaId),
        mut entries: Vec<Entry>,
    ) -> Option<Self> {
        let index = entries.first()?.header.index - 1;
        let term = entries.last()?.header.term;
        // The synced index of this replica does not apply to the other one.
        entries.iter_mut().for_each(|entry| entry.header.synced_index = 0);
        let response = Self::new(MessageKind::RepairResponse, group, from, to);
        Some(Self { term, index, entries, ..response })
    }

    /// Converts the message for the `raft` crate. Returns `None` if it is not a message of the
    /// crate, or a snapshot is invalid.
    pub(super) fn into_raft(self) -> Option<Message> {
        let mut message = Message::default();
        message.set_msg_type(self.kind.to_raft()?);
        message.from = self.from.0;
        message.to = self.to.0;
        message.term = self.term;
        message.index = self.index;
        message.log_term = self.log_term;
        message.commit = self.commit;
        message.commit_term = self.commit_term;
        message.reject_hint = self.reject_hint;
        message.reject = self.is_reject;
        if let Some(read) = self.read {
            message.context = Bytes::copy_from_slice(&read.to_le_bytes());
        } else if self.is_transfer {
            message.context = Bytes::from_static(TRANSFER_CONTEXT);
        }
        if self.kind == MessageKind::Snapshot {
            message.set_snapshot(SnapshotBody::decode(self.body)?.to_raft());
        }
        message.set_entries(self.entries.iter().map(to_raft_cold).collect::<Vec<_>>().into());
        Some(message)
    }

    /// Returns the snapshot, if the message has one.
    pub(super) fn snapshot(&self) -> Option<SnapshotBase> {
        if self.kind != MessageKind::Snapshot {
            return None;
        }
        SnapshotBody::decode(self.body.clone()).map(|body| body.base)
    }

    /// Returns the term of the last entry in the message, or 0 if there is none.
    pub(super) fn last_term(&self) -> u64 {
        let of_body = self.snapshot().map(|base| base.tip.term);
        let of_entries = self.entries.last().map(|entry| entry.header.term);
        of_entries.or(of_body).unwrap_or(self.log_term)
    }

    /// Returns the priority of the message. `is_cold` is true if its entries were read from disk.
    pub(super) fn priority(&self, is_cold: bool) -> Priority {
        match self.kind {
            MessageKind::Snapshot | MessageKind::RepairResponse => Priority::Bulk,
            MessageKind::Append if is_cold => Priority::Bulk,
            MessageKind::Append => Priority::Append,
            _ => Priority::Control,
        }
    }

    /// Checks that the fields of the message are consistent. Returns the name of an invalid field.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        if self.from == self.to || self.from.0 == 0 || self.to.0 == 0 {
            return Err("sender and receiver");
        }
        if self.term == 0 {
            return Err("term");
        }
        let may_have_entries =
            matches!(self.kind, MessageKind::Append | MessageKind::RepairResponse);
        if !self.entries.is_empty() && !may_have_entries {
            return Err("entries");
        }
        if self.body.is_empty() == (self.kind == MessageKind::Snapshot) {
            return Err("body");
        }
        if self.is_transfer && !self.kind.is_vote() {
            return Err("transfer flag");
        }
        self.check_entries()
    }

    /// Checks that the entries are consecutive and follow the entry at `index`.
    fn check_entries(&self) -> Result<(), &'static str> {
        let Some(first) = self.entries.first() else {
            return Ok(());
        };
        let is_next = self.index.checked_add(1) == Some(first.header.index);
        if !is_next || first.header.term < self.log_term {
            return Err("first entry");
        }
        for pair in self.entries.windows(2) {
            let tip = pair[0].header.tip();
            let is_next = tip.check_continued_by(&pair[1].header).is_ok();
            if !is_next || tip.check_chain_to(&pair[1].header).is_err() {
                return Err("order of entries");
            }
        }
        let last_term = self.entries.last().map_or(0, |entry| entry.header.term);
        if last_term > self.term { Err("term of entries") } else { Ok(()) }
    }
}

/// Content of a snapshot: the leader's current membership, and the state at the start of its log.
/// Later entries follow as normal appends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotBody {
    pub(super) membership: Membership,
    pub(super) base: SnapshotBase,
}

impl SnapshotBody {
    pub(super) fn encode(&self) -> Bytes {
        let membership = self.membership.encode();
        let mut bytes = BytesMut::with_capacity(membership.len() + self.base.state.len() + 56);
        bytes.put_u32_le(membership.len() as u32);
        bytes.put_slice(&membership);
        let tip = &self.base.tip;
        assert!(
            tip.index > 0 && tip.term > 0,
            "a snapshot must start after an entry, not at index {} of term {}",
            tip.index,
            tip.term
        );
        bytes.put_u64_le(tip.index);
        bytes.put_u64_le(tip.term);
        bytes.put_u64_le(tip.end_offset);
        bytes.put_i64_le(tip.append_time_ms);
        bytes.put_u32_le(tip.chain_checksum);
        bytes.put_u64_le(self.base.records_start);
        bytes.put_slice(&self.base.state);
        bytes.freeze()
    }

    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let len = bytes.try_get_u32_le().ok()? as usize;
        if len > bytes.len() {
            return None;
        }
        let membership = Membership::decode(&bytes.split_to(len))?;
        let tip = Tip {
            index: bytes.try_get_u64_le().ok()?,
            term: bytes.try_get_u64_le().ok()?,
            end_offset: bytes.try_get_u64_le().ok()?,
            append_time_ms: bytes.try_get_i64_le().ok()?,
            chain_checksum: bytes.try_get_u32_le().ok()?,
        };
        let records_start = bytes.try_get_u64_le().ok()?;
        let is_good = tip.index > 0 && tip.index < u64::MAX && !membership.voters.is_empty();
        let base = SnapshotBase { tip, state: bytes, records_start };
        is_good.then_some(Self { membership, base })
    }

    pub(super) fn to_raft(&self) -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = self.base.tip.index;
        snapshot.mut_metadata().term = self.base.tip.term;
        snapshot.mut_metadata().set_conf_state(self.membership.to_conf_state());
        snapshot.data = self.encode();
        snapshot
    }
}
