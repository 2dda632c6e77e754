//! Lines of workers that wait for the records of a queue, in the partitions that this node leads.
//!
//! Only the first call of a line watches the partition. When there are records, as many calls leave
//! the line as are needed to take them. So the cost of a record does not grow with the number of
//! workers that wait.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quipu_engine::partition::{Handle, QueueCall, QueueWait};
use quipu_engine::wait;
use quipu_protocol::types::{Id, LogId};
use tokio::time::Instant;

use crate::Error;

/// Time after which the next call gets its chance if no lease has followed. A worker can have found
/// a record in another partition, too, or can have gone away.
const LEASE_WAIT: Duration = Duration::from_millis(10);

/// The calls pass this fair lock in the order of their arrival.
type Line = tokio::sync::Mutex<Option<Found>>;

/// The lines, by partition, queue and [`QueueCall::end`].
#[derive(Debug, Default)]
pub(crate) struct Lines(Mutex<HashMap<(LogId, Id, u64), Weak<Line>>>);

/// The records that the first call of a line has found.
#[derive(Debug)]
struct Found {
    at: Instant,
    committed_index: u64,
    /// The number of them for which no call has left the line yet.
    unclaimed: u64,
}

impl Lines {
    /// Waits until the queue has records for a call that will lease up to `count_max`.
    ///
    /// Cancel safe: the next call takes the place of this one.
    ///
    /// # Errors
    /// [`Error::NoLeader`] if this node no longer leads the partition.
    pub(crate) async fn wait(
        &self,
        handle: &Handle,
        call: QueueCall,
        count_max: u64,
    ) -> Result<(), Error> {
        let arrived = Instant::now();
        let line = self.line((handle.log(), call.queue.group, call.end));
        let mut found = line.lock().await;
        if let Some(Found { at, committed_index, unclaimed }) = &mut *found {
            if *unclaimed > 0 && arrived < *at {
                *unclaimed = unclaimed.saturating_sub(count_max);
                return Ok(());
            }
            // Until their leases arrive, the records of the earlier calls would be found again.
            let mut statuses = handle.watch();
            let committed = statuses.wait_for(|status| status.committed_index > *committed_index);
            wait::until(*at + LEASE_WAIT, committed).await;
        }
        *found = None;
        let ready = watch(handle, call).await?;
        *found = Some(Found {
            at: Instant::now(),
            committed_index: handle.status().committed_index,
            unclaimed: ready.saturating_sub(count_max),
        });
        Ok(())
    }

    fn line(&self, key: (LogId, Id, u64)) -> Arc<Line> {
        let mut lines = self.0.lock().expect("no thread panics with the lock");
        if let Some(line) = lines.get(&key).and_then(Weak::upgrade) {
            return line;
        }
        if lines.len() == lines.capacity() {
            lines.retain(|_, line| line.strong_count() > 0);
        }
        let line = Arc::default();
        lines.insert(key, Arc::downgrade(&line));
        line
    }
}

/// Waits until a queue has records for a call, and returns about how many.
async fn watch(handle: &Handle, call: QueueCall) -> Result<u64, Error> {
    let mut statuses = handle.watch();
    loop {
        // A later change ends the wait below.
        statuses.mark_unchanged();
        if !handle.is_leader() {
            return Err(Error::NoLeader);
        }
        let pause = match handle.queue_wait(call).await? {
            QueueWait::Ready(records) => return Ok(records),
            QueueWait::For(wait_ms) => Duration::from_millis(wait_ms),
            QueueWait::ForEntry => Duration::MAX,
        };
        if let Ok(Err(_)) = tokio::time::timeout(pause, statuses.changed()).await {
            // The replica has stopped.
            return Err(Error::NoLeader);
        }
    }
}
