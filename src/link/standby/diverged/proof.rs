//! Finds out which records of a topic that is set aside exist elsewhere in this cluster.
//!
//! After each loss, a partition skips all offsets that the lost records may have had. So a topic
//! has received the record at an offset if that offset is below its high watermark and in none of
//! its skips. The high watermark alone proves nothing, because it also passes a skip.

use std::ops::Range;
use std::time::Duration;

use quipu_api::convert::OffsetSpec;
use quipu_api::peer::RequestContext;
use quipu_api::progress::partitions::partitions_of;
use quipu_api::read::offsets::look_up;
use quipu_api::{Context, Error};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Id, SetAside, Topic, Unsent};
use quipu_engine::storage::{Access, EntryHeader};
use quipu_protocol::proto::v1::PartitionOffset;
use quipu_protocol::skips;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::records::Leader;

/// The time for which a look-up waits for the leader of a partition.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// What a look-up has found out about a partition.
#[derive(Debug, Clone)]
pub(super) enum Found {
    Ends(PartitionOffset),
    /// The cluster has no such partition.
    Missing,
    /// It has no leader, or the standby may still receive its topic.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    /// The records before this offset exist elsewhere. `u64::MAX` stands for all.
    Before(u64),
    /// The primary had received the records from this offset on, but has lost some of them.
    LostFrom(u64),
}

/// A partition that is set aside, compared with the present topic.
pub(super) struct Standing {
    /// The progress, or a new beginning if the primary has lost records.
    pub(super) unsent: Unsent,
    /// The records before this offset can be deleted.
    pub(super) proven_end: u64,
    /// The number of records that the primary has, but this cluster has nowhere else.
    pub(super) unproven: u64,
    /// The same partition of the present topic.
    pub(super) copy: Found,
}

/// Compares a partition that is set aside with its copy. `own` are the ends of the former.
pub(super) async fn compare(
    context: &Context,
    state: &State,
    past: &SetAside,
    own: &PartitionOffset,
    call: RequestContext,
) -> (Proof, Found) {
    let unsent = past.unsent(own.partition);
    let copy = find(context, state, past.root, own.partition, call).await;
    let target = match unsent.details().last {
        Some(last) => find(context, state, last.root, last.partition, call).await,
        None => Found::Unknown,
    };
    (prove(unsent, past.is_deleted, own, &copy, &target), copy)
}

/// `target` is the partition that has received the last resent record.
fn prove(
    unsent: Unsent,
    is_deleted: bool,
    own: &PartitionOffset,
    copy: &Found,
    target: &Found,
) -> Proof {
    let shared_end = unsent.shared_end().min(own.acknowledged_end);
    // The log start does not count, because queues keep records that have left the log.
    let has_shared_from = |offset| skips::count(&own.skips, offset..shared_end) > 0;
    if has_shared_from(0) && !is_deleted {
        let copy = match copy {
            Found::Ends(copy) => copy,
            Found::Missing => return Proof::LostFrom(0),
            Found::Unknown => return Proof::Before(0),
        };
        for skip in &copy.skips {
            let first_lost = skips::pass(&own.skips, skip.start);
            if first_lost < skip.end && has_shared_from(first_lost) {
                return Proof::LostFrom(first_lost);
            }
        }
        if has_shared_from(copy.high_watermark) {
            return Proof::Before(copy.high_watermark);
        }
    }
    let Some(last) = unsent.details().last else { return Proof::Before(unsent.offset) };
    match target {
        Found::Missing if is_deleted => Proof::Before(unsent.offset),
        Found::Missing => Proof::LostFrom(shared_end),
        Found::Ends(ends) if skips::pass(&ends.skips, last.offset) > last.offset => {
            Proof::LostFrom(shared_end)
        }
        Found::Ends(ends) if last.offset < ends.high_watermark => Proof::Before(unsent.offset),
        Found::Ends(_) | Found::Unknown => Proof::Before(shared_end),
    }
}

async fn find(
    context: &Context,
    state: &State,
    root: Id,
    partition: u32,
    call: RequestContext,
) -> Found {
    match state.topic_with_root(root) {
        Some(topic) if (partition as usize) < topic.partitions.len() => {
            // `quipu doctor` reports a partition that does not answer.
            ends_of(context, topic, partition, call).await.map_or(Found::Unknown, Found::Ends)
        }
        _ if state.pair().is_standby() && state.pair().is_incomplete => Found::Unknown,
        _ => Found::Missing,
    }
}

/// Returns the log start, the end and the skips of a partition, from its leader.
pub(super) async fn ends_of(
    context: &Context,
    topic: &Topic,
    partition: u32,
    call: RequestContext,
) -> Result<PartitionOffset, Error> {
    let deadline = call.deadline.min(Instant::now() + LOOK_UP_TIMEOUT);
    let call = RequestContext { deadline, may_forward: true, ..call };
    let target = partitions_of(topic).nth(partition as usize).expect("the partition exists").target;
    let mut found =
        look_up(context, &topic.name, vec![(OffsetSpec::Earliest, target)], call).await?;
    found.pop().ok_or(Error::Unexpected("a look-up found nothing"))
}

impl Leader<'_> {
    pub(super) async fn standing(&self, call: RequestContext) -> Result<Standing, Error> {
        let own = ends_of(self.context, self.topic, self.partition, call).await?;
        let log_start = own.log_start_offset;
        let mut unsent = self.past.unsent(self.partition);
        let (proof, copy) = compare(self.context, self.state, self.past, &own, call).await;
        let proven_end = match proof {
            Proof::Before(end) => end,
            Proof::LostFrom(first) => {
                // DURABILITY: the failover has aborted the transactions that were open before its
                // skip. Their records are still here, because the copy's high watermark was below.
                let is_transactional = EntryHeader::is_transactional;
                let is_in_doubt = self.has_entry(log_start..first, is_transactional).await?;
                unsent = unsent.repeat_from(if is_in_doubt { log_start } else { first });
                0
            }
        };
        let unproven = proven_end.max(log_start)..unsent.offset.min(own.high_watermark);
        Ok(Standing { unsent, proven_end, unproven: skips::count(&own.skips, unproven), copy })
    }

    /// Returns false if some records from `offset` on are compacted, or only in the bucket.
    pub(super) fn has_entries_from(&self, offset: u64) -> bool {
        let first = self.handle.committed().local_start().max(self.handle.reader().compacted_end());
        offset.max(self.handle.log_start()) >= first
    }

    /// Returns true if an entry of the log among `offsets` matches. An entry without records counts
    /// for the offset after it. Records that are not in the log on this disk may match, too.
    pub(super) async fn has_entry(
        &self,
        offsets: Range<u64>,
        is_match: fn(&EntryHeader) -> bool,
    ) -> Result<bool, Error> {
        let first = offsets.start.max(self.handle.log_start());
        let reader = self.handle.reader().clone();
        if first >= offsets.end.min(reader.log_end_offset()) {
            return Ok(false);
        }
        if !self.has_entries_from(first) {
            return Ok(true);
        }
        let found = spawn_blocking(move || {
            let first_index = reader.index_of_offset(first, Access::Blocking)?;
            let is_last =
                |header: &EntryHeader| header.base_offset >= offsets.end || is_match(header);
            let last = reader.find(first_index, reader.last_index(), Access::Blocking, is_last)?;
            Ok::<_, quipu_engine::storage::Error>(
                last.is_some_and(|it| it.base_offset < offsets.end),
            )
        });
        Ok(found.await.expect("reading headers does not panic")?)
    }
}

#[cfg(test)]
mod tests {
    use quipu_engine::cluster::command::{Resending, ResentRecord};
    use quipu_protocol::proto::v1::OffsetRange;

    use super::Proof::{Before, LostFrom};
    use super::*;

    fn ends(end: u64, skips: &[(u64, u64)]) -> PartitionOffset {
        let skips = skips.iter().map(|&(start, end)| OffsetRange { start, end }).collect();
        PartitionOffset { high_watermark: end, acknowledged_end: end, skips, ..Default::default() }
    }

    #[test]
    fn shared_records_exist_only_below_the_end_of_the_copy_and_outside_its_skips() {
        let unsent = Unsent { offset: 600, ..Unsent::default() };
        let own = ends(603, &[(100, 200)]);
        let with = |copy: Found| prove(unsent, false, &own, &copy, &Found::Unknown);
        let with_ends = |end, skips| with(Found::Ends(ends(end, skips)));
        assert_eq!(with_ends(400, &[(100, 200)]), Before(400));
        assert_eq!(with_ends(1_700, &[(100, 200), (600, 1_600)]), Before(600));
        assert_eq!(with_ends(2_400, &[(100, 200), (400, 2_400)]), LostFrom(400));
        assert_eq!(with_ends(2_200, &[(100, 2_200)]), LostFrom(200), "adjacent skips are merged");
        assert_eq!([with(Found::Unknown), with(Found::Missing)], [Before(0), LostFrom(0)]);
        assert_eq!(prove(unsent, true, &own, &Found::Missing, &Found::Unknown), Before(600));
    }

    #[test]
    fn resent_records_stay_until_they_have_come_back() {
        let last = Some(ResentRecord { offset: 1_602, ..ResentRecord::default() });
        let resending = Some(Resending { shared_end: 600, last, ..Resending::default() });
        let unsent = Unsent { offset: u64::MAX, resent: 3, resending };
        let with = |end, skips| {
            let copy = Found::Ends(ends(end, skips));
            prove(unsent, false, &ends(603, &[]), &copy, &copy)
        };
        assert_eq!(with(1_602, &[(600, 1_600)]), Before(600));
        assert_eq!(with(1_603, &[(600, 1_600)]), Before(u64::MAX));
        assert_eq!(with(2_601, &[(600, 1_600), (1_601, 2_601)]), LostFrom(600));
    }
}
