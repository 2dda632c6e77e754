//! The offsets of keys in the ranges that reads by key have passed. See `read/by_key.rs`.
//!
//! Committed offsets only lose their records. So after retention, compaction or a repair, the index
//! has needless candidates at worst, just as after a collision of hashes.
//!
//! # Invariants
//! * A run has an entry for each record that its offsets had when they were read.
//! * No run contains a skipped offset, because a new skip or a new replica gets an empty index.
//! * A full index accepts no further runs. Dropping old ones would make each scan evict what the
//!   next one needs.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use quipu_engine::partition::{Handle, Opening};
use quipu_protocol::types::LogId;

/// The number of entries from which runs are not merged. A merge then takes about a millisecond.
const RUN_ENTRIES_MAX: usize = 256 << 10;
/// The memory of a run besides its entries, in bytes.
const RUN_BYTES: usize = 96;

/// The index of all replicas of a node.
#[derive(Debug)]
pub struct KeyIndex {
    shared: Arc<Shared>,
    logs: Mutex<HashMap<LogId, (History, Arc<LogKeys>)>>,
}

/// A replica, and the end of its last skip.
type History = (Opening, u64);

#[derive(Debug)]
struct Shared {
    /// Its seed is random, so that no client can choose keys that collide.
    hasher: RandomState,
    bytes: AtomicUsize,
    bytes_max: usize,
}

/// The index of one replica.
#[derive(Debug)]
pub(crate) struct LogKeys {
    shared: Arc<Shared>,
    /// By first offset. They do not overlap.
    runs: Mutex<BTreeMap<u64, Run>>,
    /// Held while records are read for the index, so that concurrent readers share that work.
    pub(crate) building: tokio::sync::Mutex<()>,
}

/// The keys of a range of offsets.
#[derive(Debug)]
struct Run {
    offsets: Range<u64>,
    /// The hash of a key and the distance of its record from the first offset, sorted.
    entries: Vec<(u32, u32)>,
}

impl KeyIndex {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let shared = Shared { hasher: RandomState::new(), bytes: AtomicUsize::new(0), bytes_max };
        Self { shared: Arc::new(shared), logs: Mutex::default() }
    }

    /// Returns the memory in use, and its limit.
    pub fn used_bytes(&self) -> (u64, u64) {
        (self.shared.bytes.load(Ordering::Relaxed) as u64, self.shared.bytes_max as u64)
    }

    pub(crate) fn of(&self, handle: &Handle) -> Arc<LogKeys> {
        let history = history_of(handle);
        let mut logs = self.logs.lock().expect("no thread panics with the lock");
        if let Some((known, keys)) = logs.get(&handle.log())
            && *known == history
        {
            return keys.clone();
        }
        let keys = Arc::new(LogKeys::new(self.shared.clone()));
        logs.insert(handle.log(), (history, keys.clone()));
        keys
    }

    /// Frees the memory for deleted records, and for the logs whose `replica` is gone.
    pub fn trim(&self, replica: impl Fn(LogId) -> Option<Handle>) {
        self.logs.lock().expect("no thread panics with the lock").retain(|log, (known, keys)| {
            let Some(handle) = replica(*log) else { return false };
            keys.remove_before(handle.log_start());
            *known == history_of(&handle)
        });
    }
}

fn history_of(handle: &Handle) -> History {
    (handle.opening(), handle.status().skipped.end)
}

impl LogKeys {
    fn new(shared: Arc<Shared>) -> Self {
        Self { shared, runs: Mutex::default(), building: tokio::sync::Mutex::default() }
    }

    pub(crate) fn hash(&self, key: &[u8]) -> u32 {
        self.shared.hasher.hash_one(key) as u32
    }

    pub(crate) fn is_full(&self) -> bool {
        self.shared.bytes.load(Ordering::Relaxed) >= self.shared.bytes_max
    }

    /// Returns the end of the indexed offsets that begin at `offset`, or `offset` without any.
    pub(crate) fn known_end(&self, offset: u64) -> u64 {
        let runs = self.lock();
        let mut end = offset;
        for run in overlapping(&runs, offset..u64::MAX) {
            if run.offsets.start > end {
                break;
            }
            end = run.offsets.end;
        }
        end
    }

    /// Returns the first indexed offset after `offset`.
    pub(crate) fn unknown_end(&self, offset: u64) -> u64 {
        self.lock().range(offset + 1..).next().map_or(u64::MAX, |(start, _)| *start)
    }

    /// Returns the first of `offsets` whose key may have this hash.
    pub(crate) fn first(&self, hash: u32, offsets: Range<u64>) -> Option<u64> {
        let runs = self.lock();
        overlapping(&runs, offsets.clone()).find_map(|run| run.candidates(hash, &offsets).next())
    }

    /// Returns the last of `offsets` whose key may have this hash.
    pub(crate) fn last(&self, hash: u32, offsets: Range<u64>) -> Option<u64> {
        let runs = self.lock();
        let mut found = overlapping(&runs, offsets.clone()).rev();
        found.find_map(|run| run.candidates(hash, &offsets).next_back())
    }

    /// Remembers the hashes and offsets of all keys in `offsets`, unless another reader was faster.
    pub(crate) fn add(&self, offsets: Range<u64>, keys: &[(u32, u64)]) {
        if self.is_full() || offsets.is_empty() || !fits_one_run(&offsets) {
            return;
        }
        let entry = |(hash, offset): &(u32, u64)| (*hash, (offset - offsets.start) as u32);
        let mut entries = Vec::from_iter(keys.iter().map(entry));
        entries.sort_unstable();
        let mut runs = self.lock();
        if overlapping(&runs, offsets.clone()).next().is_some() {
            return;
        }
        let mut run = Run { offsets, entries };
        while let Some((&start, earlier)) = runs.range(..run.offsets.start).next_back()
            && earlier.may_absorb(&run)
        {
            let earlier = runs.remove(&start).expect("the run was just found");
            self.shared.bytes.fetch_sub(earlier.bytes(), Ordering::Relaxed);
            run = earlier.absorb(&run);
        }
        self.shared.bytes.fetch_add(run.bytes(), Ordering::Relaxed);
        runs.insert(run.offsets.start, run);
    }

    fn remove_before(&self, offset: u64) {
        let mut runs = self.lock();
        while let Some(first) = runs.first_entry()
            && first.get().offsets.end <= offset
        {
            self.shared.bytes.fetch_sub(first.remove().bytes(), Ordering::Relaxed);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Run>> {
        self.runs.lock().expect("no thread panics with the lock")
    }
}

impl Drop for LogKeys {
    fn drop(&mut self) {
        self.remove_before(u64::MAX);
    }
}

impl Run {
    fn bytes(&self) -> usize {
        RUN_BYTES + size_of_val(&*self.entries)
    }

    fn candidates(&self, hash: u32, offsets: &Range<u64>) -> impl DoubleEndedIterator<Item = u64> {
        let offset_of = |distance: u32| self.offsets.start + u64::from(distance);
        let place = |offset| {
            let is_before = |entry: &(u32, u32)| (entry.0, offset_of(entry.1)) < (hash, offset);
            self.entries.partition_point(is_before)
        };
        let found = &self.entries[place(offsets.start)..place(offsets.end)];
        found.iter().map(move |(_, distance)| offset_of(*distance))
    }

    /// Only runs of similar size are merged, so that an entry is copied a few times in all.
    fn may_absorb(&self, next: &Self) -> bool {
        self.offsets.end == next.offsets.start
            && self.entries.len() <= 2 * next.entries.len() + 16
            && self.entries.len() + next.entries.len() <= RUN_ENTRIES_MAX
            && fits_one_run(&(self.offsets.start..next.offsets.end))
    }

    fn absorb(mut self, next: &Self) -> Self {
        let shift = (next.offsets.start - self.offsets.start) as u32;
        self.entries.reserve_exact(next.entries.len());
        self.entries.extend(next.entries.iter().map(|(hash, distance)| (*hash, distance + shift)));
        // Unlike the unstable sort, this one merges two sorted parts in linear time.
        self.entries.sort();
        self.offsets.end = next.offsets.end;
        self
    }
}

fn fits_one_run(offsets: &Range<u64>) -> bool {
    u32::try_from(offsets.end - offsets.start).is_ok()
}

/// Returns the runs that contain some of `offsets`, in order.
fn overlapping(
    runs: &BTreeMap<u64, Run>,
    offsets: Range<u64>,
) -> impl DoubleEndedIterator<Item = &Run> {
    let first = match runs.range(..=offsets.start).next_back() {
        Some((start, run)) if run.offsets.end > offsets.start => *start,
        _ => offsets.start,
    };
    let starts = if offsets.is_empty() { 0..0 } else { first..offsets.end };
    runs.range(starts).map(|(_, run)| run)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn hash_at(offset: u64) -> u32 {
        (offset * offset % 7) as u32
    }

    fn add(keys: &LogKeys, offsets: Range<u64>) {
        keys.add(offsets.clone(), &Vec::from_iter(offsets.map(|at| (hash_at(at), at))));
    }

    proptest! {
        #[test]
        fn indexed_offsets_have_exactly_their_keys(reads in vec((0..200_u64, 1..30_u64), 0..60)) {
            let keys = LogKeys::new(KeyIndex::new(usize::MAX).shared);
            let mut is_known = [false; 300];
            for (start, length) in reads {
                let start = keys.known_end(start).min(250);
                let end = keys.unknown_end(start).min(start + length);
                add(&keys, start..end);
                let range = &mut is_known[start as usize..end as usize];
                if !range.contains(&true) {
                    range.fill(true);
                }
            }
            for start in 0..250 {
                let end = (start..).find(|at| !is_known[*at as usize]).unwrap();
                prop_assert_eq!(keys.known_end(start), end);
                for hash in 0..7 {
                    let found = || (start..end).filter(|at| hash_at(*at) == hash);
                    prop_assert_eq!(keys.first(hash, start..end), found().next());
                    prop_assert_eq!(keys.last(hash, start..end), found().next_back());
                }
            }
        }
    }

    #[test]
    fn single_records_are_merged_until_the_index_is_full_and_their_memory_is_freed() {
        let index = KeyIndex::new(80_000);
        let keys = LogKeys::new(index.shared.clone());
        (0..20_000).for_each(|offset| add(&keys, offset..offset + 1));
        assert!((9_500..=10_000).contains(&keys.known_end(0)), "{}", keys.known_end(0));
        assert!(keys.is_full() && keys.lock().len() < 20);
        keys.remove_before(9_000);
        assert!(!keys.is_full() && keys.known_end(0) == 0 && keys.known_end(9_000) > 9_000);
        drop(keys);
        assert_eq!(index.used_bytes().0, 0);
    }
}
