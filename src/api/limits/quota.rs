//! Quotas: keeps one user from taking the capacity that other users need.
//!
//! Each node counts the bytes, connections and calls of each user, over all protocols, and compares
//! them with the user's quota in the metadata. A client above its quota waits. The client gets an
//! error only if the wait would outlast its deadline, or for one connection too many. The request
//! then had no effect, and clients repeat it.
//!
//! * A write waits **before** it is stored and counted, so a request that is cancelled during the
//!   wait has changed nothing.
//! * A read is counted **after** it, when its size is known, and the next read waits. So no lease
//!   of a queue runs out while its record waits for the quota.
//! * Commits, acknowledgements and other *changes* fill the logs, too. They have a second allowance
//!   with the rate for writes, so that the producers of a user do not make its workers lose their
//!   leases.
//!
//! The quotas for partitions and groups are in `engine/cluster/users.rs`, because only the metadata
//! can count these exactly.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::FutureExt as _;
use quipu_engine::cluster::command::{Quota, topic_of};
use quipu_engine::cluster::{Node, State};
use quipu_protocol::proto::internal::ReplicaSize;
use quipu_protocol::types::{Id, LogId};
use tokio::sync::{MutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::rate::RateLimit;
use crate::Error;

/// The lowest rate of a quota, in bytes per second. With less, clients would time out while they
/// wait after one batch.
pub(crate) const RATE_MIN: u64 = 64 << 10;
/// The longest wait of a call. Most clients give up after 30 seconds.
pub const WAIT_MAX: Duration = Duration::from_secs(20);
/// The time for which an unused rate is saved. It lets a user reach its rate although its requests
/// have gaps.
const BURST: Duration = Duration::from_millis(500);
/// The longest time after which a waiting request notices a change of the quota.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The usage of all users that have called this node, by name.
#[derive(Debug, Default)]
pub struct Usages(ArcSwap<HashMap<String, Arc<Usage>>>);

/// The topics that refuse records, each with the user whose quota for stored bytes is used up.
pub(crate) type FullTopics = HashMap<Id, String>;

/// What one user takes of this node.
#[derive(Debug, Default)]
pub struct Usage {
    name: String,
    pub written: Meter,
    changed: Meter,
    pub read: Meter,
    pub connections: AtomicU64,
    pub calls: AtomicU64,
    /// The time for which the quota has delayed requests, in microseconds.
    pub throttled_us: AtomicU64,
    /// The limit of calls, and its permits. A changed limit gets new permits, so running calls do
    /// not count for it.
    call_permits: Mutex<Option<(u32, Arc<Semaphore>)>>,
}

/// The bytes in one direction.
#[derive(Debug)]
pub struct Meter {
    pub bytes: AtomicU64,
    limit: RateLimit,
    /// Held by the request that has waited longest. The mutex of tokio is fair.
    turn: tokio::sync::Mutex<()>,
}

/// Applies the quota of a client's user. Has no effect for a client without a user. A cheap clone.
#[derive(Debug, Clone, Default)]
pub struct Throttle(Option<(Arc<Node>, Arc<Usage>)>);

/// Counts a connection or a call of a user until it is dropped.
#[derive(Debug)]
pub struct Slot {
    usage: Arc<Usage>,
    gauge: fn(&Usage) -> &AtomicU64,
    _permit: Option<OwnedSemaphorePermit>,
}

/// The users that a connection counts for. A proxy can send the calls of several users over one
/// connection.
#[derive(Debug, Default)]
pub struct ConnectionSlots(Mutex<Vec<Slot>>);

impl Usages {
    pub fn all(&self) -> Arc<HashMap<String, Arc<Usage>>> {
        self.0.load_full()
    }

    /// Forgets deleted users.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        if self.0.load().keys().any(|name| !exists(name)) {
            self.0.rcu(|all| {
                let mut all = HashMap::clone(all);
                all.retain(|name, _| exists(name));
                all
            });
        }
    }

    /// Returns the usage of a user, and adds it at the user's first call. Reading the map takes no
    /// lock, and an addition copies the map.
    fn of(&self, name: &str) -> Arc<Usage> {
        loop {
            if let Some(usage) = self.0.load().get(name) {
                return usage.clone();
            }
            // `rcu` runs the closure again if another thread has replaced the map meanwhile. The
            // next round of the loop reads the entry, which either thread may have added.
            self.0.rcu(|all| {
                let mut all = HashMap::clone(all);
                let new = || Arc::new(Usage { name: name.to_owned(), ..Usage::default() });
                all.entry(name.to_owned()).or_insert_with(new);
                all
            });
        }
    }
}

impl Default for Meter {
    fn default() -> Self {
        Self {
            bytes: AtomicU64::new(0),
            limit: RateLimit::with_burst(BURST),
            turn: tokio::sync::Mutex::default(),
        }
    }
}

impl Meter {
    /// Counts bytes. Returns the time until further bytes may pass.
    fn add(&self, bytes: usize, bytes_per_second: u64) -> Duration {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if bytes_per_second == 0 {
            return Duration::ZERO;
        }
        self.limit.set(bytes_per_second);
        self.limit.add(bytes as u64)
    }

    /// Waits until the earlier requests have passed, and until `delay` returns zero.
    async fn wait_for_turn(&self, delay: impl Fn() -> Duration) -> MutexGuard<'_, ()> {
        let turn = self.turn.lock().await;
        loop {
            let delay = delay();
            if delay.is_zero() {
                return turn;
            }
            sleep(delay.min(RECHECK_INTERVAL)).await;
        }
    }
}

impl Throttle {
    pub(crate) fn new(node: Arc<Node>, usages: &Usages, user: &str) -> Self {
        Self(Some((node, usages.of(user))))
    }

    /// Returns the usage, and the quota that the user has now.
    fn current(&self) -> Option<(&Arc<Usage>, Quota)> {
        let (node, usage) = self.0.as_ref()?;
        let quota = node.state().user(&usage.name).and_then(|user| user.quota);
        Some((usage, quota.unwrap_or_default()))
    }

    /// Waits until the user may write, and counts `bytes`. Writes get their turn in the order of
    /// their arrival.
    ///
    /// # Errors
    /// [`Error::AboveQuota`] after `wait_max`.
    pub async fn write(&self, bytes: usize, wait_max: Duration) -> Result<(), Error> {
        self.pass(|usage| &usage.written, bytes, wait_max).await
    }

    /// Like [`Self::write`], for a request that changes something but has no records.
    ///
    /// # Errors
    /// [`Error::AboveQuota`] after `wait_max`.
    pub async fn change(&self, bytes: usize, wait_max: Duration) -> Result<(), Error> {
        self.pass(|usage| &usage.changed, bytes, wait_max).await
    }

    /// Waits until the user's rate for writes allows another request on `meter`, and then counts
    /// `bytes` there. A rate of 0 means no limit: the bytes are counted without a wait.
    async fn pass(
        &self,
        meter: fn(&Usage) -> &Meter,
        bytes: usize,
        wait_max: Duration,
    ) -> Result<(), Error> {
        let Some((usage, quota)) = self.current() else { return Ok(()) };
        let rate = quota.write_bytes_per_second;
        let turn = meter(usage).wait_for_turn(|| self.delay(meter));
        // The turn is held until the bytes are counted, so that the next request waits for them.
        let _turn = match rate {
            0 => None,
            _ => Some(
                self.counted(wait_max, turn)
                    .await
                    .ok_or_else(|| usage.above("written bytes per second", rate))?,
            ),
        };
        meter(usage).add(bytes, rate);
        Ok(())
    }

    /// Returns the time for which the next write would wait.
    pub fn write_delay(&self) -> Duration {
        self.delay(|usage| &usage.written)
    }

    fn delay(&self, meter: fn(&Usage) -> &Meter) -> Duration {
        let Some((usage, quota)) = self.current() else { return Duration::ZERO };
        meter(usage).add(0, quota.write_bytes_per_second)
    }

    /// Waits until the user may read again.
    ///
    /// # Errors
    /// [`Error::AboveQuota`] after `wait_max`.
    pub async fn wait_to_read(&self, wait_max: Duration) -> Result<(), Error> {
        let Some((usage, quota)) = self.current() else { return Ok(()) };
        if quota.read_bytes_per_second == 0 {
            return Ok(());
        }
        let turn = self.counted(wait_max, usage.read.wait_for_turn(|| self.count_read(0))).await;
        turn.map(drop)
            .ok_or_else(|| usage.above("read bytes per second", quota.read_bytes_per_second))
    }

    /// Counts bytes that the user has read. Returns the time for which the next read must wait.
    pub fn count_read(&self, bytes: usize) -> Duration {
        let Some((usage, quota)) = self.current() else { return Duration::ZERO };
        usage.read.add(bytes, quota.read_bytes_per_second)
    }

    /// Returns the largest size of a read that keeps the following wait short: the quota for one
    /// second.
    pub fn read_bytes_max(&self) -> u32 {
        let Some((_, quota)) = self.current() else { return u32::MAX };
        match quota.read_bytes_per_second {
            0 => u32::MAX,
            rate => u32::try_from(rate).unwrap_or(u32::MAX),
        }
    }

    /// Counts the time for which the quota has delayed a request.
    pub(crate) fn count_delay(&self, delay: Duration) {
        if let Some((_, usage)) = &self.0 {
            usage.throttled_us.fetch_add(delay.as_micros() as u64, Ordering::Relaxed);
        }
    }

    /// Runs a wait for at most `wait_max`, and counts its time as a delay.
    async fn counted<T>(&self, wait_max: Duration, wait: impl Future<Output = T>) -> Option<T> {
        let mut wait = pin!(wait);
        if let Some(at_once) = wait.as_mut().now_or_never() {
            return Some(at_once);
        }
        let started = Instant::now();
        let result = timeout(wait_max, wait).await.ok();
        self.count_delay(started.elapsed());
        result
    }

    /// Waits until the user may begin another call. Calls begin in the order of their arrival.
    ///
    /// # Errors
    /// [`Error::AboveQuota`] after `wait_max`.
    pub async fn begin_call(&self, wait_max: Duration) -> Result<Option<Slot>, Error> {
        let Some((usage, Quota { calls, .. })) = self.current() else { return Ok(None) };
        let mut permit = None;
        if calls > 0 {
            let acquired = self.counted(wait_max, usage.call_permits(calls).acquire_owned()).await;
            let acquired = acquired.ok_or_else(|| usage.above("calls at a time", calls.into()))?;
            permit = Some(acquired.expect("the semaphore is never closed"));
        }
        usage.calls.fetch_add(1, Ordering::Relaxed);
        Ok(Some(Slot { usage: usage.clone(), gauge: |usage| &usage.calls, _permit: permit }))
    }

    /// Counts a connection for the user, unless the connection counts already.
    ///
    /// # Errors
    /// [`Error::AboveQuota`].
    pub fn connect(&self, connection: &ConnectionSlots) -> Result<(), Error> {
        let Some((usage, quota)) = self.current() else { return Ok(()) };
        let mut slots = connection.0.lock().expect("no thread panics with the lock");
        if slots.iter().any(|slot| Arc::ptr_eq(&slot.usage, usage)) {
            return Ok(());
        }
        let max = u64::from(quota.connections);
        let increment = |open: u64| if max == 0 || open < max { Some(open + 1) } else { None };
        let counted = usage.connections.try_update(Ordering::Relaxed, Ordering::Relaxed, increment);
        counted.map_err(|_| usage.above("connections", max))?;
        slots.push(Slot { usage: usage.clone(), gauge: |usage| &usage.connections, _permit: None });
        Ok(())
    }
}

impl Usage {
    fn above(&self, limit: &'static str, max: u64) -> Error {
        Error::AboveQuota { user: self.name.clone(), limit, max }
    }

    fn call_permits(&self, calls_max: u32) -> Arc<Semaphore> {
        let mut permits = self.call_permits.lock().expect("no thread panics with the lock");
        permits.take_if(|(max, _)| *max != calls_max);
        let new = || (calls_max, Arc::new(Semaphore::new(calls_max as usize)));
        permits.get_or_insert_with(new).1.clone()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        (self.gauge)(&self.usage).fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns the topics of the users whose replicas on this node have reached their quota for stored
/// bytes.
pub fn find_full_topics(state: &State, replicas: &[ReplicaSize]) -> FullTopics {
    let mut full = FullTopics::new();
    for user in state.users() {
        let bytes_max = user.quota.unwrap_or_default().stored_bytes;
        if bytes_max == 0 {
            continue;
        }
        let owned = state.topics().filter(|topic| state.counts_for(user, &topic.name));
        let owned: HashSet<Id> = owned.map(|topic| topic.id).collect();
        let mut bytes = 0;
        for replica in replicas {
            if let Some((topic, _)) = topic_of(LogId::of(replica.log_id))
                && owned.contains(&topic)
            {
                bytes += replica.bytes;
            }
        }
        if bytes >= bytes_max {
            full.extend(owned.into_iter().map(|topic| (topic, user.name.clone())));
        }
    }
    full
}
