//! OffsetCommit, OffsetFetch and OffsetDelete. The offsets are in the logs of the partitions, like
//! those of gRPC clients.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};

use quipu_api::convert::OffsetSpec;
use quipu_api::gate::{Authorized, Gate, to};
use quipu_api::group::run_valid;
use quipu_api::peer::{CallError, RequestContext};
use quipu_api::{Error, PartitionRef};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Id, topic_of};
use quipu_engine::group::subscription::reads_name;
use quipu_engine::group::{Group, Mode};
use quipu_engine::partition::{METADATA_BYTES_MAX, NO_START, OffsetCommit};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::types::LogId;

use super::classic::{subscribed_topics, uuid_of};
use super::consumer::Generations;
use crate::client::Client;
use crate::error::{
    self, COORDINATOR_LOAD_IN_PROGRESS, GROUP_SUBSCRIBED_TO_TOPIC, ILLEGAL_GENERATION,
    INVALID_REQUEST, NON_EMPTY_GROUP, NONE, NOT_COORDINATOR, OFFSET_METADATA_TOO_LARGE,
    OFFSET_OUT_OF_RANGE, REBALANCE_IN_PROGRESS, UNKNOWN_MEMBER_ID, UNKNOWN_TOPIC_OR_PARTITION,
    UNSTABLE_OFFSET_COMMIT,
};
use crate::messages::groups::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic, OffsetFetchRequest, OffsetFetchRequestGroup,
    OffsetFetchRequestTopics, OffsetFetchResponse, OffsetFetchResponseGroup,
    OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use crate::messages::transactions::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use crate::offsets::{EARLIEST, LATEST};
use crate::{call, partition_of, remove_repeated, remove_repeated_partitions};

/// The heartbeats of a member wait for its other requests.
const TIMEOUT_MS: i32 = 3_000;
/// The member id of commits by clients that are not members.
const NO_MEMBER: Id = Id { high: u64::MAX, low: u64::MAX };

/// Returns the context of a call to the leaders of partitions.
pub(super) fn call_to_leaders() -> RequestContext {
    RequestContext { may_forward: true, ..call(TIMEOUT_MS) }
}

/// The right of a client to commit offsets of a group: the generations that its commits carry.
#[derive(Debug, Clone)]
pub(super) struct Access {
    pub(super) group: Id,
    pub(super) generation: u64,
    /// The partitions that the member may commit, each with its own generation. `None` for all.
    pub(super) assigned: Option<Generations>,
}

impl Access {
    pub(super) fn new(group: Id, generation: u64) -> Self {
        Self { group, generation, assigned: None }
    }
}

/// Serves an OffsetCommit request.
pub(crate) async fn commit(
    client: Client,
    mut request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    // A revoked topic is checked and refused separately, so that the other offsets are stored.
    let may_read =
        |topic: &OffsetCommitRequestTopic| client.caller.has(Permission::Read, &topic.name);
    let (readable, others): (Vec<_>, Vec<_>) = request.topics.drain(..).partition(may_read);
    let mut response = OffsetCommitResponse::default();
    for topics in [readable, others] {
        if !topics.is_empty() {
            let part = OffsetCommitRequest { topics, ..request.clone() };
            response.topics.extend(commit_topics(&client, part).await);
        }
    }
    response
}

/// Commits the offsets of a request, or none of them if a permission is missing.
async fn commit_topics(
    client: &Client,
    mut request: OffsetCommitRequest,
) -> Vec<OffsetCommitResponseTopic> {
    let stored = match store(client, &mut request).await {
        Ok(stored) => stored,
        Err(code) => {
            let count = request.topics.iter().map(|topic| topic.partitions.len()).sum();
            vec![Err(code); count]
        }
    };
    let mut codes = stored.into_iter().map(|stored| stored.err().unwrap_or(NONE));
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut codes);
        let partitions = partitions.map(|(partition, error_code)| OffsetCommitResponsePartition {
            partition_index: partition.partition_index,
            error_code,
        });
        let partitions = partitions.collect();
        OffsetCommitResponseTopic { name: topic.name, partitions }
    });
    topics.collect()
}

/// Checks that a client may use the group of a request, and read its topics.
async fn authorize(
    client: &Client,
    request: &OffsetCommitRequest,
) -> Result<Authorized<to::Consume>, i16> {
    let allowed = client.caller.authorize_consumer(&request.group_id, &topics_of(request)).await;
    allowed.map_err(|error| error::code(&client.server.gate, &error))
}

fn topics_of(request: &OffsetCommitRequest) -> BTreeSet<String> {
    request.topics.iter().map(|topic| topic.name.clone()).collect()
}

/// Checks the membership of a client, and returns what it may commit.
///
/// # Errors
/// An error code.
async fn access(
    client: &Client,
    group: &Authorized<to::Consume>,
    request: &OffsetCommitRequest,
) -> Result<Access, i16> {
    let server = &client.server;
    let state = group.state();
    if let Some(access) = server.consumers.access(&state, request) {
        return access;
    }
    let generation = request.generation_id_or_member_epoch;
    // The generation tells whether the client claims to be a member. The member id does not:
    // clients with the new protocol have an id even if they have not joined.
    if generation >= 0 {
        let instance = request.group_instance_id.as_ref();
        return server.groups.member_access(group, &request.member_id, instance, generation).await;
    }
    let mut known_topics = topics_of(request);
    known_topics.retain(|topic| state.topic_named(topic).is_some());
    server.groups.free_access(group, known_topics).await
}

/// The offsets of a request, each with the log of its partition or an error code.
type Commits = Vec<Result<(LogId, OffsetCommit), i16>>;

/// Checks a TxnOffsetCommit request like an [`OffsetCommitRequest`]. Returns the group, and what to
/// hold.
///
/// # Errors
/// An error code for all offsets.
pub(crate) async fn offsets_to_hold(
    client: &Client,
    request: &TxnOffsetCommitRequest,
) -> Result<(Authorized<to::Consume>, Id, Commits), i16> {
    let partition = |partition: &TxnOffsetCommitRequestPartition| OffsetCommitRequestPartition {
        partition_index: partition.partition_index,
        committed_offset: partition.committed_offset,
        committed_leader_epoch: partition.committed_leader_epoch,
        committed_metadata: partition.committed_metadata.clone(),
    };
    let topic = |topic: &TxnOffsetCommitRequestTopic| OffsetCommitRequestTopic {
        name: topic.name.clone(),
        partitions: topic.partitions.iter().map(partition).collect(),
    };
    let request = OffsetCommitRequest {
        group_id: request.group_id.clone(),
        generation_id_or_member_epoch: request.generation_id_or_member_epoch,
        member_id: request.member_id.clone(),
        group_instance_id: request.group_instance_id.clone(),
        topics: request.topics.iter().map(topic).collect(),
        ..OffsetCommitRequest::default()
    };
    let consumer = authorize(client, &request).await?;
    let access = match access(client, &consumer, &request).await {
        Err(UNKNOWN_MEMBER_ID) if request.member_id.is_empty() => {
            // Some clients do not name their member here. Only the transactional id keeps their
            // former processes out.
            let state = consumer.state();
            let group = state.groups().named(&request.group_id).ok_or(UNKNOWN_MEMBER_ID)?;
            if group.mode() != Mode::Classic {
                // Only in a classic group do all partitions have the generation of the group.
                return Err(UNKNOWN_MEMBER_ID);
            }
            Access::new(group.id, group.generation)
        }
        access => access?,
    };
    let commits = commits_of(&consumer, &request, &access);
    Ok((consumer, access.group, commits))
}

/// Checks each offset of a request, and converts it for the log of its partition.
fn commits_of(
    consumer: &Authorized<to::Consume>,
    request: &OffsetCommitRequest,
    access: &Access,
) -> Commits {
    let member = uuid_of(&request.member_id).unwrap_or(NO_MEMBER);
    let mut commits = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let Ok(number) = u32::try_from(partition.partition_index) else {
                commits.push(Err(INVALID_REQUEST));
                continue;
            };
            commits.push(match consumer.find_partition(&topic.name, number) {
                Ok(target) => commit_of(target, partition, access, member),
                Err(_) => Err(UNKNOWN_TOPIC_OR_PARTITION),
            });
        }
    }
    commits
}

/// Stores the offsets of a request. Returns an error code for each that is not stored, or one
/// for the whole request.
async fn store(
    client: &Client,
    request: &mut OffsetCommitRequest,
) -> Result<Vec<Result<(), i16>>, i16> {
    let gate = &client.server.gate;
    let consumer = &authorize(client, request).await?;
    let access = &access(client, consumer, request).await?;
    if let Ok(retention_ms) = u64::try_from(request.retention_time_ms) {
        let kept = consumer.keep_offsets(access.group, retention_ms).await;
        kept.map_err(|error| error::group_code(gate, &error))?;
    }
    resolve(client, request).await;
    let commits = commits_of(consumer, request, access);
    let execute = |commits: Vec<(LogId, OffsetCommit)>| async {
        let requested: Vec<_> = commits.iter().map(|(log, commit)| (*log, commit.offset)).collect();
        let stored = consumer.commit(access.group, commits, call_to_leaders()).await;
        let is_joining = client.server.groups.is_joining(&request.group_id);
        let mut results = Vec::new();
        for ((log, offset), stored) in requested.into_iter().zip(stored) {
            let result = match stored {
                Ok(stored) if stored.offset < offset => {
                    check_stored(gate, consumer, access.group, log).await
                }
                Ok(_) => Ok(()),
                Err(error) => Err(error::group_code(gate, &error)),
            };
            results.push(
                result.map_err(|code| commit_code(code, access.assigned.is_some(), is_joining)),
            );
        }
        results
    };
    Ok(run_valid(commits, execute).await)
}

/// Fails with an error code if a partition has ignored an offset beyond its end. It does so for the
/// first commit of a group.
async fn check_stored(
    gate: &Gate,
    consumer: &Authorized<to::Consume>,
    group: Id,
    log: LogId,
) -> Result<(), i16> {
    match consumer.offsets(group, vec![(log, NO_START)], call_to_leaders()).await.pop() {
        Some(Ok(found)) if found.offset != NO_START => Ok(()),
        Some(Err(error)) => Err(error::group_code(gate, &error)),
        _ => Err(OFFSET_OUT_OF_RANGE),
    }
}

/// Returns the offset to commit in a partition.
///
/// # Errors
/// An error code.
fn commit_of(
    target: PartitionRef,
    partition: &OffsetCommitRequestPartition,
    access: &Access,
    member: Id,
) -> Result<(LogId, OffsetCommit), i16> {
    let metadata = partition.committed_metadata.clone().unwrap_or_default();
    if metadata.len() > METADATA_BYTES_MAX {
        return Err(OFFSET_METADATA_TOO_LARGE);
    }
    let id = (target.topic(), target.partition);
    let generation = match &access.assigned {
        Some(assigned) => *assigned.get(&id).ok_or(UNKNOWN_MEMBER_ID)?,
        None => access.generation,
    };
    let commit = OffsetCommit {
        group: access.group,
        generation,
        member,
        offset: u64::try_from(partition.committed_offset).map_err(|_| INVALID_REQUEST)?,
        leader_epoch: u64::try_from(partition.committed_leader_epoch).unwrap_or(0),
        metadata,
    };
    Ok((target.log, commit))
}

/// Returns the code for a commit that failed with `code`. `is_assigned` is true if the server
/// assigns the partitions of the member, and `is_joining` if the members of its group are joining
/// again.
fn commit_code(code: i16, is_assigned: bool, is_joining: bool) -> i16 {
    match code {
        // Such members do not know generations. A reset has moved the offset.
        ILLEGAL_GENERATION if is_assigned => UNKNOWN_MEMBER_ID,
        // DURABILITY: the commit is not stored. If the client repeated it until the partition has a
        // leader again, its group could not continue. It reads the records of this partition again.
        COORDINATOR_LOAD_IN_PROGRESS if is_joining => REBALANCE_IN_PROGRESS,
        code => code,
    }
}

/// Replaces the special offsets that kafkajs commits to reset a group: the start and the end of a
/// partition.
async fn resolve(client: &Client, request: &mut OffsetCommitRequest) {
    for topic in &mut request.topics {
        for partition in &mut topic.partitions {
            let spec = match partition.committed_offset {
                LATEST => OffsetSpec::Readable,
                EARLIEST => OffsetSpec::Earliest,
                _ => continue,
            };
            let number = partition_of(partition.partition_index);
            if let Some(topic) = client.caller.try_authorize::<to::Read>(&topic.name)
                && let Ok(target) = topic.find_target(number)
                && let Ok(found) = topic.find_offset(target, spec, call_to_leaders()).await
            {
                partition.committed_offset = found.offset as i64;
            }
        }
    }
}

/// Serves an OffsetDelete request. Refuses the topics that members of the group read, because these
/// members would commit the offsets again.
pub(crate) async fn delete_offsets(
    client: Client,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let gate = &client.server.gate;
    let refused = |error_code| OffsetDeleteResponse { error_code, ..Default::default() };
    let found = async {
        let allowed = client.caller.authorize::<to::UseGroup>(&request.group_id).await?;
        for topic in &request.topics {
            client.caller.authorize::<to::Describe>(&topic.name).await?;
        }
        Ok((allowed.find().await?, allowed))
    };
    let ((state, group), allowed) = match found.await {
        Ok(found) => found,
        Err(error) => return refused(error::group_code(gate, &error)),
    };
    // A queue would deliver finished records again.
    if group.mode().is_queue() {
        return refused(NON_EMPTY_GROUP);
    }
    let mut request = request;
    remove_repeated(&mut request.topics, |topic| topic.name.clone());
    for topic in &mut request.topics {
        remove_repeated(&mut topic.partitions, |partition| partition.partition_index);
    }
    let names: Vec<_> = request.topics.iter().map(|topic| &topic.name).collect();
    let read = read_topics(&group, &names);
    let mut logs = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            if read.contains(&topic.name) {
                logs.push(Err(GROUP_SUBSCRIBED_TO_TOPIC));
                continue;
            }
            let number = partition_of(partition.partition_index);
            logs.push(match state.topic_named(&topic.name) {
                Some(known) if (number as usize) < known.partitions.len() => {
                    Ok(known.log_id(number))
                }
                _ => Err(UNKNOWN_TOPIC_OR_PARTITION),
            });
        }
    }
    let delete = |logs| async {
        let is_read = |group: &Group, names: &[&String]| !read_topics(group, names).is_empty();
        let deleted =
            allowed.delete_offsets(&group, logs, is_read, call_to_leaders()).await.into_iter();
        deleted.map(|done| done.map_err(|error| error::group_code(gate, &error))).collect()
    };
    let results: Vec<Result<(), i16>> = run_valid(logs, delete).await;
    let mut codes = results.into_iter().map(|deleted| deleted.err().unwrap_or(NONE));
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut codes);
        let partitions = partitions.map(|(partition, error_code)| OffsetDeleteResponsePartition {
            partition_index: partition.partition_index,
            error_code,
        });
        OffsetDeleteResponseTopic { name: topic.name.clone(), partitions: partitions.collect() }
    });
    OffsetDeleteResponse { topics: topics.collect(), ..OffsetDeleteResponse::default() }
}

/// Returns those of the named topics that members read.
fn read_topics(group: &Group, names: &[&String]) -> HashSet<String> {
    let classic = group.members.iter().filter_map(|member| member.classic.as_ref());
    let subscribed: HashSet<_> =
        classic.flat_map(|member| subscribed_topics(&member.subscription)).collect();
    let mut read = HashSet::new();
    for &name in names {
        let has_reader = match group.mode() {
            Mode::Classic => subscribed.contains(name),
            _ => reads_name(group, name) && group.members.iter().any(|member| member.reads(name)),
        };
        if has_reader {
            read.insert(name.clone());
        }
    }
    read
}

/// Serves an OffsetFetch request. Old versions name one group, later ones several.
pub(crate) async fn fetch(client: Client, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let is_single = request.groups.is_empty();
    let topics = request.topics.map(|topics| {
        let topic = |topic: crate::messages::groups::OffsetFetchRequestTopic| {
            let partition_indexes = topic.partition_indexes;
            OffsetFetchRequestTopics { name: topic.name, partition_indexes }
        };
        topics.into_iter().map(topic).collect()
    });
    let group_id = request.group_id;
    let single = OffsetFetchRequestGroup { group_id, topics, ..Default::default() };
    let mut requested = if is_single { vec![single] } else { request.groups };
    remove_repeated(&mut requested, |group| group.group_id.clone());
    let mut groups = Vec::with_capacity(requested.len());
    for mut group in requested {
        if let Some(topics) = &mut group.topics {
            let key = |topic: &OffsetFetchRequestTopics| topic.name.clone();
            remove_repeated_partitions(
                topics,
                key,
                |topic| &mut topic.partition_indexes,
                |number| *number,
            );
        }
        let gate = &client.server.gate;
        groups.push(match client.caller.authorize::<to::DescribeGroup>(&group.group_id).await {
            Ok(allowed) => fetch_group(gate, &allowed, group, request.require_stable).await,
            Err(error) => refuse(group, error::group_code(gate, &error), request.require_stable),
        });
    }
    if !is_single {
        return OffsetFetchResponse { groups, ..OffsetFetchResponse::default() };
    }
    let found = groups.pop().unwrap_or_default();
    let partition = |found: OffsetFetchResponsePartitions| OffsetFetchResponsePartition {
        partition_index: found.partition_index,
        committed_offset: found.committed_offset,
        committed_leader_epoch: found.committed_leader_epoch,
        metadata: found.metadata,
        error_code: found.error_code,
    };
    let topics = found.topics.into_iter().map(|topic| OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic.partitions.into_iter().map(partition).collect(),
    });
    let error_code = found.error_code;
    OffsetFetchResponse { topics: topics.collect(), error_code, ..OffsetFetchResponse::default() }
}

/// Returns the offsets of one group. See [`fill_in`] for `must_be_stable`.
async fn fetch_group(
    gate: &Gate,
    allowed: &Authorized<to::DescribeGroup>,
    request: OffsetFetchRequestGroup,
    must_be_stable: bool,
) -> OffsetFetchResponseGroup {
    // Another node than the coordinator first gets the newest metadata. A missing offset would make
    // the client skip records.
    if !gate.topology().leads_metadata() && !gate.catch_up_before_refusal().await {
        return refuse(request, NOT_COORDINATOR, must_be_stable);
    }
    let (state, group) = match allowed.find().await {
        Ok((state, group)) => (state, Some(group)),
        // A group that does not exist has no offsets.
        Err(Error::Metadata(_) | Error::InvalidName(_)) => (allowed.state(), None),
        Err(error) => return refuse(request, error::group_code(gate, &error), must_be_stable),
    };
    let are_named = request.topics.is_some();
    let topics = request.topics.unwrap_or_else(|| all_topics(&state, group.as_deref()));
    let topics = topics.into_iter().map(|topic| OffsetFetchResponseTopics {
        name: topic.name,
        partitions: topic.partition_indexes.into_iter().map(without_offset).collect(),
    });
    let mut topics = topics.collect::<Vec<_>>();
    if let Some(group) = group {
        fill_in(gate, allowed, &state, &group, must_be_stable, &mut topics).await;
    }
    if !are_named {
        // The client has asked for all offsets, so partitions without an offset are left out.
        for topic in &mut topics {
            topic
                .partitions
                .retain(|found| found.committed_offset >= 0 || found.error_code != NONE);
        }
        topics.retain(|topic| !topic.partitions.is_empty());
    }
    OffsetFetchResponseGroup { group_id: request.group_id, topics, error_code: NONE }
}

/// Returns an error for a group, and for each partition that the request names.
fn refuse(
    request: OffsetFetchRequestGroup,
    error_code: i16,
    must_be_stable: bool,
) -> OffsetFetchResponseGroup {
    // After NOT_COORDINATOR, librdkafka asks again only if an offset is unstable (its issue 5586).
    // Otherwise it never reads the partitions.
    let is_unstable = must_be_stable && error_code == NOT_COORDINATOR;
    let refused = |partition_index| OffsetFetchResponsePartitions {
        error_code: if is_unstable { UNSTABLE_OFFSET_COMMIT } else { error_code },
        ..without_offset(partition_index)
    };
    let topics = request.topics.into_iter().flatten().map(|topic| OffsetFetchResponseTopics {
        name: topic.name,
        partitions: topic.partition_indexes.into_iter().map(refused).collect(),
    });
    OffsetFetchResponseGroup { group_id: request.group_id, topics: topics.collect(), error_code }
}

fn all_topics(state: &State, group: Option<&Group>) -> Vec<OffsetFetchRequestTopics> {
    let topics =
        group.into_iter().flat_map(|group| quipu_engine::group::subscription::topics(state, group));
    let topics = topics.map(|topic| OffsetFetchRequestTopics {
        name: topic.name.clone(),
        partition_indexes: (0..topic.partitions.len() as i32).collect(),
    });
    topics.collect()
}

fn without_offset(partition_index: i32) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: -1,
        metadata: Some(String::new()),
        ..OffsetFetchResponsePartitions::default()
    }
}

/// Adds the committed offsets of a group, or its start offsets if it was created with some. Asks
/// for all partitions at once: the heartbeats of the client wait for the response.
///
/// With `must_be_stable`, no transaction of a former member can change a returned offset later. The
/// partitions first fence earlier generations, and an offset that an open transaction holds gets
/// the error UNSTABLE_OFFSET_COMMIT.
async fn fill_in(
    gate: &Gate,
    allowed: &Authorized<to::DescribeGroup>,
    state: &State,
    group: &Group,
    must_be_stable: bool,
    topics: &mut [OffsetFetchResponseTopics],
) {
    let mut logs = Vec::new();
    let mut known = Vec::new();
    for OffsetFetchResponseTopics { name, partitions } in topics {
        let Some(topic) = state.topic_named(name) else { continue };
        for response in partitions {
            let partition = partition_of(response.partition_index);
            if (partition as usize) < topic.partitions.len() {
                let start = group.start_offset(topic.id, partition).unwrap_or(NO_START);
                logs.push((topic.log_id(partition), start));
                known.push((response, topic));
            }
        }
    }
    let partitions: Vec<_> = logs.iter().map(|(log, _)| *log).collect();
    if must_be_stable {
        // The response has the error if a partition does not answer.
        allowed.fence_former_members(group, &partitions, call_to_leaders()).await;
    }
    let found = allowed.offsets(group.id, logs, call_to_leaders()).await;
    let is_mirror = |log| {
        let topic = topic_of(log).and_then(|(id, _)| state.topic(id));
        topic.is_some_and(|topic| !state.former_progress(topic).is_empty())
    };
    let mut unclaimed = HashMap::new();
    for (((response, topic), mut found), log) in known.into_iter().zip(found).zip(partitions) {
        let mut is_first = false;
        if found.as_ref().is_ok_and(|it| it.offset == NO_START) && reads_name(group, &topic.name) {
            // A failure can take until the deadline, so it counts for all partitions of the topic.
            let known = match unclaimed.entry(topic.id) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let asking =
                        allowed.unclaimed_partitions(state, group, topic, call_to_leaders());
                    new.insert(asking.await.map_err(|error| CallError::from(error.detail())))
                }
            };
            match known {
                Ok(known) => is_first = known.contains(&partition_of(response.partition_index)),
                Err(error) => found = Err(error.clone().into()),
            }
        }
        match found {
            Ok(found) if must_be_stable && found.held_by.is_some() => {
                // The client asks again.
                response.error_code = UNSTABLE_OFFSET_COMMIT;
                if let Err(error) = allowed.resolve_held_offset(group, log, &found).await {
                    // The task `open_transactions` asks as well, and reports a lasting failure.
                    tracing::debug!(%log, %error, "the outcome of a transaction is not known yet");
                }
            }
            Ok(found)
                if is_mirror(log)
                    && (found.high_watermark + 1..NO_START).contains(&found.offset) =>
            {
                // The mirror is copied again. The client would leave an offset after its end.
                response.error_code = UNSTABLE_OFFSET_COMMIT;
            }
            Ok(found) if found.offset != NO_START => {
                response.committed_offset = found.offset as i64;
                response.metadata = Some(found.metadata);
                // The offset can be from another cluster. A client ignores leaders with an earlier
                // epoch than its own.
                let term = gate.topology().leader_of(log).map_or(0, |leader| leader.term);
                let current = gate.topology().first_leader_epoch() + term;
                if (1..=current).contains(&found.leader_epoch) {
                    response.committed_leader_epoch =
                        i32::try_from(found.leader_epoch).unwrap_or(-1);
                }
            }
            // DURABILITY: Kafka's clients start at the end by default, and the topic would delete
            // the records that it has kept for its first reader.
            Ok(found) if is_first => response.committed_offset = found.log_start_offset as i64,
            Ok(_) => {}
            Err(error) => {
                // Java accepts the code of a loading coordinator only for a whole group.
                response.error_code = match error::group_code(gate, &error) {
                    COORDINATOR_LOAD_IN_PROGRESS => UNSTABLE_OFFSET_COMMIT,
                    code => code,
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_engine::cluster::command::{TopicConfig, log_of};

    use super::*;

    const TOPIC: Id = Id { high: 7, low: 1 << 32 };

    #[test]
    fn a_member_commits_its_partitions_in_the_generations_in_which_it_got_them() {
        let access = Access::new(Id::default(), 9);
        let assigned = Access { assigned: Some([((TOPIC, 0), 5)].into()), ..access.clone() };
        let long = "x".repeat(METADATA_BYTES_MAX + 1);
        // The partition, the access, the offset, the metadata, and the generation of the command or
        // an error code.
        let cases = [
            (0, &access, 3, "", Ok(9)),
            (0, &assigned, 3, "", Ok(5)),
            (1, &assigned, 3, "", Err(UNKNOWN_MEMBER_ID)),
            (0, &access, -7, "", Err(INVALID_REQUEST)),
            (0, &access, 3, &long, Err(OFFSET_METADATA_TOO_LARGE)),
        ];
        for (partition, access, committed_offset, metadata, expected) in cases {
            let target = PartitionRef {
                topic_id: TOPIC.uuid(),
                partition,
                log: log_of(TOPIC, partition),
                config: TopicConfig::default(),
                accepts_records: true,
                needs_keys: false,
            };
            let committed_metadata = Some(metadata.to_owned());
            let request = OffsetCommitRequestPartition {
                committed_offset,
                committed_metadata,
                ..OffsetCommitRequestPartition::default()
            };
            let commit = commit_of(target, &request, access, NO_MEMBER);
            let generation = commit.map(|(_, commit)| commit.generation);
            assert_eq!(generation, expected, "{request:?}");
        }
    }

    #[test]
    fn a_failed_commit_does_not_stop_the_members_of_a_group() {
        // The code of the error, true if the server assigns the partitions, true if the members are
        // joining, and the result.
        let cases = [
            (ILLEGAL_GENERATION, false, false, ILLEGAL_GENERATION),
            (ILLEGAL_GENERATION, true, false, UNKNOWN_MEMBER_ID),
            (COORDINATOR_LOAD_IN_PROGRESS, false, false, COORDINATOR_LOAD_IN_PROGRESS),
            (COORDINATOR_LOAD_IN_PROGRESS, false, true, REBALANCE_IN_PROGRESS),
        ];
        for (code, is_assigned, is_joining, expected) in cases {
            assert_eq!(commit_code(code, is_assigned, is_joining), expected, "{code}");
        }
    }
}
