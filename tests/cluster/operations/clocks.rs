//! Nodes with wrong wall clocks.

use std::time::{Duration, SystemTime};

use quipu::client::{Client, OffsetSpec};
use quipu::proto::v1::CreateTopicRequest;
use quipu_testing::load::TOPIC;
use quipu_testing::preload::Control;
use quipu_testing::{Cluster, Load, leader, temp_dir, wait_for};
use tokio::time::sleep;

use crate::retention::wait_for_retention;

const NODES: u64 = 3;
const WRONG: u64 = 2;
const AHEAD_SECONDS: i64 = 60;
const DAY_SECONDS: i64 = 24 * 60 * 60;

/// The wall clocks of the nodes.
struct Clocks {
    controls: Vec<Control>,
    _dir: tempfile::TempDir,
}

impl Clocks {
    fn new() -> Self {
        let dir = temp_dir();
        let control = |id: u64| Control::new(&dir.path().join(id.to_string())).unwrap();
        let controls = (1..=NODES).map(control).collect();
        Self { controls, _dir: dir }
    }

    async fn start_cluster(&self) -> Cluster {
        self.start_nodes(NODES).await
    }

    async fn start_nodes(&self, count: u64) -> Cluster {
        Cluster::start_with(count, |node| self.controls[node.id as usize - 1].attach(node)).await
    }

    /// Sets the difference between a node's clock and the real time.
    fn set(&self, node: u64, seconds: i64) {
        self.controls[node as usize - 1].set_clock_offset(seconds * 1_000);
    }

    /// Restarts nodes with other clocks.
    async fn restart(&self, cluster: &mut Cluster, ids: &[u64], seconds: i64) {
        for id in ids {
            cluster.node(*id).terminate().unwrap();
            self.set(*id, seconds);
        }
        ids.iter().for_each(|id| cluster.node(*id).start());
        cluster.wait_until_healthy().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_wrong_clock_leads_no_partitions_if_others_can() {
    let clocks = Clocks::new();
    let mut cluster = clocks.start_cluster().await;
    cluster.create_topic(6, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    let leaders_and_offset = async |cluster: &Cluster| {
        let seen = cluster.seen_by(1).await?;
        let node = seen.nodes.into_iter().find(|node| node.id == WRONG)?;
        Some((node.leader_count, node.clock_ahead_ms))
    };
    wait_for("a balanced cluster", async || {
        (leaders_and_offset(&cluster).await? == (2, 0)).then_some(())
    })
    .await;

    clocks.set(WRONG, AHEAD_SECONDS);
    wait_for("the node with the wrong clock to lead no partitions", async || {
        let (leaders, ahead_ms) = leaders_and_offset(&cluster).await?;
        (leaders == 0 && ahead_ms > 50_000).then_some(())
    })
    .await;
    for (args, text) in [
        (&["cluster", "status"][..], "clock of node 2 is off by +"),
        (&["doctor"], "ahead of the other nodes"),
    ] {
        let output = cluster.try_run(args);
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains(text), "{stdout}");
    }
    load.progress(50).await;

    // Without node 1, no majority can tell which clock is wrong.
    cluster.node(1).kill();
    load.progress(50).await;
    cluster.node(1).start();
    clocks.set(WRONG, 0);
    wait_for("the node with the corrected clock to lead partitions", async || {
        (leaders_and_offset(&cluster).await?.0 > 0).then_some(())
    })
    .await;
    load.stop().await.expect_all(&client).await;
}

async fn create_topic_with_weekly_retention(client: &Client, replicas: u32) {
    let request = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: replicas,
        config: [("retention_ms".to_owned(), "7days".to_owned())].into(),
        ..CreateTopicRequest::default()
    };
    client.create_topic(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_a_month_ahead_deletes_no_records() {
    let clocks = Clocks::new();
    let mut cluster = clocks.start_cluster().await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 3).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    clocks.restart(&mut cluster, &[2], 30 * DAY_SECONDS).await;
    // The node may reject leadership. If it becomes leader, it must not delete records.
    let _ = client.transfer_leadership(TOPIC, 0, 2).await;
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}

/// The leader writes the time of the other nodes. Its own would make all records old when the other clocks are wrong, too.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_clock_is_late_makes_no_records_old() {
    let clocks = Clocks::new();
    let mut cluster = clocks.start_cluster().await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 3).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    clocks.restart(&mut cluster, &[WRONG], -300 * DAY_SECONDS).await;
    wait_for("the node with the wrong clock to lead", async || {
        let _ = client.transfer_leadership(TOPIC, 0, WRONG).await;
        (client.describe_topic(TOPIC).await.ok()?.partitions[0].leader_id == WRONG).then_some(())
    })
    .await;
    load.progress(50).await;
    clocks.restart(&mut cluster, &[1, 2, 3], -100 * DAY_SECONDS).await;
    load.progress(50).await;
    let sent = load.stop().await;
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}

/// Nothing but the clock itself tells that the clock of a single node is wrong.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_that_starts_with_a_wrong_clock_deletes_no_records() {
    let clocks = Clocks::new();
    let mut cluster = clocks.start_nodes(1).await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 1).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    clocks.restart(&mut cluster, &[1], 400 * DAY_SECONDS).await;
    wait_for("the jump of the clock in the metadata", async || {
        (cluster.seen_by(1).await?.retention_delay_ms > 0).then_some(())
    })
    .await;
    let output = cluster.try_run(&["doctor"]);
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("longer than configured"),
        "{output:?}"
    );
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_with_impossibly_old_times_do_not_expire_at_once() {
    let clocks = Clocks::new();
    let mut cluster = clocks.start_cluster().await;
    let all = [1, 2, 3];
    clocks.restart(&mut cluster, &all, -50 * 365 * DAY_SECONDS).await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 3).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    clocks.restart(&mut cluster, &all, 0).await;
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_from_the_future_do_not_change_the_times_of_later_records() {
    let clocks = Clocks::new();
    let mut cluster = clocks.start_cluster().await;
    cluster.create_topic(1, 3).await;
    let all = [1, 2, 3];
    clocks.restart(&mut cluster, &all, 400 * DAY_SECONDS).await;
    let client = cluster.client();
    produce(&client).await;
    clocks.restart(&mut cluster, &all, 0).await;
    let corrected = produce(&client).await;
    sleep(Duration::from_millis(2)).await;
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let now_ms = since_1970.as_millis() as i64;
    let end = produce(&client).await;
    let found = client.list_offsets(TOPIC, vec![0], OffsetSpec::TimeMs(now_ms)).await.unwrap();
    assert!(found[0].offset == corrected && end > corrected, "{found:?}");
}

/// Produces records and returns the log end offset.
async fn produce(client: &Client) -> u64 {
    let mut load = Load::start(client).await;
    load.progress(1).await;
    load.stop().await;
    client.list_offsets(TOPIC, vec![0], OffsetSpec::Latest).await.unwrap()[0].offset
}
