//! A group member that is controlled by a test, message by message.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::proto::v1::ProduceRequest;
pub use quipu::proto::v1::consume_request::Message as Request;
pub use quipu::proto::v1::consume_response::Message as Response;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    Assignment, AssignmentCommit, AssignmentCommitOutcome, ConsumeCommit, ConsumeJoin,
    ConsumeJoined, ConsumeRequest, ConsumeResponse, ConsumeRevokeAck, CreateGroupRequest,
    ErrorReason, LogBoundary, OffsetSpec, ResumePosition,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use tonic_types::StatusExt as _;

use crate::TIMEOUT;
use crate::stubs::{GroupServiceClient, LogServiceClient};
use crate::tls::{Channel, channel};

pub type Groups = GroupServiceClient<Channel>;

/// The group and the topic of most tests.
pub const GROUP: &str = "g";
pub const TOPIC: &str = "t";

pub(super) fn earliest() -> Option<OffsetSpec> {
    let spec = Some(Spec::Boundary(LogBoundary::Earliest.into()));
    Some(OffsetSpec { spec, ..OffsetSpec::default() })
}

/// Returns the request that creates [`GROUP`].
pub fn group() -> CreateGroupRequest {
    CreateGroupRequest {
        name: GROUP.to_owned(),
        topics: vec![TOPIC.to_owned()],
        start: earliest(),
        session_timeout_ms: 3_000,
        ..CreateGroupRequest::default()
    }
}

/// Returns the reason in the details of an error.
pub fn reason(status: &Status) -> String {
    status.get_details_error_info().map_or_default(|info| info.reason)
}

/// A member. Dropping it closes its stream.
pub struct Member {
    requests: mpsc::Sender<ConsumeRequest>,
    responses: Streaming<ConsumeResponse>,
    pub joined: ConsumeJoined,
    /// The current assignments by id.
    pub assigned: BTreeMap<u64, Assignment>,
    /// The next offset of each assignment.
    pub next: BTreeMap<u64, u64>,
    last_request: u64,
}

impl Member {
    /// Joins as a new member through the server with the index `n`.
    pub async fn join(node: SocketAddr) -> Self {
        Self::join_as(node, ConsumeJoin::default()).await.unwrap()
    }

    /// Like [`Self::join`], with a request. The request need not name the group.
    pub async fn join_as(node: SocketAddr, join: ConsumeJoin) -> Result<Self, Status> {
        Self::join_through(channel(node), join).await
    }

    pub async fn join_through(channel: Channel, join: ConsumeJoin) -> Result<Self, Status> {
        let mut client = LogServiceClient::new(channel);
        let (requests, queue) = mpsc::channel(64);
        let credit_bytes = join.credit_bytes.max(1 << 20);
        let join =
            ConsumeJoin { group: GROUP.to_owned(), credit_bytes, stored_batches: true, ..join };
        requests.send(ConsumeRequest { message: Some(Request::Join(join)) }).await.unwrap();
        let mut responses = client.consume(ReceiverStream::new(queue)).await?.into_inner();
        let first = timeout(TIMEOUT, responses.message()).await.expect("no response to a join")?;
        let joined = match first.and_then(|first| first.message) {
            Some(Response::Joined(joined)) => joined,
            None => panic!("the stream ended without a status"),
            Some(other) => panic!("unexpected first response: {other:?}"),
        };
        let assigned = BTreeMap::new();
        let next = BTreeMap::new();
        Ok(Self { requests, responses, joined, assigned, next, last_request: 0 })
    }

    /// Sends a request. Does nothing if the stream has ended.
    pub async fn send(&self, message: Request) {
        let _ = self.requests.send(ConsumeRequest { message: Some(message) }).await;
    }

    /// Waits for the next response without processing it. Cancel safe.
    pub async fn receive(&mut self) -> Result<Option<Response>, Status> {
        Ok(self.responses.message().await?.map(|response| response.message.unwrap()))
    }

    /// Waits for the next response, and updates the assignments and positions.
    pub async fn next(&mut self) -> Result<Option<Response>, Status> {
        let response = timeout(TIMEOUT, self.receive()).await.expect("no response")?;
        match &response {
            Some(Response::Assigned(assigned)) => {
                for assignment in &assigned.assignments {
                    self.next.insert(assignment.assignment_id, assignment.next_offset);
                    self.assigned.insert(assignment.assignment_id, assignment.clone());
                }
            }
            Some(Response::Data(data)) => {
                let next = self.next.get_mut(&data.assignment_id).expect("a known assignment");
                assert_eq!(data.batches[0].base_offset, *next, "missing or repeated records");
                *next = data.next_offset;
            }
            Some(Response::Lost(lost)) => {
                lost.assignment_ids.iter().for_each(|lost| drop(self.assigned.remove(lost)));
            }
            _ => {}
        }
        Ok(response)
    }

    /// Reads responses until `find` returns a value.
    pub async fn wait_for<T>(&mut self, mut find: impl FnMut(&Self, &Response) -> Option<T>) -> T {
        loop {
            let response = self.next().await.unwrap().expect("the stream has ended");
            if let Some(found) = find(self, &response) {
                return found;
            }
        }
    }

    /// Waits until the member has `count` partitions.
    pub async fn wait_for_partitions(&mut self, count: usize) {
        if self.assigned.len() != count {
            self.wait_for(|member, _| (member.assigned.len() == count).then_some(())).await;
        }
    }

    /// Waits until the member has read all its partitions up to `offset`.
    pub async fn wait_for_offset(&mut self, offset: u64) {
        let is_read = |member: &Self| member.assigned.keys().all(|id| member.next[id] >= offset);
        if !is_read(self) {
            self.wait_for(|member, _| is_read(member).then_some(())).await;
        }
    }

    /// Waits until assignments are revoked, and returns their ids.
    pub async fn wait_for_revocation(&mut self) -> Vec<u64> {
        self.wait_for(|_, response| match response {
            Response::Revoke(revoke) => Some(revoke.assignment_ids.clone()),
            _ => None,
        })
        .await
    }

    /// Reads responses until the stream ends with an error.
    pub async fn wait_for_error(&mut self) -> Status {
        loop {
            if let Err(status) = self.next().await.map(|response| response.expect("an error")) {
                return status;
            }
        }
    }

    /// Leaves the group, and waits until the stream ends.
    pub async fn leave(mut self) {
        self.send(Request::Leave(quipu::proto::v1::ConsumeLeave {})).await;
        while self.next().await.unwrap().is_some() {}
    }

    /// Commits offsets by assignment, and waits for the outcomes.
    pub async fn commit(&mut self, offsets: &[(u64, u64)]) -> Vec<AssignmentCommitOutcome> {
        self.last_request += 1;
        let request_id = self.last_request;
        let offset = |(assignment, next_offset): &(u64, u64)| AssignmentCommit {
            assignment_id: *assignment,
            next_offset: *next_offset,
            ..AssignmentCommit::default()
        };
        let offsets = offsets.iter().map(offset).collect();
        self.send(Request::Commit(ConsumeCommit { request_id, offsets })).await;
        self.wait_for(|_, response| match response {
            Response::Committed(committed) if committed.request_id == request_id => {
                Some(committed.outcomes.clone())
            }
            _ => None,
        })
        .await
    }

    /// Releases revoked assignments.
    pub async fn release(&mut self, assignment_ids: Vec<u64>) {
        assignment_ids.iter().for_each(|released| drop(self.assigned.remove(released)));
        self.send(Request::RevokeAck(ConsumeRevokeAck { assignment_ids })).await;
    }

    /// Returns a request to join again as the same member, with the current positions.
    pub fn rejoin_request(&self) -> ConsumeJoin {
        let position = |assignment: &Assignment| ResumePosition {
            topic_id: assignment.topic_id.clone(),
            partition: assignment.partition,
            generation: assignment.generation,
            next_offset: self.next[&assignment.assignment_id],
        };
        ConsumeJoin {
            member_id: self.joined.member_id.clone(),
            positions: self.assigned.values().map(position).collect(),
            ..ConsumeJoin::default()
        }
    }

    /// Returns the id of the assignment of a partition.
    pub fn assignment_of(&self, partition: u32) -> u64 {
        let found = self.assigned.values().find(|assigned| assigned.partition == partition);
        found.expect("the partition is assigned").assignment_id
    }
}

/// Returns the committed offset or the reason of the error.
pub fn outcome(outcome: &AssignmentCommitOutcome) -> Result<u64, ErrorReason> {
    use quipu::proto::v1::assignment_commit_outcome::Outcome;
    match outcome.outcome.as_ref().unwrap() {
        Outcome::NextOffset(offset) => Ok(*offset),
        Outcome::Error(error) => Err(error.reason()),
    }
}

/// Gives events time to happen that must not happen.
pub async fn short_pause() {
    tokio::time::sleep(Duration::from_millis(300)).await;
}

/// Produces a record. Retries during a change of leaders. Its id lets the partition store it once.
pub async fn produce_through(client: &mut LogServiceClient<Channel>, partition: u32, value: &[u8]) {
    let mut builder = BatchBuilder::new(Limits::default());
    builder.append(&Record { value: Some(value), ..Record::default() }).unwrap();
    let request = ProduceRequest {
        topic: TOPIC.to_owned(),
        partition: Some(partition),
        batch: builder.build(Codec::None).unwrap(),
        message_id: uuid::Uuid::new_v4().to_string(),
        ..ProduceRequest::default()
    };
    while let Err(status) = client.produce(request.clone()).await {
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
    }
}
