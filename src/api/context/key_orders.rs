//! The records that keyed queues must finish before they deliver later records of the same keys
//! from added partitions: see `queue/key_order.rs`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use quipu_engine::cluster::command::PartitionAddition;
use quipu_protocol::types::Id;
use tokio::time::Instant;

/// Maximum number of queues and topics whose state is kept.
const KNOWN_MAX: usize = 10_000;

/// The state of the queues that this node serves, by queue and topic.
#[derive(Debug, Default)]
pub(crate) struct KeyOrders(Mutex<HashMap<(Id, Id), Arc<KeyOrder>>>);

/// The earlier records of a topic, for one queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyOrder {
    /// See `Topic::additions`.
    pub(crate) additions: Vec<PartitionAddition>,
    /// The generation of the queue. A reset increments it.
    pub(crate) generation: u64,
    pub(crate) asked: Instant,
    /// The former partitions, by number.
    pub(crate) partitions: Vec<Earlier>,
}

/// The earlier records of a former partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Earlier {
    /// The queue has read all records before this offset.
    pub(crate) read_end: u64,
    pub(crate) unfinished: Vec<Unfinished>,
}

/// An earlier record that is not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unfinished {
    pub(crate) offset: u64,
    /// Hash of the key.
    pub(crate) key: u32,
    /// Time before which it is not delivered.
    pub(crate) deliver_at_ms: i64,
}

impl KeyOrders {
    pub(crate) fn known(&self) -> MutexGuard<'_, HashMap<(Id, Id), Arc<KeyOrder>>> {
        self.0.lock().expect("no holder of the lock panics")
    }

    pub(crate) fn store(&self, id: (Id, Id), order: Arc<KeyOrder>) {
        let mut known = self.known();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(id, order);
    }
}
