//! The cluster that a producer, a group member or a worker uses.
//!
//! Topics can move to another cluster. The servers of the former one then name the new one. If a
//! cluster is silent, another one that shares topics with it may have taken over, so the client
//! tries them. [`next_step`] has all rules.
//!
//! # Invariants
//! * A client leaves its cluster only if a server names another one, or after ten seconds of
//!   silence. A broken connection alone must not cost members their partitions.

use std::time::{Duration, Instant};

use super::{Client, ErrorDetail, ErrorReason, FailureSource};

/// The time without an answer after which a client also tries other clusters that share topics.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The cluster that a client uses: the configured one, or one that may have taken over its topics.
///
/// * `silent_since` is the time of the first failure without an answer since the last answer. The
///   answers of a guessed cluster do not count until it serves the client. So the client soon tries
///   the next one.
#[derive(Debug, Clone)]
pub(super) struct CurrentCluster {
    first: Client,
    client: Client,
    origin: Origin,
    silent_since: Option<Instant>,
}

/// The reason for which a client uses a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// It is the configured one.
    Configured,
    /// A server has named it, or it has served the client.
    Known,
    /// The former one is silent. This one may have other topics, groups and users.
    Guessed,
}

/// The cluster to use after a failure.
#[derive(Debug)]
pub(super) enum Choice {
    /// The same one. The failure has nothing to do with the cluster.
    Stay,
    /// The same one, until it can name its successor.
    Wait,
    Change(CurrentCluster),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Stay,
    /// To the cluster that the failure names.
    Successor,
    /// To the configured cluster.
    First,
    /// To any other cluster that shares topics.
    Other,
}

/// Returns the step after a failure in a cluster that has not answered for `silent_for`.
fn next_step(origin: Origin, failure: &ErrorDetail, silent_for: Duration) -> Step {
    use ErrorReason as Reason;
    match (origin, failure.reason) {
        (_, Reason::TopicMoved) => Step::Successor,
        // The cluster has not taken over yet, another one has, or the move was aborted.
        (Origin::Known, Reason::UnknownGroup | Reason::ReadOnlyMirror) => Step::First,
        (
            Origin::Guessed,
            Reason::UnknownGroup
            | Reason::UnknownTopic
            | Reason::ReadOnlyMirror
            | Reason::TlsRequired
            | Reason::InvalidToken
            | Reason::PermissionDenied,
        ) => Step::Other,
        // A mirror without a majority cannot confirm that it is still a mirror.
        (Origin::Guessed, Reason::LeaderNotAvailable) if silent_for > SILENCE_MAX => Step::Other,
        _ if failure.origin != FailureSource::Server && silent_for > SILENCE_MAX => Step::Other,
        _ => Step::Stay,
    }
}

impl CurrentCluster {
    /// Starts in the configured cluster.
    pub(super) fn new(first: Client) -> Self {
        Self { client: first.clone(), first, origin: Origin::Configured, silent_since: None }
    }

    /// Continues in a cluster that was used before.
    pub(super) fn at(first: Client, client: Client) -> Self {
        Self::new(first).with(client, Origin::Known)
    }

    fn with(&self, client: Client, origin: Origin) -> Self {
        let origin = if client.id() == self.first.id() { Origin::Configured } else { origin };
        Self { first: self.first.clone(), client, origin, silent_since: None }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns true if no server has named the cluster, and it has not served the client yet.
    pub(super) fn is_guess(&self) -> bool {
        self.origin == Origin::Guessed
    }

    /// Notes that the cluster has served the client.
    pub(super) fn on_success(&mut self) {
        self.silent_since = None;
        if self.is_guess() {
            self.origin = Origin::Known;
        }
    }

    /// Returns true if a server has refused a request that another cluster may accept.
    pub(super) fn is_refusal(&self, failure: &ErrorDetail) -> bool {
        next_step(self.origin, failure, Duration::ZERO) != Step::Stay
    }

    /// Notes a failure, and returns the cluster for the next attempt.
    pub(super) fn after(&mut self, failure: &ErrorDetail, now: Instant) -> Choice {
        if failure.origin == FailureSource::Server && !self.is_guess() {
            self.silent_since = None;
        } else {
            self.silent_since.get_or_insert(now);
        }
        let silent_for =
            self.silent_since.map_or(Duration::ZERO, |since| now.duration_since(since));
        match next_step(self.origin, failure, silent_for) {
            Step::Stay => Choice::Stay,
            Step::Successor => match self.client.successor(failure) {
                Some(successor) => Choice::Change(self.with(successor, Origin::Known)),
                None => Choice::Wait,
            },
            Step::First => Choice::Change(self.with(self.first.clone(), Origin::Configured)),
            Step::Other => match self.client.other_cluster(&self.first) {
                Some(other) => {
                    let other = self.with(other, Origin::Guessed);
                    Choice::Change(Self { silent_since: self.silent_since, ..other })
                }
                None => Choice::Stay,
            },
        }
    }

    /// Returns the configured cluster, unless it is the current one.
    pub(super) fn back(&self) -> Option<Self> {
        (self.origin != Origin::Configured).then(|| Self::new(self.first.clone()))
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::GetTopologyResponse;
    use tonic::Code;

    use super::*;
    use crate::ClientConfig;

    const SECOND: Duration = Duration::from_secs(1);

    fn answer(reason: ErrorReason) -> ErrorDetail {
        let failure = ErrorDetail::local(Code::Unavailable, reason, String::new());
        ErrorDetail { origin: FailureSource::Server, ..failure }
    }

    fn silence() -> ErrorDetail {
        ErrorDetail::cut("the connection broke")
    }

    fn client(address: &str, partner: &str) -> Client {
        let client = Client::new(ClientConfig::new([address])).unwrap();
        let partners = vec![partner.to_owned()];
        client.nodes().learn(&[], GetTopologyResponse { partners, ..Default::default() });
        client
    }

    #[test]
    fn each_failure_leads_to_the_right_cluster() {
        use ErrorReason as Reason;
        use Origin::{Configured, Guessed, Known};
        use Step::{First, Other, Stay, Successor};
        // The steps in the configured cluster, in a known one and in a guessed one.
        let table = [
            (answer(Reason::TopicMoved), [Successor, Successor, Successor]),
            (answer(Reason::TopicMoving), [Stay, Stay, Stay]),
            (answer(Reason::ReadOnlyMirror), [Stay, First, Other]),
            (answer(Reason::UnknownGroup), [Stay, First, Other]),
            (answer(Reason::PermissionDenied), [Stay, Stay, Other]),
            (answer(Reason::OutOfOrderSequence), [Stay, Stay, Stay]),
            (answer(Reason::LeaderNotAvailable), [Stay, Stay, Other]),
            (answer(Reason::OutcomeUnknown), [Stay, Stay, Stay]),
            (silence(), [Other, Other, Other]),
        ];
        for (failure, steps) in table {
            let step = |origin| next_step(origin, &failure, SILENCE_MAX + SECOND);
            assert_eq!([Configured, Known, Guessed].map(step), steps, "{failure:?}");
        }
        for origin in [Configured, Known, Guessed] {
            assert_eq!(next_step(origin, &silence(), SILENCE_MAX), Stay);
        }
    }

    #[tokio::test]
    async fn a_broken_connection_is_no_reason_to_leave_a_cluster_that_answers() {
        let mut cluster = CurrentCluster::new(client("a:1", "b:1"));
        let start = Instant::now();
        let mut after = |failure, seconds| cluster.after(&failure, start + SECOND * seconds);
        assert!(matches!(after(silence(), 0), Choice::Stay));
        for seconds in 1..=20 {
            assert!(matches!(
                after(answer(ErrorReason::LeaderNotAvailable), seconds),
                Choice::Stay
            ));
        }
        assert!(matches!(after(silence(), 21), Choice::Stay));
        assert!(matches!(after(silence(), 31), Choice::Stay));
        assert!(matches!(after(silence(), 32), Choice::Change(_)), "it is silent for 11 s");
    }

    #[tokio::test]
    async fn a_guessed_cluster_that_has_not_taken_over_is_left_and_tried_again() {
        let first = client("a:1", "b:1");
        let mut cluster = CurrentCluster::new(first.clone());
        let start = Instant::now();
        cluster.after(&silence(), start);
        let now = start + SILENCE_MAX + SECOND;
        let Choice::Change(mut guess) = cluster.after(&silence(), now) else { panic!("no guess") };
        assert!(guess.is_guess() && guess.client().id() != first.id());
        let Choice::Change(mut back) = guess.after(&answer(ErrorReason::UnknownGroup), now) else {
            panic!("it stays")
        };
        assert!(!back.is_guess() && back.client().id() == first.id());
        let Choice::Change(mut guess) = back.after(&silence(), now) else {
            panic!("it waits again")
        };
        guess.on_success();
        assert!(!guess.is_guess());
        assert!(matches!(guess.after(&silence(), now), Choice::Stay));
    }
}
