//! Copies compacted records that a replica of this node lacks from other replicas: before it can take a snapshot, or
//! because a file is lost or damaged.
//!
//! Raft does not replicate these records, because they are before the start of its log.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::api::Context;
use crate::partition::{CompactError, Handle, RecordCopy};
use crate::peer::{self, CopiedRecords};
use crate::storage::Compacted;
use crate::types::LogId;

const INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a failed copy.
const RETRY: Duration = Duration::from_secs(5);
/// Number of partitions whose records are copied at the same time.
const COPIED_TOGETHER: usize = 4;

/// Copies missing records. Runs forever.
pub(crate) async fn copy_missing(context: Context) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let permits = Arc::new(Semaphore::new(COPIED_TOGETHER));
    let mut copies = JoinSet::new();
    let mut running = HashSet::new();
    // The last error of each partition. Each is logged once.
    let mut errors: HashMap<LogId, String> = HashMap::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            Some(copied) = copies.join_next() => {
                let (log, error): (LogId, Option<String>) = copied.expect("a copy does not panic");
                running.remove(&log);
                match error {
                    Some(error) if errors.get(&log) != Some(&error) => {
                        tracing::warn!(%log, error, "cannot copy compacted records yet");
                        errors.insert(log, error);
                    }
                    Some(_) => {}
                    None => drop(errors.remove(&log)),
                }
                continue;
            }
        }
        for handle in context.node().registry().handles() {
            let log = handle.group();
            if !handle.reader().missing_records().is_empty() && running.insert(log) {
                let context = context.clone();
                let permits = permits.clone();
                copies.spawn(async move { (log, copy_all(&context, &handle, &permits).await) });
            }
        }
    }
}

/// Copies the missing records of a partition. Returns the error if that fails, after a pause.
async fn copy_all(context: &Context, handle: &Handle, permits: &Semaphore) -> Option<String> {
    let permit = permits.acquire().await;
    for range in handle.reader().missing_records() {
        let log = handle.group();
        match (Copy { context, handle }).run(range.clone()).await {
            Ok(()) => tracing::info!(%log, ?range, "copied compacted records"),
            // The other ranges may be outdated, too.
            Err(CompactError::Changed) => break,
            Err(error) => {
                drop(permit);
                sleep(RETRY).await;
                return Some(error.to_string());
            }
        }
    }
    None
}

struct Copy<'a> {
    context: &'a Context,
    handle: &'a Handle,
}

impl Copy<'_> {
    /// Copies the records of a range. Long ranges take several files, which stay if the copy is interrupted.
    async fn run(&self, range: Range<u64>) -> Result<(), CompactError> {
        let reader = self.handle.reader();
        // A damaged file is replaced by a single one.
        let may_split = range.start >= reader.compacted_end();
        let mut next = range.start;
        while next < range.end {
            let file = self.begin(next).await?;
            next = self.fill(file, next..range.end, may_split).await?;
        }
        Ok(())
    }

    async fn begin(&self, start: u64) -> Result<RecordCopy, CompactError> {
        let reader = self.handle.reader().clone();
        Ok(spawn_blocking(move || RecordCopy::new(&reader, start)).await.expect("no panic")?)
    }

    /// Fills one file, and returns the offset after it.
    async fn fill(
        &self,
        mut file: RecordCopy,
        range: Range<u64>,
        may_split: bool,
    ) -> Result<u64, CompactError> {
        let segment_bytes = self.handle.reader().segment_bytes();
        let mut next = range.start;
        let mut state: Option<Compacted> = None;
        while next < range.end && !(may_split && file.bytes() >= segment_bytes) {
            let found = self.fetch(next..range.end).await?;
            state = Some(state.map_or(found.state, |state| state.with(found.state)));
            let part = next..found.next_offset.min(range.end);
            next = part.end;
            let add = move || {
                for entry in &found.entries {
                    file.add(entry, |offset, _| part.contains(&offset))?;
                }
                Ok::<_, CompactError>(file)
            };
            file = spawn_blocking(add).await.expect("no panic")?;
        }
        let state = state.unwrap_or(Compacted::NOTHING);
        spawn_blocking(move || file.finish(next, state)).await.expect("no panic")?;
        Ok(next)
    }

    /// Reads records from any other replica that has them, the leader first.
    async fn fetch(&self, offsets: Range<u64>) -> Result<CopiedRecords, CompactError> {
        let node = self.context.node();
        let log = self.handle.group();
        let leader = node.leader_of(log).map(|leader| leader.node);
        let others = node.replica_nodes(log).into_iter().filter(|other| Some(*other) != leader);
        let mut reason = "no other replica has them".to_owned();
        for other in leader.into_iter().chain(others).filter(|other| *other != node.id()) {
            let Ok(channel) = self.context.channel(other) else { continue };
            match peer::copy_records(channel, node.cluster(), log, offsets.clone()).await {
                Ok(found) if found.next_offset > offsets.start => return Ok(found),
                Ok(_) => {}
                Err(error) => reason = format!("node {other}: {error}"),
            }
        }
        Err(CompactError::Missing { offset: offsets.start, reason })
    }
}
