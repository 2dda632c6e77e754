//! Mirrors: partitions that copy the log of a partition in another cluster, the *origin*.
//!
//! The log of a mirror has the entries of the origin, in their order:
//!
//! | entry of the origin | entry of the mirror |
//! |---|---|
//! | record batch | the same entry, with an index and a term of the mirror |
//! | any other entry | an entry of kind [`Kind::Mirrored`] with its header and payload |
//!
//! The first copied entry follows a *start*: an entry of kind [`Kind::Mirrored`] with the position
//! and the state of the origin. Another start follows if the origin has deleted entries before they
//! were copied. All other entries are local, such as membership changes and offset commits of local
//! groups. They have no records, so all offsets are those of the origin.
//!
//! A start after deleted entries aborts all open transactions. So a *commit* precedes that start
//! for each transaction that the deleted entries have committed: see [`interrupted`].
//!
//! The state of a mirror includes the state of the origin after the last copied entry. Both
//! clusters compute it with the same function from the same entries. So records, the position of
//! the mirror, producers and group offsets are always durable together.
//!
//! ```text
//! 0 u8 1, start    1 u64 role version   9 u64 log end offset of the mirror   17 position
//!                  69.. checkpoint of the origin
//! 0 u8 2, entry    1 [u8; 80] header                    81.. payload
//! 0 u8 3, commit   (the header of the entry names the producer)
//! 0 u8 4, as 2, for a commit that a standby applies provisionally: see `provisional`
//!
//! position: [u8; 16] log id   u64 index   u64 term   u64 end offset
//!           i64 append time, ms   u32 chain
//! ```
//!
//! # Invariants
//! * Copying never deletes or overwrites a partition's own records, so a misconfigured link cannot
//!   empty a topic.
//! * Entries of a newer version are never copied, even if the origin has itself copied them,
//!   because they would permanently stop the mirror's replicas.
//! * Each term of the origin begins with an entry without records. Mirrors depend on it to derive
//!   the term of record batches.

pub(super) mod commits;
pub(super) mod interrupted;
pub(super) mod origin;
pub(super) mod provisional;
pub(super) mod role;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quipu_protocol::types::{Level, LogId};
use uuid::Uuid;

use self::role::Role;
use super::command::{Command, Compact};
use super::error::{CommandError, Rejection};
use super::groups::Groups;
use super::producers::{Producers, SequenceCheck};
use super::state::{Applied, Effect, State, StoredBatch};
use super::transaction::EndTransaction;
use crate::storage::{
    ABORTED, Entry, EntryHeader, HEADER_BYTES, HeaderError, Kind, PAYLOAD_BYTES_MAX, TRANSACTIONAL,
    Tip,
};

const START: u8 = 1;
const ENTRY: u8 = 2;
const COMMIT: u8 = 3;
const PROVISIONAL: u8 = 4;
/// Length of an encoded [`OriginPosition`].
pub(super) const POSITION_BYTES: usize = 52;
/// Maximum size of the state of an origin.
const STATE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX as usize - START_BYTES;
/// Length of a start before the state.
const START_BYTES: usize = 17 + POSITION_BYTES;
/// Start value for the checksums of headers in payloads, which have checksums of their own.
const HEADER_SEED: u32 = 0;

/// A position in the log of an origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OriginPosition {
    pub log: LogId,
    /// Tip of the log at this position.
    pub tip: Tip,
}

impl OriginPosition {
    /// Encodes the position for another cluster.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(POSITION_BYTES);
        self.encode(&mut bytes);
        bytes.freeze()
    }

    /// Decodes the output of [`Self::to_bytes`].
    pub fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
        let position = Self::decode(&mut bytes)?;
        if !bytes.is_empty() {
            return None;
        }
        Some(position)
    }

    pub(super) fn encode(&self, bytes: &mut BytesMut) {
        bytes.put_slice(self.log.0.as_bytes());
        bytes.put_u64_le(self.tip.index);
        bytes.put_u64_le(self.tip.term);
        bytes.put_u64_le(self.tip.end_offset);
        bytes.put_i64_le(self.tip.append_time_ms);
        bytes.put_u32_le(self.tip.chain_checksum);
    }

    pub(super) fn decode(reader: &mut &[u8]) -> Option<Self> {
        let log = LogId(Uuid::from_slice(reader.split_off(..16)?).ok()?);
        let tip = Tip {
            index: reader.try_get_u64_le().ok()?,
            term: reader.try_get_u64_le().ok()?,
            end_offset: reader.try_get_u64_le().ok()?,
            append_time_ms: reader.try_get_i64_le().ok()?,
            chain_checksum: reader.try_get_u32_le().ok()?,
        };
        Some(Self { log, tip })
    }

    /// Returns the position after compacted records that end before `end_offset`. The origin has
    /// deleted the entries from which they come, so a state must follow before its next entries.
    pub fn after_records(log: LogId, end_offset: u64) -> Self {
        Self { log, tip: Tip { end_offset, ..Tip::EMPTY } }
    }

    /// Returns true for a position after compacted records.
    pub fn is_after_records(&self) -> bool {
        self.tip.index == 0 && self.tip.end_offset > 0
    }

    /// Returns the position after `last`, which follows this one.
    pub fn at(&self, last: &EntryHeader) -> Self {
        // The first entry of a log has no records. So a compacted entry that follows index 0
        // comes from the compacted part of the origin, and its index is not a position in the log.
        if self.tip.index == 0 && last.is_compacted() {
            Self::after_records(self.log, last.end_offset())
        } else {
            Self { tip: last.tip(), ..*self }
        }
    }

    /// Returns the position after `next`, an entry of the origin.
    ///
    /// # Errors
    /// [`Rejection::NotContinued`] if the entry does not follow this position.
    pub fn after(&self, next: &EntryHeader) -> Result<Self, Rejection> {
        if self.tip.index == 0 && next.is_compacted() {
            let is_next = next.kind == Kind::Records && next.base_offset >= self.tip.end_offset;
            return if is_next { Ok(self.at(next)) } else { Err(Rejection::NotContinued) };
        }
        // A term begins with a no-op, so a copied record batch has the term of the entry before.
        if next.kind == Kind::Records && next.term != self.tip.term {
            return Err(Rejection::NotContinued);
        }
        if self.tip.check_continued_by(next).is_err() {
            // The entry is not the next one.
            return Err(Rejection::NotContinued);
        }
        if self.tip.check_chain_to(next).is_err() {
            // The entry is from a log with other earlier entries.
            return Err(Rejection::NotContinued);
        }
        Ok(self.at(next))
    }

    /// Returns the header that a copied record batch has in the log of the origin.
    fn header_of(&self, copy: &EntryHeader) -> EntryHeader {
        let Tip { index, term, chain_checksum, .. } = self.tip;
        let mut header = EntryHeader { index: index + 1, term, synced_index: 0, ..*copy };
        header.chain_checksum = header.chain_after(chain_checksum);
        header
    }
}

/// The position and the state of the origin from which a mirror copies entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirrorStart {
    /// The position that the first copied entry follows.
    pub position: OriginPosition,
    /// Checkpoint of the origin at this position.
    pub state: Bytes,
    /// Version of the role in which this partition copies. So a late start cannot turn a partition
    /// that has taken over into a mirror again.
    pub role_version: u64,
    /// Offset after the last record that both logs have. The origin can have deleted records after
    /// it.
    pub common_end: u64,
    /// The producers whose transactions are open at `common_end`, and whose commits the origin has
    /// deleted.
    pub committed: Vec<u64>,
}

impl MirrorStart {
    /// Creates the start of a mirror that has all records before `position`.
    pub fn new(position: OriginPosition, state: Bytes) -> Self {
        let common_end = position.tip.end_offset;
        Self { position, state, role_version: 0, common_end, committed: Vec::new() }
    }

    /// Creates the start of a mirror that gets compacted records first, from `offset` on.
    /// Tombstones before `deleted_before` are missing among them.
    pub fn before_records(log: LogId, offset: u64, deleted_before: u64) -> Self {
        let compaction = Compact { deleted_before, ..Compact::default() };
        let state = State { compaction, ..State::new() }.checkpoint();
        Self::new(OriginPosition::after_records(log, offset), state)
    }

    /// Creates the entries that precede the start, and that commit the transactions of `committed`.
    /// `last` is the end of the mirror's log.
    pub(super) fn commit_entries(&self, last: Tip) -> Vec<Entry> {
        let mut entries = Vec::with_capacity(self.committed.len());
        for producer_id in &self.committed {
            let mut entry = origin_entry(Bytes::from_static(&[COMMIT]));
            entry.header.producer_id = *producer_id;
            entry.header.flags = TRANSACTIONAL;
            entries.push(entry.at_time(last.append_time_ms).with_records(last.end_offset, 0));
        }
        entries
    }

    /// Creates the entry of a mirror whose log ends at `log_end`. `known` is the log that it has
    /// copied before.
    pub(super) fn to_entry(&self, log_end: u64, known: Option<LogId>) -> Entry {
        let mut payload = BytesMut::with_capacity(START_BYTES + self.state.len());
        payload.put_u8(START);
        payload.put_u64_le(self.role_version);
        payload.put_u64_le(log_end);
        self.position.encode(&mut payload);
        payload.put_slice(&self.state);
        let mut entry = origin_entry(payload.freeze());
        let Tip { end_offset, append_time_ms, .. } = self.position.tip;
        if end_offset > log_end || known == Some(self.position.log) {
            // The outcome of earlier transactions may be among the missing entries.
            entry.header.flags = TRANSACTIONAL | ABORTED;
        }
        entry.at_time(append_time_ms).with_records(end_offset, 0)
    }
}

/// Reason for not copying an entry or a state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MirrorError {
    /// It was damaged on the way.
    #[error("received damaged data: {0}")]
    Damaged(String),
    /// A newer version wrote it. In the log it would stop the replicas.
    #[error("the origin runs a newer version ({0}); upgrade this cluster")]
    Incompatible(String),
    /// The state of the origin does not fit into an entry.
    #[error(
        "the origin has {0} bytes of groups, producers and unfinished records in this partition, \
         which is too much to copy; drop dead letters there, or delete groups"
    )]
    TooLarge(usize),
}

impl MirrorStart {
    /// Checks a start that another cluster sent.
    ///
    /// # Errors
    /// [`MirrorError`].
    pub fn check(self) -> Result<Self, MirrorError> {
        let bytes = self.state.len();
        if bytes > STATE_BYTES_MAX {
            return Err(MirrorError::TooLarge(bytes));
        }
        match State::from_checkpoint(&self.state) {
            Ok(state) if state.applied_index == self.position.tip.index => Ok(self),
            Ok(_) => Err(MirrorError::Damaged("the state is from another position".to_owned())),
            Err(reason) => Err(MirrorError::Incompatible(reason.to_owned())),
        }
    }
}

/// Encodes the header of an entry for another cluster.
pub fn encode_header(header: &EntryHeader) -> Bytes {
    let header = EntryHeader { synced_index: 0, ..*header };
    Bytes::copy_from_slice(&header.encode(HEADER_SEED))
}

/// Decodes an entry that another cluster sent.
///
/// # Errors
/// [`MirrorError`].
pub fn decode_entry(header: &[u8], payload: Bytes) -> Result<Entry, MirrorError> {
    let header =
        header.try_into().map_err(|_| MirrorError::Damaged("a header is cut".to_owned()))?;
    let header = EntryHeader::decode(header, HEADER_SEED).map_err(|error| match error {
        HeaderError::Unknown { .. } => MirrorError::Incompatible(error.to_string()),
        _ => MirrorError::Damaged(error.to_string()),
    })?;
    let entry = Entry { header, payload };
    if !entry.is_intact() {
        return Err(MirrorError::Damaged(format!("the payload of entry {}", header.index)));
    }
    match level_of(&entry) {
        Err(error) if !error.is_deterministic() => {
            Err(MirrorError::Incompatible(error.to_string()))
        }
        _ => Ok(entry),
    }
}

/// Returns the command in an entry, with the header that the entry had in its first cluster.
pub fn command_in(entry: &Entry) -> Option<(EntryHeader, Command)> {
    let mut header = entry.header;
    let mut payload = &*entry.payload;
    while header.kind == Kind::Mirrored {
        let Ok(Payload::Entry(copied, rest)) = Payload::decode(payload) else { return None };
        (header, payload) = (copied, rest);
    }
    if header.kind != Kind::Control {
        return None;
    }
    let command = Command::decode(payload).ok()?;
    Some((header, command))
}

/// Returns the level to which an entry with its payload belongs. The origin can have copied it from
/// a third cluster, and this one from another.
///
/// # Errors
/// As [`Command::decode`].
pub(super) fn level_of(entry: &Entry) -> Result<Level, CommandError> {
    let mut header = entry.header;
    let mut payload = &*entry.payload;
    let mut level = header.level();
    while header.kind == Kind::Mirrored {
        match Payload::decode(payload)? {
            Payload::Start { state, .. } => return Ok(level.max(origin_state(state)?.level())),
            Payload::Entry(copied, rest) => (header, payload) = (copied, rest),
            Payload::Commit => return Ok(level),
        }
        level = level.max(header.level());
    }
    match header.kind {
        Kind::Control => Ok(level.max(Command::decode(payload)?.level())),
        _ => Ok(level),
    }
}

/// Decodes the state in the start of a mirror.
fn origin_state(state: &[u8]) -> Result<State, CommandError> {
    // The leader has decoded the state, so it is valid for the version of the leader.
    State::from_checkpoint(state).map_err(|_| CommandError::UnknownFormat { found: START })
}

/// Creates the entry of a mirror for an entry of the origin.
pub(super) fn copy_of(entry: Entry) -> Entry {
    copy_as(ENTRY, entry)
}

/// As [`copy_of`], for a standby. A link moves each topic by itself, so it awaits no results.
pub(super) fn standby_copy_of(entry: Entry) -> Entry {
    let has_results = entry.header.is_transactional() && end_with_results(&entry).is_some();
    copy_as(if has_results { PROVISIONAL } else { ENTRY }, entry)
}

fn end_with_results(entry: &Entry) -> Option<EndTransaction> {
    match command_in(entry)? {
        (_, Command::EndTransaction(end)) if !end.results.is_empty() => Some(end),
        _ => None,
    }
}

fn copy_as(format: u8, mut entry: Entry) -> Entry {
    // This index belongs to a replica of the origin.
    entry.header.synced_index = 0;
    if entry.header.kind == Kind::Records {
        return entry;
    }
    let mut payload = BytesMut::with_capacity(1 + HEADER_BYTES + entry.payload.len());
    payload.put_u8(format);
    payload.put_slice(&encode_header(&entry.header));
    payload.put_slice(&entry.payload);
    // If the origin is a mirror itself, its entry can skip offsets.
    let copy = origin_entry(payload.freeze()).with_records(entry.header.base_offset, 0);
    let mut copy = copy.at_time(entry.header.append_time_ms);
    if entry.header.is_transactional() {
        // Readers look for the end of a transaction.
        copy.header.producer_id = entry.header.producer_id;
        copy.header.flags = entry.header.flags;
    }
    copy
}

fn origin_entry(payload: Bytes) -> Entry {
    let payload_crc = crc32fast::hash(&payload);
    Entry::new(Kind::Mirrored, 0, 0, payload, payload_crc)
}

/// The payload of an entry of kind [`Kind::Mirrored`].
enum Payload<'a> {
    Start { role_version: u64, log_end: u64, position: OriginPosition, state: &'a [u8] },
    Entry(EntryHeader, &'a [u8]),
    Commit,
}

impl<'a> Payload<'a> {
    fn decode(mut bytes: &'a [u8]) -> Result<Self, CommandError> {
        let malformed = |fault| CommandError::Malformed { position: 0, fault };
        match bytes.try_get_u8().map_err(|_| malformed("the payload is empty"))? {
            START => {
                let fault = "the start of a mirror is truncated";
                let role_version = bytes.try_get_u64_le().map_err(|_| malformed(fault))?;
                let log_end = bytes.try_get_u64_le().map_err(|_| malformed(fault))?;
                let position = OriginPosition::decode(&mut bytes).ok_or(malformed(fault))?;
                Ok(Self::Start { role_version, log_end, position, state: bytes })
            }
            ENTRY | PROVISIONAL => {
                let fault = "the header of a copied entry is invalid";
                let header = bytes.split_off(..HEADER_BYTES).and_then(|b| b.try_into().ok());
                let header = EntryHeader::decode(header.ok_or(malformed(fault))?, HEADER_SEED);
                let header = header.map_err(|error| match error {
                    HeaderError::Unknown { .. } => CommandError::UnknownFormat { found: ENTRY },
                    _ => malformed(fault),
                });
                Ok(Self::Entry(header?, bytes))
            }
            COMMIT => Ok(Self::Commit),
            found => Err(CommandError::UnknownFormat { found }),
        }
    }
}

/// The copied part of a mirror's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    /// Position after the last copied entry.
    pub(super) position: OriginPosition,
    /// State of the origin at this position or, after compacted records, its last known state.
    pub(super) state: State,
}

impl Mirror {
    /// Returns the position after the last copied entry.
    pub fn position(&self) -> OriginPosition {
        self.position
    }

    /// Returns the state of the origin at this position.
    pub fn state(&self) -> &State {
        &self.state
    }

    fn apply(&mut self, header: &EntryHeader, payload: &[u8]) -> Applied {
        self.position.tip = header.tip();
        self.state.apply(header, payload)
    }

    /// Applies a copied record batch. Returns the result that it had in the origin.
    pub(super) fn apply_records(&mut self, copy: &EntryHeader) -> StoredBatch {
        if self.position.tip.index == 0 && copy.is_compacted() {
            self.position = self.position.at(copy);
            let EntryHeader { base_offset, record_count, .. } = *copy;
            return StoredBatch { base_offset, record_count, verdict: SequenceCheck::Next };
        }
        let header = self.position.header_of(copy);
        match self.apply(&header, &[]).effect {
            Effect::Records(stored) => stored,
            other => unreachable!("a record batch has the effect {other:?}"),
        }
    }
}

impl State {
    /// Returns true if a mirror can start in a log with this state and end.
    pub(super) fn may_start_mirror(&self, log_end: u64, start: &MirrorStart) -> bool {
        let current = self.role().version;
        let next_offset = start.position.tip.end_offset;
        if next_offset < log_end {
            // The mirror would repeat offsets that the log has already.
            return false;
        }
        if !start.committed.is_empty() && start.common_end != log_end {
            // DURABILITY: the log has got more records, which can be those of later transactions.
            return false;
        }
        if let Some(position) = self.mirror().map(Mirror::position)
            && position.log == start.position.log
        {
            // The mirror continues at a later position of the same log.
            if start.role_version < current {
                return false;
            }
            // Compacted records have index 0. They can follow any entry, if the origin has deleted
            // the next entries.
            let index = start.position.tip.index;
            return index == 0 || position.tip.index < index;
        }
        if start.role_version <= current {
            // DURABILITY: a partition that has taken over must not become a mirror because of a
            // late request.
            return false;
        }
        // DURABILITY: the local records are from another log, or there are none. So the mirror must
        // continue after the last record that both logs have.
        start.common_end == log_end || log_end == 0
    }

    /// Applies an entry of kind [`Kind::Mirrored`].
    pub(super) fn apply_mirrored_entry(
        &mut self,
        header: &EntryHeader,
        payload: &[u8],
    ) -> Result<(), Rejection> {
        let is_provisional = payload.first() == Some(&PROVISIONAL);
        match Payload::decode(payload)? {
            Payload::Start { role_version, log_end, position, state } => {
                let state = origin_state(state)?;
                let is_restored = self.archive().is_some_and(|archive| archive.inherited_end > 0);
                // The compacted records before this start can all have been replaced. They were
                // not deleted, so readers must not see a gap.
                let follows_compacted = self.mirror().is_some_and(|known| {
                    known.position.log == position.log && known.position.tip.index == 0
                });
                if self.log_start == log_end && !is_restored && !follows_compacted {
                    // There are no records before the start, and none will follow.
                    self.log_start = header.base_offset;
                }
                if self.mirror.is_none() {
                    // The producers continue in the copied state.
                    self.producers = Producers::default();
                }
                if self.role.seal.is_some() {
                    // So do the groups of a former primary. Its own offsets must not return at the
                    // next takeover, because the new primary may have deleted or reset them.
                    self.groups = Groups::default();
                }
                self.role = Role { version: role_version, ..Role::default() };
                let state = match self.mirror.take() {
                    // Compacted records come without groups and producers. The former state of the
                    // same log keeps these until the next state arrives.
                    Some(known)
                        if position.is_after_records() && known.position.log == position.log =>
                    {
                        known.state
                    }
                    _ => state,
                };
                // Provisional commits cannot keep their records, because a log has no gaps.
                self.log_start = self.log_start.max(state.log_start);
                self.mirror = Some(Box::new(Mirror { position, state }));
            }
            // Readers find the outcome in the header. The state gets it with the next checkpoint
            // of the origin.
            Payload::Commit => {}
            Payload::Entry(copied, payload) => {
                let mirror = self.mirror.as_mut().ok_or(Rejection::NotContinued)?;
                mirror.position.after(&copied)?;
                if is_provisional {
                    let entry = Entry { header: copied, payload: Bytes::copy_from_slice(payload) };
                    if let Some(end) = end_with_results(&entry) {
                        self.provisional.note(&mirror.state, &end);
                    }
                }
                let log_start = mirror.state.log_start;
                let rejection = mirror.apply(&copied, payload).rejection();
                if mirror.state.log_start > log_start {
                    self.follow_log_start();
                }
                // The origin has rejected the entry, too, unless this version does not know it.
                if let Some(rejection) = rejection
                    && !rejection.is_deterministic()
                {
                    return Err(rejection);
                }
            }
        }
        Ok(())
    }
}
