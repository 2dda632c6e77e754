//! Copies the data directory of a node while it runs.
//!
//! The copy is like the directory after a power failure: the newest writes can be missing, but it has everything that was
//! on the disk when the backup began. Three rules make it so:
//!
//! * **The journal is older than the ends of the logs.** A journal that is newer names entries that the copy lacks. The
//!   replicas would wait for them. So sealed segments come first, then the journal, and then the segments that grow.
//! * **A growing file is read from its end to its start.** It only grows, so the copy has no hole.
//! * **Sealed segments never change**, so they only get a second name, and take no time and no space. A segment with a
//!   second name is not used again: see [`Fs::is_linked`].
//!
//! The logs are copied one after the other, so at first they end at different times, and a transaction can be in only some of
//! them. A last step extends all logs to one moment. An entry that depends on another one is appended later, so a backup of a
//! single node then has each transaction as a whole or not at all. That fails if a segment is sealed during this step. In
//! a cluster, the backups of the nodes still end at different moments.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, IoSlice};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quipu_protocol::types::{Level, now_ms};

use super::context::MARKER;
use super::dir::read_marker;
use super::error::{Error, IoContext as _, Result};
use super::fs::{File, Fs, OpenMode};
use super::header::{SegmentHeader, parse_compacted_name, parse_file_name};
use super::scan::Scan;

/// Size of the pieces in which a growing file is read.
const PAGE_BYTES: u64 = 4096;
/// A scan builds an index, which a backup does not need. With this interval, the index stays small.
const INDEX_INTERVAL_BYTES: u64 = 1 << 30;
/// Number of attempts at a step during which retention deletes files.
const ATTEMPTS: usize = 20;

/// The files of a backup.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct BackupReport {
    /// Number of logs.
    pub logs: u64,
    /// Size of the files that the backup shares with the data directory.
    pub shared_bytes: u64,
    /// Size of the other files.
    pub copied_bytes: u64,
}

/// Copies the data directory `from` to the new directory `to`.
///
/// # Errors
/// The system's error, or [`Error::NotADataDirectory`]. There is then no directory `to`.
pub fn back_up(fs: &dyn Fs, from: &Path, to: &Path) -> Result<BackupReport> {
    if read_marker(fs, from, Level::NEWEST)?.is_none() {
        let reason = format!("it has no {MARKER}, so it is no data directory");
        return Err(Error::NotADataDirectory { path: from.to_path_buf(), reason });
    }
    if to.starts_with(from) {
        let reason = "choose a directory outside of the data directory";
        return Err(Error::io("create", to, io::Error::new(ErrorKind::InvalidInput, reason)));
    }
    if !fs.list(to).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Err(Error::io("create", to, ErrorKind::AlreadyExists.into()));
    }
    let mut name = to.as_os_str().to_owned();
    name.push(".partial");
    let partial = PathBuf::from(name);
    remove_all(fs, &partial)?;
    let backup = Backup {
        fs,
        from,
        to: &partial,
        sealed: BTreeSet::new(),
        growing: Vec::new(),
        report: BackupReport::default(),
    };
    let report = backup.run()?;
    // DURABILITY: the backup gets its name when all of its files are on the disk.
    fs.sync_filesystem(&partial).at("sync", &partial)?;
    fs.rename(&partial, to).at("rename", &partial)?;
    let parent =
        to.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs.sync_dir(parent).at("sync", parent)?;
    Ok(report)
}

struct Backup<'a> {
    fs: &'a dyn Fs,
    from: &'a Path,
    to: &'a Path,
    /// The sealed segments that the backup has.
    sealed: BTreeSet<PathBuf>,
    /// The newest segment of each log.
    growing: Vec<PathBuf>,
    report: BackupReport,
}

impl Backup<'_> {
    fn run(mut self) -> Result<BackupReport> {
        self.fs.create_dir_all(self.to).at("create", self.to)?;
        for _ in 0..ATTEMPTS {
            self.copy_logs(false)?;
            self.copy_journal()?;
            if self.copy_logs(true)? {
                self.extend_to_now()?;
                // DURABILITY: its level increases before anything new is written. So it comes last.
                self.copy_growing(Path::new(MARKER))?;
                return Ok(self.report);
            }
        }
        let reason = "retention deletes the segments faster than they are copied";
        Err(Error::io("copy", self.from, io::Error::new(ErrorKind::ResourceBusy, reason)))
    }

    /// Copies both copies of the journal.
    fn copy_journal(&mut self) -> Result<()> {
        let meta = self.from.join("meta");
        for attempt in 1.. {
            let target = self.to.join("meta");
            remove_all(self.fs, &target)?;
            self.fs.create_dir_all(&target).at("create", &target)?;
            let mut files = self
                .fs
                .list(&meta)
                .at("list", &meta)?
                .into_iter()
                .filter(|file| file.name.starts_with("journal-"));
            match files.try_for_each(|file| self.copy_growing(&Path::new("meta").join(file.name))) {
                // The journal was rewritten into new files.
                Err(error) if is_missing(&error) && attempt < ATTEMPTS => {}
                copied => return copied,
            }
        }
        Ok(())
    }

    /// Copies the sealed segments that the backup lacks, and with `is_last` also those that grow. Returns false if one
    /// was deleted in the meantime. The journal may need it, so the caller copies a newer one.
    fn copy_logs(&mut self, is_last: bool) -> Result<bool> {
        let logs = self.from.join("logs");
        let mut is_complete = true;
        self.report.logs = 0;
        self.growing.clear();
        for log in self.fs.list(&logs).at("list", &logs)?.into_iter().filter(|log| log.is_dir) {
            let dir = Path::new("logs").join(&log.name);
            let files = match self.fs.list(&self.from.join(&dir)) {
                // The partition was deleted.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                files => files.at("list", &dir)?,
            };
            let target = self.to.join(&dir);
            self.fs.create_dir_all(&target).at("create", &target)?;
            self.report.logs += 1;
            let generation = |name: &str| parse_file_name(name).map(|(_, generation)| generation);
            let newest = files.iter().filter_map(|file| generation(&file.name)).max();
            for file in &files {
                let found = generation(&file.name);
                if found.is_none() && parse_compacted_name(&file.name).is_none() {
                    continue;
                }
                let path = dir.join(&file.name);
                let copied = match found.is_some() && found == newest {
                    true if is_last => self.copy_growing(&path).map(|()| self.growing.push(path)),
                    false if !self.sealed.contains(&path) => self.add_sealed(path),
                    _ => continue,
                };
                match copied {
                    Err(error) if is_missing(&error) => is_complete = false,
                    copied => copied?,
                }
            }
        }
        Ok(is_complete)
    }

    /// Adds the entries that the node has appended between the copy of each segment and this call.
    fn extend_to_now(&self) -> Result<()> {
        // The entries in the backup are not later than this millisecond. Further ones can be appended until it is over.
        let last_ms = now_ms();
        std::thread::sleep(Duration::from_millis(2));
        for path in &self.growing {
            match self.extend(path, last_ms) {
                Err(error) if is_missing(&error) => {}
                extended => extended?,
            }
        }
        Ok(())
    }

    /// Adds the entries of a segment up to an append time.
    ///
    /// DURABILITY: this step only adds entries. So a wrong clock cannot take acknowledged ones out of the backup.
    fn extend(&self, path: &Path, last_ms: i64) -> Result<()> {
        let source = self.from.join(path);
        let target = self.to.join(path);
        let from = self.fs.open(&source, OpenMode::Read).at("open", &source)?;
        let to = self.fs.open(&target, OpenMode::Write).at("open", &target)?;
        let Ok(header) = SegmentHeader::read(&*to, 0) else { return Ok(()) };
        let copied_end = Scan::of(&*to, &header, INDEX_INTERVAL_BYTES, &mut |_| {}).runs[0].end;
        let mut written = Ok(());
        Scan::visiting(&*from, &header, INDEX_INTERVAL_BYTES, &mut |_| {}, &mut |frame| {
            if frame.run > 0 || frame.header.append_time_ms > last_ms || written.is_err() {
                return ControlFlow::Break(());
            }
            if frame.position >= copied_end {
                let encoded = frame.header.encode(header.seed());
                let parts = [&encoded[..], frame.payload, frame.padding].map(IoSlice::new);
                written = to.write_at(&parts, frame.position);
            }
            ControlFlow::Continue(())
        });
        written.at("write", &target)
    }

    /// Gives a sealed segment a second name, or copies it if the backup is on another file system.
    fn add_sealed(&mut self, path: PathBuf) -> Result<()> {
        let source = self.from.join(&path);
        let target = self.to.join(&path);
        match self.fs.link(&source, &target) {
            Ok(()) => {
                let file = self.fs.open(&target, OpenMode::Read).at("open", &target)?;
                self.report.shared_bytes += file.length().at("measure", &target)?;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(Error::io("link", &source, error));
            }
            Err(_) => {
                self.copy_growing(&path)?;
                // A deleted file may have been used again while it was read.
                if let Err(error) = self.fs.open(&source, OpenMode::Read) {
                    self.fs.remove_file(&target).at("remove", &target)?;
                    return Err(Error::io("open", &source, error));
                }
            }
        }
        self.sealed.insert(path);
        Ok(())
    }

    /// Copies a file to which the node may append.
    fn copy_growing(&mut self, path: &Path) -> Result<()> {
        let source = self.from.join(path);
        let target = self.to.join(path);
        let from = self.fs.open(&source, OpenMode::Read).at("open", &source)?;
        // An earlier attempt may have left it.
        match self.fs.remove_file(&target) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.at("remove", &target)?,
        }
        let to = self.fs.open(&target, OpenMode::Create).at("create", &target)?;
        let length = from.length().at("measure", &source)?;
        let mut end = length;
        while end > 0 {
            let start = (end - 1) / PAGE_BYTES * PAGE_BYTES;
            let page = read_page(&*from, start, end).at("read", &source)?;
            // The end gives the copy its length. Other pages without content need no space.
            if end == length || page.iter().any(|byte| *byte != 0) {
                to.write_at(&[IoSlice::new(&page)], start).at("write", &target)?;
            }
            end = start;
        }
        self.report.copied_bytes += length;
        Ok(())
    }
}

/// Reads a page until two reads are equal, so that no write is half in it.
fn read_page(file: &dyn File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let read = || {
        let mut page = vec![0; (end - start) as usize];
        let mut done = 0;
        while done < page.len() {
            match file.read_at(&mut page[done..], start + done as u64)? {
                // The file has become shorter.
                0 => break,
                read => done += read,
            }
        }
        Ok::<_, io::Error>(page)
    };
    let mut last = read()?;
    loop {
        let page = read()?;
        if page == last {
            return Ok(page);
        }
        last = page;
    }
}

fn is_missing(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}

/// Removes a directory with its files, if it exists.
fn remove_all(fs: &dyn Fs, dir: &Path) -> Result<()> {
    let entries = match fs.list(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.at("list", dir)?,
    };
    for entry in entries {
        let path = dir.join(&entry.name);
        if entry.is_dir {
            remove_all(fs, &path)?;
        } else {
            fs.remove_file(&path).at("remove", &path)?;
        }
    }
    fs.remove_dir(dir).at("remove", dir)
}
