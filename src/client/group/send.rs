//! Requests of a member. Each one is derived from the current state, so there is no request queue.

use std::time::Instant;

use quipu_protocol::proto::v1::consume_request::Message;
use quipu_protocol::proto::v1::{
    ConsumeCredit, ConsumeHeartbeat, ConsumeLeave, ConsumePause, ConsumeResume, ConsumeRevokeAck,
};

use super::member::{Intent, Member};
use super::partitions::{PartitionKey, PartitionState, RevocationPhase};
use crate::LostReason;

impl Member {
    /// Returns the next request, and updates the state as if it was sent.
    pub(super) fn next_request(&mut self, now: Instant) -> Option<Message> {
        let session =
            self.session.as_ref().filter(|session| session.has_joined() && !session.has_left)?;
        let is_heartbeat_due = session.heartbeat_at().is_some_and(|at| at <= now);
        let heartbeat = is_heartbeat_due.then_some(Message::Heartbeat(ConsumeHeartbeat::default()));
        let request = self.next_notification(now).or(heartbeat)?;
        self.session.as_mut()?.on_sent(now);
        Some(request)
    }

    fn next_notification(&mut self, now: Instant) -> Option<Message> {
        if self.intent == Intent::Out {
            return self.send_leave();
        }
        let assignment = |key| self.partitions.get(key)?.assignment;
        if let Some(commit) = self.commits.next_to_send(now, assignment) {
            return Some(Message::Commit(commit));
        }
        if self.intent != Intent::Stay {
            return if self.commits.is_empty() { self.send_leave() } else { None };
        }
        self.next_released().or_else(|| self.next_pause()).or_else(|| self.next_credit())
    }

    fn send_leave(&mut self) -> Option<Message> {
        self.session.as_mut()?.has_left = true;
        let sends_leave = self.intent != Intent::Leave { sends_leave: false };
        sends_leave.then_some(Message::Leave(ConsumeLeave {}))
    }

    fn next_released(&mut self) -> Option<Message> {
        let is_free = |(key, state): &(PartitionKey, &PartitionState)| {
            matches!(state.phase, RevocationPhase::Releasing(_)) && !self.commits.has(*key)
        };
        let free: Vec<PartitionKey> =
            self.partitions.iter().filter(is_free).map(|(key, _)| key).collect();
        let mut assignments = std::mem::take(&mut self.overdue);
        for key in free {
            assignments.extend(self.partitions.get(key).and_then(|state| state.assignment));
            self.remove(key, LostReason::Reassigned);
        }
        let released = !assignments.is_empty();
        released.then_some(Message::RevokeAck(ConsumeRevokeAck { assignment_ids: assignments }))
    }

    fn next_pause(&mut self) -> Option<Message> {
        let has_changed = |state: &PartitionState| {
            state.assignment.is_some() && state.is_paused != state.is_sent_paused
        };
        let state = self.partitions.iter().find(|(_, state)| has_changed(state));
        let is_paused = state.map(|(_, state)| state.is_paused)?;
        let mut assignments = Vec::new();
        for (_, state) in self.partitions.iter_mut() {
            if has_changed(state) && state.is_paused == is_paused {
                state.is_sent_paused = is_paused;
                assignments.extend(state.assignment);
            }
        }
        Some(if is_paused {
            Message::Pause(ConsumePause { assignment_ids: assignments })
        } else {
            Message::Resume(ConsumeResume { assignment_ids: assignments })
        })
    }

    fn next_credit(&mut self) -> Option<Message> {
        let session = self.session.as_mut()?;
        let bytes = session.credit.due()?;
        session.credit.on_returned(bytes);
        Some(Message::Credit(ConsumeCredit { bytes }))
    }
}
