//! Computations about records. Long ones run on other threads, so that they delay no other call.

use std::cell::RefCell;
use std::future::{Ready, ready};
use std::sync::Arc;

use futures_util::future::{BoxFuture, Either};
use quipu_protocol::batch::Scratch;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::Error;

/// Computations that decompress or copy more bytes run on other threads. That many take less than a
/// millisecond.
const COMPUTED_HERE_MAX: usize = 256 << 10;

thread_local! {
    /// Space for the decompressed records of short computations.
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// The result of a computation, or its end on another thread.
pub(crate) type Computation<T> =
    Either<Ready<Result<T, Error>>, BoxFuture<'static, Result<T, Error>>>;

/// A limit for the number of threads that do one kind of work. A cheap clone.
#[derive(Debug, Clone)]
pub struct ThreadBudget(Arc<Semaphore>);

impl ThreadBudget {
    pub fn new(threads_max: usize) -> Self {
        Self(Arc::new(Semaphore::new(threads_max)))
    }

    /// Runs a computation about records: at once, or on another thread if it takes long. `bytes` is
    /// the number of bytes that it decompresses or copies. Checksums and the search for the ends of
    /// records take a tenth of the time, so they do not count.
    ///
    /// The computation gets a buffer for decompressed records.
    pub(crate) fn compute<T: Send + 'static>(
        &self,
        bytes: usize,
        computation: impl FnOnce(&mut Scratch) -> Result<T, Error> + Send + 'static,
    ) -> Computation<T> {
        if bytes <= COMPUTED_HERE_MAX {
            return Either::Left(ready(SCRATCH.with_borrow_mut(computation)));
        }
        let threads = self.clone();
        let computation = move || computation(&mut Scratch::default());
        Either::Right(Box::pin(async move { threads.run(computation).await? }))
    }

    /// Runs `work` on another thread, once the limit allows it.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let permit = self.0.clone().acquire_owned().await.map_err(|_| Error::Draining)?;
        // The permit is held until the work ends, even if no caller waits for it any more.
        let with_permit = move || {
            let _permit = permit;
            work()
        };
        let done = spawn_blocking(with_permit).await;
        done.map_err(|_| Error::Unexpected("work on another thread has ended early"))
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn only_long_computations_run_on_another_thread() {
        // The free threads, the bytes, and whether the computation runs in the caller's thread.
        let cases = [
            (1, 0, true),
            (1, COMPUTED_HERE_MAX, true),
            (0, COMPUTED_HERE_MAX, true),
            (1, COMPUTED_HERE_MAX + 1, false),
            (1, usize::MAX, false),
        ];
        for (threads, bytes, runs_here) in cases {
            let computation =
                ThreadBudget::new(threads).compute(bytes, |_| Ok(thread::current().id()));
            let thread = computation.await.unwrap();
            assert_eq!(thread == thread::current().id(), runs_here, "{bytes} bytes");
        }
    }

    #[tokio::test]
    async fn work_counts_for_the_limit_after_its_caller_has_left() {
        let threads = ThreadBudget::new(1);
        let (end, ended) = std::sync::mpsc::sync_channel::<()>(0);
        assert!(threads.run(move || ended.recv()).now_or_never().is_none());
        assert_eq!(threads.0.available_permits(), 0);
        drop(end);
        threads.run(|| ()).await.unwrap();
    }
}
