//! Administrative calls for topics, nodes and groups, in a convenient form. [`Client::call`] makes
//! all others.

mod changes;
mod exchanges;
mod groups;

use std::collections::HashMap;

use quipu_protocol::proto::v1 as api;

pub use self::groups::GroupStart;
use super::consumer::OffsetSpec;
use super::{Client, Error};

/// The number of topics or groups per page.
const PAGE_SIZE: u32 = 1000;

impl Client {
    /// Returns a new producer id, valid for all partitions.
    pub(super) async fn new_producer_id(&self) -> Result<u64, Error> {
        Ok(self.call(api::InitProducerRequest::default()).await?.producer_id)
    }

    /// Creates a topic and waits until its partitions have leaders.
    ///
    /// # Errors
    /// [`Error::AlreadyExists`], [`Error::InvalidRequest`], [`Error::FailedPrecondition`] if there
    /// are too few nodes, [`Error::OutcomeUnknown`], [`Error::Unavailable`].
    pub async fn create_topic(
        &self,
        topic: impl Into<api::CreateTopicRequest>,
    ) -> Result<api::Topic, Error> {
        Ok(self.call(topic.into()).await?.topic.unwrap_or_default())
    }

    /// Describes a topic with its partitions.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Unavailable`].
    pub async fn describe_topic(&self, name: &str) -> Result<api::Topic, Error> {
        let request = api::DescribeTopicRequest { name: name.to_owned(), ..Default::default() };
        Ok(self.call(request).await?.topic.unwrap_or_default())
    }

    /// Lists the topics whose names begin with `prefix`, sorted by name.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn list_topics(&self, prefix: &str) -> Result<Vec<api::TopicSummary>, Error> {
        let request = api::ListTopicsRequest {
            prefix: prefix.to_owned(),
            page_size: PAGE_SIZE,
            ..Default::default()
        };
        Ok(self.call_pages(request).await?.topics)
    }

    /// Changes the configuration of a topic. The keys in `reset` return to their defaults.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`], [`Error::Unavailable`].
    pub async fn alter_topic(
        &self,
        name: &str,
        set: HashMap<String, String>,
        reset: Vec<String>,
    ) -> Result<api::Topic, Error> {
        let request = api::AlterTopicRequest { name: name.to_owned(), set, reset };
        Ok(self.call(request).await?.topic.unwrap_or_default())
    }

    /// Adds partitions to a topic. `partitions` is the new total.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`], [`Error::OutcomeUnknown`],
    /// [`Error::Unavailable`].
    pub async fn add_partitions(&self, name: &str, partitions: u32) -> Result<api::Topic, Error> {
        let request =
            api::AddPartitionsRequest { name: name.to_owned(), partition_count: partitions };
        Ok(self.call(request).await?.topic.unwrap_or_default())
    }

    /// Deletes a topic with all its records. Returns the id of the deleted topic.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::OutcomeUnknown`], [`Error::Unavailable`].
    pub async fn delete_topic(&self, name: &str) -> Result<String, Error> {
        let request = api::DeleteTopicRequest { name: name.to_owned(), ..Default::default() };
        Ok(self.call(request).await?.id)
    }

    /// Deletes the records of a partition below an offset. Returns the log start offset.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::OffsetOutOfRange`], [`Error::Unavailable`].
    pub async fn delete_records(
        &self,
        name: &str,
        partition: u32,
        before_offset: u64,
    ) -> Result<u64, Error> {
        let request = api::DeleteRecordsRequest {
            name: name.to_owned(),
            partition,
            before_offset,
            ..Default::default()
        };
        Ok(self.call(request).await?.log_start_offset)
    }

    /// Deletes all records in a topic and returns how many were deleted.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::OutcomeUnknown`], [`Error::Unavailable`].
    pub async fn delete_all_records(&self, name: &str) -> Result<u64, Error> {
        let request = api::DeleteAllRecordsRequest { name: name.to_owned() };
        Ok(self.call(request).await?.records)
    }

    /// Looks up the offset that `at` specifies in each partition. If `partitions` is empty, looks
    /// it up in all partitions of the topic.
    ///
    /// For [`OffsetSpec::Latest`], the offset is the high watermark, which an open transaction
    /// holds back. `acknowledged_end` is above all records acknowledged before the call.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Unavailable`].
    pub async fn list_offsets(
        &self,
        topic: &str,
        partitions: Vec<u32>,
        at: OffsetSpec,
    ) -> Result<Vec<api::PartitionOffset>, Error> {
        let request = api::ListOffsetsRequest {
            topic: topic.to_owned(),
            partitions,
            spec: Some(at.into()),
            ..Default::default()
        };
        Ok(self.call(request).await?.offsets)
    }

    /// Lists the users, sorted by name.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn list_users(&self) -> Result<Vec<api::User>, Error> {
        Ok(self.call_pages(api::ListUsersRequest::default()).await?.users)
    }

    /// Lists the transactions that are open or whose outcome has not reached every partition,
    /// sorted by id.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn list_transactions(&self) -> Result<Vec<api::Transaction>, Error> {
        Ok(self.call_pages(api::ListTransactionsRequest::default()).await?.transactions)
    }

    /// Describes the cluster and its nodes as seen by the node that answers.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn describe_cluster(&self) -> Result<api::DescribeClusterResponse, Error> {
        self.call(api::DescribeClusterRequest {}).await
    }

    /// Describes the node that answers. Configure a single server to choose the node.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn describe_node(&self) -> Result<api::DescribeNodeResponse, Error> {
        self.call(api::DescribeNodeRequest {}).await
    }

    /// Moves all leaderships to other nodes. The node leads no partitions until it is resumed.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`], [`Error::Unavailable`].
    pub async fn drain_node(&self, node: u64) -> Result<api::Node, Error> {
        let request = api::DrainNodeRequest { node_id: node };
        Ok(self.call(request).await?.node.unwrap_or_default())
    }

    /// Lets a drained node lead partitions again.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`], [`Error::Unavailable`].
    pub async fn resume_node(&self, node: u64) -> Result<api::Node, Error> {
        let request = api::ResumeNodeRequest { node_id: node };
        Ok(self.call(request).await?.node.unwrap_or_default())
    }

    /// Starts moving the replicas of a partition to the nodes `replicas`. The first one is the
    /// preferred leader.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`], [`Error::FailedPrecondition`],
    /// [`Error::Unavailable`].
    pub async fn move_partition(
        &self,
        topic: &str,
        partition: u32,
        replicas: Vec<u64>,
    ) -> Result<(), Error> {
        let request = api::MovePartitionRequest { topic: topic.to_owned(), partition, replicas };
        self.call(request).await.map(|_| ())
    }

    /// Moves the leadership of a partition. Returns the new leader epoch.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`], [`Error::Unavailable`].
    pub async fn transfer_leadership(
        &self,
        topic: &str,
        partition: u32,
        to_node: u64,
    ) -> Result<u64, Error> {
        let request = api::TransferLeadershipRequest {
            topic: topic.to_owned(),
            partition,
            target_node_id: to_node,
        };
        Ok(self.call(request).await?.leader_epoch)
    }

    /// Starts removing a node from the cluster by moving all its replicas to other nodes. Set
    /// `is_dead` if the node will never return. Returns the number of replicas that have to be
    /// moved first.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`], [`Error::Unavailable`].
    pub async fn remove_node(&self, node: u64, is_dead: bool) -> Result<u32, Error> {
        let request = api::RemoveNodeRequest { node_id: node, permanently_lost: is_dead };
        Ok(self.call(request).await?.replicas_remaining)
    }

    /// Finalizes an upgrade, enabling the features of the new version. Nodes cannot be downgraded
    /// afterwards.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`], [`Error::Unavailable`].
    pub async fn finalize_upgrade(&self) -> Result<(), Error> {
        self.call(api::FinalizeUpgradeRequest {}).await.map(|_| ())
    }
}
