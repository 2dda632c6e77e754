//! Results of an inspection, as plain data.
//!
//! These types are also the JSON output of `quipu log stats` and `quipu log verify`. Fields may be
//! added but never renamed or redefined.

use std::path::{Path, PathBuf};

use quipu_protocol::types::LogId;

use crate::storage::entry::EntryHeader;
use crate::storage::error::{Corruption, Error};
use crate::storage::header::{Origin, Tip};
use crate::storage::recovery::TailState;

/// Type of an inspected path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scope {
    /// A data directory with all logs of a node.
    DataDirectory,
    /// The directory of one log.
    Log,
    /// One segment file.
    Segment,
}

/// A finding that is not corruption.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Note {
    /// The file or directory.
    pub file: PathBuf,
    /// Byte in the file, or 0 for the file as a whole.
    pub position: u64,
    /// The finding.
    pub what: String,
}

/// All results of an inspection.
#[derive(Debug, Clone, serde::Serialize)]
pub struct Report {
    /// The inspected path.
    pub path: PathBuf,
    /// Its type.
    pub kind: Scope,
    /// True if a process uses the data directory: the report may be incomplete. `None` if the path
    /// is not in a data directory.
    pub in_use: Option<bool>,
    /// True if the data directory was closed cleanly, so that its next open need not scan the logs.
    pub closed_cleanly: Option<bool>,
    /// The meta journal, if it can be read.
    pub journal: Option<JournalReport>,
    /// The inspected logs, by id.
    pub logs: Vec<LogReport>,
    /// Totals of these logs.
    pub totals: Totals,
    /// Corruption in all logs and in the directory itself.
    pub damage: Vec<Corruption>,
    /// Paths that could not be inspected, with the reason.
    pub failures: Vec<Note>,
    /// Findings that are not corruption.
    pub notes: Vec<Note>,
}

/// The meta journal.
#[derive(Debug, Clone, serde::Serialize)]
pub struct JournalReport {
    /// Generation of its files.
    pub generation: u64,
    /// Sequence number of the last change.
    pub sequence: u64,
    /// Number of records.
    pub records: u64,
}

/// Totals of an inspection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Totals {
    /// Number of logs.
    pub logs: u64,
    /// Number of segment files.
    pub segments: u64,
    /// Number of readable entries.
    pub entries: u64,
    /// Number of records in these entries.
    pub records: u64,
    /// Total size of their payloads.
    pub payload_bytes: u64,
    /// Total size of the segment files.
    pub file_bytes: u64,
}

impl Report {
    /// Returns true if everything could be inspected and nothing is corrupt.
    pub fn is_good(&self) -> bool {
        self.damage.is_empty() && self.failures.is_empty()
    }

    pub(super) fn add_damage(&mut self, file: &Path, position: u64, what: impl Into<String>) {
        let file = file.to_path_buf();
        self.damage.push(Corruption { file, position, what: what.into() });
    }

    pub(super) fn add_note(&mut self, file: &Path, position: u64, what: impl Into<String>) {
        self.notes.push(Note { file: file.to_path_buf(), position, what: what.into() });
    }

    /// Adds an error that prevented the inspection of `inspected`.
    pub(super) fn add_failure(&mut self, error: &Error, inspected: &Path) {
        let (file, what) = match error {
            Error::Io { operation, path, source } => {
                (path.as_path(), format!("cannot {operation}: {source}"))
            }
            Error::NotADataDirectory { path, reason } => (path.as_path(), reason.clone()),
            Error::FutureVersion { path, found, supported } => {
                let what = format!(
                    "format version {found}, this program reads up to {supported}; \
                     inspect it with the newer program"
                );
                (path.as_path(), what)
            }
            other => (inspected, other.to_string()),
        };
        self.failures.push(Note { file: file.to_path_buf(), position: 0, what });
    }
}

#[derive(Debug, Clone, serde::Serialize)]
pub struct LogReport {
    pub log: LogId,
    /// Its directory.
    pub dir: PathBuf,
    /// First readable index, or `None` without entries.
    pub first_index: Option<u64>,
    /// Last readable index.
    pub last_index: Option<u64>,
    /// Earliest readable offset.
    pub log_start_offset: u64,
    /// True if the first segments are missing, and retention has not removed them.
    #[serde(skip)]
    pub has_lost_start: bool,
    /// Term and index of the last entry that can be read, also if its segment was not inspected.
    #[serde(skip)]
    pub end: Option<(u64, u64)>,
    /// Next offset to be assigned, exclusive.
    pub log_end_offset: u64,
    /// Highest index known to have been on disk, according to the journal and the entries.
    pub watermark: u64,
    /// True if the log was closed cleanly and still ends at the same entry.
    pub closed_cleanly: bool,
    /// Totals of its segments.
    pub totals: Totals,
    /// The segment files of the log, oldest first.
    pub segments: Vec<SegmentReport>,
}

/// One segment file whose header can be read.
#[derive(Debug, Clone, serde::Serialize)]
pub struct SegmentReport {
    pub file: PathBuf,
    /// Its length.
    pub file_bytes: u64,
    /// Index of the first entry, even if it does not exist yet.
    pub base_index: u64,
    /// Offset of the first record.
    pub base_offset: u64,
    /// Number of the segment, which increases with each segment that the log creates.
    pub generation: u64,
    /// Reason why the segment was created.
    pub origin: Origin,
    /// True for the last segment of the log, which receives new entries.
    pub is_active: bool,
    /// True if the file contained another segment before.
    pub is_recycled: bool,
    /// True if a part of the file or of its index file is corrupt. [`Report::damage`] has the
    /// positions.
    pub is_damaged: bool,
    /// Length of the checkpoint.
    pub checkpoint_bytes: u32,
    /// State of the end of the segment.
    pub end: TailState,
    /// Position after the last entry.
    pub end_position: u64,
    #[serde(flatten)]
    pub entries: EntryTotals,
}

/// Totals of a range of entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct EntryTotals {
    /// Number of readable entries.
    pub entries: u64,
    /// Number of records in these entries.
    pub records: u64,
    /// Total size of their payloads.
    pub payload_bytes: u64,
    /// Index of the first entry, or `None` without entries.
    pub first_index: Option<u64>,
    /// Index of the last entry.
    pub last_index: Option<u64>,
    /// Offset after the last record, exclusive.
    pub end_offset: Option<u64>,
    /// Append time of the first entry that has one, in milliseconds since 1970.
    pub first_append_time_ms: Option<i64>,
    /// Append time of the last entry.
    pub last_append_time_ms: Option<i64>,
}

impl EntryTotals {
    /// Adds the next entry.
    ///
    /// # Panics
    /// If its index does not increase.
    pub(super) fn add(&mut self, header: &EntryHeader) {
        let last = self.last_index;
        assert!(last < Some(header.index), "entry {} after entry {last:?}", header.index);
        self.entries += 1;
        self.records += u64::from(header.record_count);
        self.payload_bytes += u64::from(header.payload_len);
        self.first_index.get_or_insert(header.index);
        self.last_index = Some(header.index);
        self.end_offset = Some(header.end_offset());
        // Entries that a leader wrote before the first record have no append time.
        if header.append_time_ms != Tip::EMPTY.append_time_ms {
            self.first_append_time_ms.get_or_insert(header.append_time_ms);
            self.last_append_time_ms = Some(header.append_time_ms);
        }
    }
}

impl Totals {
    /// Returns the totals of one log.
    pub(super) fn of_log(segments: &[SegmentReport]) -> Self {
        let of_segment = |segment: &SegmentReport| Self {
            logs: 0,
            segments: 1,
            entries: segment.entries.entries,
            records: segment.entries.records,
            payload_bytes: segment.entries.payload_bytes,
            file_bytes: segment.file_bytes,
        };
        let log = Self { logs: 1, ..Self::default() };
        segments.iter().map(of_segment).fold(log, Self::plus)
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            logs: self.logs + other.logs,
            segments: self.segments + other.segments,
            entries: self.entries + other.entries,
            records: self.records + other.records,
            payload_bytes: self.payload_bytes + other.payload_bytes,
            file_bytes: self.file_bytes + other.file_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::storage::entry::{Entry, Kind};

    #[test]
    fn entries_before_the_first_record_have_no_time() {
        let entry = |index| Entry::new(Kind::NoOp, index, 1, Bytes::new(), 0);
        let mut tally = EntryTotals::default();
        tally.add(&entry(1).at_time(Tip::EMPTY.append_time_ms).header);
        assert_eq!((tally.first_append_time_ms, tally.last_append_time_ms), (None, None));
        tally.add(&entry(2).at_time(7).header);
        assert_eq!((tally.first_append_time_ms, tally.last_append_time_ms), (Some(7), Some(7)));
    }
}
