//! The losses of the first reader of a topic with `retention=consumed`. Such a topic keeps all
//! records while it has no group. After that, it deletes whatever its groups have passed.

use quipu_engine::cluster::State;
use quipu_engine::group::Group;
use quipu_engine::group::subscription::{self, fellow_readers, reads};
use quipu_protocol::proto::v1::{self as api, Loss, LossKind};

use super::topics::of_topic;
use super::{Planner, some};
use crate::convert::OffsetSpec;
use crate::group::admin;
use crate::progress::partitions::{self, GroupStart};
use crate::{Error, convert};

impl Planner<'_> {
    pub async fn create_group(
        &self,
        request: &api::CreateGroupRequest,
    ) -> Result<Vec<Loss>, Error> {
        let group = admin::prepare(self.context, request.clone(), self.call).await?;
        let state = self.context.local_state()?;
        Ok(self.of_first_reader(&state, &group, !group.subscriptions.is_empty()).await)
    }

    /// Plans a subscription to a topic or pattern that a group does not have yet.
    pub(super) async fn add_topic(
        &self,
        state: &State,
        known: &Group,
        request: &api::SubscribeRequest,
    ) -> Result<Vec<Loss>, Error> {
        let mut group = Group { topics: vec![request.topic.clone()], ..known.clone() };
        let mut added = partitions::all(state, &group);
        added.retain(|partition| known.entry_for(&partition.topic).is_none());
        let start = GroupStart::parse(request.start.clone(), "start")?;
        group.starts = partitions::start_offsets(self.context, &added, &start, self.call).await?;
        let has_filter = convert::parse_filter(&request.filter)?.is_some();
        Ok(self.of_first_reader(state, &group, has_filter).await)
    }

    async fn of_first_reader(&self, state: &State, group: &Group, has_filter: bool) -> Vec<Loss> {
        let is_selective = has_filter || group.settings().ttl_ms > 0;
        let mut losses = Vec::new();
        for topic in Vec::from_iter(subscription::topics(state, group)) {
            let is_read = state.groups().get(group.id).is_some_and(|it| reads(it, topic));
            // A Kafka group without an offset needs no look: it will begin at the first record.
            let is_only = fellow_readers(state, group, topic).is_some_and(|it| it.is_empty());
            if is_read || !is_only {
                continue;
            }
            let all = 0..topic.partitions.len() as u32;
            let end = |partition| match is_selective {
                true => u64::MAX,
                false => group.start_offset(topic.id, partition).unwrap_or(0),
            };
            let records = self.count(topic, all, OffsetSpec::Acknowledged, end).await;
            if records == Some(0) {
                continue;
            }
            let (name, shown) = (&group.name, some(records, "record"));
            let passed = match is_selective {
                true => format!("It has {shown}, and will delete any that {name} does not deliver"),
                false => format!("It will delete {shown} before the start of {name}"),
            };
            let text = format!(
                "{} keeps records until they are consumed, and has no other reader. {passed}.",
                topic.name
            );
            losses.push(of_topic(LossKind::UnreadRecords, topic, records, text));
        }
        losses
    }
}
