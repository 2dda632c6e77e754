//! Handling of messages from the server.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu_protocol::proto::v1::consume_response::Message;
use quipu_protocol::proto::v1::{
    Assignment, ConsumeAssigned, ConsumeData, ConsumeGap, ConsumeHeartbeat, ConsumeJoined,
    ConsumeRevoke,
};

use super::buffer::FetchedRecords;
use super::event::Assigned;
use super::member::{Member, Notification};
use super::partitions::{PartitionKey, PartitionState, RevocationPhase};
use crate::{ErrorDetail, ErrorReason, Event, Gap, LostReason};

/// The partition of the records in a message.
#[derive(Debug)]
pub(super) struct FetchSource {
    pub(super) key: PartitionKey,
    pub(super) topic: Arc<str>,
    pub(super) partition: u32,
    /// The next expected offset. Records below it are duplicates.
    pub(super) from: u64,
}

impl Member {
    /// Handles a message. For records, see [`Member::source`] and [`Member::on_data`].
    ///
    /// # Errors
    /// If this returns a failure, the member has to join again on a new stream.
    pub(super) fn on_response(
        &mut self,
        now: Instant,
        message: Message,
    ) -> Result<(), ErrorDetail> {
        match message {
            Message::Joined(joined) => self.on_joined(now, &joined)?,
            Message::Assigned(assigned) => self.on_assigned(assigned)?,
            Message::Revoke(revoke) => self.on_revoke(now, &revoke),
            Message::Lost(lost) => {
                let keys = self.keys(&lost.assignment_ids);
                self.lose(&keys, lost.reason());
            }
            Message::Data(data) => self.return_credit(data.credit_used_bytes),
            Message::Gap(gap) => self.on_gap(gap),
            Message::Committed(committed) => {
                let unreported = self.commits.on_response(now, committed);
                self.on_background_failure(unreported);
            }
            Message::Heartbeat(positions) => self.on_positions(positions),
        }
        Ok(())
    }

    /// Notes that the server has sent a message. Fails after a freeze of the process, because the
    /// message may be as old as the freeze.
    pub(super) fn on_activity(&mut self, now: Instant) -> Result<(), ErrorDetail> {
        if let Some(session) = &mut self.session {
            session.check(now)?;
            session.on_activity(now);
        }
        Ok(())
    }

    fn on_joined(&mut self, now: Instant, joined: &ConsumeJoined) -> Result<(), ErrorDetail> {
        if !self.joined_group_id.is_empty() && self.joined_group_id != joined.group_id {
            // The new group may read other topics, from other offsets.
            let message =
                "the group was deleted and created again: create a new consumer".to_owned();
            return Err(ErrorDetail::local(
                tonic::Code::NotFound,
                ErrorReason::UnknownGroup,
                message,
            ));
        }
        if !self.id.is_empty() && self.id != joined.member_id {
            self.on_removed();
        }
        self.id.clone_from(&joined.member_id);
        self.joined_group_id.clone_from(&joined.group_id);
        if let Some(session) = &mut self.session {
            session.on_joined(now, joined);
        }
        Ok(())
    }

    fn on_assigned(&mut self, assigned: ConsumeAssigned) -> Result<(), ErrorDetail> {
        let mut added = Vec::new();
        for assignment in assigned.assignments {
            let existing = self.partitions.assigned(&assignment);
            let is_kept = existing.is_some_and(|(_, state)| {
                state.assignment.is_none() && state.next_offset == assignment.next_offset
            });
            let existing = existing.map(|(key, _)| key);
            if assignment.resumed
                && is_kept
                && let Some(key) = existing
            {
                self.partitions.resume(key, &assignment);
                continue;
            }
            self.lose(existing.as_slice(), LostReason::Reassigned);
            if assignment.resumed {
                // The member has dropped its records before this offset, so it cannot continue
                // there.
                return Err(ErrorDetail::cut(
                    "the server resumed a partition at an offset that the member has dropped",
                ));
            }
            let key = self.partitions.insert(&assignment);
            added.push((key, describe(assignment)));
        }
        self.notifications.push_back(Notification::Assigned(added));
        Ok(())
    }

    fn keys(&self, assignments: &[u64]) -> Vec<PartitionKey> {
        assignments.iter().filter_map(|assignment| self.partitions.key(*assignment)).collect()
    }

    fn on_revoke(&mut self, now: Instant, revoke: &ConsumeRevoke) {
        // A tenth of the time is reserved for the transmission of the last requests.
        let by = now + Duration::from_millis(revoke.deadline_ms.into()).mul_f64(0.9);
        let mut keys = self.keys(&revoke.assignment_ids);
        let is_assigned = |state: &PartitionState| state.phase == RevocationPhase::Assigned;
        keys.retain(|key| self.partitions.get(*key).is_some_and(is_assigned));
        for key in &keys {
            if let Some(state) = self.partitions.get_mut(*key) {
                state.phase = RevocationPhase::Revoked(by);
            }
            let freed_bytes = self.buffer.drop_partition(*key);
            self.return_credit(freed_bytes);
        }
        self.notifications.push_back(Notification::Revoked(keys, by));
    }

    fn on_gap(&mut self, gap: ConsumeGap) {
        let Some(FetchSource { key, topic, partition, .. }) = self.source(gap.assignment_id) else {
            return;
        };
        let events = VecDeque::from([Event::Gap(Gap::new(topic, partition, &gap))]);
        self.on_chunk(FetchedRecords { key, events, next_offset: gap.to_offset, cost_bytes: 0 });
    }

    fn on_positions(&mut self, heartbeat: ConsumeHeartbeat) {
        for position in heartbeat.positions {
            let key = self.partitions.key(position.assignment_id);
            if let Some(state) = key.and_then(|key| self.partitions.get_mut(key)) {
                state.high_watermark = position.high_watermark;
                state.log_start_offset = position.log_start_offset;
            }
        }
    }

    /// Returns the partition of an assignment id. `None` if it is revoked or lost.
    pub(super) fn source(&self, assignment: u64) -> Option<FetchSource> {
        let key = self.partitions.key(assignment)?;
        let state =
            self.partitions.get(key).filter(|state| state.phase == RevocationPhase::Assigned)?;
        Some(FetchSource {
            key,
            topic: state.topic.clone(),
            partition: state.partition,
            from: state.next_offset,
        })
    }

    /// Handles the records of a message.
    pub(super) fn on_data(
        &mut self,
        source: &FetchSource,
        data: &ConsumeData,
        events: VecDeque<Event>,
    ) {
        if let Some(state) = self.partitions.get_mut(source.key) {
            state.high_watermark = data.high_watermark;
        }
        self.on_chunk(FetchedRecords {
            key: source.key,
            events,
            next_offset: data.next_offset.max(source.from),
            cost_bytes: data.credit_used_bytes,
        });
    }
}

fn describe(assignment: Assignment) -> Assigned {
    Assigned {
        topic: assignment.topic.into(),
        topic_id: assignment.topic_id.into(),
        partition: assignment.partition,
        generation: assignment.generation,
        next_offset: assignment.next_offset,
        metadata: assignment.metadata,
        log_start_offset: assignment.log_start_offset,
        high_watermark: assignment.high_watermark,
    }
}
