//! Finds partitions with records for a worker, and waits if there are none.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quipu_engine::partition::{Handle, QueueCall, QueueRef, QueueWait, ScanStart};
use quipu_engine::wait;
use quipu_protocol::proto::internal::{FindRecordsRequest, FindRecordsResponse, GroupPartition};
use quipu_protocol::types::{Id, LogId, NodeId};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::context::Route;
use crate::peer::{RequestContext, forward};
use crate::{Context, Error};

/// Time after which the leaders are looked up again.
const ROUND: Duration = Duration::from_secs(5);
/// Replaces [`ROUND`] if a leader is unknown or does not answer.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
/// Time that the leaders have to answer after the end of the wait.
const ANSWER_TIME: Duration = Duration::from_millis(500);

/// Maximum time that a call waits for the scan of a filtered queue, and the interval at which it
/// checks the scan.
const SCAN_WAIT_MAX: Duration = Duration::from_millis(200);
const SCAN_POLL: Duration = Duration::from_millis(2);

/// A wait for the records of some partitions. Returns the number of one that has a record.
type Wait<'a> = BoxFuture<'a, Result<Option<usize>, Error>>;

/// A partition in which a queue looks for records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Searched {
    pub(super) log: LogId,
    /// The start offset of the queue.
    pub(super) start: u64,
    /// See [`QueueCall::end`].
    pub(super) end: u64,
}

/// A call of a worker, and the partitions of its queue.
pub(super) struct Search<'a> {
    pub(super) context: &'a Context,
    pub(super) queue: Id,
    /// Identifies the call. Records that it has leased before count as records to deliver.
    pub(super) call_id: u64,
    /// If true, only the records that the call has leased before count.
    pub(super) is_repeated: bool,
    /// The number of records that the call will lease at most.
    pub(super) count_max: u32,
    pub(super) partitions: &'a [Searched],
    pub(super) call: RequestContext,
}

/// The result of [`Search::first`].
pub(super) struct FirstFound {
    /// The index in [`Search::partitions`] of the first partition with a record to deliver.
    pub(super) partition: Option<usize>,
    /// True if the leaders of all partitions have answered.
    pub(super) is_complete: bool,
}

/// The leaders of the partitions of a search. The numbers are indexes in [`Search::partitions`].
struct Leaders {
    here: Vec<(usize, Handle)>,
    there: BTreeMap<NodeId, Vec<usize>>,
    /// False if a leader is unknown.
    is_complete: bool,
}

impl Search<'_> {
    /// Finds the first partition, in their order, that has a record to deliver now.
    ///
    /// Cancel safe: changes nothing.
    pub(super) async fn first(&self) -> FirstFound {
        let now = Instant::now();
        let leaders = self.leaders();
        let end = if leaders.there.is_empty() { self.call.deadline } else { now + ANSWER_TIME };
        let mut have_answered = leaders.is_complete;
        let mut answers = self.ask(leaders, now);
        let mut first = None;
        let all = async {
            while let Some(answer) = answers.next().await {
                have_answered &= answer.is_ok();
                first = answer.ok().flatten().into_iter().chain(first).min();
            }
        };
        let is_in_time = timeout_at(end, all).await.is_ok();
        FirstFound { partition: first, is_complete: is_in_time && have_answered }
    }

    /// Waits until any partition has a record to deliver, and returns its number.
    ///
    /// Returns `None` at the time `until`, or earlier if the leaders must be looked up again.
    ///
    /// Cancel safe: changes nothing.
    pub(super) async fn any(&self, until: Instant) -> Option<usize> {
        let mut leaders = self.leaders();
        // The first partition is a random one. A preference for the partitions that this node leads
        // would let the others fall behind in a busy queue.
        leaders.there.retain(|_, numbers| numbers.first() == Some(&0));
        if !leaders.there.is_empty() {
            leaders.here.clear();
        }
        let now = Instant::now();
        let found = timeout_at(now + PAUSE, first_of(self.ask(leaders, now), now)).await;
        if let Ok(Some(found)) = found {
            return Some(found);
        }
        let leaders = self.leaders();
        let round = if leaders.is_complete { ROUND } else { PAUSE };
        let until = until.min(Instant::now() + round);
        let waits = self.ask(leaders, until);
        tokio::select! {
            found = first_of(waits, until) => found,
            () = self.context.draining() => None,
        }
    }

    /// Groups the partitions by the node that leads them. Leaves out a partition whose leader is
    /// unknown, or is on another node while the call may not be forwarded. Then `is_complete` is
    /// false.
    fn leaders(&self) -> Leaders {
        let mut leaders = Leaders { here: Vec::new(), there: BTreeMap::new(), is_complete: true };
        for (n, searched) in self.partitions.iter().enumerate() {
            match self.context.route_for_groups(searched.log, None) {
                Route::Local(handle) => leaders.here.push((n, handle)),
                Route::Remote(node) if self.call.may_forward => {
                    leaders.there.entry(node).or_default().push(n);
                }
                Route::Remote(_) | Route::Unknown => leaders.is_complete = false,
            }
        }
        leaders
    }

    /// Starts to wait for the records of all partitions. The waits end at the time `until`.
    fn ask(&self, leaders: Leaders, until: Instant) -> FuturesUnordered<Wait<'_>> {
        let waits: FuturesUnordered<Wait<'_>> = FuturesUnordered::new();
        for (n, handle) in leaders.here {
            let found = self.wait_here(handle, self.partitions[n], until);
            waits.push(found.map(move |found| Ok(found?.then_some(n))).boxed());
        }
        for (node, numbers) in leaders.there {
            waits.push(self.wait_there(node, numbers, until).boxed());
        }
        waits
    }

    /// Waits for a partition that this node leads. Returns false at the time `until`.
    async fn wait_here(
        &self,
        handle: Handle,
        Searched { start, end, .. }: Searched,
        until: Instant,
    ) -> Result<bool, Error> {
        let queue = QueueRef { group: self.queue, start };
        let call = QueueCall { queue, id: self.call_id, is_repeated: self.is_repeated, end };
        let may_lack_scan = end == 0 && !self.is_repeated && until <= Instant::now();
        let handle = &handle;
        let has_record = || async move {
            if !handle.is_leader() {
                return Err(Error::NoLeader);
            }
            Ok(matches!(handle.queue_wait(call).await?, QueueWait::Ready(_)))
        };
        if has_record().await? {
            return Ok(true);
        }
        if may_lack_scan {
            wait::at_most(SCAN_WAIT_MAX, self.wait_for_scan(handle, queue)).await;
            return has_record().await;
        }
        if Instant::now() >= until {
            return Ok(false);
        }
        let in_line = self.context.lines().wait(handle, call, self.count_max.max(1).into());
        Ok(timeout_at(until, in_line).await.ok().transpose()?.is_some())
    }

    /// Waits until a filtered queue has seen the records that are stored now. Otherwise, a client
    /// that stores a record and then asks without a wait would often get nothing.
    async fn wait_for_scan(&self, handle: &Handle, queue: QueueRef) {
        let has_filter = self
            .context
            .node()
            .state()
            .groups()
            .get(self.queue)
            .is_some_and(|queue| queue.has_filter());
        let high_watermark = handle.status().high_watermark;
        if !has_filter {
            return;
        }
        while let Ok(ScanStart { cursor, has_enough, .. }) = handle.scan_start(queue).await {
            if has_enough {
                return;
            }
            let without_match = self.context.scanned().after(handle.log(), self.queue, cursor);
            if cursor + without_match >= high_watermark {
                return;
            }
            sleep(SCAN_POLL).await;
        }
    }

    /// Waits for the partitions that another node leads.
    async fn wait_there(
        &self,
        node: NodeId,
        numbers: Vec<usize>,
        until: Instant,
    ) -> Result<Option<usize>, Error> {
        let partition = |n: &usize| {
            let Searched { log, start, end } = self.partitions[*n];
            GroupPartition { log_id: Some(log.into()), start, end: Some(end) }
        };
        let left = until.saturating_duration_since(Instant::now());
        let request = FindRecordsRequest {
            group_id: Some(self.queue),
            partitions: numbers.iter().map(partition).collect(),
            max_wait_ms: left.as_millis() as u32,
            call_id: self.call_id,
            is_repeated: self.is_repeated,
            count_max: self.count_max,
        };
        let found = forward(self.context.channel(node)?, request, self.call).await?.partition;
        Ok(found.and_then(|n| numbers.get(n as usize).copied()))
    }
}

/// Returns the first partition that one of the waits finds.
async fn first_of(mut waits: FuturesUnordered<Wait<'_>>, until: Instant) -> Option<usize> {
    let mut end = until + ANSWER_TIME;
    loop {
        if waits.is_empty() {
            if Instant::now() >= until {
                return None;
            }
            end = end.min(until);
        }
        let found = tokio::select! {
            Some(found) = waits.next() => found,
            () = sleep_until(end) => return None,
        };
        match found {
            Ok(Some(n)) => return Some(n),
            // The leader has changed. The others may still have a record.
            Ok(None) | Err(_) => end = end.min(Instant::now() + PAUSE),
        }
    }
}

/// Serves the request of another node, for partitions that this node leads.
pub async fn serve(
    context: &Context,
    request: FindRecordsRequest,
    call: RequestContext,
) -> Result<FindRecordsResponse, Error> {
    let partition = |partition: &GroupPartition| Searched {
        log: LogId::of(partition.log_id),
        start: partition.start,
        end: partition.end.unwrap_or(u64::MAX),
    };
    let partitions: Vec<_> = request.partitions.iter().map(partition).collect();
    let wait = Duration::from_millis(request.max_wait_ms.into()).min(ROUND);
    let call = call.waiting(wait);
    let FindRecordsRequest { group_id, call_id, is_repeated, count_max, .. } = request;
    let queue = group_id.unwrap_or_default();
    let partitions = &partitions;
    let search = Search { context, queue, call_id, is_repeated, count_max, partitions, call };
    let found = if wait.is_zero() {
        let FirstFound { partition, is_complete } = search.first().await;
        if partition.is_none() && !is_complete {
            // The caller must not conclude that the partitions have no records.
            return Err(Error::NotReady("some partitions of the queue have not responded"));
        }
        partition
    } else {
        search.any(Instant::now() + wait).await
    };
    Ok(FindRecordsResponse { partition: found.map(|n| n as u32) })
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// A node that gets the request too early does not know the new leader, and has no record.
    #[tokio::test]
    async fn leaders_are_looked_up_again_soon_if_a_node_answers_early() {
        let waits = FuturesUnordered::new();
        waits.push(ready(Ok(None)).boxed());
        let started = Instant::now();
        assert_eq!(first_of(waits, started + 600 * PAUSE).await, None);
        assert!(started.elapsed() < 300 * PAUSE);
    }
}
