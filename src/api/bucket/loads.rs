//! A cache of values that tasks load in the background.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use tokio::time::Instant;

use crate::error::BucketError;

/// The time for which a failure is returned without a new attempt.
const FAILURE_TIME: Duration = Duration::from_secs(1);

pub(super) type Load<V> = Shared<BoxFuture<'static, Result<V, BucketError>>>;

/// Values by key. A load outlives the request that has begun it, so a caller may give up at any
/// time and ask again later.
#[derive(Debug)]
pub(super) struct Loads<K, V>(Mutex<HashMap<K, Slot<V>>>);

#[derive(Debug)]
struct Slot<V> {
    load: Load<V>,
    begun_at: Instant,
    used_at: Instant,
}

impl<K, V> Default for Loads<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash + Copy, V: Clone + Send + Sync + 'static> Loads<K, V> {
    /// Returns the load of a key. Starts the future of `begin` if there is none.
    pub(super) fn get<F>(&self, key: K, begin: impl FnOnce() -> F) -> Load<V>
    where
        F: Future<Output = Result<V, BucketError>> + Send + 'static,
    {
        let now = Instant::now();
        let mut slots = self.lock();
        let slot = slots.entry(key).or_insert_with(|| {
            let load = begin().boxed().shared();
            tokio::spawn(load.clone());
            Slot { load, begun_at: now, used_at: now }
        });
        slot.used_at = now;
        let load = slot.load.clone();
        // Each failure is returned at least once.
        if matches!(load.peek(), Some(Err(_))) && now > slot.begun_at + FAILURE_TIME {
            slots.remove(&key);
        }
        load
    }

    /// Returns a value if it is loaded already.
    pub(super) fn peek(&self, key: &K) -> Option<V> {
        self.lock().get(key)?.load.peek()?.clone().ok()
    }

    /// Replaces a loaded value, or removes it if `change` returns `None`.
    pub(super) fn update(&self, key: &K, change: impl FnOnce(&V) -> Option<V>) {
        let mut slots = self.lock();
        let Some(slot) = slots.get_mut(key) else { return };
        let Some(Ok(value)) = slot.load.peek() else { return };
        match change(value) {
            Some(value) => {
                slot.load = std::future::ready(Ok(value)).boxed().shared();
                // `peek` sees the value of a shared future only after a poll.
                drop(slot.load.clone().now_or_never());
            }
            None => drop(slots.remove(key)),
        }
    }

    /// Forgets the finished loads that were not used for some time.
    pub(super) fn sweep(&self, idle: Duration) {
        self.lock().retain(|_, slot| {
            slot.used_at.elapsed() < idle || slot.load.clone().now_or_never().is_none()
        });
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<K, Slot<V>>> {
        self.0.lock().expect("no thread panics with the lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_of_several_updates_counts() {
        let loads = Loads::default();
        loads.get("key", || async { Ok(1) }).await.unwrap();
        for _ in 0..2 {
            loads.update(&"key", |count| Some(count + 1));
        }
        assert_eq!(loads.peek(&"key"), Some(3));
    }
}
