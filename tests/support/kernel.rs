//! System calls without a safe interface.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// `EXT4_IOC_SHUTDOWN` and `XFS_IOC_GOINGDOWN`, `_IOR('X', 125, __u32)`.
const SHUTDOWN: u64 = 0x8004_587D;

/// The part of the file system's journal that reaches the disk in a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// Names and lengths, but no content.
    JournalFlushed = 1,
    /// Nothing.
    Nothing = 2,
}

/// Stops the file system of `mount` like a power failure. Data that is not on the disk is
/// lost. Every later write or sync fails.
pub fn cut_power(mount: &File, cut: Cut) -> io::Result<()> {
    let flags = cut as u32;
    // SAFETY: the call reads one `u32` behind the pointer, which outlives it, and keeps nothing.
    let done = unsafe { libc::ioctl(mount.as_raw_fd(), SHUTDOWN as _, &raw const flags) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Writes the dirty pages of a part of a file to the disk, without lengths and names.
pub fn write_out(file: &File, position: u64, len: u64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    let position = position.cast_signed();
    let len = len.cast_signed();
    // SAFETY: the call takes numbers only; the descriptor is open while `file` is borrowed.
    let done = unsafe { libc::sync_file_range(file.as_raw_fd(), position, len, flags) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
