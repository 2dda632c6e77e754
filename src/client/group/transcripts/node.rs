//! The node of the transcripts. It checks that no commit skips a record.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use quipu_protocol::batch::{self, BatchBuilder, Codec, Limits, payload_crc};
use quipu_protocol::proto::v1::assignment_commit_outcome::Outcome;
use quipu_protocol::proto::v1::consume_request::Message as Request;
use quipu_protocol::proto::v1::consume_response::Message as Response;
use quipu_protocol::proto::v1::{self as api, ErrorReason};

use super::format::Code;
use crate::ErrorDetail;
use crate::bearer::Authorization;

pub(super) const TOPIC: &str = "orders";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Node {
    logs: BTreeMap<u32, Log>,
    stream: Option<Stream>,
    /// What the member has not read yet. An error ends its stream.
    pub(super) outbox: VecDeque<Result<Response, ErrorDetail>>,
    /// The last assignment id and generation.
    counter: u64,
    expulsions: u64,
    recreations: u64,
    expired_tokens: Vec<Authorization>,
    pub(super) is_down: bool,
    /// True if the last stream has ended with `leave`.
    pub(super) has_left: bool,
}

#[derive(Debug, Default)]
pub(super) struct Log {
    entries: Vec<Entry>,
    pub(super) committed: u64,
    /// The offsets of processed records, and the first offsets of processed gaps.
    pub(super) processed: BTreeSet<u64>,
    /// The first offset that the application has chosen.
    pub(super) chosen_start: u64,
    is_granted: bool,
    /// Positions up to this generation cannot be resumed.
    stale_generation: u64,
    /// The latest assignment.
    assignment: Assignment,
}

/// The content of one message.
#[derive(Debug)]
pub(super) enum Entry {
    Records { offsets: Vec<u64>, next: u64 },
    Gap { from: u64, to: u64 },
}

#[derive(Debug, Default)]
struct Assignment {
    id: u64,
    /// The offset after all that was sent.
    reached: u64,
    is_sending: bool,
    /// True if it belongs to the open stream, and is neither lost nor acknowledged.
    accepts_commits: bool,
    is_acknowledged: bool,
}

#[derive(Debug)]
struct Stream {
    join: api::ConsumeJoin,
    token: Authorization,
    heartbeat_at: Instant,
    drops_requests: bool,
    is_frozen: bool,
}

impl Node {
    pub(super) fn log(&mut self, partition: u32) -> &mut Log {
        self.logs.entry(partition).or_default()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    pub(super) fn join(&mut self, now: Instant, join: api::ConsumeJoin, token: Authorization) {
        self.close();
        self.outbox.clear();
        if self.is_down {
            return self.outbox.push_back(Err(broken()));
        }
        if self.expired_tokens.contains(&token) {
            return self.outbox.push_back(Err(invalid_token()));
        }
        if join.member_id != self.member_id() {
            self.expel();
        }
        self.has_left = false;
        let heartbeat_at = now + HEARTBEAT_INTERVAL;
        self.stream =
            Some(Stream { join, token, heartbeat_at, drops_requests: false, is_frozen: false });
        self.send(Response::Joined(api::ConsumeJoined {
            group_id: format!("group-{}", self.recreations),
            member_id: self.member_id(),
            session_timeout_ms: 9_000,
            heartbeat_interval_ms: 3_000,
            disconnect_timeout_ms: 3_000,
        }));
        let granted = self.logs.iter().filter(|(_, log)| log.is_granted);
        let granted: Vec<u32> = granted.map(|(partition, _)| *partition).collect();
        for partition in granted {
            self.send_assignment(partition);
        }
    }

    pub(super) fn on_request(&mut self, request: Request) {
        if self.stream.as_ref().is_none_or(|stream| stream.drops_requests) {
            return;
        }
        match request {
            Request::Start(start) => {
                let Some(partition) = self.partition_of(start.assignment_id) else { return };
                let log = self.log(partition);
                log.assignment.reached = start.next_offset.unwrap_or(log.assignment.reached);
                log.assignment.is_sending = log.is_granted;
                self.send_records(partition);
            }
            Request::Commit(api::ConsumeCommit { request_id, offsets }) => {
                let outcomes = offsets.iter().map(|offset| self.commit(offset)).collect();
                self.send(Response::Committed(api::ConsumeCommitted { request_id, outcomes }));
            }
            Request::RevokeAck(released) => {
                for id in released.assignment_ids {
                    let Some(partition) = self.partition_of(id) else { continue };
                    let assignment = &mut self.log(partition).assignment;
                    assignment.accepts_commits = false;
                    assignment.is_acknowledged = true;
                }
            }
            Request::Leave(_) => {
                self.expel();
                self.close();
                self.has_left = true;
            }
            Request::Credit(_) | Request::Pause(_) | Request::Resume(_) | Request::Heartbeat(_) => {
            }
            Request::Join(_) | Request::Assign(_) => panic!("a second first request: {request:?}"),
        }
    }

    pub(super) fn on_tick(&mut self, now: Instant) {
        if let Some(stream) = &mut self.stream
            && stream.heartbeat_at <= now
        {
            stream.heartbeat_at = now + HEARTBEAT_INTERVAL;
            self.send(Response::Heartbeat(api::ConsumeHeartbeat::default()));
        }
    }

    pub(super) fn append(&mut self, partition: u32, entry: Entry) {
        self.log(partition).entries.push(entry);
        self.send_records(partition);
    }

    pub(super) fn assign(&mut self, partition: u32, committed: Option<u64>, is_resumable: bool) {
        let generation = self.counter;
        let log = self.log(partition);
        log.is_granted = true;
        log.committed = committed.unwrap_or(log.committed);
        if !is_resumable {
            log.stale_generation = generation;
        }
        self.send_assignment(partition);
    }

    pub(super) fn revoke(&mut self, partition: u32) {
        let assignment_ids = vec![self.withdraw(partition).id];
        self.send(Response::Revoke(api::ConsumeRevoke { assignment_ids, deadline_ms: 60_000 }));
    }

    pub(super) fn lose(&mut self, partition: u32) {
        let assignment = self.withdraw(partition);
        assignment.accepts_commits = false;
        let assignment_ids = vec![assignment.id];
        let reason = api::LostReason::Reassigned.into();
        self.send(Response::Lost(api::ConsumeLost { assignment_ids, reason }));
    }

    pub(super) fn is_released(&mut self, partition: u32) -> bool {
        let log = self.log(partition);
        log.assignment.is_acknowledged || log.committed >= log.assignment.reached
    }

    pub(super) fn expel(&mut self) {
        self.expulsions += 1;
        for log in self.logs.values_mut() {
            log.stale_generation = self.counter;
        }
    }

    pub(super) fn recreate_group(&mut self) {
        self.recreations += 1;
        self.expel();
    }

    pub(super) fn drop_requests(&mut self, freezes: bool) {
        let stream = self.stream.as_mut().expect("a stream is open");
        stream.drops_requests = true;
        stream.is_frozen |= freezes;
    }

    pub(super) fn expire_token(&mut self) {
        self.expired_tokens.push(self.stream.as_ref().expect("a stream is open").token.clone());
        self.end(invalid_token());
    }

    pub(super) fn end(&mut self, failure: ErrorDetail) {
        if self.is_connected() {
            self.outbox.push_back(Err(failure));
            self.close();
        }
    }

    pub(super) fn close(&mut self) {
        self.stream = None;
        for log in self.logs.values_mut() {
            log.assignment.is_sending = false;
            log.assignment.accepts_commits = false;
        }
    }

    fn member_id(&self) -> String {
        format!("member-{}", self.expulsions)
    }

    fn partition_of(&self, id: u64) -> Option<u32> {
        let is_same = |log: &Log| log.assignment.id == id && log.assignment.accepts_commits;
        self.logs.iter().find(|(_, log)| is_same(log)).map(|(partition, _)| *partition)
    }

    fn withdraw(&mut self, partition: u32) -> &mut Assignment {
        let log = self.log(partition);
        log.is_granted = false;
        log.assignment.is_sending = false;
        &mut log.assignment
    }

    fn commit(&mut self, commit: &api::AssignmentCommit) -> api::AssignmentCommitOutcome {
        let outcome = match self.partition_of(commit.assignment_id) {
            Some(partition) => Outcome::NextOffset(self.log(partition).commit(commit.next_offset)),
            None => Outcome::Error(api::ErrorDetail {
                code: tonic::Code::FailedPrecondition.into(),
                reason: ErrorReason::PartitionNotAssigned.into(),
                ..Default::default()
            }),
        };
        api::AssignmentCommitOutcome { assignment_id: commit.assignment_id, outcome: Some(outcome) }
    }

    fn send(&mut self, response: Response) {
        if self.stream.as_ref().is_some_and(|stream| !stream.is_frozen) {
            self.outbox.push_back(Ok(response));
        }
    }

    fn send_assignment(&mut self, partition: u32) {
        let Some(Stream { join, .. }) = &mut self.stream else { return };
        let log = self.logs.entry(partition).or_default();
        let position = join.positions.extract_if(.., |at| at.partition == partition).next();
        let resumed = position.filter(|at| at.generation > log.stale_generation);
        let next_offset = resumed.as_ref().map_or(log.committed, |at| at.next_offset);
        self.counter += 1;
        log.assignment = Assignment {
            id: self.counter,
            reached: next_offset,
            is_sending: resumed.is_some() || !join.manual_start,
            accepts_commits: true,
            is_acknowledged: false,
        };
        let assignment = api::Assignment {
            assignment_id: self.counter,
            generation: self.counter,
            topic: TOPIC.to_owned(),
            topic_id: "id".to_owned(),
            partition,
            next_offset,
            resumed: resumed.is_some(),
            ..Default::default()
        };
        self.send(Response::Assigned(api::ConsumeAssigned {
            assignments: vec![assignment],
            ..Default::default()
        }));
        self.send_records(partition);
    }

    fn send_records(&mut self, partition: u32) {
        let Log { entries, assignment, .. } = self.log(partition);
        let mut responses = Vec::new();
        for entry in entries.iter() {
            if assignment.is_sending && entry.end() > assignment.reached {
                responses.push(entry.response(partition, assignment));
                assignment.reached = entry.end();
            }
        }
        for response in responses {
            self.send(response);
        }
    }
}

impl Log {
    /// Raises the committed offset, and returns it.
    fn commit(&mut self, next_offset: u64) -> u64 {
        let passed = self.committed.max(self.chosen_start)..next_offset;
        for entry in &self.entries {
            let offsets = match entry {
                Entry::Records { offsets, .. } => offsets.as_slice(),
                Entry::Gap { from, .. } => std::slice::from_ref(from),
            };
            for offset in offsets.iter().filter(|offset| passed.contains(offset)) {
                let is_processed = self.processed.contains(offset);
                assert!(is_processed, "the commit of {next_offset} skips offset {offset}");
            }
        }
        self.committed = self.committed.max(next_offset);
        self.committed
    }
}

impl Entry {
    fn end(&self) -> u64 {
        match self {
            Self::Records { next: end, .. } | Self::Gap { to: end, .. } => *end,
        }
    }

    fn response(&self, partition: u32, assignment: &Assignment) -> Response {
        match self {
            Self::Records { offsets, next } => {
                let unsent = offsets.iter().copied().filter(|offset| *offset >= assignment.reached);
                Response::Data(api::ConsumeData {
                    assignment_id: assignment.id,
                    topic: TOPIC.to_owned(),
                    partition,
                    batches: unsent.map(stored_batch).collect(),
                    next_offset: *next,
                    credit_used_bytes: 1,
                    ..Default::default()
                })
            }
            Self::Gap { from, to } => Response::Gap(api::ConsumeGap {
                assignment_id: assignment.id,
                from_offset: assignment.reached.max(*from),
                to_offset: *to,
                ..Default::default()
            }),
        }
    }
}

fn stored_batch(offset: u64) -> api::StoredBatch {
    let value = offset.to_string();
    let mut builder = BatchBuilder::new(Limits::default());
    builder.append(&batch::Record { value: Some(value.as_bytes()), ..Default::default() }).unwrap();
    let batch = builder.build(Codec::None).unwrap();
    let crc = payload_crc(&batch);
    api::StoredBatch { base_offset: offset, record_count: 1, crc, batch, ..Default::default() }
}

pub(super) fn broken() -> ErrorDetail {
    ErrorDetail::cut("the connection broke")
}

fn invalid_token() -> ErrorDetail {
    status(Code::Unauthenticated, "INVALID_TOKEN")
}

/// Returns the failure of a stream that the node has ended.
pub(super) fn status(code: Code, reason: &str) -> ErrorDetail {
    let known = ErrorReason::ALL.iter().find(|known| known.name() == reason);
    let reason = (*known.expect("the reason exists")).into();
    api::ErrorDetail { code: code as i32, reason, ..Default::default() }.into()
}
