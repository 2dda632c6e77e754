//! The random calls of applications and operators. The names come from small sets, so that they are
//! used again after deletions.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use prost::Message as _;
use quipu::client::{Client, Error, NewTopic, OffsetSpec};
use quipu::proto::v1::{
    AckRequest, AlterGroupRequest, CommitOffsetsRequest, CreateGroupRequest, Delivery,
    FailedRecordFilter, GroupMode, Header, LogRecord, NackRequest, OffsetCommit, ProduceRequest,
    ReceiveRequest, RecordBatch, RedriveRecordsRequest, ResetOffsetsRequest, SubscribeRequest,
    UnsubscribeRequest, WriteRequest,
};
use quipu_testing::Rng;
use quipu_testing::transactions::records;
use tokio::time::sleep;

use super::snapshot::read;
use crate::kernel;

pub const TOPICS: [&str; 3] = ["a", "b", "c"];
const QUEUES: [&str; 2] = ["mails", "bills"];
const STREAM_GROUP: &str = "reports";
/// The topic and the queue of the jobs that are finished in transactions during a moment, and the
/// topic of their results.
const JOBS: &str = "jobs";
const RESULTS: &str = "jobs.results";
/// No lease and no delay ends during a run.
const LONG_MS: u64 = 3_000_000;
/// A queue that delivers nothing for this time has no record to deliver.
const QUIET_MS: u32 = 3_000;

pub struct Application {
    client: Client,
    rng: Rng,
    /// True if equal clusters must stay equal, whichever partition a worker asks first.
    is_repeatable: bool,
    /// The records that the last change has received.
    received: Vec<(String, u32, u64, u32)>,
}

impl Application {
    pub fn new(client: Client) -> Self {
        Self { client, rng: kernel::rng(), is_repeatable: false, received: Vec::new() }
    }

    /// Returns an application whose changes depend only on `rng` and on the data of the cluster.
    pub fn repeatable(client: Client, rng: Rng) -> Self {
        Self { client, rng, is_repeatable: true, received: Vec::new() }
    }

    /// Makes one change. Returns what it was, and the records that it has received or the reason of
    /// a refusal. The cluster refuses some changes, for example for a topic that does not exist.
    pub async fn change(&mut self) -> (String, Result<String, String>) {
        let topic = *self.rng.pick(&TOPICS).unwrap();
        let queue = *self.rng.pick(&QUEUES).unwrap();
        let (what, result) = match self.client.describe_topic(topic).await {
            Err(_) => ("create a topic", self.create_topic(topic).await),
            Ok(described) => {
                let partitions = described.partitions.len() as u32;
                match self.rng.below(20) {
                    0..=6 => ("produce", self.produce(topic, partitions).await),
                    7..=9 => ("change a topic", self.change_topic(topic, partitions).await),
                    10..=11 => ("change the group", self.change_stream_group(topic).await),
                    _ if self.client.describe_group(queue).await.is_err() => {
                        ("create a queue", self.create_queue(queue, topic).await)
                    }
                    12..=14 => ("change a queue", self.change_queue(queue, topic).await),
                    _ => ("work", self.work(queue, topic).await),
                }
            }
        };
        let received = format!("{:?}", std::mem::take(&mut self.received));
        let result = result.map(|()| received).map_err(|error| format!("{:?}", error.reason()));
        (format!("{what} ({topic}, {queue})"), result)
    }

    async fn create_topic(&mut self, name: &str) -> Result<(), Error> {
        let topic = NewTopic::new(name).partitions(self.rng.between(1, 2) as u32);
        let topic = match self.rng.below(3) {
            0 => topic.config("cleanup.policy", "compact").config("max.compaction.lag.ms", "1"),
            1 => topic.config("local.retention.bytes", "0"),
            _ => topic,
        };
        self.client.create_topic(topic).await.map(drop)
    }

    fn batch(&mut self, topic: &str, partitions: u32) -> ProduceRequest {
        let mut records = Vec::new();
        for _ in 0..self.rng.between(1, 12) {
            let value: String =
                (0..self.rng.below(100)).map(|_| self.rng.next().to_string()).collect();
            let color = *self.rng.pick(&["red", "blue"]).unwrap();
            records.push(LogRecord {
                key: Some(self.rng.below(8).to_string().into()),
                value: (!self.rng.chance(100)).then(|| value.into()),
                headers: vec![Header { name: "color".to_owned(), value: Some(color.into()) }],
                ..LogRecord::default()
            });
        }
        let batch = RecordBatch { records, ..Default::default() }.encode_to_vec().into();
        let partition = Some(self.rng.below(partitions.into()) as u32);
        ProduceRequest { topic: topic.to_owned(), partition, batch, ..Default::default() }
    }

    async fn produce(&mut self, topic: &str, partitions: u32) -> Result<(), Error> {
        if self.rng.chance(250) {
            let other = *self.rng.pick(&TOPICS).unwrap();
            let records = vec![self.batch(topic, partitions), self.batch(other, 1)];
            return self
                .client
                .call(WriteRequest { records, ..Default::default() })
                .await
                .map(drop);
        }
        for _ in 0..self.rng.between(1, 3) {
            let batch = self.batch(topic, partitions);
            self.client.call(batch).await?;
        }
        Ok(())
    }

    async fn change_topic(&mut self, topic: &str, partitions: u32) -> Result<(), Error> {
        let client = &self.client;
        match self.rng.below(4) {
            0 => client.delete_topic(topic).await.map(drop),
            1 => {
                client.add_partitions(topic, partitions + 1).await?;
                if self.is_repeatable {
                    // A keyed queue holds later records back until it has found the earlier ones.
                    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
                }
                Ok(())
            }
            2 => {
                let end = client.list_offsets(topic, vec![0], OffsetSpec::Latest).await?[0].offset;
                client.delete_records(topic, 0, self.rng.between(0, end)).await.map(drop)
            }
            _ => {
                let limit = [(
                    "retention.bytes".to_owned(),
                    self.rng.between(1 << 30, 1 << 31).to_string(),
                )];
                client.alter_topic(topic, limit.into(), Vec::new()).await.map(drop)
            }
        }
    }

    fn start(&mut self) -> OffsetSpec {
        if self.rng.chance(700) { OffsetSpec::Earliest } else { OffsetSpec::Latest }
    }

    async fn change_stream_group(&mut self, topic: &str) -> Result<(), Error> {
        let group = STREAM_GROUP.to_owned();
        let start = Some(self.start().into());
        if self.client.describe_group(&group).await.is_err() {
            let topics = vec![if self.rng.chance(500) { "a*" } else { topic }.to_owned()];
            return self
                .client
                .create_group(CreateGroupRequest {
                    name: group,
                    topics,
                    start,
                    ..Default::default()
                })
                .await
                .map(drop);
        }
        match self.rng.below(5) {
            0 => self.client.delete_group(&group, true).await.map(drop),
            1 => self
                .client
                .call(ResetOffsetsRequest { group, target: start, ..Default::default() })
                .await
                .map(drop),
            _ => {
                let mut offsets = Vec::new();
                for found in self.client.fetch_offsets(&group, Vec::new()).await? {
                    offsets.push(OffsetCommit {
                        next_offset: self.rng.between(
                            found.next_offset.min(found.high_watermark),
                            found.high_watermark,
                        ),
                        topic: found.topic,
                        partition: found.partition,
                        metadata: self.rng.next().to_string(),
                        ..Default::default()
                    });
                }
                self.client
                    .call(CommitOffsetsRequest { group, offsets, ..Default::default() })
                    .await
                    .map(drop)
            }
        }
    }

    /// Returns the filter for a subscription of a queue.
    ///
    /// A changed filter applies to the records that the queue has not examined yet, which depends
    /// on timing. So in a repeatable application, each queue keeps its filter.
    fn filter_of(&self, queue: &str) -> String {
        if self.is_repeatable && queue == QUEUES[0] { "" } else { "color = 'red'" }.to_owned()
    }

    async fn create_queue(&mut self, name: &str, topic: &str) -> Result<(), Error> {
        let request = CreateGroupRequest {
            name: name.to_owned(),
            mode: (*self.rng.pick(&[GroupMode::Queue, GroupMode::KeyedQueue]).unwrap()).into(),
            topics: vec![topic.to_owned()],
            start: Some(self.start().into()),
            filter: if self.is_repeatable || self.rng.chance(250) {
                self.filter_of(name)
            } else {
                String::new()
            },
            ..Default::default()
        };
        self.client.create_group(request).await.map(drop)
    }

    async fn change_queue(&mut self, queue: &str, topic: &str) -> Result<(), Error> {
        let start = Some(self.start().into());
        let (client, group, topic) = (&self.client, queue.to_owned(), topic.to_owned());
        let filter = if self.is_repeatable { self.filter_of(queue) } else { String::new() };
        match self.rng.below(7) {
            0 => client.delete_group(queue, true).await.map(drop),
            1 | 2 => client
                .call(SubscribeRequest { group, topic, start, filter, ..Default::default() })
                .await
                .map(drop),
            3 => client.call(UnsubscribeRequest { group, topic, force: true }).await.map(drop),
            4 => client
                .call(ResetOffsetsRequest { group, target: start, ..Default::default() })
                .await
                .map(drop),
            5 => {
                let filter = Some(FailedRecordFilter { group, ..Default::default() });
                client
                    .call(RedriveRecordsRequest { filter, max_records: 1, ..Default::default() })
                    .await
                    .map(drop)
            }
            _ => {
                let max_attempts = Some(self.rng.between(1, 9) as u32);
                let paused = Some(self.rng.chance(200));
                client
                    .alter_group(AlterGroupRequest {
                        group,
                        max_attempts,
                        paused,
                        ..Default::default()
                    })
                    .await
                    .map(drop)
            }
        }
    }

    /// Leases some records, or all of them if the choice must be repeatable.
    async fn receive(&mut self, queue: &str) -> Result<Vec<Delivery>, Error> {
        let request = ReceiveRequest {
            group: queue.to_owned(),
            max_records: self.rng.between(1, 5) as u32,
            lease_ms: LONG_MS,
            wait_ms: Some(0),
            ..Default::default()
        };
        if !self.is_repeatable {
            return Ok(self.client.call(request).await?.deliveries);
        }
        let request = ReceiveRequest { max_records: 100, wait_ms: Some(QUIET_MS), ..request };
        let mut all = Vec::new();
        loop {
            let deliveries = self.client.call(request.clone()).await?.deliveries;
            if deliveries.is_empty() {
                all.sort_by_key(|it: &Delivery| (it.topic.clone(), it.partition, it.offset));
                return Ok(all);
            }
            all.extend(deliveries);
        }
    }

    /// Leases all records of all queues, and returns their places.
    pub async fn drain(&mut self) -> Vec<(&'static str, String, u32, u64)> {
        let mut places = Vec::new();
        for queue in QUEUES {
            let deliveries = self.receive(queue).await.unwrap_or_default();
            places.extend(
                deliveries.into_iter().map(|it| (queue, it.topic, it.partition, it.offset)),
            );
        }
        places
    }

    /// Leases records. Then finishes them, lets them fail, or keeps them.
    async fn work(&mut self, queue: &str, topic: &str) -> Result<(), Error> {
        for delivery in self.receive(queue).await? {
            self.received.push((
                delivery.topic,
                delivery.partition,
                delivery.offset,
                delivery.attempt,
            ));
            let receipts = vec![delivery.receipt];
            match self.rng.below(5) {
                0 => drop(self.client.call(AckRequest { receipts }).await?),
                1 => {
                    let records = vec![self.batch(topic, 1)];
                    self.client
                        .call(WriteRequest {
                            records,
                            acks: vec![AckRequest { receipts }],
                            ..Default::default()
                        })
                        .await?;
                }
                kind @ (2 | 3) => {
                    let error = format!("error {}", self.rng.below(100));
                    let dead_letter = kind == 3;
                    let retry_after_ms = (!dead_letter).then_some(LONG_MS);
                    self.client
                        .call(NackRequest {
                            receipts,
                            error,
                            retry_after_ms,
                            dead_letter,
                            ..Default::default()
                        })
                        .await?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Returns true for the topics, partitions and the queue whose state a moment does not know
/// exactly.
pub fn is_of_jobs(name: &str) -> bool {
    name.starts_with(JOBS)
}

pub async fn create_jobs(client: &Client, count: usize) {
    for topic in [JOBS, RESULTS] {
        client.create_topic(NewTopic::new(topic).partitions(1)).await.unwrap();
    }
    let queue = CreateGroupRequest {
        name: JOBS.to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec![JOBS.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..Default::default()
    };
    client.create_group(queue).await.unwrap();
    client.call(records(JOBS, Some(0), &vec![String::new(); count])).await.unwrap();
}

/// Finishes a job together with its result, if a job waits.
pub async fn finish_job(client: &Client) {
    let request = ReceiveRequest {
        group: JOBS.to_owned(),
        max_records: 1,
        lease_ms: 20_000,
        wait_ms: Some(0),
        ..Default::default()
    };
    for delivery in client.call(request).await.unwrap().deliveries {
        let records = vec![records(RESULTS, Some(0), &[delivery.offset.to_string()])];
        let acks = vec![AckRequest { receipts: vec![delivery.receipt] }];
        client.call(WriteRequest { records, acks, ..Default::default() }).await.unwrap();
    }
}

/// Returns the jobs that have a result. Fails if a job has two.
pub async fn results(client: &Client) -> Result<BTreeSet<bytes::Bytes>, Error> {
    let (_, records) = read(client, RESULTS, 0).await?;
    let jobs: BTreeSet<_> = records.iter().filter_map(|record| record.value.clone()).collect();
    assert_eq!(jobs.len(), records.len(), "a job has two results");
    Ok(jobs)
}

/// Checks that exactly the jobs with a result are finished, and that the other jobs come again.
pub async fn check_jobs(client: &Client, expected_results: RangeInclusive<usize>) {
    // A restore inherits damaged objects without reading them, which the caller checks for the
    // other topics.
    let (Ok(results), Ok(_)) = (results(client).await, read(client, JOBS, 0).await) else { return };
    let state = async || client.fetch_offsets(JOBS, Vec::new()).await.unwrap().remove(0);
    let restored = state().await;
    assert!(
        expected_results.contains(&results.len()),
        "{} results, not {expected_results:?}",
        results.len()
    );
    let jobs = quipu::skips::count(&restored.skips, 0..restored.high_watermark);
    assert_eq!(restored.lag() + results.len() as u64, jobs, "{restored:?}");
    if restored.leased > Some(0) {
        // The time of a queue stands still until its next command.
        finish_job(client).await;
        sleep(Duration::from_secs(31)).await;
        finish_job(client).await;
        assert_eq!(state().await.leased, Some(0), "a lease does not end");
    }
}
