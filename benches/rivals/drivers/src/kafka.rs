//! Kafka: a topic with a partition for each stream.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord, Producer as _};
use rdkafka::{ClientConfig, ClientContext, Offset, TopicPartitionList};

use super::{LOOK_EVERY, Publisher, TIMEOUT};

const TOPIC: &str = "bench";
const REPLICAS: i32 = 3;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A producer, and the partition that it sends to.
pub(crate) struct Kafka {
    producer: FutureProducer,
    partition: i32,
    /// The values that it sends in turn, one after the other.
    values: Bytes,
}

/// Creates the topic and the producers. A record is acknowledged by all replicas that are in sync,
/// which is the default.
pub(crate) async fn connect(
    servers: &str,
    streams: usize,
    connections: usize,
    values: &Bytes,
) -> anyhow::Result<Vec<Kafka>> {
    let config = config(servers);
    let started = Instant::now();
    while let Err(error) = create_topic(&config, streams).await {
        anyhow::ensure!(started.elapsed() < TIMEOUT, "cannot create the topic: {error:#}");
        tokio::time::sleep(LOOK_EVERY).await;
    }
    let producer = |connection: usize| {
        let producer: FutureProducer = config.create().context("cannot create a producer")?;
        let partition = (connection % streams) as i32;
        anyhow::Ok(Kafka { producer, partition, values: values.clone() })
    };
    let producers: Vec<Kafka> = (0..connections).map(producer).collect::<anyhow::Result<_>>()?;
    while !all_in_sync(producers[0].producer.client(), streams).unwrap_or(false) {
        anyhow::ensure!(started.elapsed() < TIMEOUT, "not all replicas are in sync");
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok(producers)
}

fn config(servers: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers).set("log_level", "0");
    config
}

async fn create_topic(config: &ClientConfig, partitions: usize) -> anyhow::Result<()> {
    let admin: AdminClient<DefaultClientContext> = config.create()?;
    let topic = NewTopic::new(TOPIC, partitions as i32, TopicReplication::Fixed(REPLICAS));
    let options = AdminOptions::new().request_timeout(Some(CALL_TIMEOUT));
    match admin.create_topics([&topic], &options).await?.remove(0) {
        Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => Ok(()),
        Err((_, code)) => anyhow::bail!("{code}"),
    }
}

fn all_in_sync<C: ClientContext>(
    client: &rdkafka::client::Client<C>,
    partitions: usize,
) -> anyhow::Result<bool> {
    let metadata = client.fetch_metadata(Some(TOPIC), CALL_TIMEOUT)?;
    let topic = metadata.topics().first().context("the topic is missing")?;
    let is_whole = |partition: &rdkafka::metadata::MetadataPartition| {
        partition.leader() >= 0 && partition.isr().len() == REPLICAS as usize
    };
    Ok(topic.partitions().len() == partitions && topic.partitions().iter().all(is_whole))
}

impl Publisher for Kafka {
    async fn publish(&self, record: Bytes, end: Instant, in_flight: usize) -> anyhow::Result<u64> {
        let mut waiting: VecDeque<DeliveryFuture> = VecDeque::with_capacity(in_flight);
        let mut count = 0;
        for value in self.values.chunks_exact(record.len()).cycle() {
            if Instant::now() >= end {
                break;
            }
            if waiting.len() == in_flight {
                acknowledged(&mut waiting).await?;
            }
            let next = FutureRecord::<(), [u8]>::to(TOPIC).partition(self.partition);
            let delivery = self.producer.send_result(next.payload(value));
            waiting.push_back(delivery.map_err(|(error, _)| error)?);
            count += 1;
        }
        while !waiting.is_empty() {
            acknowledged(&mut waiting).await?;
        }
        Ok(count)
    }
}

/// A producer, and consumers that all read its partition.
pub(crate) struct FanOut {
    producer: FutureProducer,
    consumers: Vec<StreamConsumer>,
}

impl FanOut {
    pub(crate) async fn connect(servers: &str, consumers: usize) -> anyhow::Result<Self> {
        connect(servers, 1, 1, &Bytes::new()).await?;
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_offset(TOPIC, 0, Offset::Beginning)?;
        let consumer = |_| {
            let consumer: StreamConsumer = config(servers)
                .set("group.id", "bench")
                .set("enable.auto.commit", "false")
                .create()?;
            consumer.assign(&partitions)?;
            anyhow::Ok(consumer)
        };
        let consumers = (0..consumers).map(consumer).collect::<anyhow::Result<_>>()?;
        Ok(Self { producer: config(servers).set("linger.ms", "0").create()?, consumers })
    }
}

impl Publisher for FanOut {
    async fn publish(&self, record: Bytes, end: Instant, _: usize) -> anyhow::Result<u64> {
        let mut count = 0;
        while Instant::now() < end {
            let next = FutureRecord::<(), [u8]>::to(TOPIC).payload(&record[..]);
            let stored = self.producer.send_result(next).map_err(|(error, _)| error)?;
            for consumer in &self.consumers {
                consumer.recv().await?;
                count += 1;
            }
            stored.await?.map_err(|(error, _)| error)?;
        }
        Ok(count)
    }
}

async fn acknowledged(waiting: &mut VecDeque<DeliveryFuture>) -> anyhow::Result<()> {
    if let Some(oldest) = waiting.pop_front() {
        let outcome = oldest.await.context("the producer has ended")?;
        outcome.map_err(|(error, _): (KafkaError, _)| error)?;
    }
    Ok(())
}
