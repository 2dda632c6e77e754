//! A builder for topics.

use quipu_protocol::proto::v1::CreateTopicRequest;

/// A topic to [create](super::Client::create_topic).
///
/// The default is one partition with three replicas, or with one replica in a cluster of fewer than
/// three nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct NewTopic(CreateTopicRequest);

impl NewTopic {
    /// Names the topic.
    pub fn new(name: impl Into<String>) -> Self {
        Self(CreateTopicRequest {
            name: name.into(),
            partition_count: 1,
            ..CreateTopicRequest::default()
        })
    }

    /// Sets the number of partitions.
    #[must_use]
    pub fn partitions(mut self, count: u32) -> Self {
        self.0.partition_count = count;
        self
    }

    /// Sets the number of replicas of each partition.
    #[must_use]
    pub fn replicas(mut self, count: u32) -> Self {
        self.0.replication_factor = count;
        self
    }

    /// Sets a configuration key, for example `retention.ms`.
    #[must_use]
    pub fn config(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.config.insert(key.into(), value.into());
        self
    }
}

impl From<NewTopic> for CreateTopicRequest {
    fn from(topic: NewTopic) -> Self {
        topic.0
    }
}
