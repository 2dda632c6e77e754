//! Reads and writes partitions, for clients that address partitions themselves as Kafka's do.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::topic_of;
use quipu_engine::partition::{Fetched, Handle, ProducerSummary};
use quipu_engine::raft::ReplicaStatus;
use quipu_protocol::batch::kafka::Times;
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::internal::{ServeKafkaRequest, ServeKafkaResponse};
use quipu_protocol::proto::v1::{Acks, PartitionOffset};
use quipu_protocol::types::{LogId, NodeId};

use super::to::{self, OnTopic};
use super::{Authorized, Caller, ReadTurn, WriteTurn};
use crate::context::lookup::PartitionRef;
use crate::convert::OffsetSpec;
use crate::limits::read_buffer::Disconnect;
use crate::peer::RequestContext;
use crate::queue::declared::check_topic_not_exclusive;
use crate::read::fetch;
use crate::read::offsets::look_up;
use crate::read::time_search::Search;
use crate::write::retry;
use crate::write::submit::{self, ConvertedBatch, Leaders, Submitted};
use crate::{Context, Error, Route, TopicRef};

/// A partition that a client may read now.
#[derive(Debug)]
pub struct PartitionReader {
    context: Context,
    target: PartitionRef,
}

/// The replica of a partition on this node, for reading. A cheap clone.
#[derive(Debug, Clone)]
pub struct Replica {
    context: Context,
    handle: Handle,
}

impl Caller {
    /// Returns an unused producer id. This needs no permission, because a producer that receives no
    /// id stops, even if its user may write a moment later.
    pub async fn producer_id(&self) -> Result<u64, Error> {
        self.context().producer_id().await
    }

    /// Checks that the client may see the producers of a topic. Kafka requires the permission to
    /// read. Here, that to write suffices too, because Flink asks with the login of its producer.
    pub async fn authorize_producers(
        &self,
        topic: &str,
    ) -> Result<Authorized<to::ListProducers>, Error> {
        if !self.has(Permission::Write, topic) {
            self.authorize::<to::Read>(topic).await?;
        }
        Ok(Authorized::new(self, topic))
    }

    /// Returns the topic, the partition and the size in bytes of each wanted replica on this node
    /// that the client may see.
    pub fn replica_sizes(&self, is_wanted: impl Fn(&str, u32) -> bool) -> Vec<(String, u32, u64)> {
        let node = self.context().node();
        let state = node.state();
        let view = self.view();
        let mut sizes = Vec::new();
        for handle in node.registry().handles() {
            let Some((topic, partition)) = topic_of(handle.log()) else { continue };
            let Some(topic) = state.topic(topic) else { continue };
            if view.has_topic(&topic.name) && is_wanted(&topic.name, partition) {
                sizes.push((topic.name.clone(), partition, size_of(&handle)));
            }
        }
        sizes
    }

    /// Sends the request of a Kafka client to another node, which checks the same user again.
    pub async fn forward(
        &self,
        node: NodeId,
        mut request: ServeKafkaRequest,
        call: RequestContext,
    ) -> Result<ServeKafkaResponse, Error> {
        if let Some(user) = self.user() {
            user.pass_on(&mut request);
        }
        self.context().forward(node, request, call).await
    }
}

impl<A: OnTopic> Authorized<A> {
    /// Finds the topic: see [`Context::lookup`].
    pub async fn lookup(&self) -> Result<TopicRef, Error> {
        self.context().lookup(self.name(), "").await
    }

    /// Finds the topic in the newest metadata.
    pub async fn lookup_newest(&self) -> Result<TopicRef, Error> {
        self.context().find_newest(|| self.context().find(self.name(), "")).await
    }

    /// Finds a partition: see [`Context::target`].
    pub async fn target(&self, partition: u32) -> Result<PartitionRef, Error> {
        self.context().target(self.name(), "", partition).await
    }

    /// Finds a partition in the metadata of this node.
    pub fn find_target(&self, partition: u32) -> Result<PartitionRef, Error> {
        self.context().find_target(self.name(), "", partition)
    }

    /// Asks the leader of a partition for an offset.
    pub async fn find_offset(
        &self,
        target: PartitionRef,
        spec: OffsetSpec,
        call: RequestContext,
    ) -> Result<PartitionOffset, Error> {
        let found = look_up(self.context(), self.name(), vec![(spec, target)], call).await?;
        found.into_iter().next().ok_or(Error::Unexpected("a look-up found nothing"))
    }

    /// Returns the log start offset and the status of a partition's replica on this node.
    pub fn local_status(&self, target: PartitionRef) -> Option<(u64, ReplicaStatus)> {
        let replica = self.context().node().replica(target.log)?;
        Some((replica.log_start(), replica.status()))
    }

    /// Returns an offset before which all records have an event time before `time_ms`.
    pub async fn before_event(
        &self,
        target: PartitionRef,
        time_ms: i64,
        call: RequestContext,
    ) -> Result<PartitionOffset, Error> {
        crate::read::offsets::before_event(self.context(), self.name(), target, time_ms, call).await
    }

    /// Prepares a search for timestamps from the offset `start` to the high watermark in `end`.
    pub fn search<'a>(
        &'a self,
        target: PartitionRef,
        start: u64,
        end: &PartitionOffset,
        connection: &'a Disconnect,
        call: RequestContext,
    ) -> Search<'a> {
        Search {
            context: self.context(),
            connection,
            topic: self.name(),
            target,
            leader_epoch: end.leader_epoch,
            offsets: start..end.high_watermark,
            call,
        }
    }

    /// Returns the reason why this topic, or one of its priorities, accepts no records.
    pub fn read_only_error(&self, topic: &str) -> Error {
        self.context().read_only_error(topic)
    }
}

impl Authorized<to::ListProducers> {
    /// Returns the producers of a partition that this node leads.
    pub async fn producers(&self, log: LogId) -> Result<Vec<ProducerSummary>, Error> {
        let Route::Local(handle) = self.context().route(log, None) else {
            return Err(self.context().not_leader(log));
        };
        // A tool aborts the transactions that it finds, so a former leader must not answer.
        handle.read_index().await?;
        Ok(handle.producers().await?)
    }
}

impl Authorized<to::Write> {
    /// Checks a batch in Kafka's format, and converts it.
    pub async fn convert(
        &self,
        target: PartitionRef,
        records: Bytes,
        times: Times,
    ) -> Result<ConvertedBatch, Error> {
        submit::convert(self.context(), self.name(), target, records, times).await
    }

    /// Submits a batch to the leader of its partition, after the earlier batches of `leaders`.
    pub async fn submit(
        &self,
        _: WriteTurn,
        leaders: &Leaders,
        batch: ConvertedBatch,
        acks: Acks,
        call: RequestContext,
    ) -> Result<Submitted, Error> {
        submit::submit(self.context(), leaders, self.name(), batch, acks, call).await
    }

    /// Returns the time at which a record was stored, if this node has the record.
    pub async fn append_time_ms(&self, log: LogId, offset: u64) -> Option<i64> {
        retry::append_time_ms(self.context(), log, offset).await
    }
}

impl Authorized<to::Read> {
    /// Opens a partition of the topic for reading. Fails for the topic of an exclusive queue.
    pub fn reader(&self, _: ReadTurn, target: PartitionRef) -> Result<PartitionReader, Error> {
        check_topic_not_exclusive(self.name(), &target.config)?;
        Ok(PartitionReader { context: self.context().clone(), target })
    }
}

impl PartitionReader {
    pub fn target(&self) -> PartitionRef {
        self.target
    }

    /// See [`Authorized::state`].
    pub fn state(&self) -> Arc<State> {
        self.context.node().state()
    }

    /// Returns the replica on this node, if there is one.
    pub fn replica(&self) -> Option<Replica> {
        let handle = self.context.node().replica(self.target.log)?;
        Some(Replica { context: self.context.clone(), handle })
    }

    /// Returns the replica on this node, if it is the leader.
    pub fn leader(&self) -> Option<Replica> {
        self.replica().filter(|replica| replica.handle.is_leader())
    }

    /// Counts a response in the metrics of the topic.
    pub fn count_read(&self, batches: u64, bytes: u64, records: u64) {
        fetch::count_read(&self.context, self.target.topic().uuid(), batches, bytes, records);
    }
}

impl Replica {
    pub fn status(&self) -> ReplicaStatus {
        self.handle.status()
    }

    /// Returns true if the replica can serve a read from `offset` now.
    pub fn has_offset(&self, offset: u64) -> bool {
        let readable = self.handle.log_start()..=self.status().high_watermark;
        self.handle.is_running() && readable.contains(&offset)
    }

    /// Returns false while the replica lacks records that have replaced compacted ones.
    pub fn has_latest_records(&self) -> bool {
        self.handle.committed().has_latest_records()
    }

    /// Waits until a quorum has confirmed that this replica is the leader.
    pub async fn confirm_leadership(&self) -> Result<(), Error> {
        self.handle.read_index().await?;
        Ok(())
    }

    /// Waits until the record at `offset` is committed.
    pub async fn wait_for_offset(&self, offset: u64) {
        self.handle.wait_for_offset(offset).await;
    }

    /// Reads committed batches. Waits up to `bucket_wait` for those that have left the disk.
    pub async fn read(
        &self,
        offsets: Range<u64>,
        bytes_max: usize,
        bucket_wait: Duration,
    ) -> Result<Fetched, Error> {
        fetch::read(&self.context, &self.handle, offsets, bytes_max, bucket_wait).await
    }
}

/// Returns the disk space of a partition in bytes.
fn size_of(handle: &Handle) -> u64 {
    let reader = handle.reader();
    let compacted: u64 = reader.compacted_files().iter().map(|file| file.bytes()).sum();
    compacted + reader.segments().iter().map(|segment| segment.allocated_bytes()).sum::<u64>()
}
