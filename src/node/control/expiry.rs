//! Drops the expired records of queues that have no workers, so that a time to live also protects
//! the disks.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::{State, tick};
use quipu_engine::wait;
use tokio::time::Instant;

use crate::api::Context;
use crate::api::queue::expiry::drop_oldest;
use crate::api::queue::receive::served_partitions;
use crate::tasks::{Failures, Task};

const INTERVAL: Duration = Duration::from_secs(10);
/// The time after which the other partitions get their turn.
const TURN: Duration = Duration::from_secs(2);

/// Drops expired records in the partitions that this node leads.
pub(crate) struct QueueExpiry {
    context: Context,
}

impl QueueExpiry {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone() }
    }
}

impl Task for QueueExpiry {
    const NAME: &'static str = "queue_expiry";
    const EFFECT: &'static str = "expired records stay in a queue until a worker asks for records";

    /// Drops the expired records of each queue with a time to live, for at most `TURN` in each
    /// partition. Skips the partitions of topics that another cluster owns.
    async fn step(&mut self) -> Result<(), Failures> {
        let context = &self.context;
        let state = context.node().state();
        let mut failures = Failures::default();
        for queue in state.groups().iter().filter(|group| group.ttl_ms > 0) {
            for partition in served_partitions(&state, queue) {
                let Some(handle) = context.node().replica(partition.target.log) else { continue };
                let until = Instant::now() + TURN;
                while handle.is_leader()
                    && partition.target.accepts_records
                    && Instant::now() < until
                {
                    match drop_oldest(context, queue, &partition, &handle).await {
                        // Some records were dropped, and more may have expired.
                        Ok(true) => {}
                        Ok(false) => break,
                        Err(error) => {
                            failures.add(format!("group {}", queue.name), error);
                            break;
                        }
                    }
                }
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        let has_ttl = |state: &Arc<State>| state.groups().iter().any(|group| group.ttl_ms > 0);
        tick(INTERVAL).await;
        wait::for_value(self.context.node().watch_state(), has_ttl).await;
    }
}
