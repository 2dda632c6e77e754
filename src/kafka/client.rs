//! The client that sends a request, and what it may do.
//!
//! A node without TLS has no users, and serves all requests. Otherwise the client logs in first:
//! see [`super::login`]. Each request then needs the permissions of the gRPC call that does the
//! same, and [`quipu_api::access`] checks them.

use std::net::IpAddr;
use std::sync::Arc;

use quipu_api::Error;
use quipu_api::access::audit::Change;
use quipu_api::access::{AccessError, Caller, View};
use quipu_api::limits::quota::Throttle;
use quipu_api::log::submit::Leaders;
use quipu_api::peer::RequestContext;
use quipu_protocol::proto::access::{Guarded, Need, Object, Permission};
use quipu_protocol::proto::internal::ClientConnection;
use quipu_protocol::proto::v1::CreateGroupRequest;
use quipu_protocol::proto::{UnaryRequest, stream};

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
    /// Checks the permissions of the client. `None` on a node without TLS, which allows everything.
    pub(super) caller: Option<Arc<Caller>>,
}

impl Client {
    /// Fails unless the client may do what a request of the API does. Closes the connection if its
    /// token is no longer valid: clients stop at an error, but log in again with another token.
    ///
    /// # Errors
    /// Those of [`Caller::check`].
    pub(super) async fn check(&self, request: &dyn Guarded) -> Result<(), Error> {
        let Some(caller) = &self.caller else { return Ok(()) };
        match caller.check(request).await {
            Err(Error::Access(AccessError::InvalidToken(_))) => {
                self.account.disconnect().cancel();
                // The request gets no response, because the connection ends.
                std::future::pending().await
            }
            checked => checked,
        }
    }

    /// Fails unless the client has a permission for a topic or a group. An empty name stands for
    /// any.
    ///
    /// # Errors
    /// Those of [`Caller::check`].
    pub(super) async fn may(&self, permission: Permission, name: &str) -> Result<(), Error> {
        self.check(&&[Need::new(permission, Object::Name, name)][..]).await
    }

    /// Fails unless the client may describe a topic, or with [`Permission::Group`] a group.
    ///
    /// # Errors
    /// Those of [`Caller::check`].
    pub(super) async fn may_describe(
        &self,
        permission: Permission,
        name: &str,
    ) -> Result<(), Error> {
        self.check(&&[Need::new(permission, Object::Described, name)][..]).await
    }

    /// Serves a request that creates its group if necessary, and writes a creation to the audit
    /// log.
    pub(super) async fn auditing_creation<R>(
        self,
        group: String,
        serve: impl Future<Output = R>,
    ) -> R {
        let node = self.server.context.node();
        let may_create = node.leads_metadata() && node.state().groups().named(&group).is_none();
        let response = serve.await;
        let is_created = may_create && node.state().groups().named(&group).is_some();
        if !is_created {
            return response;
        }
        if !self.has(Permission::Group, &group) {
            // This client may not create the group, so a concurrent request has created it.
            return response;
        }
        let actor = Caller::actor(self.caller.as_deref(), self.address);
        let request = CreateGroupRequest { name: group, ..Default::default() };
        if let Some(change) = Change::begin(&self.server.context, actor, self.api.name(), &request)
        {
            change.end(None);
        }
        response
    }

    /// Returns true if the client has a permission for a topic or a group, as far as this node
    /// knows.
    pub(super) fn has(&self, permission: Permission, name: &str) -> bool {
        let need = Need::new(permission, Object::Name, name);
        self.caller.as_ref().is_none_or(|caller| caller.may(&need))
    }

    /// Makes a change if the client may send `request`, and writes the change to the audit log.
    ///
    /// # Errors
    /// Those of [`Caller::check`] and of `serve`.
    pub(super) async fn change<Q: UnaryRequest, R, F>(
        &self,
        request: Q,
        serve: impl FnOnce(Q) -> F,
    ) -> Result<R, Error>
    where
        F: Future<Output = Result<R, Error>>,
    {
        self.check(&request).await?;
        let actor = Caller::actor(self.caller.as_deref(), self.address);
        let change = Change::begin(&self.server.context, actor, self.api.name(), &request);
        let result = serve(request).await;
        if let Some(change) = change {
            change.end(result.as_ref().err());
        }
        result
    }

    /// Returns the name of the client's user. Empty on a node without TLS.
    pub(super) fn user_name(&self) -> String {
        Caller::user_name(self.caller.as_deref())
    }

    /// Returns the code and the text of an error.
    pub(super) fn refusal(&self, error: &Error) -> Refusal {
        Refusal::new(error::code(&self.server.context, error), error.to_string())
    }

    /// Like [`Self::refusal`], for a request to a coordinator.
    pub(super) fn group_refusal(&self, error: &Error) -> Refusal {
        Refusal::new(error::group_code(&self.server.context, error), error.to_string())
    }

    /// Returns the part of the cluster that the client sees in lists.
    pub(super) fn view(&self) -> View {
        Caller::view(self.caller.as_deref())
    }

    /// Returns the throttle of the client's user. Only the node with the client's connection
    /// applies the quota.
    pub(super) fn throttle(&self) -> Throttle {
        if self.is_forwarded {
            return Caller::throttle(None);
        }
        Caller::throttle(self.caller.as_deref())
    }

    /// Returns true if the client cannot choose the node that serves its requests, because several
    /// nodes share one address. This node must then forward what it cannot serve itself.
    pub(super) fn is_anywhere(&self) -> bool {
        !self.is_forwarded && self.server.context.node().shares_address()
    }

    /// Returns the context of a request to the leader of a partition. Clients send it there
    /// themselves, if they can.
    pub(super) fn call(&self, timeout_ms: i32) -> RequestContext {
        RequestContext { may_forward: self.is_anywhere(), ..call(timeout_ms) }
    }

    /// Waits until the client loses one of these permissions. Never ends on a node without TLS.
    pub(super) async fn loses(&self, needs: &[Need<'_>]) {
        match &self.caller {
            Some(caller) => {
                caller.loses(&needs).await;
            }
            None => std::future::pending().await,
        }
    }
}
