//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets: the position of a
//! queue, for tools.

use std::sync::Arc;

use quipu_api::gate::{Authorized, to};
use quipu_api::progress::lag;
use quipu_engine::cluster::State;
use quipu_engine::group::{Group, subscription};
use quipu_protocol::proto::v1::offset_spec::Spec;
use quipu_protocol::proto::v1::{
    ErrorReason, OffsetSpec, ResetOffsetsRequest, TopicPartitions, UnsubscribeRequest,
};
use uuid::Uuid;

use super::members::check_coordinator;
use super::{call_to_leaders, queue};
use crate::client::Client;
use crate::error::{
    INVALID_REQUEST, OFFSET_OUT_OF_RANGE, REQUEST_TIMED_OUT, Refusal, UNKNOWN_TOPIC_OR_PARTITION,
};
use crate::messages::admin::PartitionResult;
use crate::messages::describe::NamedPartitions;
use crate::messages::share::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, AlteredShareTopic,
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, DeletedShareTopic,
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, NewShareOffset,
    ShareGroupOffsets, SharePartitionOffset, ShareTopicOffsets, WantedShareOffsets,
};
use crate::{partition_of, remove_repeated};

/// Serves a DescribeShareGroupOffsets request.
pub(crate) async fn describe_offsets(
    client: Client,
    mut request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    remove_repeated(&mut request.groups, |group| group.group_id.clone());
    let mut groups = Vec::new();
    for WantedShareOffsets { group_id, topics } in request.groups {
        let result = offsets_of_group(&client, &group_id, topics).await;
        let (error_code, error_message) = Refusal::fields(&result);
        groups.push(ShareGroupOffsets {
            group_id,
            topics: result.unwrap_or_default(),
            error_code,
            error_message,
        });
    }
    DescribeShareGroupOffsetsResponse { throttle_time_ms: 0, groups }
}

/// Returns the offsets of a queue in the `wanted` partitions. `None` selects all partitions of all
/// topics that the queue reads.
async fn offsets_of_group(
    client: &Client,
    name: &str,
    wanted: Option<Vec<NamedPartitions>>,
) -> Result<Vec<ShareTopicOffsets>, Refusal> {
    let allowed = client
        .caller
        .authorize::<to::DescribeGroup>(name)
        .await
        .map_err(|error| client.refusal(&error))?;
    let queue = queue::find(client, &allowed).await?;
    let state = allowed.state();
    let mut wanted = wanted.unwrap_or_else(|| {
        let topics = subscription::topics(&state, &queue).map(|topic| NamedPartitions {
            name: topic.name.clone(),
            partition_indexes: (0..topic.partitions.len() as i32).collect(),
        });
        topics.collect()
    });
    remove_repeated(&mut wanted, |topic| topic.name.clone());
    let mut topics = Vec::new();
    for wanted in wanted {
        topics.push(offsets_of_topic(client, &allowed, &state, &queue, wanted).await);
    }
    Ok(topics)
}

/// Returns the first unfinished offset and the lag in some partitions. Both are -1 where the queue
/// does not read.
async fn offsets_of_topic(
    client: &Client,
    allowed: &Authorized<to::DescribeGroup>,
    state: &State,
    queue: &Group,
    mut wanted: NamedPartitions,
) -> ShareTopicOffsets {
    remove_repeated(&mut wanted.partition_indexes, |index| *index);
    let partitions = wanted
        .partition_indexes
        .iter()
        .map(|index| SharePartitionOffset { partition_index: *index, ..Default::default() });
    let mut response = ShareTopicOffsets {
        topic_name: wanted.name,
        topic_id: Uuid::nil(),
        partitions: partitions.collect(),
    };
    let Some(topic) = state.topic_named(&response.topic_name) else { return response };
    if !subscription::reads(queue, topic) {
        return response;
    }
    response.topic_id = topic.root.uuid();
    let mut known = Vec::new();
    let mut starts = Vec::new();
    for shown in &mut response.partitions {
        let partition = partition_of(shown.partition_index);
        if (partition as usize) < topic.partitions.len() {
            starts.push((
                topic.log_id(partition),
                queue.start_offset(topic.id, partition).unwrap_or(0),
            ));
            known.push(shown);
        }
    }
    let found = allowed.offsets(queue.id, starts, call_to_leaders(0)).await;
    for (shown, found) in known.into_iter().zip(found) {
        match found {
            Ok(found) => {
                let unread = lag::unread(&found);
                shown.start_offset = found.first_unfinished as i64;
                shown.lag = (unread + lag::unfinished(&found) - found.dead_letters) as i64;
            }
            Err(error) => {
                (shown.error_code, shown.error_message) =
                    Refusal::fields::<()>(&Err(client.group_refusal(&error)));
            }
        }
    }
    response
}

/// Fails unless the client may change a group, and the group has no members.
async fn check_change(client: &Client, name: &str) -> Result<Authorized<to::UseGroup>, Refusal> {
    let allowed = client
        .caller
        .authorize::<to::UseGroup>(name)
        .await
        .map_err(|error| client.refusal(&error))?;
    check_coordinator(client)?;
    client.server.shares.members.check_empty(name)?;
    Ok(allowed)
}

/// Returns the id of a topic that the client may read.
async fn readable_id(client: &Client, topic: &str) -> Result<Uuid, Refusal> {
    let found = async { client.caller.authorize::<to::Read>(topic).await?.lookup().await };
    let found = found.await.map_err(|error| client.refusal(&error))?;
    Ok(found.id())
}

/// Serves an AlterShareGroupOffsets request. Like `quipu queue reset`, it also forgets the dead
/// letters of its partitions.
pub(crate) async fn alter_offsets(
    client: Client,
    mut request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let found: Result<Arc<Group>, Refusal> = async {
        let allowed = check_change(&client, &request.group_id).await?;
        queue::find_or_create(&client, &allowed).await
    }
    .await;
    let (error_code, error_message) = Refusal::fields(&found);
    let mut response =
        AlterShareGroupOffsetsResponse { error_code, error_message, ..Default::default() };
    let Ok(queue) = found else { return response };
    remove_repeated(&mut request.topics, |topic| topic.topic_name.clone());
    for topic in request.topics {
        let topic_name = topic.topic_name;
        let added: Result<Uuid, Refusal> = async {
            let id = readable_id(&client, &topic_name).await?;
            queue::add_topic(&client, &queue, &topic_name).await?;
            Ok(id)
        }
        .await;
        let mut partitions = Vec::new();
        for new in topic.partitions {
            let result = match &added {
                Ok(_) => reset(&client, &queue.name, &topic_name, &new).await,
                Err(refusal) => Err(refusal.clone()),
            };
            let (error_code, error_message) = Refusal::fields(&result);
            partitions.push(PartitionResult {
                partition_index: new.partition_index,
                error_code,
                error_message,
            });
        }
        response.responses.push(AlteredShareTopic {
            topic_name,
            topic_id: added.unwrap_or_default(),
            partitions,
        });
    }
    response
}

/// Moves a queue to a new offset in one partition.
async fn reset(
    client: &Client,
    group: &str,
    topic: &str,
    new: &NewShareOffset,
) -> Result<(), Refusal> {
    let offset = u64::try_from(new.start_offset)
        .map_err(|_| Refusal::new(INVALID_REQUEST, "an offset is at least 0"))?;
    let request = ResetOffsetsRequest {
        group: group.to_owned(),
        topics: vec![TopicPartitions {
            topic: topic.to_owned(),
            partitions: vec![partition_of(new.partition_index)],
        }],
        target: Some(OffsetSpec { spec: Some(Spec::Offset(offset)), allow_future_time: false }),
        ..Default::default()
    };
    let reset = client.caller.call(request, call_to_leaders(0));
    let response = reset.await.map_err(|error| client.group_refusal(&error))?;
    match response.resets.into_iter().find_map(|reset| reset.error) {
        None => Ok(()),
        Some(error) if error.reason() == ErrorReason::OffsetOutOfRange => {
            Err(Refusal::new(OFFSET_OUT_OF_RANGE, error.message))
        }
        Some(error) => Err(Refusal::new(REQUEST_TIMED_OUT, error.message)),
    }
}

/// Serves a DeleteShareGroupOffsets request: the queue leaves the topics, with all their unfinished
/// records.
pub(crate) async fn delete_offsets(
    client: Client,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let found: Result<Arc<Group>, Refusal> = async {
        let allowed = check_change(&client, &request.group_id).await?;
        queue::find(&client, &allowed).await
    }
    .await;
    let (error_code, error_message) = Refusal::fields(&found);
    let mut response =
        DeleteShareGroupOffsetsResponse { error_code, error_message, ..Default::default() };
    let Ok(queue) = found else { return response };
    for topic in request.topics {
        let result = leave_topic(&client, &queue, &topic.name).await;
        let (error_code, error_message) = Refusal::fields(&result);
        let topic_id = result.unwrap_or_default();
        response.responses.push(DeletedShareTopic {
            topic_name: topic.name,
            topic_id,
            error_code,
            error_message,
        });
    }
    response
}

/// Removes a topic from a queue, even if records are unfinished. Returns the id of the topic.
async fn leave_topic(client: &Client, queue: &Group, topic: &str) -> Result<Uuid, Refusal> {
    let id = readable_id(client, topic).await?;
    if queue.entry_for(topic).is_none() {
        return Err(Refusal::new(UNKNOWN_TOPIC_OR_PARTITION, "the group does not read this topic"));
    }
    let request =
        UnsubscribeRequest { group: queue.name.clone(), topic: topic.to_owned(), force: true };
    let left = client.caller.call(request, call_to_leaders(0));
    left.await.map_err(|error| client.group_refusal(&error))?;
    Ok(id)
}
