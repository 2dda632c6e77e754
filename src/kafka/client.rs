//! The client that sends a request.

use std::net::IpAddr;
use std::sync::Arc;

use quipu_api::Error;
use quipu_api::gate::Caller;
use quipu_api::log::submit::Leaders;
use quipu_api::peer::RequestContext;
use quipu_protocol::proto::internal::ClientConnection;
use quipu_protocol::proto::stream;

use super::error::{self, Refusal};
use super::failed::FailedBatches;
use super::messages::apis::Api;
use super::{Server, call};

/// A client that sends a request, for the function that serves it. A cheap clone.
#[derive(Debug, Clone)]
pub(super) struct Client {
    pub(super) server: Server,
    /// The kind of the request.
    pub(super) api: Api,
    pub(super) version: i16,
    /// The version of the connection's ApiVersions request, if this node has got one.
    pub(super) greeting_version: Option<i16>,
    /// The account for the memory of the connection. It also closes the connection.
    pub(super) account: stream::Client,
    pub(super) failed_batches: Arc<FailedBatches>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) address: IpAddr,
    pub(super) connection: ClientConnection,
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

    /// Returns true if the client cannot choose the node that serves its requests, because several
    /// nodes share one address. This node must then forward what it cannot serve itself.
    pub(super) fn is_anywhere(&self) -> bool {
        !self.is_forwarded && self.server.gate.topology().shares_address()
    }

    /// Returns the context of a request to the leader of a partition. Clients send it there
    /// themselves, if they can.
    pub(super) fn call(&self, timeout_ms: i32) -> RequestContext {
        RequestContext { may_forward: self.is_anywhere(), ..call(timeout_ms) }
    }
}
