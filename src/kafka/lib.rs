//! Serves Kafka clients: the same topics, offsets and consumer groups, in Kafka's protocol.
//!
//! | file | purpose |
//! |---|---|
//! | `connection` | reads the requests of a connection and sends the responses, in order |
//! | `receive` | receives requests, whose memory grows as they arrive |
//! | `login`, `sasl` | the login of a client, and the messages of its mechanisms |
//! | `client` | the client of a request |
//! | `codec` | encoding of messages |
//! | `messages` | the requests and responses that the server knows |
//! | `metadata` | nodes, topics and leaders |
//! | `produce`, `fetch`, `offsets` | records |
//! | `gather` | records of several leaders, for clients that cannot choose a node |
//! | `followers` | lets clients read from a replica in their own rack |
//! | `forward` | requests that another node serves |
//! | `failed` | batches that their producers will repeat |
//! | `transactions` | records and offsets that become visible together |
//! | `late` | keeps delayed requests from acting on the next transaction |
//! | `stall` | wakes producers of librdkafka that wait for a broker which they have dropped |
//! | `group` | consumer groups and their offsets |
//! | `share` | share groups, whose members are the workers of a queue |
//! | `reassign` | moves replicas and leaders |
//! | `topics`, `configs` | creates, changes and deletes topics |
//! | `acls`, `users` | shows and changes the permissions, quotas and SCRAM credentials of users |
//! | `replicas` | shows the producers and moves of partitions, and the replicas of the metadata |
//! | `logs` | deletes records, and shows the size of partitions |
//! | `error` | Kafka's codes for the errors of [`quipu_api`] |
//!
//! [`quipu_protocol::batch`] converts the records. They are stored in Quipu's format, so every
//! client can read them.
//!
//! # Invariants
//! * **The batches of a connection keep their order.** A request is read after the batches of the
//!   one before it were submitted.
//! * **Memory follows received bytes.** No length in a request reserves memory, and repeated names
//!   count once.
//! * **Handlers only translate.** They reach the cluster through [`quipu_api::gate`], which checks
//!   the permissions of the gRPC call that does the same.
//! * **Every node can serve every request**, because a client may reach all nodes at one address,
//!   or mishandle a redirect. Other clients are redirected to the right node, which saves a hop.
//! * **A request that the server does not know closes the connection**, because the client expects
//!   a response in a certain format.

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod acls;
mod client;
pub mod codec;
mod configs;
mod connection;
mod error;
mod failed;
mod fetch;
mod followers;
mod forward;
mod gather;
mod group;
mod late;
mod login;
mod logs;
pub mod messages;
mod metadata;
mod offsets;
mod produce;
mod reassign;
mod receive;
mod replicas;
mod sasl;
mod share;
mod stall;
mod topics;
mod transactions;
mod users;

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quipu_api::gate::{Gate, GroupStore};
use quipu_api::limits::quota::WAIT_MAX;
use quipu_api::peer::{CallSource, RequestContext};
use quipu_engine::telemetry::LogLimit;
use quipu_protocol::proto::stream::Client;
use quipu_protocol::tls::Stream;
use tokio::sync::watch;
use tokio::time::Instant;

use self::group::{Consumers, Coordinator};
use self::late::Bindings;
use self::share::Shares;

/// Longest time that a client can wait for the result of a request.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The configuration for Kafka clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Config {
    /// Serve Kafka clients.
    pub is_enabled: bool,
    /// Create topics that clients name.
    pub creates_topics: bool,
    /// The lease of share consumers, unless their group has another one.
    pub share_lease: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self { is_enabled: true, creates_topics: false, share_lease: Duration::from_secs(30) }
    }
}

/// Serves the connections of Kafka clients. A cheap clone.
#[derive(Debug, Clone)]
pub struct Server {
    gate: Gate,
    config: Config,

    groups: Arc<Coordinator>,
    consumers: Arc<Consumers>,
    bindings: Arc<Bindings>,
    shares: Arc<Shares>,
    log: Arc<LogLimit>,
}

impl Server {
    /// Creates the server of a running node.
    pub fn new(gate: Gate, store: GroupStore, config: Config) -> Self {
        let groups = Arc::new(Coordinator::new(gate.clone(), store.clone()));
        let consumers = Arc::new(Consumers::new(gate.clone(), store));
        let bindings = Arc::default();
        Self {
            gate,
            config,
            groups,
            consumers,
            bindings,
            shares: Arc::default(),
            log: Arc::default(),
        }
    }

    /// Coordinates the consumer groups of Kafka clients while this node leads the metadata. Runs
    /// forever.
    pub fn coordinate(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::join!(self.groups.run(), self.consumers.run(), self.shares.run(&self.gate));
        })
    }

    /// Answers all clients that wait for other members of their groups. For a node that stops.
    pub fn stop_coordinating(&self) {
        self.groups.stop();
    }

    /// Serves a connection of `client` until it ends. `received` are its first bytes, which were
    /// read already. With `advertised`, the client sees a single broker at that address. When
    /// `stops` becomes true, requests that have arrived are answered, and no more are read.
    pub fn serve(
        &self,
        stream: Stream,
        received: Vec<u8>,
        advertised: Option<Arc<str>>,
        client: Client,
        stops: watch::Receiver<bool>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(connection::serve(self, stream, received, advertised, client, stops))
    }
}

/// Returns the number of a partition. A negative one becomes a number that no partition has.
fn partition_of(number: i32) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Converts the delay of a quota for the field `throttle_time_ms`.
fn throttle_ms(delay: Duration) -> i32 {
    delay.min(WAIT_MAX).as_millis() as i32
}

/// Removes repeated elements of a request. Otherwise, a small request could have a response of any
/// size.
fn remove_repeated<T, K: Eq + Hash>(elements: &mut Vec<T>, key: impl Fn(&T) -> K) {
    let mut seen = HashSet::new();
    elements.retain(|element| seen.insert(key(element)));
}

/// Like [`remove_repeated`], for the partitions of topics. A topic can be there several times with
/// other partitions.
fn remove_repeated_partitions<T, K: Eq + Hash, P>(
    topics: &mut [T],
    key: impl Fn(&T) -> K,
    partitions: impl Fn(&mut T) -> &mut Vec<P>,
    number: impl Fn(&P) -> i32,
) {
    let mut seen: HashMap<K, HashSet<i32>> = HashMap::new();
    for topic in topics {
        let seen = seen.entry(key(topic)).or_default();
        partitions(topic).retain(|partition| seen.insert(number(partition)));
    }
}

/// Returns the context of a request with this time limit, which is not forwarded. See
/// [`client::Client::call`].
fn call(timeout_ms: i32) -> RequestContext {
    let timeout = match u64::try_from(timeout_ms) {
        Ok(ms @ 1..) => Duration::from_millis(ms).min(TIMEOUT_MAX),
        // The client does not need to wait for the result, but it does expect the effect.
        _ => TIMEOUT_MAX,
    };
    let deadline = Instant::now() + timeout;
    let source = CallSource::LOCAL_ONLY;
    RequestContext {
        deadline,
        timeout: Some(timeout),
        ..RequestContext::with_default_timeout(source)
    }
}
