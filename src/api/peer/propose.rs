//! Sends commands to the leader of the metadata.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::command::{Command, CommandKind, Node as Registered};
use quipu_engine::cluster::{CommandResult, Node, Rejection, Request, Response};
use quipu_protocol::proto::internal::propose_response::Outcome;
use quipu_protocol::proto::internal::{ProposeRequest, ProposeResponse};
use quipu_protocol::types::NodeId;
use tokio::time::{Instant, timeout_at};

use super::backoff::Backoff;
use super::channels::Channels;
use super::client::call;
use super::error::CallError;

const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Time limit of one attempt. After that, its outcome counts as unknown.
const ATTEMPT: Duration = Duration::from_secs(10);
/// A node that has not answered for this time gets no commands to forward.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);

/// The result of an applied command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Proposed {
    /// Index of its log entry.
    pub index: u64,
    /// The value that it returned.
    pub result: CommandResult,
}

/// The reason why a command was not applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The metadata rejected the command. Nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// No leader of the metadata could be reached. Nothing was changed.
    #[error(
        "no leader of the cluster's metadata can be reached; check that a majority of the nodes \
         runs"
    )]
    NoLeader,
    /// The command may have been applied or not.
    #[error("the outcome is unknown: the command may have been applied or not")]
    Unknown,
}

/// Sends commands to the leader of the metadata. A cheap clone.
#[derive(Debug, Clone)]
pub struct Proposer {
    node: Arc<Node>,
    channels: Arc<Channels>,
}

impl Proposer {
    /// Creates a proposer for `node`.
    pub(crate) fn new(node: Arc<Node>, channels: Arc<Channels>) -> Self {
        Self { node, channels }
    }

    /// Proposes a command, and waits until this node has applied it too.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn propose(
        &self,
        kind: CommandKind,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        let command = Command::from(kind);
        let proposed = self.retry_until_leader(deadline, Some(&command)).await?;
        self.wait_until_applied(proposed.index, deadline).await;
        Ok(proposed)
    }

    /// Waits until this node has applied all entries that were committed before the call. Returns
    /// false if the deadline comes first.
    ///
    /// Cancel safe: it has no effect but the wait.
    ///
    /// # Errors
    /// [`ProposeError::NoLeader`].
    pub(crate) async fn catch_up(&self, deadline: Instant) -> Result<bool, ProposeError> {
        let proposed = self.retry_until_leader(deadline, None).await?;
        Ok(self.wait_until_applied(proposed.index, deadline).await)
    }

    /// Returns the index up to which the metadata is committed.
    ///
    /// Cancel safe: it changes nothing.
    ///
    /// # Errors
    /// [`ProposeError::NoLeader`].
    pub async fn committed(&self, deadline: Instant) -> Result<u64, ProposeError> {
        Ok(self.retry_until_leader(deadline, None).await?.index)
    }

    async fn wait_until_applied(&self, index: u64, deadline: Instant) -> bool {
        // A caller that needs newer metadata calls this again.
        timeout_at(deadline, self.node.wait_for_state(index)).await.is_ok()
    }

    /// Sends a command to the leader of the metadata. Without a command, only asks for the
    /// committed index.
    ///
    /// Retries with a backoff until `deadline`, but only after `NoLeader`, when nothing was
    /// changed. A command with an unknown outcome is not repeated, because it could be applied
    /// twice.
    pub(super) async fn retry_until_leader(
        &self,
        deadline: Instant,
        command: Option<&Command>,
    ) -> Result<Proposed, ProposeError> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let attempt = match self.next_receiver() {
                Some(leader) if leader == self.node.id() => self.run_local(command).await,
                Some(leader) => {
                    let end = deadline.min(Instant::now() + ATTEMPT);
                    let there = timeout_at(end, self.run_remote(leader, command)).await;
                    there.unwrap_or_else(|_| Err(unless_read(command)))
                }
                None => Err(ProposeError::NoLeader),
            };
            match attempt {
                Err(ProposeError::NoLeader) if backoff.wait(deadline).await => {}
                done => return done,
            }
        }
    }

    /// Returns the leader of the metadata. While the disk hangs, this node does not know it: then
    /// returns another node, which forwards the command.
    fn next_receiver(&self) -> Option<NodeId> {
        let node = &self.node;
        if !node.metadata_shards().is_blocked(node.metadata_log()) {
            return node.metadata_leader();
        }
        let state = node.state();
        let mut others = state.nodes().map(Registered::node_id).filter(|id| *id != node.id());
        others.find(|id| node.liveness().is_alive(*id, ALIVE_WITHIN))
    }

    /// Sends the command to this node's own replica.
    pub(super) async fn run_local(
        &self,
        command: Option<&Command>,
    ) -> Result<Proposed, ProposeError> {
        let request = command.cloned().map(Box::new).map_or(Request::ReadIndex, Request::Propose);
        match self.node.submit(request).await {
            Response::Applied { index, result } => Ok(Proposed { index, result }),
            Response::ReadIndex { index } => Ok(Proposed { index, result: 0 }),
            Response::Rejected(rejection) => Err(rejection.into()),
            Response::NotLeader { .. } => Err(ProposeError::NoLeader),
            Response::State(_) | Response::Unknown => Err(unless_read(command)),
        }
    }

    /// Makes one attempt to send a command to another node. Without a command, only asks for the
    /// committed index.
    async fn run_remote(
        &self,
        leader: NodeId,
        command: Option<&Command>,
    ) -> Result<Proposed, ProposeError> {
        let address = self.node.peer_address(leader).ok_or(ProposeError::NoLeader)?;
        let channel = self.channels.get(leader, &address).map_err(|_| ProposeError::NoLeader)?;
        let request = ProposeRequest {
            cluster_id: Some(self.node.cluster().into()),
            // An empty payload asks for the committed index.
            command: command.map_or_default(Command::to_payload),
            hops: 1,
        };
        match call(channel, request, ATTEMPT).await {
            Ok(response) => outcome(response, command),
            // The connection failed, so the command was not sent.
            Err(status) if !CallError::from(status.clone()).was_sent => Err(ProposeError::NoLeader),
            Err(_) => Err(unless_read(command)),
        }
    }
}

/// Returns the error of a lost request. A read changes nothing, so it can always be repeated.
pub(super) fn unless_read(command: Option<&Command>) -> ProposeError {
    if command.is_some() { ProposeError::Unknown } else { ProposeError::NoLeader }
}

/// Decodes the response of a peer: the reverse of `response`. `command` is what was sent, or `None`
/// for a read.
pub(super) fn outcome(
    response: ProposeResponse,
    command: Option<&Command>,
) -> Result<Proposed, ProposeError> {
    let result = response.result;
    match response.outcome {
        Some(Outcome::Index(index)) => Ok(Proposed { index, result }),
        Some(Outcome::Rejection(bytes)) => {
            let rejection = Rejection::decode(&bytes);
            Err(rejection.map_or(ProposeError::Unknown, ProposeError::Rejected))
        }
        Some(Outcome::NoLeader(_)) => Err(ProposeError::NoLeader),
        Some(Outcome::Unknown(_)) | None => Err(unless_read(command)),
    }
}

/// Encodes the outcome of a command for a peer.
pub(super) fn response(outcome: Result<Proposed, ProposeError>) -> ProposeResponse {
    let (outcome, value) = match outcome {
        Ok(Proposed { index, result }) => (Outcome::Index(index), result),
        Err(ProposeError::Rejected(rejection)) => {
            (Outcome::Rejection(rejection.encode().into()), 0)
        }
        Err(ProposeError::NoLeader) => (Outcome::NoLeader(true), 0),
        Err(ProposeError::Unknown) => (Outcome::Unknown(true), 0),
    };
    ProposeResponse { outcome: Some(outcome), result: value }
}
