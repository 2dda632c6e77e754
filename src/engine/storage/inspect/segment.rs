//! Inspects one segment file: header copies, checkpoint, entries, padding and index.

use std::ops::ControlFlow;

use super::log::LogToInspect;
use super::report::{EntryTotals, Report, SegmentReport};
use super::{EntryView, Reading};
use crate::storage::error::{Corruption, IoContext as _, Result};
use crate::storage::fs::{File, Fs, OpenMode, read_exact_at};
use crate::storage::header::{
    CHECKPOINT_POSITION, COPY_POSITIONS, Origin, SEGMENT_HEADER_BYTES, SegmentHeader, Tip,
};
use crate::storage::index::{IndexEntry, SparseIndex};
use crate::storage::recovery::{self, TailDecision, TailState};
use crate::storage::scan::{Frame, Scan};
use crate::storage::segment_files::SegmentFile;

/// Entries that a segment must have, according to its log.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expected {
    /// Highest index that belongs to the segment; `u64::MAX` for the last segment of a log.
    pub(super) last_index: u64,
    /// Highest index known to have been on disk. `None` if the next segment is missing, so that
    /// only the entries themselves show where the segment ends.
    pub(super) watermark: Option<u64>,
}

impl Expected {
    fn is_active(self) -> bool {
        self.last_index == u64::MAX
    }
}

/// Result of a segment's inspection.
pub(super) struct SegmentInspection {
    pub(super) report: SegmentReport,
    /// Highest index known to have been on disk.
    pub(super) watermark: u64,
    /// State of the log after the last readable entry.
    pub(super) tip: Tip,
}

/// Reads and checks a segment file. Adds all findings to `report`.
///
/// # Errors
/// The system's error if the file cannot be opened.
pub(super) fn inspect(
    log: &LogToInspect<'_>,
    file: &SegmentFile,
    header: &SegmentHeader,
    expected: Expected,
    reading: &mut Reading<'_>,
    report: &mut Report,
) -> Result<SegmentInspection> {
    let open = log.fs.open(&file.path, OpenMode::Read).at("open", &file.path)?;
    let open = log.redo.applied_to(open, header);
    if reading.from_disk {
        open.drop_cache().at("drop the cache of", &file.path)?;
    }
    let damage_before = report.damage.len();
    check_head(&open, file, header, report);
    if let Some(checkpoint) = read_checkpoint(&open, file, header, report)
        && !checkpoint.is_empty()
        // In a compacted file, the extent takes the place of the checkpoint.
        && header.origin != Origin::Compacted
    {
        (reading.on_checkpoint)(header.log, &checkpoint);
    }
    let index = read_index(log.fs, file, header, report);
    let mut counter = EntryCounter::new(file, header, expected, index.rows());
    let scan = counter.scan(&open, header, reading);
    let (verdict, watermark) = decide_scan(&scan, header, expected, reading.is_stopped);
    report.damage.append(&mut counter.damage);
    let faulty = verdict.faulty_ranges(&scan, &file.path);
    report.damage.extend(faulty.into_iter().map(|range| range.damage));
    let sums = counter.sums(verdict.runs_kept);
    if !reading.is_stopped {
        note_end(&scan, &verdict, expected, header, file, &sums, report);
        // Rows after corruption or a truncation may point to missing entries.
        let is_expected = sums.void > 0 || report.damage.len() > damage_before;
        if !is_expected && let Some(row) = index.rows().get(sums.rows_met) {
            let what = format!(
                "row {} points to entry {} at position {}, which does not exist",
                sums.rows_met, row.index, row.position
            );
            report.add_damage(&file.path.with_extension("idx"), 0, what);
        }
    }
    let segment = SegmentReport {
        file: file.path.clone(),
        // The file may have grown since its header was read.
        file_bytes: open.length().unwrap_or(0).max(file.bytes),
        base_index: header.base_index(),
        base_offset: header.base_offset(),
        generation: header.generation,
        origin: header.origin,
        is_active: expected.is_active(),
        is_recycled: header.is_recycled,
        is_damaged: report.damage.len() > damage_before,
        checkpoint_bytes: header.checkpoint_len,
        end: verdict.case,
        end_position: sums.end,
        entries: sums.totals,
    };
    Ok(SegmentInspection { report: segment, watermark, tip: sums.tip })
}

/// Applies the rules of recovery to a scan. Also returns the watermark: invalid entries up to there
/// are corruption.
fn decide_scan(
    scan: &Scan,
    header: &SegmentHeader,
    expected: Expected,
    is_stopped: bool,
) -> (TailDecision, u64) {
    let last = scan.runs.last().expect("a scan has a first run").tip.index;
    let watermark = match expected.watermark {
        // Unread entries cannot be judged.
        Some(watermark) if !is_stopped => {
            watermark.max(scan.synced_index).max(header.previous.index)
        }
        _ => last,
    };
    let watermark = watermark.min(expected.last_index);
    // Data after the entries of a sealed segment is never used.
    let is_recycled = header.is_recycled || !expected.is_active();
    (recovery::decide_scan(scan, watermark, is_recycled), watermark)
}

/// Counts the scanned entries and checks their padding and their index rows.
struct EntryCounter<'a> {
    file: &'a SegmentFile,
    last_index: u64,
    rows: &'a [IndexEntry],
    /// Sums at the end of each run.
    sums: Vec<Sums>,
    damage: Vec<Corruption>,
}

/// Sums of the entries up to a position.
#[derive(Debug, Clone, Copy)]
struct Sums {
    totals: EntryTotals,
    /// State of the log after the last entry.
    tip: Tip,
    /// End of the last entry.
    end: u64,
    /// Number of intact entries that a truncation invalidated.
    void: u64,
    /// Number of index rows that match an entry.
    rows_met: usize,
}

impl<'a> EntryCounter<'a> {
    fn new(
        file: &'a SegmentFile,
        header: &SegmentHeader,
        expected: Expected,
        rows: &'a [IndexEntry],
    ) -> Self {
        let totals = EntryTotals::default();
        let end = header.entries_position();
        let sums = vec![Sums { totals, tip: header.previous, end, void: 0, rows_met: 0 }];
        Self { file, last_index: expected.last_index, rows, sums, damage: Vec::new() }
    }

    /// Reads the file. Reports each byte of it once to `reading`.
    fn scan(&mut self, open: &dyn File, header: &SegmentHeader, reading: &mut Reading<'_>) -> Scan {
        let mut left = self.file.bytes;
        let mut pace = |bytes: u64| {
            let more = bytes.min(left);
            left -= more;
            (reading.on_bytes)(more);
        };
        let mut visit = |frame: Frame<'_>| {
            if !self.count(&frame) {
                return ControlFlow::Continue(());
            }
            let Frame { position, header: entry, payload, .. } = frame;
            let file = &*self.file.path;
            let view = EntryView { log: header.log, file, position, header: entry, payload };
            let flow = (reading.on_entry)(&view);
            reading.is_stopped = flow.is_break();
            flow
        };
        let scan = Scan::visiting(open, header, u64::MAX / 2, &mut pace, &mut visit);
        pace(u64::MAX);
        scan
    }

    /// Counts an entry. Returns false if it is no longer part of the log.
    fn count(&mut self, frame: &Frame<'_>) -> bool {
        let run = frame.run;
        let runs = self.sums.len();
        assert!(run + 1 >= runs, "an entry of run {run} follows one of run {}", runs - 1);
        let last = *self.sums.last().expect("there is an element for the first run");
        self.sums.resize(run + 1, last);
        let sums = &mut self.sums[run];
        let header = frame.header;
        if header.index > self.last_index {
            sums.void += 1;
            return false;
        }
        sums.totals.add(header);
        sums.tip = header.tip();
        sums.end = frame.position + header.frame_bytes();
        let row = IndexEntry {
            index: header.index,
            base_offset: header.base_offset,
            append_time_ms: header.append_time_ms,
            position: frame.position,
        };
        sums.rows_met += usize::from(self.rows.get(sums.rows_met) == Some(&row));
        if let Some(at) = frame.padding.iter().position(|byte| *byte != 0) {
            let position = sums.end - (frame.padding.len() - at) as u64;
            let index = header.index;
            let what = format!("the padding of entry {index} is not zero; the entry is intact");
            self.damage.push(Corruption { file: self.file.path.clone(), position, what });
        }
        true
    }

    /// Returns the sums at the end of the first `kept` runs.
    fn sums(&self, kept: usize) -> Sums {
        self.sums[kept.min(self.sums.len()) - 1]
    }
}

/// Reads the index file of a segment. Returns an empty index if there is none, or no valid one.
fn read_index(
    fs: &dyn Fs,
    file: &SegmentFile,
    header: &SegmentHeader,
    report: &mut Report,
) -> SparseIndex {
    let path = file.path.with_extension("idx");
    let Ok(open) = fs.open(&path, OpenMode::Read) else { return SparseIndex::default() };
    let index = SparseIndex::read_from(&*open, header.seed());
    if index.is_none() {
        // Index files are not synced, so a power failure may have torn this one.
        report.add_note(&path, 0, "the index is torn or corrupt; it is rebuilt on its next use");
    }
    index.map_or_default(|(index, _)| index)
}

/// Checks both copies of the header and the unused bytes around them.
fn check_head(open: &dyn File, file: &SegmentFile, header: &SegmentHeader, report: &mut Report) {
    for copy in &file.damaged_copies {
        let what = format!("copy {copy} of the segment header is corrupt, the other is valid");
        report.add_damage(&file.path, COPY_POSITIONS[*copy], what);
    }
    if header.is_recycled {
        // These bytes are left over from the previous segment in the file.
        return;
    }
    let header_bytes = SEGMENT_HEADER_BYTES as u64;
    let checkpoint_end = CHECKPOINT_POSITION + u64::from(header.checkpoint_len);
    for (from, to) in [
        (header_bytes, COPY_POSITIONS[1]),
        (COPY_POSITIONS[1] + header_bytes, CHECKPOINT_POSITION),
        (checkpoint_end, header.entries_position()),
    ] {
        let mut bytes = vec![0; (to - from) as usize];
        let is_read = read_exact_at(open, &mut bytes, from).is_ok();
        if is_read && let Some(at) = bytes.iter().position(|byte| *byte != 0) {
            let what = "an unused byte of the segment header is not zero";
            report.add_damage(&file.path, from + at as u64, what);
        }
    }
}

fn read_checkpoint(
    open: &dyn File,
    file: &SegmentFile,
    header: &SegmentHeader,
    report: &mut Report,
) -> Option<Vec<u8>> {
    // Do not allocate more memory than the file can contain.
    let len = u64::from(header.checkpoint_len);
    let available = file.bytes.saturating_sub(CHECKPOINT_POSITION);
    let mut bytes = vec![0; len.min(available) as usize];
    let read = read_exact_at(open, &mut bytes, CHECKPOINT_POSITION);
    let expected = header.checkpoint_crc;
    let found = crc32fast::hash(&bytes);
    let what = match read {
        _ if len > available => format!("the file ends within the checkpoint of {len} bytes"),
        Err(error) => format!("the disk cannot read the checkpoint: {error}"),
        Ok(()) if found != expected => {
            format!("checkpoint checksum is {found:#010x}, expected {expected:#010x}")
        }
        Ok(()) => return Some(bytes),
    };
    report.add_damage(&file.path, CHECKPOINT_POSITION, what);
    None
}

/// Adds a note about data after the last entry that is not corruption.
fn note_end(
    scan: &Scan,
    verdict: &TailDecision,
    expected: Expected,
    header: &SegmentHeader,
    file: &SegmentFile,
    sums: &Sums,
    report: &mut Report,
) {
    let bytes_end = if header.is_recycled { 0 } else { scan.bytes_end };
    let bytes = scan.frames_end.max(bytes_end).saturating_sub(sums.end);
    // In a lost tail, the bytes belong to the corrupt entries.
    if bytes == 0 || verdict.case == TailState::LostTail {
        return;
    }
    let index = sums.tip.index;
    let void = sums.void;
    let what = if expected.is_active() && verdict.case != TailState::CorruptMiddle {
        format!(
            "torn tail: {bytes} bytes after entry {index} were never known to be on disk; the \
             next open truncates them, no acknowledged entry is lost"
        )
    } else if void > 0 {
        format!("{void} entries after entry {index} were removed from the log by a truncation")
    } else {
        format!("{bytes} unused bytes follow entry {index}")
    };
    report.add_note(&file.path, sums.end, what);
}
