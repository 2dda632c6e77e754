//! Refuses the links and planned moves that would lose records, or that clients could not follow.
//!
//! # Invariants
//! * A planned move includes all topics of a consumer group or none. Otherwise, members in both
//!   clusters would receive the same records.
//! * A topic that deletes consumed records moves only together with its subscribers, because the
//!   new owner would otherwise delete unfinished records.

use std::collections::BTreeSet;

use prost::Message as _;
use quipu_api::convert::{OffsetSpec, is_internal};
use quipu_api::exchange::names::name_of;
use quipu_api::group::admin::shown_route;
use quipu_api::group::buffered;
use quipu_api::group::partitions::partitions_of;
use quipu_api::log::offsets::look_up;
use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::topic::settings::Settings;
use quipu_api::{Context, Error};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{
    CLEANUP_POLICY, Link, MovingTopic, Topic, Topology, is_compacted,
};
use quipu_engine::group::subscription::{reads, reads_name};
use quipu_engine::group::{Group, LINK_GROUP_PREFIX, Mode, PRIORITY_INFIX, StoredGroup, to_groups};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::v1::{self as api, ErrorReason, MirrorState, MirroredPartition};
use quipu_protocol::tls::token_id;

use super::hand_over::find_lost;
use super::partner::{Origin, connect, unreachable};
use super::rules::{self, Counterpart, counterpart};

/// Lag above which copies must catch up before a hand-over, because producers wait meanwhile.
const LAG_MS_MAX: u64 = 10_000;

/// Checks that a link copies all topics on which its queues depend.
pub(super) fn check_selection(state: &State, link: &Link, origin: &Origin) -> Result<(), Error> {
    let names = rules::selected(link, &origin.topics)
        .filter(|topic| !matches!(counterpart(state, link, topic), Counterpart::Other))
        .map(|topic| topic.name.as_str())
        .collect();
    check_priorities(origin, &names)?;
    if link.rename.is_empty() {
        check_dead_letter_queues(state, origin, &names)?;
    }
    Ok(())
}

/// Checks that `topics` can move to this cluster without `--force`.
pub(super) async fn check_move(
    context: &Context,
    state: &State,
    link: &Link,
    origin: &Origin,
    copies: &[MirroredPartition],
    topics: &[MovingTopic],
) -> Result<(), Error> {
    copies_are_close(state, copies, topics)?;
    check_returning_groups(state, origin, topics)?;
    check_subscribers(state, link, topics)?;
    check_whole_groups(state, origin, topics)?;
    check_deleted_queues(state, origin, topics)?;
    check_priorities(origin, &names_of(state, topics))?;
    check_dead_letter_queues(state, origin, &names_of(state, topics))?;
    check_exchanges(state, origin, topics)?;
    check_access(state, link, topics).await?;
    check_needed_records(state, link, copies, topics).await?;
    check_history(context, state, link, origin, copies, topics).await
}

/// Describes the losses that [`check_move`] would prevent, for the operator who forces a move of
/// `topics`. Uses only what this cluster knows, because the origin may be gone.
pub(super) fn warnings(
    state: &State,
    link: &Link,
    copies: &[MirroredPartition],
    topics: &[&Topic],
) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut warn = |names: Vec<&str>, what: &str| {
        if !names.is_empty() {
            warnings.push(format!("{what}: {}", names.join(", ")));
        }
    };
    let deleted = topics_with(copies, |copy| copy.state() == MirrorState::OriginDeleted);
    warn(
        deleted.into_iter().collect(),
        "the other cluster has deleted these topics; if it has recreated or restored them, their \
         records are not counted as missing",
    );
    let truncated = topics_with(copies, |copy| copy.truncated);
    let smaller = topics.iter().filter(|copy| {
        truncated.contains(&*copy.name) || has_lower_limits(copy) || is_compacted_alone(copy)
    });
    warn(
        smaller.map(|copy| &*copy.name).collect(),
        "these copies keep fewer records than their originals, and the other cluster will delete \
         those records too once it copies from this one",
    );
    let mut queues = to_groups(&link.groups);
    queues.retain(|queue| topics.iter().any(|topic| topic.name == queue.name));
    let incomplete = queues.iter().filter(|queue| lacks_priorities(state, queue));
    warn(
        incomplete.map(|queue| &*queue.name).collect(),
        "these queues lose the messages of the priorities that the link does not copy, and \
         ignore those priorities until they are deleted and declared again",
    );
    let local = state.exchanges().topology();
    let copied = link.topology.clone().unwrap_or_default();
    let dropping = queues.iter().filter(|queue| {
        let Some(route) = &queue.settings().dead_letter_route else { return false };
        let route = shown_route(route);
        let is_received = |key: &str| {
            let mut names =
                [&local, &copied].into_iter().flat_map(|it| destinations_of(&route, key, it));
            names.any(|name| state.topic_named(name).is_some())
        };
        let mut keys = keys_of(queue, &route, &copied);
        if keys.len() > 1 {
            // The producers of a bound queue usually send to its exchange, not to its name.
            keys.remove(name_of(queue));
        }
        !keys.into_iter().all(is_received)
    });
    warn(
        dropping.map(|queue| &*queue.name).collect(),
        "these queues may drop dead letters, because at least one of their routing keys leads to \
         no queue in this cluster",
    );
    warnings
}

/// Returns the names of the topics in which a partition meets `condition`.
fn topics_with(
    copies: &[MirroredPartition],
    condition: impl Fn(&MirroredPartition) -> bool,
) -> BTreeSet<&str> {
    copies.iter().filter(|copy| condition(copy)).map(|copy| copy.topic.as_str()).collect()
}

/// Returns true if a queue of the origin has priorities without a copy. That can happen if it was
/// declared after the link.
pub(super) fn lacks_priorities(state: &State, queue: &Group) -> bool {
    queue.priority_max() > 0 && queue.topics.iter().any(|name| state.topic_named(name).is_none())
}

/// Checks that a hand-over of these topics can succeed soon.
fn copies_are_close(
    state: &State,
    copies: &[MirroredPartition],
    topics: &[MovingTopic],
) -> Result<(), Error> {
    let topics: Vec<_> = topics.iter().filter_map(|moving| state.topic(moving.id)).collect();
    let expected: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    let copies: Vec<_> =
        copies.iter().filter(|copy| topics.iter().any(|topic| topic.name == copy.topic)).collect();
    let mut close = 0;
    for copy in &copies {
        let is_running = matches!(copy.state(), MirrorState::Live | MirrorState::Copying);
        if is_running && copy.lag_ms <= LAG_MS_MAX {
            close += 1;
        }
    }
    if close == expected {
        return Ok(());
    }
    let missing = copies.iter().map(|copy| lag_records(copy)).fold(0, u64::saturating_add);
    Err(Error::Precondition(format!(
        "{} of {expected} partitions are not up to date, {missing} records are missing; wait until \
         `quipu link status` shows LIVE, or move other topics with --topics",
        expected.saturating_sub(close)
    )))
}

/// Checks that no group which this cluster had before the topics left would displace a group of the
/// origin.
///
/// DURABILITY: the origin may have recreated the group while this cluster was down. The former
/// group's filter or start would then skip records that the new one needs.
fn check_returning_groups(
    state: &State,
    origin: &Origin,
    topics: &[MovingTopic],
) -> Result<(), Error> {
    let moving = names_of(state, topics);
    for group in groups_of(origin)? {
        if let Some(local) = state.groups().named(&group.name)
            && local.has_moved_topics
            && is_name_taken(state, &group)
            && moving.iter().any(|topic| reads_name(&group, topic))
        {
            let delete =
                if local.mode().is_queue() { "quipu queue delete" } else { "quipu group delete" };
            return Err(Error::Precondition(format!(
                "this cluster still has a group {0:?} from before its topics moved away, and the \
                 other cluster now has a different one; run `{delete} {0}` here to \
                 continue with that one, or add `--force` to keep this one",
                group.name
            )));
        }
    }
    Ok(())
}

/// Checks that each subscriber of a topic that deletes consumed records can continue here.
///
/// DURABILITY: without its subscriber, such a topic deletes the records that the subscriber has not
/// finished.
fn check_subscribers(state: &State, link: &Link, topics: &[MovingTopic]) -> Result<(), Error> {
    for moving in topics {
        let Some(topic) = state.topic(moving.id) else { continue };
        if !topic.config.is_kept_until_consumed {
            continue;
        }
        if let Some(group) = existing_groups(state, link).find(|group| reads(group, topic)) {
            return Err(Error::Precondition(format!(
                "group {0:?} cannot move with {1}, because this cluster has another group of that \
                 name, so {1} would delete the records that the group has not finished; delete \
                 the group here with `quipu group delete {0}`, or add `--force` to drop these \
                 records",
                group.name, topic.name
            )));
        }
    }
    Ok(())
}

/// Checks that each consumer group moves with all of its topics, or with none.
///
/// A split group runs in both clusters, and members in both would get the same records. A queue may
/// be split, because it delivers the records of each topic only in the owner of that topic.
fn check_whole_groups(state: &State, origin: &Origin, topics: &[MovingTopic]) -> Result<(), Error> {
    let moving = names_of(state, topics);
    let mut staying = Vec::new();
    for topic in &origin.topics {
        let is_owned = matches!(topic.role(), api::TopicRole::Owner | api::TopicRole::Sealed);
        if is_owned && !is_internal(&topic.name) && !moving.contains(topic.name.as_str()) {
            staying.push(topic.name.as_str());
        }
    }
    for group in groups_of(origin)? {
        if !is_moving_group(state, &group, &moving) {
            continue;
        }
        let missing: Vec<&str> =
            staying.iter().copied().filter(|topic| reads_name(&group, topic)).collect();
        if !missing.is_empty() {
            return Err(Error::Precondition(format!(
                "group {:?} also reads {}, so its members would get the same records in both \
                 clusters; add these topics to `--topics`, and to the link if it does not copy \
                 them, or add `--force` to split the group",
                group.name,
                missing.join(",")
            )));
        }
    }
    Ok(())
}

/// Checks that no queue would resume here although the origin does not have it.
///
/// If this cluster never saw the queue in the origin, it cannot tell whether the queue was deleted
/// there or never copied. A deleted queue would deliver all records again.
fn check_deleted_queues(
    state: &State,
    origin: &Origin,
    topics: &[MovingTopic],
) -> Result<(), Error> {
    let moving = names_of(state, topics);
    for queue in state.groups().iter() {
        if !queue.mode().is_queue() || queue.is_local() || queue.has_moved {
            continue;
        }
        if !rules::is_own_group(state, queue)
            && moving.iter().any(|topic| reads_name(queue, topic))
            && origin.groups.iter().all(|group| group.name != queue.name)
        {
            return Err(Error::Precondition(format!(
                "this cluster still has a queue {0:?} that the other cluster has deleted or never \
                 received; run `quipu queue delete {0}` here, or add `--force` to keep the queue, \
                 which may deliver finished records again",
                queue.name
            )));
        }
    }
    Ok(())
}

/// Checks that a selection of topics includes all priorities of its AMQP queues, which clients know
/// as one queue.
fn check_priorities(origin: &Origin, selected: &BTreeSet<&str>) -> Result<(), Error> {
    let groups = groups_of(origin)?;
    for topic in &origin.topics {
        let Some((queue, _)) = topic.name.rsplit_once(PRIORITY_INFIX) else { continue };
        if matches!(topic.role(), api::TopicRole::Owner | api::TopicRole::Sealed)
            && selected.contains(queue)
            && !selected.contains(topic.name.as_str())
            && groups.iter().any(|group| group.name == queue && group.priority_max() > 0)
        {
            return Err(Error::Precondition(format!(
                "queue {queue:?} keeps the messages of its other priorities in further topics; \
                 the link must copy '{queue}{PRIORITY_INFIX}*', and a move must include them"
            )));
        }
    }
    Ok(())
}

/// Checks that the dead letters of the selected queues can reach a queue in this cluster.
///
/// DURABILITY: a dead letter waits only for a queue that the link copies, and is dropped otherwise.
fn check_dead_letter_queues(
    state: &State,
    origin: &Origin,
    selected: &BTreeSet<&str>,
) -> Result<(), Error> {
    let topology = topology_of(origin)?;
    let groups = groups_of(origin)?;
    let durable: BTreeSet<_> =
        groups.iter().filter(|it| !it.is_local()).map(|it| it.name.as_str()).collect();
    for queue in groups.iter().filter(|queue| selected.contains(queue.name.as_str())) {
        let Some(route) = &queue.settings().dead_letter_route else { continue };
        let route = shown_route(route);
        let keys = keys_of(queue, &route, &topology).into_iter();
        let mut by_key: Vec<_> = keys.map(|key| destinations_of(&route, key, &topology)).collect();
        if by_key.iter().all(BTreeSet::is_empty) && route.routing_key.is_none() {
            // An approximation: the letters have other keys, so any bound queue is accepted.
            let bound = topology
                .bindings
                .iter()
                .filter(|it| it.source == route.exchange && !it.is_to_exchange);
            by_key.push(bound.map(|binding| binding.destination.as_str()).collect());
        }
        for mut destinations in by_key {
            destinations.retain(|name| durable.contains(name));
            let is_here =
                |name: &&str| selected.contains(name) || state.topic_named(name).is_some();
            if let Some(missing) = destinations.first()
                && !destinations.iter().any(is_here)
            {
                return Err(Error::Precondition(format!(
                    "queue {:?} would drop its dead letters in this cluster; add {missing} to the \
                     topics of the link",
                    queue.name
                )));
            }
        }
    }
    Ok(())
}

/// Returns the routing keys that the dead letters of a queue are expected to have: that of the
/// route, or else those with which messages reach the queue. A pattern stands for its matches.
fn keys_of<'a>(
    queue: &'a Group,
    route: &'a api::DeadLetterRoute,
    topology: &'a Topology,
) -> BTreeSet<&'a str> {
    if let Some(key) = &route.routing_key {
        return BTreeSet::from([key.as_str()]);
    }
    let bindings =
        topology.bindings.iter().filter(|it| !it.is_to_exchange && it.destination == queue.name);
    bindings.map(|binding| binding.key.as_str()).chain([name_of(queue)]).collect()
}

/// Returns the names to which a route leads a dead letter with `key`. The queues need not exist.
fn destinations_of<'a>(
    route: &api::DeadLetterRoute,
    key: &'a str,
    topology: &'a Topology,
) -> BTreeSet<&'a str> {
    if route.exchange.is_empty() {
        return BTreeSet::from([key]);
    }
    topology.route(&route.exchange, &[key], &|_| None).queues
}

/// Checks that the exchanges which lead to the moving queues will route as they do in the origin.
///
/// A move leaves existing exchanges and the bindings between them alone, because queues of this
/// cluster may depend on them.
fn check_exchanges(state: &State, origin: &Origin, topics: &[MovingTopic]) -> Result<(), Error> {
    let topology = topology_of(origin)?;
    // A bound queue has a topic of its own name.
    let arriving = topology.leading_to(&names_of(state, topics));
    for exchange in &arriving.exchanges {
        let name = &exchange.name;
        if state.exchanges().get(name).is_some_and(|local| local.check_same(exchange).is_err()) {
            return Err(Error::Precondition(format!(
                "exchange {name:?} has other settings here than in the other cluster; run `quipu \
                 exchange delete {name} --force` here to adopt those, or move with `--force`"
            )));
        }
        let local = state.exchanges().bindings_to(name, true);
        if let Some(extra) = local.iter().find(|binding| !arriving.bindings.contains(binding)) {
            return Err(Error::Precondition(format!(
                "exchange {name:?} has a binding from exchange {0:?} here, but not in the other \
                 cluster; run `quipu exchange unbind {0} --exchange {name} --key {1:?}` here, or \
                 add `--force` to keep it",
                extra.source, extra.key
            )));
        }
    }
    Ok(())
}

/// Checks that the origin allows the hand-over, and that the clients of the topics can continue
/// here: their users need the same tokens in both clusters.
async fn check_access(state: &State, link: &Link, topics: &[MovingTopic]) -> Result<(), Error> {
    if link.access.is_none() {
        // The link has no token, so it cannot list the users of the origin.
        return Ok(());
    }
    let refused = |error| unreachable(&link.servers, &error);
    let client = connect(link)?;
    let topics = topics
        .iter()
        .map(|moving| api::MovingTopic {
            topic_id: moving.origin.uuid().to_string(),
            ..Default::default()
        })
        .collect();
    // This request only tests the permission. Without a step, it is invalid, and has no effect.
    let probe = client.hand_over(api::HandOverRequest { topics, ..Default::default() }).await;
    if let Err(error) = probe
        && matches!(error.reason(), ErrorReason::InvalidToken | ErrorReason::PermissionDenied)
    {
        return Err(refused(error));
    }
    let mut missing = Vec::new();
    for user in client.list_users().await.map_err(refused)? {
        if has_clients(&user) && !can_log_in(state, &user) {
            missing.push(user.name);
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(Error::Precondition(format!(
        "clients of {} could not follow, because their tokens are not valid here: add them with \
         `quipu user create NAME --existing FILE`, or add their identities with --identity",
        missing.join(", ")
    )))
}

/// Returns true if producers or consumers can log in to the origin as this user.
fn has_clients(user: &api::User) -> bool {
    if user.tokens.is_empty() && user.identities.is_empty() {
        return false;
    }
    user.grants.iter().any(|grant| match grant.permission() {
        Permission::Write => true,
        // The users of links are no clients.
        Permission::Group => !grant.name.starts_with(LINK_GROUP_PREFIX),
        _ => false,
    })
}

/// Returns true if a token or an identity of a user of the origin is also valid in this cluster.
fn can_log_in(state: &State, user: &api::User) -> bool {
    let Some(local) = state.user(&user.name) else { return false };
    for token in &user.tokens {
        if local.tokens.iter().any(|known| token_id(&known.hash) == token.id) {
            return true;
        }
    }
    user.identities.iter().any(|identity| local.identities.contains(identity))
}

/// Checks that no group would skip records in a move of these topics.
pub(super) async fn check_needed_records(
    state: &State,
    link: &Link,
    copies: &[MirroredPartition],
    topics: &[MovingTopic],
) -> Result<(), Error> {
    match find_lost(state, link, copies, topics).await? {
        Some(text) => Err(Error::Precondition(text)),
        None => Ok(()),
    }
}

/// Checks that the copies keep as many records as their originals.
///
/// DURABILITY: the former owner adopts the settings and the log start of the new owner, so a limit
/// that was meant only for the standby would delete the records in both clusters.
async fn check_history(
    context: &Context,
    state: &State,
    link: &Link,
    origin: &Origin,
    copies: &[MirroredPartition],
    topics: &[MovingTopic],
) -> Result<(), Error> {
    let truncated = topics_with(copies, |copy| copy.truncated);
    let mut complete = Vec::new();
    for moving in topics {
        let Some(copy) = state.topic(moving.id) else { continue };
        let Some(original) = rules::find(&origin.topics, moving.origin) else { continue };
        let Settings { config, texts } = Settings::default().with(&original.config)?;
        // The hand-over adopts recent changes of the origin, which replace those of the copy.
        let is_current = copy.origin().is_some_and(|known| known.config == config);
        if (is_current && has_lower_limits(copy))
            || (copy.origin_settings == texts && is_compacted_alone(copy))
        {
            return Err(Error::Precondition(format!(
                "the copy of {0} has its own retention, which would delete records in both \
                 clusters; set the other cluster's values with `quipu topic alter {0} --config \
                 KEY=VALUE`, or add `--force` to accept the deletion",
                copy.name
            )));
        }
        // Two logs at the same size limit can start at slightly different offsets.
        if (config.retention_bytes.is_none() || truncated.contains(&*copy.name))
            && !config.is_kept_until_consumed
            && !copy.is_compacted()
        {
            complete.push(check_log_start(context, link, copy));
        }
    }
    buffered(complete.into_iter()).await.into_iter().collect()
}

/// Returns true if the retention of a copy deletes records that its origin keeps.
fn has_lower_limits(copy: &Topic) -> bool {
    let Some(origin) = copy.origin() else { return false };
    let is_lower =
        |own: Option<u64>, other: Option<u64>| own.unwrap_or(u64::MAX) < other.unwrap_or(u64::MAX);
    is_lower(copy.config.retention_ms, origin.config.retention_ms)
        || is_lower(copy.config.retention_bytes, origin.config.retention_bytes)
        || (copy.config.is_kept_until_consumed && !origin.config.is_kept_until_consumed)
        || (copy.config.needs_subscribers && !origin.config.needs_subscribers)
}

/// Returns true if a copy is compacted although its origin is not.
fn is_compacted_alone(copy: &Topic) -> bool {
    copy.is_compacted() && !is_compacted(copy.origin_settings.get(CLEANUP_POLICY))
}

/// Checks that an earlier size limit of a copy has not deleted records that its origin still keeps.
async fn check_log_start(context: &Context, link: &Link, copy: &Topic) -> Result<(), Error> {
    let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
    let mut targets = Vec::new();
    for partition in partitions_of(copy) {
        targets.push((OffsetSpec::Earliest, partition.target));
    }
    // The origin is asked last, because its own deletions reach the copy later.
    let own = look_up(context, &copy.name, targets, call).await?;
    if own.iter().all(|start| start.offset == 0) {
        return Ok(());
    }
    let client = connect(link)?;
    let starts =
        client.list_offsets(&copy.name, Vec::new(), quipu_client::OffsetSpec::Earliest).await;
    let starts = starts.map_err(|error| unreachable(&link.servers, &error))?;
    if own.iter().zip(&starts).any(|(own, original)| own.offset > original.offset) {
        return Err(Error::Precondition(format!(
            "the copy of {0} lacks old records, which the other cluster would delete too; run \
             `quipu topic delete {0}` and `quipu link alter {1} --copy-again {0}` here, or add \
             `--force` to accept the deletion; if this cluster's bucket is unreachable, retry \
             when it is back before you do either",
            copy.name, link.name
        )));
    }
    Ok(())
}

fn topology_of(origin: &Origin) -> Result<Topology, Error> {
    Topology::decode(&origin.topology[..])
        .map_err(|_| Error::Unexpected("the origin sent invalid exchanges"))
}

/// Returns the groups of the origin. Those in the link can be seconds older.
pub(super) fn groups_of(origin: &Origin) -> Result<Vec<Group>, Error> {
    let groups: Result<Vec<_>, _> =
        origin.groups.iter().map(|group| StoredGroup::decode(&group.definition[..])).collect();
    Ok(to_groups(&groups.map_err(|_| Error::Unexpected("the origin sent an invalid group"))?))
}

pub(super) fn names_of<'a>(state: &'a State, topics: &[MovingTopic]) -> BTreeSet<&'a str> {
    let copies = topics.iter().filter_map(|moving| state.topic(moving.id));
    copies.map(|copy| copy.name.as_str()).collect()
}

/// Returns true for a consumer group of the origin that comes here with the `moving` topics.
pub(super) fn is_moving_group(state: &State, group: &Group, moving: &BTreeSet<&str>) -> bool {
    if group.mode().is_queue() || group.mode() == Mode::Link {
        return false;
    }
    !is_name_taken(state, group) && moving.iter().any(|topic| reads_name(group, topic))
}

/// Returns the groups of the origin that cannot continue here, because a local group has their
/// name.
pub(super) fn existing_groups<'a>(
    state: &'a State,
    link: &'a Link,
) -> impl Iterator<Item = Group> + 'a {
    link.groups.iter().map(StoredGroup::to_group).filter(move |group| is_name_taken(state, group))
}

/// Returns true if another group of this cluster has the name of a group of the origin.
fn is_name_taken(state: &State, group: &Group) -> bool {
    let local = state.groups().named(&group.name);
    local.is_some_and(|local| local.id != group.id && !local.has_moved)
}

pub(super) fn lag_records(copy: &MirroredPartition) -> u64 {
    copy.origin_high_watermark.saturating_sub(copy.end_offset)
}
