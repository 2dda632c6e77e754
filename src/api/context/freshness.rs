//! Reads the metadata with a stated freshness.
//!
//! Each node has a copy of the metadata, and that copy can be behind. For example, a client creates
//! a group through node 1, and node 2 deletes the records of that group a moment later, because
//! node 2 does not know the group yet. So code that decides on the metadata says what it needs.
//! The result of each call has all changes from before a certain time:
//!
//! * [`Context::local_state`]: no particular time. It costs nothing.
//! * [`Freshness::SinceStart`]: the start of this node, if the metadata has a leader. It costs one
//!   request after the start.
//! * [`Freshness::Recent`]: [`METADATA_LEASE`] ago. It costs one request in that time.
//! * [`Freshness::Since`]: the given time. It costs one request for all callers with such a time.
//! * [`Freshness::Linearizable`]: the call. It costs one request, which concurrent callers share.
//!
//! # Invariants
//! * A node maps keys to partitions with metadata that a quorum has confirmed within
//!   [`METADATA_LEASE`], and `AddPartitions` waits for that time. Otherwise, two records of a key
//!   could reach different partitions in no defined order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use quipu_engine::cluster::State;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::{Context, Error};

/// The time for which a node trusts its metadata after a quorum has confirmed it.
pub(crate) const METADATA_LEASE: Duration = Duration::from_secs(1);
/// The time limit for catching up with the leader of the metadata.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after a failure in which calls are refused without another attempt to catch up.
const REFUSAL_PAUSE: Duration = Duration::from_secs(5);
/// The maximum number of calls that wait for newer metadata before they are refused. No other limit
/// covers calls without a valid token.
const REFUSALS_WAITING_MAX: usize = 1_000;

/// The changes that the result of [`Context::state`] must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// All changes from before the start of this node, so that a restarted node does not answer
    /// from the time before it stopped. While the metadata has no leader, the local copy is enough.
    SinceStart,
    /// All changes that are older than [`METADATA_LEASE`]. This is cheap enough for each batch.
    Recent,
    /// All changes that were committed before this time, such as the arrival of a request.
    Since(Instant),
    /// All changes that were committed before the call.
    Linearizable,
}

/// The outcomes of this node's requests to the leader of the metadata.
#[derive(Debug)]
pub(crate) struct Confirmations {
    /// True once [`Freshness::SinceStart`] is met.
    has_caught_up: AtomicBool,
    /// The start of the last successful request.
    confirmed_at: std::sync::Mutex<Option<Instant>>,
    /// Locked during a request, so that the callers who arrive meanwhile share the next request.
    requesting: Mutex<()>,
    /// The start of the last attempt of [`Context::catch_up_before_refusal`], and true if the
    /// attempt succeeded.
    before_refusal: Mutex<Option<(Instant, bool)>>,
    waiting_refusals: Semaphore,
}

impl Default for Confirmations {
    fn default() -> Self {
        Self {
            has_caught_up: AtomicBool::new(false),
            confirmed_at: std::sync::Mutex::default(),
            requesting: Mutex::default(),
            before_refusal: Mutex::default(),
            waiting_refusals: Semaphore::new(REFUSALS_WAITING_MAX),
        }
    }
}

impl Confirmations {
    fn confirmed_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.confirmed_at.lock().expect("no thread panics with the lock")
    }

    /// Returns true if a successful request has begun less than `age_max` before `time`, or later.
    fn is_confirmed(&self, time: Instant, age_max: Duration) -> bool {
        self.confirmed_at().is_some_and(|began| began + age_max > time)
    }
}

impl Context {
    /// Returns the metadata as this node has it now. The result can be arbitrarily old.
    ///
    /// # Errors
    /// [`Error::Starting`] if the metadata does not list this node yet.
    pub fn local_state(&self) -> Result<Arc<State>, Error> {
        let state = self.node().state();
        if state.node(self.node().id()).is_none() {
            return Err(Error::Starting);
        }
        Ok(state)
    }

    /// Returns metadata that is at least as new as `freshness` says. Waits for at most two seconds.
    ///
    /// Cancel safe: it has no effect but the wait.
    ///
    /// # Errors
    /// [`Error::Starting`] for [`Freshness::SinceStart`], and otherwise [`Error::NoLeader`], or
    /// [`Error::NotReady`] if this node is behind.
    pub async fn state(&self, freshness: Freshness) -> Result<Arc<State>, Error> {
        match freshness {
            Freshness::SinceStart => self.state_since_start().await,
            Freshness::Recent => self.state_younger_than(METADATA_LEASE, Instant::now()).await,
            Freshness::Since(time) => self.state_younger_than(Duration::ZERO, time).await,
            Freshness::Linearizable => {
                self.state_younger_than(Duration::ZERO, Instant::now()).await
            }
        }
    }

    /// Tries to make the local metadata linearizable, and leaves it as it is after a failure.
    ///
    /// This suits two kinds of callers. A list or a description should also work without a quorum,
    /// when an operator needs it most. And the metadata checks each proposed command itself, so an
    /// old state can at worst get the command rejected.
    pub async fn try_catch_up(&self) {
        if self.state(Freshness::Linearizable).await.is_err() {
            tracing::debug!("the metadata has no leader: continuing with the local copy");
        }
    }

    /// Tries to make the local metadata linearizable, for a call that would otherwise be refused.
    /// Returns true on success.
    ///
    /// Any stranger can cause such calls. So after a failure, further calls do not wait for a
    /// while, and cannot hold up other calls while the metadata has no leader.
    pub(crate) async fn catch_up_before_refusal(&self) -> bool {
        let confirmations = self.confirmations();
        let Ok(_waiting) = confirmations.waiting_refusals.try_acquire() else { return false };
        let arrived = Instant::now();
        let mut last_attempt = confirmations.before_refusal.lock().await;
        if let Some((began, has_succeeded)) = *last_attempt {
            if began >= arrived {
                // That attempt has covered this call, too.
                return has_succeeded;
            }
            if !has_succeeded && began.elapsed() < REFUSAL_PAUSE {
                return false;
            }
        }
        let began = Instant::now();
        let has_succeeded = self.state(Freshness::Linearizable).await.is_ok();
        *last_attempt = Some((began, has_succeeded));
        has_succeeded
    }

    /// Returns the metadata for `Freshness::SinceStart`. Each call tries to catch up with the
    /// leader of the metadata, until one call has succeeded. Later calls return the local copy at
    /// once.
    async fn state_since_start(&self) -> Result<Arc<State>, Error> {
        let has_caught_up = &self.confirmations().has_caught_up;
        if !has_caught_up.load(Ordering::Relaxed) {
            match self.proposer().catch_up(Instant::now() + CATCH_UP_TIMEOUT).await {
                Ok(true) => has_caught_up.store(true, Ordering::Relaxed),
                // The leader has answered, and this node is still applying its entries.
                Ok(false) => return Err(Error::Starting),
                // Partitions with a majority must stay usable while the metadata has no leader.
                Err(_) => {}
            }
        }
        self.local_state()
    }

    /// Returns metadata with all changes that were committed at least `age_max` before `arrived`.
    /// Asks the leader of the metadata only if no request that began since then has succeeded.
    async fn state_younger_than(
        &self,
        age_max: Duration,
        arrived: Instant,
    ) -> Result<Arc<State>, Error> {
        let confirmations = self.confirmations();
        if confirmations.is_confirmed(arrived, age_max) {
            return Ok(self.node().state());
        }
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let Ok(_requesting) = timeout_at(deadline, confirmations.requesting.lock()).await else {
            return Err(Error::NoLeader);
        };
        // Another caller may have begun and finished a request while this caller waited.
        if !confirmations.is_confirmed(arrived, age_max) {
            // The answer covers only the changes from before the request, so its start counts.
            let began = Instant::now();
            match self.proposer().catch_up(deadline).await {
                Ok(true) => {}
                Ok(false) => {
                    return Err(Error::NotReady("this node is still applying the metadata"));
                }
                Err(_) => return Err(Error::NoLeader),
            }
            *confirmations.confirmed_at() = Some(began);
        }
        Ok(self.node().state())
    }
}
