//! The partitions that are assigned to a member.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use quipu_protocol::proto::v1::{Assignment, ResumePosition};

use super::event::TopicPartition;

/// The key of an assignment in this process. It stays the same on a new stream and is never reused.
pub(super) type PartitionKey = u64;

/// The progress of a revocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RevocationPhase {
    Assigned,
    /// The partition has to be released by this time. The application still processes its records.
    Revoked(Instant),
    /// The application has processed the records. Commits may be unanswered.
    Releasing(Instant),
}

/// The progress of starting an assignment. The server sends no records until it is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartPhase {
    /// The application can still choose the offset.
    Open,
    /// The offset is fixed, and the server has not been told.
    Due,
    Started,
}

/// An assigned partition.
///
/// * `done <= position <= next_offset`.
#[derive(Debug)]
pub(super) struct PartitionState {
    pub(super) topic: Arc<str>,
    pub(super) topic_id: Arc<str>,
    pub(super) partition: u32,
    pub(super) generation: u64,
    /// The assignment id on the open stream. `None` until the server has confirmed the assignment.
    pub(super) assignment: Option<u64>,
    /// The offset after the last received record.
    pub(super) next_offset: u64,
    /// The offset after the last record that the application has taken.
    pub(super) position: u64,
    /// The offset after the last processed record.
    pub(super) done: u64,
    pub(super) done_leader_epoch: u64,
    /// The offset at which the group stood when the partition was assigned.
    pub(super) start: u64,
    pub(super) high_watermark: u64,
    pub(super) log_start_offset: u64,
    pub(super) start_phase: StartPhase,
    pub(super) phase: RevocationPhase,
    pub(super) is_paused: bool,
    /// The state of `is_paused` that was last sent on the open stream.
    pub(super) is_sent_paused: bool,
}

impl PartitionState {
    pub(super) fn name(&self) -> TopicPartition {
        TopicPartition { topic: self.topic.clone(), partition: self.partition }
    }
}

/// The assigned partitions of a member.
#[derive(Debug, Default)]
pub(super) struct Partitions {
    states: BTreeMap<PartitionKey, PartitionState>,
    /// The keys by the assignment ids on the open stream.
    by_assignment: HashMap<u64, PartitionKey>,
    last_key: PartitionKey,
}

impl Partitions {
    pub(super) fn get(&self, key: PartitionKey) -> Option<&PartitionState> {
        self.states.get(&key)
    }

    pub(super) fn get_mut(&mut self, key: PartitionKey) -> Option<&mut PartitionState> {
        self.states.get_mut(&key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionKey, &PartitionState)> {
        self.states.iter().map(|(key, state)| (*key, state))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (PartitionKey, &mut PartitionState)> {
        self.states.iter_mut().map(|(key, state)| (*key, state))
    }

    /// Returns the key for an assignment id on the open stream.
    pub(super) fn key(&self, assignment: u64) -> Option<PartitionKey> {
        self.by_assignment.get(&assignment).copied()
    }

    pub(super) fn named(&self, topic: &str, partition: u32) -> Option<PartitionKey> {
        let is_same =
            |state: &PartitionState| state.partition == partition && *state.topic == *topic;
        self.iter().find(|(_, state)| is_same(state)).map(|(key, _)| key)
    }

    /// Returns the partition of an assignment if the member already has it.
    pub(super) fn assigned(
        &self,
        assigned: &Assignment,
    ) -> Option<(PartitionKey, &PartitionState)> {
        let is_same = |state: &PartitionState| {
            state.partition == assigned.partition && *state.topic_id == *assigned.topic_id
        };
        self.iter().find(|(_, state)| is_same(state))
    }

    pub(super) fn insert(&mut self, assigned: &Assignment) -> PartitionKey {
        self.last_key += 1;
        let at = assigned.next_offset;
        let state = PartitionState {
            topic: assigned.topic.as_str().into(),
            topic_id: assigned.topic_id.as_str().into(),
            partition: assigned.partition,
            generation: assigned.generation,
            assignment: None,
            next_offset: at,
            position: at,
            done: at,
            done_leader_epoch: 0,
            start: at,
            high_watermark: assigned.high_watermark,
            log_start_offset: assigned.log_start_offset,
            start_phase: StartPhase::Open,
            phase: RevocationPhase::Assigned,
            is_paused: false,
            is_sent_paused: false,
        };
        self.states.insert(self.last_key, state);
        self.confirm(self.last_key, assigned);
        self.last_key
    }

    /// Continues a partition of an earlier stream. The server starts it by itself.
    pub(super) fn resume(&mut self, key: PartitionKey, assigned: &Assignment) {
        self.confirm(key, assigned).start_phase = StartPhase::Started;
    }

    /// Sets the assignment id of a partition on the open stream.
    fn confirm(&mut self, key: PartitionKey, assigned: &Assignment) -> &mut PartitionState {
        let state = self.states.get_mut(&key).expect("only existing partitions are confirmed");
        state.assignment = Some(assigned.assignment_id);
        state.generation = assigned.generation;
        state.high_watermark = assigned.high_watermark;
        state.log_start_offset = assigned.log_start_offset;
        state.is_sent_paused = false;
        self.by_assignment.insert(assigned.assignment_id, key);
        state
    }

    pub(super) fn remove(&mut self, key: PartitionKey) -> Option<PartitionState> {
        let state = self.states.remove(&key)?;
        state.assignment.map(|assignment| self.by_assignment.remove(&assignment));
        Some(state)
    }

    /// Removes all assignment ids, because they are only valid on the closed stream.
    pub(super) fn on_disconnect(&mut self) {
        self.by_assignment.clear();
        self.states.values_mut().for_each(|state| state.assignment = None);
    }

    /// Returns the next offsets of all partitions, for the next join request.
    pub(super) fn positions(&self) -> Vec<ResumePosition> {
        let position = |state: &PartitionState| ResumePosition {
            topic_id: state.topic_id.to_string(),
            partition: state.partition,
            generation: state.generation,
            next_offset: state.next_offset,
        };
        self.states.values().map(position).collect()
    }
}
