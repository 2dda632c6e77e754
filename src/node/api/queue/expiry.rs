//! Decides which records of a queue are too old to deliver.
//!
//! There is no timer: a queue drops an expired record when the record is next in line.

use std::sync::{Arc, OnceLock};

use quipu_engine::cluster::Node;
use quipu_engine::group::Group;
use quipu_engine::partition::{DeliveryId, SETTLED_MAX, Settlement};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::types::Level;

use super::upcoming::{self, Listing};
use super::{open, settle};
use crate::api::commands::execute;
use crate::api::counters::add;
use crate::api::group::partitions::GroupPartition;
use crate::api::{Context, Error, clock};
use crate::peer::RequestContext;

/// The expiry of a queue's records at one moment.
pub(super) struct Expiry {
    node: Arc<Node>,
    ttl_ms: u64,
    /// Most records cannot expire, so the clock is read at its first use.
    limits: OnceLock<Option<Limits>>,
}

/// The latest times at which a record counts as expired, in milliseconds since 1970.
#[derive(Clone, Copy)]
struct Limits {
    append_time_ms: i64,
    expires_at_ms: i64,
}

impl Expiry {
    pub(super) fn of(context: &Context, queue: &Group) -> Self {
        Self { node: context.node().clone(), ttl_ms: queue.ttl_ms, limits: OnceLock::new() }
    }

    /// Returns true if a record has expired. `expires_at_ms` is the time in its header.
    pub(super) fn has_expired(&self, append_time_ms: i64, expires_at_ms: Option<i64>) -> bool {
        let limits = || *self.limits.get_or_init(|| self.read_clock());
        let is_old = self.ttl_ms > 0
            && limits().is_some_and(|limits| append_time_ms <= limits.append_time_ms);
        is_old
            || expires_at_ms
                .is_some_and(|at_ms| limits().is_some_and(|limits| at_ms <= limits.expires_at_ms))
    }

    /// DURABILITY: one wrong clock must not empty a queue. Unless a majority of the nodes agrees on the time, no
    /// record expires.
    fn read_clock(&self) -> Option<Limits> {
        let time =
            clock::read(&self.node).ok().filter(|_| self.node.state().level() >= Level::SECOND)?;
        Some(Limits { append_time_ms: time.before(self.ttl_ms), expires_at_ms: time.now_ms })
    }
}

/// Drops the expired records among the next open records of a queue, from an offset on.
///
/// A keyed or filtered queue leases one record at a time. If each expired record of a backlog needed a lease, the
/// records behind the backlog would expire meanwhile.
pub(super) async fn drop_open(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    from_offset: u64,
    call: RequestContext,
) -> Result<(), Error> {
    let log = partition.target.log;
    let request = ListOpenRequest {
        from_offset,
        count_max: open::COUNT_MAX,
        kind: OpenRecordKind::Unfinished.into(),
        ..Default::default()
    };
    let mut waiting = open::list(context, queue.id, log, request, call).await?;
    waiting.retain(|record| !record.is_leased && !record.is_deleted);
    let Some((first, last)) = waiting.first().zip(waiting.last()) else { return Ok(()) };
    let listing = Listing::matches_of(queue, &partition.topic)?;
    let read =
        upcoming::read(context, queue, partition, listing, first.offset..last.offset + 1, call)
            .await?;
    waiting.retain(|record| read.expired.binary_search(&record.offset).is_ok());
    // If a worker has got a record meanwhile, the number of its delivery differs, and the command leaves it alone.
    let id = |&OpenRecord { epoch, offset, delivery, .. }: &OpenRecord| DeliveryId {
        epoch,
        offset,
        delivery,
    };
    let command = |chunk: &[OpenRecord]| {
        (log, settle::command(queue, chunk.iter().map(id), Settlement::Discard(true), ""))
    };
    for applied in execute(context, waiting.chunks(SETTLED_MAX).map(command).collect(), call).await
    {
        add(&context.counters().queue_expired, applied?.settled.unwrap_or_default().expired);
    }
    Ok(())
}
