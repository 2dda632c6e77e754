//! Exactly-once transformation of records from one topic into another.
//!
//! An [`ExactlyOncePipeline`] is a member of a consumer group. It stores the outputs of its source
//! records and commits their offsets in one transaction. So each record has its outputs once, even
//! if members crash, hang or restart.
//!
//! The transformation function can be called more than once for a record. Its side effects must be
//! idempotent.

use std::collections::BTreeMap;

use bytes::Bytes;
use quipu_protocol::batch::{self, BatchBuilder, Codec, Limits, key};
use quipu_protocol::proto::Idempotency;
use quipu_protocol::proto::v1::{CommitOffsetsRequest, OffsetCommit, ProduceRequest, WriteRequest};
use uuid::Uuid;

use super::call::Target;
use super::producer::BATCH_BYTES_MAX;
use super::{
    Assigned, Client, Commit, Error, ErrorReason, GroupConsumer, GroupConsumerConfig, GroupEvent,
    Header, Record, TopicPartition,
};

/// The maximum number of events in a step before the outputs are stored.
const EVENTS_MAX: usize = 10_000;
/// The most that the encoding adds to a record, and to each of its parts.
const FIELD_BYTES: usize = 16;

/// The configuration of an [`ExactlyOncePipeline`].
#[derive(Debug, Clone)]
pub struct TransformConfig {
    /// The configuration of the group consumer. `commit` is ignored, because the pipeline commits
    /// the offsets.
    pub source: GroupConsumerConfig,
    /// The output topic.
    pub output: String,
    /// The compression of batches. Default: none.
    pub codec: Codec,
    /// The size of the outputs in bytes after which they are stored, at most 3.5 MiB. Default: 256
    /// KiB.
    pub batch_bytes: usize,
}

impl TransformConfig {
    /// Returns the default configuration for a group and an output topic.
    pub fn new(group: impl Into<String>, output: impl Into<String>) -> Self {
        Self {
            source: GroupConsumerConfig::new(group),
            output: output.into(),
            codec: Codec::None,
            batch_bytes: 256 << 10,
        }
    }
}

/// An output record. Records with a key go to the partition of their key. The others from one
/// source partition go to one output partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    /// The key. An absent key is not the same as an empty one.
    pub key: Option<Bytes>,
    /// The value. An absent value is not the same as an empty one.
    pub value: Option<Bytes>,
    /// The headers.
    pub headers: Vec<Header>,
    /// The time of the event, in milliseconds since the Unix epoch.
    pub event_time_ms: Option<i64>,
}

/// The position in a source partition.
#[derive(Debug)]
struct Source {
    generation: u64,
    next_offset: u64,
    /// True if the offset is not committed.
    is_new: bool,
}

/// A pipeline that transforms records with exactly-once semantics. See the module documentation.
#[derive(Debug)]
pub struct ExactlyOncePipeline {
    client: Client,
    config: TransformConfig,
    output_id: String,
    output_partitions: u32,
    /// The number of output partitions at the start. Outputs without a key stay in these
    /// partitions, so that they keep their order.
    keyless_partitions: u32,
    consumer: GroupConsumer,
    sources: BTreeMap<TopicPartition, Source>,
    /// The outputs that are not stored yet, in order, each with its source partition.
    made: Vec<(u32, Output)>,
    made_bytes: usize,
    /// The transaction without an answer. It is sent again unchanged until it has one.
    sent: Option<WriteRequest>,
    /// The name of this pipeline for its transactions, and the number of the last one.
    writer: String,
    number: u64,
}

impl Client {
    /// Creates a pipeline. If partitions are added to the output topic, only outputs with a key use
    /// the new partitions.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the output topic does not exist, [`Error::Unavailable`].
    pub async fn transform(&self, config: TransformConfig) -> Result<ExactlyOncePipeline, Error> {
        let topology = self.fetch_topology(&config.output, None).await?;
        let source = GroupConsumerConfig { commit: Commit::Manual, ..config.source.clone() };
        let batch_bytes = config.batch_bytes.clamp(1, BATCH_BYTES_MAX);
        let config = TransformConfig { batch_bytes, source, ..config };
        Ok(ExactlyOncePipeline {
            client: self.clone(),
            output_id: topology.topic_id.clone(),
            output_partitions: topology.partitions(),
            keyless_partitions: topology.partitions(),
            consumer: self.group_consumer(config.source.clone()),
            config,
            sources: BTreeMap::new(),
            made: Vec::new(),
            made_bytes: 0,
            sent: None,
            writer: format!("pipeline-{}", Uuid::new_v4().simple()),
            number: 0,
        })
    }
}

impl ExactlyOncePipeline {
    /// Waits for records, and stores the outputs that `make` returns for them together with their
    /// offsets. Returns the number of records for which it called `make`. Call this method in a
    /// loop.
    ///
    /// # Errors
    /// Like [`GroupConsumer::next`], and errors of the output topic. [`Error::Record`] if the
    /// outputs of a record exceed a limit. This record is skipped, and the next call continues
    /// after it.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The next call stores the outputs that are not stored yet.
    pub async fn step(
        &mut self,
        mut make: impl FnMut(&Record) -> Vec<Output>,
    ) -> Result<u64, Error> {
        self.store().await?;
        let mut made = 0;
        let mut event = Some(self.consumer.next().await?);
        for _ in 0..EVENTS_MAX {
            match event {
                None => break,
                Some(GroupEvent::Record(record)) => made += self.take(&record, &mut make)?,
                Some(GroupEvent::Gap(gap)) => {
                    let at = TopicPartition { topic: gap.topic, partition: gap.partition };
                    self.advance(&at, gap.to_offset);
                }
                Some(GroupEvent::Assigned(assigned)) => self.on_assigned(assigned),
                Some(GroupEvent::Revoked(revoked)) => {
                    self.store().await?;
                    self.sources.retain(|at, _| !revoked.partitions.contains(at));
                }
                Some(GroupEvent::Lost(lost)) => {
                    let lost = lost.partitions.iter().filter_map(|at| self.sources.remove(at));
                    // The new owners process these records.
                    if lost.filter(|source| source.is_new).count() > 0 {
                        self.restart().await;
                        return Ok(made);
                    }
                }
            }
            if self.made_bytes >= self.config.batch_bytes {
                break;
            }
            event = self.consumer.try_next();
        }
        self.store().await?;
        Ok(made)
    }

    fn on_assigned(&mut self, assigned: Vec<Assigned>) {
        for Assigned { topic, partition, generation, next_offset, .. } in assigned {
            let source = Source { generation, next_offset, is_new: false };
            self.sources.insert(TopicPartition { topic, partition }, source);
        }
    }

    fn advance(&mut self, at: &TopicPartition, next_offset: u64) {
        if let Some(source) = self.sources.get_mut(at) {
            source.next_offset = next_offset;
            source.is_new = true;
        }
    }

    fn take(
        &mut self,
        record: &Record,
        make: impl FnOnce(&Record) -> Vec<Output>,
    ) -> Result<u64, Error> {
        let at = TopicPartition { topic: record.topic.clone(), partition: record.partition };
        if !self.sources.contains_key(&at) {
            return Ok(0);
        }
        self.advance(&at, record.offset + 1);
        let outputs = make(record);
        self.made_bytes += check(&outputs)?;
        self.made.extend(outputs.into_iter().map(|output| (record.partition, output)));
        Ok(1)
    }

    /// Stores all outputs and their source offsets in a transaction.
    ///
    /// If the group has given a source partition to another member, nothing is stored. That member
    /// processes the records.
    async fn store(&mut self) -> Result<(), Error> {
        if self.sent.is_none() {
            self.refresh_partitions().await?;
            self.sent = self.next_transaction()?;
        }
        let Some(sent) = &self.sent else { return Ok(()) };
        // The server recognizes a repetition by its number.
        let written = self.client.call_at(Target::Any, Idempotency::Repeatable, sent.clone()).await;
        match written {
            Ok(_) => {}
            Err(error) if has_moved(&error) => {
                self.restart().await;
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        self.sent = None;
        for (at, source) in self.sources.iter_mut().filter(|(_, source)| source.is_new) {
            source.is_new = false;
            // The offset is committed already. This tells the server that the member has processed
            // its records.
            let told = self.consumer.start_commit_at(at, source.next_offset, String::new()).await;
            drop(told);
        }
        Ok(())
    }

    /// Learns of new output partitions, if an output with a key waits.
    async fn refresh_partitions(&mut self) -> Result<(), Error> {
        if self.made.iter().all(|(_, output)| output.key.is_none()) {
            return Ok(());
        }
        let topology = self.client.fetch_topology(&self.config.output, None).await?;
        if topology.topic_id == self.output_id {
            // A node with old metadata must not move keys back.
            self.output_partitions = self.output_partitions.max(topology.partitions());
        }
        Ok(())
    }

    /// Returns the outputs that are not stored yet, by output partition, in order.
    fn place_outputs(&self) -> BTreeMap<u32, Vec<Output>> {
        let mut placed: BTreeMap<u32, Vec<Output>> = BTreeMap::new();
        for (source_partition, output) in &self.made {
            let partition = match &output.key {
                Some(key) => key::partition_of(key, self.output_partitions),
                None => source_partition % self.keyless_partitions,
            };
            placed.entry(partition).or_default().push(output.clone());
        }
        placed
    }

    fn next_transaction(&mut self) -> Result<Option<WriteRequest>, Error> {
        let new = self.sources.iter().filter(|(_, source)| source.is_new);
        let offset = |(at, source): (&TopicPartition, &Source)| OffsetCommit {
            topic: at.topic.to_string(),
            partition: at.partition,
            generation: source.generation,
            next_offset: source.next_offset,
            ..OffsetCommit::default()
        };
        let offsets: Vec<_> = new.map(offset).collect();
        if offsets.is_empty() {
            return Ok(None);
        }
        let mut records = Vec::new();
        for (partition, outputs) in &self.place_outputs() {
            for outputs in batches(outputs) {
                records.push(ProduceRequest {
                    topic: self.config.output.clone(),
                    topic_id: self.output_id.clone(),
                    partition: Some(*partition),
                    batch: build(outputs, self.config.codec)?,
                    ..ProduceRequest::default()
                });
            }
        }
        // DURABILITY: after an error, the outputs are still there. Otherwise, the next step would
        // commit only their offsets.
        self.made.clear();
        self.made_bytes = 0;
        self.number += 1;
        let group = self.config.source.group.clone();
        let member_id = self.consumer.member_id();
        Ok(Some(WriteRequest {
            records,
            offsets: vec![CommitOffsetsRequest { group, member_id, offsets }],
            writer: self.writer.clone(),
            number: self.number,
            ..WriteRequest::default()
        }))
    }

    /// Joins the group as a new member, which continues at the committed offsets.
    async fn restart(&mut self) {
        self.sent = None;
        self.sources.clear();
        self.made.clear();
        self.made_bytes = 0;
        let next = self.client.group_consumer(self.config.source.clone());
        // If it does not succeed, the group notices that the member is gone.
        let _ = std::mem::replace(&mut self.consumer, next).close().await;
    }

    /// Stores all outputs and closes the group consumer.
    ///
    /// # Errors
    /// Like [`ExactlyOncePipeline::step`]. The consumer is closed anyway.
    ///
    /// # Cancel safety
    /// Cancelling this method has the same effect as dropping the pipeline. Other members continue
    /// its work without losing or duplicating outputs.
    pub async fn close(mut self) -> Result<(), Error> {
        let stored = self.store().await;
        self.consumer.close().await?;
        stored
    }
}

/// Checks the outputs of a record. Returns their size.
fn check(outputs: &[Output]) -> Result<usize, Error> {
    let batch = build(outputs, Codec::None);
    match batch {
        Err(Error::Record(batch::Error::Empty)) => Ok(0),
        batch => Ok(batch?.len()),
    }
}

/// Splits the outputs for a partition into batches that each topic accepts.
fn batches(outputs: &[Output]) -> impl Iterator<Item = &[Output]> {
    let size = |output: &Output| {
        let headers = output
            .headers
            .iter()
            .map(|header| header.name.len() + header.value.as_ref().map_or(0, Bytes::len));
        let parts = output.key.iter().chain(&output.value).map(Bytes::len).chain(headers);
        parts.map(|bytes| bytes + FIELD_BYTES).sum::<usize>() + FIELD_BYTES
    };
    let mut rest = outputs;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.iter().take_while(|output| {
            bytes += size(output);
            bytes <= BATCH_BYTES_MAX
        });
        rest.split_off(..fitting.count().max(1))
    })
}

/// Returns a batch with these outputs.
fn build(outputs: &[Output], codec: Codec) -> Result<Bytes, Error> {
    let uncompressed_bytes_max = 2 * BATCH_BYTES_MAX as u32;
    let mut builder = BatchBuilder::new(Limits { uncompressed_bytes_max, ..Limits::default() });
    for output in outputs {
        let headers: Vec<_> = output.headers.iter().map(Header::as_pair).collect();
        builder.append(&batch::Record {
            key: output.key.as_deref(),
            value: output.value.as_deref(),
            headers: &headers,
            event_time_ms: output.event_time_ms,
        })?;
    }
    Ok(builder.build(codec)?)
}

/// Returns true if a transaction failed because the group has moved a partition, or another member
/// has processed its records.
fn has_moved(error: &Error) -> bool {
    use ErrorReason as R;
    let reason = error.reason();
    matches!(reason, R::PartitionNotAssigned | R::IllegalGeneration | R::UnknownMemberId)
        || matches!(reason, R::OffsetRegressed | R::TransactionAborted)
}
