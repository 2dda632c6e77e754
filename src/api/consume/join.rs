//! Adds a member to its group when its stream begins.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::Rejection;
use quipu_engine::cluster::command::{CommandKind, Id};
use quipu_engine::group::{Group, JoinGroup, Member, Mode, Session, TOPICS_MAX, session_timeout};
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{ConsumeJoin, ErrorReason};
use quipu_protocol::types::NAME_BYTES_MAX;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use crate::context::lookup::find_group;
use crate::group::offsets::member_of;
use crate::group::subscribe::add_topics_of;
use crate::peer::{Backoff, CallSource, RequestContext};
use crate::{Context, Error};

/// Time limit for joining.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest heartbeat interval of both sides.
const HEARTBEAT_MAX: Duration = Duration::from_secs(20);
const POSITIONS_MAX: usize = 10_000;

/// A member that has joined.
pub(super) struct Joined {
    pub(super) join: ConsumeJoin,
    pub(super) group: Arc<Group>,
    pub(super) member: Id,
    /// The generation in which the member joined. It identifies this stream in the metadata.
    pub(super) number: u64,
    pub(super) session: Session,
    pub(super) group_updates: watch::Receiver<Option<Arc<Group>>>,
}

/// Returns the heartbeat interval of a group's streams, for both sides.
pub(super) fn heartbeat_interval(group: &Group) -> Duration {
    (session_timeout(group) / 3).min(HEARTBEAT_MAX)
}

/// Adds the client of a request to its group.
pub(super) async fn join(
    context: &Context,
    mut join: ConsumeJoin,
    address: String,
) -> Result<Joined, Error> {
    check(&join)?;
    let requested_id = member_of(&join.member_id)?;
    let (_, group) = find_group(context, &join.group).await?;
    if group.mode().is_queue() {
        let text = format!("group {:?} is a queue: read it with Receive", group.name);
        return Err(Error::WrongGroupMode(text));
    }
    if group.mode() == Mode::Classic && !group.members.is_empty() {
        // Consumers repeat this call until they can join. The metadata would store each attempt.
        return Err(Rejection::GroupHasKafkaClients(group.name.clone()).into());
    }
    // A returning member must not change a group that was deleted and created again.
    if requested_id.is_none() && join.topics.iter().any(|topic| group.entry_for(topic).is_none()) {
        add_topics_of(context, &join, RequestContext::with_default_timeout(CallSource::INTERNAL))
            .await?;
    }
    let mut returned = None;
    if let Some(id) = requested_id {
        match propose(context, &group, &join, id, true, address.clone()).await {
            Ok(number) => returned = Some((id, number)),
            // The group has removed the member, so the client joins as a new member, at the
            // committed offsets.
            Err(error) if error.reason() == Some(ErrorReason::UnknownMemberId) => {
                join.positions.clear();
            }
            Err(error) => return Err(error),
        }
    }
    let (id, number) = match returned {
        Some(returned) => returned,
        None => {
            let id = Uuid::new_v4().into();
            (id, propose(context, &group, &join, id, false, address).await?)
        }
    };
    let session = context.sessions().begin(group.id, id, number);
    let mut group_updates = context.sessions().watch(group.id, &context.node().state());
    // Waits until the metadata of this node has the join, or no longer has the group.
    let is_in = |group: &Option<Arc<Group>>| group.as_ref().is_none_or(|g| g.generation >= number);
    let joined =
        timeout(JOIN_TIMEOUT, group_updates.wait_for(is_in)).await.map_err(|_| Error::Starting)?;
    let group = joined.ok().and_then(|group| group.clone());
    let Some(group) = group else {
        return Err(Rejection::UnknownGroup(join.group).into());
    };
    Ok(Joined { join, group, member: id, number, session, group_updates })
}

/// Validates the fields of a join request that need no metadata.
fn check(join: &ConsumeJoin) -> Result<(), Error> {
    let texts =
        [("instance_id", &join.instance_id), ("client_id", &join.client_id), ("rack", &join.rack)];
    for (field, text) in texts {
        if text.len() > NAME_BYTES_MAX {
            return Err(Error::field(field, format!("at most {NAME_BYTES_MAX} bytes")));
        }
    }
    if join.stored_batches && join.credit_bytes == 0 {
        // Without credit, the stream limits the records of a member by its commits. That needs
        // single records, because one stored batch can be hours of work.
        return Err(Error::field("credit_bytes", "given, because `stored_batches` is"));
    }
    if join.topics.len() > TOPICS_MAX || join.topics.iter().any(|name| name.len() > NAME_BYTES_MAX)
    {
        return Err(Error::field("topics", format!("at most {TOPICS_MAX} valid names")));
    }
    if join.positions.len() > POSITIONS_MAX {
        return Err(Error::field("positions", format!("at most {POSITIONS_MAX}")));
    }
    Ok(())
}

/// Records the member in the metadata. The command can be repeated: a delayed earlier attempt has
/// no effect after a later one.
async fn propose(
    context: &Context,
    group: &Group,
    join: &ConsumeJoin,
    id: Id,
    is_returning: bool,
    address: String,
) -> Result<u64, Error> {
    let member = Member {
        id,
        instance: join.instance_id.clone(),
        client_id: join.client_id.clone(),
        rack: join.rack.clone(),
        topics: join.topics.clone(),
        node: context.node().id().0,
        join_id: Uuid::new_v4().into(),
        address,
        ..Member::default()
    };
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut pauses = Backoff::default();
    loop {
        let group = group.id;
        let member = member.clone();
        let kind = CommandKind::JoinGroup(JoinGroup { group, member, is_returning });
        match context.propose(kind).await {
            Ok(number) => return Ok(number),
            Err(error) if error.effect() == Effect::Final || !pauses.wait(deadline).await => {
                return Err(error);
            }
            Err(_) => {}
        }
    }
}
