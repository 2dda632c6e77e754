//! Nodes that are replaced or lose their data directories.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use quipu::proto::v1::DescribeClusterResponse;
use quipu_testing::Wait;
use quipu_testing::workloads::clients::TOPIC;
use tokio::time::sleep;

use super::{Fault, Schedule, log_fault};
use crate::chaos::cluster::{Cluster, TIMEOUT};

/// The silence after which a node can be replaced by one with its id.
const REPLACEABLE_AFTER: Duration = Duration::from_secs(10);

/// Removes the data directory of a node. The node must return with a new incarnation.
pub(super) async fn remove_directory(schedule: &mut Schedule, cluster: &mut Cluster) -> Result<()> {
    let host = schedule.random_host(cluster);
    log_fault(cluster, Fault::LostDirectory, &[host]);
    let id = cluster.node(host).id;
    let before = incarnation(&cluster.client().describe_cluster().await?, id);
    cluster.node_mut(host).kill();
    fs::remove_dir_all(&cluster.node(host).data_dir)?;
    cluster.start_node(host);
    wait_for_new_incarnation(cluster, host, before).await
}

/// Replaces the data directory of a node by an older copy. The node must not vote, and return with
/// a new incarnation.
pub(super) async fn restore_directory(
    schedule: &mut Schedule,
    cluster: &mut Cluster,
) -> Result<()> {
    let host = schedule.random_host(cluster);
    log_fault(cluster, Fault::OlderDirectory, &[host]);
    let before = incarnation(&cluster.client().describe_cluster().await?, cluster.node(host).id);
    let backup = tempfile::tempdir()?;
    cluster.back_up(host, backup.path());
    // Meanwhile the node acknowledges records, and the others learn about the state of its journal.
    schedule.sleep(4_000, 8_000).await;
    cluster.node_mut(host).kill();
    cluster.restore(host, backup.path())?;
    cluster.start_node(host);
    wait_for_new_incarnation(cluster, host, before).await?;
    Ok(fs::remove_dir_all(cluster.node(host).data_dir.join("quarantine"))?)
}

/// Starts a second server with the id of a running node and an empty directory. It must be refused.
pub(super) async fn start_twice(schedule: &mut Schedule, cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leading_host(&mut schedule.rng).await;
    let host = leader.unwrap_or_else(|| schedule.random_host(cluster));
    let unused = cluster.unused_host();
    log_fault(cluster, Fault::SameId, &[host, unused]);
    let id = cluster.node(host).id;
    let before = incarnation(&cluster.client().describe_cluster().await?, id);
    let mut second = cluster.create_node(unused, id);
    second.log_path = cluster.testbed.root().join("second.log");
    second.set("--join");
    second.start();
    sleep(REPLACEABLE_AFTER).await;
    schedule.sleep(1_000, 3_000).await;
    second.kill();
    fs::remove_dir_all(&second.data_dir)?;
    let after = incarnation(&cluster.client().describe_cluster().await?, id);
    ensure!(after == before, "a second server has replaced node {id}, which was running");
    Ok(())
}

async fn wait_for_new_incarnation(
    cluster: &mut Cluster,
    host: usize,
    before: Option<u64>,
) -> Result<()> {
    let id = cluster.node(host).id;
    wait_for(cluster, "a new incarnation", async |cluster| {
        let seen = cluster.node(host).polling_client().describe_cluster().await.ok()?;
        (incarnation(&seen, id) > before && seen.reassigning_partitions == 0).then_some(())
    })
    .await
}

fn incarnation(seen: &DescribeClusterResponse, id: u64) -> Option<u64> {
    seen.nodes.iter().find(|node| node.id == id).map(|node| node.incarnation)
}

/// Replaces a running or a dead node by a new one.
pub(super) async fn replace(
    schedule: &mut Schedule,
    cluster: &mut Cluster,
    is_dead: bool,
) -> Result<()> {
    let old = schedule.random_host(cluster);
    let new = cluster.unused_host();
    log_fault(cluster, if is_dead { Fault::ReplaceDead } else { Fault::Replace }, &[old, new]);
    let old_id = cluster.node(old).id;
    let new_id = cluster.add_node(new);
    cluster.start_node(new);
    cluster.wait_until_healthy().await?;
    if is_dead {
        cluster.node_mut(old).kill();
        wait_for(cluster, "the killed node to be reported as dead", async |cluster| {
            let seen = cluster.node(new).polling_client().describe_cluster().await.ok()?;
            let is_dead = seen.nodes.iter().any(|node| node.id == old_id && !node.alive);
            is_dead.then_some(())
        })
        .await?;
    } else {
        move_partitions(schedule, cluster, old_id, new_id).await?;
    }
    let client = cluster.node(new).polling_client();
    wait_for(cluster, "the start of the removal", async |_| {
        client.remove_node(old_id, is_dead).await.ok()
    })
    .await?;
    // Any other node can be killed in the meantime.
    if !is_dead && schedule.rng.chance(400) {
        let victim = schedule.random_host(cluster);
        if victim != old {
            log_fault(cluster, Fault::Kill, &[victim]);
            cluster.node_mut(victim).kill();
            sleep(Duration::from_millis(500)).await;
            cluster.start_node(victim);
        }
    }
    wait_for(cluster, "the removal of the old node", async |cluster| {
        let seen = cluster.node(new).polling_client().describe_cluster().await.ok()?;
        let is_member = seen.nodes.iter().any(|node| node.id == old_id);
        (!is_member && seen.reassigning_partitions == 0).then_some(())
    })
    .await?;
    cluster.node_mut(old).kill();
    cluster.remove_node(old)
}

/// Moves random partitions to the new node.
async fn move_partitions(
    schedule: &mut Schedule,
    cluster: &mut Cluster,
    old_id: u64,
    new_id: u64,
) -> Result<()> {
    for partition in cluster.client().describe_topic(TOPIC).await?.partitions {
        if !schedule.rng.chance(300) || !partition.replicas.contains(&old_id) {
            continue;
        }
        cluster.shared.log_fault(format!("Move: partition {}", partition.index));
        let swap = |id: &u64| if *id == old_id { new_id } else { *id };
        let replicas = partition.replicas.iter().map(swap).collect();
        cluster.client().move_partition(TOPIC, partition.index, replicas).await?;
    }
    Ok(())
}

async fn wait_for<T>(
    cluster: &mut Cluster,
    what: &str,
    mut poll: impl AsyncFnMut(&Cluster) -> Option<T>,
) -> Result<()> {
    let poll = async || {
        cluster.hosts().into_iter().for_each(|host| cluster.check_exit(host));
        poll(cluster).await.is_some()
    };
    Wait::with_limit(what, TIMEOUT).until(poll).await
}
