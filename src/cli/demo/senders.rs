//! Producers that send to each partition at a steady pace, and record the time of each
//! acknowledgment.

use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use quipu_client::{Client, DeliveryFuture, Producer, ProducerConfig};
use quipu_protocol::batch;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::TOPIC;
use super::history::{Ledger, NUMBER};

/// Time between two records of a partition.
const PACE: Duration = Duration::from_millis(5);
/// Time limit without an acknowledgment of a partition.
const TIMEOUT: Duration = Duration::from_secs(30);

/// One task for each partition. They end when this is dropped.
pub(super) struct Senders {
    producer: Producer,
    stop: watch::Sender<bool>,
    tasks: JoinSet<anyhow::Result<()>>,
    /// The times of the acknowledgments, by partition.
    acks: Vec<watch::Receiver<Vec<Instant>>>,
}

impl Senders {
    pub(super) async fn start(
        client: &Client,
        ledger: &Ledger,
        lines: &[Bytes],
    ) -> anyhow::Result<Self> {
        let producer = client.producer(ProducerConfig::new(TOPIC)).await?;
        let (stop, stops) = watch::channel(false);
        let mut tasks = JoinSet::new();
        let mut acks = Vec::new();
        for partition in 0..producer.partitions() {
            let (acked, receiver) = watch::channel(Vec::new());
            acks.push(receiver);
            let producer = producer.clone();
            let ledger = ledger.clone();
            let lines = lines.to_vec();
            let stops = stops.clone();
            tasks.spawn(async move {
                keep_sending(&producer, &ledger, partition, &lines, &acked, &stops).await
            });
        }
        Ok(Self { producer, stop, tasks, acks })
    }

    /// Waits until each partition has acknowledged another record.
    pub(super) async fn wait_for_acks(&mut self) -> anyhow::Result<()> {
        let since = Instant::now();
        for acks in &mut self.acks {
            let next = acks.wait_for(|acks| acks.last().is_some_and(|last| *last > since));
            match tokio::time::timeout(TIMEOUT, next).await {
                Ok(Ok(_)) => {}
                Ok(Err(_)) => bail!("a record was not stored: its producer has failed"),
                Err(_) => bail!("a partition stores nothing for {} s", TIMEOUT.as_secs()),
            }
        }
        Ok(())
    }

    /// Returns the longest time between two acknowledgments of each partition of which the second
    /// came after `since`.
    pub(super) fn pauses(&self, since: Instant) -> impl Iterator<Item = Duration> {
        self.acks.iter().map(move |acks| {
            let acks = acks.borrow();
            let pairs = acks.windows(2).filter(|pair| pair[1] > since);
            pairs.map(|pair| pair[1].duration_since(pair[0])).max().unwrap_or_default()
        })
    }

    /// Waits for the last acknowledgments.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        self.stop.send_replace(true);
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        self.producer.close(Duration::MAX).await?;
        Ok(())
    }
}

/// Sends lines to one partition until it is stopped. `acks` gets the time of each acknowledgment.
async fn keep_sending(
    producer: &Producer,
    ledger: &Ledger,
    partition: u32,
    lines: &[Bytes],
    acks: &watch::Sender<Vec<Instant>>,
    stops: &watch::Receiver<bool>,
) -> anyhow::Result<()> {
    for line in lines.iter().cycle() {
        if *stops.borrow() {
            break;
        }
        let (delivery, number) = send(producer, ledger, partition, line).await?;
        let receipt = delivery.await?;
        acks.send_modify(|acks| acks.push(receipt.received));
        ledger.acknowledge(&receipt, number);
        tokio::time::sleep(PACE).await;
    }
    Ok(())
}

/// Sends a line with its number.
pub(super) async fn send(
    producer: &Producer,
    ledger: &Ledger,
    partition: u32,
    line: &Bytes,
) -> anyhow::Result<(DeliveryFuture, u64)> {
    let number = ledger.number(partition, line.clone());
    let bytes = number.to_le_bytes();
    let headers = [(NUMBER, Some(&bytes[..]))];
    let record = batch::Record { value: Some(line), headers: &headers, ..Default::default() };
    Ok((producer.send_to(partition, &record).await?, number))
}
