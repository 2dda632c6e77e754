//! Work of a shard that may wait for the disk: reads for followers, repairs, retention, and the
//! periodic maintenance of its logs.

use std::collections::BTreeSet;
use std::time::Instant;

use quipu_protocol::types::LogId;

use super::EventLoop;
use crate::raft::group::{Durability, Group};
use crate::raft::host::monotonic_start;
use crate::raft::host::stats::{ShardState, count};
use crate::raft::input::Input;
use crate::raft::log_view::LogConflict;
use crate::raft::outputs::{ColdRead, Fault};
use crate::raft::persist::{read_cold, read_snapshot};
use crate::raft::repair::{RepairRead, read_for_repair};
use crate::raft::state_machine::{Archived, StateMachine};
use crate::storage::{self, Access, LogReader};
use crate::wait;

/// Minimum interval of maintenance: idle logs are recorded and writes to full disks are retried.
const MAINTENANCE_MS: u64 = 90;
/// Interval at which all groups are searched for problems.
const HEALTH_CHECK_MS: u64 = 500;

/// A read on a thread that may block on the disk.
pub(crate) struct ColdJob {
    pub(crate) shard: usize,
    reader: LogReader,
    what: ReadJob,
}

enum ReadJob {
    Entries(ColdRead),
    Base(LogId, Option<Archived>),
    /// Entries that another replica needs for a repair.
    RepairRead(RepairRead),
    /// Corruption in the segment with this base index.
    Verification(u64),
}

impl ColdJob {
    /// Reads the data and returns it as an input. Data that cannot be read is reported as missing.
    pub(crate) fn read<M: StateMachine>(&self) -> Option<Input<M>> {
        let input = match self.what {
            ReadJob::Entries(read) => {
                let group = read.group;
                let first_index = read.first_index;
                let entries = match read_cold(&self.reader, &read, Access::Blocking) {
                    Ok(entries) => Some(entries),
                    Err(error) => {
                        tracing::warn!(%group, %error, "cannot read entries for a follower");
                        // Other errors may be temporary.
                        matches!(error, storage::Error::Corrupt(_)).then(Vec::new)
                    }
                };
                Input::Fetched { group, first_index, entries }
            }
            ReadJob::Base(group, archived) => match read_snapshot(&self.reader, archived) {
                Ok(Some(base)) => Input::Base { group, base: Some(base) },
                Ok(None) | Err(storage::Error::Corrupt(_)) => {
                    tracing::error!(%group, "the first checkpoint is corrupt");
                    Input::CorruptBase { group }
                }
                Err(error) => {
                    tracing::warn!(%group, %error, "the first checkpoint cannot be read");
                    Input::Base { group, base: None }
                }
            },
            ReadJob::RepairRead(repair_read) => read_for_repair(&self.reader, &repair_read),
            ReadJob::Verification(suspect) => {
                if let Err(error) = self.reader.verify_segment(suspect) {
                    tracing::error!(%error, "cannot verify a suspect segment");
                }
                return None;
            }
        };
        Some(input)
    }
}

/// Returns the response to a read that has to wait. It is requested again with the follower's next
/// heartbeat.
fn not_read<M: StateMachine>(read: &ColdRead) -> Input<M> {
    Input::Fetched { group: read.group, first_index: read.first_index, entries: None }
}

impl<M: StateMachine> EventLoop<M> {
    /// Does work that may block on the disk, and the periodic maintenance.
    pub(super) fn finish(&mut self) -> storage::Result<()> {
        self.has_deferred_work = false;
        self.repair()?;
        self.close_groups()?;
        self.follow_faults()?;
        let now_ms = monotonic_start().elapsed().as_millis() as u64;
        if now_ms >= self.next_maintenance_ms {
            self.next_maintenance_ms = now_ms + MAINTENANCE_MS;
            self.run_maintenance()?;
        }
        Ok(())
    }

    /// Reads entries for followers: at once if they are in memory, otherwise on a reader thread.
    pub(super) fn read(&mut self) {
        for read in std::mem::take(&mut self.out.effects.cold_reads) {
            let Some(reader) = self.disk.reader(read.group) else { continue };
            if read.is_for_new_replica && self.counters.catch_up_rate.is_exceeded(Instant::now()) {
                self.inputs.push(not_read(&read));
                continue;
            }
            count(&self.counters.cold_reads, 1);
            match read_cold(&reader, &read, Access::NonBlocking) {
                Ok(entries) => self.inputs.push(Input::Fetched {
                    group: read.group,
                    first_index: read.first_index,
                    entries: Some(entries),
                }),
                Err(_) => self.read_in_background(reader, ReadJob::Entries(read)),
            }
        }
        for group in std::mem::take(&mut self.out.effects.bases) {
            if let Some(reader) = self.disk.reader(group) {
                let archived = self.shard.machine(group).and_then(M::archived);
                self.read_in_background(reader, ReadJob::Base(group, archived));
            }
        }
    }

    fn read_in_background(&mut self, reader: LogReader, what: ReadJob) {
        let job = ColdJob { shard: self.number, reader, what };
        if let Err(error) = self.cold.try_send(job) {
            use std::sync::mpsc::TrySendError::{Disconnected, Full};
            let (Full(job) | Disconnected(job)) = error;
            self.inputs.push(match job.what {
                ReadJob::Entries(read) => not_read(&read),
                ReadJob::Base(group, _) => Input::Base { group, base: None },
                ReadJob::RepairRead(read) if read.is_verification() => {
                    Input::RepairVerified(read, None)
                }
                // The other replica requests the entries again, and the next failed read marks the
                // segment again.
                ReadJob::RepairRead(_) | ReadJob::Verification(_) => return,
            });
        }
    }

    /// Performs pending repairs, and reads entries that other replicas need.
    fn repair(&mut self) -> storage::Result<()> {
        for repair_read in std::mem::take(&mut self.out.effects.repair_reads) {
            if let Some(reader) = self.disk.reader(repair_read.read.group) {
                self.read_in_background(reader, ReadJob::RepairRead(repair_read));
            }
        }
        for repair in std::mem::take(&mut self.out.effects.repairs) {
            let inputs = self.disk.repair(&repair)?;
            count(&self.counters.repairs, 1);
            self.inputs.extend(inputs);
        }
        for group in std::mem::take(&mut self.out.effects.repair_failed) {
            tracing::error!(%group, "entries are corrupt, and no other replica has supplied them");
            count(&self.counters.failed_repairs, 1);
        }
        Ok(())
    }

    /// Verifies suspect segments, and tells the shard which entries are missing.
    fn scan_for_corruption(&mut self) {
        let (suspects, changed) = self.disk.scan_for_corruption();
        self.inputs.extend(changed);
        for (reader, suspect) in suspects {
            self.read_in_background(reader, ReadJob::Verification(suspect));
        }
    }

    fn close_groups(&mut self) -> storage::Result<()> {
        for (group, reply) in std::mem::take(&mut self.closing) {
            self.published.remove(&group);
            let closed = self.disk.close(group);
            let result = closed.clone();
            wait::answer(reply, closed);
            result?;
        }
        Ok(())
    }

    /// Handles replicas that have stopped. With memory durability, a replica that kept entries
    /// which a majority lost truncates them and restarts. Any other diverged replica has to be
    /// replaced. After other faults, the replica stays stopped until the operator intervenes.
    fn follow_faults(&mut self) -> storage::Result<()> {
        for (group, fault) in std::mem::take(&mut self.out.effects.faults) {
            let durability = self.shard.group(group).map(Group::durability);
            let replica = self.shard.group(group).map(Group::replica);
            let commit = self.shard.group(group).map_or(0, Group::recordable);
            let index = match (&fault, durability) {
                (
                    Fault::Diverged(LogConflict::Committed { index, .. }),
                    Some(Durability::Memory),
                ) => *index,
                _ => {
                    tracing::error!(%group, %fault, "a replica stopped");
                    if matches!(fault, Fault::Diverged(_))
                        && let Err(error) = self.disk.note_diverged(group, commit)
                    {
                        self.disk.dir().check()?;
                        tracing::error!(
                            %group,
                            %error,
                            "cannot record that a replica has diverged"
                        );
                    }
                    continue;
                }
            };
            tracing::warn!(
                %group, %fault,
                "truncating entries that a majority lost in a power failure"
            );
            let replica = replica.expect("a group that stopped is still here");
            self.inputs.push(Input::Close(group));
            match self.disk.truncate_committed::<M>(group, replica, index) {
                Ok(start) => self.inputs.push(start.into_input()),
                Err(error) => {
                    self.disk.dir().check()?;
                    tracing::error!(%group, %error, "cannot reopen a replica");
                }
            }
        }
        Ok(())
    }

    fn run_maintenance(&mut self) -> storage::Result<()> {
        let stalled: BTreeSet<_> = self.disk.stalled().collect();
        let is_stalled = !stalled.is_empty();
        count(&self.counters.appends_stalled, stalled.len() as u64);
        let corrupt_logs = self.shard.corrupt_logs();
        let state = ShardState { stalled, corrupt_logs };
        self.counters.note_state(self.number, state, self.disk.is_full());
        let now_ms = monotonic_start().elapsed().as_millis() as u64;
        if now_ms >= self.next_health_check_ms {
            self.next_health_check_ms = now_ms + HEALTH_CHECK_MS;
            self.counters.note_impairments(self.number, self.shard.impairments());
        }
        if is_stalled {
            self.disk.retry(&self.shard, &self.syncer, &mut self.inputs)?;
        }
        self.scan_for_corruption();
        let overgrown = self.disk.over_size_limit();
        overgrown.into_iter().try_for_each(|group| self.retain(group, false))?;
        self.disk.run_maintenance(&self.syncer)
    }

    /// Applies retention to a group's log. A `round` also removes entries that followers still
    /// need. Between rounds, the log keeps them.
    pub(super) fn retain(&mut self, group: LogId, is_round: bool) -> storage::Result<()> {
        // DURABILITY: a replica that restarts in this step has a different log under the same id,
        // with a possibly lower limit.
        if self.inputs.iter().any(|input| matches!(input, Input::Close(closed) if *closed == group))
        {
            return Ok(());
        }
        match self.disk.retain(&self.shard, group, is_round) {
            Ok(Some(start)) => self.inputs.push(Input::StartAdvanced { group, start }),
            Err(error) if !error.is_full() => return Err(error),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn close_all(&mut self) -> storage::Result<()> {
        let groups: Vec<_> = self.shard.groups().collect();
        self.inputs.extend(groups.iter().copied().map(Input::Close));
        self.shard.step(self.config.clock.now(), &mut self.inputs, &mut self.out);
        self.respond();
        self.published.clear();
        groups.into_iter().try_for_each(|group| self.disk.close(group))
    }
}
