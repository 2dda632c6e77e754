//! Applies random operations, crashes and disk faults to a log and compares it with a vector. The
//! seed determines everything. `QUIPU_SEED` is the first seed, and `QUIPU_MODEL_SEEDS` sets the
//! number of seeds.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::PathBuf;

use quipu_engine::storage::fs::{Fs as _, OpenMode};
use quipu_engine::storage::{
    Access, Config, DataDir, Entry, Error, Log, ShutdownKind, TailState, Tip,
};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::{Pending, SimFs};
use quipu_engine_testing::{number_variable, seed};

/// A possible content of the log after a crash. Entries up to `floor` are durable.
#[derive(Clone)]
struct History {
    entries: Vec<Entry>,
    floor: u64,
}

struct Model {
    seed: u64,
    random: Random,
    fs: SimFs,
    dir: Option<DataDir>,
    log: Option<Log>,
    /// The current content of the log.
    now: History,
    /// Older contents that can reappear after a crash, because truncations become durable with the
    /// next sync.
    before: Vec<History>,
    /// The log starts that are possible after a crash. The last one is the current one.
    starts: Vec<u64>,
    /// The number of rare events.
    seen: Seen,
    /// The first content that each index file had at a restart.
    index_files: BTreeMap<PathBuf, Vec<u8>>,
}

#[derive(Default, Debug)]
struct Seen {
    torn: u32,
    truncations_undone: u32,
    clean: u32,
    failed: u32,
    no_space: u32,
    rolled: u32,
    dropped: u32,
    /// Starts after a crash with frames in the redo log.
    replayed: u32,
    /// Rounds that found the redo log full.
    bypassed: u32,
}

fn config(seed: u64) -> Config {
    Config {
        segment_bytes: [6 * 1024, 8 * 1024, 20 * 1024][seed as usize % 3],
        spare_segments_max: seed as usize % 2,
        syncfs_threshold: if seed.is_multiple_of(5) { 1 } else { 9 },
        redo_file_bytes: [2 * 1024, 3 * 1024, 16 * 1024, 0][seed as usize % 7 % 4],
        redo_append_bytes_max: 4 * 1024,
        journal_rewrite_bytes: 2048,
        ..Config::tiny()
    }
}

impl Model {
    fn new(seed: u64) -> Self {
        let fs = SimFs::new();
        let dir = open_dir_with(&fs, config(seed)).unwrap();
        let log = dir.create_log(LOG, Tip::EMPTY, b"start").unwrap();
        log.sync().unwrap();
        Self {
            seed,
            random: Random::new(seed),
            fs,
            dir: Some(dir),
            log: Some(log),
            now: History { entries: Vec::new(), floor: 0 },
            before: Vec::new(),
            starts: vec![0],
            seen: Seen::default(),
            index_files: BTreeMap::new(),
        }
    }

    fn log(&mut self) -> &mut Log {
        self.log.as_mut().unwrap()
    }

    fn dir(&self) -> &DataDir {
        self.dir.as_ref().unwrap()
    }

    fn step(&mut self) {
        let op = self.random.below(100);
        if number_variable("QUIPU_MODEL_SEEDS") == Some(1) {
            let first = self.log().reader().first_index();
            eprintln!("{op}: log {first}..{}", self.log().tip().index);
        }
        match op {
            0..40 => self.append(),
            40..58 => self.sync(),
            58..61 => self.roll(),
            61..66 => self.truncate(),
            66..72 => self.retain(),
            72..79 => self.look_up(),
            79..81 => self.dir().run_maintenance(),
            81..82 => self.erase(),
            82..86 => self.crash(ShutdownKind::MachineCrash),
            86..89 => self.crash(ShutdownKind::ProcessCrash),
            89..92 => self.restart(),
            92..94 => self.fail_sync(),
            94..96 => self.fail_write(),
            _ => self.fill_disk(),
        }
    }

    fn check_tip(&mut self) {
        let tip = self.log().tip();
        let last =
            self.now.entries.last().map_or((0, 0), |e| (e.header.index, e.header.chain_checksum));
        assert_eq!(
            last,
            (tip.index, tip.chain_checksum),
            "the last entries of the model and the log differ"
        );
    }

    fn some_entries(&mut self) -> Vec<Entry> {
        let mut tip = self.log().tip();
        let count = 1 + self.random.below(4);
        let mut entries = Vec::new();
        for _ in 0..count {
            let records = self.random.below(4) as u32;
            let len = self.random.below(900) as usize;
            tip.term = tip.term.max(1) + u64::from(self.random.chance(3));
            let entry = next_entry(&tip, records, len);
            tip.index += 1;
            tip.end_offset = entry.header.end_offset();
            tip.append_time_ms = entry.header.append_time_ms;
            entries.push(entry);
        }
        entries
    }

    fn append(&mut self) {
        let mut entries = self.some_entries();
        let before = self.log().reader().segments().len();
        append_all(self.log(), &mut entries).unwrap();
        self.seen.rolled += (self.log().reader().segments().len() - before) as u32;
        self.now.entries.extend(entries);
    }

    fn sync(&mut self) {
        let last = self.log().tip().index;
        self.try_sync().unwrap();
        assert_eq!(self.log().synced_index(), last);
        self.now.floor = last;
        self.before.clear();
        if self.random.chance(30) {
            self.log().record_watermark().unwrap();
        }
        if self.random.chance(50) {
            self.dir().journal().sync().unwrap();
            self.starts.drain(..self.starts.len() - 1);
            self.log().reclaim().unwrap();
        }
    }

    /// Syncs the segments, or runs a round, which can use the redo log instead.
    fn try_sync(&mut self) -> Result<(), Error> {
        if self.random.chance(25) {
            return self.log().sync().map(drop);
        }
        sync_round(self.dir(), &self.log)
    }

    fn erase(&mut self) {
        self.dir().erase_copies().unwrap();
        self.log().reader().erase_reused_files().unwrap();
    }

    fn roll(&mut self) {
        roll(self.log()).unwrap();
    }

    fn truncate(&mut self) {
        let first = self.log().reader().first_index();
        let last = self.log().tip().index;
        let start = *self.starts.last().unwrap();
        let keeps_start = |log: &Log, index| {
            log.reader().tip_at(index, Access::Blocking).unwrap().end_offset >= start
        };
        let kept = first - 1 + self.random.below(last + 2 - first);
        if !keeps_start(self.log(), kept) {
            return;
        }
        self.before.push(self.now.clone());
        self.log().truncate_suffix(kept + 1, kept, Some(b"cut")).unwrap();
        self.now.entries.retain(|entry| entry.header.index <= kept);
        self.now.floor = self.now.floor.min(kept);
    }

    fn retain(&mut self) {
        let kept_bytes = 4 * config(self.seed).segment_bytes;
        self.log().set_size_limit(Some(kept_bytes));
        self.seen.dropped += self.log().retain(u64::MAX).unwrap() as u32;
        self.check_sizes();
        let start = self.log().reader().log_start_offset();
        self.starts.push(start);
        let end = self.log().tip().end_offset;
        if end > start && self.random.chance(20) {
            let offset = start + self.random.below(end - start + 1);
            self.log().advance_log_start(offset, u64::MAX).unwrap();
        }
        let start = self.log().reader().log_start_offset();
        self.starts.push(start);
    }

    fn look_up(&mut self) {
        let reader = self.log().reader();
        let first = reader.first_index();
        let kept: Vec<&Entry> =
            self.now.entries.iter().filter(|entry| entry.header.index >= first).collect();
        let start = reader.log_start_offset();
        let end = reader.log_end_offset();
        if end > start {
            let offset = start + self.random.below(end - start);
            let holds =
                |e: &&&Entry| e.header.base_offset <= offset && offset < e.header.end_offset();
            let expected = kept.iter().find(holds).unwrap().header.index;
            assert_eq!(reader.index_of_offset(offset, Access::Blocking).unwrap(), expected);
        }
        let time = self.random.below(10 * self.now.entries.len() as u64 + 20) as i64;
        let is_found = |e: &&&Entry| {
            e.header.append_time_ms >= time
                && e.header.record_count > 0
                && e.header.end_offset() > start
        };
        let expected = kept.iter().find(is_found);
        let expected = expected.map_or(end, |e| e.header.base_offset).max(start);
        let found = reader.offset_after(time, 0..i64::MAX, Access::Blocking).unwrap();
        assert_eq!(found.unwrap_or(start).max(start), expected);
    }

    fn crash(&mut self, class: ShutdownKind) {
        let redo = self.dir().redo_counts();
        self.seen.replayed += u32::from(redo.written_bytes > 0);
        self.seen.bypassed += redo.bypasses as u32;
        self.log = None;
        self.dir = None;
        if class == ShutdownKind::MachineCrash {
            let percent = [0, 10, 50, 90, 100][self.random.below(5) as usize];
            let random = &mut self.random;
            self.fs.power_cut(|_: &Pending| random.chance(percent));
        } else {
            self.fs.process_crash();
        }
        self.reopen();
    }

    /// Deletes index files, tears them, or puts back an earlier version.
    fn spoil_index_files(&mut self) {
        for path in self.fs.paths() {
            if path.extension().is_none_or(|extension| extension != "idx") {
                continue;
            }
            let file = self.fs.open(&path, OpenMode::Read).unwrap();
            let mut bytes = vec![0; file.length().unwrap() as usize];
            file.read_at(&mut bytes, 0).unwrap();
            let first_version =
                self.index_files.entry(path.clone()).or_insert_with(|| bytes.clone());
            let replacement = match self.random.below(6) {
                0 => None,
                1 => Some(&bytes[..bytes.len() / 2]),
                2 => Some(&first_version[..]),
                _ => continue,
            };
            self.fs.remove_file(&path).unwrap();
            if let Some(bytes) = replacement {
                self.fs
                    .open(&path, OpenMode::Create)
                    .unwrap()
                    .write_at(&[IoSlice::new(bytes)], 0)
                    .unwrap();
            }
        }
    }

    /// Compares the sizes by which retention decides with the entries of the model.
    fn check_sizes(&mut self) {
        let reader = self.log().reader();
        reader.used_bytes();
        let segments = reader.segments();
        let ends = segments.iter().skip(1).map(|next| next.base_index()).chain([u64::MAX]);
        for (segment, end) in segments.iter().zip(ends) {
            let mut expected = (segment.header().entries_position(), 0);
            for Entry { header, .. } in &self.now.entries {
                if (segment.base_index()..end).contains(&header.index) {
                    expected.0 += header.frame_bytes();
                    if header.record_count > 0 {
                        expected.1 += header.frame_bytes();
                    }
                }
            }
            assert_eq!(segment.used_bytes(), expected, "entries {}..{end}", segment.base_index());
        }
    }

    fn reopen(&mut self) {
        self.spoil_index_files();
        let dir = open_dir_with(&self.fs, config(self.seed)).unwrap();
        let (log, report) = dir.open_log(LOG).unwrap();
        assert!(report.faulty.is_empty(), "a crash must not corrupt the log: {report:?}");
        assert!(
            !matches!(report.case, TailState::CorruptMiddle | TailState::LostTail),
            "{report:?}"
        );
        self.seen.torn += u32::from(report.case != TailState::Whole);
        self.seen.clean += u32::from(report.class == ShutdownKind::Clean);
        let found = read_all(&log);
        let first = log.reader().first_index();
        let last = log.tip().index;
        let candidates = std::iter::once(&self.now).chain(self.before.iter().rev());
        let matching: Vec<(usize, &History)> = candidates
            .enumerate()
            .filter(|(_, history)| history.floor <= last && history.agrees(&found, first, last))
            .collect();
        let (number, history) = matching.first().unwrap_or_else(|| {
            let all = std::iter::once(&self.now).chain(&self.before);
            let differs = |h: &History| {
                let kept: Vec<Entry> =
                    h.entries.iter().filter(|e| e.header.index >= first).cloned().collect();
                summaries(&kept)
                    .into_iter()
                    .zip(summaries(&found))
                    .find(|(own, theirs)| own != theirs)
            };
            let all: Vec<_> = all.map(|h| (h.floor, h.entries.len(), differs(h))).collect();
            panic!("entries {first} to {last} match no (floor, length) of {all:?}; {report:?}")
        });
        self.seen.truncations_undone += u32::from(*number > 0);
        let mut entries = history.entries.clone();
        entries.retain(|entry| entry.header.index <= last);
        self.now = History { entries, floor: last };
        self.before.clear();
        let start = log.reader().log_start_offset();
        // Records before the start can be lost. Then it is the end of the log.
        let end = log.reader().log_end_offset();
        let is_expected = self.starts.iter().any(|expected| start == (*expected).min(end));
        assert!(is_expected, "log start {start}, expected {:?}", self.starts);
        self.starts = vec![start];
        (self.dir, self.log) = (Some(dir), Some(log));
    }

    /// Closes the log cleanly and opens it again. Nothing may be missing.
    fn restart(&mut self) {
        let dir = self.dir.take().unwrap();
        let log = self.log.take().unwrap();
        self.now.floor = log.tip().index;
        self.before.clear();
        self.starts.drain(..self.starts.len() - 1);
        dir.close_log(log).unwrap();
        dir.close().unwrap();
        if self.random.chance(50) {
            self.fs.power_cut(|_| false);
        }
        self.reopen();
    }

    fn fail_sync(&mut self) {
        self.append();
        self.fs.fail_sync(0);
        assert!(self.try_sync().is_err());
        self.seen.failed += 1;
        self.check_writes_fail();
        let class = if self.random.chance(50) {
            ShutdownKind::MachineCrash
        } else {
            ShutdownKind::ProcessCrash
        };
        self.crash(class);
    }

    fn fail_write(&mut self) {
        let kept = self.random.below(400) as usize;
        self.fs.fail_write(0, kept);
        let mut entries = self.some_entries();
        if append_all(self.log(), &mut entries).is_ok() {
            unreachable!("the injected write error must fail the append");
        }
        self.keep_appended(&entries);
        self.fs.fail_write(u64::MAX, 0);
        // The failed entries may still be on disk, because the result of a failed append is
        // unknown.
        let last = self.log().tip().index;
        let mut all = self.now.clone();
        all.entries.extend(entries.into_iter().filter(|entry| entry.header.index > last));
        self.before.push(all);
        // An error while a segment is created is harmless. An error while entries are written is
        // final.
        if self.dir().check().is_err() {
            self.seen.failed += 1;
            self.check_writes_fail();
            self.crash(ShutdownKind::ProcessCrash);
        }
    }

    /// Keeps the entries that a failed append has appended.
    fn keep_appended(&mut self, entries: &[Entry]) {
        let last = self.log().tip().index;
        let done = entries.iter().filter(|entry| entry.header.index <= last);
        self.now.entries.extend(done.cloned());
    }

    fn check_writes_fail(&mut self) {
        let mut entries = self.some_entries();
        let rejected = append_all(self.log(), &mut entries);
        assert!(matches!(rejected, Err(Error::Failed { .. })), "{rejected:?}");
        assert!(matches!(self.log().sync(), Err(Error::Failed { .. })));
    }

    fn fill_disk(&mut self) {
        let used: u64 = self.fs.used_bytes();
        self.fs.set_capacity(Some(used + self.random.below(2000)));
        for _ in 0..40 {
            let mut entries = self.some_entries();
            match append_all(self.log(), &mut entries) {
                Ok(()) => self.now.entries.extend(entries),
                Err(Error::NoSpace { .. }) => {
                    self.seen.no_space += 1;
                    self.keep_appended(&entries);
                    break;
                }
                Err(other) => panic!("{other}"),
            }
        }
        assert_eq!(read_all(self.log.as_ref().unwrap()).len(), self.kept_count());
        self.fs.set_capacity(None);
        self.append();
        self.sync();
    }

    fn kept_count(&self) -> usize {
        let first = self.log.as_ref().unwrap().reader().first_index();
        self.now.entries.iter().filter(|entry| entry.header.index >= first).count()
    }
}

impl History {
    /// Returns whether this history has the entries `found` from `first` to `last`.
    fn agrees(&self, found: &[Entry], first: u64, last: u64) -> bool {
        let own: Vec<Entry> = self
            .entries
            .iter()
            .filter(|e| first <= e.header.index && e.header.index <= last)
            .cloned()
            .collect();
        own.len() == found.len() && summaries(&own) == summaries(found)
    }
}

#[test]
fn a_log_behaves_like_a_vector_despite_disk_faults() {
    let count = number_variable("QUIPU_MODEL_SEEDS").unwrap_or(300);
    let seeds = seed()..seed() + count;
    let is_whole_run = count >= 300;
    let mut total = Seen::default();
    for seed in seeds {
        let run = std::panic::AssertUnwindSafe(|| {
            let mut model = Model::new(seed);
            for _ in 0..120 {
                model.step();
                model.check_tip();
            }
            model.seen
        });
        let seen = std::panic::catch_unwind(run).unwrap_or_else(|panic| {
            eprintln!("QUIPU_SEED={seed} QUIPU_MODEL_SEEDS=1 fails");
            std::panic::resume_unwind(panic)
        });
        total.torn += seen.torn;
        total.truncations_undone += seen.truncations_undone;
        total.clean += seen.clean;
        total.failed += seen.failed;
        total.no_space += seen.no_space;
        total.rolled += seen.rolled;
        total.dropped += seen.dropped;
        total.replayed += seen.replayed;
        total.bypassed += seen.bypassed;
    }
    if is_whole_run {
        let all = [total.torn, total.truncations_undone, total.clean, total.failed];
        let more = [total.no_space, total.rolled, total.dropped, total.replayed, total.bypassed];
        assert!(
            all.iter().chain(&more).all(|count| *count > 20),
            "some events are too rare: {total:?}"
        );
    }
    println!("{total:?}");
}
