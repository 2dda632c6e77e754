//! What a node remembers about the other cluster of its pair. The crate `link` maintains it.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quipu_client::Client;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::LinkAccess;
use quipu_protocol::proto::v1::ClusterStatus;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub struct Peer {
    contact: Mutex<Contact>,
    client: Mutex<Option<PeerClient>>,
    versions: Mutex<Versions>,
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

/// The versions of this primary's definitions from which this node computes differences.
#[derive(Debug, Default)]
pub struct Versions {
    /// The last one whose digest it has computed.
    pub digested: Option<Digested>,
    /// The last one that it has sent to the standby.
    pub sent: Option<Digested>,
}

/// A state, with the digest of its definitions.
#[derive(Debug)]
pub struct Digested {
    pub state: Arc<State>,
    pub digest: Bytes,
}

impl Peer {
    pub fn contact(&self) -> MutexGuard<'_, Contact> {
        lock(&self.contact)
    }

    pub fn client(&self) -> MutexGuard<'_, Option<PeerClient>> {
        lock(&self.client)
    }

    pub fn versions(&self) -> MutexGuard<'_, Versions> {
        lock(&self.versions)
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
