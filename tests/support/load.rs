//! A load of numbered records, and a check that each of them was stored once.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use quipu::client::{
    Client, ConsumerConfig, DeliveryFuture, Event, OffsetSpec, Producer, ProducerConfig, Record,
};
use quipu::{batch, skips};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::TIMEOUT;

/// The topic of the load, and of most tests.
pub const TOPIC: &str = "orders";
/// Unacknowledged records of a partition.
const IN_FLIGHT: usize = 32;
const PACE: Duration = Duration::from_millis(2);

/// A load on all partitions of a topic.
pub struct Load {
    stop: watch::Sender<bool>,
    senders: Vec<JoinHandle<Vec<u64>>>,
    acknowledged: Vec<watch::Receiver<u64>>,
}

/// The offsets of all records, by partition and number.
pub struct Sent(pub Vec<Vec<u64>>);

impl Load {
    /// Starts to produce to [`TOPIC`] with an idempotent producer.
    pub async fn start(client: &Client) -> Self {
        Self::start_on(client, TOPIC, PACE).await
    }

    /// Like [`Self::start`], with a pause between the records of each partition.
    pub async fn start_on(client: &Client, topic: &str, pause: Duration) -> Self {
        let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
        let (stop, stops) = watch::channel(false);
        let mut senders = Vec::new();
        let mut acknowledged = Vec::new();
        for partition in 0..producer.partitions() {
            let (count, counts) = watch::channel(0);
            let sender = produce(producer.clone(), partition, pause, count, stops.clone());
            senders.push(tokio::spawn(sender));
            acknowledged.push(counts);
        }
        Self { stop, senders, acknowledged }
    }

    /// Waits until each partition has acknowledged `records` more records.
    pub async fn progress(&mut self, records: u64) {
        let started = Instant::now();
        for (partition, count) in self.acknowledged.iter_mut().enumerate() {
            let goal = *count.borrow_and_update() + records;
            // The limit is for each record, because a busy machine needs long for thousands.
            while *count.borrow_and_update() < goal {
                let next = timeout(TIMEOUT, count.changed()).await;
                let next = next.unwrap_or_else(|_| panic!("no progress in partition {partition}"));
                next.expect("the producer is running");
            }
        }
        println!("{records} records per partition after {} ms", started.elapsed().as_millis());
    }

    /// Returns the number of records that a partition has acknowledged.
    pub fn acknowledged(&self, partition: usize) -> u64 {
        *self.acknowledged[partition].borrow()
    }

    /// Stops, and waits until all records are acknowledged.
    pub async fn stop(self) -> Sent {
        self.stop.send_replace(true);
        let mut sent = Vec::new();
        for sender in self.senders {
            sent.push(sender.await.unwrap());
        }
        Sent(sent)
    }
}

async fn produce(
    producer: Producer,
    partition: u32,
    pause: Duration,
    count: watch::Sender<u64>,
    stops: watch::Receiver<bool>,
) -> Vec<u64> {
    let mut offsets = Vec::new();
    let mut waiting: VecDeque<DeliveryFuture> = VecDeque::new();
    for number in 0_u64.. {
        if *stops.borrow() {
            break;
        }
        let value = format!("{partition}:{number}");
        let record = batch::Record { value: Some(value.as_bytes()), ..Default::default() };
        waiting.push_back(producer.send_to(partition, &record).await.unwrap());
        while let Some(outcome) = waiting.front_mut().and_then(DeliveryFuture::try_outcome) {
            waiting.pop_front();
            offsets.push(outcome.unwrap().offset);
        }
        if waiting.len() >= IN_FLIGHT {
            offsets.push(waiting.pop_front().unwrap().await.unwrap().offset);
        }
        count.send_replace(offsets.len() as u64);
        sleep(pause).await;
    }
    for delivery in waiting {
        offsets.push(delivery.await.unwrap().offset);
    }
    offsets
}

impl Sent {
    /// Reads [`TOPIC`] and expects exactly these records at their offsets.
    pub async fn expect_all(&self, client: &Client) {
        assert!(self.0.iter().all(|offsets| !offsets.is_empty()), "a partition has no records");
        let read = read_all(client).await;
        self.expect_in(&numbers(read.values().flatten()));
        for (partition, sent) in (0..).zip(&self.0) {
            let found: Vec<_> = read[&partition].iter().map(|record| record.offset).collect();
            assert_eq!(found, *sent, "the offsets in partition {partition}");
        }
    }

    /// Expects each record once and in order among the result of [`numbers`].
    pub fn expect_in(&self, read: &BTreeMap<u32, Vec<u64>>) {
        for (partition, sent) in (0..).zip(&self.0) {
            let found = read.get(&partition).cloned().unwrap_or_default();
            assert!(
                found.iter().copied().eq(0..sent.len() as u64),
                "partition {partition} has acknowledged {} records, not {found:?}",
                sent.len()
            );
        }
    }
}

/// Returns the numbers in records of a load, by the partition that they were sent to.
pub fn numbers<'a>(records: impl IntoIterator<Item = &'a Record>) -> BTreeMap<u32, Vec<u64>> {
    let mut numbers: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for value in records.into_iter().filter_map(|record| record.value.as_deref()) {
        let (partition, number) = str::from_utf8(value).unwrap().split_once(':').unwrap();
        numbers.entry(partition.parse().unwrap()).or_default().push(number.parse().unwrap());
    }
    numbers
}

/// Reads [`TOPIC`] up to its current end. Returns the records by partition.
pub async fn read_all(client: &Client) -> BTreeMap<u32, Vec<Record>> {
    read_topic(client, TOPIC).await
}

pub async fn read_topic(client: &Client, topic: &str) -> BTreeMap<u32, Vec<Record>> {
    let ends = client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await.unwrap();
    let ends: BTreeMap<_, _> = ends.into_iter().map(|end| (end.partition, end)).collect();
    let mut consumer = client.consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
    let starts: Vec<_> = consumer.start().await.unwrap().collect();
    let mut left: u64 = starts
        .iter()
        .map(|(partition, from)| {
            skips::count(&ends[partition].skips, *from..ends[partition].offset)
        })
        .sum();
    let mut by_partition: BTreeMap<u32, Vec<Record>> = BTreeMap::new();
    while left > 0 {
        let event = timeout(TIMEOUT, consumer.next()).await.expect("a record arrives").unwrap();
        if matches!(&event, Event::Gap(gap) if gap.is_skip) {
            continue;
        }
        let Event::Record(record) = event else { panic!("records are missing: {event:?}") };
        left -= u64::from(record.offset < ends[&record.partition].offset);
        by_partition.entry(record.partition).or_default().push(record);
    }
    by_partition
}
