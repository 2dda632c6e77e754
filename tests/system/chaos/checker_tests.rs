//! Tests of the checker: a valid history, and a violation of each rule.

use std::time::Duration;

use quipu_testing::workloads::checker::{BatchInfo, FinalState, Rule, check};
use quipu_testing::workloads::history::{AckLevel, Append, End, Event, Outcome, Poll};
use quipu_testing::workloads::value::Value;

const RECOVERY_MAX: Duration = Duration::from_secs(5);
const PARTITIONS: u32 = 2;

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn unknown() -> Outcome {
    Outcome::Unknown(String::new())
}

fn value(counter: u64) -> Value {
    Value { producer: 1, counter }
}

/// An append that starts at `ms` and takes 10 ms.
fn append(ms: u64, counters: std::ops::Range<u64>, outcome: Outcome) -> Append {
    Append {
        invoked: at(ms),
        ended: at(ms + 10),
        partition: 0,
        ack_level: AckLevel::Quorum,
        is_idempotent: true,
        values: counters.map(value).collect(),
        outcome,
    }
}

fn stored(ms: u64, counters: std::ops::Range<u64>, offset: u64) -> Append {
    let outcome = Outcome::Acknowledged(counters.clone().map(value).zip(offset..).collect());
    append(ms, counters, outcome)
}

fn poll(ms: u64, from: u64, counters: &[u64]) -> Poll {
    let records: Vec<_> = (from..).zip(counters.iter().map(|n| Some(value(*n)))).collect();
    let next = from + records.len() as u64;
    Poll {
        invoked: at(ms),
        ended: at(ms + 5),
        reader: 0,
        session: 0,
        host: Some(0),
        partition: 0,
        from,
        next,
        high_watermark: Some(next),
        log_start: Some(0),
        records,
    }
}

fn end(ms: u64, offset: u64) -> Event {
    Event::End(End { invoked: at(ms), ended: at(ms + 5), partition: 0, offset })
}

fn batch(base_offset: u64, crc: u32) -> BatchInfo {
    BatchInfo { base_offset, records: 3, append_time_ms: 0, leader_epoch: 1, crc }
}

fn last(ends: [u64; 2]) -> FinalState {
    let replicas = [1, 2, 3]
        .into_iter()
        .flat_map(|node| [((node, 0), vec![batch(0, 7), batch(3, 8)]), ((node, 1), Vec::new())]);
    FinalState { ends: ends.to_vec(), replicas: replicas.collect() }
}

/// Six records in two appends, and responses with all of them.
fn valid() -> Vec<Event> {
    vec![
        Event::Append(stored(0, 0..3, 0)),
        end(20, 3),
        Event::Append(stored(30, 3..6, 3)),
        Event::Poll(poll(50, 0, &[0, 1, 2, 3])),
        Event::Poll(poll(60, 4, &[4, 5])),
        end(70, 6),
    ]
}

#[track_caller]
fn expect(events: &[Event], last: &FinalState, rules: &[Rule]) {
    let report = check(events, PARTITIONS, Some(last), RECOVERY_MAX);
    let violated: Vec<_> = report.violated_rules().into_keys().collect();
    assert_eq!(violated, rules, "{report}");
}

/// Adds events to the valid history, and expects violations of `rules`.
#[track_caller]
fn expect_with(more: impl IntoIterator<Item = Event>, end: u64, rules: &[Rule]) {
    let events: Vec<_> = valid().into_iter().chain(more).collect();
    expect(&events, &last([end, 0]), rules);
}

/// The same response for another reader.
fn other_reader(poll: Poll) -> Event {
    Event::Poll(Poll { reader: 1, ..poll })
}

#[test]
fn a_valid_history_has_no_violations() {
    expect(&valid(), &last([6, 0]), &[]);
    let sent = Event::Append(append(80, 6..8, unknown()));
    expect_with([sent.clone()], 6, &[]);
    expect_with([sent, Event::Poll(poll(99, 6, &[6, 7]))], 8, &[]);
}

#[test]
fn acknowledged_records_must_exist_at_their_offsets() {
    expect(&valid()[..4], &last([4, 0]), &[Rule::Lost]);
    let moved = Event::Append(stored(90, 6..7, 7));
    let reads = Event::Poll(poll(110, 6, &[6, 7]));
    let other = Event::Append(append(90, 7..8, unknown()));
    expect_with([moved, reads, other], 8, &[Rule::Moved]);
}

#[test]
fn records_must_be_stored_once_and_in_order() {
    expect_with(
        [Event::Poll(poll(90, 6, &[5]))],
        7,
        &[Rule::Moved, Rule::Duplicate, Rule::Reordered],
    );
    let sent = Event::Append(append(80, 6..8, unknown()));
    expect_with([sent, Event::Poll(poll(99, 6, &[7, 6]))], 8, &[Rule::Reordered]);
}

#[test]
fn a_producer_without_idempotence_may_store_an_unacknowledged_record_twice() {
    let sent = Append { is_idempotent: false, ..append(80, 6..7, unknown()) };
    expect_with([Event::Append(sent), Event::Poll(poll(99, 6, &[6, 6]))], 8, &[]);
}

#[test]
fn all_readers_must_see_the_same_records() {
    let other = other_reader(poll(90, 0, &[0, 2]));
    let rules = [Rule::Lost, Rule::Duplicate, Rule::Inconsistent, Rule::Reordered];
    expect_with([other], 6, &rules);
}

#[test]
fn responses_must_continue_without_gaps() {
    let events = [Event::Append(stored(0, 0..3, 0)), Event::Poll(poll(50, 0, &[0, 1, 2]))];
    expect(&events, &last([5, 0]), &[Rule::Gap]);
    let skipping = other_reader(Poll { next: 3, ..poll(90, 1, &[1]) });
    expect_with([skipping], 6, &[Rule::Skip]);
    expect_with([Event::Poll(poll(90, 5, &[5]))], 6, &[Rule::Regress]);
}

#[test]
fn rejected_and_unknown_records_must_not_exist() {
    let rejected = Event::Append(append(80, 6..7, Outcome::Rejected(String::new())));
    expect_with([rejected, Event::Poll(poll(99, 6, &[6]))], 7, &[Rule::Rejected]);
    expect_with([Event::Poll(poll(99, 6, &[6]))], 7, &[Rule::Phantom]);
    let damaged = Poll { records: vec![(0, None)], ..poll(99, 0, &[0]) };
    expect_with([other_reader(damaged)], 6, &[Rule::Phantom]);
    let elsewhere = Append { partition: 1, ..append(80, 6..7, unknown()) };
    let events = [Event::Append(elsewhere), Event::Poll(poll(99, 6, &[6]))];
    expect_with(events, 7, &[Rule::Phantom]);
}

#[test]
fn readers_must_see_only_committed_records() {
    let beyond = Poll { high_watermark: Some(1), ..poll(90, 0, &[0, 1]) };
    expect_with([other_reader(beyond)], 6, &[Rule::Dirty]);
    let lost = Event::Append(append(80, 6..7, unknown()));
    expect_with([lost, Event::Poll(poll(99, 6, &[6]))], 6, &[Rule::Dirty]);
}

#[test]
fn later_calls_must_see_the_results_of_earlier_ones() {
    let sent = Append { is_idempotent: false, ..append(80, 6..7, unknown()) };
    let early = Append { is_idempotent: false, ..stored(100, 7..8, 6) };
    let late = Append { is_idempotent: false, ..stored(80, 8..9, 7) };
    let reads = Event::Poll(poll(120, 6, &[7, 8]));
    let all = [Event::Append(sent), Event::Append(late), Event::Append(early), reads];
    expect_with(all, 8, &[Rule::RealTime]);
    expect_with([end(90, 5)], 6, &[Rule::Stale, Rule::Regress]);
}

#[test]
fn offsets_of_a_reader_must_not_decrease() {
    let again = |from, end| Poll { high_watermark: Some(end), ..poll(90, from, &[]) };
    expect_with([Event::Poll(again(6, 5))], 6, &[Rule::Regress]);
    let any_replica = Poll { host: None, ..again(6, 5) };
    expect_with([Event::Poll(any_replica)], 6, &[]);
}

#[test]
fn replicas_must_be_equal() {
    let mut differing = last([6, 0]);
    differing.replicas.insert((2, 0), vec![batch(0, 7), batch(3, 9)]);
    expect(&valid(), &differing, &[Rule::Diverged]);
    let mut short = last([6, 0]);
    short.replicas.insert((3, 0), vec![batch(0, 7)]);
    expect(&valid(), &short, &[Rule::Diverged]);
}

#[test]
fn partitions_must_make_progress_after_the_faults() {
    let recovered = |took, stuck| Event::Recovered { at: at(90), took: at(took), stuck };
    expect_with([recovered(4_000, Vec::new())], 6, &[]);
    expect_with([recovered(6_000, Vec::new())], 6, &[Rule::Stuck]);
    expect_with([recovered(4_000, vec![1])], 6, &[Rule::Stuck]);
    let exit = Event::Violation { at: at(9), violation: "a node exited".to_owned() };
    expect_with([exit], 6, &[Rule::Other]);
}
