//! Commits that a standby has copied before their results.

use quipu_protocol::proto::internal::{AwaitedResults, CopiedRecords, ResultRef, TransactionRef};
use quipu_protocol::types::Id;
use uuid::Uuid;

use super::mirror::{Origin, TestMirror, fence, set_role};
use super::replicas::TestEntry;
use super::*;
use crate::partition::mirror::standby_copy_of;
use crate::partition::{
    ConfirmResults, DeliveryId, EndTransaction, HoldOffset, HoldRecords, LeaseRecords,
    ResetOffsets, ResultPartition, SetRole, SettleRecords, has_results,
};

const ROOT: Option<Id> = Some(Id { high: 1, low: 2 });

fn transaction(number: u64) -> TransactionRef {
    TransactionRef { producer_id: 8, number, ..TransactionRef::default() }
}

/// Ends a transaction whose result has the offset `number`.
fn end(number: u64) -> Command {
    let results = vec![ResultRef { root: ROOT, partition: 0, offset: number }];
    let end = EndTransaction { producer_id: 8, number, results, ..EndTransaction::default() };
    Command::EndTransaction(EndTransaction { is_committed: true, ..end })
}

/// Returns the commands that transform the records before `count`, one in each transaction.
fn transforms(count: u64) -> Vec<Command> {
    let mut commands = vec![fence(1)];
    for offset in 0..count {
        let Command::OffsetCommit(commit) = commit(1, offset + 1) else { unreachable!() };
        let hold = HoldOffset { transaction: transaction(offset), commit, ..Default::default() };
        commands.extend([Command::HoldOffset(hold), end(offset)]);
    }
    commands
}

/// Returns a standby that has copied 30 records and these commands.
fn standby(commands: &[Command]) -> TestMirror {
    let commands = commands.iter().map(TestEntry::command);
    let entries: Vec<_> = [TestEntry::records(batch(0, 30))].into_iter().chain(commands).collect();
    let origin = Origin::new(&entries);
    let mut mirror = TestMirror::new();
    mirror.start(&origin.start_at(0));
    for entry in origin.entries {
        assert!(!matches!(mirror.append(standby_copy_of(entry)), Effect::Mirrored(Err(_))));
    }
    mirror
}

/// Confirms the results before `end_offset`, takes over, and returns the offset of the group.
fn take_over(mirror: &mut TestMirror, end_offset: u64, open_offsets: &[u64]) -> u64 {
    let open_offsets = open_offsets.to_vec();
    let copied = CopiedRecords { end_offset, open_offsets, unconfirmed_offset: None };
    let partitions = vec![ResultPartition { root: ROOT, partition: 0, copied }];
    let payload = Command::ConfirmResults(ConfirmResults { partitions }).to_payload();
    mirror.append(Entry::new(Kind::Control, 0, 0, payload, 0));
    mirror.append(set_role(1, None));
    mirror.state.groups().get(&group("g")).unwrap().position.as_ref().unwrap().offset
}

#[test]
fn a_takeover_returns_to_the_first_commit_whose_result_is_missing_or_undecided() {
    assert_eq!(take_over(&mut standby(&transforms(4)), 4, &[]), 4);
    assert_eq!(take_over(&mut standby(&transforms(4)), 2, &[]), 2);
    assert_eq!(take_over(&mut standby(&transforms(4)), 4, &[3]), 3);
    assert_eq!(take_over(&mut standby(&transforms(4)), 9, &[5]), 4);
}

/// A failover can end a switchover whose other seals have not arrived.
#[test]
fn a_seal_does_not_prove_that_the_results_have_arrived() {
    let seal = Command::SetRole(SetRole { version: 1, seal: Some(Uuid::from_u128(9).into()) });
    assert_eq!(take_over(&mut standby(&[transforms(3), vec![seal]].concat()), 1, &[]), 1);
}

#[test]
fn merged_commits_repeat_more_but_skip_nothing() {
    for copied in 0..=24 {
        let offset = take_over(&mut standby(&transforms(24)), copied, &[]);
        assert!(offset <= copied && copied - offset < 12, "{offset} for {copied}");
    }
}

#[test]
fn a_takeover_does_not_undo_the_reset_of_an_operator() {
    let reset = ResetOffsets { group: group("g"), offset: 20, id: 5, ..ResetOffsets::default() };
    let commands = [transforms(3), vec![Command::ResetOffsets(reset)]].concat();
    assert_eq!(take_over(&mut standby(&commands), 0, &[]), 20);
}

#[test]
fn a_queue_loses_no_job_when_too_many_commits_wait() {
    let lease = LeaseRecords { count_max: 24, lease_ms: 9_000, call: 1, ..Default::default() };
    let mut commands = vec![Command::LeaseRecords(LeaseRecords { group: group("g"), ..lease })];
    for offset in 0..24 {
        // The epoch of the queue is the time of its first entry.
        let deliveries = vec![DeliveryId { epoch: 3, offset, delivery: 1 }];
        let finish = SettleRecords { group: group("g"), deliveries, ..SettleRecords::default() };
        let hold = HoldRecords { transaction: transaction(offset), finish };
        commands.extend([Command::HoldRecords(hold), end(offset)]);
    }
    for copied in 0..=24 {
        let mut mirror = standby(&commands);
        let cursor = take_over(&mut mirror, copied, &[]);
        let counts = mirror.state.groups().positions()[0].queue.unwrap();
        assert_eq!(counts.leased, 0);
        assert_eq!(counts.retrying, cursor - counts.first_pending);
        assert!(counts.first_pending <= copied && copied - counts.first_pending < 12, "{counts:?}");
    }
}

#[test]
fn a_witness_answers_only_for_the_transactions_that_it_has_confirmed() {
    let copied = CopiedRecords { end_offset: 9, open_offsets: vec![], unconfirmed_offset: Some(5) };
    let has = |offset, is_witness| {
        let awaited = AwaitedResults { first_offset: offset, is_witness, ..Default::default() };
        has_results(&copied, &AwaitedResults { last_offset: offset, ..awaited })
    };
    assert_eq!([has(4, true), has(5, true), has(5, false)], [true, false, true]);
}
