//! Disks that do not answer, and systems that start no more threads.

use std::time::Duration;

use futures_util::future::try_join_all;
use quipu::batch::Record;
use quipu::client::{Client, ProducerConfig};
use quipu_testing::load::TOPIC;
use quipu_testing::preload::{Control, Hanging};
use quipu_testing::{Cluster, Load, temp_dir, wait_for};

const NODES: u64 = 3;
const PARTITIONS: u32 = 6;
/// A producer that waited for the former leader would need longer.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(14);

/// A cluster whose system calls can fail.
struct Faulty {
    cluster: Cluster,
    controls: Vec<Control>,
    _dir: tempfile::TempDir,
}

impl Faulty {
    async fn start() -> Self {
        let dir = temp_dir();
        let control = |id: u64| Control::new(&dir.path().join(id.to_string())).unwrap();
        let controls: Vec<_> = (1..=NODES).map(control).collect();
        let cluster = Cluster::start_with(NODES, |node| {
            node.set("--raft-slow-disk-timeout=500ms");
            controls[node.id as usize - 1].attach(node);
        });
        Self { cluster: cluster.await, controls, _dir: dir }
    }

    fn control(&self, node: u64) -> &Control {
        &self.controls[node as usize - 1]
    }

    /// Waits until a node leads at least its share of the partitions.
    async fn wait_for_leaders(&self, node: u64) {
        wait_for("a node with leaderships", async || {
            let seen = self.cluster.seen_by(1).await?;
            let count = seen.nodes.iter().find(|seen| seen.id == node)?.leader_count;
            (count >= PARTITIONS / NODES as u32).then_some(())
        })
        .await;
    }
}

/// Sends a record to each partition.
async fn produce_to_all(client: &Client) {
    let config =
        ProducerConfig { delivery_timeout: DELIVERY_TIMEOUT, ..ProducerConfig::new(TOPIC) };
    let producer = client.producer(config).await.unwrap();
    let record = Record { value: Some(b"x"), ..Record::default() };
    let mut sent = Vec::new();
    for partition in 0..PARTITIONS {
        sent.push(producer.send_to(partition, &record).await.unwrap());
    }
    try_join_all(sent).await.expect("a majority of the disks answers");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_nodes_take_over_from_a_node_whose_disk_hangs() {
    let mut faulty = Faulty::start().await;
    faulty.cluster.create_topic(PARTITIONS, 3).await;
    let client = faulty.cluster.client();
    for (node, calls) in [(2, Hanging::Syncs), (3, Hanging::SyncsAndWrites)] {
        faulty.wait_for_leaders(node).await;
        faulty.control(node).set_hanging(calls);
        produce_to_all(&client).await;
        wait_for("a node without leaderships", async || {
            let topic = client.describe_topic(TOPIC).await.ok()?;
            topic.partitions.iter().all(|partition| partition.leader_id != node).then_some(())
        })
        .await;
        let hanging = faulty.cluster.node(node);
        assert!(hanging.get("/healthz").is_some(), "the node still answers");
        wait_for("a metric that shows the wait", async || {
            let metrics = hanging.get("/metrics")?;
            (!metrics.contains("quipu_storage_disk_wait_seconds 0\n")).then_some(())
        })
        .await;
        faulty.cluster.wait_for_output(&["doctor"], "the disk hangs").await;
        if node == NODES {
            faulty.cluster.node(node).terminate().expect("the node stops without its disk");
        }
        faulty.control(node).set_hanging(Hanging::None);
    }
    faulty.cluster.node(NODES).start();
    faulty.cluster.wait_until_healthy().await;
    produce_to_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_cannot_start_threads_continue() {
    let mut faulty = Faulty::start().await;
    faulty.controls.iter().for_each(|control| control.set_failing_threads(true));
    faulty.cluster.create_topic(PARTITIONS, 3).await;
    let client = faulty.cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(20).await;
    load.stop().await.expect_all(&client).await;
    faulty.cluster.wait_until_healthy().await;

    let node = faulty.cluster.node(1);
    node.terminate().unwrap();
    node.start();
    assert!(!node.wait().unwrap().success());
    assert!(node.log().contains("raise the limit of threads"), "{}", node.log());
}
