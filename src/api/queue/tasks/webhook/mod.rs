//! Webhooks: sends each record of a queue to an HTTP endpoint.
//!
//! A sender is an ordinary worker that runs inside a node. It has no durable state: retries, dead
//! letters, the order of keys and the circuit breaker all come from the queue, and a long pause is
//! in the metadata. One node sends for a queue. If two nodes do so for a moment, the leases keep
//! them apart.
//!
//! | file | purpose |
//! |---|---|
//! | `sender` | leases records, and reports the answers of the endpoint to the queue |
//! | `request` | builds and signs a request |
//!
//! # Invariants
//! * **Senders wait for no shared resource.** So an endpoint that hangs delays no other queue.
//! * **A queue has at most one request in each slot**, also while a new sender replaces an old one.
//! * **One record stops the other records at most twice.** Later answers 429 and 410 delay only
//!   that record.
//! * **No error and no log line has a secret**, the path of a URL, or the body of a response.

mod request;
mod sender;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::{State, next_tick};
use quipu_engine::group::{Group, Webhook};
use quipu_protocol::types::{Id, NodeId};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout_at};

use crate::Context;
use crate::outbound::http_client::Connector;
use crate::queue::receive::served_partitions;
use crate::tasks::TasksByKey;

/// Interval at which a node looks for changes of leaders.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which several changes of the metadata are collected.
const DEBOUNCE: Duration = Duration::from_millis(20);

/// A queue for which this node sends. If a field changes, a new sender replaces the old one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Assignment {
    queue: Id,
    name: String,
    webhook: Webhook,
    /// The number of concurrent requests that this node allows.
    slots: usize,
}

/// The right to one of the concurrent requests of a queue.
type Slot = Arc<Mutex<()>>;

/// Waits until a draining node has received and stored the responses to all its webhook requests.
pub async fn wait_for_webhooks(context: &Context) {
    drop(context.webhook_senders().write().await);
}

/// Runs a sender for each queue that this node is responsible for. Runs forever.
pub(crate) async fn send_queues(context: Context, connector: Connector) {
    let connector = Arc::new(connector);
    let mut states = context.node().watch_state();
    let mut senders = TasksByKey::default();
    // An old sender completes its requests, so its successor gets the same slots. Otherwise each
    // pause and resumption would add requests to an endpoint that hangs.
    let mut slots: HashMap<(Id, usize), Slot> = HashMap::new();
    while !context.is_draining() {
        let state = states.borrow_and_update().clone();
        senders.update(assignments(&context, &state), |assignment, stop| {
            let slot = |n| slots.entry((assignment.queue, n)).or_default().clone();
            let slots = (0..assignment.slots).map(slot).collect();
            let sending = sender::run(context.clone(), connector.clone(), assignment, slots, stop);
            context.runner().guard(sender::TASK, sending)
        });
        slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        if timeout_at(next_tick(CHECK_INTERVAL), states.changed()).await.is_ok() {
            sleep(DEBOUNCE).await;
        }
    }
    // The running requests can finish until the node stops.
    std::future::pending::<()>().await;
}

/// Returns the queues whose webhooks this node has to call now. Each queue gets the concurrency of
/// its webhook, as far as the limit of the node allows.
fn assignments(context: &Context, state: &State) -> HashSet<Assignment> {
    let mut own = Vec::new();
    for queue in state.groups().iter().filter(|queue| !queue.settings().is_paused) {
        if let Some(webhook) = &queue.settings().webhook
            && sending_node(context, state, queue) == Some(context.node().id())
        {
            let slots = webhook.concurrency as usize;
            own.push(Assignment {
                queue: queue.id,
                name: queue.name.clone(),
                webhook: webhook.clone(),
                slots,
            });
        }
    }
    divide(&mut own, context.limits().webhook_requests_max);
    own.into_iter().collect()
}

/// Returns the leader of the first partition that has a leader. The id of the queue chooses the
/// first partition, so that the queues of a topic spread over the nodes.
fn sending_node(context: &Context, state: &State, queue: &Group) -> Option<NodeId> {
    let mut partitions = served_partitions(state, queue);
    let first = queue.id.low.checked_rem(partitions.len() as u64)?;
    partitions.rotate_left(first as usize);
    let leader =
        partitions.iter().find_map(|partition| context.node().live_leader_of(partition.target.log));
    leader.map(|leader| leader.node)
}

/// Divides the requests of a node between its senders (max-min fairness). Each sender gets at least
/// one.
fn divide(senders: &mut [Assignment], mut requests: usize) {
    senders.sort_by_key(|sender| sender.slots);
    for (remaining, sender) in (1..=senders.len()).rev().zip(senders) {
        sender.slots = sender.slots.min(requests / remaining).max(1);
        requests = requests.saturating_sub(sender.slots);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_senders_take_no_requests_from_modest_senders() {
        let divided = |requests| {
            let sender = |slots| Assignment {
                queue: Id::default(),
                name: String::new(),
                webhook: Webhook::default(),
                slots,
            };
            let mut senders = [256, 8, 256].map(sender);
            divide(&mut senders, requests);
            senders.map(|sender| sender.slots)
        };
        assert_eq!([1_024, 108, 2].map(divided), [[8, 256, 256], [8, 50, 50], [1, 1, 1]]);
    }
}
