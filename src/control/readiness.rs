//! Decides whether the node is ready.
//!
//! A node is ready if it accepts requests, and if another node can be restarted without stopping a
//! partition because of this one. So each of its replicas must have the entries that the partition
//! has committed.
//!
//! A node does not wait for what it cannot change. A partition that lost a majority of its replicas
//! to other nodes does not count.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::command::{Partition, Topic};
use quipu_engine::cluster::{Node, Outdated, PartitionHealth, State, Unavailable, tick};
use quipu_engine::wait;
use quipu_protocol::types::ReplicaId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of the checks of a node that is ready.
const CALM_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a node stays ready although a check fails. Elections and short delays must not
/// remove all nodes from a load balancer.
const TOLERANCE: Duration = Duration::from_secs(10);
/// Time that the leaders on other nodes have to report that a replica on this node is behind.
const REPORTS_DELAY: Duration = Duration::from_secs(1);
/// Time after the start in which a partition without a leader is expected to elect one.
const ELECTIONS_MAX: Duration = Duration::from_secs(30);

/// The readiness of a node: `Ok`, or the reason why it is not ready.
pub type IsReady = watch::Receiver<Result<(), String>>;

/// Publishes the readiness of a node.
#[derive(Debug)]
pub struct Readiness {
    state: watch::Sender<Result<(), String>>,
    has_started: watch::Sender<bool>,
}

impl Readiness {
    pub fn starting() -> (Arc<Self>, IsReady) {
        let (state, is_ready) = watch::channel(Err("the node is starting".to_owned()));
        (Arc::new(Self { state, has_started: watch::Sender::new(false) }), is_ready)
    }

    /// Publishes the reason why the node has not started yet.
    pub fn wait_for(&self, what: impl Into<String>) {
        if !*self.has_started.borrow() {
            self.set(Err(what.into()));
        }
    }

    fn set(&self, state: Result<(), String>) {
        self.state.send_if_modified(|current| {
            let is_new = *current != state;
            *current = state;
            is_new
        });
    }

    /// Records that the node accepts requests and that its replicas run.
    pub(crate) fn finish_start(&self) {
        self.has_started.send_if_modified(|has_started| !std::mem::replace(has_started, true));
    }

    /// Publishes whether the node is ready. Runs forever.
    pub(crate) async fn follow(&self, node: &Node) {
        wait::for_value(self.has_started.subscribe(), |has_started| *has_started).await;
        let started_at = Instant::now();
        if shares_partitions(node) {
            self.set(Err("waiting for the reports of other nodes".to_owned()));
            sleep(REPORTS_DELAY).await;
        }
        let mut ready_at: Option<Instant> = None;
        // Visiting all partitions is repeated only if the inputs of the last visit have changed.
        let mut judged = None;
        let mut in_partitions = None;
        loop {
            let needs_leaders = started_at.elapsed() < ELECTIONS_MAX;
            let inputs = Some((node.health_inputs(), needs_leaders));
            if judged != inputs {
                judged = inputs;
                in_partitions = obstacle_in_partitions(node, needs_leaders);
            }
            match obstacle(node).or_else(|| in_partitions.clone()) {
                None => {
                    ready_at = Some(Instant::now());
                    self.state.send_if_modified(|state| std::mem::replace(state, Ok(())).is_err());
                }
                Some(reason) if ready_at.is_none_or(|at| at.elapsed() >= TOLERANCE) => {
                    if ready_at.take().is_some() {
                        tracing::warn!(%reason, "the node is not ready any more");
                    }
                    self.set(Err(reason));
                }
                Some(_) => {}
            }
            tick(if ready_at.is_some() { CALM_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;
        }
    }
}

/// Waits until no partition needs this node because another replica has to catch up, or until
/// `deadline`.
pub async fn wait_for_others(node: &Node, deadline: Instant) {
    let must_wait = || {
        let state = node.state();
        let mut partitions = own_partitions(node, &state);
        partitions.any(|(.., health)| health.must_wait_for_others(node.id()))
    };
    let mut is_waiting = false;
    while must_wait() && Instant::now() < deadline {
        if !std::mem::replace(&mut is_waiting, true) {
            tracing::info!("waiting for replicas on other nodes, which have to catch up");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns true if a partition has replicas on this node and on others.
fn shares_partitions(node: &Node) -> bool {
    let state = node.state();
    own_partitions(node, &state).any(|(topic, n, _)| topic.partitions[n].replicas.len() > 1)
}

/// Returns the partitions with a replica on this node: the topic, the index and the health.
fn own_partitions<'a>(
    node: &'a Node,
    state: &'a State,
) -> impl Iterator<Item = (&'a Topic, usize, PartitionHealth)> {
    let is_own = |partition: &Partition| {
        partition.replicas.iter().any(|id| ReplicaId(*id).node() == node.id())
    };
    let partitions = state.topics().flat_map(|topic| {
        topic.logs().enumerate().map(move |(n, (log, partition))| (topic, n, log, partition))
    });
    let own = partitions.filter(move |(.., partition)| is_own(partition));
    own.map(|(topic, n, log, partition)| (topic, n, node.health_of(log, partition)))
}

/// Returns the reason why the node is not ready, apart from its partitions.
fn obstacle(node: &Node) -> Option<String> {
    // If the metadata was recovered by mistake, the other nodes continue.
    if let Some(outdated @ Outdated::Directory) = node.outdated() {
        return Some(outdated.to_string());
    }
    let leader = node.metadata_leader();
    let is_reachable = leader.is_some_and(|leader| node.liveness().is_heard(leader));
    if !is_reachable {
        return Some("the cluster metadata has no leader that this node can reach".to_owned());
    }
    None
}

/// Returns a partition because of which the node is not ready, with the reason. Partitions without
/// a leader only count if `needs_leaders`.
fn obstacle_in_partitions(node: &Node, needs_leaders: bool) -> Option<String> {
    let state = node.state();
    own_partitions(node, &state).find_map(|(topic, n, health)| {
        let what = match health.unavailable(node.id()) {
            // This node cannot repair a partition that has lost its majority on other nodes.
            _ if !health.has_majority() => return None,
            Some(Unavailable::Behind) => "the replica on this node has to catch up",
            Some(Unavailable::Stopped | Unavailable::NodeDown) => {
                "the replica on this node does not run"
            }
            None if needs_leaders && health.is_offline() => "it has no leader yet",
            None => return None,
        };
        Some(format!("partition {}/{n}: {what}", topic.name))
    })
}
