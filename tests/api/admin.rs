//! Rejected administrative calls return their code and reason, and change nothing.

use std::collections::HashMap;

use quipu::cluster::command::{
    CommandKind, CreateTopic, Id, Node as NodeRecord, Placement, RegisterNode, TopicConfig,
};
use quipu::proto::error::reason_of;
use quipu::proto::v1::{
    AddPartitionsRequest, AlterTopicRequest, CreateTopicRequest, DeleteRecordsRequest,
    DeleteTopicRequest, DescribeTopicRequest, DrainNodeRequest, ErrorReason, FetchRequest,
    GetTopologyRequest, InitProducerRequest, ListOffsetsRequest, ListTopicsRequest,
    MovePartitionRequest, ProduceRequest, RebalanceAction, RebalanceRequest, RemoveNodeRequest,
    ResumeNodeRequest, TransferLeadershipRequest,
};
use quipu_testing::stubs::{ClusterServiceClient, TopicServiceClient};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use uuid::Uuid;

use crate::support::{Cluster, earliest, reason, request, start_at};

const OTHER_ID: &str = "67e55044-10b1-426f-9247-bb680e5fe0c8";

/// A cluster in which node 1 runs and node 2 is only registered. Node 1 has the topic `t`.
struct Admin {
    cluster: Cluster,
    topics: TopicServiceClient<Channel>,
    nodes: ClusterServiceClient<Channel>,
}

/// The status code and the reason of an error.
type Rejection = (Code, Option<ErrorReason>);

const INVALID_NAME: Rejection = (Code::InvalidArgument, Some(ErrorReason::InvalidName));
const BAD_FIELD: Rejection = (Code::InvalidArgument, Some(ErrorReason::InvalidField));
const BAD_CONFIG: Rejection = (Code::InvalidArgument, Some(ErrorReason::InvalidConfig));
const NO_TOPIC: Rejection = (Code::NotFound, Some(ErrorReason::UnknownTopic));
const NO_TOPIC_ID: Rejection = (Code::NotFound, Some(ErrorReason::UnknownTopicId));
const NO_PARTITION: Rejection = (Code::NotFound, Some(ErrorReason::UnknownPartition));
const NO_NODE: Rejection = (Code::NotFound, Some(ErrorReason::UnknownNode));
const PRECONDITION: Rejection = (Code::FailedPrecondition, Some(ErrorReason::FailedPrecondition));
const TOO_FEW: Rejection = (Code::FailedPrecondition, Some(ErrorReason::NotEnoughNodes));

#[track_caller]
fn rejection<T: std::fmt::Debug>(outcome: Result<Response<T>, Status>) -> Rejection {
    let status = outcome.expect_err("the call must fail");
    (status.code(), reason_of(&status))
}

impl Admin {
    async fn start() -> Self {
        let cluster = Cluster::single_node().await;
        cluster.create("t", TopicConfig::default(), &[&[1], &[1]]).await;
        let node = NodeRecord {
            version: "0.1.0".into(),
            level: quipu::types::Level::NEWEST.0,
            id: 2,
            directory: Uuid::from_u128(2).into(),
            address: "node-2:1".into(),
            peer_address: "node-2:2".into(),
            ..NodeRecord::default()
        };
        let register = RegisterNode { node, is_initial: false, replaces: None };
        cluster.propose(CommandKind::RegisterNode(register).into()).await;
        let channel = cluster.nodes[0].channel().await;
        let topics = TopicServiceClient::new(channel.clone());
        Self { cluster, topics, nodes: ClusterServiceClient::new(channel) }
    }

    /// Returns the topics and nodes in the metadata.
    fn state(&self) -> String {
        let state = self.cluster.nodes[0].node.state();
        let topics: Vec<_> = state.topics().collect();
        let nodes: Vec<_> = state.nodes().collect();
        format!("{topics:?} {nodes:?}")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_moves_are_rejected() {
    let mut admin = Admin::start().await;
    let before = admin.state();
    let to = |topic: &str, partition, replicas: &[u64]| MovePartitionRequest {
        topic: topic.into(),
        partition,
        replicas: replicas.to_vec(),
    };
    let cases = [
        ("empty name", to("", 0, &[2]), INVALID_NAME),
        ("invalid name", to("../x", 0, &[2]), INVALID_NAME),
        ("unknown topic", to("u", 0, &[2]), NO_TOPIC),
        ("unknown partition", to("t", 2, &[2]), NO_PARTITION),
        ("highest partition", to("t", u32::MAX, &[2]), NO_PARTITION),
        ("unknown node", to("t", 0, &[1, 3]), NO_NODE),
        ("node 0", to("t", 0, &[0]), NO_NODE),
        ("highest node", to("t", 0, &[u64::MAX]), NO_NODE),
        ("no replicas", to("t", 0, &[]), BAD_FIELD),
        ("duplicate node", to("t", 0, &[2, 2]), BAD_FIELD),
        ("too many replicas", to("t", 0, &[1; 1_000]), BAD_FIELD),
    ];
    for (case, bad, expected) in cases {
        assert_eq!(rejection(admin.nodes.move_partition(bad).await), expected, "{case}");
        assert_eq!(admin.state(), before, "{case}");
    }
    admin.nodes.move_partition(to("t", 0, &[2])).await.unwrap();
    admin.nodes.move_partition(to("t", 0, &[1, 2])).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_leadership_transfers_are_rejected() {
    let mut admin = Admin::start().await;
    let before = admin.state();
    let to = |topic: &str, partition, to_node| TransferLeadershipRequest {
        topic: topic.into(),
        partition,
        target_node_id: to_node,
    };
    let cases = [
        ("empty name", to("", 0, 1), INVALID_NAME),
        ("unknown topic", to("u", 0, 1), NO_TOPIC),
        ("unknown partition", to("t", 9, 1), NO_PARTITION),
        ("node without a replica", to("t", 0, 2), PRECONDITION),
        ("unknown node", to("t", 0, 3), PRECONDITION),
        ("node 0", to("t", 0, 0), PRECONDITION),
        ("highest node", to("t", 0, u64::MAX), PRECONDITION),
    ];
    for (case, bad, expected) in cases {
        assert_eq!(rejection(admin.nodes.transfer_leadership(bad).await), expected, "{case}");
        assert_eq!(admin.state(), before, "{case}");
    }
    let current = admin.nodes.transfer_leadership(to("t", 0, 1)).await.unwrap().into_inner();
    assert!(current.leader_epoch > 0, "a transfer to the leader must return its epoch");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_nodes_cannot_be_drained_or_removed() {
    let mut admin = Admin::start().await;
    let before = admin.state();
    for node in [0, 3, u64::MAX] {
        let drained = admin.nodes.drain_node(DrainNodeRequest { node_id: node }).await;
        assert_eq!(rejection(drained), NO_NODE, "{node}");
        let resumed = admin.nodes.resume_node(ResumeNodeRequest { node_id: node }).await;
        assert_eq!(rejection(resumed), NO_NODE, "{node}");
        for permanently_lost in [false, true] {
            let leave = RemoveNodeRequest { node_id: node, permanently_lost };
            assert_eq!(rejection(admin.nodes.remove_node(leave).await), NO_NODE, "{node}");
        }
        assert_eq!(admin.state(), before);
    }
    let id = Id { high: 7, low: 0 };
    let partitions = vec![Placement { nodes: vec![1, 2] }];
    let create = CreateTopic { id, name: "both".into(), partitions, ..CreateTopic::default() };
    admin.cluster.propose(CommandKind::CreateTopic(create).into()).await;
    let before = admin.state();
    let leave = RemoveNodeRequest { node_id: 2, permanently_lost: false };
    assert_eq!(rejection(admin.nodes.remove_node(leave).await), TOO_FEW);
    let alive = RemoveNodeRequest { node_id: 1, permanently_lost: true };
    assert_eq!(rejection(admin.nodes.remove_node(alive).await), BAD_FIELD);
    assert_eq!(admin.state(), before);
    let named = |topics| GetTopologyRequest { topics, ..Default::default() };
    let different = (0..1_001).map(|n| n.to_string()).collect();
    assert_eq!(rejection(admin.nodes.get_topology(named(different)).await), BAD_FIELD);
    let nothing = named(vec!["u".into(), "../x".into()]);
    assert_eq!(admin.nodes.get_topology(nothing).await.unwrap().into_inner().topics, []);
    let repeated = admin.nodes.get_topology(named(vec!["both".into(); 2_000])).await.unwrap();
    assert_eq!(repeated.into_inner().topics.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_not_balanced_while_a_node_is_down() {
    let mut admin = Admin::start().await;
    let request = |action: i32| RebalanceRequest { action, rate_bytes: u64::MAX };
    for unknown in [0, 4, -1, i32::MAX] {
        assert_eq!(
            rejection(admin.nodes.rebalance(request(unknown)).await),
            BAD_FIELD,
            "{unknown}"
        );
    }
    let start = request(RebalanceAction::Start.into());
    assert_eq!(rejection(admin.nodes.rebalance(start).await), PRECONDITION);
    for action in [RebalanceAction::Stop, RebalanceAction::Describe] {
        let plan = admin.nodes.rebalance(request(action.into())).await.unwrap().into_inner();
        assert_eq!((plan.running, plan.silent_node_ids), (false, vec![2]));
    }
}

fn config(key: &str, value: &str) -> HashMap<String, String> {
    HashMap::from([(key.to_owned(), value.to_owned())])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_topics_are_not_created() {
    let mut admin = Admin::start().await;
    let before = admin.state();
    let named = |name: &str| CreateTopicRequest { name: name.into(), ..Default::default() };
    let long = "x".repeat(250);
    for name in ["", ".", "..", "../x", "/etc/x", "a\0b", "ä", "__quipu_x", "a b", &long] {
        assert_eq!(
            rejection(admin.topics.create_topic(named(name)).await),
            INVALID_NAME,
            "{name:?}"
        );
    }
    let with = |config| CreateTopicRequest { config, ..named("new") };
    let cases = [
        ("unknown key", with(config("retained", "1")), BAD_CONFIG),
        ("not a number", with(config("retention.ms", "long")), BAD_CONFIG),
        ("negative number", with(config("retention.bytes", "-2")), BAD_CONFIG),
        ("record limit too high", with(config("max.record.bytes", "999999999999")), BAD_CONFIG),
        ("batch limit too high", with(config("max.message.bytes", "16777217")), BAD_CONFIG),
        ("unknown durability", with(config("durability", "none")), BAD_CONFIG),
        (
            "too many partitions",
            CreateTopicRequest { partition_count: u32::MAX, ..named("new") },
            BAD_FIELD,
        ),
        (
            "too many replicas",
            CreateTopicRequest { replication_factor: u32::MAX, ..named("new") },
            BAD_FIELD,
        ),
        ("not enough nodes", CreateTopicRequest { replication_factor: 3, ..named("new") }, TOO_FEW),
    ];
    for (case, bad, expected) in cases {
        assert_eq!(rejection(admin.topics.create_topic(bad).await), expected, "{case}");
        assert_eq!(admin.state(), before, "{case}");
    }
    let existing = rejection(admin.topics.create_topic(named("t")).await);
    assert_eq!(existing, (Code::AlreadyExists, Some(ErrorReason::TopicExists)));
    let check = CreateTopicRequest { validate_only: true, ..named("new") };
    admin.topics.create_topic(check).await.unwrap();
    assert_eq!(admin.state(), before, "`validate_only` must change nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_topic_changes_are_rejected() {
    let mut admin = Admin::start().await;
    let before = admin.state();
    let set = |name: &str, key: &str, value: &str| AlterTopicRequest {
        name: name.into(),
        set: config(key, value),
        ..Default::default()
    };
    let reset = AlterTopicRequest {
        name: "t".into(),
        reset: vec!["retained".into()],
        ..Default::default()
    };
    let alter = [
        ("unknown topic", set("u", "retention.ms", "1"), NO_TOPIC),
        ("unknown key", set("t", "retained", "1"), BAD_CONFIG),
        ("changed durability", set("t", "durability", "memory"), BAD_CONFIG),
        ("unknown key to reset", reset, BAD_CONFIG),
    ];
    for (case, bad, expected) in alter {
        assert_eq!(rejection(admin.topics.alter_topic(bad).await), expected, "{case}");
    }
    let grow = |name: &str, partitions| AddPartitionsRequest {
        name: name.into(),
        partition_count: partitions,
    };
    for (bad, expected) in [
        (grow("u", 3), NO_TOPIC),
        (grow("t", 0), BAD_FIELD),
        (grow("t", 2), BAD_FIELD),
        (grow("t", u32::MAX), BAD_FIELD),
    ] {
        assert_eq!(rejection(admin.topics.add_partitions(bad.clone()).await), expected, "{bad:?}");
    }
    let records = |name: &str, partition, before_offset| DeleteRecordsRequest {
        name: name.into(),
        partition,
        before_offset,
        topic_id: String::new(),
    };
    let topic_id = "00000000-0000-0000-0000-000100000000".to_owned();
    for (bad, expected) in [
        (records("u", 0, 0), NO_TOPIC),
        (DeleteRecordsRequest { topic_id, ..records("t", 0, 0) }, NO_TOPIC_ID),
        (records("t", 2, 0), NO_PARTITION),
        (records("t", 0, 1), BAD_FIELD),
        (records("t", 0, u64::MAX), BAD_FIELD),
    ] {
        assert_eq!(rejection(admin.topics.delete_records(bad.clone()).await), expected, "{bad:?}");
    }
    let delete = |name: &str, id: &str| DeleteTopicRequest { name: name.into(), id: id.into() };
    for (bad, expected) in [
        (delete("", ""), INVALID_NAME),
        (delete("u", ""), NO_TOPIC),
        (delete("t", OTHER_ID), NO_TOPIC_ID),
        (delete("t", "no-uuid"), BAD_FIELD),
    ] {
        assert_eq!(rejection(admin.topics.delete_topic(bad.clone()).await), expected, "{bad:?}");
    }
    assert_eq!(admin.state(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_sizes_are_clamped_and_unknown_topics_are_not_found() {
    let mut admin = Admin::start().await;
    for page_size in [0, 1, u32::MAX] {
        let list = ListTopicsRequest { page_size, ..Default::default() };
        assert_eq!(admin.topics.list_topics(list).await.unwrap().into_inner().topics.len(), 1);
    }
    let invalid = ListTopicsRequest { page_token: "\u{1F4A5}".into(), ..Default::default() };
    assert_eq!(admin.topics.list_topics(invalid).await.unwrap().into_inner().topics, []);
    let of = |name: &str, id: &str| DescribeTopicRequest { name: name.into(), id: id.into() };
    for (bad, expected) in [
        (of("", ""), BAD_FIELD),
        (of("", OTHER_ID), NO_TOPIC_ID),
        (of("", "no-uuid"), BAD_FIELD),
        (of("u", ""), NO_TOPIC),
        (of("t", OTHER_ID), NO_TOPIC_ID),
        (of("..", ""), INVALID_NAME),
    ] {
        assert_eq!(rejection(admin.topics.describe_topic(bad.clone()).await), expected, "{bad:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_id_of_a_deleted_topic_does_not_match_a_new_topic() {
    let mut admin = Admin::start().await;
    let mut client = admin.cluster.nodes[0].client().await;
    client.produce(request("t", 0, 1)).await.unwrap();
    let delete = DeleteTopicRequest { name: "t".into(), ..Default::default() };
    let old = admin.topics.delete_topic(delete).await.unwrap().into_inner().id;
    admin.cluster.create("t", TopicConfig::default(), &[&[1]]).await;
    let produce = ProduceRequest { topic_id: old.clone(), ..request("t", 0, 2) };
    assert_eq!(reason(client.produce(produce).await), ErrorReason::UnknownTopicId);
    let fetch = FetchRequest { topic: "t".into(), topic_id: old.clone(), ..Default::default() };
    assert_eq!(reason(client.fetch(fetch).await), ErrorReason::UnknownTopicId);
    let list = ListOffsetsRequest {
        topic: "t".into(),
        topic_id: old.clone(),
        spec: start_at(earliest()),
        ..Default::default()
    };
    assert_eq!(reason(client.list_offsets(list).await), ErrorReason::UnknownTopicId);
    let init =
        InitProducerRequest { topic: "t".into(), topic_id: old.clone(), ..Default::default() };
    assert_eq!(reason(client.init_producer(init).await), ErrorReason::UnknownTopicId);
    let delete = DeleteTopicRequest { name: "t".into(), id: old };
    assert_eq!(rejection(admin.topics.delete_topic(delete).await), NO_TOPIC_ID);
    let mut latest = Request::new(FetchRequest { topic: "t".into(), ..Default::default() });
    latest.set_timeout(std::time::Duration::from_secs(5));
    assert_eq!(client.fetch(latest).await.unwrap().into_inner().high_watermark, 0);
}
