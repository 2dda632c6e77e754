//! Tests of the rules for producers.

use quipu_protocol::types::SEQUENCE_MAX;

use super::*;
use crate::partition::{
    PRODUCER_IDLE_MS, PRODUCERS_KEPT, PRODUCERS_MAX, RECENT_BATCHES_MAX, RETRY_WINDOW_MS,
};

/// Returns a replica with producer 7.
fn with_producer() -> Replica {
    let mut replica = Replica::new();
    assert_eq!(replica.init(7, false), Ok(0));
    replica
}

fn rejection(replica: &Replica, batch_id: ProducerBatchId) -> Rejection {
    match replica.state.producers().check(&batch_id, 0) {
        SequenceCheck::Rejected(rejection) => rejection,
        other => panic!("{batch_id:?} is {other:?}"),
    }
}

fn in_producer_epoch(producer_epoch: u16, batch_id: ProducerBatchId) -> ProducerBatchId {
    ProducerBatchId { producer_epoch, ..batch_id }
}

#[test]
fn batches_in_order_are_accepted() {
    let mut replica = with_producer();
    for (sequence, offset) in [(0, 0), (3, 3), (6, 6)] {
        let stored = replica.store(batch(sequence, 3));
        assert_eq!((stored.verdict, stored.response()), (SequenceCheck::Next, Ok(offset)));
    }
}

#[test]
fn a_batch_without_producer_is_never_checked() {
    let mut replica = Replica::new();
    let anonymous = ProducerBatchId { producer_id: 0, ..batch(9, 2) };
    assert_eq!(replica.store(anonymous).response(), Ok(0));
    assert_eq!(replica.store(anonymous).response(), Ok(2));
    assert!(replica.state.producers().is_empty());
}

#[test]
fn a_retry_returns_the_offset_of_the_stored_batch() {
    let mut replica = with_producer();
    for n in 0..RECENT_BATCHES_MAX as u32 {
        replica.store(batch(2 * n, 2));
    }
    for n in 0..RECENT_BATCHES_MAX as u32 {
        let verdict = replica.state.producers().check(&batch(2 * n, 2), 0);
        assert_eq!(verdict, SequenceCheck::Duplicate { base_offset: u64::from(2 * n) });
    }
}

#[test]
fn a_retry_older_than_the_kept_batches_is_out_of_order() {
    let mut replica = with_producer();
    for n in 0..=RECENT_BATCHES_MAX as u32 {
        replica.store(batch(n, 1));
    }
    let expected = RECENT_BATCHES_MAX as u32 + 1;
    let out_of_order = Rejection::OutOfOrderSequence { expected, found: 0 };
    assert_eq!(rejection(&replica, batch(0, 1)), out_of_order);
    let verdict = replica.state.producers().check(&batch(1, 1), 0);
    assert_eq!(verdict, SequenceCheck::Duplicate { base_offset: 1 });
}

#[test]
fn the_same_sequence_with_another_payload_is_not_a_duplicate() {
    let mut replica = with_producer();
    replica.store(batch(0, 4));
    let reused = |base_sequence| Rejection::SequenceReused { base_sequence, base_offset: 0 };
    assert_eq!(rejection(&replica, ProducerBatchId { payload_crc: 1, ..batch(0, 4) }), reused(0));
    assert_eq!(rejection(&replica, ProducerBatchId { record_count: 5, ..batch(0, 4) }), reused(0));
    assert_eq!(rejection(&replica, batch(3, 1)), reused(3), "inside the stored batch");
}

#[test]
fn a_gap_is_out_of_order() {
    let mut replica = with_producer();
    let gap = |expected, found| Rejection::OutOfOrderSequence { expected, found };
    assert_eq!(rejection(&replica, batch(1, 1)), gap(0, 1));
    replica.store(batch(0, 2));
    assert_eq!(rejection(&replica, batch(3, 1)), gap(2, 3));
}

#[test]
fn an_older_producer_epoch_is_fenced() {
    let mut replica = with_producer();
    replica.store(batch(0, 1));
    assert_eq!(replica.init(7, true), Ok(1));
    let fenced = Rejection::ProducerFenced { current: 1 };
    assert_eq!(rejection(&replica, batch(1, 1)), fenced);
    assert_eq!(rejection(&replica, batch(0, 1)), fenced, "even a retry is rejected");
    assert_eq!(replica.store(in_producer_epoch(1, batch(0, 1))).response(), Ok(1));
}

#[test]
fn a_newer_producer_epoch_starts_at_sequence_0_and_resets() {
    let mut replica = with_producer();
    replica.store(batch(0, 2));
    let out_of_order = Rejection::OutOfOrderSequence { expected: 0, found: 2 };
    assert_eq!(rejection(&replica, in_producer_epoch(3, batch(2, 1))), out_of_order);
    let first = in_producer_epoch(3, batch(0, 2));
    assert_eq!(replica.store(first).response(), Ok(2));
    let verdict = replica.state.producers().check(&first, 0);
    assert_eq!(verdict, SequenceCheck::Duplicate { base_offset: 2 });
    assert_eq!(rejection(&replica, batch(2, 1)), Rejection::ProducerFenced { current: 3 });
    assert_eq!(replica.state.producers().producer_epoch(7), Some(3));
}

#[test]
fn sequence_numbers_wrap_around_to_0() {
    let mut replica = with_producer();
    replica.store(batch(0, SEQUENCE_MAX - 1));
    let across = batch(SEQUENCE_MAX - 1, 3);
    let offset = u64::from(SEQUENCE_MAX - 1);
    assert_eq!(replica.store(across).response(), Ok(offset));
    let verdict = replica.state.producers().check(&across, 0);
    assert_eq!(verdict, SequenceCheck::Duplicate { base_offset: offset });
    let reused = Rejection::SequenceReused { base_sequence: 0, base_offset: offset };
    assert_eq!(rejection(&replica, batch(0, 1)), reused);
    assert_eq!(replica.store(batch(1, 1)).response(), Ok(offset + 3));
}

#[test]
fn an_empty_batch_of_a_producer_is_rejected() {
    assert_eq!(rejection(&with_producer(), batch(0, 0)), Rejection::EmptyBatch);
}

#[test]
fn the_first_batch_registers_a_producer() {
    let mut replica = Replica::new();
    assert_eq!(rejection(&replica, batch(1, 1)), Rejection::UnknownProducer);
    assert_eq!(replica.store(in_producer_epoch(4, batch(0, 2))).response(), Ok(0));
    assert_eq!(replica.store(in_producer_epoch(4, batch(2, 1))).response(), Ok(2));
    let verdict = replica.state.producers().check(&in_producer_epoch(4, batch(0, 2)), 0);
    assert_eq!(verdict, SequenceCheck::Duplicate { base_offset: 0 });
}

#[test]
fn a_forgotten_producer_can_continue() {
    let mut replica = Replica::new();
    let continuing = |sequence| ProducerBatchId { continues: true, ..batch(sequence, 2) };
    assert_eq!(replica.store(continuing(5)).response(), Ok(0));
    let too_old = Rejection::OutOfOrderSequence { expected: 7, found: 4 };
    assert_eq!(rejection(&replica, continuing(4)), too_old);
    assert_eq!(replica.store(batch(7, 1)).response(), Ok(2));
    // The log has lost the batches from 8 to 19.
    assert_eq!(replica.store(continuing(20)).response(), Ok(3));
    assert_eq!(replica.store(batch(22, 1)).response(), Ok(5));
}

#[test]
fn a_fence_rejects_the_first_batch_of_an_unknown_producer() {
    let mut replica = Replica::new();
    assert_eq!(replica.init(7, true), Ok(1));
    assert_eq!(rejection(&replica, batch(0, 1)), Rejection::ProducerFenced { current: 1 });
    assert_eq!(replica.store(in_producer_epoch(1, batch(0, 1))).response(), Ok(0));
}

#[test]
fn a_new_producer_is_initialized_once() {
    let mut replica = Replica::new();
    assert_eq!(replica.init(0, false), Err(Rejection::ReservedProducerId));
    assert_eq!(replica.init(7, false), Ok(0));
    assert_eq!(replica.init(7, false), Ok(0), "the same command twice");
    replica.store(batch(0, 1));
    assert_eq!(replica.init(7, false), Err(Rejection::ProducerIdTaken));
}

#[test]
fn the_last_producer_epoch_cannot_be_fenced() {
    let mut replica = with_producer();
    replica.store(in_producer_epoch(u16::MAX, batch(0, 1)));
    assert_eq!(replica.init(7, true), Err(Rejection::ProducerEpochExhausted));
    assert_eq!(replica.state.producers().producer_epoch(7), Some(u16::MAX));
}

#[test]
fn an_unexpected_entry_is_reported_and_changes_nothing() {
    let mut replica = with_producer();
    replica.store(batch(0, 1));
    let before = replica.state.producers().clone();
    let twice = replica.store(batch(0, 1));
    assert_eq!((twice.base_offset, twice.response()), (1, Ok(0)));
    assert_eq!(twice.verdict, SequenceCheck::Duplicate { base_offset: 0 });
    let gap = replica.store(batch(5, 1));
    let out_of_order = Rejection::OutOfOrderSequence { expected: 1, found: 5 };
    assert_eq!((gap.base_offset, gap.response()), (2, Err(out_of_order)));
    assert_eq!(*replica.state.producers(), before);
    assert_eq!(replica.store(batch(1, 1)).response(), Ok(3), "the next batch is accepted");
}

#[test]
fn an_idle_producer_expires_by_log_time() {
    let mut replica = with_producer();
    let day_ms = 24 * 60 * 60 * 1000;
    for _ in 0..PRODUCER_IDLE_MS / day_ms {
        assert_eq!(replica.state.producers().len(), 1);
        replica.now_ms += day_ms;
        replica.append(Kind::NoOp, "");
    }
    assert!(replica.state.producers().is_empty());
    assert_eq!(rejection(&replica, batch(1, 1)), Rejection::UnknownProducer);
}

#[test]
fn a_late_batch_does_not_expire_its_own_producer() {
    let mut replica = with_producer();
    replica.now_ms += 2 * PRODUCER_IDLE_MS;
    assert_eq!(replica.store(batch(0, 1)).verdict, SequenceCheck::Next);
    assert_eq!(replica.state.producers().len(), 1);
}

#[test]
fn log_time_never_decreases() {
    let mut replica = with_producer();
    replica.now_ms = i64::MIN;
    replica.append(Kind::NoOp, "");
    assert_eq!(replica.state.time.now_ms, 1_000);
}

#[test]
fn an_entry_with_a_wrong_clock_expires_no_producer() {
    let mut replica = with_producer();
    replica.now_ms = i64::MAX;
    replica.append(Kind::NoOp, "");
    assert_eq!(replica.state.producers().len(), 1);
}

#[test]
fn the_longest_idle_producers_expire_first_after_the_retry_window() {
    let mut replica = Replica::new();
    for id in 1..=PRODUCERS_KEPT as u64 + 2 {
        replica.now_ms += 1;
        replica.init(id, false).unwrap();
    }
    let count = |replica: &Replica| replica.state.producers().len();
    assert_eq!(count(&replica), PRODUCERS_KEPT + 2, "all were active in the last few minutes");
    replica.store(ProducerBatchId { producer_id: 1, ..batch(0, 1) });
    replica.now_ms += RETRY_WINDOW_MS;
    replica.append(Kind::NoOp, "");
    assert_eq!(count(&replica), PRODUCERS_KEPT);
    let is_known = |id| replica.state.producers().producer_epoch(id).is_some();
    assert!(is_known(1) && !is_known(2) && !is_known(3) && is_known(4));
    let bytes = replica.state.checkpoint();
    assert_eq!(State::from_checkpoint(&bytes), Ok(replica.state), "{} bytes", bytes.len());
}

#[test]
fn no_active_producer_is_evicted_for_new_ones() {
    let mut replica = Replica::new();
    for producer_id in 1..=PRODUCERS_MAX as u64 {
        replica.store(ProducerBatchId { producer_id, ..batch(0, 1) });
    }
    let next = ProducerBatchId { producer_id: u64::MAX / 2, ..batch(0, 1) };
    assert_eq!(rejection(&replica, next), Rejection::TooManyProducers { max: PRODUCERS_MAX });
    assert_eq!(
        replica.init(u64::MAX / 2, true),
        Err(Rejection::TooManyProducers { max: PRODUCERS_MAX })
    );
    let first = ProducerBatchId { producer_id: 1, ..batch(0, 1) };
    assert_eq!(
        replica.state.producers().check(&first, 0),
        SequenceCheck::Duplicate { base_offset: 0 }
    );
}
