//! Measures the sizes of replicas and the lags of groups in regular intervals, for metrics and for
//! all nodes.

use std::sync::Arc;
use std::time::Duration;

use quipu_api::Context;
use quipu_api::group::measure::{Progress, measure};
use quipu_api::limits::quota::find_full_topics;
use quipu_api::tasks::{Failures, Task};
use quipu_engine::cluster::{Rounds, tick};
use quipu_engine::partition::Handle;
use quipu_protocol::proto::internal::{GetMeasurementsResponse, GroupLag, ReplicaSize};
use quipu_protocol::tls::ADMIN;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

const INTERVAL: Duration = Duration::from_secs(5);
/// The longest interval of an idle node.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval while replicas change.
const PAUSE: Duration = Duration::from_secs(1);

/// Measures this node.
pub(crate) struct Measurer {
    context: Context,
    progress: Progress,
    rounds: Rounds,
    changes: watch::Receiver<u64>,
    /// The longest time until the next measurement.
    pause_max: Duration,
}

impl Measurer {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            progress: Progress::default(),
            rounds: Rounds::new(context.node(), INTERVAL),
            changes: context.node().partition_shards().counters().watch_changes(),
            pause_max: INTERVAL,
        }
    }
}

impl Task for Measurer {
    const NAME: &'static str = "measurements";
    const EFFECT: &'static str = "the sizes of topics and the lags of groups are outdated";

    /// Measures the sizes of the replicas and the lags of the groups, and publishes them. Also
    /// updates the topics whose users have used up their quota for stored bytes.
    async fn step(&mut self) -> Result<(), Failures> {
        let context = &self.context;
        let node = context.node().clone();
        // This comes first, so that a change during the measurement causes another step.
        self.changes.mark_unchanged();
        // The sizes of segments that were not used since the start are in files.
        let sizes = move || node.registry().handles().iter().map(size_of).collect();
        let replicas: Vec<_> = spawn_blocking(sizes).await.expect("measuring a log does not panic");
        let full = find_full_topics(&context.node().state(), &replicas);
        let has_full_topics = !full.is_empty();
        context.clients().full_topics.store(Arc::new(full));
        let measured = measure(context, &mut self.progress).await;
        // Without any change, unread records become older, leases end, and delayed records become
        // due.
        let is_done = |lag: &GroupLag| {
            let queue = lag.queue.unwrap_or_default();
            [lag.records, queue.leased, queue.retrying, queue.delayed] == [0; 4]
        };
        self.pause_max = if !has_full_topics && measured.groups.iter().all(is_done) {
            IDLE_INTERVAL
        } else {
            INTERVAL
        };
        context
            .measured()
            .set_own(context.counters(), GetMeasurementsResponse { replicas, ..measured });
        // Forget the counters of deleted topics and users.
        let state = context.node().state();
        context.counters().retain_topics(|id| !state.is_deleted(id.into()));
        context.clients().usages.retain(|name| name == ADMIN || state.user(name).is_some());
        context.key_index().trim(|log| context.node().replica(log));
        Ok(())
    }

    async fn wait(&mut self) {
        tick(PAUSE).await;
        tokio::select! {
            () = self.rounds.next(self.pause_max) => {}
            // Until a new leader has measured its partitions, they are missing in the lags.
            _ = self.changes.changed() => {}
        }
    }
}

fn size_of(handle: &Handle) -> ReplicaSize {
    ReplicaSize {
        log_id: Some(handle.log().into()),
        bytes: handle.reader().used_bytes(),
        is_leader: handle.is_leader(),
    }
}
