//! Converts the commands and checkpoints of the metadata.
//!
//! The field numbers in this file are those of levels 1 and 2, and never change.

use prost::Message;
use quipu_protocol::types::Level;

use super::fields::Fields;
use super::{EARLIER, Refusal, links, losses, queues};
use crate::cluster::command::{
    Checkpoint, Command, CommandKind, Id, Pair, SetLevel, TopicRole, root_of,
};
use crate::cluster::{CommandResult, Rejection, State};

/// The flag of each command from builds in which a topic names the queue that owns it.
const HAS_OWNERS: u32 = 1000;
/// The same flag in a checkpoint. Today's checkpoints have a message there.
const CHECKPOINT_HAS_OWNERS: u32 = 22;

/// The result of a command.
pub(super) type Outcome = Result<CommandResult, Rejection>;

type Conversion = fn(&mut Fields) -> Result<(), Refusal>;

/// The messages in commands that need a conversion. A path begins with the kind of the command.
const IN_COMMANDS: [(&[u32], Conversion); 13] = [
    (&[12, 1], group),              // CreateGroup
    (&[38, 1], group),              // SetLinkGroup
    (&[41, 2], user),               // SetUser
    (&[41, 3], user),               // SetUser
    (&[41, 5, 1], binding),         // SetUser
    (&[42, 11], dead_letter_route), // AlterGroup
    (&[50, 3], topic_restore),      // RestoreTopic
    (&[52, 3], user),               // FinishRestore
    (&[52, 5, 1], group),           // FinishRestore
    (&[52, 5, 4], topology),        // FinishRestore
    (&[53], exchange),              // CreateExchange
    (&[55, 1], binding),            // SetBinding
    (&[56, 1, 1], group),           // CreateQueue
];
const IN_CHECKPOINTS: [(&[u32], Conversion); 5] =
    [(&[3], topic), (&[8], group), (&[10], links::link), (&[15], user), (&[20], topology)];

/// Returns the command that a leader must append before its own, if the log may so far end with
/// earlier commands. Appending it twice does no harm.
pub(crate) fn end_of_earlier_commands(state: &State) -> Option<Command> {
    let set = SetLevel { level: Level::FIRST.0, healthy_since_ms: None };
    (state.level <= EARLIER).then(|| CommandKind::SetLevel(set).into())
}

/// Returns true if the next command of the log is an earlier one, although it has today's form.
pub(crate) fn is_earlier(state: &State, command: &Command) -> bool {
    end_of_earlier_commands(state).is_some_and(|end| *command != end)
}

/// Applies an earlier command with the effect that it had at its time. Returns `None` if the
/// command is not an earlier one.
///
/// # Errors
/// The state is unchanged.
pub(crate) fn apply_command(
    state: &mut State,
    index: u64,
    time_ms: i64,
    payload: &[u8],
) -> Result<Option<Outcome>, Refusal> {
    let Ok(mut fields) = Fields::parse(payload) else { return Ok(None) };
    let has_owners = fields.remove(HAS_OWNERS);
    if !has_owners && state.level > EARLIER {
        return Ok(None);
    }
    if let Some(command) = links::LinkCommand::of(state, &fields)? {
        return Ok(Some(apply_with(state, index, |state| command.apply(state))));
    }
    for (path, mut convert) in IN_COMMANDS {
        fields.edit(path, &mut convert)?;
    }
    let loss = losses::Loss::take(state, &mut fields)?;
    let kind = fields.finish::<Command>()?.kind.ok_or(Refusal::Unknown)?;

    let level = state.level;
    let deleted_copy = links::copy_deleted_by(state, &kind);
    let outcome = match &kind {
        // Levels 1 and 2 need no distinction.
        CommandKind::SetLevel(_) => apply_with(state, index, |_| Ok(0)),
        _ if !has_owners => queues::apply_without_owners(state, index, time_ms, &kind),
        _ => apply_as_today(state, index, time_ms, &kind),
    };
    // The registration of a cluster's first node sets the level.
    state.level = level;
    if outcome.is_ok() {
        if let Some(loss) = loss {
            loss.complete(state);
        }
        if let Some(copy) = deleted_copy {
            links::exclude(state, &copy);
        }
    }
    Ok(Some(outcome))
}

pub(super) fn apply_as_today(
    state: &mut State,
    index: u64,
    time_ms: i64,
    kind: &CommandKind,
) -> Outcome {
    let applied = state.apply(index, time_ms, &kind.clone().into());
    applied.expect("an earlier command sets no later level")
}

/// Applies the entry `index` with rules that today's state machine lacks.
pub(super) fn apply_with(
    state: &mut State,
    index: u64,
    rules: impl FnOnce(&mut State) -> Outcome,
) -> Outcome {
    state.skip(index);
    change_topics(state, rules)
}

/// Changes a state, and then updates the totals of its topics.
pub(super) fn change_topics<T>(state: &mut State, change: impl FnOnce(&mut State) -> T) -> T {
    let earlier = state.topics.clone();
    let result = change(state);
    state.topics.update_totals(&earlier);
    result
}

/// Decodes an earlier checkpoint. Returns `None` if it is not one.
///
/// # Errors
/// The reason why it cannot be converted.
pub(crate) fn metadata_checkpoint(bytes: &[u8]) -> Option<Result<State, Refusal>> {
    let fields = Fields::parse(bytes).ok()?;
    // Every checkpoint has the time of the cluster.
    let is_earlier = fields.has(12) && fields.get(CHECKPOINT_HAS_OWNERS).is_none();
    is_earlier.then(|| convert_checkpoint(fields))
}

fn convert_checkpoint(mut fields: Fields) -> Result<State, Refusal> {
    let has_owners = fields.remove(CHECKPOINT_HAS_OWNERS);
    fields.add(CHECKPOINT_HAS_OWNERS, Pair::default().encode_to_vec());
    // The addresses of other clusters, which links store, too.
    fields.remove(14);
    for (path, mut convert) in IN_CHECKPOINTS {
        fields.edit(path, &mut convert)?;
    }
    let checkpoint = Checkpoint { level: EARLIER.0, upgrade: None, ..fields.finish()? };
    let mut state = State::try_from(checkpoint).map_err(|_| Refusal::Unknown)?;
    links::check_copies(&state)?;
    if !has_owners {
        queues::assign_owners(&mut state);
    }
    Ok(state)
}

/// Returns an earlier command without the token for another cluster, which `SetLink` contains.
pub fn without_link_access(payload: &[u8]) -> Vec<u8> {
    let remove = || {
        let mut command = Fields::parse(payload)?;
        command.remove_at(&[20, 1], 13)?;
        command.remove_at(&[20, 2], 13)?;
        Ok::<_, Refusal>(command.to_vec())
    };
    remove().expect("the command was applied")
}

fn topic(topic: &mut Fields) -> Result<(), Refusal> {
    let id = Id::decode(topic.get(1).ok_or(Refusal::Unknown)?)?;
    let name = String::from_utf8_lossy(topic.get(2).unwrap_or_default()).into_owned();
    // The root was optional, and equal in all copies of a topic.
    topic.remove(6);
    topic.add(6, root_of(id).encode_to_vec());
    topic.edit(&[5], &mut |role| {
        let converted: TopicRole = links::role(role, &name)?;
        *role = Fields::parse(&converted.encode_to_vec())?;
        Ok(())
    })
}

fn topic_restore(restore: &mut Fields) -> Result<(), Refusal> {
    // The start of the downtime.
    if restore.has(4) { Ok(()) } else { Err(Refusal::EarlyRestore) }
}

fn group(group: &mut Fields) -> Result<(), Refusal> {
    // Two marks of a group that had moved to another cluster with its topics.
    group.remove(13);
    group.remove(20);
    group.edit(&[33], &mut dead_letter_route)
}

/// Gives a user without a unique name the name under which its writers and queues were created.
fn user(user: &mut Fields) -> Result<(), Refusal> {
    if !user.has(6) {
        let name = user.get(1).ok_or(Refusal::Unknown)?.to_vec();
        user.add(6, name);
    }
    Ok(())
}

fn topology(topology: &mut Fields) -> Result<(), Refusal> {
    topology.edit(&[1], &mut exchange)?;
    topology.edit(&[2], &mut binding)
}

// The next three remove the users who had created a route. Level 2 already ignores them.

fn exchange(exchange: &mut Fields) -> Result<(), Refusal> {
    exchange.remove(8);
    Ok(())
}

fn binding(binding: &mut Fields) -> Result<(), Refusal> {
    binding.remove(6);
    Ok(())
}

fn dead_letter_route(route: &mut Fields) -> Result<(), Refusal> {
    route.remove(4);
    Ok(())
}
