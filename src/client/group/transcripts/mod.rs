//! Replays `proto/transcripts` in virtual time. The README there defines each step.
//!
//! This file plays the application. Where [`GroupConsumer`](super::GroupConsumer) would wait, it
//! makes the same calls of the [`Member`] after each tick.

mod format;
mod node;
mod task;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use quipu_protocol::tls::Token;
use tempfile::NamedTempFile;
use tokio::sync::Semaphore;

use self::format::{ByPartition, Commits, Feature, Notice, Options, Step, Transcript};
use self::node::{Entry, Node, TOPIC};
use self::task::{Surroundings, Task};
use super::commits::{CommitRequest, Waiter};
use super::member::{Batch, Member};
use super::{
    Assigned, Commit, GroupConsumerConfig, GroupEvent, LEAVE_TIMEOUT, Shared, TopicPartition,
};
use crate::bearer::Bearer;
use crate::{Error, Event, Gap};

/// A consumer reports nothing when it is closed, and a pipeline's transactions need a server.
const MISSING: [Feature; 2] = [Feature::RevokeAtStop, Feature::Transform];
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
const TICK: Duration = Duration::from_millis(10);

#[test]
fn the_member_follows_all_transcripts() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/transcripts");
    let mut passed = 0;
    let mut failed = BTreeSet::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        let name = path.file_stem().unwrap().display().to_string();
        let transcript: Transcript = serde_json::from_slice(&fs::read(&path).unwrap())
            .unwrap_or_else(|error| panic!("{name}: {error}"));
        if transcript.needs.iter().any(|feature| MISSING.contains(feature)) {
            continue;
        }
        let mut number = 0;
        let replay = std::panic::AssertUnwindSafe(|| replay(&transcript, &mut number));
        if catch_unwind(replay).is_ok() {
            passed += 1;
        } else {
            println!("{name} has failed at step {number}: {}", transcript.about);
            failed.insert(name);
        }
    }
    assert!(failed.is_empty(), "{passed} transcripts have passed, but not {failed:#?}");
    assert!(passed > 0, "there are no transcripts");
}

/// Replays a transcript. `number` counts its steps.
fn replay(transcript: &Transcript, number: &mut usize) {
    let mut replayer = Replayer::new(transcript.options);
    for mut fields in transcript.steps.iter().cloned() {
        *number += 1;
        let within_ms = fields.remove("within_ms").map_or(40_000, |ms| ms.as_u64().unwrap());
        replayer.deadline = replayer.now + Duration::from_millis(within_ms);
        replayer.step(serde_json::from_value(fields.into()).unwrap());
        replayer.settle();
    }
    assert!(replayer.unclaimed.is_none(), "no step has claimed {:?}", replayer.unclaimed);
}

/// What the application receives.
#[derive(Debug, Clone)]
enum Delivery {
    /// Partitions and offsets.
    Records(Vec<(u32, u64)>),
    Gap(Gap),
    Notice(Notice, Vec<TopicPartition>),
    Error(Error),
}

struct Replayer {
    options: Options,
    now: Instant,
    /// The time at which the current step fails.
    deadline: Instant,
    node: Node,
    shared: Shared,
    task: Task,
    token_file: NamedTempFile,
    bearer: Bearer,
    is_waiting: bool,
    unclaimed: Option<Delivery>,
    claimed: Option<Delivery>,
    /// The records that the current consumer has returned.
    received: Vec<(u32, u64)>,
}

impl Replayer {
    fn new(options: Options) -> Self {
        let now = Instant::now();
        let token_file = NamedTempFile::new().unwrap();
        renew_token(&token_file);
        let bearer = Bearer::new(&Token::read(&token_file).unwrap(), CLIENT_TIMEOUT, now);
        let mut replayer = Self {
            options,
            now,
            deadline: now,
            node: Node::default(),
            shared: consumer(options, now),
            task: Task::Stopped,
            token_file,
            bearer,
            is_waiting: true,
            unclaimed: None,
            claimed: None,
            received: Vec::new(),
        };
        replayer.settle();
        replayer
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Take { records } => self.take(&records),
            Step::Notice { kind, partition, from, to, start } => {
                match self.claim() {
                    Delivery::Gap(gap) => assert_eq!(
                        (Notice::Gap, gap.partition, Some(gap.from_offset), Some(gap.to_offset)),
                        (kind, partition, from, to)
                    ),
                    Delivery::Notice(found, names) => {
                        assert_eq!((found, names), (kind, vec![name(partition)]));
                    }
                    other => panic!("expected a notice, got {other:?}"),
                }
                if let Some(start) = start {
                    self.node.log(partition).chosen_start = start;
                    self.shared.member().start_at(&name(partition), start).unwrap();
                }
            }
            Step::Error { reason } => match self.claim() {
                Delivery::Error(error) => assert_eq!(error.reason().name(), reason),
                other => panic!("expected an error, got {other:?}"),
            },
            Step::Idle { ms } => {
                self.ask();
                self.wait(ms);
                assert!(self.unclaimed.is_none(), "expected nothing, got {:?}", self.unclaimed);
            }
            Step::Commit { partition, offset, fails } => {
                let committed = self.commit(partition.zip(offset));
                assert_eq!(committed.is_err(), fails == Some(true), "{committed:?}");
            }
            Step::Stop {} => {
                self.finish();
                self.close();
            }
            Step::Fail {} => self.close(),
            Step::Retry { max_records } => {
                // The next call of the same consumer would mark the failed record as processed.
                self.close();
                self.options.max_records = max_records.or(self.options.max_records);
                self.shared = consumer(self.options, self.now);
                self.received.clear();
                self.is_waiting = true;
            }
            Step::RenewToken {} => renew_token(&self.token_file),
            Step::Wait { ms } => self.wait(ms),
            Step::Append { partition, records, next } => {
                let next = next.unwrap_or_else(|| records.last().unwrap() + 1);
                self.node.append(partition, Entry::Records { offsets: records, next });
            }
            Step::Gap { partition, from, to } => {
                self.node.append(partition, Entry::Gap { from, to });
            }
            Step::Assign { partition, committed, resumable } => {
                self.node.assign(partition, committed, resumable == Some(true));
            }
            Step::Revoke { partition } => self.node.revoke(partition),
            Step::Lose { partition } => self.node.lose(partition),
            Step::Expel {} => self.node.expel(),
            Step::End { code: None, .. } => self.node.end(node::broken()),
            Step::End { code: Some(code), reason } => {
                self.node.end(node::status(code, &reason.unwrap()));
            }
            Step::DropRequests {} => self.node.drop_requests(false),
            Step::Freeze {} => self.node.drop_requests(true),
            Step::Down {} => self.node.is_down = true,
            Step::Up {} => self.node.is_down = false,
            Step::ExpireToken {} => self.node.expire_token(),
            Step::RecreateGroup {} => self.node.recreate_group(),
            Step::ExpectCommitted { offsets } => {
                for (partition, offset) in offsets {
                    let committed = self.node.log(partition.parse().unwrap()).committed;
                    assert_eq!(committed, offset, "the committed offset of partition {partition}");
                }
            }
            Step::ExpectReleased { partition } => assert!(self.node.is_released(partition)),
            Step::ExpectKept { partition } => assert!(!self.node.is_released(partition)),
            Step::ExpectConnected {} => assert!(self.node.is_connected()),
            Step::ExpectAbsent {} => assert!(!self.node.is_connected()),
            Step::ExpectLeft {} => assert!(!self.node.is_connected() && self.node.has_left),
        }
    }

    fn take(&mut self, expected: &ByPartition<Vec<u64>>) {
        let count: usize = expected.values().map(Vec::len).sum();
        let mut taken = Vec::new();
        while taken.len() < count {
            match self.claim() {
                Delivery::Records(records) => taken.extend(records),
                other => panic!("expected records, got {other:?}"),
            }
            if self.options.max_records.is_some() {
                break;
            }
        }
        let mut found: ByPartition<Vec<u64>> = BTreeMap::new();
        for (partition, offset) in taken {
            found.entry(partition.to_string()).or_default().push(offset);
        }
        assert_eq!(found, *expected);
    }

    /// Commits a record, or all that were received.
    fn commit(&mut self, record: Option<(u32, u64)>) -> Result<(), Error> {
        for &(partition, offset) in &self.received {
            if record.is_none_or(|last| last.0 == partition && offset <= last.1) {
                self.node.log(partition).processed.insert(offset);
            }
        }
        let requests = match record {
            Some((partition, offset)) => {
                vec![(name(partition), CommitRequest::new(offset + 1, String::new()))]
            }
            None => {
                let mut member = self.shared.member();
                member.finish(self.now);
                member.all_done()
            }
        };
        for (at, request) in requests {
            let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
            let (waiter, mut outcome) = Waiter::new(permit);
            self.shared.member().commit(self.now, &at, request, Some(waiter))?;
            self.task.ensure_running(self.now);
            self.until(|_| (&mut outcome).now_or_never())?;
        }
        Ok(())
    }

    fn close(&mut self) {
        assert!(self.unclaimed.is_none(), "no step has claimed {:?}", self.unclaimed);
        self.is_waiting = false;
        self.claimed = None;
        self.shared.member().leave(self.now, true);
        let end = self.now + LEAVE_TIMEOUT;
        self.until(|replayer| (replayer.task.is_stopped() || replayer.now >= end).then_some(()));
        self.task = Task::Stopped;
        self.node.close();
    }

    fn claim(&mut self) -> Delivery {
        self.ask();
        let delivery = self.until(|replayer| replayer.unclaimed.take());
        self.claimed.insert(delivery).clone()
    }

    fn ask(&mut self) {
        if self.unclaimed.is_none() {
            self.finish();
            self.is_waiting = true;
            self.settle();
        }
    }

    /// Finishes the claimed delivery.
    fn finish(&mut self) {
        match self.claimed.take() {
            None => return,
            Some(Delivery::Records(records)) if self.options.commits == Commits::Auto => {
                for (partition, offset) in records {
                    self.node.log(partition).processed.insert(offset);
                }
            }
            Some(Delivery::Gap(gap)) => {
                self.node.log(gap.partition).processed.insert(gap.from_offset);
            }
            Some(_) => {}
        }
        self.shared.member().finish(self.now);
    }

    fn wait(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        while self.now < end {
            self.tick();
        }
    }

    fn until<T>(&mut self, mut result: impl FnMut(&mut Self) -> Option<T>) -> T {
        self.settle();
        loop {
            if let Some(result) = result(self) {
                return result;
            }
            assert!(self.now < self.deadline, "the step takes too long");
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.now += TICK;
        self.node.on_tick(self.now);
        self.settle();
    }

    /// Runs the task and the application until neither can proceed.
    fn settle(&mut self) {
        loop {
            let Self { now, shared, node, bearer, .. } = self;
            let mut around = Surroundings { now: *now, shared, node, bearer };
            if !self.task.proceed(&mut around) && !self.receive() {
                return;
            }
        }
    }

    /// Lets a waiting application look for a delivery. Returns false if nothing has changed.
    fn receive(&mut self) -> bool {
        if !self.is_waiting {
            return false;
        }
        let mut member = self.shared.member();
        let Some(delivery) = next_delivery(&mut member, self.options, self.now) else {
            let was_stopped = self.task.is_stopped();
            self.task.ensure_running(self.now);
            return was_stopped;
        };
        match &delivery {
            Delivery::Notice(..) if !self.options.callbacks => {
                member.finish(self.now);
                return true;
            }
            Delivery::Records(records) => self.received.extend(records),
            Delivery::Notice(..) | Delivery::Gap(_) | Delivery::Error(_) => {}
        }
        self.unclaimed = Some(delivery);
        self.is_waiting = false;
        true
    }
}

fn consumer(options: Options, now: Instant) -> Shared {
    let mut config = GroupConsumerConfig::new("billing");
    if options.commits == Commits::Manual {
        config.commit = Commit::Manual;
    }
    let timeout_ms = options.processing_timeout_ms.unwrap_or(60_000);
    config.processing_timeout = Some(Duration::from_millis(timeout_ms));
    Shared::new(Member::new(config, CLIENT_TIMEOUT, now))
}

fn next_delivery(member: &mut Member, options: Options, now: Instant) -> Option<Delivery> {
    let event = match options.max_records {
        None => member.next_event(now),
        Some(_) => member.next_notice(now),
    };
    if let Some(event) = event {
        return Some(match event {
            GroupEvent::Record(record) => {
                Delivery::Records(vec![(record.partition, record.offset)])
            }
            GroupEvent::Gap(gap) => Delivery::Gap(gap),
            GroupEvent::Assigned(assigned) => {
                Delivery::Notice(Notice::Assigned, assigned.iter().map(Assigned::name).collect())
            }
            GroupEvent::Revoked(revoked) => Delivery::Notice(Notice::Revoked, revoked.partitions),
            GroupEvent::Lost(lost) => Delivery::Notice(Notice::Lost, lost.partitions),
        });
    }
    let wait_max = Duration::from_millis(options.max_wait_ms);
    if let Some(records_max) = options.max_records
        && let Batch::Ready(events) = member.next_batch(now, records_max, wait_max)
    {
        let place = |event| match event {
            Event::Record(record) => (record.partition, record.offset),
            Event::Gap(gap) => panic!("the replayer cannot report a gap in a batch: {gap:?}"),
        };
        return Some(Delivery::Records(events.into_iter().map(place).collect()));
    }
    member.take_error().map(Delivery::Error)
}

fn name(partition: u32) -> TopicPartition {
    TopicPartition { topic: TOPIC.into(), partition }
}

fn renew_token(file: &NamedTempFile) {
    fs::write(file, Token::random("shop").reveal()).unwrap();
}
