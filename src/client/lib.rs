//! The Rust client. It uses only the public gRPC API of the server.
//!
//! A [`Client`] is a cheap handle to the connections of a cluster. It has the administrative calls
//! and creates these:
//!
//! * A [`Producer`] sends records in batches and stores each record once.
//! * A [`Consumer`] reads partitions. After a lost connection it continues at the same offset.
//! * A [`GroupConsumer`] reads partitions as a member of a consumer group and commits its offsets.
//! * A [`Worker`] processes the records of a queue, each while no other worker does.
//! * A [`Requester`] sends requests, which services answer with records of another topic.
//! * An [`ExactlyOncePipeline`] transforms the records of one topic into another, each record once.
//!
//! Properties of all of them:
//!
//! * Any node answers any call. Producers connect to the leaders of their partitions. If a leader
//!   cannot be reached, another node forwards the requests.
//! * Retries are limited by a deadline for each call or record, by exponential backoff, and by a
//!   retry budget for the whole client.
//! * If the client cannot tell whether a change was made, the call fails with
//!   [`Error::OutcomeUnknown`]. The client never retries if that could make a change twice.
//! * All queues are bounded. Producers wait for buffer space, and consumers grant credit.
//!
//! Read next: `connection.rs` for the choice of the node, `call.rs` for retries, then `producer/`,
//! `consumer/` and `group/`.

mod admin;
mod call;
mod conditional;
mod connection;
mod consumer;
mod credit;
mod current_cluster;
mod decode;
mod error;
mod group;
mod link;
mod producer;
mod queue;
mod record;
mod request;
mod retry;
mod topic;
mod transform;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

pub use admin::GroupStart;
use connection::Nodes;
pub use connection::check_address;
pub use consumer::{Consumer, ConsumerConfig, Event, OffsetSpec, Replay};
pub use error::{Error, ErrorDetail, FailureSource};
pub use group::{
    Assigned, Commit, CommitFuture, GroupConsumer, GroupConsumerConfig, GroupEvent, Lost,
    Rebalance, Revoked, RevokedPartitions, TopicPartition,
};
pub use producer::{
    BATCHES_IN_FLIGHT_MAX, DeliveryFuture, Producer, ProducerConfig, RecordMetadata,
};
pub use queue::{Failure, Job, JobOutcome, OutcomeFuture, Worker, WorkerConfig};
pub use quipu_protocol::batch::{Codec, Record as ProducerRecord};
use quipu_protocol::proto::v1::ProducerSequence;
pub use quipu_protocol::proto::v1::{Acks, ErrorReason, LostReason, ReadPosition};
pub use quipu_protocol::tls::{Tls, TlsError, Token};
pub use quipu_protocol::types::TraceContext;
pub use record::{Gap, Header, Record, deliver_at, expires_at};
pub use request::{ReplyTo, Requester};
use retry::{Budget, random_fraction};
use tokio::sync::watch;
use tokio::time::sleep;
pub use topic::NewTopic;
pub use transform::{ExactlyOncePipeline, Output, TransformConfig};

/// The pause while the retry budget is used up.
const BUDGET_PAUSE: Duration = Duration::from_millis(250);

/// The configuration of a [`Client`].
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// Addresses of nodes, `HOST:PORT`. One is enough. With several, the client can start while a
    /// node is down.
    pub servers: Vec<String>,
    /// The timeout for a call, including retries. Default: 30 s.
    pub timeout: Duration,
    /// The timeout for opening a connection. Default: 3 s.
    pub connect_timeout: Duration,
    /// How long a connection may stay silent, even to HTTP/2 pings, before it is closed. The client
    /// then uses other nodes. Set 10 s for networks with a high latency or a low bandwidth: above 5
    /// s, the client also receives smaller frames, and up to 32 MiB ahead instead of 16. Default: 3
    /// s.
    pub silence_max: Duration,
    /// The certificate authorities that the client trusts. Setting this enables TLS. Default: none.
    pub tls: Option<Tls>,
    /// The token of the user. Clusters with TLS need a token or a [client
    /// certificate](Tls::with_client_certificate). Default: none.
    pub token: Option<Token>,
    /// The trace context that the client sends with each call. It is also added to records that
    /// have no `traceparent` header. Default: none.
    pub trace: Option<TraceContext>,
}

impl ClientConfig {
    /// The default configuration for a cluster.
    pub fn new(servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            servers: servers.into_iter().map(Into::into).collect(),
            timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(3),
            silence_max: Duration::from_secs(3),
            tls: None,
            token: None,
            trace: None,
        }
    }
}

/// A handle to a cluster. Clones share the connections, the cached leaders and the retry budget.
#[derive(Debug, Clone)]
pub struct Client {
    shared: Arc<Shared>,
}

/// The clients of clusters that have taken over topics, by address. All of them share this map, so
/// a topic that often moves back and forth does not need more and more clients.
type Successors = Mutex<HashMap<String, Weak<Shared>>>;

#[derive(Debug)]
struct Shared {
    config: ClientConfig,
    nodes: Nodes,
    budget: Mutex<Budget>,
    retried: watch::Sender<Option<Arc<ErrorDetail>>>,
    successors: Arc<Successors>,
    /// The producer ids for conditional appends, each with its next epoch.
    idle_producers: Mutex<Vec<ProducerSequence>>,
}

impl Client {
    /// Creates a client. It opens connections when they are needed.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if there is no address, if one is not `HOST:PORT`, or for a token
    /// without TLS.
    ///
    /// # Panics
    /// Panics if it is called outside of a Tokio runtime.
    pub fn new(config: ClientConfig) -> Result<Self, Error> {
        Self::with_successors(config, Arc::default())
    }

    fn with_successors(config: ClientConfig, successors: Arc<Successors>) -> Result<Self, Error> {
        let nodes = Nodes::new(&config)?;
        let budget = Mutex::new(Budget::new(Instant::now()));
        let retried = watch::Sender::new(None);
        Ok(Self {
            shared: Arc::new(Shared {
                config,
                nodes,
                budget,
                retried,
                successors,
                idle_producers: Mutex::default(),
            }),
        })
    }

    /// Returns the last failure of a request that the client retries, or that has no answer yet.
    /// `None` once the request has succeeded.
    pub fn retried_failure(&self) -> watch::Receiver<Option<Arc<ErrorDetail>>> {
        self.shared.retried.subscribe()
    }

    /// Returns true if the cluster has ever responded.
    pub fn has_responded(&self) -> bool {
        self.nodes().have_responded()
    }

    /// Publishes the failure of a request that is retried.
    fn note_retry(&self, failure: &ErrorDetail) {
        self.shared.retried.send_replace(Some(Arc::new(failure.clone())));
    }

    /// Notes that a request succeeded after [`Self::note_retry`].
    fn note_recovery(&self) {
        self.shared.retried.send_replace(None);
    }

    /// Publishes why a queue delivers no new records, until it does again.
    fn note_full_queue(&self, full: Option<quipu_protocol::proto::v1::ErrorDetail>) {
        self.shared.retried.send_if_modified(|noted| {
            let is_noted =
                noted.as_ref().is_some_and(|noted| noted.reason == ErrorReason::QueueFull);
            let has_changed = is_noted != full.is_some();
            if has_changed {
                *noted = full.map(|full| Arc::new(full.into()));
            }
            has_changed
        });
    }

    /// Returns a client of the cluster that has taken over a topic, if the failure names it.
    fn successor(&self, failure: &ErrorDetail) -> Option<Self> {
        self.at(failure.metadata.get("addresses")?)
    }

    /// Returns another cluster to try if this one does not help: one that shares topics with it, or
    /// `first`, the configured one. `None` if there is no other one.
    fn other_cluster(&self, first: &Self) -> Option<Self> {
        let partners = first
            .nodes()
            .partners()
            .into_iter()
            .chain(self.nodes().partners())
            .filter_map(|addresses| self.at(&addresses));
        let all = std::iter::once(first.clone()).chain(partners);
        let others: Vec<_> = all.filter(|client| client.id() != self.id()).collect();
        // Some of them can be down, or have only copies. Random ones include the right one soon.
        let next = (random_fraction() * others.len() as f64) as usize;
        others.get(next).or(others.first()).cloned()
    }

    /// Returns a client of another cluster with these addresses.
    ///
    /// A server has named them. If the client trusts public certificate authorities, it sends its
    /// token only to configured servers.
    fn at(&self, addresses: &str) -> Option<Self> {
        let ClientConfig { servers, tls, token, .. } = self.config();
        let trusts_public = tls.as_ref().is_some_and(|tls| tls.trusts_public);
        let mut named = addresses.split(',');
        if token.is_some() && trusts_public && !named.all(|name| servers.iter().any(|s| s == name))
        {
            return None;
        }
        let mut successors = self.shared.successors.lock().expect("no thread panics with the lock");
        if let Some(shared) = successors.get(addresses).and_then(Weak::upgrade) {
            return Some(Self { shared });
        }
        let servers = addresses.split(',').map(str::to_owned).collect();
        let config = ClientConfig { servers, ..self.config().clone() };
        let client = Self::with_successors(config, self.shared.successors.clone()).ok()?;
        successors.insert(addresses.to_owned(), Arc::downgrade(&client.shared));
        Some(client)
    }

    /// Returns a number that only clones of this client share.
    #[doc(hidden)]
    pub fn id(&self) -> usize {
        Arc::as_ptr(&self.shared) as usize
    }

    fn nodes(&self) -> &Nodes {
        &self.shared.nodes
    }

    /// Returns the configuration, for example for a client of a single node.
    pub fn config(&self) -> &ClientConfig {
        &self.shared.config
    }

    /// Withdraws one retry from the budget. Returns false if the budget is used up.
    fn try_retry(&self) -> bool {
        let mut budget = self.shared.budget.lock().expect("no thread panics with the lock");
        budget.try_withdraw(Instant::now())
    }

    /// Publishes a failure, and waits before another attempt: for `pause`, and until the budget
    /// allows it.
    async fn wait_to_retry(&self, failure: &ErrorDetail, pause: Duration) {
        self.note_retry(failure);
        sleep(pause).await;
        while !self.try_retry() {
            sleep(BUDGET_PAUSE).await;
        }
    }

    fn note_success(&self) {
        self.shared.budget.lock().expect("no thread panics with the lock").deposit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_topic_that_moves_often_needs_one_client_for_each_cluster() {
        let mut client = Client::new(ClientConfig::new(["127.0.0.1:1"])).unwrap();
        let moved_to = |cluster: usize| {
            let addresses = ["127.0.0.1:2", "127.0.0.1:3"][cluster % 2].to_owned();
            let metadata = HashMap::from([("addresses".to_owned(), addresses)]);
            let code = tonic::Code::FailedPrecondition;
            let moved = ErrorDetail::local(code, ErrorReason::TopicMoved, String::new());
            ErrorDetail { metadata, ..moved }
        };
        // If each client kept the next one, this would overflow the stack at the end.
        for cluster in 0..5_000 {
            client = client.successor(&moved_to(cluster)).unwrap();
        }
        let other = client.successor(&moved_to(0)).unwrap();
        assert_eq!(other.successor(&moved_to(1)).unwrap().id(), client.id());
    }
}
