//! Data directories that were restored from older copies, and clusters that lost most of their
//! disks.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quipu::client::NewTopic;
use quipu::proto::v1::{InitProducerRequest, RecoverPartitionRequest, ReplicaFilesState};
use quipu::raft::Disk;
use quipu::storage::fs::os::OsFs;
use quipu::storage::{self, DataDir};
use quipu::types::LogId;
use quipu_testing::load::{self, Load, Sent, TOPIC};
use quipu_testing::{Cluster, Node, copy_directory, wait_for};
use serde_json::Value;

const RESTORED: u64 = 3;

/// Copies the directory of a running node at one moment.
fn back_up(cluster: &mut Cluster, id: u64) {
    let node = cluster.node(id);
    let backup = node.data_dir.with_extension("backup");
    node.suspend();
    copy_directory(&node.data_dir, &backup);
    node.resume();
}

/// Replaces the directory of a stopped node by its backup.
fn restore(cluster: &mut Cluster, id: u64) {
    let data_dir = &cluster.node(id).data_dir;
    fs::remove_dir_all(data_dir).unwrap();
    fs::rename(data_dir.with_extension("backup"), data_dir).unwrap();
}

/// Repeats a command until it succeeds, and returns its output.
async fn run_until_done(cluster: &Cluster, args: &[&str]) -> Value {
    wait_for("a successful command", async || {
        let output = cluster.try_run(&[&["-o", "json", "--timeout", "10s"], args].concat());
        println!("quipu {args:?}: {output:?}");
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
    })
    .await
}

/// Stores records of which node `id` has all.
async fn fill(cluster: &Cluster, partitions: u32, id: u64) -> Sent {
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(100).await;
    let sent = load.stop().await;
    for partition in 0..partitions {
        client.transfer_leadership(TOPIC, partition, id).await.unwrap();
    }
    sent
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_restored_from_an_older_copy_does_not_vote() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(1, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(100).await;
    back_up(&mut cluster, RESTORED);
    cluster.node(RESTORED).terminate().unwrap();
    cluster.node(RESTORED).start();
    cluster.wait_until_healthy().await;
    let incarnation = cluster.wait_until_seen_by(2).await.nodes[2].incarnation;

    cluster.node(1).terminate().unwrap();
    load.progress(100).await;
    let sent = load.stop().await;
    // Only node 2 has the last records now.
    cluster.node(RESTORED).kill();
    restore(&mut cluster, RESTORED);
    cluster.node(2).kill();
    cluster.node(RESTORED).start();
    cluster.node(1).start();
    wait_for("the older copy to be recognized", async || {
        cluster.iter().nth(2)?.log().contains("the data directory is older").then_some(())
    })
    .await;
    cluster.node(2).start();
    wait_for("a new incarnation", async || {
        (cluster.seen_by(2).await?.nodes[2].incarnation > incarnation).then_some(())
    })
    .await;
    cluster.wait_until_healthy().await;
    sent.expect_all(&client).await;
    let quarantine = cluster.node(RESTORED).data_dir.join("quarantine");
    assert!(fs::read_dir(quarantine).unwrap().count() > 0, "the old logs are kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_continues_from_one_of_three_disks() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(2, 3).await;
    let sent = fill(&cluster, 2, 1).await;
    let refused = cluster.try_run(&["recover", "--metadata", "--node", "1", "--yes"]);
    assert_eq!(refused.status.code(), Some(5), "{refused:?}");
    for id in [2, 3] {
        cluster.node(id).kill();
        fs::remove_dir_all(&cluster.node(id).data_dir).unwrap();
        cluster.node(id).start();
    }
    run_until_done(&cluster, &["recover", "--metadata", "--node", "1", "--yes"]).await;
    let recovered = run_until_done(&cluster, &["recover", "--all", "--yes"]).await;
    println!("{recovered:#}");
    cluster.wait_until_healthy().await;
    sent.expect_all(&cluster.client()).await;
    let topic = cluster.client().describe_topic(TOPIC).await.unwrap();
    assert!(topic.partitions.iter().all(|partition| partition.replicas.len() == 3), "{topic:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_of_different_times_continue_as_one_history() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(1, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    for id in cluster.ids() {
        load.progress(50).await;
        back_up(&mut cluster, id);
        cluster.node(id).terminate().unwrap();
        cluster.node(id).start();
        cluster.wait_until_healthy().await;
    }
    let sent = load.stop().await;
    cluster.iter_mut().for_each(Node::kill);
    let stops = |node: &Node| node.log().matches("stopped in order").count();
    let stops_before: Vec<usize> = cluster.iter().map(stops).collect();
    for id in cluster.ids() {
        restore(&mut cluster, id);
        cluster.node(id).start();
    }
    run_until_done(&cluster, &["recover", "--metadata", "--node", "3", "--yes"]).await;
    // The other nodes restart themselves. A node is left out while its port is closed.
    for (node, before) in cluster.iter().zip(stops_before).take(2) {
        wait_for("a node that starts again", async || {
            (stops(node) > before && TcpStream::connect(node.addresses.peers).is_ok()).then_some(())
        })
        .await;
    }
    run_until_done(&cluster, &["recover", "--all", "--yes"]).await;
    cluster.wait_until_healthy().await;
    let found = load::read_all(&client).await.remove(&0).unwrap();
    assert!((100..=sent.0[0].len()).contains(&found.len()), "{} records", found.len());
    // Nodes that had just started are not left out.
    let topic = client.describe_topic(TOPIC).await.unwrap();
    assert_eq!(topic.partitions[0].replicas.len(), 3, "{topic:?}");
    fill(&cluster, 1, 2).await;
}

/// A node stores the commit index of the metadata once a second, so its backup can lack the newest
/// changes.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_again_although_its_backup_lacks_the_other_nodes() {
    let mut cluster = Cluster::start(3).await;
    back_up(&mut cluster, RESTORED);
    cluster.node(RESTORED).terminate().unwrap();
    cluster.node(RESTORED).start();
    cluster.wait_until_healthy().await;
    let incarnation = cluster.wait_until_seen_by(2).await.nodes[2].incarnation;
    cluster.node(RESTORED).kill();
    restore(&mut cluster, RESTORED);
    cluster.node(RESTORED).start();
    wait_for("a new incarnation", async || {
        cluster.seen_by(2).await.is_some_and(|seen| seen.nodes[2].incarnation > incarnation)
    })
    .await;
    cluster.wait_until_healthy().await;
}

/// A partition from a later backup can have batches with the id.
#[tokio::test(flavor = "multi_thread")]
async fn restored_metadata_issues_no_producer_id_again() {
    let mut cluster = Cluster::start(1).await;
    cluster.create_topic(1, 1).await;
    let client = cluster.client();
    let new_id = async || {
        let request = InitProducerRequest { topic: TOPIC.to_owned(), ..Default::default() };
        client.call(request).await.ok().map(|response| response.producer_id)
    };
    back_up(&mut cluster, 1);
    let lost = wait_for("a producer id", &new_id).await;
    cluster.node(1).kill();
    restore(&mut cluster, 1);
    cluster.node(1).start();
    let next = wait_for("another producer id", &new_id).await;
    assert!(next > lost, "{next} after {lost}");
}

/// The commands are those of the manual.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_continues_from_the_snapshot_of_one_running_node() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(4, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(500).await;
    let stored = load::read_all(&client).await;
    load.progress(500).await;
    cluster.wait_until_healthy().await;
    back_up(&mut cluster, 1);
    load.stop().await;
    cluster.iter_mut().for_each(Node::kill);
    restore(&mut cluster, 1);
    for id in [2, 3] {
        std::fs::remove_dir_all(&cluster.node(id).data_dir).unwrap();
    }
    cluster.iter_mut().for_each(Node::start);
    run_until_done(&cluster, &["recover", "--metadata", "--node", "1", "--yes"]).await;
    wait_for("a healthy cluster after the recovery", async || {
        run_until_done(&cluster, &["recover", "--all", "--yes"]).await;
        let ids: Vec<u64> = cluster.ids().collect();
        for node in cluster.iter() {
            node.check_health(&ids).await.map_err(|error| error.to_string())?;
        }
        Ok::<_, String>(())
    })
    .await;
    cluster.wait_until_healthy().await;
    let found = load::read_all(&client).await;
    for (partition, stored) in stored {
        let found = &found[&partition];
        assert!(found.len() >= stored.len(), "partition {partition}: {} records", found.len());
        let is_same = stored.iter().zip(found).all(|(stored, found)| stored.value == found.value);
        assert!(is_same, "partition {partition} has other records");
    }
    fill(&cluster, 1, 2).await;
}

/// Lets the replica of partition 0 in `log` follow the load for more than a second. It records its
/// commit index once a second. Only records below this index can diverge: a new leader overwrites
/// the others.
async fn wait_for_recorded_commit(cluster: &Cluster, log: &Path, load: &mut Load) {
    for _ in 0..5 {
        cluster.wait_for_records(log, load.acknowledged(0)).await;
        load.progress(25).await;
    }
}

/// No node recognizes the older backups, because they are too close together. Two nodes continue
/// without the records that only the last backup has.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_diverged_after_a_restore_are_replaced() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(4, 3).await;
    let log = cluster.node(RESTORED).data_dir.join("logs").join(&topic.partitions[0].log_id);
    let mut load = Load::start(&cluster.client()).await;
    for id in cluster.ids() {
        load.progress(50).await;
        if id == RESTORED {
            wait_for_recorded_commit(&cluster, &log, &mut load).await;
        }
        back_up(&mut cluster, id);
    }
    load.stop().await;
    cluster.iter_mut().for_each(Node::kill);
    for id in cluster.ids() {
        restore(&mut cluster, id);
    }
    cluster.node(1).start();
    cluster.node(2).start();
    cluster.wait_until_healthy().await;
    let client = cluster.client();
    let before = load::read_all(&client).await;
    let mut load = Load::start(&client).await;
    load.progress(20).await;

    cluster.node(RESTORED).start();
    wait_for("the new replicas", async || {
        // The node needs a moment to find out that its records differ.
        run_until_done(&cluster, &["recover", "--all", "--yes"]).await;
        let report = cluster.try_run(&["-o", "json", "doctor"]).stdout;
        String::from_utf8_lossy(&report).contains("has its former records").then_some(())
    })
    .await;
    wait_for("all replicas", async || {
        let seen = cluster.seen_by(RESTORED).await?;
        let is_healthy = seen.metadata_leader_id != 0 && seen.under_replicated_partitions == 0;
        (is_healthy && seen.reassigning_partitions == 0).then_some(())
    })
    .await;
    for id in cluster.ids() {
        cluster.node(id).kill();
        load.progress(20).await;
        cluster.node(id).start();
        cluster.wait_until_healthy().await;
    }
    let sent = load.stop().await;
    let after = load::read_all(&client).await;
    for (partition, records) in &after {
        let offsets: Vec<u64> = records.iter().map(|record| record.offset).collect();
        let kept = before[partition].iter().map(|record| record.offset);
        let sent = sent.0[*partition as usize].iter().copied();
        assert_eq!(offsets, kept.chain(sent).collect::<Vec<_>>(), "partition {partition}");
    }
}

/// The leader has failed before the diverged replica was replaced.
#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_tells_a_diverged_copy_from_a_damaged_one() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 3).await;
    let (leader, log) = (topic.partitions[0].replicas[0], &topic.partitions[0].log_id);
    let diverged = leader % 3 + 1;
    let sent = fill(&cluster, 1, leader).await;
    let root = cluster.node(diverged).data_dir.clone();
    cluster.wait_for_records(&root.join("logs").join(log), sent.0[0].len() as u64).await;
    cluster.iter_mut().for_each(Node::kill);
    let dir = DataDir::open(Arc::new(OsFs::new()), &root, storage::Config::default()).unwrap();
    Disk::new(Arc::new(dir)).note_diverged(LogId(log.parse().unwrap()), 0).unwrap();
    cluster.node(leader).start();
    cluster.node(diverged).start();

    let client = cluster.client();
    let topic = TOPIC.to_owned();
    let plan = RecoverPartitionRequest {
        topic,
        partition: 0,
        node_id: leader,
        validate_only: true,
        allow_empty: false,
    };
    let copy = wait_for("the copy", async || {
        client
            .call(plan.clone())
            .await
            .ok()?
            .candidates
            .into_iter()
            .find(|files| files.node_id == diverged)
    })
    .await;
    assert_eq!((copy.state(), copy.lost_entries), (ReplicaFilesState::Diverged, 0));
    run_until_done(&cluster, &["recover", "--all", "--yes"]).await;
    cluster.node(diverged % 3 + 1).start();
    cluster.wait_until_healthy().await;
    sent.expect_all(&client).await;
}

/// Node 1 follows the outdated node, because only node 2 knows that it is outdated.
#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_node_gives_up_the_leadership_of_the_metadata() {
    let mut cluster = Cluster::start(3).await;
    back_up(&mut cluster, 1);
    // The longer log wins the election.
    cluster.create_topic(1, 3).await;
    fill(&cluster, 1, RESTORED).await;
    back_up(&mut cluster, RESTORED);
    cluster.node(RESTORED).kill();
    cluster.node(RESTORED).start();
    cluster.wait_until_healthy().await;
    for leader in [RESTORED, 2] {
        fill(&cluster, 1, leader).await;
    }
    cluster.iter_mut().for_each(Node::kill);
    for id in [1, RESTORED] {
        restore(&mut cluster, id);
        cluster.node(id).start();
    }
    cluster.wait_until_seen_by(1).await;
    cluster.node(2).start();
    wait_for("another leader", async || {
        let leader = cluster.seen_by(1).await?.metadata_leader_id;
        (![0, RESTORED].contains(&leader)).then_some(())
    })
    .await;
}

/// The node with the diverged metadata runs, but cannot give node 1 a majority.
#[tokio::test(flavor = "multi_thread")]
async fn diverged_metadata_does_not_prevent_a_recovery() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let create = async |name: &str| {
        client.create_topic(NewTopic::new(name).partitions(1).replicas(1)).await.unwrap();
    };
    back_up(&mut cluster, 1);
    back_up(&mut cluster, 2);
    // The node records its commit index once a second. Without a restart, it does not learn that
    // the backups are older.
    let third = cluster.node(RESTORED).client();
    for n in 0..10 {
        let name = format!("lost-{n}");
        create(&name).await;
        wait_for("the topic", async || third.describe_topic(&name).await.ok()).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    cluster.iter_mut().for_each(Node::kill);
    for id in [1, 2] {
        restore(&mut cluster, id);
        cluster.node(id).start();
    }
    // The later term of these two wins against the longer log, also if the lost history had
    // elections.
    for _ in 0..3 {
        let leader = cluster.wait_until_seen_by(1).await.metadata_leader_id;
        cluster.node(leader).kill();
        cluster.node(leader).start();
    }
    cluster.wait_until_seen_by(1).await;
    create("kept").await;
    cluster.node(2).kill();
    cluster.node(RESTORED).start();
    wait_for("the contradiction", async || {
        cluster.iter().nth(2)?.log().contains("contradicts that of the others").then_some(())
    })
    .await;
    wait_for("the advice to use node 1", async || {
        let refused = cluster.try_run(&["recover", "--metadata", "--node", "3"]);
        String::from_utf8_lossy(&refused.stderr).contains("node 1 has newer metadata").then_some(())
    })
    .await;
    run_until_done(&cluster, &["recover", "--metadata", "--node", "1", "--yes"]).await;
    wait_for("the topic on the other node", async || third.describe_topic("kept").await.ok()).await;
    // Nodes that start themselves again have closed their former streams.
    assert!(cluster.iter().all(|node| !node.log().contains("runs twice")));
}

/// An operator has taken the isolated node for the last one.
#[tokio::test(flavor = "multi_thread")]
async fn a_majority_continues_although_the_metadata_was_recovered_on_another_node() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(1, 3).await;
    for id in [2, 3] {
        cluster.node(id).suspend();
    }
    run_until_done(&cluster, &["recover", "--metadata", "--node", "1", "--yes"]).await;
    for id in [2, 3] {
        cluster.node(id).resume();
    }
    wait_for("the notice of the recovery", async || {
        cluster.iter().skip(1).all(|node| node.log().contains("keeping it"))
    })
    .await;
    let later = NewTopic::new("later").partitions(1).replicas(2);
    cluster.node(2).client().create_topic(later).await.unwrap();
    wait_for("a ready node", async || cluster.node(2).is_ready().then_some(())).await;

    // The majority is lost while one of its machines starts again. That must be the leader: a
    // leader stays in office while it gets the heartbeats of node 1.
    let leader = wait_for("the metadata leader", async || {
        Some(cluster.seen_by(2).await?.metadata_leader_id).filter(|id| *id > 1)
    })
    .await;
    let follower = if leader == 2 { 3 } else { 2 };
    cluster.node(leader).kill();
    wait_for("the loss of the metadata leader", async || {
        cluster.seen_by(follower).await.is_none_or(|seen| seen.metadata_leader_id == 0)
    })
    .await;
    // The warning comes at the moment when a node without an earlier leader would give its metadata
    // up.
    wait_for("the warning", async || {
        cluster.node(follower).log().contains("unless the missing nodes return")
    })
    .await;
    cluster.node(leader).start();
    let client = cluster.node(follower).client();
    wait_for("the topic", async || client.describe_topic("later").await.ok()).await;
    let quarantine = cluster.node(follower).data_dir.join("quarantine");
    assert_eq!(fs::read_dir(quarantine).unwrap().count(), 0);
    client.create_topic(NewTopic::new("last").partitions(1).replicas(2)).await.unwrap();
}
