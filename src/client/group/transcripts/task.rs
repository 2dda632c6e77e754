//! Connects a member to the node of the transcripts. It replaces the real task, which has only I/O
//! and backoff.

use std::time::{Duration, Instant};

use super::node::Node;
use crate::ErrorReason;
use crate::bearer::{Authorization, Bearer};
use crate::decode::Decoder;
use crate::group::Shared;
use crate::group::rejoin::StreamEnd;

const BACKOFF: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) enum Task {
    Stopped,
    JoinsAt(Instant),
    /// The stream was opened with this token.
    Connected(Authorization),
}

/// All that the task works on.
pub(super) struct Surroundings<'a> {
    pub(super) now: Instant,
    pub(super) shared: &'a Shared,
    pub(super) node: &'a mut Node,
    pub(super) bearer: &'a mut Bearer,
}

impl Task {
    pub(super) fn is_stopped(&self) -> bool {
        matches!(self, Self::Stopped)
    }

    pub(super) fn ensure_running(&mut self, now: Instant) {
        if self.is_stopped() {
            *self = Self::JoinsAt(now);
        }
    }

    /// Does one thing. Returns false if there is nothing to do.
    pub(super) fn proceed(&mut self, around: &mut Surroundings<'_>) -> bool {
        match self.try_proceed(around) {
            Ok(has_proceeded) => return has_proceeded,
            Err(end) => self.on_end(end, around),
        }
        true
    }

    fn try_proceed(&mut self, around: &mut Surroundings<'_>) -> Result<bool, StreamEnd> {
        let now = around.now;
        let mut member = around.shared.member();
        match self {
            Self::Stopped => return Ok(false),
            _ if member.wake_at(now) <= now => member.on_timer(now)?,
            Self::JoinsAt(_) if member.is_idle() => return Err(StreamEnd::Left),
            Self::JoinsAt(at) if now < *at => return Ok(false),
            Self::JoinsAt(_) => {
                let token = around.bearer.value(now);
                around.node.join(now, member.begin(now), token.clone());
                *self = Self::Connected(token);
            }
            Self::Connected(_) => {
                if let Some(request) = member.next_request(now) {
                    around.node.on_request(request);
                    return Ok(true);
                }
                if member.session.as_ref().is_some_and(|session| session.has_left) {
                    return Err(StreamEnd::Left);
                }
                drop(member);
                let Some(message) = around.node.outbox.pop_front() else { return Ok(false) };
                around.shared.receive(now, message?, &mut Decoder::default())?;
                around.bearer.on_accepted();
            }
        }
        Ok(true)
    }

    fn on_end(&mut self, mut end: StreamEnd, around: &mut Surroundings<'_>) {
        around.node.close();
        if let Self::Connected(token) = self
            && let StreamEnd::Failed(failure) = &mut end
            && failure.reason == ErrorReason::InvalidToken
        {
            failure.awaits_token = around.bearer.on_refused(token, around.now);
        }
        let mut member = around.shared.member();
        if member.on_stream_end(around.now, end).is_some() {
            *self = Self::JoinsAt(around.now + BACKOFF);
        } else {
            member.on_stopped();
            *self = Self::Stopped;
        }
    }
}
