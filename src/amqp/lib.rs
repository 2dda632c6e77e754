//! Serves the clients of RabbitMQ: the same queues, in AMQP 0-9-1.
//!
//! This crate keeps no replicated state, and reaches the cluster through [`quipu_api::gate`]. For a
//! publisher, the node acts as an idempotent producer, and for a consumer, it acts as a worker.
//!
//! | AMQP | Quipu |
//! |---|---|
//! | queue | a queue with a topic of the same name |
//! | exchange, binding | metadata, by which the publisher's node routes each message |
//! | message | a record in the topic of each queue that the message reaches |
//! | consumer | a member of the queue's group |
//! | unacknowledged delivery | a lease, which the node extends until the processing timeout |
//!
//! A connection has one task that reads and writes, and each channel has a task of its own. So a
//! channel that waits for the cluster delays no other channel.
//!
//! | file | purpose |
//! |---|---|
//! | `codec` | the encoding of frames |
//! | `connection`, `handshake` | opens and closes a connection, and passes its frames to channels |
//! | `input`, `output` | reads and writes frames |
//! | `assembler` | joins the frames of a message |
//! | `client` | the state that the channels of a connection share |
//! | `channel` | executes the methods of a channel in their order |
//! | `support` | refuses the fields and arguments that would have no effect |
//! | `exchanges`, `queues`, `arguments` | declares, binds and deletes |
//! | `publish`, `transaction` | routes and stores messages, and confirms them |
//! | `consumers`, `dispatcher`, `prefetch` | leases messages for consumers |
//! | `deliveries` | the unacknowledged deliveries of a channel |
//! | `timeout` | limits the time for which a client may hold a message |
//! | `user_id` | signs and checks the name of a publisher |
//! | `exception` | RabbitMQ's codes for errors |
//!
//! # Invariants
//! * **A confirm follows the commit of all copies** of its message.
//! * **The messages of a channel reach each queue in their order.**
//! * **A method that has a response sees the effect of all earlier methods of its channel**, also
//!   of publishes and acknowledgements, which have none.
//! * **A message that cannot be stored is never dropped in silence.** The client gets `basic.nack`,
//!   or its channel or connection is closed.

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod arguments;
mod assembler;
mod channel;
mod client;
pub mod codec;
mod connection;
mod consumers;
mod deliveries;
mod dispatcher;
mod exception;
mod exchanges;
mod handshake;
mod input;
mod output;
mod prefetch;
mod publish;
mod queues;
mod support;
mod timeout;
mod transaction;
mod user_id;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quipu_api::gate::Gate;
use quipu_api::peer::{CallSource, RequestContext};
use quipu_engine::telemetry::LogLimit;
use quipu_protocol::proto::stream;
use quipu_protocol::tls::Stream;
use tokio::time::Instant;

use self::dispatcher::Dispatchers;

/// The time for which a method waits for the cluster, for example during an election. AMQP has no
/// error after which a client would repeat a method, so the node waits longer than for gRPC calls.
const METHOD_TIME_MAX: Duration = Duration::from_secs(30);

/// Serves the connections of AMQP clients.
#[derive(Debug)]
pub struct Server {
    gate: Gate,

    dispatchers: Dispatchers,

    log: LogLimit,
    user_id_log: LogLimit,
    arguments_log: LogLimit,
}

impl Server {
    /// Creates the server of a running node.
    pub fn new(gate: Gate) -> Arc<Self> {
        Arc::new(Self {
            gate,

            dispatchers: Dispatchers::default(),

            log: LogLimit::default(),
            user_id_log: LogLimit::default(),
            arguments_log: LogLimit::default(),
        })
    }

    /// Serves a connection until it ends, or until the node drains. `received` are its first bytes,
    /// which were read already.
    pub fn serve(
        self: Arc<Self>,
        stream: Stream,
        received: &[u8],
        account: stream::Client,
    ) -> BoxFuture<'_, ()> {
        Box::pin(connection::serve(self, stream, received, account))
    }
}

/// Returns the context for a request that the node makes for a client.
fn call() -> RequestContext {
    let deadline = Instant::now() + METHOD_TIME_MAX;
    RequestContext { deadline, ..RequestContext::with_default_timeout(CallSource::INTERNAL) }
}

/// Converts a number for a field that counts messages or consumers.
fn count(number: impl TryInto<u32>) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}
