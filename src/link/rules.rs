//! The decisions of links and hand-overs. They do no I/O, so the simulation runs the same code as
//! the nodes.
//!
//! # Invariants
//! * A planned move completes only after all partitions have copied the seal and the origin has
//!   confirmed the new owner. Otherwise, records could be lost, or accepted by both clusters.
//! * When two owners can reach each other, the earlier one yields, so that only one accepts
//!   records.
//! * A topic that becomes a copy rejects records even before its first copied entry, because they
//!   would exist in only one cluster.
//! * A link never copies a copy, so links cannot form endless loops.

use std::cmp::Ordering;

use quipu_api::Error;
use quipu_api::topic::settings::Settings;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{
    ChangeRoles, CommandKind, Follow, HandOver, HandOverPhase, HandOverTo, Id, Link, MovingTopic,
    Node, OpenMirrors, OriginTopic, PartitionAddition, RemoteCluster, RemoteTopic, RoleChange,
    RoleEvent, RoleState, Seal, SealAt, SetHandOver, Topic, TopicConfig, YieldTo,
};
use quipu_engine::group::Group;
use quipu_engine::group::subscription::{is_linked, matches, moved_topic};
use quipu_engine::partition::{Position, SetRole};
use quipu_protocol::proto::v1::{self as api, HandOverRequest, HandOverStep, TopicRole};
use quipu_protocol::types::LogId;
use uuid::Uuid;

/// Describes a topic of this cluster for other clusters.
pub(crate) fn describe_topic(topic: &Topic) -> api::OriginTopic {
    let role = match topic.role.state {
        None => api::TopicRole::Owner,
        Some(RoleState::Sealed(_)) => api::TopicRole::Sealed,
        Some(RoleState::Moved(_)) => api::TopicRole::Moved,
        Some(RoleState::Copy(_)) => api::TopicRole::Copy,
    };
    let owner = topic.remote_owner();
    let text = |id: Id| id.uuid().to_string();
    let additions = topic
        .additions
        .iter()
        .cloned()
        .map(|PartitionAddition { log_ends }| api::PartitionAddition { log_ends });
    api::OriginTopic {
        name: topic.name.clone(),
        id: text(topic.id),
        partition_count: topic.partitions.len() as u32,
        config: Settings::of(topic).show(),
        role: role.into(),
        role_version: topic.role.version,
        owner_epoch: topic.role.owner_epoch,
        root_id: text(topic.root()),
        queue_id: topic.owner.map(text).unwrap_or_default(),
        owner_cluster_id: owner.map(|owner| text(owner.cluster)).unwrap_or_default(),
        owner_topic_id: owner.map(|owner| text(owner.topic)).unwrap_or_default(),
        additions: additions.collect(),
    }
}

/// Parses an id that another cluster sent. Returns the nil id if it is invalid.
fn id_of(text: &str) -> Id {
    Uuid::try_parse(text).unwrap_or_default().into()
}

/// Returns the topics of the origin that a link copies. Copies of other topics are left out, so
/// that two clusters do not copy each other's copies.
pub(crate) fn selected<'a>(
    link: &'a Link,
    topics: &'a [api::OriginTopic],
) -> impl Iterator<Item = &'a api::OriginTopic> {
    topics.iter().filter(move |topic| {
        topic.role() != TopicRole::Copy
            && is_linked(&link.topics, &link.excluded_topics, &topic.name)
            && !link.deleted_topics.contains(&topic.name)
    })
}

/// Compares two clusters that claim a topic, each given by its owner epoch and its id. The greater
/// cluster keeps the topic. The id decides if both have taken over in the same owner epoch.
fn compare_owners(a: (u64, Id), b: (u64, Id)) -> Ordering {
    a.cmp(&b)
}

/// Returns the role changes with which this cluster gives up topics that another cluster has taken
/// over. Without them, both clusters would accept records after a forced move.
///
/// `cluster` is this cluster, and `remote` is the cluster that has described the `topics`.
pub(crate) fn yields(
    state: &State,
    cluster: Id,
    remote: Id,
    topics: &[api::OriginTopic],
) -> Vec<RoleChange> {
    let mut changes = Vec::new();
    for other in topics {
        let Some(local) = state.topic_named(&other.name) else { continue };
        if local.root() != id_of(&other.root_id) {
            // The two topics have only their name in common.
            continue;
        }
        let known_owner = match local.role.state {
            None | Some(RoleState::Sealed(_)) => cluster,
            Some(RoleState::Moved(owner)) => owner.cluster,
            // A copy accepts no records. Its link changes its owner: see `counterpart`.
            Some(RoleState::Copy(_)) => continue,
        };
        let owner = match other.role() {
            TopicRole::Owner => {
                let known = (local.role.owner_epoch, known_owner);
                if compare_owners((other.owner_epoch, remote), known) != Ordering::Greater {
                    // The known owner has taken over later, or is the other cluster already.
                    continue;
                }
                RemoteTopic { cluster: remote, topic: id_of(&other.id) }
            }
            // The other cluster was to take over, but has found a later owner before it did.
            TopicRole::Moved | TopicRole::Copy => {
                if known_owner != remote {
                    // Only the cluster to which the topic has moved can name the next owner.
                    continue;
                }
                if other.owner_epoch < local.role.owner_epoch {
                    // The other cluster can still take over.
                    continue;
                }
                let Some(next) = state.cluster(id_of(&other.owner_cluster_id)) else { continue };
                RemoteTopic { cluster: next.id, topic: id_of(&other.owner_topic_id) }
            }
            _ => continue,
        };
        let event = RoleEvent::Yield(YieldTo {
            version: local.role.version,
            owner,
            owner_epoch: other.owner_epoch,
        });
        changes.push(RoleChange { topic: local.id, event: Some(event) });
    }
    changes
}

/// The relation between a topic of the origin and the local topic that has the name of its copy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Counterpart<'a> {
    /// No local topic has the name.
    None,
    /// The local topic is the copy of the origin's topic.
    Copy(&'a Topic),
    /// The local topic must follow the origin's topic, which is its new owner.
    Follower(RoleChange),
    /// The local topic is unrelated, or has another owner. The link must not change it.
    Other,
}

/// Compares a topic of the origin with the local topic that has the name of its copy.
pub(crate) fn counterpart<'a>(
    state: &'a State,
    link: &Link,
    topic: &api::OriginTopic,
) -> Counterpart<'a> {
    let Some(local) = state.topic_named(&link.copy_name(&topic.name)) else {
        return Counterpart::None;
    };
    let remote = RemoteTopic { cluster: link.cluster, topic: id_of(&topic.id) };
    let role = local.role;
    let is_owner = topic.role() == TopicRole::Owner;
    // The cluster that owns the local topic as far as this cluster knows, unless the local topic
    // already copies `topic`.
    let known_owner = match role.state {
        // This cluster owns the local topic. It has to give the topic up first: see `yields`.
        None | Some(RoleState::Sealed(_)) => return Counterpart::Other,
        Some(RoleState::Copy(origin)) if origin.remote == remote => {
            if !is_owner || topic.owner_epoch <= role.owner_epoch {
                return Counterpart::Copy(local);
            }
            // The origin has taken the topic over again, and the copy needs the new owner epoch.
            None
        }
        // A copy with another name stays with its origin.
        Some(RoleState::Copy(origin)) if origin.is_renamed => return Counterpart::Other,
        Some(RoleState::Copy(origin)) => Some(origin.remote.cluster),
        Some(RoleState::Moved(owner)) => Some(owner.cluster),
    };
    if !is_owner {
        return Counterpart::Other;
    }
    if let Some(known_owner) = known_owner {
        let known = (role.owner_epoch, known_owner);
        if compare_owners((topic.owner_epoch, link.cluster), known) == Ordering::Less {
            // The known owner has taken over later than the origin.
            return Counterpart::Other;
        }
    }
    if local.root() != id_of(&topic.root_id) {
        // The two topics have only their name in common.
        return Counterpart::Other;
    }
    let event = RoleEvent::Follow(Follow {
        version: role.version,
        origin: origin_of(link, topic, TopicConfig::default()),
        owner_epoch: topic.owner_epoch,
    });
    Counterpart::Follower(RoleChange { topic: local.id, event: Some(event) })
}

/// Returns the reference to a topic of the origin that the role of its copy stores.
pub(crate) fn origin_of(link: &Link, topic: &api::OriginTopic, config: TopicConfig) -> OriginTopic {
    let remote = RemoteTopic { cluster: link.cluster, topic: id_of(&topic.id) };
    OriginTopic { remote, config, is_renamed: !link.rename.is_empty(), was_owned: false }
}

/// Returns the role that the metadata specifies for the partitions of a topic.
pub(crate) fn role_of(topic: &Topic) -> SetRole {
    let version = topic.role.version;
    let seal = match topic.role.state {
        None => None,
        Some(RoleState::Sealed(seal)) => Some(seal.token),
        Some(RoleState::Moved(_)) => Some(Id::default()),
        // DURABILITY: the partitions become mirrors with the first copied entry. Until then they
        // must accept no records, or these would be missing in the other cluster.
        Some(RoleState::Copy(_)) => {
            return SetRole { version: version - 1, seal: Some(Id::default()) };
        }
    };
    SetRole { version, seal }
}

/// Returns the topic with this id among the topics that another cluster has described.
pub(super) fn find(origin: &[api::OriginTopic], id: Id) -> Option<&api::OriginTopic> {
    let id = id.uuid().to_string();
    origin.iter().find(|topic| topic.id == id)
}

/// Returns the entries of a hand-over for the copies among `topics`. Each gets an owner epoch after
/// all that this cluster knows of, so that the former owner gives the topic up.
///
/// `origin` has the topics of the other cluster, or is empty if that cluster does not answer.
pub(crate) fn moving_topics<'a>(
    link: &Link,
    topics: impl IntoIterator<Item = &'a Topic>,
    origin: &[api::OriginTopic],
) -> Vec<MovingTopic> {
    let mut moving = Vec::new();
    for topic in topics {
        let Some(copied) = topic.origin() else { continue };
        let described = find(origin, copied.remote.topic);
        let origin_epoch = described.map_or(0, |described| described.owner_epoch);
        let mut known_epoch = topic.role.owner_epoch.max(origin_epoch);
        for earlier in link.hand_overs.iter().flat_map(|hand_over| &hand_over.topics) {
            if earlier.id == topic.id {
                // The origin can have confirmed this earlier hand-over, and then reopened the topic
                // in the next owner epoch.
                known_epoch = known_epoch.max(earlier.owner_epoch.saturating_add(1));
            }
        }
        moving.push(MovingTopic {
            id: topic.id,
            origin: copied.remote.topic,
            origin_version: described.map_or(0, |described| described.role_version),
            owner_epoch: known_epoch.saturating_add(1),
        });
    }
    moving
}

/// Returns true if the cluster that has described `topics` owns the topic with this id.
pub(crate) fn owns(topics: &[api::OriginTopic], id: Id) -> bool {
    find(topics, id)
        .is_some_and(|topic| matches!(topic.role(), TopicRole::Owner | TopicRole::Sealed))
}

/// Returns true if the origin has deleted a topic that was to move.
pub(crate) fn is_deleted(moving: &MovingTopic, origin: &[api::OriginTopic]) -> bool {
    find(origin, moving.origin).is_none()
}

/// Returns true if the origin has another topic in the place of a copied one.
pub(crate) fn is_replaced(copy: &Topic, origin: &[api::OriginTopic]) -> bool {
    let root = copy.root().uuid().to_string();
    origin.iter().any(|topic| topic.name == copy.name || topic.root_id == root)
}

/// Returns the request to the origin in the current phase of a hand-over to this cluster.
pub(crate) fn request_of(
    hand_over: &HandOver,
    step: HandOverStep,
    cluster: Uuid,
    state: &State,
) -> HandOverRequest {
    let topic = |moving: &MovingTopic| api::MovingTopic {
        topic_id: moving.origin.uuid().to_string(),
        successor_id: moving.id.uuid().to_string(),
        role_version: moving.origin_version,
        owner_epoch: moving.owner_epoch,
    };
    HandOverRequest {
        step: step.into(),
        topics: hand_over.topics.iter().map(topic).collect(),
        token: hand_over.token.uuid().to_string(),
        cluster_id: cluster.to_string(),
        addresses: addresses(state),
    }
}

/// Returns the addresses of this cluster for clients.
pub(crate) fn addresses(state: &State) -> Vec<String> {
    state.nodes().map(|node: &Node| node.address.clone()).collect()
}

/// Returns the step for which the origin has to answer in the current phase of a hand-over.
pub(crate) fn step_of(hand_over: &HandOver) -> HandOverStep {
    match hand_over.phase() {
        HandOverPhase::Sealing => HandOverStep::Seal,
        HandOverPhase::Confirming => HandOverStep::Complete,
    }
}

/// Returns the next command of a hand-over, or `None` to repeat the request.
///
/// `accepted` is the answer of the origin, if there is one. `has_all_seals` is true if every
/// partition has applied the seal of its origin, and `is_late` if the hand-over takes too long.
pub(crate) fn next_command(
    link: &Link,
    hand_over: &HandOver,
    accepted: Option<bool>,
    has_all_seals: bool,
    is_late: bool,
) -> Option<CommandKind> {
    let replace = |after| {
        let before = Some(hand_over.clone());
        Some(CommandKind::SetHandOver(SetHandOver { link: link.name.clone(), before, after }))
    };
    let open = OpenMirrors {
        link: link.name.clone(),
        hand_over: hand_over.clone(),
        is_forced: false,
        skips: 0,
    };
    match (hand_over.phase(), accepted) {
        (HandOverPhase::Sealing, Some(true)) if has_all_seals => {
            let phase = HandOverPhase::Confirming.into();
            replace(Some(HandOver { phase, ..hand_over.clone() }))
        }
        // The origin accepts records again by itself.
        (HandOverPhase::Sealing, Some(false)) => replace(None),
        (HandOverPhase::Sealing, _) if is_late => replace(None),
        // DURABILITY: without an answer, the origin may or may not have given up the topics. So
        // only its answer ends this phase.
        (HandOverPhase::Confirming, Some(true)) => Some(CommandKind::OpenMirrors(open)),
        (HandOverPhase::Confirming, Some(false)) => replace(None),
        _ => None,
    }
}

/// Returns true if every partition of the topics has copied the seal of its origin, according to
/// `copied_seal`.
pub(crate) fn has_all_seals(
    state: &State,
    hand_over: &HandOver,
    copied_seal: impl Fn(LogId) -> Option<Uuid>,
) -> bool {
    hand_over.topics.iter().all(|moving| {
        let Some(topic) = state.topic(moving.id) else { return false };
        let mut logs = (0..topic.partitions.len() as u32).map(|n| topic.log_id(n));
        logs.all(|log| copied_seal(log) == Some(hand_over.token.uuid()))
    })
}

/// Returns the records that a group of the origin has not read in a partition, and that this
/// cluster has deleted. `positions` are those in the copied log, by group, and `log_start` is that
/// of the copy.
///
/// DURABILITY: size limits apply in each cluster by itself, and a former owner keeps its own log
/// start.
pub(crate) fn skipped_records(
    link: &Link,
    topic: &Topic,
    partition: u32,
    positions: &[Position],
    log_start: u64,
) -> Option<api::SkippedRecords> {
    let name = link.original_name(&topic.name);
    let id = topic.origin()?.remote.topic;
    // The first offset that each group needs, with the name of the group.
    let mut needed = Vec::new();
    for group in link.groups.iter().filter(|group| group.topics.iter().any(|it| matches(it, name)))
    {
        let found = positions.binary_search_by_key(&group.id, |position| position.group);
        let committed = found.ok().and_then(|n| positions[n].offset);
        if let Some(offset) = group.to_group().first_needed((id, name), partition, committed) {
            needed.push((offset, &group.name));
        }
    }
    let (first_offset, group) = needed.into_iter().min()?;
    if first_offset >= log_start {
        return None;
    }
    Some(api::SkippedRecords { group: group.clone(), first_offset, end_offset: log_start })
}

/// Returns the number of records that a group would skip if the topic moved, and that the origin
/// still has. The log of the origin starts at `origin_start`.
pub(crate) fn lost_by_move(skipped: &api::SkippedRecords, origin_start: u64) -> u64 {
    skipped.end_offset.saturating_sub(skipped.first_offset.max(origin_start))
}

/// Returns true if every partition of the origin has a copy. The origin must be sealed: then it
/// gets no further ones.
pub(crate) fn has_all_partitions(
    state: &State,
    hand_over: &HandOver,
    origin: &[api::OriginTopic],
) -> bool {
    hand_over.topics.iter().all(|moving| {
        let Some(copy) = state.topic(moving.id) else { return false };
        let Some(original) = find(origin, moving.origin) else { return false };
        copy.partitions.len() as u32 == original.partition_count
    })
}

/// Returns the command for a request of another cluster that takes over topics, or of an operator.
/// Returns `None` if there is nothing to do.
///
/// # Errors
/// The request is invalid, or a topic does not exist.
pub(crate) fn command_for(
    state: &State,
    request: &api::HandOverRequest,
) -> Result<Option<CommandKind>, Error> {
    let step = request.step();
    let mut changes = Vec::new();
    if step == api::HandOverStep::Reopen {
        for moving in &request.topics {
            let topic = parse_id(&moving.topic_id, "topic_id")?;
            let known =
                state.topic(topic).ok_or_else(|| Error::UnknownTopicId(moving.topic_id.clone()))?;
            if let Some(change) = reopened(state, known)? {
                changes.push(change);
            }
        }
        if changes.is_empty() {
            return Ok(None);
        }
        return Ok(Some(CommandKind::ChangeRoles(ChangeRoles {
            changes,
            ..ChangeRoles::default()
        })));
    }
    let token = parse_id(&request.token, "token")?;
    let cluster = parse_id(&request.cluster_id, "cluster_id")?;
    for moving in &request.topics {
        let topic = parse_id(&moving.topic_id, "topic_id")?;
        let successor =
            RemoteTopic { cluster, topic: parse_id(&moving.successor_id, "successor_id")? };
        let seal = Seal { token, successor };
        let owner_epoch = moving.owner_epoch;
        let event = match step {
            api::HandOverStep::Seal => {
                RoleEvent::Seal(SealAt { version: moving.role_version, seal })
            }
            api::HandOverStep::Complete => RoleEvent::HandOver(HandOverTo { seal, owner_epoch }),
            api::HandOverStep::Unspecified | api::HandOverStep::Reopen => {
                return Err(Error::field("step", "SEAL, COMPLETE or REOPEN"));
            }
        };
        let is_sealing = step == api::HandOverStep::Seal;
        match state.topic(topic) {
            // The other cluster repeats this request until all its copies have the seal.
            Some(known) if is_sealing && known.role.next(&event) == Ok(known.role) => {}
            Some(_) => changes.push(RoleChange { topic, event: Some(event) }),
            None if is_sealing => return Err(Error::UnknownTopicId(moving.topic_id.clone())),
            // No other cluster has the records of a deleted topic.
            None => {}
        }
    }
    if changes.is_empty() {
        return Ok(None);
    }
    let cluster = Some(RemoteCluster { id: cluster, servers: request.addresses.clone() });
    Ok(Some(CommandKind::ChangeRoles(ChangeRoles { changes, cluster, ..ChangeRoles::default() })))
}

/// Parses the id in a field of a request.
fn parse_id(text: &str, field: &'static str) -> Result<Id, Error> {
    match Uuid::try_parse(text) {
        Ok(id) => Ok(Id::from(id)),
        Err(_) => Err(Error::field(field, "a UUID")),
    }
}

/// Returns the change after which a topic accepts records again, because its owner is lost. Returns
/// `None` if the topic accepts records already.
fn reopened(state: &State, topic: &Topic) -> Result<Option<RoleChange>, Error> {
    let event = match topic.role.state {
        None => return Ok(None),
        Some(RoleState::Sealed(seal)) => RoleEvent::Release(seal.token),
        Some(RoleState::Copy(_)) if let Some(link) = state.link_of(topic) => {
            return Err(Error::Precondition(format!(
                "the topic is a copy; use `quipu link promote {}` to accept records here",
                link.name
            )));
        }
        Some(RoleState::Moved(_) | RoleState::Copy(_)) => {
            RoleEvent::TakeOver(topic.role.owner_epoch.saturating_add(1))
        }
    };
    Ok(Some(RoleChange { topic: topic.id, event: Some(event) }))
}

/// Returns false if all topics of a group have moved to another cluster, so that it belongs to that
/// one.
pub(crate) fn is_own_group(state: &State, group: &Group) -> bool {
    moved_topic(state, group).is_none()
}

/// Returns the topics that are sealed for another cluster, with the tokens of their hand-overs.
pub(crate) fn sealed_topics(state: &State) -> impl Iterator<Item = (Id, Id)> {
    state.linked_topics().filter_map(|topic| match topic.role.state {
        Some(RoleState::Sealed(seal)) => Some((topic.id, seal.token)),
        _ => None,
    })
}

/// Returns the command with which a topic accepts records again, because the other cluster has not
/// taken over in time.
pub(crate) fn release(topic: Id, token: Id) -> CommandKind {
    let event = Some(RoleEvent::Release(token));
    let changes = vec![RoleChange { topic, event }];
    CommandKind::ChangeRoles(ChangeRoles { changes, ..ChangeRoles::default() })
}

#[cfg(test)]
mod tests {
    use quipu_engine::cluster::command::{Command, CreateTopic, Placement, RegisterNode};

    use super::*;

    const OWN: Id = Id { high: 0, low: 1 };
    const SUCCESSOR: Id = Id { high: 0, low: 3 };
    const OTHER: Id = Id { high: 0, low: 2 };
    const TOPIC: Id = Id { high: 1, low: 0 };

    /// Returns the state of a cluster whose topic has moved to `SUCCESSOR`, in the owner epoch 2.
    fn moved() -> State {
        let mut state = State::starting_after(0);
        let remember = |id| CommandKind::SetCluster(RemoteCluster { id, servers: Vec::new() });
        let successor = RemoteTopic { cluster: SUCCESSOR, topic: TOPIC };
        let seal = Seal { token: OWN, successor };
        let events = [
            RoleEvent::Seal(SealAt { version: 0, seal }),
            RoleEvent::HandOver(HandOverTo { seal, owner_epoch: 2 }),
        ];
        let change = |event| {
            let change = RoleChange { topic: TOPIC, event: Some(event) };
            CommandKind::ChangeRoles(ChangeRoles {
                changes: vec![change],
                ..ChangeRoles::default()
            })
        };
        let node = Node { id: 1, version: "0.1.0".to_owned(), ..Node::default() };
        let node = RegisterNode { node, is_initial: true, replaces: None };
        let name = "orders".to_owned();
        let partitions = vec![Placement { nodes: vec![1] }];
        let topic = CreateTopic { id: TOPIC, name, partitions, ..CreateTopic::default() };
        let create = [
            CommandKind::RegisterNode(node),
            CommandKind::CreateTopic(topic),
            remember(SUCCESSOR),
            remember(OTHER),
        ];
        for (index, kind) in create.into_iter().chain(events.map(change)).enumerate() {
            let applied = state.apply(index as u64 + 1, 0, &Command::from(kind));
            assert_eq!(applied.unwrap().err(), None);
        }
        state
    }

    /// Returns the description of the topic in a cluster where it is a copy.
    fn copy(owner_epoch: u64, owner: Id) -> api::OriginTopic {
        api::OriginTopic {
            name: "orders".to_owned(),
            role: TopicRole::Copy.into(),
            owner_epoch,
            root_id: TOPIC.uuid().to_string(),
            owner_cluster_id: owner.uuid().to_string(),
            owner_topic_id: TOPIC.uuid().to_string(),
            ..api::OriginTopic::default()
        }
    }

    #[test]
    fn a_move_loses_the_unread_records_that_only_the_origin_has() {
        let remote = RemoteTopic { cluster: OTHER, topic: SUCCESSOR };
        let origin = OriginTopic { remote, ..OriginTopic::default() };
        let role = quipu_engine::cluster::command::TopicRole::of_copy(origin, 1);
        let topic = Topic { id: TOPIC, name: "orders".into(), role, ..Topic::default() };
        let group = |name: &str, low| Group {
            id: Id { high: 0, low },
            name: name.to_owned(),
            topics: vec!["orders".to_owned()],
            ..Group::default()
        };
        let at = |low, offset| Position {
            group: Id { high: 0, low },
            offset: Some(offset),
            ..Position::default()
        };
        let other = Group { topics: vec!["returns".to_owned()], ..group("other", 7) };
        let groups = vec![group("billing", 5), group("audit", 6), other];
        let link = Link { groups: groups.into_iter().map(Into::into).collect(), ..Link::default() };
        let positions = [at(5, 40), at(6, 60)];
        let skipped = |start| skipped_records(&link, &topic, 0, &positions, start);
        assert_eq!(skipped(40), None);
        let found = skipped(100).unwrap();
        assert_eq!((found.group.as_str(), found.first_offset), ("billing", 40));
        assert_eq!([0, 90, 100, 200].map(|start| lost_by_move(&found, start)), [60, 10, 0, 0]);
        let new = skipped_records(&link, &topic, 0, &positions[..1], 1).unwrap();
        assert_eq!(new.group, "audit", "it has not committed yet");
    }

    #[test]
    fn a_successor_that_did_not_take_over_names_the_owner() {
        let state = moved();
        let owner = |remote, topic: api::OriginTopic| {
            let changes = yields(&state, OWN, remote, &[topic]);
            match &changes[..] {
                [] => None,
                [RoleChange { event: Some(RoleEvent::Yield(to)), .. }] => Some(to.owner.cluster),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(owner(SUCCESSOR, copy(2, OTHER)), Some(OTHER));
        assert_eq!(owner(SUCCESSOR, copy(1, OWN)), None, "it can still take over");
        assert_eq!(owner(OTHER, copy(2, SUCCESSOR)), None, "it was not to take over");
        let owned = api::OriginTopic { role: TopicRole::Owner.into(), ..copy(2, OTHER) };
        assert_eq!(owner(OTHER, owned), None, "the successor comes after it");
    }
}
