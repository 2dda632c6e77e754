//! Converts links and the read-only copies that they filled.
//!
//! A link could also move single topics and their groups to another cluster. Today's state cannot
//! express a move, so any command of one is refused. The origin's groups, which a link stored in
//! case of a move, are dropped: they remain in the origin.

use prost::Message;

use super::Refusal;
use super::fields::Fields;
use super::metadata::Outcome;
use crate::cluster::command::{
    AlterMirror, CommandKind, CreateTopic, Id, Link, OriginTopic, PartitionAddition, RoleState,
    SetLink, Topic, TopicConfig, TopicRole, root_of,
};
use crate::cluster::{Rejection, State};
use crate::group::{DeleteGroup, Mode, link_group_name};

/// An earlier command for links.
#[derive(Debug)]
pub(super) enum LinkCommand {
    Set { set: Box<SetLink>, nodes: Vec<String> },
    SetAddresses(Cluster),
    Remove(Remove),
    CreateCopy(Box<CreateCopy>),
    AlterCopy(AlterMirror),
    SetOriginGroups,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Cluster {
    #[prost(message, required, tag = "1")]
    id: Id,
    #[prost(string, repeated, tag = "2")]
    nodes: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Remove {
    /// Empty to forget only a cluster.
    #[prost(string, tag = "1")]
    link: String,
    /// A cluster for which this one keeps no more records.
    #[prost(message, optional, tag = "2")]
    lost_cluster: Option<Id>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct CreateCopy {
    #[prost(message, required, tag = "1")]
    topic: CreateTopic,
    #[prost(message, required, tag = "2")]
    origin: Origin,
    #[prost(message, repeated, tag = "5")]
    additions: Vec<PartitionAddition>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Origin {
    #[prost(message, required, tag = "1")]
    remote: Remote,
    #[prost(message, required, tag = "2")]
    config: TopicConfig,
    #[prost(bool, tag = "3")]
    is_renamed: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Remote {
    #[prost(message, required, tag = "1")]
    cluster: Id,
    #[prost(message, required, tag = "2")]
    topic: Id,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Role {
    #[prost(uint64, tag = "1")]
    version: u64,
    #[prost(message, optional, tag = "5")]
    copy_of: Option<Origin>,
}

impl LinkCommand {
    /// Returns `None` for a command that does not concern links.
    pub(super) fn of(state: &State, command: &Fields) -> Result<Option<Self>, Refusal> {
        let Some(tag @ (20..=26 | 34 | 35)) = command.first_tag() else { return Ok(None) };
        let mut body = Fields::parse(command.get(tag).ok_or(Refusal::Unknown)?)?;
        Ok(Some(match tag {
            20 => {
                body.edit(&[1], &mut link)?;
                body.edit(&[2], &mut link)?;
                let nodes = body.take(3).into_iter().map(String::from_utf8);
                let nodes = nodes.collect::<Result<_, _>>().map_err(|_| Refusal::Unknown)?;
                Self::Set { set: body.finish()?, nodes }
            }
            21 => {
                let remove: Remove = body.view()?;
                let is_filled = |topic: &&Topic| {
                    state.link_of(topic).is_some_and(|link| link.name == remove.link)
                };
                if let Some(copy) = state.linked_topics().find(is_filled) {
                    return Err(Refusal::CopyWithoutLink { topic: copy.name.clone() });
                }
                Self::Remove(remove)
            }
            22 => Self::CreateCopy(body.view()?),
            23 => Self::AlterCopy(body.view()?),
            24 => Self::SetOriginGroups,
            35 => Self::SetAddresses(body.view()?),
            // The paths lead to the ids of the topics in `SetHandOver`, `OpenMirrors` and
            // `ChangeRoles`.
            25 if body.has(3) => return Err(refuse_move(state, body, &[3, 2, 1])),
            25 | 26 => return Err(refuse_move(state, body, &[2, 2, 1])),
            _ => return Err(refuse_move(state, body, &[1, 1])),
        }))
    }

    pub(super) fn apply(self, state: &mut State) -> Outcome {
        match self {
            Self::Set { mut set, nodes } => {
                // The command names the previous settings without the addresses.
                if let (Some(previous), Some(known)) =
                    (&mut set.previous, state.link(&set.link.name))
                {
                    previous.servers.clone_from(&known.servers);
                }
                state.set_link(&set)?;
                set_addresses(state, &Cluster { id: set.link.cluster, nodes });
            }
            Self::SetAddresses(cluster) => set_addresses(state, &cluster),
            Self::Remove(remove) => remove_link(state, remove)?,
            Self::CreateCopy(create) => create_copy(state, *create)?,
            Self::AlterCopy(alter) => alter_copy(state, alter)?,
            Self::SetOriginGroups => {}
        }
        Ok(0)
    }
}

/// Converts a link.
pub(super) fn link(link: &mut Fields) -> Result<(), Refusal> {
    // The moves in progress. The roles of their topics do not show all phases.
    if link.has(7) {
        let name = String::from_utf8_lossy(link.get(1).unwrap_or_default());
        return Err(Refusal::Move { topic: format!("of link {name}") });
    }
    // The origin's groups, whether they include webhooks, and their exchanges.
    for tag in [8, 14, 15] {
        link.remove(tag);
    }
    // A link did not copy a topic again whose copy was deleted. Today, an exclusion says that.
    for name in link.take(12) {
        link.add(5, name);
    }
    Ok(())
}

/// Converts the role of a topic.
pub(super) fn role(role: &Fields, topic: &str) -> Result<TopicRole, Refusal> {
    // The topic is sealed for a move, or has moved.
    if role.has(3) || role.has(4) {
        return Err(Refusal::Move { topic: topic.to_owned() });
    }
    let Role { version, copy_of } = role.view()?;
    Ok(TopicRole { version, state: copy_of.map(mirror_of) })
}

/// Refuses a state with a copy that no link fills, because it would be read-only for ever.
pub(super) fn check_copies(state: &State) -> Result<(), Refusal> {
    let lacks_link = |topic: &&Topic| topic.origin().is_some() && state.link_of(topic).is_none();
    match state.linked_topics().find(lacks_link) {
        Some(copy) => Err(Refusal::CopyWithoutLink { topic: copy.name.clone() }),
        None => Ok(()),
    }
}

/// Returns the copy that a command deletes, if any.
pub(super) fn copy_deleted_by(state: &State, kind: &CommandKind) -> Option<Topic> {
    let CommandKind::DeleteTopic(delete) = kind else { return None };
    state.topic(delete.id).filter(|topic| topic.origin().is_some()).cloned()
}

/// Keeps a link from creating a deleted copy again.
pub(super) fn exclude(state: &mut State, copy: &Topic) {
    let Some(mut link) = state.link_of(copy).cloned() else { return };
    let original = link.original_name(&copy.name).to_owned();
    if !link.excluded_topics.contains(&original) {
        link.excluded_topics.push(original);
        state.links.insert(link.name.clone(), link);
    }
}

fn mirror_of(Origin { remote, config, is_renamed }: Origin) -> RoleState {
    RoleState::Mirror(OriginTopic {
        link: Some(remote.cluster),
        is_renamed,
        root: root_of(remote.topic),
        topic: Some(remote.topic),
        config,
        ..OriginTopic::default()
    })
}

fn refuse_move(state: &State, mut command: Fields, path: &[u32]) -> Refusal {
    let mut names = Vec::new();
    let found = command.edit(path, &mut |id| {
        let id: Id = id.view()?;
        names.push(state.topic(id).map_or_else(|| id.uuid().to_string(), |it| it.name.clone()));
        Ok(())
    });
    found.err().unwrap_or_else(|| Refusal::Move { topic: names.join(", ") })
}

fn set_addresses(state: &mut State, cluster: &Cluster) {
    for link in state.links.values_mut().filter(|link| link.cluster == cluster.id) {
        link.set_servers(&cluster.nodes);
    }
}

fn remove_link(state: &mut State, Remove { link, lost_cluster }: Remove) -> Result<(), Rejection> {
    if !link.is_empty() && state.links.remove(&link).is_none() {
        return Err(Rejection::UnknownLink(link));
    }
    let Some(lost) = lost_cluster else { return Ok(()) };
    if state.links().any(|link| link.cluster == lost) {
        return Ok(());
    }
    let prefix = link_group_name(lost.uuid(), false);
    let groups = state.groups.iter().filter(|group| group.mode() == Mode::Link);
    let of_lost = groups.filter(|group| group.name.starts_with(&prefix)).map(|group| group.id);
    for id in of_lost.collect::<Vec<_>>() {
        state.delete_group(DeleteGroup::forced(id, false))?;
    }
    Ok(())
}

fn create_copy(state: &mut State, create: CreateCopy) -> Result<(), Rejection> {
    let role = TopicRole { version: 1, state: Some(mirror_of(create.origin)) };
    let copy = Topic { name: create.topic.name.clone(), role, ..Topic::default() };
    let is_wanted = |link: &Link| {
        !link.excluded_topics.iter().any(|name| name == link.original_name(&copy.name))
    };
    if !state.link_of(&copy).is_some_and(is_wanted) {
        return Err(Rejection::Stale);
    }
    state.create_topic(&create.topic)?;
    let topic = state.topics.get_mut(&create.topic.id).expect("the topic was just created");
    topic.role = role;
    topic.origin_settings = create.topic.settings;
    topic.additions = create.additions;
    Ok(())
}

/// Replaces all settings of a copy, whereas a mirror keeps those that its origin has not changed.
fn alter_copy(state: &mut State, alter: AlterMirror) -> Result<(), Rejection> {
    let topic = state.topics.get_mut(&alter.id).ok_or(Rejection::Stale)?;
    let Some(RoleState::Mirror(origin)) = &mut topic.role.state else {
        return Err(Rejection::Stale);
    };
    if origin.config != alter.config {
        origin.config = alter.config;
        topic.config = TopicConfig { is_memory: topic.config.is_memory, ..alter.config };
    }
    if topic.origin_settings != alter.settings {
        topic.origin_settings.clone_from(&alter.settings);
        topic.settings = alter.settings;
    }
    Ok(())
}
