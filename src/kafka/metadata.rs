//! Metadata: the nodes, the topics, and the leaders of partitions.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::time::Duration;

use quipu_api::convert::{self, check_name};
use quipu_api::{Context, Error, Freshness, topic};
use quipu_engine::cluster::command::{Id, Node, Partition, Topic};
use quipu_engine::cluster::{State, Unavailable};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::CreateTopicRequest;
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::client::Client;
use super::codec::Uuid;
use super::error::{
    self, INVALID_TOPIC, LEADER_NOT_AVAILABLE, NONE, TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_ID,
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
    let context = &client.server.context;
    let Ok(mut state) = context.state(Freshness::SinceStart).await else {
        return MetadataResponse::default();
    };
    // In the first version, an empty list stands for all topics.
    let mut named = request.topics.filter(|topics| version > 0 || !topics.is_empty());
    if let Some(named) = &mut named {
        // Topics without a name have an id. Java sends an empty name with it.
        for topic in named.iter_mut().filter(|topic| !topic.topic_id.is_nil()) {
            topic.name.take_if(|name| name.is_empty());
        }
        remove_repeated(named, |topic| topic.name.clone().ok_or(topic.topic_id));
    }
    let foreign = find_foreign(&client, &state, named.as_deref().unwrap_or_default()).await;
    let mut refused = HashMap::new();
    let mut unknown = UNKNOWN_TOPIC_OR_PARTITION;
    if let Some(named) = &named
        && named.iter().any(|name| find(&state, name).is_none())
    {
        // Clients give up the records of topics that do not exist. So the node has to be sure.
        if context.state(Freshness::Linearizable).await.is_err() {
            unknown = LEADER_NOT_AVAILABLE;
        }
        if request.allow_auto_topic_creation && client.server.config.creates_topics {
            refused = create_missing(&client, named).await;
        }
    }
    if let Some(named) = &named {
        let topics: Vec<_> =
            named.iter().filter_map(|name| find(&state, name)).map(|topic| topic.id).collect();
        context.wait_for_next_leaders(&topics).await;
        state = context.node().state();
    }
    refused.extend(foreign.iter().map(|name| (name.clone(), TOPIC_AUTHORIZATION_FAILED)));
    let ids = BrokerIds::of(&state);
    let (brokers, live) = brokers(context, &state, &ids);
    let shown = |topic: &Topic| {
        let mut shown = shown(context, topic, &ids, &live);
        if request.include_topic_authorized_operations {
            shown.topic_authorized_operations = acls::topic_operations(&client, &topic.name);
        }
        shown
    };
    let topics = match named {
        None => listed(&client, state.topics()).map(shown).collect(),
        Some(named) => {
            let topic = |name: MetadataRequestTopic| match find(&state, &name) {
                Some(topic) if !foreign.contains(&topic.name) => shown(topic),
                _ => missing(name, &refused, unknown),
            };
            named.into_iter().map(topic).collect()
        }
    };
    // kafkajs fails without a controller among the brokers. Every node accepts the requests for
    // one.
    let leader = context.node().metadata_leader().map(|leader| ids.get(leader));
    let leader = leader.filter(|id| brokers.iter().any(|broker| broker.node_id == *id));
    MetadataResponse {
        brokers,
        cluster_id: Some(context.node().cluster().0.to_string()),
        controller_id: leader.unwrap_or_else(|| ids.get(context.node().id())),
        topics,
        cluster_authorized_operations: cluster_operations(
            &client,
            request.include_cluster_authorized_operations,
        ),
        ..MetadataResponse::default()
    }
}

/// Returns the topics that the client may not describe. The answer for them must not depend on
/// whether they exist.
async fn find_foreign(
    client: &Client,
    state: &State,
    named: &[MetadataRequestTopic],
) -> HashSet<String> {
    let mut foreign = HashSet::new();
    for wanted in named {
        let name = wanted.name.as_ref().or_else(|| find(state, wanted).map(|topic| &topic.name));
        if let Some(name) = name
            && let Err(Error::Access(_)) = client.may_describe(Permission::Read, name).await
        {
            foreign.insert(name.clone());
        }
    }
    foreign
}

fn cluster_operations(client: &Client, are_wanted: bool) -> i32 {
    if are_wanted { acls::cluster_operations(client) } else { i32::MIN }
}

/// Returns those topics that a client sees if it asks for all of them.
fn listed<'a>(
    client: &Client,
    topics: impl Iterator<Item = &'a Topic>,
) -> impl Iterator<Item = &'a Topic> {
    let view = client.view();
    topics.filter(move |topic| !convert::is_internal(&topic.name) && view.has_topic(&topic.name))
}

/// Serves a DescribeTopicPartitions request: the content of Metadata, in pages.
pub(super) async fn describe_page(
    client: Client,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let context = &client.server.context;
    // Tools describe a topic right after they have added partitions through another node.
    context.try_catch_up().await;
    let state = context.node().state();
    let start = request.cursor.unwrap_or_default();
    let mut names: BTreeSet<_> = request.topics.into_iter().map(|topic| topic.name).collect();
    if names.is_empty() {
        names = listed(&client, state.topics_from(&start.topic_name))
            .map(|topic| topic.name.clone())
            .collect();
    }
    let mut left = request.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX);
    let mut page = Vec::new();
    let mut next_cursor = None;
    for name in names.split_off(&start.topic_name) {
        let first = if name == start.topic_name { start.partition_index.max(0) } else { 0 };
        let count = state.topic_named(&name).map_or(0, |topic| topic.partitions.len() as i32);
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
    context: &Context,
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
    let state = context.node().state();
    let own = state.node(context.node().id())?;
    let (host, port) = host_and_port(&own.address);
    let node_id = BrokerIds::of(&state).get(own.node_id());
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
    let context = &client.server.context;
    let state = context.node().state();
    let ids = BrokerIds::of(&state);
    let endpoint_type = request.endpoint_type;
    let described = DescribeClusterResponse {
        endpoint_type,
        cluster_id: context.node().cluster().0.to_string(),
        controller_id: context.node().metadata_leader().map_or(-1, |leader| ids.get(leader)),
        cluster_authorized_operations: cluster_operations(
            &client,
            request.include_cluster_authorized_operations,
        ),
        ..DescribeClusterResponse::default()
    };
    match endpoint_type {
        BROKERS => {
            let (brokers, _) = brokers(context, &state, &ids);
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

/// Creates the topics that do not exist. Returns the error codes of those that the client may not
/// create, or that cannot be created now.
async fn create_missing(client: &Client, named: &[MetadataRequestTopic]) -> HashMap<String, i16> {
    let context = &client.server.context;
    let mut refused = HashMap::new();
    for name in named.iter().filter_map(|topic| topic.name.clone()) {
        if context.node().state().topic_named(&name).is_none() && check_name(&name).is_ok() {
            let create = CreateTopicRequest { name: name.clone(), ..CreateTopicRequest::default() };
            let created = client
                .change(create, |create| topic::create(context, create, call(CREATE_TIMEOUT_MS)));
            match created.await {
                Ok(_) => {}
                Err(error @ Error::Access(_)) => {
                    refused.insert(name, error::code(context, &error));
                }
                Err(error) => {
                    // The client gets an error code. Kafka has no field for the text.
                    tracing::debug!(
                        %error,
                        "cannot create the topic that a Kafka client has named"
                    );
                    if error.effect() != Effect::Final {
                        refused.insert(name, LEADER_NOT_AVAILABLE);
                    }
                }
            }
        }
    }
    refused
}

fn find<'a>(state: &'a State, wanted: &MetadataRequestTopic) -> Option<&'a Topic> {
    match &wanted.name {
        Some(name) => state.topic_named(name),
        None => state.topic(Id::from(wanted.topic_id)),
    }
}

/// Returns the response for a topic that is not shown. `refused` has the error codes of certain
/// topics, and `unknown` is the code for any other valid name.
fn missing(
    wanted: MetadataRequestTopic,
    refused: &HashMap<String, i16>,
    unknown: i16,
) -> MetadataResponseTopic {
    let error_code = match &wanted.name {
        Some(name) if refused.contains_key(name) => refused[name],
        Some(name) if check_name(name).is_err() => INVALID_TOPIC,
        Some(_) => unknown,
        None => UNKNOWN_TOPIC_ID,
    };
    let MetadataRequestTopic { topic_id, name } = wanted;
    MetadataResponseTopic { error_code, name, topic_id, ..MetadataResponseTopic::default() }
}

/// Describes an existing topic with all its partitions. Only the nodes in `live` are named as
/// leaders.
fn shown(
    context: &Context,
    topic: &Topic,
    ids: &BrokerIds,
    live: &HashSet<NodeId>,
) -> MetadataResponseTopic {
    let partitions = topic.logs().zip(0..);
    let partitions = partitions.map(|((log, partition), partition_index)| {
        shown_partition(context, (log, partition), partition_index, ids, live)
    });
    MetadataResponseTopic {
        name: Some(topic.name.clone()),
        topic_id: topic.id.uuid(),
        partitions: partitions.collect(),
        ..MetadataResponseTopic::default()
    }
}

/// Describes the leader and the replicas of a partition. The partition has no leader (-1) if the
/// node of its leader is not in `live`.
fn shown_partition(
    context: &Context,
    (log, partition): (LogId, &Partition),
    partition_index: i32,
    ids: &BrokerIds,
    live: &HashSet<NodeId>,
) -> MetadataResponsePartition {
    let leader = context.node().leader_of(log).filter(|leader| live.contains(&leader.node));
    let health = context.node().health_of(log, partition);
    let replicas = || partition.replicas.iter().map(|id| ReplicaId(*id).node());
    // Raft has no in-sync replica set. A replica is shown as in sync if it runs and is not behind.
    // A replica that is only behind is neither in sync nor offline.
    let in_sync = replicas().filter(|node| health.unavailable(*node).is_none());
    let id = |node| ids.get(node);
    let is_offline = |node: &NodeId| {
        health.unavailable(*node).is_some_and(|reason| reason != Unavailable::Behind)
    };
    MetadataResponsePartition {
        error_code: if leader.is_some() { NONE } else { LEADER_NOT_AVAILABLE },
        partition_index,
        leader_id: leader.map_or(-1, |leader| id(leader.node)),
        leader_epoch: leader.map_or(-1, |leader| epoch(leader.term)),
        replica_nodes: replicas().map(id).collect(),
        isr_nodes: in_sync.map(id).collect(),
        offline_replicas: replicas().filter(is_offline).map(id).collect(),
    }
}

/// Returns true if a node seems to run. A client asks for the new leader as soon as the connection
/// to the old one has ended. If it got the old one again, it would ask much later.
pub(super) fn is_live(context: &Context, id: NodeId) -> bool {
    let liveness = context.node().liveness();
    liveness.has_streams(id) && liveness.is_alive(id, ALIVE_WITHIN)
}

/// The ids of the nodes for Kafka clients. Nodes with the same address are one broker: some clients
/// lose the records for brokers that share an address. It has the lowest of their ids, whichever
/// node answers.
pub(super) struct BrokerIds(HashMap<NodeId, i32>);

impl BrokerIds {
    pub(super) fn of(state: &State) -> Self {
        let mut by_address = HashMap::new();
        let id = |node: &Node| {
            let id = node.node_id();
            (id, *by_address.entry(node.address.clone()).or_insert(broker_id(id)))
        };
        Self(state.nodes().map(id).collect())
    }

    pub(super) fn get(&self, node: NodeId) -> i32 {
        self.0.get(&node).copied().unwrap_or_else(|| broker_id(node))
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
fn brokers(
    context: &Context,
    state: &State,
    ids: &BrokerIds,
) -> (Vec<MetadataResponseBroker>, HashSet<NodeId>) {
    let liveness = context.node().liveness();
    let live_count = state.nodes().filter(|node| is_live(context, node.node_id())).count();
    let is_cut_off = 2 * live_count <= state.nodes().count()
        && !context.node().metadata_leader().is_some_and(|leader| liveness.is_heard(leader));
    let live: HashSet<_> =
        state.nodes().map(Node::node_id).filter(|id| is_cut_off || is_live(context, *id)).collect();
    let mut known = BTreeMap::new();
    for node in state.nodes() {
        let id = node.node_id();
        if live.contains(&id) || liveness.unseen_for(id).is_some_and(|time| time < KNOWN_FOR) {
            known.insert(ids.get(id), node);
        }
    }
    let brokers = known.into_iter().map(|(node_id, node)| {
        let (host, port) = host_and_port(&node.address);
        let rack = Some(node.rack.clone()).filter(|rack| !rack.is_empty());
        MetadataResponseBroker { node_id, host, port, rack }
    });
    (brokers.collect(), live)
}

/// Returns the leader of a partition for a client that has asked another node.
pub(super) fn current_leader(
    context: &Context,
    log: LogId,
) -> Option<(LeaderIdAndEpoch, NodeEndpoint)> {
    let leader = context.node().leader_of(log)?;
    if leader.node == context.node().id() {
        // The client has just been refused here, and must not be sent to this node again.
        return None;
    }
    let address = context.node().client_address(leader.node)?;
    let (host, port) = host_and_port(&address);
    let leader_id = BrokerIds::of(&context.node().state()).get(leader.node);
    let leader_epoch = epoch(leader.term);
    let endpoint = NodeEndpoint { node_id: leader_id, host, port, rack: None };
    Some((LeaderIdAndEpoch { leader_id, leader_epoch }, endpoint))
}

/// Splits an advertised address. An IPv6 address is in brackets.
pub(super) fn host_and_port(address: &str) -> (String, i32) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (host.to_owned(), port.parse().unwrap_or(0))
}

pub(super) fn broker_id(node: NodeId) -> i32 {
    const { assert!(NodeId::MAX <= i32::MAX as u64, "Kafka's node ids have 31 bits") };
    node.0 as i32
}

pub(super) fn epoch(term: u64) -> i32 {
    i32::try_from(term).unwrap_or(i32::MAX)
}

/// Returns the name of the topic in a request, which has either a name or an id.
///
/// # Errors
/// The error code for an unknown id.
pub(super) async fn name_of(context: &Context, name: String, id: Uuid) -> Result<String, i16> {
    find_name(context, name, id).await.map_err(|error| error::code(context, &error))
}

/// Like [`name_of`], with the error of the API.
pub(super) async fn find_name(context: &Context, name: String, id: Uuid) -> Result<String, Error> {
    if id.is_nil() {
        return Ok(name);
    }
    let find = || {
        let found = context.node().state().topic(id.into()).map(|topic| topic.name.clone());
        found.ok_or(Error::UnknownTopicId(id.to_string()))
    };
    match find() {
        Ok(name) => Ok(name),
        Err(_) => context.find_newest(find).await,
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
