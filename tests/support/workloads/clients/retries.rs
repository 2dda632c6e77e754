//! An idempotent producer that keeps its id during the whole run. It retries each record until it
//! is stored, and sometimes sends the last record again. The response must have the same offset.

use std::sync::Arc;
use std::time::Duration;

use quipu::proto::v1::{ErrorReason, ProducerSequence};

use super::idempotent::{Log, init, log_append, send};
use super::{PARTITIONS, Shared};
use crate::Rng;
use crate::workloads::value::Value;

/// An acknowledged record.
#[derive(Clone, Copy)]
struct Stored {
    value: Value,
    sequence: ProducerSequence,
    offset: u64,
}

pub(super) async fn run(shared: Arc<Shared>, mut rng: Rng) {
    let producer = shared.next_client();
    let mut counter = 0;
    let mut last: Vec<Option<Stored>> = vec![None; PARTITIONS as usize];
    while !shared.is_stopped() {
        let partition = rng.below(PARTITIONS.into()) as u32;
        let last = &mut last[partition as usize];
        match *last {
            Some(stored) if rng.below(2) == 0 => {
                send_again(&shared, partition, stored, &mut rng).await;
            }
            _ => {
                let value = Value { producer, counter };
                counter += 1;
                *last = produce(&shared, partition, value, *last, &mut rng).await.or(*last);
            }
        }
        shared.pause(Duration::from_millis(rng.between(5, 30))).await;
    }
}

/// Sends the record after `last` until it is stored or the workload stops.
async fn produce(
    shared: &Shared,
    partition: u32,
    value: Value,
    last: Option<Stored>,
    rng: &mut Rng,
) -> Option<Stored> {
    let next = |stored: Stored| {
        let base_sequence = stored.sequence.base_sequence + 1;
        ProducerSequence { base_sequence, ..stored.sequence }
    };
    let mut sequence = last.map(next);
    let invoked = shared.history.now();
    while !shared.is_stopped() {
        let Some(channel) = shared.connect_any(rng).await else {
            shared.pause(Duration::from_millis(50)).await;
            continue;
        };
        let mut client = Log::new(channel);
        if sequence.is_none() {
            sequence = init(&mut client, partition, 0).await;
        }
        let Some(sequence) = sequence else {
            shared.pause(Duration::from_millis(20)).await;
            continue;
        };
        match send(&mut client, value, partition, sequence).await {
            Ok(offset) => {
                log_append(shared, invoked, value, partition, Some(offset));
                return Some(Stored { value, sequence, offset });
            }
            Err(reason) => check_reason(shared, partition, sequence, reason),
        }
        shared.pause(Duration::from_millis(20)).await;
    }
    log_append(shared, invoked, value, partition, None);
    None
}

/// Sends a stored record again.
async fn send_again(shared: &Shared, partition: u32, stored: Stored, rng: &mut Rng) {
    let Some(channel) = shared.connect_any(rng).await else { return };
    let Stored { value, sequence, offset } = stored;
    match send(&mut Log::new(channel), value, partition, sequence).await {
        Ok(again) if again != offset => {
            let offsets = format!("{offset} and {again} of partition {partition}");
            shared.history.report(format!("{value:?} has the offsets {offsets}"));
        }
        Ok(_) => {}
        Err(reason) => check_reason(shared, partition, sequence, reason),
    }
}

/// Reports a violation if the server does not know a producer whose records it has acknowledged.
fn check_reason(
    shared: &Shared,
    partition: u32,
    sequence: ProducerSequence,
    reason: Option<ErrorReason>,
) {
    let is_violation = matches!(
        reason,
        Some(
            ErrorReason::UnknownProducerId
                | ErrorReason::OutOfOrderSequence
                | ErrorReason::SequenceReused
                | ErrorReason::ProducerFenced
        )
    );
    if is_violation {
        let state = format!("partition {partition} lost the state of {sequence:?}");
        shared.history.report(format!("{state}: {reason:?}"));
    }
}
