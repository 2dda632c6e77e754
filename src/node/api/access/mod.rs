//! The access of clients to a node with TLS: who they are, and what they may do.
//!
//! [`Access::authenticate`] checks the name and the token of a user, and [`Access::authorize`] decides
//! whether the user may do something now. [`Caller`] applies both to the requests of clients. `grpc::calls`
//! and `kafka::connection` create one for each request. `grpc::calls` also checks the permissions, so no
//! function that serves a call has to check anything.
//!
//! Other nodes are not checked: the node that a client is connected to has checked the calls that it
//! forwards.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::UserToken;
use quipu_engine::group::link_group_name;
use quipu_protocol::proto::Method;
use quipu_protocol::proto::access::{Guarded, Need, Object, Permission};
use quipu_protocol::tls::{ADMIN, NodeTls, TokenHash, user_of};
use quipu_protocol::types::now_ms;
use tokio::time::timeout;
use uuid::Uuid;

use super::call_limit::Holder;
use super::context::Context;
use super::error::Error;
use super::receipt::Receipt;
use super::topic::config::dead_letter_queue_in;

/// Interval at which open streams are checked if the metadata does not change: tokens expire, and
/// `admin.token` can be deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The permissions for calls that every user may make.
const NO_NEEDS: &[Need<'_>] = &[];
const UNKNOWN_TOKEN: &str = "the token is not valid: it was revoked, or is not from this cluster";

/// An error about a user.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The token is missing, unknown, revoked or expired.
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

/// Decides what clients may do. A cheap clone.
#[derive(Debug, Clone)]
pub struct Access {
    state: Context,
    tls: Arc<NodeTls>,
}

/// The name and the token that a client has sent. [`Access::authorize`] checks both at each use.
#[derive(Debug, Clone)]
pub struct User {
    name: String,
    token: TokenHash,
}

impl User {
    /// Creates the user for a name and the text of a token.
    pub fn new(name: &str, token: &str) -> Self {
        Self { name: name.to_owned(), token: TokenHash::of(token) }
    }

    /// Creates the user that another node has named with [`Self::name`] and [`Self::token_sha256`].
    pub(crate) fn forwarded(name: String, token_sha256: &[u8]) -> Option<Self> {
        TokenHash::from_bytes(token_sha256).map(|token| Self { name, token })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn holder(&self) -> Holder {
        Holder::User(self.name.clone())
    }

    pub(crate) fn token_sha256(&self) -> &[u8] {
        self.token.bytes()
    }
}

impl Access {
    /// Creates the access to the node of `state`.
    pub fn new(state: Context, tls: Arc<NodeTls>) -> Self {
        Self { state, tls }
    }

    /// Returns true unless the cluster still changes to TLS, and refuses no client.
    pub(crate) fn is_required(&self) -> bool {
        !self.tls.is_optional()
    }

    /// Fails unless the token of a user is valid.
    ///
    /// # Errors
    /// [`Error::Access`]; [`Error::Starting`].
    pub async fn authenticate(&self, user: &User) -> Result<(), Error> {
        self.authorize(user, &NO_NEEDS).await
    }

    /// Fails unless the token of a user is still valid, and the user has all permissions that a request
    /// needs.
    ///
    /// # Errors
    /// [`Error::Access`]; [`Error::Starting`].
    pub fn authorize<'a>(
        &'a self,
        user: &'a User,
        request: &'a dyn Guarded,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            if user.name == ADMIN && self.tls.is_admin(&user.token) {
                return Ok(());
            }
            let state = self.state.latest_state().await?;
            if check(&state, user, request, false).is_ok() {
                return Ok(());
            }
            // This node may not know a new user, token, permission or topic yet.
            let is_newest = self.state.refresh_before_refusal().await;
            Ok(check(&*self.state.local_state()?, user, request, is_newest)?)
        })
    }
}

/// Fails unless a user may do what a request needs. `is_newest` is true if `state` has all topics and
/// groups that the request can name.
fn check(
    state: &State,
    user: &User,
    request: &dyn Guarded,
    is_newest: bool,
) -> Result<(), AccessError> {
    let known = state.user(&user.name);
    let is_same = |token: &&UserToken| user.token.is(&token.hash);
    let found = known.and_then(|known| Some((known, known.tokens.iter().find(is_same)?)));
    let (known, token) =
        found.ok_or_else(|| AccessError::InvalidToken(UNKNOWN_TOKEN.to_owned()))?;
    if token.expires_ms > 0 && token.expires_ms <= now_ms() {
        let since = UNIX_EPOCH + Duration::from_millis(token.expires_ms.unsigned_abs());
        let since = humantime::format_rfc3339_seconds(since);
        return Err(AccessError::InvalidToken(format!("the token has expired at {since}")));
    }
    let mut result = Ok(());
    request.needs(&mut |need| {
        if result.is_err() {
            return;
        }
        // A request that names something deleted has no effect.
        let name = name_of(state, &need).or(is_newest.then_some("".into()));
        if !name.as_ref().is_some_and(|name| known.may(need.permission, name)) {
            result = Err(AccessError::Denied {
                user: user.name.clone(),
                permission: need.permission,
                name: name.unwrap_or_default().into_owned(),
            });
        }
    });
    result
}

/// Describes a missing permission, with the command that grants it.
fn explain_denial(user: &str, permission: Permission, name: &str) -> String {
    let (verb, what, flag) = match permission {
        Permission::Read => ("read", "topic", "--read"),
        Permission::Write => ("write", "topic", "--write"),
        Permission::Manage => ("manage", "topic", "--manage"),
        Permission::Group => ("use", "group", "--group"),
        Permission::Admin | Permission::Unspecified => ("administer", "the cluster", "--admin"),
    };
    // People copy this command into a shell, and clients choose the name.
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"._-*".contains(&byte);
    let object = match (permission, name) {
        (Permission::Admin | Permission::Unspecified, _) => String::new(),
        (_, name) if name.is_empty() || !name.bytes().all(is_name) => " NAME".to_owned(),
        (_, name) if name.contains('*') => format!(" '{name}'"),
        (_, name) => format!(" {name}"),
    };
    // Some calls need any topic with the permission.
    let object_name = if name.is_empty() && !object.is_empty() {
        format!("any {what}")
    } else {
        format!("{what}{object}")
    };
    format!(
        "{user} may not {verb} {object_name}: an administrator can allow it with `quipu user grant {user} \
         {flag}{object}`"
    )
}

/// Returns the name of the topic or group. `None` if it does not exist.
fn name_of<'a>(state: &'a State, need: &'a Need<'_>) -> Option<Cow<'a, str>> {
    let id = || Uuid::try_parse(&need.name).ok();
    Some(match need.object {
        Object::Name => (&*need.name).into(),
        Object::TopicId => (&*state.topic(id()?.into())?.name).into(),
        Object::Receipt => (&*state.groups().get(Receipt::parse(&need.name)?.group)?.name).into(),
        // Otherwise, any user could let this cluster delete records that the other one needs.
        Object::Cluster => link_group_name(id()?, false).into(),
        Object::RedrivePolicy => dead_letter_queue_in(&need.name)?.into(),
    })
}

/// A client that makes a call, or sends a request in Kafka's protocol.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    access: Access,
    /// The name of the call, like `LogService/Produce` or `Kafka/Produce`.
    method: &'static str,
    is_about_users: bool,
    address: IpAddr,
    /// Missing for clients without a valid token, while the cluster changes to TLS.
    user: Option<User>,
    /// The permissions that the first request needed. The call ends when the user loses one.
    needs: Arc<OnceLock<Vec<Need<'static>>>>,
}

impl Caller {
    /// Checks the token of a call, before its requests are read.
    ///
    /// # Errors
    /// [`Error::TlsRequired`], and those of [`Access::authenticate`].
    pub(crate) async fn admit(
        access: Access,
        method: Method,
        address: IpAddr,
        token: Result<Option<&str>, Error>,
    ) -> Result<Arc<Self>, Error> {
        // An unknown user and an unknown token must look the same.
        let user = |token| User::new(user_of(token).unwrap_or_default(), token);
        let user = token.map(|token| token.map(user));
        Self::new(access, method.name(), method.is_about_users(), address, user).await
    }

    /// Checks the user of a request in Kafka's protocol. The user has logged in before.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub(crate) async fn admit_kafka(
        access: Access,
        request: &'static str,
        address: IpAddr,
        user: Result<Option<User>, Error>,
    ) -> Result<Arc<Self>, Error> {
        Self::new(access, request, false, address, user).await
    }

    async fn new(
        access: Access,
        method: &'static str,
        is_about_users: bool,
        address: IpAddr,
        user: Result<Option<User>, Error>,
    ) -> Result<Arc<Self>, Error> {
        let found = match user {
            Ok(Some(user)) => access.authenticate(&user).await.map(|()| user),
            Ok(None) => Err(AccessError::InvalidToken("this call needs a token".to_owned()).into()),
            Err(error) => Err(error),
        };
        let needs = Arc::default();
        let mut caller = Self { access, method, is_about_users, address, user: None, needs };
        match found {
            Ok(user) => caller.user = Some(user),
            Err(error) => caller.refuse(error)?,
        }
        Ok(Arc::new(caller))
    }

    /// Returns the user. `None` for clients without a valid token, while the cluster changes to TLS.
    pub(crate) fn user(&self) -> Option<&User> {
        self.user.as_ref()
    }

    /// Returns the name of a client's user. The name is empty in a cluster without users.
    pub(crate) fn user_name(caller: Option<&Self>) -> String {
        caller.and_then(Self::user).map(|user| user.name().to_owned()).unwrap_or_default()
    }

    /// Returns the party for which the calls of the client count.
    pub(crate) fn holder(&self) -> Holder {
        self.user.as_ref().map_or(Holder::Address(self.address), User::holder)
    }

    /// Checks the permissions for a request.
    ///
    /// # Errors
    /// Those of [`Access::authorize`].
    pub(crate) async fn check(&self, request: &dyn Guarded) -> Result<(), Error> {
        let Some(user) = &self.user else { return Ok(()) };
        if let Err(error) = self.access.authorize(user, request).await {
            return self.refuse(error);
        }
        let mut needs = Vec::new();
        request.needs(&mut |need| {
            if matches!(need.permission, Permission::Manage | Permission::Admin) {
                let method = self.method;
                let name = &*need.name;
                tracing::info!(user = user.name, address = %self.address, method, name, "allowed");
            }
            if self.needs.get().is_none() {
                needs.push(need.into_owned());
            }
        });
        if !needs.is_empty() {
            // Only the first request counts.
            let _ = self.needs.set(needs);
        }
        Ok(())
    }

    /// Returns true if the client has a permission, as far as this node knows. Notes no refusal.
    pub(crate) fn may(&self, need: &Need<'_>) -> bool {
        let Some(user) = &self.user else { return true };
        let state = self.access.state.node().state();
        let is_admin = user.name == ADMIN && self.access.tls.is_admin(&user.token);
        let needs = std::slice::from_ref(need);
        is_admin || self.access.tls.is_optional() || check(&state, user, &needs, true).is_ok()
    }

    /// Waits until the client may no longer make the call.
    pub(crate) async fn refused(self: Arc<Self>) -> Error {
        self.loses(&*self).await
    }

    /// Waits until the client may no longer send `request`.
    pub(crate) async fn loses(&self, request: &dyn Guarded) -> Error {
        let Some(user) = &self.user else { return std::future::pending().await };
        let mut states = self.access.state.node().watch_state();
        loop {
            // The first check comes before the wait: the user can have changed since the call was admitted.
            if let Err(error @ Error::Access(_)) = self.access.authorize(user, request).await
                && let Err(error) = self.refuse(error)
            {
                return error;
            }
            // The node lives as long as this call.
            let _ = timeout(CHECK_INTERVAL, states.changed()).await;
        }
    }

    /// Returns the error with which the call fails. While the cluster changes to TLS, only calls about users
    /// fail: otherwise any client could make itself an administrator.
    fn refuse(&self, error: Error) -> Result<(), Error> {
        let is_accepted = self.access.tls.is_optional() && !self.is_about_users;
        // A node that has just started refuses calls, too. Their clients need no other permissions.
        if matches!(error, Error::Access(_) | Error::TlsRequired) {
            let name = self.user.as_ref().map(|user| user.name.clone());
            let client = name.unwrap_or_else(|| self.address.to_string());
            self.access.state.counters().refused.note(client, self.method, &error, is_accepted);
        }
        if is_accepted { Ok(()) } else { Err(error) }
    }
}

/// The permissions that the call has needed so far.
impl Guarded for Caller {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        self.needs.get().map(Vec::as_slice).unwrap_or_default().needs(visit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_names_the_command_that_ends_it() {
        let denied = |permission, name: &str| {
            let (user, name) = ("shop".to_owned(), name.to_owned());
            let text = AccessError::Denied { user, permission, name }.to_string();
            text.split('`').nth(1).unwrap().to_owned()
        };
        let write = Permission::Write;
        assert_eq!(denied(write, "orders"), "quipu user grant shop --write orders");
        assert_eq!(denied(write, "orders*"), "quipu user grant shop --write 'orders*'");
        assert_eq!(denied(Permission::Admin, "x"), "quipu user grant shop --admin");
        for other in ["", "a; reboot", "a'b*", "a\nb"] {
            assert_eq!(denied(write, other), "quipu user grant shop --write NAME", "{other}");
        }
    }
}
