//! Readers that use the client library.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quipu::client::{self, Consumer, ConsumerConfig, OffsetSpec};

use super::{Shared, TOPIC};
use crate::Rng;
use crate::workloads::history::{End, Event, Poll};
use crate::workloads::value::Value;

/// The maximum number of records in an event.
const BATCH: usize = 2_000;

/// Subscribes to all partitions.
pub(super) async fn subscribe(shared: Arc<Shared>) {
    let reader = shared.next_client();
    let mut consumer = shared.client().consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    let mut next: BTreeMap<u32, u64> = BTreeMap::new();
    while !shared.is_stopped() {
        let invoked = shared.history.now();
        let wait = Duration::from_millis(200);
        match tokio::time::timeout(wait, consumer.next()).await {
            Err(_) => {}
            Ok(Ok(event)) => {
                record_events(&shared, reader, invoked, event, &mut consumer, &mut next);
            }
            // The consumer reconnects by itself.
            Ok(Err(error)) if error.is_retriable() => shared.pause(wait).await,
            Ok(Err(error)) => {
                shared.history.report(format!("a subscriber: {error}"));
                shared.pause(wait).await;
            }
        }
    }
}

/// Adds an event and all others that are available to the history.
fn record_events(
    shared: &Shared,
    reader: u32,
    invoked: Duration,
    event: client::Event,
    consumer: &mut Consumer,
    next: &mut BTreeMap<u32, u64>,
) {
    let mut read: BTreeMap<u32, Vec<(u64, Option<Value>)>> = BTreeMap::new();
    let rest = std::iter::from_fn(|| consumer.try_next());
    for event in std::iter::once(event).chain(rest.take(BATCH)) {
        match event {
            client::Event::Record(record) => {
                let value = record.value.as_deref().and_then(Value::parse);
                read.entry(record.partition).or_default().push((record.offset, value));
            }
            client::Event::Gap(gap) => shared.history.report(format!("a subscriber: {gap:?}")),
        }
    }
    let ended = shared.history.now();
    for (partition, records) in read {
        let from = next.get(&partition).copied().unwrap_or(0);
        let last = records.last().expect("it has records").0;
        next.insert(partition, last + 1);
        let poll = Poll {
            invoked,
            ended,
            reader,
            session: 0,
            host: None,
            partition,
            from,
            next: last + 1,
            high_watermark: consumer.high_watermark(partition).filter(|end| *end > last),
            log_start: None,
            records,
        };
        shared.history.push(Event::Poll(poll));
    }
}

/// Lists the ends of all partitions at random intervals.
pub(super) async fn list_ends(shared: Arc<Shared>, mut rng: Rng) {
    let client = shared.client();
    while !shared.is_stopped() {
        let invoked = shared.history.now();
        let found = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await;
        let ended = shared.history.now();
        for found in found.unwrap_or_default() {
            let end = End { invoked, ended, partition: found.partition, offset: found.offset };
            shared.history.push(Event::End(end));
        }
        shared.pause(Duration::from_millis(rng.between(20, 200))).await;
    }
}
