//! Sends lines as records and waits for their acknowledgments.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use indicatif::ProgressBar;
use quipu_client::{Client, DeliveryFuture, Producer, deliver_at, expires_at};
use quipu_protocol::batch::key::partition_of;
use quipu_protocol::batch::{Limits, Record};

use super::lines::{KeySeparator, Lines, split};
use crate::output::{count, tell};
use crate::record_json::InputLine;

const MISPLACED_KEY: &str = "\
warning: Quipu's clients send some of the imported keys to other partitions, so their histories \
will be split, and conditional appends will miss records; to choose partitions by key, see \
`quipu topic import --help`";
/// Records that wait for an acknowledgment, at most.
const DELIVERIES_MAX: usize = 100_000;
/// Records between two updates of the progress.
const RECORDS_PER_UPDATE: u64 = 64;

/// The form of the lines.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LineFormat<'a> {
    /// A value, after its key if there is a separator.
    Text { key_separator: Option<KeySeparator<'a>> },
    /// A record as `consume -o json` writes it.
    Json,
}

/// The partition of a record.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Placement {
    /// Chosen by the key.
    ByKey,
    Fixed(u32),
    /// The partition in the JSON line.
    Original,
}

/// The number and size of stored records.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sent {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

pub(crate) struct Sender<'a> {
    producer: Producer,
    format: LineFormat<'a>,
    placement: Placement,
    /// Headers that every record gets.
    headers: Vec<quipu_protocol::batch::Header<'a>>,
    /// Time after which queues deliver the records.
    delay: Option<Duration>,
    /// Time after which queues drop the records.
    ttl: Option<Duration>,
    /// Records without an acknowledgment, with the number and the length of their lines.
    deliveries: VecDeque<(DeliveryFuture, u64, usize)>,
    stored: Sent,
    /// True if a record has failed. `deliveries` then has the records after it.
    has_failed: bool,
    /// True once an imported key was found outside the partition that its hash selects.
    has_misplaced_key: Cell<bool>,
    progress: ProgressBar,
}

impl<'a> Sender<'a> {
    pub(crate) fn new(
        producer: Producer,
        format: LineFormat<'a>,
        placement: Placement,
        headers: Vec<quipu_protocol::batch::Header<'a>>,
        progress: ProgressBar,
    ) -> Self {
        let deliveries = VecDeque::new();
        let stored = Sent::default();
        Self {
            producer,
            format,
            placement,
            headers,
            delay: None,
            ttl: None,
            deliveries,
            stored,
            has_failed: false,
            has_misplaced_key: Cell::new(false),
            progress,
        }
    }

    pub(super) fn with_details(self, delay: Option<Duration>, ttl: Option<Duration>) -> Self {
        Self { delay, ttl, ..self }
    }

    /// Sends all lines and waits until they are stored.
    ///
    /// # Errors
    /// The first line that is invalid or not stored. The lines before it are stored, unless the
    /// input is a file and the line is invalid. Later lines can have been sent already, so those
    /// that are stored are printed.
    pub(crate) async fn run(
        mut self,
        mut lines: Lines,
        client: &Client,
        topic: &str,
    ) -> anyhow::Result<Sent> {
        if lines.is_file() {
            // A user may lack the permission to see the limit, which the cluster enforces anyway.
            let settings = client.describe_topic(topic).await.unwrap_or_default().config;
            let limit = settings.get("max.record.bytes").and_then(|bytes| bytes.parse().ok());
            let bytes_max = limit.unwrap_or(Limits::LARGEST.record_bytes_max);
            lines.check_all(|line| self.check(line, bytes_max)).context("nothing was stored")?;
        }
        // Reading blocks this thread only. The producer runs on others.
        let read = self.send_lines(lines).await;
        // The deliveries below report each failure with its line.
        drop(self.producer.flush(Duration::MAX).await);
        let stored = if self.has_failed { Ok(()) } else { self.await_acks(0).await };
        self.progress.finish_and_clear();
        // A line that was not stored comes before a line that could not be sent.
        let done = stored.and(read);
        if done.is_err() {
            tell(format!("stored before the error: {}", count(self.stored.records, "record")));
            self.report_later_lines().await;
        }
        done.map(|()| self.stored)
    }

    /// Finds what [`Self::send_line`] would refuse, without sending the line.
    fn check(&self, line: &[u8], bytes_max: u32) -> anyhow::Result<()> {
        let (key, value, original) = match self.format {
            LineFormat::Text { key_separator } => {
                let (key, value) = split(line, key_separator)?;
                (key.map_or(0, <[u8]>::len), value.len(), None)
            }
            LineFormat::Json => {
                let line = InputLine::parse(line)?;
                let [key, value] = [line.key, line.value].map(|it| it.map_or(0, |it| it.len()));
                (key, value, line.partition)
            }
        };
        if key + value > bytes_max as usize {
            bail!("the record is too large: the topic allows {bytes_max} bytes (max.record.bytes)");
        }
        self.partition_for(original).map(drop)
    }

    /// Returns the partition of a record, unless its key selects one.
    fn partition_for(&self, original: Option<u32>) -> anyhow::Result<Option<u32>> {
        let partition = match self.placement {
            Placement::ByKey => None,
            Placement::Fixed(partition) => Some(partition),
            Placement::Original => original,
        };
        let partitions = self.producer.partitions();
        if let Some(partition) = partition.filter(|partition| *partition >= partitions) {
            bail!("there is no partition {partition}: the topic has {partitions} partitions");
        }
        Ok(partition)
    }

    /// Waits for the lines after a failed line, and prints the numbers of those that are stored.
    async fn report_later_lines(&mut self) {
        let mut records = 0_u64;
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        while let Some((delivery, line, _)) = self.deliveries.pop_front() {
            if delivery.await.is_err() {
                // The command reports only its first error.
                continue;
            }
            records += 1;
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == line => *last = line,
                _ => ranges.push((line, line)),
            }
        }
        if ranges.is_empty() {
            return;
        }
        let mut lines = Vec::new();
        for (first, last) in ranges {
            lines.push(if first == last { first.to_string() } else { format!("{first}-{last}") });
        }
        let records = count(records, "record");
        tell(format!("stored after the error: {records} (lines {})", lines.join(", ")));
    }

    async fn send_lines(&mut self, mut lines: Lines) -> anyhow::Result<()> {
        while lines.read_next()? {
            self.send_line(&lines).await.with_context(|| format!("line {}", lines.number))?;
            // The first record that is not stored ends the command, also if the input is slow.
            self.await_acks(DELIVERIES_MAX).await?;
        }
        Ok(())
    }

    async fn send_line(&mut self, lines: &Lines) -> anyhow::Result<()> {
        let deliver_at = self.delay.map(|delay| deliver_at(SystemTime::now() + delay));
        let expires_at =
            self.ttl.and_then(|ttl| SystemTime::now().checked_add(ttl)).map(expires_at);
        let times = deliver_at
            .iter()
            .chain(&expires_at)
            .map(|(name, value)| (*name, Some(value.as_bytes())));
        // A queue reads the first of several such headers, so the options replace the others.
        let is_kept = |(name, _): &(&str, Option<&[u8]>)| {
            deliver_at.iter().chain(&expires_at).all(|(replacing, _)| replacing != name)
        };
        let common = self.headers.iter().copied().filter(is_kept).chain(times);
        let delivery = match self.format {
            LineFormat::Text { key_separator } => {
                let (key, value) = split(&lines.line, key_separator)?;
                let value = Some(value);
                let headers: Vec<_> = common.collect();
                let record = Record { key, value, headers: &headers, event_time_ms: None };
                self.send(&record, None).await?
            }
            LineFormat::Json => {
                let line = InputLine::parse(&lines.line)?;
                let own =
                    line.headers.iter().map(|header| (&*header.name, header.value.as_deref()));
                let headers: Vec<_> = own.filter(is_kept).chain(common).collect();
                let record = Record {
                    key: line.key.as_deref(),
                    value: line.value.as_deref(),
                    headers: &headers,
                    event_time_ms: line.event_time_ms,
                };
                self.send(&record, line.partition).await?
            }
        };
        self.deliveries.push_back((delivery, lines.number, lines.line.len()));
        Ok(())
    }

    async fn send(
        &self,
        record: &Record<'_>,
        original: Option<u32>,
    ) -> anyhow::Result<DeliveryFuture> {
        let partition = self.partition_for(original)?;
        let partitions = self.producer.partitions();
        if let (Placement::Original, Some(partition), Some(key)) =
            (self.placement, partition, record.key)
            && partition != partition_of(key, partitions)
            && !self.has_misplaced_key.replace(true)
        {
            self.progress.suspend(|| tell(MISPLACED_KEY));
        }
        match partition {
            None => Ok(self.producer.send(record).await?),
            Some(partition) => Ok(self.producer.send_to(partition, record).await?),
        }
    }

    /// Takes acknowledgments, and waits until at most `open_max` records have none.
    async fn await_acks(&mut self, open_max: usize) -> anyhow::Result<()> {
        loop {
            let open = self.deliveries.len();
            let Some((delivery, line, bytes)) = self.deliveries.front_mut() else {
                break;
            };
            let outcome = match delivery.try_outcome() {
                Some(outcome) => outcome,
                None if open > open_max => delivery.await,
                None => break,
            };
            let line = *line;
            let bytes = *bytes as u64;
            self.deliveries.pop_front();
            self.has_failed = outcome.is_err();
            outcome.with_context(|| format!("line {line}"))?;
            self.stored.records += 1;
            self.stored.bytes += bytes;
            if self.stored.records.is_multiple_of(RECORDS_PER_UPDATE) {
                self.progress.set_position(self.stored.records);
            }
        }
        Ok(())
    }
}
