//! Authentication and authorization on a node with TLS.
//!
//! `login` turns the credential of a client into a user, and `permission` decides what that user
//! may do. The [gate](crate::gate) applies both to each request.
//!
//! `view` decides what lists show, and `user` creates and changes users.
//!
//! A node does not check the gRPC calls of other nodes: the client's own node has checked them.

mod login;
mod permission;
mod reach;
pub(crate) mod routes;
pub mod user;
mod view;

use std::sync::Arc;

use quipu_engine::cluster::State;
use quipu_protocol::proto::access::Guarded;
use quipu_protocol::tls::NodeTls;

pub use self::login::{Credential, Principal, password};
pub use self::permission::dead_letter_queue_in;
pub(crate) use self::permission::dead_letter_queue_of;
pub use self::view::View;
use super::{Context, Error};
use crate::Freshness;
use crate::error::AccessError;

/// Decides what clients may do. A cheap clone.
#[derive(Debug, Clone)]
pub struct Access {
    state: Context,
    tls: Arc<NodeTls>,
}

impl Access {
    /// Creates the access control for the node of `state`.
    pub(crate) fn new(state: Context, tls: Arc<NodeTls>) -> Self {
        Self { state, tls }
    }

    /// Returns false during the migration to TLS, in which clients need no token.
    pub fn is_required(&self) -> bool {
        !self.tls.is_optional()
    }

    /// Fails unless the token of a user is still valid, and the user has all permissions that a
    /// request needs.
    ///
    /// # Errors
    /// [`Error::Access`]; [`Error::Starting`].
    pub(crate) async fn authorize(
        &self,
        user: &Principal,
        request: &dyn Guarded,
    ) -> Result<(), Error> {
        // The token in `admin.token` may do everything, and is valid without the metadata.
        if user.is_built_in_admin(&self.tls) {
            return Ok(());
        }
        let state = self.state.state(Freshness::SinceStart).await?;
        if self.check(&state, user, request, false).is_ok() {
            return Ok(());
        }
        // This node may not know a new user, token, permission or topic yet.
        let is_newest = self.state.catch_up_before_refusal().await;
        Ok(self.check(&*self.state.local_state()?, user, request, is_newest)?)
    }

    /// Returns true if a user has the permissions for a request, according to the metadata on this
    /// node.
    pub(crate) fn may(&self, user: &Principal, request: &dyn Guarded) -> bool {
        self.allows_everything(user)
            || self.check(&self.state.node().state(), user, request, true).is_ok()
    }

    /// Returns true for the built-in administrator, and for every user while TLS is optional: a
    /// client could then do everything by sending no token.
    pub(crate) fn allows_everything(&self, user: &Principal) -> bool {
        user.is_built_in_admin(&self.tls) || self.tls.is_optional()
    }

    /// Fails unless the credential of a principal is valid, and its user may send a request.
    ///
    /// `is_newest` is true if a topic or group that `state` lacks can be treated as not existing.
    fn check(
        &self,
        state: &State,
        principal: &Principal,
        request: &dyn Guarded,
        is_newest: bool,
    ) -> Result<(), AccessError> {
        permission::check(state, self.user(state, principal)?, request, is_newest)
    }
}
