//! The coordinator of transactions: its decisions, and requests that are repeated or late.

use quipu_protocol::proto::internal::{Coordinated, TransactionEnd};
use quipu_protocol::types::Id;

use super::Replica;
use crate::partition::{
    Ask, Command, Confirm, Coordinate, Finish, Join, ProducerEpoch, Rejection, Reply, Sender,
    Start, State, Step, Write,
};

const PARTITIONS: [Id; 2] = [Id { high: 1, low: 1 }, Id { high: 1, low: 2 }];

/// Executes a step. The leader chooses another producer id each time.
fn step(replica: &mut Replica, step: Step) -> Result<Coordinated, Rejection> {
    let new_producer_id = 100 + replica.state.applied_index();
    let coordinate = Coordinate { step: Some(step), new_producer_id, wall_ms: 0 };
    replica.command(&Command::Coordinate(coordinate)).map(|reply| match reply {
        Reply::Coordinated(result) => *result,
        other => panic!("a coordinator returned {other:?}"),
    })
}

fn start(replica: &mut Replica) -> ProducerEpoch {
    let start = Start { id: "t".to_owned(), timeout_ms: 1_000, ..Start::default() };
    producer_of(&step(replica, Step::Start(start)).unwrap())
}

fn producer_of(result: &Coordinated) -> ProducerEpoch {
    let Coordinated { producer_id, producer_epoch, .. } = *result;
    ProducerEpoch { producer_id, producer_epoch }
}

fn join(replica: &mut Replica, producer: ProducerEpoch) -> Result<Coordinated, Rejection> {
    let join = Join { producer, log_ids: PARTITIONS.to_vec(), ..Join::default() };
    step(replica, Step::Join(join))
}

fn finish(
    replica: &mut Replica,
    producer: ProducerEpoch,
    number: u64,
    is_committed: bool,
) -> Result<TransactionEnd, Rejection> {
    let finish = Finish { producer, number, is_committed, offsets: vec![5], ..Finish::default() };
    step(replica, Step::Finish(finish)).map(|result| result.ended.unwrap_or_default())
}

fn ask(replica: &mut Replica, producer: ProducerEpoch, number: u64, open_ms: u64) -> Option<bool> {
    let ask = Ask { producer_id: producer.producer_id, number, open_ms, is_urgent: false };
    step(replica, Step::Ask(ask)).unwrap().ended.map(|end| end.is_committed)
}

fn confirm(replica: &mut Replica, producer: ProducerEpoch, number: u64, log_ids: &[Id]) {
    let log_ids = log_ids.to_vec();
    let confirm = Confirm { producer_id: producer.producer_id, number, log_ids };
    step(replica, Step::Confirm(confirm)).unwrap();
}

fn write(replica: &mut Replica, number: u64) -> Result<Coordinated, Rejection> {
    let write = Write {
        id: "w".to_owned(),
        number,
        log_ids: PARTITIONS.to_vec(),
        timeout_ms: 1_000,
        ..Write::default()
    };
    step(replica, Step::Write(write))
}

#[test]
fn a_transaction_begins_after_all_partitions_have_the_last_outcome() {
    let mut replica = Replica::new();
    let producer = start(&mut replica);
    assert_eq!(producer.producer_epoch, 0, "Flink recognizes an unused id by this epoch");
    assert_eq!(join(&mut replica, producer).unwrap().number, 1);
    let end = finish(&mut replica, producer, 1, true).unwrap();
    assert!(end.is_committed);
    assert_eq!(end.log_ids, PARTITIONS);
    let waiting = join(&mut replica, producer).unwrap();
    assert_eq!((waiting.number, waiting.ended), (0, Some(end)));
    confirm(&mut replica, producer, 1, &PARTITIONS[..1]);
    assert_eq!(join(&mut replica, producer).unwrap().ended.unwrap().log_ids, PARTITIONS[1..]);
    confirm(&mut replica, producer, 1, &PARTITIONS);
    assert_eq!(join(&mut replica, producer).unwrap().number, 2);
}

#[test]
fn a_new_client_ends_the_transaction_of_the_former_one() {
    let mut replica = Replica::new();
    let former = start(&mut replica);
    join(&mut replica, former).unwrap();
    let start_again = Start { id: "t".to_owned(), timeout_ms: 1_000, ..Start::default() };
    let started = step(&mut replica, Step::Start(start_again)).unwrap();
    let next = producer_of(&started);
    let end = started.ended.unwrap();
    assert!(!end.is_committed && end.producer_epoch > former.producer_epoch);
    let fenced = Rejection::ProducerFenced { current: next.producer_epoch as u16 };
    assert_eq!(finish(&mut replica, former, 1, true), Err(fenced));
    assert_eq!(join(&mut replica, former), Err(fenced));
}

/// Clients continue after an error with a new epoch. If the response is lost, they ask for it
/// again.
#[test]
fn a_client_can_repeat_the_request_for_its_next_epoch() {
    let mut replica = Replica::new();
    let first = start(&mut replica);
    let id = "t".to_owned();
    let next = Start { id, known: Some(first), timeout_ms: 1_000, ..Start::default() };
    let second = producer_of(&step(&mut replica, Step::Start(next.clone())).unwrap());
    assert_ne!(second, first);
    let repeated = step(&mut replica, Step::Start(next.clone())).unwrap();
    assert_eq!(producer_of(&repeated), second);
    start(&mut replica);
    let late = step(&mut replica, Step::Start(next));
    assert!(matches!(late, Err(Rejection::ProducerFenced { .. })), "{late:?}");
}

#[test]
fn a_late_end_has_no_effect_on_the_next_transaction() {
    let mut replica = Replica::new();
    let producer = start(&mut replica);
    join(&mut replica, producer).unwrap();
    finish(&mut replica, producer, 1, true).unwrap();
    confirm(&mut replica, producer, 1, &PARTITIONS);
    join(&mut replica, producer).unwrap();
    assert_eq!(finish(&mut replica, producer, 1, true), Err(Rejection::NoTransaction));
    assert_eq!(ask(&mut replica, producer, 2, 0), None);
}

#[test]
fn partitions_get_the_outcome_or_abort() {
    let mut replica = Replica::new();
    let producer = start(&mut replica);
    join(&mut replica, producer).unwrap();
    assert_eq!(ask(&mut replica, producer, 1, 999), None);
    assert_eq!(ask(&mut replica, producer, 1, 1_000), Some(false), "it took too long");
    assert_eq!(finish(&mut replica, producer, 1, true), Err(Rejection::TransactionExpired));
    assert_eq!(join(&mut replica, producer), Err(Rejection::TransactionExpired));
    assert!(!finish(&mut replica, producer, 1, false).unwrap().is_committed);
    let unknown = ProducerEpoch { producer_id: 5, producer_epoch: 0 };
    assert_eq!(ask(&mut replica, unknown, 1, 0), Some(false));
    assert_eq!(finish(&mut replica, unknown, 1, true), Err(Rejection::TransactionExpired));
}

#[test]
fn a_write_with_the_same_number_has_an_effect_once() {
    let mut replica = Replica::new();
    let begun = write(&mut replica, 7).unwrap();
    assert_eq!(begun.number, 1);
    // The first attempt still runs, or its node has failed.
    let repeated = write(&mut replica, 7).unwrap();
    assert_eq!(repeated.number, 0);
    assert!(!repeated.ended.unwrap().is_committed);
    confirm(&mut replica, producer_of(&begun), 1, &PARTITIONS);
    let begun = write(&mut replica, 7).unwrap();
    assert_eq!(begun.number, 2);
    finish(&mut replica, producer_of(&begun), 2, true).unwrap();
    let repeated = write(&mut replica, 7).unwrap();
    assert_eq!((repeated.is_repeated, repeated.offsets), (true, vec![5]));
    assert_eq!(write(&mut replica, 6), Err(Rejection::WriteNumberPassed { last: 7 }));
}

#[test]
fn an_id_gets_another_producer_after_its_last_epoch() {
    let mut replica = Replica::new();
    let first = start(&mut replica);
    let mut producers: Vec<_> = (0..10).map(|_| start(&mut replica)).collect();
    assert!(producers.iter().any(|producer| producer.producer_id != first.producer_id));
    producers.sort_by_key(|producer| (producer.producer_id, producer.producer_epoch));
    producers.dedup();
    assert_eq!(producers.len(), 10, "no epoch is given out twice");
}

/// Otherwise a late batch of the former producer could begin the transaction again.
#[test]
fn the_end_of_a_transaction_fences_its_producer_after_the_id_got_another_one() {
    let mut replica = Replica::new();
    let mut last = start(&mut replica);
    while last.producer_epoch < 8 {
        last = start(&mut replica);
    }
    join(&mut replica, last).unwrap();
    for _ in 0..3 {
        assert_ne!(start(&mut replica).producer_id, last.producer_id);
        let ask = Ask { producer_id: last.producer_id, number: 1, open_ms: 0, is_urgent: false };
        let end = step(&mut replica, Step::Ask(ask)).unwrap().ended.unwrap();
        assert_eq!((end.producer_id, end.is_committed), (last.producer_id, false));
        assert!(end.producer_epoch > last.producer_epoch, "{end:?}");
    }
}

#[test]
fn a_transaction_of_another_client_does_not_pass_for_a_write() {
    let mut replica = Replica::new();
    write(&mut replica, 7).unwrap();
    let id = "w".to_owned();
    let start = Start { id, timeout_ms: 1_000, ..Start::default() };
    let producer = producer_of(&step(&mut replica, Step::Start(start)).unwrap());
    confirm(&mut replica, producer, 1, &PARTITIONS);
    assert_eq!(join(&mut replica, producer).unwrap().number, 2);
    finish(&mut replica, producer, 2, true).unwrap();
    assert!(!write(&mut replica, 7).unwrap().is_repeated);
}

#[test]
fn unused_ids_are_forgotten_but_no_committed_transaction_that_a_partition_needs() {
    const WEEK_MS: i64 = 7 * 24 * 60 * 60 * 1000;
    let mut replica = Replica::new();
    let producer = start(&mut replica);
    join(&mut replica, producer).unwrap();
    finish(&mut replica, producer, 1, true).unwrap();
    let pass_time = |replica: &mut Replica| {
        for _ in 0..9 {
            replica.now_ms += WEEK_MS / 8;
            write(replica, 1).unwrap();
        }
    };
    pass_time(&mut replica);
    assert_eq!(ask(&mut replica, producer, 1, 0), Some(true));
    confirm(&mut replica, producer, 1, &PARTITIONS);
    pass_time(&mut replica);
    assert_eq!(join(&mut replica, producer), Err(Rejection::TransactionExpired));
    let restored = State::from_checkpoint(&replica.state.checkpoint()).unwrap();
    assert_eq!(restored, replica.state);
}

#[test]
fn a_client_cannot_use_the_producer_of_another_id_or_user() {
    let mut replica = Replica::new();
    let producer = start(&mut replica);
    join(&mut replica, producer).unwrap();
    for (id, user, is_allowed) in [("t", "mallory", false), ("other", "", false), ("t", "", true)] {
        let sender = Some(Sender { id: id.to_owned(), user: user.to_owned() });
        let join = Join { producer, sender: sender.clone(), ..Join::default() };
        let finish =
            Finish { producer, number: 1, is_committed: true, sender, ..Finish::default() };
        for request in [Step::Join(join), Step::Finish(finish)] {
            let expected = if is_allowed { Ok(()) } else { Err(Rejection::TransactionalIdTaken) };
            assert_eq!(step(&mut replica, request).map(drop), expected, "{user} with {id}");
        }
    }
}

/// It could be a late one for the transaction before.
#[test]
fn a_commit_without_a_number_only_returns_the_number() {
    let mut replica = Replica::new();
    let producer = start(&mut replica);
    join(&mut replica, producer).unwrap();
    let finish = Finish { producer, is_committed: true, ..Finish::default() };
    assert_eq!(step(&mut replica, Step::Finish(finish)).unwrap().number, 1);
    assert_eq!(ask(&mut replica, producer, 1, 0), None, "the transaction stays open");
}

#[test]
fn another_cluster_adopts_the_ids_in_pages_and_a_late_page_takes_nothing_back() {
    let mut primary = Replica::new();
    let written = producer_of(&write(&mut primary, 7).unwrap());
    finish(&mut primary, written, 1, true).unwrap();
    let producer = start(&mut primary);
    join(&mut primary, producer).unwrap();
    for n in 0..9 {
        step(&mut primary, Step::Start(Start { id: format!("{n}"), ..Start::default() })).unwrap();
    }
    let mut standby = Replica::new();
    let mut pages = Vec::new();
    let mut next = Some(String::new());
    while let Some(from) = next {
        let page;
        (page, next) = primary.state.coordinator.export(&from, "0", primary.state.time.now_ms);
        step(&mut standby, Step::Adopt(page.clone())).unwrap();
        pages.push(page);
    }
    assert!(pages.len() > 1);
    assert_eq!(standby.state.coordinator.entries().len(), 10);
    assert_eq!(standby.state.transactional_ids(), []);
    assert_eq!(finish(&mut standby, producer, 1, true), Err(Rejection::TransactionExpired));
    assert!(write(&mut standby, 7).unwrap().is_repeated);
    write(&mut standby, 8).unwrap();
    for page in pages {
        step(&mut standby, Step::Adopt(page)).unwrap();
    }
    assert_eq!(write(&mut standby, 7), Err(Rejection::WriteNumberPassed { last: 8 }));
}
