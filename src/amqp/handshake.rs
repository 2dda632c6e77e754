//! Opens a connection: logs the client in, and agrees with it on the limits of the connection.
//!
//! ```text
//! server   start            tune                  open-ok
//! client         start-ok        tune-ok   open
//! ```

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quipu_api::Error;
use quipu_api::access::{Credential, password};
use quipu_api::clients::connections::ClientEntry;
use quipu_api::error::{AccessError, invalid};
use quipu_api::gate::{Caller, Origin};
use quipu_api::limits::quota::ConnectionSlots;
use quipu_api::names::RESERVED_PREFIX;
use quipu_protocol::tls::{self, ClientCertificate, Stream};
use tokio_util::either::Either;

use super::Server;
use super::codec::methods::{
    ConnectionOpenOk, ConnectionStart, ConnectionStartOk, ConnectionTune, ConnectionTuneOk,
};
use super::codec::{Frame, Method, Table, Value};
use super::exception::{Code, Exception};
use super::input::{End, Input};
use super::output::Output;

/// The limits that the server offers. They are the defaults of RabbitMQ.
const CHANNELS_MAX: u16 = 2_047;
const FRAME_BYTES_MAX: u32 = 128 << 10;
const HEARTBEAT_SECONDS: u16 = 60;
/// The lowest limit for frames that AMQP allows.
const FRAME_BYTES_MIN: u32 = 4 << 10;
/// Libraries choose their features by the property `version`, so it has the version of RabbitMQ
/// whose behavior the server follows.
const RABBITMQ_VERSION: &str = "4.0.0";
/// The extensions of RabbitMQ that the server has.
const CAPABILITIES: [&str; 9] = [
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "consumer_priorities",
    "direct_reply_to",
    "exchange_exchange_bindings",
    "per_consumer_qos",
    "publisher_confirms",
];

/// The facts that the socket tells about a client.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) address: IpAddr,
    is_encrypted: bool,
    certificate: Option<Arc<ClientCertificate>>,
    /// Shows the connection in the list of clients.
    entry: ClientEntry,
    /// Counts the connection for the quota of its user.
    slots: ConnectionSlots,
}

/// The result of the handshake.
#[derive(Debug)]
pub(super) struct Agreement {
    /// The name with which the client has logged in.
    pub(super) login_name: String,
    /// Empty for `/`.
    pub(super) virtual_host: String,
    pub(super) channel_max: u16,
    /// True if the client understands a `basic.cancel` of the server.
    pub(super) accepts_cancel: bool,
    /// True if the client understands `connection.blocked`.
    pub(super) accepts_blocked: bool,
}

impl Peer {
    pub(super) fn of(server: &Server, stream: &Stream) -> Self {
        // Only a connection that has ended has no address.
        let address = tls::tcp(stream).peer_addr().unwrap_or(SocketAddr::from(([0; 4], 0)));
        Self {
            address: address.ip().to_canonical(),
            is_encrypted: matches!(stream, Either::Right(_)),
            certificate: ClientCertificate::of(stream).map(Arc::new),
            entry: server.gate.add_connection(address),
            slots: ConnectionSlots::default(),
        }
    }

    /// Checks a credential, and counts the connection for its user.
    pub(super) async fn log_in(
        &self,
        server: &Server,
        credential: Result<Credential<'_>, AccessError>,
    ) -> Result<Caller, Exception> {
        let credential = match credential {
            _ if !self.is_encrypted => Err(Error::TlsRequired),
            credential => credential.map(Some).map_err(Error::from),
        };
        let method = "AMQP/connection.start-ok";
        let caller = match server.gate.admit(Origin::Amqp, method, self.address, credential).await {
            Ok(caller) => caller,
            Err(Error::TlsRequired) => {
                let text =
                    "this node accepts only TLS: use amqps://, with the file ca.crt of the cluster";
                return Err(Code::AccessRefused.because(text));
            }
            Err(error @ Error::Access(_)) => {
                return Err(Code::AccessRefused.because(format!("Login was refused: {error}")));
            }
            Err(error) => return Err(error.into()),
        };
        let counted = caller.throttle().connect(&self.slots);
        counted.map_err(|error| Code::NotAllowed.because(error))?;
        if let Some(user) = caller.user() {
            user.show_on(&self.entry);
        }
        Ok(caller)
    }
}

/// Makes the handshake after the protocol header. Also returns the login.
pub(super) async fn open(
    server: &Server,
    peer: &Peer,
    input: &mut Input,
    output: &Output,
) -> Result<(Agreement, Caller), End> {
    output.send(0, start(server, peer));
    let Method::ConnectionStartOk(start_ok) = next_method(input).await? else {
        return Err(unexpected("connection.start-ok"));
    };
    let properties = &start_ok.client_properties;
    let product = properties.get("product").and_then(Value::as_text).unwrap_or_default();
    let connection_name = properties.get("connection_name").and_then(Value::as_text);
    peer.entry.note_request("amqp", connection_name.unwrap_or(product));
    let (name, secret) = name_and_password(&start_ok)?;
    let credential = match (&*start_ok.mechanism, peer.certificate.clone()) {
        ("EXTERNAL", Some(certificate)) => Ok(Credential::Certificate(certificate)),
        ("EXTERNAL", None) => Err(invalid("the mechanism EXTERNAL needs a client certificate")),
        _ => password(&name, &secret),
    };
    let caller = peer.log_in(server, credential).await?;

    let offered = ConnectionTune {
        channel_max: CHANNELS_MAX,
        frame_max: FRAME_BYTES_MAX,
        heartbeat: HEARTBEAT_SECONDS,
    };
    output.send(0, offered);
    let Method::ConnectionTuneOk(tune_ok) = next_method(input).await? else {
        return Err(unexpected("connection.tune-ok"));
    };
    let channel_max = tune(&tune_ok, input, output)?;
    let Method::ConnectionOpen(open) = next_method(input).await? else {
        return Err(unexpected("connection.open"));
    };
    let virtual_host = open.virtual_host.trim_start_matches('/').to_owned();
    if format!("{virtual_host}.").starts_with(RESERVED_PREFIX) {
        // The names in such a virtual host could look like those that the server generates.
        let text = format!("the vhost '{virtual_host}' has a reserved name; use another one");
        return Err(Code::NotAllowed.because(text).into());
    }
    output.send(0, ConnectionOpenOk::default());

    let capabilities = properties.get("capabilities").and_then(Value::as_table).unwrap_or_default();
    let has = |name| capabilities.get(name).and_then(Value::as_bool) == Some(true);
    let user = caller.user();
    let agreement = Agreement {
        login_name: user.map_or(name, |user| user.name().to_owned()),
        virtual_host,
        channel_max,
        accepts_cancel: has("consumer_cancel_notify"),
        accepts_blocked: has("connection.blocked"),
    };
    Ok((agreement, caller))
}

fn start(server: &Server, peer: &Peer) -> ConnectionStart {
    let capabilities = CAPABILITIES.iter().map(|name| ((*name).to_owned(), true.into()));
    let server_properties = Table::default()
        .with("product", "Quipu")
        .with("version", RABBITMQ_VERSION)
        .with("platform", concat!("Quipu ", env!("CARGO_PKG_VERSION")))
        .with("cluster_name", &*server.gate.topology().cluster().0.to_string())
        .with("capabilities", Table(capabilities.collect()));
    let mechanisms = match (server.gate.access(), &peer.certificate) {
        (None, _) => "PLAIN AMQPLAIN ANONYMOUS",
        (Some(_), None) => "PLAIN AMQPLAIN",
        (Some(_), Some(_)) => "PLAIN AMQPLAIN EXTERNAL",
    };
    ConnectionStart {
        major: 0,
        minor: 9,
        server_properties,
        mechanisms: mechanisms.into(),
        locales: "en_US".into(),
    }
}

/// Decodes the response of a SASL mechanism. Both texts are empty for a mechanism without them.
fn name_and_password(start_ok: &ConnectionStartOk) -> Result<(String, String), Exception> {
    let ConnectionStartOk { mechanism, response, .. } = start_ok;
    let found = match &**mechanism {
        "PLAIN" => plain(response),
        "AMQPLAIN" => amqplain(response),
        "EXTERNAL" | "ANONYMOUS" => Some(Default::default()),
        _ => None,
    };
    found.ok_or_else(|| {
        Code::AccessRefused.because(format!(
            "Login was refused: the mechanism {mechanism:?} is unknown, or its response is \
             malformed; use PLAIN"
        ))
    })
}

/// Decodes `[AUTHORIZATION] NUL NAME NUL PASSWORD` (RFC 4616). Like RabbitMQ, ignores the first
/// part.
fn plain(response: &[u8]) -> Option<(String, String)> {
    let mut parts = str::from_utf8(response).ok()?.splitn(3, '\0').skip(1);
    Some((parts.next()?.to_owned(), parts.next()?.to_owned()))
}

/// Decodes the entries of a table with `LOGIN` and `PASSWORD`.
fn amqplain(response: &Bytes) -> Option<(String, String)> {
    let table = Table::decode(response.clone()).ok()?;
    let text = |name| Some(table.get(name)?.as_text()?.to_owned());
    Some((text("LOGIN")?, text("PASSWORD")?))
}

/// Applies the limits that the client has chosen. Returns the highest number of a channel.
fn tune(chosen: &ConnectionTuneOk, input: &mut Input, output: &Output) -> Result<u16, Exception> {
    // With 0, a client sets no limit of its own.
    let frame_max = if chosen.frame_max == 0 { FRAME_BYTES_MAX } else { chosen.frame_max };
    let channel_max = if chosen.channel_max == 0 { CHANNELS_MAX } else { chosen.channel_max };
    if !(FRAME_BYTES_MIN..=FRAME_BYTES_MAX).contains(&frame_max) || channel_max > CHANNELS_MAX {
        return Err(Code::NotAllowed.because(format!(
            "negotiated frame_max = {frame_max} and channel_max = {channel_max}; use a frame_max \
             of {FRAME_BYTES_MIN} to {FRAME_BYTES_MAX}, and at most {CHANNELS_MAX} channels"
        )));
    }
    input.frame_max = frame_max as usize;
    let mut interval = Duration::MAX;
    if chosen.heartbeat > 0 {
        let heartbeat = Duration::from_secs(chosen.heartbeat.into());
        input.silence_max = 2 * heartbeat;
        interval = heartbeat / 2;
    }
    output.tune(frame_max as usize, interval);
    Ok(channel_max)
}

async fn next_method(input: &mut Input) -> Result<Method, End> {
    match input.next().await? {
        (0, Frame::Method(Method::ConnectionClose(_))) => Err(End::Requested),
        (0, Frame::Method(method)) => Ok(method),
        _ => Err(unexpected("a method on channel 0")),
    }
}

fn unexpected(expected: &str) -> End {
    Code::CommandInvalid.because(format!("expected {expected}")).into()
}
