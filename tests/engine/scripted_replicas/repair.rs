//! Tests the repair of corrupt logs with entries of other replicas.

use std::path::PathBuf;

use quipu_engine::raft::{Fault, Input, Operation, Role};
use quipu_engine::storage::Access;
use quipu_engine_testing::sim_fs::SimFs;

use super::support::{Cluster, GROUP, Node, others, replica};

const NAMES: [&[u8]; 9] = [
    b"entry-0", b"entry-1", b"entry-2", b"entry-3", b"entry-4", b"entry-5", b"entry-6", b"entry-7",
    b"entry-8",
];

/// Creates a cluster in which all replicas have the same durable entries.
pub fn filled() -> Cluster {
    let mut cluster = Cluster::new(3);
    for (offset, name) in (0..).zip(NAMES) {
        assert_eq!(cluster.put(name), offset);
    }
    cluster.run(500);
    for node in cluster.nodes.values_mut() {
        node.disk.run_maintenance(&node.syncer).unwrap();
    }
    cluster.run(500);
    cluster
}

/// Corrupts the last occurrence of `needle` in the newest segment that contains it.
pub fn corrupt_last(fs: &SimFs, needle: &[u8]) {
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|name| name == "seg");
    let has_needle = |path: &PathBuf| {
        let bytes = fs.durable_bytes(path).unwrap_or_default();
        bytes.windows(needle.len()).any(|window| window == needle)
    };
    let path = fs.paths().into_iter().rfind(|path| is_segment(path) && has_needle(path)).unwrap();
    fs.damage(&path, |bytes| {
        let at = bytes.windows(needle.len()).rposition(|window| window == needle).unwrap();
        bytes[at] ^= 1;
    });
}

/// Crashes a node, corrupts its disk and starts it again.
fn restart_corrupt(cluster: &mut Cluster, id: u64, needles: &[&[u8]]) {
    let fs = cluster.node(id).fs.clone();
    cluster.nodes.remove(&id);
    fs.process_crash();
    needles.iter().for_each(|needle| corrupt_last(&fs, needle));
    cluster.restart(id, &fs).unwrap();
}

fn reads_all(node: &Node) -> bool {
    let reader = node.disk.reader(GROUP).unwrap();
    let reads = |index| {
        let mut entries = Vec::new();
        reader.read(index, index, 1, Access::Blocking, &mut entries).is_ok()
    };
    (reader.first_index()..=reader.last_index()).all(reads) && reader.is_whole()
}

/// The lost entries may be committed. The replica must not vote for a candidate without them.
#[test]
fn a_replica_with_a_lost_tail_only_votes_for_replicas_that_have_it() {
    let mut cluster = Cluster::new(3);
    for _ in 0..3 {
        cluster.put(b"held");
    }
    let leader = cluster.await_leader();
    let id = others(leader)[0];
    let syncing = cluster.node(id);
    syncing.disk.run_maintenance(&syncing.syncer).unwrap();
    cluster.run(100);
    let before = cluster.node(id).group().last_index();
    let fs = cluster.node(id).fs.clone();
    cluster.nodes.remove(&id);
    fs.process_crash();
    corrupt_last(&fs, b"held");
    cluster.restart(id, &fs).unwrap();
    let group = cluster.node(id).group();
    let lost_index = group.lost_tail().map_or(0, |lost_tail| lost_tail.index);
    let last = group.last_index();
    assert!(
        last < before && lost_index == before,
        "the replica had {before} entries, but remembers {lost_index}"
    );
    // The other remaining replica has all entries. Together they are a majority.
    cluster.isolated.insert(leader);
    assert_eq!(cluster.await_leader(), 6 - leader - id);
    cluster.put(b"more");
    assert_eq!(cluster.node(id).group().lost_tail(), None);
    cluster.isolated.clear();
    cluster.assert_converged();
}

/// Two of three replicas have an entry. One of them loses it, the other one is isolated. The new
/// leader must have the entry.
#[test]
fn no_leader_is_elected_without_the_lost_entries() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"held");
    let leader = cluster.await_leader();
    let [damaged, late] = others(leader);
    cluster.isolated.insert(late);
    cluster.put(b"lost");
    let node = cluster.node(damaged);
    node.disk.run_maintenance(&node.syncer).unwrap();
    cluster.run(100);
    let fs = cluster.node(damaged).fs.clone();
    cluster.nodes.remove(&damaged);
    fs.process_crash();
    corrupt_last(&fs, b"lost");
    cluster.restart(damaged, &fs).unwrap();
    assert!(cluster.node(damaged).group().lost_tail().is_some());
    cluster.isolated.clear();
    cluster.isolated.insert(leader);
    cluster.run(20_000);
    for id in [damaged, late] {
        assert!(
            cluster.node(id).group().role() != Role::Leader,
            "node {id} is leader without the entry"
        );
    }
    // The lost tail is still recorded after another restart.
    cluster.nodes.remove(&damaged);
    fs.process_crash();
    cluster.restart(damaged, &fs).unwrap();
    assert!(cluster.node(damaged).group().lost_tail().is_some());
    cluster.isolated.clear();
    assert_eq!(cluster.put(b"more"), 2, "acknowledged entries must exist");
    cluster.assert_converged();
    assert_eq!(cluster.node(damaged).group().lost_tail(), None);
}

/// A replica that lost its last entries and gets none from its leader can still vote.
#[test]
fn a_replica_with_a_lost_tail_can_vote() {
    let mut cluster = filled();
    let leader = cluster.await_leader();
    let [damaged, other] = others(leader);
    restart_corrupt(&mut cluster, damaged, &[b"entry-8"]);
    cluster.without_entries.insert(damaged);
    cluster.run(2_000);
    assert_eq!(cluster.node(damaged).group().leader().map(|id| id.node().0), cluster.leader());
    let leader = cluster.await_leader();
    let next = if leader == other { 6 - damaged - other } else { other };
    cluster.isolated.insert(leader);
    cluster.run(3_000);
    assert_eq!(cluster.node(next).group().role(), Role::Leader, "only this node can become leader");
    assert!(
        cluster.node(damaged).group().lost_tail().is_some(),
        "the lost entries must still be missing"
    );
    cluster.without_entries.clear();
    cluster.isolated.clear();
    assert_eq!(cluster.put(b"more"), 9);
    cluster.assert_converged();
}

#[test]
fn replicas_with_different_corruption_repair_each_other() {
    let mut cluster = filled();
    let damaged: [&[&[u8]]; 3] = [&[b"entry-2", b"entry-7"], &[b"entry-4"], &[b"entry-5"]];
    let ids: Vec<_> = cluster.nodes.keys().copied().collect();
    let disks: Vec<_> = ids.iter().map(|id| (*id, cluster.node(*id).fs.clone())).collect();
    cluster.nodes.clear();
    for ((id, fs), needles) in disks.iter().zip(damaged) {
        fs.process_crash();
        needles.iter().for_each(|needle| corrupt_last(fs, needle));
        cluster.restart(*id, fs).unwrap();
        assert!(
            cluster.node(*id).shard.group(GROUP).is_none(),
            "node {id} must not run without its entries"
        );
    }
    cluster.run(3_000);
    assert_eq!(cluster.put(b"more"), 9);
    cluster.assert_converged();
    for node in cluster.nodes.values() {
        assert!(reads_all(node), "node {} still has corrupt entries", node.id);
    }
}

/// The group has replaced all other replicas while this one was down.
#[test]
fn a_log_is_repaired_by_replicas_that_it_does_not_know() {
    let mut cluster = filled();
    let fs = cluster.nodes.remove(&1).unwrap().fs;
    for (old, new) in [(2, 4), (3, 5)] {
        let mut joining = Node::open(new, &SimFs::new(), cluster.now()).unwrap();
        joining.create(None);
        joining.step(cluster.now()).unwrap();
        cluster.nodes.insert(new, joining);
        let replace = vec![Operation::Voter(replica(new)), Operation::Remove(replica(old))];
        for operations in [vec![Operation::Learner(replica(new))], replace] {
            let leader = cluster.await_leader();
            cluster.node(leader).change(operations);
            cluster.run(5_000);
        }
        cluster.nodes.remove(&old);
    }
    assert_eq!(cluster.node(4).group().membership().voters, [1, 4, 5].map(replica));
    // No client wakes the group.
    cluster.run(30_000);

    fs.process_crash();
    corrupt_last(&fs, b"entry-4");
    cluster.restart(1, &fs).unwrap();
    assert!(cluster.node(1).shard.waiting_for_repair(GROUP).is_some());
    cluster.run(10_000);
    assert!(reads_all(cluster.node(1)), "the log is not repaired");
    cluster.assert_converged();
}

#[test]
fn a_running_leader_repairs_its_log() {
    let mut cluster = filled();
    let leader = cluster.await_leader();
    corrupt_last(&cluster.node(leader).fs.clone(), b"entry-3");
    let reader = cluster.node(leader).disk.reader(GROUP).unwrap();
    let mut read = Vec::new();
    let index = reader.index_of_offset(3, Access::Blocking).unwrap();
    assert!(reader.read(index, index, 1, Access::Blocking, &mut read).is_err());
    cluster.run(1_000);
    reader.read(index, index, 1, Access::Blocking, &mut read).unwrap();
    assert!(reads_all(cluster.node(leader)) && read[0].is_intact());
    assert_eq!(cluster.await_leader(), leader, "the leader must not change");
    cluster.put(b"more");
    cluster.assert_converged();
}

#[test]
fn entries_that_no_replica_has_are_not_truncated() {
    let mut cluster = filled();
    let ids: Vec<_> = cluster.nodes.keys().copied().collect();
    let tip = cluster.node(1).disk.log(GROUP).unwrap().tip();
    let disks: Vec<_> = ids.iter().map(|id| (*id, cluster.node(*id).fs.clone())).collect();
    cluster.nodes.clear();
    for (id, fs) in &disks {
        fs.process_crash();
        corrupt_last(fs, b"entry-4");
        cluster.restart(*id, fs).unwrap();
    }
    cluster.run(20_000);
    for node in cluster.nodes.values() {
        assert!(node.shard.group(GROUP).is_none(), "node {} runs without the entry", node.id);
        let log = node.disk.log(GROUP).unwrap();
        assert_eq!((log.tip(), log.reader().faulty().len()), (tip, 1));
        assert!(node.unrepaired > 0, "node {} does not report the failed repair", node.id);
    }
}

/// Returns a payload that fills a segment after a few entries.
fn large(n: u8) -> &'static [u8] {
    Vec::leak(vec![b'a' + n; 500])
}

/// Applies retention with a size limit of zero.
fn retain_minimum(node: &mut Node) {
    node.disk.set_size_limit(GROUP, Some(0));
    node.retain();
}

/// Returns the first index of the newest segment of a node.
fn newest_base(node: &Node) -> u64 {
    let segments = node.disk.log(GROUP).unwrap().reader().segments();
    segments.last().unwrap().base_index()
}

/// Two replicas have the last entry. One loses it. The other one has an older corrupt entry that
/// retention has deleted everywhere else. The entry is obsolete, but the entries after it are the
/// only copy.
#[test]
fn a_log_is_not_truncated_because_of_a_shorter_log() {
    let mut cluster = Cluster::new(3);
    cluster.put(large(0));
    cluster.put(large(1));
    let short = cluster.await_leader();
    let [torn, late] = others(short);
    let node = cluster.node(torn);
    node.disk.run_maintenance(&node.syncer).unwrap();
    cluster.run(100);
    // From here on, the replicas have different segment boundaries.
    restart_corrupt(&mut cluster, torn, &[large(1)]);
    cluster.run(1_000);
    let damaged = newest_base(cluster.node(torn));
    let mut rest = 2..20;
    while newest_base(cluster.node(short)) <= damaged {
        cluster.put(large(rest.next().expect("a few entries must fill a segment")));
    }
    cluster.run(500);
    cluster.isolated.insert(late);
    let last = cluster.put(b"last-entry");
    for id in [torn, short] {
        let node = cluster.node(id);
        node.disk.run_maintenance(&node.syncer).unwrap();
    }
    retain_minimum(cluster.node(short));
    cluster.run(100);
    let tip = cluster.node(torn).disk.log(GROUP).unwrap().tip();
    restart_corrupt(&mut cluster, torn, &[large(1)]);
    restart_corrupt(&mut cluster, short, &[b"last-entry"]);
    assert!(cluster.node(short).group().lost_tail().is_some_and(|it| it.index == tip.index));
    assert!(
        cluster.node(short).group().start().index >= damaged,
        "the log must start after the corrupt entry"
    );
    assert!(
        cluster.node(torn).shard.group(GROUP).is_none(),
        "the replica must not run without its entries"
    );
    cluster.run(3_000);
    assert_eq!(
        cluster.node(torn).disk.log(GROUP).unwrap().tip(),
        tip,
        "the log must not be truncated"
    );
    cluster.isolated.clear();
    cluster.run(3_000);
    assert_eq!(cluster.put(b"more"), last + 1, "acknowledged entries must exist");
    cluster.assert_converged();
}

/// One replica does not run, because it lacks an old entry, which retention has deleted elsewhere,
/// and a new one. The leader has lost another new entry and does not know it. Only the first
/// replica has that one.
#[test]
fn a_log_is_not_truncated_because_of_a_log_with_unknown_corruption() {
    let mut cluster = Cluster::new(3);
    cluster.put(large(0));
    cluster.put(large(1));
    let leader = cluster.await_leader();
    let [damaged, late] = others(leader);
    cluster.run(500);
    cluster.isolated.insert(late);
    let base = newest_base(cluster.node(leader));
    let mut rest = 2..20;
    while newest_base(cluster.node(leader)) == base {
        cluster.put(large(rest.next().expect("a few entries must fill a segment")));
    }
    for name in NAMES {
        cluster.put(name);
    }
    cluster.run(500);
    for id in [leader, damaged] {
        let node = cluster.node(id);
        node.disk.run_maintenance(&node.syncer).unwrap();
    }
    cluster.run(100);
    retain_minimum(cluster.node(leader));
    cluster.run(100);
    assert!(cluster.node(leader).group().start().index >= base, "retention must delete entries");
    corrupt_last(&cluster.node(leader).fs.clone(), b"entry-3");
    restart_corrupt(&mut cluster, damaged, &[large(1), b"entry-5"]);
    assert!(cluster.node(damaged).shard.group(GROUP).is_none(), "the replica must not run yet");
    let reader = cluster.node(damaged).disk.reader(GROUP).unwrap();
    assert!(reader.verify_segment(reader.first_index()).unwrap(), "the old entry must be corrupt");
    cluster.run(3_000);
    cluster.isolated.clear();
    cluster.run(3_000);
    cluster.put(b"more");
    cluster.assert_converged();
    assert!(reads_all(cluster.node(leader)), "the leader must have all entries again");
}

/// A replica with the missing entries may need older entries of this log.
#[test]
fn retention_waits_for_the_repair_of_a_lost_tail() {
    let mut cluster = Cluster::new(3);
    for n in 0..20 {
        cluster.put(large(n));
    }
    cluster.run(500);
    let leader = cluster.await_leader();
    let [damaged, _] = others(leader);
    let node = cluster.node(damaged);
    node.disk.run_maintenance(&node.syncer).unwrap();
    cluster.run(100);
    cluster.without_entries.insert(damaged);
    restart_corrupt(&mut cluster, damaged, &[large(19)]);
    cluster.run(1_000);
    assert!(cluster.node(damaged).group().lost_tail().is_some());
    let first = |node: &Node| node.disk.log(GROUP).unwrap().reader().first_index();
    let before = first(cluster.node(damaged));
    retain_minimum(cluster.node(damaged));
    assert_eq!(first(cluster.node(damaged)), before);
    cluster.without_entries.clear();
    cluster.run(1_000);
    assert_eq!(cluster.node(damaged).group().lost_tail(), None);
    retain_minimum(cluster.node(damaged));
    assert!(first(cluster.node(damaged)) > before, "retention must work after the repair");
}

/// An isolated leader has uncommitted entries, and one of them is corrupt. The other replicas
/// continue without them.
#[test]
fn corrupt_uncommitted_entries_are_truncated() {
    let mut cluster = filled();
    let old = cluster.await_leader();
    cluster.isolated.insert(old);
    cluster.node(old).append(1, b"own-1");
    cluster.node(old).append(2, b"own-2");
    cluster.run(200);
    let node = cluster.node(old);
    node.disk.run_maintenance(&node.syncer).unwrap();
    cluster.run(2_000);
    cluster.put(b"other");
    restart_corrupt(&mut cluster, old, &[b"own-1"]);
    assert!(cluster.node(old).shard.group(GROUP).is_none());
    cluster.isolated.clear();
    cluster.run(1_000);
    assert_eq!(cluster.put(b"more"), 10);
    cluster.assert_converged();
    assert!(cluster.node(old).faults.iter().all(|fault| !matches!(fault, Fault::Diverged(_))));
    assert!(reads_all(cluster.node(old)));
}

/// Creates a cluster in which all replicas have the same durable entries, in several segments.
fn filled_with_segments() -> Cluster {
    let mut cluster = Cluster::new(3);
    for n in 0..20 {
        cluster.put(large(n));
    }
    NAMES.iter().for_each(|name| _ = cluster.put(name));
    cluster.run(500);
    cluster
}

/// Corrupts an entry of a running replica, and lets the replica find the corruption.
fn corrupt_running(cluster: &mut Cluster, id: u64, needle: &[u8]) {
    let node = cluster.node(id);
    corrupt_last(&node.fs, needle);
    assert!(!reads_all(node), "node {id} must notice the corruption");
}

fn reads_offset(node: &Node, offset: u64) -> bool {
    let reader = node.disk.reader(GROUP).unwrap();
    let read = |index| reader.read(index, index, 1, Access::Blocking, &mut Vec::new());
    reader.index_of_offset(offset, Access::Blocking).and_then(read).is_ok()
}

/// The log is corrupt in two places. Retention has deleted the first place on the other replicas.
#[test]
fn a_log_is_repaired_after_a_gap_that_no_replica_can_fill() {
    for is_leader in [false, true] {
        let mut cluster = filled_with_segments();
        let leader = cluster.await_leader();
        let damaged = if is_leader { leader } else { others(leader)[0] };
        others(damaged).into_iter().for_each(|id| retain_minimum(cluster.node(id)));
        cluster.run(100);
        corrupt_running(&mut cluster, damaged, large(1));
        corrupt_running(&mut cluster, damaged, b"entry-7");
        assert!(!reads_offset(cluster.node(damaged), 27));
        cluster.run(5_000);
        assert!(!reads_offset(cluster.node(damaged), 1), "no replica has the first entry");
        assert!(reads_offset(cluster.node(damaged), 27), "the second entry is not repaired");
    }
}

/// The only replica with the entry is away, while the other one answers that the entry is too old.
#[test]
fn skipped_entries_are_requested_again() {
    let mut cluster = filled_with_segments();
    let leader = cluster.await_leader();
    let [damaged, away] = others(leader);
    retain_minimum(cluster.node(leader));
    cluster.isolated.insert(away);
    corrupt_running(&mut cluster, damaged, large(1));
    cluster.run(5_000);
    assert!(!reads_offset(cluster.node(damaged), 1), "no reachable replica has the entry");
    cluster.isolated.clear();
    cluster.run(5_000);
    assert!(reads_all(cluster.node(damaged)), "the entry is not repaired");
}

/// No follower can ever get the entry, so the leader could commit nothing any more.
#[test]
fn a_leader_that_has_lost_an_uncommitted_entry_steps_down() {
    let mut cluster = filled();
    let leader = cluster.await_leader();
    cluster.without_entries.extend(others(leader));
    cluster.node(leader).append(1, b"only here");
    cluster.run(100);
    assert_eq!(cluster.node(leader).group().role(), Role::Leader);
    // The disk answers a read for a follower in this way if the entry is corrupt.
    let first_index = cluster.node(leader).group().last_index();
    let unreadable = Input::Fetched { group: GROUP, first_index, entries: Some(Vec::new()) };
    cluster.node(leader).inputs.push(unreadable);
    cluster.run(10);
    assert_ne!(cluster.node(leader).group().role(), Role::Leader);
}

/// The lost entry was never committed, and a later leader has written others in its place.
#[test]
fn a_lost_tail_ends_when_a_later_leader_replaces_it() {
    let mut cluster = filled();
    let old = cluster.await_leader();
    cluster.isolated.insert(old);
    // The lost index is far after the end of the later leader's log.
    (1..10).for_each(|id| cluster.node(old).append(id, b"own"));
    cluster.node(old).append(10, b"own-last");
    cluster.run(200);
    let node = cluster.node(old);
    node.disk.run_maintenance(&node.syncer).unwrap();
    cluster.run(2_000);
    cluster.put(b"other");
    restart_corrupt(&mut cluster, old, &[b"own-last"]);
    assert!(cluster.node(old).group().lost_tail().is_some());
    cluster.isolated.clear();
    cluster.assert_converged();
    assert_eq!(cluster.node(old).group().lost_tail(), None);
}

/// One replica has the two missing entries. The other one has only the first, from an earlier term.
/// If that replica began each attempt, the entries would never match.
#[test]
fn a_repair_does_not_always_begin_with_an_abandoned_history() {
    // The replica with the right entries returns at each point of the round of requests.
    for away_ms in (200..600).step_by(40) {
        let mut cluster = filled();
        let stale = cluster.await_leader();
        cluster.isolated.insert(stale);
        cluster.node(stale).append(1, b"abandoned");
        cluster.node(stale).append(2, b"abandoned");
        cluster.run(2_000);
        // The first entry of the new term takes the place of the first abandoned one.
        for payload in [b"lost-1", b"lost-2", b"intact"] {
            cluster.put(payload);
        }
        cluster.run(500);
        let source = cluster.await_leader();
        let damaged = 6 - stale - source;
        let node = cluster.node(damaged);
        node.disk.run_maintenance(&node.syncer).unwrap();
        cluster.run(100);
        restart_corrupt(&mut cluster, damaged, &[b"lost-1", b"lost-2"]);
        cluster.without_entries.insert(stale);
        cluster.isolated = [source].into();
        cluster.run(away_ms);
        cluster.isolated.clear();
        cluster.run(5_000);
        assert!(reads_all(cluster.node(damaged)), "not repaired after a pause of {away_ms} ms");
    }
}

/// The journal gets the membership of the snapshot, and all entries before a membership count as
/// committed. So the uncommitted entries of the former leader must be gone by then.
#[test]
fn an_interrupted_snapshot_commits_no_entry_of_the_old_log() {
    let mut cluster = filled();
    let old = cluster.await_leader();
    let committed = cluster.node(old).group().committed();
    cluster.isolated.insert(old);
    (0..40).for_each(|id| cluster.node(old).append(id, b"own"));
    cluster.run(2_000);
    let leader = cluster.await_leader();
    cluster.node(leader).change(vec![Operation::Learner(replica(4))]);
    for n in 0..20 {
        cluster.put(large(n));
    }
    others(old).into_iter().for_each(|id| retain_minimum(cluster.node(id)));
    cluster.run(100);
    let snapshot = cluster.node(cluster.leader().unwrap()).group().start().index;
    assert!(snapshot > committed, "the former leader must need a snapshot");

    cluster.isolated.clear();
    while cluster.node(old).disk.log(GROUP).unwrap().reader().first_index() <= snapshot {
        cluster.run(10);
        // The write of the snapshot is the last one before the power fails.
        let node = cluster.node(old);
        node.is_sync_paused = node.group().term() > 1 && node.group().leader().is_some();
        assert!(cluster.time_ms < 60_000, "the snapshot does not arrive");
    }
    let node = cluster.nodes.remove(&old).unwrap();
    node.disk.dir().journal().sync().unwrap();
    node.fs.power_cut(|_| false);
    cluster.restart(old, &node.fs).unwrap();
    let group = cluster.node(old).group();
    assert!(group.start().index >= snapshot || group.committed() <= committed);
    cluster.assert_converged();
}
