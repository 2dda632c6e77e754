//! DescribeProducers, ListPartitionReassignments and DescribeQuorum: the state of replicas, for
//! tools.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use quipu_api::Error;
use quipu_engine::cluster::command::Partition;
use quipu_engine::partition::ProducerSummary;
use quipu_engine::raft::{ReplicaStats, Role};
use quipu_protocol::types::ReplicaId;

use super::client::Client;
use super::connection::Head;
use super::error::{self, NONE, NOT_LEADER_OR_FOLLOWER, UNKNOWN_TOPIC_OR_PARTITION};
use super::messages::describe::{
    ActiveProducer, DescribeProducersRequest, DescribeProducersResponse, DescribeQuorumRequest,
    DescribeQuorumResponse, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    NamedPartitions, PartitionProducers, Quorum, QuorumReplica, QuorumTopic, Reassignment,
    TopicProducers, TopicReassignments,
};
use super::metadata::broker_id;
use super::{partition_of, remove_repeated_partitions};

/// Time limit for the response of another node.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Number of producers in a response after which further partitions get an error.
const PRODUCERS_MAX: usize = 100_000;
/// Kafka's name for the log of the metadata.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// Serves a DescribeProducers request.
pub(super) async fn describe_producers(
    client: Client,
    mut request: DescribeProducersRequest,
    head: Head,
) -> DescribeProducersResponse {
    let name = |topic: &NamedPartitions| topic.name.clone();
    remove_repeated_partitions(
        &mut request.topics,
        name,
        |topic| &mut topic.partition_indexes,
        |index| *index,
    );
    let mut count = 0;
    let mut topics = Vec::new();
    for NamedPartitions { name, partition_indexes } in request.topics {
        let mut partitions = Vec::new();
        for partition_index in partition_indexes {
            let found = if count < PRODUCERS_MAX {
                producers_of(&client, &name, partition_index, head).await
            } else {
                Err(Error::LimitReached {
                    limit: "producers in a response",
                    max: PRODUCERS_MAX as u64,
                })
            };
            let found = found.unwrap_or_else(|error| PartitionProducers {
                error_code: error::code(&client.server.gate, &error),
                error_message: Some(error.to_string()),
                ..PartitionProducers::default()
            });
            count += found.active_producers.len();
            partitions.push(PartitionProducers { partition_index, ..found });
        }
        topics.push(TopicProducers { name, partitions });
    }
    DescribeProducersResponse { throttle_time_ms: 0, topics }
}

/// Returns the producers that the leader of a partition knows. Forwards the question to the leader
/// only if the client needs that.
async fn producers_of(
    client: &Client,
    topic: &str,
    index: i32,
    head: Head,
) -> Result<PartitionProducers, Error> {
    let gate = &client.server.gate;
    let allowed = client.caller.authorize_producers(topic).await?;
    let log = allowed.target(partition_of(index)).await?.log;
    match gate.topology().remote_leader(log) {
        Some(leader) if client.needs_forwarding() => {
            let topics =
                vec![NamedPartitions { name: topic.to_owned(), partition_indexes: vec![index] }];
            let request = DescribeProducersRequest { topics };
            let found: Result<DescribeProducersResponse, _> =
                client.ask(leader, head, &request, TIMEOUT).await;
            found
                .ok()
                .and_then(|mut found| found.topics.pop()?.partitions.pop())
                .ok_or(Error::NotReady("the leader of the partition has not responded"))
        }
        _ => {
            let active_producers =
                allowed.producers(log).await?.into_iter().map(shown_producer).collect();
            Ok(PartitionProducers { active_producers, ..PartitionProducers::default() })
        }
    }
}

fn shown_producer(producer: ProducerSummary) -> ActiveProducer {
    ActiveProducer {
        producer_id: producer.producer_id as i64,
        producer_epoch: producer.producer_epoch.into(),
        last_sequence: producer.last_sequence.map_or(-1, |sequence| sequence as i32),
        last_timestamp: producer.active_ms,
        coordinator_epoch: -1,
        current_txn_start_offset: producer.transaction_offset.map_or(-1, |offset| offset as i64),
    }
}

/// Serves a ListPartitionReassignments request.
pub(super) async fn list_moves(
    client: Client,
    request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let gate = &client.server.gate;
    gate.try_catch_up().await;
    let view = client.caller.view();
    let wanted: Option<HashSet<(&str, i32)>> = request.topics.as_ref().map(|topics| {
        topics
            .iter()
            .flat_map(|topic| topic.partition_indexes.iter().map(|index| (&*topic.name, *index)))
            .collect()
    });

    let mut topics = Vec::new();
    for topic in view.topics() {
        let mut partitions = Vec::new();
        for (partition, index) in topic.partitions.iter().zip(0..) {
            let is_moving = !partition.target_replicas.is_empty();
            if is_moving
                && wanted.as_ref().is_none_or(|wanted| wanted.contains(&(&*topic.name, index)))
            {
                partitions.push(shown_move(partition, index));
            }
        }
        if !partitions.is_empty() {
            topics.push(TopicReassignments { name: topic.name.clone(), partitions });
        }
    }
    ListPartitionReassignmentsResponse { topics, ..Default::default() }
}

/// Describes a partition that is moving. As in Kafka, `replicas` has both the old and the new
/// brokers.
fn shown_move(partition: &Partition, partition_index: i32) -> Reassignment {
    let nodes = |replicas: &[u64]| -> BTreeSet<_> {
        replicas.iter().map(|id| broker_id(ReplicaId(*id).node())).collect()
    };
    let before = nodes(&partition.replicas);
    let after = nodes(&partition.target_replicas);
    Reassignment {
        partition_index,
        replicas: before.union(&after).copied().collect(),
        adding_replicas: after.difference(&before).copied().collect(),
        removing_replicas: before.difference(&after).copied().collect(),
    }
}

/// Serves a DescribeQuorum request. Only the leader of the metadata knows how far the other
/// replicas are.
pub(super) async fn describe_quorum(
    client: Client,
    request: DescribeQuorumRequest,
    head: Head,
) -> DescribeQuorumResponse {
    let failed = |error_code| DescribeQuorumResponse { error_code, topics: Vec::new() };
    if !request.topics.iter().any(|topic| topic.topic_name == METADATA_TOPIC) {
        return failed(UNKNOWN_TOPIC_OR_PARTITION);
    }
    let node = client.server.gate.topology();
    match (node.inspect_metadata().await, node.metadata_leader()) {
        (Some(replica), _) if replica.role == Role::Leader => {
            let topic = QuorumTopic {
                topic_name: METADATA_TOPIC.to_owned(),
                partitions: vec![quorum(&replica)],
            };
            DescribeQuorumResponse { error_code: NONE, topics: vec![topic] }
        }
        (_, Some(leader)) if !client.is_forwarded => client
            .ask(leader, head, &request, TIMEOUT)
            .await
            .unwrap_or_else(|_| failed(NOT_LEADER_OR_FOLLOWER)),
        _ => failed(NOT_LEADER_OR_FOLLOWER),
    }
}

/// Describes the replicas of the metadata, with Raft indices in place of offsets.
fn quorum(leader: &ReplicaStats) -> Quorum {
    let shown = |replica: &ReplicaId| {
        let follower = leader.followers.iter().find(|follower| follower.replica == *replica);
        let last = follower.map_or(leader.persisted, |follower| follower.matched);
        QuorumReplica {
            replica_id: broker_id(replica.node()),
            log_end_offset: last as i64 + 1,
            ..Default::default()
        }
    };
    Quorum {
        leader_id: broker_id(leader.replica.node()),
        leader_epoch: i32::try_from(leader.term).unwrap_or(i32::MAX),
        high_watermark: leader.committed as i64 + 1,
        current_voters: leader.membership.voters.iter().map(shown).collect(),
        observers: leader.membership.learners.iter().map(shown).collect(),
        ..Quorum::default()
    }
}
