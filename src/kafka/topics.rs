//! CreateTopics, CreatePartitions and DeleteTopics.

use std::collections::HashMap;

use quipu_api::peer::RequestContext;
use quipu_api::tasks::join_limited;
use quipu_api::{Error, topic};
use quipu_engine::cluster::command::Placement;
use quipu_protocol::proto::v1::{AddPartitionsRequest, CreateTopicRequest, DeleteTopicRequest};

use super::client::Client;
use super::codec::Uuid;
use super::configs::{of_topic, translate};
use super::messages::admin::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreatePartitionsRequest,
    CreatePartitionsResponse, CreatePartitionsTopic, CreatePartitionsTopicResult,
    CreateTopicsRequest, CreateTopicsResponse, DeletableTopicResult, DeleteTopicState,
    DeleteTopicsRequest, DeleteTopicsResponse,
};
use super::metadata::find_name;
use super::{call, error, remove_repeated};

/// Maximum number of topics that a request changes concurrently: most of the time, they wait for
/// their leaders.
const AT_ONCE_MAX: usize = 100;

/// Serves a CreateTopics request.
pub(super) async fn create(client: Client, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let gate = &client.server.gate;
    let call = call(request.timeout_ms);
    let validate_only = request.validate_only;
    let mut topics = request.topics;
    let mut counts = HashMap::new();
    for topic in &topics {
        *counts.entry(topic.name.clone()).or_insert(0) += 1;
    }
    remove_repeated(&mut topics, |topic| topic.name.clone());
    let create = async |topic: CreatableTopic| {
        let name = topic.name.clone();
        let created = match counts[&name] {
            1 => create_one(&client, topic, validate_only, call).await,
            _ => Err(Error::field("name", "only one topic with this name")),
        };
        match created {
            Ok(created) => CreatableTopicResult { name, ..created },
            Err(error) => CreatableTopicResult {
                name,
                error_code: error::code(gate, &error),
                error_message: Some(error.to_string()),
                ..CreatableTopicResult::default()
            },
        }
    };
    let mut topics = join_limited(AT_ONCE_MAX, topics.into_iter().map(create)).await;
    error::ask_again(topics.iter_mut().map(|topic| &mut topic.error_code));
    CreateTopicsResponse { topics, ..CreateTopicsResponse::default() }
}

/// Creates a topic, or only checks the request if `validate_only` is true. Returns the id, the
/// numbers of partitions and replicas, and the configuration, with the defaults filled in.
async fn create_one(
    client: &Client,
    topic: CreatableTopic,
    validate_only: bool,
    call: RequestContext,
) -> Result<CreatableTopicResult, Error> {
    let gate = &client.server.gate;
    if topic.replication_factor == 2 {
        let expected = "1, or at least 3: unlike in Kafka, a partition with two replicas stops \
                        while either node is down";
        return Err(Error::field(topic::REPLICAS, expected));
    }
    let mut create = CreateTopicRequest {
        name: topic.name,
        partition_count: count_of(topic::PARTITIONS, topic.num_partitions)?,
        replication_factor: count_of(topic::REPLICAS, topic.replication_factor.into())?,
        config: translate(topic.configs.into_iter().map(|config| (config.name, config.value)))?,
        validate_only,
    };
    let mut assignments = topic.assignments;
    assignments.sort_by_key(|assignment| assignment.partition_index);
    // A request has either the two numbers, or the brokers of each partition. `count_of` has turned
    // -1 into 0.
    if let Some(first) = assignments.first() {
        if (create.partition_count, create.replication_factor) != (0, 0) {
            return Err(Error::field(
                "num_partitions",
                "-1 like replication_factor, because the request has assignments",
            ));
        }
        for (assignment, number) in assignments.iter().zip(0..) {
            if assignment.partition_index != number {
                return Err(Error::field(
                    topic::ASSIGNMENTS,
                    "for the partitions from 0 on, without a gap",
                ));
            }
        }
        create.partition_count = assignments.len() as u32;
        // An empty list of brokers must not become 0, which would select the default.
        create.replication_factor = first.broker_ids.len().max(1) as u32;
    }
    let chosen =
        assignments.iter().map(|assignment| placement_of(&assignment.broker_ids)).collect();
    let partitions = if create.partition_count == 0 {
        gate.limits().topic_partitions
    } else {
        create.partition_count
    };
    let replicas = create.replication_factor;
    let allowed = client.caller.authorize_call(&create).await?;
    let created = client.caller.create_topic(create, chosen, call).await?;
    let state = allowed.state();
    // With `validate_only`, no topic exists, so the response has no configuration.
    let topic_id = Uuid::try_parse(&created.topic.unwrap_or_default().id).unwrap_or_default();
    let configs = state
        .topic_with_root(topic_id.into())
        .map(|topic| of_topic(topic, &gate.limits().topic_defaults));
    let configs = configs.into_iter().flatten().map(|config| CreatableTopicConfigs {
        name: config.name,
        value: config.value,
        config_source: config.config_source,
        ..CreatableTopicConfigs::default()
    });
    Ok(CreatableTopicResult {
        topic_id,
        num_partitions: partitions as i32,
        replication_factor: gate.topology().replicas_of(replicas)? as i16,
        configs: Some(configs.collect()),
        ..CreatableTopicResult::default()
    })
}

/// Converts a number of partitions or replicas. The default is -1 for Kafka, and 0 for Quipu.
fn count_of(field: &'static str, given: i32) -> Result<u32, Error> {
    match given {
        -1 => Ok(0),
        1.. => Ok(given.unsigned_abs()),
        _ => Err(Error::field(field, "at least 1, or -1 for the default")),
    }
}

/// Converts the ids of brokers. A negative id becomes an id that no node has.
pub(super) fn placement_of(broker_ids: &[i32]) -> Placement {
    Placement { nodes: broker_ids.iter().map(|id| u64::try_from(*id).unwrap_or(0)).collect() }
}

/// Serves a CreatePartitions request.
pub(super) async fn add_partitions(
    client: Client,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let gate = &client.server.gate;
    // The node needs the ends of the existing partitions, which other nodes lead.
    let call = RequestContext { may_forward: true, ..call(request.timeout_ms) };
    let validate_only = request.validate_only;
    let add = async |topic: CreatePartitionsTopic| {
        let mut result =
            CreatePartitionsTopicResult { name: topic.name.clone(), ..Default::default() };
        if let Err(error) = add_to_topic(&client, topic, validate_only, call).await {
            result.error_code = error::code(gate, &error);
            result.error_message = Some(error.to_string());
        }
        result
    };
    let mut results = join_limited(AT_ONCE_MAX, request.topics.into_iter().map(add)).await;
    error::ask_again(results.iter_mut().map(|result| &mut result.error_code));
    CreatePartitionsResponse { results, ..CreatePartitionsResponse::default() }
}

/// Adds partitions until the topic has `topic.count` of them, on the brokers that the client has
/// chosen, if any. With `validate_only`, only checks the permission and the placement.
async fn add_to_topic(
    client: &Client,
    topic: CreatePartitionsTopic,
    validate_only: bool,
    call: RequestContext,
) -> Result<(), Error> {
    let chosen = topic
        .assignments
        .iter()
        .flatten()
        .map(|assignment| placement_of(&assignment.broker_ids))
        .collect();
    let partition_count =
        u32::try_from(topic.count).map_err(|_| Error::field(topic::PARTITIONS, "at least 1"))?;
    let add = AddPartitionsRequest { name: topic.name, partition_count };
    client.caller.add_partitions(add, chosen, validate_only, call).await
}

/// Serves a DeleteTopics request.
pub(super) async fn delete(client: Client, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let gate = &client.server.gate;
    let call = call(request.timeout_ms);
    let named = request
        .topic_names
        .into_iter()
        .map(|name| DeleteTopicState { name: Some(name), topic_id: Uuid::nil() });
    let mut responses = Vec::new();
    for DeleteTopicState { name, topic_id } in named.chain(request.topics) {
        let deleted = match find_name(&client, name.clone().unwrap_or_default(), topic_id).await {
            Ok(name) => {
                // The id protects a new topic that gets the same name in the meantime.
                let id = if topic_id.is_nil() { String::new() } else { topic_id.to_string() };
                let delete = DeleteTopicRequest { name, id };
                client.caller.call(delete, call).await
            }
            Err(error) => Err(error),
        };
        let mut response = DeletableTopicResult { name, topic_id, ..Default::default() };
        if let Err(error) = deleted {
            response.error_code = error::code(gate, &error);
            response.error_message = Some(error.to_string());
        }
        responses.push(response);
    }
    error::ask_again(responses.iter_mut().map(|response| &mut response.error_code));
    DeleteTopicsResponse { responses, ..DeleteTopicsResponse::default() }
}
