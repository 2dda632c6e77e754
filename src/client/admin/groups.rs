//! Administrative calls for consumer groups and their offsets.

use quipu_protocol::proto::v1::offset_commit_outcome::Outcome;
use quipu_protocol::proto::v1::offset_spec::Spec;
use quipu_protocol::proto::{Idempotency, v1 as api};

use super::PAGE_SIZE;
use crate::call::Target;
use crate::{Client, Error, ErrorDetail, OffsetSpec};

/// The offsets at which a group starts, in every partition that it reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupStart {
    /// The same kind of offset in every partition.
    At(OffsetSpec),
    /// The committed offsets of the group with this name.
    Group(String),
}

impl From<GroupStart> for api::OffsetSpec {
    fn from(start: GroupStart) -> Self {
        match start {
            GroupStart::At(offset) => offset.into(),
            GroupStart::Group(group) => {
                Self { spec: Some(Spec::Group(group)), allow_future_time: false }
            }
        }
    }
}

impl Client {
    /// Creates a consumer group.
    ///
    /// # Errors
    /// [`Error::AlreadyExists`], [`Error::InvalidRequest`], [`Error::NotFound`] if a topic or the
    /// group of the start offsets does not exist, [`Error::OutcomeUnknown`],
    /// [`Error::Unavailable`].
    pub async fn create_group(
        &self,
        request: api::CreateGroupRequest,
    ) -> Result<api::Group, Error> {
        Ok(self.call(request).await?.group.unwrap_or_default())
    }

    /// Describes a group with its members and assignments.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Unavailable`].
    pub async fn describe_group(&self, group: &str) -> Result<api::Group, Error> {
        let request = api::DescribeGroupRequest { group: group.to_owned(), ..Default::default() };
        Ok(self.call_pages(request).await?.group.unwrap_or_default())
    }

    /// Lists the groups whose names begin with `prefix`, sorted by name.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn list_groups(&self, prefix: &str) -> Result<Vec<api::GroupSummary>, Error> {
        let request = api::ListGroupsRequest {
            prefix: prefix.to_owned(),
            page_size: PAGE_SIZE,
            ..Default::default()
        };
        Ok(self.call_pages(request).await?.groups)
    }

    /// Changes a queue.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] if it is not a queue,
    /// [`Error::InvalidRequest`], [`Error::Unavailable`].
    pub async fn alter_group(&self, request: api::AlterGroupRequest) -> Result<api::Group, Error> {
        Ok(self.call(request).await?.group.unwrap_or_default())
    }

    /// Replaces the filter for a topic of a group, or adds a topic to the group. Returns the group.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`] for an invalid filter,
    /// [`Error::FailedPrecondition`] if the group's state does not allow the change,
    /// [`Error::Unavailable`].
    pub async fn subscribe_group(
        &self,
        request: api::SubscribeRequest,
    ) -> Result<api::Group, Error> {
        Ok(self.call(request).await?.group.unwrap_or_default())
    }

    /// Removes a topic from a queue, after the queue has finished the records stored so far. A
    /// consumer group drops the topic immediately. Returns the queue or group.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`] for the last topic,
    /// [`Error::FailedPrecondition`] if a member still reads the topic, [`Error::Unavailable`].
    pub async fn unsubscribe_group(
        &self,
        request: api::UnsubscribeRequest,
    ) -> Result<api::Group, Error> {
        Ok(self.call(request).await?.group.unwrap_or_default())
    }

    /// Returns all events in the history of a record, and its current state in each group. The
    /// call's duration grows with the length of the log after the record.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`] if the offset is not stored,
    /// [`Error::Unavailable`].
    pub async fn trace_record(
        &self,
        topic: &str,
        partition: u32,
        offset: u64,
    ) -> Result<api::TraceRecordResponse, Error> {
        let topic = topic.to_owned();
        self.call_pages(api::TraceRecordRequest { topic, partition, offset, ..Default::default() })
            .await
    }

    /// Deletes a group with its committed offsets. With `force`, deletes it even if it has members.
    /// Returns the id of the deleted group.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] if it has members,
    /// [`Error::OutcomeUnknown`], [`Error::Unavailable`].
    pub async fn delete_group(&self, group: &str, force: bool) -> Result<String, Error> {
        let request =
            api::DeleteGroupRequest { group: group.to_owned(), force, ..Default::default() };
        Ok(self.call(request).await?.group_id)
    }

    /// Returns the committed offset and the lag of a group in each partition. If `topics` is empty,
    /// returns those of all partitions that the group reads.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Unavailable`].
    pub async fn fetch_offsets(
        &self,
        group: &str,
        topics: Vec<api::TopicPartitions>,
    ) -> Result<Vec<api::GroupOffset>, Error> {
        let request = api::FetchOffsetsRequest {
            group: group.to_owned(),
            topics,
            page_size: PAGE_SIZE,
            ..Default::default()
        };
        Ok(self.call_pages(request).await?.offsets)
    }

    /// Changes the committed offsets of a group. If `topics` is empty, changes them in all
    /// partitions that the group reads. With `dry_run`, returns the changes without making them.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`], [`Error::OutcomeUnknown`],
    /// [`Error::Unavailable`]. Each partition can also have its own error in the result.
    pub async fn reset_offsets(
        &self,
        group: &str,
        topics: Vec<api::TopicPartitions>,
        to: GroupStart,
        dry_run: bool,
    ) -> Result<Vec<api::OffsetReset>, Error> {
        self.reset_all(api::ResetOffsetsRequest {
            group: group.to_owned(),
            topics,
            target: Some(to.into()),
            validate_only: dry_run,
            ..api::ResetOffsetsRequest::default()
        })
        .await
    }

    /// Makes a queue skip all records that it has not finished. The queue keeps its dead letters,
    /// and the topics keep their records. Returns the old and new offset of each partition.
    ///
    /// # Errors
    /// As [`Self::reset_offsets`].
    pub async fn purge_queue(
        &self,
        queue: &str,
        dry_run: bool,
    ) -> Result<Vec<api::OffsetReset>, Error> {
        self.reset_all(api::ResetOffsetsRequest {
            group: queue.to_owned(),
            target: Some(OffsetSpec::Latest.into()),
            validate_only: dry_run,
            keep_dead_letters: true,
            ..api::ResetOffsetsRequest::default()
        })
        .await
    }

    /// Resets the offsets of all pages of a request.
    async fn reset_all(
        &self,
        mut request: api::ResetOffsetsRequest,
    ) -> Result<Vec<api::OffsetReset>, Error> {
        let idempotency =
            if request.validate_only { Idempotency::Repeatable } else { Idempotency::Once };
        let mut resets = Vec::new();
        loop {
            let page = self.call_at(Target::Any, idempotency, request.clone()).await?;
            resets.extend(page.resets);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(resets);
            }
        }
    }

    /// Commits offsets, for clients that are not members or that read records with `Fetch`. Returns
    /// the committed offset or the error for each offset, in the order of the request.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] if the member is not in the group,
    /// [`Error::Unavailable`].
    pub async fn commit_offsets(
        &self,
        request: api::CommitOffsetsRequest,
    ) -> Result<Vec<Result<u64, Error>>, Error> {
        Ok(self.call(request).await?.outcomes.into_iter().map(outcome).collect())
    }
}

fn outcome(response: api::OffsetCommitOutcome) -> Result<u64, Error> {
    match response.outcome {
        Some(Outcome::NextOffset(next_offset)) => Ok(next_offset),
        Some(Outcome::Error(error)) => Err(ErrorDetail::from(error).into()),
        None => Err(ErrorDetail::cut("the server sent no outcome for an offset").into()),
    }
}
