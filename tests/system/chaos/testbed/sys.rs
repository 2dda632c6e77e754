//! System calls without a safe interface.
#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

/// `TUNSETIFF`, `_IOW('T', 202, int)`.
const SET_INTERFACE: u64 = 0x4004_54CA;
const NAME_BYTES: usize = 16;

/// The used part of `struct ifreq`.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; NAME_BYTES],
    flags: libc::c_short,
    _rest: [u8; 22],
}

/// Creates a network interface. Each read from the file receives a packet, and each write sends
/// one. Closing the file removes the interface.
pub(super) fn open_tun(name: &str) -> io::Result<File> {
    let flags = libc::O_NONBLOCK | libc::O_CLOEXEC;
    let file =
        OpenOptions::new().read(true).write(true).custom_flags(flags).open("/dev/net/tun")?;
    assert!(name.len() < NAME_BYTES, "{name} is too long for an interface");
    let mut bytes = [0; NAME_BYTES];
    bytes[..name.len()].copy_from_slice(name.as_bytes());
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    let request = InterfaceRequest { name: bytes, flags, _rest: [0; 22] };
    // SAFETY: the call reads one `ifreq` behind the pointer and does not keep the pointer.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), SET_INTERFACE as _, &raw const request) };
    if result == 0 { Ok(file) } else { Err(io::Error::last_os_error()) }
}

/// Moves the calling thread into a network namespace.
pub(crate) fn enter_network(namespace: &File) -> io::Result<()> {
    // SAFETY: the call changes only the calling thread, and does not keep the file.
    let result = unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Waits until a file is readable or the time is over. Returns which files are readable.
pub(super) fn poll_readable(files: &[File], timeout_ms: i32) -> io::Result<Vec<bool>> {
    let poll =
        |file: &File| libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut polls: Vec<_> = files.iter().map(poll).collect();
    // SAFETY: the pointer and the length belong to the same vector, which outlives the call.
    let count = unsafe { libc::poll(polls.as_mut_ptr(), polls.len() as libc::nfds_t, timeout_ms) };
    match io::Error::last_os_error() {
        error if count < 0 && error.kind() != io::ErrorKind::Interrupted => Err(error),
        _ => Ok(polls.iter().map(|poll| poll.revents != 0).collect()),
    }
}
