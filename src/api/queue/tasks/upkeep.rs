//! Does the work of queues that must not wait for a worker, in the partitions that this node leads:
//!
//! * It drops the oldest records of a queue above its maximum length.
//! * It drops expired records. That protects the disks, and applications build timers from it: a
//!   record waits in a queue without workers until it expires, and then goes to another queue.
//! * It publishes the dead letters of a queue that has a route for them.
//!
//! A task sleeps until its partition changes or its next record expires, so an idle queue costs
//! nothing.

use std::collections::HashSet;
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::log_of;
use quipu_engine::group::{Group, MaxLength};
use quipu_engine::partition::{Handle, QueueCounts, QueueRef};
use quipu_engine::raft::{ReplicaStatus, Role};
use quipu_protocol::types::{Id, NodeId, now_ms};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::dead_letters::DeadLetterRouter;
use crate::exchange::publisher::Publisher;
use crate::peer::{CallSource, RequestContext};
use crate::progress::partitions::{GroupPartition, target};
use crate::progress::room::GRACE;
use crate::queue::expiry::{drop_oldest, earlier};
use crate::queue::length;
use crate::queue::newest::Newest;
use crate::queue::receive::served_partitions;
use crate::tasks::{Failures, Task, TasksByKey};
use crate::{Context, Error};

/// Minimum time between two steps that a change of the partition or of the metadata causes. A busy
/// partition changes thousands of times in a second.
const DEBOUNCE: Duration = Duration::from_millis(25);
/// Replaces [`DEBOUNCE`] in a queue that only has a time to live. Its workers drop expired records
/// themselves, and nothing waits for the others.
const LONG_DEBOUNCE: Duration = Duration::from_secs(1);
/// The pause while the replica does not run.
const REPLICA_PAUSE: Duration = Duration::from_millis(50);
/// The longest sleep until a record expires. The wall clock can jump meanwhile.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// Replaces [`SLEEP_MAX`] for a record that should have expired already. After an outage, such a
/// record only waits until the nodes have compared their clocks.
const OVERDUE_SLEEP_MAX: Duration = Duration::from_secs(3);

/// Runs a task for each queue that needs one, in each replica of this node. Runs forever.
pub(crate) async fn keep_up_queues(context: Context) {
    let publisher = Publisher::default();
    let mut states = context.node().watch_state();
    let mut tasks = TasksByKey::default();
    loop {
        let state = states.borrow_and_update().clone();
        tasks.update(needed(&state, context.node().id()), |key, stop| {
            let upkeep = Upkeep {
                context: context.clone(),
                dead_letters: DeadLetterRouter::new(publisher.clone()),
                key,
                replica: None,
                next_step: None,
                earliest_step: Instant::now(),
                excess: Excess::None,
                newest: Newest::default(),
                log_version: [0; 4],
            };
            stop.run_until_cancelled_owned(context.runner().run(upkeep))
        });
        sleep(DEBOUNCE).await;
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the tasks for the replicas of a node.
fn needed(state: &State, node: NodeId) -> HashSet<Key> {
    let mut keys = HashSet::new();
    for queue in state.groups().iter() {
        if queue.settings().ttl_ms == 0 && !is_urgent(queue) {
            continue;
        }
        for GroupPartition { target, .. } in served_partitions(state, queue) {
            let topic = state.topic(target.topic()).expect("the partition is in this state");
            let has_replica =
                topic.partitions[target.partition as usize].replica_on(node).is_some();
            if has_replica && target.accepts_records {
                keys.insert(Key {
                    queue: queue.id,
                    topic: topic.id,
                    partition: target.partition,
                    settings: (
                        queue.settings().ttl_ms,
                        queue.settings().max_length,
                        queue.settings().dead_letter_route.is_some(),
                    ),
                });
            }
        }
    }
    keys
}

/// Returns true if clients can notice a late step. Each message in a declared queue can have a time
/// to live of its own.
fn is_urgent(queue: &Group) -> bool {
    queue.settings().declaration.is_some()
        || queue.settings().max_length.is_some()
        || queue.settings().dead_letter_route.is_some()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    queue: Id,
    topic: Id,
    partition: u32,
    /// A change of these settings starts a new task, which looks at the queue at once.
    settings: (u64, Option<MaxLength>, bool),
}

/// The task for one queue in one partition. It waits while this node does not lead the partition.
struct Upkeep {
    context: Context,
    dead_letters: DeadLetterRouter,
    key: Key,
    /// The replica of this node, and the changes of its status.
    replica: Option<(Handle, watch::Receiver<ReplicaStatus>)>,
    /// The time of the next step, unless the partition changes earlier.
    next_step: Option<Instant>,
    /// The time before which no change causes a step.
    earliest_step: Instant,
    excess: Excess,
    newest: Newest,
    /// The [`log_version`] for which `newest` is valid.
    log_version: [u64; 4],
}

/// Returns numbers that change if records can have left the middle or the end of a log: through
/// compaction, or with a new leader if the durability is `memory`.
fn log_version(handle: &Handle) -> [u64; 4] {
    let compacted = handle.reader().compacted();
    let compacted_end = handle.reader().compacted_end();
    [handle.status().term, compacted_end, compacted.replaced_before, compacted.first_deletion]
}

/// The state of the records above the maximum length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Excess {
    None,
    /// Consumers have time `until` then to take the records before the offset `end`.
    Spared {
        end: u64,
        until: Instant,
    },
    /// The last trim has dropped nothing, with these counts and this log end. That happens if the
    /// excess consists of offsets without records, or of ended leases, which only the next lease
    /// notices.
    Stuck(QueueCounts, u64),
}

impl Task for Upkeep {
    const NAME: &'static str = "queue_upkeep";
    const EFFECT: &'static str =
        "the queue keeps expired records, records above its maximum length, and its dead letters";

    async fn step(&mut self) -> Result<(), Failures> {
        let Key { queue, topic, partition, .. } = self.key;
        self.next_step = None;
        if self.replica.is_none() {
            let handle = self.context.node().replica(log_of(topic, partition));
            self.replica = handle.map(|handle| (handle.clone(), handle.watch()));
        }
        let Some((handle, statuses)) = &mut self.replica else { return Ok(()) };
        if statuses.borrow_and_update().role != Role::Leader {
            return Ok(());
        }
        let handle = handle.clone();
        let state = self.context.node().state();
        // This task ends in a moment if one of them was deleted.
        let (Some(queue), Some(topic)) = (state.groups().get(queue), state.topic(topic)) else {
            return Ok(());
        };
        let debounce = if is_urgent(queue) { DEBOUNCE } else { LONG_DEBOUNCE };
        self.earliest_step = Instant::now() + debounce;
        let partition =
            GroupPartition { topic: topic.name.clone(), target: target(topic, partition) };
        let result = self.keep_up(queue, &partition, &handle).await;
        result.map_err(|error| Failures::about(format!("group {}", queue.name), error))
    }

    /// Waits for `next_step`, or for a change of a partition that this node leads.
    async fn wait(&mut self) {
        let Some((_, statuses)) = &mut self.replica else { return sleep(REPLICA_PAUSE).await };
        let earliest_step = self.earliest_step;
        let changed = async {
            sleep_until(earliest_step).await;
            statuses.changed().await?;
            statuses.wait_for(|status| status.role == Role::Leader).await.map(drop)
        };
        let is_running = match self.next_step {
            Some(next_step) => !matches!(timeout_at(next_step, changed).await, Ok(Err(_))),
            None => changed.await.is_ok(),
        };
        if !is_running {
            // The channel closes when the replica stops. The next step looks the replica up again.
            self.replica = None;
            sleep(REPLICA_PAUSE).await;
        }
    }
}

impl Upkeep {
    /// Does the work that is due, and sets `next_step`.
    async fn keep_up(
        &mut self,
        queue: &Group,
        partition: &GroupPartition,
        handle: &Handle,
    ) -> Result<(), Error> {
        let start = queue.start_offset(self.key.topic, self.key.partition).unwrap_or(0);
        let counts = handle.queue_counts(QueueRef { group: queue.id, start }).await?;
        self.trim(queue, partition, counts, handle).await?;
        let dropped = drop_oldest(&self.context, queue, partition, handle, counts).await?;
        if dropped.has_changed {
            self.step_in(Duration::ZERO);
        } else if let Some(next_ms) = dropped.next_ms {
            // A record can stay after its time, for example while the clocks disagree. The pause
            // then grows with the delay.
            let distance = Duration::from_millis(next_ms.abs_diff(now_ms()));
            let longest = if next_ms < now_ms() { OVERDUE_SLEEP_MAX } else { SLEEP_MAX };
            let pause = distance.clamp(Duration::from_millis(1), longest);
            self.step_in(if is_urgent(queue) { pause } else { pause.max(LONG_DEBOUNCE) });
        }
        if counts.delayed > 0 && queue.settings().dead_letter_route.is_some() {
            // The end of a delay does not change the partition, but starts the time to live.
            self.step_in(LONG_DEBOUNCE);
        }
        if counts.dead > 0
            && self.dead_letters.publish_oldest(&self.context, queue, partition).await?
        {
            self.step_in(Duration::ZERO);
        }
        Ok(())
    }

    /// Drops the oldest records if the queue is too long.
    async fn trim(
        &mut self,
        queue: &Group,
        partition: &GroupPartition,
        counts: QueueCounts,
        handle: &Handle,
    ) -> Result<(), Error> {
        let Some(MaxLength { records, rejects_new: false }) = queue.settings().max_length else {
            return Ok(());
        };
        let log_end = handle.status().high_watermark;
        if counts.length(log_end) <= records {
            self.excess = Excess::None;
            return Ok(());
        }
        let now = Instant::now();
        let end = match self.excess {
            Excess::Stuck(known, known_end) if (known, known_end) == (counts, log_end) => {
                return Ok(());
            }
            _ if !queue.has_consumers() => log_end,
            Excess::Spared { end, until } if until <= now => end.min(log_end),
            Excess::Spared { until, .. } => {
                self.step_in(until - now);
                return Ok(());
            }
            Excess::None | Excess::Stuck(..) => {
                self.excess = Excess::Spared { end: log_end, until: now + GRACE };
                self.step_in(GRACE);
                return Ok(());
            }
        };
        let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
        let version = log_version(handle);
        if version != self.log_version {
            self.log_version = version;
            self.newest = Newest::default();
        }
        let has_read_all =
            self.newest.read(&self.context, partition, counts, records, end, call).await?;
        let dropped = match self.newest.countable(counts, records) {
            Some(new) => length::trim(&self.context, queue, &partition.target, new, call).await?,
            None => 0,
        };
        if dropped == 0 && has_read_all {
            self.excess =
                if end >= log_end { Excess::Stuck(counts, log_end) } else { Excess::None };
        }
        self.step_in(Duration::ZERO);
        Ok(())
    }

    fn step_in(&mut self, delay: Duration) {
        self.next_step = earlier(self.next_step, Some(Instant::now() + delay));
    }
}
