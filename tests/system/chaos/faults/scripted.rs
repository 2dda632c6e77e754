//! Sequences of faults that a random schedule would rarely produce.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use quipu::proto::v1::Topic;
use quipu_testing::workloads::clients::TOPIC;
use tokio::time::{sleep, timeout};

use super::{Fault, Schedule, disconnect, log_fault};
use crate::chaos::cluster::Cluster;

/// Longer than `FIRST_ELECTION`, so that the votes of the first election are not synced.
const SYNC_DELAY: Duration = Duration::from_secs(8);
/// The time for the first election. Its result is not visible, because nothing can be committed.
const FIRST_ELECTION: Duration = Duration::from_secs(4);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for the remaining partitions to elect leaders.
const LATE_ELECTIONS: Duration = Duration::from_millis(500);
/// An isolated leader steps down after about a second. Until then, it accepts records.
const ISOLATION: Duration = Duration::from_millis(400);
/// The node frees reserved disk space twice a second, so the disk must be filled several times.
const FULL_DISK: Duration = Duration::from_millis(600);
const FULL_DISK_TIMES: u32 = 4;
/// One round of voting then takes longer than the election timeout, although one sync covers many
/// logs.
const SLOW_SYNC: Duration = Duration::from_millis(300);
const DRAINS: u32 = 3;

/// Two nodes that cannot reach each other request votes from the same voter, in the same terms. The
/// voter loses its power between the two elections, and with it all votes that were not synced. If
/// it sent such a vote, it now votes for a second leader in the same term.
pub(super) async fn lose_votes(schedule: &mut Schedule, cluster: &mut Cluster) -> Result<()> {
    let voter = schedule.random_host(cluster);
    let mut others = cluster.hosts();
    others.retain(|host| *host != voter);
    if schedule.rng.chance(500) {
        others.reverse();
    }
    let [first, second] = others[..] else { return Ok(()) };
    log_fault(cluster, Fault::LostVotes, &[voter, first, second]);
    disconnect(cluster, first, second);
    cluster.testbed.control(voter).set_sync_delay(SYNC_DELAY.as_micros() as u32);
    cluster.node_mut(second).kill();
    sleep(FIRST_ELECTION).await;
    disconnect(cluster, first, voter);
    cluster.may_exit.insert(voter);
    cluster.testbed.cut_power(voter, &mut schedule.rng)?;
    cluster.node_mut(voter).kill();
    cluster.testbed.restore_power(voter)?;
    cluster.testbed.control(voter).set_sync_delay(0);
    cluster.start_node(voter);
    cluster.start_node(second);
    // If there is no leader, the end of the round reports it.
    let _ = timeout(ELECTION_TIMEOUT, wait_for_other_leaders(cluster, first)).await;
    sleep(LATE_ELECTIONS).await;
    Ok(())
}

/// An isolated leader appends records, while the other nodes commit different ones. When the old
/// leader learns this, its disk is too full to truncate its log. Readers must still get only
/// committed records from it.
pub(super) async fn fill_disk_with_stale_log(
    schedule: &mut Schedule,
    cluster: &mut Cluster,
) -> Result<()> {
    let leader = match cluster.leading_host(&mut schedule.rng).await {
        Some(host) => host,
        None => schedule.random_host(cluster),
    };
    log_fault(cluster, Fault::FullDiskWithStaleLog, &[leader]);
    let others = cluster.hosts().into_iter().filter(|other| *other != leader);
    others.for_each(|other| disconnect(cluster, leader, other));
    sleep(ISOLATION).await;
    cluster.may_exit.insert(leader);
    cluster.testbed.fill_disk(leader)?;
    // If there is no leader, the end of the round reports it.
    let _ = timeout(ELECTION_TIMEOUT, wait_for_other_leaders(cluster, leader)).await;
    sleep(LATE_ELECTIONS).await;
    cluster.testbed.clear();
    for _ in 0..FULL_DISK_TIMES {
        cluster.testbed.fill_disk(leader)?;
        sleep(FULL_DISK).await;
    }
    Ok(())
}

/// A node hangs while it executes calls. Workers of queues repeat these at other nodes, and process
/// the records when the node continues.
pub(super) async fn hang(schedule: &mut Schedule, cluster: &mut Cluster) {
    let host = match cluster.leading_host(&mut schedule.rng).await {
        Some(host) => host,
        None => schedule.random_host(cluster),
    };
    log_fault(cluster, Fault::Hang, &[host]);
    // No call can end before the node hangs.
    let others = cluster.hosts().into_iter().filter(|other| *other != host);
    others.for_each(|other| disconnect(cluster, host, other));
    schedule.sleep(50, 1_000).await;
    cluster.node(host).suspend();
    cluster.testbed.clear();
    // The workers must still have the records when the node continues.
    cluster.shared.is_node_hanging.store(true, Ordering::SeqCst);
    schedule.sleep(3_000, 8_000).await;
    cluster.node(host).resume();
    cluster.shared.is_node_hanging.store(false, Ordering::SeqCst);
}

/// Nodes are drained while elections take long, because each sync does. All partitions must make
/// progress before the syncs are fast again.
pub(super) async fn drain_with_slow_syncs(schedule: &mut Schedule, cluster: &mut Cluster) {
    let hosts = cluster.hosts();
    log_fault(cluster, Fault::SlowDrains, &hosts);
    for host in &hosts {
        cluster.testbed.control(*host).set_sync_delay(SLOW_SYNC.as_micros() as u32);
    }
    for _ in 0..DRAINS {
        schedule.drain(cluster).await;
    }
    let stuck = cluster.shared.wait_for_progress(|| {}).await;
    if !stuck.is_empty() {
        let violation = format!("partitions {stuck:?} made no progress while syncs took long");
        cluster.shared.history.report(violation);
    }
}

/// Waits until other nodes lead all partitions.
async fn wait_for_other_leaders(cluster: &Cluster, host: usize) {
    let id = cluster.node(host).id;
    let other = cluster.hosts().into_iter().find(|other| *other != host);
    let client = cluster.node(other.expect("there are other nodes")).polling_client();
    let has_leaders =
        |topic: &Topic| topic.partitions.iter().all(|p| p.leader_id != 0 && p.leader_id != id);
    while !client.describe_topic(TOPIC).await.is_ok_and(|topic| has_leaders(&topic)) {
        sleep(Duration::from_millis(50)).await;
    }
}
