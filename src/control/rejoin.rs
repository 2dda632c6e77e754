//! Lets a node join its cluster again after the others have rejected its data.
//!
//! # Invariants
//! * Nodes that still form a majority keep their metadata even if an operator has recovered it on
//!   another node, so that this mistake deletes no topics.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use quipu_api::Context;
use quipu_api::peer::{self, ProposeError};
use quipu_api::tasks::{Failures, Task};
use quipu_engine::cluster::command::{self, CommandKind, RegisterNode, ReplaceMetadata};
use quipu_engine::cluster::{Identity, NextStart, Node, Outdated, Rejection};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

const PAUSE: Duration = Duration::from_secs(1);
/// Time after which the former metadata has lost its majority. With slow disks, an election takes
/// several seconds.
const LEADERLESS: Duration = Duration::from_secs(15);
/// Replaces [`LEADERLESS`] once the former metadata has had a leader after the recovery. A missing
/// node may then only be restarting.
const LEADERLESS_LATER: Duration = Duration::from_secs(600);

/// Waits until other nodes reject the data of this one, or until its metadata contradicts theirs.
/// Then prepares the node for a new start with empty replicas, and requests this start.
pub(crate) struct Rejoin {
    context: Context,
    registration: command::Node,
    /// The identity for the next start, once the node has to start again.
    next_identity: Option<Identity>,
}

impl Rejoin {
    pub(crate) fn new(context: &Context, registration: command::Node) -> Self {
        Self { context: context.clone(), registration, next_identity: None }
    }
}

impl Task for Rejoin {
    const NAME: &'static str = "rejoin";
    const EFFECT: &'static str = "the node cannot join its cluster again";

    async fn step(&mut self) -> Result<(), Failures> {
        let Some(identity) = self.next_identity.clone() else { return Ok(()) };
        let node = self.context.node().clone();
        let restarted = spawn_blocking(move || node.restart(&identity)).await;
        Ok(restarted.expect("storing an identity does not panic")?)
    }

    async fn wait(&mut self) {
        if self.next_identity.is_some() {
            return std::future::pending().await;
        }
        let identity = tokio::select! {
            identity = replace_outdated(&self.context, self.registration.clone()) => identity,
            identity = replace_diverged_metadata(&self.context) => identity,
        };
        self.next_identity = Some(identity);
    }
}

/// Waits until other nodes reject the data of this one, and no node needs it. Returns the identity
/// for the next start.
async fn replace_outdated(context: &Context, registration: command::Node) -> Identity {
    let node = context.node();
    let mut limit = LEADERLESS;
    loop {
        match node.wait_until_outdated().await {
            Outdated::Directory => {
                tracing::error!(
                    "the data directory is older than other nodes know: it was restored from a \
                     copy, or its disk has lost writes; this node will join the cluster again and \
                     copy all partitions, and its present logs go to quarantine"
                );
                return register_again(context, registration).await;
            }
            Outdated::Metadata => {
                tracing::warn!(
                    "the metadata was recovered on another node; this node will copy it"
                );
                if let Some(identity) = leave_metadata(node, &mut limit).await {
                    return identity;
                }
            }
        }
    }
}

/// Waits until the log of the metadata contradicts that of the others. This happens after nodes
/// were restored from backups of different times. Returns the identity for the next start, which
/// copies the metadata.
///
/// DURABILITY: the command needs a majority of the metadata without this replica, whose votes are
/// forgotten. The new replica has another id.
async fn replace_diverged_metadata(context: &Context) -> Identity {
    let node = context.node();
    while !node.has_diverged_metadata() {
        sleep(PAUSE).await;
    }
    tracing::error!(
        "the metadata on this node contradicts that of the others: they were probably restored \
         from backups of different times; this node will copy theirs, and its own goes to \
         quarantine"
    );
    let incarnation = node.identity().incarnation;
    let kind = CommandKind::ReplaceMetadata(ReplaceMetadata { node: node.id().0, incarnation });
    while !is_accepted(context, &kind).await {
        sleep(PAUSE).await;
    }
    new_metadata(node)
}

/// Returns the identity for a start with new metadata.
fn new_metadata(node: &Node) -> Identity {
    let next_start = NextStart::WithNewMetadata.into();
    Identity { incarnation: 0, next_start, ..node.identity().clone() }
}

/// Registers the node with a new data directory, which replaces its old replicas. The leader of the
/// metadata accepts it once the old directory is silent, so a copy never replaces a running node.
///
/// DURABILITY: the data stays in place until the metadata has the new directory. Otherwise no node
/// could continue if all were restored from backups.
async fn register_again(context: &Context, registration: command::Node) -> Identity {
    let directory = Uuid::new_v4().into();
    let registration = command::Node { directory, ..registration };
    let kind = CommandKind::RegisterNode(RegisterNode {
        node: registration,
        is_initial: false,
        replaces: None,
    });
    while !is_accepted(context, &kind).await {
        sleep(PAUSE).await;
    }
    let next_start = NextStart::WithNewReplicas.into();
    Identity { directory, incarnation: 0, next_start, ..context.node().identity().clone() }
}

/// Proposes a command through the other nodes, because the metadata replica of this one may not
/// know the leader any more. The metadata from an old backup may even lack the other nodes.
async fn is_accepted(context: &Context, kind: &CommandKind) -> bool {
    let node = context.node();
    let state = node.state();
    let registered = state.nodes().map(|other| (other.node_id(), other.peer_address.clone()));
    let known: BTreeSet<_> = registered.chain(node.addresses().unregistered()).collect();
    for (other, address) in known.iter().filter(|(other, _)| *other != node.id()) {
        let proposed = peer::propose_at(context.channels(), address, node.cluster(), kind.clone());
        match proposed.await {
            Ok(_) => return true,
            // An earlier attempt had an effect, or the others have never known this node.
            Err(ProposeError::Rejected(Rejection::Stale | Rejection::UnknownNode(_))) => {
                return true;
            }
            Err(error) => {
                tracing::info!(through = other.0, %error, "cannot join the cluster again yet");
            }
        }
    }
    false
}

/// Waits until the former metadata has no leader. As long as it has one, its majority is intact,
/// and the other node was recovered by mistake.
///
/// Returns the identity for the next start. Returns `None` if the recovered node no longer rejects
/// this node, or if the whole data directory turns out to be outdated. `limit` is the time without
/// a leader to wait for. It grows to [`LEADERLESS_LATER`] once a leader was seen.
async fn leave_metadata(node: &Node, limit: &mut Duration) -> Option<Identity> {
    let mut leaderless_since = Instant::now();
    let mut has_warned = false;
    while leaderless_since.elapsed() < *limit {
        sleep(PAUSE).await;
        if node.outdated() != Some(Outdated::Metadata) {
            return None;
        }
        if let Some(leader) = node.metadata_leader() {
            leaderless_since = Instant::now();
            has_warned = false;
            if mem::replace(limit, LEADERLESS_LATER) == LEADERLESS {
                tracing::error!(
                    %leader,
                    "the metadata was recovered on another node, but still has a majority here; \
                     keeping it: start the other node again with another, empty data directory"
                );
            }
        } else if (LEADERLESS..*limit).contains(&leaderless_since.elapsed()) && !has_warned {
            has_warned = true;
            tracing::warn!(
                ?limit,
                "the metadata has lost its majority; unless the missing nodes return within the \
                 limit, this node copies the metadata that was recovered on another node"
            );
        }
    }
    Some(new_metadata(node))
}
