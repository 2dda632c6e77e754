//! `subscribe` and `unsubscribe`, for groups and queues.

use quipu_client::{Client, GroupStart};
use quipu_protocol::proto::v1::{SubscribeRequest, UnsubscribeRequest};

use crate::completions;
use crate::confirmation::{Confirmation, Subject};
use crate::connection::{usage_error, with_group_hint};
use crate::group::print;
use crate::offset_spec::{Consent, parse_group_start};
use crate::output::Output;
use crate::output::tell;

#[derive(Debug, clap::Args)]
pub(crate) struct Subscribe {
    /// The group or queue
    #[arg(add = completions::groups())]
    name: String,
    /// The topic to add, or whose filter to change
    #[arg(long, value_name = "T", add = completions::topics())]
    topic: String,
    /// Deliver only the records that meet this condition; '' removes the filter
    #[arg(long, value_name = "CONDITION")]
    filter: Option<String>,
    /// Where to start in a topic that you add: earliest, latest, an offset, a time, an age, or
    /// group:OTHER
    #[arg(
        long,
        value_name = "OFFSET",
        value_parser = parse_group_start,
        allow_hyphen_values = true
    )]
    from: Option<GroupStart>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Unsubscribe {
    /// The group or queue
    #[arg(add = completions::groups())]
    name: String,
    /// The topic
    #[arg(long, value_name = "T", add = completions::topics())]
    topic: String,
    /// Remove the topic immediately, and never deliver its unfinished records and dead letters
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl Subscribe {
    pub(crate) async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Self { name, topic, .. } = self;
        let known = with_group_hint(client, name, client.describe_group(name)).await?;
        let present =
            known.subscriptions.into_iter().find(|subscription| subscription.topic == *topic);
        let present = present.unwrap_or_default();
        match (known.topics.contains(topic), &self.from) {
            (false, None) => usage_error(&format!(
                "{topic} is not a topic of {name}; to add it, use `--from earliest` or `--from \
                 latest`"
            )),
            (true, Some(_)) if !present.ending => tell(format!(
                "{name} reads {topic} already, and keeps its offsets; `reset` changes them"
            )),
            _ => {}
        }
        let request = SubscribeRequest {
            group: name.clone(),
            topic: topic.clone(),
            filter: self.filter.clone().unwrap_or(present.filter),
            start: self.from.clone().map(|from| self.consent.apply_to_group(from).into()),
            ..SubscribeRequest::default()
        };
        self.confirmation.change(client, Subject::Topic(topic), request).await?;
        // The response of a subscription has no partitions.
        let queue = client.describe_group(name).await?;
        print::changed(&queue, None, &format!("subscribed {name} to {topic}"), output)
    }
}

impl Unsubscribe {
    pub(crate) async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Self { name, topic, force, .. } = self;
        let topics = with_group_hint(client, name, client.describe_group(name)).await?.topics;
        anyhow::ensure!(
            topics.contains(topic),
            "{topic} is not a topic of {name}, which reads {}",
            topics.join(", ")
        );
        let request =
            UnsubscribeRequest { group: name.clone(), topic: topic.clone(), force: *force };
        self.confirmation.change(client, Subject::Group(name), request).await?;
        let queue = client.describe_group(name).await?;
        let mut text = format!("unsubscribed {name} from {topic}");
        if queue.topics.contains(topic) {
            text += "; its earlier records are still delivered";
        }
        print::changed(&queue, None, &text, output)
    }
}
