//! Consumer groups of the fake cluster. The test handles the server side of their streams.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quipu::client::{Client, GroupConsumer, GroupConsumerConfig};
use quipu::proto::v1::consume_request::Message as ToServer;
use quipu::proto::v1::consume_response::Message as ToClient;
use quipu::proto::v1::{self as api, ErrorReason};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Request, Status, Streaming};

use super::{FakeCluster, GrpcResult, Node, TOPIC, TOPIC_ID, error, status};
use crate::stubs::GroupService;

pub const GROUP: &str = "billing";
/// Time limit for each expected message.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The received requests for groups.
#[derive(Debug, Default)]
pub struct Groups {
    pub created: Vec<api::CreateGroupRequest>,
    pub resets: Vec<api::ResetOffsetsRequest>,
    pub deleted: Vec<api::DeleteGroupRequest>,
    /// Passes the streams of members to the test.
    sessions: Option<mpsc::Sender<Session>>,
}

/// The server side of a member's stream.
#[derive(Debug)]
pub struct Session {
    /// The node that received the stream.
    pub node: u64,
    pub join: api::ConsumeJoin,
    requests: Streaming<api::ConsumeRequest>,
    responses: mpsc::Sender<Result<api::ConsumeResponse, Status>>,
    /// Returned credit.
    pub credit_bytes: u32,
    pub heartbeats: u32,
}

/// Returns a response with timeouts that no test reaches.
pub fn joined() -> api::ConsumeJoined {
    api::ConsumeJoined {
        group_id: "g".into(),
        member_id: "m1".into(),
        session_timeout_ms: 60_000,
        heartbeat_interval_ms: 20_000,
        disconnect_timeout_ms: 60_000,
    }
}

/// Returns the assignment of a partition of [`TOPIC`].
pub fn assignment(assignment: u64, partition: u32, next_offset: u64) -> api::Assignment {
    api::Assignment {
        assignment_id: assignment,
        topic: TOPIC.into(),
        topic_id: TOPIC_ID.into(),
        partition,
        generation: assignment,
        next_offset,
        high_watermark: 1000,
        ..Default::default()
    }
}

impl Session {
    pub async fn send(&self, message: ToClient) {
        let response = api::ConsumeResponse { message: Some(message) };
        self.responses.send(Ok(response)).await.expect("the member must be connected");
    }

    pub async fn join(&self, assignments: Vec<api::Assignment>) {
        self.send(ToClient::Joined(joined())).await;
        self.assign(assignments).await;
    }

    pub async fn assign(&self, assignments: Vec<api::Assignment>) {
        self.send(ToClient::Assigned(api::ConsumeAssigned { assignments, ..Default::default() }))
            .await;
    }

    /// Sends a batch with records of 100 bytes. Returns the used credit.
    pub async fn send_records(&self, assignment: u64, offsets: std::ops::Range<u64>) -> u32 {
        let value = |n: u64| Some(format!("{n:0100}").into());
        let record = |n| api::LogRecord { value: value(n), ..Default::default() };
        let batch = api::RecordBatch {
            records: offsets.clone().map(record).collect(),
            ..Default::default()
        };
        let batch = Bytes::from(batch.encode_to_vec());
        let stored = api::StoredBatch {
            base_offset: offsets.start,
            record_count: offsets.clone().count() as u32,
            append_time_ms: 1_700_000_000_000,
            leader_epoch: 3,
            crc: crc32fast::hash(&batch),
            batch,
            compacted: Bytes::new(),
        };
        let cost_bytes = stored.encoded_len() as u32;
        let data = api::ConsumeData {
            assignment_id: assignment,
            batches: vec![stored],
            next_offset: offsets.end,
            high_watermark: 1000,
            credit_used_bytes: cost_bytes,
            ..Default::default()
        };
        self.send(ToClient::Data(data)).await;
        cost_bytes
    }

    pub async fn revoke(&self, assignment: u64, deadline_ms: u32) {
        let assignments = vec![assignment];
        self.send(ToClient::Revoke(api::ConsumeRevoke {
            assignment_ids: assignments,
            deadline_ms,
        }))
        .await;
    }

    /// Returns the next request except credit and heartbeats, or `None` at the end of the stream.
    pub async fn next_request(&mut self) -> Option<ToServer> {
        timeout(TIMEOUT, self.receive()).await.expect("timeout while waiting for a request")
    }

    async fn receive(&mut self) -> Option<ToServer> {
        loop {
            match self.requests.message().await {
                Ok(Some(api::ConsumeRequest { message: Some(ToServer::Credit(credit)) })) => {
                    self.credit_bytes += credit.bytes;
                }
                Ok(Some(api::ConsumeRequest { message: Some(ToServer::Heartbeat(_)) })) => {
                    self.heartbeats += 1;
                }
                // The tests decide when records are sent.
                Ok(Some(api::ConsumeRequest { message: Some(ToServer::Start(_)) })) => {}
                Ok(Some(request)) => return request.message,
                Ok(None) | Err(_) => return None,
            }
        }
    }

    /// Asserts that no request except credit and heartbeats arrives for a while.
    pub async fn expect_no_request(&mut self) {
        if let Ok(request) = timeout(Duration::from_millis(300), self.receive()).await {
            panic!("unexpected request {request:?}");
        }
    }

    pub async fn next_commit(&mut self) -> api::ConsumeCommit {
        match self.next_request().await {
            Some(ToServer::Commit(commit)) => commit,
            other => panic!("expected a commit, got {other:?}"),
        }
    }

    /// Responds to a commit. The assignments in `failed` get an error.
    pub async fn respond_to_commit(
        &self,
        commit: &api::ConsumeCommit,
        failed: &[(u64, ErrorReason)],
    ) {
        use api::assignment_commit_outcome::Outcome;
        let outcome = |offset: &api::AssignmentCommit| {
            let reason = failed.iter().find(|(of, _)| *of == offset.assignment_id);
            let outcome = match reason {
                Some((_, reason)) => Outcome::Error(error(*reason)),
                None => Outcome::NextOffset(offset.next_offset),
            };
            let assignment = offset.assignment_id;
            api::AssignmentCommitOutcome { assignment_id: assignment, outcome: Some(outcome) }
        };
        let outcomes = commit.offsets.iter().map(outcome).collect();
        let request_id = commit.request_id;
        self.send(ToClient::Committed(api::ConsumeCommitted { request_id, outcomes })).await;
    }

    /// Waits for a commit of one offset and accepts it. Returns the assignment and the offset.
    pub async fn accept_commit(&mut self) -> (u64, u64) {
        let commit = self.next_commit().await;
        self.respond_to_commit(&commit, &[]).await;
        let [offset] = commit.offsets.as_slice() else { panic!("expected one offset: {commit:?}") };
        (offset.assignment_id, offset.next_offset)
    }

    /// Ends the stream with an error.
    pub async fn fail(self, reason: ErrorReason) {
        let _ = self.responses.send(Err(status(reason))).await;
    }
}

/// A fake cluster in which the test handles the streams of group members.
pub struct GroupCluster {
    pub fake: FakeCluster,
    sessions: mpsc::Receiver<Session>,
}

impl GroupCluster {
    pub async fn start() -> Self {
        let fake = FakeCluster::start(2).await;
        let (sender, sessions) = mpsc::channel(8);
        fake.state().groups.sessions = Some(sender);
        Self { fake, sessions }
    }

    pub fn client(&self) -> Client {
        self.fake.client()
    }

    pub fn consumer(&self, config: GroupConsumerConfig) -> GroupConsumer {
        self.client().group_consumer(config)
    }

    /// Waits for the next stream of a member.
    pub async fn session(&mut self) -> Session {
        let opened = timeout(TIMEOUT, self.sessions.recv()).await;
        opened.expect("timeout while waiting for a member").unwrap()
    }

    /// Asserts that no member joins for a while.
    pub async fn no_session(&mut self) {
        if let Ok(session) = timeout(Duration::from_millis(500), self.sessions.recv()).await {
            panic!("a member joined: {session:?}");
        }
    }
}

fn group() -> api::Group {
    let partition = |partition| api::GroupPartition {
        topic: TOPIC.into(),
        partition,
        member_id: "m1".into(),
        generation: 4,
        ..Default::default()
    };
    let member = api::GroupMember {
        member_id: "m1".into(),
        client_id: "quipu-consume".into(),
        node_id: 1,
        partition_count: 2,
        ..Default::default()
    };
    api::Group {
        name: GROUP.into(),
        id: "0b7e8a52-0000-4000-8000-000000000007".into(),
        mode: api::GroupMode::Ordered.into(),
        topics: vec![TOPIC.into()],
        session_timeout_ms: 30_000,
        generation: 4,
        members: vec![member],
        partitions: (0..2).map(partition).collect(),
        ..Default::default()
    }
}

fn known(name: &str) -> Result<(), Status> {
    if name == GROUP { Ok(()) } else { Err(status(ErrorReason::UnknownGroup)) }
}

/// Returns a partition with a committed offset and one without.
fn offsets() -> Vec<api::GroupOffset> {
    let offset = |partition, next_offset, is_committed| api::GroupOffset {
        topic: TOPIC.into(),
        partition,
        next_offset,
        committed: is_committed,
        member_id: "m1".into(),
        high_watermark: 100,
        lag: Some(100 - next_offset),
        lag_ms: Some(61_500),
        ..Default::default()
    };
    vec![offset(0, 40, true), offset(1, 0, false)]
}

impl Node {
    /// Passes a member's stream to the test.
    pub async fn open_session(
        self,
        join: api::ConsumeJoin,
        requests: Streaming<api::ConsumeRequest>,
        responses: mpsc::Sender<Result<api::ConsumeResponse, Status>>,
    ) {
        let sessions = self.state().groups.sessions.clone().unwrap();
        let session =
            Session { node: self.id, join, requests, responses, credit_bytes: 0, heartbeats: 0 };
        let _ = sessions.send(session).await;
    }
}

#[tonic::async_trait]
impl GroupService for Node {
    async fn create_group(
        &self,
        request: Request<api::CreateGroupRequest>,
    ) -> GrpcResult<api::CreateGroupResponse> {
        self.record_admin_call()?;
        let request = request.into_inner();
        let group = api::Group { name: request.name.clone(), ..group() };
        self.state().groups.created.push(request);
        Ok(api::CreateGroupResponse { group: Some(group) }.into())
    }

    async fn describe_group(
        &self,
        request: Request<api::DescribeGroupRequest>,
    ) -> GrpcResult<api::DescribeGroupResponse> {
        known(&request.into_inner().group)?;
        Ok(api::DescribeGroupResponse { group: Some(group()), ..Default::default() }.into())
    }

    async fn list_groups(
        &self,
        request: Request<api::ListGroupsRequest>,
    ) -> GrpcResult<api::ListGroupsResponse> {
        // Each page has one group, so that there are several pages.
        let names = [GROUP, "shipping"];
        let page: usize = request.into_inner().page_token.parse().unwrap_or(0);
        let name = names[page].to_owned();
        let next_page_token = if page == 0 { "1" } else { "" }.to_owned();
        let groups = vec![api::GroupSummary { name, member_count: 1, ..Default::default() }];
        Ok(api::ListGroupsResponse { groups, next_page_token }.into())
    }

    async fn alter_group(
        &self,
        _: Request<api::AlterGroupRequest>,
    ) -> GrpcResult<api::AlterGroupResponse> {
        Ok(api::AlterGroupResponse { group: Some(group()) }.into())
    }

    async fn subscribe(
        &self,
        _: Request<api::SubscribeRequest>,
    ) -> GrpcResult<api::SubscribeResponse> {
        Err(tonic::Status::unimplemented("Subscribe"))
    }

    async fn unsubscribe(
        &self,
        _: Request<api::UnsubscribeRequest>,
    ) -> GrpcResult<api::UnsubscribeResponse> {
        Err(tonic::Status::unimplemented("Unsubscribe"))
    }

    async fn trace_record(
        &self,
        _: Request<api::TraceRecordRequest>,
    ) -> GrpcResult<api::TraceRecordResponse> {
        Err(tonic::Status::unimplemented("TraceRecord"))
    }

    async fn delete_group(
        &self,
        request: Request<api::DeleteGroupRequest>,
    ) -> GrpcResult<api::DeleteGroupResponse> {
        let request = request.into_inner();
        known(&request.group)?;
        if !request.force {
            return Err(status(ErrorReason::GroupNotEmpty));
        }
        self.state().groups.deleted.push(request);
        Ok(api::DeleteGroupResponse { group_id: group().id }.into())
    }

    async fn commit_offsets(
        &self,
        request: Request<api::CommitOffsetsRequest>,
    ) -> GrpcResult<api::CommitOffsetsResponse> {
        use api::offset_commit_outcome::Outcome;
        let request = request.into_inner();
        known(&request.group)?;
        let outcome = |commit: api::OffsetCommit| api::OffsetCommitOutcome {
            topic: commit.topic,
            partition: commit.partition,
            outcome: Some(match commit.partition {
                0 => Outcome::NextOffset(commit.next_offset),
                _ => Outcome::Error(error(ErrorReason::PartitionNotAssigned)),
            }),
        };
        let outcomes = request.offsets.into_iter().map(outcome).collect();
        Ok(api::CommitOffsetsResponse { outcomes }.into())
    }

    async fn fetch_offsets(
        &self,
        request: Request<api::FetchOffsetsRequest>,
    ) -> GrpcResult<api::FetchOffsetsResponse> {
        known(&request.into_inner().group)?;
        Ok(api::FetchOffsetsResponse { offsets: offsets(), ..Default::default() }.into())
    }

    async fn reset_offsets(
        &self,
        request: Request<api::ResetOffsetsRequest>,
    ) -> GrpcResult<api::ResetOffsetsResponse> {
        let request = request.into_inner();
        known(&request.group)?;
        self.state().groups.resets.push(request);
        let reset = |partition, failed: Option<api::ErrorDetail>| api::OffsetReset {
            skips: Vec::new(),
            topic: TOPIC.into(),
            partition,
            old_offset: 40,
            new_offset: 0,
            error: failed,
            unfinished: None,
        };
        let resets = vec![reset(0, None), reset(1, Some(error(ErrorReason::LeaderNotAvailable)))];
        Ok(api::ResetOffsetsResponse { resets, ..Default::default() }.into())
    }
}
