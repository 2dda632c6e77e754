//! A model test of a group member with random events. The member commits only processed records,
//! skips no record, and returns no record twice while it keeps the partition.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use proptest::prelude::*;
use quipu_protocol::proto::v1::assignment_commit_outcome::Outcome;
use quipu_protocol::proto::v1::consume_request::Message;
use quipu_protocol::proto::v1::consume_response::Message as ServerMessage;
use quipu_protocol::proto::v1::{
    Assignment, AssignmentCommitOutcome, ConsumeAssigned, ConsumeCommit, ConsumeCommitted,
    ConsumeData, ConsumeJoin, ConsumeJoined, ConsumeLost, ConsumeRevoke,
};
use tokio::sync::Semaphore;

use super::commits::{CommitRequest, Waiter};
use super::config::{Commit, GroupConsumerConfig};
use super::event::{GroupEvent, TopicPartition};
use super::member::Member;
use crate::{ErrorDetail, Event, Record};

const PARTITIONS: u32 = 3;

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The server sends records of a partition.
    Send(u32, u64),
    /// The application requests an event.
    Next,
    /// The clock advances by milliseconds.
    Wait(u64),
    /// The server answers the oldest unanswered commit.
    Answer,
    Revoke(u32),
    Lose(u32),
    /// The stream breaks, and the member joins again. With `true`, the server resumes its
    /// partitions.
    Cut(bool),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0..PARTITIONS, 0..5_u64).prop_map(|(at, count)| Step::Send(at, count)),
        8 => Just(Step::Next),
        3 => (0..2_000_u64).prop_map(Step::Wait),
        3 => Just(Step::Answer),
        1 => (0..PARTITIONS).prop_map(Step::Revoke),
        1 => (0..PARTITIONS).prop_map(Step::Lose),
        1 => any::<bool>().prop_map(Step::Cut),
    ];
    prop::collection::vec(step, 1..120)
}

/// The state of a partition at the server and in the application.
#[derive(Debug, Default, Clone)]
struct Expected {
    /// The assignment id, while the partition is assigned to the member.
    assignment: Option<u64>,
    /// The offset after the last sent record.
    sent: u64,
    /// The committed offset.
    committed: u64,
    /// The offset after the last record that the application took in this assignment.
    delivered: u64,
    /// The offset after the last processed record.
    processed: u64,
    /// The time by which the member has to release the revoked partition.
    revoked: Option<Instant>,
}

/// A simulated server and application with the member.
struct World {
    member: Member,
    now: Instant,
    expected: Vec<Expected>,
    last_assignment: u64,
    unanswered: VecDeque<ConsumeCommit>,
    /// The record that the application processes: its partition and the offset after it.
    in_processing: Option<(u32, u64)>,
}

impl World {
    fn new() -> Self {
        let commit = Commit::Auto(Duration::from_millis(500));
        let config = GroupConsumerConfig { commit, ..GroupConsumerConfig::new("g") };
        let now = Instant::now();
        let member = Member::new(config, Duration::from_secs(30), now);
        let expected = vec![Expected::default(); PARTITIONS as usize];
        let mut world = Self {
            member,
            now,
            expected,
            last_assignment: 0,
            unanswered: VecDeque::new(),
            in_processing: None,
        };
        world.join(true);
        world
    }

    fn receive(&mut self, message: ServerMessage) -> Result<(), ErrorDetail> {
        self.member.on_activity(self.now).unwrap();
        self.member.on_response(self.now, message)
    }

    fn join(&mut self, resumes: bool) {
        let ConsumeJoin { positions, .. } = self.member.begin(self.now);
        self.receive(ServerMessage::Joined(ConsumeJoined {
            member_id: "m".into(),
            session_timeout_ms: 60_000,
            heartbeat_interval_ms: 20_000,
            disconnect_timeout_ms: 60_000,
            ..Default::default()
        }))
        .unwrap();
        for partition in 0..PARTITIONS {
            let position = positions
                .iter()
                .find(|position| position.partition == partition)
                .map(|position| position.next_offset);
            self.assign(partition, position.filter(|_| resumes)).unwrap();
        }
    }

    fn assign(&mut self, partition: u32, resumed: Option<u64>) -> Result<(), ErrorDetail> {
        self.last_assignment += 1;
        let expected = &mut self.expected[partition as usize];
        expected.assignment = Some(self.last_assignment);
        expected.revoked = None;
        let next_offset = resumed.unwrap_or(expected.committed);
        expected.sent = next_offset;
        if resumed.is_none() {
            expected.delivered = next_offset;
            expected.processed = next_offset;
        }
        self.receive(ServerMessage::Assigned(ConsumeAssigned {
            warning: String::new(),
            assignments: vec![Assignment {
                assignment_id: self.last_assignment,
                topic: "t".into(),
                topic_id: "id".into(),
                partition,
                next_offset,
                resumed: resumed.is_some(),
                ..Default::default()
            }],
        }))
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Send(partition, count) => self.send(partition, count),
            Step::Next => self.next(),
            Step::Wait(ms) => {
                self.now += Duration::from_millis(ms);
                self.member.on_activity(self.now).unwrap();
                self.member.on_timer(self.now).unwrap();
            }
            Step::Answer => self.answer(),
            Step::Revoke(partition) => {
                let expected = &mut self.expected[partition as usize];
                if expected.revoked.is_some() {
                    return;
                }
                expected.revoked = Some(self.now + Duration::from_millis(900));
                let assignments = expected.assignment.into_iter().collect();
                self.receive(ServerMessage::Revoke(ConsumeRevoke {
                    assignment_ids: assignments,
                    deadline_ms: 1_000,
                }))
                .unwrap();
            }
            Step::Lose(partition) => {
                let expected = &mut self.expected[partition as usize];
                let assignments = expected.assignment.take().into_iter().collect();
                self.receive(ServerMessage::Lost(ConsumeLost {
                    assignment_ids: assignments,
                    reason: 1,
                }))
                .unwrap();
                self.assign(partition, None).unwrap();
            }
            Step::Cut(resumes) => {
                self.unanswered.clear();
                self.member.on_disconnect(self.now);
                self.join(resumes);
            }
        }
        while let Some(message) = self.member.next_request(self.now) {
            self.on_request(message);
        }
    }

    fn send(&mut self, partition: u32, count: u64) {
        let expected = &mut self.expected[partition as usize];
        let Some(assignment) = expected.assignment else { return };
        let first = expected.sent;
        expected.sent += count;
        let next_offset = expected.sent;
        let Some(source) = self.member.source(assignment) else { return };
        assert_eq!(source.from, first, "records arrive without gaps");
        let record = |offset| {
            Event::Record(Record { topic: "t".into(), partition, offset, ..Record::default() })
        };
        let events = (first..next_offset).map(record).collect();
        let data = ConsumeData {
            assignment_id: assignment,
            next_offset,
            credit_used_bytes: 10,
            ..ConsumeData::default()
        };
        self.member.on_data(&source, &data, events);
    }

    fn next(&mut self) {
        self.member.finish(self.now);
        if let Some((partition, next_offset)) = self.in_processing.take() {
            let expected = &mut self.expected[partition as usize];
            if expected.delivered >= next_offset {
                expected.processed = expected.processed.max(next_offset);
            }
        }
        match self.member.next_event(self.now) {
            Some(GroupEvent::Record(record)) => {
                let expected = &mut self.expected[record.partition as usize];
                assert_eq!(record.offset, expected.delivered, "partition {}", record.partition);
                expected.delivered = record.offset + 1;
                self.in_processing = Some((record.partition, expected.delivered));
            }
            Some(GroupEvent::Gap(gap)) => {
                panic!("the server sent no gap, but the member returned {gap:?}")
            }
            Some(GroupEvent::Assigned(_) | GroupEvent::Revoked(_) | GroupEvent::Lost(_)) | None => {
            }
        }
    }

    fn on_request(&mut self, message: Message) {
        match message {
            Message::Commit(commit) => {
                for offset in &commit.offsets {
                    let is_same =
                        |expected: &&Expected| expected.assignment == Some(offset.assignment_id);
                    let expected = self
                        .expected
                        .iter()
                        .find(is_same)
                        .expect("only assigned partitions are committed");
                    let next = offset.next_offset;
                    let processed = expected.processed;
                    assert!(
                        next <= processed,
                        "offset {next} was committed, but only {processed} was processed"
                    );
                }
                self.unanswered.push_back(commit);
            }
            Message::RevokeAck(released) => {
                for assignment in released.assignment_ids {
                    let of = |expected: &Expected| expected.assignment == Some(assignment);
                    let waits = |offset: &ConsumeCommit| {
                        offset.offsets.iter().any(|offset| offset.assignment_id == assignment)
                    };
                    let partition = self
                        .expected
                        .iter()
                        .position(of)
                        .expect("only assigned partitions are released");
                    let is_overdue = self.expected[partition].revoked <= Some(self.now);
                    let is_unanswered = self.unanswered.iter().any(waits);
                    assert!(
                        is_overdue || !is_unanswered,
                        "the partition was released before its commit had an outcome"
                    );
                    self.assign(partition as u32, None).unwrap();
                }
            }
            _ => {}
        }
    }

    fn answer(&mut self) {
        let Some(commit) = self.unanswered.pop_front() else { return };
        let mut outcomes = Vec::new();
        for offset in &commit.offsets {
            let is_same =
                |expected: &&mut Expected| expected.assignment == Some(offset.assignment_id);
            if let Some(expected) = self.expected.iter_mut().find(is_same) {
                expected.committed = expected.committed.max(offset.next_offset);
            }
            outcomes.push(AssignmentCommitOutcome {
                assignment_id: offset.assignment_id,
                outcome: Some(Outcome::NextOffset(offset.next_offset)),
            });
        }
        let request_id = commit.request_id;
        self.receive(ServerMessage::Committed(ConsumeCommitted { request_id, outcomes })).unwrap();
    }
}

proptest! {
    #[test]
    fn only_processed_records_are_committed_and_none_is_skipped(steps in steps()) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
    }
}

#[test]
fn a_partition_resumed_after_dropped_records_is_rejected() {
    let mut world = World::new();
    world.member.on_disconnect(world.now);
    world.member.begin(world.now);
    world.member.on_removed();
    let failure = world.assign(0, Some(5)).unwrap_err();
    assert!(failure.message.contains("an offset that the member has dropped"), "{failure}");
}

#[test]
fn a_due_timer_is_not_postponed_by_further_messages() {
    let mut world = World::new();
    world.step(Step::Wait(0));
    let later = world.now + Duration::from_secs(1);
    assert!(world.member.wake_at(later) <= later, "the automatic commit is due");
}

#[test]
fn a_commit_does_not_time_out_while_its_response_is_behind_records() {
    let mut world = World::new();
    let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
    let (waiter, mut outcome) = Waiter::new(permit);
    let at = TopicPartition { topic: "t".into(), partition: 0 };
    world
        .member
        .commit(world.now, &at, CommitRequest::new(0, String::new()), Some(waiter))
        .unwrap();
    for _ in 0..5 {
        world.step(Step::Wait(20_000));
        world.member.commits.on_records(world.now);
    }
    assert!((&mut outcome).now_or_never().is_none(), "the commit has timed out");
    world.step(Step::Wait(30_000));
    assert!(outcome.now_or_never().unwrap().is_err());
}
