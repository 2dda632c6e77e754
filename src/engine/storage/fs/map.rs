//! Read-only mappings of segment files. This is the only file with `unsafe`.
//!
//! # Soundness
//! A mapping provides `&[u8]` over memory that the kernel changes when the file is written. This is
//! sound because bytes covered by a slice never change:
//! * A segment is only written at or above its published end, and slices end below it.
//! * Bytes below the published end are never rewritten with other content.
//! * A file is recycled only when the lease shows that no slice of its mappings is alive.
//! * Files are never shortened, so a page below the end cannot vanish.
//!
//! Another process that writes or truncates the files breaks this. The data directory's lock and
//! permissions prevent it.
#![allow(unsafe_code)]

use std::fmt;
use std::fs;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use memmap2::{Mmap, MmapOptions};

use super::Map;

/// Returns the size of a page of memory, which can be 16 or 64 KiB on ARM.
fn page_bytes() -> usize {
    // SAFETY: the call has no pointers and no effects.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// A mapping of a whole segment file.
pub(super) struct FileMap {
    /// Owns the mapping. All slices share it.
    whole: Bytes,
}

impl FileMap {
    /// Maps `reserve` bytes of `file` for reading.
    pub(super) fn new(file: &fs::File, reserve: u64, lease: Arc<()>) -> io::Result<Self> {
        let len = usize::try_from(reserve).map_err(io::Error::other)?;
        // SAFETY: see the module docs: bytes that a slice covers are neither rewritten nor cut off.
        let map = unsafe { MmapOptions::new().len(len).map(file)? };
        Ok(Self { whole: Bytes::from_owner(Owner { map, _lease: lease }) })
    }

    /// Returns the page-aligned start and the length that cover a range.
    fn pages(&self, position: u64, len: usize) -> (usize, usize) {
        let start = position as usize;
        assert!(
            start + len <= self.whole.len(),
            "range {start}+{len} leaves the mapping of {} bytes",
            self.whole.len()
        );
        let aligned = start & !(page_bytes() - 1);
        (aligned, start + len - aligned)
    }
}

/// Shows no bytes. The mapping is longer than the file, and a read after the end raises SIGBUS.
impl fmt::Debug for FileMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileMap").field("len", &self.whole.len()).finish()
    }
}

impl Map for FileMap {
    fn slice(&self, position: u64, len: usize) -> Bytes {
        let start = position as usize;
        self.whole.slice(start..start + len)
    }

    fn is_resident(&self, position: u64, len: usize) -> bool {
        let (mut start, mut left) = self.pages(position, len);
        let mut pages = [0u8; 64];
        while left > 0 {
            let chunk = left.min(pages.len() * page_bytes());
            let address = self.whole.as_ptr().wrapping_add(start).cast_mut().cast();
            // SAFETY: `address` is page-aligned (mmap returns aligned memory and `start` is a
            // multiple of the page size), the range lies inside the mapping (asserted by `pages`),
            // and `pages` has a byte for each page of `chunk`.
            let failed = unsafe { libc::mincore(address, chunk, pages.as_mut_ptr()) } != 0;
            let count = chunk.div_ceil(page_bytes());
            if failed || pages[..count].iter().any(|page| page & 1 == 0) {
                return false;
            }
            start += chunk;
            left -= chunk;
        }
        true
    }

    fn populate(&self, position: u64, len: usize) -> io::Result<bool> {
        let (start, len) = self.pages(position, len);
        let address = self.whole.as_ptr().wrapping_add(start).cast_mut().cast();
        // SAFETY: the range is page-aligned and inside the mapping, as above; this advice reads
        // pages in and changes nothing.
        let failed = unsafe { libc::madvise(address, len, libc::MADV_POPULATE_READ) } != 0;
        if !failed {
            return Ok(true);
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            // The page cannot be read, or the machine has marked its memory as faulty.
            Some(libc::EFAULT | libc::EHWPOISON) => Err(error),
            _ => Ok(false),
        }
    }
}

/// Owner of a mapping, for [`Bytes::from_owner`].
struct Owner {
    map: Mmap,
    /// Dropped with the last slice.
    _lease: Arc<()>,
}

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_of_a_panic_can_show_a_mapping() {
        let map = FileMap::new(&tempfile::tempfile().unwrap(), 8192, Arc::new(())).unwrap();
        assert_eq!(format!("{map:?}"), "FileMap { len: 8192 }");
    }
}
