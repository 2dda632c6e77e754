//! Tests partitions that are replicated between three nodes in one process, with real files and
//! threads.

mod compaction;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quipu_engine::partition::{
    Acks, Command, EndTransaction, FetchError, Handle, InitProducer, LogEnd, RequestError,
    mirror_start_at,
};
use quipu_engine::raft::{Durability, Operation};
use quipu_engine::storage::fs::Fs;
use quipu_engine::storage::{Access, Kind, TRANSACTIONAL};
use quipu_engine_testing::partitions::{Partitions, Setup, batch, open_dir, partition, read_all};
use quipu_engine_testing::sim_fs::SimFs;
use quipu_engine_testing::{block_until, temp_dir};
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::types::NodeId;

/// Appends `values` through the current leader until all are acknowledged. Returns their offsets.
async fn append_all(cluster: &Partitions, n: usize, values: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut offsets = Vec::new();
    for value in values {
        loop {
            let leader = cluster.leader(n);
            match leader.append(batch(value, 1000), Acks::Quorum).await {
                Ok(appended) => break offsets.push(appended.base_offset),
                Err(error) => assert!(error.is_retriable(), "{error}"),
            }
        }
    }
    offsets
}

/// Waits until a replica has all values up to `end` in order. Retried appends can be stored twice.
fn wait_for_values(handle: &Handle, end: u64) {
    block_until("the last value", || {
        let mut values = read_all(handle);
        values.dedup();
        (values.len() as u64 >= end).then(|| assert!(values.into_iter().eq(0..end)))
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_records_can_be_read_from_all_replicas() {
    let root = temp_dir();
    let cluster = Partitions::create(root.path(), &Setup::for_tests(3, Durability::Fsync));
    for n in 0..3 {
        let offsets = append_all(&cluster, n, 0..300).await;
        assert!(offsets.is_sorted_by(|a, b| a < b), "{offsets:?}");
    }
    for handles in &cluster.handles {
        for handle in handles {
            wait_for_values(handle, 300);
        }
    }
    assert!(cluster.leader(0).read_index().await.unwrap() >= 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_get_the_records_before_an_open_transaction() {
    let root = temp_dir();
    let cluster = Partitions::create(root.path(), &Setup::for_tests(1, Durability::Fsync));
    append_all(&cluster, 0, 0..10).await;
    let leader = cluster.leader(0);
    let transaction = TransactionRef { producer_id: 7, number: 1, ..TransactionRef::default() };
    leader.command(Command::BeginTransaction(transaction)).await.unwrap();
    let mut undecided = batch(10, 100);
    undecided.header.producer_id = 7;
    undecided.header.flags = TRANSACTIONAL;
    leader.append(undecided, Acks::Quorum).await.unwrap();
    append_all(&cluster, 0, 11..15).await;
    for handles in &cluster.handles {
        block_until("the committed records", || (read_all(&handles[0]).len() == 10).then_some(()));
        assert!(handles[0].status().high_watermark <= 10);
    }
    let end =
        EndTransaction { producer_id: 7, number: 1, is_committed: true, ..Default::default() };
    cluster.leader(0).command(Command::EndTransaction(end)).await.unwrap();
    for handles in &cluster.handles {
        wait_for_values(&handles[0], 15);
    }
}

/// A copy can have the last record already, but not the end of its transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_copy_continues_with_the_ends_of_transactions() {
    let root = temp_dir();
    let cluster = Partitions::create(root.path(), &Setup::for_tests(1, Durability::Fsync));
    let leader = cluster.leader(0);
    let transaction = TransactionRef { producer_id: 7, number: 1, ..TransactionRef::default() };
    leader.command(Command::BeginTransaction(transaction)).await.unwrap();
    let mut last = batch(0, 100);
    last.header.producer_id = 7;
    last.header.flags = TRANSACTIONAL;
    leader.append(last, Acks::Quorum).await.unwrap();
    let end =
        EndTransaction { producer_id: 7, number: 1, is_committed: true, ..Default::default() };
    leader.command(Command::EndTransaction(end)).await.unwrap();
    append_all(&cluster, 0, 1..2).await;
    let reader = leader.reader();
    let last_index = leader.status().committed_index;
    let common = LogEnd::at(reader, 1).unwrap();
    let start = mirror_start_at(reader, partition(0), &common, last_index, false).unwrap().unwrap();
    let next = reader.header(start.position.tip.index + 1, Access::Blocking).unwrap();
    assert!(next.kind == Kind::Control && next.is_transactional(), "{next:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_leader_steps_down() {
    let root = temp_dir();
    let cluster = Partitions::create(root.path(), &Setup::for_tests(1, Durability::Fsync));
    append_all(&cluster, 0, 0..50).await;
    let old = cluster.leader(0);
    let node = old.status().leader.unwrap().node();
    cluster.network.isolate(node);
    let isolated = old.append(batch(999, 100), Acks::Quorum).await;
    assert_eq!(isolated, Err(RequestError::Unknown), "the result of the append must be unknown");
    let rejected = old.append(batch(998, 100), Acks::Quorum).await;
    assert!(matches!(rejected, Err(RequestError::NotLeader { .. })), "{rejected:?}");
    append_all(&cluster, 0, 50..100).await;
    cluster.network.reconnect();
    for handles in &cluster.handles {
        wait_for_values(&handles[0], 100);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_survive_a_restart_of_all_nodes() {
    let root = temp_dir();
    for round in 0..3 {
        let cluster = if round == 0 {
            Partitions::create(root.path(), &Setup::for_tests(2, Durability::Fsync))
        } else {
            Partitions::start(root.path(), &Setup::for_tests(2, Durability::Fsync))
        };
        append_all(&cluster, 1, round * 100..(round + 1) * 100).await;
        wait_for_values(cluster.leader(1), (round + 1) * 100);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_catches_up_with_a_snapshot_and_segments() {
    let root = temp_dir();
    let cluster = Partitions::create(root.path(), &Setup::for_tests(1, Durability::Fsync));
    append_all(&cluster, 0, 0..20).await;
    let leader = cluster.leader(0).status().leader.unwrap().node();
    let behind = NodeId(leader.0 % 3 + 1);
    cluster.network.isolate(behind);
    append_all(&cluster, 0, 20..1500).await;
    // The leader deletes the start of its log, so the follower needs a snapshot.
    let host = cluster.host(cluster.leader(0).status().leader.unwrap().node());
    host.set_size_limit(partition(0), Some(600 * 1024)).unwrap();
    block_until("retention", || {
        host.retain(&[partition(0)]);
        (cluster.leader(0).reader().log_start_offset() > 100).then_some(())
    });
    cluster.network.reconnect();
    let handle = &cluster.handles[behind.0 as usize - 1][0];
    assert!(handle.wait_for_offset(1499).await >= 1500);
    block_until("the snapshot", || (handle.reader().log_start_offset() > 100).then_some(()));
    let from = handle.reader().log_start_offset();
    let fetched = handle.fetch(from..u64::MAX, 1, Access::Blocking).unwrap();
    assert_eq!(fetched.batches[0].header.base_offset, from);
    let gone = handle.fetch(5..u64::MAX, 1, Access::Blocking);
    assert!(matches!(gone, Err(FetchError::OutOfRange { requested: 5, .. })), "{gone:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_limits_a_log_without_syncs() {
    let root = temp_dir();
    let mut setup = Setup::for_tests(1, Durability::Memory);
    // Otherwise the dropped files could be kept for reuse.
    setup.storage.spare_segments_max = 1;
    let cluster = Partitions::create(root.path(), &setup);
    let nodes = [1, 2, 3];
    for node in nodes {
        cluster.host(NodeId(node)).set_size_limit(partition(0), Some(600 * 1024)).unwrap();
    }
    append_all(&cluster, 0, 0..3000).await;
    for node in nodes {
        let root = root.path().join(node.to_string());
        let dirs = [root.join("spare"), root.join("logs").join(partition(0).to_string())];
        block_until("a short log", || {
            let files = dirs.iter().flat_map(|dir| std::fs::read_dir(dir).unwrap());
            let bytes: u64 = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum();
            (bytes < 1500 * 1024).then_some(())
        });
    }
    let handle = &cluster.handles[0][0];
    assert!(handle.reader().log_start_offset() > 2000, "more than 2 of 3 MB must be deleted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_returns_the_first_offset() {
    let root = temp_dir();
    let cluster = Partitions::create(root.path(), &Setup::for_tests(1, Durability::Memory));
    let leader = cluster.leader(0);
    let init = InitProducer { producer_id: 7, fence_previous: false };
    leader.command(Command::InitProducer(init)).await.unwrap();
    let mut first = batch(1, 100);
    first.header.producer_id = 7;
    for _ in 0..3 {
        let appended = leader.append(first.clone(), Acks::Quorum).await.unwrap();
        assert_eq!((appended.base_offset, appended.durability), (0, Durability::Memory));
    }
    assert_eq!(leader.read_index().await, Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_transferred_and_replicas_removed() {
    let root = temp_dir();
    let cluster = Partitions::create(root.path(), &Setup::for_tests(1, Durability::Fsync));
    let old = cluster.leader(0).status().leader.unwrap();
    let to = quipu_protocol::types::ReplicaId::new(NodeId(old.node().0 % 3 + 1), 1);
    let response = cluster.host(old.node()).transfer(partition(0), to).unwrap();
    assert_eq!(response.await.unwrap(), Ok(0));
    block_until("the new leader", || (cluster.leader(0).status().leader == Some(to)).then_some(()));
    let remove = vec![Operation::Remove(old)];
    let term = cluster.leader(0).status().term;
    let response = cluster.host(to.node()).change(partition(0), term, remove).unwrap();
    assert!(response.await.unwrap().is_ok());
    append_all(&cluster, 0, 0..10).await;
    wait_for_values(cluster.leader(0), 10);
}

/// Each wait on a stopped replica ends at once. A fetch that took the replica for the leader would
/// read and wait in a busy loop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_has_stopped_is_not_the_leader() {
    let root = temp_dir();
    let cluster = Partitions::create(root.path(), &Setup::for_tests(1, Durability::Fsync));
    let former = cluster.leader(0);
    for node in [1, 2, 3].map(NodeId) {
        cluster.host(node).stop();
    }
    assert_eq!(former.wait_for_offset(0).await, 0);
    assert!(!former.is_leader());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_full_disk_returns_only_written_entries() {
    let disks = [SimFs::new(), SimFs::new(), SimFs::new()];
    let fs = disks.clone().map(|disk| -> Arc<dyn Fs> { Arc::new(disk) });
    let setup = Setup { fs, ..Setup::for_tests(1, Durability::Fsync) };
    let cluster = Partitions::create(Path::new("/data"), &setup);
    append_all(&cluster, 0, 0..5).await;
    let mut full = None;
    for n in 5..30_000 {
        // A leader with a full disk soon transfers its leadership. Then the next one gets a full
        // disk.
        let leader = cluster.leader(0);
        let node = leader.status().leader.map(quipu_protocol::types::ReplicaId::node);
        if let Some(node) = node.filter(|_| node != full) {
            disks.iter().for_each(|disk| disk.set_capacity(None));
            let disk = &disks[node.0 as usize - 1];
            disk.set_capacity(Some(disk.used_bytes()));
            full = Some(node);
        }
        let stored = leader.append(batch(n, 3000), Acks::Quorum).await;
        let end = leader.reader().log_end_offset();
        let status = leader.status();
        if status.high_watermark > end {
            let fetched = leader.fetch(end..u64::MAX, 1, Access::Blocking).unwrap();
            assert_eq!((fetched.batches.len(), fetched.next_offset), (0, end), "{stored:?}");
            return;
        }
        if stored.is_err() {
            // A leader that knows of its full disk rejects all appends, so the next attempt needs a
            // healthy one.
            disks.iter().for_each(|disk| disk.set_capacity(None));
            full = None;
            let append = async || cluster.leader(0).append(batch(n, 3000), Acks::Quorum).await;
            quipu_engine_testing::wait_for("an append with free disk space", append).await;
        }
    }
    panic!("the leader's disk was always up to date");
}

/// Flips a bit in a record of partition 0 on a stopped node.
fn corrupt(root: &Path, node: u64, value: u64) {
    let dir = root.join(node.to_string()).join("logs").join(partition(0).to_string());
    let mut needle = value.to_le_bytes().to_vec();
    needle.resize(64, value as u8);
    for file in std::fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(64).position(|window| window == needle) {
            bytes[at + 32] ^= 4;
            return std::fs::write(&path, bytes).unwrap();
        }
    }
    panic!("value {value} is not on node {node}");
}

/// Returns whether all values up to `end` can be read.
fn reads_all(handle: &Handle, end: u64) -> bool {
    let mut offset = handle.reader().log_start_offset();
    while let Ok(fetched) = handle.fetch(offset..u64::MAX, 1 << 20, Access::Blocking)
        && !fetched.batches.is_empty()
    {
        offset = fetched.next_offset;
    }
    offset >= end
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_different_corruption_repair_each_other() {
    let root = temp_dir();
    let setup = Setup::for_tests(1, Durability::Fsync);
    let cluster = Partitions::create(root.path(), &setup);
    append_all(&cluster, 0, 0..600).await;
    for handles in &cluster.handles {
        wait_for_values(&handles[0], 600);
    }
    drop(cluster);
    for (node, values) in [(1, [20, 590]), (2, [120, 592]), (3, [220, 594])] {
        // The replay of the redo log would repair the records, so it comes first.
        open_dir(root.path(), NodeId(node), &setup).close().unwrap();
        values.into_iter().for_each(|value| corrupt(root.path(), node, value));
    }
    let cluster = Partitions::start(root.path(), &setup);
    append_all(&cluster, 0, 600..620).await;
    for (n, handles) in (1..).zip(&cluster.handles) {
        block_until("the repair", || reads_all(&handles[0], 620).then_some(()));
        wait_for_values(&handles[0], 620);
        assert!(
            cluster.host(NodeId(n)).counters().repairs.load(Ordering::Relaxed) > 0,
            "node {n} must have repaired its log"
        );
    }
}
