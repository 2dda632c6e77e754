//! A replica of a partition: its state, connected to the Raft group, and the waiting requests.
//!
//! The leader checks a batch against its whole log and assigns the offset before it appends the
//! batch. It sends the response when the entry is committed. If another leader has replaced the
//! entry, the response says that the batch was not stored. If that cannot be known, the outcome is
//! unknown. An acknowledgement is never taken back.
//!
//! # Invariants
//! * A rejected command changes nothing, and an unknown command stops the replica, so that replicas
//!   never diverge.
//! * A new leader accepts nothing until it has applied all earlier terms, because it could not
//!   recognize duplicates.
//! * A leader rejects a request, or confirms the end of a transaction without an entry, only after
//!   a quorum has confirmed its leadership. A former leader could otherwise reject valid requests,
//!   or confirm a commit that the partition later aborts.
//! * The high watermark never passes the first record of an open transaction, even one that is not
//!   applied yet, because readers cannot know whether to skip its records.
//! * The end of a transaction is never appended while another transaction of the same producer is
//!   open, because readers would attribute it to the open one.
//! * A deletion of consumed records is rejected if a group in the log needs them. A new group
//!   writes an entry before it starts, so a concurrent deletion cannot remove its records.
//! * An unchanged commit of a Kafka client is not stored. Otherwise, idle partitions would write to
//!   disk every few seconds.
//! * An entry is copied only if it follows the mirror's last copied entry, committed or not. This
//!   prevents gaps and duplicates.

use bytes::Bytes;
use quipu_protocol::proto::internal::{Coordinated, TransactionRef};
use quipu_protocol::skips;
use quipu_protocol::types::{Level, ReplicaId};

use super::Condition;
use super::archive::Archive;
use super::command::{Command, FenceGeneration, GroupId, OffsetCommit, Reply};
use super::error::Rejection;
use super::groups::{QueueCall, QueueRef, QueueWait};
use super::mirror::{Mirror, MirrorStart, OriginPosition, copy_of, level_of, standby_copy_of};
use super::producers::{AppendDecision, AppendResult, ProducerBatchId, UncommittedBatches};
use super::queue::LeaderTime;
use super::queue::command::{LeaseRecords, Leased, SettleRecords, Settlement, Upcoming};
use super::state::{Applied, Effect, State};
use super::transaction::EndTransaction;
use super::transaction::coordinator::{Ask, Coordinate, Step};
use crate::partition::DueSkips;
use crate::raft::{
    Archived, Clock, Durability, Fault, Group, NotProposed, Pending, Read, Reads, RequestId,
    Responses, Role, Skipped, StateMachine, Waiter, proposal,
};
use crate::storage::{Entry, Kind};

/// Condition for acknowledging an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Acks {
    /// A majority has stored it.
    #[default]
    Quorum,
    /// The leader has accepted it. Any fault may lose it.
    None,
}

/// A request to a partition replica.
#[derive(Debug, Clone)]
pub enum Request {
    /// Append a batch.
    Append {
        /// The validated batch, as an unlinked entry of kind [`Kind::Records`].
        batch: Entry,
        /// Condition for the response.
        acks: Acks,
    },
    /// Begin a transaction in the partition, unless it is open already, and append a batch to it.
    ///
    /// These steps are one request, because a replica can become the leader between two requests.
    /// It would refuse the first step, and then reject the batch for lack of a transaction.
    BeginAndAppend {
        /// The transaction of the batch.
        transaction: TransactionRef,
        /// As in [`Self::Append`].
        batch: Entry,
        /// Condition for the response.
        acks: Acks,
    },
    /// Append a batch if a condition holds. A retry of a stored batch succeeds without the check.
    AppendIf { batch: Entry, condition: Box<Condition> },
    /// Respond as to a retry of this batch, or with [`Rejection::NotStored`].
    LookUp(Entry),
    /// Execute a command.
    Command(Command),
    /// Advance the log start to this offset on all replicas.
    DeleteRecords(u64),
    /// As [`Self::DeleteRecords`], unless a group needs one of the records.
    DeleteConsumed {
        offset: u64,
        /// Groups that do not count: the metadata has them no more, or they read the topic
        /// elsewhere.
        ignored: Vec<GroupId>,
    },
    /// Make the skips that are missing.
    Skip(DueSkips),
    /// Return the high watermark, confirmed by a quorum.
    ReadIndex,
    /// Return the time after which a call of a worker must ask again, or 0 if the queue has a
    /// record for the call.
    QueueWait(QueueCall),
    /// Return the position in the log of the origin, after the last entry of the log.
    OriginPosition,
    /// Start to copy a log, or continue after deleted entries.
    StartMirror(MirrorStart),
    /// Append entries of the origin.
    Mirror {
        /// The position that the entries follow.
        after: OriginPosition,
        entries: Vec<Entry>,
        /// True if the origin is the primary of this cluster.
        is_standby: bool,
    },
}

impl Request {
    /// Returns the level to which the entries of the request belong.
    pub(super) fn level(&self) -> Level {
        match self {
            Self::Append { batch, .. } | Self::AppendIf { batch, .. } => batch.header.level(),
            Self::BeginAndAppend { transaction, batch, .. } => {
                Command::BeginTransaction(*transaction).level().max(batch.header.level())
            }
            Self::Command(command) => command.level(),
            Self::Mirror { entries, .. } => {
                // All versions reject malformed commands.
                let levels = entries.iter().map(|entry| level_of(entry).unwrap_or(Level::FIRST));
                levels.max().unwrap_or(Level::FIRST)
            }
            Self::StartMirror(start) => {
                State::from_checkpoint(&start.state).map_or(Level::FIRST, |state| state.level())
            }
            Self::DeleteRecords(_)
            | Self::DeleteConsumed { .. }
            | Self::Skip(_)
            | Self::LookUp(_)
            | Self::ReadIndex
            | Self::QueueWait(_)
            | Self::OriginPosition => Level::FIRST,
        }
    }

    /// Returns the reason if a partition in this state must not execute the request.
    fn check_role(&self, state: &State) -> Result<(), Rejection> {
        let is_for_origin = match self {
            Self::Append { .. }
            | Self::AppendIf { .. }
            | Self::LookUp(_)
            | Self::BeginAndAppend { .. }
            | Self::DeleteRecords(_)
            | Self::Skip(_)
            | Self::DeleteConsumed { .. } => true,
            Self::Command(command) => matches!(command, Command::InitProducer(_)),
            _ => false,
        };
        let is_change = match self {
            Self::Command(
                Command::SetRole(_) | Command::EndTransaction(_) | Command::SetArchive(_),
            )
            | Self::LookUp(_) => false,
            Self::Command(_) => true,
            _ => is_for_origin,
        };
        // A mirror gets its records, its log start and its producers only from the origin.
        if state.mirror().is_some() && is_for_origin {
            return Err(Rejection::ReadOnlyMirror);
        }
        // DURABILITY: the other cluster has all entries up to the seal, and no later ones.
        if state.role().seal.is_some() && is_change {
            return Err(Rejection::Sealed);
        }
        Ok(())
    }
}

/// Response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The batch is stored, by this or an earlier attempt.
    Appended {
        /// Offset of the first record.
        base_offset: u64,
        /// Durability of the partition.
        durability: Durability,
        /// True if an earlier attempt has stored the batch.
        is_duplicate: bool,
        /// False if the producer does not wait for a quorum.
        is_committed: bool,
    },
    /// The command was executed.
    Applied(Reply),
    /// The log starts at this offset.
    LogStart(u64),
    /// All records below were committed when the request was received, and no later leader had
    /// committed more.
    ReadIndex {
        /// High watermark, exclusive.
        high_watermark: u64,
    },
    QueueWait(QueueWait),
    /// The position of a mirror. `None` if the partition copies no log yet.
    OriginPosition(Option<OriginPosition>),
    /// The entries of the origin are stored.
    Mirrored,
    /// The request was rejected. Nothing was changed.
    Rejected(Rejection),
    /// This replica is not the leader. Nothing was changed.
    NotLeader {
        /// The leader, if known.
        leader: Option<ReplicaId>,
    },
    /// A leadership transfer is in progress. Nothing was changed.
    Transferring,
    /// The request may or may not be executed, now or later. Only a producer with sequence numbers
    /// can safely retry.
    Unknown,
}

/// State of a leader. Dropped when the replica is no longer the leader.
#[derive(Debug)]
struct LeaderState {
    term: u64,
    uncommitted: UncommittedBatches,
}

impl LeaderState {
    /// Returns false if leadership was lost since the last [`StateMachine::advance`].
    fn is_current(&self, group: &Group) -> bool {
        group.is_writable() && group.term() == self.term
    }

    /// Adds entries that the group has proposed itself, such as membership changes.
    fn sync_with_log(&mut self, group: &Group) {
        for index in self.uncommitted.tip_index() + 1..=group.last_index() {
            let entry = group.entry(index).expect("unapplied entries are in memory");
            self.uncommitted.append(&entry.header, &entry.payload);
        }
    }
}

/// One replica of a partition: the state machine of its Raft group.
#[derive(Debug)]
pub struct Replica {
    state: State,
    applied_command: u64,
    leader_state: Option<Box<LeaderState>>,
    /// Appends that wait for a quorum, each with its response.
    awaiting_quorum: Pending<Response>,
    /// Commands that wait until their entry is applied.
    awaiting_apply: Pending<()>,
    /// Requests that wait for a quorum to confirm the leader: those that change nothing with their
    /// response, and reads of the high watermark.
    reads: Reads<Option<Response>>,
}

impl Replica {
    fn of(state: State) -> Self {
        Self {
            state,
            applied_command: 0,
            leader_state: None,
            awaiting_quorum: Pending::default(),
            awaiting_apply: Pending::default(),
            reads: Reads::default(),
        }
    }

    /// Returns the applied state.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the number of waiting requests.
    pub fn waiting(&self) -> usize {
        self.awaiting_quorum.len() + self.awaiting_apply.len() + self.reads.len()
    }

    /// Appends a batch unless it is a retry, or `admit` refuses it for the end of the log.
    fn append(
        &mut self,
        request_id: RequestId,
        batch: Entry,
        acks: Acks,
        group: &mut Group,
        now: Clock,
        admit: impl FnOnce(&State, &Group) -> Result<(), Rejection>,
    ) -> Option<Response> {
        assert_eq!(batch.header.kind, Kind::Records, "only record batches are appended");
        let Some(leader_state) = leading(&mut self.leader_state, group) else {
            return Some(not_leader(group));
        };
        let durability = group.durability();
        let stored = |base_offset, is_duplicate| Response::Appended {
            base_offset,
            durability,
            is_duplicate,
            is_committed: true,
        };
        let response = |response: AppendResult| match response {
            Ok(base_offset) => stored(base_offset, true),
            Err(rejection) => Response::Rejected(rejection),
        };
        let decision = leader_state.uncommitted.check(
            self.state.producers(),
            &ProducerBatchId::of(&batch.header),
            now.wall_ms,
        );
        let (index, result) = match decision {
            AppendDecision::Duplicate(Err(rejection))
            | AppendDecision::RespondAfterCommit { response: Err(rejection), .. } => {
                return Some(Response::Rejected(rejection));
            }
            // DURABILITY: a former leader may not know that the transaction of the stored batch
            // was aborted.
            AppendDecision::Duplicate(found)
            | AppendDecision::RespondAfterCommit { response: found, .. }
                if batch.header.is_transactional() =>
            {
                return self.confirm(request_id, response(found), group);
            }
            AppendDecision::Duplicate(now) => return Some(response(now)),
            AppendDecision::RespondAfterCommit { index, response: then } => (index, response(then)),
            AppendDecision::Append => {
                let admitted =
                    admit(leader_state.uncommitted.tip(), group).map_err(Response::Rejected);
                match admitted.and_then(|()| propose(leader_state, batch, group, now)) {
                    Ok(entry) => (entry.header.index, stored(entry.header.base_offset, false)),
                    Err(rejected) => return Some(rejected),
                }
            }
        };
        let term = leader_state.term;
        // The batch uses memory until it is committed, also if the producer does not wait for that.
        self.awaiting_quorum.wait(index, Waiter { request_id, term, what: result.clone() });
        match acks {
            Acks::Quorum => None,
            Acks::None => Some(early(result)),
        }
    }

    /// Proposes the entry that begins a transaction. No request waits for the entry: if the
    /// partition rejects the transaction, it also rejects the batches of the transaction.
    fn begin_transaction(
        &mut self,
        transaction: TransactionRef,
        group: &mut Group,
        now: Clock,
    ) -> Result<(), Response> {
        let Some(leader_state) = leading(&mut self.leader_state, group) else {
            return Err(not_leader(group));
        };
        let begin = proposal(Kind::Control, Command::BeginTransaction(transaction).to_payload());
        propose(leader_state, begin, group, now)?;
        Ok(())
    }

    fn command(
        &mut self,
        request_id: RequestId,
        proposal: Entry,
        group: &mut Group,
        now: Clock,
    ) -> Option<Response> {
        let Some(leader_state) = leading(&mut self.leader_state, group) else {
            return Some(not_leader(group));
        };
        match propose(leader_state, proposal, group, now) {
            Ok(entry) => {
                let waiter = Waiter { request_id, term: leader_state.term, what: () };
                self.awaiting_apply.wait(entry.header.index, waiter);
                None
            }
            Err(rejected) => Some(rejected),
        }
    }

    fn skip(
        &mut self,
        request_id: RequestId,
        due: DueSkips,
        group: &mut Group,
        now: Clock,
    ) -> Option<Response> {
        let Some(leader_state) = leading(&mut self.leader_state, group) else {
            return Some(not_leader(group));
        };
        match leader_state.uncommitted.tip().skip_entry(due, group.last_tip().end_offset) {
            Some(entry) => self.command(request_id, entry, group, now),
            None => self.confirm(request_id, Response::Applied(Reply::Skipped), group),
        }
    }

    /// Returns the start of a skip that the leader has not applied yet. Readers learn of skips from
    /// the applied state, so they must wait there.
    fn unapplied_skip(&self) -> Option<u64> {
        let tip = self.leader_state.as_ref()?.uncommitted.tip();
        if tip.skipped_losses == self.state.skipped_losses {
            return None;
        }
        let applied_end = self.skipped().end;
        Some(skips::next(tip.skips(), applied_end)?.start.max(applied_end))
    }

    /// Returns the response to a lease that would change nothing, uncommitted entries included.
    /// Several workers can find the same record, and those that come too late must not write to the
    /// log.
    fn empty_lease(&mut self, lease: &LeaseRecords, group: &Group, now: Clock) -> Option<Leased> {
        let state = leading(&mut self.leader_state, group)?.uncommitted.tip();
        let log_end = group.last_tip().end_offset;
        let mut log = state.log_start()..state.first_undecided().unwrap_or(log_end).min(log_end);
        let time = leader_time(group, now);
        let queue = QueueRef { group: lease.group, start: lease.start };
        let call = QueueCall { queue, id: lease.call, is_repeated: false, end: u64::MAX };
        let cursor = state.groups().cursor(&queue, log.start);
        let mut empty = Leased::default();
        if lease.is_keyed {
            // New records are leased after a command has named their keys. Workers get only the
            // committed position: the other one can be lost with this leader.
            let committed = self.state.groups().cursor(&queue, self.state.log_start());
            // Otherwise, the workers would add the whole backlog to the state while their service
            // is down.
            let has_more =
                committed < log.end && !state.groups().waits_for_probe(&lease.group, time);
            empty = Leased { cursor: committed, has_more, ..empty };
            log.end = cursor;
        }
        if let Some(Upcoming { start, end, .. }) = &lease.upcoming
            && (*start..*end).contains(&cursor)
        {
            // The command adds records to the queue.
            return None;
        }
        if state.groups().queue_wait_ms(&call, log, time) == Some(0) {
            // The command has something to do now.
            return None;
        }
        Some(empty)
    }

    /// Decides whether a call has to wait for a record. Commands count before they are committed.
    /// Otherwise, workers would ask for a record again and again until one of them has it.
    fn queue_wait(&mut self, call: &QueueCall, group: &mut Group, now: Clock) -> QueueWait {
        let tick_ms = self.tick(call.queue.group, group, now);
        let log_end = self.readable_end(group, group.committed()).unwrap_or(0);
        let time = leader_time(group, now);
        let state = match leading(&mut self.leader_state, group) {
            Some(leader_state) => leader_state.uncommitted.tip(),
            None => &self.state,
        };
        let log = state.log_start()..log_end;
        let wait_ms = state.groups().queue_wait_ms(call, log.clone(), time);
        match wait_ms.into_iter().chain(tick_ms).min() {
            Some(0) => QueueWait::Ready(state.groups().ready_count(call, log, time).max(1)),
            Some(wait_ms) => QueueWait::For(wait_ms),
            None => QueueWait::ForEntry,
        }
    }

    /// Stores the time of a queue in the log if a tick is due. Otherwise, returns the time until
    /// the next tick.
    fn tick(&mut self, queue: GroupId, group: &mut Group, now: Clock) -> Option<u64> {
        let leader_state = leading(&mut self.leader_state, group)?;
        let state = leader_state.uncommitted.tip();
        if state.role().seal.is_some() {
            // DURABILITY: the other cluster has all entries up to the seal, and no later ones.
            return None;
        }
        let origin = state.mirror().map(|mirror| mirror.state().groups());
        let wait_ms = state.groups().tick_wait_ms(&queue, origin, leader_time(group, now))?;
        if wait_ms > 0 {
            return Some(wait_ms);
        }
        let tick = Command::SettleRecords(SettleRecords {
            group: queue,
            settlement: Some(Settlement::Extend(0)),
            leader_ms: now.monotonic_ms,
            ..SettleRecords::default()
        });
        // The commit wakes the workers, which then ask again. Without the tick, a lease can only
        // become longer, so a failure needs no handling.
        let _proposed =
            propose(leader_state, proposal(Kind::Control, tick.to_payload()), group, now);
        None
    }

    /// Returns true if the end of a transaction needs no entry, because the log has it, or the
    /// partition has nothing of the transaction.
    ///
    /// INVARIANT: the log has no end of a transaction while another one of its producer is open.
    /// Readers would take it for the end of that one.
    fn has_end(&mut self, end: &EndTransaction, group: &Group) -> bool {
        let Some(leader_state) = leading(&mut self.leader_state, group) else { return false };
        let tip = leader_state.uncommitted.tip();
        if tip.role().seal.is_some() {
            // A partition is sealed only while it has no open transaction.
            return true;
        }
        !tip.producers().is_changed_by(end)
    }

    /// Returns the coordinator's response to an [`Ask`] if the transaction stays open. Such a
    /// command changes nothing, so it needs no entry.
    fn still_open(&mut self, ask: &Ask, group: &Group) -> Option<Response> {
        let state = leading(&mut self.leader_state, group)?.uncommitted.tip();
        if !state.coordinator.stays_open(ask) {
            return None;
        }
        let open = Coordinated { number: ask.number, ..Coordinated::default() };
        Some(Response::Applied(Reply::Coordinated(Box::new(open))))
    }

    /// Checks a request against the role at the end of the log, uncommitted entries included.
    fn check_role_for(&mut self, request: &Request, group: &Group) -> Result<(), Rejection> {
        match leading(&mut self.leader_state, group) {
            Some(leader_state) => request.check_role(leader_state.uncommitted.tip()),
            // The request fails anyway.
            None => Ok(()),
        }
    }

    /// Returns true if an offset commit would change nothing. Kafka clients repeat their last
    /// commit every few seconds. Storing it again would keep idle partitions busy.
    fn has_offset(&mut self, commit: &OffsetCommit, group: &Group) -> bool {
        let log_end = group.last_tip().end_offset;
        if !self.state.groups().has_offset(commit, log_end) {
            return false;
        }
        // An uncommitted entry may change the offset again.
        let Some(leader_state) = leading(&mut self.leader_state, group) else { return false };
        leader_state.uncommitted.tip().groups().has_offset(commit, log_end)
    }

    /// Returns the response to a fence that changes nothing. Kafka clients send one with each
    /// question for their offsets.
    fn is_fenced(&mut self, fence: &FenceGeneration, group: &Group) -> Option<Reply> {
        let reply = self.state.groups().fenced(fence)?;
        let leader_state = leading(&mut self.leader_state, group)?;
        let reply_at_tip = leader_state.uncommitted.tip().groups().fenced(fence)?;
        if reply_at_tip != reply {
            // An uncommitted entry changes the offset.
            return None;
        }
        Some(reply)
    }

    /// Returns true if a group needs records before `offset`, uncommitted entries included.
    ///
    /// DURABILITY: the caller has decided the deletion with an earlier state. A group that was
    /// created or reset since then has an entry in the log.
    fn is_needed(&mut self, offset: u64, ignored: &[GroupId], group: &Group) -> bool {
        let Some(leader_state) = leading(&mut self.leader_state, group) else {
            // Only a leader can propose the deletion, so the request fails anyway.
            return false;
        };
        leader_state.uncommitted.tip().groups().needs_before(offset, ignored)
    }

    fn origin_position(&mut self, group: &Group) -> Response {
        match leading(&mut self.leader_state, group) {
            Some(leader_state) => {
                let state = leader_state.uncommitted.tip();
                Response::OriginPosition(state.mirror().map(Mirror::position))
            }
            None => not_leader(group),
        }
    }

    /// Starts a mirror. An existing mirror continues at a later position of the same log.
    fn start_mirror(
        &mut self,
        request_id: RequestId,
        start: &MirrorStart,
        group: &mut Group,
    ) -> Option<Response> {
        if let response @ Response::NotLeader { .. } = self.origin_position(group) {
            return Some(response);
        }
        let leader_state = self.leader_state.as_ref().expect("only a leader knows the position");
        let state = leader_state.uncommitted.tip();
        let log_end = group.last_tip().end_offset;
        if !state.may_start_mirror(log_end, start) {
            return Some(Response::Rejected(Rejection::NotContinued));
        }
        let known = state.mirror().map(|mirror| mirror.position().log);
        let mut entries = start.commit_entries(group.last_tip());
        entries.push(start.to_entry(log_end, known));
        self.propose_mirrored(request_id, entries, group)
    }

    /// Appends entries of the origin.
    ///
    /// INVARIANT: the entries follow the last copied entry of the log, uncommitted entries
    /// included. So a mirror skips and repeats nothing, whatever a former leader has sent.
    fn append_mirrored(
        &mut self,
        request_id: RequestId,
        after: OriginPosition,
        entries: Vec<Entry>,
        is_standby: bool,
        group: &mut Group,
    ) -> Option<Response> {
        match self.origin_position(group) {
            Response::OriginPosition(Some(position)) if position == after => {}
            Response::OriginPosition(_) => {
                return Some(Response::Rejected(Rejection::NotContinued));
            }
            other => return Some(other),
        }
        let mut position = after;
        for entry in &entries {
            match position.after(&entry.header) {
                Ok(next) => position = next,
                Err(rejection) => return Some(Response::Rejected(rejection)),
            }
        }
        let copy = if is_standby { standby_copy_of } else { copy_of };
        self.propose_mirrored(request_id, entries.into_iter().map(copy).collect(), group)
    }

    fn propose_mirrored(
        &mut self,
        request_id: RequestId,
        copies: Vec<Entry>,
        group: &mut Group,
    ) -> Option<Response> {
        if copies.is_empty() {
            return Some(Response::Mirrored);
        }
        let mut index = 0;
        for copy in copies {
            match group.propose_mirrored(copy) {
                Ok(entry) => index = entry.header.index,
                Err(reason) => return Some(not_proposed(reason, group)),
            }
        }
        let waiter = Waiter { request_id, term: group.term(), what: Response::Mirrored };
        self.awaiting_quorum.wait(index, waiter);
        None
    }

    fn read_index(&mut self, request_id: RequestId, group: &mut Group) -> Option<Response> {
        if !self.leader_state.as_ref().is_some_and(|leader_state| leader_state.is_current(group)) {
            return Some(not_leader(group));
        }
        let read = Read { request_id, index: 0, what: None };
        if self.reads.start(read, group).is_err() {
            return Some(not_leader(group));
        }
        None
    }

    /// Responds to a request without an entry, after a quorum has confirmed the leader and has the
    /// whole log. Otherwise, another leader might have newer information about the producer, or
    /// about the role of the partition.
    fn confirm(
        &mut self,
        request_id: RequestId,
        response: Response,
        group: &mut Group,
    ) -> Option<Response> {
        let index = group.last_index();
        let read = Read { request_id, index, what: Some(response) };
        if self.reads.start(read, group).is_err() {
            return Some(not_leader(group));
        }
        None
    }

    /// Fails the waiting requests if this replica is no longer the leader of the same term.
    fn check_role(&mut self, group: &mut Group, responses: &mut Responses<Response>) {
        let Some(leader_state) = &self.leader_state else { return };
        if group.role() != Role::Leader || group.term() != leader_state.term {
            self.fail_waiters(responses);
        }
    }

    /// Initializes the leader state once all entries of earlier terms are applied.
    fn become_leader(&mut self, group: &Group) {
        let has_all = self.state.applied_index() == group.last_index();
        if self.leader_state.is_none() && group.is_writable() && has_all {
            let waiting = self.waiting();
            assert!(waiting == 0, "{waiting} requests wait for a leader of an earlier term");
            let uncommitted = UncommittedBatches::new(&self.state);
            self.leader_state = Some(Box::new(LeaderState { term: group.term(), uncommitted }));
        }
    }

    /// Completes appends that a quorum has stored.
    fn complete_committed(&mut self, group: &Group, responses: &mut Responses<Response>) {
        while let Some((index, waiter)) = self.awaiting_quorum.complete_up_to(group.committed()) {
            let entry = group.entry(index).expect("unapplied entries are in memory");
            let is_ours = entry.header.term == waiter.term;
            let response = if is_ours { waiter.what } else { not_leader(group) };
            responses.push((waiter.request_id, response));
        }
    }

    /// Applies committed entries.
    fn apply(&mut self, group: &Group, responses: &mut Responses<Response>) -> Result<(), Fault> {
        // Also if nothing is applied: the published end depends on the uncommitted entries.
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.sync_with_log(group);
        }
        while self.state.applied_index() < group.apply_limit() {
            let index = self.state.applied_index() + 1;
            let entry = group.entry(index).expect("unapplied entries are in memory");
            let applied = apply_entry(&mut self.state, entry)?;
            if entry.header.kind == Kind::Control {
                self.applied_command = index;
            }
            if let Some(leader_state) = &mut self.leader_state {
                leader_state.uncommitted.commit(index);
            }
            while let Some((_, waiter)) = self.awaiting_apply.complete_up_to(index) {
                let is_ours = applied.term == waiter.term;
                let response = if is_ours { outcome(&applied) } else { not_leader(group) };
                responses.push((waiter.request_id, response));
            }
        }
        Ok(())
    }

    /// Completes requests for which a quorum has confirmed the leader.
    fn complete_reads(&mut self, group: &mut Group, responses: &mut Responses<Response>) {
        let high_watermark = self.readable_end(group, group.committed()).unwrap_or(0);
        for read in self.reads.complete_up_to(self.state.applied_index(), group) {
            let confirmed = Response::ReadIndex { high_watermark };
            responses.push((read.request_id, read.what.unwrap_or(confirmed)));
        }
    }
}

impl StateMachine for Replica {
    type Request = Request;
    type Response = Response;

    fn new(index: u64) -> Self {
        Self::of(State::starting_after(index))
    }

    fn restore(state: &[u8]) -> Result<Self, String> {
        Ok(Self::of(State::from_checkpoint(state)?))
    }

    fn checkpoint(&self) -> Bytes {
        self.state.checkpoint()
    }

    fn copy_state(&self) -> Self {
        Self::of(self.state.clone())
    }

    fn applied_index(&self) -> u64 {
        self.state.applied_index()
    }

    fn replay(&mut self, entry: &Entry) -> Result<(), Fault> {
        apply_entry(&mut self.state, entry).map(drop)
    }

    fn handle_request(
        &mut self,
        request_id: RequestId,
        request: Request,
        group: &mut Group,
        now: Clock,
        responses: &mut Responses<Response>,
    ) {
        let response = match request {
            request if let Err(rejection) = self.check_role_for(&request, group) => {
                Some(Response::Rejected(rejection))
            }
            Request::Command(Command::FenceGeneration(ref fence))
                if let Some(reply) = self.is_fenced(fence, group) =>
            {
                Some(Response::Applied(reply))
            }
            Request::Command(
                Command::SetOffset(ref commit) | Command::OffsetCommit(ref commit),
            ) if self.has_offset(commit, group) => {
                let OffsetCommit { offset, generation, .. } = *commit;
                Some(Response::Applied(Reply::OffsetCommitted { offset, generation }))
            }
            Request::OriginPosition => Some(self.origin_position(group)),
            Request::StartMirror(start) => self.start_mirror(request_id, &start, group),
            Request::Mirror { after, entries, is_standby } => {
                self.append_mirrored(request_id, after, entries, is_standby, group)
            }
            Request::Append { batch, acks } => {
                self.append(request_id, batch, acks, group, now, |_, _| Ok(()))
            }
            Request::AppendIf { batch, condition } => {
                self.append(request_id, batch, Acks::Quorum, group, now, |state, group| {
                    condition.check(state, group).map_err(Rejection::Conflict)
                })
            }
            Request::LookUp(batch) => {
                self.append(request_id, batch, Acks::Quorum, group, now, |_, _| {
                    Err(Rejection::NotStored)
                })
            }
            // The batch alone would be rejected only for its missing transaction, and the client
            // would not learn that it can try again.
            Request::BeginAndAppend { ref transaction, .. }
                if let Err(full @ Rejection::TooManyTransactions { .. }) =
                    self.state.producers().check_begin(transaction) =>
            {
                Some(Response::Rejected(full))
            }
            Request::BeginAndAppend { transaction, batch, acks } => {
                match self.begin_transaction(transaction, group, now) {
                    Ok(()) => self.append(request_id, batch, acks, group, now, |_, _| Ok(())),
                    Err(refused) => Some(refused),
                }
            }
            Request::Command(Command::LeaseRecords(ref lease))
                if let Some(empty) = self.empty_lease(lease, group, now) =>
            {
                Some(Response::Applied(Reply::Leased(empty)))
            }
            // DURABILITY: a former leader can lack the transaction. If the coordinator took its
            // response for the end, it would forget a commit that the partition still needs.
            Request::Command(Command::EndTransaction(ref end)) if self.has_end(end, group) => {
                self.confirm(request_id, Response::Applied(Reply::TransactionChanged), group)
            }
            Request::Command(Command::Coordinate(Coordinate {
                step: Some(Step::Ask(ref ask)),
                ..
            })) if let Some(response) = self.still_open(ask, group) => Some(response),
            Request::Command(mut command) => {
                command.set_time(now);

                let mut entry = proposal(Kind::Control, command.to_payload());
                if let Command::EndTransaction(end) = &command {
                    end.mark(&mut entry.header);
                }
                self.command(request_id, entry, group, now)
            }
            Request::DeleteConsumed { offset, ref ignored }
                if self.is_needed(offset, ignored, group) =>
            {
                Some(Response::LogStart(self.state.log_start()))
            }
            Request::DeleteRecords(offset) | Request::DeleteConsumed { offset, .. } => {
                let payload = Bytes::copy_from_slice(&offset.to_le_bytes());
                self.command(request_id, proposal(Kind::LogStart, payload), group, now)
            }
            Request::Skip(due) => self.skip(request_id, due, group, now),
            Request::ReadIndex => self.read_index(request_id, group),
            Request::QueueWait(call) => {
                Some(Response::QueueWait(self.queue_wait(&call, group, now)))
            }
        };
        let response = match response {
            Some(rejected @ Response::Rejected(_)) => self.confirm(request_id, rejected, group),
            response => response,
        };
        responses.extend(response.map(|response| (request_id, response)));
    }

    fn advance(
        &mut self,
        group: &mut Group,
        responses: &mut Responses<Response>,
    ) -> Result<(), Fault> {
        self.check_role(group, responses);
        self.complete_committed(group, responses);
        self.apply(group, responses)?;
        group.set_mirror(self.state.mirror().is_some());
        self.become_leader(group);
        self.complete_reads(group, responses);
        Ok(())
    }

    fn fail_waiters(&mut self, responses: &mut Responses<Response>) {
        self.leader_state = None;
        let appends = self.awaiting_quorum.drain();
        let waiting = appends.chain(self.awaiting_apply.drain());
        responses.extend(waiting.map(|request_id| (request_id, Response::Unknown)));
        // A read changes nothing, so it has no unknown outcome.
        let reads = self.reads.drain();
        responses
            .extend(reads.map(|request_id| (request_id, Response::NotLeader { leader: None })));
    }

    fn is_final(response: &Response) -> bool {
        !matches!(response, Response::Appended { is_committed: false, .. })
    }

    fn unknown_group() -> Response {
        Response::NotLeader { leader: None }
    }

    fn archived(&self) -> Option<Archived> {
        self.state.archive.as_deref().map(Archive::archived)
    }

    fn log_start(&self) -> Option<u64> {
        Some(self.state.log_start())
    }

    fn readable_end(&self, group: &Group, committed_index: u64) -> Option<u64> {
        let applied_index = self.state.applied_index();
        let index = match self.leader_state {
            // Only the state of a leader shows whether the entries after the applied ones belong to
            // transactions.
            None => committed_index.min(applied_index),
            Some(_) => committed_index,
        };
        let end = group.tip_at(index)?.end_offset;
        let unapplied =
            self.leader_state.as_ref().and_then(|leader| leader.uncommitted.first_in_transaction());
        let undecided = self.state.first_undecided();
        Some(
            undecided.into_iter().chain(unapplied).chain(self.unapplied_skip()).fold(end, u64::min),
        )
    }

    fn applied_command(&self) -> u64 {
        self.applied_command
    }

    fn skipped(&self) -> Skipped {
        let end = self.state.skips().last().map_or(0, |skip| skip.end);
        Skipped { losses: self.state.skipped_losses, end }
    }

    fn is_mirror(&self) -> bool {
        self.state.mirror().is_some()
    }

    fn has_open_transactions(&self) -> bool {
        self.state.has_open_transactions()
    }
}

/// Returns the response to a producer that does not wait for a quorum.
fn early(response: Response) -> Response {
    match response {
        Response::Appended { base_offset, durability, is_duplicate, .. } => {
            Response::Appended { base_offset, durability, is_duplicate, is_committed: false }
        }
        other => other,
    }
}

fn apply_entry(state: &mut State, entry: &Entry) -> Result<Applied, Fault> {
    let applied = state.apply(&entry.header, &entry.payload);
    match applied.rejection() {
        Some(rejection) if !rejection.is_deterministic() => Err(Fault::Machine(format!(
            "entry {} has a command that this version does not know ({rejection}); upgrade \
             this node",
            applied.index
        ))),
        _ => Ok(applied),
    }
}

/// Returns the state of a leader, uncommitted entries included. `None` if the replica does not lead
/// the group.
fn leading<'a>(
    leader_state: &'a mut Option<Box<LeaderState>>,
    group: &Group,
) -> Option<&'a mut LeaderState> {
    let leader_state = leader_state.as_mut()?;
    if !leader_state.is_current(group) {
        return None;
    }
    leader_state.sync_with_log(group);
    Some(leader_state)
}

/// Proposes an entry and adds it to the leader state.
fn propose(
    leader_state: &mut LeaderState,
    proposal: Entry,
    group: &mut Group,
    now: Clock,
) -> Result<Entry, Response> {
    let proposed = group.propose(proposal, now);
    let entry = proposed.map_err(|reason| not_proposed(reason, group))?;
    // The group may have proposed another entry before this one.
    leader_state.sync_with_log(group);
    Ok(entry)
}

fn not_proposed(reason: NotProposed, group: &Group) -> Response {
    match reason {
        NotProposed::Transferring => Response::Transferring,
        NotProposed::NotLeader
        | NotProposed::ChangePending
        | NotProposed::NoVoters
        | NotProposed::NotVoter => not_leader(group),
    }
}

fn leader_time(group: &Group, now: Clock) -> LeaderTime {
    LeaderTime { epoch: group.term(), monotonic_ms: now.monotonic_ms, wall_ms: now.wall_ms }
}

fn not_leader(group: &Group) -> Response {
    let leader = group.leader().filter(|leader| *leader != group.replica());
    Response::NotLeader { leader }
}

fn outcome(applied: &Applied) -> Response {
    match &applied.effect {
        Effect::Control(Ok(reply)) => Response::Applied(reply.clone()),
        Effect::LogStart(Ok(offset)) => Response::LogStart(*offset),
        Effect::Control(Err(rejection)) | Effect::LogStart(Err(rejection)) => {
            Response::Rejected(*rejection)
        }
        Effect::Nothing | Effect::Membership | Effect::Records(_) | Effect::Mirrored(_) => {
            Response::Unknown
        }
    }
}
