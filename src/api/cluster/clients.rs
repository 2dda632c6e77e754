//! Lists the connections of clients, so that an operator can see which programs use a cluster.

use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::NodeId;
use tokio::time::timeout;

use crate::context::Context;
use crate::error::Error;
use crate::limits::RESPONSE_BYTES_MAX;
use crate::peer::RequestContext;

/// The time after which a node that does not answer is left out of the list.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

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
