//! The `quipu` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(feature = "mimalloc")]
    allocator::return_free_memory();
    quipu::cli::main()
}

#[cfg(feature = "mimalloc")]
mod allocator {
    use std::thread;
    use std::time::Duration;

    /// Gives back to the system what a burst took. glibc's allocator keeps it for as long as the
    /// process lives: batches are allocated by one thread and freed by another.
    #[global_allocator]
    static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

    const INTERVAL: Duration = Duration::from_secs(10);

    // SAFETY: this is the declaration in mimalloc.h. Any thread may call the function at any time.
    #[allow(unsafe_code, reason = "the crate of mimalloc has no safe form of this function")]
    unsafe extern "C" {
        safe fn mi_collect(force: bool);
    }

    /// Starts a thread that returns free memory to the system. The allocator does that only while
    /// it frees more.
    pub(super) fn return_free_memory() {
        let collect = || {
            loop {
                thread::sleep(INTERVAL);
                mi_collect(true);
            }
        };
        // Without the thread, an idle process only keeps more memory.
        drop(thread::Builder::new().name("quipu-memory".to_owned()).spawn(collect));
    }
}
