//! The partitions of a producer's topic, including those that are added while the producer runs.
//!
//! The number of partitions decides where a key goes. A producer with an outdated number would keep
//! sending a key to another partition than newer producers, so the key would have no order.

use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::time::Duration;

use super::ProducerConfig;
use super::accumulator::Accumulator;
use super::partitioner::Partitioner;
use crate::Client;
use crate::connection::Topology;
use crate::retry::random_fraction;

/// The pause between two requests for the number of partitions.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// A partition of the producer's topic.
#[derive(Debug)]
pub(super) struct Partition {
    pub(super) accumulator: Arc<Accumulator>,
}

/// The partitions that a producer knows.
///
/// * Partitions are never removed, and none are added after [`Partitions::end`].
/// * `partitioner` returns only partitions that `state` has.
#[derive(Debug)]
pub(super) struct Partitions {
    client: Client,
    /// The topology at the start of the producer, which never writes to a new topic of that name.
    pub(super) topology: Arc<Topology>,
    config: Arc<ProducerConfig>,
    pub(super) partitioner: Arc<Partitioner>,
    state: RwLock<State>,
}

#[derive(Debug)]
struct State {
    by_index: Vec<Arc<Partition>>,
    has_ended: bool,
}

impl Partitions {
    /// Begins with the present partitions, and starts a task that adds later ones.
    pub(super) fn start(
        client: Client,
        config: Arc<ProducerConfig>,
        topology: Arc<Topology>,
    ) -> Arc<Self> {
        let count = topology.partitions();
        let first = (random_fraction() * f64::from(count)) as u32;
        let partitioner = Arc::new(Partitioner::new(count, first));
        let state = State { by_index: Vec::new(), has_ended: false };
        let partitions =
            Arc::new(Self { client, topology, config, partitioner, state: RwLock::new(state) });
        partitions.add_missing(count);
        tokio::spawn(run_refreshes(Arc::downgrade(&partitions)));
        partitions
    }

    pub(super) fn get(&self, index: u32) -> Option<Arc<Partition>> {
        self.read().by_index.get(index as usize).cloned()
    }

    pub(super) fn accumulators(&self) -> Vec<Arc<Accumulator>> {
        self.read().by_index.iter().map(|partition| partition.accumulator.clone()).collect()
    }

    /// Rejects further records for all partitions.
    pub(super) fn end(&self) {
        let mut state = self.write();
        state.has_ended = true;
        for partition in &state.by_index {
            partition.accumulator.end();
        }
    }

    async fn refresh(&self) {
        let Ok(topology) = self.client.request_topology(&self.config.topic).await else {
            // If the cause lasts, the batches fail, too, and report it.
            return;
        };
        if topology.topic_id == self.topology.topic_id {
            self.add_missing(topology.partitions());
        }
    }

    fn add_missing(&self, count: u32) {
        let mut state = self.write();
        if state.has_ended {
            return;
        }
        let known = state.by_index.len() as u32;
        for index in known..count {
            let accumulator =
                Arc::new(Accumulator::new(index, &self.config, self.partitioner.clone()));
            state.by_index.push(Arc::new(Partition { accumulator }));
        }
        self.partitioner.grow_to(count);
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("no thread panics with the lock")
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no thread panics with the lock")
    }
}

/// Asks for new partitions until the producer is dropped. An idle producer also asks, because it
/// places its next record without a request.
async fn run_refreshes(partitions: Weak<Partitions>) {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let Some(partitions) = partitions.upgrade() else { return };
        partitions.refresh().await;
    }
}
