//! Shows the dead letters of a queue, delivers them again, or drops them.

use std::collections::BTreeMap;

use quipu_client::{Client, Error};
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{
    DropRecordsRequest, FailedRecord, FailedRecordFilter, ListFailedRecordsRequest,
    RedriveRecordsRequest, RedriveRecordsResponse,
};
use serde_json::json;

use crate::api_message::ApiMessage;
use crate::completions;
use crate::confirmation::Confirmation;
use crate::connection::with_queue_hint;
use crate::output::{Format, Output, Table, count, time};

/// The options of `quipu queue dead-letters`.
#[derive(Debug, clap::Args)]
pub(super) struct List {
    #[command(flatten)]
    filter: Filter,
    /// Show each record, instead of one line for each error
    #[arg(long)]
    each: bool,
}

/// The options that `quipu queue redrive` and `quipu queue drop` share.
#[derive(Debug, clap::Args)]
pub(super) struct Change {
    #[command(flatten)]
    filter: Filter,
    /// At most N records [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_records: Option<u64>,
}

/// The options of `quipu queue redrive`.
#[derive(Debug, clap::Args)]
pub(super) struct Redrive {
    #[command(flatten)]
    change: Change,
    /// Count the records only
    #[arg(long)]
    dry_run: bool,
}

/// The options of `quipu queue drop`.
#[derive(Debug, clap::Args)]
pub(super) struct Discard {
    #[command(flatten)]
    change: Change,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Selects records.
#[derive(Debug, clap::Args)]
struct Filter {
    /// The queue
    #[arg(add = completions::groups())]
    queue: String,
    /// Only records whose error contains this text
    #[arg(long, value_name = "TEXT", default_value = "")]
    error: String,
    /// Only records whose whole error, as `quipu queue dead-letters` shows it, is the text of
    /// --error
    #[arg(long, requires = "error")]
    exact: bool,
    /// Include records that are waiting for a retry
    #[arg(long)]
    retrying: bool,
    /// Only records of this topic
    #[arg(long, value_name = "T", default_value = "", add = completions::topics())]
    topic: String,
    /// Only records of this partition
    #[arg(long, value_name = "N", requires = "topic")]
    partition: Option<u32>,
    /// Only the record at this offset
    #[arg(long, value_name = "N", requires = "partition")]
    offset: Option<u64>,
}

impl List {
    pub(super) async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let read = read(client, &self.filter, output.format == Format::Json);
        let failed = with_queue_hint(client, &self.filter.queue, read).await?;
        print(&failed, self.each, output)
    }
}

pub(super) async fn redrive(
    redrive: &Redrive,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let Redrive { change: Change { filter, max_records }, dry_run } = redrive;
    let call = client.call(RedriveRecordsRequest {
        filter: Some(filter.message()),
        max_records: max_records.unwrap_or(0),
        validate_only: *dry_run,
    });
    let redriven = with_queue_hint(client, &filter.queue, call).await?;
    print_change("redrove", filter, *dry_run, redriven.records, Some(redriven), output)
}

impl Discard {
    pub(super) async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Change { filter, max_records } = &self.change;
        let dry_run = self.confirmation.dry_run;
        let mut request = DropRecordsRequest {
            filter: Some(filter.message()),
            max_records: max_records.unwrap_or(0),
            validate_only: true,
        };
        if !dry_run {
            let mut last_failed_ms = None;
            let loss = async || {
                let found = client.call(request.clone()).await?;
                last_failed_ms = Some(found.last_failed_ms);
                let loss = format!("{} will never be processed.", count(found.records, "record"));
                Ok((found.records > 0).then_some(loss))
            };
            self.confirmation.request(loss).await?;
            // Others may have failed before the operator answered.
            let selected =
                FailedRecordFilter { failed_until_ms: last_failed_ms, ..filter.message() };
            request.filter = Some(selected);
            request.validate_only = false;
        }
        let dropped = with_queue_hint(client, &filter.queue, client.call(request)).await?;
        print_change("dropped", filter, dry_run, dropped.records, None, output)
    }
}

impl Filter {
    fn message(&self) -> FailedRecordFilter {
        FailedRecordFilter {
            group: self.queue.clone(),
            error: self.error.clone(),
            exact_error: self.exact,
            retrying: self.retrying,
            topic: self.topic.clone(),
            partition: self.partition,
            offset: self.offset,
            failed_until_ms: None,
        }
    }
}

async fn read(
    client: &Client,
    filter: &Filter,
    with_records: bool,
) -> Result<Vec<FailedRecord>, Error> {
    let filter = Some(filter.message());
    let request = ListFailedRecordsRequest { filter, with_records, ..Default::default() };
    Ok(client.call_pages(request).await?.records)
}

fn print(failed: &[FailedRecord], each: bool, output: &mut Output) -> anyhow::Result<()> {
    let name =
        |record: &FailedRecord| format!("{}/{}@{}", record.topic, record.partition, record.offset);
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(failed));
    }
    if each {
        let mut table = Table::new(&["RECORD", "FAILURES", "LAST", "ERROR"]);
        for record in failed {
            let failures = record.failures.to_string();
            let error = record.error.clone();
            table.push(vec![name(record), failures, time(record.failed_ms), error]);
        }
        return table.print(output, 0);
    }
    let mut by_error: BTreeMap<&str, Vec<&FailedRecord>> = BTreeMap::new();
    for record in failed {
        by_error.entry(&record.error).or_default().push(record);
    }
    let mut by_error: Vec<_> = by_error.into_iter().collect();
    by_error.sort_by_key(|(_, records)| std::cmp::Reverse(records.len()));
    let mut table = Table::new(&["RECORDS", "ERROR", "FIRST", "LAST", "EXAMPLE"]);
    for (error, records) in by_error {
        let first = records.iter().map(|record| record.first_failed_ms).min();
        let last = records.iter().map(|record| record.failed_ms).max();
        table.push(vec![
            records.len().to_string(),
            error.to_owned(),
            time(first.unwrap_or(0)),
            time(last.unwrap_or(0)),
            name(records[0]),
        ]);
    }
    table.print(output, 0)
}

/// Prints the result of a command. `deleted` is the number of records that are gone.
fn print_change(
    verb: &str,
    filter: &Filter,
    dry_run: bool,
    records: u64,
    redriven: Option<RedriveRecordsResponse>,
    output: &mut Output,
) -> anyhow::Result<()> {
    let selected = count(records, "record");
    let RedriveRecordsResponse { deleted: gone, expired, .. } = redriven.unwrap_or_default();
    let mut text = if dry_run {
        format!("dry run: {selected} selected")
    } else if records + gone + expired == 0 {
        advice!(
            "no record was selected: see `quipu queue dead-letters {queue} --retrying`",
            queue = filter.queue
        )
    } else {
        format!("{verb} {selected}")
    };
    if gone > 0 {
        text += &format!("; {} gone, deleted by retention", count(gone, "record"));
    }
    if expired > 0 {
        text += &advice!(
            "; {records} expired and not redriven: use `quipu queue drop`; or, unless the records \
             have their own time to live, raise it with `quipu queue alter {queue} --ttl DURATION`",
            records = count(expired, "record"),
            queue = filter.queue
        );
    }
    let mut changed = json!({"queue": filter.queue, "dry_run": dry_run, "records": records});
    if redriven.is_some() {
        changed["deleted"] = gone.into();
        changed["expired"] = expired.into();
    }
    output.result(&changed, &text)
}
