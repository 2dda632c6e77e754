//! Processes, threads and time. Only bookkeeping: no function here blocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::RawFd;
use std::sync::{Arc, Condvar};
use std::time::Duration;

use quipu_testing::Rng;
use quipu_testing::rng::mix;

use super::Host;

/// The longest time that a step of a thread takes. Without it, a thread that yields in a loop would
/// stop the time.
const STEP_NANOS_MAX: u64 = 4_000;
/// How often a thread that wakes another thread is interrupted at that moment, in a thousand cases.
const PREEMPTIONS: u64 = 100;

/// The id of a simulated process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pid(usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ThreadId(usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessState {
    Running,
    Suspended,
    Ended,
}

/// Something that a thread waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// Never happens. A thread that sleeps waits for its own timeout.
    Never(ThreadId),
    /// A wake-up at this address. Locks, condition variables and channels use futexes.
    Futex(usize),
    /// A descriptor of this `epoll` instance becomes ready.
    Poll(RawFd),
    Exit(ThreadId),
}

/// * A thread is the running one, or is in `ready`, in `waiting` or in the `stopped` list of its
///   process, or has exited.
/// * No decision depends on the address of a futex, because addresses differ between runs.
pub(super) struct Scheduler {
    now: Duration,
    rng: Rng,
    processes: Vec<Process>,
    threads: Vec<Thread>,
    /// The threads by their `pthread_t`.
    handles: BTreeMap<libc::pthread_t, ThreadId>,
    running: ThreadId,
    ready: Vec<ThreadId>,
    waiting: BTreeMap<Event, VecDeque<ThreadId>>,
    deadlines: BTreeSet<(Duration, ThreadId)>,
    fingerprint: u64,
}

struct Process {
    host: Host,
    state: ProcessState,
    /// The threads that would be ready if the process were running.
    stopped: Vec<ThreadId>,
}

struct Thread {
    process: Pid,
    /// Notified when the thread may run.
    turn: Arc<Condvar>,
    wait: Option<(Event, Option<Duration>)>,
    has_timed_out: bool,
    has_exited: bool,
}

impl Scheduler {
    /// Creates a scheduler with one process, and returns the running thread of that process.
    pub(super) fn new(rng: Rng, host: Host) -> (Self, ThreadId) {
        let mut scheduler = Self {
            now: Duration::ZERO,
            rng,
            processes: Vec::new(),
            threads: Vec::new(),
            handles: BTreeMap::new(),
            running: ThreadId(0),
            ready: Vec::new(),
            waiting: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            fingerprint: 0,
        };
        let process = scheduler.add_process(host);
        let first = scheduler.add_thread(process);
        (scheduler, first)
    }

    pub(super) fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    pub(super) fn add_process(&mut self, host: Host) -> Pid {
        self.processes.push(Process { host, state: ProcessState::Running, stopped: Vec::new() });
        Pid(self.processes.len() - 1)
    }

    pub(super) fn state(&self, pid: Pid) -> ProcessState {
        self.processes[pid.0].state
    }

    /// Changes the state of a process, unless the process has ended.
    pub(super) fn set_state(&mut self, pid: Pid, state: ProcessState) {
        let process = &mut self.processes[pid.0];
        if process.state != ProcessState::Ended {
            process.state = state;
            self.ready.append(&mut process.stopped);
        }
    }

    /// Adds a thread that is not ready yet.
    pub(super) fn add_thread(&mut self, process: Pid) -> ThreadId {
        let turn = Arc::default();
        let thread = Thread { process, turn, wait: None, has_timed_out: false, has_exited: false };
        self.threads.push(thread);
        ThreadId(self.threads.len() - 1)
    }

    /// Makes a new thread ready, after the real system has created it.
    pub(super) fn start_thread(&mut self, thread: ThreadId, handle: libc::pthread_t) {
        self.handles.insert(handle, thread);
        self.make_ready(thread);
    }

    pub(super) fn move_thread(&mut self, thread: ThreadId, process: Pid) {
        self.threads[thread.0].process = process;
    }

    pub(super) fn exit_thread(&mut self, thread: ThreadId) {
        self.threads[thread.0].has_exited = true;
        self.wake(Event::Exit(thread), usize::MAX);
    }

    /// Returns the thread with this handle, unless the thread has exited.
    pub(super) fn live_thread(&self, handle: libc::pthread_t) -> Option<ThreadId> {
        self.handles.get(&handle).copied().filter(|thread| !self.threads[thread.0].has_exited)
    }

    pub(super) fn process(&self, thread: ThreadId) -> Pid {
        self.threads[thread.0].process
    }

    pub(super) fn host(&self, thread: ThreadId) -> Host {
        self.processes[self.process(thread).0].host
    }

    pub(super) fn running(&self) -> ThreadId {
        self.running
    }

    pub(super) fn turn(&self, thread: ThreadId) -> Arc<Condvar> {
        self.threads[thread.0].turn.clone()
    }

    pub(super) fn make_ready(&mut self, thread: ThreadId) {
        self.ready.push(thread);
    }

    pub(super) fn block(&mut self, thread: ThreadId, event: Event, deadline: Option<Duration>) {
        self.threads[thread.0].wait = Some((event, deadline));
        self.waiting.entry(event).or_default().push_back(thread);
        self.deadlines.extend(deadline.map(|deadline| (deadline, thread)));
    }

    /// Returns true if the last wait of a thread has ended at its deadline.
    pub(super) fn has_timed_out(&self, thread: ThreadId) -> bool {
        self.threads[thread.0].has_timed_out
    }

    /// Wakes up to `count_max` threads that wait for an event, and returns their number.
    pub(super) fn wake(&mut self, event: Event, count_max: usize) -> usize {
        let mut count = 0;
        while count < count_max
            && let Some(thread) = self.waiting.get(&event).map(|threads| threads[0])
        {
            self.unblock(thread, false);
            count += 1;
        }
        count
    }

    fn unblock(&mut self, thread: ThreadId, has_timed_out: bool) {
        let (event, deadline) = self.threads[thread.0].wait.take().expect("the thread waits");
        self.threads[thread.0].has_timed_out = has_timed_out;
        let threads = self.waiting.get_mut(&event).expect("the thread waits");
        threads.retain(|other| *other != thread);
        if threads.is_empty() {
            self.waiting.remove(&event);
        }
        if let Some(deadline) = deadline {
            self.deadlines.remove(&(deadline, thread));
        }
        self.make_ready(thread);
    }

    /// Returns true if the running thread should be interrupted now.
    pub(super) fn preempts(&mut self) -> bool {
        self.rng.chance(PREEMPTIONS)
    }

    /// Makes a random ready thread the running one. Returns `None` if no thread is ready.
    pub(super) fn choose(&mut self) -> Option<ThreadId> {
        while let Some(&(deadline, thread)) = self.deadlines.first()
            && deadline <= self.now
        {
            self.unblock(thread, true);
        }
        while !self.ready.is_empty() {
            let thread = self.ready.swap_remove(self.rng.below(self.ready.len() as u64) as usize);
            let process = &mut self.processes[self.threads[thread.0].process.0];
            if process.state != ProcessState::Running {
                process.stopped.push(thread);
                continue;
            }
            self.now += Duration::from_nanos(self.rng.below(STEP_NANOS_MAX));
            self.fingerprint = mix(self.fingerprint ^ thread.0 as u64) ^ self.now.as_nanos() as u64;
            self.running = thread;
            return Some(thread);
        }
        None
    }

    /// Advances the time to the next deadline, or to the arrival of a packet before it.
    ///
    /// # Panics
    /// If nothing can happen any more.
    pub(super) fn skip_idle_time(&mut self, next_arrival: Option<Duration>) {
        let next_deadline = self.deadlines.first().map(|(deadline, _)| *deadline);
        let next = next_deadline.into_iter().chain(next_arrival).min();
        self.now = self.now.max(next.expect("deadlock: all threads wait without a timeout"));
    }
}
