//! Unary requests with their retries, and requests for the leaders of a topic.
//!
//! # Invariants
//! * A call with an unknown outcome is retried only if its `.proto` file allows it, so that no
//!   change is applied twice.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::stream::BytesList;
use quipu_protocol::proto::v1::{ErrorReason, GetTopologyRequest};
use quipu_protocol::proto::{Idempotency, Method, UnaryRequest};
use tonic::Status;

use super::connection::{Route, Topology};
use super::retry::Failures;
use super::{Client, Error, ErrorDetail, FailureSource};

/// The node that should get a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Target<'a> {
    Any,
    Leader { topic: &'a str, partition: u32 },
}

/// Time limit of an attempt that can be repeated at another node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// Less than the five minutes for which a partition recognizes a repeated batch.
const PRODUCE_TIMEOUT_MAX: Duration = Duration::from_secs(240);
/// Time for which a caller waits for the topology that another caller is fetching.
const SHARED_FETCH_WAIT: Duration = Duration::from_secs(2);
/// Time that the client waits after the server's deadline, to get the error of the server.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// Time without a response after which an attempt is reported as slow.
const SLOW_AFTER: Duration = Duration::from_millis(800);

impl Client {
    /// Makes a call, retrying it until the timeout when it is safe to do so.
    ///
    /// An idempotent call is retried if a node does not respond. Any other call is retried only if
    /// the server reports that it made no change. The `idempotency_level` option in the `.proto`
    /// file marks the idempotent calls. If this method is cancelled, the server may still apply the
    /// change.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if the change may or may not have been applied,
    /// [`Error::Unavailable`], and the errors of the call.
    pub async fn call<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        self.call_at(Target::Any, Q::METHOD.idempotency(), request).await
    }

    /// Like [`Self::call`], at a node, and for requests with another idempotency than most of their
    /// kind.
    pub(super) async fn call_at<Q: UnaryRequest>(
        &self,
        target: Target<'_>,
        idempotency: Idempotency,
        request: Q,
    ) -> Result<Q::Response, Error> {
        let request = BytesList::encode(request, None);
        let response = self.call_with_retries(target, idempotency, Q::METHOD, request).await?;
        response.decode().map_err(|status| Error::from(ErrorDetail::from(status)))
    }

    async fn call_with_retries(
        &self,
        target: Target<'_>,
        idempotency: Idempotency,
        method: Method,
        request: BytesList,
    ) -> Result<BytesList, Error> {
        let stores_records = matches!(method, Method::Produce | Method::Write);
        let timeout_max =
            if method == Method::Produce { PRODUCE_TIMEOUT_MAX } else { Duration::MAX };
        let mut attempts = Attempts::new(self.config().timeout.min(timeout_max));
        let mut may_be_stored = false;
        loop {
            let route = self.nodes().reachable(self.route(target)).await;
            let allowed = attempts.time_for_one(idempotency);
            let response = attempt(route.call_encoded(method, request.clone(), allowed), allowed);
            let failure = match self.report_if_slow(response, &route, &mut attempts).await {
                Ok(response) => {
                    self.nodes().on_response(&route.address);
                    if attempts.failures.clear() {
                        self.note_recovery();
                    }
                    self.note_success();
                    return Ok(response);
                }
                Err(failure) => route.explain(failure),
            };
            may_be_stored |= stores_records && failure.effect() == Effect::Unknown;
            let names_leader = self.note_failure(target, &route, &failure);
            let Some(pause) = attempts.pause(self, idempotency, names_leader, &failure) else {
                return Err(match idempotency {
                    _ if may_be_stored && !failure.is_not_stored => {
                        Error::OutcomeUnknown(Arc::new(failure))
                    }
                    Idempotency::Repeatable => Error::of_read(failure),
                    Idempotency::Once => failure.into(),
                });
            };
            self.note_retry(&failure);
            tokio::time::sleep(pause).await;
        }
    }

    /// Waits for a response. After a while, publishes that there is none yet.
    async fn report_if_slow<T>(
        &self,
        response: impl Future<Output = Result<T, ErrorDetail>>,
        route: &Route,
        attempts: &mut Attempts,
    ) -> Result<T, ErrorDetail> {
        let mut response = std::pin::pin!(response);
        if let Ok(response) = tokio::time::timeout(SLOW_AFTER, &mut response).await {
            return response;
        }
        attempts.failures.add(Instant::now());
        self.note_retry(&ErrorDetail::silent(SLOW_AFTER).requested_from(&route.address));
        response.await
    }

    pub(super) fn route(&self, target: Target<'_>) -> Route {
        match target {
            Target::Any => self.nodes().any(),
            Target::Leader { topic, partition } => self.nodes().leader(topic, partition),
        }
    }

    /// Updates the state of the node and the leader. Returns true if the failure names a leader.
    pub(super) fn note_failure(
        &self,
        target: Target<'_>,
        route: &Route,
        failure: &ErrorDetail,
    ) -> bool {
        let nodes = self.nodes();
        match failure.origin {
            FailureSource::Server => nodes.on_response(&route.address),
            FailureSource::NotSent | FailureSource::Connection => nodes.on_silence(&route.address),
        }
        if failure.reason == ErrorReason::NotPrimary {
            nodes.on_not_primary(&route.address);
        }
        let Target::Leader { topic, partition } = target else {
            return false;
        };
        match failure.reason {
            ErrorReason::NotLeader => nodes.learn_leader(topic, partition, route, failure),
            _ if failure.origin == FailureSource::Server
                && failure.effect() != Effect::NotApplied =>
            {
                false
            }
            _ => {
                nodes.forget_leader(topic, partition);
                false
            }
        }
    }

    /// Fetches the addresses of the other nodes in the background, once a minute. The
    /// client needs them when this node fails.
    pub(super) fn refresh(&self) {
        if self.nodes().begin_refresh() {
            let client = self.clone();
            tokio::spawn(async move {
                if let Ok(response) = client.call(GetTopologyRequest::default()).await {
                    client.nodes().learn(&[], response);
                }
            });
        }
    }

    /// Fetches the leaders of a topic, unless they were just fetched and include that of
    /// `partition`, if one is given.
    pub(super) async fn fetch_topology(
        &self,
        topic: &str,
        partition: Option<u32>,
    ) -> Result<Arc<Topology>, Error> {
        // The lock lets callers for the same topic share one response. The holder can retry a call
        // for another topic until its timeout, so a caller that has waited too long continues
        // without the lock.
        let _permit = tokio::time::timeout(SHARED_FETCH_WAIT, self.nodes().fetching.lock()).await;
        let cached = self.nodes().topology(topic).filter(|topology| topology.is_fresh());
        let has_leader =
            |topology: &Arc<Topology>| partition.is_none_or(|n| topology.has_leader(n));
        if let Some(topology) = cached.filter(has_leader) {
            return Ok(topology);
        }
        self.request_topology(topic).await
    }

    /// Fetches the leaders of a topic with a request for which no other caller waits.
    pub(super) async fn request_topology(&self, topic: &str) -> Result<Arc<Topology>, Error> {
        let topics = vec![topic.to_owned()];
        // One topic fits into one page.
        let request = GetTopologyRequest { topics: topics.clone(), page_token: String::new() };
        let response = self.call(request).await?;
        self.nodes().learn(&topics, response);
        self.nodes().topology(topic).ok_or_else(|| ErrorDetail::unknown_topic(topic).into())
    }
}

/// The attempts at one request.
struct Attempts {
    deadline: Instant,
    failures: Failures,
}

impl Attempts {
    fn new(timeout: Duration) -> Self {
        let deadline = Instant::now() + timeout;
        Self { deadline, failures: Failures::default() }
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn time_for_one(&self, idempotency: Idempotency) -> Duration {
        match idempotency {
            Idempotency::Repeatable => self.time_left().min(ATTEMPT_TIMEOUT),
            Idempotency::Once => self.time_left(),
        }
    }

    /// Returns the pause before the next attempt, or `None` if there is none.
    fn pause(
        &mut self,
        client: &Client,
        idempotency: Idempotency,
        names_leader: bool,
        failure: &ErrorDetail,
    ) -> Option<Duration> {
        let may_repeat = match failure.effect() {
            Effect::NotApplied => true,
            Effect::Unknown => idempotency == Idempotency::Repeatable,
            Effect::Final => false,
        };
        let pause = self.failures.next_pause(failure, names_leader);
        (may_repeat && pause < self.time_left() && client.try_retry()).then_some(pause)
    }
}

/// Makes one attempt. Its time limit is slightly longer than that of the server.
async fn attempt<T>(
    response: impl Future<Output = Result<T, Status>>,
    allowed: Duration,
) -> Result<T, ErrorDetail> {
    match tokio::time::timeout(allowed + RESPONSE_GRACE, response).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) => Err(status.into()),
        Err(_) => Err(ErrorDetail::silent(allowed)),
    }
}
