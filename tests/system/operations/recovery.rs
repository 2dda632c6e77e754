//! `quipu recover` for partitions that lost the majority of their replicas.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quipu::partition::TRANSACTIONS_TOPIC;
use quipu::proto::v1::{RecoverPartitionRequest, Topic};
use quipu_testing::load::{Load, Sent, TOPIC};
use quipu_testing::transactions::numbered_write;
use quipu_testing::{Cluster, leader, wait_for};
use serde_json::Value;

use super::directories::damage_last;

/// Runs `quipu recover` for partition 0 with the copy on `node`.
fn recover(cluster: &Cluster, node: u64, more: &[&str]) -> (Option<i32>, Value, String) {
    let node = node.to_string();
    let command = ["-o", "json", "recover", TOPIC, "--partition", "0", "--node", &node];
    let output = cluster.try_run(&[&command, more].concat());
    let result = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    println!("{result:#}\n{errors}");
    (output.status.code(), result, errors)
}

/// Waits until partition 0 has no leader, and recovers it from the copy on `node`.
async fn recover_leaderless(cluster: &Cluster, node: u64) -> Value {
    let plan = wait_for("a partition without a leader", async || {
        let (code, plan, errors) = recover(cluster, node, &[]);
        assert!(code == Some(0) || errors.contains("leader") || errors.contains("answer"));
        (code == Some(0)).then_some((plan, errors))
    });
    let (plan, errors) = plan.await;
    assert!(plan["recovered"] == false && errors.contains("--yes"), "{errors}");
    let (code, done, _) = recover(cluster, node, &["--yes"]);
    assert_eq!((code, &done["recovered"]), (Some(0), &Value::Bool(true)));
    done
}

fn log_on(cluster: &mut Cluster, node: u64, topic: &Topic) -> PathBuf {
    cluster.node(node).data_dir.join("logs").join(&topic.partitions[0].log_id)
}

/// Waits until all replicas of partition 0 have all records.
async fn wait_for_copies(cluster: &mut Cluster, topic: &Topic, sent: &Sent) {
    for node in &topic.partitions[0].replicas {
        let log = log_on(cluster, *node, topic);
        cluster.wait_for_records(&log, sent.0[0].len() as u64).await;
    }
}

/// Produces records and waits until all are acknowledged.
async fn fill(cluster: &Cluster) -> Sent {
    let mut load = Load::start(&cluster.client()).await;
    load.progress(200).await;
    load.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_can_continue_with_one_of_three_replicas() {
    let mut cluster = Cluster::start(5).await;
    cluster.create_topic(1, 3).await;
    let sent = fill(&cluster).await;
    let client = cluster.client();
    let topic = client.describe_topic(TOPIC).await.unwrap();
    let partition = &topic.partitions[0];
    wait_for_copies(&mut cluster, &topic, &sent).await;
    let node = leader(&client, TOPIC, 0).await;
    let (code, _, errors) = recover(&cluster, node, &["--yes"]);
    assert!(code == Some(5) && errors.contains("has a leader"), "{code:?}: {errors}");

    let lost: Vec<u64> = partition.replicas.iter().copied().filter(|id| *id != node).collect();
    for id in &lost {
        cluster.node(*id).kill();
    }
    fs::remove_dir_all(&cluster.node(lost[0]).data_dir).unwrap();
    let other = cluster.ids().find(|id| !partition.replicas.contains(id)).unwrap();
    wait_for("the rejection of a node without a replica", async || {
        let (code, _, errors) = recover(&cluster, other, &["--yes"]);
        (code == Some(5) && errors.contains("has no replica")).then_some(())
    })
    .await;
    let done = recover_leaderless(&cluster, node).await;
    assert_eq!(done["candidates"][0]["log_end_offset"], sent.0[0].len());
    cluster.wait_until_healthy().await;
    sent.expect_all(&client).await;

    let after = client.describe_topic(TOPIC).await.unwrap();
    let replicas = &after.partitions[0].replicas;
    assert!(replicas.len() == 3 && !replicas.iter().any(|id| lost.contains(id)), "{replicas:?}");
    let other = replicas.iter().copied().find(|id| *id != node).unwrap();
    client.transfer_leadership(TOPIC, 0, other).await.unwrap();
    sent.expect_all(&cluster.node(other).client()).await;

    // A lost node returns with its old log, which must be kept.
    let log = log_on(&mut cluster, lost[1], &topic);
    assert!(log.exists());
    cluster.node(lost[1]).start();
    let quarantine = cluster.node(lost[1]).data_dir.join("quarantine");
    let kept = quarantine.join(&partition.log_id);
    wait_for("the log in quarantine", async || (kept.exists() && !log.exists()).then_some(()))
        .await;
    sent.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_replica_that_was_not_selected_is_replaced() {
    let mut cluster = Cluster::start(5).await;
    cluster.create_topic(1, 4).await;
    let sent = fill(&cluster).await;
    let client = cluster.client();
    let topic = client.describe_topic(TOPIC).await.unwrap();
    let partition = &topic.partitions[0];
    wait_for_copies(&mut cluster, &topic, &sent).await;
    let node = leader(&client, TOPIC, 0).await;
    let mut others = partition.replicas.iter().copied().filter(|id| *id != node);
    let excluded = others.next().unwrap();
    let lost: Vec<u64> = others.collect();
    lost.iter().for_each(|id| cluster.node(*id).kill());
    let done = recover_leaderless(&cluster, node).await;
    assert_eq!(done["candidates"].as_array().map(Vec::len), Some(2));
    // Three nodes run. They get their copies at once, and a fourth one when it returns.
    let has_voters = async || cluster.node(node).log().contains("operations=[Voter").then_some(());
    wait_for("further voters", has_voters).await;
    lost.iter().for_each(|id| cluster.node(*id).start());
    cluster.wait_until_healthy().await;
    assert_eq!(client.describe_topic(TOPIC).await.unwrap().partitions[0].replicas.len(), 4);
    sent.expect_all(&client).await;
    client.transfer_leadership(TOPIC, 0, excluded).await.unwrap();
    sent.expect_all(&cluster.node(excluded).client()).await;
    let quarantine = cluster.node(excluded).data_dir.join("quarantine");
    assert!(quarantine.join(&partition.log_id).exists(), "the old log may contain other records");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_replica_can_continue_without_its_lost_records() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 1).await;
    let mut sent = fill(&cluster).await;
    let client = cluster.client();
    let node = topic.partitions[0].replicas[0];
    let log = log_on(&mut cluster, node, &topic);
    // After a crash, the replay of the redo log would repair the damage.
    cluster.node(node).terminate().unwrap();
    let count = sent.0[0].len();
    damage_last(&log, format!("0:{}", count - 1).as_bytes());
    cluster.node(node).start();
    let done = recover_leaderless(&cluster, node).await;
    let copy = &done["candidates"][0];
    let end = copy["log_end_offset"].as_u64().unwrap() as usize;
    assert!(end < count && copy["lost_entries"].as_u64() > Some(0), "{copy} of {count} records");
    cluster.wait_until_healthy().await;
    sent.0[0].truncate(end);
    sent.expect_all(&client).await;
    fill(&cluster).await;
}

/// Produces a record, and waits until a group gets that record.
async fn expect_delivery(cluster: &Cluster, group: &str) {
    let file = cluster.root().join("record.txt");
    fs::write(&file, "after-recovery\n").unwrap();
    cluster.run(&["produce", TOPIC, "--file", file.to_str().unwrap()]);
    cluster.wait_for_output(&["consume", "--group", group, "--until-end"], "after-recovery").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_started_after_lost_records_gets_the_new_records() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 1).await;
    let count = fill(&cluster).await.0[0].len();
    cluster.run(&["group", "create", "late", "--topic", TOPIC, "--from", "latest"]);
    let node = topic.partitions[0].replicas[0];
    let log = log_on(&mut cluster, node, &topic);
    cluster.node(node).terminate().unwrap();
    damage_last(&log, format!("0:{}", count - 1).as_bytes());
    cluster.node(node).start();
    recover_leaderless(&cluster, node).await;
    cluster.wait_until_healthy().await;
    expect_delivery(&cluster, "late").await;
}

/// Lets the partitions without any copy continue, and waits until all partitions have a leader.
async fn recover_empty(cluster: &mut Cluster) {
    cluster.wait_for_output(&["recover", "--all", "--yes"], "--allow-empty").await;
    let command = ["recover", "--all", "--allow-empty", "--yes"];
    cluster.wait_for_output(&command, "all partitions have a leader").await;
    cluster.wait_until_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_without_any_copy_continues_empty_only_with_consent() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 1).await;
    fill(&cluster).await;
    cluster.run(&["group", "create", "late", "--topic", TOPIC, "--from", "latest"]);
    let node = topic.partitions[0].replicas[0];
    // The consent to the first loss does not cover the second loss.
    for _ in 0..2 {
        cluster.node(node).kill();
        fs::remove_dir_all(&cluster.node(node).data_dir).unwrap();
        cluster.node(node).start();
        recover_empty(&mut cluster).await;
        expect_delivery(&cluster, "late").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_coordinators_of_transactions_can_continue_without_any_copy() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(1, 3).await;
    let client = cluster.client();
    client.call(numbered_write(TOPIC, "outbox", 1)).await.unwrap();
    cluster.wait_until_healthy().await;
    let coordinators = client.describe_topic(TRANSACTIONS_TOPIC).await.unwrap();
    for node in cluster.iter_mut() {
        node.kill();
        for partition in &coordinators.partitions {
            fs::remove_dir_all(node.data_dir.join("logs").join(&partition.log_id)).unwrap();
        }
    }
    for node in cluster.iter_mut() {
        node.start();
    }
    recover_empty(&mut cluster).await;
    let request = numbered_write(TOPIC, "outbox", 2);
    wait_for("a transaction", async || client.call(request.clone()).await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_in_quarantine_is_restored() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 1).await;
    let sent = fill(&cluster).await;
    let node = topic.partitions[0].replicas[0];
    cluster.node(node).terminate().unwrap();
    let log = log_on(&mut cluster, node, &topic);
    let quarantine = cluster.node(node).data_dir.join("quarantine");
    fs::rename(&log, quarantine.join(&topic.partitions[0].log_id)).unwrap();
    cluster.node(node).start();
    let done = recover_leaderless(&cluster, node).await;
    assert_eq!(done["candidates"][0]["state"], "REPLICA_FILES_STATE_QUARANTINED");
    cluster.wait_until_healthy().await;
    sent.expect_all(&cluster.client()).await;
    assert_eq!(fs::read_dir(quarantine).unwrap().count(), 0);
}

/// Without its coordinator, a transaction would stay open and stop the readers of healthy
/// partitions.
#[tokio::test(flavor = "multi_thread")]
async fn the_coordinators_of_transactions_are_recovered_with_all_partitions() {
    let mut cluster = Cluster::start(5).await;
    cluster.create_topic(1, 5).await;
    let client = cluster.client();
    let write_all = async |number| {
        for writer in 0..64 {
            let request = numbered_write(TOPIC, &format!("writer-{writer}"), number);
            wait_for("a transaction", async || client.call(request.clone()).await.ok()).await;
        }
    };
    write_all(1).await;
    cluster.wait_until_healthy().await;
    wait_for("five voters", async || {
        (cluster.seen_by(1).await?.metadata_voter_ids.len() == 5).then_some(())
    })
    .await;
    // Each node has a replica of more than half of the coordinators, so some of them lose two.
    cluster.node(4).kill();
    cluster.node(5).kill();
    let warning = "nodes that do not answer: 4,5";
    cluster.wait_for_output(&["recover", "--all"], warning).await;
    wait_for("leaders of all coordinators", async || {
        cluster.try_run(&["recover", "--all", "--yes"]);
        let topic = client.describe_topic(TRANSACTIONS_TOPIC).await.ok()?;
        let has_majority = |replicas: &[u64]| replicas.iter().filter(|id| **id > 3).count() < 2;
        topic.partitions.iter().all(|found| has_majority(&found.replicas)).then_some(())
    })
    .await;
    write_all(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_coordinators_of_transactions_get_replicas_on_new_nodes() {
    let mut cluster = Cluster::start(1).await;
    cluster.create_topic(1, 1).await;
    let client = cluster.client();
    client.call(numbered_write(TOPIC, "outbox", 1)).await.unwrap();
    cluster.join().await;
    cluster.join().await;
    wait_for("three replicas of each coordinator", async || {
        let topic = client.describe_topic(TRANSACTIONS_TOPIC).await.ok()?;
        topic.partitions.iter().all(|partition| partition.replicas.len() == 3).then_some(())
    })
    .await;
    assert!(client.call(numbered_write(TOPIC, "outbox", 1)).await.unwrap().is_repeated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_waits_for_a_node_that_restarts() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 1).await;
    let owner = topic.partitions[0].replicas[0];
    let client = cluster.node(owner % 3 + 1).client();
    fill(&cluster).await;
    cluster.node(owner).kill();
    let request = RecoverPartitionRequest {
        topic: TOPIC.to_owned(),
        validate_only: true,
        ..Default::default()
    };
    let restart = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.node(owner).start();
    };
    match tokio::join!(client.call(request), restart).0 {
        Ok(plan) => assert_eq!(plan.silent_node_ids, [0; 0]),
        Err(error) => assert!(error.to_string().contains("needs no recovery"), "{error}"),
    }
}
