//! `quipu demo`: kills leaders of a temporary cluster and verifies all records.

mod federation;
mod history;
mod nodes;
mod queue;
mod restore;
mod senders;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use clap::value_parser;
use quipu_client::{Client, ConsumerConfig, Event, OffsetSpec, ProducerConfig, Record};
use quipu_engine::storage::fs::os::read_whole;
use quipu_protocol::proto::v1::CreateTopicRequest;
use quipu_protocol::skips;
use quipu_protocol::types::now_ms;
use serde::Serialize;

use self::history::Ledger;
use self::nodes::Nodes;
use self::senders::{Senders, send};
use super::ExitStatus;
use super::output::{self, Format, Output, tell};

/// Kills a leader of a temporary cluster and verifies all records
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// File with lines to send [default: generated lines of an access log]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Partitions of the topic
    #[arg(long, value_name = "N", default_value_t = 6)]
    #[arg(value_parser = value_parser!(u32).range(1..=64))]
    partitions: u32,
    /// Number of leaders to kill
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u32).range(1..=1000))]
    leader_kills: u32,
    /// Start a primary and its standby, and switch and fail over between them
    #[arg(long, conflicts_with = "leader_kills")]
    federation: bool,
    /// Process the records through a queue while workers and a service fail
    #[arg(long, conflicts_with_all = ["leader_kills", "federation"])]
    queue: bool,
    /// Destroy all nodes and their disks, and restore the cluster from its bucket
    #[arg(long, conflicts_with_all = ["leader_kills", "federation", "queue"])]
    restore: bool,
}

const AFTER_HELP: &str = "\
Starts three nodes on this machine, in a temporary directory that is deleted at the end. With
--federation, starts a primary and its standby with three nodes each. While the same clients keep
running, the standby takes over in a switchover, is killed, and returns after a failover. With
--queue, ten workers process 2,000 orders. One order makes its worker crash, the service that
they call is down for ten seconds, and a leader is killed.

Examples:
  quipu demo
  quipu demo --file /var/log/syslog
  quipu demo --leader-kills 20
  quipu demo --federation
  quipu demo --queue

Exit codes: 0 all records are correct, 1 records were lost, duplicated, reordered
or altered";

const TOPIC: &str = "demo";
/// Number of generated lines.
const LINES: u64 = 20_000;

/// The results of the demonstration.
#[derive(Debug, Serialize)]
struct Summary {
    verdict: history::Findings,
    bytes: u64,
    produce_records_per_second: f64,
    kills: u32,
    pauses_ms: Pauses,
    replayed_from_offset: u64,
    replayed_from_time: u64,
}

/// The longest times between two acknowledgments of a partition, one for each partition and kill.
#[derive(Debug, Serialize)]
struct Pauses {
    /// Partitions whose leader was killed.
    fail_over: Spread,
    /// Partitions with other leaders, during the same time.
    others: Spread,
    /// All partitions in the second before each kill.
    before: Spread,
}

/// Durations in milliseconds.
#[derive(Debug, Default, Serialize)]
struct Spread {
    median: u64,
    p95: u64,
    max: u64,
    count: usize,
}

/// Durations that are still being collected.
#[derive(Debug, Default)]
struct Measured {
    fail_over: Vec<Duration>,
    others: Vec<Duration>,
    before: Vec<Duration>,
}

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let lines = lines(args)?;
    output::note_debug_build();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let is_good = runtime.block_on(async {
        let demonstrated = async {
            if args.federation {
                let summary = federation::demonstrate(args.partitions, &lines).await?;
                summary.print(output)?;
                return Ok(summary.is_good());
            }
            if args.restore {
                let findings = restore::demonstrate(args.partitions, &lines).await?;
                if output.format == Format::Json {
                    output.json(&serde_json::json!({"verdict": findings}))?;
                } else {
                    findings.print(output)?;
                }
                return Ok(findings.is_good());
            }
            if args.queue {
                let summary = queue::demonstrate(args.partitions, &lines).await?;
                summary.print(output)?;
                return Ok(summary.is_good());
            }
            let summary = demonstrate(args, &lines).await?;
            print(&summary, output)?;
            Ok(summary.verdict.is_good())
        };
        tokio::select! {
            is_good = demonstrated => is_good,
            _ = tokio::signal::ctrl_c() => bail!("interrupted; the nodes were stopped"),
        }
    });
    runtime.shutdown_timeout(Duration::from_millis(100));
    Ok(if is_good? { ExitStatus::Good } else { ExitStatus::Bad })
}

/// Returns the values to send: lines of the file, or generated ones.
fn lines(args: &Args) -> anyhow::Result<Vec<Bytes>> {
    let Some(path) = &args.file else {
        return Ok((0..LINES).map(|n| Bytes::from(sample_lines(n))).collect());
    };
    let bytes = read_whole(path);
    let bytes = Bytes::from(bytes.with_context(|| format!("cannot read {}", path.display()))?);
    let mut lines: Vec<Bytes> =
        bytes.split(|byte| *byte == b'\n').map(|line| bytes.slice_ref(line)).collect();
    // A newline ends a line, it does not begin one.
    if lines.last().is_some_and(Bytes::is_empty) {
        lines.pop();
    }
    if lines.is_empty() {
        bail!("{} has no lines", path.display());
    }
    Ok(lines)
}

fn sample_lines(n: u64) -> String {
    let client = n.wrapping_mul(2_654_435_761) >> 7;
    let path = n.wrapping_mul(40_503) >> 3;
    format!(
        "10.{}.{}.{} GET /orders/{} {} {} ms",
        client % 200,
        client / 7 % 250,
        client / 31 % 250,
        path % 9_973,
        if n.is_multiple_of(97) { 503 } else { 200 },
        n % 311
    )
}

/// Prints a step on standard error.
fn announce(text: &str) {
    tell(format!("  {text}"));
}

async fn demonstrate(args: &Args, lines: &[Bytes]) -> anyhow::Result<Summary> {
    let root = tempfile::Builder::new().prefix("quipu-demo-").tempdir()?;
    tell(format!("quipu demo: three nodes in {}", root.path().display()));
    let mut nodes = Nodes::start(root.path(), "node")?;
    let client = nodes.client()?;
    nodes.wait_until_whole(&client).await?;
    announce("three nodes are one cluster");
    create_topic(&client, args.partitions).await?;
    let ledger = Ledger::default();
    let (bytes, rate) = produce_all(&client, &ledger, lines).await?;
    announce(&format!("{} records stored, {rate:.0} a second", lines.len()));
    let (measured, killed_at_ms) = kill_leaders(args, &mut nodes, &client, &ledger, lines).await?;
    let read = read_all(&client, OffsetSpec::Earliest).await?;
    let verdict = ledger.verify(&read);
    announce(&format!("{} records read back and compared", read.len()));
    let middle = read.iter().filter(|record| record.partition == 0).count() as u64 / 2;
    let replayed_from_offset = replay_from_offset(&client, &read, middle).await?;
    let replayed_from_time = replay_from_time(&client, &read, killed_at_ms).await?;
    nodes.stop().await;
    let pauses_ms = Pauses {
        fail_over: Spread::of(measured.fail_over),
        others: Spread::of(measured.others),
        before: Spread::of(measured.before),
    };
    let produce_records_per_second = rate;
    Ok(Summary {
        verdict,
        bytes,
        produce_records_per_second,
        kills: args.leader_kills,
        pauses_ms,
        replayed_from_offset,
        replayed_from_time,
    })
}

async fn create_topic(client: &Client, partitions: u32) -> anyhow::Result<()> {
    let topic = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: partitions,
        replication_factor: 3,
        ..CreateTopicRequest::default()
    };
    client.create_topic(topic).await?;
    announce(&format!("topic {TOPIC:?}: {partitions} partitions, 3 replicas, on disk"));
    Ok(())
}

/// Sends every line once. Returns their bytes, and the records stored per second.
async fn produce_all(
    client: &Client,
    ledger: &Ledger,
    lines: &[Bytes],
) -> anyhow::Result<(u64, f64)> {
    let producer = client.producer(ProducerConfig::new(TOPIC)).await?;
    let started = Instant::now();
    let mut deliveries = Vec::with_capacity(lines.len());
    for (n, line) in lines.iter().enumerate() {
        let partition = n as u32 % producer.partitions();
        deliveries.push(send(&producer, ledger, partition, line).await?);
    }
    producer.flush(Duration::MAX).await?;
    for (delivery, number) in deliveries {
        ledger.acknowledge(&delivery.await?, number);
    }
    producer.close(Duration::MAX).await?;
    let bytes = lines.iter().map(|line| line.len() as u64).sum();
    Ok((bytes, lines.len() as f64 / started.elapsed().as_secs_f64()))
}

/// Kills leaders while producers run. Returns the pauses of all partitions, and the time when the
/// last leader was killed.
async fn kill_leaders(
    args: &Args,
    nodes: &mut Nodes,
    client: &Client,
    ledger: &Ledger,
    lines: &[Bytes],
) -> anyhow::Result<(Measured, i64)> {
    let mut senders = Senders::start(client, ledger, lines).await?;
    let mut measured = Measured::default();
    let mut killed_at_ms = 0;
    for kill in 0..args.leader_kills {
        let started = Instant::now();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let topic = client.describe_topic(TOPIC).await?;
        let victim = topic.partitions[(kill % args.partitions) as usize].leader_id;
        measured.before.extend(senders.pauses(started));
        killed_at_ms = now_ms();
        let killed = Instant::now();
        nodes.kill(victim).await?;
        let led = topic.partitions.iter().filter(|partition| partition.leader_id == victim).count();
        announce(&format!("node {victim}, which led {led} partitions, was killed"));
        senders.wait_for_acks().await?;
        let pauses: Vec<_> = senders.pauses(killed).collect();
        let longest = pauses.iter().max().copied().unwrap_or_default();
        for (partition, pause) in topic.partitions.iter().zip(pauses) {
            let is_led = partition.leader_id == victim;
            if is_led { &mut measured.fail_over } else { &mut measured.others }.push(pause);
        }
        announce(&format!(
            "all partitions continue; the longest pause was {} ms",
            longest.as_millis()
        ));
        nodes.spawn(victim)?;
        nodes.wait_until_whole(client).await?;
        announce(&format!("node {victim} is back"));
    }
    senders.stop().await?;
    Ok((measured, killed_at_ms))
}

/// Reads a topic from `start` to its current end.
async fn read_all(client: &Client, start: OffsetSpec) -> anyhow::Result<Vec<Record>> {
    let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
    let mut consumer = client.consumer(ConsumerConfig::new(TOPIC, start));
    let starts: BTreeMap<u32, u64> = consumer.start().await?.collect();
    let missing: u64 =
        ends.iter().map(|end| skips::count(&end.skips, starts[&end.partition]..end.offset)).sum();
    let mut records = Vec::with_capacity(missing as usize);
    while (records.len() as u64) < missing {
        match consumer.next().await? {
            Event::Record(record) => records.push(record),
            Event::Gap(gap) if gap.is_skip => {}
            Event::Gap(gap) => bail!("records {}..{} are gone", gap.from_offset, gap.to_offset),
        }
    }
    Ok(records)
}

async fn replay_from_offset(client: &Client, all: &[Record], offset: u64) -> anyhow::Result<u64> {
    let config = ConsumerConfig {
        partitions: vec![(0, OffsetSpec::Offset(offset))],
        ..ConsumerConfig::new(TOPIC, OffsetSpec::Earliest)
    };
    let mut consumer = client.consumer(config);
    let mut count = 0;
    for expected in all.iter().filter(|r| r.partition == 0 && r.offset >= offset) {
        let Event::Record(record) = consumer.next().await? else { bail!("records are gone") };
        if record != *expected {
            bail!("replayed from offset {offset}: offset {} is another record", record.offset);
        }
        count += 1;
    }
    announce(&format!("{count} records replayed from offset {offset} of partition 0"));
    Ok(count)
}

async fn replay_from_time(client: &Client, all: &[Record], time_ms: i64) -> anyhow::Result<u64> {
    let replayed = read_all(client, OffsetSpec::TimeMs(time_ms)).await?;
    let expected = all.iter().filter(|record| record.append_time_ms >= time_ms).count();
    let too_early = replayed.iter().filter(|record| record.append_time_ms < time_ms).count();
    if replayed.len() != expected || too_early > 0 {
        bail!(
            "replayed from {}: {} records, {expected} expected, {too_early} too early",
            output::time(time_ms),
            replayed.len()
        );
    }
    announce(&format!("{expected} records replayed from {}", output::time(time_ms)));
    Ok(replayed.len() as u64)
}

impl Spread {
    fn of(mut durations: Vec<Duration>) -> Self {
        durations.sort_unstable();
        let at = |share: f64| {
            let rank = (durations.len() as f64 * share).ceil() as usize;
            durations.get(rank.saturating_sub(1)).map_or(0, |found| found.as_millis() as u64)
        };
        Self { median: at(0.5), p95: at(0.95), max: at(1.0), count: durations.len() }
    }
}

fn print(summary: &Summary, output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(summary);
    }
    let Summary { verdict, pauses_ms, kills, .. } = summary;
    verdict.print(output)?;
    output.line(&format!("longest pause of each partition, {kills} kills"))?;
    for (about, Spread { median, p95, max, count }) in [
        ("leader killed", &pauses_ms.fail_over),
        ("other leaders", &pauses_ms.others),
        ("before a kill", &pauses_ms.before),
    ] {
        let line = format!("{median} ms median, {p95} ms p95, {max} ms at most ({count})");
        output.line(&format!("  {about}  {line}"))?;
    }
    let good = "no acknowledged record was lost";
    output.line(if verdict.is_good() { good } else { "FAILED: see the anomalies above" })
}
