//! Corrupts a segment of a log, opens its data directory, reads all entries and scrubs the log.
//! Only appended entries may be returned. A second recovery must have the same result.

use quipu::storage::Entry;
use quipu_engine_testing::sim_fs::SimFs;

use super::edits;
use super::sample::{Sample, check_append, log_id, open_dir, open_log, ranges, read, scrub};

thread_local! {
    static SAMPLE: Sample = Sample::new();
}

/// The first byte selects the segment and the kind of corruption. The rest are the new bytes.
pub(crate) fn run(input: &[u8]) {
    let Some((flags, input)) = input.split_first() else { return };
    SAMPLE.with(|sample| {
        let fs = sample.fs.fork();
        let known = sample.damage(&fs, *flags, input);
        check(&fs, known);
    });
}

fn check(fs: &SimFs, known: Option<&[Entry]>) {
    let dir = open_dir(fs);
    let Some((log, report)) = open_log(&dir) else { return };
    let before = read(&log, known);
    scrub(&log, &before);
    assert_eq!(read(&log, known), before, "scrubbing must change nothing");
    drop((log, dir));
    fs.power_cut(|_| true);
    let fs = &edits::fresh_copy(fs);
    // After another reboot, recovery checks the sealed segments again.
    fs.power_cut(|_| true);
    let dir = open_dir(fs);
    let (mut log, again) = dir.open_log(log_id()).expect("the log must open again");
    assert_eq!(ranges(&again), ranges(&report));
    assert_eq!(read(&log, known), before, "a second recovery must have the same result");
    check_append(&mut log);
}
