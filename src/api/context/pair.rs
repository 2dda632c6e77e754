//! What a node remembers about the other cluster of its pair. The crate `link` maintains it.

use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use quipu_client::Client;
use quipu_engine::cluster::command::LinkAccess;
use quipu_protocol::proto::v1::ClusterStatus;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub struct Peer {
    contact: Mutex<Contact>,
    client: Mutex<Option<PeerClient>>,
    definitions: Mutex<Definitions>,
}

/// What this node has last heard from the peer.
#[derive(Debug, Clone)]
pub struct Contact {
    pub status: Option<ClusterStatus>,
    /// The [version](quipu_engine::cluster::command::Pair::version) of this cluster's pair before
    /// the request that `status` answers.
    pub version: u64,
    /// The time of the last answer, or of the start of this node.
    pub answered: Instant,
    /// The reason why the last request failed. Empty if it succeeded.
    pub error: String,
}

/// A client of the peer, which remembers the nodes that answer.
#[derive(Debug)]
pub struct PeerClient {
    /// The client is valid as long as the addresses and the credentials stay the same.
    pub servers: Vec<String>,
    pub access: Option<LinkAccess>,
    pub client: Client,
}

/// The encoded definitions of this cluster, and their hash.
#[derive(Debug, Clone, Default)]
pub struct Definitions {
    pub applied_index: u64,
    pub bytes: Bytes,
    pub digest: Bytes,
}

impl Peer {
    pub fn contact(&self) -> MutexGuard<'_, Contact> {
        lock(&self.contact)
    }

    pub fn client(&self) -> MutexGuard<'_, Option<PeerClient>> {
        lock(&self.client)
    }

    /// Returns the definitions that this cluster has last encoded for the peer.
    pub fn definitions(&self) -> MutexGuard<'_, Definitions> {
        lock(&self.definitions)
    }
}

impl Default for Contact {
    fn default() -> Self {
        let error = "it has not answered yet".to_owned();
        Self { status: None, version: 0, answered: Instant::now(), error }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with the lock")
}
