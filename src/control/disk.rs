//! Detects a disk that hangs. It returns no errors: its system calls do not return.
//!
//! Until it answers again, this node leads only partitions that no other node can lead: see
//! [`may_lead`](Node::may_lead).

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::{Node, tick};
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Time without long waits after which the disk is no longer regarded as hanging. Leaderships would
/// otherwise move with each pause of a slow disk.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// Runs forever. The disk hangs if a system call waits for it longer than `wait_max`.
pub async fn watch(node: Arc<Node>, wait_max: Duration) {
    let mut last_hang: Option<Instant> = None;
    loop {
        tick(CHECK_INTERVAL).await;
        let wait = node.dir().disk_wait();
        if wait >= wait_max {
            last_hang = Some(Instant::now());
        }
        let is_hanging = last_hang.is_some_and(|at| at.elapsed() < RECOVERY_TIME);
        if !node.set_disk_hanging(is_hanging) {
            continue;
        }
        if is_hanging {
            tracing::error!(?wait, "the disk hangs; other nodes take over");
        } else {
            tracing::info!("the disk answers again");
        }
    }
}
