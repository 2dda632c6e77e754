//! A simulated operating system, in which real servers and clients run reproducibly.
//!
//! A server is unpredictable only because of what it gets from the operating system: the order of
//! its threads, the time, the network and random numbers. The test program therefore defines its
//! own versions of these functions of the C library, and answers them from one seed. The server's
//! code is the same as in production, with all its threads.
//!
//! | file | purpose |
//! |---|---|
//! | `calls` | the functions of the C library. All `unsafe` code is there |
//! | `scheduler` | processes, threads and time |
//! | `network` | TCP connections between hosts, and their faults |
//! | `descriptors` | sockets, `epoll` and `eventfd` |
//!
//! # Invariants
//! * **Only one simulated thread runs at a time.** A thread runs until it waits, yields or wakes
//!   another thread. The seed then chooses the next thread.
//! * **Time passes only between these steps.** If all threads wait, the time jumps to the next
//!   timeout or packet.
//! * **A program runs one simulation.** Static variables would carry state from one simulation into
//!   the next.
//! * Other threads, such as that of the test runner, get the real functions.

mod calls;
mod descriptors;
mod network;
mod scheduler;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use quipu_testing::Rng;
use quipu_testing::rng::mix;

pub use self::calls::halt;
use self::descriptors::Descriptors;
pub use self::network::Network;
pub use self::scheduler::Pid;
use self::scheduler::{Event, ProcessState, Scheduler, ThreadId};

/// A machine, known by its address. No packet reaches the real network.
pub type Host = Ipv4Addr;

/// The host of the test itself, and of its clients.
pub const TEST_HOST: Host = Host::new(127, 0, 0, 1);

/// How often a thread of a busy host stands still when it reads the clock or wakes another thread,
/// in a thousand cases.
const STALLS: u64 = 10;

static KERNEL: Mutex<Option<Kernel>> = Mutex::new(None);

thread_local! {
    /// Set while a simulated thread runs code outside the kernel. So the kernel itself gets the
    /// real C library.
    static CURRENT: Cell<Option<ThreadId>> = const { Cell::new(None) };
}

struct Kernel {
    scheduler: Scheduler,
    network: Network,
    descriptors: Descriptors,
    /// The source of `getrandom`.
    rng: Rng,
    /// The error of each host's wall clock, in milliseconds.
    clock_offsets: BTreeMap<Host, i64>,
    /// The longest time for which a thread of each host has to wait for a processor.
    stalls: BTreeMap<Host, Duration>,
}

/// Makes the calling thread the first thread of a simulation, in a process on [`TEST_HOST`].
///
/// The thread must be new: a thread that has used a `HashMap` keeps the random keys of the real
/// system.
pub fn boot(seed: u64) {
    let mut rng = Rng::new(seed);
    let (scheduler, first) = Scheduler::new(Rng::new(rng.next()), TEST_HOST);
    let network = Network::new(Rng::new(rng.next()));
    let kernel = Kernel {
        scheduler,
        network,
        descriptors: Descriptors::default(),
        rng,
        clock_offsets: BTreeMap::new(),
        stalls: BTreeMap::new(),
    };
    assert!(lock().replace(kernel).is_none(), "a program can run only one simulation");
    CURRENT.set(Some(first));
}

/// Starts a process on a host. The process ends when `main` returns.
pub fn spawn(host: Host, main: impl FnOnce() + Send + 'static) -> Pid {
    let pid = with(|kernel, _| kernel.scheduler.add_process(host));
    thread::spawn(move || {
        with(|kernel, thread| kernel.scheduler.move_thread(thread, pid));
        // The process may have been killed or suspended already.
        yield_now();
        main();
        kill(pid);
    });
    pid
}

/// Ends a process like SIGKILL: none of its threads runs again, not even for a destructor. Its
/// sockets are closed.
pub fn kill(pid: Pid) {
    with(|kernel, _| {
        kernel.scheduler.set_state(pid, ProcessState::Ended);
        kernel.descriptors.close_all(pid, &mut kernel.network);
    });
    yield_now();
}

/// Suspends a process like SIGSTOP, or resumes it. Its host still accepts connections and data.
pub fn set_suspended(pid: Pid, is_suspended: bool) {
    let state = if is_suspended { ProcessState::Suspended } else { ProcessState::Running };
    with(|kernel, _| kernel.scheduler.set_state(pid, state));
}

pub fn has_ended(pid: Pid) -> bool {
    with(|kernel, _| kernel.scheduler.state(pid) == ProcessState::Ended)
}

/// Moves the calling thread into a new process on another host.
pub fn move_to(host: Host) {
    with(|kernel, thread| {
        let pid = kernel.scheduler.add_process(host);
        kernel.scheduler.move_thread(thread, pid);
    });
}

/// Lets the wall clock of a host go wrong by so many milliseconds.
pub fn set_clock_offset(host: Host, offset_ms: i64) {
    with(|kernel, _| kernel.clock_offsets.insert(host, offset_ms));
}

/// Makes a host busy: now and then, one of its threads stands still for up to `time_max`. Zero ends
/// the fault.
pub fn set_stalls(host: Host, time_max: Duration) {
    with(|kernel, _| kernel.stalls.insert(host, time_max));
}

/// Returns a new source of random numbers.
pub fn rng() -> Rng {
    with(|kernel, _| Rng::new(kernel.rng.next()))
}

/// Changes the faults of the network.
pub fn network<T>(change: impl FnOnce(&mut Network) -> T) -> T {
    with(|kernel, _| change(&mut kernel.network))
}

/// Returns the host of the calling thread, and the time since the start of the simulation.
pub fn here_and_now() -> (Host, Duration) {
    with(|kernel, thread| (kernel.scheduler.host(thread), kernel.scheduler.now()))
}

/// Returns a hash of all decisions of the scheduler and of all bytes on the network. Equal runs
/// have equal hashes.
pub fn fingerprint() -> u64 {
    with(|kernel, _| mix(kernel.scheduler.fingerprint()) ^ kernel.network.fingerprint())
}

fn lock() -> MutexGuard<'static, Option<Kernel>> {
    KERNEL.lock().expect("a panic ends the program")
}

/// Runs a function in the kernel, for the calling thread. Then wakes the threads whose descriptors
/// have become ready.
fn with<T>(run: impl FnOnce(&mut Kernel, ThreadId) -> T) -> T {
    let thread = CURRENT.take().expect("the thread is simulated");
    let mut kernel = lock();
    let booted = kernel.as_mut().expect("the kernel has booted");
    booted.network.set_time(booted.scheduler.now());
    let result = run(booted, thread);
    booted.wake_pollers();
    drop(kernel);
    CURRENT.set(Some(thread));
    result
}

/// Lets the scheduler choose a thread, which can be the calling thread again.
fn yield_now() {
    with(|kernel, thread| kernel.scheduler.make_ready(thread));
    switch();
}

/// Lets the calling thread stand still by chance, if its host is busy.
fn stall_sometimes() {
    let stall = with(|kernel, thread| {
        let time_max = *kernel.stalls.get(&kernel.scheduler.host(thread))?;
        let micros = time_max.as_micros() as u64;
        let time = (micros > 0 && kernel.rng.chance(STALLS)).then(|| kernel.rng.below(micros))?;
        Some((thread, kernel.scheduler.now() + Duration::from_micros(time)))
    });
    if let Some((thread, end)) = stall {
        wait(Event::Never(thread), Some(end));
    }
}

/// Waits for an event, at most until `deadline`. Returns false after a timeout.
fn wait(event: Event, deadline: Option<Duration>) -> bool {
    with(|kernel, thread| kernel.scheduler.block(thread, event, deadline));
    switch();
    with(|kernel, thread| !kernel.scheduler.has_timed_out(thread))
}

/// Runs other threads until the scheduler chooses the calling thread.
fn switch() {
    let thread = CURRENT.take().expect("the thread is simulated");
    if run_next() != thread {
        wait_for_turn(thread);
    }
    CURRENT.set(Some(thread));
}

/// Chooses the next thread, and lets it run.
fn run_next() -> ThreadId {
    let mut kernel = lock();
    let booted = kernel.as_mut().expect("the kernel has booted");
    let next = booted.choose();
    let turn = booted.scheduler.turn(next);
    drop(kernel);
    turn.notify_one();
    next
}

fn wait_for_turn(thread: ThreadId) {
    let kernel = lock();
    let turn = kernel.as_ref().expect("the kernel has booted").scheduler.turn(thread);
    let is_waiting = |kernel: &mut Option<Kernel>| {
        kernel.as_ref().is_some_and(|kernel| kernel.scheduler.running() != thread)
    };
    drop(turn.wait_while(kernel, is_waiting));
}

impl Kernel {
    /// Returns the next thread to run. Advances the time until there is one.
    fn choose(&mut self) -> ThreadId {
        loop {
            self.network.set_time(self.scheduler.now());
            self.network.deliver();
            self.wake_pollers();
            if let Some(thread) = self.scheduler.choose() {
                return thread;
            }
            self.scheduler.skip_idle_time(self.network.next_arrival());
        }
    }

    fn wake_pollers(&mut self) {
        for epoll in self.descriptors.take_ready_pollers(&mut self.network) {
            self.scheduler.wake(Event::Poll(epoll), 1);
        }
    }
}
