//! Authentication and authorization on a node with TLS.
//!
//! `login` turns the credential of a client into a user, and `permission` decides what that user
//! may do. A [`Caller`] applies both to one call. `grpc::calls` and `kafka::client` create a caller
//! for each request, so the functions that serve gRPC calls check nothing themselves.
//!
//! `oidc` verifies the tokens of an OpenID Connect issuer, and `view` decides what lists show.
//! `user` creates and changes users. `audit` logs changes and refusals, and `refused` keeps the
//! latest refusals for `quipu doctor`.
//!
//! A node does not check the gRPC calls of other nodes: the client's own node has checked them.

pub mod audit;
mod login;
mod oidc;
mod permission;
pub mod refused;
pub mod user;
mod view;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::wait;
use quipu_protocol::proto::Method;
use quipu_protocol::proto::access::{Guarded, Need, Object, Permission};
use quipu_protocol::tls::NodeTls;

use self::audit::Actor;
pub use self::login::{Credential, Principal, password};
pub use self::oidc::{Issuer, OidcConfig};
pub use self::permission::dead_letter_queue_in;
use self::permission::explain_denial;
pub use self::view::View;
use super::limits::calls::Holder;
use super::limits::quota::Throttle;
use super::{Context, Error};
use crate::Freshness;

/// Interval at which open streams are checked if the metadata does not change: tokens expire, and
/// `admin.token` can be deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of permissions that one call watches.
const NEEDS_MAX: usize = 10_000;
/// A request that needs no permission. Authorizing this request checks only the credential.
const NO_NEEDS: &[Need<'_>] = &[];

/// An error about a user.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The token or the certificate is missing, unknown, revoked or expired.
    #[error("{0}")]
    InvalidToken(String),
    /// The user lacks a permission.
    #[error("{}", explain_denial(.user, *.permission, .name))]
    Denied {
        user: String,
        permission: Permission,
        /// The topic or group. Empty for any.
        name: String,
    },
    /// No user has this name.
    #[error("user {0:?} does not exist")]
    UnknownUser(String),
    /// A user with this name exists.
    #[error("user {0:?} already exists")]
    UserExists(String),
}

/// Returns the error for a credential that is not valid.
pub fn invalid(reason: impl std::fmt::Display) -> AccessError {
    AccessError::InvalidToken(reason.to_string())
}

/// Decides what clients may do. A cheap clone.
#[derive(Debug, Clone)]
pub struct Access {
    state: Context,
    tls: Arc<NodeTls>,
}

impl Access {
    /// Creates the access control for the node of `state`.
    pub fn new(state: Context, tls: Arc<NodeTls>) -> Self {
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
    pub async fn authorize(&self, user: &Principal, request: &dyn Guarded) -> Result<(), Error> {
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

/// A client that makes a call, sends a request in Kafka's protocol, or has an AMQP connection.
#[derive(Debug, Clone)]
pub struct Caller {
    access: Access,
    /// The name of the call, like `LogService/Produce` or `Kafka/Produce`.
    method: &'static str,
    /// True for the calls that manage users. These need a valid token even while TLS is optional.
    is_about_users: bool,
    address: IpAddr,
    /// `None` for a client without a valid token, which is admitted only while the cluster changes
    /// to TLS. Such a client passes all permission checks.
    user: Option<Principal>,
    throttle: Throttle,
    /// The `Read` and `Group` permissions that the requests of this call have needed so far. The
    /// call ends when the user loses one of them: see [`Self::refused`]. `None` for clients of
    /// Kafka and AMQP.
    needs: Option<Arc<Mutex<Vec<Need<'static>>>>>,
}

impl Caller {
    /// Checks the credential of a call, before its requests are read.
    ///
    /// # Errors
    /// [`Error::TlsRequired`], and those of [`Access::identify`] and [`Access::authorize`].
    pub async fn admit(
        access: Access,
        method: Method,
        address: IpAddr,
        credential: Result<Option<Credential<'_>>, Error>,
    ) -> Result<Arc<Self>, Error> {
        let caller =
            Self::new(access, method.name(), method.is_about_users(), address, credential).await?;
        Ok(Arc::new(Self { needs: Some(Arc::default()), ..caller }))
    }

    /// Checks the credential of a client that has logged in with SASL: for a request of a Kafka
    /// client, or for the connection of an AMQP client.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub async fn admit_sasl(
        access: Access,
        request: &'static str,
        address: IpAddr,
        credential: Result<Option<Credential<'_>>, Error>,
    ) -> Result<Arc<Self>, Error> {
        Self::new(access, request, false, address, credential).await.map(Arc::new)
    }

    /// Authenticates a client. While the cluster changes to TLS, a client without a valid
    /// credential becomes a caller without a user: see [`Self::refuse_as`].
    async fn new(
        access: Access,
        method: &'static str,
        is_about_users: bool,
        address: IpAddr,
        credential: Result<Option<Credential<'_>>, Error>,
    ) -> Result<Self, Error> {
        let claimed = match credential {
            Ok(Some(credential)) => access.identify(credential).await,
            Ok(None) => Err(invalid("this call needs a token").into()),
            Err(error) => Err(error),
        };
        let mut caller = Self {
            access,
            method,
            is_about_users,
            address,
            user: None,
            throttle: Throttle::default(),
            needs: None,
        };
        match claimed {
            Ok(user) => match caller.access.authorize(&user, &NO_NEEDS).await {
                Ok(()) => {
                    caller.throttle = Throttle::new(&caller.access.state, user.name());
                    caller.user = Some(user);
                }
                Err(error) => {
                    // The client has not proven the name, so the audit log must not show the
                    // client as that user.
                    let actor = Actor { user: String::new(), ..user.actor(address) };
                    caller.refuse_as(actor, error)?;
                }
            },
            Err(error) => caller.refuse(error)?,
        }
        if caller.user.is_none() {
            // INVARIANT: a caller without a user passes all later checks.
            assert!(
                caller.access.tls.is_optional() && !is_about_users,
                "{method} from {address} was admitted without a user, although it needs one"
            );
        }
        Ok(caller)
    }

    /// Returns the throttle of a client's user.
    pub fn throttle(caller: Option<&Self>) -> Throttle {
        caller.map(|caller| caller.throttle.clone()).unwrap_or_default()
    }

    /// Returns the part of the cluster that a client sees in lists.
    pub fn view(caller: Option<&Self>) -> View {
        let Some(Self { access, user: Some(user), .. }) = caller else { return View::default() };
        // While TLS is optional, the client could see everything by sending no token.
        if user.is_built_in_admin(&access.tls) || access.tls.is_optional() {
            return View::default();
        }
        View::of_user(access.state.node().state(), user.name())
    }

    /// Describes a client for the audit log.
    pub fn actor(caller: Option<&Self>, address: IpAddr) -> Actor {
        caller.and_then(Self::user).map_or_else(|| Actor::at(address), |user| user.actor(address))
    }

    /// Returns the user. `None` for clients without a valid token, while the cluster changes to
    /// TLS.
    pub fn user(&self) -> Option<&Principal> {
        self.user.as_ref()
    }

    /// Returns the name of a client's user. The name is empty in a cluster without users.
    pub fn user_name(caller: Option<&Self>) -> String {
        caller.and_then(Self::user).map(|user| user.name().to_owned()).unwrap_or_default()
    }

    /// Returns the user on whose permissions the new routes of a client depend. The name is empty
    /// for a client that may do everything: an administrator, or any client unless TLS is required.
    pub fn route_user(caller: Option<&Self>) -> String {
        let everything = Need::new(Permission::Admin, Object::Name, "");
        Self::user_name(caller.filter(|caller| !caller.may(&everything)))
    }

    /// Returns the user or IP address whose call limit applies.
    pub fn holder(&self) -> Holder {
        self.user.as_ref().map_or(Holder::Address(self.address), Principal::holder)
    }

    /// Checks the permissions for a request, and remembers those that [`Self::refused`] watches.
    ///
    /// # Errors
    /// Those of [`Access::authorize`]; [`Error::LimitReached`] if there are too many to watch.
    pub async fn check(&self, request: &dyn Guarded) -> Result<(), Error> {
        let Some(user) = &self.user else { return Ok(()) };
        if let Err(error) = self.access.authorize(user, request).await {
            return self.refuse(error);
        }
        let Some(needs) = &self.needs else { return Ok(()) };
        let mut needs = needs.lock().expect("no thread panics with the lock");
        request.needs(&mut |need| {
            // Only reads and group memberships last. Other requests end without a wait, and the
            // next request is checked again.
            let lasts = matches!(need.permission, Permission::Read | Permission::Group)
                && matches!(need.object, Object::Name | Object::TopicsOfGroup);
            if !lasts {
                return;
            }
            // The list stops one entry above the limit, which makes the call fail below.
            if needs.len() <= NEEDS_MAX && needs.iter().all(|known| *known != need) {
                needs.push(need.into_owned());
            }
        });
        if needs.len() > NEEDS_MAX {
            return Err(Error::LimitReached {
                limit: "topics and groups in one call",
                max: NEEDS_MAX as u64,
            });
        }
        Ok(())
    }

    /// Like [`Self::check`], for one of the many methods of an AMQP connection. The audit log shows
    /// a refusal with the name `method`.
    ///
    /// # Errors
    /// Those of [`Access::authorize`].
    pub async fn check_method(
        &self,
        method: &'static str,
        request: &dyn Guarded,
    ) -> Result<(), Error> {
        let Some(user) = &self.user else { return Ok(()) };
        match self.access.authorize(user, request).await {
            Ok(()) => Ok(()),
            Err(error) => Self { method, ..self.clone() }.refuse(error),
        }
    }

    /// Fails unless the client has logged in as an administrator, even while TLS is optional.
    ///
    /// # Errors
    /// Those of [`Access::authorize`].
    pub async fn check_may_change_users(&self) -> Result<(), Error> {
        let strict = Self { is_about_users: true, ..self.clone() };
        if strict.user.is_none() {
            let text = "only an administrator who has logged in may change users";
            return strict.refuse(invalid(text).into());
        }
        strict.check(&&[Need::new(Permission::Admin, Object::Name, "")][..]).await
    }

    /// Returns true if the client has a permission, according to the metadata on this node.
    /// Unlike [`Self::check`], writes no refusal to the audit log.
    pub fn may(&self, need: &Need<'_>) -> bool {
        let Some(user) = &self.user else { return true };
        let state = self.access.state.node().state();
        if user.is_built_in_admin(&self.access.tls) {
            return true;
        }
        if self.access.tls.is_optional() {
            // During the migration to TLS, a missing permission does not fail a request.
            return true;
        }
        let needs = std::slice::from_ref(need);
        self.access.check(&state, user, &needs, true).is_ok()
    }

    /// Waits until the client may no longer make the call.
    pub async fn refused(self: Arc<Self>) -> Error {
        self.loses(&*self).await
    }

    /// Waits until the client's credential is no longer valid.
    pub async fn logged_out(self: Arc<Self>) -> Error {
        self.loses(&NO_NEEDS).await
    }

    /// Waits until the client may no longer send `request`.
    pub async fn loses(&self, request: &dyn Guarded) -> Error {
        let Some(user) = &self.user else { return std::future::pending().await };
        let mut states = self.access.state.node().watch_state();
        loop {
            // The first check comes before the wait: the user can have changed since the call was
            // admitted.
            if let Err(error @ Error::Access(_)) = self.access.authorize(user, request).await
                && let Err(error) = self.refuse(error)
            {
                return error;
            }
            // `changed` cannot fail, because this call keeps the node alive.
            wait::at_most(CHECK_INTERVAL, states.changed()).await;
        }
    }

    /// Like [`Self::refuse_as`], with this caller as the actor in the audit log.
    fn refuse(&self, error: Error) -> Result<(), Error> {
        self.refuse_as(Self::actor(Some(self), self.address), error)
    }

    /// Records a failed check, and returns `error` if the call must fail.
    ///
    /// While the cluster changes to TLS, the call continues and this function returns `Ok`. Calls
    /// about users fail even then: otherwise any client could make itself an administrator.
    fn refuse_as(&self, actor: Actor, error: Error) -> Result<(), Error> {
        let is_accepted = self.access.tls.is_optional() && !self.is_about_users;
        // A starting node refuses calls, too. No permission is missing then, so nothing is noted.
        if matches!(error, Error::Access(_) | Error::TlsRequired) {
            let clients = self.access.state.clients();
            clients.refused.note(actor.client(), self.method, &error, is_accepted);
            let object = match &error {
                Error::Access(AccessError::Denied { name, .. }) => name,
                _ => "",
            };
            if !is_accepted {
                clients.audit.refuse(actor, self.method, object, error.to_string());
            }
        }
        if is_accepted { Ok(()) } else { Err(error) }
    }
}

/// The permissions that the call has needed so far.
impl Guarded for Caller {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        if let Some(needs) = &self.needs {
            needs.lock().expect("no thread panics with the lock").as_slice().needs(visit);
        }
    }
}
