//! The session of a member on its open stream: heartbeats, timeouts and credit.

use std::time::{Duration, Instant};

use quipu_protocol::proto::v1::ConsumeJoined;

use crate::ErrorDetail;
use crate::credit::Credit;

/// The time limit for the response to a join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(12);
/// The lower limit for the heartbeat interval that the server sends.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// The time of the join, and the intervals that the server has sent with it.
#[derive(Debug, Clone, Copy)]
struct Times {
    joined: Instant,
    session_timeout: Duration,
    heartbeat_interval: Duration,
    disconnect_timeout: Duration,
}

/// The session of a member. It ends with the stream.
#[derive(Debug)]
pub(super) struct Session {
    /// `None` until the member has joined.
    times: Option<Times>,
    last_received: Instant,
    last_sent: Instant,
    pub(super) credit: Credit,
    pub(super) has_left: bool,
}

impl Session {
    pub(super) fn new(now: Instant, credit_bytes: u32) -> Self {
        let credit = Credit::new(credit_bytes);
        Self { times: None, last_received: now, last_sent: now, credit, has_left: false }
    }

    pub(super) fn has_joined(&self) -> bool {
        self.times.is_some()
    }

    pub(super) fn on_joined(&mut self, now: Instant, joined: &ConsumeJoined) {
        let ms = |ms: u32| Duration::from_millis(ms.into());
        self.times = Some(Times {
            joined: now,
            session_timeout: ms(joined.session_timeout_ms),
            heartbeat_interval: ms(joined.heartbeat_interval_ms).max(HEARTBEAT_INTERVAL_MIN),
            disconnect_timeout: ms(joined.disconnect_timeout_ms),
        });
    }

    pub(super) fn on_activity(&mut self, now: Instant) {
        self.last_received = now;
    }

    pub(super) fn on_sent(&mut self, now: Instant) {
        self.last_sent = now;
    }

    /// Returns the time after which partitions without a confirmation on this stream count as lost.
    /// The server may need the session timeout to confirm them.
    pub(super) fn resume_deadline(&self) -> Option<Instant> {
        self.times.map(|times| times.joined + times.session_timeout)
    }

    pub(super) fn heartbeat_at(&self) -> Option<Instant> {
        self.times.map(|times| self.last_sent + times.heartbeat_interval)
    }

    /// Returns the time after which the stream counts as broken if the server sends nothing.
    pub(super) fn liveness_deadline(&self) -> Instant {
        self.last_received + self.silence_max()
    }

    fn silence_max(&self) -> Duration {
        self.times.map_or(JOIN_TIMEOUT, |times| times.heartbeat_interval.mul_f64(2.5))
    }

    /// Returns the time until which no other member gets the partitions, if the stream breaks now.
    pub(super) fn lease_until(&self, now: Instant) -> Option<Instant> {
        let lease = |times: Times| times.session_timeout.saturating_sub(times.heartbeat_interval);
        let until = |times| (self.last_received + lease(times)).min(now + times.disconnect_timeout);
        self.times.map(until)
    }

    /// Checks that the server is alive.
    ///
    /// # Errors
    /// Returns a failure if the server has sent nothing for too long.
    pub(super) fn check(&self, now: Instant) -> Result<(), ErrorDetail> {
        if now < self.liveness_deadline() {
            Ok(())
        } else {
            Err(ErrorDetail::silent(self.silence_max()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The server gives the partitions away.
    #[test]
    fn a_disconnected_member_keeps_its_partitions_only_for_the_time_that_the_server_names() {
        let start = Instant::now();
        let mut session = Session::new(start, 0);
        assert_eq!(session.lease_until(start), None);
        let joined = ConsumeJoined {
            session_timeout_ms: 30_000,
            heartbeat_interval_ms: 10_000,
            disconnect_timeout_ms: 5_000,
            ..ConsumeJoined::default()
        };
        session.on_joined(start, &joined);
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(session.lease_until(after(1)), Some(after(6)));
        assert_eq!(session.lease_until(after(18)), Some(after(20)));
    }
}
