//! Comparisons: the raw floor and Quipu do the same work in turns.
//!
//! The speed of a shared machine changes from second to second. So each sample times one lap of
//! *every* side, one after the other. The ratio at the end compares medians over laps with the same
//! conditions.

use std::fs;
use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, SamplingMode, Throughput};
use serde_json::json;

/// The environment variable with the path of a file for the results, as JSON.
const JSON: &str = "QUIPU_BENCH_JSON";

/// Maximum time for which a lap waits until the servers have finished earlier work.
const REST_MAX: Duration = Duration::from_secs(10);
/// The time for which the machine has to be idle, and the idle share of it.
const REST: Duration = Duration::from_millis(300);
const IDLE_MIN: f64 = 0.9;

/// Takes few long samples, because servers that write to a disk have slow seconds now and then.
pub fn of_servers() -> Criterion {
    Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(5))
        .without_plots()
        .configure_from_args()
}

/// A comparison, and the work of one lap.
pub struct Comparison {
    /// First part of the benchmark ids.
    pub group: &'static str,
    /// The parameters, the second part.
    pub parameters: String,
    /// The number of operations in a lap. In a race, it only sets the scale of `bytes`.
    pub operations: u64,
    /// The payload of these operations in bytes. 0 if no throughput is measured.
    pub bytes: u64,
    /// The minimum speed of Quipu relative to the floor.
    pub target: f64,
}

/// Does one lap and returns the measured time.
pub type Lap<'a> = &'a mut dyn FnMut() -> Duration;

/// The work of a lap with a fixed duration.
#[derive(Debug, Clone, Copy)]
pub struct Work {
    pub operations: u64,
    pub took: Duration,
    /// The latency of single operations, if the lap measures it.
    pub latency: Option<Latency>,
    /// The processor time of the servers, if the lap measures it.
    pub processor_time: Option<Duration>,
}

impl Work {
    /// Creates the work of a lap that measures no latency.
    pub fn new(operations: u64, took: Duration) -> Self {
        Self { operations, took, latency: None, processor_time: None }
    }

    fn nanos_each(&self) -> f64 {
        self.took.as_secs_f64() * 1e9 / self.operations as f64
    }
}

/// The median and the 99th percentile of the time that an operation takes.
#[derive(Debug, Clone, Copy)]
pub struct Latency {
    pub median: Duration,
    pub p99: Duration,
}

impl Latency {
    /// Returns the median of each figure over some laps, if they have latencies.
    fn of(laps: &[Work]) -> Option<Self> {
        let latencies = laps.iter().filter_map(|lap| lap.latency);
        let (mut medians, mut p99s): (Vec<_>, Vec<_>) =
            latencies.map(|latency| (latency.median, latency.p99)).unzip();
        if medians.is_empty() {
            return None;
        }
        Some(Self { median: median(&mut medians), p99: median(&mut p99s) })
    }

    fn in_words(latency: Option<Self>) -> String {
        let Some(Self { median, p99 }) = latency else { return String::new() };
        let [median, p99] = [median, p99].map(|time| time.as_secs_f64() * 1e3);
        format!("  latency: median {median:.1} ms, p99 {p99:.1} ms")
    }
}

/// Does as much work as possible in a lap of the given duration. Returns `None` after a permanent
/// failure.
pub type TimedLap<'a> = &'a mut dyn FnMut() -> Option<Work>;

/// The results so far.
#[derive(Default)]
pub struct Scoreboard {
    lines: Vec<Line>,
    figures: Vec<Figure>,
}

/// The result of one side of a comparison.
pub struct Line {
    id: String,
    /// The median time for an operation; `None` if the side failed.
    pub nanos: Option<f64>,
    pub latency: Option<Latency>,
    /// The median processor time of the servers for an operation.
    pub processor_nanos: Option<f64>,
    bytes_per_second: Option<f64>,
    ratio: Option<f64>,
    target: Option<f64>,
}

/// A single measured value.
struct Figure {
    id: &'static str,
    value: f64,
    unit: &'static str,
    at_most: f64,
}

impl Scoreboard {
    /// Runs one benchmark for each side, in turns. The first side is the floor. The target applies
    /// to all other sides whose name starts with `quipu`.
    pub fn compare(
        &mut self,
        criterion: &mut Criterion,
        comparison: &Comparison,
        sides: &mut [(&str, Lap<'_>)],
    ) {
        let mut laps = vec![Vec::new(); sides.len()];
        let mut group = criterion.benchmark_group(comparison.group);
        group.sampling_mode(SamplingMode::Flat).throughput(Throughput::Bytes(comparison.bytes));
        for chosen in 0..sides.len() {
            let id = BenchmarkId::new(&comparison.parameters, sides[chosen].0);
            group.bench_function(id, |bencher| {
                bencher.iter_custom(|count| {
                    let before = laps[chosen].len();
                    (0..count).for_each(|_| run_lap_each(sides, &mut laps));
                    laps[chosen][before..].iter().sum()
                });
            });
        }
        group.finish();
        let work = |took| Work::new(comparison.operations, took);
        let laps: Vec<Vec<_>> =
            laps.into_iter().map(|side| side.into_iter().map(work).collect()).collect();
        self.note(comparison, sides, &laps);
    }

    /// Compares sides with very different speeds, so all laps have the same duration. After a first
    /// round that does not count, each round has a lap of every side. A lap begins when all servers
    /// have finished the work of earlier laps, such as rewriting a file, deleting old records or
    /// compaction.
    ///
    /// A side that fails has no more laps, and the table shows that.
    pub fn race(
        &mut self,
        comparison: &Comparison,
        sides: &mut [(&str, TimedLap<'_>)],
        rounds: usize,
    ) {
        let mut laps = vec![Vec::new(); sides.len()];
        let mut failed = vec![false; sides.len()];
        for round in 0..=rounds {
            for (n, (name, lap)) in sides.iter_mut().enumerate() {
                if failed[n] {
                    continue;
                }
                rest();
                let label = format!("{} {round}/{rounds}: {name}", comparison.group);
                let Some(work) = lap() else {
                    eprintln!("{label} failed");
                    laps[n].clear();
                    failed[n] = true;
                    continue;
                };
                let nanos = work.nanos_each();
                let latency = Latency::in_words(work.latency);
                eprintln!("{label} {:.0}/s, {}{latency}", 1e9 / nanos, in_words(nanos));
                if round > 0 {
                    laps[n].push(work);
                }
            }
        }
        self.note(comparison, sides, &laps);
    }

    /// Records the laps of each side. A side without laps has failed.
    fn note<L>(&mut self, comparison: &Comparison, sides: &[(&str, L)], laps: &[Vec<Work>]) {
        if laps.iter().all(Vec::is_empty) {
            return;
        }
        let median_nanos = |laps: &Vec<Work>| {
            let mut nanos: Vec<f64> = laps.iter().map(Work::nanos_each).collect();
            (!nanos.is_empty()).then(|| median(&mut nanos))
        };
        let medians: Vec<Option<f64>> = laps.iter().map(median_nanos).collect();
        let operation_bytes = comparison.bytes as f64 / comparison.operations as f64;
        for (n, (name, _)) in sides.iter().enumerate() {
            let is_ours = name.starts_with("quipu");
            self.lines.push(Line {
                id: format!("{}/{}/{name}", comparison.group, comparison.parameters),
                nanos: medians[n],
                latency: Latency::of(&laps[n]),
                processor_nanos: processor_nanos(&laps[n]),
                bytes_per_second: medians[n]
                    .filter(|_| comparison.bytes > 0)
                    .map(|nanos| operation_bytes * 1e9 / nanos),
                ratio: medians[0].zip(medians[n]).filter(|_| n > 0).map(|(floor, own)| floor / own),
                target: is_ours.then_some(comparison.target),
            });
        }
    }

    /// Returns the result of a side in a race like `keys/partitions=256`.
    pub fn line(&self, race: &str, side: &str) -> Option<&Line> {
        self.lines.iter().find(|line| line.id == format!("{race}/{side}"))
    }

    /// Records a single measured value and its limit.
    pub fn note_figure(&mut self, id: &'static str, unit: &'static str, value: f64, at_most: f64) {
        self.figures.push(Figure { id, value, unit, at_most });
    }

    /// Prints a table of all sides with the time per operation, the throughput, and the speed
    /// relative to the floor. If `QUIPU_BENCH_JSON` names a file, the results are also written
    /// there.
    pub fn print(&self) {
        let header = ["median of interleaved laps", "each", "MB/s", "of floor", "target"];
        println!(
            "\n{:<52}{:>12}{:>9}{:>10}{:>8}",
            header[0], header[1], header[2], header[3], header[4]
        );
        for line in &self.lines {
            let percent = |ratio: Option<f64>| {
                ratio.map_or(String::new(), |ratio| format!("{:.0} %", 100.0 * ratio))
            };
            let missed = line.target.zip(line.ratio).is_some_and(|(target, ratio)| ratio < target);
            println!(
                "{:<52}{:>12}{:>9}{:>10}{:>8}{}{}{}",
                line.id,
                line.nanos.map_or_else(|| "failed".to_owned(), in_words),
                line.bytes_per_second
                    .map_or_else(String::new, |bytes| format!("{:.0}", bytes / 1e6)),
                percent(line.ratio),
                percent(line.target),
                if missed { "  missed" } else { "" },
                Latency::in_words(line.latency),
                line.processor_nanos
                    .map_or_else(String::new, |nanos| format!("  processor: {}", in_words(nanos))),
            );
        }
        for Figure { id, value, unit, at_most } in &self.figures {
            let missed = if value > at_most { "  missed" } else { "" };
            println!(
                "{id:<52}{:>12}{:>9}at most {at_most} {unit}{missed}",
                format!("{value:.1} {unit}"),
                ""
            );
        }
        if let Some(path) = std::env::var_os(JSON) {
            fs::write(crate::project_path(path), self.json().to_string())
                .expect("the results can be written");
        }
    }

    fn json(&self) -> serde_json::Value {
        let line = |line: &Line| {
            json!({
                "id": line.id,
                "nanos": line.nanos,
                "processor_nanos": line.processor_nanos,
                "median_nanos": line.latency.map(|latency| latency.median.as_nanos() as u64),
                "p99_nanos": line.latency.map(|latency| latency.p99.as_nanos() as u64),
                "bytes_per_second": line.bytes_per_second,
                "of_floor": line.ratio,
                "target": line.target,
            })
        };
        let figure = |figure: &Figure| {
            let Figure { id, value, unit, at_most } = figure;
            json!({ "id": id, "value": value, "unit": unit, "at_most": at_most })
        };
        let lines: Vec<_> = self.lines.iter().map(line).collect();
        let figures: Vec<_> = self.figures.iter().map(figure).collect();
        json!({ "comparisons": lines, "figures": figures })
    }
}

fn processor_nanos(laps: &[Work]) -> Option<f64> {
    let each = |lap: &Work| Some(lap.processor_time?.as_secs_f64() * 1e9 / lap.operations as f64);
    let mut nanos: Vec<_> = laps.iter().filter_map(each).collect();
    (!nanos.is_empty()).then(|| median(&mut nanos))
}

/// Waits until the disk has written all data and the machine is idle.
fn rest() {
    rustix::fs::sync();
    let started = Instant::now();
    let mut before = processor_ticks();
    while started.elapsed() < REST_MAX {
        std::thread::sleep(REST);
        let now = processor_ticks();
        let idle = now.0 - before.0;
        let all = now.1 - before.1;
        if idle as f64 >= IDLE_MIN * all as f64 {
            return;
        }
        before = now;
    }
    eprintln!("the machine has been busy for {REST_MAX:?}; this can slow down the next lap");
}

/// Returns the ticks in which the processors were idle and waited for no disk, and the number of
/// all ticks.
fn processor_ticks() -> (u64, u64) {
    let stat = fs::read_to_string("/proc/stat").expect("the kernel counts ticks");
    let ticks: Vec<u64> = stat.lines().next().map_or_else(Vec::new, |line| {
        line.split_whitespace().filter_map(|ticks| ticks.parse().ok()).collect()
    });
    (ticks[3], ticks.iter().sum())
}

/// Runs one lap of each side.
fn run_lap_each(sides: &mut [(&str, Lap<'_>)], laps: &mut [Vec<Duration>]) {
    for ((_, lap), times) in sides.iter_mut().zip(laps) {
        times.push(lap());
    }
}

/// Returns the median of some durations or other numbers.
pub fn median<T: PartialOrd + Copy>(values: &mut [T]) -> T {
    values.sort_unstable_by(|a, b| a.partial_cmp(b).expect("the values must be numbers"));
    values[values.len() / 2]
}

fn in_words(nanos: f64) -> String {
    if nanos < 10_000.0 {
        format!("{nanos:.0} ns")
    } else if nanos < 10_000_000.0 {
        format!("{:.1} us", nanos / 1e3)
    } else {
        format!("{:.1} ms", nanos / 1e6)
    }
}
