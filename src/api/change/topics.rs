//! The losses of deleting a topic or its records.

use std::ops::Range;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Topic;
use quipu_engine::group::Group;
use quipu_protocol::proto::v1::{self as api, Loss, LossKind};
use quipu_protocol::skips;
use quipu_protocol::types::text::count;

use super::{Planner, loss, some};
use crate::Error;
use crate::convert::OffsetSpec;
use crate::progress::partitions;
use crate::read::offsets::look_up;
use crate::topic::check_may_copy_again;

impl Planner<'_> {
    /// Plans the deletion of a topic. An empty topic that no group reads has no loss.
    pub async fn delete_topic(
        &self,
        request: &api::DeleteTopicRequest,
    ) -> Result<Vec<Loss>, Error> {
        let found = self.context.lookup(&request.name, &request.id).await?;
        let topic = found.topic();
        let state = self.context.local_state()?;
        check_may_copy_again(&state, topic)?;
        let records = self.count_all(topic).await;
        let readers = self.readers(&state, topic, None);
        if records == Some(0) && readers.is_none() {
            return Ok(Vec::new());
        }
        let text = format!(
            "{} will be deleted, with {} in {}.",
            topic.name,
            some(records, "record"),
            count(topic.partitions.len() as u64, "partition")
        );
        let mut losses = vec![of_topic(LossKind::Records, topic, records, text)];
        losses.extend(readers);
        if let Some(queue) = state.owner_of(topic) {
            let text = "The queue that owns the topic is deleted too, unless it has others.";
            let id = queue.id.uuid().to_string();
            losses.push(loss(LossKind::Group, (&topic.name, &id), None, text.to_owned()));
        }
        Ok(losses)
    }

    pub async fn delete_all_records(
        &self,
        request: &api::DeleteAllRecordsRequest,
    ) -> Result<Vec<Loss>, Error> {
        let found = self.context.lookup(&request.name, "").await?;
        let records = self.count_all(found.topic()).await;
        let text = format!(
            "{} of {} will be deleted. Its queues, if any, also lose all unfinished records and \
             dead letters, which this count may omit.",
            some(records, "record"),
            request.name
        );
        Ok(vec![of_topic(LossKind::Records, found.topic(), records, text)])
    }

    pub async fn delete_records(
        &self,
        request: &api::DeleteRecordsRequest,
    ) -> Result<Vec<Loss>, Error> {
        let api::DeleteRecordsRequest { name, partition, before_offset, topic_id } = request;
        // This fails for a partition that does not exist.
        self.context.target(name, topic_id, *partition).await?;
        let found = self.context.lookup(name, topic_id).await?;
        let topic = found.topic();
        let only = *partition..partition + 1;
        let records = self.count(topic, only, OffsetSpec::Acknowledged, |_| *before_offset).await;
        let text = format!(
            "{} of {name}/{partition} will be deleted. Its queues, if any, also lose their \
             unfinished records and dead letters before that offset, which this count may omit.",
            some(records, "record")
        );
        Ok(vec![of_topic(LossKind::Records, topic, records, text)])
    }

    /// Returns the loss of the groups that read a topic, apart from its `owner`.
    pub(super) fn readers(
        &self,
        state: &State,
        topic: &Topic,
        owner: Option<&Group>,
    ) -> Option<Loss> {
        let mut readers: Vec<&Group> = state.groups().iter().map(|group| &**group).collect();
        readers.retain(|group| {
            group.entry_for(&topic.name).is_some() && owner.is_none_or(|it| it.id != group.id)
        });
        if readers.is_empty() {
            return None;
        }
        readers.sort_by_key(|group| &group.name);
        let which = if owner.is_some() { "Other groups" } else { "Groups" };
        let text = format!("{which} that read {}: {}.", topic.name, self.names(&readers));
        Some(of_topic(LossKind::Readers, topic, Some(readers.len() as u64), text))
    }

    pub(super) async fn count_all(&self, topic: &Topic) -> Option<u64> {
        let all = 0..topic.partitions.len() as u32;
        self.count(topic, all, OffsetSpec::Acknowledged, |_| u64::MAX).await
    }

    /// Counts the records of some partitions that precede both `end` and their `before_offset`.
    pub(super) async fn count(
        &self,
        topic: &Topic,
        partitions: Range<u32>,
        end: OffsetSpec,
        before_offset: impl Fn(u32) -> u64,
    ) -> Option<u64> {
        let targets = partitions.map(|partition| (end, partitions::target(topic, partition)));
        // The reason does not matter: the change may be the remedy for a broken partition.
        let found = look_up(self.context, &topic.name, targets.collect(), self.counting()).await;
        let records = |found: &api::PartitionOffset| {
            let end = found.offset.min(before_offset(found.partition));
            skips::count(&found.skips, found.log_start_offset..end)
        };
        Some(found.ok()?.iter().map(records).sum())
    }
}

pub(super) fn of_topic(kind: LossKind, topic: &Topic, count: Option<u64>, text: String) -> Loss {
    loss(kind, (&topic.name, &topic.root.uuid().to_string()), count, text)
}
