//! The streams over which one connection of a client sends batches to other nodes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use quipu_protocol::proto::Method;
use quipu_protocol::types::{LogId, NodeId, TraceContext};

use crate::context::Route;
use crate::peer::ForwardStream;
use crate::{Context, Error};

/// The streams of a connection to the leaders on other nodes. The batches for one node keep their
/// order.
#[derive(Debug, Default)]
pub(crate) struct LeaderStreams {
    streams: HashMap<NodeId, ForwardStream>,
    /// Leaders that other nodes have named, for partitions whose leader this node does not know.
    named: HashMap<LogId, NodeId>,
}

impl LeaderStreams {
    /// Returns the location of a partition's leader.
    pub(super) fn route(&self, context: &Context, log: LogId) -> Route {
        context.route(log, self.named.get(&log).copied())
    }

    /// Notes the leader that the error of a request names, if it has failed.
    pub(super) fn note(&mut self, log: LogId, error: Option<&Error>) {
        match error.and_then(Error::leader) {
            Some(leader) => self.named.insert(log, leader),
            None => self.named.remove(&log),
        };
    }

    /// Returns the stream for a request to another node.
    ///
    /// # Errors
    /// [`Error::NotReady`] if the address of the node is unknown.
    pub(super) fn stream(
        &mut self,
        context: &Context,
        node: NodeId,
        trace: Option<TraceContext>,
    ) -> Result<&ForwardStream, Error> {
        context.counters().forward(Method::ProduceStream);
        self.streams.retain(|_, stream| stream.is_open());
        Ok(match self.streams.entry(node) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(new) => new.insert(ForwardStream::open(context.channel(node)?, trace)),
        })
    }
}
