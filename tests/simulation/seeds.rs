//! Runs the seeds of a test.
//!
//! A program can run only one simulation. So a test starts its own program again for each seed,
//! with the seed in the variable `QUIPU_SIMULATE`. In that child, the same test runs the
//! simulation.

use std::process::{Command, Output};
use std::sync::{Condvar, LazyLock, Mutex};
use std::time::{Duration, Instant};
use std::{env, fmt, io, panic, thread};

use anyhow::{Result, bail, ensure};
use futures_util::future::LocalBoxFuture;
use quipu_testing::rng::mix;
use quipu_testing::{number_variable, seed, tls};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::task::LocalSet;
use tokio::time::timeout;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::kernel;

const CHILD_SEED: &str = "QUIPU_SIMULATE";
/// The real time and the simulated time after which a run counts as hanging.
const RUN_TIME_MAX: &str = "10m";
const SIMULATED_TIME_MAX: Duration = Duration::from_mins(10);
/// The exit status of the program `timeout`.
const TIMED_OUT: i32 = 124;
const PRINTED_LINES: usize = 25;

/// The log of all nodes, for tests that expect a line.
pub static LOG: Mutex<String> = Mutex::new(String::new());
/// The processors on which no simulation runs.
static FREE_PROCESSORS: LazyLock<Mutex<Vec<usize>>> = LazyLock::new(|| {
    let allowed = sched_getaffinity(None).expect("a thread can ask for its processors");
    Mutex::new((0..CpuSet::MAX_CPU).filter(|processor| allowed.is_set(*processor)).collect())
});
static PROCESSOR_FREED: Condvar = Condvar::new();

/// Makes an `async fn` a test that runs in the simulation with one seed: `#[apply(simulated)]`.
macro_rules! simulated {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        $(#[$attribute])*
        #[test]
        fn $name() {
            $crate::seeds::Seeds { count: 1, is_repeated: false }.run(async || $body);
        }
    };
}

/// The body of a test. With a generic type instead, each of the hundreds of tests would compile its
/// own copy of the runtime and the logger, which takes minutes.
type Scenario = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

pub struct Seeds {
    /// The default number of seeds.
    pub count: u64,
    /// Runs each seed twice, and compares the logs.
    pub is_repeated: bool,
}

impl Seeds {
    /// Runs a scenario with each seed, on all processors. Fails at the end if the scenario has
    /// panicked with any seed.
    pub fn run(&self, scenario: impl AsyncFnOnce() + Send + 'static) {
        self.run_boxed(Box::new(|| Box::pin(async { scenario().await })));
    }

    fn run_boxed(&self, scenario: Scenario) {
        if let Some(seed) = number_variable(CHILD_SEED) {
            let _ = thread::spawn(move || simulate(seed, scenario)).join();
            unreachable!("a simulation ends the program");
        }
        let test = thread::current().name().expect("the thread of a test has its name").to_owned();
        let count = number_variable("QUIPU_SIM_SEEDS").unwrap_or(self.count);
        let failures_max = number_variable("QUIPU_SIM_FAILURES").unwrap_or(20) as usize;
        assert!(count > 0 && failures_max > 0, "no seed would run");
        let seeds = Mutex::new(seed()..seed() + count);
        let failed = Mutex::new(Vec::new());
        let next_seed =
            || seeds.lock().unwrap().next().filter(|_| failed.lock().unwrap().len() < failures_max);
        let work = || {
            while let Some(seed) = next_seed() {
                if let Err(error) = on_one_processor(|| self.check(&test, seed, count == 1)) {
                    let tls = env::var_os("QUIPU_TEST_TLS").map_or("", |_| "QUIPU_TEST_TLS=1 ");
                    let variables = format!("{tls}QUIPU_SEED={seed} QUIPU_SIM_SEEDS=1");
                    let command = format!("{variables} bash tests/run simulation {test} --exact");
                    println!("seed {seed} failed: {error}\nTo repeat it: {command}\n");
                    failed.lock().unwrap().push(seed);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
                scope.spawn(work);
            }
        });
        let failed = failed.into_inner().unwrap();
        assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
    }

    fn check(&self, test: &str, seed: u64, prints_log: bool) -> Result<()> {
        let started = Instant::now();
        let Output { status, stdout, stderr } = run_child(test, seed)?;
        let log = String::from_utf8_lossy(&stdout);
        let lines: Vec<_> = log.lines().collect();
        let errors = String::from_utf8_lossy(&stderr);
        let tail = lines[lines.len().saturating_sub(PRINTED_LINES)..].join("\n");
        let shown = if prints_log { &*log } else { &tail };
        ensure!(status.code() != Some(TIMED_OUT), "no end after {RUN_TIME_MAX}\n{shown}");
        ensure!(status.success(), "{status}; the log ends with\n{shown}\n{errors}");
        ensure!(!log.contains(tls::SECRET), "the log has a secret");
        if let Some(line) = lines.iter().find(|line| line.contains("a replica stopped")) {
            bail!("no fault may stop a replica: {line}");
        }
        print!("{}{errors}", if prints_log { shown } else { "" });
        let last = lines.last().filter(|last| last.contains("fingerprint"));
        let last = last.ok_or_else(|| anyhow::anyhow!("the simulation has not run"))?;
        println!("seed {seed}: {last}, in {:.1?}", started.elapsed());
        if self.is_repeated {
            let again = run_child(test, seed)?.stdout;
            let again = String::from_utf8_lossy(&again);
            let difference = log.lines().zip(again.lines()).find(|(first, second)| first != second);
            ensure!(log == again, "two runs differ: {difference:#?}");
        }
        Ok(())
    }
}

/// Binds the calling thread, and the programs that it starts, to a free processor.
///
/// Only one thread of a simulation runs at a time. If each wakes the next one on another processor,
/// a run takes half as long again.
fn on_one_processor<T>(run: impl FnOnce() -> T) -> T {
    let free = PROCESSOR_FREED.wait_while(FREE_PROCESSORS.lock().unwrap(), |free| free.is_empty());
    let processor = free.unwrap().pop().unwrap();
    let mut set = CpuSet::new();
    set.set(processor);
    sched_setaffinity(None, &set).expect("the processor is allowed");
    let result = panic::catch_unwind(panic::AssertUnwindSafe(run));
    FREE_PROCESSORS.lock().unwrap().push(processor);
    PROCESSOR_FREED.notify_one();
    result.unwrap_or_else(|panic| panic::resume_unwind(panic))
}

fn run_child(test: &str, seed: u64) -> Result<Output> {
    let mut child = Command::new("timeout");
    child.args(["--foreground", RUN_TIME_MAX]).arg(env::current_exe()?);
    // With one thread, the test runner prints no warnings about the real time.
    child.args([test, "--exact", "--include-ignored", "--nocapture", "--test-threads=1"]);
    Ok(child.env(CHILD_SEED, seed.to_string()).envs(crate::bucket::store::ENVIRONMENT).output()?)
}

/// Runs a scenario in the calling thread, which must be new, and ends the program.
fn simulate(seed: u64, scenario: Scenario) {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| kernel::halt(101, || print(panic))));
    let selected = env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned());
    let selected: Targets = selected.parse().expect("RUST_LOG has levels and targets");
    // The parent searches the errors in the log.
    let level = selected.default_level().unwrap_or(LevelFilter::ERROR);
    let selected = selected.with_default(level.max(LevelFilter::ERROR));
    let timer: fn(&mut Writer<'_>) -> fmt::Result = |line| {
        let (host, now) = kernel::here_and_now();
        write!(line, "{:>9.3} {host}", now.as_secs_f64())
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_timer(timer)
        .with_writer(io::stdout.and(|| ReplicaFiles));
    tracing_subscriber::registry().with(lines).with(selected).init();

    kernel::boot(mix(seed));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let limited = async { timeout(SIMULATED_TIME_MAX, scenario()).await };
    LocalSet::new().block_on(&runtime, limited).expect("the test ends within 10 simulated minutes");
    let (_, now) = kernel::here_and_now();
    let fingerprint = kernel::fingerprint();
    kernel::halt(0, || println!("simulated {now:.0?} with the fingerprint {fingerprint:016x}"));
}

/// Appends to [`LOG`].
struct ReplicaFiles;

impl io::Write for ReplicaFiles {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LOG.lock().unwrap().push_str(&String::from_utf8_lossy(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
