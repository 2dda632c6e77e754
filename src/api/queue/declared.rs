//! Registers the AMQP consumers of queues, and postpones the expiry of queues that are in use.
//!
//! These consumers are members of the queue's group. So all nodes know them, and the coordinator of
//! groups notices when their node fails.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{CommandKind, Id, TopicConfig};
use quipu_engine::group::{
    AlterGroup, Group, JoinGroup, LeaveGroups, LeavingMember, Member, Session,
};
use quipu_engine::partition::Settlement;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::types::now_ms;
use tokio::time::{Instant, timeout_at};

use super::expiry::has_letters_to_publish;
use super::settle;
use crate::commands::execute;
use crate::peer::{Backoff, RequestContext};
use crate::progress::{lag, partitions};
use crate::{Context, Error, Freshness};

/// A use of a queue postpones its expiry by this fraction of its idle time in addition. So not each
/// use has to change the metadata.
const EXPIRY_SLACK_DIVISOR: u64 = 10;
/// The longest time for which a client waits for the dead letters of a queue that it ends.
const LAST_LETTERS_TIME: Duration = Duration::from_secs(5);

/// The place of a client in a queue. If it is dropped, the node removes the member after a few
/// seconds.
#[derive(Debug)]
pub struct Membership {
    pub member: LeavingMember,
    _session: Session,
}

/// Postpones the expiry of a queue that a client uses without being its consumer.
pub(crate) async fn renew(context: &Context, queue: &Group) -> Result<(), Error> {
    let now_ms = now_ms();
    if queue.expire_after_idle_ms == 0 || queue.has_consumers() || queue.idle_since_ms >= now_ms {
        return Ok(());
    }
    let slack_ms = queue.expire_after_idle_ms / EXPIRY_SLACK_DIVISOR;
    let idle_since_ms = Some(now_ms.saturating_add_unsigned(slack_ms));
    let alter = AlterGroup { id: queue.id, idle_since_ms, ..AlterGroup::default() };
    context.propose(CommandKind::AlterGroup(alter)).await.map(drop)
}

/// Like [`renew`], for a worker that is no member of the queue. Returns the renewed queue.
///
/// Each renewal wakes all waiting workers, so it happens only after a quarter of the idle time.
pub(super) async fn renew_for_worker(
    context: &Context,
    queue: Arc<Group>,
) -> Result<Arc<Group>, Error> {
    let Some(interval_ms) = renewal_interval_ms(&queue) else { return Ok(queue) };
    if now_ms() < queue.idle_since_ms.saturating_add_unsigned(interval_ms) {
        return Ok(queue);
    }
    // The future is boxed, so that the calls for all other queues stay small.
    Box::pin(renew(context, &queue)).await?;
    let state = context.state(Freshness::Linearizable).await?;
    Ok(state.groups().get(queue.id).cloned().unwrap_or(queue))
}

/// Returns the interval at which a waiting worker must call [`renew_for_worker`], if the queue can
/// expire.
pub(super) fn renewal_interval_ms(queue: &Group) -> Option<u64> {
    if queue.expire_after_idle_ms == 0 || queue.has_consumers() {
        return None;
    }
    Some(queue.expire_after_idle_ms / 4)
}

/// Adds a consumer to a queue. The metadata of this node has the consumer afterwards.
///
/// # Errors
/// `Rejection::GroupNotEmpty` if the consumer or another consumer is exclusive.
pub(crate) async fn join(
    context: &Context,
    queue: Id,
    member: Member,
    call: RequestContext,
) -> Result<Membership, Error> {
    let id = member.id;
    // Without a session, the node would take the member for one of an earlier process.
    let _joining = Membership::begin(context, queue, id, 0);
    let join = JoinGroup { group: queue, member, is_returning: false };
    let session = propose(context, CommandKind::JoinGroup(join), call).await?;
    let membership = Membership::begin(context, queue, id, session);
    let has_joined =
        |state: &State| state.groups().get(queue).is_none_or(|it| it.generation >= session);
    applied(context, has_joined, call).await?;
    Ok(membership)
}

/// Returns true if no worker has a record of the queue. Returns false if that is unknown.
pub(crate) async fn has_no_leases(context: &Context, queue: &Group, call: RequestContext) -> bool {
    let partitions = partitions::all(&context.node().state(), queue);
    let found = lag::inspect(context, queue.id, partitions::starts(queue, &partitions), call).await;
    let mut commands = Vec::new();
    for (partition, found) in partitions.iter().zip(found) {
        if !found.is_ok_and(|found| found.leased == 0) {
            // After an election, the time of a queue stands still until the next command, and the
            // leases of a failed node would never end. This command settles nothing.
            let command = settle::command(queue, std::iter::empty(), Settlement::FINISH, "");
            commands.push((partition.target.log, command));
        }
    }
    execute(context, commands, call).await.is_empty()
}

/// Removes members from their queues. That deletes the queues which end with these members.
///
/// # Errors
/// The metadata has no leader. The node then removes the members later.
pub(crate) async fn leave(
    context: &Context,
    members: Vec<Membership>,
    call: RequestContext,
) -> Result<(), Error> {
    if members.is_empty() {
        return Ok(());
    }
    let mut may_end: Vec<Id> = members.iter().map(|membership| membership.member.group).collect();
    may_end.retain(|id| {
        let state = context.node().state();
        let declaration =
            state.groups().get(*id).and_then(|queue| queue.settings().declaration.as_ref());
        declaration.is_some_and(|it| it.is_auto_deleted || it.is_exclusive)
    });
    wait_for_dead_letters(context, may_end, call).await;
    let leaving = members.iter().map(|membership| membership.member).collect();
    propose(context, CommandKind::LeaveGroups(LeaveGroups { leaving }), call).await.map(drop)
}

/// Waits a limited time until queues have published their dead letters.
///
/// DURABILITY: a consumer can reject a message and end its queue at once, but the leader of the
/// partition publishes the message a moment later.
pub(crate) async fn wait_for_dead_letters(
    context: &Context,
    queues: Vec<Id>,
    call: RequestContext,
) {
    let deadline = call.deadline.min(Instant::now() + LAST_LETTERS_TIME);
    let call = RequestContext { deadline, ..call };
    let start_ms = now_ms();
    for id in queues {
        let mut pauses = Backoff::default();
        loop {
            let queue = context.node().state().groups().get(id).cloned();
            let Some(queue) = queue else { break };
            let inspecting = Box::pin(has_letters_to_publish(context, &queue, start_ms, call));
            if matches!(inspecting.await, Ok(false)) {
                break;
            }
            if !pauses.wait(deadline).await {
                tracing::warn!(queue = %queue.name, "a queue may lose its last dead letters");
                break;
            }
        }
    }
}

impl Membership {
    pub(crate) fn begin(context: &Context, group: Id, member: Id, session: u64) -> Self {
        let _session = context.sessions().begin(group, member, session);
        Self { member: LeavingMember { group, member, session }, _session }
    }
}

/// Proposes a command that can be applied twice without harm, until its outcome is known.
async fn propose(context: &Context, kind: CommandKind, call: RequestContext) -> Result<u64, Error> {
    let mut pauses = Backoff::default();
    loop {
        match context.propose(kind.clone()).await {
            Err(error) if error.effect() != Effect::Final && pauses.wait(call.deadline).await => {}
            result => return result,
        }
    }
}

/// Waits until the metadata of this node shows the effect of a committed command.
pub(crate) async fn applied(
    context: &Context,
    has_effect: impl Fn(&State) -> bool,
    call: RequestContext,
) -> Result<(), Error> {
    let mut states = context.node().watch_state();
    let waited = timeout_at(call.deadline, states.wait_for(|state| has_effect(state))).await;
    waited.map(drop).map_err(|_| Error::OutcomeUnknown)
}

/// Checks that clients other than the AMQP connection that declared a queue may use it.
///
/// # Errors
/// [`Error::Precondition`] for an exclusive queue, whose owner would miss the records that other
/// clients take.
pub fn check_not_exclusive(queue: &Group) -> Result<(), Error> {
    if queue.is_temporary() { Err(exclusive(&queue.name)) } else { Ok(()) }
}

/// Like [`check_not_exclusive`], for a client that reads, empties or changes the topic `name`.
///
/// # Errors
/// [`Error::Precondition`] if the topic belongs to an exclusive queue.
pub fn check_topic_not_exclusive(name: &str, config: &TopicConfig) -> Result<(), Error> {
    if config.is_temporary { Err(exclusive(name)) } else { Ok(()) }
}

fn exclusive(name: &str) -> Error {
    Error::Precondition(format!(
        "queue {name:?} is exclusive to the AMQP connection that declared it; to share it, declare \
         it without `exclusive`"
    ))
}
