//! The state of a partition, and the effect of each entry on it.
//!
//! # Invariants
//! * The state depends only on the log, so that all replicas agree. Its limits and timeouts are
//!   therefore part of the format.
//! * One entry advances the log time by at most a day, so that a clock jump does not expire all
//!   producers.

use prost::Message;
use quipu_protocol::proto::v1::OffsetRange;

use super::archive::Archive;
use super::command::{Command, Compact, Reply, ResetOffsets, decode_log_start};
use super::error::{CommandError, Rejection};
use super::groups::{ApplyContext, Groups};
use super::mirror::Mirror;
use super::mirror::provisional::Provisional;
use super::mirror::role::Role;
use super::producers::{AppendResult, ProducerUpdate, Producers, SequenceCheck};
use super::queue::command::Settlement;
use super::transaction::coordinator::Coordinator;
use crate::storage::{EntryHeader, Kind, LEAD_MS_MIN};

/// The state of a partition after an entry.
///
/// * Equal on all replicas at the same applied index.
/// * `log_start` never decreases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub(super) applied_index: u64,
    pub(super) time: LogTime,
    pub(super) log_start: u64,
    pub(super) producers: Producers,
    pub(super) groups: Groups,
    pub(super) role: Role,
    pub(super) mirror: Option<Box<Mirror>>,
    pub(super) provisional: Provisional,
    pub(super) compaction: Compact,
    pub(crate) coordinator: Coordinator,
    pub(super) archive: Option<Box<Archive>>,
    pub(super) skips: Vec<OffsetRange>,
    /// The [`DueSkips::losses`](super::DueSkips::losses) of the last skip in this log.
    pub(super) skipped_losses: u64,
    /// The largest [`EntryHeader::lead_ms`] so far, or 0 while no entry had more than the minimum.
    pub(super) lead_ms: u64,
}

/// The time by which producers expire.
///
/// It advances with the append times, but by at most [`LogTime::STEP_MS_MAX`] per entry, and never
/// decreases. So nothing expires because of a wrong clock on a leader.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct LogTime {
    /// Append time of the last entry, or `i64::MIN` before the first one.
    #[prost(int64, tag = "1")]
    pub(super) append_ms: i64,
    /// Log time at that entry, or `i64::MIN` before the first one.
    #[prost(int64, tag = "2")]
    pub(super) now_ms: i64,
}

impl LogTime {
    const STEP_MS_MAX: i64 = 24 * 60 * 60 * 1000;
    pub(super) const START: Self = Self { append_ms: i64::MIN, now_ms: i64::MIN };

    /// Advances the time to an entry with this append time.
    pub(super) fn advance(&mut self, append_ms: i64) {
        let step_ms = append_ms.saturating_sub(self.append_ms).clamp(0, Self::STEP_MS_MAX);
        let is_first = self.append_ms == i64::MIN;
        self.now_ms = if is_first { append_ms } else { self.now_ms.saturating_add(step_ms) };
        self.append_ms = append_ms;
    }
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

/// Result of applying an entry, for the requests that wait for it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "waiting requests need it"]
pub struct Applied {
    /// Index of the entry.
    pub index: u64,
    /// Term of the entry. A request with another term at this index waits for an entry that was
    /// lost.
    pub term: u64,
    /// Effect of the entry.
    pub effect: Effect,
}

impl Applied {
    /// Returns the reason if the entry was rejected. See [`Rejection::is_deterministic`].
    pub fn rejection(&self) -> Option<Rejection> {
        match &self.effect {
            Effect::Records(StoredBatch {
                verdict: SequenceCheck::Rejected(rejection), ..
            })
            | Effect::LogStart(Err(rejection))
            | Effect::Mirrored(Err(rejection))
            | Effect::Control(Err(rejection)) => Some(*rejection),
            Effect::Records(_)
            | Effect::LogStart(Ok(_))
            | Effect::Control(Ok(_))
            | Effect::Mirrored(Ok(()))
            | Effect::Nothing
            | Effect::Membership => None,
        }
    }
}

/// Effect of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// None: a no-op.
    Nothing,
    /// A membership change, which the Raft group applies.
    Membership,
    /// A committed batch.
    Records(StoredBatch),
    /// The log start is now at this offset, which may be later than the requested one.
    LogStart(Result<u64, Rejection>),
    /// An entry of the origin was applied to the state of the origin.
    Mirrored(Result<(), Rejection>),
    /// A command was executed or rejected.
    Control(Result<Reply, Rejection>),
}

/// A record batch in the log, and the result of its sequence check.
///
/// Unless the result is [`SequenceCheck::Next`], the leader should not have appended the batch.
/// Readers still see its records, but the state does not count them for the producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredBatch {
    /// Offset of the first record.
    pub base_offset: u64,
    /// Number of records.
    pub record_count: u32,
    /// Result of the sequence check.
    pub verdict: SequenceCheck,
}

impl StoredBatch {
    /// Returns the response to the producer. For a duplicate, this is the offset of the first copy.
    pub fn response(&self) -> AppendResult {
        match self.verdict {
            SequenceCheck::Next => Ok(self.base_offset),
            SequenceCheck::Duplicate { base_offset } => Ok(base_offset),
            SequenceCheck::Rejected(rejection) => Err(rejection),
        }
    }
}

impl State {
    /// Returns the state before the first entry of a log.
    pub fn new() -> Self {
        Self {
            applied_index: 0,
            time: LogTime::START,
            log_start: 0,
            producers: Producers::default(),
            groups: Groups::default(),
            role: Role::default(),
            mirror: None,
            provisional: Provisional::default(),
            compaction: Compact::default(),
            coordinator: Coordinator::default(),
            archive: None,
            skips: Vec::new(),
            skipped_losses: 0,
            lead_ms: 0,
        }
    }

    /// Returns the largest [`EntryHeader::lead_ms`] of the partition's records.
    pub fn lead_ms(&self) -> u64 {
        let of_origin = self.mirror().map_or(LEAD_MS_MIN, |mirror| mirror.state().lead_ms());
        self.lead_ms.max(of_origin)
    }

    /// Returns the state of a log that starts after entry `index`, without earlier entries.
    pub fn starting_after(index: u64) -> Self {
        Self { applied_index: index, ..Self::new() }
    }

    /// Returns the index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Returns the log start offset, inclusive.
    pub fn log_start(&self) -> u64 {
        self.log_start
    }

    pub fn producers(&self) -> &Producers {
        &self.producers
    }

    /// Returns the committed offsets of the groups.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// Returns the role of the partition.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns what the replicas have to compact.
    pub fn compaction(&self) -> Compact {
        self.compaction
    }

    /// Returns the copied part of the state, if the partition is a mirror.
    pub fn mirror(&self) -> Option<&Mirror> {
        self.mirror.as_deref()
    }

    /// Applies the next entry.
    ///
    /// Does not read the payloads of record batches, which may be empty. Never panics because of a
    /// payload.
    ///
    /// # Panics
    /// If the entry is not the next one.
    pub fn apply(&mut self, header: &EntryHeader, payload: &[u8]) -> Applied {
        let index = header.index;
        let next = self.applied_index + 1;
        assert!(index == next, "cannot apply entry {index}, because {next} comes next");
        self.applied_index = index;
        self.time.advance(header.append_time_ms);
        if header.lead_ms() > LEAD_MS_MIN {
            self.lead_ms = self.lead_ms.max(header.lead_ms());
        }
        if let (Kind::Records, Some(mirror)) = (header.kind, &mut self.mirror) {
            let effect = Effect::Records(mirror.apply_records(header));
            return Applied { index, term: header.term, effect };
        }
        let decoded = (header.kind == Kind::Control).then(|| Command::decode(payload));
        let command = decoded.as_ref().and_then(|decoded| decoded.as_ref().ok());
        let update = self.producers.apply(header, command, self.time.now_ms);
        let effect = match (header.kind, update) {
            (Kind::NoOp | Kind::ClockCorrected, _) => Effect::Nothing,
            (Kind::Membership, _) => Effect::Membership,
            (Kind::Mirrored, _) => Effect::Mirrored(self.apply_mirrored_entry(header, payload)),
            (Kind::LogStart, _) => Effect::LogStart(self.advance_log_start(header, payload)),
            (Kind::Skip, _) => Effect::Control(self.apply_skip(header, payload)),
            (Kind::Records, update) => Effect::Records(stored_batch(header, &update)),
            (Kind::Control, ProducerUpdate::Init(result)) => Effect::Control(result),
            (Kind::Control, _) => Effect::Control(self.apply_command(header, decoded)),
        };
        Applied { index, term: header.term, effect }
    }

    fn apply_command(
        &mut self,
        header: &EntryHeader,
        decoded: Option<Result<Command, CommandError>>,
    ) -> Result<Reply, Rejection> {
        let command = decoded.expect("the payload of a control entry was decoded")?;
        match &command {
            Command::SetRole(set) => return self.set_role(*set),
            Command::ConfirmResults(confirm) => return Ok(self.confirm_results(confirm)),
            _ => {}
        }
        let skips = self.skips().to_vec();
        // The groups of the origin are read while those of the mirror change.
        let mirror = self.mirror.take();
        let log_end = header.base_offset;
        let undecided = match &mirror {
            Some(mirror) => mirror.state.first_undecided(),
            None => self.producers.first_undecided(),
        };
        let context = ApplyContext {
            log_start: self.log_start,
            log_end,
            readable_end: undecided.map_or(log_end, |first| first.min(log_end)),
            now_ms: self.time.now_ms,
            leader_epoch: header.term,
            skips: &skips,
            origin: mirror.as_ref().map(|mirror| mirror.state.groups()),
        };
        let reply = self.apply_in(&command, context);
        self.mirror = mirror;
        reply
    }

    fn apply_in(
        &mut self,
        command: &Command,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        match command {
            Command::Compact(next) => {
                self.compaction = self.compaction.then(*next);
                Ok(Reply::Compacting)
            }
            Command::SetArchive(set) => self.set_archive(set),
            Command::BeginTransaction(id) => self.begin_transaction(id),
            Command::HoldOffset(hold) => self.hold_offset(hold, context),
            Command::HoldRecords(hold) => self.hold_records(hold, context),
            Command::EndTransaction(end) => self.end_transaction(end, context),
            Command::Coordinate(coordinate) => {
                let result = self.coordinator.apply(coordinate, self.time.now_ms)?;
                Ok(Reply::Coordinated(Box::new(result)))
            }
            command => {
                // These settlements could give a record that a transaction holds to another worker.
                if let Command::SettleRecords(settle) = command
                    && let Some(Settlement::Return(_) | Settlement::SetLease(_)) = settle.settlement
                {
                    self.check_not_held(settle, None)?;
                }
                let restarted_group = match command {
                    // DURABILITY: a retry changes nothing. A transaction that has held an offset
                    // since the first attempt must commit that offset with its records.
                    Command::ResetOffsets(reset) if self.groups.has_applied(reset) => None,
                    Command::ResetOffsets(ResetOffsets { group, .. })
                    | Command::DeleteGroup(group) => Some(group),
                    _ => None,
                };
                let reply = self
                    .groups
                    .apply(command, context)
                    .expect("every other command is for a producer or a group")?;
                if let Some(group) = restarted_group {
                    self.drop_held_offsets(group);
                }
                Ok(reply)
            }
        }
    }

    /// Applies an entry that deletes the records before an offset. Returns the new log start, which
    /// never decreases.
    fn advance_log_start(
        &mut self,
        header: &EntryHeader,
        payload: &[u8],
    ) -> Result<u64, Rejection> {
        let offset = decode_log_start(payload)?;
        let log_end = header.base_offset;
        if offset > log_end {
            return Err(Rejection::OffsetBeyondEnd { log_end });
        }
        self.log_start = self.log_start.max(offset);
        Ok(self.log_start)
    }
}

fn stored_batch(header: &EntryHeader, update: &ProducerUpdate) -> StoredBatch {
    let ProducerUpdate::Records(verdict) = *update else {
        unreachable!("the producers treat a records entry as {update:?}");
    };
    let EntryHeader { base_offset, record_count, .. } = *header;
    StoredBatch { base_offset, record_count, verdict }
}
