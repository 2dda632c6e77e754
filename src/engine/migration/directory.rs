//! Migrates a data directory: replays all its logs without changing a byte, and then raises its
//! level.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quipu_protocol::proto::replicated;
use quipu_protocol::types::{Level, LogId};

use super::{Refusal, apply_command, metadata_checkpoint, partition};
use crate::cluster::command::topic_of;
use crate::cluster::{Identity, State};
use crate::partition::GroupId;
use crate::raft::Checkpoint;
use crate::storage::fs::Fs;
use crate::storage::{self, EarlierDir, Inspector, Kind, Stored};

const METADATA: &str = "the metadata";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The reason why a data directory was not migrated. It is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    /// The directory cannot be read or written.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// A part of it cannot be converted.
    #[error(
        "cannot migrate {part} in {}, which a build before 0.1.0 wrote; nothing was changed: \
         {refusal}",
        path.display()
    )]
    Refused { path: PathBuf, part: String, refusal: Refusal },
}

/// The result of replaying all logs of a directory.
#[derive(Debug, Default)]
struct Replay {
    metadata: Option<State>,
    /// The partition whose log is being read.
    partition: Option<(LogId, partition::Replay)>,
    /// The results for the partitions before it.
    doubts: BTreeMap<LogId, Vec<Doubt>>,
}

/// A reason to refuse a partition, unless its topic or the queue was deleted.
#[derive(Debug)]
enum Doubt {
    Refusal(Refusal),
    Queue(GroupId),
}

/// Prepares the data directory at `root` for [`DataDir::open`](storage::DataDir::open). Does
/// nothing unless it has level 1 or 2.
///
/// DURABILITY: the only write is the atomic replacement of the directory's marker, after all
/// checks. So a kill at any moment leaves a directory that either version opens, or only this one.
///
/// # Errors
/// [`MigrationError`].
pub fn migrate(fs: &Arc<dyn Fs>, root: &Path) -> Result<(), MigrationError> {
    let Some(dir) = EarlierDir::open(&**fs, root)? else { return Ok(()) };
    let refused =
        |part, refusal| MigrationError::Refused { path: root.to_path_buf(), part, refusal };
    let identity = replicated::decode::<Identity>(&dir.identity()?.unwrap_or_default());
    // A node without a valid identity has no logs, or fails to start for that reason.
    let cluster = identity.ok().and_then(|identity| identity.cluster);
    let metadata_log = cluster.map(|cluster| cluster.metadata_log());
    let inspector = Inspector::open(fs.clone(), root, None)?;
    let total_bytes = inspector.bytes();
    tracing::info!(total_bytes, "checking the data of a build before 0.1.0");

    let mut replay = Replay::default();
    let mut result = Ok(());
    let mut read_bytes = 0;
    let mut reported = Instant::now();
    let mut show_progress = |bytes| {
        read_bytes += bytes;
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            tracing::info!(read_bytes, total_bytes, "still checking");
        }
    };
    let report = inspector.replay(&mut show_progress, &mut |log, stored| {
        if Some(log) != metadata_log {
            replay.read_partition(log, stored);
        } else if result.is_ok() {
            result = replay.read_metadata(stored);
        }
    });
    // Recovery repairs damage, but a file that cannot be opened has not been checked.
    if let Some(failure) = report.failures.into_iter().next() {
        let source = std::io::Error::other(failure.what);
        return Err(storage::Error::io("check", &failure.file, source).into());
    }
    result.map_err(|refusal| refused(METADATA.to_owned(), refusal))?;
    replay.finish().map_err(|(part, refusal)| refused(part, refusal))?;
    dir.finish()?;
    tracing::info!(level = Level::FIRST.0, "migrated the data directory");
    Ok(())
}

impl Replay {
    fn read_partition(&mut self, log: LogId, stored: Stored<'_>) {
        if self.partition.as_ref().is_some_and(|(current, _)| *current != log) {
            self.end_partition();
        }
        let (_, replay) = self.partition.get_or_insert_with(|| (log, partition::Replay::default()));
        let read = match stored {
            Stored::Checkpoint(bytes) => state_in(bytes).and_then(|state| replay.restore(&state)),
            Stored::Entry(header, payload) => replay.apply(header, payload),
        };
        if let Err(refusal) = read {
            self.doubts.insert(log, vec![Doubt::Refusal(refusal)]);
        }
    }

    fn end_partition(&mut self) {
        let Some((log, replay)) = self.partition.take() else { return };
        let queues = replay.doubtful_queues.into_iter().map(Doubt::Queue);
        self.doubts.entry(log).or_default().extend(queues);
    }

    fn read_metadata(&mut self, stored: Stored<'_>) -> Result<(), Refusal> {
        match (stored, &mut self.metadata) {
            (Stored::Checkpoint(bytes), metadata) => {
                *metadata = Some(metadata_checkpoint(&state_in(bytes)?).ok_or(Refusal::Unknown)??);
            }
            (Stored::Entry(header, payload), Some(state))
                if header.index == state.applied_index() + 1 =>
            {
                if header.kind == Kind::Control {
                    let applied =
                        apply_command(state, header.index, header.append_time_ms, payload);
                    // A command that the cluster has rejected is rejected here, too.
                    let _outcome = applied?.ok_or(Refusal::Unknown)?;
                } else {
                    state.skip(header.index);
                }
            }
            // After damage, the replay continues at the next checkpoint.
            (Stored::Entry(..), _) => {}
        }
        Ok(())
    }

    /// Returns the first part that cannot be converted, with the reason.
    fn finish(mut self) -> Result<(), (String, Refusal)> {
        self.end_partition();
        let Some(state) = &self.metadata else { return Ok(()) };
        if state.bucket().is_some_and(|bucket| bucket.restore.is_some()) {
            return Err((METADATA.to_owned(), Refusal::UnfinishedRestore));
        }
        for (log, doubts) in self.doubts {
            let Some((topic, partition)) = topic_of(log) else { continue };
            // The node deletes a log without a topic, or moves it to quarantine.
            let Some(topic) = state.topic(topic) else { continue };
            let refusal = doubts.into_iter().find_map(|doubt| match doubt {
                Doubt::Refusal(refusal) => Some(refusal),
                Doubt::Queue(id) => {
                    Some(Refusal::Breaker { queue: state.groups().get(id)?.name.clone() })
                }
            });
            if let Some(refusal) = refusal {
                return Err((format!("partition {}/{partition}", topic.name), refusal));
            }
        }
        Ok(())
    }
}

/// Returns the part of a segment's checkpoint that belongs to the state machine.
fn state_in(checkpoint: &[u8]) -> Result<Bytes, Refusal> {
    let decoded = Checkpoint::decode(Bytes::copy_from_slice(checkpoint));
    Ok(decoded.ok_or(Refusal::Unknown)?.state)
}
