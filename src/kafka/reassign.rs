//! ElectLeaders and AlterPartitionReassignments: moves the leaders and the replicas of partitions.

use std::collections::BTreeMap;

use quipu_api::gate::{Authorized, to};
use quipu_api::peer::RequestContext;
use quipu_api::tasks::join_limited;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Partition;
use quipu_protocol::proto::v1::{ErrorReason, MovePartitionRequest, TransferLeadershipRequest};
use quipu_protocol::types::{LogId, ReplicaId};

use super::client::Client;
use super::error::{
    CLUSTER_AUTHORIZATION_FAILED, ELECTION_NOT_NEEDED, ELIGIBLE_LEADERS_NOT_AVAILABLE,
    INVALID_REPLICA_ASSIGNMENT, INVALID_REQUEST, NO_REASSIGNMENT_IN_PROGRESS,
    PREFERRED_LEADER_NOT_AVAILABLE, Refusal, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::messages::admin::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ElectLeadersRequest,
    ElectLeadersResponse, PartitionResult, ReassignablePartition, TopicResults,
};
use super::metadata::is_live;
use super::topics::placement_of;
use super::{call, partition_of};

/// Types of elections.
const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;
/// Maximum number of leaders that move concurrently.
const AT_ONCE_MAX: usize = 64;

/// Serves an ElectLeaders request. Without topics, the response names only the partitions that
/// needed an election.
pub(super) async fn elect_leaders(
    client: Client,
    request: ElectLeadersRequest,
) -> ElectLeadersResponse {
    let gate = &client.server.gate;
    let allowed =
        client.caller.authorize::<to::Administer>("").await.map_err(|error| client.refusal(&error));
    if allowed.is_err() && request.topics.is_none() {
        return ElectLeadersResponse {
            error_code: CLUSTER_AUTHORIZATION_FAILED,
            ..Default::default()
        };
    }
    // The partitions and their preferred leaders are looked up in the metadata of this node, which
    // may lack a change that the client has just made through another node.
    gate.try_catch_up().await;
    let are_named = request.topics.is_some();
    let mut wanted = Vec::new();
    match request.topics {
        Some(topics) => {
            for topic in topics {
                wanted.extend(
                    topic.partition_indexes.iter().map(|index| (topic.name.clone(), *index)),
                );
            }
        }
        None => {
            for topic in client.caller.view().topics() {
                wanted.extend(
                    (0..topic.partitions.len() as i32).map(|index| (topic.name.clone(), index)),
                );
            }
        }
    }
    let call = call(request.timeout_ms);
    let elect_one = async |(topic, index): (String, i32)| {
        let result = match &allowed {
            Ok(admin) => elect(&client, admin, &topic, index, request.election_type, call).await,
            Err(refusal) => Err(refusal.clone()),
        };
        (topic, result_of(index, &result))
    };
    let mut topics: BTreeMap<String, Vec<PartitionResult>> = BTreeMap::new();
    for (topic, result) in join_limited(AT_ONCE_MAX, wanted.into_iter().map(elect_one)).await {
        if are_named || result.error_code != ELECTION_NOT_NEEDED {
            topics.entry(topic).or_default().push(result);
        }
    }
    let topics =
        topics.into_iter().map(|(name, partitions)| TopicResults { name, partitions }).collect();
    ElectLeadersResponse { topics, ..Default::default() }
}

/// Transfers the leadership of a partition to its preferred node, and waits until that node leads.
/// `kind` is the type of the election. An unclean election is always refused.
async fn elect(
    client: &Client,
    admin: &Authorized<to::Administer>,
    topic: &str,
    index: i32,
    kind: i8,
    call: RequestContext,
) -> Result<(), Refusal> {
    let gate = &client.server.gate;
    let state = admin.state();
    let (log, partition) = find(&state, topic, index)?;
    let leader = gate.topology().live_leader_of(log).map(|leader| leader.node);
    // As in Kafka, the first replica is the preferred leader. While the partition moves, that is
    // the first of its new replicas.
    let preferred = ReplicaId(partition.desired_replicas()[0]).node();
    match kind {
        UNCLEAN if leader.is_none() => {
            let text = "only `quipu recover` continues without a majority of the replicas, \
                        because that can lose records";
            return Err(Refusal::new(ELIGIBLE_LEADERS_NOT_AVAILABLE, text));
        }
        UNCLEAN => return Err(Refusal::new(ELECTION_NOT_NEEDED, "the partition has a leader")),
        PREFERRED if leader == Some(preferred) => {
            return Err(Refusal::new(ELECTION_NOT_NEEDED, "the preferred node leads"));
        }
        PREFERRED if !is_live(gate, preferred) => {
            return Err(Refusal::new(
                PREFERRED_LEADER_NOT_AVAILABLE,
                format!("node {preferred} does not answer"),
            ));
        }
        PREFERRED => {}
        _ => return Err(Refusal::new(INVALID_REQUEST, "the type of an election is 0 or 1")),
    }
    let request = TransferLeadershipRequest {
        topic: topic.to_owned(),
        partition: partition_of(index),
        target_node_id: preferred.0,
    };
    let moved = client.caller.call(request, call).await;
    moved
        .map(drop)
        .map_err(|error| Refusal { code: PREFERRED_LEADER_NOT_AVAILABLE, ..client.refusal(&error) })
}

/// Serves an AlterPartitionReassignments request: records the new replicas of each partition in the
/// metadata. The replicas move after the response.
pub(super) async fn move_partitions(
    client: Client,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let allowed =
        client.caller.authorize::<to::Administer>("").await.map_err(|error| client.refusal(&error));
    let (error_code, error_message) = Refusal::fields(&allowed);
    let mut response =
        AlterPartitionReassignmentsResponse { error_code, error_message, ..Default::default() };
    let Ok(admin) = allowed else { return response };
    // `move_partition` looks in the metadata of this node, which may lack a topic or a move that
    // the client has just created through another node. A failure to catch up is harmless, because
    // `cluster::move_partition` needs the newest metadata before it changes anything.
    client.server.gate.try_catch_up().await;
    // The moves are recorded one after the other. Each only waits for the metadata, and not for the
    // copying of records. If the request names a partition twice, the later entry sees the earlier
    // move.
    for topic in request.topics {
        let mut partitions = Vec::new();
        for wanted in topic.partitions {
            let moved =
                move_partition(&client, &admin, &topic.name, &wanted, call(request.timeout_ms))
                    .await;
            partitions.push(result_of(wanted.partition_index, &moved));
        }
        response.topics.push(TopicResults { name: topic.name, partitions });
    }
    response
}

/// Starts to move a partition to the brokers in `wanted`. Without a list of brokers, cancels the
/// current move.
async fn move_partition(
    client: &Client,
    admin: &Authorized<to::Administer>,
    topic: &str,
    wanted: &ReassignablePartition,
    call: RequestContext,
) -> Result<(), Refusal> {
    let state = admin.state();
    let (_, partition) = find(&state, topic, wanted.partition_index)?;
    let replicas = match &wanted.replicas {
        Some(broker_ids) => placement_of(broker_ids).nodes,
        None if partition.target_replicas.is_empty() => {
            return Err(Refusal::new(NO_REASSIGNMENT_IN_PROGRESS, "the partition is not moving"));
        }
        // The client cancels the move, so the current replicas become the target again.
        None => partition.replicas.iter().map(|id| ReplicaId(*id).node().0).collect(),
    };
    let request = MovePartitionRequest {
        topic: topic.to_owned(),
        partition: partition_of(wanted.partition_index),
        replicas,
    };
    let moved = client.caller.call(request, call).await;
    moved.map(drop).map_err(|error| match error.reason() {
        Some(ErrorReason::UnknownNode | ErrorReason::InvalidField) => {
            Refusal { code: INVALID_REPLICA_ASSIGNMENT, ..client.refusal(&error) }
        }
        _ => client.refusal(&error),
    })
}

fn find<'a>(state: &'a State, topic: &str, index: i32) -> Result<(LogId, &'a Partition), Refusal> {
    let found =
        state.topic_named(topic).and_then(|topic| topic.logs().nth(partition_of(index) as usize));
    found.ok_or_else(|| Refusal::new(UNKNOWN_TOPIC_OR_PARTITION, "the partition does not exist"))
}

fn result_of(partition_index: i32, result: &Result<(), Refusal>) -> PartitionResult {
    let (error_code, error_message) = Refusal::fields(result);
    PartitionResult { partition_index, error_code, error_message }
}
