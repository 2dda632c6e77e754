//! The state that a node keeps about its clients, across their calls.

pub mod audit;
pub mod connections;
pub(crate) mod refused;

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use quipu_protocol::proto::stream::ClientMemory;
use quipu_protocol::types::Id;

use self::audit::AuditLog;
use self::connections::ConnectedClients;
use self::refused::RefusedCalls;
use crate::Error;
use crate::counters::Counters;
use crate::limits::quota::{FullTopics, Usages};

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

impl Clients {
    /// Fails if a topic counts for a user who has used up its quota for stored bytes.
    pub(crate) fn check_space(&self, topic: Id) -> Result<(), Error> {
        match self.full_topics.load().get(&topic) {
            Some(user) => Err(Error::TopicFull { user: user.clone() }),
            None => Ok(()),
        }
    }
}
