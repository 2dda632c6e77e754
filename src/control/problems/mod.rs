//! Finds faults of the cluster, with their remedies.
//!
//! This file collects the state of the cluster from its nodes. All others are rules without I/O.

mod balance;
mod cluster;
mod groups;
mod links;
mod nodes;
mod partitions;
mod queues;
mod settings;
mod silence;
mod sqs;
mod subscriptions;
mod summary;
mod transactions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::access::View;
use quipu_api::cluster::{describe, is_alive, node, rebalance};
use quipu_api::context::measurements;
use quipu_api::group::offsets;
use quipu_api::peer::RequestContext;
use quipu_api::shared::Shared;
use quipu_api::topic::describe::describe_partition;
use quipu_api::{Context, Error, transaction};
use quipu_engine::cluster::command::PairRole;
use quipu_engine::cluster::{HealthInputs, State, Unavailable};
use quipu_engine::group::{Group, Mode, subscription};
use quipu_link::describe::describe_links;
use quipu_link::standby;
use quipu_protocol::proto::v1::{
    self as api, DescribeClusterResponse, DescribeNodeResponse, Finding,
};
use quipu_protocol::types::text::count;
use quipu_protocol::types::{Id, NodeId, now_ms};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use self::queues::Queue;
use self::silence::Silences;
pub use self::summary::Health;

/// Time for which all callers share a result, unless something changes that it depends on.
const SHARED_FOR: Duration = Duration::from_secs(5);
/// Time limit for missing leaders and for replicas that catch up. Neither is a problem if it ends
/// soon.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for the response of a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for a connection to the address for clients of a node that is silent.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for the offsets of groups.
const OFFSETS_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a search, and the state for which it is valid.
#[derive(Debug)]
pub struct Found {
    inputs: Inputs,
    health: Health,
    /// True for a primary that does not serve, because its standby may have taken over.
    is_unconfirmed: bool,
    findings: Vec<api::Finding>,
}

/// The state on which the result of a search depends. The result is valid until this changes.
#[derive(Debug, PartialEq)]
struct Inputs {
    metadata_index: u64,
    partition_health: HealthInputs,
    /// The ids of the nodes that answer.
    alive_nodes: Vec<u64>,
}

fn inputs(context: &Context) -> Inputs {
    let state = context.node().state();
    let alive = state.nodes().filter(|node| is_alive(context, node.node_id()));
    Inputs {
        metadata_index: state.applied_index(),
        partition_health: context.node().health_inputs(),
        alive_nodes: alive.map(|node| node.id).collect(),
    }
}

/// The description that a node has returned.
struct NodeReport {
    node: DescribeNodeResponse,
    /// The clock of the node minus that of this one.
    ahead_ms: i64,
    /// The time that the call took. It limits the precision of `ahead_ms`.
    within_ms: i64,
}

impl NodeReport {
    fn id(&self) -> u64 {
        self.node.node_id
    }

    /// Returns true if another node does not answer this one.
    fn misses(&self, other: u64) -> bool {
        self.node.silent_nodes.contains_key(&other)
    }
}

/// Searches for problems, or takes the result of the last search. Returns the problems that are in
/// the view of the client.
pub async fn find(
    context: &Context,
    last: &Shared<Found>,
    view: &View,
    call: RequestContext,
) -> Result<api::FindProblemsResponse, Error> {
    let is_current = |found: &Found| found.inputs == inputs(context);
    let found = last.get(SHARED_FOR, is_current, search(context, call)).await?;
    let mut findings = found.findings.clone();
    view.limit_problems(&mut findings);
    let problems = findings.iter().filter(|finding| finding.is_problem).count() as u64;
    let ok = found.health.is_good && problems == 0;
    let summary = if found.health.is_good && found.is_unconfirmed {
        "The cluster serves no applications.".to_owned()
    } else if found.health.is_good && !ok {
        format!("The cluster works, but has {}.", count(problems, "problem"))
    } else {
        found.health.summary.clone()
    };
    Ok(api::FindProblemsResponse { ok, summary, findings })
}

/// Collects the state of the nodes, links, groups and transactions, and applies all rules to it.
/// The result covers the whole cluster, because all callers share it. `find` limits the result to
/// the view of each caller.
async fn search(context: &Context, call: RequestContext) -> Result<Found, Error> {
    let pair = standby::status::describe(context, api::DescribeStandbyRequest::default(), call);
    let (described, links, pair) =
        tokio::join!(describe_all(context, call), describe_links(context, call), pair);
    let (cluster, reports) = described?;
    let state = context.local_state()?;
    let silences = silences(&cluster, &reports).await;
    let is_replaceable = is_replaceable(&cluster, &state);
    let mut findings = cluster::check(&cluster, &reports, &silences, is_replaceable);
    if !context.balancer_checks().are_regular() {
        findings.extend(cluster::of_shared_address(&cluster.nodes));
    }
    findings.extend(reports.iter().flat_map(|report| nodes::check(&report.node)));
    findings.extend(of_partitions(context, &state, &cluster, &silences));
    findings.extend(partitions::of_few_replicas(&state));
    findings.extend(partitions::of_crashed_majority(&state, &reports));
    findings.extend(state.topics().flat_map(settings::check));
    findings.extend(links::check(&links));
    let pair = pair?;
    let is_unconfirmed = !pair.is_serving && state.pair().role() == PairRole::Primary;
    findings.extend(links::of_addresses(&pair, state.peer_addresses().len()));
    findings.extend(links::of_pair(pair));
    findings.extend(groups::check(state.groups()));
    findings.extend(of_offsets(context, &state, call).await?);
    let all = View::complete(state.clone());
    let open =
        transaction::list::list(context, &all, api::ListTransactionsRequest::default(), call);
    // If the transactions cannot be listed, the partitions that fail have findings of their own.
    let open = timeout(OFFSETS_TIMEOUT, open).await.ok().and_then(Result::ok).unwrap_or_default();
    findings.extend(transactions::check(&open.transactions));
    // Planning a rebalance is worthwhile only if some nodes have far fewer replicas than others.
    let few = balance::few_replicas(&cluster.nodes);
    if !few.is_empty() {
        findings.extend(balance::check(&few, &rebalance::describe_rebalance(context).await?));
    }
    Ok(Found {
        inputs: inputs(context),
        health: Health::of(&cluster),
        is_unconfirmed,
        findings: Finding::merge(findings),
    })
}

/// Describes the cluster and its nodes, as soon as no change is in progress or the time limit is
/// over.
async fn describe_all(
    context: &Context,
    call: RequestContext,
) -> Result<(DescribeClusterResponse, Vec<NodeReport>), Error> {
    let latest = call.deadline.checked_sub(NODE_TIMEOUT + OFFSETS_TIMEOUT);
    let until = (Instant::now() + SETTLE_TIMEOUT).min(latest.unwrap_or(call.deadline));
    loop {
        let cluster = describe(context, api::DescribeClusterRequest {}, call).await?;
        let is_late = Instant::now() >= until;
        if is_settled(&cluster) || is_late {
            let reports = describe_nodes(context, &cluster, call).await;
            if is_late || are_nodes_settled(&cluster, &reports) {
                return Ok((cluster, reports));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns true if no election is open, and no replica has to catch up. Both can be a matter of
/// seconds. While a node is down, its replicas cannot catch up.
fn is_settled(cluster: &DescribeClusterResponse) -> bool {
    let all_alive = cluster.nodes.iter().all(|node| node.alive);
    cluster.metadata_leader_id != 0
        && cluster.offline_partitions == 0
        && (cluster.under_replicated_partitions == 0 || !all_alive)
}

/// Returns true if each node has answered, or no other node reaches it. A node that has just ended
/// still counts as alive for a moment.
fn are_nodes_settled(cluster: &DescribeClusterResponse, reports: &[NodeReport]) -> bool {
    let has_answered = |id: u64| reports.iter().any(|report| report.id() == id);
    let is_silent = |id: u64| reports.iter().all(|report| report.misses(id));
    cluster.nodes.iter().all(|node| has_answered(node.id) || is_silent(node.id))
}

/// Returns the descriptions of the nodes that answer.
async fn describe_nodes(
    context: &Context,
    cluster: &DescribeClusterResponse,
    call: RequestContext,
) -> Vec<NodeReport> {
    let own = context.node().id();
    let alive = cluster.nodes.iter().filter(|node| node.alive || node.id == own.0);
    let reports = alive.map(async |other| {
        let request = api::DescribeNodeRequest {};
        let before_ms = now_ms();
        let node = if other.id == own.0 {
            node::describe(context, request, call).await.ok()?
        } else {
            let forwarded = context.forward(NodeId(other.id), request, call);
            timeout(NODE_TIMEOUT, forwarded).await.ok()?.ok()?
        };
        let within_ms = (now_ms() - before_ms).max(0);
        let ahead_ms = node.clock_ms - (before_ms + within_ms / 2);
        Some(NodeReport { node, ahead_ms, within_ms })
    });
    join_all(reports).await.into_iter().flatten().collect()
}

/// Returns the reasons for which nodes do not answer.
async fn silences(cluster: &DescribeClusterResponse, reports: &[NodeReport]) -> Silences {
    let mut silences = Silences::default();
    for report in reports {
        for (node, silence) in &report.node.silent_nodes {
            silences.add(*node, report.id(), silence);
        }
    }
    // A silent node may be running with a wrong address for other nodes. If it accepts clients, no
    // finding may advise to give up its data.
    let silent = cluster.nodes.iter().filter(|node| !node.alive);
    let connecting = silent.map(async |node| {
        if cluster.nodes.iter().any(|other| other.alive && other.address == node.address) {
            // A load balancer, or the successor of the node, would accept the connection.
            return None;
        }
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(&node.address)).await;
        connected.is_ok_and(|connected| connected.is_ok()).then_some(node.id)
    });
    for serving in join_all(connecting).await.into_iter().flatten() {
        silences.note_serving(serving);
    }
    silences
}

/// Returns true if the nodes that are alive have all records, and can take all replicas of every
/// topic.
fn is_replaceable(cluster: &DescribeClusterResponse, state: &State) -> bool {
    let alive = cluster.nodes.iter().filter(|node| node.alive).count();
    let partitions = state.topics().flat_map(|topic| &topic.partitions);
    let replicas = partitions.map(|partition| partition.desired_replicas().len()).max();
    if cluster.metadata_leader_id == 0 || cluster.offline_partitions > 0 {
        // Without a leader, the nodes that are down may have the only copy of some entries.
        return false;
    }
    alive >= replicas.unwrap_or(0)
}

/// Returns the findings of all partitions, by the reports that this node has.
fn of_partitions(
    context: &Context,
    state: &State,
    cluster: &DescribeClusterResponse,
    silences: &Silences,
) -> Vec<Finding> {
    let is_down = |id: u64| cluster.nodes.iter().any(|node| node.id == id && !node.alive);
    let mut findings = Vec::new();
    for topic in state.topics() {
        for (n, (log, partition)) in (0..).zip(topic.logs()) {
            let health = context.node().health_of(log, partition);
            let is_behind = health.unavailable.iter().any(|(_, why)| *why == Unavailable::Behind);
            if health.is_offline() || is_behind || !partition.target_replicas.is_empty() {
                let mut described = describe_partition(context, topic, (n, partition), None);
                // The last report of a node counts for some seconds after its end. Its replicas
                // cannot catch up then.
                for replica in &mut described.unavailable_replicas {
                    if is_down(replica.node_id) {
                        replica.set_reason(api::UnavailableReason::NodeDown);
                    }
                }
                findings.extend(partitions::check(&topic.name, &described, silences));
            }
        }
    }
    findings
}

/// Returns the findings of groups that do not advance, of queues that are full, and of clusters
/// that do not read what they copy from here.
async fn of_offsets(
    context: &Context,
    state: &State,
    call: RequestContext,
) -> Result<Vec<Finding>, Error> {
    let measured = measurements::collect(context).await?;
    let mut findings: Vec<Finding> = measured
        .stalls
        .iter()
        .filter_map(|stall| groups::of_stall(state, stall, now_ms()))
        .collect();
    findings.extend(measured.crash_loops.iter().filter_map(|it| groups::of_crash_loop(state, it)));
    for (id, missed) in &measured.missed {
        findings.extend(state.groups().get(*id).map(|group| groups::of_missed(group, missed)));
    }
    for (id, skipped) in &measured.unreadable {
        findings.extend(state.groups().get(*id).map(|it| groups::of_unreadable(it, skipped)));
    }
    let deadline = call.deadline.min(Instant::now() + OFFSETS_TIMEOUT);
    let call = RequestContext { deadline, ..call };
    let offsets = async |group: &Arc<Group>| {
        (group.name.clone(), offsets::measure(context, state, group, call).await)
    };
    let lag = |group: &Arc<Group>| measured.lag(group.id).copied().unwrap_or_default();
    let (links, others): (Vec<_>, Vec<_>) =
        state.groups().iter().partition(|group| group.mode() == Mode::Link);

    let links = links
        .into_iter()
        .filter(|group| !group.is_of_standby() && lag(group).seconds >= links::NEEDED_SECONDS_MAX);
    for (name, offsets) in join_all(links.map(offsets)).await {
        findings.extend(links::of_other_cluster(&name, &offsets));
    }
    for group in &others {
        if !group.members.is_empty()
            && !group.topics.is_empty()
            && subscription::topics(state, group).next().is_none()
        {
            let what = "its members wait, because none of its topics exists";
            findings.push(Finding::note(
                &format!("group {}", group.name),
                what,
                "create the topics, or stop the members",
            ));
        }
        findings.extend(sqs::check(state, group));
        findings.extend(subscriptions::check(group, &lag(group)));
        findings.extend(queues::of_conflicts(state, group));
        findings.extend(queues::of_bindings(state, group));
        findings.extend(queues::of_dead_letter_route(state, group));
        let totals = lag(group).queue.unwrap_or_default();
        findings.extend(queues::of_dead_letters(&group.name, totals.dead_letters));
        findings.extend(queues::of_overdue(&group.name, totals.overdue_partitions));
    }
    // The topics in which a queue is full.
    let mut topics: BTreeSet<Id> = BTreeSet::new();
    for group in &others {
        if lag(group).queue.is_some_and(|queue| queue.full_partitions > 0) {
            topics.extend(subscription::topics(state, group).map(|topic| topic.id));
        }
    }
    // All queues of a partition share a limit, so another queue of these topics can be the reason.
    let reads_them = |group: &&Arc<Group>| {
        !topics.is_empty()
            && group.mode().is_queue()
            && subscription::topics(state, group).any(|topic| topics.contains(&topic.id))
    };
    let queues: Vec<_> = join_all(others.into_iter().filter(reads_them).map(offsets))
        .await
        .into_iter()
        .map(|(name, offsets)| Queue { name, offsets })
        .collect();
    findings.extend(queues::check(&queues));
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::{Node, Silence};

    use super::*;

    #[test]
    fn replicas_that_catch_up_are_waited_for_unless_their_node_is_down() {
        let behind = |alive| DescribeClusterResponse {
            nodes: vec![Node { alive, ..Node::default() }],
            metadata_leader_id: 1,
            under_replicated_partitions: 1,
            ..DescribeClusterResponse::default()
        };
        assert!(!is_settled(&behind(true)));
        assert!(is_settled(&behind(false)));
        let healthy = DescribeClusterResponse { under_replicated_partitions: 0, ..behind(true) };
        assert!(is_settled(&healthy));
        assert!(!is_settled(&DescribeClusterResponse { offline_partitions: 1, ..behind(false) }));
        assert!(!is_settled(&DescribeClusterResponse { metadata_leader_id: 0, ..healthy }));
    }

    #[test]
    fn a_node_that_has_just_ended_is_waited_for() {
        let nodes = [1, 2, 3].map(|id| Node { id, ..Node::default() }).into();
        let cluster = DescribeClusterResponse { nodes, ..Default::default() };
        let report = |id, silent: &[u64]| {
            let silent_nodes = silent.iter().map(|node| (*node, Silence::default())).collect();
            let node = DescribeNodeResponse { node_id: id, silent_nodes, ..Default::default() };
            NodeReport { node, ahead_ms: 0, within_ms: 0 }
        };
        assert!(!are_nodes_settled(&cluster, &[report(1, &[3]), report(2, &[])]));
        assert!(are_nodes_settled(&cluster, &[report(1, &[3]), report(2, &[3])]));
    }
}
