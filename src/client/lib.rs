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
//! * With the addresses of a primary and of its standby, a client continues in whichever cluster
//!   is the primary.
//! * Retries are limited by a deadline for each call or record, by exponential backoff, and by a
//!   retry budget for the whole client.
//! * If the client cannot tell whether a change was made, the call fails with
//!   [`Error::OutcomeUnknown`]. The client never retries if that could make a change twice.
//! * All queues are bounded. Producers wait for buffer space, and consumers grant credit.
//!
//! Read next: `connection.rs` for the choice of the node, `call.rs` for retries, then `producer/`,
//! `consumer/` and `group/`.

mod admin;
mod append;
mod bearer;
mod call;
mod connection;
mod consumer;
mod credit;
mod decode;
mod error;
mod group;
mod latest;
mod link;
mod pages;
mod producer;
mod queue;
mod record;
mod request;
mod retry;
mod topic;
mod transform;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub use admin::GroupStart;
pub use append::{Append, Condition};
use connection::Nodes;
pub use connection::check_address;
pub use consumer::{Batch, Consumer, ConsumerConfig, Event, OffsetSpec, Replay};
pub use error::{Error, ErrorDetail, FailureSource};
pub use group::{
    Assigned, Commit, CommitFuture, GroupConsumer, GroupConsumerConfig, GroupEvent, Lost,
    Rebalance, Revoked, RevokedPartitions, TopicPartition,
};
pub use latest::Latest;
pub use pages::Paged;
pub use producer::{
    BATCHES_IN_FLIGHT_MAX, DeliveryFuture, Producer, ProducerConfig, RecordMetadata,
};
pub use queue::{Failure, Job, JobOutcome, OutcomeFuture, Worker, WorkerConfig};
pub use quipu_protocol::batch::{Codec, Record as ProducerRecord};
pub use quipu_protocol::proto::InvalidPosition;
use quipu_protocol::proto::v1::ProducerSequence;
pub use quipu_protocol::proto::v1::{Acks, ErrorReason, LostReason, Position};
pub use quipu_protocol::tls::{Tls, TlsError, Token};
pub use quipu_protocol::types::TraceContext;
pub use record::{Gap, Header, Record, deliver_at, expires_at};
pub use request::{ReplyTo, Requester};
use retry::Budget;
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
    /// node is down. If the cluster has a standby, add addresses of that cluster, too.
    pub servers: Vec<String>,
    /// The timeout for a call, including retries. Default: 30 s.
    pub timeout: Duration,
    /// The timeout for opening a connection. Default: 3 s.
    pub connect_timeout: Duration,
    /// How long a connection may stay silent, even to HTTP/2 pings, before it is closed. The client
    /// then uses other nodes. A slow connection stays open as long as any bytes arrive. Set 10 s
    /// for networks with a high latency: above 5 s, the client also receives smaller frames, and up
    /// to 32 MiB ahead instead of 16. Default: 3 s.
    pub silence_max: Duration,
    /// The certificate authorities that the client trusts. Setting this enables TLS. Default: none.
    pub tls: Option<Tls>,
    /// The token of the user. Clusters with TLS need a token or a [client
    /// certificate](Tls::with_client_certificate). With [`Token::read`], calls and streams continue
    /// with the token that replaces an expired or revoked one in the file, and wait up to `timeout`
    /// for it. Default: none.
    pub token: Option<Token>,
    /// The trace context that the client sends with each call. It is also added to records that
    /// have no `traceparent` header. Default: none.
    pub trace: Option<TraceContext>,
    /// Lets calls that change nothing use a standby if no primary answers. Its data can be
    /// outdated. Default: false.
    pub reads_standby: bool,
    /// Also connects to the addresses that the nodes advertise. Otherwise, the nodes at `servers`
    /// forward all requests. Default: true.
    pub discovers_nodes: bool,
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
            reads_standby: false,
            discovers_nodes: true,
        }
    }
}

/// A handle to a cluster. Clones share the connections, the cached leaders and the retry budget.
#[derive(Debug, Clone)]
pub struct Client {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    config: ClientConfig,
    nodes: Nodes,
    budget: Mutex<Budget>,
    retried: watch::Sender<Option<Arc<ErrorDetail>>>,
    /// The producer ids for [`Client::append`], each with its next epoch.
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
        let nodes = Nodes::new(&config)?;
        let budget = Mutex::new(Budget::new(Instant::now()));
        let retried = watch::Sender::new(None);
        Ok(Self {
            shared: Arc::new(Shared {
                config,
                nodes,
                budget,
                retried,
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
        self.nodes().on_accepted();
        self.shared.budget.lock().expect("no thread panics with the lock").deposit();
    }
}
