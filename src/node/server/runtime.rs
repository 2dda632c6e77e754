//! The async runtime of a server.
//!
//! A container or a user can have a limit of threads. A node that could not start all threads that
//! it may ever need does not start. Threads for blocking work begin when there is work for them,
//! and end when they are idle: the allocator keeps memory for each of them. If the system starts no
//! more threads, the work waits for those that exist.
//!
//! INVARIANT: one such thread always exists, because `capacity` needs it every second. Without any,
//! the runtime would panic.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Runtime};

/// Threads for work that blocks: 16 reads from the disk, two checks of batches, one thread for each
/// background task, and the rest for look-ups of host names, which can take seconds.
const BLOCKING_THREADS: usize = 64;
/// Time for which idle threads are kept.
const KEEP_ALIVE: Duration = Duration::from_secs(3);

/// Starts a runtime.
///
/// # Errors
/// The system's error if it does not allow so many threads.
pub fn start_runtime() -> io::Result<Runtime> {
    let workers = thread::available_parallelism().map_or(1, usize::from);
    // The runtime panics if it cannot start its threads.
    check_threads(workers + BLOCKING_THREADS)?;
    let mut builder = Builder::new_multi_thread();
    builder.enable_all().worker_threads(workers);
    builder.max_blocking_threads(BLOCKING_THREADS).thread_keep_alive(KEEP_ALIVE);
    builder.build()
}

/// Starts `count` threads and ends them again.
fn check_threads(count: usize) -> io::Result<()> {
    let (release, held) = mpsc::sync_channel::<()>(0);
    let held = Arc::new(Mutex::new(held));
    let start = |_| {
        let held = held.clone();
        // The wait ends when `release` is dropped.
        let wait = move || drop(held.lock().map(|held| held.recv()));
        thread::Builder::new().spawn(wait)
    };
    let started = (0..count).map(start).collect::<io::Result<Vec<_>>>();
    drop(release);
    started?.into_iter().for_each(|thread| drop(thread.join()));
    Ok(())
}
