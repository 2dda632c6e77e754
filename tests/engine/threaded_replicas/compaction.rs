//! Random runs of compaction: passes with little memory, replicas that are cut off, lose power or
//! copy records, and leaders that change. The checker knows all records, and nothing of compaction.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::partition::{
    Acks, Command, Compact, CompactError, Handle, Pass, RecordTransfer, RequestError,
    TransferredRecords, compact, compacted_before,
};
use quipu_engine::raft::Durability;
use quipu_engine::storage::fs::Fs;
use quipu_engine::storage::{Access, Entry, Kind};
use quipu_engine_testing::partitions::{Partitions, Setup, partition};
use quipu_engine_testing::sim_fs::SimFs;
use quipu_engine_testing::{block_until, number_variable, seed};
use quipu_protocol::batch::{BatchBuilder, Codec, Limits, Record, Scratch, verify_stored};
use quipu_protocol::types::NodeId;
use tokio::task::JoinSet;
use tokio::time::timeout;

const KEYS: u64 = 12;
/// Enough for a few keys, so that most passes are incomplete.
const MEMORY_BYTES: u64 = 300;

/// A random number generator (xorshift64*).
struct Random(Cell<u64>);

impl Random {
    fn below(&self, bound: u64) -> u64 {
        let mut state = self.0.get();
        state ^= state >> 12;
        state ^= state << 25;
        state ^= state >> 27;
        self.0.set(state);
        (state.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 11) % bound
    }

    fn chance(&self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

type Table = BTreeMap<u64, u64>;

struct World {
    random: Random,
    disks: [SimFs; 3],
    /// `None` only while the nodes restart.
    cluster: Option<Partitions>,
    /// Key and value of each record, by offset. Without a value, the record deletes the key.
    history: Vec<(u64, Option<u64>)>,
    cut_off: Option<NodeId>,
    copies: Cell<u64>,
    deletions: u64,
}

impl World {
    fn start(seed: u64) -> Self {
        let disks = [1, 2, 3].map(|_| SimFs::new());
        let setup = setup(&disks);
        let cluster = Some(Partitions::create(Path::new("/nodes"), &setup));
        let random = Random((seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1).into());
        Self {
            random,
            disks,
            cluster,
            history: Vec::new(),
            cut_off: None,
            copies: Cell::new(0),
            deletions: 0,
        }
    }

    fn cluster(&self) -> &Partitions {
        self.cluster.as_ref().unwrap()
    }

    fn handles(&self) -> Vec<Handle> {
        self.cluster().handles.iter().map(|handles| handles[0].clone()).collect()
    }

    fn any_handle(&mut self) -> Handle {
        let n = self.random.below(3) as usize;
        self.handles().swap_remove(n)
    }

    fn truth(&self, end: u64) -> Table {
        let mut table = Table::new();
        self.history[..end as usize].iter().for_each(|record| put(&mut table, *record));
        table
    }

    /// Calls the leader until it accepts the request. While it waits, replicas copy the records
    /// that they lack: a majority can need them.
    async fn with_leader<T>(
        &self,
        call: impl AsyncFn(&Handle) -> Result<T, RequestError>,
    ) -> Option<T> {
        loop {
            let leader = self.cluster().leader(0);
            let mut called = pin!(call(leader));
            let called = loop {
                match timeout(Duration::from_millis(50), &mut called).await {
                    Ok(called) => break called,
                    Err(_) => self.copy_records(),
                }
            };
            match called {
                Ok(done) => return Some(done),
                Err(RequestError::Unknown) => return None,
                Err(error) => assert!(error.is_retriable(), "{error}"),
            }
        }
    }

    async fn append(&mut self) {
        self.append_batch(1 + self.random.below(4)).await;
    }

    async fn append_batch(&mut self, count: u64) {
        let mut builder = BatchBuilder::new(Limits::default());
        let mut records = Vec::new();
        for _ in 0..count {
            // Keys that change seldom show mistakes that later records would hide.
            let key =
                if self.random.chance(70) { self.random.below(3) } else { self.random.below(KEYS) };
            let value = (!self.random.chance(30)).then_some(self.history.len() as u64 * 10 + key);
            let bytes = value.map(|value| value.to_le_bytes().repeat(40));
            let key_bytes = key.to_le_bytes();
            let record =
                Record { key: Some(&key_bytes), value: bytes.as_deref(), ..Record::default() };
            builder.append(&record).unwrap();
            records.push((key, value));
        }
        let payload = builder.build(Codec::None).unwrap();
        let crc = crc32fast::hash(&payload);
        let entry =
            Entry::new(Kind::Records, 0, 0, payload, crc).with_records(0, records.len() as u32);
        let stored =
            self.with_leader(async |leader| leader.append(entry.clone(), Acks::Quorum).await);
        if stored.await.is_none() {
            // The next leader has the records or will never have them.
            let end = self.with_leader(async |leader| leader.read_index().await).await.unwrap();
            if end == self.history.len() as u64 {
                return;
            }
        }
        self.history.extend(records);
    }

    /// Decides like the leader's task, with every time already over.
    async fn decide(&mut self) {
        let state = self.with_leader(async |leader| leader.compaction().await).await.unwrap();
        let end = self.history.len() as u64;
        let mut next =
            Compact { before: state.before + self.random.below(end + 1 - state.before), ..state };
        next.deleted_before =
            state.deleted_before.max(state.finished_before.min(end.saturating_sub(1)));
        if self.cut_off.is_none() && state.may_ask() {
            let boundaries =
                self.handles().into_iter().map(|handle| compacted_before(handle.reader()));
            next.finished_before = state.finished_before.max(boundaries.min().unwrap());
        }
        self.deletions = next.deleted_before;
        let command = async |leader: &Handle| leader.command(Command::Compact(next)).await;
        let _ = self.with_leader(command).await;
    }

    async fn run_pass(&mut self) {
        let handle = self.any_handle();
        let goal = handle.compaction().await.unwrap();
        if !handle.reader().missing_records().is_empty() {
            return;
        }
        let memory = 64 + self.random.below(MEMORY_BYTES) as usize;
        let pass = move || compact(&handle, &goal, memory, &mut |_| {});
        match tokio::task::spawn_blocking(pass).await.unwrap() {
            Ok(_) | Err(CompactError::Changed) => {}
            Err(error) => panic!("{error}"),
        }
    }

    /// Copies a part of the records that a replica lacks from another one.
    fn copy_records(&self) {
        let handles = self.handles();
        let reachable = |n: &usize| self.cut_off != Some(NodeId(*n as u64 + 1));
        let reachable: Vec<usize> = (0..3).filter(reachable).collect();
        for n in &reachable {
            let reader = handles[*n].reader();
            for range in reader.missing_records() {
                let mut copy = RecordTransfer::new(reader, range.clone()).unwrap();
                // The end of a long range can follow later.
                for _ in 0..1 + self.random.below(10) {
                    let from = reachable[self.random.below(reachable.len() as u64) as usize];
                    let Some(offsets) = copy.wanted().filter(|_| from != *n) else { continue };
                    if let Ok(found) =
                        TransferredRecords::read(handles[from].committed(), offsets, 500)
                    {
                        copy.add(&found).unwrap();
                    }
                }
                if copy.wanted() != Some(range) {
                    copy.finish().unwrap();
                    self.copies.set(self.copies.get() + 1);
                }
            }
        }
    }

    /// Cuts off a follower, or connects it again.
    fn change_network(&mut self) {
        let network = self.cluster().network.clone();
        match self.cut_off.take() {
            Some(_) => network.reconnect(),
            None => {
                let leader = self.cluster().leader(0).status().leader.unwrap().node();
                let node = NodeId((leader.0 + self.random.below(2)) % 3 + 1);
                network.isolate(node);
                self.cut_off = Some(node);
            }
        }
    }

    /// All nodes lose power at any moment.
    fn lose_power(&mut self) {
        let disks = self.disks.each_ref().map(SimFs::fork);
        drop(self.cluster.take());
        for disk in &disks {
            disk.power_cut(|_| self.random.chance(50));
        }
        self.disks = disks;
        self.cut_off = None;
        self.cluster = Some(Partitions::start(Path::new("/nodes"), &setup(&self.disks)));
    }

    /// Reads the partition from one replica, or from several if `may_change`, and compares the
    /// table. Returns the offset after the last record.
    fn check(&mut self, may_change: bool, context: &str) -> u64 {
        let handles = self.handles();
        let mut n = self.random.below(3) as usize;
        let (mut table, mut next, mut seen) = (Table::new(), 0, 0);
        loop {
            if may_change && self.random.chance(50) {
                n = self.random.below(3) as usize;
            }
            let handle = &handles[n];
            let before = handle.reader().compacted().replaced_before;
            let Ok(fetched) = handle.fetch(next..u64::MAX, 400, Access::Blocking) else { break };
            seen = seen.max(before).max(handle.reader().compacted().replaced_before);
            if fetched.next_offset == next {
                break;
            }
            for entry in &fetched.batches {
                for (offset, record) in records_of(entry) {
                    assert_eq!(self.history[offset as usize], record, "{context}: offset {offset}");
                    if offset >= next {
                        put(&mut table, record);
                    }
                }
            }
            next = fetched.next_offset;
        }
        if next >= seen {
            assert_eq!(table, self.truth(next), "{context}: node {} at {next}", n + 1);
        }
        next
    }
}

fn setup(disks: &[SimFs; 3]) -> Setup {
    let mut setup = Setup::for_tests(1, Durability::Fsync);
    setup.storage.segment_bytes = 8 << 10;
    setup.fs = disks.each_ref().map(|disk| -> Arc<dyn Fs> { Arc::new(disk.clone()) });
    setup
}

fn put(table: &mut Table, (key, value): (u64, Option<u64>)) {
    match value {
        Some(value) => drop(table.insert(key, value)),
        None => drop(table.remove(&key)),
    }
}

fn records_of(entry: &Entry) -> Vec<(u64, (u64, Option<u64>))> {
    let mut scratch = Scratch::default();
    let batch =
        verify_stored(&entry.payload, None, entry.header.record_count, &mut scratch).unwrap();
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes[..8].try_into().unwrap());
    let record = |record: quipu_protocol::batch::RecordView<'_>| {
        let offset = entry.header.base_offset + u64::from(record.offset_delta);
        (offset, (number(record.key.unwrap()), record.value.map(number)))
    };
    batch.records().map(record).collect()
}

async fn run(seed: u64) -> (u64, u64) {
    let mut world = World::start(seed);
    for step in 0..400 {
        let context = format!("seed {seed}, step {step}");
        match world.random.below(100) {
            0..40 => world.append().await,
            40..50 => world.decide().await,
            50..70 => world.run_pass().await,
            70..80 => {
                let node = NodeId(1 + world.random.below(3));
                world.cluster().host(node).retain(&[partition(0)]);
            }
            80..83 => world.change_network(),
            83 => world.lose_power(),
            84..92 => world.copy_records(),
            _ => {
                world.check(true, &context);
            }
        }
        world.check(false, &context);
    }
    // Everything works again.
    if world.cut_off.is_some() {
        world.change_network();
    }
    let end = world.history.len() as u64;
    block_until("all records on all replicas", || {
        world.copy_records();
        world.handles().iter().all(|handle| handle.status().high_watermark == end).then_some(())
    });
    (0..20).for_each(|_| assert_eq!(world.check(true, "the end"), end, "seed {seed}"));
    (world.copies.get(), world.deletions)
}

/// `QUIPU_SEED` is the first seed, and `QUIPU_SIM_SEEDS` their number. Timing decides whether a run
/// copies records, so further runs follow until one has done so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_table_ever_differs_from_the_history() {
    const FURTHER_RUNS_MAX: u64 = 30;
    let first = seed();
    let end = first + number_variable("QUIPU_SIM_SEEDS").unwrap_or(3);
    let mut totals = (0, 0);
    for seed in first..end + FURTHER_RUNS_MAX {
        if seed >= end && totals.0 > 0 && totals.1 > 0 {
            return;
        }
        let done = timeout(Duration::from_secs(120), run(seed)).await;
        let (copies, deletions) = done.unwrap_or_else(|_| panic!("seed {seed} hangs"));
        println!("seed {seed}: {copies} copies, tombstones before {deletions} are gone");
        totals = (totals.0 + copies, totals.1 + deletions);
    }
    panic!("the runs must copy records and delete tombstones");
}

/// The former leader has more entries than the snapshot of the next one, but they were never
/// committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_leader_gets_the_compacted_records_although_its_log_is_longer() {
    let mut world = World::start(1);
    world.append().await;
    let former = world.cluster().leader(0).clone();
    let node = former.status().leader.unwrap().node();
    world.cluster().network.isolate(node);
    world.cut_off = Some(node);
    let mut lost = JoinSet::new();
    for _ in 0..300 {
        let former = former.clone();
        lost.spawn(async move { former.command(Command::Compact(Compact::default())).await });
    }
    block_until("the next leader", || {
        let mut others = world.handles().into_iter().filter_map(|handle| handle.status().leader);
        (others.any(|leader| leader.node() != node) && !former.is_leader()).then_some(())
    });
    let others: Vec<_> = (1..=3).map(NodeId).filter(|other| *other != node).collect();
    let first_index =
        |world: &World, node: &NodeId| world.handles()[node.0 as usize - 1].reader().first_index();
    while others.iter().any(|other| first_index(&world, other) < 10) {
        world.append().await;
        world.decide().await;
        world.run_pass().await;
        others.iter().for_each(|other| world.cluster().host(*other).retain(&[partition(0)]));
    }
    assert!(others.iter().all(|other| first_index(&world, other) < former.reader().last_index()));
    world.change_network();
    let end = world.history.len() as u64;
    block_until("all records on the former leader", || {
        world.copy_records();
        (former.status().high_watermark == end).then_some(())
    });
    assert_eq!(former.reader().log_start_offset(), 0);
    (0..20).for_each(|_| assert_eq!(world.check(false, "the end"), end));
}

/// The offset is that of another cluster, from which this one has taken over. A replica that is
/// down can have the key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tombstones_stay_until_all_replicas_of_this_cluster_have_compacted() {
    let mut world = World::start(1);
    while world.truth(world.history.len() as u64).len()
        == world.history.iter().map(|r| r.0).collect::<BTreeSet<_>>().len()
    {
        world.append().await;
    }
    let end = world.history.len() as u64;
    let leader = world.cluster().leader(0);
    block_until("the records", || (leader.status().high_watermark == end).then_some(()));
    for (finished_before, has_tombstones) in [(0, true), (end, false)] {
        let goal = Compact { before: end, deleted_before: end, finished_before, finished_ms: 0 };
        compact(leader, &goal, 1 << 20, &mut |_| {}).unwrap();
        assert_eq!(leader.reader().compacted().first_deletion < end, has_tombstones);
    }
}

/// The pass has noted only the keys of the newest records. It would keep the older ones, and count
/// them as compared.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pass_ends_if_a_repair_brings_back_replaced_records() {
    let mut world = World::start(1);
    let mut ends = Vec::new();
    for _ in 0..2 {
        for _ in 0..5 {
            world.append().await;
        }
        ends.push(world.history.len() as u64);
    }
    let handles = world.handles();
    let has_all = |handle: &Handle| handle.status().high_watermark == ends[1];
    block_until("the records", || handles.iter().all(has_all).then_some(()));
    let goal = |before| Compact { before, ..Compact::default() };
    let log = handles[0].committed();
    assert!(compact(&handles[0], &goal(ends[0]), 1 << 10, &mut |_| {}).unwrap().removed > 0);
    assert_eq!(compacted_before(log.reader), 0, "a new replica would get the replaced records");
    let mut pass = Pass::begin(&|| log, &goal(ends[1]), 1 << 10, &mut |_| {}).unwrap();
    let mut repair = RecordTransfer::new(log.reader, 0..ends[0]).unwrap();
    while let Some(offsets) = repair.wanted() {
        repair
            .add(&TransferredRecords::read(handles[1].committed(), offsets, 1 << 20).unwrap())
            .unwrap();
    }
    repair.finish().unwrap();
    assert!(matches!(pass.write_file(&|| log, &mut |_| {}), Err(CompactError::Changed)));
    assert_eq!(log.reader.compacted().compared_before, 0);
}

/// The first two records of the batch are then in a compacted file and also in a segment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pass_reads_each_record_once_after_a_copy_has_ended_within_a_batch() {
    let mut world = World::start(1);
    world.append_batch(4).await;
    let handles = world.handles();
    block_until("the records", || handles.iter().all(|it| it.status().high_watermark == 4));
    let mut copy = RecordTransfer::new(handles[0].reader(), 0..2).unwrap();
    copy.add(&TransferredRecords::read(handles[1].committed(), 0..2, 1 << 20).unwrap()).unwrap();
    assert_eq!(copy.finish().unwrap(), 2);
    let goal = Compact { before: 4, ..Compact::default() };
    assert_eq!(compact(&handles[0], &goal, 1 << 10, &mut |_| {}).unwrap().records, 4);
    (0..20).for_each(|_| assert_eq!(world.check(false, "the end"), 4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_are_deleted_during_a_pass_do_not_count_as_damaged() {
    let mut world = World::start(1);
    for _ in 0..60 {
        world.append().await;
    }
    let end = world.history.len() as u64;
    let leader = world.cluster().leader(0).clone();
    block_until("the records", || (leader.status().high_watermark == end).then_some(()));
    let log = &|| leader.committed();
    let goal = Compact { before: end, ..Compact::default() };
    let mut pass = Pass::begin(log, &goal, 1 << 10, &mut |_| {}).unwrap();
    assert!(pass.write_file(log, &mut |_| {}).unwrap());
    world.with_leader(async |leader| leader.delete_records(end).await).await;
    block_until("the deletion of the segments", || {
        (1..=3).for_each(|node| world.cluster().host(NodeId(node)).retain(&[partition(0)]));
        (leader.reader().segments()[0].base_offset() == end).then_some(())
    });
    while pass.write_file(log, &mut |_| {}).unwrap() {}
    assert_eq!(leader.reader().missing_records(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a release build and 2 GB of disk space"]
async fn twenty_million_keys_are_compacted_in_64_mib() {
    const KEYS: u64 = 20_000_000;
    const BATCH: u64 = 10_000;
    let root = tempfile::tempdir().unwrap();
    let mut setup = Setup::for_tests(1, Durability::Fsync);
    setup.storage.segment_bytes = 64 << 20;
    let cluster = Partitions::create(root.path(), &setup);
    // Each tenth key has a second record.
    let end = KEYS + KEYS / 10;
    let key_at = |offset: u64| if offset < KEYS { offset } else { (offset - KEYS) * 10 };
    for first in (0..end).step_by(BATCH as usize) {
        let mut builder = BatchBuilder::new(Limits::default());
        for offset in first..first + BATCH {
            let (key, value) = (key_at(offset).to_le_bytes(), offset.to_le_bytes());
            builder
                .append(&Record { key: Some(&key), value: Some(&value), ..Record::default() })
                .unwrap();
        }
        let payload = builder.build(Codec::None).unwrap();
        let crc = crc32fast::hash(&payload);
        let entry = Entry::new(Kind::Records, 0, 0, payload, crc).with_records(0, BATCH as u32);
        cluster.leader(0).append(entry, Acks::Quorum).await.unwrap();
    }
    let leader = cluster.leader(0);
    let goal = Compact { before: end, ..Compact::default() };
    let passes = (1..).find(|_| compact(leader, &goal, 64 << 20, &mut |_| {}).unwrap().is_complete);
    println!("{passes:?} passes");
    let (mut next, mut count) = (0, 0);
    while next < end {
        let fetched = leader.fetch(next..end, 1 << 20, Access::Blocking).unwrap();
        for (offset, record) in fetched.batches.iter().flat_map(records_of) {
            assert_eq!(record, (key_at(offset), Some(offset)));
            assert!(offset >= KEYS || offset % 10 != 0, "the record at {offset} was replaced");
            count += 1;
        }
        next = fetched.next_offset;
    }
    assert_eq!(count, KEYS);
}
