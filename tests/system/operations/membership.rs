//! Nodes that join, leave and drain, and partitions that move between nodes.

use std::fs;

use quipu::client::Client;
use quipu::proto::v1::{Node, Partition};
use quipu_testing::load::TOPIC;
use quipu_testing::{Cluster, Load, wait_for};

/// Returns a node as the first node sees it.
async fn described(cluster: &Cluster, id: u64) -> Option<Node> {
    cluster.seen_by(1).await?.nodes.into_iter().find(|node| node.id == id)
}

/// Starts three nodes and a load on their topic, and adds a fourth node.
async fn start_with_fourth_node() -> (Cluster, Client, Load) {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(4, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    assert_eq!(cluster.join().await, 4);
    (cluster, client, load)
}

/// Waits until the fourth node has replaced the third one.
async fn wait_for_replacement(cluster: &Cluster) {
    wait_for("the removal of node 3", async || {
        let is_there = described(cluster, 3).await.is_some();
        (!is_there && described(cluster, 4).await.is_some()).then_some(())
    })
    .await;
    for partition in partitions(cluster).await {
        let mut replicas = partition.replicas.clone();
        replicas.sort_unstable();
        assert_eq!(replicas, [1, 2, 4], "{partition:?}");
    }
}

async fn partitions(cluster: &Cluster) -> Vec<Partition> {
    cluster.client().describe_topic(TOPIC).await.unwrap().partitions
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_leads_no_partitions() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(6, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    cluster.run(&["node", "drain", "2"]);
    wait_for("the drained node to lead no partitions", async || {
        let led = partitions(&cluster).await.iter().filter(|p| p.leader_id == 2).count();
        let seen = cluster.seen_by(1).await?;
        (led == 0 && ![0, 2].contains(&seen.metadata_leader_id)).then_some(())
    })
    .await;
    load.progress(50).await;
    cluster.run(&["node", "resume", "2"]);
    wait_for("the node to lead partitions again", async || {
        let led = partitions(&cluster).await.iter().filter(|p| p.leader_id == 2).count();
        (led == 2).then_some(())
    })
    .await;
    load.progress(50).await;
    cluster.wait_until_healthy().await;
    load.stop().await.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_moves_under_load() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 2).await;
    let from = topic.partitions[0].replicas.clone();
    let new = cluster.ids().find(|id| !from.contains(id)).unwrap();
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(200).await;
    let target = [new, from[1]];
    let replicas = format!("{},{}", target[0], target[1]);
    cluster.run(&["cluster", "move", TOPIC, "0", "--replicas", &replicas]);
    wait_for("the replicas on their target nodes", async || {
        let partition = &partitions(&cluster).await[0];
        (partition.replicas == target && partition.target_replicas.is_empty()).then_some(())
    })
    .await;
    wait_for("the preferred leader", async || {
        (partitions(&cluster).await[0].leader_id == new).then_some(())
    })
    .await;
    load.progress(50).await;
    let log = cluster.node(from[0]).data_dir.join("logs").join(&topic.partitions[0].log_id);
    wait_for("the deletion of the old replica", async || (!log.exists()).then_some(())).await;
    cluster.node(from[0]).kill();
    load.stop().await.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_replaces_a_removed_one() {
    let (mut cluster, client, mut load) = start_with_fourth_node().await;
    cluster.run(&["node", "remove", "3", "--yes"]);
    wait_for_replacement(&cluster).await;
    load.progress(50).await;
    cluster.node(3).kill();
    load.progress(50).await;
    // The remaining majority includes the new node.
    cluster.node(1).kill();
    load.progress(50).await;
    load.stop().await.expect_all(&client).await;
}

/// The metadata leader must be able to reach the new node, although it is not a seed.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_join_if_the_metadata_leader_is_not_a_seed() {
    let mut cluster = Cluster::start(3).await;
    assert_eq!(cluster.join().await, 4);
    cluster.run(&["node", "remove", "3", "--yes"]);
    wait_for("the removal of node 3", async || {
        described(&cluster, 3).await.is_none().then_some(())
    })
    .await;
    cluster.node(3).kill();
    // The only node that is not drained becomes the leader.
    for node in ["1", "2"] {
        cluster.run(&["node", "drain", node]);
    }
    wait_for("node 4 to lead the metadata", async || {
        (cluster.seen_by(4).await?.metadata_leader_id == 4).then_some(())
    })
    .await;
    assert_eq!(cluster.join().await, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_is_replaced_and_a_live_node_is_not_declared_dead() {
    let (mut cluster, client, mut load) = start_with_fourth_node().await;
    let remove = ["node", "remove", "3", "--dead", "--yes"];
    let output = cluster.try_run(&remove);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{output:?}");
    assert!(error.contains("stop the node first, because node 3 answers node"), "{error}");
    cluster.node(3).kill();
    wait_for("node 3 to be reported as dead", async || {
        (!described(&cluster, 3).await?.alive).then_some(())
    })
    .await;
    cluster.run(&remove);
    wait_for_replacement(&cluster).await;
    load.progress(50).await;
    load.stop().await.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_gets_its_share_of_the_partitions() {
    let (mut cluster, client, mut load) = start_with_fourth_node().await;
    let replicas = async |cluster: &Cluster| {
        let seen = cluster.seen_by(1).await?;
        Some(seen.nodes.iter().map(|node| node.replica_count).collect::<Vec<_>>())
    };
    let output = cluster.try_run(&["doctor"]);
    let found = String::from_utf8_lossy(&output.stdout);
    assert!(found.contains("quipu cluster rebalance"), "{found}");
    let output = cluster.try_run(&["cluster", "rebalance", "--dry-run", "-o", "json"]);
    let plan: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((plan["moves"].as_array().unwrap().len(), &plan["running"]), (3, &false.into()));
    assert_eq!(replicas(&cluster).await.unwrap(), [4, 4, 4, 0]);

    // The cluster continues if the command is interrupted, and waits for a node that is down.
    let (command, _) = cluster.start_command(&["cluster", "rebalance"], "rebalance");
    wait_for("the first move", async || (replicas(&cluster).await?[3] > 0).then_some(())).await;
    drop(command);
    cluster.node(2).kill();
    wait_for("node 2 to be reported as dead", async || {
        (!described(&cluster, 2).await?.alive).then_some(())
    })
    .await;
    let output = cluster.try_run(&["cluster", "rebalance"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("node 2 does not answer"),
        "{output:?}"
    );
    cluster.node(2).start();
    cluster.wait_until_healthy().await;
    cluster.run(&["cluster", "rebalance"]);
    assert_eq!(replicas(&cluster).await.unwrap(), [3, 3, 3, 3]);
    load.progress(50).await;
    load.stop().await.expect_all(&client).await;
}

/// The move would never end, and the dead node would stay in the cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_move_to_a_dead_node_is_replaced() {
    let (mut cluster, client, mut load) = start_with_fourth_node().await;
    kill(&mut cluster, 4).await;
    let before = partitions(&cluster).await[0].replicas.clone();
    cluster.run(&["cluster", "move", TOPIC, "0", "--replicas", "1,2,4"]);
    cluster.run(&["node", "remove", "4", "--dead", "--yes"]);
    wait_for("the removal of node 4", async || {
        described(&cluster, 4).await.is_none().then_some(())
    })
    .await;
    let mut after = partitions(&cluster).await[0].replicas.clone();
    after.sort_unstable();
    assert_eq!(after, [1, 2, 3], "before: {before:?}");
    load.progress(50).await;
    load.stop().await.expect_all(&client).await;
}

/// It has voted and acknowledged records, and has forgotten both.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_replica_is_not_created_again_while_it_moves_to_another_node() {
    let (mut cluster, client, mut load) = start_with_fourth_node().await;
    kill(&mut cluster, 4).await;
    cluster.run(&["cluster", "move", TOPIC, "0", "--replicas", "1,2,4"]);
    let logs: Vec<_> = partitions(&cluster).await.into_iter().map(|found| found.log_id).collect();
    cluster.node(3).kill();
    fs::remove_dir_all(&cluster.node(3).data_dir).unwrap();
    cluster.node(3).start();
    let on_node_3 = cluster.node(3).data_dir.join("logs");
    wait_for("the replicas of the other partitions", async || {
        logs[1..].iter().all(|log| on_node_3.join(log).exists()).then_some(())
    })
    .await;
    load.progress(50).await;
    assert!(!on_node_3.join(&logs[0]).exists());
    cluster.node(4).start();
    cluster.wait_until_healthy().await;
    load.stop().await.expect_all(&client).await;
}

/// Kills a node, and waits until the first one knows.
async fn kill(cluster: &mut Cluster, id: u64) {
    cluster.node(id).kill();
    wait_for("a dead node", async || (!described(cluster, id).await?.alive).then_some(())).await;
}

/// It would create a second cluster. Clients would write to both.
#[tokio::test(flavor = "multi_thread")]
async fn the_only_seed_returns_to_its_cluster_after_the_loss_of_its_disk() {
    let mut cluster = Cluster::start(1).await;
    for id in [2, 3] {
        assert_eq!(cluster.join().await, id);
    }
    cluster.create_topic(1, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    // With two voters, neither of them could elect a leader alone.
    wait_for("three voters", async || {
        (cluster.seen_by(2).await?.metadata_voter_ids == [1, 2, 3]).then_some(())
    })
    .await;
    cluster.node(1).kill();
    fs::remove_dir_all(&cluster.node(1).data_dir).unwrap();
    cluster.node(1).start();
    cluster.wait_until_healthy().await;
    load.progress(50).await;
    load.stop().await.expect_all(&client).await;
}

/// The fourth node does not vote on the metadata, so it starts no election.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_does_not_vote_notices_that_the_leader_is_silent() {
    let mut cluster = Cluster::start(3).await;
    assert_eq!(cluster.join().await, 4);
    for id in 1..=3 {
        cluster.node(id).suspend();
    }
    wait_for("no leader", async || {
        (cluster.seen_by(4).await?.metadata_leader_id == 0).then_some(())
    })
    .await;
    for id in 1..=3 {
        cluster.node(id).resume();
    }
    cluster.wait_until_healthy().await;
}
