//! `quipu produce`: stores each line of an input as a record.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::builder::NonEmptyStringValueParser;
use quipu_client::{Append, Condition, Position};
use quipu_protocol::types::parse_duration;
use serde::Serialize;

mod conditional;
mod lines;
mod sender;

use quipu_client::{Acks, ProducerConfig};
use quipu_protocol::batch::Codec;

pub(super) use self::lines::{KeySeparator, Lines};
pub(super) use self::sender::{LineFormat, Placement, Sender, Sent};
use super::connection::{self, with_topic_hint};
use super::output::{Format, Output, bytes, count};
use super::topic::parse_pair;
use super::{ExitStatus, completions, progress};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The topic
    #[arg(add = completions::topics())]
    topic: String,
    /// Read this file instead of standard input
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Format of the lines
    #[arg(long, value_enum, default_value_t = InputFormat::Text)]
    input: InputFormat,
    /// Text between key and value; without it a line is a value
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    key_separator: Option<String>,
    /// Store all records in this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Add a header to each record; can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_pair)]
    headers: Vec<(String, String)>,
    /// Queues deliver the records after this time; consumer groups ignore it
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    delay: Option<Duration>,
    /// Queues drop the records that are not delivered within this time; consumer groups ignore it
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Store all lines atomically, unless a record with their key exists at or after this position,
    /// which `quipu consume --until-end` prints; without a key, any record there fails the
    /// condition
    #[arg(long, value_name = "POSITION")]
    #[arg(conflicts_with_all = ["delay", "ttl", "acks", "codec"])]
    unchanged_since: Option<Position>,
    /// Store all lines atomically, unless their key exists
    #[arg(long, conflicts_with_all = ["unchanged_since", "delay", "ttl", "acks", "codec"])]
    if_absent: bool,
    #[command(flatten)]
    sending: Sending,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum InputFormat {
    /// A value, or a key and a value
    Text,
    /// The same, byte for byte: only a newline ends a record
    #[value(alias = "binary")]
    Raw,
    /// A record as `consume -o json` prints it
    Json,
}

/// The options of all commands that produce records.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct Sending {
    /// Replicas that must store a record before it is acknowledged
    #[arg(long, value_enum, default_value_t = AcksChoice::Quorum)]
    acks: AcksChoice,
    /// Compression of batches
    #[arg(long, value_enum, default_value_t = CodecChoice::None)]
    codec: CodecChoice,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum AcksChoice {
    /// A majority of the replicas; `all` means the same, as in Kafka
    #[value(alias = "all")]
    Quorum,
    /// None; any failure can lose records
    None,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum CodecChoice {
    None,
    Lz4,
    Zstd,
}

impl Sending {
    /// Returns the configuration of a producer for `topic`.
    pub(super) fn config(&self, topic: &str) -> ProducerConfig {
        let acks = match self.acks {
            AcksChoice::Quorum => Acks::Quorum,
            AcksChoice::None => Acks::None,
        };
        let codec = match self.codec {
            CodecChoice::None => Codec::None,
            CodecChoice::Lz4 => Codec::Lz4,
            CodecChoice::Zstd => Codec::Zstd,
        };
        ProducerConfig { acks, codec, ..ProducerConfig::new(topic) }
    }
}

const AFTER_HELP: &str = "\
Each line becomes one record, without its line end. Text is UTF-8, or UTF-16 with a byte order mark,
and its blank lines are skipped. --input raw keeps all lines, and every byte but the newlines.

Records of one partition keep the order of their lines. A file with an invalid line stores nothing.
From a pipe, the lines before it are stored. If the cluster rejects a line, later lines may already
have been sent; the command lists those that are stored.

With --input json a line is a record as `quipu consume -o json` prints it. Only
`value` is required; null is a tombstone, and an object, array or number is stored as its
JSON text. `topic`, `partition`, `offset` and `append_time` are ignored.

Examples:
  quipu produce orders < orders.txt
  printf 'k1:v1\\nk2:v2\\n' | quipu produce orders --key-separator :
  echo '{\"key\":\"k1\",\"value\":null}' | quipu produce orders --input json
  tail -f app.log | quipu produce logs
  echo 'reminder 7' | quipu produce reminders --delay 24h
  echo bob:-30 | quipu produce accounts --key-separator : --unchanged-since 0:42

JSON: {topic, records, bytes, seconds, records_per_second, bytes_per_second}";

pub(super) fn run(
    args: &Args,
    remote: &connection::Args,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    if args.input == InputFormat::Json && args.key_separator.is_some() {
        connection::usage_error("--key-separator cannot be used with --input json");
    }
    let format = match args.input {
        InputFormat::Text | InputFormat::Raw => {
            let is_raw = args.input == InputFormat::Raw;
            let separator = args.key_separator.as_deref();
            LineFormat::Text { key_separator: separator.map(|text| KeySeparator { text, is_raw }) }
        }
        InputFormat::Json => LineFormat::Json,
    };
    let lines = Lines::open(args.file.as_deref(), args.input)?;
    let headers: Vec<_> =
        args.headers.iter().map(|(name, value)| (name.as_str(), Some(value.as_bytes()))).collect();
    let placement = args.partition.map_or(Placement::ByKey, Placement::Fixed);
    if args.ttl.is_some_and(|ttl| ttl <= args.delay.unwrap_or_default()) {
        connection::usage_error(
            "--ttl must be longer than 0 and than --delay, or no queue delivers the records",
        );
    }
    let started = Instant::now();
    let config =
        ProducerConfig { delivery_timeout: remote.timeout(), ..args.sending.config(&args.topic) };
    let sent = remote.run(async |client| {
        let condition = match &args.unchanged_since {
            Some(position) => Some(Condition::UnchangedSince(position)),
            None => args.if_absent.then_some(Condition::KeyAbsent),
        };
        if condition.is_some() {
            let append =
                Append { condition, partition: args.partition, ..Append::new(&args.topic, &[]) };
            return conditional::send(&client, append, lines, format, &headers).await;
        }
        let producer = with_topic_hint(&client, &args.topic, client.producer(config)).await?;
        let progress = progress::records(None);
        let sender = Sender::new(producer, format, placement, headers, progress);
        sender.with_details(args.delay, args.ttl).run(lines, &client, &args.topic).await
    })?;
    print_summary(&Summary::of(&args.topic, sent, started.elapsed()), output)?;
    Ok(ExitStatus::Good)
}

#[derive(Serialize)]
struct Summary<'a> {
    topic: &'a str,
    records: u64,
    bytes: u64,
    seconds: f64,
    records_per_second: f64,
    bytes_per_second: f64,
}

impl<'a> Summary<'a> {
    fn of(topic: &'a str, sent: Sent, took: Duration) -> Self {
        let seconds = took.as_secs_f64().max(1e-9);
        let rate = |number: u64| number as f64 / seconds;
        let Sent { records, bytes } = sent;
        Self {
            topic,
            records,
            bytes,
            seconds,
            records_per_second: rate(records),
            bytes_per_second: rate(bytes),
        }
    }
}

fn print_summary(summary: &Summary<'_>, output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(summary);
    }
    let Summary { topic, seconds, .. } = summary;
    let records = count(summary.records, "record");
    let size = bytes(summary.bytes);
    let per_second = bytes(summary.bytes_per_second as u64);
    output.line(&format!(
        "stored {records} ({size}) in {topic} in {seconds:.2} s: {:.0} records/s, {per_second}/s",
        summary.records_per_second
    ))
}
