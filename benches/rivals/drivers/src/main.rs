//! Publishes to other servers as the benches send to Quipu: single records, with a fixed number of
//! unacknowledged ones, through the servers' usual clients.
//!
//! ```text
//! quipu-peers nats STREAMS REPLICAS CONNECTIONS RECORD_BYTES IN_FLIGHT VALUES URL,URL,…
//! quipu-peers rabbitmq STREAMS CONNECTIONS RECORD_BYTES IN_FLIGHT VALUES ADDRESS,ADDRESS,…
//! quipu-peers kafka STREAMS CONNECTIONS RECORD_BYTES IN_FLIGHT VALUES ADDRESS,ADDRESS,…
//! quipu-peers redis STREAMS CONNECTIONS RECORD_BYTES IN_FLIGHT VALUES URL
//! ```
//!
//! VALUES is a file with one value after the other. `kafka` sends them in turn, because it also
//! drives Quipu, which compresses. The other servers do not, and get only the first value.
//!
//! The commands create the streams and print `ready`. The connections are distributed over the
//! streams. Then they read lines from stdin:
//!
//! * `lap MILLISECONDS` publishes over all connections for this time. It prints the number of
//!   records and the nanoseconds until the last acknowledgement.
//! * `work MILLISECONDS` uses the streams as queues. Over each connection, a worker stores its
//!   share of `IN_FLIGHT` records, receives as many, and acknowledges them. It prints the number of
//!   acknowledged records and the time in nanoseconds. No worker waits for the confirmation of an
//!   acknowledgement.
//! * `work-ahead MILLISECONDS` does the same, but a worker receives while it stores.
//! * `drain RECORDS` stores a backlog, and then measures how long the workers need for it.
//! * `pause MILLISECONDS` publishes one record after another over each connection. It prints 1 and
//!   the longest time in nanoseconds in which a connection received no acknowledgement.
//!
//! They end with stdin. With `kafka-fan-out` instead of `kafka`, the connections are consumers: a
//! lap publishes one record at a time, waits until each consumer has it, and counts the deliveries.

#[cfg(feature = "kafka")]
mod kafka;
mod nats;
mod rabbitmq;
mod redis;

use std::io::{BufRead as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;

const USAGE: &str = "usage: quipu-peers nats|kafka|rabbitmq|redis NUMBER… VALUES URL,URL,…";
/// Time limit for the start of the servers.
const TIMEOUT: Duration = Duration::from_secs(90);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The precision of a measured pause.
const STEP: Duration = Duration::from_millis(5);

/// A connection. Publishes until `end`, with `in_flight` unacknowledged records, and returns the
/// number of records, which are then all acknowledged.
trait Publisher: Send + Sync + 'static {
    fn publish(
        &self,
        record: Bytes,
        end: Instant,
        in_flight: usize,
    ) -> impl Future<Output = anyhow::Result<u64>> + Send;

    /// Stores, receives and acknowledges `batch` records at a time until `end`. Returns the number
    /// of acknowledged ones.
    fn work(
        &self,
        _record: Bytes,
        _end: Instant,
        _batch: usize,
        _asks_ahead: bool,
    ) -> impl Future<Output = anyhow::Result<u64>> + Send {
        async { anyhow::bail!("the server has no queues") }
    }

    /// Stores `count` records at once.
    fn store(
        &self,
        _record: &Bytes,
        _count: usize,
    ) -> impl Future<Output = anyhow::Result<()>> + Send {
        async { anyhow::bail!("no backlog is compared for this server") }
    }

    /// Receives and acknowledges `batch` records at a time, until there are none. Returns their
    /// number.
    fn drain(&self, _batch: usize) -> impl Future<Output = anyhow::Result<u64>> + Send {
        async { anyhow::bail!("no backlog is compared for this server") }
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kind, numbers @ .., values, addresses] = arguments.as_slice() else {
        anyhow::bail!(USAGE)
    };
    let values = Bytes::from(std::fs::read(values).context("cannot read the values")?);
    let numbers: Result<Vec<usize>, _> = numbers.iter().map(|text| text.parse()).collect();
    let numbers = numbers.context("invalid number")?;
    match (kind.as_str(), numbers.as_slice()) {
        ("nats", [streams, replicas, connections, record_bytes, in_flight]) => {
            let servers = addresses.split(',').collect();
            let publishers = nats::connect(servers, *streams, *replicas, *connections).await?;
            serve(publishers, values.slice(..*record_bytes), *in_flight).await
        }
        ("rabbitmq", [streams, connections, record_bytes, in_flight]) => {
            let servers = addresses.split(',').collect();
            let batch = (in_flight / connections).max(1);
            let workers = rabbitmq::connect(servers, *streams, *connections, batch).await?;
            serve(workers, values.slice(..*record_bytes), *in_flight).await
        }
        #[cfg(feature = "kafka")]
        ("kafka-fan-out", [1, consumers, record_bytes, 1]) => {
            serve(
                vec![kafka::FanOut::connect(addresses, *consumers).await?],
                values.slice(..*record_bytes),
                1,
            )
            .await
        }
        #[cfg(feature = "kafka")]
        ("kafka", [streams, connections, record_bytes, in_flight]) => {
            let publishers = kafka::connect(addresses, *streams, *connections, &values).await?;
            serve(publishers, values.slice(..*record_bytes), *in_flight).await
        }
        ("redis", [streams, connections, record_bytes, in_flight]) => {
            let publishers = redis::connect(addresses, *streams, *connections).await?;
            serve(publishers, values.slice(..*record_bytes), *in_flight).await
        }
        _ => anyhow::bail!(USAGE),
    }
}

/// Executes the lines of stdin.
async fn serve<P: Publisher>(
    publishers: Vec<P>,
    record: Bytes,
    in_flight: usize,
) -> anyhow::Result<()> {
    let publishers: Vec<_> = publishers.into_iter().map(std::sync::Arc::new).collect();
    let in_flight = (in_flight / publishers.len()).max(1);
    println!("ready");
    for line in std::io::stdin().lock().lines() {
        let line = line?;
        let (command, time) = line.split_once(' ').context("a line has a command and a time")?;
        let started = Instant::now();
        let end = started + Duration::from_millis(time.parse()?);
        let publishers = publishers.iter().cloned();
        if command == "drain" {
            let batches = time.parse::<usize>()? / publishers.len() / in_flight;
            for _ in 0..batches {
                let record = &record;
                let store =
                    |to: std::sync::Arc<P>| async move { to.store(record, in_flight).await };
                futures_util::future::try_join_all(publishers.clone().map(store)).await?;
            }
            let started = Instant::now();
            let counts =
                join(publishers.map(|worker| async move { worker.drain(in_flight).await })).await?;
            println!("{} {}", counts.iter().sum::<u64>(), started.elapsed().as_nanos());
        } else if command != "pause" {
            let is_work = command.starts_with("work");
            let asks_ahead = command == "work-ahead";
            let publish = |publisher: std::sync::Arc<P>| {
                let record = record.clone();
                async move {
                    match is_work {
                        true => publisher.work(record, end, in_flight, asks_ahead).await,
                        false => publisher.publish(record, end, in_flight).await,
                    }
                }
            };
            let counts = join(publishers.map(publish)).await?;
            println!("{} {}", counts.iter().sum::<u64>(), started.elapsed().as_nanos());
        } else {
            let pause = |publisher| longest_pause(publisher, record.clone(), end);
            let pauses = join(publishers.map(pause)).await?;
            println!("1 {}", pauses.iter().max().context("no connections")?.as_nanos());
        }
        std::io::stdout().flush()?;
    }
    Ok(())
}

/// Runs all tasks at once. Returns their results in any order, or the first error.
async fn join<T: Send + 'static>(
    tasks: impl Iterator<Item = impl Future<Output = anyhow::Result<T>> + Send + 'static>,
) -> anyhow::Result<Vec<T>> {
    let tasks: tokio::task::JoinSet<_> = tasks.collect();
    tasks.join_all().await.into_iter().collect()
}

/// Publishes one record after another until `end`. Returns the longest time without an
/// acknowledgement. Records that fail are not acknowledged, and the next one follows.
async fn longest_pause<P: Publisher>(
    publisher: std::sync::Arc<P>,
    record: Bytes,
    end: Instant,
) -> anyhow::Result<Duration> {
    let mut acknowledged = Instant::now();
    let mut longest = Duration::ZERO;
    while Instant::now() < end {
        let sent = publisher.publish(record.clone(), Instant::now() + STEP, 1).await;
        if !matches!(sent, Ok(1..)) {
            tokio::time::sleep(STEP).await;
            continue;
        }
        longest = longest.max(acknowledged.elapsed());
        acknowledged = Instant::now();
    }
    Ok(longest.max(acknowledged.elapsed()))
}
