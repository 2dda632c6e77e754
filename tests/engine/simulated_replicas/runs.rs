//! Runs many seeds in parallel and collects the results.

use std::fmt;
use std::panic::catch_unwind;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quipu_engine_testing::number_variable;

use super::plan::{Plan, QUEUE_SEEDS};
use super::tally::Tally;
use super::world::World;

/// Every seed that is a multiple of this number runs twice, to check that the results are equal.
pub const TWICE_EVERY: u64 = 100;
/// The run stops after this number of failures, unless `QUIPU_SIM_FAILURES` has another one.
const FAILURES_MAX: u64 = 20;

/// The configuration of a run.
#[derive(Debug, Clone, Copy)]
pub struct Runs {
    pub first: u64,
    pub count: u64,
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Report {
    pub seeds: u64,
    pub tally: Tally,
    pub failures: Vec<(u64, String)>,
    elapsed: Duration,
}

impl Runs {
    /// Runs all seeds.
    pub fn run(self) -> Report {
        let started = Instant::now();
        let next = AtomicU64::new(self.first);
        let failures_max = number_variable("QUIPU_SIM_FAILURES").unwrap_or(FAILURES_MAX);
        let report = Mutex::new(Report::default());
        std::thread::scope(|scope| {
            for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
                scope.spawn(|| {
                    loop {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        let failed = report.lock().unwrap().failures.len() as u64;
                        if seed >= self.first + self.count || failed >= failures_max {
                            break;
                        }
                        let result = run_seed(seed);
                        print_failure(seed, &result);
                        report.lock().unwrap().add(seed, result, started);
                    }
                });
            }
        });
        let mut report = report.into_inner().unwrap();
        report.elapsed = started.elapsed();
        report
    }
}

/// Runs one seed, and some seeds twice. Returns an error if it failed.
pub fn run_seed(seed: u64) -> Result<Tally, String> {
    let (tally, trace) = run_once(seed)?;
    if seed.is_multiple_of(TWICE_EVERY) {
        let (_, again) = run_once(seed)?;
        if trace != again {
            return Err(format!("two runs differ: {trace:#018x} and {again:#018x}"));
        }
    }
    Ok(tally)
}

/// Returns the counters and a hash of all events.
fn run_once(seed: u64) -> Result<(Tally, u64), String> {
    let run = || {
        let mut world = World::new(seed);
        let trace = world.run();
        (world.tally, trace)
    };
    catch_unwind(run).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        text.unwrap_or_else(|| "a panic without a message".to_owned())
    })
}

fn print_failure(seed: u64, result: &Result<Tally, String>) {
    if let Err(why) = result {
        eprintln!("seed {seed} failed: {why}");
    }
}

impl Report {
    fn add(&mut self, seed: u64, result: Result<Tally, String>, started: Instant) {
        self.seeds += 1;
        match result {
            Ok(tally) => self.tally.merge(&tally),
            Err(why) => self.failures.push((seed, why)),
        }
        if self.seeds.is_multiple_of(5_000) {
            let seeds = self.seeds;
            let failures = self.failures.len();
            eprintln!("{seeds} seeds in {:?}, {failures} failed", started.elapsed());
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.tally.get("simulated-ms") as f64 / 3_600_000.0;
        let seeds = self.seeds;
        let failures = self.failures.len();
        writeln!(f, "{seeds} seeds, {hours:.1} simulated hours, {failures} failures,")?;
        writeln!(f, "in {:.1?}", self.elapsed)?;
        self.tally.write(f)?;
        for (seed, why) in &self.failures {
            writeln!(f, "seed {seed} failed: {why}")?;
            writeln!(f, "  {:?}", Plan::draw(*seed))?;
            // Each test adds the first seed of its kind, which is a multiple of this number.
            let own = seed % QUEUE_SEEDS;
            let test = std::thread::current().name().unwrap_or_default().to_owned();
            writeln!(f, "  QUIPU_SEED={own} QUIPU_SIM_SEEDS=1 cargo test --test engine {test}")?;
        }
        Ok(())
    }
}
