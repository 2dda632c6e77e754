//! Tests of the checker: for each rule, valid histories and violations.

use std::time::Duration;

use quipu_testing::members::{Event, EventKind, FinalOffset, Limits, Owner, Report, Rule, check};

const LIMITS: Limits = Limits { partitions: 1, without_owner_max: Duration::from_millis(100) };

fn owner(member: u64, generation: u64) -> Owner {
    Owner { member, partition: 0, generation }
}

fn joined(member: u64) -> EventKind {
    EventKind::Joined { member }
}

fn assigned(owner: Owner, next_offset: u64) -> EventKind {
    EventKind::Assigned { owner, next_offset, resumed: None }
}

fn resumed(owner: Owner, next_offset: u64, generation: u64) -> EventKind {
    EventKind::Assigned { owner, next_offset, resumed: Some(generation) }
}

fn delivered(owner: Owner, from: u64, to: u64) -> EventKind {
    EventKind::Delivered { owner, from, to }
}

fn sent(id: u64, owner: Owner, offset: u64) -> EventKind {
    EventKind::CommitSent { id, owner, offset }
}

fn accepted(id: u64) -> EventKind {
    EventKind::CommitAccepted { id }
}

fn reset() -> [EventKind; 2] {
    [EventKind::ResetSent { partition: 0, to: 0 }, EventKind::ResetDone { partition: 0 }]
}

/// Checks events that are 10 ms apart.
fn check_events(events: &[EventKind], last: &[FinalOffset]) -> Report {
    let event = |(n, kind): (u64, &EventKind)| {
        let at = Duration::from_millis(n * 10);
        Event { at, kind: kind.clone() }
    };
    let events: Vec<_> = (0..).zip(events).map(event).collect();
    check(&events, last, LIMITS)
}

fn violated(events: &[EventKind]) -> Vec<Rule> {
    check_events(events, &[]).violated_rules()
}

/// A member reads 10 records and commits 5 of them.
fn start() -> Vec<EventKind> {
    let first = owner(1, 1);
    vec![
        joined(1),
        joined(2),
        assigned(first, 0),
        delivered(first, 0, 4),
        delivered(first, 4, 10),
        sent(1, first, 5),
        accepted(1),
    ]
}

fn after(more: impl IntoIterator<Item = EventKind>) -> Vec<EventKind> {
    start().into_iter().chain(more).collect()
}

#[test]
fn a_handover_with_a_rejected_late_commit_is_valid() {
    let (first, second) = (owner(1, 1), owner(2, 3));
    let events = after([
        EventKind::Revoked(first),
        EventKind::Released(first),
        assigned(second, 5),
        delivered(second, 4, 10),
        sent(2, first, 10),
        EventKind::CommitRejected { id: 2 },
        sent(3, second, 10),
        accepted(3),
    ]);
    let last = FinalOffset { partition: 0, committed: 10, high_watermark: 10 };
    let report = check_events(&events, &[last]);
    assert!(report.violations.is_empty(), "{report}");
    assert_eq!((report.delivered, report.redelivered), (16, 6));
    assert_eq!(report.without_owner, Duration::from_millis(20));
}

#[test]
fn records_are_delivered_without_gaps_in_a_generation() {
    let first = owner(1, 1);
    assert_eq!(violated(&after([delivered(first, 10, 12)])), []);
    assert_eq!(violated(&after([delivered(first, 11, 12)])), [Rule::Skip]);
    assert_eq!(violated(&after([delivered(first, 6, 12)])), [Rule::Order]);
    assert_eq!(violated(&after([delivered(first, 4, 10)])), [Rule::Order]);
    let new_generation =
        |from, to| after([assigned(owner(1, 2), 5), delivered(owner(1, 2), from, to)]);
    assert_eq!(
        violated(&new_generation(3, 7)),
        [],
        "the first batch may start below the next offset"
    );
    assert_eq!(violated(&new_generation(6, 7)), [Rule::Skip]);
    assert_eq!(violated(&new_generation(3, 5)), [Rule::Order]);
}

#[test]
fn committed_offsets_decrease_only_after_a_reset() {
    let fetch = |offset| {
        [EventKind::FetchSent { id: 1 }, EventKind::Fetched { id: 1, partition: 0, offset }]
    };
    assert_eq!(violated(&after(fetch(5))), []);
    assert_eq!(violated(&after(fetch(4))), [Rule::Regress]);
    assert_eq!(violated(&after(reset().into_iter().chain(fetch(0)))), []);
    assert_eq!(violated(&after([assigned(owner(2, 2), 4)])), [Rule::Regress]);
    let second = owner(2, 2);
    assert_eq!(violated(&after(reset().into_iter().chain([assigned(second, 0)]))), []);
    let lower = after([sent(2, owner(1, 1), 4), accepted(2)]);
    assert_eq!(violated(&lower), [Rule::Regress]);
}

#[test]
fn a_lost_commit_is_detected_if_its_response_is_late() {
    let (first, second) = (owner(1, 1), owner(2, 2));
    let events = after([sent(2, first, 8), assigned(second, 5), accepted(2)]);
    assert_eq!(violated(&events), [Rule::Regress]);
    let events = after([sent(2, first, 8), assigned(second, 8), accepted(2)]);
    assert_eq!(violated(&events), []);
}

#[test]
fn no_commit_is_accepted_after_a_later_generation_started() {
    let (first, second) = (owner(1, 1), owner(2, 2));
    let events = after([assigned(second, 5), sent(2, first, 5), accepted(2)]);
    assert_eq!(violated(&events), [Rule::Zombie]);
    let events = after([sent(2, first, 5), assigned(second, 5), accepted(2)]);
    assert_eq!(violated(&events), []);
}

#[test]
fn a_partition_has_one_owner_and_is_revoked_before_a_reassignment() {
    let (first, second) = (owner(1, 1), owner(2, 1));
    assert_eq!(violated(&after([assigned(second, 5)])), [Rule::TwoOwners]);
    let lost = EventKind::Lost { owner: first, is_reassigned: true };
    assert_eq!(violated(&after([lost.clone()])), [Rule::NotRevoked]);
    assert_eq!(violated(&after([EventKind::Revoked(first), lost])), []);
    let is_reset = EventKind::Lost { owner: first, is_reassigned: false };
    assert_eq!(violated(&after([is_reset])), []);
}

#[test]
fn a_partition_gets_an_owner_soon_after_the_last_fault() {
    let wait = |n| (0..n).map(|id| EventKind::CommitRejected { id });
    let waiting = |n, fault: Option<EventKind>, m| {
        let gone = [EventKind::Left { member: 1 }].into_iter().chain(wait(n));
        after(gone.chain(fault).chain(wait(m)).chain([assigned(owner(2, 2), 5)]))
    };
    assert_eq!(violated(&waiting(8, None, 0)), []);
    assert_eq!(violated(&waiting(12, None, 0)), [Rule::NoOwner]);
    let events = waiting(6, Some(EventKind::Fault("stop".into())), 6);
    let report = check_events(&events, &[]);
    assert!(report.violations.is_empty(), "{report}");
    assert!(
        report.without_owner > LIMITS.without_owner_max
            && report.without_owner_after_fault < LIMITS.without_owner_max
    );
    let gone = [EventKind::Left { member: 1 }].into_iter();
    assert_eq!(
        violated(&after(gone.chain(wait(12)))),
        [Rule::NoOwner],
        "there is no owner until the end"
    );
    let all_gone = [EventKind::Left { member: 1 }, EventKind::Left { member: 2 }].into_iter();
    assert_eq!(violated(&after(all_gone.chain(wait(12)))), [], "there are no members");
}

#[test]
fn only_records_delivered_since_the_reset_are_committed() {
    let first = owner(1, 1);
    assert_eq!(violated(&after([sent(2, first, 10), accepted(2)])), []);
    assert_eq!(violated(&after([sent(2, first, 11), accepted(2)])), [Rule::GroupSkip]);
    let second = owner(2, 3);
    let rest = |from| [assigned(second, from), delivered(second, from, 9), sent(2, second, 9)];
    let again = |from| after(reset().into_iter().chain(rest(from)).chain([accepted(2)]));
    assert_eq!(violated(&again(0)), []);
    assert_eq!(violated(&again(5)), [Rule::GroupSkip]);
    let [request, response] = reset();
    let between = [request, sent(2, first, 10), response, accepted(2)];
    assert_eq!(violated(&after(between)), [], "the commit can be older than the reset");
}

#[test]
fn a_member_resumes_only_if_there_was_no_other_owner() {
    let (other, returned) = (owner(2, 2), owner(3, 4));
    let rejoin = || [EventKind::Left { member: 1 }, joined(3)];
    let events = after(rejoin().into_iter().chain([resumed(returned, 10, 1)]));
    assert_eq!(violated(&events), []);
    let events = after([assigned(other, 5), joined(3), resumed(returned, 10, 1)]);
    assert_eq!(violated(&events), [Rule::WrongResume]);
    let events = after(reset().into_iter().chain(rejoin()).chain([resumed(returned, 10, 1)]));
    assert_eq!(violated(&events), [Rule::WrongResume]);
    let events = after(rejoin().into_iter().chain(reset()).chain([resumed(returned, 10, 1)]));
    assert_eq!(violated(&events), [], "the reset can be later than the assignment");
}

#[test]
fn at_the_end_all_records_are_delivered_and_committed() {
    let at = |committed, high_watermark| [FinalOffset { partition: 0, committed, high_watermark }];
    let violated = |last: [FinalOffset; 1]| check_events(&start(), &last).violated_rules();
    assert_eq!(violated(at(10, 10)), []);
    assert_eq!(violated(at(9, 10)), [Rule::NotCommitted]);
    assert_eq!(violated(at(12, 12)), [Rule::Undelivered]);
}
