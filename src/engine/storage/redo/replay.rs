//! Writes the frames of the redo log into their segments after a crash.
//!
//! An invalid frame is skipped. Usually the crash has interrupted its write, and nothing in it was
//! acknowledged. If the disk has damaged it, its segment lacks entries that were synced. The
//! recovery of that log treats this like any other damage, and other replicas repair it.
//!
//! DURABILITY: any error ends the replay, and a missing file is an error. A read that fails now can
//! succeed later, but not after the files were deleted.
//!
//! # Invariants
//! * The replay finishes before any log is opened, and its writes are synced before the redo files
//!   are deleted. Otherwise, recovery would find records missing.
//! * A frame is written only to the segment with the same salt, so that a new log never receives
//!   the entries of a deleted one.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSlice};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::format::{FileSalt, Frame, SegmentId, decode_frames};
use super::{ACCEPT_LOSS, DIR};
use crate::storage::context::Context;
use crate::storage::error::{Error, IoContext as _, Result, is_full_disk};
use crate::storage::fs::{File, Fs, Map, OpenMode, read_exact_at};
use crate::storage::header::{SegmentHeader, segment_file_name};

/// The valid frames in the redo log of a data directory.
#[derive(Debug, Default)]
pub(in crate::storage) struct Frames {
    by_segment: BTreeMap<SegmentId, Vec<Frame>>,
}

impl Frames {
    /// Reads the redo log of the data directory `root`, without changing it. `recorded` is the
    /// journal's record of the number of files.
    ///
    /// # Errors
    /// [`Error::RedoLost`], [`Error::Unknown`] for a file of a newer version, or the system's
    /// error.
    pub(in crate::storage) fn read(
        fs: &dyn Fs,
        root: &Path,
        recorded: Option<&Bytes>,
    ) -> Result<Self> {
        let mut frames = Self::default();
        // Without the record, the segments are synced, and remaining files mean nothing.
        let Some(&expected_files) = recorded.and_then(|value| value.first()) else {
            return Ok(frames);
        };
        let dir = root.join(DIR);
        let mut entries = match fs.list(&dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed.at("list", &dir)?,
        };
        let accepts_loss = entries.iter().any(|entry| entry.name == ACCEPT_LOSS);
        entries.retain(|entry| entry.name.ends_with(".redo"));
        if entries.len() < expected_files.into() && !accepts_loss {
            return Err(Error::RedoLost { path: dir });
        }
        for entry in entries {
            let path = dir.join(&entry.name);
            let Some(salt) = FileSalt::of_file_name(&entry.name) else {
                let what = "a redo log with another format".to_owned();
                return Err(Error::Unknown { path, what });
            };
            let bytes = read_file(fs, &path).at("read", &path)?;
            for frame in decode_frames(&bytes, salt) {
                frames.by_segment.entry(frame.segment).or_default().push(frame);
            }
        }
        Ok(frames)
    }

    /// Returns the file of a segment as it will be after the replay.
    pub(in crate::storage) fn applied_to(
        &self,
        file: Arc<dyn File>,
        header: &SegmentHeader,
    ) -> impl File {
        let frames = self.by_segment.get(&SegmentId::of(header));
        ReplayedFile { file, frames: frames.map_or(&[], Vec::as_slice) }
    }
}

fn read_file(fs: &dyn Fs, path: &Path) -> io::Result<Bytes> {
    let file = fs.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.length()? as usize];
    read_exact_at(&*file, &mut bytes, 0)?;
    Ok(bytes.into())
}

/// Writes all frames into their segments, and syncs them.
///
/// DURABILITY: this is needed after the crash of a process, too. A failed write can have left the
/// bytes only in the page cache, marked as clean.
///
/// # Errors
/// The system's error.
pub(super) fn replay(context: &Context, frames: &Frames) -> Result<()> {
    if frames.by_segment.is_empty() {
        return Ok(());
    }
    for (segment, frames) in &frames.by_segment {
        replay_segment(context, *segment, frames)?;
    }
    context.sync_filesystem()?;
    tracing::info!(segments = frames.by_segment.len(), "replayed the redo log");
    Ok(())
}

/// Writes frames into their segment, unless that segment was deleted since.
fn replay_segment(context: &Context, id: SegmentId, frames: &[Frame]) -> Result<()> {
    let path = context.log_dir(id.log).join(segment_file_name(id.base_index, id.generation));
    let file = match context.fs.open(&path, OpenMode::Write) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened.at("replay the redo log into", &path)?,
    };
    let header = SegmentHeader::read_any(&*file).at("replay the redo log into", &path)?;
    // DURABILITY: the log can have been deleted and created again. The frames would then overwrite
    // the entries of another segment with the same name.
    if header.is_none_or(|header| SegmentId::of(&header) != id) {
        return Ok(());
    }
    for frame in frames {
        let write = || file.write_at(&[IoSlice::new(&frame.content)], frame.position);
        // A power failure can have undone the growth of the file.
        let written = match write() {
            Err(error) if is_full_disk(&error) && context.release_reserve() => write(),
            written => written,
        };
        written.at("replay the redo log into", &path)?;
    }
    Ok(())
}

/// A read-only view of a segment file with its frames from the redo log. It lets an inspection see
/// all entries of a directory after a power failure, without changing a file.
#[derive(Debug)]
struct ReplayedFile<'a> {
    file: Arc<dyn File>,
    frames: &'a [Frame],
}

impl File for ReplayedFile<'_> {
    fn length(&self) -> io::Result<u64> {
        let ends = self.frames.iter().map(|frame| frame.position + frame.content.len() as u64);
        Ok(ends.fold(self.file.length()?, u64::max))
    }

    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        let mut len = self.file.read_at(buf, position)?;
        if len == 0 {
            // The file has ended, but the frames can continue.
            len = buf.len().min(self.length()?.saturating_sub(position) as usize);
            buf[..len].fill(0);
        }
        for frame in self.frames {
            let start = position.max(frame.position);
            let end = (position + len as u64).min(frame.position + frame.content.len() as u64);
            if start < end {
                let common = (end - start) as usize;
                let content = &frame.content[(start - frame.position) as usize..][..common];
                buf[(start - position) as usize..][..common].copy_from_slice(content);
            }
        }
        Ok(len)
    }

    fn has_name(&self) -> io::Result<bool> {
        self.file.has_name()
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.file.drop_cache()
    }

    fn write_at(&self, _parts: &[IoSlice<'_>], _position: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn write_zeros(&self, _from: u64, _to: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn reserve(&self, _from: u64, _to: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn map(&self, _reserve: u64, _lease: Arc<()>) -> io::Result<Box<dyn Map>> {
        Err(ErrorKind::Unsupported.into())
    }
}
