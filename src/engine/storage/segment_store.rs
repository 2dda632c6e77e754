//! Files of all segments of a data directory: spare ones, and the list of open ones, which limits
//! the number of open files and mappings.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::mem;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use quipu_protocol::types::LogId;

use super::context::Context;
use super::error::Result;
use super::fs::{File, OpenMode, is_out_of_files};
use super::journal::Journal;
use super::redo::RedoLog;
use super::spare_files::SegmentPool;

/// Maximum number of segments that one call checks for idle ones.
const STEPS_MAX: usize = 64;
/// Below this number of segments, removed ones are not searched for.
const SWEEP_MIN: usize = 64;

/// Shared by all segments of a data directory.
#[derive(Debug)]
pub(super) struct SegmentStore {
    pub(super) context: Arc<Context>,
    pub(super) pool: SegmentPool,
    pub(super) open_segments: SegmentCache,
    pub(super) redo: RedoLog,
    /// Logs with new entries. Only they can have segments without a final name.
    written: Mutex<BTreeSet<LogId>>,
}

impl SegmentStore {
    /// Opens the spare files and the redo log, which it replays.
    ///
    /// # Errors
    /// As [`RedoLog::open`].
    pub(super) fn new(context: &Arc<Context>, journal: &Journal) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            // This deletes the old spare files, whose space the replay may need.
            pool: SegmentPool::open(context)?,
            open_segments: SegmentCache::new(context.config.open_segments_max),
            redo: RedoLog::open(context, journal)?,
            written: Mutex::default(),
        })
    }

    /// Records that a log has new entries.
    pub(super) fn note_written(&self, log: LogId) {
        self.written.lock().expect("no holder of the list panics").insert(log);
    }

    /// Returns the logs with new entries since the last call.
    pub(super) fn take_written(&self) -> BTreeSet<LogId> {
        mem::take(&mut *self.written.lock().expect("no holder of the list panics"))
    }

    /// Opens a file. If the process has too many open files, closes idle segments and tries again.
    pub(super) fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        match self.context.fs.open(path, mode) {
            Err(error) if is_out_of_files(&error) => {
                self.open_segments.shrink();
                self.context.fs.open(path, mode)
            }
            opened => opened,
        }
    }
}

/// Expected use of a new segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AllocationHint {
    /// For a log that fills its segments: a spare file of full length is used, if there is one.
    BusyLog,
    /// For a log that may stay small: the file grows as needed.
    SmallLog,
}

/// An open file with a mapping.
pub(super) trait CloseIdle: Debug + Send + Sync {
    /// Closes the file. Returns false if it was used recently or must stay open.
    fn close_if_idle(&self) -> bool;
}

/// Limits the number of open, mapped segments with the clock algorithm.
///
/// A segment that was used since the hand last passed is kept once. Dirty segments and those
/// without their final name stay open, so the limit can be exceeded.
#[derive(Debug)]
pub(super) struct SegmentCache {
    max: AtomicUsize,
    clock: Mutex<Clock>,
}

#[derive(Debug, Default)]
struct Clock {
    segments: Vec<Weak<dyn CloseIdle>>,
    hand: usize,
    /// Length of `segments` from which removed ones are searched for.
    sweep_from: usize,
}

impl SegmentCache {
    pub(super) fn new(max: usize) -> Self {
        Self { max: max.max(1).into(), clock: Mutex::default() }
    }

    /// Registers an open segment, and closes others while there are too many.
    pub(super) fn note_opened(&self, segment: Weak<dyn CloseIdle>) {
        let mut clock = self.lock();
        clock.note(segment);
        assert!(!clock.segments.is_empty(), "the clock has the segment that was just opened");
        clock.trim(self.max.load(Ordering::Relaxed));
    }

    /// Closes segments while there are too many. Segments that were dirty before may now be closed.
    pub(super) fn trim(&self) {
        self.lock().trim(self.max.load(Ordering::Relaxed));
    }

    /// Lowers the limit to three quarters of the open segments, and closes segments down to it.
    pub(super) fn shrink(&self) {
        let mut clock = self.lock();
        let max = (clock.segments.len() * 3 / 4).max(1);
        self.max.fetch_min(max, Ordering::Relaxed);
        tracing::warn!(open_segments_max = max, "too many open files: closing idle segments");
        clock.trim(max);
    }

    fn lock(&self) -> MutexGuard<'_, Clock> {
        self.clock.lock().expect("no holder of the clock panics")
    }
}

impl Clock {
    /// Adds a segment. Drops references to removed segments whenever the list has doubled since the
    /// last time, so that they do not use memory.
    fn note(&mut self, segment: Weak<dyn CloseIdle>) {
        if self.segments.len() >= self.sweep_from {
            self.segments.retain(|segment| segment.strong_count() > 0);
            self.sweep_from = SWEEP_MIN.max(2 * self.segments.len());
        }
        self.segments.push(segment);
    }

    /// Closes idle segments while there are too many. The number of steps is bounded: if most
    /// segments are dirty, visiting all of them each time would take quadratic time.
    fn trim(&mut self, max: usize) {
        let mut steps = (2 * self.segments.len()).min(STEPS_MAX);
        while self.segments.len() > max && steps > 0 {
            steps -= 1;
            self.step();
        }
    }

    /// Checks the segment under the hand: closes and unregisters it, or moves on.
    fn step(&mut self) {
        self.hand %= self.segments.len();
        let segment = self.segments[self.hand].upgrade();
        if segment.is_some_and(|segment| !segment.close_if_idle()) {
            self.hand += 1;
        } else {
            self.segments.swap_remove(self.hand);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_to_removed_segments_are_dropped() {
        #[derive(Debug)]
        struct Removed;
        impl CloseIdle for Removed {
            fn close_if_idle(&self) -> bool {
                true
            }
        }
        let mut clock = Clock::default();
        for _ in 0..10_000 {
            clock.note(Weak::<Removed>::new());
            assert!(clock.segments.len() <= SWEEP_MIN, "{} are kept", clock.segments.len());
        }
    }
}
