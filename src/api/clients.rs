//! The state that a node keeps about its clients, across their calls.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use quipu_protocol::proto::stream::ClientMemory;

use super::access::audit::AuditLog;
use super::access::refused::RefusedCalls;
use super::cluster::clients::ConnectedClients;
use super::counters::Counters;
use super::limits::quota::Usages;
use crate::limits::quota::FullTopics;

/// The clients of a node. The port for clients opens before the node runs, so this state is older
/// than the [`Context`](super::Context).
#[derive(Debug, Default)]
pub struct Clients {
    pub counters: Arc<Counters>,
    pub connections: Arc<ConnectedClients>,
    /// The memory for requests and responses. Set when the port opens.
    pub memory: OnceLock<ClientMemory>,
    /// The bytes, connections and calls of each user, which quotas limit.
    pub usages: Usages,
    /// The topics that refuse records because of a quota.
    pub full_topics: ArcSwap<FullTopics>,
    pub audit: AuditLog,
    pub refused: RefusedCalls,
}
