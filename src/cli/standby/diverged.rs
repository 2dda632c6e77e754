//! `quipu standby diverged`: the records that a failover has left in the former primary.

use anyhow::{bail, ensure};
use indicatif::ProgressBar;
use quipu_client::{Client, Error, ErrorReason};
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{DivergedTopic, ListDivergedRequest, ResendDivergedRequest};
use quipu_protocol::types::Level;
use serde_json::json;

use crate::api_message::ApiMessage;
use crate::confirmation::Confirmation;
use crate::output::{Format, Output, Table, count};
use crate::progress;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Subcommand {
    /// Show the topics with records that never reached the primary
    List,
    /// Append these records to the primary's topics, where that does no harm; safe to repeat
    Resend(Resend),
    /// Delete these records
    Discard {
        /// Only these topics [default: all]
        topics: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct Resend {
    /// Only these topics, even if `list` shows a caution [default: all without one]
    topics: Vec<String>,
    /// Only the records that no group had processed; the others stay set aside
    #[arg(long)]
    unprocessed: bool,
    /// Show what would be resent, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(
    command: &Subcommand,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let all = list(client).await?;
    match command {
        Subcommand::List => print_list(&all, is_compared(client).await?, output),
        Subcommand::Resend(resend) => resend.run(all, client, output).await,
        Subcommand::Discard { topics, confirmation } => {
            let chosen = select(all, topics)?;
            let records = count(chosen.iter().map(|topic| topic.records).sum(), "record");
            let former: Vec<_> = chosen.iter().map(|topic| topic.former_name.clone()).collect();
            let former = super::some_of(&former);
            let mut loss = format!("{records} of {former} that the primary lacks will be deleted.");
            let shared: u64 = chosen.iter().map(|topic| topic.shared_records).sum();
            if shared > 0 {
                loss += &format!(
                    " So will {} that this cluster has not copied again yet, and that then exist \
                     only in the primary.",
                    count(shared, "other record")
                );
            }
            confirmation.request(async || Ok((!chosen.is_empty()).then_some(loss))).await?;
            for topic in &chosen {
                client.delete_topic(&topic.name).await?;
            }
            let names: Vec<_> = chosen.iter().map(|topic| &topic.name).collect();
            output.result(&json!({"topics": names}), &format!("discarded {records}"))
        }
    }
}

impl Resend {
    async fn run(
        &self,
        all: Vec<DivergedTopic>,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        if self.unprocessed {
            // A node of version 0.1 would ignore the option, and resend everything.
            let level = super::describe(client).await?.cluster.map_or(0, |cluster| cluster.level);
            let text = "--unprocessed needs a finalized upgrade; see `quipu cluster finalize`";
            ensure!(Level(level) >= Level::SECOND, text);
        }
        let mut topics = select(all, &self.topics)?;
        topics.retain(|it| !it.partitions.is_empty() && (!self.unprocessed || self.due(it) > 0));
        let (chosen, skipped): (Vec<_>, Vec<_>) = topics
            .into_iter()
            .partition(|topic| self.caution(topic).is_empty() || !self.topics.is_empty());
        let due = chosen.iter().map(|topic| self.due(topic)).sum();
        if self.dry_run {
            let mut text = format!("would resend up to {}", count(due, "record"));
            for topic in &chosen {
                text += &format!("\n  {}: {}", topic.former_name, self.due(topic));
                if !self.caution(topic).is_empty() {
                    text += &format!(", although {}", self.caution(topic));
                }
            }
            return self.print(due, text, &skipped, output);
        }
        let bar = progress::records(Some(due));
        let mut failures = Vec::new();
        let mut records = 0;
        // A topic that the primary refuses must not hold up the others.
        for topic in &chosen {
            let request = ResendDivergedRequest {
                // The caution may have appeared since the list, but the operator has decided.
                force: !self.topics.is_empty(),
                unprocessed_only: self.unprocessed,
                ..ResendDivergedRequest::default()
            };
            if let Err(error) = resend(client, topic, request, &bar, &mut records).await {
                failures.push(format!("{}: {error}", topic.former_name));
            }
        }
        bar.finish_and_clear();
        let mut text = format!("resent {}", count(records, "record"));
        if failures.is_empty() && due > records {
            text +=
                &format!("; left out {} of aborted transactions or finished jobs", due - records);
        }
        self.print(records, text, &skipped, output)?;
        ensure!(failures.is_empty(), "cannot resend all records of {}", failures.join("\n"));
        Ok(())
    }

    /// Returns the number of a topic's records that the command selects.
    fn due(&self, topic: &DivergedTopic) -> u64 {
        if self.unprocessed { topic.unprocessed_records } else { topic.records }
    }

    fn caution<'a>(&self, topic: &'a DivergedTopic) -> &'a str {
        if self.unprocessed { &topic.unprocessed_caution } else { &topic.caution }
    }

    fn print(
        &self,
        records: u64,
        mut text: String,
        skipped: &[DivergedTopic],
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let verb = if self.dry_run { "would skip" } else { "skipped" };
        for topic in skipped {
            let due = count(self.due(topic), "record");
            text += &format!("\n{verb} {due} of {}: {}", topic.former_name, self.caution(topic));
            text += &format!("\n  {}", self.next_step(topic));
        }
        if !skipped.is_empty() {
            text += "\nSkipped records stay set aside until you discard them, or name their topic.";
        }
        let names: Vec<_> = skipped.iter().map(|topic| &topic.former_name).collect();
        output.result(&json!({"records": records, "skipped_topics": names}), &text)
    }

    /// Returns a command that does no harm to a topic with a caution.
    fn next_step(&self, topic: &DivergedTopic) -> String {
        let name = &topic.name;
        if !self.unprocessed
            && topic.unprocessed_caution.is_empty()
            && topic.unprocessed_records > 0
        {
            let command = "quipu standby diverged resend --unprocessed";
            return format!("to resend what no group had processed in any topic, run `{command}`");
        }
        advice!("to look at them, run `quipu consume {name} --until-end` in this cluster", name)
    }
}

/// Returns all topics that are set aside.
pub(crate) async fn list(client: &Client) -> Result<Vec<DivergedTopic>, Error> {
    Ok(client.call_pages(ListDivergedRequest::default()).await?.topics)
}

/// Resends the records of a topic as `request` says, and adds their number to `records`.
pub(crate) async fn resend(
    client: &Client,
    topic: &DivergedTopic,
    mut request: ResendDivergedRequest,
    bar: &ProgressBar,
    records: &mut u64,
) -> Result<(), Error> {
    request.topic.clone_from(&topic.name);
    for &partition in &topic.partitions {
        request.partition = partition;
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

/// Returns false while a cluster may have further records that its primary lacks.
async fn is_compared(client: &Client) -> anyhow::Result<bool> {
    let pair = super::describe(client).await?;
    Ok(pair.silent_ms.is_none() && !pair.cluster.is_some_and(|cluster| cluster.is_incomplete))
}

fn print_list(
    topics: &[DivergedTopic],
    is_compared: bool,
    output: &mut Output,
) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(topics));
    }
    let unsent = topics.iter().filter(|topic| !topic.partitions.is_empty());
    let (deleted, missing): (Vec<_>, Vec<_>) = unsent.partition(|topic| topic.is_deleted);
    if !missing.is_empty() {
        print_missing(&missing, output)?;
    } else if is_compared {
        output.line("This cluster has no records that the primary needs.")?;
    }
    if !is_compared {
        output.line(
            "This cluster has not finished comparing itself with the other one, so it may have \
             records that are not listed yet. Keep its data, and see `quipu standby status`.",
        )?;
    }
    for DivergedTopic { name, former_name, records, .. } in deleted {
        output.line(&advice!(
            "The primary has deleted {former_name}. This cluster keeps {records} of it until you \
             run `quipu standby diverged discard {name}`.",
            former_name,
            records = count(*records, "record"),
            name,
        ))?;
    }
    let shared: u64 = topics.iter().map(|topic| topic.shared_records).sum();
    if shared > 0 {
        let shared = count(shared, "record");
        output
            .line(&format!("It keeps {shared} of the primary until it has copied them again."))?;
    }
    Ok(())
}

fn print_missing(topics: &[&DivergedTopic], output: &mut Output) -> anyhow::Result<()> {
    let sum = |of: fn(&DivergedTopic) -> u64| topics.iter().map(|topic| of(topic)).sum::<u64>();
    output.lines(&format!(
        "{} in {} never reached the primary. This cluster's groups had all processed {} of them, \
         and none had processed {}.\n",
        count(sum(|topic| topic.records), "record"),
        count(topics.len() as u64, "topic"),
        sum(|topic| topic.processed_records),
        sum(|topic| topic.unprocessed_records),
    ))?;
    let mut table = Table::new(&["TOPIC", "RECORDS", "PROCESSED", "UNPROCESSED", "SET ASIDE AS"]);
    for topic in topics {
        table.push(vec![
            topic.former_name.clone(),
            topic.records.to_string(),
            topic.processed_records.to_string(),
            topic.unprocessed_records.to_string(),
            topic.name.clone(),
        ]);
    }
    table.print(output, 0)?;
    for topic in topics.iter().filter(|topic| !topic.caution.is_empty()) {
        output.line(&format!("Caution for {}: {}.", topic.former_name, topic.caution))?;
    }
    Ok(())
}
