//! Consumer groups with Kafka's classic protocol.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use quipu::client::{GroupConsumer, GroupConsumerConfig, GroupEvent, GroupStart, OffsetSpec};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::groups::{
    DescribeGroupsRequest, DescribeGroupsResponse, FindCoordinatorRequest, FindCoordinatorResponse,
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupRequestProtocol,
    JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
    OffsetDeleteResponse, OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse,
    OffsetFetchResponsePartition, SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse,
};
use quipu_testing::kafka::{Client, settle};
use quipu_testing::queues::create_group_of;
use quipu_testing::wait_for;
use tokio::time::{sleep, timeout};

use super::{TOPIC, nine_records, start, store};
use crate::cluster::Cluster;
use crate::links::produce;
use crate::links::progress::{commit, create_queue, log_start};
use crate::node::Node;
use crate::standby::Pair;

const GROUP: &str = "billing";
const TIMEOUT: Duration = Duration::from_secs(60);
const SESSION_TIMEOUT_MS: i32 = 10_000;

/// The only member of a group.
pub struct Member {
    pub client: Client,
    id: String,
    generation: i32,
}

fn join_request() -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol {
        name: "range".to_owned(),
        metadata: Bytes::from_static(b"\0\0\0\0\0\x01\0\x06orders\xff\xff\xff\xff"),
    };
    JoinGroupRequest {
        group_id: GROUP.to_owned(),
        session_timeout_ms: SESSION_TIMEOUT_MS,
        rebalance_timeout_ms: 30_000,
        protocol_type: "consumer".to_owned(),
        protocols: vec![protocol],
        ..JoinGroupRequest::default()
    }
}

impl Member {
    pub async fn new(nodes: &[SocketAddr]) -> Self {
        Self { client: Self::connect(nodes).await, id: String::new(), generation: -1 }
    }

    /// Connects to the coordinator.
    pub async fn connect(nodes: &[SocketAddr]) -> Client {
        let find = async || {
            for node in nodes {
                let Ok(mut client) = Client::connect(*node).await else { continue };
                let key = GROUP.to_owned();
                let request = FindCoordinatorRequest { key, ..FindCoordinatorRequest::default() };
                let found = client.call(Api::FindCoordinator, 2, &request).await;
                let Ok(found): io::Result<FindCoordinatorResponse> = found else { continue };
                let address = format!("{}:{}", found.host, found.port).parse::<SocketAddr>();
                let Ok(address) = address else { continue };
                if let Ok(mut client) = Client::connect(address).await
                    && is_coordinator(&mut client).await
                {
                    return Some(client);
                }
            }
            None
        };
        wait_for("the coordinator", find).await
    }

    pub async fn join(&mut self) {
        let join = async || {
            let code = self.try_join().await;
            self.client.follow_coordinator(code).await;
            code
        };
        assert_eq!(settle(join).await, 0);
    }

    /// Joins the group and assigns the partition. Returns the error code.
    pub async fn try_join(&mut self) -> i16 {
        let mut request = JoinGroupRequest { member_id: self.id.clone(), ..join_request() };
        let mut joined: JoinGroupResponse =
            self.client.call(Api::JoinGroup, 5, &request).await.unwrap();
        if joined.error_code == 79 {
            request.member_id.clone_from(&joined.member_id);
            joined = self.client.call(Api::JoinGroup, 5, &request).await.unwrap();
        }
        if joined.error_code != 0 {
            return joined.error_code;
        }
        self.id = joined.member_id;
        self.generation = joined.generation_id;
        let assignment = SyncGroupRequestAssignment {
            member_id: self.id.clone(),
            assignment: Bytes::from_static(
                b"\0\0\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0\xff\xff\xff\xff",
            ),
        };
        let request = SyncGroupRequest {
            group_id: GROUP.to_owned(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            assignments: vec![assignment],
            ..SyncGroupRequest::default()
        };
        let synced: SyncGroupResponse =
            self.client.call(Api::SyncGroup, 3, &request).await.unwrap();
        synced.error_code
    }

    pub async fn heartbeat(&mut self) -> i16 {
        let request = HeartbeatRequest {
            group_id: GROUP.to_owned(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            ..HeartbeatRequest::default()
        };
        let code = |response: &HeartbeatResponse| response.error_code;
        self.client.ask_coordinator(Api::Heartbeat, 3, &request, code).await
    }

    pub async fn commit(&mut self, offset: i64) -> i16 {
        self.commit_with(offset, "").await
    }

    /// Commits an offset with a text.
    async fn commit_with(&mut self, committed_offset: i64, metadata: &str) -> i16 {
        let committed_metadata = Some(metadata.to_owned());
        let partition = OffsetCommitRequestPartition {
            committed_offset,
            committed_metadata,
            ..OffsetCommitRequestPartition::default()
        };
        let topics =
            vec![OffsetCommitRequestTopic { name: TOPIC.to_owned(), partitions: vec![partition] }];
        let request = OffsetCommitRequest {
            group_id: GROUP.to_owned(),
            generation_id_or_member_epoch: self.generation,
            member_id: self.id.clone(),
            topics,
            ..OffsetCommitRequest::default()
        };
        let code = |response: &OffsetCommitResponse| response.topics[0].partitions[0].error_code;
        self.client.ask_coordinator(Api::OffsetCommit, 7, &request, code).await
    }

    pub async fn leave(&mut self) {
        let leaving = MemberIdentity { member_id: self.id.clone(), ..MemberIdentity::default() };
        let request = LeaveGroupRequest {
            group_id: GROUP.to_owned(),
            members: vec![leaving],
            ..LeaveGroupRequest::default()
        };
        let code = |left: &LeaveGroupResponse| left.error_code;
        assert_eq!(self.client.ask_coordinator(Api::LeaveGroup, 3, &request, code).await, 0);
        self.id.clear();
    }

    pub async fn committed(&mut self) -> i64 {
        wait_for("the committed offset", async || {
            let found = self.fetch_offset().await;
            self.client.follow_coordinator(found.error_code).await;
            // The coordinator has changed, or the partition has no leader.
            (![16, 88].contains(&found.error_code)).then_some(found.committed_offset)
        })
        .await
    }

    /// Deletes the offset of the group like a tool. Returns the error code.
    async fn delete_offset(&mut self) -> i16 {
        let partitions = vec![OffsetDeleteRequestPartition::default()];
        let topic = OffsetDeleteRequestTopic { name: TOPIC.to_owned(), partitions };
        let request = OffsetDeleteRequest { group_id: GROUP.to_owned(), topics: vec![topic] };
        let response: OffsetDeleteResponse =
            self.client.call(Api::OffsetDelete, 0, &request).await.unwrap();
        response.topics[0].partitions[0].error_code
    }

    async fn fetch_offset(&mut self) -> OffsetFetchResponsePartition {
        let topic = OffsetFetchRequestTopic { name: TOPIC.to_owned(), partition_indexes: vec![0] };
        let group_id = GROUP.to_owned();
        let request =
            OffsetFetchRequest { group_id, topics: Some(vec![topic]), ..Default::default() };
        let mut response: OffsetFetchResponse =
            self.client.call(Api::OffsetFetch, 5, &request).await.unwrap();
        response.topics.remove(0).partitions.remove(0)
    }
}

/// Returns true if the node answers members: an unknown one is not told to look for the
/// coordinator.
async fn is_coordinator(client: &mut Client) -> bool {
    let group_id = "unknown".to_owned();
    let request = HeartbeatRequest { group_id, ..HeartbeatRequest::default() };
    let response = client.call(Api::Heartbeat, 3, &request).await;
    response.is_ok_and(|response: HeartbeatResponse| response.error_code == 25)
}

/// Most clients stop at other errors.
#[apply(simulated)]
async fn clients_ask_again_while_a_partition_has_no_leader() {
    let mut nodes = Cluster::start(3).await;
    let addresses: Vec<_> = nodes.addresses();
    nodes.create_topic(1, 1).await;
    Member::new(&addresses).await.join().await;
    let leader = quipu_testing::leader(&nodes.client(), TOPIC, 0).await;
    nodes.node(leader).kill();
    let mut member = Member::new(&addresses).await;
    assert_eq!(member.fetch_offset().await.error_code, 88);
}

/// After `NOT_COORDINATOR` alone, librdkafka neither asks again nor reads.
#[apply(simulated)]
async fn each_node_returns_committed_offsets_or_lets_the_client_ask_again() {
    let (mut nodes, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    let mut member = Member::new(&addresses).await;
    member.join().await;
    assert_eq!(member.commit(7).await, 0);
    for address in &addresses {
        member.client = Client::connect(*address).await.unwrap();
        let offset = async || member.fetch_offset().await.committed_offset == 7;
        wait_for("the offset on each node", offset).await;
    }
    nodes.node(1).kill();
    nodes.node(2).kill();
    let topic = OffsetFetchRequestTopic { name: TOPIC.to_owned(), partition_indexes: vec![0] };
    let (group_id, topics) = (GROUP.to_owned(), Some(vec![topic]));
    let request =
        OffsetFetchRequest { group_id, topics, require_stable: true, ..Default::default() };
    let refused = wait_for("the refusal", async || {
        let found: OffsetFetchResponse =
            member.client.call(Api::OffsetFetch, 7, &request).await.unwrap();
        (found.error_code == 16).then_some(found)
    });
    assert_eq!(refused.await.topics[0].partitions[0].error_code, 88);
}

#[apply(simulated)]
async fn a_group_continues_with_another_coordinator_and_follows_a_reset() {
    let (mut nodes, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    let mut member = Member::new(&addresses).await;
    member.join().await;
    assert_eq!(member.committed().await, -1);
    assert_eq!((member.commit(7).await, member.commit(5).await), (0, 0), "offsets can go back");
    let shown = nodes.client().describe_group(GROUP).await.unwrap();
    assert_eq!((shown.members.len(), shown.members[0].partition_count), (1, 1));

    let coordinator = nodes.client().describe_cluster().await.unwrap().metadata_leader_id;
    nodes.node(coordinator).kill();
    member.client = Member::connect(&addresses).await;
    assert_eq!(member.heartbeat().await, 0, "no rebalance is necessary");
    wait_for("the offset", async || member.committed().await == 5).await;

    let start = GroupStart::At(OffsetSpec::Earliest);
    let reset = nodes.client().reset_offsets(GROUP, Vec::new(), start, false).await.unwrap();
    assert_eq!(reset[0].new_offset, 0);
    // This lets the coordinator catch up with the node that has served the reset.
    assert_eq!(member.committed().await, 0);
    assert_eq!((member.commit(6).await, member.heartbeat().await), (25, 25));
    assert_eq!(member.try_join().await, 25, "some clients would keep their old positions");
    member.id.clear();
    member.join().await;
    assert_eq!(member.committed().await, 0);
    assert_eq!(member.commit(3).await, 0);
}

/// No request loads the group, whose members would stay forever.
#[apply(simulated)]
async fn members_that_end_with_their_coordinator_are_removed() {
    let (mut nodes, addresses) = start().await;
    let mut member = Member::new(&addresses).await;
    member.join().await;
    let coordinator = nodes.client().describe_cluster().await.unwrap().metadata_leader_id;
    nodes.node(coordinator).kill();
    drop(member);
    wait_for("an empty group", async || {
        let group = nodes.client().describe_group(GROUP).await.ok()?;
        group.members.is_empty().then_some(())
    })
    .await;
}

/// Tools and stream processors commit without joining.
#[apply(simulated)]
async fn only_members_commit_while_a_group_has_some() {
    let (_cluster, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    let mut tool = Member::new(&addresses).await;
    assert_eq!((tool.commit(7).await, tool.commit(2).await), (0, 0));
    let mut member = Member::new(&addresses).await;
    member.join().await;
    assert_eq!((member.committed().await, tool.commit(5).await), (2, 25));
    member.leave().await;
    assert_eq!((tool.commit(5).await, tool.committed().await), (0, 5));
}

#[apply(simulated)]
async fn a_deleted_offset_takes_the_start_of_its_group_with_it() {
    let (cluster, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    create_group_of(&cluster.client(), GROUP, &[TOPIC]).await;
    let mut member = Member::new(&addresses).await;
    assert_eq!(member.committed().await, 0);
    assert_eq!(member.delete_offset().await, 0);
    member.join().await;
    // The task that checks the starts of groups must not bring it back.
    sleep(Duration::from_secs(70)).await;
    assert_eq!(member.committed().await, -1);
}

#[apply(simulated)]
async fn a_group_keeps_its_offsets_for_as_long_as_a_commit_asks() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let (cluster, addresses) = start().await;
    let mut member = Member::new(&addresses).await;
    member.join().await;
    for (asked_days, kept_days) in [(1, 7), (30, 30), (8, 30)] {
        let partitions = vec![OffsetCommitRequestPartition::default()];
        let request = OffsetCommitRequest {
            group_id: GROUP.to_owned(),
            generation_id_or_member_epoch: member.generation,
            member_id: member.id.clone(),
            retention_time_ms: (asked_days * DAY_MS).cast_signed(),
            topics: vec![OffsetCommitRequestTopic { name: TOPIC.to_owned(), partitions }],
            ..OffsetCommitRequest::default()
        };
        let code = |response: &OffsetCommitResponse| response.topics[0].partitions[0].error_code;
        assert_eq!(member.client.ask_coordinator(Api::OffsetCommit, 2, &request, code).await, 0);
        let group = cluster.client().describe_group(GROUP).await.unwrap();
        assert_eq!(group.idle_expiry_ms, kept_days * DAY_MS);
    }
}

#[apply(simulated)]
async fn a_group_that_waits_for_its_assignments_is_not_stable() {
    let (_cluster, addresses) = start().await;
    let mut client = Member::connect(&addresses).await;
    let request = join_request();
    let joined: JoinGroupResponse = client.call(Api::JoinGroup, 3, &request).await.unwrap();
    assert_eq!(joined.error_code, 0);
    let request = DescribeGroupsRequest { groups: vec![GROUP.to_owned()], ..Default::default() };
    let found: DescribeGroupsResponse =
        client.call(Api::DescribeGroups, 5, &request).await.unwrap();
    assert_eq!(found.groups[0].group_state, "CompletingRebalance");
}

/// The log has not heard of their generation.
#[apply(simulated)]
async fn a_reset_moves_members_that_have_not_committed() {
    let (cluster, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    let mut member = Member::new(&addresses).await;
    for _ in 0..3 {
        member.join().await;
    }
    let grpc = cluster.client();
    let target = GroupStart::At(OffsetSpec::Offset(2));
    grpc.reset_offsets(GROUP, Vec::new(), target, false).await.unwrap();
    // This lets the coordinator catch up with the node that has served the reset.
    assert_eq!(member.committed().await, 2);
    assert_eq!((member.commit(9).await, member.heartbeat().await), (25, 25));
    member.id.clear();
    member.join().await;
    assert_eq!((member.committed().await, member.commit(3).await), (2, 0));
}

/// Kafka clients repeat their last commit every few seconds.
#[apply(simulated)]
async fn an_unchanged_commit_writes_nothing() {
    let (cluster, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    let mut member = Member::new(&addresses).await;
    member.join().await;
    let nodes: Vec<_> = cluster.running().map(Node::engine).collect();
    let log = nodes[0].state().topic_named(TOPIC).unwrap().log_id(0);
    // A slow node has no replica yet.
    let replicas = || nodes.iter().filter_map(|node| node.replica(log));
    let last_index = || replicas().map(|replica| replica.reader().last_index()).max();
    assert_eq!(member.commit(3).await, 0);
    let before = last_index();
    assert_eq!((member.commit(3).await, member.commit(3).await), (0, 0));
    assert_eq!(last_index(), before);
    assert_eq!(member.commit(4).await, 0);
    assert!(last_index() > before);
}

async fn first_record(consumer: &mut GroupConsumer) -> quipu::client::Record {
    loop {
        let event = timeout(TIMEOUT, consumer.next()).await.expect("a record").unwrap();
        if let GroupEvent::Record(record) = event {
            return record;
        }
    }
}

/// Committed offsets belong to the group, whatever protocol its members speak.
#[apply(simulated)]
async fn a_service_changes_its_protocol_and_continues_at_its_offset() {
    let (cluster, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    let mut kafka = Member::new(&addresses).await;
    kafka.join().await;
    assert_eq!(kafka.commit(3).await, 0);

    let client = cluster.client();
    let mut grpc = client.group_consumer(GroupConsumerConfig::new(GROUP));
    let record = {
        let mut first = pin!(first_record(&mut grpc));
        let early = timeout(Duration::from_secs(2), &mut first).await;
        assert!(early.is_err(), "the consumer must wait for the end of the others: {early:?}");
        kafka.leave().await;
        first.await
    };
    assert_eq!((record.offset, record.value.as_deref()), (3, Some(&b"3"[..])));
    grpc.commit(&record).await.unwrap();
    grpc.close().await.unwrap();

    let mut kafka = Member::new(&addresses).await;
    wait_for("the end of the other protocol", async || kafka.try_join().await == 0).await;
    assert_eq!(kafka.committed().await, 4);
}

#[apply(simulated)]
async fn bad_requests_for_groups_end_with_their_codes() {
    let (_cluster, addresses) = start().await;
    let mut member = Member::new(&addresses).await;
    let mut codes = Vec::new();
    for (group_id, session_timeout_ms) in [("", 10_000), (GROUP, 1_999), (GROUP, 3_600_001)] {
        let group_id = group_id.to_owned();
        let request = JoinGroupRequest { group_id, session_timeout_ms, ..join_request() };
        let joined: JoinGroupResponse =
            member.client.call(Api::JoinGroup, 5, &request).await.unwrap();
        codes.push(joined.error_code);
    }
    assert_eq!(codes, [24, 26, 26]);
    member.join().await;
    assert_eq!(member.commit_with(0, &"m".repeat(4_097)).await, 12);
    assert_eq!(member.commit_with(0, &"m".repeat(4_096)).await, 0);
}

/// A group that has not committed yet needs all records. One whose offsets were deleted needs none.
#[apply(simulated)]
async fn no_record_waits_for_a_group_whose_offsets_were_deleted() {
    let cluster = Cluster::start(1).await;
    let grpc = cluster.client();
    create_queue(&grpc, TOPIC).await;
    create_group_of(&grpc, "workers", &[TOPIC]).await;
    produce(&grpc, TOPIC, 0..10).await;
    let mut member = Member::new(&cluster.addresses()).await;
    member.join().await;
    commit(&grpc, "workers", TOPIC, 10).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(log_start(&grpc, TOPIC).await, 0, "the member has not committed yet");
    assert_eq!((member.commit(0).await, member.delete_offset().await), (0, 86));
    member.leave().await;
    assert_eq!(member.delete_offset().await, 0);
    wait_for("the deletion of consumed records", async || log_start(&grpc, TOPIC).await == 10)
        .await;
}

#[apply(simulated)]
async fn a_group_that_returns_does_not_wait_for_its_former_members() {
    let mut pair = Pair::start(1).await;
    Member::new(&pair.primary().addresses()).await.join().await;
    for _ in 0..2 {
        pair.switch_over().await;
    }
    let state = pair.primary().nodes[0].engine().state();
    assert_eq!(state.groups().named(GROUP).unwrap().members, []);
}
