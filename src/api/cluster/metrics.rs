//! Returns the metrics of any node, so that clients need no access to the HTTP ports.

use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::NodeId;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::context::lookup::find_described_group;
use crate::limits::RESPONSE_BYTES_MAX;
use crate::peer::RequestContext;
use crate::{Context, Error, Freshness};

/// Maximum number of names in a request.
const NAMES_MAX: usize = 100;

/// Serves a GetMetrics request, or forwards it to the node that it names. Returns the text of the
/// metrics whose names begin with one of `names`, or of all metrics if `names` is empty. If
/// `history_of_group` is set, returns the recorded samples instead.
pub async fn get(
    context: &Context,
    request: api::GetMetricsRequest,
    call: RequestContext,
) -> Result<api::GetMetricsResponse, Error> {
    let api::GetMetricsRequest { node_id, names, history_of_group } = &request;
    if names.len() > NAMES_MAX {
        return Err(Error::field("names", format!("at most {NAMES_MAX} names")));
    }
    // The id 0 means the node that gets the call.
    if *node_id != 0 && *node_id != context.node().id().0 {
        let node = NodeId(*node_id);
        if !call.may_forward || context.state(Freshness::SinceStart).await?.node(node).is_none() {
            return Err(Error::UnknownNode(*node_id));
        }
        return context.forward(node, request, call).await;
    }
    if let Some(name) = history_of_group {
        // The samples have the lag of the named group. An empty name means all groups.
        let group = if name.is_empty() {
            None
        } else {
            Some(find_described_group(context, name).await?.1.id)
        };
        let history = context.measured().history().samples(Instant::now(), group);
        return Ok(api::GetMetricsResponse { text: String::new(), history });
    }
    let metrics = context.metrics().clone();
    let names = names.clone();
    // With many groups and topics, this takes long.
    let text = spawn_blocking(move || metrics.text_of(&names)).await;
    let text = text.map_err(|_| Error::Unexpected("the metrics cannot be read"))?;
    if text.len() > RESPONSE_BYTES_MAX {
        let expected = format!("fewer metrics: these have {} bytes", text.len());
        return Err(Error::field("names", expected));
    }
    Ok(api::GetMetricsResponse { text, history: Vec::new() })
}
