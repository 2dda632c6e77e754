//! The client that sends a request.

use std::net::IpAddr;
use std::sync::Arc;

use quipu_api::Error;
use quipu_api::gate::Caller;
use quipu_api::peer::RequestContext;
use quipu_api::write::submit::Leaders;
use quipu_protocol::proto::internal::{ClientConnection, KafkaLibrary};
use quipu_protocol::proto::stream;
use tokio::time::Instant;

use super::error::{self, Refusal};
use super::failed::FailedBatches;
use super::messages::apis::Api;
use super::metadata::Brokers;
use super::{Server, call};

/// The beginnings of the names of libraries that are known to retry correctly at another node.
const FOLLOW_REDIRECTS: [&str; 5] =
    ["apache-kafka-java", "confluent-kafka", "kgo", "librdkafka", "sarama"];

/// What the ApiVersions request of a connection reveals about the client's library.
#[derive(Debug, Clone, Copy)]
pub(super) struct Greeting {
    version: i16,
    follows_redirects: bool,
    pub(super) library: KafkaLibrary,
}

impl Greeting {
    pub(super) fn new(version: i16, software: &str, release: &str) -> Self {
        let follows_redirects = FOLLOW_REDIRECTS.iter().any(|name| software.starts_with(name));
        // A binding of librdkafka that gives its own name mentions the library in its release.
        let mentions_librdkafka = software.contains("rdkafka") || release.contains("rdkafka");
        let library = if mentions_librdkafka || software.starts_with("confluent-kafka") {
            KafkaLibrary::Librdkafka
        } else if software == "kafka-python" {
            KafkaLibrary::KafkaPython
        } else {
            KafkaLibrary::Unspecified
        };
        Self { version, follows_redirects, library }
    }
}

/// A client that sends a request, for the function that serves it. A cheap clone.
#[derive(Debug, Clone)]
pub(super) struct Client {
    pub(super) server: Server,
    /// The kind of the request.
    pub(super) api: Api,
    pub(super) version: i16,
    /// The address at which the client reaches the cluster, if it uses one of the `listeners`.
    pub(super) advertised: Option<Arc<str>>,
    /// `None` also for a forwarded request.
    pub(super) greeting: Option<Greeting>,
    pub(super) library: KafkaLibrary,
    /// The account for the memory of the connection. It also closes the connection.
    pub(super) account: stream::Client,
    pub(super) failed_batches: Arc<FailedBatches>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) address: IpAddr,
    pub(super) connection: ClientConnection,
    /// The arrival of the connection's first request after the login, or of a forwarded request.
    pub(super) admitted_since: Instant,
    /// True if another node has the connection of the client.
    pub(super) is_forwarded: bool,
    pub(super) caller: Caller,
}

impl Client {
    /// Returns the code and the text of an error.
    pub(super) fn refusal(&self, error: &Error) -> Refusal {
        Refusal::new(error::code(&self.server.gate, error), error.to_string())
    }

    /// Like [`Self::refusal`], for a request to a coordinator.
    pub(super) fn group_refusal(&self, error: &Error) -> Refusal {
        Refusal::new(error::group_code(&self.server.gate, error), error.to_string())
    }

    /// Returns the brokers that the client sees.
    pub(super) fn brokers(&self) -> Brokers {
        Brokers::of(&self.server.gate, self.advertised.as_deref())
    }

    /// Returns true if the client cannot choose the node that serves its requests, because it sees
    /// several nodes as one broker.
    pub(super) fn sees_one_broker(&self) -> bool {
        !self.is_forwarded
            && (self.advertised.is_some() || self.server.gate.topology().shares_address())
    }

    /// Returns true if this node must forward the requests that only another node can serve.
    ///
    /// The alternative is an error that redirects the client. That saves a hop for all its later
    /// requests, but some libraries lose records or stop at such an error. Those find a new leader
    /// when they next refresh their metadata.
    pub(super) fn needs_forwarding(&self) -> bool {
        !self.is_forwarded && (!self.follows_redirects() || self.sees_one_broker())
    }

    /// Returns true if the library of the client is known to handle a change of leaders correctly.
    pub(super) fn follows_redirects(&self) -> bool {
        self.greeting.is_some_and(|greeting| greeting.follows_redirects)
    }

    pub(super) fn is_librdkafka(&self) -> bool {
        self.library == KafkaLibrary::Librdkafka
    }

    /// Returns true if a Produce or Metadata request can come from kafkajs. This is an
    /// approximation, because kafkajs does not name itself. It sends these versions, and on some of
    /// its connections version 2 of ApiVersions.
    pub(super) fn may_be_kafkajs(&self) -> bool {
        matches!((self.api, self.version), (Api::Produce, 7) | (Api::Metadata, 6))
            && self.greeting.is_none_or(|greeting| greeting.version == 2)
    }

    /// Returns the context of a request to the leader of a partition.
    pub(super) fn call(&self, timeout_ms: i32) -> RequestContext {
        RequestContext { may_forward: self.needs_forwarding(), ..call(timeout_ms) }
    }
}
