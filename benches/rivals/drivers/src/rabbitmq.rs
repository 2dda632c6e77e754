//! RabbitMQ: a quorum queue for each stream.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, LongString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, Consumer};
use tokio::sync::Mutex;

use super::{LOOK_EVERY, Publisher, TIMEOUT};

/// Time without a record after which a worker considers its queue empty.
const IDLE: Duration = Duration::from_millis(100);
/// `delivery_mode` of records that survive a restart.
const PERSISTENT: u8 = 2;

/// A worker with its connection.
pub(crate) struct Rabbitmq {
    _connection: Connection,
    channel: Channel,
    queue: String,
    consumer: Mutex<Consumer>,
}

/// Creates the queues and the connections, each to another node.
pub(crate) async fn connect(
    servers: Vec<&str>,
    queues: usize,
    connections: usize,
    batch: usize,
) -> anyhow::Result<Vec<Rabbitmq>> {
    let started = Instant::now();
    let mut workers = Vec::new();
    for n in 0..connections {
        let server = servers[n % servers.len()];
        let queue = format!("bench-{}", n % queues);
        loop {
            match open(server, &queue, batch as u16).await {
                Ok(worker) => break workers.push(worker),
                Err(error) if started.elapsed() > 2 * TIMEOUT => return Err(error),
                Err(_) => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }
    Ok(workers)
}

async fn open(server: &str, queue: &str, batch: u16) -> anyhow::Result<Rabbitmq> {
    let uri = format!("amqp://{server}/%2f");
    let connection = Connection::connect(&uri, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    let mut kind = FieldTable::default();
    kind.insert("x-queue-type".into(), AMQPValue::LongString(LongString::from("quorum")));
    channel.queue_declare(queue.into(), QueueDeclareOptions::durable(), kind).await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    channel.basic_qos(batch, BasicQosOptions::default()).await?;
    let options = BasicConsumeOptions::default();
    let consumer = channel.basic_consume(queue.into(), "".into(), options, FieldTable::default());
    let consumer = Mutex::new(consumer.await?);
    Ok(Rabbitmq { _connection: connection, channel, queue: queue.to_owned(), consumer })
}

impl Rabbitmq {
    async fn store_one(&self, record: &[u8]) -> anyhow::Result<()> {
        let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
        let options = BasicPublishOptions::default();
        let queue = self.queue.as_str().into();
        let confirm = self.channel.basic_publish("".into(), queue, options, record, properties);
        let confirmation = confirm.await?.await?;
        anyhow::ensure!(confirmation.is_ack(), "a record was not confirmed");
        Ok(())
    }

    /// Receives and acknowledges up to `count_max` records, until none comes. Returns their number.
    async fn process(&self, count_max: usize) -> anyhow::Result<u64> {
        let mut consumer = self.consumer.lock().await;
        let mut count = 0;
        for _ in 0..count_max {
            let Ok(next) = tokio::time::timeout(IDLE, consumer.next()).await else { break };
            let delivery = next.context("the consumer has ended")??;
            delivery.ack(BasicAckOptions::default()).await?;
            count += 1;
        }
        Ok(count)
    }
}

impl Publisher for Rabbitmq {
    async fn publish(&self, _: Bytes, _: Instant, _: usize) -> anyhow::Result<u64> {
        anyhow::bail!("only queues are compared")
    }

    async fn work(
        &self,
        record: Bytes,
        end: Instant,
        batch: usize,
        _: bool,
    ) -> anyhow::Result<u64> {
        let mut count = 0;
        while Instant::now() < end {
            self.store(&record, batch).await?;
            count += self.process(batch).await?;
        }
        Ok(count)
    }

    async fn store(&self, record: &Bytes, count: usize) -> anyhow::Result<()> {
        try_join_all((0..count).map(|_| self.store_one(record))).await.map(drop)
    }

    async fn drain(&self, _: usize) -> anyhow::Result<u64> {
        self.process(usize::MAX).await
    }
}
