//! Finds, reads and writes the files of a journal generation.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quipu_protocol::types::LogId;

use super::format::{self, Change, Head, JournalCopy, Merged, RecordKind};
use super::{COPIES, GROWTH_BYTES, State};
use crate::storage::context::PoisonFlag;
use crate::storage::error::{Corruption, Error, IoContext as _, Result};
use crate::storage::fs::{File, Fs, OpenMode, read_exact_at};

pub(super) fn copy_path(dir: &Path, generation: u64, copy: &str) -> PathBuf {
    dir.join(format!("journal-{generation:08}.{copy}"))
}

/// Returns the generations with at least one named copy, ascending.
pub(super) fn list_generations(fs: &dyn Fs, dir: &Path) -> Result<Vec<u64>> {
    let names = fs.list(dir).at("list", dir)?;
    let parse = |name: &str| {
        let (generation, copy) = name.strip_prefix("journal-")?.split_once('.')?;
        COPIES.contains(&copy).then(|| generation.parse().ok())?
    };
    let mut generations: Vec<u64> = names.iter().filter_map(|entry| parse(&entry.name)).collect();
    generations.sort();
    generations.dedup();
    Ok(generations)
}

/// Contents of a journal, merged from both copies.
#[derive(Debug)]
pub(in crate::storage) struct JournalContents {
    pub(in crate::storage) generation: u64,
    /// Sequence number of the last change.
    pub(in crate::storage) sequence: u64,
    pub(in crate::storage) records: BTreeMap<(LogId, RecordKind), Bytes>,
    /// Durable data that one copy lacks. The other copy has it.
    pub(in crate::storage) damage: Vec<Corruption>,
}

/// Reads both copies of one generation and merges them. `may_lack_copy` is true if a crash between
/// the renames of the two copies is possible.
pub(super) fn read_generation(
    fs: &dyn Fs,
    dir: &Path,
    generation: u64,
    may_lack_copy: bool,
) -> Result<JournalContents> {
    let mut paths = Vec::new();
    let mut copies = Vec::new();
    let mut damage = Vec::new();
    for copy in COPIES {
        let file = copy_path(dir, generation, copy);
        let Some(bytes) = read_copy(fs, &file)? else {
            if !may_lack_copy {
                let what = "this copy of the journal is missing or cannot be read, \
                            the other one is valid";
                damage.push(Corruption { file, position: 0, what: what.to_owned() });
            }
            continue;
        };
        let head = Head::decode(&bytes).map_err(|found| Error::FutureVersion {
            path: file.clone(),
            found,
            supported: format::VERSION,
        })?;
        let Some(head) = head.filter(|head| head.generation == generation) else {
            let what = "the header of this copy of the journal is corrupt, the other one is valid";
            damage.push(Corruption { file, position: 0, what: what.to_owned() });
            continue;
        };
        let copy = JournalCopy::scan(head, &bytes);
        copies.push(copy.map_err(|what| Error::Unknown { path: file.clone(), what })?);
        paths.push(file);
    }
    let lost = |sequence| Error::JournalLost { path: dir.to_path_buf(), sequence };
    if copies.is_empty() {
        return Err(lost(0));
    }
    let Merged { records, sequence, missing } = format::merge(&copies).map_err(lost)?;
    for (file, missing) in paths.into_iter().zip(missing) {
        if let Some((position, change)) = missing {
            let what = format!("change {change} cannot be read, the other copy has it");
            damage.push(Corruption { file, position, what });
        }
    }
    Ok(JournalContents { generation, sequence, records, damage })
}

/// Reads a file from the disk, not from the page cache. Returns `None` if it is missing or
/// unreadable: the other copy is then used.
fn read_copy(fs: &dyn Fs, path: &Path) -> Result<Option<Vec<u8>>> {
    let file = match fs.open(path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("open", path, error)),
    };
    file.drop_cache().at("drop the cache of", path)?;
    let len = usize::try_from(file.length().at("measure", path)?).unwrap_or(usize::MAX);
    let mut bytes = vec![0; len];
    Ok(read_exact_at(&*file, &mut bytes, 0).ok().map(|()| bytes))
}

/// Writes `records` as a new generation, makes it durable under its name, and reads it back.
///
/// Uses the standby files, so that it needs no free space or inode.
///
/// DURABILITY: both copies are written, synced and renamed, the directory is synced, and the result
/// is read back from the disk. Only then may the older generation be deleted. Until the first
/// rename, the older generation stays valid and a failure changes nothing. `is_named` is set before
/// that rename.
pub(super) fn write_generation(
    fs: &dyn Fs,
    dir: &Path,
    failure: &PoisonFlag,
    generation: u64,
    sequence: u64,
    records: BTreeMap<(LogId, RecordKind), Bytes>,
    is_named: &mut bool,
) -> Result<State> {
    let first_sequence = sequence + 1;
    let snapshot_end = sequence + records.len() as u64;
    let head = Head { salt: fs.salt(), generation, first_sequence, snapshot_end };
    let mut bytes = head.encode().to_vec();
    for (n, ((log, kind), value)) in (first_sequence..).zip(&records) {
        let change = Change { log: *log, kind: *kind, value: Some(value.clone()) };
        format::encode_frame(&mut bytes, head.seed(), n, snapshot_end, &change);
    }
    let mut files = Vec::new();
    let mut allocated = u64::MAX;
    for copy in COPIES {
        let standby = open_standby(fs, dir, failure, copy, bytes.len() as u64)?;
        let path = standby_path(dir, copy);
        let length = standby.length().at("measure", &path)?;
        let written = standby
            .write_at(&[IoSlice::new(&bytes)], 0)
            .and_then(|()| standby.write_zeros(bytes.len() as u64, length));
        written.at("write", &path).inspect_err(|error| failure.set_unless_full(error))?;
        standby.sync().at("sync", &path).inspect_err(|error| failure.set(error))?;
        allocated = allocated.min(length);
        files.push(standby);
    }
    *is_named = true;
    for copy in COPIES {
        let standby = standby_path(dir, copy);
        fs.rename(&standby, &copy_path(dir, generation, copy)).at("rename", &standby)?;
    }
    fs.sync_dir(dir).at("sync", dir)?;
    let read_back = read_generation(fs, dir, generation, false)?;
    if read_back.records != records || !read_back.damage.is_empty() {
        let sequence = read_back.sequence + 1;
        return Err(Error::JournalLost { path: dir.to_path_buf(), sequence });
    }
    assert_eq!(read_back.sequence, snapshot_end, "the journal must end at the last written change");
    let files = <[_; 2]>::try_from(files).expect("there is a file for each copy");
    Ok(State {
        head,
        files,
        position: bytes.len() as u64,
        live_bytes: bytes.len() as u64,
        allocated,
        standby_bytes: 0,
        sequence: snapshot_end,
        sync_required: snapshot_end,
        records,
    })
}

/// Renames the files of outdated generations to standby files.
pub(super) fn retire_generations(
    fs: &dyn Fs,
    dir: &Path,
    failure: &PoisonFlag,
    generations: &[u64],
) -> Result<()> {
    for generation in generations {
        for copy in COPIES {
            let path = copy_path(dir, *generation, copy);
            match fs.rename(&path, &standby_path(dir, copy)) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                renamed => renamed.at("rename", &path)?,
            }
        }
    }
    fs.sync_dir(dir).at("sync", dir).inspect_err(|error| failure.set(error))
}

/// Extends the standby files to at least `bytes`, durably.
pub(super) fn extend_standby(
    fs: &dyn Fs,
    dir: &Path,
    failure: &PoisonFlag,
    bytes: u64,
) -> Result<()> {
    for copy in COPIES {
        let standby = open_standby(fs, dir, failure, copy, bytes)?;
        let synced = standby.sync().at("sync", &standby_path(dir, copy));
        synced.inspect_err(|error| failure.set(error))?;
    }
    fs.sync_dir(dir).at("sync", dir).inspect_err(|error| failure.set(error))
}

fn standby_path(dir: &Path, copy: &str) -> PathBuf {
    dir.join(format!("standby.{copy}"))
}

/// Opens a standby file and extends it to at least `bytes`.
fn open_standby(
    fs: &dyn Fs,
    dir: &Path,
    failure: &PoisonFlag,
    copy: &str,
    bytes: u64,
) -> Result<Arc<dyn File>> {
    let path = standby_path(dir, copy);
    let file = match fs.open(&path, OpenMode::Write) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            fs.open(&path, OpenMode::Create).at("create", &path)?
        }
        opened => opened.at("open", &path)?,
    };
    let length = file.length().at("measure", &path)?;
    if length < bytes {
        let extended = file.write_zeros(length, bytes.next_multiple_of(GROWTH_BYTES));
        extended.at("extend", &path).inspect_err(|error| failure.set_unless_full(error))?;
    }
    Ok(file)
}
