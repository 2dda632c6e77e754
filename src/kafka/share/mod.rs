//! Share groups (KIP-932): Kafka clients as the workers of a queue.
//!
//! A share group is an ordinary queue, and this module only translates. So filters, the order of
//! keys, backoff and dead letters need no code here, and Kafka clients can share a queue with all
//! other workers.
//!
//! | file | purpose |
//! |---|---|
//! | `queue` | finds and creates the queue of a group, and translates its settings |
//! | `members` | heartbeats, and the description of a group |
//! | `session` | what a node remembers about a client from one request to the next one |
//! | `acknowledge` | turns acknowledgements into Ack, Nack and Extend |
//! | `fetch` | turns a fetch into one Receive |
//! | `offsets` | shows, resets and deletes the position of a group |
//!
//! # Invariants
//! * **Nothing here is durable.** Leases keep the workers apart, so every member gets all
//!   partitions of its topics. A node that has forgotten a member or a session tells the client to
//!   begin again.
//! * **A client settles only the deliveries of its own session.** Kafka's acknowledgements name
//!   only offsets.
//! * **A broken connection returns no records.** The worker may still run, and a keyed queue must
//!   not deliver its keys again.

mod acknowledge;
mod fetch;
mod members;
mod offsets;
pub(super) mod queue;
mod session;

use std::time::Duration;

use quipu_api::peer::RequestContext;
use quipu_engine::cluster::tick;
use tokio::time::Instant;

pub(super) use self::acknowledge::acknowledge;
pub(super) use self::fetch::fetch;
use self::members::Members;
pub(super) use self::members::{describe, heartbeat};
pub(super) use self::offsets::{alter_offsets, delete_offsets, describe_offsets};
use self::session::Sessions;
use crate::call;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a request, apart from its wait for records.
const TIMEOUT_MS: i32 = 10_000;

/// The share consumers that a node knows.
#[derive(Debug, Default)]
pub(super) struct Shares {
    pub(super) members: Members,
    sessions: Sessions,
}

impl Shares {
    /// Forgets the clients that have ended without leaving. Runs forever.
    pub(super) async fn run(&self) {
        loop {
            tick(CHECK_INTERVAL).await;
            self.members.expire(Instant::now());
            self.sessions.expire(Instant::now());
        }
    }
}

/// Returns the context of a call to the leaders of a queue's partitions, which can first wait for
/// `wait_ms`.
fn call_to_leaders(wait_ms: i32) -> RequestContext {
    RequestContext { may_forward: true, ..call(wait_ms + TIMEOUT_MS) }.for_node()
}
