//! `quipu consume`: prints records.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::mem::discriminant;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use clap::builder::{StringValueParser, TypedValueParser as _};
use indicatif::ProgressBar;
use memchr::memmem::Finder;
use quipu_client::Position;
use quipu_client::{Client, Consumer, ConsumerConfig, Error, Event, Gap, OffsetSpec, Record};
use quipu_protocol::advice;
use quipu_protocol::filter::Match;
use quipu_protocol::proto::v1::offset_spec::Spec;
use quipu_protocol::proto::v1::{self as api, PartitionOffset};
use quipu_protocol::types::text::time;

use self::destination::{Destination, Kind};
use self::template::Template;
use super::connection::{self, add_hint, usage_error, with_hint, with_topic_hint};
use super::group::is_queue;
use super::offset_spec::{Consent, parse_start, parse_start_or, time_of};
use super::output::{Format, Output, Printing, tell};
use super::record_json::line;
use super::{ExitStatus, completions, progress};

mod destination;
mod group;
mod last;
mod queue;
mod template;

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The topic; optional with --group
    #[arg(add = completions::topics())]
    topics: Vec<String>,
    /// Read only this partition; can be repeated
    #[arg(long = "partition", value_name = "N", conflicts_with = "group")]
    partitions: Vec<u32>,
    /// First offset: earliest, latest, an offset, a time, an age like 2h, or the position of a
    /// reader
    #[arg(long, value_name = "OFFSET", value_parser = Start::parse, allow_hyphen_values = true)]
    from: Option<Start>,
    #[command(flatten)]
    consent: Consent,
    /// Stop at the end offsets as of the start of the command, or when the queue is empty
    #[arg(long, alias = "to-end")]
    until_end: bool,
    /// Stop before this offset, time or age
    #[arg(long, value_name = "OFFSET", value_parser = parse_start, allow_hyphen_values = true,
        conflicts_with_all = ["until_end", "group"])]
    until: Option<OffsetSpec>,
    #[command(flatten)]
    filter: Filter,
    /// Print the last N records of the topic, or of --key, then stop
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..),
        conflicts_with_all = [
            "from", "until_end", "until", "contains", "condition", "max_records", "group",
        ]
    )]
    last: Option<u32>,
    /// Stop after N records
    #[arg(long, value_name = "N")]
    max_records: Option<u64>,
    /// Read as a member of this consumer group, or as a worker of this queue
    #[arg(long, value_name = "NAME", visible_alias = "queue", add = completions::groups())]
    group: Option<String>,
    /// Finish records or commit their offsets wherever they are printed, even to /dev/null
    #[arg(long, requires = "group", conflicts_with_all = ["exec", "no_commit"])]
    ack: bool,
    #[command(flatten)]
    member: group::Membership,
    #[command(flatten)]
    work: queue::Work,
}

/// The place at which reading begins.
#[derive(Debug, Clone)]
enum Start {
    At(OffsetSpec),
    Position(Position),
}

impl Start {
    fn parse(text: &str) -> Result<Self, String> {
        if let Ok(position) = text.trim().replace(", ", ",").parse() {
            return Ok(Self::Position(position));
        }
        parse_start_or(text, ", or the position of a reader (0:42,1:7)").map(Self::At)
    }
}

/// Selects records by their content.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct Filter {
    /// Print only records with this key
    #[arg(long, value_name = "KEY", conflicts_with = "group")]
    key: Option<String>,
    /// Print only records with this text in the key, the value or a header
    #[arg(long, value_name = "TEXT", conflicts_with = "group",
        value_parser = StringValueParser::new().map(|text| Finder::new(&text).into_owned()))]
    contains: Option<Finder<'static>>,
    /// Print only records that meet this condition, like "region = 'eu'"
    #[arg(long = "filter", value_name = "CONDITION", conflicts_with = "group")]
    condition: Option<quipu_protocol::filter::Filter>,
    #[arg(skip)]
    unreadable: Unreadable,
}

/// Counts the records whose values a filter cannot read. Warns of the first one at once, and of
/// their number at the end.
#[derive(Debug, Clone, Default)]
struct Unreadable(u64);

impl Unreadable {
    fn add(&mut self, record: &Record) {
        self.0 += 1;
        if self.0 == 1 {
            tell(format!(
                "warning: --filter skips values that are not JSON or take too many steps, such as \
                 that at offset {} of partition {}",
                record.offset, record.partition
            ));
        }
    }
}

impl Drop for Unreadable {
    fn drop(&mut self) {
        if self.0 > 1 {
            tell(format!("warning: --filter has skipped {} unreadable values", self.0));
        }
    }
}

impl Filter {
    fn matches(&mut self, record: &Record) -> bool {
        let has_key = |key: &String| record.key.as_deref() == Some(key.as_bytes());
        let has_text = |text: &Finder<'_>| {
            let headers = record.headers.iter().filter_map(|header| header.value.as_deref());
            let parts = record.key.as_deref().into_iter().chain(record.value.as_deref());
            text.needle().is_empty() || parts.chain(headers).any(|part| text.find(part).is_some())
        };
        if !self.key.as_ref().is_none_or(has_key) || !self.contains.as_ref().is_none_or(has_text) {
            return false;
        }
        let Some(condition) = &self.condition else { return true };
        let headers = record.headers.iter().map(quipu_client::Header::as_pair);
        let result =
            condition.matches_parts(record.key.as_deref(), record.value.as_deref(), headers);
        if result == Match::Unreadable {
            self.unreadable.add(record);
        }
        result == Match::Yes
    }
}

const AFTER_HELP: &str = "\
Without --from, reading starts at latest, or with --until and --until-end at earliest.
--until-end prints its position to standard error. Pass it to --from to continue there.
A time selects records by the time at which they were appended. With event: before it, as in
event:2h, it selects them by their event times, such as the timestamps of Kafka's records.

With --group, reading continues at the group's committed offsets until Ctrl-C.
Offsets are committed every second and at the end, after a file has stored their records or the
reader of a pipe has taken them. After a crash some records are read again.

With --queue, each record goes to one consumer. With --exec, a command processes the records. If
it fails or exceeds --processing-timeout, the record is redelivered after a delay. With exit
status 65, it becomes a dead letter: see `quipu queue`. The command's environment contains
QUIPU_TOPIC, QUIPU_PARTITION, QUIPU_OFFSET and QUIPU_ATTEMPT. Without --exec, printing a record
removes it from the queue, which needs --max-records, --ack or a file as the output.
--until-end stops when every record is finished, is a dead letter, or is delayed by its
producer.

A --filter condition resembles an SQL WHERE clause. `key` is the key, `value.a.b` is a field of
a JSON value, and other names are headers. Strings use single quotes. The operators are =, <>,
<, <=, >, >=, IN, BETWEEN, LIKE, ILIKE, MATCHES and IS NULL, joined by AND, OR and NOT. Groups
and queues have filters of their own.

Output, -o:
  raw       the value and a newline; the default
  json      one object per line, which `quipu produce --input json` reads
  table     partition, offset, key and value; with --group the topic before them
  a text with % is a template:
            %t topic  %p partition  %o offset  %k key  %v value  %h headers
            %T append time (RFC 3339)  %% a percent sign  \\n \\t \\\\ as in C
A table, and a terminal, show control characters as escapes like \\u{1b}. With raw or a template, a
pipe or a file gets keys and values byte for byte.

Examples:
  quipu consume orders --until-end
  quipu consume orders --last 10
  quipu consume orders --partition 0 --from 500
  quipu consume orders --from 15m -o json | jq -r .value
  quipu consume orders --from 2026-11-20T10:00:00+01:00 --until 2026-11-20T11:00:00+01:00
  quipu consume orders --from event:2026-11-20 --until event:2026-11-21
  quipu consume orders --key alice --until-end
  quipu consume orders --key alice --last 1
  quipu consume orders --filter \"region = 'eu' AND value.total >= 100\" --until-end
  quipu consume orders -o '%p %o %k %v\\n'
  quipu consume orders --group billing --until-end -o json
  quipu consume --queue payments --exec ./charge.sh --concurrency 8

JSON: {topic, partition, offset, append_time, event_time_ms, key, value, headers: [{name,
value}]}. Keys and values are null, text, or {hex} if they are not UTF-8. If JSON is prefixed
with a schema id, the id is printed separately as schema_id.";

/// Time without a record after which the user is told about existing records that do not arrive.
const STALL_TIME: Duration = Duration::from_secs(10);

pub(super) fn run(
    args: &Args,
    printing: &Printing,
    remote: &connection::Args,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let printer = Printer::new(printing, args.group.is_some())?;
    match &args.group {
        Some(group) => {
            let names = group::Named { group, topics: &args.topics };
            args.check_group(group);
            remote
                .run(async |client| group::consume(args, names, &client, printer, output).await)?;
        }
        None => {
            let topic = args.topic();
            args.work.check_no_queue(topic);
            remote.run(async |client| match args.last {
                Some(last) => last::print(args, topic, last, &client, &printer, output).await,
                None => consume(args, topic, &client, printer, output).await,
            })?;
        }
    }
    Ok(ExitStatus::Good)
}

async fn consume(
    args: &Args,
    topic: &str,
    client: &Client,
    printer: Printer,
    output: &mut Output,
) -> anyhow::Result<()> {
    let ends: Option<BTreeMap<u32, u64>> = match args.end() {
        Some(end) => Some(find_ends(client, topic, args.partitions.clone(), end).await?),
        None => None,
    };
    let mut consumer = match args.end() {
        Some(OffsetSpec::Latest) => client.replay(args.config(topic)).into_consumer(),
        _ => client.consumer(args.config(topic)),
    };
    let started = match consumer.start().await {
        Ok(started) => started.collect::<Vec<_>>(),
        Err(error @ Error::OffsetOutOfRange(_)) if args.partitions.is_empty() => {
            let hint = advice!(
                "each partition has its own offsets, which `quipu topic describe {topic}` shows; \
                 name one with --partition, or use a time",
                topic
            );
            return Err(with_hint(error.into(), hint));
        }
        Err(error) => return Err(add_hint(client, topic, error).await),
    };
    if let Some(warning) = consumer.warning() {
        tell(format!("warning: --from: {warning}"));
    }
    announce(topic, &started);
    if args.from.is_none() && ends.is_none() {
        tell("waiting for new records; --from earliest also reads the existing ones");
        // The queue is only a hint, so an error does not matter.
        if client.describe_group(topic).await.is_ok_and(|found| is_queue(found.mode())) {
            tell(advice!(
                "this finishes no job; to work on the queue, use `--queue {topic}`",
                topic
            ));
        }
    }
    let progress = progress(ends.as_ref(), &started);
    let left = args.max_records.unwrap_or(u64::MAX);
    let mut reader = Reader { consumer, ends: ends.clone(), left, filter: args.filter.clone() };
    while let Some(event) = reader.next(output).await? {
        match event {
            Event::Record(record) => printer.print(&record, output)?,
            Event::Gap(gap) => announce_gap(&gap),
        }
        progress.inc(1);
    }
    progress.finish_and_clear();
    if args.until_end {
        let mut position = reader.consumer.position();
        // The consumer may have returned records after the end, which were not printed.
        for (partition, start) in started {
            let end = ends.as_ref().and_then(|ends| ends.get(&partition)).copied().unwrap_or(0);
            position.offsets.entry(partition).and_modify(|next| *next = end.clamp(start, *next));
        }
        output.flush()?;
        tell(format!("position: {position}"));
    }
    Ok(())
}

/// Returns the time until the next check for the end of the partitions. It grows with the time
/// since the first check, so that a short command ends promptly and a long one checks rarely.
fn end_check_interval() -> Duration {
    static FIRST_CHECK: LazyLock<Instant> = LazyLock::new(Instant::now);
    (FIRST_CHECK.elapsed() / 10).clamp(Duration::from_millis(2), Duration::from_millis(500))
}

/// Returns the offset at which reading ends in each partition. The latest end includes all
/// acknowledged records, so the reader may have to wait for an open transaction.
pub(super) async fn find_ends(
    client: &Client,
    topic: &str,
    partitions: Vec<u32>,
    end: OffsetSpec,
) -> anyhow::Result<BTreeMap<u32, u64>> {
    let mut spec = api::OffsetSpec::from(end);
    spec.spec = match end {
        OffsetSpec::TimeMs(ms) | OffsetSpec::AppendTimeMs(ms) => Some(Spec::EndTimeMs(ms)),
        OffsetSpec::EventTimeMs(ms) => Some(Spec::EndEventTimeMs(ms)),
        // An offset beyond the end of a partition counts as that end.
        OffsetSpec::Offset(_) => api::OffsetSpec::from(OffsetSpec::Latest).spec,
        _ => spec.spec,
    };
    let request = api::ListOffsetsRequest {
        topic: topic.to_owned(),
        partitions,
        spec: Some(spec),
        ..Default::default()
    };
    let found = with_topic_hint(client, topic, client.call(request)).await?;
    if matches!(end, OffsetSpec::TimeMs(_)) && !found.warning.is_empty() {
        tell(format!("warning: --until: {}", found.warning));
    }
    let found = found.offsets;
    let end_of = |at: &PartitionOffset| match end {
        OffsetSpec::Latest => at.offset.max(at.acknowledged_end),
        OffsetSpec::Offset(offset) => offset.min(at.offset.max(at.acknowledged_end)),
        _ => at.offset,
    };
    if found.iter().any(|at| at.high_watermark < end_of(at)) {
        tell(format!(
            "an open transaction holds back records of {topic}, and this command waits for them; \
             see `quipu transaction list`"
        ));
    }
    Ok(found.iter().map(|at| (at.partition, end_of(at))).collect())
}

/// Warns of records behind an open transaction, for a command that does not wait for them.
fn announce_held_back(topic: &str, ends: &[PartitionOffset]) {
    if ends.iter().any(|end| end.high_watermark < end.acknowledged_end) {
        tell(format!(
            "warning: an open transaction holds back records of {topic}, and this command may end \
             without them; see `quipu transaction list`"
        ));
    }
}

/// Returns a progress bar if the end is known and the records do not go to a terminal.
fn progress(ends: Option<&BTreeMap<u32, u64>>, started: &[(u32, u64)]) -> ProgressBar {
    match ends {
        Some(ends) if !io::stdout().is_terminal() => {
            let end = |partition| ends.get(partition).copied().unwrap_or(0);
            let records =
                started.iter().map(|(partition, start)| end(partition).saturating_sub(*start));
            progress::records(Some(records.sum()))
        }
        _ => ProgressBar::hidden(),
    }
}

impl Args {
    /// Returns the topic to read without a group. Exits if there is not exactly one.
    fn topic(&self) -> &str {
        match self.topics.as_slice() {
            [topic] => topic,
            [] => usage_error("the topic is missing: add its name, or use --group"),
            [..] => usage_error("several topics need --group"),
        }
    }

    /// Exits if an option conflicts with the group.
    fn check_group(&self, group: &str) {
        if self.from.is_some() {
            usage_error(&advice!(
                "--from cannot be used with --group, which continues at its committed offsets. \
                 Change them with `quipu group reset {group} --from OFFSET`",
                group
            ));
        }
    }

    /// Exits if the command would commit records that nobody can see.
    fn check_output(&self, group: &str, destination: &Destination) {
        if destination.kind == Kind::Nowhere && !self.ack {
            usage_error(&format!(
                "standard output is closed or /dev/null, so {group} would lose its records. To \
                 discard them, add --ack"
            ));
        }
    }

    /// Returns the position at which reading ends.
    fn end(&self) -> Option<OffsetSpec> {
        if self.until_end { Some(OffsetSpec::Latest) } else { self.until }
    }

    fn config(&self, topic: &str) -> ConsumerConfig {
        let default = if self.end().is_some() { OffsetSpec::Earliest } else { OffsetSpec::Latest };
        let (start, position) = match self.from.clone() {
            Some(Start::Position(position)) => (OffsetSpec::Earliest, Some(position)),
            Some(Start::At(start)) => (self.consent.apply(start), None),
            None => (default, None),
        };
        if let (Some(from), Some(until)) = (time_of(start), self.until.and_then(time_of))
            && self.until.map(|it| discriminant(&it)) == Some(discriminant(&start))
            && until < from
        {
            usage_error(&format!("--until {} is before --from {}", time(until), time(from)));
        }
        let partitions = self.partitions.iter().map(|partition| (*partition, start)).collect();
        let key = self.filter.key.clone().map(Into::into);
        ConsumerConfig { partitions, position, key, ..ConsumerConfig::new(topic, start) }
    }
}

fn announce(topic: &str, started: &[(u32, u64)]) {
    const PARTITIONS_MAX: usize = 5;
    let start = |(partition, offset): &(u32, u64)| format!("{partition} at {offset}");
    let mut starts: Vec<String> = started.iter().take(PARTITIONS_MAX).map(start).collect();
    if started.len() > PARTITIONS_MAX {
        starts.push(format!("and {} more partitions", started.len() - PARTITIONS_MAX));
    }
    tell(format!("reading {topic}, partition {}", starts.join(", ")));
}

pub(super) fn announce_gap(gap: &Gap) {
    let Gap { topic, partition, from_offset, to_offset, is_skip, .. } = gap;
    if *is_skip {
        tell(format!(
            "warning: {topic}/{partition} continues at offset {to_offset} after a recovery, a \
             failover or a restore, which can have lost its last records, or because it was \
             recreated"
        ));
        return;
    }
    let missed = to_offset.saturating_sub(*from_offset);
    tell(format!(
        "warning: {missed} records of {topic}/{partition} were deleted: offsets {from_offset} to \
         {to_offset} (exclusive)"
    ));
}

/// Reads until the end of the partitions, or a number of records.
pub(super) struct Reader {
    pub(super) consumer: Consumer,
    /// End offsets of the partitions that are not read to their ends yet.
    pub(super) ends: Option<BTreeMap<u32, u64>>,
    /// Records that may still be returned.
    pub(super) left: u64,
    pub(super) filter: Filter,
}

impl Reader {
    /// Returns the next event, or `None` at the end.
    pub(super) async fn next(&mut self, output: &mut Output) -> anyhow::Result<Option<Event>> {
        let mut idle_since = None;
        while !self.is_done() {
            let event = match self.consumer.try_next() {
                Some(event) => Some(event),
                None => {
                    self.drop_ended();
                    if self.is_done() {
                        break;
                    }
                    // The next record may take long.
                    output.flush()?;
                    let next = tokio::time::timeout(end_check_interval(), self.consumer.next());
                    next.await.ok().transpose()?
                }
            };
            if event.is_some() {
                idle_since = None;
            } else if idle_since.get_or_insert_with(Instant::now).elapsed() >= STALL_TIME {
                idle_since = None;
                self.announce_stall().await?;
            }
            if let Some(event) = event.filter(|event| self.wants(event)) {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Warns if a partition has records that the node does not send, as during an outage of the
    /// bucket.
    async fn announce_stall(&mut self) -> anyhow::Result<()> {
        let positions: Vec<_> = self.consumer.start().await?.collect();
        let is_behind = |(partition, offset): &(u32, u64)| {
            self.consumer.high_watermark(*partition).is_some_and(|end| *offset < end)
        };
        if let Some((partition, offset)) = positions.into_iter().find(is_behind) {
            tell(format!(
                "warning: still waiting for offset {offset} of partition {partition}, although \
                 the record exists; `quipu doctor` shows whether a node or the bucket has failed"
            ));
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.left == 0 || self.ends.as_ref().is_some_and(BTreeMap::is_empty)
    }

    /// Removes the partitions that were read to their ends. No event may be buffered.
    fn drop_ended(&mut self) {
        if let Some(ends) = &mut self.ends {
            let position = |partition| self.consumer.next_offset(partition).unwrap_or(0);
            ends.retain(|partition, end| position(*partition) < *end);
        }
    }

    /// Returns true if an event is before the end of its partition. Counts records.
    fn wants(&mut self, event: &Event) -> bool {
        let (partition, offset) = match event {
            Event::Record(record) => (record.partition, record.offset),
            Event::Gap(gap) => (gap.partition, gap.from_offset),
        };
        let ends = self.ends.as_ref();
        let is_before = ends.is_none_or(|ends| ends.get(&partition).is_some_and(|e| offset < *e));
        let is_wanted = is_before
            && match event {
                Event::Record(record) => self.filter.matches(record),
                Event::Gap(_) => true,
            };
        if is_wanted && matches!(event, Event::Record(_)) {
            self.left -= 1;
        }
        is_wanted
    }
}

/// The format of records.
#[derive(Debug)]
enum Printer {
    Raw,
    Json,
    Table { has_topics: bool },
    Template(Template),
}

impl Printer {
    fn new(printing: &Printing, has_topics: bool) -> anyhow::Result<Self> {
        Ok(match printing {
            Printing::Raw => Self::Raw,
            Printing::Format(Format::Json) => Self::Json,
            Printing::Format(Format::Table) => Self::Table { has_topics },
            Printing::Template(text) => Self::Template(text.parse().map_err(anyhow::Error::msg)?),
        })
    }

    fn print(&self, record: &Record, output: &mut Output) -> anyhow::Result<()> {
        match self {
            Self::Raw => {
                output.bytes(output.value(record.value.as_deref()))?;
                output.bytes(b"\n")
            }
            Self::Json => output.json_line(&line(record)),
            Self::Table { has_topics } => {
                let partition = record.partition.to_string();
                let offset = record.offset.to_string();
                let cells = [
                    record.topic.as_bytes(),
                    partition.as_bytes(),
                    offset.as_bytes(),
                    record.key.as_deref().unwrap_or_default(),
                    output.value(record.value.as_deref()),
                ];
                output.row(if *has_topics { &cells } else { &cells[1..] })
            }
            Self::Template(template) => template.print(record, output),
        }
    }
}
