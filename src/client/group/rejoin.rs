//! Decides whether a member joins again after its stream has ended. Pure.

use std::time::Instant;

use quipu_protocol::proto::error::Effect;

use super::member::{Intent, Member};
use super::session::Session;
use crate::{Error, ErrorDetail, ErrorReason};

/// The reason for the end of a stream.
#[derive(Debug)]
pub(super) enum StreamEnd {
    /// The member has left the group.
    Left,
    Failed(ErrorDetail),
    /// A received batch was corrupt.
    Corrupt(Error),
}

impl From<ErrorDetail> for StreamEnd {
    fn from(failure: ErrorDetail) -> Self {
        Self::Failed(failure)
    }
}

impl Member {
    /// Handles the end of a stream. Returns its failure if the member has to join again.
    pub(super) fn on_stream_end(&mut self, now: Instant, end: StreamEnd) -> Option<ErrorDetail> {
        self.on_disconnect(now);
        let failure = match end {
            StreamEnd::Left => return None,
            StreamEnd::Corrupt(error) => {
                self.fail(error);
                return None;
            }
            StreamEnd::Failed(failure) => failure,
        };
        if self.is_idle() {
            return None;
        }
        if self.intent != Intent::Stay && failure.effect() == Effect::Final {
            // The last commits cannot succeed any more.
            self.fail(failure.into());
            return None;
        }
        if failure.reason == ErrorReason::SessionExpired {
            self.on_removed();
        } else if failure.effect() == Effect::Final {
            self.on_removed();
            self.fail(Error::of_read(failure));
            return None;
        }
        Some(failure)
    }

    /// Returns true if the member leaves and has no commits to send, so that it does not need a
    /// stream.
    pub(super) fn is_idle(&self) -> bool {
        if self.session.as_ref().is_some_and(Session::has_joined) {
            return false;
        }
        match self.intent {
            Intent::Stay => false,
            Intent::Leave { .. } => self.commits.is_empty(),
            Intent::Out => true,
        }
    }

    /// Notes that no further stream is opened until the application calls again.
    pub(super) fn on_stopped(&mut self) {
        self.commits.fail_all();
        if self.intent == Intent::Out {
            self.on_removed();
            self.intent = Intent::Stay;
        }
    }
}
