//! Creates and deletes the node's replicas as the metadata specifies, and registers the node.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::command::{
    self, CommandKind, RecoverMetadata, RegisterNode, ReplaceReplica, topic_of,
};
use quipu_engine::cluster::{
    IDLE_PAUSE_MAX, Node, Outdated, ReconcileError, Rejection, State, StoppedReplica, tick,
};
use quipu_engine::storage;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::Readiness;
use crate::peer::{Channels, ProposeError, Proposer};

const DEADLINE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);
/// Time after which a failed step is repeated without changes.
const RETRY: Duration = Duration::from_secs(5);
/// Interval at which the running replicas are searched for diverged ones.
const DIVERGED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Waits for the committed index of the metadata. A state with at least that index is current.
pub(crate) async fn wait_for_metadata(
    proposer: Proposer,
    channels: Arc<Channels>,
    present: watch::Sender<Option<u64>>,
    readiness: Arc<Readiness>,
) {
    loop {
        match proposer.committed(Instant::now() + DEADLINE).await {
            Ok(index) => {
                present.send_replace(Some(index));
                return;
            }
            Err(error) => tracing::info!(%error, "waiting for the leader of the metadata"),
        }
        if let Err(error) = channels.check_key() {
            tracing::error!("{error}");
            readiness.wait_for(error.to_string());
        }
        sleep(PAUSE).await;
    }
}

/// Creates and deletes replicas as the metadata specifies. Runs forever. The node has started once
/// all replicas run.
pub(crate) async fn reconcile(
    node: Arc<Node>,
    proposer: Proposer,
    mut present: watch::Receiver<Option<u64>>,
    readiness: Arc<Readiness>,
    on_fatal: impl Fn(&str),
) {
    let mut states = node.watch_state();
    // The state to which all replicas correspond, if any.
    let mut matched: Option<Arc<State>> = None;
    let mut visit_all_at = Instant::now();
    loop {
        let state = states.borrow_and_update().clone();
        let current_index = *present.borrow_and_update();
        let is_current = current_index.is_some_and(|index| state.applied_index() >= index);
        let diverged = node.registry().diverged();
        let at = node.clone();
        let target = state.clone();
        let earlier =
            matched.take().filter(|_| diverged.is_empty() && Instant::now() < visit_all_at);
        if earlier.is_none() {
            visit_all_at = Instant::now() + IDLE_PAUSE_MAX;
            // Other nodes may name leaders before this node knows their topics, and do not repeat that
            // soon. So only the leaders of deleted topics are removed.
            node.reports()
                .retain(|log| topic_of(log).is_some_and(|(topic, _)| !state.is_deleted(topic)));
        }
        let done = spawn_blocking(move || {
            at.registry().reconcile(&target, is_current, earlier.as_deref())
        });
        let mut is_whole = false;
        let mut is_blocked = true;
        match done.await.expect("reconciling does not panic") {
            Ok(stopped) => {
                is_whole = stopped.is_empty() && node.dir().level() >= state.level();
                let blocked = stopped.iter().find(|replica| !replica.is_lost);
                is_blocked = blocked.is_some();
                if let Some(StoppedReplica { log, reason, .. }) = blocked {
                    readiness.wait_for(format!("cannot open the replica of log {log}: {reason}"));
                }
                for replica in stopped.into_iter().filter(|replica| replica.is_lost && is_current) {
                    replace(&node, &proposer, &replica).await;
                }
            }
            Err(ReconcileError::Rejected(_)) => return,
            Err(ReconcileError::Storage(error @ storage::Error::Failed { .. })) => {
                on_fatal(&error.to_string());
                return;
            }
            Err(ReconcileError::Storage(error)) => {
                tracing::error!(%error, "cannot create or delete replicas; trying again");
                readiness.wait_for(error.to_string());
            }
        }
        if is_current && !is_blocked && state.node(node.id()).is_some() {
            readiness.finish_start();
        }
        // Most commands are about groups.
        let is_news = |now: &Arc<State>| {
            if is_current && is_whole {
                !now.has_same_replicas(&state)
            } else {
                now.applied_index() != state.applied_index()
            }
        };
        let update = async {
            tokio::select! {
                _ = states.wait_for(is_news) => {
                    matched = (is_current && is_whole).then(|| state.clone());
                }
                // After its only value the channel is closed, and `changed` would return at once.
                _ = present.changed(), if current_index.is_none() => {}
                () = wait_for_diverged(&node, &diverged) => {}
            }
        };
        let limit = if is_whole && diverged.is_empty() { IDLE_PAUSE_MAX } else { RETRY };
        // Failed steps are repeated after this time.
        let _ = timeout(limit, update).await;
    }
}

/// Waits until a replica stops because its log contradicts that of its group. `known` are the earlier ones.
async fn wait_for_diverged(node: &Node, known: &[StoppedReplica]) {
    while node.registry().diverged().iter().all(|replica| known.contains(replica)) {
        tick(DIVERGED_CHECK_INTERVAL).await;
    }
}

/// Replaces a lost replica by one with another id.
///
/// DURABILITY: this needs a leader that answers, which proves that a majority exists without this
/// replica. Without a leader, the rest of its log may be necessary for a recovery.
async fn replace(node: &Node, proposer: &Proposer, lost: &StoppedReplica) {
    let Some((id, partition)) = topic_of(lost.log) else { return };
    let state = node.state();
    let found = state.topic(id).and_then(|topic| topic.partitions.get(partition as usize));
    if found.is_some_and(|found| !found.stays_on(node.id())) {
        return;
    }
    if found.is_none_or(|found| node.health_of(lost.log, found).is_offline()) {
        tracing::error!(log = %lost.log, replica = %lost.replica, reason = %lost.reason,
            "a replica is lost, and its partition has no leader; waiting for the other replicas");
        return;
    }
    tracing::warn!(log = %lost.log, replica = %lost.replica, reason = %lost.reason,
        "replacing a lost replica");
    let kind =
        CommandKind::ReplaceReplica(ReplaceReplica { id, partition, replica: lost.replica.0 });
    if let Err(error) = proposer.propose(kind, Instant::now() + DEADLINE).await {
        tracing::warn!(%error, "cannot replace a lost replica yet; trying again");
    }
}

/// Registers this node if its entry in the metadata is missing or outdated. After a recovery of the
/// metadata, lets the cluster continue with it.
///
/// # Errors
/// The cluster does not accept this node.
pub(crate) async fn register(
    node: Arc<Node>,
    proposer: Proposer,
    registration: command::Node,
    mut present: watch::Receiver<Option<u64>>,
) -> Result<(), Rejection> {
    let index = present.wait_for(Option::is_some).await.map_or(None, |index| *index);
    let state = node.wait_for_state(index.unwrap_or(0)).await;
    let cluster = node.identity().cluster.as_ref();
    let is_initial = cluster
        .is_some_and(|cluster| cluster.has_initial_node(node.id(), node.identity().directory));
    let is_known = state.node(node.id()).is_some_and(|registered| {
        let expected = command::Node {
            incarnation: registered.incarnation,
            state: registered.state,
            ..registration.clone()
        };
        *registered == expected && registered.incarnation == node.identity().incarnation
    });
    if is_known {
        return Ok(());
    }
    let incarnation = node.identity().incarnation;
    let registered = state.node(node.id()).map_or(0, |registered| registered.incarnation);
    if registered > incarnation {
        // The streams to other nodes fail for the same reason, and the node joins again.
        return Ok(());
    }
    if registered > 0 && registered < incarnation {
        let directory = node.identity().directory;
        let recover = RecoverMetadata { node: node.id().0, incarnation, directory };
        propose(&proposer, &CommandKind::RecoverMetadata(recover)).await?;
    }
    let register = RegisterNode { node: registration, is_initial, replaces: None };
    match propose(&proposer, &CommandKind::RegisterNode(register)).await {
        Err(Rejection::NodeInUse(_)) => {
            node.note_outdated(Outdated::Directory);
            Ok(())
        }
        registered => registered,
    }
}

/// Proposes a command until the metadata accepts or rejects it.
async fn propose(proposer: &Proposer, kind: &CommandKind) -> Result<(), Rejection> {
    loop {
        match proposer.propose(kind.clone(), Instant::now() + DEADLINE).await {
            Ok(_) => return Ok(()),
            Err(ProposeError::Rejected(rejection)) => return Err(rejection),
            Err(error) => tracing::info!(%error, "cannot register the node yet; trying again"),
        }
        sleep(PAUSE).await;
    }
}
