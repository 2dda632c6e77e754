//! The client of a connection: how it logs in, and what it may do.
//!
//! ```text
//! SaslHandshake      "PLAIN"
//! SaslAuthenticate   NUL, name of the user, NUL, token
//! ```
//!
//! A node without TLS has no users, and serves all requests. Otherwise the client logs in first. Each request
//! then needs the permissions of the gRPC call that does the same, and [`crate::api::access`] checks them.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use quipu_protocol::proto::access::{Guarded, Need, Object, Permission};
use quipu_protocol::proto::internal::ClientConnection;
use quipu_protocol::proto::stream;
use quipu_protocol::tls;
use tokio::sync::oneshot;

use super::codec::Bytes;
use super::error::{
    ILLEGAL_SASL_STATE, NONE, SASL_AUTHENTICATION_FAILED, UNSUPPORTED_SASL_MECHANISM,
};
use super::failed::FailedBatches;
use super::messages::apis::{
    Api, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
    SaslHandshakeResponse,
};
use super::{Server, call};
use crate::api::Error;
use crate::api::access::{Access, AccessError, Caller, Principal};
use crate::api::call_limit::Holder;
use crate::api::log::submit::Leaders;
use crate::peer::RequestContext;

/// The only mechanism: a name and a password, which is a token.
const PLAIN: &str = "PLAIN";
/// Maximum length of a user name in the log.
const NAME_CHARS_MAX: usize = 100;

/// A client that sends a request, for the function that serves it. A cheap clone.
#[derive(Debug, Clone)]
pub(super) struct Client {
    pub(super) server: Server,
    /// The account for the memory of the connection. It also closes the connection.
    pub(super) account: stream::Client,
    pub(super) failed_batches: Arc<FailedBatches>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) address: IpAddr,
    pub(super) connection: ClientConnection,
    /// True if another node has the connection of the client.
    pub(super) is_forwarded: bool,
    /// Missing on a node without TLS.
    pub(super) caller: Option<Arc<Caller>>,
}

impl Client {
    /// Fails unless the client may do what a request of the API does. Closes the connection if its token is no longer
    /// valid: clients stop at an error, but log in again with another token.
    ///
    /// # Errors
    /// Those of [`Access::authorize`].
    pub(super) async fn check(&self, request: &dyn Guarded) -> Result<(), Error> {
        let Some(caller) = &self.caller else { return Ok(()) };
        match caller.check(request).await {
            Err(Error::Access(AccessError::InvalidToken(_))) => {
                self.account.disconnect().cancel();
                std::future::pending().await
            }
            checked => checked,
        }
    }

    /// Fails unless the client has a permission for a topic or a group. An empty name stands for any.
    ///
    /// # Errors
    /// Those of [`Access::authorize`].
    pub(super) async fn may(&self, permission: Permission, name: &str) -> Result<(), Error> {
        self.check(&&[Need::new(permission, Object::Name, name)][..]).await
    }

    /// Returns true if the client has a permission for a topic or a group, as far as this node knows.
    pub(super) fn has(&self, permission: Permission, name: &str) -> bool {
        let need = Need::new(permission, Object::Name, name);
        self.caller.as_ref().is_none_or(|caller| caller.may(&need))
    }

    /// Returns true if the client cannot choose the node that serves its requests.
    pub(super) fn is_anywhere(&self) -> bool {
        !self.is_forwarded && self.server.context.node().shares_address()
    }

    /// Returns the context of a request to the leader of a partition. Clients send it there themselves, if they can.
    pub(super) fn call(&self, timeout_ms: i32) -> RequestContext {
        RequestContext { may_forward: self.is_anywhere(), ..call(timeout_ms) }
    }

    /// Waits until the client may no longer do what it needs these permissions for.
    pub(super) async fn loses(&self, needs: &[Need<'_>]) {
        match &self.caller {
            Some(caller) => {
                caller.loses(&needs).await;
            }
            None => std::future::pending().await,
        }
    }
}

/// The state of a login.
#[derive(Debug)]
enum Login {
    Missing,
    /// The client sends its token next. If `is_bare`, the next message has no header.
    Chosen {
        is_bare: bool,
    },
    Done(Principal),
}

/// Lets the client of a connection log in, and admits its requests.
#[derive(Debug)]
pub(super) struct Admission {
    /// Missing on a node without TLS.
    access: Option<Access>,
    address: IpAddr,
    connection: ClientConnection,
    is_encrypted: bool,
    login: Login,
    /// The name that the client has sent last, shortened.
    user_name: String,
    failed_batches: Arc<FailedBatches>,
    leaders: Arc<Leaders>,
    logged_in: Option<oneshot::Sender<Arc<Caller>>>,
}

impl Admission {
    /// Also returns a future that resolves when the token of the client is no longer valid.
    pub(super) fn new(
        access: Option<Access>,
        address: IpAddr,
        connection: ClientConnection,
        is_encrypted: bool,
    ) -> (Self, impl Future<Output = Error>) {
        let (logged_in, login) = oneshot::channel::<Arc<Caller>>();
        let ended = async {
            match login.await {
                Ok(caller) => caller.refused().await,
                Err(_) => std::future::pending().await,
            }
        };
        let logged_in = Some(logged_in);
        let admission = Self {
            access,
            address,
            connection,
            is_encrypted,
            login: Login::Missing,
            user_name: String::new(),
            failed_batches: Arc::default(),
            leaders: Arc::default(),
            logged_in,
        };
        (admission, ended)
    }

    /// Returns true if no other request than a login is served.
    pub(super) fn needs_login(&self) -> bool {
        let is_required = self.access.as_ref().is_some_and(Access::is_required);
        is_required && !matches!(self.login, Login::Done(_))
    }

    /// Returns the user or IP address whose call limit applies.
    pub(super) fn holder(&self) -> Holder {
        match &self.login {
            Login::Done(user) => user.holder(),
            Login::Missing | Login::Chosen { .. } => Holder::Address(self.address),
        }
    }

    /// Returns the name that the client has sent, for the log.
    pub(super) fn user_name(&self) -> &str {
        &self.user_name
    }

    /// Returns true if the next message is only a token.
    pub(super) fn expects_bare_token(&self) -> bool {
        matches!(self.login, Login::Chosen { is_bare: true })
    }

    /// Admits a request, and returns the client for the function that serves it.
    ///
    /// # Errors
    /// [`Error::TlsRequired`], or those of [`Access::authorize`].
    pub(super) async fn admit(
        &self,
        api: Api,
        server: &Server,
        account: &stream::Client,
    ) -> Result<Client, Error> {
        let user = match &self.login {
            Login::Done(user) => Some(user.clone()),
            Login::Missing | Login::Chosen { .. } => None,
        };
        let caller = self.caller(api, user).await?;
        Ok(Client {
            server: server.clone(),
            account: account.clone(),
            failed_batches: self.failed_batches.clone(),
            leaders: self.leaders.clone(),
            address: self.address,
            connection: self.connection,
            is_forwarded: false,
            caller,
        })
    }

    /// Checks the token of a client. Returns `None` on a node without TLS.
    async fn caller(
        &self,
        api: Api,
        user: Option<Principal>,
    ) -> Result<Option<Arc<Caller>>, Error> {
        let Some(access) = self.access.clone() else { return Ok(None) };
        let user = if self.is_encrypted { Ok(user) } else { Err(Error::TlsRequired) };
        Caller::admit_kafka(access, api.name(), self.address, user).await.map(Some)
    }

    /// Serves a SaslHandshake request. A client that would send its token without TLS learns that there is no
    /// login.
    pub(super) fn choose(
        &mut self,
        request: &SaslHandshakeRequest,
        version: i16,
    ) -> SaslHandshakeResponse {
        let is_served =
            self.access.as_ref().is_some_and(|access| self.is_encrypted || !access.is_required());
        let error_code = match self.login {
            Login::Done(_) => ILLEGAL_SASL_STATE,
            _ if !is_served || request.mechanism != PLAIN => UNSUPPORTED_SASL_MECHANISM,
            _ => {
                self.login = Login::Chosen { is_bare: version == 0 };
                NONE
            }
        };
        let mechanisms = is_served.then(|| PLAIN.to_owned()).into_iter().collect();
        SaslHandshakeResponse { error_code, mechanisms }
    }

    /// Serves a SaslAuthenticate request.
    ///
    /// # Errors
    /// The node cannot check the token now. The client connects again.
    pub(super) async fn log_in(
        &mut self,
        request: SaslAuthenticateRequest,
    ) -> Result<SaslAuthenticateResponse, Error> {
        let refused = |error_code, text: String| SaslAuthenticateResponse {
            error_code,
            error_message: Some(text),
            ..SaslAuthenticateResponse::default()
        };
        if !matches!(self.login, Login::Chosen { .. }) {
            let text = "SaslHandshake must come first, and once";
            return Ok(refused(ILLEGAL_SASL_STATE, text.to_owned()));
        }
        self.login = Login::Missing;
        let (name, token) = credentials(&request.auth_bytes);
        self.user_name = name.chars().take(NAME_CHARS_MAX).collect();
        let user = Principal::plain(name, token);
        match self.caller(Api::SaslAuthenticate, Some(user.clone())).await {
            Ok(caller) => {
                self.login = Login::Done(user);
                if let Some(logged_in) = self.logged_in.take()
                    && let Some(caller) = caller
                {
                    // The send fails only if the connection has ended.
                    let _ = logged_in.send(caller);
                }
                Ok(SaslAuthenticateResponse::default())
            }
            Err(error @ (Error::Access(_) | Error::TlsRequired)) => {
                let text = mistake_in(name, token).unwrap_or_else(|| error.to_string());
                Ok(refused(SASL_AUTHENTICATION_FAILED, text))
            }
            Err(error) => Err(error),
        }
    }

    /// Serves the only message of a login that has no header. Its response is empty.
    ///
    /// # Errors
    /// The login has failed. Only the end of the connection can tell the client.
    pub(super) async fn log_in_bare(&mut self, token: Bytes) -> io::Result<()> {
        let response = self.log_in(SaslAuthenticateRequest { auth_bytes: token }).await;
        match response.map_err(io::Error::other)? {
            SaslAuthenticateResponse { error_code: NONE, .. } => Ok(()),
            refused => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                refused.error_message.unwrap_or_default(),
            )),
        }
    }
}

/// Returns the name and the token in the message of the mechanism PLAIN. Both are empty in another message.
fn credentials(message: &[u8]) -> (&str, &str) {
    let parts = std::str::from_utf8(message).unwrap_or_default().split('\0').collect::<Vec<_>>();
    match parts[..] {
        ["", name, token] => (name, token),
        [acts_as, name, token] if acts_as == name => (name, token),
        _ => ("", ""),
    }
}

/// Returns the reason why a name and a token can never belong together. It does not depend on the users of the cluster,
/// which a client without a valid token must not learn.
fn mistake_in(name: &str, token: &str) -> Option<String> {
    match tls::user_of(token) {
        Some(owner) if owner == name => None,
        Some(owner) => {
            Some(format!("this is a token of {owner}: use {owner} as the user name, too"))
        }
        None => {
            let text =
                "the password is no token: a token begins with quipu_ and the name of the user";
            Some(text.to_owned())
        }
    }
}
