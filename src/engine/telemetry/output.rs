//! Writes log lines to standard error without blocking the threads that log.
//!
//! Threads append lines to a bounded buffer, and one thread writes them. If the reader of standard
//! error stops reading, new lines are dropped and counted.
//!
//! `tracing-appender` is not used: at exit, with a full queue, it prints to standard output, which
//! is often the same blocked pipe.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// Bytes that can wait for the reader.
const PENDING_BYTES_MAX: usize = 1 << 20;
/// Bytes that the buffer keeps allocated after a burst.
const PENDING_BYTES_KEPT: usize = 64 << 10;

/// The output of this process, which has one standard error.
pub(super) static STDERR: Output = Output::new(PENDING_BYTES_MAX);

/// A bounded buffer of lines with one writing thread.
#[derive(Debug)]
pub(super) struct Output {
    bytes_max: usize,
    pending: Mutex<Pending>,
    /// Signals new lines to the writing thread, and written ones to [`Self::flush`].
    changed: Condvar,
    lines_dropped: AtomicU64,
}

#[derive(Debug)]
struct Pending {
    lines: Vec<u8>,
    is_writing: bool,
}

impl Output {
    const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            pending: Mutex::new(Pending { lines: Vec::new(), is_writing: false }),
            changed: Condvar::new(),
            lines_dropped: AtomicU64::new(0),
        }
    }

    /// Starts the thread that writes the lines to `writer`.
    ///
    /// # Errors
    /// The system's error if it starts no thread.
    pub(super) fn start(&'static self, writer: impl Write + Send + 'static) -> io::Result<()> {
        let name = "log-output".to_owned();
        thread::Builder::new().name(name).spawn(move || self.write_to(writer)).map(drop)
    }

    /// Returns how many lines were dropped because the buffer was full.
    pub(super) fn lines_dropped(&self) -> u64 {
        self.lines_dropped.load(Ordering::Relaxed)
    }

    /// Waits until all lines are written, for at most `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        let is_busy = |pending: &mut Pending| pending.is_writing || !pending.lines.is_empty();
        drop(self.changed.wait_timeout_while(self.lock(), timeout, is_busy));
    }

    fn write_to(&self, mut writer: impl Write) {
        let mut lines = Vec::new();
        let mut pending = self.lock();
        loop {
            while pending.lines.is_empty() {
                pending = self.changed.wait(pending).unwrap_or_else(PoisonError::into_inner);
            }
            std::mem::swap(&mut lines, &mut pending.lines);
            pending.is_writing = true;
            drop(pending);
            #[expect(
                clippy::let_underscore_must_use,
                reason = "there is no other place for a report"
            )]
            let _ = writer.write_all(&lines);
            lines.clear();
            lines.shrink_to(PENDING_BYTES_KEPT);
            pending = self.lock();
            pending.is_writing = false;
            self.changed.notify_all();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Pending> {
        // The panic hook logs, so a poisoned lock must not panic again.
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for &Output {
    /// Appends one whole event, or drops it. Never blocks on the reader and never fails.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut pending = self.lock();
        if pending.lines.len() + line.len() > self.bytes_max {
            self.lines_dropped.fetch_add(1, Ordering::Relaxed);
        } else {
            pending.lines.extend_from_slice(line);
            self.changed.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A reader that takes one write for each permit.
    struct Reader {
        permits: mpsc::Receiver<()>,
        taken: mpsc::SyncSender<Vec<u8>>,
    }

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.permits.recv().map_err(io::Error::other)?;
            self.taken.send(bytes.to_vec()).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_reader_that_stops_costs_lines_and_no_time() {
        static OUTPUT: Output = Output::new(8);
        let (permit, permits) = mpsc::sync_channel(2);
        let (sender, taken) = mpsc::sync_channel(2);
        OUTPUT.start(Reader { permits, taken: sender }).unwrap();
        (&OUTPUT).write_all(b"first\n").unwrap();
        while !OUTPUT.lock().is_writing {
            thread::yield_now();
        }
        (&OUTPUT).write_all(b"second\n").unwrap();
        (&OUTPUT).write_all(b"third\n").unwrap();
        assert_eq!(OUTPUT.lines_dropped(), 1);
        OUTPUT.flush(Duration::from_millis(1));
        assert!(taken.try_recv().is_err());
        permit.send(()).unwrap();
        permit.send(()).unwrap();
        OUTPUT.flush(Duration::from_secs(60));
        assert_eq!(taken.try_iter().collect::<Vec<_>>(), [b"first\n".to_vec(), b"second\n".into()]);
    }
}
