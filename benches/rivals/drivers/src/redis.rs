//! Redis Streams: a stream for each partition, its records added with `XADD`.

use std::time::Instant;

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use redis::aio::MultiplexedConnection;

use super::{LOOK_EVERY, Publisher, TIMEOUT};

/// Size of all streams together. Redis has all records in memory.
const KEPT_BYTES: usize = 256 << 20;
/// Approximate overhead of an entry in bytes.
const ENTRY_BYTES: usize = 32;

/// A connection, and the stream that it appends to.
pub(crate) struct Redis {
    connection: MultiplexedConnection,
    key: String,
    streams: usize,
}

/// Opens the connections. The first append to a stream creates it.
pub(crate) async fn connect(
    server: &str,
    streams: usize,
    connections: usize,
) -> anyhow::Result<Vec<Redis>> {
    let client = redis::Client::open(server).context("invalid address of a server")?;
    let started = Instant::now();
    while client.get_multiplexed_async_connection().await.is_err() {
        anyhow::ensure!(started.elapsed() < TIMEOUT, "{server} cannot be reached");
        tokio::time::sleep(LOOK_EVERY).await;
    }
    let mut publishers = Vec::new();
    for connection in 0..connections {
        let key = format!("bench-{}", connection % streams);
        let connection = client.get_multiplexed_async_connection().await?;
        publishers.push(Redis { connection, key, streams });
    }
    Ok(publishers)
}

impl Publisher for Redis {
    /// The client sends all waiting records in one write, like a pipeline.
    async fn publish(&self, record: Bytes, end: Instant, in_flight: usize) -> anyhow::Result<u64> {
        let kept = KEPT_BYTES / self.streams / (record.len() + ENTRY_BYTES);
        let mut command = redis::cmd("XADD");
        command.arg(&self.key).arg("MAXLEN").arg("~").arg(kept).arg("*").arg("v").arg(&record[..]);
        let add = || {
            let mut connection = self.connection.clone();
            let command = &command;
            async move { command.query_async::<String>(&mut connection).await }
        };
        let mut waiting = FuturesUnordered::new();
        let mut count = 0;
        while Instant::now() < end {
            if waiting.len() == in_flight {
                waiting.next().await.transpose().context("a record was not acknowledged")?;
            }
            waiting.push(add());
            count += 1;
        }
        while let Some(done) = waiting.next().await {
            done.context("a record was not acknowledged")?;
        }
        Ok(count)
    }
}
