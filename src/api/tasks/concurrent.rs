//! Runs futures concurrently: a limited number at a time, or one task for each key of a changing
//! set.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Like [`futures_util::future::join_all`], but runs at most `limit` futures at a time.
///
/// With `StreamExt::buffered`, one slow future would keep all later ones from starting.
pub fn join_limited<F: Future<Output: Send> + Send>(
    limit: usize,
    futures: impl IntoIterator<Item = F, IntoIter: Send>,
) -> impl Future<Output = Vec<F::Output>> + Send {
    let futures = futures.into_iter();
    async move {
        let mut outputs = Vec::new();
        let mut running = FuturesUnordered::new();
        for (n, future) in futures.enumerate() {
            running.push(future.map(move |output| (n, output)));
            if running.len() >= limit {
                outputs.extend(running.next().await);
            }
        }
        while let Some(output) = running.next().await {
            outputs.push(output);
        }
        outputs.sort_unstable_by_key(|(n, _)| *n);
        outputs.into_iter().map(|(_, output)| output).collect()
    }
}

/// One task for each key of a changing set. All tasks are aborted when this value is dropped.
#[derive(Debug)]
pub struct TasksByKey<K> {
    running: HashMap<K, DropGuard>,
    tasks: JoinSet<()>,
}

impl<K> Default for TasksByKey<K> {
    fn default() -> Self {
        Self { running: HashMap::new(), tasks: JoinSet::new() }
    }
}

impl<K: Clone + Eq + Hash> TasksByKey<K> {
    /// Starts a task for each new key, and cancels the token of each task whose key is gone.
    /// The futures must come from a [`Runner`](super::Runner), which ends the node after a panic.
    pub fn update<F>(&mut self, keys: HashSet<K>, mut start: impl FnMut(K, CancellationToken) -> F)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        while self.tasks.try_join_next().is_some() {}
        self.running.retain(|key, _| keys.contains(key));
        for key in keys {
            self.running.entry(key).or_insert_with_key(|key| {
                let stop = CancellationToken::new();
                self.tasks.spawn(start(key.clone(), stop.clone()).map(drop));
                stop.drop_guard()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn a_slow_future_takes_one_place_and_keeps_the_position_of_its_output() {
        let events = &Mutex::new(String::new());
        let run = |(name, steps): (char, u32)| async move {
            events.lock().unwrap().push(name);
            for _ in 0..steps {
                tokio::task::yield_now().await;
            }
            events.lock().unwrap().push(name.to_ascii_uppercase());
            name
        };
        assert_eq!(join_limited(2, [('a', 9), ('b', 1), ('c', 1)].map(run)).await, ['a', 'b', 'c']);
        assert_eq!(*events.lock().unwrap(), "abBcCA");
    }
}
