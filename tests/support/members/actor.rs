//! A member that reads and commits by itself, and logs all events.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use quipu::proto::v1::offset_commit_outcome::Outcome;
use quipu::proto::v1::{
    Assignment, AssignmentCommit, AssignmentCommitOutcome, CommitOffsetsRequest, ConsumeCommit,
    ConsumeCommitted, ConsumeCredit, ConsumeData, ConsumeJoin, ConsumeLeave, ConsumeRevokeAck,
    ErrorReason, LostReason, OffsetCommit, ResumePosition,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tonic::transport::Endpoint;

use super::history::{EventKind, History, Owner};
use super::member::{GROUP, Groups, Member, Request, Response, TOPIC, outcome};
use crate::rng::Rng;
use crate::tls::{Channel, connect};

/// A member that does not commit for so long loses its partitions.
const PROCESSING_TIMEOUT_MS: u32 = 3_000;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a silent member stays connected. Longer than its session.
const SILENT_TIME: Duration = Duration::from_secs(6);
/// The time limit for the commits of a stopped member. Its partitions can pass through several
/// other stopped members before a running member fences it.
const ZOMBIE_TIME_MAX: Duration = Duration::from_secs(60);

/// State that all members share.
pub struct Shared {
    pub history: History,
    /// The addresses of the nodes for clients, without those that are down.
    pub addresses: RwLock<Vec<Option<SocketAddr>>>,
    last_id: AtomicU64,
}

impl Shared {
    pub fn new(addresses: Vec<Option<SocketAddr>>) -> Self {
        let addresses = RwLock::new(addresses);
        Self { history: History::new(), addresses, last_id: AtomicU64::new(1) }
    }

    pub fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Connects to a random node. Retries until a node accepts the connection.
    pub async fn connect(&self, rng: &mut Rng) -> Channel {
        loop {
            let running: Vec<_> =
                self.addresses.read().unwrap().iter().flatten().copied().collect();
            let address = rng.pick(&running).expect("a node is running");
            let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
            let endpoint = endpoint.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT * 100);
            match connect(&endpoint).await {
                Ok(channel) => return channel,
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Behavior {
    pub commit_interval: Duration,
    /// The delay before a revoked partition is released, or `None` for never.
    pub release_after: Option<Duration>,
}

/// The way in which a member stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Leave,
    Disconnect,
    /// The member disconnects and continues to commit.
    CommitAfterwards,
    /// The member stays connected without sending anything, and commits through another connection.
    CommitSilently,
}

/// The id and positions with which a stopped member can join again.
#[derive(Debug, Clone, Default)]
pub struct SavedMember {
    member_id: String,
    positions: BTreeMap<u32, ResumePosition>,
}

struct Owned {
    owner: Owner,
    topic_id: String,
    next: u64,
    committed: u64,
    /// True until the first commit after the member has continued from its own position, which may
    /// not be committed.
    is_resumed: bool,
    release_at: Option<Instant>,
    is_revoked: bool,
}

/// A member during one stream.
struct Actor {
    shared: Arc<Shared>,
    behavior: Behavior,
    rng: Rng,
    /// `None` after the member has disconnected.
    member: Option<Member>,
    member_id: String,
    /// A unique number for the history.
    number: u64,
    saved: SavedMember,
    /// The partitions by assignment.
    owned: BTreeMap<u64, Owned>,
    /// The ids of the commits in each pending request.
    pending: BTreeMap<u64, Vec<u64>>,
    requests: u64,
}

enum End {
    Disconnected,
    Stopped(Exit),
}

/// A member that runs until it is stopped.
pub type Running = Pin<Box<dyn Future<Output = SavedMember> + Send>>;

/// Runs a member until it is stopped. It joins again after errors.
pub fn run(
    shared: Arc<Shared>,
    mut rng: Rng,
    behavior: Behavior,
    mut saved: SavedMember,
    mut exits: mpsc::Receiver<Exit>,
) -> Running {
    Box::pin(async move {
        loop {
            let Some(mut actor) = Actor::join(&shared, &mut rng, behavior, saved.clone()).await
            else {
                saved.member_id.clear();
                sleep(Duration::from_millis(30)).await;
                match exits.try_recv() {
                    Ok(_) | Err(mpsc::error::TryRecvError::Disconnected) => return saved,
                    Err(mpsc::error::TryRecvError::Empty) => continue,
                }
            };
            match actor.consume(&mut exits).await {
                End::Disconnected => shared.history.push(EventKind::Left { member: actor.number }),
                End::Stopped(exit) => {
                    actor.exit(exit).await;
                    return actor.saved;
                }
            }
            saved = actor.saved;
        }
    })
}

impl Actor {
    async fn join(
        shared: &Arc<Shared>,
        rng: &mut Rng,
        behavior: Behavior,
        saved: SavedMember,
    ) -> Option<Self> {
        let channel = shared.connect(rng).await;
        let join = ConsumeJoin {
            member_id: saved.member_id.clone(),
            positions: saved.positions.values().cloned().collect(),
            processing_timeout_ms: PROCESSING_TIMEOUT_MS,
            ..ConsumeJoin::default()
        };
        let joining = timeout(CALL_TIMEOUT * 3, Member::join_through(channel, join));
        let member = joining.await.ok()?.ok()?;
        let number = shared.next_id();
        shared.history.push(EventKind::Joined { member: number });
        let member_id = member.joined.member_id.clone();
        Some(Self {
            shared: shared.clone(),
            behavior,
            rng: Rng::new(rng.next()),
            member: Some(member),
            number,
            saved: SavedMember { member_id: member_id.clone(), ..saved },
            member_id,
            owned: BTreeMap::new(),
            pending: BTreeMap::new(),
            requests: 0,
        })
    }

    fn member(&mut self) -> &mut Member {
        self.member.as_mut().expect("the member is connected")
    }

    fn log(&self, event: EventKind) {
        self.shared.history.push(event);
    }

    async fn consume(&mut self, exits: &mut mpsc::Receiver<Exit>) -> End {
        let mut commits = interval(self.behavior.commit_interval);
        commits.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heard_at = Instant::now();
        loop {
            let due = self.owned.values().filter_map(|owned| owned.release_at).min();
            let due = due.unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
            tokio::select! {
                biased;
                exit = exits.recv() => return End::Stopped(exit.unwrap_or(Exit::Leave)),
                () = sleep_until(due) => self.release().await,
                _ = commits.tick() => self.commit().await,
                response = self.member().receive() => match response {
                    Ok(None) => return End::Disconnected,
                    Ok(Some(response)) => {
                        heard_at = Instant::now();
                        self.handle(response).await;
                    }
                    Err(_) => return End::Disconnected,
                },
                // Heartbeats are missing. A machine that has lost its power has not closed the
                // connection.
                () = sleep_until(heard_at + CALL_TIMEOUT) => return End::Disconnected,
            }
        }
    }

    async fn handle(&mut self, response: Response) {
        match response {
            Response::Assigned(assigned) => {
                assigned.assignments.into_iter().for_each(|assignment| self.assign(assignment));
            }
            Response::Data(data) => {
                let bytes = data.credit_used_bytes;
                self.member().send(Request::Credit(ConsumeCredit { bytes })).await;
                self.log_records(&data);
            }
            Response::Revoke(revoke) => {
                let release_after = self.behavior.release_after;
                for id in revoke.assignment_ids {
                    let Some(owned) = self.owned.get_mut(&id) else { continue };
                    owned.is_revoked = true;
                    owned.release_at = release_after.map(|after| Instant::now() + after);
                    self.shared.history.push(EventKind::Revoked(owned.owner));
                }
                self.commit().await;
            }
            Response::Lost(lost) => {
                let is_reassigned = lost.reason() == LostReason::Reassigned;
                for id in lost.assignment_ids {
                    let Some(Owned { owner, .. }) = self.owned.remove(&id) else { continue };
                    self.log(EventKind::Lost { owner, is_reassigned });
                }
            }
            Response::Committed(committed) => self.log_outcomes(&committed),
            Response::Joined(_) | Response::Gap(_) | Response::Heartbeat(_) => {}
        }
    }

    fn assign(&mut self, assignment: Assignment) {
        let Assignment { partition, generation, next_offset, .. } = assignment;
        let owner = Owner { member: self.number, partition, generation };
        let before = self.saved.positions.get(&partition).map(|position| position.generation);
        let resumed = before.filter(|_| assignment.resumed);
        self.log(EventKind::Assigned { owner, next_offset, resumed });
        let owned = Owned {
            owner,
            topic_id: assignment.topic_id,
            next: next_offset,
            committed: next_offset,
            is_resumed: assignment.resumed,
            release_at: None,
            is_revoked: false,
        };
        self.save_position(&owned);
        self.owned.insert(assignment.assignment_id, owned);
    }

    fn save_position(&mut self, owned: &Owned) {
        let Owner { partition, generation, .. } = owned.owner;
        let (topic_id, next_offset) = (owned.topic_id.clone(), owned.next);
        let position = ResumePosition { topic_id, partition, generation, next_offset };
        self.saved.positions.insert(partition, position);
    }

    fn log_records(&mut self, data: &ConsumeData) {
        let Some(mut owned) = self.owned.remove(&data.assignment_id) else { return };
        for batch in &data.batches {
            let from = batch.base_offset;
            let to = from + u64::from(batch.record_count);
            self.log(EventKind::Delivered { owner: owned.owner, from, to });
        }
        owned.next = data.next_offset;
        self.save_position(&owned);
        self.owned.insert(data.assignment_id, owned);
    }

    fn log_outcomes(&mut self, committed: &ConsumeCommitted) {
        let ids = self.pending.remove(&committed.request_id).unwrap_or_default();
        for (id, outcome) in ids.into_iter().zip(&committed.outcomes) {
            self.log_outcome(id, outcome);
        }
    }

    fn log_outcome(&self, id: u64, found: &AssignmentCommitOutcome) {
        match outcome(found) {
            Ok(_) => self.log(EventKind::CommitAccepted { id }),
            Err(ErrorReason::OutcomeUnknown) => {}
            Err(_) => self.log(EventKind::CommitRejected { id }),
        }
    }

    /// Commits all or some of the new records.
    async fn commit(&mut self) {
        let mut ids = Vec::new();
        let mut offsets = Vec::new();
        for (assignment, owned) in &mut self.owned {
            let is_resumed = std::mem::take(&mut owned.is_resumed);
            if owned.committed >= owned.next && !is_resumed {
                continue;
            }
            let is_all = is_resumed || owned.is_revoked || self.rng.below(3) > 0;
            let records = owned.next - owned.committed;
            owned.committed += if is_all { records } else { 1 + self.rng.below(records) };
            let id = self.shared.next_id();
            let (owner, offset) = (owned.owner, owned.committed);
            self.shared.history.push(EventKind::CommitSent { id, owner, offset });
            ids.push(id);
            offsets.push(AssignmentCommit {
                assignment_id: *assignment,
                next_offset: offset,
                ..AssignmentCommit::default()
            });
        }
        if !ids.is_empty() {
            self.requests += 1;
            let request_id = self.requests;
            self.pending.insert(request_id, ids);
            self.member().send(Request::Commit(ConsumeCommit { request_id, offsets })).await;
        }
    }

    /// Releases the revoked partitions that are due.
    async fn release(&mut self) {
        self.commit().await;
        let now = Instant::now();
        let is_due = |owned: &Owned| owned.release_at.is_some_and(|at| at <= now);
        let due = self.owned.iter().filter(|(_, owned)| is_due(owned)).map(|(id, _)| *id);
        let assignment_ids: Vec<u64> = due.collect();
        for id in &assignment_ids {
            let owned = self.owned.remove(id).expect("the partition is owned");
            self.log(EventKind::Released(owned.owner));
        }
        self.member().send(Request::RevokeAck(ConsumeRevokeAck { assignment_ids })).await;
    }

    async fn exit(&mut self, exit: Exit) {
        if exit == Exit::Leave {
            self.commit().await;
        }
        self.log(EventKind::Left { member: self.number });
        match exit {
            Exit::Leave => {
                // The server responds to the last commits before it ends the stream.
                self.member().send(Request::Leave(ConsumeLeave {})).await;
                let last = async {
                    while let Ok(Some(response)) = self.member().receive().await {
                        self.handle(response).await;
                    }
                };
                let _ = timeout(CALL_TIMEOUT, last).await;
            }
            Exit::Disconnect => {}
            Exit::CommitAfterwards | Exit::CommitSilently => {
                let client = Groups::new(self.shared.connect(&mut self.rng).await);
                self.member.take_if(|_| exit == Exit::CommitAfterwards);
                self.commit_as_zombie(client).await;
            }
        }
    }

    /// Commits the read records step by step, until all partitions have fenced the member.
    async fn commit_as_zombie(&mut self, mut client: Groups) {
        let started = Instant::now();
        while started.elapsed() < ZOMBIE_TIME_MAX && !self.owned.is_empty() {
            self.member.take_if(|_| started.elapsed() > SILENT_TIME);
            if self.member.is_some() {
                let limit = Duration::from_millis(1);
                while let Ok(Ok(Some(response))) = timeout(limit, self.member().receive()).await {
                    match response {
                        Response::Data(data) => self.log_records(&data),
                        Response::Committed(committed) => self.log_outcomes(&committed),
                        _ => {}
                    }
                }
            }
            if !self.commit_through(&mut client).await {
                client = Groups::new(self.shared.connect(&mut self.rng).await);
            }
            // Otherwise, nothing would be left to commit when another member takes the partitions.
            sleep(Duration::from_millis(25)).await;
        }
    }

    /// Commits at most one more record per partition with a separate call. Removes partitions whose
    /// generation has ended. Returns false if the call failed.
    async fn commit_through(&mut self, client: &mut Groups) -> bool {
        let mut sent = Vec::new();
        let mut offsets = Vec::new();
        for (assignment, owned) in &mut self.owned {
            // Some records must remain for the time after the reassignment.
            let records = u64::from(self.rng.below(4) == 0);
            owned.committed = owned.next.min(owned.committed + records);
            let id = self.shared.next_id();
            let (owner, offset) = (owned.owner, owned.committed);
            self.shared.history.push(EventKind::CommitSent { id, owner, offset });
            sent.push((id, *assignment));
            offsets.push(OffsetCommit {
                topic: TOPIC.to_owned(),
                partition: owner.partition,
                next_offset: offset,
                generation: owner.generation,
                ..OffsetCommit::default()
            });
        }
        let member_id = self.member_id.clone();
        let request = CommitOffsetsRequest { group: GROUP.to_owned(), member_id, offsets };
        let response = timeout(CALL_TIMEOUT, client.commit_offsets(request)).await;
        let Ok(Ok(response)) = response else { return false };
        for ((id, assignment), outcome) in sent.into_iter().zip(response.into_inner().outcomes) {
            match outcome.outcome.expect("the outcome is set") {
                Outcome::NextOffset(_) => self.log(EventKind::CommitAccepted { id }),
                Outcome::Error(error) if error.reason() == ErrorReason::IllegalGeneration => {
                    self.owned.remove(&assignment);
                    self.log(EventKind::CommitRejected { id });
                }
                Outcome::Error(_) => {}
            }
        }
        true
    }
}
