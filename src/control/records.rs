//! Transfers compacted records that a replica of this node lacks from other replicas: before it can
//! take a snapshot, or because a file is lost or damaged.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, peer};
use quipu_engine::cluster::{IDLE_PAUSE_MAX, Rounds};
use quipu_engine::partition::{CompactError, Handle, RecordTransfer, TransferredRecords};
use quipu_protocol::types::LogId;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a failed transfer.
const RETRY: Duration = Duration::from_secs(5);
/// Number of partitions whose records are copied at the same time.
const CONCURRENT_TRANSFERS: usize = 4;

/// Transfers missing records.
pub(crate) struct RecordTransfers {
    context: Context,
    rounds: Rounds,
    permits: Arc<Semaphore>,
    transfers: JoinSet<(LogId, Option<String>)>,
    running: HashSet<LogId>,
    /// The partitions that lack records, each with the error of its last transfer.
    lacking: HashMap<LogId, Option<String>>,
}

impl RecordTransfers {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            rounds: Rounds::new(context.node(), INTERVAL),
            permits: Arc::new(Semaphore::new(CONCURRENT_TRANSFERS)),
            transfers: JoinSet::new(),
            running: HashSet::new(),
            lacking: HashMap::new(),
        }
    }
}

impl Task for RecordTransfers {
    const NAME: &'static str = "record_transfers";
    const EFFECT: &'static str = "the replica on this node lacks compacted records";

    /// Starts a transfer for each replica that lacks records and has no running transfer. Does not
    /// wait for the transfers. Returns the last error of each replica that still lacks records.
    async fn step(&mut self) -> Result<(), Failures> {
        let mut earlier = std::mem::take(&mut self.lacking);
        while let Some(ended) = self.transfers.try_join_next() {
            let (log, error) = ended.expect("a transfer does not panic");
            self.running.remove(&log);
            earlier.insert(log, error);
        }
        let mut failures = Failures::default();
        let lacks_records = |handle: &Handle| !handle.reader().missing_records().is_empty();
        for handle in self.context.node().registry().select(lacks_records) {
            let log = handle.log();
            let error = earlier.remove(&log).flatten();
            if let Some(error) = &error {
                failures.add(self.context.partition_name(log), error);
            }
            self.lacking.insert(log, error);
            if self.running.insert(log) {
                let context = self.context.clone();
                let permits = self.permits.clone();
                self.transfers
                    .spawn(async move { (log, transfer_all(&context, &handle, &permits).await) });
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        let is_idle = self.lacking.is_empty() && self.running.is_empty();
        self.rounds.next(if is_idle { IDLE_PAUSE_MAX } else { INTERVAL }).await;
    }
}

/// Transfers the missing records of a partition. Returns the error if that fails, after a pause.
async fn transfer_all(context: &Context, handle: &Handle, permits: &Semaphore) -> Option<String> {
    let permit = permits.acquire().await;
    for range in handle.reader().missing_records() {
        let log = handle.log();
        match (Transfer { context, handle }).run(range.clone()).await {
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

struct Transfer<'a> {
    context: &'a Context,
    handle: &'a Handle,
}

impl Transfer<'_> {
    /// Transfers the records of a range. Long ranges take several files, which stay if the transfer
    /// is interrupted.
    async fn run(&self, range: Range<u64>) -> Result<(), CompactError> {
        let mut next = range.start;
        while next < range.end {
            let reader = self.handle.reader().clone();
            let mut file = on_disk(move || RecordTransfer::new(&reader, next..range.end)).await?;
            while let Some(offsets) = file.wanted() {
                let found = self.fetch(offsets).await?;
                file = on_disk(move || file.add(&found).map(|()| file)).await?;
            }
            next = on_disk(move || file.finish()).await?;
        }
        Ok(())
    }

    /// Reads records from any other replica that has them, the leader first.
    async fn fetch(&self, offsets: Range<u64>) -> Result<TransferredRecords, CompactError> {
        let node = self.context.node();
        let log = self.handle.log();
        let leader = node.leader_of(log).map(|leader| leader.node);
        let others = node.replica_nodes(log).into_iter().filter(|other| Some(*other) != leader);
        let mut reason = "no other replica has them".to_owned();
        for other in leader.into_iter().chain(others).filter(|other| *other != node.id()) {
            let Ok(channel) = self.context.channel(other) else { continue };
            match peer::transfer_records(channel, node.cluster(), log, offsets.clone()).await {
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
    spawn_blocking(work).await.expect("a transfer does not panic")
}
