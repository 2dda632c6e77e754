//! Copies compacted records that a replica of this node lacks from other replicas: before it can take a snapshot, or
//! because a file is lost or damaged.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::{IDLE_PAUSE_MAX, Rounds};
use quipu_engine::partition::{CompactError, CopiedRecords, Handle, RecordCopy};
use quipu_protocol::types::LogId;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::api::Context;
use crate::peer;

const INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a failed copy.
const RETRY: Duration = Duration::from_secs(5);
/// Number of partitions whose records are copied at the same time.
const COPIED_TOGETHER: usize = 4;

/// Copies missing records. Runs forever.
pub(crate) async fn copy_missing(context: Context) {
    let mut rounds = Rounds::new(context.node(), INTERVAL);
    let permits = Arc::new(Semaphore::new(COPIED_TOGETHER));
    let mut copies = JoinSet::new();
    let mut running = HashSet::new();
    // The last error of each partition. Each is logged once.
    let mut errors: HashMap<LogId, String> = HashMap::new();
    let mut has_missing = true;
    loop {
        let pause_max = if has_missing { INTERVAL } else { IDLE_PAUSE_MAX };
        tokio::select! {
            () = rounds.next(pause_max) => {}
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
        let lacks_records = |handle: &Handle| !handle.reader().missing_records().is_empty();
        let lacking = context.node().registry().select(lacks_records);
        has_missing = !lacking.is_empty();
        for handle in lacking {
            let log = handle.group();
            if running.insert(log) {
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
        let mut next = range.start;
        while next < range.end {
            let reader = self.handle.reader().clone();
            let mut file = on_disk(move || RecordCopy::new(&reader, next..range.end)).await?;
            while let Some(offsets) = file.wanted() {
                let found = self.fetch(offsets).await?;
                file = on_disk(move || file.add(&found).map(|()| file)).await?;
            }
            next = on_disk(move || file.finish()).await?;
        }
        Ok(())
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

/// Runs work that blocks on the disk.
async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(work).await.expect("a copy does not panic")
}
