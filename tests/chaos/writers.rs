//! Writers that number their records, for clusters that move or lose records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use quipu::client::{Client, ConsumerConfig, Event, OffsetSpec, ProducerConfig, ProducerRecord};
use quipu_testing::Wait;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::TIMEOUT;

/// Tasks that send numbered records. Each writes to one partition.
pub(crate) struct Writers {
    is_stopped: Arc<AtomicBool>,
    acknowledged: Arc<Vec<AtomicU64>>,
    tasks: JoinSet<Result<(u32, Vec<u64>)>>,
}

impl Writers {
    /// Starts `count` writers, which take turns at the partitions.
    pub(crate) fn start(client: &Client, topic: &'static str, count: u32) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new((0..count).map(|_| AtomicU64::new(0)).collect::<Vec<_>>());
        let mut tasks = JoinSet::new();
        for writer in 0..count {
            let client = client.clone();
            let (is_stopped, acknowledged) = (is_stopped.clone(), acknowledged.clone());
            tasks.spawn(async move {
                let config =
                    ProducerConfig { delivery_timeout: TIMEOUT, ..ProducerConfig::new(topic) };
                let producer = client.producer(config).await?;
                let partition = writer % producer.partitions();
                let mut sent = Vec::new();
                while !is_stopped.load(Ordering::Relaxed) {
                    let numbers = sent.len() as u64..sent.len() as u64 + 5;
                    let mut deliveries = Vec::new();
                    for number in numbers.clone() {
                        let value = format!("{writer} {number}");
                        let value = Some(value.as_bytes());
                        let record = ProducerRecord { value, ..ProducerRecord::default() };
                        deliveries.push(producer.send_to(partition, &record).await?);
                    }
                    for delivery in deliveries {
                        delivery.await.with_context(|| format!("writer {writer}"))?;
                    }
                    sent.extend(numbers);
                    acknowledged[writer as usize].store(sent.len() as u64, Ordering::Relaxed);
                    sleep(Duration::from_millis(5)).await;
                }
                Ok((writer, sent))
            });
        }
        Self { is_stopped, acknowledged, tasks }
    }

    /// Waits until each writer gets another acknowledgment.
    pub(crate) async fn check_progress(&self) -> Result<()> {
        let before = self.acknowledged();
        let has_progress = async || self.acknowledged().iter().zip(&before).all(|(a, b)| a > b);
        Wait::with_limit("an acknowledgment for each writer", TIMEOUT).until(has_progress).await
    }

    /// Returns how many records of each writer were acknowledged.
    pub(crate) fn acknowledged(&self) -> Vec<u64> {
        self.acknowledged.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Returns the acknowledged numbers by writer.
    pub(crate) async fn stop(mut self) -> Result<BTreeMap<u32, Vec<u64>>> {
        self.is_stopped.store(true, Ordering::Relaxed);
        let mut sent = BTreeMap::new();
        while let Some(ended) = self.tasks.join_next().await {
            sent.extend([ended??]);
        }
        Ok(sent)
    }
}

/// Returns the numbers in a topic by writer, in the order in which they were stored.
pub(crate) async fn read_all(client: &Client, topic: &str) -> Result<BTreeMap<u32, Vec<u64>>> {
    let ends = client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await?;
    let count: u64 = ends.iter().map(|end| end.offset).sum();
    let mut consumer = client.consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
    let mut read: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for _ in 0..count {
        let record =
            match timeout(TIMEOUT, consumer.next()).await.context("records are missing")?? {
                Event::Record(record) => record,
                Event::Gap(gap) => bail!("records are missing: {gap:?}"),
            };
        let Some(value) = record.value else { continue };
        let (writer, number) = std::str::from_utf8(&value)?.split_once(' ').context("a value")?;
        read.entry(writer.parse()?).or_default().push(number.parse()?);
    }
    Ok(read)
}
