//! The losses of changing, resetting and deleting groups and queues.

use quipu_engine::cluster::State;
use quipu_engine::group::Group;
use quipu_protocol::proto::v1::{self as api, GroupOffset, Loss, LossKind};
use quipu_protocol::skips;
use quipu_protocol::types::text::count;

use super::topics::of_topic;
use super::{Planner, loss, some};
use crate::context::lookup::find_group;
use crate::group::offsets;
use crate::names::shown_route;
use crate::{Error, convert};

impl Planner<'_> {
    pub async fn delete_group(
        &self,
        request: &api::DeleteGroupRequest,
    ) -> Result<Vec<Loss>, Error> {
        let (state, group) = find_group(self.context, &request.group).await?;
        let name = &group.name;
        let offsets = self.offsets(&state, &group, None).await;
        let partitions = count(offsets.len() as u64, "partition");
        let mut text =
            format!("{name} will be deleted, with its committed offsets in {partitions}.");
        let members = group.consumers().count() as u64;
        if members > 0 || !group.mode().is_queue() {
            text += &format!(" It has {}.", count(members, "member"));
        }
        let mut losses = vec![of_group(LossKind::Group, &group, Some(members), text)];
        if group.mode().is_queue() {
            let records = sum(&offsets, waiting);
            let text = format!("{name} has {} to process.", some(records, "record"));
            losses.extend(unless_zero(LossKind::WaitingRecords, &group, records, text));
            let dead = sum(&offsets, |offset| offset.dead_letters);
            let text = format!("{name} has {}.", some(dead, "dead letter"));
            losses.extend(unless_zero(LossKind::DeadLetters, &group, dead, text));
            losses.extend(self.routes_to_queue(&state, &group));
        }
        losses.extend(released(&state, &group, offsets));
        for topic in Vec::from_iter(state.own_topics(&group)) {
            let records = self.count_all(topic).await;
            let text = format!(
                "Its topic {} will be deleted, with {}.",
                topic.name,
                some(records, "record")
            );
            losses.push(of_topic(LossKind::Records, topic, records, text));
            losses.extend(self.readers(&state, topic, Some(&group)));
        }
        Ok(losses)
    }

    pub async fn alter_group(&self, request: &api::AlterGroupRequest) -> Result<Vec<Loss>, Error> {
        let (state, queue) = find_group(self.context, &request.group).await?;
        let settings = queue.settings();
        // For both limits, 0 means unlimited.
        let is_stricter = |new: u64, old: u64| new > 0 && (old == 0 || new < old);
        let new_length = request.max_length.filter(|max| !max.reject_new);
        let old_length = settings.max_length.filter(|max| !max.rejects_new);
        let mut losses = Vec::new();
        if is_stricter(request.ttl_ms.unwrap_or(0), settings.ttl_ms)
            || is_stricter(
                new_length.map_or(0, |max| max.records),
                old_length.map_or(0, |max| max.records),
            )
        {
            losses.extend(self.waiting(&state, &queue, None, "exceed the new limit").await);
        }
        if let Some(text) = request.dead_letter_route.as_ref().and_then(|it| risk_of(&queue, it)) {
            losses.push(of_group(LossKind::DeadLetters, &queue, None, text));
        }
        Ok(losses)
    }

    pub async fn subscribe(&self, request: &api::SubscribeRequest) -> Result<Vec<Loss>, Error> {
        let api::SubscribeRequest { group, topic, filter, .. } = request;
        let (state, group) = find_group(self.context, group).await?;
        if group.entry_for(topic).is_none() {
            return self.add_topic(&state, &group, request).await;
        }
        let is_present =
            group.subscriptions.iter().any(|it| it.topic == *topic && it.filter == *filter);
        if convert::parse_filter(filter)?.is_none() || is_present {
            return Ok(Vec::new());
        }
        let condition = format!("do not match the new filter for {topic}");
        Ok(Vec::from_iter(self.waiting(&state, &group, Some(topic), &condition).await))
    }

    pub async fn unsubscribe(&self, request: &api::UnsubscribeRequest) -> Result<Vec<Loss>, Error> {
        let api::UnsubscribeRequest { group, topic, force } = request;
        let (state, group) = find_group(self.context, group).await?;
        let is_queue = group.mode().is_queue();
        if !group.topics.contains(topic) || (is_queue && !force) {
            return Ok(Vec::new());
        }
        let offsets = self.offsets(&state, &group, Some(topic)).await;
        let mut losses = Vec::new();
        if is_queue {
            let records = sum(&offsets, |it| Some(waiting(it)? + it.dead_letters?));
            let text = format!(
                "{} will never deliver its unfinished records and dead letters of {topic}. It has \
                 {} now.",
                group.name,
                some(records, "record")
            );
            losses.push(of_group(LossKind::UnfinishedRecords, &group, records, text));
        }
        losses.extend(released(&state, &group, offsets));
        Ok(losses)
    }

    pub async fn reset_offsets(
        &self,
        request: &api::ResetOffsetsRequest,
    ) -> Result<Vec<Loss>, Error> {
        let (state, group) = find_group(self.context, &request.group).await?;
        let name = &group.name;
        let mut check = api::ResetOffsetsRequest { validate_only: true, ..request.clone() };
        let mut resets = Vec::new();
        loop {
            let page = offsets::reset(self.context, check.clone(), self.counting()).await?;
            resets.extend(page.resets);
            check.page_token = page.next_page_token;
            if check.page_token.is_empty() {
                break;
            }
        }
        if request.keep_dead_letters {
            let records = sum(&self.offsets(&state, &group, None).await, waiting);
            let waiting = some(records, "record");
            let text =
                format!("{name} will never deliver its waiting records. It has {waiting} now.");
            return Ok(vec![of_group(LossKind::WaitingRecords, &group, records, text)]);
        }
        // A partition without the offset stays as it is. One that is silent may yet be reset.
        resets.retain(|reset| {
            reset.error.as_ref().is_none_or(|it| it.reason() != api::ErrorReason::OffsetOutOfRange)
        });
        let total = |number: fn(&api::OffsetReset) -> u64| -> Option<u64> {
            resets.iter().map(|reset| reset.error.is_none().then(|| number(reset))).sum()
        };
        let skipped = total(|it| skips::count(&it.skips, it.old_offset..it.new_offset));
        let repeated = total(|it| skips::count(&it.skips, it.new_offset..it.old_offset));
        let mut losses = Vec::new();
        let text = format!("{name} will skip {}.", some(skipped, "record"));
        losses.extend(unless_zero(LossKind::WaitingRecords, &group, skipped, text));
        let text = format!("{name} will read {} again.", some(repeated, "record"));
        losses.extend(unless_zero(LossKind::RepeatedRecords, &group, repeated, text));
        if group.mode().is_queue() {
            let unfinished = total(|it| it.unfinished.unwrap_or(0));
            let text = format!(
                "{name} will forget {}, and never deliver those before the new offsets.",
                some(unfinished, "leased, delayed or failed record")
            );
            losses.extend(unless_zero(LossKind::UnfinishedRecords, &group, unfinished, text));
        }
        Ok(losses)
    }

    /// Returns the loss of the waiting records that meet a `condition`, unless none wait.
    async fn waiting(
        &self,
        state: &State,
        group: &Group,
        entry: Option<&String>,
        condition: &str,
    ) -> Option<Loss> {
        let records = sum(&self.offsets(state, group, entry).await, waiting);
        let text = format!(
            "{} has {}, and will never deliver those that {condition}.",
            group.name,
            some(records, "waiting record")
        );
        unless_zero(LossKind::WaitingRecords, group, records, text)
    }

    /// Returns the offsets of a group in all its partitions, or in those of one topic or pattern.
    async fn offsets(
        &self,
        state: &State,
        group: &Group,
        entry: Option<&String>,
    ) -> Vec<GroupOffset> {
        let mut offsets = offsets::measure(self.context, state, group, self.counting()).await;
        offsets.retain(|offset| entry.is_none() || group.entry_for(&offset.topic) == entry);
        offsets
    }
}

/// Returns the loss of the records that other topics keep only until a group has read them.
fn released(state: &State, group: &Group, mut offsets: Vec<GroupOffset>) -> Option<Loss> {
    offsets.retain(|offset| {
        state.own_topic(group, &offset.topic).is_none()
            && state.topic_named(&offset.topic).is_some_and(|it| it.retention().is_until_consumed)
    });
    let records = sum(&offsets, waiting);
    let text = format!(
        "Topics that keep records until they are consumed may delete {} that {} has not read.",
        some(records, "record"),
        group.name
    );
    unless_zero(LossKind::UnreadRecords, group, records, text)
}

/// Describes the risk of removing a dead-letter route or its routing key.
fn risk_of(queue: &Group, new: &api::DeadLetterRoute) -> Option<String> {
    let present = shown_route(queue.settings().dead_letter_route.as_ref()?);
    if *new == api::DeadLetterRoute::default() && queue.settings().declaration.is_some() {
        let text = "This queue was declared with AMQP. Without a dead-letter exchange, it will \
                    discard the messages that AMQP consumers reject.";
        return Some(text.to_owned());
    }
    let key = present.routing_key?;
    if new.exchange.is_empty() || new.routing_key.is_some() {
        return None;
    }
    Some(format!(
        "Dead letters will no longer use the routing key {key:?}, and are dropped unless their own \
         keys match a binding. To keep the key, repeat it with --dead-letter-key."
    ))
}

fn waiting(offset: &GroupOffset) -> Option<u64> {
    Some(offset.lag? + offset.delayed.unwrap_or(0))
}

/// Adds up a number of all partitions. The sum is unknown if one of them is.
fn sum(offsets: &[GroupOffset], number: fn(&GroupOffset) -> Option<u64>) -> Option<u64> {
    offsets.iter().map(number).sum()
}

fn of_group(kind: LossKind, group: &Group, count: Option<u64>, text: String) -> Loss {
    loss(kind, (&group.name, &group.id.uuid().to_string()), count, text)
}

fn unless_zero(kind: LossKind, group: &Group, count: Option<u64>, text: String) -> Option<Loss> {
    (count != Some(0)).then(|| of_group(kind, group, count, text))
}
