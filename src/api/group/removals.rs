//! Completes the removals that wait for workers: of a topic from a queue after Unsubscribe, and of
//! a retired topic after its last group has left.
//!
//! # Invariants
//! * A deleted SNS topic remains until no linked cluster needs its records, so that the queues
//!   there miss no messages.

use std::time::Duration;

use quipu_engine::cluster::command::{CommandKind, DeleteTopic, Topic};
use quipu_engine::cluster::{State, tick};
use quipu_engine::group::subscription::{is_abandoned, reads};

use super::subscribe::remove_if_finished;
use crate::Context;
use crate::peer::{CallSource, RequestContext};
use crate::progress::{buffered, lag, partitions};
use crate::tasks::{Failures, Task};
use crate::topic_settings::SNS_PREFIX;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Removes finished subscriptions and abandoned topics while this node leads the metadata.
pub struct Removals {
    context: Context,
}

impl Removals {
    pub fn new(context: &Context) -> Self {
        Self { context: context.clone() }
    }
}

impl Task for Removals {
    const NAME: &'static str = "subscription_removal";
    const EFFECT: &'static str = "queues keep the topics from which they have unsubscribed";

    async fn step(&mut self) -> Result<(), Failures> {
        let node = self.context.node();
        if !node.leads_metadata() {
            return Ok(());
        }
        let mut failures = remove_subscriptions(&self.context, &node.state()).await;
        failures.merge(delete_topics(&self.context, &node.state()).await);
        failures.into_result()
    }

    async fn wait(&mut self) {
        tick(CHECK_INTERVAL).await;
    }
}

/// Removes each subscription that has an end, once its queue has finished the records before it.
async fn remove_subscriptions(context: &Context, state: &State) -> Failures {
    let mut removals = Vec::new();
    for queue in state.groups().iter() {
        for ending in &queue.subscriptions {
            if ending.ends.is_none() {
                continue;
            }
            removals.push(async move {
                let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
                let removed = remove_if_finished(context, state, queue, ending, call).await;
                removed.map_err(|error| Failures::about(format!("group {}", queue.name), error))
            });
        }
    }
    let mut failures = Failures::default();
    for removed in buffered(removals.into_iter()).await {
        failures.merge(removed);
    }
    failures
}

/// Deletes the retired SNS topics that no group reads and no other cluster needs.
async fn delete_topics(context: &Context, state: &State) -> Result<(), Failures> {
    let mut failures = Failures::default();
    let of_sns =
        state.topics_from(SNS_PREFIX).take_while(|topic| topic.name.starts_with(SNS_PREFIX));
    let abandoned: Vec<_> = of_sns.filter(|topic| is_abandoned(state, topic)).collect();
    for topic in abandoned {
        if is_needed_by_mirrors(context, state, topic).await {
            continue;
        }
        match context
            .propose(CommandKind::DeleteRetiredTopic(DeleteTopic { id: topic.id, began_ms: None }))
            .await
        {
            Ok(_) => tracing::info!(topic = topic.name, "deleted a topic for an SNS client"),
            Err(error) => failures.add(format!("topic {}", topic.name), error),
        }
    }
    failures.into_result()
}

/// Returns true if another cluster may still need records of a topic whose only remaining groups
/// are those of links.
///
/// DURABILITY: queues in the other cluster can subscribe to its mirror of the topic.
async fn is_needed_by_mirrors(context: &Context, state: &State, topic: &Topic) -> bool {
    let partitions: Vec<_> = partitions::partitions_of(topic).collect();
    for link in state.groups().iter().filter(|group| reads(group, topic)) {
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
        let starts = partitions::starts(link, &partitions);
        for found in lag::inspect(context, link.id, starts, call).await {
            let Ok(found) = found else {
                // The progress of the other cluster in this partition is unknown.
                return true;
            };
            if found.offset.max(found.log_start_offset) < found.high_watermark {
                return true;
            }
        }
    }
    false
}
