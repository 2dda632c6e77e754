//! Measures the sizes of replicas and the lags of groups in regular intervals, for metrics and for all nodes.

use std::time::Duration;

use quipu_engine::cluster::{Rounds, tick};
use quipu_engine::partition::Handle;
use quipu_protocol::proto::internal::{GetMeasurementsResponse, GroupLag, ReplicaSize};
use quipu_protocol::tls::ADMIN;
use tokio::task::spawn_blocking;

use super::group_lag::{self, Progress};
use crate::api::Context;

const INTERVAL: Duration = Duration::from_secs(5);
/// The longest interval of an idle node.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval while replicas change.
const PAUSE: Duration = Duration::from_secs(1);

/// Measures this node. Runs forever.
pub(crate) async fn measure(context: Context) {
    let mut progress = Progress::default();
    let mut rounds = Rounds::new(context.node(), INTERVAL);
    let mut changes = context.node().partition_shards().counters().watch_changes();
    loop {
        let node = context.node().clone();
        changes.mark_unchanged();
        // The sizes of segments that were not used since the start are in files.
        let sizes = move || node.registry().handles().iter().map(size_of).collect();
        let replicas = spawn_blocking(sizes).await.expect("measuring a log does not panic");
        let (groups, stalls) = group_lag::measure(&context, &mut progress).await;
        // Without any change, unread records become older, leases end, and delayed records become due.
        let is_done = |lag: &GroupLag| {
            let queue = lag.queue.unwrap_or_default();
            [lag.records, queue.leased, queue.retrying, queue.delayed] == [0; 4]
        };
        let pause_max = if groups.iter().all(is_done) { IDLE_INTERVAL } else { INTERVAL };
        context.set_measurements(GetMeasurementsResponse {
            replicas,
            groups,
            stalls,
            ..Default::default()
        });
        let state = context.node().state();
        context.counters().retain_topics(|id| !state.is_deleted(id.into()));
        context.counters().users.retain(|name| name == ADMIN || state.user(name).is_some());
        tick(PAUSE).await;
        tokio::select! {
            () = rounds.next(pause_max) => {}
            // Until a new leader has measured its partitions, they are missing in the lags.
            _ = changes.changed() => {}
        }
    }
}

fn size_of(handle: &Handle) -> ReplicaSize {
    ReplicaSize { log_id: Some(handle.group().into()), bytes: handle.reader().used_bytes() }
}
