//! Tests of the window: order, sequence numbers, and batches with an unknown outcome.

use std::collections::HashMap;
use std::time::Duration;

use quipu_protocol::types::SEQUENCE_MAX;
use tonic::Code;

use super::*;

fn batch(record_count: u32) -> Batch {
    Batch {
        bytes: Bytes::from(record_count.to_string()),
        crc: 0,
        record_count,
        waiters: Vec::new(),
        reserved_bytes: 1,
        deadline: Instant::now() + Duration::from_secs(60),
    }
}

fn identity(producer_id: u64) -> ProducerSequence {
    ProducerSequence { producer_id, producer_epoch: 0, base_sequence: 0 }
}

/// Returns a window with batches of 1, 2, 3, … records.
fn window(batches: u32) -> InFlightBatches {
    let mut window = InFlightBatches::new(8, true);
    (1..=batches).for_each(|records| window.push(batch(records)));
    assert!(window.set_identity(identity(1), None).is_empty());
    window
}

/// Sends all batches that can be sent. Returns (request id, records, producer id, sequence) for
/// each.
fn send(window: &mut InFlightBatches) -> Vec<(u32, String, u64, u32)> {
    std::iter::from_fn(|| window.next_to_send())
        .map(|out| {
            let sequence = out.sequence.unwrap();
            let records = String::from_utf8(out.bytes.to_vec()).unwrap();
            (out.request_id, records, sequence.producer_id, sequence.base_sequence)
        })
        .collect()
}

fn rejection(reason: ErrorReason) -> ErrorDetail {
    let failure = ErrorDetail::local(Code::FailedPrecondition, reason, "no".into());
    ErrorDetail { origin: crate::FailureSource::Server, ..failure }
}

fn out_of_order(expected: u32, found: u32) -> ErrorDetail {
    let metadata = HashMap::from([
        ("expected".to_owned(), expected.to_string()),
        ("found".to_owned(), found.to_string()),
    ]);
    ErrorDetail { metadata, ..rejection(ErrorReason::OutOfOrderSequence) }
}

fn done(step: AckAction) -> Result<u64, BatchFailure> {
    match step {
        AckAction::Done(done) => done.result,
        AckAction::Wait | AckAction::Restart(_) => panic!("not done: {step:?}"),
    }
}

fn cut() -> ErrorDetail {
    ErrorDetail::cut("cut")
}

#[test]
fn batches_are_numbered_by_their_records() {
    let mut window = window(3);
    let sent: Vec<_> = send(&mut window).into_iter().map(|(id, _, _, seq)| (id, seq)).collect();
    assert_eq!(sent, [(0, 0), (1, 1), (2, 3)]);
    assert!(send(&mut window).is_empty());
    assert_eq!(done(window.on_response(0, Ok(70))), Ok(70));
    assert_eq!(done(window.on_response(1, Ok(71))), Ok(71));
}

#[test]
fn after_a_disconnect_batches_are_sent_again_in_order_with_the_same_numbers() {
    let mut window = window(3);
    let first = send(&mut window);
    done(window.on_response(0, Ok(0))).unwrap();
    assert!(window.on_disconnect(&cut()).is_empty());
    let again = send(&mut window);
    let strip = |sent: &[(u32, String, u64, u32)]| -> Vec<_> {
        sent.iter().map(|(_, records, id, seq)| (records.clone(), *id, *seq)).collect()
    };
    assert_eq!(strip(&again), strip(&first)[1..]);
}

#[test]
fn a_response_out_of_order_ends_the_stream() {
    let mut window = window(2);
    send(&mut window);
    assert!(matches!(window.on_response(1, Ok(0)), AckAction::Restart(_)));
    assert!(matches!(window.on_response(9, Ok(0)), AckAction::Restart(_)));
}

#[test]
fn a_not_leader_error_does_not_make_the_outcome_unknown() {
    let mut window = window(1);
    send(&mut window);
    assert!(matches!(
        window.on_response(0, Err(rejection(ErrorReason::NotLeader))),
        AckAction::Restart(_)
    ));
    assert!(window.on_disconnect(&cut()).is_empty());
    let failed = window.fail_all(&cut()).remove(0);
    assert_eq!(failed.result, Err(BatchFailure::Rejected(cut())));
}

#[test]
fn an_unknown_producer_id_is_replaced_only_after_all_responses() {
    let mut window = window(2);
    send(&mut window);
    let forgotten = || Err(rejection(ErrorReason::UnknownProducerId));
    assert!(matches!(window.on_response(0, forgotten()), AckAction::Wait));
    assert!(!window.needs_identity(), "the second batch is unanswered");
    window.push(batch(9));
    assert!(send(&mut window).is_empty(), "no batch is sent for the first time");
    assert!(matches!(window.on_response(1, forgotten()), AckAction::Wait));
    assert!(window.needs_identity());
    assert!(window.set_identity(identity(2), None).is_empty());
    let sent: Vec<_> = send(&mut window).into_iter().map(|(_, r, id, seq)| (r, id, seq)).collect();
    assert_eq!(sent, [("1".into(), 2, 0), ("2".into(), 2, 1), ("9".into(), 2, 3)]);
}

#[test]
fn batches_of_an_unknown_producer_id_have_an_unknown_outcome_after_a_disconnect() {
    let mut window = window(2);
    send(&mut window);
    window.on_disconnect(&cut());
    send(&mut window);
    for request_id in [2, 3] {
        let step = window.on_response(request_id, Err(rejection(ErrorReason::UnknownProducerId)));
        assert!(matches!(done(step), Err(BatchFailure::Unknown(_))));
    }
    window.push(batch(5));
    assert!(window.needs_identity(), "the next batch needs a new identity");
}

#[test]
fn batches_after_a_rejected_one_are_sent_again_under_a_new_epoch() {
    let mut window = window(3);
    send(&mut window);
    let step = window.on_response(0, Err(rejection(ErrorReason::RecordTooLarge)));
    assert!(matches!(done(step), Err(BatchFailure::Rejected(_))));
    assert!(matches!(window.on_response(1, Err(out_of_order(0, 1))), AckAction::Wait));
    // The response to the last batch is lost. The batch is sent again with the same number.
    window.on_disconnect(&cut());
    assert!(!window.needs_identity());
    let again = send(&mut window);
    assert_eq!(again.len(), 1);
    assert_eq!((again[0].2, again[0].3), (1, 3));
    assert!(matches!(window.on_response(again[0].0, Err(out_of_order(0, 3))), AckAction::Wait));
    assert!(window.needs_identity());
    let current = window.identity().map(|identity| identity.producer_id);
    assert_eq!(current, Some(1), "the new epoch fences earlier attempts");
    let next = ProducerSequence { producer_epoch: 1, ..identity(1) };
    assert!(window.set_identity(next, Some(0)).is_empty());
    let sent: Vec<_> = send(&mut window).into_iter().map(|(_, r, _, seq)| (r, seq)).collect();
    assert_eq!(sent, [("2".into(), 0), ("3".into(), 2)]);
}

/// Returns a window whose second batch was sent twice. The server rejected the second attempt
/// because its number was too high. The first attempt may still arrive.
fn ahead() -> InFlightBatches {
    let mut window = window(2);
    send(&mut window);
    let step = window.on_response(0, Err(rejection(ErrorReason::RecordTooLarge)));
    assert!(matches!(done(step), Err(BatchFailure::Rejected(_))));
    window.on_disconnect(&cut());
    let again = send(&mut window);
    assert!(matches!(window.on_response(again[0].0, Err(out_of_order(0, 1))), AckAction::Wait));
    window
}

#[test]
fn a_batch_with_a_number_that_is_too_high_may_be_stored_until_the_new_epoch() {
    let mut expiring = ahead();
    let later = Instant::now() + Duration::from_secs(61);
    let expired = expiring.expire(later, &cut()).remove(0);
    assert_eq!(expired.result, Err(BatchFailure::Unknown(cut())));
    let next = ProducerSequence { producer_epoch: 1, ..identity(1) };
    // The first attempt was stored later, was not stored, or its outcome is unknown.
    for (ended, may_be_stored) in [(Some(3), true), (Some(1), false), (None, true)] {
        let mut window = ahead();
        let open = window.set_identity(next, ended);
        assert_eq!(open.len(), usize::from(may_be_stored), "{ended:?}");
        assert!(open.iter().all(|done| matches!(done.result, Err(BatchFailure::Unknown(_)))));
        assert_eq!(send(&mut window).len(), usize::from(!may_be_stored), "{ended:?}");
    }
}

#[test]
fn a_number_that_is_too_low_leaves_the_outcome_unknown() {
    let mut window = window(1);
    send(&mut window);
    window.on_disconnect(&cut());
    let again = send(&mut window);
    let step = window.on_response(again[0].0, Err(out_of_order(5, 0)));
    assert!(matches!(done(step), Err(BatchFailure::Unknown(_))));
}

#[test]
#[should_panic(expected = "would get a new sequence number")]
fn an_unknown_batch_never_gets_a_new_number() {
    let mut window = window(1);
    send(&mut window);
    window.on_disconnect(&cut());
    window.set_identity(identity(2), Some(0));
}

#[test]
fn unsent_batches_expire_as_refused_and_sent_ones_as_unknown() {
    let mut window = window(1);
    send(&mut window);
    window.on_disconnect(&cut());
    window.push(batch(2));
    let later = Instant::now() + Duration::from_secs(61);
    let results: Vec<_> =
        window.expire(later, &cut()).into_iter().map(|done| done.result).collect();
    assert_eq!(results, [Err(BatchFailure::Unknown(cut())), Err(BatchFailure::Rejected(cut()))]);
    assert!(window.is_empty());
    window.push(batch(3));
    assert!(window.needs_identity(), "the number of the unknown batch may be used");
}

#[test]
fn without_sequence_numbers_a_batch_with_an_unknown_outcome_is_not_sent_again() {
    let mut window = InFlightBatches::new(8, false);
    window.push(batch(1));
    assert!(!window.has_capacity() && !window.needs_identity());
    assert!(window.next_to_send().unwrap().sequence.is_none());
    assert!(matches!(
        window.on_response(0, Err(rejection(ErrorReason::Overloaded))),
        AckAction::Restart(_)
    ));
    assert!(window.on_disconnect(&cut()).is_empty());
    assert!(window.next_to_send().is_some());
    let lost = window.on_disconnect(&cut());
    assert!(matches!(lost[0].result, Err(BatchFailure::Unknown(_))));
    assert!(window.is_empty());
}

#[test]
fn a_batch_for_a_stream_that_never_opened_is_sent_again() {
    let mut window = InFlightBatches::new(8, false);
    window.push(batch(1));
    assert!(window.next_to_send().is_some());
    let refused = ErrorDetail { origin: FailureSource::NotSent, ..cut() };
    assert!(window.on_disconnect(&refused).is_empty());
    assert!(window.next_to_send().is_some(), "the batch is sent again");
    let failed = window.fail_all(&cut()).remove(0);
    assert!(matches!(failed.result, Err(BatchFailure::Unknown(_))), "the batch may have arrived");
}

#[test]
fn only_the_final_status_of_a_stream_proves_that_batches_were_not_read() {
    let draining = rejection(ErrorReason::NodeDraining);
    let mut window = InFlightBatches::new(8, false);
    window.push(batch(1));
    assert!(window.next_to_send().is_some());
    window.on_final_status(&draining);
    assert!(window.on_disconnect(&draining).is_empty());
    assert!(window.next_to_send().is_some(), "the batch is sent again");
    // Another node was draining, to which the server has forwarded an earlier batch.
    let lost = window.on_disconnect(&draining);
    assert!(matches!(lost[0].result, Err(BatchFailure::Unknown(_))));
}

#[test]
fn sequence_numbers_wrap() {
    let mut window = InFlightBatches::new(8, true);
    (1..=2).for_each(|records| window.push(batch(records)));
    window.set_identity(ProducerSequence { base_sequence: SEQUENCE_MAX, ..identity(1) }, None);
    let sent: Vec<_> = send(&mut window).into_iter().map(|(_, _, _, seq)| seq).collect();
    assert_eq!(sent, [SEQUENCE_MAX, 0]);
    assert!(is_ahead(&out_of_order(SEQUENCE_MAX, 0)));
    assert!(!is_ahead(&out_of_order(0, SEQUENCE_MAX)));
}
