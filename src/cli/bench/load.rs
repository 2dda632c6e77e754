//! Producers that run at a fixed rate or without a limit.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quipu_client::{Client, DeliveryFuture, Error, Producer, RecordMetadata};
use quipu_protocol::batch::Record;
use tokio::task::JoinHandle;

use super::Plan;
use super::report::{Latencies, Report};
use super::values::Values;
use crate::connection;
use crate::output::tell;

/// The results of all producers.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) records: u64,
    pub(super) failed: u64,
    latencies: Latencies,
    took: Duration,
    /// The first failure.
    error: Option<Error>,
}

impl Sent {
    fn new() -> anyhow::Result<Self> {
        let latencies = Latencies::new()?;
        let took = Duration::ZERO;
        Ok(Self { records: 0, failed: 0, latencies, took, error: None })
    }

    pub(super) fn report(&self, bench: &'static str, topic: &str, record_bytes: u32) -> Report {
        let bytes = self.records * u64::from(record_bytes);
        let report = Report::new(bench, topic, self.records, bytes);
        report.failed(self.failed).took(self.took).latencies(&self.latencies)
    }

    fn complete(&mut self, intended: Instant, outcome: Result<RecordMetadata, Error>) {
        match outcome {
            Ok(receipt) => {
                self.records += 1;
                self.latencies.record(receipt.received.saturating_duration_since(intended));
            }
            Err(error) => {
                self.failed += 1;
                self.error.get_or_insert(error);
            }
        }
    }
}

/// Running producers.
#[derive(Debug)]
pub(super) struct Load {
    workers: Vec<JoinHandle<anyhow::Result<Sent>>>,
}

impl Load {
    /// Starts the producers. The value of a record begins with its due time, in nanoseconds since
    /// `zero`.
    pub(super) async fn start(
        plan: &Plan,
        remote: &connection::Args,
        topic: &str,
        zero: Instant,
    ) -> anyhow::Result<Self> {
        let values = plan.values()?;
        let mut producers = Vec::new();
        for _ in 0..plan.producers {
            let client = Client::new(remote.config()?)?;
            producers.push(client.producer(plan.producer_config(topic)).await?);
        }
        let worker =
            |producer| tokio::spawn(Worker::new(plan, values.clone(), producer, zero).run());
        Ok(Self { workers: producers.into_iter().map(worker).collect() })
    }

    /// Waits for the producers to end.
    pub(super) async fn finish(self) -> anyhow::Result<Sent> {
        let mut all = Sent::new()?;
        for worker in self.workers {
            let sent = worker.await.context("a producer ended")??;
            all.records += sent.records;
            all.failed += sent.failed;
            all.latencies.add(&sent.latencies)?;
            all.took = all.took.max(sent.took);
            all.error = all.error.or(sent.error);
        }
        if let Some(error) = &all.error {
            tell(format!("warning: {} records failed, the first one: {error}", all.failed));
        }
        Ok(all)
    }
}

/// The loop of one producer.
struct Worker {
    producer: Producer,
    zero: Instant,
    started: Instant,
    seconds: u64,
    in_flight: usize,
    /// Time between two records at a fixed rate.
    interval: Option<Duration>,
    values: Values,
    /// The value that is being sent.
    value: Vec<u8>,
    deliveries: VecDeque<(Instant, DeliveryFuture)>,
}

impl Worker {
    fn new(plan: &Plan, values: Values, producer: Producer, zero: Instant) -> Self {
        let interval = plan.rate.map(|rate| {
            Duration::from_secs(1).mul_f64(f64::from(plan.producers) / f64::from(rate))
        });
        Self {
            producer,
            zero,
            started: Instant::now(),
            seconds: plan.seconds,
            in_flight: plan.in_flight as usize,
            interval,
            values,
            value: vec![0; plan.record_bytes as usize],
            deliveries: VecDeque::new(),
        }
    }

    async fn run(mut self) -> anyhow::Result<Sent> {
        let mut sent = Sent::new()?;
        let end = self.started + Duration::from_secs(self.seconds);
        for n in 0.. {
            let intended = self.wait_until_due(n).await;
            if intended >= end {
                break;
            }
            self.value.copy_from_slice(self.values.get(n.into()));
            self.send(intended, &mut sent).await;
        }
        self.await_acks(0, &mut sent).await;
        sent.took = self.started.elapsed();
        self.producer.close(Duration::MAX).await?;
        Ok(sent)
    }

    /// Waits until record `n` is due, and returns that time.
    async fn wait_until_due(&self, n: u32) -> Instant {
        let Some(interval) = self.interval else {
            return Instant::now();
        };
        let intended = self.started + interval * n;
        if intended > Instant::now() {
            tokio::time::sleep_until(intended.into()).await;
        }
        intended
    }

    async fn send(&mut self, intended: Instant, sent: &mut Sent) {
        let nanoseconds = intended.saturating_duration_since(self.zero).as_nanos() as u64;
        self.value[..8].copy_from_slice(&nanoseconds.to_be_bytes());
        let record = Record { value: Some(&self.value), ..Default::default() };
        match self.producer.send(&record).await {
            Ok(delivery) => self.deliveries.push_back((intended, delivery)),
            Err(error) => sent.complete(intended, Err(error)),
        }
        self.await_acks(self.in_flight - 1, sent).await;
    }

    /// Takes acknowledgments, and waits until at most `open_max` records have none.
    async fn await_acks(&mut self, open_max: usize, sent: &mut Sent) {
        while self.deliveries.len() > open_max {
            let (intended, delivery) = self.deliveries.pop_front().expect("more than none");
            sent.complete(intended, delivery.await);
        }
    }
}
