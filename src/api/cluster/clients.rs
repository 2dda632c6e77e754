//! Lists the connections of clients, so that an operator can see which programs use a cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{NodeId, now_ms};
use tokio::time::timeout;

use crate::access::Principal;
use crate::context::Context;
use crate::error::Error;
use crate::limits::RESPONSE_BYTES_MAX;
use crate::peer::RequestContext;

/// The number of characters that the node keeps of a client id. The client chooses that text.
const CLIENT_ID_CHARS_MAX: usize = 100;
/// The time after which a node that does not answer is left out of the list.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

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
    user: OnceLock<Principal>,
}

impl ConnectedClients {
    pub fn add(self: &Arc<Self>, address: SocketAddr) -> ClientEntry {
        let description = Arc::new(Description {
            address: SocketAddr::new(address.ip().to_canonical(), address.port()),
            connected_ms: now_ms(),
            protocol: OnceLock::new(),
            client_id: OnceLock::new(),
            user: OnceLock::new(),
        });
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.lock().insert(number, description.clone());
        ClientEntry { all: self.clone(), number, description }
    }

    /// Returns the connections that have sent a request, the oldest one first. `node` is the id of
    /// this node, for the response.
    fn describe(&self, node: NodeId) -> Vec<api::ConnectedClient> {
        let mut clients = Vec::new();
        for description in self.lock().values() {
            // Without a request, the connection may be the probe of a load balancer.
            let Some(protocol) = description.protocol.get() else { continue };
            clients.push(api::ConnectedClient {
                node_id: node.0,
                protocol: (*protocol).to_owned(),
                address: description.address.to_string(),
                user: description.user.get().map_or("", Principal::name).to_owned(),
                token_id: description.user.get().and_then(Principal::token_id).unwrap_or_default(),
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
    pub fn note_user(&self, user: &Principal) {
        self.description.user.get_or_init(|| user.clone());
    }
}

impl Drop for ClientEntry {
    fn drop(&mut self) {
        self.all.lock().remove(&self.number);
    }
}

/// Serves a ListClients request: returns the connections of one node, or of all nodes if `node_id`
/// is 0. A node that does not answer is named in `silent_node_ids`, and does not fail the call.
pub async fn list(
    context: &Context,
    request: api::ListClientsRequest,
    call: RequestContext,
) -> Result<api::ListClientsResponse, Error> {
    let mut nodes: Vec<u64> = context.node().state().nodes().map(|node| node.id).collect();
    if request.node_id != 0 {
        if !nodes.contains(&request.node_id) {
            return Err(Error::UnknownNode(request.node_id));
        }
        nodes = vec![request.node_id];
    }
    let lists = join_all(nodes.iter().map(|id| clients_of(context, NodeId(*id), call))).await;
    let mut response = api::ListClientsResponse::default();
    for (id, list) in nodes.into_iter().zip(lists) {
        match list {
            Some(clients) => response.clients.extend(clients),
            None => response.silent_node_ids.push(id),
        }
    }
    // The list has no pages, so the client must ask for less.
    if response.encoded_len() > RESPONSE_BYTES_MAX {
        let count = response.clients.len();
        return Err(Error::field("node_id", format!("one node: {count} clients are connected")));
    }
    Ok(response)
}

/// Returns the clients of a node, or `None` if the node does not answer.
async fn clients_of(
    context: &Context,
    node: NodeId,
    call: RequestContext,
) -> Option<Vec<api::ConnectedClient>> {
    if node == context.node().id() {
        return Some(context.clients().connections.describe(node));
    }
    if !call.may_forward {
        // The request was meant for the node that had this address before.
        return None;
    }
    let request = api::ListClientsRequest { node_id: node.0 };
    match timeout(NODE_TIMEOUT, context.forward(node, request, call)).await {
        Ok(Ok(response)) if response.silent_node_ids.is_empty() => Some(response.clients),
        _ => None,
    }
}
