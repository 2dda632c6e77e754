//! Recognizes data directories that were restored from an older copy.
//!
//! Such a node has forgotten votes and acknowledged entries, so its old replicas must not take part
//! in elections any more. Each data directory stores its last starts. Each node remembers how far
//! the journals of the others had come, and in which process. A directory that lacks this process,
//! or changes that were made in it, is an older copy.
//!
//! The replicas of an active node record their commit indexes regularly, so its journal advances.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use prost::Message;
use quipu_protocol::types::LogId;

use super::command::Id;
use super::identity::{STARTS_MAX, Start};
use crate::storage::{self, Change, DataDir, RecordKind};

/// Number of changes of a directory after which its state is recorded again. It is larger than the
/// number of nodes, so that idle nodes do not cause changes in each other's journals for ever.
const RECORD_EVERY: u64 = 1_000;

/// The last known state of another node's data directory.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct KnownDirectory {
    /// Process that used the directory.
    #[prost(fixed64, tag = "1")]
    process: u64,
    /// Sequence number of the last durable change of its journal.
    #[prost(uint64, tag = "2")]
    journal_sequence: u64,
}

impl KnownDirectory {
    /// Returns true if a directory with these starts lacks changes that it has had before.
    fn is_ahead_of(self, starts: &[Start]) -> bool {
        match starts.iter().position(|start| start.process == self.process) {
            Some(at) => {
                let next = starts.get(at + 1);
                next.is_some_and(|next| next.journal_sequence < self.journal_sequence)
            }
            // The directory has forgotten its first starts.
            None if starts.len() == STARTS_MAX => {
                starts[0].journal_sequence < self.journal_sequence
            }
            None => true,
        }
    }
}

/// The last known states of the other nodes' data directories.
///
/// Only [`Self::advance`] does not wait for the disk.
#[derive(Debug)]
pub struct KnownDirectories {
    dir: Arc<DataDir>,
    /// Locked while a state is written, so that no older state is written after it.
    known: Mutex<HashMap<Id, Tracked>>,
}

/// The state of a directory, and its part that the journal of this node has.
#[derive(Debug, Clone, Copy)]
struct Tracked {
    last: KnownDirectory,
    recorded_sequence: u64,
}

impl KnownDirectories {
    pub(super) fn new(dir: Arc<DataDir>) -> Self {
        Self { dir, known: Mutex::default() }
    }

    /// Checks the data directory of another node, which has these `starts`. Returns false if it is
    /// an older copy. Blocks on the disk.
    ///
    /// DURABILITY: the new start is on disk before this node accepts votes from it. So an older
    /// copy is still recognized after a restart of this node.
    ///
    /// # Errors
    /// An error of the storage engine.
    pub fn admit(&self, directory: Id, starts: &[Start]) -> storage::Result<bool> {
        let Some(start) = starts.last() else { return Ok(false) };
        let mut known = self.lock();
        let last =
            known.get(&directory).map(|tracked| tracked.last).or_else(|| self.recorded(directory));
        if last.is_some_and(|last| last.is_ahead_of(starts)) {
            return Ok(false);
        }
        let last = match last {
            Some(last) if last.process == start.process => last,
            _ => {
                let Start { process, journal_sequence } = *start;
                let new = KnownDirectory { process, journal_sequence };
                self.dir.journal().record(&[change(directory, new)])?;
                self.dir.journal().sync()?;
                new
            }
        };
        known.insert(directory, Tracked { last, recorded_sequence: last.journal_sequence });
        Ok(true)
    }

    /// Updates the state of a directory that this process has [admitted](Self::admit). Returns true
    /// if the caller must [record](Self::record) it.
    ///
    /// Does nothing while another thread writes a state. The next heartbeat of the node repeats the
    /// call.
    pub fn advance(&self, directory: Id, process: u64, journal_sequence: u64) -> bool {
        let Ok(mut known) = self.known.try_lock() else { return false };
        let tracked = known.get_mut(&directory).filter(|tracked| tracked.last.process == process);
        let Some(Tracked { last, recorded_sequence }) = tracked else { return false };
        last.journal_sequence = last.journal_sequence.max(journal_sequence);
        let is_due = last.journal_sequence >= *recorded_sequence + RECORD_EVERY;
        if is_due {
            *recorded_sequence = last.journal_sequence;
        }
        is_due
    }

    /// Records the last states. Blocks on the disk.
    pub fn record(&self) {
        let known = self.lock();
        let changes: Vec<_> = known.iter().map(|(id, known)| change(*id, known.last)).collect();
        // DURABILITY: not synced. If this is lost, a rare mistake of an operator may be missed.
        if let Err(error) = self.dir.journal().record_lazily(&changes) {
            tracing::warn!(%error, "cannot record the states of the other nodes' directories");
        }
    }

    fn recorded(&self, directory: Id) -> Option<KnownDirectory> {
        let value = self.dir.journal().get(log_of(directory), RecordKind::KnownDirectory)?;
        KnownDirectory::decode(value).ok()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Id, Tracked>> {
        self.known.lock().expect("no thread panics while it holds the lock")
    }
}

fn log_of(directory: Id) -> LogId {
    LogId(directory.uuid())
}

fn change(directory: Id, known: KnownDirectory) -> Change {
    let value = Some(Bytes::from(known.encode_to_vec()));
    Change { log: log_of(directory), kind: RecordKind::KnownDirectory, value }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(starts: &[(u64, u64)]) -> Vec<Start> {
        let start = |(process, journal_sequence): &(u64, u64)| Start {
            process: *process,
            journal_sequence: *journal_sequence,
        };
        starts.iter().map(start).collect()
    }

    #[test]
    fn an_older_copy_lacks_a_start_or_changes_of_the_last_one() {
        let known = KnownDirectory { process: 2, journal_sequence: 50 };
        let is_older = |list: &[(u64, u64)]| known.is_ahead_of(&starts(list));
        assert!(!is_older(&[(1, 0), (2, 20)]), "the same process");
        assert!(!is_older(&[(1, 0), (2, 20), (3, 50)]), "a restart");
        assert!(!is_older(&[(1, 0), (2, 20), (3, 60), (4, 70)]), "two restarts");
        assert!(is_older(&[(1, 0), (3, 20)]), "copied before the last start");
        assert!(is_older(&[(1, 0), (2, 20), (3, 49)]), "copied while the last process ran");
        assert!(is_older(&[(1, 0), (2, 20), (3, 49), (4, 90)]), "it ran since it was restored");
    }

    #[test]
    fn forgotten_starts_are_no_evidence() {
        let known = KnownDirectory { process: 2, journal_sequence: 50 };
        let first = |sequence: u64| -> Vec<Start> {
            let later = (0..STARTS_MAX as u64).map(|n| (100 + n, sequence + n));
            starts(&later.collect::<Vec<_>>())
        };
        assert!(!known.is_ahead_of(&first(50)));
        assert!(known.is_ahead_of(&first(49)));
    }

    #[test]
    fn an_older_copy_is_recognized_after_a_restart_of_this_node() {
        let root = tempfile::tempdir().unwrap();
        let open = || {
            let fs = Arc::new(storage::fs::os::OsFs::new());
            let dir = DataDir::open(fs, root.path(), storage::Config::tiny()).unwrap();
            KnownDirectories::new(Arc::new(dir))
        };
        let id = Id::from(uuid::Uuid::new_v4());
        let before = starts(&[(1, 0)]);
        let known = open();
        assert!(known.admit(id, &before).unwrap());
        drop(known);

        let known = open();
        assert!(known.admit(id, &before).unwrap(), "the other node still runs");
        assert!(!known.advance(id, 1, RECORD_EVERY - 1));
        assert!(known.advance(id, 1, RECORD_EVERY), "it must be recorded");
        known.record();
        assert!(!known.advance(id, 1, RECORD_EVERY + 1), "it was recorded");
        let restored = starts(&[(1, 0), (2, RECORD_EVERY / 2)]);
        assert!(!known.admit(id, &restored).unwrap());
        drop(known);
        assert!(!open().admit(id, &restored).unwrap());
    }
}
