//! Creates the mirror topics of links, and keeps their partitions and settings equal to those in
//! the origin. It never deletes a topic.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use quipu_api::tasks::{Failures, Task, TasksByKey};
use quipu_api::topic_settings::Settings;
use quipu_api::{Context, Error, convert, topic};
use quipu_client::Client;
use quipu_engine::cluster::command::{
    ADDITIONS_MAX, AddPartitions, AlterMirror, CommandKind, CreateMirror, CreateTopic, Id, Link,
    OriginTopic, PartitionAddition, Topic,
};
use quipu_engine::cluster::{State, placement, tick};
use quipu_protocol::proto::v1 as api;
use tokio::time::sleep;
use uuid::Uuid;

use super::CHECK_INTERVAL;
use super::calls::change;
use super::source::{Origin, Source, unreachable};
use super::standby::pair_id;

/// Interval at which the topics of an origin are compared with the local ones.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of topics with the same name in a response.
const EXISTING_TOPICS_MAX: usize = 1_000;

/// Runs a [`Follower`] for each link while this node leads the metadata. Never returns.
pub(crate) async fn follow_links(context: Context) {
    let mut tasks = TasksByKey::default();
    loop {
        let mut current = HashSet::new();
        if context.node().leads_metadata() {
            let state = context.node().state();
            current.extend(state.links().map(|link| (link.name.clone(), Source::of(link))));
        } else {
            context.mirrors().forget_not_mirrored();
        }
        // An origin that does not answer must not delay the others.
        tasks.update(current, |(link, source), stop| {
            let context = context.clone();
            let runner = context.runner().clone();
            let follower = Follower { context, link, source, client: None, is_reachable: true };
            stop.run_until_cancelled_owned(runner.run(follower))
        });
        tick(CHECK_INTERVAL).await;
    }
}

struct Follower {
    context: Context,
    link: String,
    source: Source,
    client: Option<Client>,
    /// False while the origin does not answer.
    is_reachable: bool,
}

impl Task for Follower {
    const NAME: &'static str = "link_follower";
    const EFFECT: &'static str = "the mirror topics do not follow the changes in the origin";

    /// Asks the origin for its topics, and adapts the mirrors. An origin that does not answer is
    /// logged once, and is no failure of the task, because `quipu doctor` asks the origin itself.
    async fn step(&mut self) -> Result<(), Failures> {
        let subject = format!("link {}", self.link);
        let client = match &self.client {
            Some(client) => client,
            None => {
                let connected = self.source.connect();
                self.client
                    .insert(connected.map_err(|error| Failures::about(subject.clone(), error))?)
            }
        };
        let origin = match Origin::of(&self.context, client).await {
            Ok(origin) => origin,
            Err(error) => {
                if std::mem::replace(&mut self.is_reachable, false) {
                    let servers = self.source.servers.join(",");
                    tracing::warn!(servers, link = self.link, %error, "cannot follow the origin");
                }
                return Ok(());
            }
        };
        self.is_reachable = true;
        let state = self.context.node().state();
        let Some(link) = state.link(&self.link) else { return Ok(()) };
        let followed = follow(&self.context, client, link, &origin).await;
        followed.map_err(|error| Failures::about(subject, error))
    }

    async fn wait(&mut self) {
        sleep(FOLLOW_INTERVAL).await;
    }
}

/// Returns the topics of the origin that a link copies.
///
/// A queue with priorities stores its records in several topics. Selecting one selects them all, so
/// that a mirror never lacks some of a queue's records unnoticed.
pub(super) fn selected<'a>(link: &Link, origin: &'a Origin) -> Vec<&'a api::OriginTopic> {
    let named = origin.topics.iter().filter(|topic| link.selects(&topic.name));
    let queues: BTreeSet<_> = named.map(|it| &it.queue_id).filter(|id| !id.is_empty()).collect();
    let is_selected = |topic: &&api::OriginTopic| {
        link.selects(&topic.name)
            || (queues.contains(&topic.queue_id) && !link.excludes(&topic.name))
    };
    origin.topics.iter().filter(is_selected).collect()
}

/// Returns true if the name of a topic's mirror belongs to another local topic.
fn is_name_taken(state: &State, link: &Link, topic: &api::OriginTopic) -> bool {
    let Some(local) = state.topic_named(&link.mirror_name(&topic.name)) else { return false };
    let Some(origin) = local.origin() else { return true };
    !link.fills(origin) || origin.root.uuid().to_string() != topic.root_id
}

/// Returns true if the name of a topic's mirror belongs to a topic that the link has not filled.
/// In contrast, the mirror of an earlier topic of that name only waits for its deletion.
fn is_name_foreign(state: &State, link: &Link, topic: &api::OriginTopic) -> bool {
    let local = state.topic_named(&link.mirror_name(&topic.name));
    local.is_some_and(|local| local.origin().is_none_or(|origin| !link.fills(origin)))
}

/// Returns up to 1,000 selected topics that cannot be copied, because a local topic has the same
/// name.
pub(super) fn existing_topics(state: &State, link: &Link, origin: &Origin) -> Vec<String> {
    let taken = selected(link, origin).into_iter().filter(|it| is_name_taken(state, link, it));
    taken.map(|topic| topic.name.clone()).take(EXISTING_TOPICS_MAX).collect()
}

/// Returns up to 1,000 selected topics that this cluster lacks because they are mirrors in the
/// origin. Mirrors of its own topics do not count, and neither do those that another link copies
/// from their own cluster.
pub(super) fn third_party_topics(
    context: &Context,
    state: &State,
    link: &Link,
    origin: &Origin,
) -> Vec<String> {
    let own_id = pair_id(context, state).uuid().to_string();
    let roots = state.linked_topics().filter_map(|topic| Some(topic.origin()?.root.uuid()));
    let copied: HashSet<_> = roots.collect();
    let is_lacking = |mirror: &&api::OriginTopic| {
        let is_copied = Uuid::try_parse(&mirror.root_id).is_ok_and(|root| copied.contains(&root));
        link.selects(&mirror.name) && mirror.mirrored_cluster_id != own_id && !is_copied
    };
    let lacking = origin.mirrors.iter().filter(is_lacking);
    lacking.map(|mirror| mirror.name.clone()).take(EXISTING_TOPICS_MAX).collect()
}

/// Returns the topics of the origin that the link neither copies nor excludes.
pub(super) fn other_topics(link: &Link, origin: &Origin) -> Vec<String> {
    let copied: BTreeSet<_> = selected(link, origin).into_iter().map(|topic| &topic.name).collect();
    let names = origin.topics.iter().map(|topic| &topic.name);
    names.filter(|name| !copied.contains(name) && !link.excludes(name)).cloned().collect()
}

/// Creates missing mirrors, adds partitions, and adopts changed settings, unless the link is
/// paused.
///
/// # Errors
/// The first error. The other topics are changed nevertheless.
async fn follow(
    context: &Context,
    client: &Client,
    link: &Link,
    origin: &Origin,
) -> Result<(), Error> {
    origin.check(link)?;
    let state = context.local_state()?;
    let not_mirrored = existing_topics(&state, link, origin).len()
        + third_party_topics(context, &state, link, origin).len();
    context.mirrors().note_not_mirrored(&link.name, not_mirrored as u64);
    let mut result = keep_records(context, client, link, origin).await;
    result = result.and(follow_addresses(context, link, origin).await);
    for topic in selected(link, origin) {
        result = result.and(follow_topic(context, link, topic).await);
    }
    result
}

/// Stores the present addresses of the origin's nodes.
async fn follow_addresses(context: &Context, link: &Link, origin: &Origin) -> Result<(), Error> {
    let mut current = link.clone();
    current.set_servers(&origin.servers);
    if current == *link {
        return Ok(());
    }
    let changed = change(context, &link.name, |link| {
        link.set_servers(&origin.servers);
        Ok(())
    });
    changed.await.map(drop)
}

async fn follow_topic(
    context: &Context,
    link: &Link,
    topic: &api::OriginTopic,
) -> Result<(), Error> {
    let state = context.local_state()?;
    if is_name_taken(&state, link, topic) {
        // `existing_topics` reports that.
        return Ok(());
    }
    let known = state.topic_named(&link.mirror_name(&topic.name));
    if link.is_paused {
        let Some(known) = known else { return Ok(()) };
        return follow_takeover(context, known, topic).await;
    }
    let settings = Settings::of_origin(&topic.config)?;
    match known {
        Some(known) => adapt(context, &state, known, topic, settings).await,
        None => create(context, &state, link, topic, settings).await,
    }
}

/// Gives a paused mirror the id that its topic has after a takeover in the origin. Under the former
/// id, the topic would seem deleted, and the mirror complete.
async fn follow_takeover(
    context: &Context,
    known: &Topic,
    topic: &api::OriginTopic,
) -> Result<(), Error> {
    let origin_id = parse_id(&topic.id)?;
    let Some(OriginTopic { config, topic: Some(id), .. }) = known.origin() else { return Ok(()) };
    if id == origin_id {
        return Ok(());
    }
    let alter =
        AlterMirror { id: known.id, config, settings: known.origin_settings.clone(), origin_id };
    context.propose(CommandKind::AlterMirror(alter)).await.map(drop)
}

/// Lets the origin keep the records that this cluster needs.
///
/// # Errors
/// The origin does not answer, or the link's user may not read one of the topics.
async fn keep_records(
    context: &Context,
    client: &Client,
    link: &Link,
    origin: &Origin,
) -> Result<(), Error> {
    let state = context.local_state()?;
    // The link can have been deleted since the description of the origin.
    if state.link(&link.name).is_none() {
        return Ok(());
    }
    let request = needed_topics(context, &state, link, origin);
    client.keep_records(request).await.map_err(|error| unreachable(&link.servers, &error))
}

/// Returns the request that names the topics whose records the origin must keep for a link.
pub(super) fn needed_topics(
    context: &Context,
    state: &State,
    link: &Link,
    origin: &Origin,
) -> api::KeepRecordsRequest {
    let mut topics = link.topics.clone();
    // The link's user may have lost the permission for a topic that is excluded.
    topics.retain(|topic| !link.excluded_topics.contains(topic));
    let mut excluded_topics = link.excluded_topics.clone();
    for topic in selected(link, origin) {
        // DURABILITY: a topic that the origin has created again or restored is copied once its old
        // mirror is deleted, so the origin keeps its records meanwhile. It keeps none for a topic
        // that this cluster never copies.
        if is_name_foreign(state, link, topic) {
            excluded_topics.push(topic.name.clone());
        } else if !link.selects(&topic.name) {
            topics.push(topic.name.clone());
        }
    }
    let cluster_id = context.node().cluster().0.to_string();
    let renamed = !link.rename.is_empty();
    api::KeepRecordsRequest { cluster_id, topics, excluded_topics, renamed }
}

/// Creates the mirror of a topic of the origin.
async fn create(
    context: &Context,
    state: &State,
    link: &Link,
    topic: &api::OriginTopic,
    Settings { config, texts: settings }: Settings,
) -> Result<(), Error> {
    let replicas = topic::replicas_of(0, state)?;
    let slots = context.node().all_replica_slots();
    let count = topic.partition_count as usize;
    let partitions = placement::place(state, &slots, &[], count, replicas)?;
    let id = state.next_topic_id(Uuid::new_v4());
    let name = link.mirror_name(&topic.name);
    convert::check_name(&name)?;
    tracing::info!(link = link.name, topic = topic.name, "copying a topic of another cluster");
    let origin = OriginTopic {
        link: Some(link.cluster),
        is_renamed: !link.rename.is_empty(),
        root: parse_id(&topic.root_id)?,
        topic: Some(parse_id(&topic.id)?),
        config,
        ..OriginTopic::default()
    };
    let create = CreateMirror {
        topic: CreateTopic {
            id,
            name,
            config,
            partitions,
            settings,
            owner: None,
            has_default_replicas: topic::notes_default_replicas(state),
        },
        origin,
        additions: additions_of(topic),
    };
    context.propose(CommandKind::CreateMirror(create)).await.map(drop)
}

fn parse_id(text: &str) -> Result<Id, Error> {
    let id = Uuid::try_parse(text).map(Id::from);
    id.map_err(|_| Error::Unexpected("the origin sent an invalid topic id"))
}

/// Returns the log ends at which the origin has added partitions to a topic. They also apply to the
/// mirror, because its partitions have the same offsets.
fn additions_of(topic: &api::OriginTopic) -> Vec<PartitionAddition> {
    let stored = |api::PartitionAddition { log_ends }| PartitionAddition { log_ends };
    topic.additions.iter().cloned().map(stored).take(ADDITIONS_MAX).collect()
}

/// Gives the mirror `known` the partitions and the settings of the origin's `topic`.
async fn adapt(
    context: &Context,
    state: &State,
    known: &Topic,
    topic: &api::OriginTopic,
    Settings { config, texts: settings }: Settings,
) -> Result<(), Error> {
    let from = known.partitions.len();
    let missing = (topic.partition_count as usize).saturating_sub(from);
    if missing > 0 {
        let replicas =
            known.partitions.iter().map(|p| p.desired_replicas().len()).max().unwrap_or(1);
        let slots = context.node().all_replica_slots();
        let partitions = placement::place(state, &slots, &known.partitions, missing, replicas)?;
        let additions = additions_of(topic);
        let add = AddPartitions { id: known.id, from: from as u32, partitions, additions };
        context.propose(CommandKind::AddPartitions(add)).await?;
    }
    let origin_id = parse_id(&topic.id)?;
    let is_same = |origin: OriginTopic| origin.config == config && origin.topic == Some(origin_id);
    if !known.origin().is_some_and(is_same) || known.origin_settings != settings {
        let alter = AlterMirror { id: known.id, config, settings, origin_id };
        context.propose(CommandKind::AlterMirror(alter)).await?;
    }
    Ok(())
}
