//! Measures the sizes of replicas and the lags of groups in regular intervals, for metrics and for all nodes.

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::group_lag::{self, Progress};
use crate::api::Context;
use crate::partition::Handle;
use crate::proto::internal::{GetMeasurementsResponse, ReplicaSize};

const INTERVAL: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Measures this node. Runs forever.
pub(crate) async fn measure(context: Context) {
    let mut progress = Progress::default();
    let mut measured: Option<(Instant, u64)> = None;
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let now = ticks.tick().await;
        let node = context.node().clone();
        // Until a new leader has measured its partitions, they are missing in the lags.
        let changes = node.partition_shards().counters().changes();
        if measured.is_some_and(|(at, known)| now - at < INTERVAL && known == changes) {
            continue;
        }
        measured = Some((now, changes));
        // The sizes of segments that were not used since the start are in files.
        let sizes = move || node.registry().handles().iter().map(size_of).collect();
        let replicas = spawn_blocking(sizes).await.expect("measuring a log does not panic");
        let (groups, stalls) = group_lag::measure(context.node(), &mut progress).await;
        context.set_measurements(GetMeasurementsResponse { replicas, groups, stalls });
        let state = context.node().state();
        context.counters().retain_topics(|id| !state.is_deleted(id.into()));
    }
}

fn size_of(handle: &Handle) -> ReplicaSize {
    ReplicaSize { log_id: Some(handle.group().into()), bytes: handle.reader().used_bytes() }
}
