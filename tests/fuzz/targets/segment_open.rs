//! Like `log_open`, but keeps the data directory open between runs. This is much faster and
//! includes nearly all checks.

use std::cell::RefCell;

use quipu::storage::{DataDir, Entry, RecordKind};
use quipu_engine_testing::sim_fs::SimFs;

use super::sample::{Sample, check_append, log_id, open_dir, open_log, ranges, read, scrub};

/// Bit of the first byte: a power failure loses all unsynced data before the log is opened again.
const POWER_CUT: u8 = 16;

/// An open data directory and the initial content of its disk.
struct ReusedDir {
    dir: DataDir,
    fs: SimFs,
    before: SimFs,
}

thread_local! {
    static SAMPLE: Sample = Sample::new();
    static REUSED: RefCell<Option<ReusedDir>> = const { RefCell::new(None) };
}

impl ReusedDir {
    fn new(sample: &Sample) -> Self {
        let fs = sample.fs.fork();
        let dir = open_dir(&fs);
        let before = fs.fork();
        Self { dir, fs, before }
    }

    /// Returns false if the journal was changed, because this cannot be reverted.
    fn is_reusable(&self) -> bool {
        let kinds = [RecordKind::LogStart, RecordKind::Watermark, RecordKind::Closed];
        kinds.into_iter().all(|kind| self.dir.journal().get(log_id(), kind).is_none())
    }
}

/// The first byte selects the segment and the kind of corruption. The rest are the new bytes.
pub(crate) fn run(input: &[u8]) {
    let Some((flags, input)) = input.split_first() else { return };
    SAMPLE.with(|sample| {
        let kept = REUSED.take().filter(ReusedDir::is_reusable);
        let reused = kept.unwrap_or_else(|| ReusedDir::new(sample));
        reused.fs.put_back(&reused.before);
        let known = sample.damage(&reused.fs, *flags, input);
        check(&reused, known, *flags & POWER_CUT != 0);
        reused.dir.check().expect("the simulated disk must not fail");
        REUSED.set(Some(reused));
    });
}

fn check(reused: &ReusedDir, known: Option<&[Entry]>, has_power_cut: bool) {
    let Some((log, report)) = open_log(&reused.dir) else { return };
    let before = read(&log, known);
    scrub(&log, &before);
    assert_eq!(read(&log, known), before, "scrubbing must change nothing");
    drop(log);
    if has_power_cut {
        reused.fs.power_cut(|_| false);
    }
    let (mut log, again) = reused.dir.open_log(log_id()).expect("the log must open again");
    assert_eq!(ranges(&again), ranges(&report));
    assert_eq!(read(&log, known), before, "a second recovery must have the same result");
    check_append(&mut log);
}
