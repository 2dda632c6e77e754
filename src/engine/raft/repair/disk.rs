//! Corruption in the logs of a shard, and their repair.

use std::collections::BTreeMap;

use quipu_protocol::types::LogId;

use super::{Repair, RepairAction, RepairRead};
use crate::raft::hard_state::LostTailVote;
use crate::raft::input::Input;
use crate::raft::outputs::ColdRead;
use crate::raft::persist::Disk;
use crate::raft::recovery::{OpenError, Start, restore_lost_tail, start_of};
use crate::raft::state_machine::StateMachine;
use crate::storage::{self, Access, DataDir, Log, LogReader, MissingEntries, Tip};

impl Disk {
    /// Checks for new corruption. Returns suspect segments, to be passed to
    /// [`LogReader::verify_segment`] on a thread that may block, and changes of the missing
    /// entries, for the shard.
    pub fn scan_for_corruption<M: StateMachine>(
        &mut self,
    ) -> (Vec<(LogReader, u64)>, Vec<Input<M>>) {
        let changes = self.dir.corruption_changes();
        if std::mem::replace(&mut self.damage_seen, changes) == changes {
            return (Vec::new(), Vec::new());
        }
        (self.suspects(), self.changed_missing_entries())
    }

    fn suspects(&self) -> Vec<(LogReader, u64)> {
        let readers = self.logs.values().map(Log::reader);
        let suspects = |reader: LogReader| {
            let taken = reader.drain_suspects().into_iter();
            taken.map(move |suspect| (reader.clone(), suspect))
        };
        readers.flat_map(suspects).collect()
    }

    fn changed_missing_entries<M: StateMachine>(&mut self) -> Vec<Input<M>> {
        let next = |log: &Log| next_missing(&self.skipped, log);
        let is_changed =
            |(group, log): &(&LogId, &Log)| next(log).as_ref() != self.missing_entries.get(group);
        let changed: Vec<_> =
            self.logs.iter().filter(is_changed).map(|(group, _)| *group).collect();
        changed.into_iter().map(|group| self.report_missing(group)).collect()
    }

    /// Returns the next missing entries of a log, for the shard.
    fn report_missing<M: StateMachine>(&mut self, group: LogId) -> Input<M> {
        let gap = self.logs.get(&group).and_then(|log| next_missing(&self.skipped, log));
        match gap.clone() {
            Some(gap) => self.missing_entries.insert(group, gap),
            None => self.missing_entries.remove(&group),
        };
        Input::MissingEntries { group, gap }
    }

    /// Repairs a corrupt log, and starts its replica if that had to wait. The whole segment is
    /// rewritten and synced before this returns, which is acceptable because corruption is rare.
    ///
    /// # Errors
    /// As [`Self::perform`].
    pub fn repair<M: StateMachine>(&mut self, repair: &Repair) -> storage::Result<Vec<Input<M>>> {
        let group = repair.group;
        let Some(log) = self.logs.get_mut(&group) else { return Ok(Vec::new()) };
        let repaired = match &repair.action {
            RepairAction::Entries(entries) => log.repair(entries).map_err(OpenError::from),
            RepairAction::Cut => truncate_at_corruption(&self.dir, log),
            RepairAction::Skip(index) => {
                tracing::debug!(%group, index, "no reachable replica has the corrupt entries");
                self.skipped.insert(group, *index);
                Ok(())
            }
        };
        let mut inputs = Vec::new();
        match repaired {
            Ok(()) if matches!(repair.action, RepairAction::Skip(_)) => {}
            Ok(()) => tracing::info!(%group, "repaired a corrupt log"),
            Err(OpenError::Storage(error)) if !is_harmless(&error) => return Err(error),
            Err(error) => tracing::warn!(%group, %error, "cannot repair a corrupt log yet"),
        }
        if let Some(damaged) = &repair.damaged {
            match start_of(&self.dir, log, damaged.replica, damaged.durability, false) {
                Ok(Start::Corrupt(_)) => {}
                Ok(start) => inputs.push(start.into_input()),
                Err(error) => tracing::error!(%group, %error, "cannot start a repaired replica"),
            }
        }
        // Always reported, because the shard waits for it.
        inputs.push(self.report_missing(group));
        Ok(inputs)
    }
}

/// Returns the next missing entries to repair. Skipped ones are tried again after all later ones,
/// because a replica that has them may have been unreachable.
fn next_missing(skipped: &BTreeMap<LogId, u64>, log: &Log) -> Option<MissingEntries> {
    let after = skipped.get(&log.id()).copied().unwrap_or(0);
    log.missing_after(after).or_else(|| log.missing_entries())
}

/// Reads entries for the repair of another replica, up to the first one that is corrupt here, too.
/// Before a request is rejected, verifies the entries of one segment instead.
pub fn read_for_repair<M: StateMachine>(reader: &LogReader, repair_read: &RepairRead) -> Input<M> {
    let ColdRead { first_index, last_index, bytes_max, .. } = repair_read.read;
    if repair_read.is_verification() {
        let verified = reader.verify_from(first_index).unwrap_or_else(|error| {
            tracing::warn!(group = %repair_read.read.group, %error, "cannot verify a log");
            None
        });
        return Input::RepairVerified(*repair_read, verified);
    }
    let mut entries = Vec::new();
    let last_index = last_index.min(reader.last_index());
    let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
    if first_index > last_index {
        return Input::RepairEntries(*repair_read, entries);
    }
    assert!(
        repair_read.from != repair_read.to,
        "{} cannot request entry {first_index} from itself",
        repair_read.to
    );
    let read = reader.read(first_index, last_index, bytes_max, Access::Blocking, &mut entries);
    if let Err(error) = read {
        tracing::warn!(
            group = %repair_read.read.group, %error,
            "cannot read all entries for the repair of another replica"
        );
    }
    Input::RepairEntries(*repair_read, entries)
}

/// Returns true if a failed repair has left the log unchanged and can be retried.
fn is_harmless(error: &storage::Error) -> bool {
    error.is_full()
        || matches!(error, storage::Error::RepairRejected(_) | storage::Error::Corrupt(_))
}

/// Truncates a log at its first corrupt entry, because the group has continued without it or its
/// log starts later. The replica still counts as having acknowledged the removed entries.
///
/// # Errors
/// The system's error.
fn truncate_at_corruption(dir: &DataDir, log: &mut Log) -> Result<(), OpenError> {
    let Some(gap) = log.missing_entries() else { return Ok(()) };
    let (first_index, _) = gap.missing[0];
    let tip = log.tip();
    let lost = LostTailVote { term: tip.term, index: tip.index };
    assert!(first_index <= tip.index, "missing entry {first_index} is after the end of {tip:?}");
    let left = Tip { index: first_index - 1, ..tip };
    restore_lost_tail(dir, log, lost, left)?;
    log.truncate_suffix(first_index, first_index - 1, None)?;
    log.sync()?;
    Ok(())
}
