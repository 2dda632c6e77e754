//! Creates and deletes the node's replicas as the metadata specifies, and registers the node.
//!
//! # Invariants
//! * Replicas are created and deleted only with current metadata, because stale metadata could
//!   delete valid data.
//! * A lost replica is replaced only while its partition has a leader. Otherwise, the last copy
//!   could disappear.

use std::sync::Arc;
use std::time::Duration;

use quipu_api::Context;
use quipu_api::peer::{ProposeError, Proposer};
use quipu_api::tasks::{Failures, Task};
use quipu_engine::cluster::command::{
    self, CommandKind, RecoverMetadata, RegisterNode, ReplaceReplica, topic_of,
};
use quipu_engine::cluster::{
    IDLE_PAUSE_MAX, Node, Outdated, ReconcileError, Rejection, State, StoppedReplica, tick,
};
use quipu_engine::storage;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::Readiness;

const DEADLINE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);
/// Time after which a replica that does not run is opened again.
const RETRY: Duration = Duration::from_secs(5);
/// Interval at which the running replicas are searched for diverged ones.
const DIVERGED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How far the [`Registration`] has come.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    /// The committed index of the metadata. A state with at least that index is current.
    current_index: Option<u64>,
    /// True if the metadata has the addresses and settings with which the node has started.
    is_registered: bool,
}

/// The first steps of a node that has started: it learns which metadata is current, and then
/// registers itself.
pub(crate) struct Registration {
    context: Context,
    registration: command::Node,
    progress: watch::Sender<Progress>,
    readiness: Arc<Readiness>,
}

/// Creates and deletes replicas as the metadata specifies. The node has started once all replicas
/// run.
pub(crate) struct Reconciler {
    context: Context,
    states: watch::Receiver<Arc<State>>,
    progress: watch::Receiver<Progress>,
    readiness: Arc<Readiness>,
    /// The metadata of the last step, and the replicas that had diverged before that step.
    state: Arc<State>,
    diverged: Vec<StoppedReplica>,
    /// True if `state` is current, and all replicas correspond to it.
    is_matched: bool,
    /// True if the last step has opened all replicas.
    is_whole: bool,
    /// True if the next step needs to visit only the replicas that have changed since `state`.
    may_visit_changes_only: bool,
    /// The time from which a step visits all replicas again, even if few have changed.
    visit_all_at: Instant,
}

impl Registration {
    pub(crate) fn new(
        context: &Context,
        registration: command::Node,
        progress: watch::Sender<Progress>,
        readiness: &Arc<Readiness>,
    ) -> Self {
        Self { context: context.clone(), registration, progress, readiness: readiness.clone() }
    }
}

impl Task for Registration {
    const NAME: &'static str = "registration";
    const EFFECT: &'static str = "the node does not become ready";
    const RETRY_PAUSE_MAX: Duration = PAUSE;
    const STEP_TIME_MAX: Duration = Duration::from_secs(60);

    /// Asks the leader of the metadata for the committed index, waits until this node has applied
    /// that index, and registers the node. Ends the node if the cluster rejects it.
    async fn step(&mut self) -> Result<(), Failures> {
        let index = match self.context.proposer().committed(Instant::now() + DEADLINE).await {
            Ok(index) => index,
            Err(error) => {
                tracing::info!(%error, "waiting for the leader of the metadata");
                if let Err(wrong_key) = self.context.channels().check_key() {
                    tracing::error!("{wrong_key}");
                    self.readiness.wait_for(wrong_key.to_string());
                }
                return Err(error.into());
            }
        };
        // The `Reconciler` creates and deletes no replica until its metadata has reached this
        // index.
        self.progress.send_modify(|progress| progress.current_index = Some(index));
        let node = self.context.node();
        let state = node.wait_for_state(index).await;
        match register(node, self.context.proposer(), &self.registration, &state).await {
            Ok(()) => self.progress.send_modify(|progress| progress.is_registered = true),
            Err(rejection) => self.context.runner().end_node(rejection.to_string()),
        }
        Ok(())
    }

    async fn wait(&mut self) {
        // A node registers once.
        std::future::pending::<()>().await;
    }
}

impl Reconciler {
    /// Creates the task. `progress` is the receiver of the channel that `Registration` fills.
    /// The first step visits all replicas.
    pub(crate) fn new(
        context: &Context,
        progress: watch::Receiver<Progress>,
        readiness: Arc<Readiness>,
    ) -> Self {
        Self {
            context: context.clone(),
            states: context.node().watch_state(),
            progress,
            readiness,
            state: context.node().state(),
            diverged: Vec::new(),
            is_matched: false,
            is_whole: false,
            may_visit_changes_only: false,
            visit_all_at: Instant::now(),
        }
    }

    /// Returns the metadata to which all replicas correspond, or `None` if this step has to visit
    /// all replicas.
    fn matched_state(&mut self, state: &State) -> Option<Arc<State>> {
        let may_visit_changes_only = std::mem::take(&mut self.may_visit_changes_only);
        if may_visit_changes_only && self.diverged.is_empty() && Instant::now() < self.visit_all_at
        {
            return Some(self.state.clone());
        }
        self.visit_all_at = Instant::now() + IDLE_PAUSE_MAX;
        // Other nodes may name leaders before this node knows their topics, and do not repeat that
        // soon. So only the leaders of deleted topics are removed.
        let exists = |log| topic_of(log).is_some_and(|(topic, _)| !state.is_deleted(topic));
        self.context.node().reports().retain(exists);
        None
    }
}

impl Task for Reconciler {
    const NAME: &'static str = "replicas";
    const EFFECT: &'static str =
        "this node lacks replicas of new partitions, and keeps those of deleted partitions";

    /// Opens, creates and deletes replicas to match the metadata, and asks the cluster to replace
    /// lost replicas. Ends the start of the node once its metadata is current, the node is
    /// registered, and all replicas run that are not lost.
    async fn step(&mut self) -> Result<(), Failures> {
        let node = self.context.node().clone();
        let Progress { current_index, is_registered } = *self.progress.borrow_and_update();
        let state = self.states.borrow_and_update().clone();
        // Outdated metadata, as after a restart, may only open replicas, but not create or delete
        // any.
        let is_current = current_index.is_some_and(|index| state.applied_index() >= index);
        self.diverged = node.registry().diverged();
        let earlier = self.matched_state(&state);
        self.state = state.clone();
        // If the step returns early, the next step must visit all replicas again.
        self.is_whole = false;
        self.is_matched = false;

        let (at, target) = (node.clone(), state.clone());
        let reconcile = move || at.registry().reconcile(&target, is_current, earlier.as_deref());
        let stopped = match spawn_blocking(reconcile).await.expect("reconciling does not panic") {
            Ok(stopped) => stopped,
            // The shards have stopped, because the node ends.
            Err(ReconcileError::Rejected(_)) => return Ok(()),
            Err(ReconcileError::Storage(error)) => {
                if matches!(error, storage::Error::Failed { .. }) {
                    self.context.runner().end_node(error.to_string());
                }
                tracing::error!(%error, "cannot create or delete replicas; trying again");
                self.readiness.wait_for(error.to_string());
                return Err(error.into());
            }
        };
        // `reconcile` also raises the level of the formats in the data directory, and only logs a
        // failure to do so.
        self.is_whole = stopped.is_empty() && node.dir().level() >= state.level();
        self.is_matched = is_current && self.is_whole;

        // A lost replica is replaced below. Any other stopped replica can run again once its cause
        // is resolved, so the start waits for it. `quipu doctor` reports both kinds.
        let blocked = stopped.iter().find(|replica| !replica.is_lost);
        if let Some(StoppedReplica { log, reason, .. }) = blocked {
            self.readiness.wait_for(format!("cannot open the replica of log {log}: {reason}"));
        }
        let mut failures = Failures::default();
        for replica in &stopped {
            if !replica.is_lost || !is_current {
                continue;
            }
            if let Err(error) = replace(&node, self.context.proposer(), replica).await {
                let error = format!("cannot replace a lost replica: {error}");
                failures.add(self.context.partition_name(replica.log), error);
            }
        }
        if is_current && is_registered && blocked.is_none() && state.node(node.id()).is_some() {
            self.readiness.finish_start();
        }
        failures.into_result()
    }

    /// Waits for a relevant change of the metadata, for the registration, or for a newly diverged
    /// replica. Waits at most for `RETRY` while a replica does not run.
    async fn wait(&mut self) {
        // Most commands change only groups. They need no step if all replicas match already.
        let needs_step = |now: &Arc<State>| {
            if self.is_matched {
                !now.has_same_replicas(&self.state)
            } else {
                now.applied_index() != self.state.applied_index()
            }
        };
        let limit = if self.is_whole && self.diverged.is_empty() { IDLE_PAUSE_MAX } else { RETRY };
        tokio::select! {
            _ = self.states.wait_for(needs_step) => self.may_visit_changes_only = self.is_matched,
            Ok(()) = self.progress.changed() => self.may_visit_changes_only = self.is_matched,
            () = wait_for_diverged(self.context.node(), &self.diverged) => {}
            () = sleep(limit) => {}
        }
    }
}

/// Waits until a replica stops because its log contradicts that of its group. `known` are the
/// earlier ones.
async fn wait_for_diverged(node: &Node, known: &[StoppedReplica]) {
    while node.registry().diverged().iter().all(|replica| known.contains(replica)) {
        tick(DIVERGED_CHECK_INTERVAL).await;
    }
}

/// Replaces a lost replica by one with another id.
///
/// DURABILITY: this needs a leader that answers, which proves that a majority exists without this
/// replica. Without a leader, the rest of its log may be necessary for a recovery.
async fn replace(
    node: &Node,
    proposer: &Proposer,
    lost: &StoppedReplica,
) -> Result<(), ProposeError> {
    let Some((id, partition)) = topic_of(lost.log) else { return Ok(()) };
    let state = node.state();
    let found = state.topic(id).and_then(|topic| topic.partitions.get(partition as usize));
    if found.is_some_and(|found| !found.stays_on(node.id())) {
        // The partition is moving away from this node, so it needs no new replica here.
        return Ok(());
    }
    if found.is_none_or(|found| node.health_of(lost.log, found).is_offline()) {
        tracing::error!(log = %lost.log, replica = %lost.replica, reason = %lost.reason,
            "a replica is lost, and its partition has no leader; waiting for the other replicas");
        return Ok(());
    }
    tracing::warn!(log = %lost.log, replica = %lost.replica, reason = %lost.reason,
        "replacing a lost replica");
    let kind =
        CommandKind::ReplaceReplica(ReplaceReplica { id, partition, replica: lost.replica.0 });
    proposer.propose(kind, Instant::now() + DEADLINE).await.map(drop)
}

/// Registers this node if its entry in the metadata is missing or outdated. After a recovery of the
/// metadata, lets the cluster continue with it.
///
/// # Errors
/// The cluster does not accept this node.
async fn register(
    node: &Node,
    proposer: &Proposer,
    registration: &command::Node,
    state: &State,
) -> Result<(), Rejection> {
    let cluster = node.identity().cluster.as_ref();
    let is_initial = cluster
        .is_some_and(|cluster| cluster.has_initial_node(node.id(), node.identity().directory));
    let incarnation = node.identity().incarnation;
    if let Some(registered) = state.node(node.id()) {
        // The state of the node may differ. The incarnation is compared with that of the identity.
        let expected = command::Node {
            incarnation: registered.incarnation,
            state: registered.state,
            ..registration.clone()
        };
        if *registered == expected && registered.incarnation == incarnation {
            return Ok(());
        }
    }
    let registered = state.node(node.id()).map_or(0, |registered| registered.incarnation);
    if registered > incarnation {
        // The cluster knows a later incarnation of this node. The streams to other nodes fail for
        // the same reason, and the node then joins the cluster again.
        return Ok(());
    }
    if registered > 0 && registered < incarnation {
        let directory = node.identity().directory;
        let recover = RecoverMetadata { node: node.id().0, incarnation, directory };
        propose(proposer, &CommandKind::RecoverMetadata(recover)).await?;
    }
    let register = RegisterNode { node: registration.clone(), is_initial, replaces: None };
    match propose(proposer, &CommandKind::RegisterNode(register)).await {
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
