//! `quipu trace`: shows what has happened to a record.

use quipu_client::Client;
use quipu_protocol::proto::v1::{RecordState, TraceEvent, TraceKind};
use quipu_protocol::types::text::time;

use super::api_message::ApiMessage;
use super::connection::with_topic_hint;
use super::output::{Format, Output, Table, or_dash};
use super::{ExitStatus, completions, progress};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The topic
    #[arg(add = completions::topics())]
    topic: String,
    /// The partition of the record
    partition: u32,
    /// The offset of the record
    offset: u64,
}

const AFTER_HELP: &str = "\
The first rows are the history of the record. The rows with the time `now` are its current state
in each group. If a delivery number is missing, its worker did not respond before the lease
expired. A postponed delivery does not count as an attempt.

Examples:
  quipu consume orders --until-end --filter \"value.id = 7\" -o table
  quipu trace orders 0 41

JSON: TraceRecordResponse, see proto/quipu/v1/group.proto.";

pub(super) async fn run(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let progress = progress::waiting("reading the log after the record");
    let trace = with_topic_hint(
        client,
        &args.topic,
        client.trace_record(&args.topic, args.partition, args.offset),
    )
    .await;
    progress.finish_and_clear();
    let trace = trace?;
    if output.format == Format::Json {
        output.json(&ApiMessage::of(&trace))?;
        return Ok(ExitStatus::Good);
    }
    let mut table = Table::new(&["TIME", "GROUP", "EVENT"]);
    for event in &trace.events {
        table.push(vec![
            time(event.time_ms),
            or_dash(&event.group),
            with_error(&happened(event), &event.error),
        ]);
    }
    for status in &trace.groups {
        table.push(vec![
            "now".to_owned(),
            status.group.clone(),
            with_error(state(status.state()), &status.error),
        ]);
    }
    table.print(output, 0)?;
    Ok(ExitStatus::Good)
}

fn happened(event: &TraceEvent) -> String {
    let of_delivery = |outcome| format!("delivery {} {outcome}", event.delivery);
    match event.kind() {
        TraceKind::Finished => of_delivery("finished"),
        TraceKind::Failed => of_delivery("failed"),
        TraceKind::Rejected => of_delivery("rejected"),
        TraceKind::Postponed => of_delivery("postponed"),
        TraceKind::Stored => "stored".to_owned(),
        TraceKind::FilteredOut => "filtered out".to_owned(),
        TraceKind::Expired => "expired".to_owned(),
        TraceKind::Redriven => "redriven".to_owned(),
        TraceKind::Committed => "committed".to_owned(),
        TraceKind::Skipped => "skipped by a reset".to_owned(),
        TraceKind::Rewound => "the group moved back before the record".to_owned(),
        TraceKind::Aborted => "processed in a transaction that was aborted".to_owned(),
        TraceKind::Unspecified => "unknown event".to_owned(),
    }
}

fn state(state: RecordState) -> &'static str {
    match state {
        RecordState::Waiting => "not processed yet",
        RecordState::Delayed => "waits for its delivery time",
        RecordState::Leased => "being processed",
        RecordState::Retrying => "waits for another delivery",
        RecordState::DeadLetter => "dead letter",
        RecordState::Done => "nothing left to do",
        RecordState::NotMatching => "does not match the present filter",
        RecordState::Unsubscribed => "not delivered: stored after the queue had unsubscribed",
        RecordState::Unspecified => "unknown state",
    }
}

fn with_error(text: &str, error: &str) -> String {
    if error.is_empty() { text.to_owned() } else { format!("{text}: {error}") }
}
