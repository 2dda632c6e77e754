//! `quipu group subscribe` and `quipu group unsubscribe`.

use quipu_client::{Client, GroupStart};
use quipu_protocol::proto::v1::{SubscribeRequest, UnsubscribeRequest};

use super::print;
use crate::completions;
use crate::confirmation::Confirmation;
use crate::connection::{usage_error, with_group_hint, with_topic_hint};
use crate::offset_spec::{Consent, parse_group_start};
use crate::output::Output;

#[derive(Debug, clap::Args)]
pub(super) struct Subscribe {
    /// The group
    #[arg(add = completions::groups())]
    group: String,
    /// A topic of the group, or a further topic for a queue
    #[arg(long, value_name = "T", add = completions::topics())]
    topic: String,
    /// Deliver only the records that meet this condition; '' removes the filter
    #[arg(long, value_name = "CONDITION")]
    filter: Option<String>,
    /// Where to start in a topic that you add: earliest, latest, an offset, a time, an age, or group:OTHER
    #[arg(long, value_name = "OFFSET", value_parser = parse_group_start, allow_hyphen_values = true)]
    from: Option<GroupStart>,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Debug, clap::Args)]
pub(super) struct Unsubscribe {
    /// The queue
    #[arg(add = completions::groups())]
    group: String,
    /// The topic
    #[arg(long, value_name = "T", add = completions::topics())]
    topic: String,
    /// Remove the topic at once, and never deliver its unfinished records and dead letters
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl Subscribe {
    pub(super) async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Self { group, topic, .. } = self;
        let known = with_group_hint(client, group, client.describe_group(group)).await?;
        let present =
            known.subscriptions.into_iter().find(|subscription| subscription.topic == *topic);
        let present = present.unwrap_or_default();
        match (known.topics.contains(topic), &self.from) {
            (false, None) => usage_error(&format!(
                "{topic} is not a topic of {group}; to add it, use `--from earliest` or `--from latest`"
            )),
            (true, Some(_)) if !present.ending => eprintln!(
                "{group} reads {topic} already, and keeps its offsets; `quipu group reset` changes them"
            ),
            _ => {}
        }
        let request = SubscribeRequest {
            group: group.clone(),
            topic: topic.clone(),
            filter: self.filter.clone().unwrap_or(present.filter),
            start: self.from.clone().map(|from| self.consent.apply_to_group(from).into()),
            ..SubscribeRequest::default()
        };
        print::described(
            &with_topic_hint(client, topic, client.subscribe_group(request)).await?,
            output,
        )
    }
}

impl Unsubscribe {
    pub(super) async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Self { group, topic, force, .. } = self;
        let topics = with_group_hint(client, group, client.describe_group(group)).await?.topics;
        anyhow::ensure!(
            topics.contains(topic),
            "{topic} is not a topic of {group}, which reads {}",
            topics.join(", ")
        );
        if *force {
            let loss = format!(
                "{group} will never deliver its unfinished records and dead letters of {topic}."
            );
            self.confirmation.request(async || Ok(Some(loss))).await?;
        }
        let request =
            UnsubscribeRequest { group: group.clone(), topic: topic.clone(), force: *force };
        print::described(&client.unsubscribe_group(request).await?, output)
    }
}
