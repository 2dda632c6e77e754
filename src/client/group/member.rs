//! The state of a group member, without I/O. [`super::on_message`] handles messages from the
//! server, and [`super::send`] creates the requests.
//!
//! * A record is processed when the application requests the next event. Automatic commits contain
//!   only processed records.
//! * For each partition that the application got as assigned, it later gets a revoked or lost
//!   event.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quipu_protocol::proto::v1::ConsumeJoin;

use super::buffer::{Buffer, FetchedRecords, Taken};
use super::commits::{CommitRequest, Commits, Waiter};
use super::config::{CREDIT_BYTES_MIN, Commit, GroupConsumerConfig};
use super::event::{Assigned, GroupEvent, Lost, Revoked, TopicPartition};
use super::partitions::{PartitionKey, PartitionState, Partitions, RevocationPhase, StartPhase};
use super::session::Session;
use crate::decode::accepted_codecs;
use crate::{Error, ErrorDetail, ErrorReason, Event, LostReason};

/// The sleep time if no timer is set.
const IDLE: Duration = Duration::from_secs(60);
/// The minimum time between two checks of the timers.
const TICK_MIN: Duration = Duration::from_millis(5);

/// The result of [`Member::next_batch`].
#[derive(Debug)]
pub(super) enum Batch {
    Ready(Vec<Event>),
    /// The batch waits this much longer for further records.
    Incomplete(Duration),
    Empty,
}

/// A change of the assignments that the application has not received yet.
#[derive(Debug)]
pub(super) enum Notification {
    Assigned(Vec<(PartitionKey, Assigned)>),
    Revoked(Vec<PartitionKey>, Instant),
    Lost(Lost),
}

/// An event that the application has taken, and that has to be marked as processed.
#[derive(Debug)]
enum Delivered {
    Record { key: PartitionKey, next_offset: u64, leader_epoch: u64 },
    Assigned(Vec<(PartitionKey, TopicPartition)>),
    Revoked(Vec<PartitionKey>),
}

/// The intended state of the member in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Intent {
    Stay,
    /// Commit the processed records, then end the stream. With `sends_leave`, leave the group too,
    /// so that other members get the partitions at once.
    Leave {
        sends_leave: bool,
    },
    /// Leave the group without commits, because the application exceeded the processing timeout.
    Out,
}

/// The state of a group member. See the module documentation.
#[derive(Debug)]
pub(super) struct Member {
    config: GroupConsumerConfig,
    /// The time limit for a commit with its retries.
    timeout: Duration,
    pub(super) id: String,
    /// The id of the group that the member has joined last.
    pub(super) joined_group_id: String,
    pub(super) partitions: Partitions,
    pub(super) buffer: Buffer,
    pub(super) commits: Commits,
    pub(super) notifications: VecDeque<Notification>,
    pub(super) session: Option<Session>,
    /// The error for the application. It is returned after all events.
    error: Option<Error>,
    pub(super) intent: Intent,
    in_hand: Vec<Delivered>,
    /// The time when the application took the last event. `None` after it was processed.
    delivered_at: Option<Instant>,
    /// The time since which an incomplete batch waits.
    batch_began: Option<Instant>,
    /// The time of the last check of the timers.
    ticked_at: Instant,
    /// The time of the next automatic commit.
    auto_at: Instant,
    /// The time until which the partitions are assigned to the member although the stream broke.
    lease_until: Option<Instant>,
    /// The assignment ids of partitions whose revocation timed out.
    pub(super) overdue: Vec<u64>,
}

impl Member {
    pub(super) fn new(config: GroupConsumerConfig, timeout: Duration, now: Instant) -> Self {
        Self {
            config,
            timeout,
            id: String::new(),
            joined_group_id: String::new(),
            partitions: Partitions::default(),
            buffer: Buffer::default(),
            commits: Commits::new(timeout),
            notifications: VecDeque::new(),
            session: None,
            error: None,
            intent: Intent::Stay,
            in_hand: Vec::new(),
            delivered_at: None,
            batch_began: None,
            ticked_at: now,
            auto_at: now,
            lease_until: None,
            overdue: Vec::new(),
        }
    }

    /// Starts a session on a new stream. Returns its first message.
    pub(super) fn begin(&mut self, now: Instant) -> ConsumeJoin {
        let kept_bytes = u32::try_from(self.buffer.bytes()).unwrap_or(u32::MAX);
        let credit_bytes =
            self.config.credit_bytes.saturating_sub(kept_bytes).max(CREDIT_BYTES_MIN);
        self.session = Some(Session::new(now, credit_bytes));
        ConsumeJoin {
            group: self.config.group.clone(),
            member_id: self.id.clone(),
            instance_id: self.config.instance.clone().unwrap_or_default(),
            client_id: self.config.client_id.clone(),
            rack: self.config.rack.clone(),
            credit_bytes,
            positions: self.partitions.positions(),
            // The member checks the processing timeout of the application itself.
            processing_timeout_ms: u32::MAX,
            stored_batches: true,
            decompress: false,
            accepted_codecs: accepted_codecs(),
            manual_start: true,
            topics: self.config.topics.clone(),
            start: None,
        }
    }

    // Calls of the application.

    /// Marks the last event as processed. Returns true if partitions can now be started or
    /// released.
    pub(super) fn finish(&mut self, now: Instant) -> bool {
        self.delivered_at = None;
        let mut has_request = false;
        while let Some(delivered) = self.in_hand.pop() {
            match delivered {
                Delivered::Record { key, next_offset, leader_epoch } => {
                    if let Some(state) = self.partitions.get_mut(key)
                        && next_offset > state.done
                    {
                        state.done = next_offset;
                        state.done_leader_epoch = leader_epoch;
                    }
                }
                Delivered::Assigned(assigned) => {
                    for (key, _) in assigned {
                        if let Some(state) = self.partitions.get_mut(key) {
                            state.start_phase = StartPhase::Due;
                        }
                    }
                    has_request = true;
                }
                Delivered::Revoked(keys) => {
                    self.release(now, &keys);
                    has_request = true;
                }
            }
        }
        has_request
    }

    /// Sets the first offset of a partition whose assignment is the last event.
    pub(super) fn start_at(&mut self, at: &TopicPartition, next_offset: u64) -> Result<(), Error> {
        let assigned = match self.in_hand.last() {
            Some(Delivered::Assigned(assigned)) => assigned.as_slice(),
            _ => &[],
        };
        let Some(&(key, _)) = assigned.iter().find(|(_, name)| name == at) else {
            let message = format!("cannot start {at}: the last event did not assign it");
            return Err(ErrorDetail::invalid(message).into());
        };
        // If the partition is already lost, the next event says so.
        if let Some(state) = self.partitions.get_mut(key) {
            state.next_offset = next_offset;
            state.position = next_offset;
            state.done = next_offset;
            self.commits.note_committed(key, state.start);
        }
        Ok(())
    }

    /// Commits the processed records of revoked partitions. The partitions are released after that.
    fn release(&mut self, now: Instant, keys: &[PartitionKey]) {
        for key in keys {
            let Some(state) = self.partitions.get_mut(*key) else { continue };
            if let RevocationPhase::Revoked(by) = state.phase {
                state.phase = RevocationPhase::Releasing(by);
                self.commit_processed(*key, by.min(now + self.timeout));
            }
        }
    }

    pub(super) fn has_credit_to_give(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.credit.due().is_some())
    }

    /// Returns the next event.
    pub(super) fn next_event(&mut self, now: Instant) -> Option<GroupEvent> {
        let event =
            self.next_notice(now).or_else(|| self.next_record(now).map(GroupEvent::from))?;
        self.delivered_at = Some(now);
        Some(event)
    }

    /// Returns true if a batch cannot grow any further.
    fn has_full_batch(&self, records_max: usize) -> bool {
        self.buffer.count(records_max) >= records_max
            || self.buffer.bytes() >= u64::from(self.config.credit_bytes / 2)
    }

    /// Returns up to `records_max` records and gaps, unless a change of assignments comes first.
    pub(super) fn next_batch(
        &mut self,
        now: Instant,
        records_max: usize,
        wait_max: Duration,
    ) -> Batch {
        if !self.notifications.is_empty() {
            return Batch::Empty;
        }
        if self.buffer.count(records_max) > 0 && !self.has_full_batch(records_max) {
            let waited = now.saturating_duration_since(*self.batch_began.get_or_insert(now));
            if waited < wait_max {
                return Batch::Incomplete(wait_max - waited);
            }
        }
        self.batch_began = None;
        let batch: Vec<_> =
            std::iter::from_fn(|| self.next_record(now)).take(records_max).collect();
        if batch.is_empty() {
            return Batch::Empty;
        }
        self.delivered_at = Some(now);
        Batch::Ready(batch)
    }

    /// Returns the next change of assignments. The processing timeout applies to it, too.
    pub(super) fn next_notice(&mut self, now: Instant) -> Option<GroupEvent> {
        let notice = self.take_notification()?;
        self.delivered_at = Some(now);
        Some(notice)
    }

    fn take_notification(&mut self) -> Option<GroupEvent> {
        loop {
            match self.notifications.pop_front()? {
                Notification::Assigned(assigned) if assigned.is_empty() => {}
                Notification::Assigned(assigned) => {
                    let names = assigned.iter().map(|(key, assigned)| (*key, assigned.name()));
                    self.in_hand.push(Delivered::Assigned(names.collect()));
                    let assigned = assigned.into_iter().map(|(_, assigned)| assigned);
                    return Some(GroupEvent::Assigned(assigned.collect()));
                }
                Notification::Revoked(keys, _) if keys.is_empty() => {}
                Notification::Revoked(keys, deadline) => {
                    let partitions = self.names(&keys);
                    self.in_hand.push(Delivered::Revoked(keys));
                    return Some(GroupEvent::Revoked(Revoked { partitions, deadline }));
                }
                Notification::Lost(lost) => return Some(GroupEvent::Lost(lost)),
            }
        }
    }

    fn names(&self, keys: &[PartitionKey]) -> Vec<TopicPartition> {
        keys.iter().filter_map(|key| self.partitions.get(*key)).map(PartitionState::name).collect()
    }

    fn next_record(&mut self, now: Instant) -> Option<Event> {
        while self.may_deliver(now) {
            let Taken { key, event, next_offset, freed_bytes } = self.buffer.take()?;
            self.return_credit(freed_bytes);
            let state = self
                .partitions
                .get_mut(key)
                .expect("buffered records belong to an assigned partition");
            state.position = next_offset;
            let Some(event) = event else {
                // DURABILITY: earlier records of a batch are not processed yet.
                if self.in_hand.is_empty() {
                    state.done = next_offset;
                } else {
                    let leader_epoch = state.done_leader_epoch;
                    self.in_hand.push(Delivered::Record { key, next_offset, leader_epoch });
                }
                continue;
            };
            let leader_epoch = match &event {
                Event::Record(record) => record.leader_epoch,
                Event::Gap(_) => state.done_leader_epoch,
            };
            self.in_hand.push(Delivered::Record { key, next_offset, leader_epoch });
            return Some(event);
        }
        None
    }

    /// Returns true if the partition of the next event is still assigned to the member. Either the
    /// stream has confirmed it, or the lease of the broken stream is still valid.
    fn may_deliver(&self, now: Instant) -> bool {
        let state = self.buffer.next_key().and_then(|key| self.partitions.get(key));
        let is_leased = self.lease_until.is_some_and(|until| now < until);
        // After a freeze of the process, the application can run before the timers.
        let is_alive =
            self.session.as_ref().is_some_and(|session| now < session.liveness_deadline());
        self.intent == Intent::Stay
            && state.is_some_and(|state| (state.assignment.is_some() && is_alive) || is_leased)
    }

    pub(super) fn take_error(&mut self) -> Option<Error> {
        match &self.error {
            // A fenced member must never join again, so it keeps this error.
            Some(Error::Fenced(_)) => self.error.clone(),
            _ => self.error.take(),
        }
    }

    /// Sets the error for the application, unless there is one.
    pub(super) fn fail(&mut self, error: Error) {
        self.error.get_or_insert(error);
    }

    /// Requests the commit of an offset.
    pub(super) fn commit(
        &mut self,
        now: Instant,
        at: &TopicPartition,
        request: CommitRequest,
        waiter: Option<Waiter>,
    ) -> Result<(), Error> {
        let key = self.key(at)?;
        let position = self.partitions.get(key).map_or(0, |state| state.position);
        if request.next_offset > position {
            let message = format!(
                "{at}: cannot commit offset {}: the next offset of the consumer is {position}",
                request.next_offset
            );
            return Err(ErrorDetail::invalid(message).into());
        }
        self.commits.request(key, request, now + self.timeout, waiter);
        Ok(())
    }

    /// Returns a commit for each partition with processed records that are not committed.
    pub(super) fn all_done(&self) -> Vec<(TopicPartition, CommitRequest)> {
        let done = |(_, state): (PartitionKey, &PartitionState)| {
            let leader_epoch = state.done_leader_epoch;
            let request =
                CommitRequest { leader_epoch, ..CommitRequest::new(state.done, String::new()) };
            (state.name(), request)
        };
        let is_uncommitted = |(key, state): &(PartitionKey, &PartitionState)| {
            state.done > self.commits.committed(*key).max(state.start)
        };
        self.partitions.iter().filter(is_uncommitted).map(done).collect()
    }

    pub(super) fn key(&self, at: &TopicPartition) -> Result<PartitionKey, Error> {
        let key = self.partitions.named(&at.topic, at.partition);
        key.ok_or_else(|| not_owner(at).into())
    }

    pub(super) fn set_paused(&mut self, at: &TopicPartition, is_paused: bool) -> Result<(), Error> {
        let key = self.key(at)?;
        let state = self.partitions.get_mut(key).expect("it was just found");
        if state.is_paused != is_paused {
            state.is_paused = is_paused;
            if is_paused { self.buffer.pause(key) } else { self.buffer.resume(key) }
        }
        Ok(())
    }

    pub(super) fn has_instance(&self) -> bool {
        self.config.instance.is_some()
    }

    /// Starts to leave. Commits the processed records, and returns no more events.
    pub(super) fn leave(&mut self, now: Instant, sends_leave: bool) {
        self.intent = Intent::Leave { sends_leave };
        let keys: Vec<PartitionKey> = self.partitions.iter().map(|(key, _)| key).collect();
        keys.into_iter().for_each(|key| self.commit_processed(key, now + self.timeout));
    }

    // Timers and automatic commits.

    fn commit_processed(&mut self, key: PartitionKey, deadline: Instant) {
        let Some(state) = self.partitions.get(key) else { return };
        let requested = self.commits.requested(key).max(state.start);
        if self.config.commit == Commit::Manual || state.done <= requested {
            return;
        }
        let request = CommitRequest {
            next_offset: state.done,
            leader_epoch: state.done_leader_epoch,
            metadata: String::new(),
        };
        self.commits.request(key, request, deadline, None);
    }

    pub(super) fn return_credit(&mut self, freed_bytes: u32) {
        if let Some(session) = &mut self.session {
            session.credit.return_credit(freed_bytes);
        }
    }

    /// Handles all timers that are due.
    ///
    /// # Errors
    /// Returns a failure if the server has sent nothing for too long.
    pub(super) fn on_timer(&mut self, now: Instant) -> Result<(), ErrorDetail> {
        self.ticked_at = now;
        self.give_up_overdue(now);
        if self.resume_deadline().is_some_and(|at| at <= now) {
            let keys: Vec<PartitionKey> = self.unconfirmed().collect();
            self.lose(&keys, LostReason::Reassigned);
        }
        let unreported = self.commits.expire(now);
        self.on_background_failure(unreported);
        if let Commit::Auto(interval) = self.config.commit
            && self.auto_at <= now
            && self.intent == Intent::Stay
        {
            self.auto_at = now + interval;
            let assigned = self
                .partitions
                .iter()
                .filter(|(_, state)| state.phase == RevocationPhase::Assigned);
            let keys: Vec<PartitionKey> = assigned.map(|(key, _)| key).collect();
            keys.into_iter().for_each(|key| self.commit_processed(key, now + self.timeout));
        }
        if self.processing_deadline().is_some_and(|at| at <= now) {
            self.delivered_at = None;
            self.intent = Intent::Out;
            self.lose_all(LostReason::Timeout);
        }
        self.session.as_ref().map_or(Ok(()), |session| session.check(now))
    }

    fn processing_deadline(&self) -> Option<Instant> {
        if self.intent != Intent::Stay {
            return None;
        }
        let delivered_at = self.delivered_at?;
        delivered_at.checked_add(self.config.processing_timeout?)
    }

    /// Returns the partitions that the server has not confirmed on the open stream.
    fn unconfirmed(&self) -> impl Iterator<Item = PartitionKey> {
        let unassigned = self.partitions.iter().filter(|(_, state)| state.assignment.is_none());
        unassigned.map(|(key, _)| key)
    }

    fn resume_deadline(&self) -> Option<Instant> {
        self.unconfirmed().next()?;
        self.session.as_ref()?.resume_deadline()
    }

    fn give_up_overdue(&mut self, now: Instant) {
        let mut revoked = Vec::new();
        let mut releasing = Vec::new();
        for (key, state) in self.partitions.iter() {
            match state.phase {
                RevocationPhase::Revoked(by) if by <= now => revoked.push(key),
                RevocationPhase::Releasing(by) if by <= now => releasing.push(key),
                RevocationPhase::Assigned
                | RevocationPhase::Revoked(_)
                | RevocationPhase::Releasing(_) => {}
            }
        }
        let assignment = |key: &PartitionKey| self.partitions.get(*key)?.assignment;
        self.overdue.extend(revoked.iter().chain(&releasing).filter_map(assignment));
        self.lose(&revoked, LostReason::Timeout);
        releasing.into_iter().for_each(|key| self.remove(key, LostReason::Timeout));
    }

    pub(super) fn on_background_failure(&mut self, failures: Vec<(PartitionKey, Error)>) {
        use ErrorReason as R;
        for (key, error) in failures {
            // The application gets a lost event for partitions that moved to other members, also in
            // a takeover by a standby.
            let has_moved =
                matches!(error.reason(), R::IllegalGeneration | R::PartitionNotAssigned);
            if self.partitions.get(key).is_some() && !has_moved {
                self.fail(error);
            }
        }
    }

    /// Returns the time at which the next timer is due.
    pub(super) fn wake_at(&self, now: Instant) -> Instant {
        let auto_at = match self.config.commit {
            Commit::Auto(_) if self.intent == Intent::Stay => Some(self.auto_at),
            _ => None,
        };
        let by = self.partitions.iter().filter_map(|(_, state)| match state.phase {
            RevocationPhase::Revoked(by) | RevocationPhase::Releasing(by) => Some(by),
            RevocationPhase::Assigned => None,
        });
        let session = self.session.as_ref();
        let heartbeat_at = session.and_then(Session::heartbeat_at);
        let times = [
            auto_at,
            session.map(Session::liveness_deadline),
            heartbeat_at,
            self.processing_deadline(),
            // The application can take an event at any time, without waking the task.
            self.config.processing_timeout.and_then(|timeout| now.checked_add(timeout)),
            self.resume_deadline(),
            self.commits.wake_at(now),
        ];
        let due = times.into_iter().flatten().chain(by).min().unwrap_or(now + IDLE);
        // Counted from `now`, the pause would start again with each message, and a busy member
        // would never commit.
        due.max(self.ticked_at + TICK_MIN)
    }

    // Lost partitions and streams.

    /// Removes partitions and queues a lost event for the application.
    pub(super) fn lose(&mut self, keys: &[PartitionKey], reason: LostReason) {
        let partitions = self.names(keys);
        if partitions.is_empty() {
            return;
        }
        keys.iter().for_each(|key| self.remove(*key, reason));
        self.notifications.push_back(Notification::Lost(Lost { partitions, reason }));
    }

    pub(super) fn lose_all(&mut self, reason: LostReason) {
        let keys: Vec<PartitionKey> = self.partitions.iter().map(|(key, _)| key).collect();
        self.lose(&keys, reason);
    }

    pub(super) fn remove(&mut self, key: PartitionKey, reason: LostReason) {
        let Some(state) = self.partitions.remove(key) else { return };
        let freed_bytes = self.buffer.drop_partition(key);
        self.return_credit(freed_bytes);
        let failure = not_owner(&state.name());
        let message = format!("{}: {}", failure.message, reason.as_str_name());
        self.commits.fail_partition(key, &ErrorDetail { message, ..failure }.into());
        for notice in &mut self.notifications {
            if let Notification::Revoked(keys, _) = notice {
                keys.retain(|of| *of != key);
            }
        }
    }

    /// Handles the end of the stream.
    pub(super) fn on_disconnect(&mut self, now: Instant) {
        let lease_until = self.session.take().and_then(|session| session.lease_until(now));
        self.lease_until = lease_until.or(self.lease_until);
        self.overdue.clear();
        let mut revoked = Vec::new();
        let mut releasing = Vec::new();
        for (key, state) in self.partitions.iter() {
            match state.phase {
                // The next stream would resume it before the application has chosen the offset.
                RevocationPhase::Assigned if state.start_phase == StartPhase::Open => {
                    revoked.push(key);
                }
                RevocationPhase::Assigned => {}
                RevocationPhase::Revoked(_) => revoked.push(key),
                RevocationPhase::Releasing(_) => releasing.push(key),
            }
        }
        self.lose(&revoked, LostReason::Reassigned);
        releasing.into_iter().for_each(|key| self.remove(key, LostReason::Reassigned));
        self.partitions.on_disconnect();
        self.commits.on_disconnect();
    }

    /// Handles the removal of the member from the group.
    pub(super) fn on_removed(&mut self) {
        self.id.clear();
        self.lose_all(LostReason::Reassigned);
    }

    /// Adds the records of a message to the buffer.
    pub(super) fn on_chunk(&mut self, chunk: FetchedRecords) {
        let state = self.partitions.get_mut(chunk.key);
        match state.filter(|state| state.phase == RevocationPhase::Assigned) {
            Some(state) => {
                state.next_offset = chunk.next_offset;
                self.buffer.push(chunk);
            }
            None => self.return_credit(chunk.cost_bytes),
        }
    }
}

fn not_owner(at: &TopicPartition) -> ErrorDetail {
    let message = format!("partition {at} is not assigned to this member");
    ErrorDetail::local(tonic::Code::FailedPrecondition, ErrorReason::PartitionNotAssigned, message)
}
