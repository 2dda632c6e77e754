//! Lists the segment files of a log's directory, reads their headers, and selects the valid ones.
//!
//! Changes nothing on disk.

use std::path::{Path, PathBuf};

use quipu_protocol::types::LogId;

use super::error::{Corruption, Error, IoContext as _, Result};
use super::fs::{Fs, OpenMode};
use super::header::{
    COPY_POSITIONS, Origin, SegmentHeader, SegmentHeaderError, VERSION, parse_compacted_name,
    parse_file_name,
};

/// A segment file, as described by its name and header.
#[derive(Debug, Clone)]
pub(super) struct SegmentFile {
    pub(super) path: PathBuf,
    pub(super) base_index: u64,
    pub(super) generation: u64,
    pub(super) bytes: u64,
    /// The header, or the reason why neither copy is valid for the segment in the file name.
    pub(super) header: Result<SegmentHeader, Corruption>,
    /// Numbers of the invalid header copies, if the other one is valid.
    pub(super) damaged_copies: Vec<usize>,
}

/// The classified files of a directory.
#[derive(Debug, Default)]
pub(super) struct Files {
    /// Segments of the log, by base index.
    pub(super) live: Vec<SegmentFile>,
    /// Segments that a later generation has replaced.
    pub(super) void: Vec<SegmentFile>,
    /// Segments without a valid header copy.
    pub(super) unreadable: Vec<SegmentFile>,
    /// Unreadable segments that a live segment has replaced, according to their names. Such a file
    /// was deleted, but a power failure has undone that. If the file system journals names but not
    /// data, the name may now lead to blocks of another file.
    pub(super) outdated: Vec<SegmentFile>,
    /// Files with compacted records. Their base index is one above their first offset.
    pub(super) compacted: Vec<SegmentFile>,
    /// Files with unknown names.
    pub(super) unknown: Vec<PathBuf>,
    /// Highest generation in any file name.
    pub(super) generation_max: u64,
}

impl Files {
    /// Reads the directory of a log.
    ///
    /// # Errors
    /// [`Error::FutureVersion`], or the system's error.
    pub(super) fn read(fs: &dyn Fs, dir: &Path, log: LogId) -> Result<Self> {
        let mut files = Self::default();
        let mut found = Vec::new();
        for entry in fs.list(dir).at("list", dir)? {
            let path = dir.join(&entry.name);
            if let Some((start, generation)) = parse_compacted_name(&entry.name) {
                files.compacted.push(read_head(fs, path, log, start + 1, generation)?);
                continue;
            }
            match parse_file_name(&entry.name) {
                Some((base_index, generation)) => {
                    found.push(read_head(fs, path, log, base_index, generation)?);
                }
                None if entry.name.ends_with(".idx") => {}
                None => files.unknown.push(path),
            }
        }
        files.generation_max = found.iter().map(|file| file.generation).max().unwrap_or(0);
        let (readable, unreadable): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|file| file.header.is_ok());
        files.classify(readable);
        let is_outdated = |file: &SegmentFile| files.is_outdated(file);
        (files.outdated, files.unreadable) = unreadable.into_iter().partition(is_outdated);
        Ok(files)
    }

    /// Returns the live and the unreadable files, by base index.
    pub(super) fn with_unreadable(&mut self) -> Vec<SegmentFile> {
        let mut all = std::mem::take(&mut self.live);
        let is_new = |file: &SegmentFile| all.iter().all(|f| f.base_index != file.base_index);
        let unreadable: Vec<_> =
            std::mem::take(&mut self.unreadable).into_iter().filter(is_new).collect();
        all.extend(unreadable);
        all.sort_by_key(|file| file.base_index);
        all
    }

    /// Splits the files into live files and replaced files.
    ///
    /// When a segment was created, the log ended right before it. So all entries of older segments
    /// from there on were truncated, even if the truncating segment no longer exists. Of two
    /// segments with the same creation generation, the one with the higher generation is the
    /// repaired one. A file with an unreadable header replaces nothing.
    fn classify(&mut self, mut readable: Vec<SegmentFile>) {
        let created =
            |file: &SegmentFile| file.header.as_ref().map_or(0, |header| header.created_generation);
        let is_reset =
            |file: &&SegmentFile| file.header.as_ref().is_ok_and(|h| h.origin == Origin::Reset);
        let last_reset = readable.iter().filter(is_reset).map(created).max().unwrap_or(0);
        readable.sort_by_key(|file| (file.base_index, u64::MAX - file.generation));
        let mut last_created = 0;
        let mut taken = None;
        for file in readable {
            let is_void =
                created(&file) < last_created.max(last_reset) || taken == Some(file.base_index);
            if is_void {
                self.void.push(file);
                continue;
            }
            last_created = created(&file);
            taken = Some(file.base_index);
            self.live.push(file);
        }
        let is_ordered = |pair: &[SegmentFile]| pair[0].base_index < pair[1].base_index;
        assert!(self.live.windows(2).all(is_ordered), "two live segments have the same base index");
    }

    /// Returns true if a live segment has replaced the file: that segment was created after the
    /// generation in the file's name.
    fn is_outdated(&self, file: &SegmentFile) -> bool {
        let voids = |header: &SegmentHeader| {
            let reaches = header.base_index() <= file.base_index || header.origin == Origin::Reset;
            header.created_generation > file.generation && reaches
        };
        self.live.iter().filter_map(|file| file.header.as_ref().ok()).any(voids)
    }
}

fn read_head(
    fs: &dyn Fs,
    path: PathBuf,
    log: LogId,
    base_index: u64,
    generation: u64,
) -> Result<SegmentFile> {
    let file = fs.open(&path, OpenMode::Read).at("open", &path)?;
    let bytes = file.length().at("measure", &path)?;
    let copies = COPY_POSITIONS.map(|position| SegmentHeader::read(&*file, position));
    for copy in &copies {
        match copy {
            Err(SegmentHeaderError::Version { found }) => {
                return Err(Error::FutureVersion { path, found: *found, supported: VERSION });
            }
            Err(error @ SegmentHeaderError::Unknown(_)) => {
                return Err(Error::Unknown { path, what: error.to_string() });
            }
            _ => {}
        }
    }
    let check = |header: &SegmentHeader| check_location(header, log, base_index, generation);
    let good = copies.iter().flatten().find(|header| check(header).is_ok()).copied();
    let differs = |n: &usize| good.is_some_and(|good| copies[*n] != Ok(good));
    let damaged_copies = (0..copies.len()).filter(differs).collect();
    let header = good.ok_or_else(|| {
        let strange = copies.iter().flatten().find_map(|header| check(header).err());
        let what = strange.unwrap_or_else(|| {
            let what = copies.iter().find_map(|copy| copy.err()).map(|error| error.to_string());
            format!("neither header can be read: {}", what.unwrap_or_default())
        });
        Corruption { file: path.clone(), position: 0, what }
    });
    Ok(SegmentFile { path, base_index, generation, bytes, header, damaged_copies })
}

/// Checks that a header belongs to the log and the segment in the file's path.
///
/// # Errors
/// A description of the mismatch.
fn check_location(
    header: &SegmentHeader,
    log: LogId,
    base_index: u64,
    generation: u64,
) -> Result<(), String> {
    if header.log != log {
        return Err(format!(
            "the segment belongs to log {}, but its directory to log {log}",
            header.log
        ));
    }
    if (header.base_index(), header.generation) != (base_index, generation) {
        let fitting = header.file_name();
        return Err(format!("the file name does not match its header, which requires {fitting}"));
    }
    Ok(())
}
