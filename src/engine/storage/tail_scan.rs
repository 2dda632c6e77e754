//! Finds the end of a log when it is opened.

use std::sync::Arc;

use super::cursor::SegmentCursor;
use super::error::Result;
use super::fs::File;
use super::header::Tip;
use super::log::LostTail;
use super::open::Opening;
use super::records::CleanShutdownMark;
use super::recovery::{self, ShutdownKind, TailDecision, TailState};
use super::scan::{EntryRun, Scan};
use super::segment::{Access, Segment, remove_if_there};

/// End of a log.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub(super) case: TailState,
    pub(super) tip: Tip,
    pub(super) watermark: u64,
    pub(super) tail_cut_bytes: u64,
    pub(super) lost_tail: Option<LostTail>,
    /// True if valid entries follow the end. They must never become part of the log again.
    pub(super) has_stale_frames: bool,
}

impl Opening {
    /// Finds where the log ends.
    pub(super) fn find_end(&mut self, class: ShutdownKind) -> Result<End> {
        let active = self.segments.last().expect("a log has a segment").clone();
        if let Some(closed) = self.records.closed
            && is_as_closed(&active, &closed)
        {
            return Ok(End {
                case: TailState::Whole,
                tip: closed.tip,
                watermark: closed.tip.index,
                tail_cut_bytes: 0,
                lost_tail: None,
                has_stale_frames: false,
            });
        }
        // An index file may have rows for entries that were never synced.
        remove_if_there(&*self.context.fs, &active.index_path())?;
        if class == ShutdownKind::MachineCrash && self.segments.len() > 1 {
            let sealed = self.segments[self.segments.len() - 2].clone();
            self.check_sealed(&sealed, active.base_index() - 1)?;
        }
        self.scan_active(&active)
    }

    /// Verifies a segment that was synced before its successor got its name. Any invalid data is
    /// corruption.
    fn check_sealed(&mut self, segment: &Arc<Segment>, last_index: u64) -> Result<()> {
        let (scan, _) = Scan::of_segment(segment, &mut |_| {})?;
        let verdict = recovery::decide_scan(&scan, last_index, true);
        self.mark_verdict(segment, &scan, &verdict);
        if !verdict.faulty_ranges(&scan, &segment.path()).is_empty() {
            segment.note_corruption();
        }
        segment.publish_index(scan.index);
        Ok(())
    }

    fn scan_active(&mut self, active: &Arc<Segment>) -> Result<End> {
        let (scan, file) = Scan::of_segment(active, &mut |_| {})?;
        let header = *active.header();
        let closed = self.records.closed.map_or(0, |closed| closed.tip.index);
        let watermark = self.records.watermark.index.max(closed).max(scan.synced_index);
        // The segment has its final name, so everything before it is on disk.
        let watermark = watermark.max(header.previous.index);
        let verdict = recovery::decide_scan(&scan, watermark, header.is_recycled);
        self.mark_verdict(active, &scan, &verdict);
        assert!(
            verdict.runs_kept <= scan.runs.len(),
            "{} runs to keep are more than there are",
            verdict.runs_kept
        );
        let last = &scan.runs[verdict.runs_kept - 1];
        assert!(
            verdict.is_tail_lost || last.tip.index >= watermark,
            "log {}: entry {watermark} was on disk, but recovery ends at {}",
            self.id,
            last.tip.index
        );
        // DURABILITY: a failed write or sync is final here, too.
        let fail = |operation, error| self.context.fail(operation, &active.path(), error);
        if self.records.closed.is_none() {
            let rewritten = rewrite(&*file, &scan, watermark, last);
            rewritten.map_err(|error| fail("rewrite", error))?;
        }
        let bytes_end = if header.is_recycled { 0 } else { scan.bytes_end };
        if bytes_end > last.end && scan.frames_end <= last.end && !verdict.is_tail_lost {
            // DURABILITY: the rest of a torn write is erased, so that the next recovery does not
            // report it again.
            let erased = file.write_zeros(last.end, bytes_end).and_then(|()| file.sync());
            erased.map_err(|error| fail("erase", error))?;
        }
        let lost_tail = verdict.is_tail_lost.then(|| LostTail {
            first_index: last.tip.index + 1,
            last_index: watermark,
            last_term: self.lost_term(&scan, &last.tip, watermark),
        });
        active.publish(scan.index.clone(), last.end);
        Ok(End {
            case: verdict.case,
            tip: last.tip,
            watermark,
            tail_cut_bytes: scan.frames_end.max(bytes_end).saturating_sub(last.end),
            lost_tail,
            has_stale_frames: scan.frames_end > last.end,
        })
    }

    /// Returns the term of the last lost entry. If it is unknown, returns a term that is not lower.
    fn lost_term(&self, scan: &Scan, last: &Tip, watermark: u64) -> u64 {
        let mark = self.records.watermark;
        if mark.index == watermark { mark.term } else { scan.term_max.max(last.term) }
    }

    fn mark_verdict(&mut self, segment: &Segment, scan: &Scan, verdict: &TailDecision) {
        for range in verdict.faulty_ranges(scan, &segment.path()) {
            self.mark_faulty(range);
        }
    }
}

/// Publishes the active segment of a cleanly closed log from its index file. Returns false if its
/// last entries do not match the journal.
fn is_as_closed(active: &Arc<Segment>, closed: &CleanShutdownMark) -> bool {
    let header = active.header();
    if header.generation != closed.generation || closed.tip.index < header.previous.index {
        return false;
    }
    let Some(index) = active.read_closed_index(closed.end) else { return false };
    let row = index.at_or_before_index(closed.tip.index);
    active.publish(index, closed.end);
    let Some(row) = row else { return closed.tip == header.previous };
    let last_entry = SegmentCursor::new(active, row, closed.tip.index, Access::Blocking).and_then(
        |mut cursor| {
            let mut last = None;
            while let Some((header, position)) = cursor.next_header()? {
                cursor.payload(&header, position)?;
                last = Some((header.tip(), position + header.frame_bytes()));
            }
            Ok(last)
        },
    );
    matches!(last_entry, Ok(Some(last)) if last == (closed.tip, closed.end))
}

/// Writes all entries again that were not known to be on disk, and syncs them.
///
/// DURABILITY: after a process crash, entries may exist only in the page cache, where a failed sync
/// may have marked them as clean. Writing them again makes them dirty, so that the following sync
/// covers them.
fn rewrite(file: &dyn File, scan: &Scan, watermark: u64, last: &EntryRun) -> std::io::Result<()> {
    if last.tip.index <= watermark {
        return Ok(());
    }
    let row = scan.index.at_or_before_index(watermark.saturating_add(1));
    let mut position = row.map_or(last.position, |row| row.position.max(last.position));
    assert!(position <= last.end, "entries start at {position} but end at {}", last.end);
    let mut buffer = vec![0; last.end.saturating_sub(position).min(1024 * 1024) as usize];
    while position < last.end {
        let len = buffer.len().min((last.end - position) as usize);
        super::fs::read_exact_at(file, &mut buffer[..len], position)?;
        file.write_at(&[std::io::IoSlice::new(&buffer[..len])], position)?;
        position += len as u64;
    }
    file.sync()
}
