//! Follows the other clusters: gives up topics that they have taken over, and creates and changes
//! the copies of their topics.
//!
//! # Invariants
//! * A starting node asks the other clusters before it accepts records for shared topics, because a
//!   new owner would never receive those records.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use quipu_api::tasks::{Failures, Task, TasksByKey};
use quipu_api::topic::settings::Settings;
use quipu_api::{Context, Error, Freshness, convert, topic};
use quipu_client::Client;
use quipu_engine::cluster::command::{
    ADDITIONS_MAX, AddPartitions, AlterMirror, ChangeRoles, CommandKind, CreateMirror, CreateTopic,
    Id, Link, PartitionAddition, RemoteCluster, RoleChange, SetOriginGroups, Topic, TopicConfig,
    Topology,
};
use quipu_engine::cluster::{Copies, State, placement, tick};
use quipu_engine::group::subscription::{is_linked, may_need, reads_name};
use quipu_engine::group::{Group, GroupKind, Mode, StoredGroup, link_group_name};
use quipu_protocol::proto::{replicated, v1 as api};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::partner::{Origin, Partner, own_cluster, partners, unreachable};
use super::rules::{Counterpart, counterpart, origin_of, selected, yields};
use super::{CHECK_INTERVAL, change};

/// Interval at which the topics of an origin are compared with the local ones.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);
/// Time limits of a node that has started for the newest metadata, and for the answer of another
/// cluster.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
const OWNER_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after the newest metadata could not be read.
const REFRESH_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of topics with the same name in a response.
const EXISTING_TOPICS_MAX: usize = 1_000;

/// Compares this cluster with the others that share topics with it, while this node leads the
/// metadata. Runs forever.
pub(crate) async fn follow_clusters(context: Context) {
    let mut tasks = TasksByKey::default();
    loop {
        let is_leader = context.node().leads_metadata();
        let current = if is_leader {
            partners(&context).into_iter().collect()
        } else {
            context.feature::<Copies>().forget_not_copied();
            HashSet::new()
        };
        // A cluster that does not answer must not delay the others.
        tasks.update(current, |partner, stop| {
            let follower =
                Follower { context: context.clone(), partner, client: None, is_reachable: true };
            stop.run_until_cancelled_owned(context.runner().run(follower))
        });
        tick(CHECK_INTERVAL).await;
    }
}

/// Gives up topics that another cluster has taken over, and creates and changes the copies of a
/// link like its topics.
struct Follower {
    context: Context,
    partner: Partner,
    client: Option<Client>,
    /// False while the other cluster does not answer.
    is_reachable: bool,
}

impl Task for Follower {
    const NAME: &'static str = "link_follower";
    const EFFECT: &'static str =
        "the copies of topics do not follow the changes in the other cluster";

    /// Asks the other cluster for its topics and groups, and applies them to this cluster. A
    /// cluster that does not answer is logged once, and is no failure of the task.
    async fn step(&mut self) -> Result<(), Failures> {
        let subject = match &self.partner.link {
            Some(link) => format!("link {link}"),
            None => format!("link {}", self.partner.cluster.uuid()),
        };
        let client = match &self.client {
            Some(client) => client,
            None => {
                let connected = self.partner.connect();
                self.client
                    .insert(connected.map_err(|error| Failures::about(subject.clone(), error))?)
            }
        };
        let origin = match Origin::of_partner(client, &own_cluster(&self.context)).await {
            Ok(origin) => origin,
            Err(error) => {
                // `quipu doctor` asks the origin of each link itself. A cluster without a link may
                // be gone for good.
                if std::mem::replace(&mut self.is_reachable, false) {
                    let servers = self.partner.servers.join(",");
                    tracing::warn!(
                        servers,
                        link = self.partner.link,
                        %error,
                        "cannot follow another cluster"
                    );
                }
                return Ok(());
            }
        };
        self.is_reachable = true;
        let compared = compare(&self.context, client, self.partner.link.as_deref(), &origin).await;
        compared.map_err(|error| Failures::about(subject, error))
    }

    async fn wait(&mut self) {
        sleep(FOLLOW_INTERVAL).await;
    }
}

/// Applies the description of another cluster to this cluster. `link` is the name of the link to
/// that cluster, if there is one.
async fn compare(
    context: &Context,
    client: &Client,
    link: Option<&str>,
    origin: &Origin,
) -> Result<(), Error> {
    yield_topics(context, origin).await?;
    let state = context.node().state();
    let followed = match link.and_then(|link| state.link(link)) {
        Some(link) => follow(context, client, link, origin).await,
        None => Ok(()),
    };
    followed.and(follow_partners(context, origin).await)
}

/// Asks the other clusters after the start of this node whether they have taken over topics. Until
/// then, the node accepts no records for topics that they can share.
pub(crate) struct OwnerCheck {
    context: Context,
    /// The clusters that have answered. `None` before the first step.
    origins: Option<Vec<Origin>>,
}

impl OwnerCheck {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), origins: None }
    }
}

impl Task for OwnerCheck {
    const NAME: &'static str = "link_owner_check";
    const EFFECT: &'static str =
        "this node accepts no records for topics that it shares with other clusters";
    const RETRY_PAUSE_MAX: Duration = CHECK_INTERVAL;

    /// Asks the other clusters once, and gives up the topics that they have taken over. Only then
    /// lets this node accept records for shared topics. After a failure, the next step uses the
    /// same answers.
    async fn step(&mut self) -> Result<(), Failures> {
        if self.origins.is_none() {
            self.origins = Some(ask_partners(&self.context).await);
        }
        let mut failures = Failures::default();
        for origin in self.origins.iter().flatten() {
            failures.merge(yield_topics(&self.context, origin).await);
        }
        failures.into_result()?;
        self.context.confirm_ownership();
        // This frees the answers. `None` would make a further step ask again.
        self.origins = Some(Vec::new());
        Ok(())
    }

    async fn wait(&mut self) {
        // After this check, the leader of the metadata follows the other clusters.
        std::future::pending::<()>().await;
    }
}

/// Returns the descriptions of the other clusters that answer.
async fn ask_partners(context: &Context) -> Vec<Origin> {
    let started = Instant::now();
    // Without a quorum of the metadata, this node uses the clusters that it knows.
    while context.state(Freshness::Linearizable).await.is_err()
        && started.elapsed() < METADATA_TIMEOUT
    {
        sleep(REFRESH_PAUSE).await;
    }
    let questions = partners(context).into_iter().map(|partner| async move {
        let described = Origin::describe(&partner.servers, partner.access.as_ref());
        if let Ok(Ok(origin)) = timeout(OWNER_TIMEOUT, described).await {
            return Some(origin);
        }
        // `follow_clusters` continues to ask it.
        let servers = partner.servers.join(",");
        let id = partner.cluster.uuid();
        let hint = format!("if it is gone for good, run `quipu link delete {id} --forget`");
        tracing::warn!(
            servers,
            hint,
            "cannot ask another cluster whether it has taken over topics"
        );
        None
    });
    join_all(questions).await.into_iter().flatten().collect()
}

/// Returns up to 1,000 selected topics that cannot be copied, because a local topic has the same
/// name.
pub(super) fn existing_topics(state: &State, link: &Link, origin: &Origin) -> Vec<String> {
    let mut names = Vec::new();
    for topic in selected(link, &origin.topics) {
        if topic.role() == api::TopicRole::Moved {
            // The origin has handed the topic over, possibly to this cluster.
            continue;
        }
        if matches!(counterpart(state, link, topic), Counterpart::Other) {
            names.push(topic.name.clone());
        }
        if names.len() == EXISTING_TOPICS_MAX {
            break;
        }
    }
    names
}

/// Returns the topics of the origin that match neither the copied nor the excluded topics.
pub(super) fn other_topics(link: &Link, origin: &Origin) -> Vec<String> {
    let named = [&link.topics[..], &link.excluded_topics[..], &link.deleted_topics[..]].concat();
    let mut names = Vec::new();
    for topic in &origin.topics {
        let is_owned = matches!(topic.role(), api::TopicRole::Owner | api::TopicRole::Sealed);
        if is_owned && !convert::is_internal(&topic.name) && !is_linked(&named, &[], &topic.name) {
            names.push(topic.name.clone());
        }
    }
    names
}

/// Gives up topics that another cluster has taken over. Refreshes the metadata of this node after
/// each topic, so that the node stops accepting its records.
///
/// # Errors
/// The first error. The other topics are given up nevertheless.
pub(super) async fn yield_topics(context: &Context, origin: &Origin) -> Result<(), Error> {
    let state = context.local_state()?;
    let own = context.node().cluster().0.into();
    let mut result = Ok(());
    for change in yields(&state, own, origin.cluster.into(), &origin.topics) {
        let topic = state.topic(change.topic).map(|topic| &topic.name);
        tracing::warn!(topic, from = %origin.cluster, "another cluster has taken over a topic");
        result = result.and(change_role(context, change, origin).await);
        context.try_catch_up().await;
    }
    result
}

/// Remembers the current addresses of another cluster, and the clusters that share topics with it:
/// both may take over the same topic.
///
/// # Errors
/// The first error.
pub(super) async fn follow_partners(context: &Context, origin: &Origin) -> Result<(), Error> {
    let state = context.local_state()?;
    let own = context.node().cluster().0;
    let current = RemoteCluster { id: origin.cluster.into(), servers: origin.servers.clone() };
    for partner in &origin.partners {
        if partner.id.uuid() != own && state.cluster(partner.id).is_none() {
            context.propose(CommandKind::SetCluster(partner.clone())).await?;
        }
    }
    if state.cluster(current.id).is_some_and(|known| *known != current) {
        context.propose(CommandKind::SetCluster(current)).await?;
    }
    Ok(())
}

async fn change_role(context: &Context, change: RoleChange, origin: &Origin) -> Result<(), Error> {
    let id = Id::from(origin.cluster);
    let cluster = Some(RemoteCluster { id, servers: origin.servers.clone() });
    let change = ChangeRoles { changes: vec![change], cluster, ..ChangeRoles::default() };
    context.propose(CommandKind::ChangeRoles(change)).await.map(drop)
}

/// Makes the local topics of a link equal to those of its origin: creates missing ones, adds
/// partitions, and adopts changed configurations. Deletes nothing. Does not change the topics of a
/// paused link.
///
/// # Errors
/// The first error. The other topics are changed nevertheless.
pub(super) async fn follow(
    context: &Context,
    client: &Client,
    link: &Link,
    origin: &Origin,
) -> Result<(), Error> {
    origin.check(link)?;
    let mut result = follow_groups(context, link, origin).await;
    forget_deleted(context, link, origin).await?;
    let state = context.local_state()?;
    let not_copied = existing_topics(&state, link, origin).len();
    context.feature::<Copies>().note_not_copied(&link.name, not_copied as u64);
    keep_records(context, client, link, origin).await?;
    if link.is_paused {
        return result;
    }
    for topic in selected(link, &origin.topics) {
        result = result.and(follow_topic(context, link, topic, origin).await);
    }
    // DURABILITY: a topic that has left the origin still reaches this cluster through the origin's
    // copy, which the link does not select. The records of its new partitions would never arrive.
    for topic in &origin.topics {
        if topic.role() == api::TopicRole::Copy
            && matches!(counterpart(&state, link, topic), Counterpart::Copy(_))
        {
            result = result.and(follow_topic(context, link, topic, origin).await);
        }
    }
    result
}

/// Removes topics that the origin no longer has from `link.deleted_topics`, the list of the topics
/// whose copies were deleted here. The link then copies a new topic with the same name.
async fn forget_deleted(context: &Context, link: &Link, origin: &Origin) -> Result<(), Error> {
    if !origin.is_complete {
        // A topic that is missing in the description may still exist.
        return Ok(());
    }
    let present: BTreeSet<_> = origin.topics.iter().map(|topic| &topic.name).collect();
    let forgotten: BTreeSet<_> =
        link.deleted_topics.iter().filter(|name| !present.contains(name)).collect();
    if forgotten.is_empty() {
        return Ok(());
    }
    let changed = change(context, &link.name, |link| {
        link.deleted_topics.retain(|name| !forgotten.contains(name));
        Ok(())
    });
    changed.await.map(drop)
}

/// Brings the local counterpart of one topic of the origin up to date: creates its copy, adapts an
/// existing copy, or lets a local topic follow the origin as its owner.
pub(super) async fn follow_topic(
    context: &Context,
    link: &Link,
    topic: &api::OriginTopic,
    origin: &Origin,
) -> Result<(), Error> {
    let state = context.local_state()?;
    let settings = Settings::default().with(&topic.config)?;
    match counterpart(&state, link, topic) {
        Counterpart::None => create(context, &state, link, topic, origin, settings).await,
        Counterpart::Copy(known) => adapt(context, &state, known, topic, settings).await,
        Counterpart::Follower(change) => {
            tracing::info!(link = link.name, topic = topic.name, "following the owner of a topic");
            change_role(context, change, origin).await
        }
        // A local topic that cannot become the copy has the name. `existing_topics` reports that.
        Counterpart::Other => Ok(()),
    }
}

/// Returns true if `topic` is the origin's copy of a local topic that a third cluster copies too.
///
/// DURABILITY: after a move, the third cluster's needs reach the new owner through this cluster.
/// The new owner must wait for that report from its first moment on.
fn is_needed_after_move(state: &State, link: &Link, topic: &api::OriginTopic) -> bool {
    let Some(local) = state.topic_named(&link.copy_name(&topic.name)) else { return false };
    let of_origin = link_group_name(link.cluster.uuid(), false);
    topic.role() == api::TopicRole::Copy
        && local.root().uuid().to_string() == topic.root_id
        && state.groups().iter().any(|it| may_need(it, local) && !it.name.starts_with(&of_origin))
}

/// Lets the origin keep the records that this cluster needs.
///
/// # Errors
/// The origin does not answer.
pub(super) async fn keep_records(
    context: &Context,
    client: &Client,
    link: &Link,
    origin: &Origin,
) -> Result<(), Error> {
    let cluster = context.node().cluster().0;
    let state = context.local_state()?;
    // The link can have been deleted since the description of the origin.
    if state.link(&link.name).is_none() {
        return Ok(());
    }
    // The origin must not keep records for topics that this cluster never copies.
    let mut not_copied = Vec::new();
    for topic in &origin.topics {
        if is_linked(&link.topics, &[], &topic.name)
            && matches!(counterpart(&state, link, topic), Counterpart::Other)
            && !is_needed_after_move(&state, link, topic)
        {
            not_copied.push(topic.name.clone());
        }
    }
    let lists = [&link.excluded_topics, &link.deleted_topics, &not_copied];
    let mut excluded_topics: Vec<_> = lists.into_iter().flatten().cloned().collect();
    excluded_topics.sort();
    excluded_topics.dedup();
    let renamed = !link.rename.is_empty();
    let known = origin
        .groups
        .iter()
        .find(|group| group.name == link_group_name(cluster, renamed))
        .and_then(|group| StoredGroup::decode(&group.definition[..]).ok())
        .map(|stored| stored.to_group());
    if let Some(known) = known
        && known.topics == link.topics
        && known.kind == (GroupKind::Link { excluded_topics: excluded_topics.clone() })
    {
        // The origin's group for this cluster has these topics already.
        return Ok(());
    }
    let cluster_id = cluster.to_string();
    let topics = link.topics.clone();
    let request = api::KeepRecordsRequest { cluster_id, topics, excluded_topics, renamed };
    client.keep_records(request).await.map_err(|error| unreachable(&link.servers, &error))
}

/// Stores the groups of the origin that read copied topics. They continue here after a hand-over.
pub(super) async fn follow_groups(
    context: &Context,
    link: &Link,
    origin: &Origin,
) -> Result<(), Error> {
    if !link.rename.is_empty() {
        // These copies never accept records, so the groups stay in the origin.
        return Ok(());
    }
    let state = context.node().state();
    // Copies that the link does not select any more can also move.
    let copies = state
        .topics()
        .filter(|topic| state.link_of(topic).is_some_and(|its| its.name == link.name))
        .map(|topic| &topic.name);
    let selected = selected(link, &origin.topics).map(|topic| &topic.name);
    let topics: BTreeSet<_> = selected.chain(copies).collect();
    let mut groups = moving_groups(link, origin, &topics)?;
    if link.with_webhooks && groups.iter().any(Group::lacks_webhook_url) {
        // An ordinary description leaves out the URLs and secrets of webhooks.
        groups = moving_groups(link, &Origin::with_webhooks(link).await?, &topics)?;
    }
    let Ok(topology) = replicated::decode::<Topology>(&origin.topology) else {
        let text = "the exchanges of the origin have settings that this version does not know; \
                    upgrade this cluster";
        return Err(Error::Precondition(text.to_owned()));
    };
    let queues = groups.iter().map(|group| &*group.name).collect();
    let topology = topology.leading_to(&queues).unless_empty();
    let groups: Vec<_> = groups.into_iter().map(StoredGroup::from).collect();
    let is_known = groups == link.groups && topology == link.topology;
    if is_known && state.groups().newly_moved(&groups).next().is_none() {
        return Ok(());
    }
    let set = SetOriginGroups { link: link.name.clone(), groups, topology };
    context.propose(CommandKind::SetOriginGroups(set)).await.map(drop)
}

/// Returns the definitions of the origin's groups that move together with one of the `topics`.
fn moving_groups(
    link: &Link,
    origin: &Origin,
    topics: &BTreeSet<&String>,
) -> Result<Vec<Group>, Error> {
    let mut groups = Vec::new();
    for described in &origin.groups {
        let moving = moving_group(described, |group: &Group| {
            // Other clusters that copy the topics from the origin still do so after a hand-over.
            group.mode() != Mode::Link && topics.iter().any(|topic| reads_name(group, topic))
        })?;
        if let Some(group) = moving {
            // Unless the operator has asked for webhooks, the origin must not choose a URL that
            // this cluster calls.
            groups.push(group.definition(link.with_webhooks));
        }
    }
    Ok(groups)
}

/// Decodes a group of the origin, if it moves with its topics.
///
/// DURABILITY: protobuf skips unknown fields. The group would continue here without the settings of
/// a newer version.
fn moving_group(
    group: &api::GroupName,
    is_moving: impl Fn(&Group) -> bool,
) -> Result<Option<Group>, Error> {
    if StoredGroup::decode(&group.definition[..])
        .is_ok_and(|known_part| !is_moving(&known_part.to_group()))
    {
        return Ok(None);
    }
    replicated::decode(&group.definition).map(|it: StoredGroup| Some(it.to_group())).map_err(|_| {
        Error::Precondition(format!(
            "group {:?} of the origin has settings that this version does not know; upgrade this \
             cluster",
            group.name
        ))
    })
}

/// Creates the copy of a topic of the origin.
async fn create(
    context: &Context,
    state: &State,
    link: &Link,
    topic: &api::OriginTopic,
    owner: &Origin,
    Settings { config, texts: settings }: Settings,
) -> Result<(), Error> {
    let mut origin = origin_of(link, topic, config);
    // With an ordinary copy among its topics, a group that has moved would run here again.
    origin.was_owned = !origin.is_renamed && has_moved_reader(state, &topic.name, owner);
    let replicas = topic::replicas_of(0, state)?;
    let slots = context.node().all_replica_slots();
    let count = topic.partition_count as usize;
    let partitions = placement::place(state, &slots, &[], count, replicas)?;
    let id = state.next_topic_id(Uuid::new_v4());
    let name = link.copy_name(&topic.name);
    convert::check_name(&name)?;
    tracing::info!(link = link.name, topic = topic.name, "copying a topic of another cluster");
    let root = Uuid::try_parse(&topic.root_id).map(Id::from);
    let queue = Uuid::try_parse(&topic.queue_id).ok().map(Id::from);
    let create = CreateMirror {
        topic: CreateTopic {
            id,
            name,
            config,
            partitions,
            settings,
            owner: if origin.is_renamed { None } else { queue },
        },
        origin,
        owner_epoch: topic.owner_epoch,
        root: root.map_err(|_| Error::Unexpected("the origin sent an invalid topic id"))?,
        additions: additions_of(topic),
    };
    context.propose(CommandKind::CreateMirror(create)).await?;
    Ok(())
}

/// Returns true if a group that has moved from here to the `origin` reads topics with this name.
fn has_moved_reader(state: &State, topic: &str, origin: &Origin) -> bool {
    state.groups().iter().any(|group| {
        if !group.has_moved_topics || !reads_name(group, topic) {
            return false;
        }
        let id = group.id.uuid().to_string();
        origin.groups.iter().any(|other| other.id == id)
    })
}

/// Returns the log ends at which the origin has added partitions to a topic. They also apply to the
/// copy, because its partitions have the same offsets.
fn additions_of(topic: &api::OriginTopic) -> Vec<PartitionAddition> {
    let additions = topic
        .additions
        .iter()
        .cloned()
        .map(|api::PartitionAddition { log_ends }| PartitionAddition { log_ends });
    additions.take(ADDITIONS_MAX).collect()
}

/// Gives the copy `known` the partitions and the settings of the origin's `topic`.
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
    let Some(origin) = known.origin() else { return Ok(()) };
    // A description has all fields, so only a copy that has just got a new origin has the default.
    let is_new_origin = origin.config == TopicConfig::default();
    if is_new_origin && known.origin_settings != known.settings {
        // DURABILITY: a copy adopts only settings that differ from `origin_settings`, which are
        // outdated in a former owner. Without this step, a topic would stay compacted here although
        // its new owner has reset `cleanup.policy`.
        let own =
            AlterMirror { id: known.id, config: origin.config, settings: known.settings.clone() };
        context.propose(CommandKind::AlterMirror(own)).await?;
    }
    if origin.config != config || known.origin_settings != settings {
        let alter = AlterMirror { id: known.id, config, settings };
        context.propose(CommandKind::AlterMirror(alter)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_with_unknown_settings_does_not_move() {
        let known = Group { name: "billing".to_owned(), ..Group::default() };
        let of = |definition: Vec<u8>| api::GroupName {
            definition: definition.into(),
            ..Default::default()
        };
        assert_eq!(
            moving_group(&of(StoredGroup::from(known.clone()).encode_to_vec()), |_| true).unwrap(),
            Some(known.clone())
        );
        let mut newer = StoredGroup::from(known.clone()).encode_to_vec();
        prost::encoding::uint32::encode(1_000, &1, &mut newer);
        moving_group(&of(newer.clone()), |_| true).unwrap_err();
        assert_eq!(moving_group(&of(newer), |_| false).unwrap(), None);
    }
}
