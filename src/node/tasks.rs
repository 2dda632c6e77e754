//! Runs futures concurrently, and blocking work on other threads.
//!
//! These functions box their work, unlike those of `tokio` and `futures_util`. So the compiler generates the code for tasks
//! once, and not for each caller.

use std::any::Any;
use std::sync::Mutex;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

/// Like [`tokio::spawn`].
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}

/// Like [`tokio::task::spawn_blocking`]. The work begins at once, and continues if the future is dropped.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Unpin {
    let work: Box<dyn FnOnce() -> Output + Send> = Box::new(|| Box::new(work()));
    let typed = |output: Output| *output.downcast().expect("the work returns this type");
    tokio::task::spawn_blocking(work).map_ok(typed)
}

/// Runs all futures at the same time. They begin in their order, and their outputs have this order.
pub(crate) fn join_all<F: Future<Output: Send> + Send>(
    futures: impl IntoIterator<Item = F, IntoIter: Send>,
) -> impl Future<Output = Vec<F::Output>> + Send {
    join_limited(usize::MAX, futures)
}

/// Like [`join_all`], but runs at most `limit` futures at a time.
pub(crate) fn join_limited<F: Future<Output: Send> + Send>(
    limit: usize,
    futures: impl IntoIterator<Item = F, IntoIter: Send>,
) -> impl Future<Output = Vec<F::Output>> + Send {
    let futures = futures.into_iter();
    async move {
        let outputs = Mutex::new(Vec::new());
        let lock = || outputs.lock().expect("no holder of the outputs panics");
        let mut running = FuturesUnordered::new();
        for (n, future) in futures.enumerate() {
            lock().push(None);
            running.push(future.map(move |output| lock()[n] = Some(output)).boxed());
            if running.len() >= limit {
                running.next().await;
            }
        }
        while running.next().await.is_some() {}
        lock().iter_mut().map(|output| output.take().expect("each future has ended")).collect()
    }
}

#[cfg(test)]
mod tests {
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
