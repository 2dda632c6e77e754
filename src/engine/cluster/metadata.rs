//! The metadata as the state machine of a Raft group.
//!
//! # Invariants
//! * Heartbeats and offset commits are not metadata commands, and a command is limited to 3 MiB, so
//!   that the metadata log does not become the cluster's bottleneck.

use std::sync::Arc;

use bytes::Bytes;
use quipu_protocol::types::ReplicaId;

use super::command::Command;
use super::error::Rejection;
use super::state::{CommandResult, State};
use crate::migration;
use crate::raft::{
    Clock, Fault, Group, NotProposed, Pending, Read, Reads, RequestId, Responses, Role,
    StateMachine, Waiter, proposal,
};
use crate::storage::{Entry, Kind};

/// Maximum length of an encoded command in bytes.
pub const COMMAND_BYTES_MAX: usize = 3 * 1024 * 1024;

/// A request to the metadata.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    /// Execute a command.
    Propose(Box<Command>),
    /// Return the state once it is newer than this index.
    Read {
        /// Index of the caller's state.
        beyond: u64,
    },
    /// Return the commit index, confirmed by a quorum.
    ReadIndex,
}

/// Response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The command was executed.
    Applied {
        /// Index of its entry.
        index: u64,
        result: CommandResult,
    },
    /// The command was rejected. Nothing was changed.
    Rejected(Rejection),
    State(Arc<State>),
    /// The log was committed up to this index when the request was received.
    ReadIndex {
        index: u64,
    },
    /// This replica is not the leader. Nothing was changed.
    NotLeader {
        /// The leader, if known.
        leader: Option<ReplicaId>,
    },
    /// The command may or may not be executed, now or later.
    Unknown,
}

/// One replica of the metadata: the state machine of its Raft group.
#[derive(Debug)]
pub struct Metadata {
    state: Arc<State>,
    /// Commands that wait until their entry is applied.
    awaiting_apply: Pending<()>,
    /// Requests for the commit index that wait for a quorum.
    reads: Reads<()>,
    /// Requests that wait for a newer state, each with the index of the caller's state.
    readers: Vec<(u64, RequestId)>,
}

impl Metadata {
    fn of(state: Arc<State>) -> Self {
        let awaiting_apply = Pending::default();
        Self { state, awaiting_apply, reads: Reads::default(), readers: Vec::new() }
    }

    fn propose(
        &mut self,
        request_id: RequestId,
        command: &Command,
        group: &mut Group,
        now: Clock,
    ) -> Option<Response> {
        if command.level() > self.state.level() {
            return Some(Response::Rejected(Rejection::NotFinalized));
        }
        let bytes = command.to_payload();
        if bytes.len() > COMMAND_BYTES_MAX {
            let text = "the command is too large; split it into several ones".to_owned();
            return Some(Response::Rejected(Rejection::Invalid(text)));
        }
        if let Some(end) = migration::end_of_earlier_commands(&self.state)
            && group.propose(proposal(Kind::Control, end.to_payload()), now).is_err()
        {
            return Some(not_leader(group));
        }
        match group.propose(proposal(Kind::Control, bytes), now) {
            Ok(entry) => {
                let waiter = Waiter { request_id, term: entry.header.term, what: () };
                self.awaiting_apply.wait(entry.header.index, waiter);
                None
            }
            Err(
                NotProposed::NotLeader
                | NotProposed::Transferring
                | NotProposed::ChangePending
                | NotProposed::NoVoters
                | NotProposed::NotVoter,
            ) => Some(not_leader(group)),
        }
    }

    fn read_index(&mut self, request_id: RequestId, group: &mut Group) -> Option<Response> {
        let read = Read { request_id, index: 0, what: () };
        self.reads.start(read, group).err().map(|_| not_leader(group))
    }

    fn complete_readers(&mut self, responses: &mut Responses<Response>) {
        let applied = self.state.applied_index();
        for (_, request_id) in self.readers.extract_if(.., |(beyond, _)| *beyond < applied) {
            responses.push((request_id, Response::State(self.state.clone())));
        }
    }
}

impl StateMachine for Metadata {
    type Request = Request;
    type Response = Response;

    fn new(index: u64) -> Self {
        Self::of(Arc::new(State::starting_after(index)))
    }

    fn restore(state: &[u8]) -> Result<Self, String> {
        State::from_checkpoint(state).map(|state| Self::of(Arc::new(state)))
    }

    fn checkpoint(&self) -> Bytes {
        self.state.checkpoint()
    }

    fn copy_state(&self) -> Self {
        Self::of(self.state.clone())
    }

    fn applied_index(&self) -> u64 {
        self.state.applied_index()
    }

    fn replay(&mut self, entry: &Entry) -> Result<(), Fault> {
        apply(Arc::make_mut(&mut self.state), entry).map(drop)
    }

    fn handle_request(
        &mut self,
        request_id: RequestId,
        request: Request,
        group: &mut Group,
        now: Clock,
        responses: &mut Responses<Response>,
    ) {
        let response = match request {
            Request::Propose(command) => self.propose(request_id, &command, group, now),
            Request::Read { beyond } => {
                self.readers.push((beyond, request_id));
                self.complete_readers(responses);
                None
            }
            Request::ReadIndex => self.read_index(request_id, group),
        };
        responses.extend(response.map(|response| (request_id, response)));
    }

    fn advance(
        &mut self,
        group: &mut Group,
        responses: &mut Responses<Response>,
    ) -> Result<(), Fault> {
        let term = (group.role() == Role::Leader).then(|| group.term());
        let lost = self.awaiting_apply.drain_except(term);
        responses.extend(lost.into_iter().map(|request_id| (request_id, Response::Unknown)));
        if term.is_none() {
            responses.extend(self.reads.drain().map(|request_id| (request_id, not_leader(group))));
        }
        while self.state.applied_index() < group.apply_limit() {
            let index = self.state.applied_index() + 1;
            let entry = group.entry(index).expect("unapplied entries are in memory");
            let outcome = apply(Arc::make_mut(&mut self.state), entry)?;
            while let Some((_, waiter)) = self.awaiting_apply.complete_up_to(index) {
                let is_ours = entry.header.term == waiter.term;
                let response = match &outcome {
                    Some(Ok(result)) if is_ours => Response::Applied { index, result: *result },
                    Some(Err(rejection)) if is_ours => Response::Rejected(rejection.clone()),
                    _ => not_leader(group),
                };
                responses.push((waiter.request_id, response));
            }
        }
        for read in self.reads.complete_up_to(group.committed(), group) {
            responses.push((read.request_id, Response::ReadIndex { index: read.index }));
        }
        self.complete_readers(responses);
        Ok(())
    }

    fn fail_waiters(&mut self, responses: &mut Responses<Response>) {
        let readers = self.readers.drain(..).map(|(_, request_id)| request_id);
        let waiting = self.awaiting_apply.drain().chain(readers);
        responses.extend(waiting.map(|request_id| (request_id, Response::Unknown)));
        let reads = self.reads.drain();
        responses
            .extend(reads.map(|request_id| (request_id, Response::NotLeader { leader: None })));
    }

    fn unknown_group() -> Response {
        Response::NotLeader { leader: None }
    }

    fn log_start(&self) -> Option<u64> {
        None
    }
}

/// Applies an entry. Returns the result if it is a command.
fn apply(
    state: &mut State,
    entry: &Entry,
) -> Result<Option<Result<CommandResult, Rejection>>, Fault> {
    let index = entry.header.index;
    let time_ms = entry.header.append_time_ms;
    if entry.header.kind != Kind::Control {
        state.skip(index);
        if entry.header.kind == Kind::ClockCorrected {
            state.correct_clock(time_ms);
        }
        return Ok(None);
    }
    state.apply_payload(index, time_ms, &entry.payload).map(Some).map_err(Fault::Machine)
}

fn not_leader(group: &Group) -> Response {
    let leader = group.leader().filter(|leader| *leader != group.replica());
    Response::NotLeader { leader }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a stopped replica would return a state without the command as the newest one.
    #[test]
    fn an_unknown_command_is_not_skipped() {
        let mut metadata = Metadata::new(0);
        let entry = Entry::new(Kind::Control, 1, 0, Bytes::from_static(b"\xff"), 0);
        metadata.replay(&entry).unwrap_err();
        assert_eq!(metadata.applied_index(), 0);
    }
}
