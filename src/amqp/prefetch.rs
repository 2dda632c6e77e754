//! Prefetch counts: limits for the unacknowledged deliveries of a consumer, and of a channel.
//!
//! A node takes a [`Credit`] for each message before it leases the message. So no message waits in
//! a node for one consumer while a consumer on another node is idle.

use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;

/// Tasks that wait for the same event, in the order in which they have begun to wait.
#[derive(Debug, Default)]
pub(super) struct Waiters(Vec<Arc<Notify>>);

/// A limit for unacknowledged deliveries.
#[derive(Debug)]
pub(super) struct Prefetch(Mutex<State>);

/// The right to one unacknowledged delivery. It returns to its limit when it is dropped.
#[derive(Debug)]
pub(super) struct Credit(Arc<Prefetch>);

#[derive(Debug)]
struct State {
    max: usize,
    /// The number of credits. It can exceed `max` after a client has lowered the limit.
    used: usize,
    waiters: Waiters,
}

impl Waiters {
    /// Adds a task at the end, also if it waits already. So the queue that has just delivered a
    /// message is the last one to hear of the next credit.
    pub(super) fn add(&mut self, waiter: &Arc<Notify>) {
        self.0.retain(|known| !Arc::ptr_eq(known, waiter));
        self.0.push(waiter.clone());
    }

    pub(super) fn wake_all(&mut self) {
        for waiter in self.0.drain(..) {
            waiter.notify_one();
        }
    }
}

impl Prefetch {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { max, used: 0, waiters: Waiters::default() })))
    }

    pub(super) fn set_max(&self, max: usize) {
        let mut state = self.lock();
        state.max = max;
        state.waiters.wake_all();
    }

    /// Returns true if a credit is free. Otherwise, notifies `waiter` later.
    pub(super) fn has_room(&self, waiter: &Arc<Notify>) -> bool {
        self.lock().has_room(waiter)
    }

    /// Takes a credit if one is free. Otherwise, notifies `waiter` later.
    pub(super) fn take(self: &Arc<Self>, waiter: &Arc<Notify>) -> Option<Credit> {
        let mut state = self.lock();
        if !state.has_room(waiter) {
            return None;
        }
        state.used += 1;
        Some(Credit(self.clone()))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no thread panics with the lock")
    }
}

impl State {
    fn has_room(&mut self, waiter: &Arc<Notify>) -> bool {
        if self.used < self.max {
            return true;
        }
        self.waiters.add(waiter);
        false
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.used -= 1;
        state.waiters.wake_all();
    }
}
