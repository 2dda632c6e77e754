//! Buffered positional reads of a file that may have bad sectors.

use super::fs::{File, read_exact_at};

const WINDOW_BYTES: usize = 1024 * 1024;
/// Read size around a bad sector, to find it without reading each sector of the window.
const BLOCK_BYTES: usize = 64 * 1024;
const SECTOR_BYTES: usize = 512;

/// A buffered window of a file that follows the requested ranges.
///
/// The position of a sector that cannot be read is kept, because a disk may retry for seconds on
/// each read.
pub(super) struct Window<'a> {
    file: &'a dyn File,
    pace: &'a mut dyn FnMut(u64),
    pub(super) file_bytes: u64,
    buffer: Vec<u8>,
    start: u64,
    /// Position of the last bad sector, and the system's error.
    unreadable: Option<(u64, String)>,
}

impl<'a> Window<'a> {
    /// `pace` receives the number of bytes of each read and may block.
    pub(super) fn new(file: &'a dyn File, pace: &'a mut dyn FnMut(u64)) -> Self {
        let file_bytes = file.length().unwrap_or(0);
        Self { file, pace, file_bytes, buffer: Vec::new(), start: 0, unreadable: None }
    }

    /// Returns `len` bytes at `position`.
    ///
    /// # Errors
    /// A description: the file ends before the range, or the disk cannot read a sector of it.
    pub(super) fn bytes(&mut self, position: u64, len: usize) -> Result<&[u8], String> {
        self.load(position, len)?;
        assert!(self.start <= position, "the window starts at {}, not {position}", self.start);
        let at = (position - self.start) as usize;
        Ok(&self.buffer[at..at + len])
    }

    /// Reads a range into the buffer unless it is already there.
    ///
    /// # Errors
    /// As [`Self::bytes`].
    pub(super) fn load(&mut self, position: u64, len: usize) -> Result<(), String> {
        let end = position + len as u64;
        if end > self.file_bytes {
            return Err(format!("the file ends at {} bytes", self.file_bytes));
        }
        if self.holds(position, end) {
            return Ok(());
        }
        self.check_unreadable(position, end)?;
        self.fill(position, len);
        if self.holds(position, end) {
            return Ok(());
        }
        self.check_unreadable(position, end)?;
        Err(format!("the disk delivered less than {len} bytes"))
    }

    fn holds(&self, position: u64, end: u64) -> bool {
        position >= self.start && end <= self.start + self.buffer.len() as u64
    }

    /// Fails if the range includes the known bad sector.
    fn check_unreadable(&self, position: u64, end: u64) -> Result<(), String> {
        match &self.unreadable {
            Some((unreadable, error))
                if *unreadable < end && position < unreadable + SECTOR_BYTES as u64 =>
            {
                Err(format!("the disk cannot read the sector at {unreadable}: {error}"))
            }
            _ => Ok(()),
        }
    }

    /// Fills the buffer from `position`. Reads at least `len` bytes if possible and stops at the
    /// first bad sector.
    fn fill(&mut self, position: u64, len: usize) {
        let target_len = (self.file_bytes - position).min(len.max(WINDOW_BYTES) as u64) as usize;
        assert!(target_len >= len, "{len} bytes at {position} lie inside the file");
        self.start = position;
        self.buffer.clear();
        if self.read_on(target_len).is_ok() {
            return;
        }
        for step in [BLOCK_BYTES, SECTOR_BYTES] {
            while self.buffer.len() < target_len {
                let at = position + self.buffer.len() as u64;
                let to_border = step - (at % step as u64) as usize;
                if let Err(error) = self.read_on(to_border.min(target_len - self.buffer.len())) {
                    let sector = at - at % SECTOR_BYTES as u64;
                    self.unreadable = Some((sector, error.to_string()));
                    break;
                }
            }
        }
    }

    /// Appends the next `len` bytes of the file to the buffer. Appends nothing if the read fails.
    fn read_on(&mut self, len: usize) -> std::io::Result<()> {
        let old_len = self.buffer.len();
        self.buffer.resize(old_len + len, 0);
        (self.pace)(len as u64);
        let read =
            read_exact_at(self.file, &mut self.buffer[old_len..], self.start + old_len as u64);
        if read.is_err() {
            self.buffer.truncate(old_len);
        }
        read
    }
}
