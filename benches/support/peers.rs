//! Other servers with a driver that publishes to them through their own clients, and the same load
//! for Quipu.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quipu::batch::Record;
use quipu::client::{Consumer, DeliveryFuture, Producer};
use tokio::task::JoinSet;

use crate::comparison::{Latency, Work};
use crate::inputs::Input;
use crate::processes::{Pipes, Process};
use crate::values::Values;

/// The time for which pauses are measured, and the time after which a server is killed.
pub const PAUSE_LAP: Duration = Duration::from_secs(20);
pub const KILL_AFTER: Duration = Duration::from_secs(3);

/// The load of a comparison.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Number of streams, which correspond to partitions.
    pub streams: usize,
    pub connections: usize,
    pub record_bytes: usize,
    /// Number of unacknowledged records on all connections together.
    pub in_flight: usize,
    pub input: Input,
}

impl Load {
    pub fn values(self) -> Values {
        self.input.values(self.record_bytes)
    }
}

/// The servers, and the driver that publishes to them.
pub struct Driver {
    driver: Pipes,
    /// The servers, and then the driver.
    processes: Vec<Process>,
}

impl Driver {
    /// Starts the driver for one kind of server. It gets values of some size in a file. Returns
    /// `None` and prints the reason if it fails.
    pub fn start(
        program: &Path,
        kind: &str,
        numbers: &[usize],
        (input, value_bytes): (Input, usize),
        servers: &str,
        mut processes: Vec<Process>,
        root: &Path,
    ) -> Option<Self> {
        let mut arguments = vec![kind.to_owned()];
        arguments.extend(numbers.iter().map(usize::to_string));
        arguments.push(input.write(value_bytes, root).display().to_string());
        arguments.push(servers.to_owned());
        let log = root.join("driver.log");
        let (process, mut driver) = Process::start_with_pipes(program, &arguments, &log);
        processes.push(process);
        match driver.try_read_line() {
            Ok(line) if line == "ready" => {
                let started = Self { driver, processes };
                started.suspend(true);
                Some(started)
            }
            Ok(output) | Err(output) => {
                eprintln!("the driver of {kind} failed to start: {output}");
                None
            }
        }
    }

    /// Suspends the driver between its laps. The clients of some servers use processor time even if
    /// they have nothing to do.
    fn suspend(&self, is_suspended: bool) {
        self.processes.last().expect("the driver was started").suspend(is_suspended);
    }

    /// Publishes for `time`, and waits until all records are acknowledged. Returns `None` and
    /// prints the reason if the driver ended, for example because a server timed out.
    pub fn publish(&mut self, time: Duration) -> Option<Work> {
        self.run("lap", time.as_millis())
    }

    /// Like [`Self::publish`], for any command of `drivers/src/main.rs`.
    pub fn run(&mut self, command: &str, number: u128) -> Option<Work> {
        self.suspend(false);
        self.driver.write_line(&format!("{command} {number}"));
        let work = self.hear_work();
        self.suspend(true);
        work
    }

    /// Publishes for [`PAUSE_LAP`], and kills the first server after [`KILL_AFTER`]. Returns the
    /// longest time in which a connection received no acknowledgement.
    pub fn longest_pause(&mut self) -> Option<Work> {
        self.suspend(false);
        self.driver.write_line(&format!("pause {}", PAUSE_LAP.as_millis()));
        std::thread::sleep(KILL_AFTER);
        drop(self.processes.remove(0));
        self.hear_work()
    }

    fn hear_work(&mut self) -> Option<Work> {
        let line =
            self.driver.try_read_line().inspect_err(|log| eprintln!("a driver ended: {log}"));
        let line = line.ok()?;
        let numbers: Vec<u64> = line.split(' ').filter_map(|text| text.parse().ok()).collect();
        let [operations, nanos, ref rest @ ..] = numbers[..] else {
            panic!("the driver printed {line}")
        };
        let mut work = Work::new(operations, Duration::from_nanos(nanos));
        if let [median, p99] = *rest {
            let [median, p99] = [median, p99].map(Duration::from_nanos);
            work.latency = Some(Latency { median, p99 });
        }
        Some(work)
    }
}

/// Sends for `time` through all producers at once, each with a connection of its own. Then waits
/// until all records are acknowledged.
///
/// Records have no keys. A producer distributes them as by default, one batch to each partition in
/// turn.
pub async fn send(producers: &[Producer], load: Load, time: Duration) -> Work {
    send_with(producers, load, time, false).await
}

/// Like [`send`]. If `has_keys`, each record has its number as its key.
pub async fn send_with(producers: &[Producer], load: Load, time: Duration, has_keys: bool) -> Work {
    let started = Instant::now();
    let tasks: JoinSet<u64> = (0..)
        .zip(producers)
        .map(|(n, producer)| {
            send_until(producer.clone(), load, started + time, has_keys.then_some(n << 32))
        })
        .collect();
    let operations = tasks.join_all().await.into_iter().sum();
    Work::new(operations, started.elapsed())
}

/// Sends one record at a time, and waits until each consumer has it. Counts the deliveries.
pub async fn fan_out(producer: &Producer, consumers: &mut [Consumer], time: Duration) -> Work {
    let started = Instant::now();
    let values = Input::Events.values(1024);
    let mut operations = 0;
    while started.elapsed() < time {
        let record = Record { value: Some(values.get(operations)), ..Record::default() };
        let stored = producer.send(&record).await.expect("a record is accepted");
        for consumer in &mut *consumers {
            consumer.next().await.expect("a record is delivered");
            operations += 1;
        }
        stored.await.expect("a record is acknowledged");
    }
    Work::new(operations, started.elapsed())
}

/// Sends one record after another to a partition until `end`. Returns the longest time without an
/// acknowledgement. The client retries.
pub async fn longest_pause(producer: Producer, partition: u32, end: Instant) -> Duration {
    let record = Record { value: Some(b"hello"), ..Record::default() };
    let mut acknowledged = Instant::now();
    let mut longest = Duration::ZERO;
    while Instant::now() < end {
        let delivery = producer.send_to(partition, &record).await.expect("a record is accepted");
        if delivery.await.is_ok() {
            longest = longest.max(acknowledged.elapsed());
            acknowledged = Instant::now();
        }
    }
    longest.max(acknowledged.elapsed())
}

/// Sends records until `end`. Returns their number.
async fn send_until(producer: Producer, load: Load, end: Instant, first_key: Option<u64>) -> u64 {
    let values = load.values();
    let in_flight = load.in_flight / load.connections;
    let mut waiting: VecDeque<DeliveryFuture> = VecDeque::with_capacity(in_flight);
    let mut sent = 0;
    while Instant::now() < end {
        if waiting.len() == in_flight {
            acknowledged(&mut waiting).await;
        }
        let key = first_key.map(|first| u64::to_be_bytes(first + sent));
        let key = key.as_ref().map(|key| &key[..]);
        let record = Record { key, value: Some(values.get(sent)), ..Record::default() };
        waiting.push_back(producer.send(&record).await.expect("a record is accepted"));
        sent += 1;
    }
    while !waiting.is_empty() {
        acknowledged(&mut waiting).await;
    }
    sent
}

async fn acknowledged(waiting: &mut VecDeque<DeliveryFuture>) {
    if let Some(oldest) = waiting.pop_front() {
        oldest.await.expect("a record is acknowledged");
    }
}

/// Returns the paths of another server's programs. Prints how to install them if one is missing.
pub fn installed<const N: usize>(name: &str, programs: [&str; N]) -> Option<[PathBuf; N]> {
    let peers = crate::project_path("target/peers");
    let found = programs.map(|program| peers.join(program));
    let missing = found.iter().find(|path| !path.exists());
    if let Some(missing) = missing {
        println!("NOT compared with {name}: {} is missing.", missing.display());
        println!(
            "`bash benches/rivals/drivers/setup.sh` fetches and builds it; it needs the network."
        );
        return None;
    }
    Some(found)
}
