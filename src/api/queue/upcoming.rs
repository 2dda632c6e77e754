//! Reads the next records of a partition if their content decides whether and when they are
//! delivered.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu_engine::group::{Group, Mode};
use quipu_engine::partition::{UPCOMING_MAX, Upcoming, UpcomingRecord};
use quipu_protocol::batch::{Scratch, plain_bytes};
use quipu_protocol::filter::{Filter, Match};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::Level;

use super::content::fetch_from;
use super::expiry::{Expiry, earlier};
use super::sqs;
use super::times::Times;
use crate::convert::parse_filter;
use crate::counters::{Counters, add};
use crate::peer::RequestContext;
use crate::progress::partitions::GroupPartition;
use crate::read::records::records_at;
use crate::{Context, Error};

/// Time after which a read ends early, so that a slow filter does not keep its thread from other
/// queues.
const TIME_SLICE: Duration = Duration::from_millis(50);
/// Number of bytes of records after which a read checks its [`TIME_SLICE`] again.
const TIMED_BYTES: usize = 16 << 10;

/// The records that a read lists.
#[derive(Debug, Clone)]
pub(crate) enum Listing {
    /// The records before the first one that can be delivered. A plain queue leases the others
    /// without a list.
    UntilDue,
    /// All records that match the filter, if there is one.
    Matches(Option<Arc<Filter>>),
}

impl Listing {
    /// Lists the records of a topic that a queue wants.
    pub(super) fn matches_of(queue: &Group, topic: &str) -> Result<Self, Error> {
        let filter = queue.subscription(topic).map_or("", |subscription| &subscription.filter);
        Ok(Self::Matches(parse_filter(filter)?.map(Arc::new)))
    }
}

/// Reads the first records among these offsets, as many as one command can list.
pub(crate) async fn read(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    listing: Listing,
    offsets: Range<u64>,
    call: RequestContext,
) -> Result<Upcoming, Error> {
    let expiry = Expiry::of(context, queue);
    Ok(read_timed(context, queue, partition, listing, offsets, expiry, call).await?.0)
}

/// Like [`read`], but also returns the earliest time at which one of the records that it has seen
/// will expire, in milliseconds since 1970.
pub(super) async fn read_timed(
    context: &Context,
    queue: &Group,
    GroupPartition { topic, target }: &GroupPartition,
    listing: Listing,
    Range { start, end }: Range<u64>,
    expiry: Expiry,
    call: RequestContext,
) -> Result<(Upcoming, Option<i64>), Error> {
    let keeps_expired = queue.settings().dead_letter_route.is_some();
    let mut reader = Reader {
        upcoming: Upcoming { start, end: start, keeps_expired, ..Upcoming::default() },
        next_expiry_ms: None,
        stops_at_due: matches!(listing, Listing::UntilDue),
        is_keyed: queue.mode() == Mode::KeyedQueue,
        keeps_unreadable: keeps_unreadable(context, queue, topic),
        delay_ms: sqs::delay_ms(&context.node().state(), queue, topic),
        expiry,
        counters: context.counters().clone(),
        slice: TimeSlice::default(),
    };
    let wanted_end = end;
    let (filter, end) = match listing {
        Listing::Matches(Some(filter)) => (Some(filter), end),
        Listing::Matches(None) | Listing::UntilDue => (None, end.min(start + UPCOMING_MAX as u64)),
    };
    let response = match fetch_from(context, topic, target, start..end, call).await {
        Ok(response) if response.is_skip => {
            let end = response.next_offset.min(wanted_end);
            return Ok((Upcoming { end, ..reader.upcoming }, None));
        }
        Ok(response) => response,
        Err(error) => match error.log_start() {
            // Retention has deleted the records before.
            Some(log_start) => {
                add(&context.counters().records_missed, log_start - start);
                return Ok((Upcoming { end: log_start, ..reader.upcoming }, None));
            }
            None => return reader.end_at(error),
        },
    };
    let bytes = response.batches.iter().map(|stored| plain_bytes(stored.payload())).sum();
    let listed = context.compute_filtered(bytes, filter, move |scratch, filter| {
        for stored in &response.batches {
            match reader.add(stored, end, filter, scratch) {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => return Ok((reader.upcoming, reader.next_expiry_ms)),
                Err(error) => return reader.end_at(error),
            }
        }
        // There can be offsets without records.
        let end = reader.upcoming.end.max(response.next_offset.min(end));
        Ok((Upcoming { end, ..reader.upcoming }, reader.next_expiry_ms))
    });
    listed.await
}

/// Returns true if a record that the queue's filter cannot read becomes a dead letter. The policies
/// of SNS keep Amazon's rule, by which such a record does not match.
pub(super) fn keeps_unreadable(context: &Context, queue: &Group, topic: &str) -> bool {
    context.level() >= Level::SECOND && queue.subscription(topic).is_some_and(|it| !it.is_of_sns())
}

/// Counts the newest records among these offsets that wait for their delivery time.
pub(crate) async fn count_delayed(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    Range { start, end }: Range<u64>,
    call: RequestContext,
) -> Result<u64, Error> {
    let newest = start.max(end.saturating_sub(UPCOMING_MAX as u64))..end;
    if newest.is_empty() {
        return Ok(0);
    }
    let listing = Listing::matches_of(queue, &partition.topic)?;
    let upcoming = read(context, queue, partition, listing, newest, call).await?;
    Ok(upcoming.records.iter().filter(|record| record.deliver_at_ms > 0).count() as u64)
}

/// Builds an [`Upcoming`] from batches.
struct Reader {
    upcoming: Upcoming,
    next_expiry_ms: Option<i64>,
    stops_at_due: bool,
    is_keyed: bool,
    keeps_unreadable: bool,
    /// See [`sqs::delay_ms`].
    delay_ms: u64,
    expiry: Expiry,
    counters: Arc<Counters>,
    slice: TimeSlice,
}

/// Limits the time that a read spends in its filter.
#[derive(Default)]
struct TimeSlice {
    began: Option<Instant>,
    untimed_bytes: usize,
}

impl TimeSlice {
    /// Returns true if there is time for another record of this size. The first record always gets
    /// its time.
    fn admits(&mut self, bytes: usize) -> bool {
        let began = *self.began.get_or_insert_with(Instant::now);
        if self.untimed_bytes < TIMED_BYTES {
            self.untimed_bytes += bytes;
            return true;
        }
        self.untimed_bytes = bytes;
        began.elapsed() < TIME_SLICE
    }
}

impl Reader {
    /// Adds the records of a batch before the offset `end`. Breaks when the list is complete.
    fn add(
        &mut self,
        stored: &api::StoredBatch,
        end: u64,
        filter: Option<&Filter>,
        scratch: &mut Scratch,
    ) -> Result<ControlFlow<()>, Error> {
        let upcoming = &mut self.upcoming;
        for (offset, record) in records_at(stored, upcoming.start..end, scratch)? {
            if filter.is_some() && !self.slice.admits(record.encoded_bytes() + 1) {
                return Ok(ControlFlow::Break(()));
            }
            upcoming.end = offset + 1;
            match filter.map(|filter| self.counters.count_filtered(filter.matches(&record))) {
                None | Some(Match::Yes) => {}
                Some(Match::Unreadable) if self.keeps_unreadable => {
                    upcoming.unreadable.push(offset);
                    if upcoming.count() == UPCOMING_MAX {
                        return Ok(ControlFlow::Break(()));
                    }
                    continue;
                }
                Some(Match::No | Match::Unreadable) => continue,
            }
            let times = Times::of_view(&record);
            let times = times.with_delay(stored.append_time_ms, self.delay_ms);
            let deliver_at_ms = times.delayed_until_ms();
            let has_expired = self.expiry.has_expired(stored.append_time_ms, times);
            if !has_expired {
                let expected_ms = self.expiry.expected_ms(stored.append_time_ms, times);
                self.next_expiry_ms = earlier(self.next_expiry_ms, expected_ms);
            }
            if has_expired {
                upcoming.expired.push(offset);
            } else if self.stops_at_due && deliver_at_ms.is_none() {
                // The queue passes the offsets without records before this record in one step.
                upcoming.end = offset;
                return Ok(ControlFlow::Break(()));
            } else {
                let deliver_at_ms = deliver_at_ms.unwrap_or(0);
                let key = if self.is_keyed { record.key.map(crc32fast::hash) } else { None };
                upcoming.records.push(UpcomingRecord { offset, deliver_at_ms, key });
            }
            if upcoming.count() == UPCOMING_MAX {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Ends the list at a record that cannot be read. A damaged record counts as a match, so that
    /// it becomes a dead letter.
    fn end_at(self, error: Error) -> Result<(Upcoming, Option<i64>), Error> {
        let offset = self.upcoming.start;
        if self.upcoming.end > offset {
            return Ok((self.upcoming, self.next_expiry_ms));
        }
        if self.stops_at_due || !error.is_damage() {
            return Err(error);
        }
        let records = vec![UpcomingRecord { offset, ..UpcomingRecord::default() }];
        Ok((Upcoming { end: offset + 1, records, ..self.upcoming }, None))
    }
}
