//! The login of a connection.
//!
//! A client with a certificate is logged in from the start. Any other client sends SaslHandshake
//! with the name of a mechanism, and then SaslAuthenticate with each message of that mechanism: see
//! [`super::sasl`]. A client can log in again before its token expires (KIP-368). The connection
//! ends when its last login is no longer valid.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::OptionFuture;
use quipu_api::Error;
use quipu_api::access::{Access, Credential, Principal};
use quipu_api::clients::connections::ClientEntry;
use quipu_api::gate::{Caller, Gate, Origin};
use quipu_api::limits::calls::Holder;
use quipu_api::limits::quota::{ConnectionSlots, Throttle};
use quipu_api::limits::read_buffer::Disconnect;
use quipu_api::write::submit::Leaders;
use quipu_protocol::proto::internal::ClientConnection;
use quipu_protocol::proto::stream;
use quipu_protocol::tls::{self, ClientCertificate, Stream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::either::Either;

use super::Server;
use super::client::{Client, Greeting};
use super::codec::Bytes;
use super::connection::Head;
use super::error::{
    ILLEGAL_SASL_STATE, NONE, SASL_AUTHENTICATION_FAILED, UNSUPPORTED_SASL_MECHANISM,
};
use super::failed::FailedBatches;
use super::messages::apis::{
    Api, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use super::sasl::{Exchange, MECHANISMS, Step};

/// Longest lifetime of a login that a response names. Java converts it to nanoseconds, which can
/// overflow.
const SESSION_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Lets the client of a connection log in, and admits its requests.
#[derive(Debug)]
pub(super) struct Admission {
    gate: Gate,
    /// Closes the connection.
    disconnect: Disconnect,
    pub(super) address: IpAddr,
    connection: ClientConnection,
    is_encrypted: bool,
    certificate: Option<Arc<ClientCertificate>>,
    /// The last successful login.
    login: watch::Sender<Option<Caller>>,
    /// The SASL exchange that SaslHandshake has begun, until the login succeeds or fails.
    exchange: Option<Exchange>,
    /// True if the messages of the exchange have no header, as after version 0 of SaslHandshake.
    is_bare: bool,
    /// Shows the connection in the list of clients.
    pub(super) entry: ClientEntry,
    /// Counts the connection for the connection quota of its user.
    slots: ConnectionSlots,
    /// See [`Client::advertised`].
    pub(super) advertised: Option<Arc<str>>,
    pub(super) greeting: Option<Greeting>,
    /// The arrival of the first request after the login.
    admitted_since: OnceLock<Instant>,
    failed_batches: Arc<FailedBatches>,
    leaders: Arc<Leaders>,
}

impl Admission {
    /// Creates the state of a new connection, which is not logged in yet, and adds the connection
    /// to the list of clients.
    pub(super) fn new(
        server: &Server,
        stream: &Stream,
        advertised: Option<Arc<str>>,
        disconnect: Disconnect,
    ) -> Self {
        // Only a connection that has ended has no address.
        let address = tls::tcp(stream).peer_addr().unwrap_or(SocketAddr::from(([0; 4], 0)));
        Self {
            gate: server.gate.clone(),
            disconnect,
            address: address.ip().to_canonical(),
            connection: server.bindings.next_connection(),
            // The right variant of a `Stream` is TLS.
            is_encrypted: matches!(stream, Either::Right(_)),
            certificate: ClientCertificate::of(stream).map(Arc::new),
            login: watch::Sender::new(None),
            exchange: None,
            is_bare: false,
            entry: server.gate.add_connection(address),
            slots: ConnectionSlots::default(),
            advertised,
            greeting: None,
            admitted_since: OnceLock::new(),
            failed_batches: Arc::default(),
            leaders: Arc::default(),
        }
    }

    /// Returns a future that resolves when the last login of the client is no longer valid.
    pub(super) fn logged_out(&self) -> impl Future<Output = Error> + use<> {
        let mut logins = self.login.subscribe();
        async move {
            loop {
                let login = logins.borrow_and_update().clone();
                tokio::select! {
                    Some(error) = OptionFuture::from(login.map(Caller::logged_out)) => return error,
                    Ok(()) = logins.changed() => {}
                    else => std::future::pending().await,
                }
            }
        }
    }

    /// Returns true if the client must log in before the node serves its other requests.
    pub(super) fn needs_login(&self) -> bool {
        self.gate.access().is_some_and(Access::is_required) && self.login.borrow().is_none()
    }

    fn user(&self) -> Option<Principal> {
        self.login.borrow().as_ref().and_then(Caller::user).cloned()
    }

    /// Returns the user or IP address whose call limit applies, and the throttle of that user.
    pub(super) fn limits(&self) -> (Holder, Throttle) {
        match &*self.login.borrow() {
            Some(caller) => (caller.holder(), caller.throttle().clone()),
            None => (Holder::Address(self.address), Throttle::default()),
        }
    }

    /// Returns true if the next message is only the content of a SaslAuthenticate request.
    pub(super) fn expects_bare_message(&self) -> bool {
        self.is_bare && self.exchange.is_some()
    }

    /// Logs the client in if its certificate belongs to a user. Otherwise, the client can still use
    /// SASL.
    ///
    /// # Errors
    /// The node cannot check the certificate now, or the user has too many connections. The client
    /// connects again.
    pub(super) async fn try_certificate(&mut self) -> Result<(), Error> {
        let Some(access) = self.gate.access() else { return Ok(()) };
        let Some(certificate) = self.certificate.clone() else { return Ok(()) };
        match access.identify(Credential::Certificate(certificate)).await {
            Ok(user) => self.accept(Ok(Credential::Principal(user))).await,
            Err(Error::Access(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Admits a request, and returns the client for the function that serves it.
    ///
    /// # Errors
    /// Those of [`Gate::admit`].
    pub(super) async fn admit(
        &self,
        Head { api, version, .. }: Head,
        server: &Server,
        account: &stream::Client,
    ) -> Result<Client, Error> {
        let credential = match self.user() {
            Some(user) => Some(Credential::Principal(user)),
            // Check the certificate again, so that the error says why it is not accepted.
            None => self.certificate.clone().map(Credential::Certificate),
        };
        let caller = self.caller(api, Ok(credential)).await?;
        if self.needs_login() {
            // The certificate was assigned to a user after the client had connected. The client
            // must connect again, so that its connection counts for the quota of that user.
            return Err(Error::ConnectionExpired);
        }
        Ok(Client {
            server: server.clone(),
            api,
            version,
            advertised: self.advertised.clone(),
            greeting: self.greeting,
            library: self.greeting.map_or_default(|greeting| greeting.library),
            account: account.clone(),
            failed_batches: self.failed_batches.clone(),
            leaders: self.leaders.clone(),
            address: self.address,
            connection: self.connection,
            admitted_since: *self.admitted_since.get_or_init(Instant::now),
            is_forwarded: false,
            caller,
        })
    }

    /// Checks the credential of a client.
    async fn caller(
        &self,
        api: Api,
        credential: Result<Option<Credential<'_>>, Error>,
    ) -> Result<Caller, Error> {
        let credential = if self.is_encrypted { credential } else { Err(Error::TlsRequired) };
        let origin = Origin::Kafka { connection: self.disconnect.clone(), is_forwarded: false };
        self.gate.admit(origin, api.name(), self.address, credential).await
    }

    /// Checks the result of a login, and makes it the login of the connection. The connection then
    /// counts for the quota of its user.
    ///
    /// Takes a failed login, too, so that the audit log gets the refusal. While TLS is optional, a
    /// failed login is accepted, as a caller without a user.
    async fn accept(&mut self, credential: Result<Credential<'_>, Error>) -> Result<(), Error> {
        let caller = self.caller(Api::SaslAuthenticate, credential.map(Some)).await?;
        caller.throttle().connect(&self.slots)?;
        if let Some(user) = caller.user() {
            user.show_on(&self.entry);
        }
        self.login.send_replace(Some(caller));
        Ok(())
    }

    /// Returns true if the node offers SASL mechanisms on this connection.
    fn offers_sasl(&self) -> bool {
        let Some(access) = self.gate.access() else {
            // A node without TLS has no users.
            return false;
        };
        if self.is_encrypted {
            return true;
        }
        // The client would send its token as plain text. The node offers that only during the
        // migration to TLS, in which logins are optional.
        !access.is_required()
    }

    /// Serves a SaslHandshake request: begins an exchange with the mechanism that the client names.
    /// Abandons an earlier exchange, even if the mechanism is refused.
    pub(super) fn choose(
        &mut self,
        request: &SaslHandshakeRequest,
        version: i16,
    ) -> SaslHandshakeResponse {
        self.exchange = None;
        self.is_bare = version == 0;
        let mut mechanisms = Vec::new();
        if self.offers_sasl() {
            for (name, first_state) in MECHANISMS {
                mechanisms.push(name.to_owned());
                if name == request.mechanism {
                    self.exchange = Some(first_state);
                }
            }
        }
        let error_code = if self.exchange.is_some() { NONE } else { UNSUPPORTED_SASL_MECHANISM };
        SaslHandshakeResponse { error_code, mechanisms }
    }

    /// Serves a SaslAuthenticate request.
    ///
    /// # Errors
    /// The node cannot check the login now, or the user has too many connections. An error in the
    /// response would stop the client for good, so the connection ends, and the client connects
    /// again.
    pub(super) async fn log_in(
        &mut self,
        message: &[u8],
    ) -> Result<SaslAuthenticateResponse, Error> {
        let (Some(exchange), Some(access)) = (self.exchange.take(), self.gate.access()) else {
            return Ok(refused(ILLEGAL_SASL_STATE, "SaslHandshake must come first".to_owned()));
        };
        let (credential, reply) = match exchange.step(access, message).await {
            Ok(Step::Continue(next, reply)) => {
                self.exchange = Some(next);
                return Ok(SaslAuthenticateResponse {
                    auth_bytes: reply.into(),
                    ..Default::default()
                });
            }
            Ok(Step::Done(credential, reply)) => (Ok(credential), reply),
            Err(error) => (Err(error), String::new()),
        };
        match self.accept(credential).await {
            Ok(()) => {
                let lifetime = self.user().and_then(|user| user.lifetime()).unwrap_or_default();
                let session_lifetime_ms = lifetime.min(SESSION_MAX).as_millis() as i64;
                Ok(SaslAuthenticateResponse {
                    auth_bytes: reply.into(),
                    session_lifetime_ms,
                    ..Default::default()
                })
            }
            Err(error @ (Error::Access(_) | Error::TlsRequired)) => {
                // A failed login also ends an earlier login of the connection.
                self.login.send_replace(None);
                Ok(refused(SASL_AUTHENTICATION_FAILED, error.detail().message))
            }
            Err(error) => Err(error),
        }
    }

    /// Serves a message of a login that has no header, and returns the reply.
    ///
    /// # Errors
    /// The login has failed. Only the end of the connection can tell the client.
    pub(super) async fn log_in_bare(&mut self, message: &[u8]) -> io::Result<Bytes> {
        match self.log_in(message).await.map_err(io::Error::other)? {
            SaslAuthenticateResponse { error_code: NONE, auth_bytes, .. } => Ok(auth_bytes),
            refused => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                refused.error_message.unwrap_or_default(),
            )),
        }
    }
}

/// Returns the response that refuses a SaslAuthenticate request.
fn refused(error_code: i16, text: String) -> SaslAuthenticateResponse {
    SaslAuthenticateResponse {
        error_code,
        error_message: Some(text),
        ..SaslAuthenticateResponse::default()
    }
}
