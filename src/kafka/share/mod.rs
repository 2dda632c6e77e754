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

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use quipu_api::gate::Gate;
use quipu_api::peer::RequestContext;
use quipu_engine::cluster::tick;
use tokio::time::Instant;

pub(super) use self::acknowledge::acknowledge;
pub(super) use self::fetch::fetch;
use self::members::Members;
pub(super) use self::members::{check_deletion, describe, heartbeat};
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
    /// When this node became the coordinator, or `None` if it is not the coordinator.
    coordinating_since: Mutex<Option<Instant>>,
}

impl Shares {
    fn coordinating_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.coordinating_since.lock().expect("no thread panics with the lock")
    }

    /// Forgets the clients that have ended without leaving, and notes when this node becomes the
    /// coordinator. Runs forever.
    pub(super) async fn run(&self, gate: &Gate) {
        loop {
            tick(CHECK_INTERVAL).await;
            self.members.expire(Instant::now());
            self.sessions.expire(Instant::now());
            let mut since = self.coordinating_since();
            *since = gate.topology().leads_metadata().then(|| since.unwrap_or_else(Instant::now));
        }
    }
}

/// Returns the context of a call to the leaders of a queue's partitions, which can first wait for
/// `wait_ms`.
fn call_to_leaders(wait_ms: i32) -> RequestContext {
    RequestContext { may_forward: true, ..call(wait_ms + TIMEOUT_MS) }.for_node()
}
