//! A member of a group: follows the group's metadata, and commits and releases what the client
//! processes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use prost::Message as _;
use quipu_engine::cluster::Rejection;
use quipu_engine::cluster::command::{CommandKind, Id};
use quipu_engine::group::{
    Group, LeaveGroups, LeavingMember, ReleaseAssignments, ReleasedPartition, Session,
    disconnect_grace, session_timeout,
};
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::consume_response::Message as Response;
use quipu_protocol::proto::v1::{self as api, ErrorReason};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::assignments::{Action, AssignmentPhase, Assignments, left_ms};
use super::fence::{FencedPartition, fence_and_load};
use super::join::{Joined, heartbeat_interval};
use super::multi_fetch::Position;
use super::pace::Pace;
use super::unsent::end_of_records;
use crate::context::lookup::PartitionRef;
use crate::group::offsets::{Commit, check_metadata, commit};
use crate::limits::NAMED_PARTITIONS_MAX;
use crate::peer::{CallSource, RequestContext};
use crate::progress::lag;
use crate::read::records::MESSAGE_RECORDS_MAX;
use crate::{Context, Error};

/// Time between two attempts to release partitions.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of unanswered commits of a stream. At the limit, further requests are not read.
const COMMITS_MAX: usize = 64;
/// Size of the unanswered commits above which further requests are not read, in bytes.
const COMMITS_BYTES_MAX: usize = 1 << 20;
/// Bounds for the pause between two look-ups of offsets that a member may have committed in a
/// transaction.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(5);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(1);

type Fencing = BoxFuture<'static, (u64, Result<FencedPartition, Error>)>;
/// A running commit: its `request_id`, and the outcome for each of its assignments.
type Committing = BoxFuture<'static, (u64, Vec<(u64, Result<u64, Error>)>)>;
/// A running look-up of committed offsets: the offset of each assignment.
type Polling = BoxFuture<'static, Vec<(u64, u64)>>;
type Releasing = BoxFuture<'static, ()>;

/// An instruction from the member to its stream.
pub(super) enum Output {
    Send(Response),
    Read {
        assignment_id: u64,
        topic: String,
        target: PartitionRef,
        position: Position,
    },
    /// Send no more records of an assignment.
    Stop(u64),
}

/// A request that waits for the commits before it.
enum Queued {
    Commit(api::ConsumeCommit),
    Release(Vec<u64>),
}

/// A member of a group.
///
/// * One commit runs at a time, so that an earlier offset never replaces a later one.
pub(super) struct Member {
    context: Context,
    group: Arc<Group>,
    id: Id,
    /// The generation in which this stream joined.
    number: u64,
    instance_id: String,
    /// Keeps the member connected while it exists.
    _session: Session,
    groups: watch::Receiver<Option<Arc<Group>>>,
    resume: Vec<api::ResumePosition>,
    /// True if new assignments wait for `start`.
    has_manual_start: bool,
    /// The assignments that wait for `start`, with the offsets at which they begin by default.
    unstarted: BTreeMap<u64, Position>,
    assignments: Assignments,
    fencings: FuturesUnordered<Fencing>,
    queue: VecDeque<Queued>,
    /// Size of the commits in `queue`.
    queued_bytes: usize,
    committing: Option<Committing>,
    releasing: FuturesUnordered<Releasing>,
    outputs: Vec<Output>,
    is_leaving: bool,
    /// `None` if credit limits the records of the member.
    pace: Option<Pace>,
    /// The time for which the member may keep a revoked partition.
    revocation_timeout: Duration,
    /// The time at which the client last showed progress, or ceased to be idle.
    active_at: Instant,
    /// True once the client has sent a commit on this stream.
    commits_on_stream: bool,
    polling: Option<Polling>,
}

impl Member {
    /// Creates the member for a client that has just joined. Queues the `Joined` response as the
    /// first output, and begins to claim the partitions that the group has assigned to the member.
    pub(super) fn new(
        context: &Context,
        joined: Joined,
        processing_timeout: Duration,
    ) -> Result<Self, Error> {
        let Joined { join, group, member, number, session, group_updates } = joined;
        // The time for which the member may be disconnected before the group removes it.
        let grace = group.member(member).map(|member| disconnect_grace(&group, member));
        let response = api::ConsumeJoined {
            group_id: group.id.uuid().to_string(),
            member_id: member.uuid().to_string(),
            session_timeout_ms: group.session_timeout_ms,
            heartbeat_interval_ms: heartbeat_interval(&group).as_millis() as u32,
            disconnect_timeout_ms: grace.unwrap_or_default().as_millis() as u32,
        };
        // A client that gives no credit is paced: it gets further records as it commits.
        let is_paced = join.credit_bytes == 0;
        // A member without credit may ignore revocations, and process all records that it has got.
        // If it lost the partition before that, two members would process the same partition.
        let has_own_timeout = (1..u32::MAX).contains(&join.processing_timeout_ms);
        let revocation_timeout =
            if is_paced || has_own_timeout { processing_timeout } else { session_timeout(&group) };
        let mut member = Self {
            context: context.clone(),
            group,
            id: member,
            number,
            instance_id: join.instance_id,
            _session: session,
            groups: group_updates,
            resume: join.positions,
            has_manual_start: join.manual_start,
            unstarted: BTreeMap::new(),
            assignments: Assignments::default(),
            fencings: FuturesUnordered::new(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            committing: None,
            releasing: FuturesUnordered::new(),
            outputs: vec![Output::Send(Response::Joined(response))],
            is_leaving: false,
            pace: is_paced.then(|| Pace::new(processing_timeout)),
            revocation_timeout,
            active_at: Instant::now(),
            commits_on_stream: false,
            polling: None,
        };
        member.follow()?;
        Ok(member)
    }

    pub(super) fn heartbeat_interval(&self) -> Duration {
        heartbeat_interval(&self.group)
    }

    pub(super) fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns false while the member has too many unanswered commits, or leaves.
    pub(super) fn accepts_requests(&self) -> bool {
        if self.is_leaving {
            return false;
        }
        self.queue.len() < COMMITS_MAX && self.queued_bytes < COMMITS_BYTES_MAX
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Returns true once the member wants to leave and its commits are answered.
    pub(super) fn is_done(&self) -> bool {
        self.is_leaving && self.committing.is_none() && self.outputs.is_empty()
    }

    /// Returns true if the client has records that it has not committed.
    pub(super) fn has_uncommitted(&self) -> bool {
        self.assignments.has_uncommitted()
    }

    /// Returns true if the stream waits for the client to commit records or to start an assignment.
    pub(super) fn is_awaited(&self) -> bool {
        self.has_uncommitted() || !self.unstarted.is_empty()
    }

    /// Returns true if commits pace the member, and not credit.
    pub(super) fn is_paced(&self) -> bool {
        self.pace.is_some()
    }

    /// Returns the number of single records that the next message may have. 0 means that the member
    /// must commit first.
    pub(super) fn room(&self) -> usize {
        self.pace.as_ref().map_or(MESSAGE_RECORDS_MAX, Pace::room)
    }

    /// Returns the time at which the client last showed progress, or ceased to be idle.
    pub(super) fn active_at(&self) -> Instant {
        self.active_at
    }

    /// Notes that a message with records is sent to the client.
    pub(super) fn on_delivered(&mut self, data: &api::ConsumeData) {
        // A client that commits only the records that it gets is not slow, so offsets after the
        // last record do not count.
        let Some(end_offset) = end_of_records(data) else { return };
        // A library receives records in the background, even while its application hangs.
        if self.is_paced() || !self.is_awaited() {
            self.active_at = Instant::now();
        }
        self.assignments.on_delivered(data.assignment_id, end_offset);
        if let Some(pace) = &mut self.pace {
            let bytes = data.credit_used_bytes as usize;
            pace.on_sent(data.assignment_id, end_offset, data.records.len(), bytes, self.active_at);
        }
    }

    /// Takes a commit of the client, and queues it behind the earlier ones. A `request_id` of 0
    /// means that the client wants no answer. An error ends the stream.
    pub(super) fn on_commit(&mut self, commit: api::ConsumeCommit) -> Result<(), Error> {
        // A library commits all its partitions together, also those that it has just lost.
        let max = NAMED_PARTITIONS_MAX + self.context.node().state().partitions();
        if commit.offsets.len() > max {
            let expected = format!("at most {max} offsets");
            return Err(Error::field("commit.offsets", expected));
        }
        self.active_at = Instant::now();
        self.commits_on_stream = true;
        // Cancels the pending look-up of `poll_offsets`. The next one begins with a new pause.
        self.polling = None;
        for offset in &commit.offsets {
            // Without an answer, the commit of an unknown id would be ignored like that of a lost
            // assignment, and the client would never notice its mistake.
            if commit.request_id == 0 && !self.assignments.has_existed(offset.assignment_id) {
                let expected = "the `assignment_id` of a `data` message of this stream";
                return Err(Error::field("commit.offsets.assignment_id", expected));
            }
            // The client has processed these records, so it may get further ones before the commit
            // is stored.
            self.on_processed(offset.assignment_id, offset.next_offset);
        }
        self.enqueue(commit);
        self.run_queue();
        Ok(())
    }

    /// Begins to read an assignment, unless it has started or ended.
    pub(super) fn on_start(&mut self, start: api::ConsumeStart) {
        let api::ConsumeStart { assignment_id, next_offset } = start;
        let Some(mut position) = self.unstarted.remove(&assignment_id) else { return };
        self.active_at = Instant::now();
        if let Some(next_offset) = next_offset {
            position.next_offset = next_offset;
            self.assignments.on_started(assignment_id, next_offset);
        }
        self.read(assignment_id, position);
    }

    fn read(&mut self, assignment_id: u64, position: Position) {
        let assigned = self.assignments.get(assignment_id).expect("an active assignment exists");
        let topic = assigned.topic.clone();
        self.outputs.push(Output::Read { assignment_id, topic, target: assigned.target, position });
    }

    /// Sends no more records of an assignment.
    fn stop(&mut self, assignment_id: u64) {
        self.unstarted.remove(&assignment_id);
        self.outputs.push(Output::Stop(assignment_id));
    }

    pub(super) fn on_credit(&mut self) {
        self.active_at = Instant::now();
    }

    /// Notes the progress of a paced member.
    fn on_processed(&mut self, assignment_id: u64, next_offset: u64) {
        let Some(pace) = &mut self.pace else { return };
        let oldest = pace.oldest();
        pace.on_commit(assignment_id, next_offset, self.active_at);
        // The member works through its messages in order, and sees a revocation only after them.
        if pace.oldest() != oldest {
            self.assignments.extend_revocations(self.active_at + self.revocation_timeout);
        }
    }

    /// Adds a commit to the queue. Commits without an answer are merged while they wait. Otherwise,
    /// a member that commits each small message could process only as many messages as its
    /// partitions can sync.
    fn enqueue(&mut self, commit: api::ConsumeCommit) {
        if let Some(Queued::Commit(last)) = self.queue.back_mut()
            && last.request_id == 0
            && commit.request_id == 0
            && last.offsets.len() + commit.offsets.len() <= NAMED_PARTITIONS_MAX
        {
            self.queued_bytes -= last.encoded_len();
            for offset in commit.offsets {
                last.offsets.retain(|earlier| earlier.assignment_id != offset.assignment_id);
                last.offsets.push(offset);
            }
            self.queued_bytes += last.encoded_len();
            return;
        }
        self.queued_bytes += commit.encoded_len();
        self.queue.push_back(Queued::Commit(commit));
    }

    pub(super) fn on_revoke_ack(&mut self, assignment_ids: Vec<u64>) {
        // Repeated ids count once.
        let known: BTreeSet<u64> =
            assignment_ids.into_iter().filter(|id| self.assignments.get(*id).is_some()).collect();
        self.queue.push_back(Queued::Release(known.into_iter().collect()));
        self.run_queue();
    }

    pub(super) fn on_leave(&mut self) {
        self.is_leaving = true;
    }

    /// Waits for the next event and processes it.
    ///
    /// Cancel safe: work that has begun continues with the next call.
    ///
    /// # Errors
    /// The client is no longer a member, a partition cannot be claimed, or a commit without an
    /// answer has failed.
    pub(super) async fn step(&mut self) -> Result<(), Error> {
        if self.is_paced() && self.polling.is_none() && self.has_uncommitted() {
            self.polling = Some(self.poll_offsets());
        }
        let revoked_until = self.assignments.deadline();
        let overdue = async {
            match revoked_until {
                Some(deadline) => sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        let committing = async {
            match &mut self.committing {
                Some(committing) => committing.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = self.groups.changed() => match changed {
                Ok(()) => self.follow()?,
                Err(_) => return Err(Error::Draining),
            },
            (request_id, outcomes) = committing => self.on_committed(request_id, outcomes)?,
            Some(offsets) = OptionFuture::from(self.polling.as_mut()) => self.on_polled(offsets),
            Some((assignment_id, claimed)) = self.fencings.next() => {
                self.on_claimed(assignment_id, claimed)?;
            }
            Some(()) = self.releasing.next() => {}
            () = overdue => {
                let actions = self.assignments.expire_revocations(Instant::now());
                self.apply_actions(actions);
            }
        }
        Ok(())
    }

    /// Leaves the group, so that other members get the partitions at once.
    pub(super) async fn leave(&mut self) {
        let leaving = LeavingMember { group: self.group.id, member: self.id, session: self.number };
        let leave = CommandKind::LeaveGroups(LeaveGroups { leaving: vec![leaving] });
        if let Err(error) = self.context.propose(leave).await {
            // The group removes a disconnected member by itself.
            tracing::info!(%error, "cannot leave a group now; the session timeout applies");
        }
    }

    /// Compares the assignments with the newest metadata of the group.
    fn follow(&mut self) -> Result<(), Error> {
        let group = self.groups.borrow_and_update().clone();
        let Some(group) = group else {
            return Err(Rejection::UnknownGroup(self.group.name.clone()).into());
        };
        match group.member(self.id) {
            Some(member) if member.session == self.number => {}
            Some(_) => {
                let text = "the member has joined again on another stream".to_owned();
                return Err(Error::Precondition(text));
            }
            None => return Err(self.removal(&group)),
        }
        let state = self.context.node().state();
        let release_by = Instant::now() + self.revocation_timeout;
        let actions = self.assignments.follow(&state, &group, self.id, release_by);
        self.group = group;
        self.apply_actions(actions);
        Ok(())
    }

    /// Returns the reason why the member is not in the group any more.
    fn removal(&self, group: &Group) -> Error {
        let is_replaced = group.members.iter().any(|member| member.instance == self.instance_id);
        if is_replaced && !self.instance_id.is_empty() {
            Rejection::FencedInstance(self.instance_id.clone()).into()
        } else {
            Error::SessionExpired
        }
    }

    /// Carries out the steps that `assignments` has decided: claims new partitions, stops the reads
    /// of revoked and lost partitions and tells the client, and releases partitions in the
    /// metadata. All revocations share one response.
    fn apply_actions(&mut self, actions: Vec<Action>) {
        let mut revoked = Vec::new();
        let mut released = Vec::new();
        for action in actions {
            match action {
                Action::Claim(assignment_id) => self.start_fencing(assignment_id),
                Action::Revoke(assignment_id) => {
                    self.stop(assignment_id);
                    revoked.push(assignment_id);
                }
                Action::Lose(assignment_id, reason) => {
                    self.forget(assignment_id);
                    self.stop(assignment_id);
                    let assignment_ids = vec![assignment_id];
                    let lost = api::ConsumeLost { assignment_ids, reason: reason.into() };
                    self.outputs.push(Output::Send(Response::Lost(lost)));
                }
                Action::Release(partition) => released.push(partition),
            }
        }
        if !revoked.is_empty() {
            let revoke = self.revocation(revoked);
            self.outputs.push(Output::Send(Response::Revoke(revoke)));
            // A revoked partition without uncommitted records need not wait for the client.
            released.extend(self.assignments.release_processed());
        }
        if !released.is_empty() {
            let release = release(self.context.clone(), self.group.id, self.id, released);
            self.releasing.push(Box::pin(release));
        }
    }

    /// Stops waiting for the commits of an assignment.
    fn forget(&mut self, assignment_id: u64) {
        if let Some(pace) = &mut self.pace {
            pace.forget(assignment_id);
        }
    }

    fn revocation(&self, assignment_ids: Vec<u64>) -> api::ConsumeRevoke {
        let until = assignment_ids.iter().find_map(|id| match self.assignments.get(*id)?.phase {
            AssignmentPhase::Revoked(until) => Some(until),
            AssignmentPhase::Fencing | AssignmentPhase::Active | AssignmentPhase::Releasing => None,
        });
        let deadline_ms = until.map_or(0, |until| left_ms(until, Instant::now()));
        api::ConsumeRevoke { assignment_ids, deadline_ms }
    }

    /// Begins to claim a partition in the background: appends a fence to its log, which rejects the
    /// commits of former members, and loads the offset at which to read. `step` passes the result
    /// to `on_claimed`.
    fn start_fencing(&mut self, assignment_id: u64) {
        let assignment =
            self.assignments.get(assignment_id).expect("an assignment exists until it is claimed");
        let target = assignment.target;
        let generation = assignment.generation;
        let topic_id = target.topic_id.to_string();
        // A position from the join request is used only once, for the first assignment.
        let index = self
            .resume
            .iter()
            .position(|at| at.topic_id == topic_id && at.partition == target.partition);
        let resume = index.map(|index| self.resume.swap_remove(index));
        let context = self.context.clone();
        let group = self.group.clone();
        self.fencings.push(Box::pin(async move {
            (assignment_id, fence_and_load(context, group, target, generation, resume).await)
        }));
    }

    /// Sends a fenced partition to the client.
    fn on_claimed(
        &mut self,
        assignment_id: u64,
        claimed: Result<FencedPartition, Error>,
    ) -> Result<(), Error> {
        let claimed = match claimed {
            Ok(claimed) => claimed,
            // The next metadata will show the new generation.
            Err(error) if error.reason() == Some(ErrorReason::IllegalGeneration) => return Ok(()),
            // The topic was deleted, or the partition was assigned to another member.
            Err(_) if self.assignments.get(assignment_id).is_none() => return Ok(()),
            Err(error) => return Err(error),
        };
        let FencedPartition { next_offset, is_resumed, progress } = claimed;
        if !self.assignments.activate(assignment_id, next_offset, progress.offset) {
            return Ok(());
        }
        let activated =
            self.assignments.get(assignment_id).expect("an activated assignment exists");
        let position = Position {
            next_offset,
            high_watermark: progress.high_watermark,
            log_start_offset: progress.log_start_offset,
            end_offset: None,
            expects_all_keys: false,
            reading_since_ms: 0,
            tombstones_deleted_before: None,
        };
        let assignment = api::Assignment {
            reading_since_ms: 0,
            assignment_id,
            topic: activated.topic.clone(),
            topic_id: activated.target.topic_id.to_string(),
            partition: activated.target.partition,
            generation: activated.generation,
            next_offset,
            resumed: is_resumed,
            metadata: progress.metadata,
            high_watermark: position.high_watermark,
            log_start_offset: position.log_start_offset,
            end_offset: None,
        };
        let assigned = api::ConsumeAssigned { assignments: vec![assignment], ..Default::default() };
        self.outputs.push(Output::Send(Response::Assigned(assigned)));
        if self.has_manual_start && !is_resumed {
            if !self.is_awaited() {
                self.active_at = Instant::now();
            }
            self.unstarted.insert(assignment_id, position);
        } else {
            self.read(assignment_id, position);
        }
        Ok(())
    }

    /// Starts the next commit if none is running, and releases partitions whose earlier commits are
    /// done.
    fn run_queue(&mut self) {
        while self.committing.is_none()
            && let Some(queued) = self.queue.pop_front()
        {
            match queued {
                Queued::Commit(commit) => {
                    self.queued_bytes -= commit.encoded_len();
                    self.start_commit(commit);
                }
                Queued::Release(assignment_ids) => {
                    let actions = self.assignments.release(&assignment_ids);
                    self.apply_actions(actions);
                    for assignment_id in assignment_ids {
                        if self.assignments.committable(assignment_id).is_none() {
                            self.forget(assignment_id);
                        }
                    }
                }
            }
        }
    }

    fn start_commit(&mut self, request: api::ConsumeCommit) {
        let context = self.context.clone();
        let group = self.group.clone();
        let member = self.id;
        let commits = request.offsets.iter().map(|offset| self.commit_of(offset)).collect();
        self.committing = Some(Box::pin(async move {
            let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
            let outcomes = commit(&context, &group, member, commits, call).await;
            let assignment_ids = request.offsets.iter().map(|offset| offset.assignment_id);
            (request.request_id, assignment_ids.zip(outcomes).collect())
        }));
    }

    fn commit_of(&self, offset: &api::AssignmentCommit) -> Result<Commit, Error> {
        check_metadata(&offset.metadata)?;
        let assignment =
            self.assignments.committable(offset.assignment_id).ok_or(Error::NotOwner)?;
        Ok(Commit {
            log: assignment.target.log,
            generation: assignment.generation,
            next_offset: offset.next_offset,
            leader_epoch: offset.leader_epoch,
            metadata: offset.metadata.clone(),
        })
    }

    /// Processes the outcomes of the running commit, each with its assignment id. Answers the
    /// client unless `request_id` is 0, releases the revoked partitions that are now fully
    /// committed, and starts the next queued request.
    fn on_committed(
        &mut self,
        request_id: u64,
        outcomes: Vec<(u64, Result<u64, Error>)>,
    ) -> Result<(), Error> {
        use api::assignment_commit_outcome::Outcome;
        self.committing = None;
        let mut answers = Vec::new();
        for (assignment_id, outcome) in outcomes {
            let outcome = match outcome {
                Ok(next_offset) => {
                    self.assignments.on_committed(assignment_id, next_offset);
                    Outcome::NextOffset(next_offset)
                }
                // The client does not read answers, so it would continue as if the offset were
                // committed.
                Err(error) if request_id == 0 && !is_obsolete(&error) => return Err(error),
                Err(error) => Outcome::Error(error.detail()),
            };
            answers.push(api::AssignmentCommitOutcome { assignment_id, outcome: Some(outcome) });
        }
        if request_id != 0 {
            let committed = api::ConsumeCommitted { request_id, outcomes: answers };
            self.outputs.push(Output::Send(Response::Committed(committed)));
        }
        self.release_processed();
        self.run_queue();
        Ok(())
    }

    /// Looks up the committed offsets of assignments with uncommitted records, after a pause. A
    /// member can commit with `Write` or `CommitOffsets`, also at another node. Without this, such
    /// a member would get no further records.
    fn poll_offsets(&self) -> Polling {
        let pause = if self.commits_on_stream {
            POLL_PAUSE_MAX
        } else {
            (self.active_at.elapsed() / 4).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)
        };
        let uncommitted = self.assignments.uncommitted();
        let uncommitted: Vec<_> = uncommitted
            .map(|(id, assigned)| (id, assigned.target.log, assigned.generation))
            .collect();
        let context = self.context.clone();
        let group = self.group.id;
        Box::pin(async move {
            sleep(pause).await;
            let logs = uncommitted.iter().map(|(_, log, _)| (*log, 0)).collect();
            // A partition without a leader must not hold up the others for long.
            let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
            let call = RequestContext { deadline: Instant::now() + POLL_PAUSE_MAX, ..call };
            let found = lag::measure(&context, group, logs, call).await;
            let mut offsets = Vec::new();
            for ((assignment_id, _, generation), found) in uncommitted.into_iter().zip(found) {
                // After an error, the next look-up asks again. The offset of another generation can
                // come from a reset.
                if let Ok(found) = found
                    && found.generation == generation
                {
                    offsets.push((assignment_id, found.offset));
                }
            }
            offsets
        })
    }

    /// Processes the result of `poll_offsets`: pairs of an assignment id and its committed offset.
    /// An offset that has increased counts like a commit on this stream.
    fn on_polled(&mut self, offsets: Vec<(u64, u64)>) {
        self.polling = None;
        for (assignment_id, next_offset) in offsets {
            if !self.assignments.on_committed(assignment_id, next_offset) {
                continue;
            }
            self.active_at = Instant::now();
            self.on_processed(assignment_id, next_offset);
        }
        self.release_processed();
    }

    /// Releases the revoked partitions whose records are all committed.
    fn release_processed(&mut self) {
        let released = self.assignments.release_processed();
        if !released.is_empty() {
            let release = release(self.context.clone(), self.group.id, self.id, released);
            self.releasing.push(Box::pin(release));
        }
    }
}

/// Returns true if a member continues after a commit has failed with this error. Either the
/// assignment has ended, for example by a reset of the offsets, or a transaction of the member has
/// committed a later offset first.
fn is_obsolete(error: &Error) -> bool {
    use ErrorReason::{IllegalGeneration, OffsetRegressed, PartitionNotAssigned};
    matches!(error.reason(), Some(PartitionNotAssigned | IllegalGeneration | OffsetRegressed))
}

/// Records in the metadata that a member has released partitions. Retries until it succeeds.
async fn release(context: Context, group: Id, member: Id, released: Vec<ReleasedPartition>) {
    let release = ReleaseAssignments { group, member, released };
    while let Err(error) = context.propose(CommandKind::ReleaseAssignments(release.clone())).await {
        if error.effect() == Effect::Final {
            return;
        }
        sleep(PAUSE).await;
    }
}
