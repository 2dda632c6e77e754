//! `quipu bench`: measures the throughput and the latency of a cluster.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use quipu_client::{Client, ProducerConfig};
use quipu_protocol::proto::v1::CreateTopicRequest;
use quipu_protocol::types::{parse_duration, parse_size};

use super::output::{Output, tell};
use super::produce::Sending;
use super::{ExitStatus, connection, progress};

mod commit;
mod load;
mod report;
mod tail;
mod values;

use self::load::Load;
use self::report::Report;
use self::values::{Content, Values};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum Subcommand {
    /// Measure producer throughput and acknowledgement latency
    Produce(Plan),
    /// Measure the throughput of a consumer
    Consume(Reading),
    /// Measure the latency from a producer to a consumer
    #[command(alias = "e2e")]
    EndToEnd(Plan),
    /// Measure the throughput and the latency of offset commits
    Commit(commit::Plan),
}

/// The options of `bench consume`.
#[derive(Debug, Clone, clap::Args)]
struct Reading {
    #[command(flatten)]
    plan: Plan,
    /// Read as a member of a temporary group
    #[arg(long)]
    group: bool,
}

/// The options of all benchmarks with producers.
#[derive(Debug, Clone, clap::Args)]
struct Plan {
    /// Use this topic [default: a temporary topic]
    #[arg(long)]
    topic: Option<String>,
    /// Size of a record's value
    #[arg(long, value_name = "SIZE", default_value = "1KiB", value_parser = parse_record_size)]
    record_bytes: u32,
    /// Content of the values: events (JSON), logs, random, or @FILE, which is cut into values
    #[arg(long, value_name = "CONTENT", default_value = "events")]
    values: Content,
    /// Size limit of a batch
    #[arg(long, value_name = "SIZE", default_value = "256KiB",
        value_parser = |text: &str| parse_size(text).map(|bytes| bytes as usize))]
    batch_bytes: usize,
    /// Time that a batch waits for more records
    #[arg(long, value_name = "DURATION", default_value = "2ms",
        value_parser = parse_duration)]
    linger: Duration,
    /// Maximum number of unacknowledged records per producer
    #[arg(long, value_name = "N", default_value_t = 2000,
        value_parser = clap::value_parser!(u32).range(1..))]
    in_flight: u32,
    /// Records per second across all producers [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Duration in seconds
    #[arg(long, value_name = "N", default_value_t = 10)]
    seconds: u64,
    /// Partitions of the temporary topic
    #[arg(long, value_name = "N", default_value_t = 1)]
    partitions: u32,
    /// Replicas of each partition [default: 3, or 1 with fewer than three nodes]
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Number of producers, each with its own connections
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..1000))]
    producers: u32,
    #[command(flatten)]
    sending: Sending,
}

const AFTER_HELP: &str = "\
With --rate, latency is measured from the time a record was due, so it includes delays caused by
earlier records (no coordinated omission). The resolution is about 1 ms. Without --rate, latency
is measured from the time the record is passed to the producer.

Nodes compress records, so the results depend on the values. A file should be much larger than a
batch, because its values are sent again and again.

Examples:
  quipu bench produce --values @orders.jsonl --record-bytes 700
  quipu bench produce --record-bytes 1024 --in-flight 2000
  quipu bench end-to-end --rate 10000 --seconds 30 --partitions 6 --producers 2
  quipu -o json bench produce | jq .latency_ms.p99
  quipu bench consume --topic big --group
  quipu bench commit --partitions 100 --clients 10

JSON: {bench, topic, records, failed, bytes, seconds, records_per_second,
bytes_per_second, latency_ms: {mean, p50, p90, p99, p99_9, max}}; latency_ms is
null for consume. For commit, records are offsets and bytes is 0.

Exit codes: 0 success, 1 some records failed";

pub(super) fn run(
    args: &Args,
    remote: &connection::Args,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let (name, seconds) = match &args.command {
        Subcommand::Produce(plan) => ("produce", plan.seconds),
        Subcommand::Consume(reading) => ("consume", reading.plan.seconds),
        Subcommand::EndToEnd(plan) => ("end-to-end", plan.seconds),
        Subcommand::Commit(plan) => ("commit", plan.seconds),
    };
    let report = remote.run(async |client| {
        let topic = Topic::prepare(&args.command, &client).await?;
        tell(format!("{name} on {} for {seconds} s", topic.name));
        let progress = progress::seconds(seconds);
        let measured = tokio::select! {
            measured = measure(&args.command, remote, &client, &topic.name) => measured,
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        };
        progress.finish_and_clear();
        topic.clean_up(&client).await;
        measured
    });
    let report = report?;
    report.print(output)?;
    Ok(if report.failed == 0 { ExitStatus::Good } else { ExitStatus::Bad })
}

async fn measure(
    command: &Subcommand,
    remote: &connection::Args,
    client: &Client,
    topic: &str,
) -> anyhow::Result<Report> {
    match command {
        Subcommand::Produce(plan) => {
            let load = Load::start(plan, remote, topic, Instant::now()).await?;
            Ok(load.finish().await?.report("produce", topic, plan.record_bytes))
        }
        Subcommand::Consume(Reading { plan, group }) => {
            if plan.topic.is_none() {
                let load = Load::start(plan, remote, topic, Instant::now()).await?;
                load.finish().await?;
            }
            if *group {
                tail::read_all_as_member(client, topic).await
            } else {
                tail::read_all(client, topic).await
            }
        }
        Subcommand::EndToEnd(plan) => tail::end_to_end(plan, remote, client, topic).await,
        Subcommand::Commit(plan) => commit::run(plan, remote, client, topic).await,
    }
}

/// The topic of a benchmark.
struct Topic {
    name: String,
    is_temporary: bool,
}

impl Topic {
    async fn prepare(command: &Subcommand, client: &Client) -> anyhow::Result<Self> {
        let (requested, partitions, replicas) = match command {
            Subcommand::Produce(plan)
            | Subcommand::EndToEnd(plan)
            | Subcommand::Consume(Reading { plan, .. }) => {
                (plan.topic.as_deref(), plan.partitions, plan.replicas)
            }
            Subcommand::Commit(plan) => (None, plan.partitions, plan.replicas),
        };
        if let Some(name) = requested {
            connection::with_topic_hint(client, name, client.describe_topic(name)).await?;
            return Ok(Self { name: name.to_owned(), is_temporary: false });
        }
        let name = format!("bench-{}", uuid::Uuid::new_v4().simple());
        let replicas = replicas.unwrap_or(0);
        let topic = CreateTopicRequest {
            name,
            partition_count: partitions,
            replication_factor: replicas,
            ..Default::default()
        };
        let name = client.create_topic(topic).await?.name;
        Ok(Self { name, is_temporary: true })
    }

    async fn clean_up(self, client: &Client) {
        if self.is_temporary
            && let Err(error) = client.delete_topic(&self.name).await
        {
            tell(format!("warning: topic {} was not deleted: {error}", self.name));
        }
    }
}

impl Plan {
    /// Returns the values to send, and says how far they shrink.
    fn values(&self) -> anyhow::Result<Values> {
        let content = &self.values;
        let values = Values::new(content, self.record_bytes as usize)
            .with_context(|| format!("cannot use --values {content}"))?;
        let factor = values.shrink_factor();
        tell(format!("values: {content}, which shrink {factor:.1} times in batches of 16 KiB"));
        Ok(values)
    }

    fn producer_config(&self, topic: &str) -> ProducerConfig {
        let in_flight_bytes = (self.in_flight as usize) * (self.record_bytes as usize + 256);
        let defaults = self.sending.config(topic);
        ProducerConfig {
            batch_bytes: self.batch_bytes,
            linger: self.linger,
            buffer_bytes: defaults.buffer_bytes.max(in_flight_bytes),
            ..defaults
        }
    }
}

fn parse_record_size(text: &str) -> Result<u32, String> {
    match u32::try_from(parse_size(text)?) {
        Ok(bytes @ 8..1_000_000) => Ok(bytes),
        _ => Err("use at least 8 bytes, and less than 1MB".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The logs of Loghub shrink 5 to 12 times, and the values stay at the lower end of that.
    #[test]
    fn generated_values_shrink_as_real_ones_do() {
        for (content, factors) in
            [(Content::Events, 4.0..6.0), (Content::Logs, 4.0..6.0), (Content::Random, 1.0..1.01)]
        {
            let values = Values::new(&content, 1_024).unwrap();
            let factor = values.shrink_factor();
            assert!(factors.contains(&factor), "{content} shrink {factor} times");
            let is_json = |n| serde_json::from_slice::<serde_json::Value>(values.get(n)).is_ok();
            assert_eq!((0..100).all(is_json), content == Content::Events);
        }
    }

    #[test]
    fn a_file_is_cut_into_values_that_repeat() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "abcdefg").unwrap();
        let content = Content::File(file.path().to_owned());
        let values = Values::new(&content, 3).unwrap();
        assert_eq!([0, 1, 2].map(|number| values.get(number)), [b"abc", b"def", b"abc"]);
        assert!(Values::new(&content, 8).is_err());
    }
}
