//! Repairs corrupt entries with those of another replica.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::cleaner::DeletableAfter;
use super::cursor::SegmentCursor;
use super::entry::Entry;
use super::error::{Error, Result};
use super::header::{SegmentHeader, Tip};
use super::index::IndexEntry;
use super::log::{Log, checkpoint_len};
use super::scan::{EntryRun, Scan};
use super::segment::{Access, Segment};
use super::segment_store::AllocationHint;

/// Bytes of entries in memory while a segment is copied.
const COPY_BYTES: usize = 1024 * 1024;

impl Log {
    /// Replaces a segment with corrupt entries by a repaired one.
    ///
    /// `entries` must include all unreadable entries of the segment, in order, from a replica where
    /// they are committed. Other entries are ignored. The chain proves that they are the original
    /// ones: it must match the next valid entry or segment.
    ///
    /// DURABILITY: the new file is synced and has its final name before the old one may be deleted.
    ///
    /// # Errors
    /// [`Error::RepairRejected`] if the entries do not match, or the system's error. The log is
    /// unchanged, but [`Self::missing_entries`] may return more entries.
    pub fn repair(&mut self, entries: &[Entry]) -> Result<()> {
        self.context.failure.check()?;
        let first = entries.first().ok_or_else(|| rejected("no entries were given"))?.header.index;
        let segments = self.segments();
        let n = segments.partition_point(|segment| segment.base_index() <= first);
        let n = n.checked_sub(1).ok_or_else(|| {
            rejected("the first segment of the log is missing; reset the log from a snapshot")
        })?;
        let next = segments.get(n + 1).map(|next| next.header().previous);
        let last_index = next.map_or(self.acknowledged_index(), |tip| tip.index);
        let copy = RepairWriter::of(self, &segments[n], entries, last_index);
        // The segment may have corruption that is not known yet. No reader finds it while the
        // replica waits for the repair.
        if let Err(Error::RepairRejected(_)) = copy
            && let Err(error) = self.reader().verify_segment(segments[n].base_index())
        {
            tracing::warn!(log = %self.id(), %error, "cannot verify a corrupt segment");
        }
        let copy = copy?;
        if let Err(error) = self.check_end(&copy.tip, next) {
            copy.segment.remove_now()?;
            return Err(error);
        }
        self.install(n, copy)
    }

    /// Checks that a repaired segment matches the next segment. At the end of the log, there is no
    /// chain to compare: the term must not be higher than that of the lost entry.
    fn check_end(&self, tip: &Tip, next: Option<Tip>) -> Result<()> {
        match (next, self.lost_tail) {
            (Some(next), _) if next != *tip => Err(rejected(&format!(
                "chain is {:#010x} after entry {}, expected {:#010x} by the next segment",
                tip.chain_checksum, next.index, next.chain_checksum
            ))),
            (None, None) if self.tip != *tip => Err(rejected(&format!(
                "chain is {:#010x} after entry {}, expected {:#010x} by the log",
                tip.chain_checksum, tip.index, self.tip.chain_checksum
            ))),
            (None, Some(lost)) if tip.index == lost.last_index && tip.term > lost.last_term => {
                Err(rejected(&format!(
                    "term is {}, that of the lost entry was {}",
                    tip.term, lost.last_term
                )))
            }
            _ => Ok(()),
        }
    }

    fn acknowledged_index(&self) -> u64 {
        self.lost_tail.map_or(self.tip.index, |lost| lost.last_index)
    }

    /// Replaces segment `n` by the repaired one.
    fn install(&mut self, n: usize, copy: RepairWriter) -> Result<()> {
        let RepairWriter { segment, tip } = copy;
        // Incremented even if a later step fails, because a file name may now have this generation.
        self.next_generation += 1;
        segment.sync_file(&segment.begin_sync()?.open)?;
        if segment.rename_to_final()? {
            self.context.sync_dir(segment.dir())?;
            segment.mark_name_durable();
        }
        let mut segments = self.segments().to_vec();
        let old = std::mem::replace(&mut segments[n], segment.clone());
        if n + 1 < segments.len() {
            segment.seal();
            segment.write_index();
        } else {
            self.tip = tip;
            self.lost_tail = None;
            self.sync.note_appended(&segment, tip.index);
        }
        self.shared.segments.store(Arc::new(segments));
        self.publish_tip();
        let base_index = segment.base_index();
        assert_eq!(
            base_index,
            old.base_index(),
            "a repaired segment must replace one with the same base index"
        );
        assert!(tip.index >= base_index, "a repaired segment must have entries");
        let mut faulty = self.shared.faulty.write().expect("no holder of the list panics");
        let old_path = old.path();
        faulty.retain(|range| {
            let is_elsewhere = range.last_index < base_index || range.first_index > tip.index;
            is_elsewhere && range.damage.file != old_path
        });
        drop(faulty);
        self.shared.note_corruption();
        self.retire([(old, DeletableAfter::Named(segment))]);
        Ok(())
    }
}

fn rejected(reason: &str) -> Error {
    Error::RepairRejected(reason.to_owned())
}

/// Returns the checkpoint for the segment that replaces `old`. A corrupt one is omitted.
///
/// # Errors
/// The system's error, for example if too many files are open.
pub(super) fn inheritable_checkpoint(old: &Arc<Segment>) -> Result<Option<Bytes>> {
    match old.header().has_checkpoint.then(|| old.checkpoint()).transpose() {
        Err(Error::Corrupt(_)) => Ok(None),
        read => read,
    }
}

/// Writes a segment from the valid entries of a corrupt one and the entries of another replica.
struct RepairWriter {
    segment: Arc<Segment>,
    tip: Tip,
}

impl RepairWriter {
    fn of(log: &Log, old: &Arc<Segment>, replacements: &[Entry], last_index: u64) -> Result<Self> {
        let (scan, _) = Scan::of_segment(old, &mut |_| {})?;
        let checkpoint = inheritable_checkpoint(old)?;
        let bytes = checkpoint.as_deref().unwrap_or_default();
        let header = SegmentHeader {
            salt: log.context.fs.salt(),
            generation: log.next_generation,
            checkpoint_len: checkpoint_len(bytes),
            checkpoint_crc: crc32fast::hash(bytes),
            has_checkpoint: checkpoint.is_some(),
            is_recycled: false,
            ..*old.header()
        };
        let purpose = AllocationHint::SmallLog;
        let full = old.full_bytes();
        let segment = Segment::create(&log.store.segments, &log.dir, header, bytes, purpose, full)?;
        let mut copy = Self { segment, tip: header.previous };
        let filled = copy.fill(old, &scan.runs, replacements, last_index);
        if let Err(error) = filled {
            copy.segment.remove_now()?;
            return Err(error);
        }
        Ok(copy)
    }

    /// Writes entries up to `last_index`: valid ones from `old`, the others from `replacements`.
    fn fill(
        &mut self,
        old: &Arc<Segment>,
        runs: &[EntryRun],
        replacements: &[Entry],
        last_index: u64,
    ) -> Result<()> {
        assert!(
            last_index >= self.tip.index,
            "a copy cannot end at {last_index}, before its start"
        );
        let mut replacements: VecDeque<Entry> = replacements.iter().cloned().collect();
        while self.tip.index < last_index {
            let next = self.tip.index + 1;
            let run = runs.iter().find(|run| run.first_index <= next && next <= run.tip.index);
            match run {
                Some(run) => self.copy_run(old, run, last_index)?,
                None => {
                    replacements.retain(|entry| entry.header.index >= next);
                    let entry = replacements.pop_front().filter(|entry| entry.header.index == next);
                    let entry =
                        entry.ok_or_else(|| rejected(&format!("entry {next} is missing")))?;
                    self.take_entries(entry)?;
                }
            }
        }
        Ok(())
    }

    /// Copies a run of valid entries. Its first chain value proves the entries written before it.
    fn copy_run(&mut self, old: &Arc<Segment>, run: &EntryRun, last_index: u64) -> Result<()> {
        let row = IndexEntry {
            index: run.first_index,
            base_offset: self.tip.end_offset,
            append_time_ms: self.tip.append_time_ms,
            position: run.position,
        };
        let last_index = run.tip.index.min(last_index);
        let mut cursor = SegmentCursor::new(old, row, last_index, Access::Blocking)?;
        cursor.read_to(old.allocated_bytes());
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some((header, position)) = cursor.next_header()? {
            if header.index <= self.tip.index {
                continue;
            }
            self.check(&header)?;
            self.tip.check_chain_to(&header).map_err(|what| rejected(&what))?;
            self.tip = header.tip();
            bytes += header.frame_bytes() as usize;
            batch.push(Entry { header, payload: cursor.payload(&header, position)? });
            if bytes >= COPY_BYTES {
                self.segment.append(&batch)?;
                (batch, bytes) = (Vec::new(), 0);
            }
        }
        if batch.is_empty() { Ok(()) } else { self.segment.append(&batch) }
    }

    fn take_entries(&mut self, mut entry: Entry) -> Result<()> {
        self.check(&entry.header)?;
        if !entry.is_intact() {
            return Err(rejected(&format!(
                "the payload of entry {} is corrupt",
                entry.header.index
            )));
        }
        // The synced index of another replica does not apply to this disk.
        entry.header.synced_index = 0;
        entry.header.chain_checksum = entry.header.chain_after(self.tip.chain_checksum);
        self.tip = entry.header.tip();
        self.segment.append(&[entry])
    }

    fn check(&self, header: &super::entry::EntryHeader) -> Result<()> {
        self.tip.check_continued_by(header).map_err(|gap| rejected(&gap.to_string()))
    }
}
