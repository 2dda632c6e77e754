//! Runs compaction as the tasks of a node do, but in small steps. So every fault can come between
//! two of them.

use quipu_engine::partition::{
    Command, CommittedLog, Compact, CompactError, CompactFacts, FetchError, Outcomes, Pass,
    RecordTransfer, Request, TransferredRecords, compacted_before, is_compaction_due,
};
use quipu_engine::raft::{RequestId, Role};
use quipu_engine::storage::{Error, LogReader};
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::operator::OPERATOR;
use super::{Event, World};
use crate::simulated_replicas::clients::SentRequest;

/// The unfinished work of a replica. It ends with the process.
#[derive(Debug, Default)]
pub struct Compactor {
    question: Option<Question>,
    pass: Option<Pass>,
    copy: Option<RecordTransfer>,
}

/// A leader asks one replica after the other how far it has compacted.
#[derive(Debug)]
struct Question {
    state: Compact,
    unasked: Vec<ReplicaId>,
    /// The lowest answer, or `None` if there is none of each replica.
    lowest: Option<u64>,
}

impl World {
    /// Returns the compacted group.
    pub(super) fn table(&self) -> LogId {
        self.groups[0]
    }

    fn reader_on(&self, id: NodeId) -> Option<LogReader> {
        let node = &self.nodes[&id];
        node.replicas.get(&self.table())?;
        node.running.as_ref()?.disk.reader(self.table())
    }

    /// Calls `read` with the committed records of a replica, if it runs.
    pub(super) fn with_log<T>(
        &self,
        id: NodeId,
        read: impl FnOnce(CommittedLog<'_>) -> T,
    ) -> Option<T> {
        let reader = self.reader_on(id)?;
        let node = &self.nodes[&id];
        node.running.as_ref()?.shard.group(self.table())?;
        let status = *self.published.get(&(id, node.incarnation, self.table()))?;
        Some(read(CommittedLog { reader: &reader, status, outcomes: &Outcomes::default() }))
    }

    pub(super) fn goal_on(&self, id: NodeId) -> Option<Compact> {
        let machine = self.nodes[&id].running.as_ref()?.shard.machine(self.table())?;
        Some(machine.state().compaction())
    }

    /// Takes the next steps on a node.
    pub(super) fn compact(&mut self, id: NodeId) {
        let every_us =
            if self.are_faults_over { 20_000 } else { self.plan.compact_every_ms * 1000 };
        let next_us = self.rng.between(1, 2 * every_us);
        self.after(next_us, Event::Compact(id));
        let is_paused = self.nodes[&id].paused_until_us > self.time_us;
        let Some(reader) = self.reader_on(id).filter(|_| !is_paused) else { return };
        let running = self.nodes.get_mut(&id).unwrap().running.as_mut().unwrap();
        let mut compactor = std::mem::take(&mut running.compactor);
        self.decide(id, &mut compactor.question);
        let done = match self.rng.below(3) {
            0 => self.continue_copy(id, &reader, &mut compactor.copy),
            1 => self.continue_pass(id, &reader, &mut compactor.pass),
            _ => self.retire_segments(id),
        };
        self.nodes.get_mut(&id).unwrap().running.as_mut().unwrap().compactor = compactor;
        match done {
            Ok(false) => {}
            Ok(true) => self.after_change(id),
            Err(CompactError::Changed) => self.tally.add("compaction-overtaken", 1),
            Err(CompactError::Storage(Error::NoSpace { .. })) => {
                self.tally.add("compaction-without-space", 1);
            }
            Err(
                CompactError::Storage(Error::Corrupt(_))
                | CompactError::Fetch(FetchError::Storage(Error::Corrupt(_))),
            ) if self.plan.damages() => {
                self.tally.add("compaction-found-corruption", 1);
            }
            Err(CompactError::Storage(Error::Io { .. } | Error::Failed { .. })) => {
                self.tally.add("power-cut-in-compaction", 1);
                self.stop_node(id, 50_000, true);
            }
            Err(error) => panic!("node {id} cannot compact: {error}"),
        }
    }

    /// Checks a replica whose files have changed. Sometimes, its power fails at once.
    fn after_change(&mut self, id: NodeId) {
        self.check_table(id);
        self.wake(id, 0);
        if !self.are_faults_over && self.rng.chance(self.plan.compaction_cuts) {
            self.stop_node(id, 50_000, true);
        }
    }

    /// Continues the leader's decision.
    fn decide(&mut self, id: NodeId, question: &mut Option<Question>) {
        let Some(status) = self.with_log(id, |log| log.status) else { return };
        let Some(mut asked) = question.take() else {
            if status.role == Role::Leader && self.rng.chance(300) {
                let state = self.goal_on(id).expect("the replica runs");
                let shard = &self.nodes[&id].running.as_ref().unwrap().shard;
                let members = shard.group(self.table()).unwrap().membership().all();
                let unasked = members.filter(|_| state.may_ask()).collect();
                *question =
                    Some(Question { state, unasked, lowest: state.may_ask().then_some(u64::MAX) });
            }
            return;
        };
        if let Some(replica) = asked.unasked.pop() {
            let other = replica.node();
            let is_member = self.nodes[&other].replicas.get(&self.table()) == Some(&replica);
            let boundary = self.with_log(other, |log| compacted_before(log.reader));
            let boundary = boundary.filter(|_| is_member && self.are_connected(id, other));
            asked.lowest =
                asked.lowest.zip(boundary).map(|(lowest, boundary)| lowest.min(boundary));
            *question = Some(asked);
            return;
        }
        let Question { state, lowest, .. } = asked;
        let lag = if self.are_faults_over { 0 } else { self.rng.below(10) };
        let before = status.high_watermark.saturating_sub(lag);
        let now_ms = (self.time_us / 1000).cast_signed();
        let facts = CompactFacts {
            before,
            is_quiet: false,
            overdue_before: if self.are_faults_over || self.rng.chance(500) { before } else { 0 },
            late_before: 0,
            bytes: (0, 0),
            last_record: status.high_watermark.saturating_sub(1),
            now_ms,
            deletable_ms: now_ms - self.plan.delete_retention_ms.cast_signed(),
        };
        let next = facts.next(&state, 0.5, lowest);
        if next != state {
            let request = Request::Command(Command::Compact(next));
            let sent = SentRequest {
                request_id: RequestId(OPERATOR),
                to: id,
                group: self.table(),
                request,
            };
            let delay_us = if self.rng.chance(50) { 500_000 } else { 50 };
            self.after(delay_us, Event::Request(sent));
        }
    }

    /// Returns true if a node has a replica of the newest membership. Clients and other nodes do
    /// not read from former ones.
    pub(super) fn is_member(&self, id: NodeId) -> bool {
        let group = self.table();
        let newest = self.memberships.range((group, 0)..=(group, u64::MAX)).next_back();
        let replica = self.nodes[&id].replicas.get(&group);
        newest.zip(replica).is_some_and(|((_, members), replica)| members.contains(*replica))
    }

    fn are_connected(&self, a: NodeId, b: NodeId) -> bool {
        !self.cut.contains(&(a, b)) && !self.cut.contains(&(b, a))
    }

    /// Begins a pass, or writes its next files. Returns true if the log has changed.
    fn continue_pass(
        &mut self,
        id: NodeId,
        reader: &LogReader,
        pass: &mut Option<Pass>,
    ) -> Result<bool, CompactError> {
        let Some(mut running) = pass.take() else {
            let is_due = |goal: &Compact| {
                reader.missing_records().is_empty() && is_compaction_due(reader, goal)
            };
            let Some(goal) = self.goal_on(id).filter(is_due) else { return Ok(false) };
            // Often, this is too little for all keys.
            let memory_bytes =
                if self.are_faults_over { 2048 } else { self.rng.between(64, 600) as usize };
            *pass = self
                .with_log(id, |log| Pass::begin(&|| log, &goal, memory_bytes, &mut |_| {}))
                .transpose()?;
            return Ok(false);
        };
        self.fail_soon(id);
        // A long log has hundreds of files. Without faults, one for each step would only take time.
        let files_max = if self.are_faults_over { 16 } else { 1 };
        let mut files = 0;
        while files < files_max {
            let written = self.with_log(id, |log| running.write_file(&|| log, &mut |_| {}));
            if written.transpose()? != Some(true) {
                break;
            }
            files += 1;
        }
        self.tally.add("compacted-file-written", files);
        *pass = (files == files_max).then_some(running);
        Ok(files > 0)
    }

    /// Copies a part of the missing records from any other replica. Returns true if the log has
    /// changed.
    fn continue_copy(
        &mut self,
        id: NodeId,
        reader: &LogReader,
        copy: &mut Option<RecordTransfer>,
    ) -> Result<bool, CompactError> {
        let mut file = match (copy.take(), reader.missing_records().first()) {
            (Some(file), _) => file,
            (None, Some(missing)) => RecordTransfer::new(reader, missing.clone())?,
            (None, None) => return Ok(false),
        };
        for _ in 0..self.plan.nodes {
            let Some(offsets) = file.wanted() else {
                self.fail_soon(id);
                file.finish()?;
                self.tally.add("compacted-records-copied", 1);
                return Ok(true);
            };
            let other = NodeId(self.rng.between(1, self.plan.nodes));
            let bytes_max = self.rng.between(1, 4096) as usize;
            if other != id && self.is_member(other) && self.are_connected(id, other) {
                let found = self.with_log(other, |log| {
                    TransferredRecords::read(log, offsets.clone(), bytes_max)
                });
                if let Some(found) =
                    found.and_then(Result::ok).filter(|found| found.next_offset > offsets.start)
                {
                    file.add(&found)?;
                }
            }
        }
        // A copy begins again if no replica answers.
        *copy = self.rng.chance(950).then_some(file);
        Ok(false)
    }

    /// Sometimes, lets one of the next syncs fail. The power then fails, too.
    fn fail_soon(&mut self, id: NodeId) {
        if !self.are_faults_over && self.rng.chance(self.plan.compaction_cuts) {
            let fs = &self.nodes[&id].fs;
            if self.rng.chance(500) { fs.fail_sync(0) } else { fs.fail_sync_dir(0) }
        }
    }

    /// Deletes the segments whose records are in compacted files. Returns true if there were any.
    fn retire_segments(&mut self, id: NodeId) -> Result<bool, CompactError> {
        let group = self.table();
        let running = self.nodes.get_mut(&id).unwrap().running.as_mut().unwrap();
        let moved = Vec::from_iter(running.retain_one(group, true)?);
        let has_moved = !moved.is_empty();
        self.check_starts(id, "compacted-segments-deleted", moved);
        Ok(has_moved)
    }
}
