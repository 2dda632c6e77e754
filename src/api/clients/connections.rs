//! The open connections of a node's clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{NodeId, now_ms};

/// The number of characters that the node keeps of a client id. The client chooses that text.
const CLIENT_ID_CHARS_MAX: usize = 100;

/// The open connections of a node's clients.
#[derive(Debug, Default)]
pub struct ConnectedClients {
    next_number: AtomicU64,
    /// The oldest connection first.
    by_number: Mutex<BTreeMap<u64, Arc<Description>>>,
}

/// The entry of one connection in [`ConnectedClients`]. The entry is removed when this is dropped.
#[derive(Debug)]
pub struct ClientEntry {
    all: Arc<ConnectedClients>,
    number: u64,
    description: Arc<Description>,
}

/// The facts about a connection. Each is set once, so that later requests take no lock.
#[derive(Debug)]
struct Description {
    address: SocketAddr,
    connected_ms: i64,
    protocol: OnceLock<&'static str>,
    client_id: OnceLock<String>,
    login: OnceLock<Login>,
}

/// The user of a connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Login {
    pub(crate) user: String,
    /// Empty if the user has logged in without a token.
    pub(crate) token_id: String,
}

impl ConnectedClients {
    pub fn add(self: &Arc<Self>, address: SocketAddr) -> ClientEntry {
        let description = Arc::new(Description {
            address: SocketAddr::new(address.ip().to_canonical(), address.port()),
            connected_ms: now_ms(),
            protocol: OnceLock::new(),
            client_id: OnceLock::new(),
            login: OnceLock::new(),
        });
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.lock().insert(number, description.clone());
        ClientEntry { all: self.clone(), number, description }
    }

    /// Returns the connections that have sent a request, the oldest one first. `node` is the id of
    /// this node, for the response.
    pub(crate) fn describe(&self, node: NodeId) -> Vec<api::ConnectedClient> {
        let mut clients = Vec::new();
        for description in self.lock().values() {
            // Without a request, the connection may be the probe of a load balancer.
            let Some(protocol) = description.protocol.get() else { continue };
            let Login { user, token_id } = description.login.get().cloned().unwrap_or_default();
            clients.push(api::ConnectedClient {
                node_id: node.0,
                protocol: (*protocol).to_owned(),
                address: description.address.to_string(),
                user,
                token_id,
                client_id: description.client_id.get().cloned().unwrap_or_default(),
                connected_ms: description.connected_ms,
            });
        }
        clients
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Description>>> {
        self.by_number.lock().expect("no thread panics with the lock")
    }
}

impl ClientEntry {
    /// Returns true if [`Self::note_request`] was called.
    pub fn has_request(&self) -> bool {
        self.description.protocol.get().is_some()
    }

    /// Notes the protocol and the client id of the first request.
    pub fn note_request(&self, protocol: &'static str, client_id: &str) {
        self.description.client_id.get_or_init(|| {
            let printable = client_id.chars().filter(|character| !character.is_control());
            printable.take(CLIENT_ID_CHARS_MAX).collect()
        });
        self.description.protocol.get_or_init(|| protocol);
    }

    /// Notes the user of the first login.
    pub(crate) fn note_user(&self, login: impl FnOnce() -> Login) {
        self.description.login.get_or_init(login);
    }
}

impl Drop for ClientEntry {
    fn drop(&mut self) {
        self.all.lock().remove(&self.number);
    }
}
