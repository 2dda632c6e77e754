//! Transactions in a partition: held commands, the end of the readable records, and late requests.

use prost::Message as _;
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::types::Id;

use super::{Replica, batch, commit, group};
use crate::partition::queue::command::{
    DeliveryId, LeaseRecords, Return, SettleRecords, Settlement,
};
use crate::partition::{
    Command, EndTransaction, FenceGeneration, HoldOffset, HoldRecords, OffsetCommit,
    ProducerBatchId, Rejection, Reply, ResetOffsets, SequenceCheck, SetRole, State,
};

const COORDINATOR: Id = Id { high: 1, low: 2 };

fn transaction(producer_id: u64, producer_epoch: u32, number: u64) -> TransactionRef {
    TransactionRef { producer_id, producer_epoch, number, coordinator_id: Some(COORDINATOR) }
}

fn begin(replica: &mut Replica, transaction: TransactionRef) -> Result<(), Rejection> {
    replica.command(&Command::BeginTransaction(transaction)).map(drop)
}

fn end(replica: &mut Replica, of: TransactionRef, is_committed: bool) -> Result<(), Rejection> {
    let TransactionRef { producer_id, producer_epoch, number, .. } = of;
    let end =
        EndTransaction { producer_id, producer_epoch, number, is_committed, ..Default::default() };
    replica.command(&Command::EndTransaction(end)).map(drop)
}

/// Returns a batch of producer 7 that belongs to a transaction.
fn record(base_sequence: u32) -> ProducerBatchId {
    ProducerBatchId { is_transactional: true, ..batch(base_sequence, 1) }
}

fn fence(replica: &mut Replica, generation: u64) {
    let fence = FenceGeneration { group: group("g"), generation, is_new: false, start: 0 };
    replica.command(&Command::FenceGeneration(fence)).unwrap();
}

fn hold(transaction: TransactionRef, generation: u64, offset: u64) -> Command {
    let Command::OffsetCommit(commit) = commit(generation, offset) else { unreachable!() };
    Command::HoldOffset(HoldOffset { transaction, commit, creates_group: false, may_rewind: false })
}

fn offset(state: &State) -> u64 {
    state.groups().get(&group("g")).unwrap().position.as_ref().unwrap().offset
}

#[test]
fn readers_wait_at_the_first_record_of_an_open_transaction() {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 3) });
    let (first, second) = (transaction(7, 0, 1), transaction(8, 0, 1));
    begin(&mut replica, first).unwrap();
    assert_eq!(replica.state.first_undecided(), None);
    assert!(replica.state.has_open_transactions());
    assert_eq!(replica.store(record(0)).verdict, SequenceCheck::Next);
    begin(&mut replica, second).unwrap();
    replica.store(ProducerBatchId { producer_id: 8, ..record(0) });
    replica.store(record(1));
    assert_eq!(replica.state.first_undecided(), Some(3));
    end(&mut replica, first, false).unwrap();
    assert_eq!(replica.state.first_undecided(), Some(4));
    end(&mut replica, second, true).unwrap();
    assert_eq!(replica.state.first_undecided(), None);
    assert!(!replica.state.has_open_transactions());
}

#[test]
fn a_batch_needs_an_open_transaction_of_its_epoch() {
    let mut replica = Replica::new();
    let missing = SequenceCheck::Rejected(Rejection::NoTransaction);
    assert_eq!(replica.store(record(0)).verdict, missing);
    begin(&mut replica, transaction(7, 3, 1)).unwrap();
    let later =
        |base_sequence, producer_epoch| ProducerBatchId { producer_epoch, ..record(base_sequence) };
    assert_eq!(
        replica.store(later(0, 2)).verdict,
        SequenceCheck::Rejected(Rejection::ProducerFenced { current: 3 })
    );
    let waiting = SequenceCheck::Rejected(Rejection::TransactionOpen);
    assert_eq!(replica.store(later(0, 4)).verdict, waiting, "its transaction can begin later");
    let stored = replica.store(later(0, 3));
    assert_eq!(stored.verdict, SequenceCheck::Next);
    let base_offset = stored.base_offset;
    assert_eq!(replica.store(later(0, 3)).verdict, SequenceCheck::Duplicate { base_offset });
    end(&mut replica, transaction(7, 3, 1), false).unwrap();
    assert_eq!(replica.store(later(0, 3)).verdict, missing);
    assert_eq!(replica.store(later(1, 3)).verdict, missing);
    begin(&mut replica, transaction(7, 3, 2)).unwrap();
    let reused = Rejection::SequenceReused { base_sequence: 0, base_offset };
    assert_eq!(replica.store(later(0, 3)).verdict, SequenceCheck::Rejected(reused));
}

/// A late end must not commit a part of the next transaction.
#[test]
fn only_its_own_end_ends_a_transaction() {
    let mut replica = Replica::new();
    let next = transaction(7, 0, 2);
    begin(&mut replica, next).unwrap();
    assert_eq!(begin(&mut replica, transaction(7, 0, 3)), Err(Rejection::TransactionOpen));
    assert_eq!(end(&mut replica, transaction(7, 0, 1), true), Err(Rejection::TransactionOpen));
    assert!(replica.state.has_open_transactions());
    end(&mut replica, next, true).unwrap();
    assert_eq!(end(&mut replica, next, true), Ok(()), "a repetition changes nothing");
}

#[test]
fn the_end_of_a_transaction_can_fence_its_producer() {
    let mut replica = Replica::new();
    begin(&mut replica, transaction(7, 0, 1)).unwrap();
    replica.store(record(0));
    end(&mut replica, transaction(7, 1, 1), false).unwrap();
    let fenced = SequenceCheck::Rejected(Rejection::ProducerFenced { current: 1 });
    assert_eq!(replica.store(record(1)).verdict, fenced);
    assert_eq!(begin(&mut replica, transaction(7, 0, 1)), fenced_begin());
}

fn fenced_begin() -> Result<(), Rejection> {
    Err(Rejection::ProducerFenced { current: 1 })
}

#[test]
fn offsets_are_committed_with_their_transaction() {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 10) });
    fence(&mut replica, 1);
    let first = transaction(7, 0, 1);
    replica.command(&hold(first, 1, 5)).unwrap();
    replica.command(&hold(first, 1, 4)).unwrap();
    assert_eq!(offset(&replica.state), 0);
    end(&mut replica, first, true).unwrap();
    assert_eq!(offset(&replica.state), 5, "a held offset never becomes lower");
    let second = transaction(7, 0, 2);
    replica.command(&hold(second, 1, 8)).unwrap();
    end(&mut replica, second, false).unwrap();
    assert_eq!(offset(&replica.state), 5);
    fence(&mut replica, 2);
    let late = replica.command(&hold(transaction(7, 0, 3), 1, 9));
    assert_eq!(late, Err(Rejection::IllegalGeneration { current: 2 }));
    assert!(!replica.state.has_open_transactions(), "a rejected command changes nothing");
}

#[test]
fn a_transaction_of_a_kafka_client_moves_a_group_back_when_it_is_committed() {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 10) });
    fence(&mut replica, 1);
    replica.command(&commit(1, 8)).unwrap();
    let rewind = |transaction, offset| {
        let Command::HoldOffset(hold) = hold(transaction, 1, offset) else { unreachable!() };
        Command::HoldOffset(HoldOffset { creates_group: true, may_rewind: true, ..hold })
    };
    for (number, is_committed, expected) in [(1, false, 8), (2, true, 3)] {
        let transaction = transaction(7, 0, number);
        replica.command(&rewind(transaction, 3)).unwrap();
        let late = replica.command(&rewind(transaction, 2));
        assert_eq!(late, Err(Rejection::OffsetRegressed { committed: 3 }));
        assert_eq!(State::from_checkpoint(&replica.state.checkpoint()).unwrap(), replica.state);
        end(&mut replica, transaction, is_committed).unwrap();
        assert_eq!(offset(&replica.state), expected);
        assert_eq!(replica.command(&rewind(transaction, 1)), Err(Rejection::NoTransaction));
    }
}

#[test]
fn a_reset_drops_held_offsets() {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 10) });
    fence(&mut replica, 1);
    replica.command(&hold(transaction(7, 0, 1), 1, 8)).unwrap();
    let reset = ResetOffsets { group: group("g"), offset: 2, ..ResetOffsets::default() };
    replica.command(&Command::ResetOffsets(reset)).unwrap();
    end(&mut replica, transaction(7, 0, 1), true).unwrap();
    assert_eq!(offset(&replica.state), 2);
}

#[test]
fn a_repeated_reset_keeps_the_offsets_that_were_held_since_its_first_attempt() {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 10) });
    let reset = ResetOffsets { group: group("g"), offset: 2, id: 5, ..ResetOffsets::default() };
    replica.command(&Command::ResetOffsets(reset)).unwrap();
    fence(&mut replica, 2);
    replica.command(&hold(transaction(7, 0, 1), 2, 8)).unwrap();
    replica.command(&Command::ResetOffsets(reset)).unwrap();
    end(&mut replica, transaction(7, 0, 1), true).unwrap();
    assert_eq!(offset(&replica.state), 8);
}

/// Returns the records of a queue that a worker gets.
fn lease_command(call: u64) -> LeaseRecords {
    LeaseRecords {
        group: group("q"),
        count_max: 10,
        lease_ms: 1_000,
        call,
        ..LeaseRecords::default()
    }
}

fn lease(replica: &mut Replica, call: u64) -> Vec<DeliveryId> {
    match replica.command(&Command::LeaseRecords(lease_command(call))).unwrap() {
        Reply::Leased(leased) => {
            let offsets = leased.offset..leased.offset + u64::from(leased.count);
            let id = |offset| DeliveryId { epoch: leased.epoch, offset, delivery: leased.delivery };
            offsets.map(id).collect()
        }
        other => panic!("a lease returned {other:?}"),
    }
}

#[test]
fn workers_get_no_record_of_an_open_transaction() {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 2) });
    begin(&mut replica, transaction(7, 0, 1)).unwrap();
    replica.store(record(0));
    assert_eq!(lease(&mut replica, 1).len(), 2);
    assert_eq!(lease(&mut replica, 2).len(), 0);
    end(&mut replica, transaction(7, 0, 1), true).unwrap();
    assert_eq!(lease(&mut replica, 3).len(), 1);
}

#[test]
fn records_of_a_queue_are_finished_with_their_transaction() {
    for is_committed in [true, false] {
        let (mut replica, finish) = leased_records();
        let transaction = transaction(7, 0, 1);
        let hold = Command::HoldRecords(HoldRecords { transaction, finish });
        replica.command(&hold).unwrap();
        assert_eq!(replica.command(&hold), Ok(Reply::TransactionChanged), "it can be repeated");
        end(&mut replica, transaction, is_committed).unwrap();
        let counts = replica.state.groups().positions()[0].queue.unwrap();
        assert_eq!(counts.leased, if is_committed { 0 } else { 2 });
        let again = replica.command(&hold);
        assert_eq!(again.is_ok(), !is_committed, "a finished record has no lease: {again:?}");
    }
}

/// Returns a replica with two leased records, and the command that finishes them.
fn leased_records() -> (Replica, SettleRecords) {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 2) });
    let deliveries = lease(&mut replica, 1);
    let settlement = Some(Settlement::Finish(true));
    (
        replica,
        SettleRecords { group: group("q"), deliveries, settlement, ..SettleRecords::default() },
    )
}

#[test]
fn a_held_record_goes_neither_to_another_transaction_nor_to_another_worker() {
    let (mut replica, finish) = leased_records();
    let hold = |producer| {
        let transaction = transaction(producer, 0, 1);
        Command::HoldRecords(HoldRecords { transaction, finish: finish.clone() })
    };
    replica.command(&hold(7)).unwrap();
    assert_eq!(replica.command(&hold(8)), Err(Rejection::TransactionOpen));
    for settlement in [Settlement::Return(Return::default()), Settlement::SetLease(0)] {
        let settle = SettleRecords { settlement: Some(settlement), ..finish.clone() };
        assert_eq!(
            replica.command(&Command::SettleRecords(settle)),
            Err(Rejection::TransactionOpen)
        );
    }
    end(&mut replica, transaction(7, 0, 1), false).unwrap();
    replica.command(&hold(8)).unwrap();
}

#[test]
fn a_record_comes_again_soon_after_each_aborted_transaction() {
    let (mut replica, finish) = leased_records();
    for number in 1..=2 {
        let transaction = transaction(7, 0, number);
        let hold = HoldRecords { transaction, finish: finish.clone() };
        replica.command(&Command::HoldRecords(hold)).unwrap();
        end(&mut replica, transaction, false).unwrap();
    }
    let later = LeaseRecords { leader_ms: 60_000, ..lease_command(2) };
    let leased = replica.command(&Command::LeaseRecords(later));
    assert!(matches!(&leased, Ok(Reply::Leased(leased)) if leased.count > 0), "{leased:?}");
}

#[test]
fn a_checkpoint_has_open_transactions() {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 10) });
    fence(&mut replica, 1);
    begin(&mut replica, transaction(7, 0, 1)).unwrap();
    replica.store(record(0));
    replica.command(&hold(transaction(7, 0, 1), 1, 5)).unwrap();
    let restored = State::from_checkpoint(&replica.state.checkpoint()).unwrap();
    assert_eq!(restored, replica.state);
    assert_eq!(restored.first_undecided(), Some(10));
    let held: Vec<_> = restored.producers().open_transactions().collect();
    let OffsetCommit { offset, .. } = held[0].held_offset(&group("g")).unwrap();
    assert_eq!((held.len(), *offset), (1, 5));
    assert!(held[0].encoded_len() < 150);
}

#[test]
fn a_partition_is_not_sealed_while_a_transaction_is_open() {
    let mut replica = Replica::new();
    let transaction = transaction(7, 0, 1);
    begin(&mut replica, transaction).unwrap();
    let seal = Command::SetRole(SetRole { version: 1, seal: Some(Id { high: 0, low: 5 }) });
    assert_eq!(replica.command(&seal), Err(Rejection::TransactionOpen));
    end(&mut replica, transaction, true).unwrap();
    assert_eq!(replica.command(&seal), Ok(Reply::RoleSet { version: 1 }));
}
