//! The room in a queue that rejects new records at its maximum length. The leader of a partition
//! checks the room before it appends a batch.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::log_of;
use quipu_engine::group::{Group, MaxLength};
use quipu_engine::storage::Entry;
use quipu_protocol::proto::internal::GroupOffset;
use quipu_protocol::types::Id;

use super::lag;
use crate::peer::{CallSource, RequestContext};
use crate::{Context, Error, PartitionRef};

/// The time that a waiting consumer has to get a new record before the queue drops the record, for
/// its age or for the maximum length. RabbitMQ hands a message to such a consumer without storing
/// it, so applications expect that a time to live of 0 works.
pub(crate) const GRACE: Duration = Duration::from_millis(250);

/// Returns the number of records that wait for a worker.
pub(crate) fn waiting_in(found: &GroupOffset) -> u64 {
    lag::unread(found) + found.blocked + found.retrying
}

/// Returns the queue that rejects the records of a topic while it is full, and its maximum length.
pub(crate) fn rejecting(state: &State, topic: Id) -> Option<(&Arc<Group>, u64)> {
    let queue = state.owner_of(state.topic(topic)?)?;
    let MaxLength { records, rejects_new } = queue.settings().max_length?;
    rejects_new.then_some((queue, records))
}

/// Returns the number of records that a partition accepts now, which is `u64::MAX` unless a queue
/// limits it.
pub(crate) async fn measure(
    context: &Context,
    topic: Id,
    partition: u32,
    call: RequestContext,
) -> Result<u64, Error> {
    let state = context.node().state();
    let Some((queue, length_max)) = rejecting(&state, topic) else { return Ok(u64::MAX) };
    let start = (log_of(topic, partition), queue.start_offset(topic, partition).unwrap_or(0));
    let found = lag::measure(context, queue.id, vec![start], call).await.pop();
    Ok(length_max.saturating_sub(waiting_in(&found.expect("the partition has a result")?)))
}

/// Returns true if this node must call [`check`] before it appends a batch to a partition.
pub(crate) fn is_limited_here(context: &Context, target: &PartitionRef) -> bool {
    let node = context.node();
    rejecting(&node.state(), target.topic()).is_some()
        && node.replica(target.log).is_some_and(|handle| handle.is_leader())
}

/// Fails if the queue of a partition that this node leads is full, unless it has the batch already.
pub(crate) async fn check(
    context: &Context,
    target: &PartitionRef,
    batch: &Entry,
) -> Result<(), Error> {
    let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
    if measure(context, target.topic(), target.partition, call).await? > 0 {
        return Ok(());
    }
    // A producer that has lost the response must not be told that its batch was refused.
    let handle =
        context.node().replica(target.log).ok_or_else(|| context.not_leader(target.log))?;
    if handle.is_duplicate(batch).await? { Ok(()) } else { Err(Error::QueueTooLong) }
}
