//! The creation and deletion of topics, and retention by size.

use std::net::SocketAddr;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::{join, join_all};
use quipu::batch;
use quipu::client::{Client, NewTopic, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{
    AddPartitionsRequest, CreateGroupRequest, CreateTopicRequest, DeleteGroupRequest,
};
use quipu_testing::load::{Load, TOPIC, read_all};
use quipu_testing::noise;
use quipu_testing::tls::client_config;
use quipu_testing::transactions::records;
use quipu_testing::wait_for;

use crate::cluster::Cluster;
use crate::node::Node;

const MIB: usize = 1 << 20;

#[apply(simulated)]
async fn deleting_a_topic_removes_its_files_and_a_new_topic_is_empty() {
    let cluster = Cluster::start(3).await;
    let old = cluster.create_topic(2, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    load.stop().await;
    let replicas = || {
        let of_node =
            |node: &Node| old.partitions.iter().filter(|at| node.log_bytes(&at.log_id) > 0).count();
        cluster.running().map(of_node).sum::<usize>()
    };
    // A majority is enough for the records, so a node may still create its replicas.
    wait_for("the files", async || replicas() == 6).await;
    assert_eq!(client.delete_topic(TOPIC).await.unwrap(), old.id);
    wait_for("the deletion of the files", async || replicas() == 0).await;
    let new = cluster.create_topic(2, 3).await;
    assert_ne!(new.id, old.id);
    let offsets = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await.unwrap();
    assert!(offsets.iter().all(|at| at.offset == 0), "{offsets:?}");
    assert!(read_all(&client).await.is_empty());
}

#[apply(simulated)]
async fn topics_and_groups_are_created_and_deleted_while_the_metadata_leader_fails() {
    const CLIENTS: u32 = 12;
    let mut cluster = Cluster::start(3).await;
    for _ in 0..2 {
        let leader = cluster.wait_until_seen_by(1).await.metadata_leader_id;
        let follower = cluster.node(leader % 3 + 1).address();
        let created = AtomicU32::new(0);
        let changes = (0..CLIENTS).map(|n| create_and_delete(follower, format!("t{n}"), &created));
        let kill = async {
            wait_for("half of the topics", async || created.load(Relaxed) >= CLIENTS / 2).await;
            cluster.node(leader).kill();
        };
        join(join_all(changes), kill).await;
        cluster.node(leader).start();
        cluster.wait_until_healthy().await;
    }
}

/// Requests each change once from a node. None may fail.
async fn create_and_delete(node: SocketAddr, name: String, created: &AtomicU32) {
    // A client would also use the other nodes after its first call.
    let client = || Client::new(client_config([node.to_string()])).unwrap();
    let topic = CreateTopicRequest { replication_factor: 3, ..NewTopic::new(&name).into() };
    let partition_count = client().create_topic(topic).await.unwrap().partitions.len() as u32 + 1;
    created.fetch_add(1, Relaxed);
    for _ in 0..5 {
        let group = CreateGroupRequest {
            name: name.clone(),
            topics: vec![name.clone()],
            start: Some(OffsetSpec::Offset(0).into()),
            ..CreateGroupRequest::default()
        };
        client().create_group(group).await.unwrap();
        let delete = DeleteGroupRequest { group: name.clone(), ..Default::default() };
        client().call(delete).await.unwrap();
    }
    client().call(AddPartitionsRequest { name: name.clone(), partition_count }).await.unwrap();
    client().delete_topic(&name).await.unwrap();
}

#[apply(simulated)]
async fn retention_by_size_applies_on_all_nodes() {
    let cluster = Cluster::start(3).await;
    let request = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: 3,
        config: [("retention.bytes".to_owned(), (2 * MIB).to_string())].into(),
        ..CreateTopicRequest::default()
    };
    let client = cluster.client();
    let topic = client.create_topic(request).await.unwrap();
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let value = noise(MIB / 4).into_bytes();
    for _ in 0..32 {
        let record = batch::Record { value: Some(&value), ..Default::default() };
        producer.send_to(0, &record).await.unwrap().await.unwrap();
    }
    // The retained size has room for 8 records of 256 KiB.
    let first = wait_for("a higher log start offset", async || {
        let starts = client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.ok()?;
        Some(starts[0].offset).filter(|first| *first >= 24)
    })
    .await;
    // The files are deleted in the next round of retention.
    let log = &topic.partitions[0].log_id;
    for node in cluster.running() {
        wait_for("the deletion of segments", async || node.log_bytes(log) <= 4 * MIB as u64).await;
    }
    let read = &read_all(&client).await[&0];
    assert!(
        read[0].offset >= first && read[0].offset <= 28,
        "another segment may have been deleted"
    );
    assert_eq!(read.last().unwrap().offset, 31);
}

#[apply(simulated)]
async fn a_topic_that_is_recreated_under_a_group_reuses_no_offset() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    let store =
        async || client.call(records(TOPIC, Some(0), &["a".into()])).await.unwrap().base_offset;
    cluster.create_topic(1, 3).await;
    let topics = vec![TOPIC.to_owned()];
    let start = Some(OffsetSpec::Earliest.into());
    let group = CreateGroupRequest { name: "sink".to_owned(), topics, start, ..Default::default() };
    client.create_group(group).await.unwrap();
    let mut last = store().await;
    for _ in 0..2 {
        client.delete_topic(TOPIC).await.unwrap();
        let request =
            quipu::proto::v1::CreateTopicRequest::from(NewTopic::new(TOPIC).partitions(1));
        let announced = client.call(request).await.unwrap().first_offset;
        let first = store().await;
        assert_eq!(first, announced);
        assert!(first > last, "{first} follows {last}");
        last = first;
    }
}

#[apply(simulated)]
async fn a_topic_gets_the_default_replicas_when_its_cluster_grows() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new("chosen").replicas(1)).await.unwrap();
    client.create_topic(NewTopic::new(TOPIC).partitions(6)).await.unwrap();
    client.call(records(TOPIC, Some(0), &["a".into()])).await.unwrap();
    cluster.add();
    cluster.add();
    cluster.start_all().await;
    let replicas = async |name| {
        let partitions = client.describe_topic(name).await.unwrap().partitions;
        let settled = partitions.iter().filter(|it| it.target_replicas.is_empty());
        settled.map(|it| it.replicas.len()).sum::<usize>()
    };
    wait_for("three replicas", async || replicas(TOPIC).await == 18).await;
    assert_eq!(replicas("chosen").await, 1);
    cluster.node(1).kill();
    let ends = cluster.client().list_offsets(TOPIC, vec![0], OffsetSpec::Latest).await.unwrap();
    assert_eq!(ends[0].offset, 1);
}

#[apply(simulated)]
async fn an_operator_can_make_all_partitions_skip_offsets() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    cluster.create_topic(3, 3).await;
    client.call(records(TOPIC, Some(0), &["a".into()])).await.unwrap();
    client.call(quipu::proto::v1::SkipOffsetsRequest {}).await.unwrap();
    for (partition, end) in [(0, 1), (1, 0), (2, 0)] {
        let stored = client.call(records(TOPIC, Some(partition), &["b".into()])).await.unwrap();
        assert_eq!(stored.base_offset, end + quipu::skips::SKIP_OFFSETS);
    }
}

#[apply(simulated)]
async fn the_doctor_names_a_memory_topic_whose_majority_has_lost_power() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let topic = NewTopic::new(TOPIC).partitions(1).config("durability", "memory");
    client.create_topic(topic).await.unwrap();
    for (node, is_named) in [(1, false), (2, true)] {
        cluster.node(node).cut_power();
        cluster.node(node).restart().await;
        tokio::time::sleep(std::time::Duration::from_secs(15)).await;
        let found = client.call(quipu::proto::v1::FindProblemsRequest::default()).await.unwrap();
        assert_eq!(format!("{found:?}").contains("lost its last records"), is_named, "{found:?}");
    }
}

#[apply(simulated)]
async fn a_rebalance_waits_for_a_node_that_is_about_to_answer() {
    use std::time::Duration;

    let mut cluster = Cluster::start(3).await;
    let client = cluster.node(1).client();
    cluster.node(3).suspend();
    tokio::time::sleep(Duration::from_secs(20)).await;
    let mut start = quipu::proto::v1::RebalanceRequest::default();
    start.set_action(quipu::proto::v1::RebalanceAction::Start);
    let refused = client.call(start).await.unwrap_err();
    assert!(refused.to_string().contains("node 3 does not answer"), "{refused}");
    let resume = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.node(3).resume();
    };
    tokio::join!(client.call(start), resume).0.unwrap();
}
