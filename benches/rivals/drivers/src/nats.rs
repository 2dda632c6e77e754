//! NATS JetStream: a stream for each partition.

use std::collections::VecDeque;
use std::future::IntoFuture as _;
use std::time::Instant;

use anyhow::Context as _;
use async_nats::jetstream;
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::context::PublishAckFuture;
use async_nats::jetstream::stream::{Config, StorageType};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;

use super::{LOOK_EVERY, Publisher, TIMEOUT};

/// A connection to the server that leads its stream. Other servers would forward the records over
/// one more hop, but the client connects to one of them if the leader is down.
pub(crate) struct Nats {
    context: jetstream::Context,
    subject: String,
    stream: String,
}

/// Creates the streams and the connections.
pub(crate) async fn connect(
    servers: Vec<&str>,
    streams: usize,
    replicas: usize,
    connections: usize,
) -> anyhow::Result<Vec<Nats>> {
    let context = patiently(async || open(&servers, 0).await).await?;
    let mut leaders = Vec::new();
    for stream in 0..streams {
        let made = patiently(async || make_stream(&context, stream, replicas).await);
        leaders.push(made.await?);
    }
    let mut publishers = Vec::new();
    for connection in 0..connections {
        let stream = connection % streams;
        let context = open(&servers, leaders[stream]).await?;
        publishers.push(Nats { context, subject: subject(stream), stream: name(stream) });
    }
    Ok(publishers)
}

fn name(stream: usize) -> String {
    format!("bench-{stream}")
}

fn subject(stream: usize) -> String {
    format!("bench.{stream}")
}

/// Retries until the attempt succeeds, because the servers need time to form a cluster.
async fn patiently<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(error) if started.elapsed() > TIMEOUT => return Err(error),
            Err(_) => tokio::time::sleep(LOOK_EVERY).await,
            done => return done,
        }
    }
}

/// Creates a stream. Returns the index of its leader. The names of the servers are their numbers,
/// from 1.
async fn make_stream(
    context: &jetstream::Context,
    stream: usize,
    replicas: usize,
) -> anyhow::Result<usize> {
    let config = Config {
        name: name(stream),
        subjects: vec![subject(stream).into()],
        num_replicas: replicas,
        storage: StorageType::File,
        ..Config::default()
    };
    let made = context.get_or_create_stream(config).await.context("cannot create the stream")?;
    let Some(cluster) = made.cached_info().cluster.as_ref() else { return Ok(0) };
    let is_whole = cluster.replicas.iter().all(|replica| replica.current);
    let leader = cluster.leader.as_ref().filter(|_| is_whole);
    let leader = leader.context("the stream has no leader or lacks replicas")?;
    let number: usize = leader.parse().context("the leader has an unknown name")?;
    Ok(number - 1)
}

/// Connects to the server with index `first`, or to the next one that is up.
async fn open(servers: &[&str], first: usize) -> anyhow::Result<jetstream::Context> {
    let options = async_nats::ConnectOptions::new().ignore_discovered_servers();
    let in_order = servers[first..].iter().chain(&servers[..first]).map(|server| server.parse());
    let in_order: Vec<async_nats::ServerAddr> = in_order.collect::<Result<_, _>>()?;
    let client = options.retain_servers_order().connect(in_order).await;
    let client = client.context("cannot connect to the server")?;
    Ok(jetstream::new(client))
}

impl Publisher for Nats {
    async fn publish(&self, record: Bytes, end: Instant, in_flight: usize) -> anyhow::Result<u64> {
        let mut waiting: VecDeque<PublishAckFuture> = VecDeque::with_capacity(in_flight);
        let mut count = 0;
        while Instant::now() < end {
            if waiting.len() == in_flight {
                acknowledged(&mut waiting).await?;
            }
            waiting.push_back(self.context.publish(self.subject.clone(), record.clone()).await?);
            count += 1;
        }
        while !waiting.is_empty() {
            acknowledged(&mut waiting).await?;
        }
        Ok(count)
    }

    async fn work(
        &self,
        record: Bytes,
        end: Instant,
        batch: usize,
        asks_ahead: bool,
    ) -> anyhow::Result<u64> {
        let consumer = self.consumer().await?;
        let mut count = 0;
        while Instant::now() < end {
            count += if asks_ahead {
                tokio::try_join!(self.store(&record, batch), process(&consumer, batch))?.1
            } else {
                self.store(&record, batch).await?;
                process(&consumer, batch).await?
            };
        }
        Ok(count)
    }

    async fn store(&self, record: &Bytes, count: usize) -> anyhow::Result<()> {
        let store = |_| async {
            let stored = self.context.publish(self.subject.clone(), record.clone()).await?;
            stored.await.context("a record was not acknowledged")
        };
        try_join_all((0..count).map(store)).await.map(drop)
    }

    async fn drain(&self, batch: usize) -> anyhow::Result<u64> {
        let consumer = self.consumer().await?;
        let mut count = 0;
        while let more @ 1.. = process(&consumer, batch).await? {
            count += more;
        }
        Ok(count)
    }
}

impl Nats {
    async fn consumer(&self) -> anyhow::Result<PullConsumer> {
        let stream = self.context.get_stream(&self.stream).await?;
        let config = pull::Config {
            durable_name: Some("workers".to_owned()),
            ack_policy: AckPolicy::Explicit,
            // With the default limit, a fetch can be empty although there is a backlog.
            max_ack_pending: -1,
            ..pull::Config::default()
        };
        Ok(stream.get_or_create_consumer("workers", config).await?)
    }
}

/// Receives and acknowledges up to `batch` records. Returns their number.
async fn process(consumer: &PullConsumer, batch: usize) -> anyhow::Result<u64> {
    let mut jobs = consumer.fetch().max_messages(batch).messages().await?;
    let mut count = 0;
    // An error means that the consumer has no leader yet.
    while let Some(Ok(job)) = jobs.next().await {
        job.ack().await.map_err(anyhow::Error::from_boxed)?;
        count += 1;
    }
    Ok(count)
}

async fn acknowledged(waiting: &mut VecDeque<PublishAckFuture>) -> anyhow::Result<()> {
    if let Some(oldest) = waiting.pop_front() {
        oldest.into_future().await.context("a record was not acknowledged")?;
    }
    Ok(())
}
