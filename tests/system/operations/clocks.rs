//! A real process with a wrong wall clock, and the commands that report it.

use quipu_testing::preload::Control;
use quipu_testing::{Cluster, Load, Node, temp_dir, wait_for};

const NODES: u64 = 3;
const WRONG: u64 = 2;
const AHEAD_SECONDS: i64 = 60;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_wrong_clock_leads_no_partitions_if_others_can() {
    let dir = temp_dir();
    let clock = Control::new(&dir.path().join("clock")).unwrap();
    let attach = |node: &mut Node| {
        if node.id == WRONG {
            clock.attach(node);
        }
    };
    let mut cluster = Cluster::start_with(NODES, attach).await;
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

    clock.set_clock_offset(AHEAD_SECONDS * 1_000);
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
    clock.set_clock_offset(0);
    wait_for("the node with the corrected clock to lead partitions", async || {
        (leaders_and_offset(&cluster).await?.0 > 0).then_some(())
    })
    .await;
    load.stop().await.expect_all(&client).await;
}
