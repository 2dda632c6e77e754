//! The files of a replica in a data directory: the live log, and logs with its id in quarantine.
//!
//! # Invariants
//! * A partition continues from its newest replica, even if that copy is in quarantine, so that
//!   readers lose no records that are still on disk.

use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};

use quipu_protocol::types::LogId;

use super::dir::{DataDir, QUARANTINE};
use super::entry::Kind;
use super::error::{Error, Result};
use super::header::Tip;
use super::inspect::{EntryView, Inspector, Start};
use super::reader::LogReader;
use super::segment::Access;
use super::segment_files::Files;

/// The files of one log in a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaFiles {
    /// The directory of the log.
    pub path: PathBuf,
    /// True if the log is in quarantine. [`DataDir::restore_log`] restores it.
    pub is_quarantined: bool,
}

/// The contents of a replica's files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilesReport {
    /// First offset that can be read.
    pub log_start_offset: u64,
    /// Offset after the last record, exclusive.
    pub log_end_offset: u64,
    /// Index of the last entry that can be read.
    pub last_index: u64,
    /// Raft term of the last entry.
    pub last_term: u64,
    /// Append time of the last entry, in milliseconds since 1970. `None` without entries.
    pub end_time_ms: Option<i64>,
    /// Ranges of offsets between start and end that are corrupt or missing.
    pub missing: Vec<Range<u64>>,
    /// The offset up to which the log was checked for missing records, exclusive.
    pub checked_offset: u64,
    /// Entries that were on disk after the last one that can be read.
    pub lost_entries: u64,
}

impl DataDir {
    /// Returns the files to continue from. Their last entry comes after `after_index`, and
    /// has the highest term and index of all logs with this id. The live log takes precedence over
    /// equal logs in quarantine, and later ones over earlier ones.
    ///
    /// DURABILITY: a live log that has just begun to copy the partition lacks records that a copy
    /// in quarantine has.
    ///
    /// # Errors
    /// The system's error.
    pub fn find_replica_files(&self, id: LogId, after_index: u64) -> Result<Option<ReplicaFiles>> {
        let live = ReplicaFiles { path: self.context.log_dir(id), is_quarantined: false };
        let quarantine = self.root().join(QUARANTINE);
        let mut aside: Vec<(u64, ReplicaFiles)> = Vec::new();
        for name in self.quarantined_logs()? {
            if let Some(number) = quarantine_number(&name, id) {
                let files = ReplicaFiles { path: quarantine.join(name), is_quarantined: true };
                aside.push((number, files));
            }
        }
        aside.sort_by_key(|(number, _)| std::cmp::Reverse(*number));
        let mut newest = None;
        for files in std::iter::once(live).chain(aside.into_iter().map(|(_, files)| files)) {
            let end = self.end_of(&files.path)?.filter(|(_, last_index)| *last_index > after_index);
            if end > newest.as_ref().and_then(|(end, _)| *end) {
                newest = Some((end, files));
            }
        }
        Ok(newest.map(|(_, files)| files))
    }

    /// Reads the files without changing them. The search for missing records ends when `may_go_on`
    /// returns false.
    ///
    /// # Errors
    /// As [`Inspector::open`].
    pub fn inspect_replica_files(
        &self,
        files: &ReplicaFiles,
        may_go_on: &mut dyn FnMut() -> bool,
    ) -> Result<FilesReport> {
        let inspector = Inspector::open(self.context.fs.clone(), &files.path, None)?;
        let last_segment = Start { index: u64::MAX, offset: 0 };
        let mut end_time_ms = None;
        let report = inspector.walk(last_segment, &mut |entry: &EntryView<'_>| {
            end_time_ms = Some(entry.header.append_time_ms);
            ControlFlow::Continue(())
        });
        let end = report.logs.into_iter().next().expect("an inspector of a log reports on it");
        let (last_term, last_index) = end.end.unwrap_or_default();
        let mut found = FilesReport {
            log_end_offset: end.log_end_offset,
            last_index,
            last_term,
            end_time_ms,
            lost_entries: end.watermark.saturating_sub(last_index),
            ..FilesReport::default()
        };
        // The offset after the last entry of a segment. Compacted records have gaps, and reach up
        // to the first segment.
        let mut next_offset = None;
        let mut next_index = None;
        let mut has_compacted = false;
        let mut reached = None;
        let report = inspector.walk(Start::default(), &mut |entry: &EntryView<'_>| {
            let header = entry.header;
            has_compacted |= header.is_compacted();
            if !header.is_compacted() {
                let start =
                    next_offset.unwrap_or(if has_compacted { header.base_offset } else { 0 });
                let may_skip = matches!(header.kind, Kind::Skip | Kind::Mirrored);
                if !may_skip || next_index != Some(header.index) {
                    found.missing.push(start..header.base_offset);
                }
                next_index = Some(header.index + 1);
                next_offset = Some(header.end_offset());
            }
            if may_go_on() {
                return ControlFlow::Continue(());
            }
            reached = Some(header.end_offset());
            ControlFlow::Break(())
        });
        found.log_start_offset = report.logs.first().map_or(0, |log| log.log_start_offset);
        found.checked_offset = reached.unwrap_or(found.log_end_offset);
        if !has_compacted || next_offset.is_some() {
            found.missing.push(next_offset.unwrap_or(0)..found.checked_offset);
        }
        for range in &mut found.missing {
            range.start = range.start.max(found.log_start_offset);
        }
        if let Some(log) = report.logs.first().filter(|log| log.has_lost_start) {
            found.missing.insert(0, 0..log.log_start_offset);
        }
        found.missing.retain(|range| !range.is_empty());
        Ok(found)
    }

    /// Returns the offsets of the records that a log in quarantine has, and the one of `live` does
    /// not. Both have the id `id`. Returns `None` while `live` is too short to tell.
    ///
    /// # Errors
    /// The system's error.
    pub fn only_in_quarantine(
        &self,
        name: &str,
        id: LogId,
        live: &LogReader,
    ) -> Result<Option<Range<u64>>> {
        // The chain checksum covers all entries before, so logs with an equal tip are equal up to
        // there.
        let is_equal =
            |tip: &Tip| live.tip_at(tip.index, Access::Blocking).is_ok_and(|t| t == *tip);
        let path = self.root().join(QUARANTINE).join(name);
        let files = Files::read(&*self.context.fs, &path, id)?;
        let headers = files.live.iter().rev().filter_map(|file| file.header.as_ref().ok());
        let common = headers.map(|header| header.previous).find(is_equal);
        let start = Start { index: common.map_or(0, |tip| tip.index + 1), offset: 0 };
        let mut first: Option<Tip> = None;
        let mut only = 0..0;
        Inspector::open(self.context.fs.clone(), &path, None)?.walk(start, &mut |entry| {
            if entry.header.is_compacted() {
                return ControlFlow::Continue(());
            }
            let tip = entry.header.tip();
            if first.is_none() && !is_equal(&tip) {
                first = Some(tip);
                only.start = entry.header.base_offset;
            }
            only.end = tip.end_offset;
            ControlFlow::Continue(())
        });
        Ok(match first {
            Some(first) if first.index > live.last_index() => None,
            Some(_) => Some(only),
            None => Some(0..0),
        })
    }

    /// Restores a log from quarantine. No log with its id may be open. An existing one is moved to
    /// quarantine.
    ///
    /// DURABILITY: both directories are synced before the log is used. After a crash, the log is in
    /// one of them.
    ///
    /// # Errors
    /// The system's error.
    pub fn restore_log(&self, id: LogId, files: &ReplicaFiles) -> Result<()> {
        assert!(files.is_quarantined, "{} is not in quarantine", files.path.display());
        let to = self.context.log_dir(id);
        if self.context.fs.list(&to).is_ok() {
            self.quarantine_log(id)?;
        }
        // DURABILITY: the log start of another log would delete segments of this one.
        self.forget_state(id)?;
        self.context.move_durably(&files.path, &to)
    }

    /// Returns the term and the index of the last entry of the log in a directory. `None` if no log
    /// is there.
    fn end_of(&self, path: &Path) -> Result<Option<(u64, u64)>> {
        let inspector = match Inspector::open(self.context.fs.clone(), path, None) {
            Ok(inspector) => inspector,
            Err(Error::NotADataDirectory { .. }) => return Ok(None),
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let last_segment = Start { index: u64::MAX, offset: 0 };
        let report = inspector.walk(last_segment, &mut |_| ControlFlow::Continue(()));
        Ok(report.logs.first().and_then(|log| log.end))
    }
}

/// Returns true if an entry of the directory `quarantine` with this name is a log with this id.
pub fn is_quarantined_log_of(name: &str, id: LogId) -> bool {
    quarantine_number(name, id).is_some()
}

/// Returns the number after the log id in a quarantine name: 0 if there is none.
fn quarantine_number(name: &str, id: LogId) -> Option<u64> {
    match name.strip_prefix(&id.to_string())? {
        "" => Some(0),
        rest => rest.strip_prefix('.')?.parse().ok(),
    }
}
