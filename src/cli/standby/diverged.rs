//! `quipu standby diverged`: the records that a failover has left in the former primary.

use anyhow::{bail, ensure};
use indicatif::ProgressBar;
use quipu_client::{Client, Error, ErrorReason};
use quipu_protocol::proto::v1::{DivergedTopic, ListDivergedRequest, ResendDivergedRequest};
use serde_json::json;

use crate::api_message::ApiMessage;
use crate::confirmation::Confirmation;
use crate::output::{Format, Output, Table, count, or_dash};
use crate::progress;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Subcommand {
    /// Show the topics with records that never reached the primary
    List,
    /// Append these records to the primary's topics, unchanged; safe to repeat
    Resend {
        /// Only these topics, even if `list` shows a caution [default: all without one]
        topics: Vec<String>,
    },
    /// Delete these records
    Discard {
        /// Only these topics [default: all]
        topics: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

pub(super) async fn run(
    command: &Subcommand,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let all = list(client).await?;
    match command {
        Subcommand::List => print_list(&all, output),
        Subcommand::Resend { topics } => {
            let (chosen, skipped): (Vec<_>, Vec<_>) = select(all, topics)?
                .into_iter()
                .filter(|topic| !topic.partitions.is_empty())
                .partition(|topic| topic.caution.is_empty() || !topics.is_empty());
            let bar = progress::records(Some(records_of(&chosen)));
            let mut failures = Vec::new();
            let mut records = 0;
            // A topic that the primary refuses must not hold up the others.
            for topic in &chosen {
                if let Err(error) = resend(client, topic, &bar, &mut records).await {
                    failures.push(format!("{}: {error}", topic.former_name));
                }
            }
            bar.finish_and_clear();
            let expected = if failures.is_empty() { records_of(&chosen) } else { 0 };
            print_resent(records, expected.saturating_sub(records), &skipped, output)?;
            ensure!(failures.is_empty(), "cannot resend all records of {}", failures.join("\n"));
            Ok(())
        }
        Subcommand::Discard { topics, confirmation } => {
            let chosen = select(all, topics)?;
            let records = count(records_of(&chosen), "record");
            let loss = format!("{records} that the primary lacks will be deleted.");
            confirmation.request(async || Ok((!chosen.is_empty()).then_some(loss))).await?;
            for topic in &chosen {
                client.delete_topic(&topic.name).await?;
            }
            let names: Vec<_> = chosen.iter().map(|topic| &topic.name).collect();
            output.result(&json!({"topics": names}), &format!("discarded {records}"))
        }
    }
}

/// Returns all topics that are set aside.
pub(crate) async fn list(client: &Client) -> Result<Vec<DivergedTopic>, Error> {
    let mut topics = Vec::new();
    let mut page_token = String::new();
    loop {
        let page = client.call(ListDivergedRequest { page_token }).await?;
        topics.extend(page.topics);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(topics);
        }
    }
}

/// Resends all records of a topic, and adds their number to `records`.
pub(crate) async fn resend(
    client: &Client,
    topic: &DivergedTopic,
    bar: &ProgressBar,
    records: &mut u64,
) -> Result<(), Error> {
    let force = !topic.caution.is_empty();
    for &partition in &topic.partitions {
        let request = ResendDivergedRequest { topic: topic.name.clone(), partition, force };
        loop {
            let resent = match client.call(request.clone()).await {
                // The cluster deletes the topic as soon as nothing is left to resend.
                Err(error) if error.reason() == ErrorReason::UnknownTopic => return Ok(()),
                resent => resent?,
            };
            *records += resent.records;
            bar.inc(resent.records);
            if resent.is_complete {
                break;
            }
        }
    }
    Ok(())
}

/// Returns the topics with one of these present or former names, or all if there is no name.
fn select(mut topics: Vec<DivergedTopic>, names: &[String]) -> anyhow::Result<Vec<DivergedTopic>> {
    let has_name = |topic: &DivergedTopic, name| [&topic.name, &topic.former_name].contains(&name);
    if let Some(name) = names.iter().find(|name| !topics.iter().any(|it| has_name(it, *name))) {
        bail!("{name} is not set aside in this cluster; see `quipu standby diverged list`");
    }
    topics.retain(|topic| names.is_empty() || names.iter().any(|name| has_name(topic, name)));
    Ok(topics)
}

fn records_of(topics: &[DivergedTopic]) -> u64 {
    topics.iter().map(|topic| topic.records).sum()
}

fn print_list(topics: &[DivergedTopic], output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(topics));
    }
    let unsent: Vec<_> = topics.iter().filter(|topic| !topic.partitions.is_empty()).collect();
    if unsent.is_empty() {
        return output.line("This cluster has no records that the primary lacks.");
    }
    let processed: u64 = topics.iter().map(|topic| topic.processed_records).sum();
    output.line(&format!(
        "{} in {} never reached the primary. This cluster's consumers had processed {processed} of \
         them.\n",
        count(records_of(topics), "record"),
        count(unsent.len() as u64, "topic"),
    ))?;
    let mut table = Table::new(&["TOPIC", "RECORDS", "PROCESSED", "SET ASIDE AS", "CAUTION"]);
    for topic in unsent {
        table.push(vec![
            topic.former_name.clone(),
            topic.records.to_string(),
            topic.processed_records.to_string(),
            topic.name.clone(),
            or_dash(&topic.caution),
        ]);
    }
    table.print(output, 0)
}

fn print_resent(
    records: u64,
    omitted: u64,
    skipped: &[DivergedTopic],
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut text = format!("resent {}", count(records, "record"));
    if omitted > 0 {
        text += &format!("; left out {omitted} of aborted transactions or finished jobs");
    }
    for DivergedTopic { former_name, caution, .. } in skipped {
        text += &format!(
            "\nskipped {former_name}: {caution}; to resend it anyway, run `quipu standby diverged \
             resend {former_name}`"
        );
    }
    let names: Vec<_> = skipped.iter().map(|topic| &topic.former_name).collect();
    output.result(&json!({"records": records, "skipped_topics": names}), &text)
}
