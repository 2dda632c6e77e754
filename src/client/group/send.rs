//! Requests of a member. Each one is derived from the current state, so there is no request queue.

use std::time::Instant;

use quipu_protocol::proto::v1::consume_request::Message;
use quipu_protocol::proto::v1::{
    ConsumeCredit, ConsumeHeartbeat, ConsumeLeave, ConsumePause, ConsumeResume, ConsumeRevokeAck,
    ConsumeStart,
};

use super::member::{Intent, Member};
use super::partitions::{RevocationPhase, StartPhase};
use crate::LostReason;

impl Member {
    /// Returns the next request, and updates the state as if it was sent.
    pub(super) fn next_request(&mut self, now: Instant) -> Option<Message> {
        let session = self.session.as_ref()?;
        if !session.has_joined() || session.has_left {
            return None;
        }
        let is_heartbeat_due = session.heartbeat_at().is_some_and(|at| at <= now);
        let request = match self.next_notification(now) {
            // Any request counts as a heartbeat.
            Some(request) => request,
            None if is_heartbeat_due => Message::Heartbeat(ConsumeHeartbeat::default()),
            None => return None,
        };
        self.session.as_mut()?.on_sent(now);
        Some(request)
    }

    /// Returns the most urgent change that the server has not been told about.
    fn next_notification(&mut self, now: Instant) -> Option<Message> {
        if self.intent == Intent::Out {
            return self.send_leave();
        }
        let assignment = |key| self.partitions.get(key)?.assignment;
        if let Some(commit) = self.commits.next_to_send(now, assignment) {
            return Some(Message::Commit(commit));
        }
        if self.intent != Intent::Stay {
            // A member that is leaving first waits for the responses to its commits.
            return if self.commits.is_empty() { self.send_leave() } else { None };
        }
        if let Some(acknowledgement) = self.next_revoke_ack() {
            return Some(acknowledgement);
        }
        if let Some(start) = self.next_start() {
            return Some(start);
        }
        if let Some(change) = self.next_pause_or_resume() {
            return Some(change);
        }
        self.next_credit()
    }

    /// Starts an assignment whose offset the application has chosen or accepted.
    fn next_start(&mut self) -> Option<Message> {
        for (_, state) in self.partitions.iter_mut() {
            if let (StartPhase::Due, Some(assignment_id)) = (state.start_phase, state.assignment) {
                state.start_phase = StartPhase::Started;
                let next_offset = Some(state.next_offset);
                return Some(Message::Start(ConsumeStart { assignment_id, next_offset }));
            }
        }
        None
    }

    /// Ends the session, and returns the request to leave unless the member keeps its place.
    fn send_leave(&mut self) -> Option<Message> {
        self.session.as_mut()?.has_left = true;
        match self.intent {
            Intent::Leave { sends_leave: false } => None,
            _ => Some(Message::Leave(ConsumeLeave {})),
        }
    }

    /// Gives back the revoked partitions that the application has released.
    fn next_revoke_ack(&mut self) -> Option<Message> {
        let mut assignment_ids = std::mem::take(&mut self.overdue);
        let mut released = Vec::new();
        for (key, state) in self.partitions.iter() {
            // A pending commit must be stored first, or the next member would repeat its records.
            if matches!(state.phase, RevocationPhase::Releasing(_)) && !self.commits.has(key) {
                released.push(key);
                assignment_ids.extend(state.assignment);
            }
        }
        for key in released {
            self.remove(key, LostReason::Reassigned);
        }
        if assignment_ids.is_empty() {
            return None;
        }
        Some(Message::RevokeAck(ConsumeRevokeAck { assignment_ids }))
    }

    /// Reports the partitions that the application has paused or resumed. One request can do only
    /// one of the two, so the first changed partition decides.
    fn next_pause_or_resume(&mut self) -> Option<Message> {
        let mut pauses = false;
        let mut assignment_ids = Vec::new();
        for (_, state) in self.partitions.iter_mut() {
            // The server would ignore a pause before the start.
            let (Some(assignment), StartPhase::Started) = (state.assignment, state.start_phase)
            else {
                continue;
            };
            if state.is_paused == state.is_sent_paused {
                continue;
            }
            if assignment_ids.is_empty() {
                pauses = state.is_paused;
            }
            if state.is_paused == pauses {
                state.is_sent_paused = pauses;
                assignment_ids.push(assignment);
            }
        }
        if assignment_ids.is_empty() {
            None
        } else if pauses {
            Some(Message::Pause(ConsumePause { assignment_ids }))
        } else {
            Some(Message::Resume(ConsumeResume { assignment_ids }))
        }
    }

    /// Allows the server to send as many further bytes as the application has consumed.
    fn next_credit(&mut self) -> Option<Message> {
        let session = self.session.as_mut()?;
        let bytes = session.credit.due()?;
        session.credit.on_returned(bytes);
        Some(Message::Credit(ConsumeCredit { bytes }))
    }
}
