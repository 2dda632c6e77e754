//! One connection of an AMQP client: passes its frames to the channels, and closes it in order.
//!
//! A publisher does not wait for responses, so it can send faster than the cluster stores. The node
//! then stops reading, and tells the client with `connection.blocked`.
//!
//! # Invariants
//! * The response to `connection.close` waits until the connection's messages are stored, so that a
//!   publisher without confirms does not lose its last messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use quipu_api::access::password;
use quipu_api::gate::NO_NEEDS;
use quipu_engine::wait;
use quipu_protocol::proto::stream;
use quipu_protocol::tls::Stream;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::assembler::{Assembled, Assembler};
use super::channel::{Channel, Command, Held};
use super::client::{Client, report};
use super::codec::methods::{
    ChannelOpenOk, ConnectionBlocked, ConnectionCloseOk, ConnectionUnblocked,
    ConnectionUpdateSecretOk,
};
use super::codec::{Frame, Method};
use super::exception::{Code, Exception};
use super::handshake::{self, Peer};
use super::input::{End, Input};
use super::output::Output;
use super::{Server, call};

/// Time in which a client must open its connection.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);
/// Time for each step of closing a connection: for the channels to store their last messages, and
/// for the client to answer.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(3);
/// Size of the methods and messages of a connection that wait for their channel or for a leader. At
/// the limit, the node reads no further frames.
const PENDING_BYTES_MAX: usize = 8 << 20;
/// Number of methods that wait for one channel.
const PENDING_METHODS_MAX: usize = 1_024;
/// The memory that a method needs in addition to its frames.
const METHOD_BYTES: usize = 512;
/// Time after which a client learns that the node does not read.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);

/// A connection after its handshake.
struct Connection {
    client: Arc<Client>,
    channels: HashMap<u16, OpenChannel>,
    tasks: JoinSet<()>,
    /// The part of [`PENDING_BYTES_MAX`] that is free.
    free_bytes: Arc<Semaphore>,
}

/// The connection's side of a channel.
struct OpenChannel {
    /// `None` after the client has sent `channel.close`.
    commands: Option<mpsc::Sender<Command>>,
    assembler: Assembler,
}

/// Serves a connection until it ends.
pub(super) async fn serve(
    server: Arc<Server>,
    stream: Stream,
    received: &[u8],
    account: stream::Client,
) {
    let peer = Peer::of(&server, &stream);
    let (reading, writing) = tokio::io::split(stream);
    let input = Input::new(reading, received, &account);
    let output = Arc::new(Output::new(&account));
    let mut serving =
        std::pin::pin!(converse(server, peer, input, output.clone(), account.clone()));
    let mut writing = std::pin::pin!(async {
        if let Err(error) = output.write_to(writing).await {
            // The reading side notices that the client is gone.
            tracing::debug!(%error, "cannot write to an AMQP client");
            output.close();
        }
    });
    let served = async {
        tokio::select! {
            () = &mut serving => wait::at_most(CLOSE_TIME_MAX, writing).await,
            () = &mut writing => serving.await,
        }
    };
    // If the node needs the memory of this client, all its tasks end at once. Its leases and its
    // memberships then expire.
    account.disconnect().run_until_cancelled(served).await;
    output.close();
}

/// Opens the connection, serves its frames, and closes it.
async fn converse(
    server: Arc<Server>,
    peer: Peer,
    mut input: Input,
    output: Arc<Output>,
    account: stream::Client,
) {
    let opening = async {
        if !input.read_protocol_header().await? {
            output.send_protocol_header();
            return Err(End::Lost(std::io::Error::other("the client does not speak AMQP 0-9-1")));
        }
        handshake::open(&server, &peer, &mut input, &output).await
    };
    let opened = timeout(HANDSHAKE_TIME_MAX, opening).await;
    let (agreement, caller) = match opened.unwrap_or_else(|late| Err(End::Lost(late.into()))) {
        Ok(opened) => opened,
        Err(end) => {
            if let End::Exception(exception) = &end {
                report(&server, &peer, exception);
            }
            return say_goodbye(end, &mut input, &output).await;
        }
    };
    account.set_known();
    let client = Arc::new(Client::new(server, peer, agreement, caller, account, output.clone()));
    let mut connection = Connection {
        client: client.clone(),
        channels: HashMap::new(),
        tasks: JoinSet::new(),
        free_bytes: Arc::new(Semaphore::new(PENDING_BYTES_MAX)),
    };
    let end = tokio::select! {
        biased;
        error = client.gate().until_not_primary() => Code::ConnectionForced.because(error).into(),
        end = connection.read(&mut input) => end,
        exception = client.failed() => exception.into(),
        exception = client.loses(&NO_NEEDS) => exception.into(),
        () = client.gate().draining() => {
            Code::ConnectionForced.because("the node is stopping; connect to another node").into()
        }
    };
    // A node that stops waits for its calls, so the end of a connection counts as one.
    let _permit = client.gate().try_permit(&client.caller().holder());
    let mut ending = std::pin::pin!(connection.end());
    match &end {
        // DURABILITY: many programs publish without confirms, close the connection, and exit. So
        // the response waits until their messages are stored.
        End::Requested => {
            ending.await;
            if let Some(exception) = client.failure() {
                output.send(0, exception.to_connection_close());
            }
            say_goodbye(end, &mut input, &output).await;
        }
        End::Lost(_) => {
            output.close();
            ending.await;
        }
        End::Exception(exception) => {
            client.report(exception);
            let has_ended = timeout(CLOSE_TIME_MAX, &mut ending).await.is_ok();
            say_goodbye(end, &mut input, &output).await;
            if !has_ended {
                ending.await;
            }
        }
    }
}

/// Sends the last frame of a connection, and gives the client time to read it.
async fn say_goodbye(end: End, input: &mut Input, output: &Output) {
    let answered = async {
        match end {
            End::Requested => {
                output.send_last(ConnectionCloseOk {});
                // Libraries report an error if the server closes the socket before they do.
                return input.discard_rest().await;
            }
            End::Lost(error) => tracing::debug!(%error, "closing the connection of an AMQP client"),
            End::Exception(exception) => {
                output.send_last(exception.to_connection_close());
                while let Ok((_, frame)) = input.next().await {
                    if matches!(
                        frame,
                        Frame::Method(Method::ConnectionCloseOk(_) | Method::ConnectionClose(_))
                    ) {
                        break;
                    }
                }
            }
        }
        output.close();
        input.discard_rest().await;
    };
    wait::at_most(CLOSE_TIME_MAX, answered).await;
    output.close();
}

impl Connection {
    /// Serves the frames of the client until the connection must end.
    async fn read(&mut self, input: &mut Input) -> End {
        loop {
            let result = match input.next().await {
                Ok((0, frame)) => self.handle_own(frame).await,
                Ok((number, frame)) => self.handle(number, frame, input).await.map_err(End::from),
                Err(end) => Err(end),
            };
            if let Err(end) = result {
                return end;
            }
        }
    }

    /// Serves a frame on channel 0, which stands for the connection itself.
    async fn handle_own(&self, frame: Frame) -> Result<(), End> {
        match frame {
            Frame::Method(Method::ConnectionClose(_)) => Err(End::Requested),
            Frame::Method(Method::ConnectionUpdateSecret(update)) => {
                Ok(self.renew_login(&update.secret).await?)
            }
            Frame::Method(method) => {
                let text = format!("unexpected method {} on channel 0", method.name());
                Err(Code::CommandInvalid.because(text).in_method(method.numbers()).into())
            }
            _ => Err(Code::UnexpectedFrame.because("a message on channel 0").into()),
        }
    }

    /// Replaces the token of the client, for example before a token of OpenID Connect expires.
    async fn renew_login(&self, secret: &[u8]) -> Result<(), Exception> {
        let client = &self.client;
        let secret = String::from_utf8_lossy(secret);
        let credential = password(&client.agreement.login_name, &secret);
        let renewed = client.peer.log_in(&client.server, credential).await?;
        if renewed.user_name() != client.caller().user_name() {
            return Err(Code::NotAllowed.because("the new secret belongs to another user"));
        }
        client.login.send_replace(renewed);
        client.output.send(0, ConnectionUpdateSecretOk {});
        Ok(())
    }

    /// Serves a frame of a channel.
    async fn handle(&mut self, number: u16, frame: Frame, input: &Input) -> Result<(), Exception> {
        match &frame {
            Frame::Method(Method::ChannelOpen(_)) => return self.open_channel(number),
            Frame::Method(Method::ChannelCloseOk(_)) => {
                // The task of the channel has ended, or ends with its inbox.
                self.channels.remove(&number);
                return Ok(());
            }
            _ => {}
        }
        let Some(channel) = self.channels.get_mut(&number) else {
            return Err(
                Code::ChannelError.because(format!("expected 'channel.open' on channel {number}"))
            );
        };
        let Some(Assembled { method, content, mut share }) =
            channel.assembler.add(frame, input.frame_bytes, &self.client.account)?
        else {
            return Ok(());
        };
        let is_last = matches!(method, Method::ChannelClose(_));
        let commands = if is_last { channel.commands.take() } else { channel.commands.clone() };
        // AMQP says to ignore the frames of a channel that is closing.
        let Some(commands) = commands else { return Ok(()) };
        let bytes = share.bytes() + METHOD_BYTES;
        share.set(bytes);
        let passing = async {
            // If memory is scarce, all earlier methods must end first.
            let needed =
                if share.is_crowded() { PENDING_BYTES_MAX } else { bytes.min(PENDING_BYTES_MAX) };
            let permit = self.free_bytes.clone().acquire_many_owned(needed as u32).await;
            let held = Held { share, _permit: permit.expect("the semaphore is never closed") };
            let command = Command { method, content, received_at: input.received_at, held };
            #[expect(clippy::let_underscore_must_use, reason = "the connection is closing then")]
            let _ = commands.send(command).await;
        };
        self.blocked_during(passing).await;
        Ok(())
    }

    /// Waits for `passing`. If that takes long, tells the client that the node does not read.
    async fn blocked_during(&self, passing: impl Future<Output = ()>) {
        let mut passing = std::pin::pin!(passing);
        if !self.client.agreement.accepts_blocked {
            return passing.await;
        }
        if timeout(BLOCKED_AFTER, &mut passing).await.is_err() {
            let reason =
                "earlier messages wait for a quota, a disk or a leader: see `quipu doctor`";
            self.client.output.send(0, ConnectionBlocked { reason: reason.to_owned() });
            passing.await;
            self.client.output.send(0, ConnectionUnblocked {});
        }
    }

    fn open_channel(&mut self, number: u16) -> Result<(), Exception> {
        let channel_max = self.client.agreement.channel_max;
        if number > channel_max {
            return Err(Code::NotAllowed.because(format!(
                "channel {number} is above the negotiated channel_max of {channel_max}; close \
                 unused channels"
            )));
        }
        if self.channels.get(&number).is_some_and(|channel| channel.commands.is_some()) {
            return Err(Code::ChannelError.because("second 'channel.open' seen"));
        }
        while self.tasks.try_join_next().is_some() {}
        let (commands, inbox) = mpsc::channel(PENDING_METHODS_MAX);
        self.channels.insert(
            number,
            OpenChannel { commands: Some(commands), assembler: Assembler::default() },
        );
        self.client.output.send(number, ChannelOpenOk::default());
        self.tasks.spawn(Channel::new(self.client.clone(), number).run(inbox));
        Ok(())
    }

    /// Lets the channels finish the methods that have arrived and return their deliveries. Then
    /// deletes the exclusive queues.
    async fn end(&mut self) {
        self.channels.clear();
        while self.tasks.join_next().await.is_some() {}
        let owned = std::mem::take(&mut *self.client.exclusive_queues());
        let memberships = owned.into_values().map(|queue| queue.membership).collect();
        if let Err(error) = self.client.caller().leave(memberships, call()).await {
            // The node removes the dropped memberships a few seconds later, and so the queues.
            tracing::debug!(%error, "the exclusive queues of a connection expire later");
        }
    }
}
