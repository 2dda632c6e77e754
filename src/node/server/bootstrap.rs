//! Bootstrap: a node finds its cluster, or creates one with its seeds, and joins it.
//!
//! `peer/bootstrap.rs` describes the rules that prevent a second cluster.
//!
//! # Invariants
//! * A cluster is created only when all seeds respond and none belongs to a cluster, so that two
//!   clusters never share a name.
//! * A seed first waits to be contacted by its former cluster, which may still exist although all
//!   seeds have lost their disks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quipu_api::peer::{self, Bootstrap, NodeIdentity, ProposeError};
use quipu_control::Readiness;
use quipu_engine::cluster::command::{CommandKind, Node, RegisterNode};
use quipu_engine::cluster::{
    ClusterBootstrap, INITIAL_INCARNATION, Identity, InitialNode, Metadata, NextStart, Rejection,
    StartError, VOTERS_MAX, quarantine_replica,
};
use quipu_engine::raft::{Membership, OpenError, create_replica, recover_replica};
use quipu_engine::storage::{self, DataDir};
use quipu_protocol::types::{NodeId, ReplicaId};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::config::ServerConfig;

const PAUSE: Duration = Duration::from_millis(200);
/// Interval of the log lines of a waiting node.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Time in which other nodes notice that the last process of this node ended.
const LAST_PROCESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a node with an empty directory waits until its predecessor counts as dead.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why a node cannot join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The data directory failed.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The seeds belong to more than one cluster.
    #[error("the seeds belong to different clusters, {0} and {1}; correct --seeds")]
    TwoClusters(Uuid, Uuid),
    /// The node at the address of a seed has another id.
    #[error("the seed {expected}@{address} says that it is node {found}; correct --seeds")]
    OtherSeed {
        /// The id in the list.
        expected: u64,
        /// The address in the list.
        address: String,
        /// The id of the node at that address.
        found: u64,
    },
    /// Another process runs with the id of this node.
    #[error(
        "node {0} runs already: another node is connected to it; stop the other server, or start \
         this one as a further node, with another --node-id and another, empty data directory"
    )]
    RunsAlready(NodeId),
    /// The data directory belongs to a node that was removed.
    #[error("this data directory belongs to a removed node; use another, empty one, or set rejoin")]
    Removed,
    /// The cluster rejected the registration of the node.
    #[error("the cluster rejected this node: {0}")]
    Rejected(Rejection),
}

/// The id and the address of a node that a new node contacts first.
pub type Seed = (NodeId, String);

/// The parameters for joining a known cluster.
pub(super) struct Joining<'a> {
    pub(super) bootstrap: &'a Arc<Bootstrap>,
    pub(super) cluster: &'a ClusterBootstrap,
    pub(super) registration: &'a Node,
    pub(super) seeds: &'a [Seed],
}

/// Waits until the node knows its cluster. Creates the cluster if this node is responsible for
/// that.
///
/// # Errors
/// [`BootstrapError`].
pub(super) async fn discover_cluster(
    bootstrap: &Arc<Bootstrap>,
    seeds: &[Seed],
    config: &ServerConfig,
    readiness: &Readiness,
) -> Result<ClusterBootstrap, BootstrapError> {
    let identity = bootstrap.identity();
    let mut logged_at = Instant::now();
    loop {
        if let Some(cluster) = bootstrap.bootstrap() {
            return Ok(cluster);
        }
        let mut identities = Vec::new();
        let mut silent = Vec::new();
        for (node, address) in seeds.iter().filter(|(node, _)| *node != identity.node_id()) {
            match peer::identify(address, bootstrap).await {
                Ok(identity) => identities.push(check(identity, *node, address)?),
                Err(error) => silent.push(format!("{node}@{address} ({error})")),
            }
        }
        if let Some(cluster) = common(&identities)? {
            return Ok(bootstrap.join_cluster(&cluster)?);
        }
        // Exactly one node may create the cluster: the seed with the lowest id. All other seeds
        // must have answered, because a silent seed may belong to a cluster already.
        let has_lowest_id = identities.iter().all(|seed| identity.node_id() < seed.node);
        let is_seed = seeds.iter().any(|(node, _)| *node == identity.node_id());
        let is_creator = is_seed && has_lowest_id && !config.join;
        if is_creator && silent.is_empty() {
            // If all seeds have lost their disks, only the nodes that joined later know the
            // cluster. So this node first waits for a call from one of those nodes.
            if let Some(cluster) = find_former_cluster(bootstrap, config.discovery_time).await {
                return Ok(bootstrap.join_cluster(&cluster)?);
            }
            return create_cluster(bootstrap, &identity, seeds, &identities).await;
        }
        let reason = if silent.is_empty() {
            "waiting until the seeds have a cluster".to_owned()
        } else {
            format!("waiting for the seeds {}; start them, or correct `seeds`", silent.join(", "))
        };
        if logged_at.elapsed() >= LOG_INTERVAL {
            logged_at = Instant::now();
            tracing::info!("{reason}");
        }
        readiness.wait_for(reason);
        sleep(PAUSE).await;
    }
}

/// Waits for a node that knows this one from an earlier time. Returns its cluster. The nodes of a
/// cluster try to reach each other every second.
async fn find_former_cluster(bootstrap: &Bootstrap, time: Duration) -> Option<ClusterBootstrap> {
    let mut address = timeout(time, bootstrap.wait_for_member()).await.ok()?;
    tracing::warn!(%address, "this node has lost its data; joining its former cluster again");
    loop {
        let member = peer::identify(&address, bootstrap).await;
        if let Some(cluster) = member.ok().and_then(|member| member.cluster) {
            return Some(cluster);
        }
        sleep(PAUSE).await;
        address = bootstrap.wait_for_member().await;
    }
}

/// Waits until no other node is connected to another process of this node. A copied data directory
/// must not join the cluster beside the original. Returns true if the cluster has removed this
/// node.
///
/// # Errors
/// [`BootstrapError::RunsAlready`].
pub(super) async fn expect_alone(
    bootstrap: &Arc<Bootstrap>,
    seeds: &[Seed],
    config: &ServerConfig,
    readiness: &Readiness,
) -> Result<bool, BootstrapError> {
    let own = bootstrap.identity().node_id();
    let peers: BTreeSet<_> = bootstrap
        .known_peers()
        .into_iter()
        .chain(seeds.iter().cloned())
        .filter(|(node, _)| *node != own)
        .collect();
    let started = Instant::now();
    loop {
        let mut responses: FuturesUnordered<_> =
            peers.iter().map(|(_, address)| peer::identify(address, bootstrap)).collect();
        // One response is sufficient, because running nodes are connected to each other.
        let answer = loop {
            match responses.next().await {
                // A node that starts does not know yet whether this one was removed.
                Some(Ok(answer)) if config.rejoin && !answer.is_removed && !answer.runs_already => {
                }
                Some(Ok(answer)) => break Some(answer),
                Some(Err(_)) => {}
                None => break None,
            }
        };
        let Some(answer) = answer else {
            // No node knows of another process, or of a removal.
            return Ok(false);
        };
        if !answer.runs_already {
            return Ok(answer.is_removed);
        }
        if started.elapsed() > LAST_PROCESS_TIMEOUT {
            return Err(BootstrapError::RunsAlready(own));
        }
        readiness.wait_for("waiting until another process of this node ends");
        sleep(PAUSE).await;
    }
}

/// Returns true if one of the other nodes says that the cluster has removed this node.
pub(super) async fn is_removed(bootstrap: &Bootstrap) -> bool {
    let peers = bootstrap.known_peers();
    let mut responses = FuturesUnordered::new();
    for (_, address) in &peers {
        responses.push(peer::identify(address, bootstrap));
    }
    while let Some(response) = responses.next().await {
        if response.is_ok_and(|answer| answer.is_removed) {
            return true;
        }
    }
    false
}

/// Checks that the node at the address of a seed has the id that the list of seeds names.
fn check(
    identity: NodeIdentity,
    expected: NodeId,
    address: &str,
) -> Result<NodeIdentity, BootstrapError> {
    if identity.node == expected {
        return Ok(identity);
    }
    let expected = expected.0;
    let found = identity.node.0;
    Err(BootstrapError::OtherSeed { expected, address: address.to_owned(), found })
}

/// Returns the common cluster of the seeds that belong to one.
fn common(identities: &[NodeIdentity]) -> Result<Option<ClusterBootstrap>, BootstrapError> {
    let mut found: Option<&ClusterBootstrap> = None;
    for cluster in identities.iter().filter_map(|seed| seed.cluster.as_ref()) {
        if let Some(other) = found
            && other.id != cluster.id
        {
            let one = other.id.uuid();
            let two = cluster.id.uuid();
            return Err(BootstrapError::TwoClusters(one, two));
        }
        found = Some(cluster);
    }
    Ok(found.cloned())
}

/// Creates a cluster whose initial nodes are the seeds, and tells the other seeds.
async fn create_cluster(
    bootstrap: &Arc<Bootstrap>,
    identity: &Identity,
    seeds: &[Seed],
    identities: &[NodeIdentity],
) -> Result<ClusterBootstrap, BootstrapError> {
    let mut initial_nodes: Vec<InitialNode> = Vec::new();
    for (node, address) in seeds {
        let directory = if *node == identity.node_id() {
            identity.directory
        } else {
            let Some(seed) = identities.iter().find(|seed| seed.node == *node) else { continue };
            seed.directory
        };
        initial_nodes.push(InitialNode { node: node.0, directory, peer_address: address.clone() });
    }
    initial_nodes.sort_by_key(|node| node.node);
    let cluster = ClusterBootstrap { id: Uuid::new_v4().into(), initial_nodes };
    let cluster = bootstrap.join_cluster(&cluster)?;
    tracing::info!(
        cluster = %cluster.id.uuid(),
        nodes = cluster.initial_nodes.len(),
        "created the cluster"
    );
    for (_, address) in seeds.iter().filter(|(node, _)| *node != identity.node_id()) {
        if let Err(error) = peer::send_bootstrap(bootstrap.channels(), address, &cluster).await {
            // The seed will query this node soon.
            tracing::info!(%address, %error, "cannot send the new cluster to a seed yet");
        }
    }
    Ok(cluster)
}

/// Gives a node its incarnation and its replica of the metadata, unless it has both. Data that the
/// cluster has rejected goes to quarantine first.
///
/// # Errors
/// [`BootstrapError`].
pub(super) async fn register_node(
    dir: &Arc<DataDir>,
    joining: &Joining<'_>,
    readiness: &Readiness,
) -> Result<Identity, BootstrapError> {
    let Joining { bootstrap, cluster, .. } = *joining;
    let identity = bootstrap.identity();
    if identity.incarnation != 0 {
        return Ok(identity);
    }
    let next_start = identity.next_start();
    let is_initial = next_start == NextStart::Normal
        && cluster.has_initial_node(identity.node_id(), identity.directory);
    let (members, incarnation) = if is_initial {
        (Some(initial_membership(cluster)), INITIAL_INCARNATION)
    } else {
        (None, join(joining, readiness).await?)
    };
    let log = cluster.metadata_log();
    let bootstrap = bootstrap.clone();
    let dir = dir.clone();
    let made = spawn_blocking(move || {
        for found in dir.logs()? {
            let is_rejected = match next_start {
                NextStart::Normal | NextStart::RecoverMetadata => false,
                NextStart::WithNewMetadata => found == log,
                NextStart::WithNewReplicas => true,
            };
            if is_rejected {
                quarantine_replica(&dir, found)?;
            }
        }
        if dir.logs()?.contains(&log) {
            // An earlier process ended while it created this replica, which was never used.
            dir.delete_log(log)?;
        }
        // DURABILITY: the replica is on disk before the identity refers to it.
        create_replica::<Metadata>(&dir, log, members.as_ref())?.sync()?;
        dir.journal().sync()?;
        bootstrap.set_incarnation(incarnation)
    });
    Ok(made.await.expect("creating the metadata's replica does not panic")?)
}

/// Makes the local replica of the metadata the only one, if an operator has requested this.
///
/// DURABILITY: the request is removed last. If the process ends before, the next start repeats the
/// recovery.
///
/// # Errors
/// The metadata cannot be recovered from this node.
pub(super) async fn recover_metadata(
    bootstrap: &Arc<Bootstrap>,
    dir: &Arc<DataDir>,
) -> Result<Identity, StartError> {
    let identity = bootstrap.identity();
    if identity.next_start() != NextStart::RecoverMetadata {
        return Ok(identity);
    }
    let cluster = identity.cluster.as_ref().expect("the node has metadata, so it has a cluster");
    let log = cluster.metadata_log();
    let bootstrap = bootstrap.clone();
    let dir = dir.clone();
    let recovered = spawn_blocking(move || {
        recover_replica::<Metadata>(&dir, log, identity.metadata_replica(), 0)?;
        Ok(bootstrap.set_incarnation(identity.incarnation).map_err(OpenError::from)?)
    });
    recovered.await.expect("recovering the metadata does not panic")
}

/// Returns the first replicas of the metadata, which are the same on all initial nodes.
fn initial_membership(cluster: &ClusterBootstrap) -> Membership {
    let replicas = cluster
        .initial_nodes
        .iter()
        .map(|node| ReplicaId::new(NodeId(node.node), INITIAL_INCARNATION));
    let mut members = Membership::of_voters(replicas);
    members.learners = members.voters.split_off(members.voters.len().min(VOTERS_MAX));
    members
}

/// Registers a node that joins an existing cluster, and returns its incarnation.
async fn join(joining: &Joining<'_>, readiness: &Readiness) -> Result<u64, BootstrapError> {
    let Joining { bootstrap, cluster, registration, seeds } = *joining;
    let initial_nodes = cluster.initial_nodes.iter().map(|initial_node| &initial_node.peer_address);
    let known: Vec<_> = initial_nodes.chain(seeds.iter().map(|seed| &seed.1)).cloned().collect();
    let node = registration.clone();
    let kind = CommandKind::RegisterNode(RegisterNode { node, is_initial: false, replaces: None });
    let started = Instant::now();
    let mut has_logged = false;
    loop {
        let mut addresses: BTreeSet<_> = known.iter().cloned().chain(bootstrap.member()).collect();
        addresses.remove(&registration.peer_address);
        for address in &addresses {
            match peer::propose_at(
                bootstrap.channels(),
                address,
                cluster.cluster_id(),
                kind.clone(),
            )
            .await
            {
                Ok(proposed) => return Ok(proposed.result),
                Err(ProposeError::Rejected(rejection)) => {
                    let is_waiting = matches!(rejection, Rejection::NodeInUse(_));
                    if !is_waiting || started.elapsed() > PREDECESSOR_TIMEOUT {
                        return Err(BootstrapError::Rejected(rejection));
                    }
                    if !has_logged {
                        tracing::info!(%rejection, "waiting until the old node is gone");
                        has_logged = true;
                    }
                    readiness.wait_for(format!("waiting for the registration: {rejection}"));
                }
                Err(error) => {
                    // The readiness probe and `quipu doctor` show the error.
                    tracing::debug!(%address, %error, "cannot join the cluster yet; trying again");
                    readiness.wait_for(format!("waiting for the registration: {error}"));
                }
            }
        }
        sleep(PAUSE).await;
    }
}
