//! Members of Kafka's classic protocol that read and commit by themselves. They log all events for
//! the checker of groups.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quipu::kafka::codec::{Reader, Value, Writer};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::groups::{
    AssignedTopic, ConsumerAssignment, FindCoordinatorRequest, FindCoordinatorResponse,
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupRequestProtocol,
    JoinGroupResponse, JoinGroupResponseMember, LeaveGroupRequest, LeaveGroupResponse,
    MemberIdentity, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetCommitResponse, OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse,
    Subscription, SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse,
};
use quipu::kafka::messages::records::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, MetadataResponse, PartitionData,
};
use quipu_testing::Rng;
use quipu_testing::kafka::{Client, metadata_of};
use quipu_testing::members::{
    Behavior, EventKind, Exit, GROUP, Owner, Running, SavedMember, Shared, TOPIC,
};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{self};
use tokio::time::{Instant, sleep, timeout};

const SESSION_TIMEOUT_MS: i32 = 3_000;
/// Slow members join too late.
const REBALANCE_TIMEOUT_MS: i32 = 1_000;
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);
/// A connection to a host without power stays open, and nothing arrives.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);
/// The time for which a stopped member commits. Longer than its session.
const ZOMBIE_TIME: Duration = Duration::from_secs(6);
/// The member must join again.
const REBALANCE: i16 = 27;
/// The generation has ended, or the server does not know the member.
const ENDED: [i16; 2] = [22, 25];

struct Owned {
    next: u64,
    committed: u64,
}

struct Member {
    shared: Arc<Shared>,
    rng: Rng,
    behavior: Behavior,
    /// The connections to the coordinator and to the leaders of partitions.
    coordinator: Option<Client>,
    nodes: BTreeMap<SocketAddr, Client>,
    leaders: BTreeMap<u32, SocketAddr>,
    id: String,
    /// A unique number for the history, if the member has joined.
    number: Option<u64>,
    generation: i32,
    owned: BTreeMap<u32, Owned>,
    join_at: Option<Instant>,
    heartbeat_at: Instant,
    commit_at: Instant,
}

/// Runs a member until it is stopped. It joins again after errors.
pub fn run(
    shared: Arc<Shared>,
    rng: Rng,
    behavior: Behavior,
    _: SavedMember,
    mut exits: mpsc::Receiver<Exit>,
) -> Running {
    let now = Instant::now();
    let mut member = Member {
        shared,
        rng,
        behavior,
        coordinator: None,
        nodes: BTreeMap::new(),
        leaders: BTreeMap::new(),
        id: String::new(),
        number: None,
        generation: -1,
        owned: BTreeMap::new(),
        join_at: Some(now),
        heartbeat_at: now,
        commit_at: now,
    };
    Box::pin(async move {
        let exit = loop {
            match exits.try_recv() {
                Ok(exit) => break exit,
                Err(TryRecvError::Disconnected) => break Exit::Leave,
                Err(TryRecvError::Empty) => {}
            }
            if !matches!(timeout(STEP_TIMEOUT, member.step()).await, Ok(Ok(()))) {
                member.coordinator = None;
                member.nodes.clear();
            }
            sleep(Duration::from_millis(50)).await;
        };
        let _ = timeout(ZOMBIE_TIME + STEP_TIMEOUT, member.exit(exit)).await;
        SavedMember::default()
    })
}

fn invalid(what: &str) -> io::Error {
    io::Error::other(what.to_owned())
}

impl Member {
    fn log(&self, event: EventKind) {
        self.shared.history.push(event);
    }

    fn owner(&self, partition: u32) -> Owner {
        let member = self.number.expect("the member has joined");
        Owner { member, partition, generation: self.generation as u64 }
    }

    async fn call<R: Value>(
        &mut self,
        api: Api,
        version: i16,
        request: &impl Value,
    ) -> io::Result<R> {
        let client = match self.coordinator.take() {
            Some(client) => client,
            None => find_coordinator(&self.shared, &mut self.rng).await?,
        };
        self.coordinator.insert(client).call(api, version, request).await
    }

    /// Does what is due.
    async fn step(&mut self) -> io::Result<()> {
        let now = Instant::now();
        if self.join_at.is_some_and(|at| at <= now) {
            self.commit().await?;
            return self.join().await;
        }
        if self.heartbeat_at <= now {
            self.heartbeat_at = now + HEARTBEAT_INTERVAL;
            self.heartbeat().await?;
        }
        self.read().await;
        if self.commit_at <= now {
            self.commit_at = now + self.behavior.commit_interval;
            self.commit().await?;
        }
        Ok(())
    }

    async fn heartbeat(&mut self) -> io::Result<()> {
        let request = HeartbeatRequest {
            group_id: GROUP.to_owned(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            ..HeartbeatRequest::default()
        };
        let response: HeartbeatResponse = self.call(Api::Heartbeat, 3, &request).await?;
        self.follow(response.error_code)
    }

    /// Does what an error code of the coordinator requires.
    fn follow(&mut self, code: i16) -> io::Result<()> {
        match code {
            0 => Ok(()),
            REBALANCE => {
                let after = self.behavior.release_after;
                self.join_at = self.join_at.or(after.map(|after| Instant::now() + after));
                Ok(())
            }
            code if ENDED.contains(&code) => {
                self.lose_partitions();
                if code == 25 {
                    self.leave_history();
                }
                self.join_at = Some(Instant::now());
                Ok(())
            }
            code => Err(invalid(&format!("code {code}"))),
        }
    }

    fn lose_partitions(&mut self) {
        for partition in std::mem::take(&mut self.owned).into_keys() {
            self.log(EventKind::Lost { owner: self.owner(partition), is_reassigned: false });
        }
    }

    fn leave_history(&mut self) {
        self.id.clear();
        if let Some(member) = self.number.take() {
            self.log(EventKind::Left { member });
        }
    }

    /// Releases all partitions and joins the next generation. The leader of the group assigns the
    /// partitions.
    async fn join(&mut self) -> io::Result<()> {
        for partition in std::mem::take(&mut self.owned).into_keys() {
            self.log(EventKind::Released(self.owner(partition)));
        }
        let subscription = Subscription { version: 0, topics: vec![TOPIC.to_owned()] };
        let request = JoinGroupRequest {
            group_id: GROUP.to_owned(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            member_id: self.id.clone(),
            protocol_type: "consumer".to_owned(),
            protocols: vec![JoinGroupRequestProtocol {
                name: "range".to_owned(),
                metadata: encode(&subscription, &[0, 0, 0, 0]),
            }],
            ..JoinGroupRequest::default()
        };
        let joined: JoinGroupResponse = self.call(Api::JoinGroup, 5, &request).await?;
        if joined.error_code == 79 {
            self.id = joined.member_id;
            return Ok(());
        }
        self.follow(joined.error_code)?;
        if joined.error_code != 0 {
            return Ok(());
        }
        (self.id, self.generation) = (joined.member_id, joined.generation_id);
        if self.number.is_none() {
            let member = self.shared.next_id();
            self.number = Some(member);
            self.log(EventKind::Joined { member });
        }
        let partitions = self.find_leaders().await?;
        let request = SyncGroupRequest {
            group_id: GROUP.to_owned(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            assignments: assign(&joined.members, partitions),
            ..SyncGroupRequest::default()
        };
        let synced: SyncGroupResponse = self.call(Api::SyncGroup, 3, &request).await?;
        if synced.error_code != 0 {
            return self.follow(synced.error_code);
        }
        self.join_at = None;
        let assignment = ConsumerAssignment::read(&mut Reader::new(synced.assignment, 0, false));
        let topics = assignment.map_err(|_| invalid("assignment"))?.topics;
        let assigned = topics.into_iter().flat_map(|topic| topic.partitions).collect();
        self.start(assigned).await
    }

    /// Continues at the committed offsets.
    async fn start(&mut self, partition_indexes: Vec<i32>) -> io::Result<()> {
        let topic = OffsetFetchRequestTopic { name: TOPIC.to_owned(), partition_indexes };
        let group_id = GROUP.to_owned();
        let topics = Some(vec![topic]);
        // As in Java. Otherwise, a commit of the former owner can still be on its way.
        let request =
            OffsetFetchRequest { group_id, topics, require_stable: true, ..Default::default() };
        // Without its offsets, the member cannot begin.
        self.join_at = Some(Instant::now());
        let fetched: OffsetFetchResponse = self.call(Api::OffsetFetch, 7, &request).await?;
        let found = fetched.topics.into_iter().flat_map(|topic| topic.partitions);
        let found: Vec<_> = found.collect();
        if fetched.error_code != 0 || found.iter().any(|found| found.error_code != 0) {
            return Ok(());
        }
        self.join_at = None;
        for found in found {
            let next_offset = found.committed_offset.max(0) as u64;
            let partition = found.partition_index as u32;
            let owner = self.owner(partition);
            self.log(EventKind::Assigned { owner, next_offset, resumed: None });
            self.owned.insert(partition, Owned { next: next_offset, committed: next_offset });
        }
        Ok(())
    }

    /// Finds the leader of each partition. Returns the number of partitions.
    async fn find_leaders(&mut self) -> io::Result<u32> {
        let found: MetadataResponse = self.call(Api::Metadata, 12, &metadata_of(TOPIC)).await?;
        let topic = found.topics.into_iter().next().ok_or_else(|| invalid("topic"))?;
        for partition in &topic.partitions {
            let leader = found.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
            let address = leader.map(|leader| format!("{}:{}", leader.host, leader.port));
            let address = address.and_then(|address| address.parse().ok());
            self.leaders.extend(address.map(|leader| (partition.partition_index as u32, leader)));
        }
        Ok(topic.partitions.len() as u32)
    }

    /// Reads the next records of all partitions.
    async fn read(&mut self) {
        let mut by_leader: BTreeMap<SocketAddr, Vec<FetchPartition>> = BTreeMap::new();
        for (partition, owned) in &self.owned {
            let Some(leader) = self.leaders.get(partition) else { continue };
            by_leader.entry(*leader).or_default().push(FetchPartition {
                partition: *partition as i32,
                fetch_offset: owned.next as i64,
                partition_max_bytes: 1 << 16,
                ..FetchPartition::default()
            });
        }
        for (leader, partitions) in by_leader {
            let data = self.fetch(leader, partitions).await.unwrap_or_default();
            let is_read = !data.is_empty() && data.iter().all(|data| data.error_code == 0);
            data.into_iter().for_each(|data| self.log_records(data));
            if !is_read {
                self.nodes.remove(&leader);
                // If this fails, so does the next heartbeat.
                let _ = self.find_leaders().await;
            }
        }
    }

    async fn fetch(
        &mut self,
        leader: SocketAddr,
        partitions: Vec<FetchPartition>,
    ) -> io::Result<Vec<PartitionData>> {
        let client = match self.nodes.entry(leader) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Client::connect(leader).await?),
        };
        let topics =
            vec![FetchTopic { topic: TOPIC.to_owned(), partitions, ..FetchTopic::default() }];
        let request = FetchRequest { topics, max_bytes: 1 << 20, ..FetchRequest::default() };
        let response: FetchResponse = client.call(Api::Fetch, 12, &request).await?;
        Ok(response.responses.into_iter().flat_map(|topic| topic.partitions).collect())
    }

    fn log_records(&mut self, data: PartitionData) {
        let partition = data.partition_index as u32;
        let owner = self.owner(partition);
        let Some(owned) = self.owned.get_mut(&partition) else { return };
        let mut records = data.records.unwrap_or_default();
        while !records.is_empty() {
            let len = 12 + u32::from_be_bytes(records[8..12].try_into().unwrap()) as usize;
            let batch = records.split_to(len);
            let base = u64::from_be_bytes(batch[..8].try_into().unwrap());
            let last = base + u64::from(u32::from_be_bytes(batch[23..27].try_into().unwrap()));
            // A batch can begin before the requested offset.
            let (from, to) = (base.max(owned.next), last + 1);
            owned.next = to;
            self.shared.history.push(EventKind::Delivered { owner, from, to });
        }
    }

    /// Commits all or some of the new records.
    async fn commit(&mut self) -> io::Result<()> {
        let mut ids = Vec::new();
        let mut partitions = Vec::new();
        let generation = self.generation;
        let number = self.number;
        for (partition, owned) in &mut self.owned {
            if owned.committed == owned.next {
                continue;
            }
            let records = owned.next - owned.committed;
            let is_all = self.join_at.is_some() || self.rng.below(3) > 0;
            owned.committed += if is_all { records } else { 1 + self.rng.below(records) };
            let (id, offset) = (self.shared.next_id(), owned.committed);
            let member = number.expect("the member has joined");
            let owner = Owner { member, partition: *partition, generation: generation as u64 };
            self.shared.history.push(EventKind::CommitSent { id, owner, offset });
            ids.push(id);
            partitions.push(OffsetCommitRequestPartition {
                partition_index: *partition as i32,
                committed_offset: offset as i64,
                ..OffsetCommitRequestPartition::default()
            });
        }
        if ids.is_empty() {
            return Ok(());
        }
        let request = OffsetCommitRequest {
            group_id: GROUP.to_owned(),
            generation_id_or_member_epoch: generation,
            member_id: self.id.clone(),
            topics: vec![OffsetCommitRequestTopic { name: TOPIC.to_owned(), partitions }],
            ..OffsetCommitRequest::default()
        };
        let response: OffsetCommitResponse = self.call(Api::OffsetCommit, 7, &request).await?;
        let found = response.topics.into_iter().flat_map(|topic| topic.partitions);
        let codes: Vec<_> = found.map(|found| found.error_code).collect();
        for (id, code) in ids.into_iter().zip(&codes) {
            match code {
                0 => self.log(EventKind::CommitAccepted { id }),
                code if *code == REBALANCE || ENDED.contains(code) => {
                    self.log(EventKind::CommitRejected { id });
                }
                _ => {}
            }
        }
        codes.into_iter().find(|code| ENDED.contains(code)).map_or(Ok(()), |code| self.follow(code))
    }

    async fn exit(&mut self, exit: Exit) {
        if exit == Exit::Leave {
            let _ = self.commit().await;
        }
        let Some(member) = self.number else { return };
        self.log(EventKind::Left { member });
        match exit {
            Exit::Leave => {
                let leaving =
                    MemberIdentity { member_id: self.id.clone(), ..MemberIdentity::default() };
                let request = LeaveGroupRequest {
                    group_id: GROUP.to_owned(),
                    members: vec![leaving],
                    ..LeaveGroupRequest::default()
                };
                // Otherwise, the session ends by itself.
                let _ = self.call::<LeaveGroupResponse>(Api::LeaveGroup, 3, &request).await;
            }
            Exit::Disconnect => {}
            Exit::CommitAfterwards | Exit::CommitSilently => self.commit_as_zombie().await,
        }
    }

    /// Commits without heartbeats, until the server refuses it.
    async fn commit_as_zombie(&mut self) {
        let end = Instant::now() + ZOMBIE_TIME;
        while Instant::now() < end && !self.owned.is_empty() {
            self.read().await;
            if self.commit().await.is_err() {
                self.coordinator = None;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}

async fn find_coordinator(shared: &Shared, rng: &mut Rng) -> io::Result<Client> {
    let running: Vec<_> = shared.addresses.read().unwrap().iter().flatten().copied().collect();
    let mut client = Client::connect(*rng.pick(&running).expect("a node is running")).await?;
    let request = FindCoordinatorRequest { key: GROUP.to_owned(), ..Default::default() };
    let found: FindCoordinatorResponse = client.call(Api::FindCoordinator, 2, &request).await?;
    let address = format!("{}:{}", found.host, found.port);
    Client::connect(address.parse::<SocketAddr>().map_err(|_| invalid("coordinator"))?).await
}

/// Returns the assignment of all partitions. Only the leader knows the members.
fn assign(members: &[JoinGroupResponseMember], partitions: u32) -> Vec<SyncGroupRequestAssignment> {
    let share = |n: usize| (0..partitions as i32).skip(n).step_by(members.len()).collect();
    let assignment = |(n, member): (usize, &JoinGroupResponseMember)| {
        let topic = AssignedTopic { name: TOPIC.to_owned(), partitions: share(n) };
        let assignment =
            ConsumerAssignment { version: 0, topics: vec![topic], ..Default::default() };
        let member_id = member.member_id.clone();
        SyncGroupRequestAssignment { member_id, assignment: encode(&assignment, &[]) }
    };
    members.iter().enumerate().map(assignment).collect()
}

/// Encodes a message between members.
fn encode(message: &impl Value, rest: &[u8]) -> bytes::Bytes {
    let mut writer = Writer::new(0, false);
    message.write(&mut writer);
    let mut encoded = writer.finish().concat();
    encoded.extend(rest);
    encoded.into()
}
