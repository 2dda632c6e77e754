//! Finds the matching records of filtered queues, in the partitions that this node leads.
//!
//! Replicas apply commands without reading records, so they cannot evaluate a filter. Instead, the
//! leader *scans* the log, and proposes [`AddRecords`] with the offsets of the matches. These
//! become open records, which workers lease. The cursor of the queue passes all other records.
//!
//! While nothing matches, the progress stays in memory, and the leader stores it every ten seconds.
//!
//! # Invariants
//! * A scan skips records only if metadata obtained after reading them still contains the filter.
//!   Otherwise, a replaced filter could skip wanted records.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::command::log_of;
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::{Group, Subscription};
use quipu_engine::partition::{AddRecords, Command, Handle, QueueRef, ScanStart, Upcoming};
use quipu_engine::raft::{ReplicaStatus, Role};
use quipu_engine::wait;
use quipu_protocol::types::{Id, LogId, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::commands::execute_one;
use crate::convert::parse_filter;
use crate::counters::add;
use crate::peer::{CallSource, RequestContext};
use crate::progress::partitions::{GroupPartition, target};
use crate::queue::key_order;
use crate::queue::receive::served_partitions;
use crate::queue::upcoming::{self, Listing};
use crate::tasks::{Failures, Task, TasksByKey};
use crate::{Context, Error, Freshness};

/// Time after which progress without a match is stored. The next leader repeats at most this much.
const STORE_INTERVAL: Duration = Duration::from_secs(10);
/// Time in which a scan collects changes other than new records, such as the commands of workers.
const DEBOUNCE: Duration = Duration::from_millis(20);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Runs a scan for each filtered queue in each replica of this node. Runs forever.
pub(crate) async fn scan_queues(context: Context) {
    let mut states = context.node().watch_state();
    let mut scans = TasksByKey::default();
    loop {
        let state = states.borrow_and_update().clone();
        scans.update(needed(&state, context.node().id()), |key, stop| {
            let scan = Scan {
                context: context.clone(),
                key,
                unstored: None,
                replica: None,
                next: Next::Pause,
            };
            stop.run_until_cancelled_owned(context.runner().run(scan))
        });
        sleep(DEBOUNCE).await;
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the scans for the replicas of a node.
fn needed(state: &State, node: NodeId) -> HashSet<ScanKey> {
    let mut keys = HashSet::new();
    for queue in state.groups().iter().filter(|group| group.mode().is_queue() && group.has_filter())
    {
        for GroupPartition { topic, target } in served_partitions(state, queue) {
            let key =
                ScanKey { queue: queue.id, topic: target.topic(), partition: target.partition };
            let is_here = state.topic(key.topic).is_some_and(|topic| {
                topic.partitions[key.partition as usize].replica_on(node).is_some()
            });
            if is_here && queue.is_selective(&topic) {
                keys.insert(key);
            }
        }
    }
    keys
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ScanKey {
    queue: Id,
    topic: Id,
    partition: u32,
}

/// The scan of one queue in one partition. It waits while this node does not lead the partition.
struct Scan {
    context: Context,
    key: ScanKey,
    /// The progress that is only in memory, because no record has matched.
    unstored: Option<Progress>,
    /// The replica of this node, and the changes of its status.
    replica: Option<(Handle, watch::Receiver<ReplicaStatus>)>,
    next: Next,
}

/// The event that a scan waits for.
#[derive(Debug, Clone, Copy)]
enum Next {
    /// The replica does not run, or the last step has failed.
    Pause,
    Leadership,
    /// Further records are there already.
    Nothing,
    /// A change of the partition, or the end of `wait_max`.
    Change {
        high_watermark: u64,
        wait_max: Duration,
    },
}

/// The progress of a scan since its last command.
struct Progress {
    basis: Basis,
    /// The offset after the records that were read. None of them matches.
    end: u64,
    since: Instant,
}

/// The conditions under which records were read. If one of them changes, the scan begins again at
/// the cursor.
#[derive(PartialEq)]
struct Basis {
    leader_epoch: u64,
    cursor: u64,
    reset_id: u64,
    subscription: Subscription,
}

impl Task for Scan {
    const NAME: &'static str = "queue_scan";
    const EFFECT: &'static str = "the queue gets no new records that match its filter";

    /// Scans the next records if this node leads the partition, and sets `next` to the event for
    /// which `wait` then waits.
    async fn step(&mut self) -> Result<(), Failures> {
        // This stays if the replica does not run, or if the scan fails.
        self.next = Next::Pause;
        if self.replica.is_none() {
            let handle = self.context.node().replica(self.key.log());
            self.replica = handle.map(|handle| (handle.clone(), handle.watch()));
        }
        let Some((handle, statuses)) = &mut self.replica else { return Ok(()) };
        let ReplicaStatus { role, high_watermark, .. } = *statuses.borrow_and_update();
        if role != Role::Leader {
            self.next = Next::Leadership;
            return Ok(());
        }
        let handle = handle.clone();
        match self.scan(&handle).await {
            Ok(None) => self.next = Next::Nothing,
            Ok(Some(wait_max)) => self.next = Next::Change { high_watermark, wait_max },
            Err(error) => {
                let state = self.context.node().state();
                // An error does not matter if the queue was deleted.
                let Some(queue) = state.groups().get(self.key.queue) else { return Ok(()) };
                self.forget_replica();
                return Err(Failures::about(format!("group {}", queue.name), error));
            }
        }
        Ok(())
    }

    /// Waits for the event in `next`. If the replica has stopped, forgets it and pauses, so that
    /// the next step looks the replica up again.
    async fn wait(&mut self) {
        let is_running = match (self.next, &mut self.replica) {
            (Next::Pause, _) | (_, None) => false,
            (Next::Leadership, Some((_, statuses))) => {
                statuses.wait_for(|status| status.role == Role::Leader).await.is_ok()
            }
            (Next::Nothing, _) => {
                // A long backlog in memory has no other point at which the task waits.
                tokio::task::yield_now().await;
                true
            }
            (Next::Change { high_watermark, wait_max }, Some((handle, statuses))) => {
                match timeout(wait_max, statuses.changed()).await {
                    Ok(Ok(())) => {
                        // New records end the wait at once. Other changes are collected.
                        wait::at_most(DEBOUNCE, handle.wait_for_offset(high_watermark)).await;
                        true
                    }
                    // The channel closes when the replica stops.
                    Ok(Err(_)) => false,
                    Err(_) => true,
                }
            }
        };
        if !is_running {
            self.forget_replica();
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Scan {
    fn forget_replica(&mut self) {
        self.replica = None;
        self.set_progress(None);
    }

    /// Reads the next records, and stores the result if that is due. If there is nothing to read,
    /// returns the longest time to wait for a change of the partition.
    async fn scan(&mut self, handle: &Handle) -> Result<Option<Duration>, Error> {
        let context = &self.context.clone();
        let ScanKey { topic, partition: number, .. } = self.key;
        let state = context.node().state();
        let (queue, partition, subscription) = self.key.find(&state).ok_or(Rejection::Stale)?;
        let status = handle.status();
        let start = queue.start_offset(topic, number).unwrap_or(0);
        let ScanStart { cursor, reset_id, has_enough } =
            handle.scan_start(QueueRef { group: queue.id, start }).await?;
        if has_enough {
            return Ok(Some(Duration::MAX));
        }
        let basis = Basis {
            leader_epoch: status.term,
            cursor,
            reset_id,
            subscription: subscription.clone(),
        };
        let known = self.unstored.take().filter(|known| known.basis == basis);
        let mut progress = known.unwrap_or(Progress { basis, end: cursor, since: Instant::now() });

        let order = key_order::of_topics(context, &state, queue, call()).await.remove(&topic);
        let end = order.as_ref().map_or(u64::MAX, |order| order.end(number));
        let new = progress.end..end.min(status.high_watermark);
        let upcoming = Upcoming {
            start: cursor,
            ..read(context, queue, &partition, new.clone(), subscription).await?
        };
        progress.end = upcoming.end;

        // Later records of a key, and the removal of a subscription, wait for the stored cursor.
        let is_awaited =
            order.is_some() || (subscription.ends.is_some() && cursor < subscription.end(number));
        let store_in = STORE_INTERVAL.saturating_sub(progress.since.elapsed());
        let has_advanced = upcoming.end > cursor;
        if has_advanced && (upcoming.count() > 0 || is_awaited || store_in.is_zero()) {
            let generation = queue.first_generation();
            self.store(
                AddRecords { group: queue.id, start, upcoming, reset_id, generation },
                subscription,
            )
            .await?;
            return Ok(None);
        }
        self.set_progress(if has_advanced { Some(progress) } else { None });
        if !new.is_empty() {
            // Further records may be there already.
            return Ok(None);
        }
        Ok(Some(match order {
            Some(_) => key_order::POLL,
            // New partitions, or the end of the subscription, can make the cursor awaited.
            None if has_advanced => store_in.min(key_order::POLL),
            None => Duration::MAX,
        }))
    }

    /// Proposes the result of reading with a subscription.
    async fn store(&mut self, command: AddRecords, used: &Subscription) -> Result<(), Error> {
        self.set_progress(None);
        // DURABILITY: the metadata of this node can lag. A replaced filter would skip records that
        // were stored after its replacement. So the newest metadata, requested after the records
        // were read, must still have the filter.
        let newest = self.context.state(Freshness::Linearizable).await?;
        if self.key.find(&newest).is_none_or(|(.., current)| current != used) {
            return Ok(());
        }
        let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
        let applied =
            execute_one(&self.context, self.key.log(), Command::AddRecords(command), call).await?;
        let added = applied.leased.unwrap_or_default();
        self.context.counters().count_missed(self.key.queue, added.skipped);
        add(&self.context.counters().queue_expired, added.expired);
        Ok(())
    }

    fn set_progress(&mut self, progress: Option<Progress>) {
        let offsets =
            progress.as_ref().map_or(0..0, |progress| progress.basis.cursor..progress.end);
        self.context.scanned().set(self.key.log(), self.key.queue, offsets);
        self.unstored = progress;
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        self.set_progress(None);
    }
}

impl ScanKey {
    fn log(self) -> LogId {
        log_of(self.topic, self.partition)
    }

    fn find(self, state: &State) -> Option<(&Group, GroupPartition, &Subscription)> {
        let queue = state.groups().get(self.queue)?;
        let topic = state.topic(self.topic)?;
        let partition =
            GroupPartition { topic: topic.name.clone(), target: target(topic, self.partition) };
        Some((queue, partition, queue.subscription(&topic.name)?))
    }
}

/// Lists the first matches among `new` offsets. No record after the end of the subscription
/// matches.
async fn read(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    new: Range<u64>,
    subscription: &Subscription,
) -> Result<Upcoming, Error> {
    let (filter, end) = subscription.filter_at(partition.target.partition, new.start);
    let wanted = new.start..new.end.min(end);
    if wanted.is_empty() {
        return Ok(Upcoming { end: new.end.max(new.start), ..Upcoming::default() });
    }
    let listing = Listing::Matches(parse_filter(filter)?.map(Arc::new));
    let upcoming = upcoming::read(context, queue, partition, listing, wanted, call()).await?;
    if upcoming.end <= new.start {
        let text = "the leader cannot read committed records yet; see whether its disk is full";
        return Err(Error::Precondition(text.to_owned()));
    }
    Ok(upcoming)
}

fn call() -> RequestContext {
    RequestContext::with_default_timeout(CallSource::INTERNAL)
}
