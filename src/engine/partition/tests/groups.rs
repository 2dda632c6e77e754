//! Tests of the rules for committed offsets.

use super::*;
use crate::partition::{FenceGeneration, GROUPS_MAX, NO_START, ResetOffsets};

/// Returns a replica with 100 records.
fn with_records() -> Replica {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 100) });
    replica
}

/// Returns a replica with 100 records and group "g" in generation 3.
fn with_group() -> Replica {
    let mut replica = with_records();
    replica.command(&fence(3)).unwrap();
    replica
}

fn fence(generation: u64) -> Command {
    let group = group("g");
    Command::FenceGeneration(FenceGeneration { group, generation, is_new: false, start: 5 })
}

fn reset(offset: u64) -> Command {
    Command::ResetOffsets(ResetOffsets { group: group("g"), offset, ..ResetOffsets::default() })
}

fn position(replica: &Replica) -> Option<u64> {
    let group = replica.state.groups().get(&group("g"))?;
    group.position.as_ref().map(|position| position.offset)
}

#[test]
fn a_commit_sets_the_position() {
    let mut replica = with_group();
    let committed = Reply::OffsetCommitted { offset: 40, generation: 3 };
    assert_eq!(replica.command(&commit(3, 40)), Ok(committed));
    let group = replica.state.groups().get(&group("g")).unwrap();
    let position = group.position.as_ref().unwrap();
    assert_eq!((position.offset, position.leader_epoch), (40, 1));
    assert_eq!((position.member.map(|id| id.low), position.metadata.as_str()), (Some(5), "m"));
}

#[test]
fn a_commit_of_an_older_generation_is_rejected() {
    let mut replica = with_group();
    let illegal = Err(Rejection::IllegalGeneration { current: 3 });
    assert_eq!(replica.command(&commit(2, 40)), illegal);
    assert_eq!(position(&replica), Some(5));
    assert_eq!(replica.command(&fence(2)), illegal);
}

#[test]
fn a_fence_returns_the_offset_and_the_previous_generation() {
    let mut replica = with_records();
    let fenced =
        |generation, previous, offset| Ok(Reply::GenerationFenced { generation, previous, offset });
    assert_eq!(replica.command(&fence(3)), fenced(3, 0, 5), "starts at the given offset");
    replica.command(&commit(3, 40)).unwrap();
    assert_eq!(replica.command(&fence(4)), fenced(4, 3, 40), "continues at the committed offset");
    replica.command(&reset(10)).unwrap();
    assert_eq!(replica.command(&fence(6)), fenced(6, 5, 10), "a reset fences, too");
}

#[test]
fn a_group_never_starts_beyond_the_log_end() {
    let mut replica = Replica::new();
    let fenced = Reply::GenerationFenced { generation: 1, previous: 0, offset: 0 };
    assert_eq!(replica.command(&fence(1)), Ok(fenced));
}

#[test]
fn a_commit_of_a_newer_generation_fences_the_older() {
    let mut replica = with_group();
    replica.command(&commit(5, 10)).unwrap();
    let illegal = Err(Rejection::IllegalGeneration { current: 5 });
    assert_eq!(replica.command(&commit(4, 50)), illegal);
    assert_eq!(position(&replica), Some(10));
}

#[test]
fn a_fence_rejects_commits_of_older_generations_at_once() {
    let mut replica = with_group();
    replica.command(&commit(3, 10)).unwrap();
    replica.command(&fence(4)).unwrap();
    let illegal = Err(Rejection::IllegalGeneration { current: 4 });
    assert_eq!(replica.command(&commit(3, 20)), illegal);
    assert_eq!(position(&replica), Some(10));
}

#[test]
fn a_commit_never_decreases_the_offset() {
    let mut replica = with_group();
    replica.command(&commit(3, 40)).unwrap();
    let regressed = Err(Rejection::OffsetRegressed { committed: 40 });
    assert_eq!(replica.command(&commit(3, 39)), regressed);
    assert_eq!(replica.command(&commit(9, 39)), regressed, "also in a newer generation");
    assert_eq!(replica.state.groups().get(&group("g")).unwrap().generation, 3);
    assert!(replica.command(&commit(3, 40)).is_ok(), "the same offset again");
}

#[test]
fn a_commit_beyond_the_log_end_is_rejected() {
    let mut replica = with_group();
    let beyond = Err(Rejection::OffsetBeyondEnd { log_end: 100 });
    assert_eq!(replica.command(&commit(3, 101)), beyond);
    assert_eq!(replica.command(&reset(101)), beyond);
    assert!(replica.command(&commit(3, 100)).is_ok());
}

#[test]
fn a_reset_goes_back_and_fences_all_members() {
    let mut replica = with_group();
    replica.command(&commit(3, 40)).unwrap();
    let done = Reply::OffsetsReset { offset: 5, generation: 4 };
    assert_eq!(replica.command(&reset(5)), Ok(done));
    let illegal = Err(Rejection::IllegalGeneration { current: 4 });
    assert_eq!(replica.command(&commit(3, 41)), illegal);
    assert_eq!(position(&replica), Some(5));
    assert!(replica.command(&commit(4, 6)).is_ok());
}

#[test]
fn the_last_generation_cannot_be_reset() {
    let mut replica = with_group();
    replica.command(&fence(u64::MAX)).unwrap();
    assert_eq!(replica.command(&reset(1)), Err(Rejection::GenerationExhausted));
}

#[test]
fn a_late_commit_does_not_restore_a_deleted_group() {
    let mut replica = with_group();
    replica.command(&commit(3, 40)).unwrap();
    let delete = Command::DeleteGroup(group("g"));
    assert_eq!(replica.command(&delete), Ok(Reply::GroupDeleted { generation: 3 }));
    assert_eq!(replica.command(&commit(3, 41)), Err(Rejection::UnknownGroup));
    assert_eq!(replica.command(&delete), Err(Rejection::UnknownGroup));
    replica.command(&fence(1)).unwrap();
    assert_eq!(position(&replica), Some(5), "a new group does not have the old offset");
}

/// A leader decides deletions with an earlier state of the log.
#[test]
fn records_that_a_group_needs_are_known_before_its_first_commit() {
    let mut replica = with_group();
    let needs_before =
        |replica: &Replica, offset| replica.state.groups().needs_before(offset, &[group("old")]);
    replica.command(&commit(3, 40)).unwrap();
    assert_eq!((needs_before(&replica, 40), needs_before(&replica, 41)), (false, true));
    let new = |name, start| FenceGeneration { group: group(name), start, ..register() };
    replica.command(&Command::FenceGeneration(new("old", 0))).unwrap();
    assert!(!needs_before(&replica, 40), "the group does not count");
    replica.append(Kind::LogStart, 20u64.to_le_bytes().to_vec());
    let begun = replica.command(&Command::FenceGeneration(new("new", 10)));
    let expected = Reply::GenerationFenced { generation: 0, previous: 0, offset: 20 };
    assert_eq!(begun, Ok(expected), "a new group has skipped nothing");
    assert!(needs_before(&replica, 40));
    replica.command(&Command::FenceGeneration(new("kafka", NO_START))).unwrap();
    assert!(needs_before(&replica, 1), "its members can begin at the first record");
}

fn register() -> FenceGeneration {
    FenceGeneration { group: group("g"), generation: 0, is_new: true, start: 0 }
}

#[test]
fn the_group_of_a_link_has_room_and_takes_none() {
    let mut replica = Replica::new();
    let named = |n: usize, is_of_link| {
        let group = group(&format!("group-{n}"));
        Command::ResetOffsets(ResetOffsets { group, is_of_link, ..ResetOffsets::default() })
    };
    replica.command(&named(0, true)).unwrap();
    for n in 1..=GROUPS_MAX {
        replica.command(&named(n, false)).unwrap();
    }
    replica.command(&named(GROUPS_MAX + 1, true)).unwrap();
    assert!(replica.command(&named(GROUPS_MAX + 2, false)).is_err());
    let copy = State::from_checkpoint(&replica.state.checkpoint()).unwrap();
    let mut taken_over = crate::partition::Groups::default();
    taken_over.merge(copy.groups().clone());
    assert_eq!(taken_over.iter().count(), GROUPS_MAX + 2);
}

#[test]
fn a_group_above_the_maximum_is_rejected_and_none_is_evicted() {
    let mut replica = Replica::new();
    let named = |n: usize| {
        let group = group(&format!("group-{n}"));
        Command::ResetOffsets(ResetOffsets { group, offset: 0, ..ResetOffsets::default() })
    };
    for n in 0..GROUPS_MAX {
        replica.command(&named(n)).unwrap();
    }
    let too_many = Err(Rejection::TooManyGroups { max: GROUPS_MAX });
    assert_eq!(replica.command(&named(GROUPS_MAX)), too_many);
    assert!(replica.command(&named(0)).is_ok());
    assert_eq!(replica.state.groups().iter().count(), GROUPS_MAX);
    let bytes = replica.state.checkpoint();
    assert_eq!(State::from_checkpoint(&bytes), Ok(replica.state), "{} bytes", bytes.len());
}

#[test]
fn a_kafka_client_commits_any_offset_of_its_generation() {
    let mut replica = with_records();
    let set = |generation, offset| match commit(generation, offset) {
        Command::OffsetCommit(commit) => Command::SetOffset(commit),
        other => panic!("{other:?}"),
    };
    // The offset of a deleted topic with the same name.
    replica.command(&set(3, 1_000)).unwrap();
    assert_eq!(position(&replica), None);
    for offset in [40, 10, 100] {
        let committed = Reply::OffsetCommitted { offset, generation: 3 };
        assert_eq!(replica.command(&set(3, offset)), Ok(committed), "the group is created");
        assert_eq!(position(&replica), Some(offset));
    }
    assert_eq!(replica.command(&set(2, 50)), Err(Rejection::IllegalGeneration { current: 3 }));
    let at_end = Reply::OffsetCommitted { offset: 100, generation: 3 };
    assert_eq!(replica.command(&set(3, 1_000)), Ok(at_end), "the log ends there");
    let Command::SetOffset(last) = set(3, 100) else { panic!() };
    assert!(replica.state.groups().has_offset(&last, u64::MAX));
    let others = [
        OffsetCommit { offset: 10, ..last.clone() },
        OffsetCommit { generation: 4, ..last.clone() },
        OffsetCommit { metadata: String::new(), ..last },
    ];
    assert!(others.iter().all(|other| !replica.state.groups().has_offset(other, u64::MAX)));
}

/// Otherwise the queue would deliver records that are open already.
#[test]
fn a_kafka_client_cannot_move_a_queue_back() {
    let mut replica = with_records();
    let lease = crate::partition::LeaseRecords {
        group: group("g"),
        start: 50,
        count_max: 2,
        lease_ms: 1_000,
        call: 1,
        ..Default::default()
    };
    replica.command(&Command::LeaseRecords(lease.clone())).unwrap();
    let Command::OffsetCommit(back) = commit(0, 50) else { panic!() };
    let moved = replica.command(&Command::SetOffset(back));
    assert_eq!(moved, Err(Rejection::OffsetRegressed { committed: 52 }));
    let next = crate::partition::LeaseRecords { call: 2, ..lease };
    replica.command(&Command::LeaseRecords(next)).unwrap();
}
