//! The deletion of segments by retention.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quipu::batch;
use quipu::client::{Client, NewTopic, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{CreateGroupRequest, CreateTopicRequest};
use quipu::server::Server;
use quipu_testing::servers::settings;
use quipu_testing::tls::client_config;
use quipu_testing::{free_address, leader, temp_dir, wait_for};

use crate::link_progress::{commit, create_group, log_start};
use crate::links::produce;

/// Long enough to distinguish two rounds of retention.
const INTERVAL: Duration = Duration::from_secs(6);
const TOPIC: &str = "t";
const RETENTION_BYTES: u64 = 2 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn files_are_deleted_in_the_round_that_expires_them() {
    let root = temp_dir();
    let (server, client, log) = start(root.path(), INTERVAL).await;
    // The size is below the limit, so only the age can expire the records.
    send(&client, 5).await;
    let shorter = [("retention_ms".to_owned(), "1ms".to_owned())].into();
    client.alter_topic(TOPIC, shorter, Vec::new()).await.unwrap();
    wait_for("a higher log start offset", async || {
        let starts = client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.ok()?;
        (starts[0].offset > 0).then_some(())
    })
    .await;
    let expired = Instant::now();
    wait_for("the deletion of segments", async || (segments_in(&log).len() == 1).then_some(()))
        .await;
    assert!(expired.elapsed() < INTERVAL * 3 / 4, "it took {:?}", expired.elapsed());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_by_size_applies_between_rounds() {
    let root = temp_dir();
    let (server, client, log) = start(root.path(), Duration::from_secs(3600)).await;
    send(&client, 64).await;
    wait_for("a log near the limit", async || {
        let lengths = segments_in(&log).into_iter().filter_map(|path| path.metadata().ok());
        (lengths.map(|file| file.len()).sum::<u64>() <= 2 * RETENTION_BYTES).then_some(())
    })
    .await;
    // The deletion that the last records cause can follow their acknowledgement.
    let kept = wait_for("the last deletion", async || {
        let starts = client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.unwrap();
        Some(64 - starts[0].offset).filter(|kept| *kept <= 12)
    })
    .await;
    assert!((8..=12).contains(&kept), "{kept} of 64 records remain");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_size_limit_applies_before_the_next_round() {
    let root = temp_dir();
    let (server, client, log) = start(root.path(), Duration::from_secs(3600)).await;
    send(&client, 7).await;
    let before = segments_in(&log).len();
    let smaller = [("retention_bytes".to_owned(), "1MiB".to_owned())].into();
    client.alter_topic(TOPIC, smaller, Vec::new()).await.unwrap();
    wait_for("the deletion of a segment", async || {
        (segments_in(&log).len() < before).then_some(())
    })
    .await;
    let starts = client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.unwrap();
    assert!((1..=3).contains(&starts[0].offset), "four records are as long as the limit");
    server.stop().await;
}

/// Starts a server, and creates a topic with a size limit. Also returns the directory of its log.
async fn start(root: &Path, interval: Duration) -> (Server, Client, PathBuf) {
    quipu_testing::servers::log();
    let peer = free_address();
    let mut settings = settings(root, 1, peer, &[(1, peer)]);
    settings.retention_interval = interval;
    let server = Server::start(settings).await.unwrap();
    server.wait_until_ready().await;
    let address = server.addresses().clients.to_string();
    let client = Client::new(client_config([address])).unwrap();
    let request = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: 1,
        config: [("retention_bytes".to_owned(), RETENTION_BYTES.to_string())].into(),
        ..CreateTopicRequest::default()
    };
    let topic = client.create_topic(request).await.unwrap();
    (server, client, root.join("1/logs").join(&topic.partitions[0].log_id))
}

/// Produces records of 256 KiB, each in its own batch.
async fn send(client: &Client, count: usize) {
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let value = vec![7; 256 << 10];
    for _ in 0..count {
        let record = batch::Record { value: Some(&value), ..Default::default() };
        producer.send_to(0, &record).await.unwrap().await.unwrap();
    }
}

/// Waits until a node has completed a round of retention that began after this call.
///
/// A test that expects records to stay needs that round to have happened. Each of two topics on the
/// node shows a part of a round: the round deletes the topic's record, which a group has consumed.
pub async fn wait_for_retention(client: &Client, node: u64) {
    for name in ["first-round", "second-round"] {
        let topic = NewTopic::new(name).partitions(1).replicas(1).config("retention", "consumed");
        client.create_topic(topic).await.unwrap();
        client.move_partition(name, 0, vec![node]).await.unwrap();
        wait_for("the move", async || leader(client, name, 0).await == node).await;
        create_group(client, name, &[name]).await;
        produce(client, name, 0..1).await;
        commit(client, name, name, 1).await;
        wait_for("a round of retention", async || log_start(client, name).await == 1).await;
    }
}

pub fn segments_in(log: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(log).unwrap().filter_map(|file| Some(file.ok()?.path()));
    files.filter(|path| path.extension().is_some_and(|end| end == "seg")).collect()
}

/// Otherwise, each new node executes all commands since the cluster exists.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_gets_the_state_instead_of_old_metadata_commands() {
    let root = temp_dir();
    let (server, client, _) = start(root.path(), Duration::from_millis(200)).await;
    let node = server.node().clone();
    let log = root.path().join("1/logs").join(node.metadata_log().to_string());
    let first_segment = segments_in(&log).remove(0);
    let topics: Vec<_> = (100..200).map(|n| n.to_string().repeat(80) + "*").collect();
    let create = CreateGroupRequest {
        topics,
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    for n in 0..800 {
        let name = n.to_string();
        client.create_group(CreateGroupRequest { name, ..create.clone() }).await.unwrap();
        client.delete_group(&n.to_string(), false).await.unwrap();
    }
    wait_for("the deletion of metadata", async || (!first_segment.exists()).then_some(())).await;
    let first = node.peer_address(node.id()).unwrap().parse().unwrap();
    let mut joining = settings(root.path(), 2, free_address(), &[(1, first)]);
    joining.join = true;
    let second = Server::start(joining).await.unwrap();
    second.wait_until_ready().await;
    assert_eq!(second.node().state().topics().len(), 1);
    second.stop().await;
    server.stop().await;
}
