//! Metadata: the nodes, the topics, and the leaders of partitions.
//!
//! # Invariants
//! * Nodes that share an address appear as one broker, with the same id whichever node responds,
//!   because some clients lose records for brokers that share an address.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::time::Duration;

use quipu_api::convert::{self, check_name};
use quipu_api::gate::{Authorized, Gate, to};
use quipu_api::topic::MISSING_TOPIC_REMEDY;
use quipu_api::{Error, Freshness};
use quipu_engine::cluster::Unavailable;
use quipu_engine::cluster::command::{Id, Node, Partition, Topic};
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::CreateTopicRequest;
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::client::Client;
use super::codec::Uuid;
use super::error::{
    INVALID_TOPIC, LEADER_NOT_AVAILABLE, NONE, TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_ID,
    UNKNOWN_TOPIC_OR_PARTITION, UNSUPPORTED_ENDPOINT_TYPE,
};
use super::messages::describe::{
    Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, PagedPartition,
    PagedTopic,
};
use super::messages::records::{
    DescribeClusterRequest, DescribeClusterResponse, LeaderIdAndEpoch, MetadataRequest,
    MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic, NodeEndpoint,
};
use super::{acls, call, remove_repeated};

/// A node that did not answer for this time counts as down.
const ALIVE_WITHIN: Duration = Duration::from_millis(2_500);
/// Time after the end of a node for which clients still see it.
const KNOWN_FOR: Duration = Duration::from_secs(10);
/// The type of endpoints that a client asks for.
const BROKERS: i8 = 1;
/// Maximum number of partitions in a page of DescribeTopicPartitions.
const PAGE_PARTITIONS_MAX: i32 = 10_000;
/// Time limit for creating a topic that a client has named.
const CREATE_TIMEOUT_MS: i32 = 10_000;

/// Serves a Metadata request.
pub(super) async fn describe(
    client: Client,
    request: MetadataRequest,
    version: i16,
) -> MetadataResponse {
    let gate = &client.server.gate;
    if gate.catch_up(Freshness::SinceStart).await.is_err() {
        return MetadataResponse::default();
    }
    // In the first version, an empty list stands for all topics.
    let mut named = request.topics.filter(|topics| version > 0 || !topics.is_empty());
    if let Some(named) = &mut named {
        // Topics without a name have an id. Java sends an empty name with it.
        for topic in named.iter_mut().filter(|topic| !topic.topic_id.is_nil()) {
            topic.name.take_if(|name| name.is_empty());
        }
        remove_repeated(named, |topic| topic.name.clone().ok_or(topic.topic_id));
    }
    let named = match named {
        Some(named) => Some(find_all(&client, named, request.allow_auto_topic_creation).await),
        None => None,
    };
    let ids = client.brokers();
    let (brokers, live) = brokers(gate, &ids);
    let sole_leader = sole_leader(&client, &live).map(|node| ids.id(node));
    let shown = |topic: &Topic| {
        let mut shown = shown(gate, topic, &ids, &live);
        if let Some(sole_leader) = sole_leader {
            for partition in shown.partitions.iter_mut().filter(|it| it.error_code == NONE) {
                partition.leader_id = sole_leader;
            }
        }
        if client.sees_one_broker() && !client.follows_redirects() {
            // This node waits for the election, whereas kafka-go would fail writes for seconds.
            for partition in &mut shown.partitions {
                partition.error_code = NONE;
                partition.leader_id = ids.id(gate.topology().id());
            }
        }
        if request.include_topic_authorized_operations {
            shown.topic_authorized_operations = acls::topic_operations(&client, &topic.name);
        }
        shown
    };
    let topics = match named {
        None => listed(client.caller.view().topics()).map(shown).collect(),
        Some(named) => named.into_iter().map(|topic| topic.respond(shown)).collect(),
    };
    // kafkajs fails without a controller among the brokers. Every node accepts the requests for
    // one.
    let leader = gate.topology().metadata_leader().map(|leader| ids.id(leader));
    let leader = leader.filter(|id| brokers.iter().any(|broker| broker.node_id == *id));
    MetadataResponse {
        brokers,
        cluster_id: Some(gate.topology().cluster().0.to_string()),
        controller_id: leader.unwrap_or_else(|| ids.id(gate.topology().id())),
        topics,
        cluster_authorized_operations: cluster_operations(
            &client,
            request.include_cluster_authorized_operations,
        ),
        ..MetadataResponse::default()
    }
}

/// Returns the node that kafkajs takes for the leader of all partitions. `None` for other clients.
///
/// DURABILITY: when kafkajs retries a `send`, it omits the brokers that have already succeeded. If
/// one of them has taken over a partition from a failed broker, kafkajs drops the records of that
/// partition and reports success (its issue 1303). Forwarding does not help against a lost
/// connection, but with a single leader, every retry contains all records.
fn sole_leader(client: &Client, live: &HashSet<NodeId>) -> Option<NodeId> {
    if !client.may_be_kafkajs() {
        return None;
    }
    let topology = client.server.gate.topology();
    // The hash spreads clients over the nodes, and gives the same result whichever node responds.
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let rank = |node: &NodeId| (topology.may_lead(*node), hasher.hash_one((client.address, *node)));
    live.iter().copied().max_by_key(rank)
}

/// A topic that a Metadata request names.
struct Named {
    wanted: MetadataRequestTopic,
    /// `None` for an unknown id, and if the client may not describe the topic. The response must
    /// then not depend on whether the topic exists.
    allowed: Option<Authorized<to::Describe>>,
    /// The error code in case the topic is not shown.
    error_code: i16,
}

impl Named {
    async fn authorize(client: &Client, wanted: MetadataRequestTopic) -> Self {
        let name = wanted.name.clone().or_else(|| client.caller.topic_name(wanted.topic_id));
        let allowed = match name {
            Some(name) => client.caller.authorize(&name).await.ok(),
            None => None,
        };
        let error_code = match &wanted.name {
            None => UNKNOWN_TOPIC_ID,
            Some(_) if allowed.is_none() => TOPIC_AUTHORIZATION_FAILED,
            Some(name) if check_name(name).is_err() => INVALID_TOPIC,
            Some(_) => UNKNOWN_TOPIC_OR_PARTITION,
        };
        Self { wanted, allowed, error_code }
    }

    /// Calls `read` with the topic, if it exists and the client may describe it.
    fn with_topic<T>(&self, read: impl FnOnce(&Topic) -> T) -> Option<T> {
        let state = self.allowed.as_ref()?.state();
        match &self.wanted.name {
            Some(name) => state.topic_named(name).map(read),
            None => state.topic_with_root(self.wanted.topic_id.into()).map(read),
        }
    }

    fn id(&self) -> Option<Id> {
        self.with_topic(|topic| topic.id)
    }

    /// Returns true for a valid name that the client may describe, but that no topic has.
    fn is_missing(&self) -> bool {
        self.error_code == UNKNOWN_TOPIC_OR_PARTITION && self.id().is_none()
    }

    fn respond(self, show: impl FnOnce(&Topic) -> MetadataResponseTopic) -> MetadataResponseTopic {
        self.with_topic(show).unwrap_or_else(|| {
            let Self { wanted: MetadataRequestTopic { topic_id, name }, error_code, .. } = self;
            MetadataResponseTopic { error_code, name, topic_id, ..MetadataResponseTopic::default() }
        })
    }
}

/// Looks up the topics of a request, creates the missing ones if the client `expects_creation`,
/// and waits for running elections.
async fn find_all(
    client: &Client,
    wanted: Vec<MetadataRequestTopic>,
    expects_creation: bool,
) -> Vec<Named> {
    let gate = &client.server.gate;
    let mut by_id = wanted.iter().filter(|topic| topic.name.is_none());
    if by_id.any(|topic| client.caller.topic_name(topic.topic_id).is_none()) {
        gate.try_catch_up().await;
    }
    let mut named = Vec::with_capacity(wanted.len());
    for wanted in wanted {
        named.push(Named::authorize(client, wanted).await);
    }
    if named.iter().any(Named::is_missing) {
        // Clients give up the records of topics that do not exist. So the node has to be sure.
        let is_sure = gate.catch_up(Freshness::Linearizable).await.is_ok();
        for topic in &mut named {
            if !topic.is_missing() {
                continue;
            }
            if !is_sure {
                topic.error_code = LEADER_NOT_AVAILABLE;
            }
            if expects_creation && client.server.config.creates_topics {
                create_missing(client, topic).await;
            } else if expects_creation && is_sure {
                report_missing(client, topic);
            }
        }
    }
    let ids: Vec<_> = named.iter().filter_map(Named::id).collect();
    gate.topology().wait_for_next_leaders(&ids).await;
    named
}

fn cluster_operations(client: &Client, are_wanted: bool) -> i32 {
    if are_wanted { acls::cluster_operations(client) } else { i32::MIN }
}

/// Leaves out the internal topics and those of exclusive queues, for a client that asks for all
/// topics. A consumer with a pattern would fail on them.
fn listed<'a>(topics: impl Iterator<Item = &'a Topic>) -> impl Iterator<Item = &'a Topic> {
    // A subscription with a pattern would read the topics that are set aside.
    let topics = topics.filter(|topic| topic.set_aside.is_none());
    topics.filter(|topic| !convert::is_internal(&topic.name) && !topic.config.is_temporary)
}

/// Serves a DescribeTopicPartitions request: the content of Metadata, in pages.
pub(super) async fn describe_page(
    client: Client,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let gate = &client.server.gate;
    // Tools describe a topic right after they have added partitions through another node.
    gate.try_catch_up().await;
    let view = client.caller.view();
    let start = request.cursor.unwrap_or_default();
    let mut names: BTreeSet<_> = request.topics.into_iter().map(|topic| topic.name).collect();
    if names.is_empty() {
        names =
            listed(view.topics_from(&start.topic_name)).map(|topic| topic.name.clone()).collect();
    }
    let mut left = request.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX);
    let mut page = Vec::new();
    let mut next_cursor = None;
    for name in names.split_off(&start.topic_name) {
        let first = if name == start.topic_name { start.partition_index.max(0) } else { 0 };
        let count = view.topic(&name).map_or(0, |topic| topic.partitions.len() as i32);
        let end = first.saturating_add(left).min(count).max(first);
        left -= end - first;
        if end > first || end >= count {
            page.push((name.clone(), first..end));
        }
        if end < count {
            next_cursor = Some(Cursor { topic_name: name, partition_index: end });
            break;
        }
    }
    let named = page
        .iter()
        .map(|(name, _)| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() });
    let request = MetadataRequest {
        topics: Some(named.collect()),
        allow_auto_topic_creation: false,
        include_topic_authorized_operations: true,
        ..Default::default()
    };
    let found = describe(client, request, 1).await.topics;
    let topics = found.into_iter().zip(page).map(|(topic, (_, range))| paged_topic(topic, &range));
    DescribeTopicPartitionsResponse { throttle_time_ms: 0, topics: topics.collect(), next_cursor }
}

/// Converts a topic of a Metadata response for DescribeTopicPartitions, and keeps only the
/// partitions in `range`.
fn paged_topic(topic: MetadataResponseTopic, range: &Range<i32>) -> PagedTopic {
    let partitions =
        topic.partitions.into_iter().filter(|partition| range.contains(&partition.partition_index));
    let partitions = partitions.map(|partition| PagedPartition {
        error_code: NONE,
        partition_index: partition.partition_index,
        leader_id: partition.leader_id,
        leader_epoch: partition.leader_epoch,
        replica_nodes: partition.replica_nodes,
        isr_nodes: partition.isr_nodes,
        // Quipu has no such lists. They are empty, because the Java client fails at null.
        eligible_leader_replicas: Some(Vec::new()),
        last_known_elr: Some(Vec::new()),
        offline_replicas: partition.offline_replicas,
    });
    let MetadataResponseTopic { error_code, name, topic_id, topic_authorized_operations, .. } =
        topic;
    PagedTopic {
        error_code,
        name,
        topic_id,
        partitions: partitions.collect(),
        topic_authorized_operations,
        ..PagedTopic::default()
    }
}

/// Returns the response for a client without a valid token: it may use none of its topics. `None`
/// if it names none, because an empty list would look like an empty cluster.
pub(super) fn refuse(
    gate: &Gate,
    brokers: &Brokers,
    request: MetadataRequest,
    version: i16,
) -> Option<MetadataResponse> {
    let mut named = request.topics.filter(|topics| version > 0 || !topics.is_empty())?;
    remove_repeated(&mut named, |topic| topic.name.clone().ok_or(topic.topic_id));
    let refused = |MetadataRequestTopic { topic_id, name }| MetadataResponseTopic {
        error_code: TOPIC_AUTHORIZATION_FAILED,
        name,
        topic_id,
        ..MetadataResponseTopic::default()
    };
    // Some clients ignore a response without brokers. They are connected to this one.
    let NodeEndpoint { node_id, host, port, .. } = brokers.endpoint(gate.topology().id())?;
    Some(MetadataResponse {
        brokers: vec![MetadataResponseBroker { node_id, host, port, rack: None }],
        topics: named.into_iter().map(refused).collect(),
        ..MetadataResponse::default()
    })
}

/// Serves a DescribeCluster request. Tools also ask for the controllers, which are no nodes of
/// their own here.
pub(super) async fn describe_cluster(
    client: Client,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let gate = &client.server.gate;
    let ids = client.brokers();
    let endpoint_type = request.endpoint_type;
    let described = DescribeClusterResponse {
        endpoint_type,
        cluster_id: gate.topology().cluster().0.to_string(),
        controller_id: gate.topology().metadata_leader().map_or(-1, |leader| ids.id(leader)),
        cluster_authorized_operations: cluster_operations(
            &client,
            request.include_cluster_authorized_operations,
        ),
        ..DescribeClusterResponse::default()
    };
    match endpoint_type {
        BROKERS => {
            let (brokers, _) = brokers(gate, &ids);
            let endpoint = |MetadataResponseBroker { node_id, host, port, rack }| NodeEndpoint {
                node_id,
                host,
                port,
                rack,
            };
            DescribeClusterResponse {
                brokers: brokers.into_iter().map(endpoint).collect(),
                ..described
            }
        }
        _ => DescribeClusterResponse {
            error_code: UNSUPPORTED_ENDPOINT_TYPE,
            error_message: Some("ask for the brokers: every node can lead the metadata".to_owned()),
            ..described
        },
    }
}

/// Creates a topic. Sets its error code if the client may not create it, or if it cannot be created
/// now.
async fn create_missing(client: &Client, topic: &mut Named) {
    let name = topic.wanted.name.clone().unwrap_or_default();
    let create = CreateTopicRequest { name, ..CreateTopicRequest::default() };
    match client.caller.create_topic(create, Vec::new(), call(CREATE_TIMEOUT_MS)).await {
        Ok(_) => {}
        Err(error @ Error::Access(_)) => topic.error_code = client.refusal(&error).code,
        Err(error) => {
            // The client gets an error code. Kafka has no field for the text.
            tracing::debug!(%error, "cannot create the topic that a Kafka client has named");
            if error.effect() != Effect::Final {
                topic.error_code = LEADER_NOT_AVAILABLE;
            }
        }
    }
}

/// Tells the operator why a topic is not created. The response has no field for that text.
fn report_missing(client: &Client, topic: &Named) {
    let error = Error::UnknownTopic(topic.wanted.name.clone().unwrap_or_default());
    client.caller.note_refusal(&error);
    if let Some(count) = client.server.log.count() {
        let address = client.address;
        tracing::warn!(%address, count, "refusing Kafka clients: {error}; {MISSING_TOPIC_REMEDY}");
    }
}

/// Describes an existing topic with all its partitions. Only the nodes in `live` are named as
/// leaders.
fn shown(
    gate: &Gate,
    topic: &Topic,
    ids: &Brokers,
    live: &HashSet<NodeId>,
) -> MetadataResponseTopic {
    let partitions = topic.logs().zip(0..);
    let partitions = partitions.map(|((log, partition), partition_index)| {
        shown_partition(gate, (log, partition), partition_index, ids, live)
    });
    MetadataResponseTopic {
        name: Some(topic.name.clone()),
        topic_id: topic.root.uuid(),
        partitions: partitions.collect(),
        ..MetadataResponseTopic::default()
    }
}

/// Describes the leader and the replicas of a partition. The partition has no leader (-1) if the
/// node of its leader is not in `live`.
fn shown_partition(
    gate: &Gate,
    (log, partition): (LogId, &Partition),
    partition_index: i32,
    ids: &Brokers,
    live: &HashSet<NodeId>,
) -> MetadataResponsePartition {
    let leader = gate.topology().leader_of(log).filter(|leader| live.contains(&leader.node));
    let health = gate.topology().health_of(log, partition);
    let replicas = || partition.replicas.iter().map(|id| ReplicaId(*id).node());
    // Raft has no in-sync replica set. A replica is shown as in sync if it runs and is not behind.
    // A replica that is only behind is neither in sync nor offline.
    let in_sync = replicas().filter(|node| health.unavailable(*node).is_none());
    let id = |node| ids.id(node);
    let is_offline = |node: &NodeId| {
        health.unavailable(*node).is_some_and(|reason| reason != Unavailable::Behind)
    };
    MetadataResponsePartition {
        error_code: if leader.is_some() { NONE } else { LEADER_NOT_AVAILABLE },
        partition_index,
        leader_id: leader.map_or(-1, |leader| id(leader.node)),
        leader_epoch: leader.map_or(-1, |leader| epoch(gate, leader.term)),
        replica_nodes: replicas().map(id).collect(),
        isr_nodes: in_sync.map(id).collect(),
        offline_replicas: replicas().filter(is_offline).map(id).collect(),
    }
}

/// Returns true if a node seems to run. A client asks for the new leader as soon as the connection
/// to the old one has ended. If it got the old one again, it would ask much later.
pub(super) fn is_live(gate: &Gate, id: NodeId) -> bool {
    let liveness = gate.topology().liveness();
    liveness.has_streams(id) && liveness.is_alive(id, ALIVE_WITHIN)
}

/// The broker id and the address of each node, as a client sees them.
///
/// Nodes with the same address are one broker, because some clients lose the records for brokers
/// that share an address. That broker has the lowest of their ids, whichever node responds.
pub(super) struct Brokers(HashMap<NodeId, (i32, String)>);

impl Brokers {
    /// Returns the brokers for a client that reaches all nodes at `advertised`, or else each node
    /// at its own address.
    pub(super) fn of(gate: &Gate, advertised: Option<&str>) -> Self {
        let mut ids = HashMap::new();
        let mut brokers = HashMap::new();
        for node in gate.topology().nodes() {
            let address = advertised.unwrap_or(&node.address).to_owned();
            let id = *ids.entry(address.clone()).or_insert(broker_id(node.node_id()));
            brokers.insert(node.node_id(), (id, address));
        }
        Self(brokers)
    }

    pub(super) fn id(&self, node: NodeId) -> i32 {
        self.0.get(&node).map_or_else(|| broker_id(node), |(id, _)| *id)
    }

    /// Returns `None` for a node that is not a member of the cluster.
    pub(super) fn endpoint(&self, node: NodeId) -> Option<NodeEndpoint> {
        let (node_id, address) = self.0.get(&node)?;
        let (host, port) = host_and_port(address);
        Some(NodeEndpoint { node_id: *node_id, host, port, rack: None })
    }
}

/// Returns the brokers, and the nodes that are live.
///
/// A node that has just ended is still there. When librdkafka misses a node, it forgets the new
/// leaders of its partitions for a second.
///
/// If most nodes seem to have ended, and the leader of the metadata too, this one is probably cut
/// off from them. Clients forget all nodes that are missing in the response. They would not reach
/// the others any more.
fn brokers(gate: &Gate, ids: &Brokers) -> (Vec<MetadataResponseBroker>, HashSet<NodeId>) {
    let liveness = gate.topology().liveness();
    let nodes = gate.topology().nodes();
    let live_count = nodes.iter().filter(|node| is_live(gate, node.node_id())).count();
    let is_cut_off = 2 * live_count <= nodes.len()
        && !gate.topology().metadata_leader().is_some_and(|leader| liveness.is_heard(leader));
    let live: HashSet<_> =
        nodes.iter().map(Node::node_id).filter(|id| is_cut_off || is_live(gate, *id)).collect();
    let mut known = BTreeMap::new();
    for node in &nodes {
        let id = node.node_id();
        if live.contains(&id) || liveness.unseen_for(id).is_some_and(|time| time < KNOWN_FOR) {
            known.insert(ids.id(id), node);
        }
    }
    let brokers = known.into_values().filter_map(|node| {
        let NodeEndpoint { node_id, host, port, .. } = ids.endpoint(node.node_id())?;
        let rack = Some(node.rack.clone()).filter(|rack| !rack.is_empty());
        Some(MetadataResponseBroker { node_id, host, port, rack })
    });
    (brokers.collect(), live)
}

/// Returns the leader of a partition for a client that has asked another node.
pub(super) fn current_leader(
    client: &Client,
    log: LogId,
) -> Option<(LeaderIdAndEpoch, NodeEndpoint)> {
    if client.is_forwarded {
        // Only the node with the connection knows which brokers the client sees.
        return None;
    }
    let gate = &client.server.gate;
    let leader = gate.topology().leader_of(log)?;
    if leader.node == gate.topology().id() {
        // The client has just been refused here, and must not be sent to this node again.
        return None;
    }
    let endpoint = client.brokers().endpoint(leader.node)?;
    let leader_epoch = epoch(gate, leader.term);
    Some((LeaderIdAndEpoch { leader_id: endpoint.node_id, leader_epoch }, endpoint))
}

/// Splits an advertised address. An IPv6 address is in brackets.
fn host_and_port(address: &str) -> (String, i32) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (host.to_owned(), port.parse().unwrap_or(0))
}

pub(super) fn broker_id(node: NodeId) -> i32 {
    const { assert!(NodeId::MAX <= i32::MAX as u64, "Kafka's node ids have 31 bits") };
    node.0 as i32
}

pub(super) fn epoch(gate: &Gate, term: u64) -> i32 {
    i32::try_from(gate.topology().first_leader_epoch() + term).unwrap_or(i32::MAX)
}

/// Returns the name of the topic in a request, which has either a name or an id.
pub(super) async fn find_name(client: &Client, name: String, id: Uuid) -> Result<String, Error> {
    if id.is_nil() {
        return Ok(name);
    }
    let find = || client.caller.topic_name(id).ok_or_else(|| Error::UnknownTopicId(id.to_string()));
    match find() {
        Ok(name) => Ok(name),
        Err(_) => client.server.gate.find_newest(find).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_split_at_the_port() {
        assert_eq!(host_and_port("log-1.example.org:7401"), ("log-1.example.org".to_owned(), 7401));
        assert_eq!(host_and_port("[::1]:7401"), ("::1".to_owned(), 7401));
    }
}
