//! A client of AMQP 0-9-1 with one channel. It does what a test says, and never retries.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quipu::amqp::codec::methods::{
    BasicAck, BasicConsume, BasicGet, BasicPublish, BasicQos, BasicReject, ChannelOpen,
    ConfirmSelect, ConnectionClose, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk,
    ExchangeDeclare, QueueBind, QueueDeclare, QueueDeclareOk, QueueUnbind,
};
use quipu::amqp::codec::{Frame, Method, PROTOCOL_HEADER, Properties, Table};
use quipu::client::Token;
use quipu::tls::TlsConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::tls::{self, Stream};

/// The maximum size of a frame.
pub const FRAME_BYTES: usize = 128 << 10;
const CHANNEL: u16 = 1;
/// Time limit for the next frame.
const TIMEOUT: Duration = Duration::from_secs(90);

pub type Result<T> = std::result::Result<T, Closed>;

/// The end of the channel or the connection. The code is 0 if the socket has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Closed {
    pub code: u16,
    pub text: String,
}

/// A message that a consumer or `basic.get` has received.
#[derive(Debug, Clone)]
pub struct Delivery {
    pub tag: u64,
    pub is_redelivered: bool,
    pub routing_key: String,
    pub properties: Properties,
    pub body: String,
}

/// The answer of the server to a mandatory message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Confirm {
    Stored,
    /// No queue has got the message.
    Returned,
    Refused,
}

pub struct Client {
    stream: Box<dyn Stream>,
    received: BytesMut,
    /// The method and the header of a message whose body is arriving.
    incomplete: Vec<Frame>,
    responses: VecDeque<Method>,
    deliveries: VecDeque<Delivery>,
    confirms: VecDeque<Confirm>,
    /// The number of the last message that the server has confirmed or refused.
    confirmed: u64,
    is_returned: bool,
}

impl From<std::io::Error> for Closed {
    fn from(error: std::io::Error) -> Self {
        Self { code: 0, text: error.to_string() }
    }
}

/// Returns the bytes that open a connection. A client need not wait for the responses.
pub fn handshake(user: &str, password: &str) -> BytesMut {
    handshake_in("/", user, password)
}

fn handshake_in(virtual_host: &str, user: &str, password: &str) -> BytesMut {
    let capabilities = Table::default().with("consumer_cancel_notify", true);
    let start = ConnectionStartOk {
        client_properties: Table::default().with("capabilities", capabilities),
        mechanism: "PLAIN".to_owned(),
        response: format!("\0{user}\0{password}").into(),
        locale: "en_US".to_owned(),
    };
    let open =
        ConnectionOpen { virtual_host: virtual_host.to_owned(), ..ConnectionOpen::default() };
    let mut bytes = BytesMut::from(&PROTOCOL_HEADER[..]);
    for method in [start.into(), ConnectionTuneOk::default().into(), open.into()] {
        Frame::Method(method).put(&mut bytes, 0);
    }
    bytes
}

/// Returns the frames of a mandatory message.
pub fn message(exchange: &str, key: &str, properties: Properties, body: &str) -> Vec<Frame> {
    let publish = BasicPublish {
        exchange: exchange.to_owned(),
        routing_key: key.to_owned(),
        mandatory: true,
        ..BasicPublish::default()
    };
    let header = Frame::Header { body_bytes: body.len() as u64, properties: Box::new(properties) };
    let mut frames = vec![Frame::Method(publish.into()), header];
    for part in body.as_bytes().chunks(FRAME_BYTES / 2) {
        frames.push(Frame::Body(Bytes::copy_from_slice(part)));
    }
    frames
}

/// Returns the declaration of a durable queue.
pub fn durable(name: &str, arguments: Table) -> QueueDeclare {
    QueueDeclare { queue: name.to_owned(), durable: true, arguments, ..QueueDeclare::default() }
}

pub fn exchange(name: &str, kind: &str) -> ExchangeDeclare {
    let (exchange, kind) = (name.to_owned(), kind.to_owned());
    ExchangeDeclare { exchange, kind, durable: true, ..ExchangeDeclare::default() }
}

pub fn bind(exchange: &str, key: &str, queue: &str) -> QueueBind {
    let [exchange, routing_key, queue] = [exchange, key, queue].map(str::to_owned);
    QueueBind { queue, exchange, routing_key, ..QueueBind::default() }
}

pub fn unbind(exchange: &str, key: &str, queue: &str) -> QueueUnbind {
    let [exchange, routing_key, queue] = [exchange, key, queue].map(str::to_owned);
    QueueUnbind { queue, exchange, routing_key, ..QueueUnbind::default() }
}

impl Client {
    /// Connects, and opens a channel with confirms.
    pub async fn connect(address: SocketAddr) -> Result<Self> {
        let mut client = Self::connect_without_confirms(address).await?;
        client.call(ConfirmSelect::default()).await?;
        Ok(client)
    }

    pub async fn connect_without_confirms(address: SocketAddr) -> Result<Self> {
        Self::connect_to_virtual_host(address, "/").await
    }

    /// Connects, and opens a channel without confirms.
    pub async fn connect_to_virtual_host(address: SocketAddr, name: &str) -> Result<Self> {
        let (user, password) = match tls::required_token() {
            Some(token) => (token.user(), token.reveal()),
            None => ("guest", "guest"),
        };
        Self::open(tls::open(address).await?, &handshake_in(name, user, password)).await
    }

    /// Like [`Self::connect`], with TLS. `files` are those of the cluster.
    pub async fn log_in(address: SocketAddr, files: &TlsConfig, token: &Token) -> Result<Self> {
        let mut client = Self::log_in_without_confirms(address, files, token).await?;
        client.call(ConfirmSelect::default()).await?;
        Ok(client)
    }

    pub async fn log_in_without_confirms(
        address: SocketAddr,
        files: &TlsConfig,
        token: &Token,
    ) -> Result<Self> {
        let stream = Box::new(tls::connect_stream(address, files).await?);
        Self::open(stream, &handshake(token.user(), token.reveal())).await
    }

    async fn open(stream: Box<dyn Stream>, handshake: &[u8]) -> Result<Self> {
        let mut client = Self {
            stream,
            received: BytesMut::new(),
            incomplete: Vec::new(),
            responses: VecDeque::new(),
            deliveries: VecDeque::new(),
            confirms: VecDeque::new(),
            confirmed: 0,
            is_returned: false,
        };
        client.write(handshake).await?;
        while !matches!(client.response().await?, Method::ConnectionOpenOk(_)) {}
        client.call(ChannelOpen::default()).await?;
        Ok(client)
    }

    /// Sends a method, and returns the next response.
    pub async fn call(&mut self, method: impl Into<Method>) -> Result<Method> {
        self.send(&[Frame::Method(method.into())]).await?;
        self.response().await
    }

    pub async fn declare(&mut self, queue: QueueDeclare) -> Result<QueueDeclareOk> {
        match self.call(queue).await? {
            Method::QueueDeclareOk(declared) => Ok(declared),
            other => panic!("the response to a declaration is {other:?}"),
        }
    }

    /// Publishes a message, and waits for its outcome.
    pub async fn publish(&mut self, exchange: &str, key: &str, body: &str) -> Result<Confirm> {
        self.send(&message(exchange, key, Properties::default(), body)).await?;
        self.confirm().await
    }

    /// Waits for the outcome of the oldest message. A return counts for the next confirm, so a test
    /// that expects one must publish its messages one by one.
    pub async fn confirm(&mut self) -> Result<Confirm> {
        self.wait(|client| client.confirms.pop_front()).await
    }

    /// Starts a consumer that acknowledges its messages.
    pub async fn consume(&mut self, queue: &str, prefetch_count: u16) -> Result<()> {
        self.call(BasicQos { prefetch_count, ..BasicQos::default() }).await?;
        self.call(BasicConsume { queue: queue.to_owned(), ..BasicConsume::default() }).await?;
        Ok(())
    }

    /// Waits for the next message of a consumer. Cancel safe.
    pub async fn delivery(&mut self) -> Result<Delivery> {
        self.wait(|client| client.deliveries.pop_front()).await
    }

    /// Takes one message, which needs an acknowledgement. The channel must have no consumer.
    pub async fn get(&mut self, queue: &str) -> Result<Option<Delivery>> {
        self.call(BasicGet { queue: queue.to_owned(), ..BasicGet::default() }).await?;
        Ok(self.deliveries.pop_front())
    }

    /// Takes and acknowledges all messages of a queue, and returns their bodies.
    pub async fn drain(&mut self, queue: &str) -> Result<Vec<String>> {
        let mut bodies = Vec::new();
        while let Some(delivery) = self.get(queue).await? {
            self.ack(&delivery).await?;
            bodies.push(delivery.body);
        }
        Ok(bodies)
    }

    pub async fn ack(&mut self, delivery: &Delivery) -> Result<()> {
        let ack = BasicAck { delivery_tag: delivery.tag, multiple: false };
        self.send(&[Frame::Method(ack.into())]).await
    }

    pub async fn reject(&mut self, delivery: &Delivery, requeue: bool) -> Result<()> {
        let reject = BasicReject { delivery_tag: delivery.tag, requeue };
        self.send(&[Frame::Method(reject.into())]).await
    }

    /// Closes the connection, and waits for the response.
    pub async fn close(mut self) -> Result<()> {
        let mut bytes = BytesMut::new();
        Frame::Method(ConnectionClose::default().into()).put(&mut bytes, 0);
        self.write(&bytes).await?;
        while !matches!(self.response().await?, Method::ConnectionCloseOk(_)) {}
        Ok(())
    }

    /// Waits for a method that is neither a confirm nor the message of a consumer.
    pub async fn response(&mut self) -> Result<Method> {
        self.wait(|client| client.responses.pop_front()).await
    }

    pub async fn send(&mut self, frames: &[Frame]) -> Result<()> {
        let mut bytes = BytesMut::new();
        for frame in frames {
            frame.put(&mut bytes, CHANNEL);
        }
        self.write(&bytes).await
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).await?;
        Ok(self.stream.flush().await?)
    }

    /// Reads frames until `take` finds something.
    async fn wait<T>(&mut self, take: impl Fn(&mut Self) -> Option<T>) -> Result<T> {
        loop {
            if let Some(found) = take(self) {
                return Ok(found);
            }
            if let Some((_, frame)) = Frame::take(&mut self.received, FRAME_BYTES).unwrap() {
                self.add(frame)?;
                continue;
            }
            let read = timeout(TIMEOUT, self.stream.read_buf(&mut self.received)).await;
            if read.map_err(std::io::Error::from)?? == 0 {
                return Err(Closed {
                    code: 0,
                    text: "the server has closed the socket".to_owned(),
                });
            }
        }
    }

    fn add(&mut self, frame: Frame) -> Result<()> {
        match frame {
            Frame::Method(Method::ConnectionClose(close)) => {
                return Err(Closed { code: close.code, text: close.text });
            }
            Frame::Method(Method::ChannelClose(close)) => {
                return Err(Closed { code: close.code, text: close.text });
            }
            Frame::Method(Method::BasicAck(ack)) => {
                let is_returned = std::mem::take(&mut self.is_returned);
                let confirm = if is_returned { Confirm::Returned } else { Confirm::Stored };
                self.add_confirms(ack.delivery_tag, ack.multiple, confirm);
            }
            Frame::Method(Method::BasicNack(nack)) => {
                self.add_confirms(nack.delivery_tag, nack.multiple, Confirm::Refused);
            }
            Frame::Method(
                Method::BasicDeliver(_) | Method::BasicGetOk(_) | Method::BasicReturn(_),
            )
            | Frame::Header { .. }
            | Frame::Body(_) => {
                self.incomplete.push(frame);
                self.complete_message();
            }
            Frame::Method(response) => self.responses.push_back(response),
            Frame::Heartbeat => {}
        }
        Ok(())
    }

    fn add_confirms(&mut self, last: u64, is_multiple: bool, confirm: Confirm) {
        let count = last - self.confirmed;
        assert!(count == 1 || is_multiple && count > 1, "{last} follows {}", self.confirmed);
        self.confirms.extend(std::iter::repeat_n(confirm, count as usize));
        self.confirmed = last;
    }

    /// Takes the incomplete message if its whole body has arrived.
    fn complete_message(&mut self) {
        let [Frame::Method(method), Frame::Header { body_bytes, properties }, parts @ ..] =
            &self.incomplete[..]
        else {
            return;
        };
        let mut body = Vec::new();
        for part in parts {
            let Frame::Body(part) = part else { panic!("{part:?} is within a message") };
            body.extend_from_slice(part);
        }
        if (body.len() as u64) < *body_bytes {
            return;
        }
        let delivery = |tag, is_redelivered, routing_key: &String| Delivery {
            tag,
            is_redelivered,
            routing_key: routing_key.clone(),
            properties: (**properties).clone(),
            body: String::from_utf8(body).unwrap(),
        };
        match method {
            Method::BasicDeliver(it) => {
                self.deliveries.push_back(delivery(
                    it.delivery_tag,
                    it.redelivered,
                    &it.routing_key,
                ));
            }
            Method::BasicGetOk(it) => {
                self.deliveries.push_back(delivery(
                    it.delivery_tag,
                    it.redelivered,
                    &it.routing_key,
                ));
                self.responses.push_back(method.clone());
            }
            _ => self.is_returned = true,
        }
        self.incomplete.clear();
    }
}
