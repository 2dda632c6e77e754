//! Creates, describes, alters and deletes topics.

pub mod describe;
pub mod flush;
pub mod recopy;
pub mod recover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::command::{
    ADDITIONS_MAX, AddPartitions, AlterTopic, CLEANUP_POLICY, CommandKind, CreateTopic,
    DeleteMirror, DeleteTopic, Id, NodeState, Partition, PartitionAddition, Placement,
    SET_ASIDE_PREFIX, Topic, is_compacted, log_of,
};
use quipu_engine::cluster::{
    PARTITIONS_MAX, REPLICAS_MAX, Rejection, State, TOPIC_PARTITIONS_MAX, placement,
};
use quipu_engine::wait;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{Level, NodeId, now_ms};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use self::describe::describe_topic;
use crate::access::View;
use crate::context::freshness::METADATA_LEASE;
use crate::context::measurements::{self, Size};
use crate::page::page_size;
use crate::peer::RequestContext;
use crate::progress::partitions;
use crate::queue::declared::check_topic_not_exclusive;
use crate::read::offsets::look_up;
use crate::topic::flush::flush_all;
use crate::topic_settings::{Settings, fewest_replicas};
use crate::{Context, Error, Freshness, convert};

/// The remedy for a Kafka client that expects its topic to be created on first use.
pub const MISSING_TOPIC_REMEDY: &str = "create it with `quipu topic create`, or set \
    `kafka.auto_create_topics`, which only `quipu dev` enables by default";
/// Names of request fields. Kafka clients get a specific error code if one of them is invalid.
pub const PARTITIONS: &str = "partitions";
pub const REPLICAS: &str = "replicas";
pub const ASSIGNMENTS: &str = "assignments";
pub const BEFORE_OFFSET: &str = "before_offset";
/// Number of replicas of a partition if the request does not specify it.
pub const REPLICAS_DEFAULT: u32 = 3;
/// Time for which a call that created partitions waits for their leaders.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(10);
const SEEDS_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

pub async fn create(
    context: &Context,
    request: api::CreateTopicRequest,
    call: RequestContext,
) -> Result<api::CreateTopicResponse, Error> {
    create_on(context, request, Vec::new(), call).await
}

/// Like [`create`], with the nodes of each partition in `chosen`. If `chosen` is empty, the cluster
/// chooses.
pub(crate) async fn create_on(
    context: &Context,
    request: api::CreateTopicRequest,
    chosen: Vec<Placement>,
    call: RequestContext,
) -> Result<api::CreateTopicResponse, Error> {
    convert::check_name(&request.name)?;
    let Created { id, topic } = create_named(context, request, chosen, call).await?;
    let topic = match id {
        Some(id) => describe_topic(context, id).await?,
        None => topic,
    };
    let state = context.node().state();
    let due = id.and_then(|id| state.due_skips(state.topic(id)?.log_id(0)));
    let first_offset = due.map_or(0, |due| due.total * quipu_protocol::skips::SKIP_OFFSETS);
    Ok(api::CreateTopicResponse { topic: Some(topic), first_offset })
}

/// Creates a topic for the cluster itself, unless it exists.
pub(crate) async fn create_internal(
    context: &Context,
    name: &str,
    partition_count: u32,
    call: RequestContext,
) -> Result<(), Error> {
    let name = name.to_owned();
    let request = api::CreateTopicRequest { name, partition_count, ..Default::default() };
    match create_named(context, request, Vec::new(), call).await {
        Err(Error::Metadata(Rejection::TopicExists(_))) => Ok(()),
        created => created.map(drop),
    }
}

/// The result of a request for a new topic.
struct Created {
    /// `None` if the request was only checked.
    id: Option<Id>,
    /// The topic that the request would create, if the request was only checked. Otherwise empty.
    topic: api::Topic,
}

/// Creates a topic: chooses the nodes of its replicas unless `chosen` names them, stores the topic
/// in the metadata, and waits a limited time for its leaders. Does not check the name, so that it
/// can also create internal topics. With `validate_only`, changes nothing.
async fn create_named(
    context: &Context,
    request: api::CreateTopicRequest,
    chosen: Vec<Placement>,
    call: RequestContext,
) -> Result<Created, Error> {
    let settings = Settings::new(context.limits().topic_defaults).with_explicit(&request.config)?;
    // The lock is held until the topic is stored. Otherwise, topics that are created at the same
    // time would get the same nodes.
    let placing = context.lock_placement().await;
    context.try_catch_up().await;
    wait_for_seeds(context, call.deadline).await;
    let state = context.local_state()?;
    let partitions = partitions_of(match request.partition_count {
        0 => context.limits().topic_partitions,
        requested => requested,
    })?;
    let replicas = replicas_of(request.replication_factor, &state)?;
    if state.topic_named(&request.name).is_some() {
        return Err(quipu_engine::cluster::Rejection::TopicExists(request.name).into());
    }
    settings.check_request(&request.config, &BTreeMap::new(), replicas, state.level())?;
    state.check_partition_quotas(&request.name, partitions)?;
    let has_default_replicas =
        request.replication_factor == 0 && chosen.is_empty() && notes_default_replicas(&state);
    // The empty slice stands for the existing partitions: a new topic has none.
    let placed = place(context, &state, &[], partitions, replicas, chosen)?;
    if request.validate_only {
        let config = settings.show();
        let topic = api::Topic { name: request.name, config, ..api::Topic::default() };
        return Ok(Created { id: None, topic });
    }
    // This id is a placeholder. `propose` chooses the real one.
    let id = Id::default();
    let Settings { config, texts: settings } = settings;
    let create = CreateTopic {
        id,
        name: request.name,
        config,
        partitions: placed,
        settings,
        owner: None,
        has_default_replicas,
    };
    let id = propose(context, create, call.deadline).await?;
    drop(placing);
    // A slow node applies the command late. It must not answer that the topic does not exist.
    let mut states = context.node().watch_state();
    let is_applied = |state: &Arc<State>| state.topic(id).is_some() || state.is_deleted(id);
    if timeout_at(call.deadline, states.wait_for(is_applied)).await.is_err() {
        return Err(Error::OutcomeUnknown);
    }
    // All partitions are new, so the wait begins with partition 0.
    wait_for_leaders(context, id, 0, call.deadline).await;
    Ok(Created { id: Some(id), topic: api::Topic::default() })
}

/// Returns the nodes for `count` new partitions: those in `chosen` if they are possible, or the
/// best ones if it is empty.
fn place(
    context: &Context,
    state: &State,
    existing: &[Partition],
    count: usize,
    replicas: usize,
    chosen: Vec<Placement>,
) -> Result<Vec<Placement>, Error> {
    let slots = context.node().all_replica_slots();
    if chosen.is_empty() {
        return Ok(placement::place(state, &slots, existing, count, replicas)?);
    }
    if chosen.len() != count || !chosen.iter().all(|it| is_valid_placement(state, it, replicas)) {
        return Err(Error::field(
            ASSIGNMENTS,
            format!("{count} lists, each with {replicas} different nodes of this cluster"),
        ));
    }
    placement::check_slots(slots, &chosen)?;
    Ok(chosen)
}

/// Returns true if a placement names exactly `replicas` different nodes that accept new replicas.
fn is_valid_placement(state: &State, placement: &Placement, replicas: usize) -> bool {
    if placement.nodes.len() != replicas {
        return false;
    }
    let mut seen = BTreeSet::new();
    for id in &placement.nodes {
        let Some(node) = state.node(NodeId(*id)) else { return false };
        if node.state() == NodeState::Removing {
            return false;
        }
        if !seen.insert(*id) {
            return false;
        }
    }
    true
}

/// Waits, for a limited time, until all seed nodes of a new cluster are in the metadata.
///
/// DURABILITY: the first nodes are ready a moment before the last one. A topic that is created in
/// this moment would get only one replica by default.
pub(super) async fn wait_for_seeds(context: &Context, deadline: Instant) {
    let node = context.node();
    let Some(metadata) = node.inspect_metadata().await else { return };
    let voters = metadata.membership.voters.len();
    let mut states = node.watch_state();
    let has_all = states.wait_for(|state| state.nodes().len() >= voters);
    // After a timeout, the topic is placed on the nodes that the metadata has.
    wait::until(deadline.min(Instant::now() + SEEDS_TIMEOUT), has_all).await;
}

/// Creates a topic with a new id, and returns the id.
async fn propose(context: &Context, create: CreateTopic, deadline: Instant) -> Result<Id, Error> {
    loop {
        let id = context.local_state()?.next_topic_id(Uuid::new_v4());
        let create = CommandKind::CreateTopic(CreateTopic { id, ..create.clone() });
        match context.propose_until(deadline, create, |state| state.topic(id).is_some()).await {
            // Another topic was created and deleted in the meantime.
            Err(Error::Metadata(Rejection::Stale)) if Instant::now() < deadline => {}
            done => return done.map(|()| id),
        }
    }
}

/// Waits until the partitions from `first` on have leaders, for a limited time.
pub(super) async fn wait_for_leaders(context: &Context, id: Id, first: u32, deadline: Instant) {
    let node = context.node();
    let end = deadline.min(Instant::now() + LEADERS_TIMEOUT);
    let count = node.state().topic(id).map_or(0, |topic| topic.partitions.len() as u32);
    for partition in first..count {
        while node.leader_of(log_of(id, partition)).is_none() && Instant::now() < end {
            if node.state().is_deleted(id) {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Serves a ListTopics request: returns a page of the topics whose names begin with the prefix, by
/// name. The sizes are those of the last regular measurement, and are missing for a topic that was
/// not measured yet.
pub async fn list(
    context: &Context,
    view: &View,
    request: api::ListTopicsRequest,
) -> Result<api::ListTopicsResponse, Error> {
    context.try_catch_up().await;
    let state = context.state(Freshness::SinceStart).await?;
    let measured = measurements::collect(context).await?;
    let size = page_size(request.page_size);
    // The token of a page is the name of its first topic. It is empty for the first page.
    let from = if request.page_token > request.prefix {
        request.page_token.as_str()
    } else {
        request.prefix.as_str()
    };
    let lists_internal = convert::is_internal(&request.prefix);
    let mut topics = Vec::new();
    let mut next_page_token = String::new();
    for topic in state.topics_from(from) {
        if !topic.name.starts_with(&request.prefix) {
            break;
        }
        if convert::is_internal(&topic.name) && !lists_internal {
            // Only a client that asks for internal topics by their prefix gets them.
            continue;
        }
        if topic.set_aside.is_some() && !request.prefix.starts_with(SET_ASIDE_PREFIX) {
            // An application that reads all listed topics would process its records again.
            continue;
        }
        if !view.has_topic(&topic.name) {
            // The user may not see this topic.
            continue;
        }
        if topics.len() == size {
            next_page_token.clone_from(&topic.name);
            break;
        }
        let stored = topic.logs().filter_map(|(log, _)| measured.size(log)).reduce(Size::plus);
        let replicas = topic.partitions.iter().map(|p| p.desired_replicas().len() as u32);
        topics.push(api::TopicSummary {
            size_bytes: stored.as_ref().map(|size| size.one_replica),
            all_replicas_bytes: stored.as_ref().map(|size| size.all_replicas),
            name: topic.name.clone(),
            id: topic.root.uuid().to_string(),
            partition_count: topic.partitions.len() as u32,
            replication_factor: replicas.max().unwrap_or(0),
            link: state.link_of(topic).map_or_default(|link| link.name.clone()),
        });
    }
    Ok(api::ListTopicsResponse { topics, next_page_token })
}

/// Serves an AlterTopic request: resets and sets settings of a topic, and returns the topic. The
/// command has the previous settings, and the metadata rejects it if they have changed. The call
/// then begins again, so it does not undo a concurrent change.
pub async fn alter(
    context: &Context,
    request: api::AlterTopicRequest,
    call: RequestContext,
) -> Result<api::AlterTopicResponse, Error> {
    loop {
        if let Some(response) = try_alter(context, altered(context, &request).await?, call).await? {
            return Ok(response);
        }
    }
}

/// Proposes a command. Returns `None` if another request has changed the topic in the meantime.
pub(crate) async fn try_alter(
    context: &Context,
    alter: AlterTopic,
    call: RequestContext,
) -> Result<Option<api::AlterTopicResponse>, Error> {
    let id = alter.id;
    match context.propose(CommandKind::AlterTopic(alter)).await {
        Err(Error::Metadata(Rejection::Stale)) if Instant::now() < call.deadline => {
            context.try_catch_up().await;
            Ok(None)
        }
        altered => {
            altered?;
            Ok(Some(api::AlterTopicResponse { topic: Some(describe_topic(context, id).await?) }))
        }
    }
}

/// Returns the command for a new configuration.
pub(crate) async fn altered(
    context: &Context,
    request: &api::AlterTopicRequest,
) -> Result<AlterTopic, Error> {
    let found = context.lookup(&request.name, "").await?;
    let Topic { id, config: previous, settings: previous_settings, .. } = found.topic();
    // A retention would delete the owner's messages.
    check_topic_not_exclusive(&request.name, previous)?;
    let defaults = &Settings::defaults_for(found.topic(), context.limits().topic_defaults);
    let settings = Settings::of(found.topic())
        .without(&request.reset, defaults)?
        .with_explicit(&request.set)?;
    let replicas = fewest_replicas(found.topic());
    settings.check_request(&request.set, previous_settings, replicas, context.level())?;
    let Settings { config, texts: settings } = settings;
    // Compaction needs all records on the disks.
    let becomes_compacted =
        is_compacted(settings.get(CLEANUP_POLICY)) && !found.topic().is_compacted();
    if becomes_compacted && context.node().state().bucket().is_some() {
        let expected =
            "unchanged: in a cluster with a bucket, only a new topic can be compacted: run `quipu \
             topic export`, delete the topic, create it compacted, and run `quipu topic import`"
                .to_owned();
        return Err(Error::InvalidConfig { key: CLEANUP_POLICY.to_owned(), expected });
    }
    if config.is_memory != previous.is_memory {
        let expected = "unchanged: durability is fixed when a topic is created".to_owned();
        return Err(Error::InvalidConfig { key: "durability".to_owned(), expected });
    }
    Ok(AlterTopic {
        id: *id,
        config,
        previous: *previous,
        settings,
        previous_settings: previous_settings.clone(),
    })
}

/// Checks a new configuration, and changes nothing.
///
/// # Errors
/// Those of [`alter`].
pub(crate) async fn check_alter(
    context: &Context,
    request: &api::AlterTopicRequest,
) -> Result<(), Error> {
    altered(context, request).await.map(drop)
}

pub async fn add_partitions(
    context: &Context,
    request: api::AddPartitionsRequest,
    call: RequestContext,
) -> Result<api::AddPartitionsResponse, Error> {
    add_partitions_on(context, request, Vec::new(), call).await
}

/// Like [`add_partitions`], with the nodes of each new partition in `chosen`. If `chosen` is empty,
/// the cluster chooses.
pub(crate) async fn add_partitions_on(
    context: &Context,
    request: api::AddPartitionsRequest,
    chosen: Vec<Placement>,
    call: RequestContext,
) -> Result<api::AddPartitionsResponse, Error> {
    let mut add = place_partitions(context, &request, chosen).await?;
    let id = add.id;
    let from = add.from;
    add.additions = additions(context, &request.name, id, from, call).await?;
    let count = from as usize + add.partitions.len();
    let is_done = |state: &State| state.topic(id).is_some_and(|it| it.partitions.len() == count);
    context.propose_until(call.deadline, CommandKind::AddPartitions(add), is_done).await?;
    // After the lease, no node places keys by the former number of partitions, even if the node was
    // frozen meanwhile.
    let lease = tokio::time::sleep(METADATA_LEASE);
    tokio::join!(wait_for_leaders(context, id, from, call.deadline), lease);
    Ok(api::AddPartitionsResponse { topic: Some(describe_topic(context, id).await?) })
}

/// Returns the new value of [`Topic::additions`] for a topic that has `count` partitions so far.
///
/// Keyed queues need the log ends at each addition of partitions to keep the order of each key. An
/// earlier addition is left out if all records before its log ends were deleted. The new one always
/// counts, because running producers keep using the former number of partitions for a while.
async fn additions(
    context: &Context,
    name: &str,
    id: Id,
    count: u32,
    call: RequestContext,
) -> Result<Vec<PartitionAddition>, Error> {
    let found = context.lookup(name, &id.uuid().to_string()).await?;
    let targets = (0..count).map(|partition| {
        (convert::OffsetSpec::Acknowledged, partitions::target(found.topic(), partition))
    });
    let offsets = look_up(context, name, targets.collect(), call).await?;
    let mut additions = found.topic().additions.clone();
    additions.retain(|addition| {
        let mut logs = offsets.iter().zip(&addition.log_ends);
        logs.any(|(found, end)| found.log_start_offset < *end)
    });
    // Records in and behind an open transaction were also placed by the former partitions.
    let log_ends = offsets.iter().map(|found| found.offset).collect();
    additions.push(PartitionAddition { log_ends });
    let first = additions.len().saturating_sub(ADDITIONS_MAX);
    Ok(additions.split_off(first))
}

/// Returns the command that adds partitions to a topic, without [`AddPartitions::additions`].
/// Changes nothing.
///
/// # Errors
/// Those of [`add_partitions`].
pub(crate) async fn place_partitions(
    context: &Context,
    request: &api::AddPartitionsRequest,
    chosen: Vec<Placement>,
) -> Result<AddPartitions, Error> {
    context.state(Freshness::Linearizable).await?;
    let found = context.lookup(&request.name, "").await?;
    let id = found.topic().id;
    let topic = found.topic().clone();
    if !topic.accepts_records() {
        return Err(context.read_only_error(&request.name));
    }
    let from = topic.partitions.len() as u32;
    let requested = partitions_of(request.partition_count)? as u32;
    if requested <= from {
        return Err(Error::field(
            PARTITIONS,
            format!("more than the {from} existing ones: partitions cannot be removed"),
        ));
    }
    let state = context.local_state()?;
    let replicas = topic.partitions.iter().map(|p| p.desired_replicas().len()).max().unwrap_or(1);
    let count = (requested - from) as usize;
    state.check_partition_quotas(&request.name, count)?;
    let partitions = place(context, &state, &topic.partitions, count, replicas, chosen)?;
    Ok(AddPartitions { id, from, partitions, additions: Vec::new() })
}

/// Serves a DeleteTopic request: removes the topic from the metadata, and returns its id. If the
/// request has an id, deletes only the topic with that id, and not a new topic with the same name.
pub async fn delete(
    context: &Context,
    request: api::DeleteTopicRequest,
    call: RequestContext,
) -> Result<api::DeleteTopicResponse, Error> {
    context.try_catch_up().await;
    let found = context.lookup(&request.name, &request.id).await?;
    let id = found.topic().id;
    let state = context.local_state()?;
    check_may_copy_again(&state, found.topic())?;
    let groups = recopy::progress_to_keep(context, &state, found.topic(), call).await;
    let delete = DeleteTopic { id, began_ms: Some(now_ms()) };
    let delete = if groups.is_empty() {
        CommandKind::DeleteTopic(delete)
    } else {
        CommandKind::DeleteMirror(DeleteMirror { delete, groups })
    };
    // DURABILITY: the first flush uploads the last records of the topic to the bucket. The second
    // flush uploads the time of the deletion.
    flush_all(context, call).await;
    context.propose_until(call.deadline, delete, |state| state.is_deleted(id)).await?;
    flush_all(context, call).await;
    Ok(api::DeleteTopicResponse { id: found.id().to_string() })
}

/// Refuses to delete a mirror that its link would copy again while Kafka clients read it. Without
/// any error, they could keep their old offsets, or ignore the new leaders (librdkafka issue 4898).
pub(crate) fn check_may_copy_again(state: &State, topic: &Topic) -> Result<(), Error> {
    let Some(link) = state.link_of(topic) else { return Ok(()) };
    if link.excludes(link.original_name(&topic.name)) {
        return Ok(());
    }
    for group in state.groups().iter() {
        if group.has_kafka_members() && group.assignments.iter().any(|it| it.topic == topic.id) {
            return Err(Error::Precondition(format!(
                "Kafka clients of group {} read the mirror {}, and cannot follow its new copy: \
                 stop them first, or exclude the topic from link {} if it is no longer needed",
                group.name, topic.name, link.name
            )));
        }
    }
    Ok(())
}

/// Serves a DescribeTopic request: returns a topic with the last measured sizes of its partitions.
/// Finds the topic by its id if the name is empty. Also describes internal topics.
pub async fn describe(
    context: &Context,
    request: api::DescribeTopicRequest,
    _: RequestContext,
) -> Result<api::DescribeTopicResponse, Error> {
    let id = if request.name.is_empty() {
        let requested = convert::topic_id(&request.id)?
            .ok_or_else(|| Error::field("name", "given, or the id"))?;
        let id = Id::from(requested);
        let find = || {
            let state = context.node().state();
            let found = state.topic_with_root(id).map(|topic| topic.id);
            found.ok_or_else(|| Error::UnknownTopicId(request.id.clone()))
        };
        context.find_newest(find).await?
    } else {
        context.lookup_any(&request.name, &request.id).await?.topic().id
    };
    let mut topic = describe_topic(context, id).await?;
    let measured = measurements::collect(context).await?;
    let produced = measured.produced(id);
    topic.received_bytes = produced.received;
    topic.stored_bytes = produced.stored;
    for partition in &mut topic.partitions {
        let size = measured.size(log_of(id, partition.index));
        partition.size_bytes = size.map(|size| size.one_replica);
        partition.all_replicas_bytes = size.map(|size| size.all_replicas);
    }
    Ok(api::DescribeTopicResponse { topic: Some(topic) })
}

pub(super) fn partitions_of(requested: u32) -> Result<usize, Error> {
    let max = TOPIC_PARTITIONS_MAX.min(PARTITIONS_MAX);
    match requested.max(1) as usize {
        count if count <= max => Ok(count),
        _ => Err(Error::field(PARTITIONS, format!("1 to {max}"))),
    }
}

/// Returns true if the metadata can store [`Topic::has_default_replicas`].
pub fn notes_default_replicas(state: &State) -> bool {
    state.level() >= Level::SECOND
}

pub fn replicas_of(requested: u32, state: &State) -> Result<usize, Error> {
    match requested {
        0 if state.nodes().len() >= REPLICAS_DEFAULT as usize => Ok(REPLICAS_DEFAULT as usize),
        0 => Ok(1),
        count if count as usize <= REPLICAS_MAX => Ok(count as usize),
        _ => Err(Error::field(REPLICAS, format!("1 to {REPLICAS_MAX}"))),
    }
}
