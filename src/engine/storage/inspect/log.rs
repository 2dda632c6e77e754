//! Inspects the directory of one log: which files are valid, and whether they continue each other.

use std::io;
use std::path::Path;

use quipu_protocol::types::LogId;

use super::report::{LogReport, Report, SegmentReport, Totals};
use super::segment::{self, Expected};
use super::{Reading, Start};
use crate::storage::compacted::StoredFiles;
use crate::storage::error::Result;
use crate::storage::fs::{Fs, OpenMode};
use crate::storage::header::{SegmentHeader, Tip};
use crate::storage::records::{LogRecords, Watermark};
use crate::storage::redo::Frames;
use crate::storage::segment_files::{Files, SegmentFile};

/// Maximum number of listings of a directory whose files are being deleted.
const LIST_TRIES: usize = 20;

/// Parameters of a log's inspection.
pub(super) struct LogToInspect<'a> {
    pub(super) fs: &'a dyn Fs,
    pub(super) redo: &'a Frames,
    pub(super) log: LogId,
    pub(super) dir: &'a Path,
    /// Journal records of the log. `None` without a journal.
    pub(super) records: Option<LogRecords>,
    /// If set, only this segment file is inspected.
    pub(super) only: Option<&'a Path>,
    pub(super) start: Start,
    /// Reads the journal records again, for a log in use.
    pub(super) records_now: Option<&'a dyn Fn() -> Option<LogRecords>>,
}

/// Inspects one log and adds it to `report`.
///
/// For a log in use, the order of reads matters. The watermark is read before the list of files, so
/// that these files contain all entries up to it. The log start is read afterwards, because it
/// advances before a file is deleted.
pub(super) fn inspect(subject: &LogToInspect<'_>, reading: &mut Reading<'_>, report: &mut Report) {
    let mut inspection = LogInspection {
        subject,
        records: subject.records,
        report,
        segments: Vec::new(),
        watermark: 0,
        before: None,
        last_tip: None,
        has_lost_start: false,
        compacted_start: None,
    };
    match list_files(subject) {
        Ok(files) => {
            let now = subject.records_now.and_then(|read| read());
            if let Some((records, now)) = inspection.records.as_mut().zip(now) {
                records.start = now.start;
            }
            inspection.run(files, reading);
        }
        Err(error) => inspection.report.add_failure(&error, subject.dir),
    }
    let log = inspection.finish();
    report.logs.push(log);
}

/// Lists the segment files. Tries again if a file is deleted or recycled between the listing and
/// the read of its header.
fn list_files(subject: &LogToInspect<'_>) -> Result<Files> {
    let tries = if subject.records_now.is_some() { LIST_TRIES } else { 1 };
    let list = || Files::read(subject.fs, subject.dir, subject.log);
    let list_whole = |_| list().ok().filter(|files| files.unreadable.is_empty());
    (1..tries).find_map(list_whole).map_or_else(list, Ok)
}

struct LogInspection<'a> {
    subject: &'a LogToInspect<'a>,
    records: Option<LogRecords>,
    report: &'a mut Report,
    segments: Vec<SegmentReport>,
    /// Highest index known to have been on disk.
    watermark: u64,
    /// Tip and base index of the previous segment, if it could be read.
    before: Option<(Tip, u64)>,
    /// Tip of the last segment that could be read.
    last_tip: Option<Tip>,
    has_lost_start: bool,
    /// First offset of the compacted part.
    compacted_start: Option<u64>,
}

impl LogInspection<'_> {
    fn run(&mut self, mut files: Files, reading: &mut Reading<'_>) {
        let compacted = std::mem::take(&mut files.compacted);
        if let Err(error) = self.inspect_compacted(compacted, reading) {
            self.report.add_failure(&error, self.subject.dir);
        }
        let headers = files.live.iter().filter_map(|file| file.header.as_ref().ok());
        let watermark = self.records.map_or(Watermark::UNKNOWN, |records| records.watermark);
        self.watermark = watermark.cut_back(headers).index;
        let live = self.classify(files);
        let is_ordered = live.is_sorted_by(|a, b| a.base_index < b.base_index);
        assert!(is_ordered, "the live segments of log {} are not in order", self.subject.log);
        if live.is_empty() {
            self.report_empty();
        }
        for (n, file) in live.iter().enumerate() {
            let next = live.get(n + 1);
            if self.is_selected(file, next) && !reading.is_stopped {
                self.inspect_segment(n, file, next, reading);
            }
        }
    }

    /// Inspects the files with compacted records. They have indexes of their own, so an inspection
    /// from an index on skips them.
    fn inspect_compacted(
        &mut self,
        files: Vec<SegmentFile>,
        reading: &mut Reading<'_>,
    ) -> Result<()> {
        let subject = self.subject;
        let recorded = self.records.and_then(|records| records.compacted);
        let start = recorded.map_or(0, |range| range.start);
        let files = StoredFiles::select(subject.fs, files, start)?;
        for file in &files.unreadable {
            let what =
                "a compacted file without a valid header; the next open moves it to quarantine";
            self.report.add_damage(&file.path, 0, what);
        }
        let mut next = start;
        for stored in &files.live {
            let range = stored.offsets();
            if recorded.is_some() && range.start > next {
                let what = format!(
                    "the compacted file with offsets {next} to {} is missing",
                    range.start - 1
                );
                self.report.add_damage(subject.dir, 0, what);
            }
            next = range.end;
            let is_before = subject.start.index > 0 || range.end <= subject.start.offset;
            let is_selected = subject.only.is_none_or(|only| only == stored.file.path);
            if is_before || !is_selected || reading.is_stopped {
                continue;
            }
            let last_index = stored.last_index();
            let expected = Expected { last_index, watermark: Some(last_index) };
            segment::inspect(
                subject,
                &stored.file,
                &stored.header,
                expected,
                reading,
                self.report,
            )?;
        }
        let first = files.live.first().map(|file| file.offsets().start);
        self.compacted_start = first.map(|first| first.max(start));
        Ok(())
    }

    /// Reports the files that are not part of the log and returns the others.
    fn classify(&mut self, mut files: Files) -> Vec<SegmentFile> {
        let mut live = files.with_unreadable();
        let start = self.records.and_then(|records| records.start);
        let first_index = start.map_or(0, |start| start.first_index);
        let is_before =
            |n: &usize| live.get(n + 1).is_some_and(|next| next.base_index <= first_index);
        let dropped = (0..live.len()).take_while(is_before).count();
        live.drain(..dropped);
        for path in &files.unknown {
            let what = "unknown file; the next open moves it to quarantine";
            self.report.add_note(path, 0, what);
        }
        for file in &files.outdated {
            let what = "left over from a deleted segment; the next open moves it to quarantine";
            self.report.add_note(&file.path, 0, what);
        }
        live
    }

    fn report_empty(&mut self) {
        let dir = self.subject.dir;
        if self.watermark > 0 {
            let watermark = self.watermark;
            let what =
                format!("the journal has a watermark of {watermark}, but there is no segment");
            self.report.add_damage(dir, 0, what);
        } else {
            let what = "no segment: the log was never synced, or is being deleted";
            self.report.add_note(dir, 0, what);
        }
    }

    fn is_selected(&self, file: &SegmentFile, next: Option<&SegmentFile>) -> bool {
        let Start { index, offset } = self.subject.start;
        let next_offset =
            next.and_then(|next| next.header.as_ref().ok()).map(SegmentHeader::base_offset);
        let is_before = next.is_some_and(|next| next.base_index <= index)
            || next_offset.is_some_and(|next| next <= offset);
        !is_before && self.subject.only.is_none_or(|only| only == file.path)
    }

    fn inspect_segment(
        &mut self,
        n: usize,
        file: &SegmentFile,
        next: Option<&SegmentFile>,
        reading: &mut Reading<'_>,
    ) {
        let header = match &file.header {
            Ok(header) => header,
            Err(damage) => {
                (reading.on_bytes)(file.bytes);
                self.before = None;
                if !self.note_if_gone(&file.path) {
                    self.report.damage.push(damage.clone());
                }
                return;
            }
        };
        self.check_start(n, header);
        let damage_before = self.report.damage.len();
        let notes_before = self.report.notes.len();
        let expected = self.expected(file, next);
        let inspected =
            segment::inspect(self.subject, file, header, expected, reading, self.report);
        if self.note_if_gone(&file.path) {
            self.report.damage.truncate(damage_before);
            self.report.notes.drain(notes_before..self.report.notes.len() - 1);
            self.before = None;
            return;
        }
        let inspected = match inspected {
            Ok(inspected) => inspected,
            Err(error) => return self.report.add_failure(&error, self.subject.dir),
        };
        if !reading.is_stopped {
            self.check_continuation(inspected.tip, next);
        }
        self.before = Some((inspected.tip, file.base_index));
        self.last_tip = Some(inspected.tip);
        if next.is_none() {
            self.watermark = inspected.watermark;
        }
        self.segments.push(inspected.report);
    }

    /// Returns true if the process that uses the log has deleted a segment since the listing. The
    /// results for this segment are then invalid: a file loses its name before it is recycled.
    fn note_if_gone(&mut self, path: &Path) -> bool {
        let opened = self.subject.fs.open(path, OpenMode::Read);
        let is_gone = self.subject.records_now.is_some()
            && opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if is_gone {
            self.report.add_note(path, 0, "the segment was deleted during the inspection");
        }
        is_gone
    }

    /// Returns the entries that a segment must have according to the next one.
    fn expected(&self, file: &SegmentFile, next: Option<&SegmentFile>) -> Expected {
        let Some(next) = next else {
            let closed = self.records.and_then(|records| records.closed);
            let watermark = self.watermark.max(closed.map_or(0, |closed| closed.tip.index));
            return Expected { last_index: u64::MAX, watermark: Some(watermark) };
        };
        match &next.header {
            Ok(header) if header.previous_base_index > file.base_index => {
                Expected { last_index: header.previous_base_index - 1, watermark: None }
            }
            _ => {
                let last_index = next.base_index - 1;
                Expected { last_index, watermark: Some(last_index) }
            }
        }
    }

    /// Reports missing segments before the segment with this header.
    fn check_start(&mut self, n: usize, header: &SegmentHeader) {
        let missing = match self.before {
            Some((tip, base)) if header.previous_base_index > base => Some(tip.index + 1),
            _ if n > 0 => None,
            _ => self.records.and_then(|records| records.missing_start(header)),
        };
        let last = header.previous.index;
        if let Some(first) = missing.filter(|first| *first <= last) {
            let what = format!("the segment with entries {first} to {last} is missing");
            self.report.add_damage(self.subject.dir, 0, what);
            self.has_lost_start |= n == 0;
        }
    }

    /// Checks that the next segment continues one that ends with `tip`. Missing entries at the end
    /// were already reported.
    fn check_continuation(&mut self, tip: Tip, next: Option<&SegmentFile>) {
        let Some((next, Ok(header))) = next.map(|next| (next, &next.header)) else { return };
        let expected = header.previous;
        if tip.index == expected.index && tip != expected {
            let what = format!(
                "its header continues entry {} with chain {:#010x} and offset {}, \
                 the segment before ends with chain {:#010x} and offset {}",
                expected.index,
                expected.chain_checksum,
                expected.end_offset,
                tip.chain_checksum,
                tip.end_offset
            );
            self.report.add_damage(&next.path, 0, what);
        }
    }

    fn finish(self) -> LogReport {
        let Self { subject, records, segments, last_tip, watermark, has_lost_start, .. } = self;
        let compacted_start = self.compacted_start;
        let totals = Totals::of_log(&segments);
        let first_index = segments.iter().find_map(|segment| segment.entries.first_index);
        let last_index = segments.iter().rev().find_map(|segment| segment.entries.last_index);
        assert!(first_index <= last_index, "the log goes from {first_index:?} to {last_index:?}");
        let log_end_offset = last_tip.map_or(0, |tip| tip.end_offset);
        assert!(totals.records <= log_end_offset, "{totals:?} below offset {log_end_offset}");
        let start = records.and_then(|records| records.start).map_or(0, |start| start.offset);
        let log_start_offset = start
            .max(segments.first().map_or(0, |first| first.base_offset))
            .min(compacted_start.unwrap_or(u64::MAX));
        let closed = records.and_then(|records| records.closed);
        let is_end = |segment: &SegmentReport| {
            closed.is_some_and(|closed| {
                segment.generation == closed.generation && last_tip == Some(closed.tip)
            })
        };
        LogReport {
            log: subject.log,
            dir: subject.dir.to_path_buf(),
            first_index,
            last_index,
            log_start_offset: log_start_offset.min(log_end_offset),
            has_lost_start,
            end: last_tip.map(|tip| (tip.term, tip.index)),
            log_end_offset,
            watermark,
            closed_cleanly: segments.last().is_some_and(is_end),
            totals,
            segments,
        }
    }
}
