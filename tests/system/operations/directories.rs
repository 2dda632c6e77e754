//! Lost, copied and damaged data directories.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quipu::batch::Record;
use quipu::client::{ConsumerConfig, Event, OffsetSpec, ProducerConfig};
use quipu::proto::v1::DescribeClusterResponse;
use quipu_testing::load::TOPIC;
use quipu_testing::{Cluster, Load, Node, TIMEOUT, copy_directory, noise, wait_for};

const NODE: u64 = 2;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_its_data_directory_gets_all_replicas_again() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(3, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(200).await;
    let incarnation_of = |seen: &DescribeClusterResponse| {
        seen.nodes.iter().find(|node| node.id == NODE).map(|node| node.incarnation)
    };
    let incarnation = incarnation_of(&client.describe_cluster().await.unwrap());
    assert!(incarnation.is_some());
    cluster.node(NODE).kill();
    fs::remove_dir_all(&cluster.node(NODE).data_dir).unwrap();
    cluster.node(NODE).start();
    let sent = load.stop().await;
    wait_for("a new incarnation", async || {
        let seen = cluster.seen_by(NODE).await?;
        (incarnation_of(&seen) > incarnation && seen.reassigning_partitions == 0).then_some(())
    })
    .await;
    cluster.wait_until_healthy().await;
    let topic = client.describe_topic(TOPIC).await.unwrap();
    for partition in &topic.partitions {
        assert!(partition.replicas.contains(&NODE), "{partition:?}");
        assert!(partition.target_replicas.is_empty(), "{partition:?}");
    }
    // The node and any other one are a majority. As leader, the node reads from its own disk.
    let own = cluster.node(NODE).client();
    for other in [1, 3] {
        cluster.node(other).kill();
        for partition in 0..3 {
            own.transfer_leadership(TOPIC, partition, NODE).await.unwrap();
        }
        sent.expect_all(&own).await;
        cluster.node(other).start();
        cluster.wait_until_healthy().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_data_directory_cannot_replace_a_running_node() {
    let mut cluster = Cluster::start(3).await;
    let seen = cluster.wait_until_seen_by(1).await;
    // The leader of the metadata decides about itself.
    let leader = seen.metadata_leader_id;
    let ids = [leader, cluster.ids().find(|id| *id != leader).unwrap()];
    let mut duplicates = ids.map(|id| cluster.duplicate(id));
    duplicates.iter_mut().for_each(Node::start);
    for duplicate in &duplicates {
        wait_for("the duplicate to be rejected", async || {
            duplicate.log().contains("another data directory").then_some(())
        })
        .await;
    }
    // A node can be replaced after it was silent for ten seconds. A duplicate asks for a minute,
    // and then gives up.
    for duplicate in &mut duplicates {
        duplicate.timeout = 3 * TIMEOUT;
        assert!(!duplicate.wait().unwrap().success());
    }
    cluster.wait_for_output(&["doctor"], "a second process").await;
    // Its supervisor starts a duplicate again, while the real node restarts slowly.
    cluster.node(ids[0]).terminate().unwrap();
    duplicates[0].start();
    assert!(duplicates[0].wait().is_ok_and(|status| !status.success()));
    cluster.node(ids[0]).start();
    for duplicate in &duplicates {
        assert!(!duplicate.log().contains(" ready"), "{}", duplicate.log());
    }
    cluster.wait_until_healthy().await;
    let after = cluster.wait_until_seen_by(1).await;
    let identities = |seen: &DescribeClusterResponse| -> Vec<_> {
        seen.nodes.iter().map(|node| (node.id, node.incarnation, node.address.clone())).collect()
    };
    assert_eq!(identities(&after), identities(&seen));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_data_directory_cannot_run_next_to_the_original() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(3, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    cluster.node(NODE).terminate().unwrap();
    let mut duplicate = cluster.duplicate(NODE);
    copy_directory(&cluster.node(NODE).data_dir, &duplicate.data_dir);
    cluster.node(NODE).start();
    cluster.wait_until_healthy().await;
    let seen = cluster.wait_until_seen_by(1).await;

    duplicate.start();
    assert!(!duplicate.wait().unwrap().success());
    assert!(duplicate.log().contains("node 2 runs already"), "{}", duplicate.log());
    load.progress(50).await;
    cluster.wait_until_healthy().await;
    assert_eq!(cluster.wait_until_seen_by(1).await.nodes[1].address, seen.nodes[1].address);
    load.stop().await.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_log_and_a_damaged_log_are_repaired() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(2, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(300).await;
    let logs = cluster.node(NODE).data_dir.join("logs");
    let [lost, damaged] = [0, 1].map(|n| logs.join(&topic.partitions[n].log_id));
    cluster.wait_for_records(&lost, 300).await;
    cluster.wait_for_synced_records(&damaged, 300).await;
    let sent = load.stop().await;
    // After a crash, the replay of the redo log would repair the damage.
    cluster.node(NODE).terminate().unwrap();
    fs::remove_dir_all(&lost).unwrap();
    damage(&damaged, b"1:150");
    let is_intact = |cluster: &Cluster, log: &Path| {
        cluster.try_run(&["log", "verify", log.to_str().unwrap()]).status.success()
    };
    assert!(!is_intact(&cluster, &damaged));
    cluster.node(NODE).start();
    wait_for("both logs to be repaired", async || {
        let are_intact = is_intact(&cluster, &lost) && is_intact(&cluster, &damaged);
        let seen = cluster.seen_by(NODE).await?;
        (are_intact && seen.reassigning_partitions == 0).then_some(())
    })
    .await;
    cluster.wait_until_healthy().await;
    let own = cluster.node(NODE).client();
    cluster.node(1).kill();
    for partition in 0..2 {
        own.transfer_leadership(TOPIC, partition, NODE).await.unwrap();
    }
    sent.expect_all(&own).await;
}

/// A replica without its first records must not lead: clients would take them for deleted ones.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_without_the_start_of_its_log_is_replaced() {
    const RECORDS: u64 = 30;
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 3).await;
    let producer = cluster.client().producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let value = noise(100_000).into_bytes();
    for _ in 0..RECORDS {
        let record = Record { value: Some(&value), ..Record::default() };
        producer.send(&record).await.unwrap().await.unwrap();
    }
    let log = cluster.node(NODE).data_dir.join("logs").join(&topic.partitions[0].log_id);
    cluster.wait_for_records(&log, RECORDS).await;
    cluster.node(NODE).kill();
    let first = segments(&log).min().unwrap();
    let bytes = fs::metadata(&first).unwrap().len();
    fs::write(&first, vec![0; bytes as usize]).unwrap();
    cluster.node(NODE).start();
    let own = cluster.node(NODE).client();
    wait_for("a leader with all records", async || {
        own.transfer_leadership(TOPIC, 0, NODE).await.ok()?;
        let leader = own.describe_topic(TOPIC).await.ok()?.partitions[0].leader_id;
        (leader == NODE).then_some(())
    })
    .await;
    let start = own.list_offsets(TOPIC, vec![], OffsetSpec::Earliest).await.unwrap();
    assert_eq!(start[0].offset, 0);
    let mut consumer = own.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    for expected in 0..RECORDS {
        let event = consumer.next().await.unwrap();
        assert!(matches!(&event, Event::Record(read) if read.offset == expected), "{event:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_that_cannot_be_opened_are_kept_and_opened_later() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(100).await;
    let sent = load.stop().await;
    let log = |cluster: &mut Cluster, id| {
        cluster.node(id).data_dir.join("logs").join(&topic.partitions[0].log_id)
    };
    for id in [2, 3] {
        let log = log(&mut cluster, id);
        cluster.wait_for_records(&log, 100).await;
    }
    for id in [2, 3] {
        cluster.node(id).terminate().unwrap();
        let log = log(&mut cluster, id);
        replace_segments_with_links(&log);
        cluster.node(id).start();
    }
    for id in [2, 3] {
        let client = cluster.node(id).client();
        wait_for("the reason of the stop", async || {
            let node = client.describe_node().await.ok()?;
            let stopped = node.stopped_replicas.first()?;
            assert!(!stopped.lost && stopped.reason.contains("symbolic link"), "{stopped:?}");
            Some(())
        })
        .await;
        assert!(!cluster.node(id).is_ready());
    }
    for id in [2, 3] {
        let log = log(&mut cluster, id);
        restore_segments(&log);
    }
    cluster.wait_until_healthy().await;
    sent.expect_all(&client).await;
    for id in [2, 3] {
        wait_for("a ready node", async || cluster.node(id).is_ready().then_some(())).await;
        assert_eq!(fs::read_dir(cluster.node(id).data_dir.join("quarantine")).unwrap().count(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scrubber_repairs_damage_that_no_client_reads() {
    let mut cluster = Cluster::start_with(3, |node| node.set("--storage-scrub-interval=1s")).await;
    let topic = cluster.create_topic(1, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(200).await;
    let log = cluster.node(2).data_dir.join("logs").join(&topic.partitions[0].log_id);
    cluster.wait_for_synced_records(&log, 200).await;
    let sent = load.stop().await;
    damage(&log, b"0:150");
    let verify = ["log", "verify", log.to_str().unwrap()];
    wait_for("a repaired log", async || cluster.try_run(&verify).status.success().then_some(()))
        .await;
    sent.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_replica_is_repaired_before_the_others_are_removed() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.create_topic(1, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(200).await;
    let log = cluster.node(NODE).data_dir.join("logs").join(&topic.partitions[0].log_id);
    cluster.wait_for_synced_records(&log, 200).await;
    let sent = load.stop().await;
    damage(&log, b"0:150");
    client.move_partition(TOPIC, 0, vec![NODE]).await.unwrap();
    wait_for("one replica", async || {
        let topic = client.describe_topic(TOPIC).await.ok()?;
        (topic.partitions[0].replicas == [NODE]).then_some(())
    })
    .await;
    sent.expect_all(&client).await;
}

/// Replaces all segments of a log with symbolic links, which the server does not open.
fn replace_segments_with_links(log: &Path) {
    for path in segments(log) {
        let moved = path.with_extension("moved");
        fs::rename(&path, &moved).unwrap();
        std::os::unix::fs::symlink(&moved, &path).unwrap();
    }
}

fn restore_segments(log: &Path) {
    segments(log).for_each(|path| fs::rename(path.with_extension("moved"), &path).unwrap());
}

fn segments(log: &Path) -> impl Iterator<Item = PathBuf> {
    let files: Vec<_> = fs::read_dir(log).unwrap().map(|file| file.unwrap().path()).collect();
    assert!(!files.is_empty(), "no files in {}", log.display());
    files.into_iter().filter(|path| path.extension().is_some_and(|end| end == "seg"))
}

/// Overwrites the first occurrence of `bytes` in the segments of a log.
pub fn damage(log: &Path, bytes: &[u8]) {
    overwrite(log, bytes, |content| content.windows(bytes.len()).position(|found| found == bytes));
}

/// Overwrites the last occurrence. An earlier value, such as `0:20`, and the byte after it can look
/// like `0:203`.
pub fn damage_last(log: &Path, bytes: &[u8]) {
    overwrite(log, bytes, |content| content.windows(bytes.len()).rposition(|found| found == bytes));
}

fn overwrite(log: &Path, bytes: &[u8], find: impl Fn(&[u8]) -> Option<usize>) {
    for file in fs::read_dir(log).unwrap().map(|file| file.unwrap().path()) {
        let at = find(&fs::read(&file).unwrap());
        if let Some(at) = at.filter(|_| file.extension().is_some_and(|end| end == "seg")) {
            let file = fs::File::options().write(true).open(&file).unwrap();
            file.write_all_at(&vec![0xEE; bytes.len()], at as u64).unwrap();
            return;
        }
    }
    panic!("{bytes:?} is not in {}", log.display());
}
