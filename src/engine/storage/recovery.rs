//! Decides what to do with invalid data after a restart.
//!
//! The difficult question is the meaning of invalid bytes at the end of a log. After a power
//! failure, unsynced bytes may be missing in any order. This is a torn tail: it was never
//! acknowledged and is truncated. Missing synced bytes are corruption: they are never truncated,
//! but reported and repaired from another replica. A valid entry after the invalid bytes proves
//! neither.
//!
//! The durable watermark distinguishes them. Every entry has the highest index that was on disk
//! when it was written, and the meta journal gets the same a moment later. [`decide`] is
//! the whole rule, without I/O.
//!
//! | first invalid data | valid entries after it | meaning | action |
//! |---|---|---|---|
//! | after the watermark | none | torn tail | truncate |
//! | after the watermark | some, maybe not synced | torn tail, written out of order | truncate |
//! | up to the watermark | some, up to or right after it | corrupt middle | mark as faulty |
//! | up to the watermark | none | lost durable tail | mark as faulty |
//!
//! Only the last segment can have a torn tail: an older one was synced before its successor got its
//! name.

use std::path::Path;
use std::time::Duration;

use quipu_protocol::types::LogId;

use super::error::Corruption;
use super::scan::{EntryRun, Scan};

/// Type of the last shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ShutdownKind {
    /// The directory was closed.
    Clean,
    /// The process ended, but the machine kept running: all written data is there, synced or not.
    ProcessCrash,
    /// The machine stopped: unsynced data may be missing.
    MachineCrash,
}

/// State of the end of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum TailState {
    /// All entries are valid, and nothing follows them.
    Whole,
    /// Bytes that were never known to be synced were truncated.
    TornTail,
    /// As `TornTail`, with valid entries among the truncated bytes.
    TornReordered,
    /// Durable entries are corrupt, and later ones are valid.
    CorruptMiddle,
    /// The last durable entries are corrupt or missing.
    LostTail,
}

/// Durable entries that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct FaultyRange {
    /// First unreadable index.
    pub first_index: u64,
    /// Last unreadable index, inclusive.
    pub last_index: u64,
    /// The failed check.
    pub damage: Corruption,
}

/// Result of a log's recovery.
#[derive(Debug, Clone, serde::Serialize)]
pub struct RecoveryReport {
    pub log: LogId,
    /// Type of the last shutdown.
    pub class: ShutdownKind,
    /// State of the end of the log.
    pub case: TailState,
    /// Highest index known to have been on disk before.
    pub watermark: u64,
    /// Last index after recovery, including lost entries that were acknowledged.
    pub last_index: u64,
    /// Number of truncated bytes.
    pub tail_cut_bytes: u64,
    /// Entries to be repaired.
    pub faulty: Vec<FaultyRange>,
    /// Duration of the recovery.
    pub elapsed: Duration,
}

/// Decision about the last segment of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TailDecision {
    pub(super) case: TailState,
    /// Number of runs to keep. At least one, which may be empty.
    pub(super) runs_kept: usize,
    /// Index ranges to repair, inclusive.
    pub(super) faulty: Vec<(u64, u64)>,
    /// True if the last faulty range is the end of the log.
    pub(super) is_tail_lost: bool,
}

impl TailDecision {
    /// Returns the entries to repair in the scanned file, with the failed checks. If two intact
    /// entries do not continue each other, the range between them is empty.
    pub(super) fn faulty_ranges(&self, scan: &Scan, file: &Path) -> Vec<FaultyRange> {
        let found = self.faulty.iter().zip(scan.runs.iter().zip(&scan.reasons));
        let describe = |((first, last), (run, reason)): (&(u64, u64), (&EntryRun, &String))| {
            let what = if first <= last {
                format!("entries {first} to {last} cannot be read: {reason}")
            } else {
                format!("entry {first} does not continue the one before: {reason}")
            };
            let damage = Corruption { file: file.to_path_buf(), position: run.end, what };
            FaultyRange { first_index: *first, last_index: *last, damage }
        };
        found.map(describe).collect()
    }
}

/// Decides what to do with the invalid parts of a log's last segment.
///
/// `runs` has the first and last index of each run of valid, consecutive entries. The first run
/// starts at the segment's base index. If it is empty, its last index is one below its first.
/// `watermark` is the highest index known to have been on disk. `has_more_bytes` is true if data
/// follows the runs.
pub(super) fn decide(runs: &[(u64, u64)], watermark: u64, has_more_bytes: bool) -> TailDecision {
    assert!(!runs.is_empty(), "a segment must have a first run, even if it is empty");
    for pair in runs.windows(2) {
        assert!(pair[0].1 < pair[1].0, "runs {pair:?} overlap or are not in order");
    }
    let mut faulty = Vec::new();
    let mut runs_kept = 1;
    let mut last = runs[0].1;
    // A later run is only kept if the watermark reaches it, because then the whole gap before it
    // was on disk. Otherwise, some entries of the gap may never have existed on any replica and
    // could not be repaired.
    for (first_index, last_index) in &runs[1..] {
        if watermark.saturating_add(1) < *first_index {
            break;
        }
        faulty.push((last + 1, first_index - 1));
        last = *last_index;
        runs_kept += 1;
    }
    let is_tail_lost = watermark > last;
    if is_tail_lost {
        faulty.push((last + 1, watermark));
    }
    assert!(
        watermark <= last || is_tail_lost,
        "the watermark {watermark} is after the last entry {last}"
    );
    let has_dropped = runs_kept < runs.len();
    let case = match (is_tail_lost, faulty.is_empty()) {
        (true, _) => TailState::LostTail,
        (false, false) => TailState::CorruptMiddle,
        (false, true) if has_dropped => TailState::TornReordered,
        (false, true) if has_more_bytes => TailState::TornTail,
        (false, true) => TailState::Whole,
    };
    TailDecision { case, runs_kept, faulty, is_tail_lost }
}

/// Applies [`decide`] to a scan. With `is_recycled`, data after the entries is ignored.
pub(super) fn decide_scan(scan: &Scan, watermark: u64, is_recycled: bool) -> TailDecision {
    let runs: Vec<_> = scan.runs.iter().map(|run| (run.first_index, run.tip.index)).collect();
    let end = scan.runs.last().map_or(0, |run| run.end);
    let has_more_bytes = scan.frames_end > end || (!is_recycled && scan.bytes_end > end);
    decide(&runs, watermark, has_more_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls [`decide`] for a segment without data after the runs.
    fn verdict(runs: &[(u64, u64)], watermark: u64) -> TailDecision {
        decide(runs, watermark, false)
    }

    #[test]
    fn each_case_of_the_table_is_recognized() {
        let whole = verdict(&[(1, 9)], 5);
        assert_eq!((whole.case, whole.runs_kept, whole.faulty), (TailState::Whole, 1, vec![]));
        assert_eq!(decide(&[(1, 9)], 9, true).case, TailState::TornTail);
        let torn = verdict(&[(1, 5), (8, 9)], 5);
        assert_eq!((torn.case, torn.runs_kept, torn.faulty), (TailState::TornReordered, 1, vec![]));
        let corrupt = verdict(&[(1, 5), (8, 9)], 8);
        assert_eq!((corrupt.case, corrupt.runs_kept), (TailState::CorruptMiddle, 2));
        assert_eq!((corrupt.faulty, corrupt.is_tail_lost), (vec![(6, 7)], false));
        let lost = verdict(&[(1, 5)], 7);
        assert_eq!(
            (lost.case, lost.faulty, lost.is_tail_lost),
            (TailState::LostTail, vec![(6, 7)], true)
        );
    }

    #[test]
    fn a_valid_run_is_kept_only_up_to_right_after_the_watermark() {
        let right_after = verdict(&[(1, 3), (6, 7)], 5);
        assert_eq!((right_after.case, right_after.runs_kept), (TailState::CorruptMiddle, 2));
        let later = verdict(&[(1, 3), (7, 8)], 5);
        assert_eq!((later.case, later.runs_kept), (TailState::LostTail, 1));
        assert_eq!(later.faulty, [(4, 5)], "entry 6 may never have been on disk");
    }

    /// Tests every combination of valid and invalid entries with every watermark.
    #[test]
    fn no_durable_entry_is_lost_and_no_other_one_is_marked_faulty() {
        const GROUPS: u64 = 10;
        for intact in 0..1u64 << GROUPS {
            let is_intact = |index: u64| intact & (1 << (index - 1)) != 0;
            let runs = runs_of(GROUPS, is_intact);
            for watermark in 0..=GROUPS {
                let verdict = verdict(&runs, watermark);
                let kept_until = runs[verdict.runs_kept - 1].1;
                let last = kept_until.max(if verdict.is_tail_lost { watermark } else { 0 });
                let is_faulty = |i| verdict.faulty.iter().any(|(a, b)| *a <= i && i <= *b);
                assert!(last >= watermark, "{runs:?} {watermark}: a durable entry is lost");
                for index in 1..=last {
                    let state = (is_intact(index), is_faulty(index));
                    let is_dropped = index > kept_until;
                    assert!(
                        state == (true, false) || state == (false, true) || is_dropped && state.1,
                        "{runs:?}, watermark {watermark}: entry {index} is {state:?}"
                    );
                    assert!(
                        !state.1 || index <= watermark,
                        "{runs:?} {watermark}: torn, not faulty"
                    );
                }
            }
        }
    }

    /// Returns the maximal runs of valid entries. The first starts at 1 and may be empty.
    fn runs_of(groups: u64, is_intact: impl Fn(u64) -> bool) -> Vec<(u64, u64)> {
        let mut runs = vec![(1, 0)];
        for index in (1..=groups).filter(|index| is_intact(*index)) {
            match runs.last_mut() {
                Some((_, last)) if *last + 1 == index => *last = index,
                _ => runs.push((index, index)),
            }
        }
        runs
    }
}
