//! The offsets after the cursors of filtered queues in which this node has found no match.
//!
//! A scan stores such progress only every few seconds. Without this table, the lag of a queue would
//! include records that the queue never delivers, and an autoscaler would start workers for them.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use quipu_protocol::types::{Id, LogId};

/// Offsets without a match, by partition and queue. Only for statistics.
#[derive(Debug, Default)]
pub(crate) struct Scanned(Mutex<HashMap<(LogId, Id), Range<u64>>>);

impl Scanned {
    pub(crate) fn set(&self, log: LogId, queue: Id, offsets: Range<u64>) {
        if offsets.is_empty() {
            self.lock().remove(&(log, queue));
        } else {
            self.lock().insert((log, queue), offsets);
        }
    }

    /// Returns the number of offsets from the cursor of a queue on that have no match.
    pub(crate) fn after(&self, log: LogId, queue: Id, cursor: u64) -> u64 {
        let known = self.lock().get(&(log, queue)).cloned();
        known.filter(|known| known.contains(&cursor)).map_or(0, |known| known.end - cursor)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(LogId, Id), Range<u64>>> {
        self.0.lock().expect("no thread panics with the lock")
    }
}
