//! The place to which standard output leads. It decides when a printed record counts as processed.
//!
//! A successful write proves little: a pipe holds 64 KiB that its reader may never take, and a file
//! is in memory at first. So a worker finishes a job, and a member commits an offset, only after
//! [`Destination::confirm`].

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::io::ioctl_fionread;
use tokio::io::Interest;
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{STALL_TIME, tell};
use crate::output::Output;

/// The number of records that a reader must take quickly, before it receives several at a time.
const QUICK_RECORDS: u32 = 1_000;
/// The longest wait for a quick reader.
const QUICK_WAIT_MAX: Duration = Duration::from_millis(100);
/// Bounds for the pause between two looks at a pipe. No event reports that a pipe is empty.
const PAUSE_MIN: Duration = Duration::from_micros(10);
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// The resolution of the runtime's timers.
const TIMER_TICK: Duration = Duration::from_millis(1);
/// Time in which a reader such as `head` exits after its last read.
const EXIT_TIME: Duration = Duration::from_millis(20);
/// Time for which an interrupted command still waits for the reader.
const STOP_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    File,
    Pipe,
    /// `/dev/null`, or an output that is closed or read-only. Writes seem to succeed.
    Nowhere,
    /// A terminal or a socket, for example.
    Other,
}

/// The destination of standard output.
#[derive(Debug)]
pub(super) struct Destination {
    pub(super) kind: Kind,
    file: File,
    /// `None` if the output cannot have a reader.
    watched: Option<pipe::Sender>,
    stop: watch::Receiver<bool>,
    /// The number of confirmations since the reader was last slow.
    quick: Cell<u32>,
    /// True after a failed confirmation. A second sync could succeed although the data is lost.
    has_failed: Cell<bool>,
}

impl Destination {
    /// Examines standard output. When `stop` is true, waits for a reader end soon.
    pub(super) fn of_stdout(stop: watch::Receiver<bool>) -> io::Result<Self> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let metadata = file.metadata()?;
        // The runtime of Rust replaces a closed output by `/dev/null`.
        let is_null = metadata.file_type().is_char_device()
            && fs::metadata("/dev/null").is_ok_and(|null| null.rdev() == metadata.rdev());
        let kind = if is_null || !fcntl_getfl(&file)?.intersects(OFlags::WRONLY | OFlags::RDWR) {
            Kind::Nowhere
        } else if metadata.is_file() {
            Kind::File
        } else if metadata.file_type().is_fifo() {
            Kind::Pipe
        } else {
            Kind::Other
        };
        // The checked constructor would make the pipe non-blocking, also for child processes.
        let watched = pipe::Sender::from_owned_fd_unchecked(file.try_clone()?.into()).ok();
        Ok(Self { kind, file, watched, stop, quick: Cell::new(0), has_failed: Cell::new(false) })
    }

    /// Returns true if the reader has ended, as `head` does after its last line.
    pub(super) fn is_closed(&self) -> bool {
        let pipe = self.watched.as_ref();
        let state = pipe.and_then(|pipe| pipe.ready(Interest::WRITABLE).now_or_never());
        matches!(state, Some(Ok(state)) if state.is_write_closed())
    }

    /// Returns true if each record should be confirmed before the next is printed. A reader then
    /// cannot read ahead, so it is known exactly which records it has taken.
    pub(super) fn takes_single_records(&self) -> bool {
        self.kind == Kind::Pipe && self.quick.get() < QUICK_RECORDS
    }

    /// Waits until the output has arrived. `records` were printed since the last confirmation.
    ///
    /// # Errors
    /// If any of them may not have arrived. All later calls fail, too.
    pub(super) async fn confirm(&self, output: &mut Output, records: u64) -> anyhow::Result<()> {
        ensure!(!self.has_failed.get(), "standard output has failed");
        let confirm = async {
            output.flush()?;
            match self.kind {
                // DURABILITY: once the records are finished, the file may be their only copy.
                Kind::File => self.file.sync_data().context("cannot sync standard output"),
                Kind::Pipe => self.wait_for_reader(records).await,
                Kind::Nowhere | Kind::Other => Ok(()),
            }
        };
        confirm.await.inspect_err(|_| self.has_failed.set(true))
    }

    async fn wait_for_reader(&self, records: u64) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut pause = PAUSE_MIN;
        let mut stopped_at = None;
        let mut is_announced = false;
        loop {
            // In this order, because a reader can take the last bytes and then end.
            let is_closed = self.is_closed();
            if ioctl_fionread(&self.file)? == 0 {
                break;
            }
            if is_closed {
                return Err(broken_pipe());
            }
            if *self.stop.borrow() {
                let waited = stopped_at.get_or_insert_with(Instant::now).elapsed();
                ensure!(waited < STOP_WAIT, "interrupted; the unread records will come again");
            }
            if !is_announced && began.elapsed() >= STALL_TIME {
                is_announced = true;
                tell("waiting for the next program to read standard output");
            }
            if pause < TIMER_TICK {
                std::thread::sleep(pause);
            } else {
                sleep(pause).await;
            }
            pause = (pause * 2).min(PAUSE_MAX);
        }
        let is_quick = began.elapsed() <= QUICK_WAIT_MAX;
        self.quick.set(if is_quick { self.quick.get().saturating_add(1) } else { 0 });
        if records > 1 {
            // A reader that ends now has probably dropped a part of what it has read.
            sleep(EXIT_TIME).await;
            if self.is_closed() {
                return Err(broken_pipe());
            }
        }
        Ok(())
    }
}

/// Returns the error of a write to a pipe without a reader. The command ends without a message.
pub(super) fn broken_pipe() -> anyhow::Error {
    io::Error::from(io::ErrorKind::BrokenPipe).into()
}
