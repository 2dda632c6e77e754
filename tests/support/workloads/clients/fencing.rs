//! Producers that are replaced by a new epoch. A retried batch is stored once, and the old epoch
//! can store nothing more.

use std::sync::Arc;
use std::time::Duration;

use quipu::proto::v1::ProducerSequence;

use super::idempotent::{Log, init, log_append, send};
use super::{PARTITIONS, Shared};
use crate::Rng;
use crate::workloads::value::Value;

pub(super) async fn run(shared: Arc<Shared>, mut rng: Rng) {
    let producer = shared.next_client();
    let mut counter = 0;
    while !shared.is_stopped() {
        let partition = rng.below(PARTITIONS.into()) as u32;
        let value = Value { producer, counter };
        if retry_and_fence(&shared, value, partition, &mut rng).await.is_none() {
            shared.pause(Duration::from_millis(50)).await;
        }
        counter += 2;
        shared.pause(Duration::from_millis(rng.between(5, 100))).await;
    }
}

/// Returns `None` if a call failed, so that the result is unknown.
async fn retry_and_fence(
    shared: &Shared,
    first: Value,
    partition: u32,
    rng: &mut Rng,
) -> Option<()> {
    let mut client = Log::new(shared.connect_any(rng).await?);
    let sequence = init(&mut client, partition, 0).await?;
    let invoked = shared.history.now();
    let offset = send(&mut client, first, partition, sequence).await.ok();
    // Retries through another node, even after a success.
    let mut other = shared.connect_any(rng).await.map_or(client, Log::new);
    let again = send(&mut other, first, partition, sequence).await.ok();
    log_append(shared, invoked, first, partition, again.or(offset));
    if offset.zip(again).is_some_and(|(offset, again)| offset != again) {
        shared.history.report(format!("{first:?} has the offsets {offset:?} and {again:?}"));
    }
    again?;
    let next = init(&mut other, partition, sequence.producer_id).await?;
    let second = Value { counter: first.counter + 1, ..first };
    let late = ProducerSequence { base_sequence: 1, ..sequence };
    let invoked = shared.history.now();
    let stored = send(&mut other, second, partition, late).await.ok();
    log_append(shared, invoked, second, partition, stored);
    if let Some(offset) = stored {
        let violation = format!("{second:?} of {late:?} was stored at {offset} after {next:?}");
        shared.history.report(violation);
    }
    Some(())
}
