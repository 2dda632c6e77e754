//! All nodes are restored from backups of different moments, as `src/docs/operations/snapshots.md`
//! describes.
//!
//! Records that were acknowledged after the first backup began can be lost. All earlier ones must
//! be there, and each partition must continue from one copy.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use quipu::client::{OffsetSpec, ProducerConfig, ProducerRecord};
use quipu_testing::load::{Load, numbers, read_topic};
use quipu_testing::workloads::clients::{PARTITIONS, Shared, TOPIC};
use quipu_testing::{Rng, Wait, command, workloads};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, HOSTS, TIMEOUT};
use super::testbed::Testbed;

pub(crate) async fn run(seed: u64) -> Result<()> {
    let mut rng = Rng::new(seed);
    let testbed = Testbed::new(HOSTS, rng.next()).await?;
    let mut cluster = Cluster::start(testbed, Arc::new(Shared::default())).await?;
    cluster.wait_until_healthy().await?;
    let mut load = Load::start_on(&cluster.client(), TOPIC, Duration::from_millis(2)).await;
    pause(&mut rng, 2_000).await;
    load.progress(1).await;
    let before =
        (0..PARTITIONS as usize).map(|partition| load.acknowledged(partition)).collect::<Vec<_>>();
    let last = back_up_and_restore(&mut cluster, load, &mut rng).await?;
    // Older copies can still lead partitions for a moment after the newest one has started.
    for attempt in 1.. {
        recover(&cluster, last).await?;
        match timeout(Duration::from_secs(15), cluster.wait_until_healthy()).await {
            Ok(healthy) => {
                healthy?;
                break;
            }
            Err(_) => ensure!(attempt < 8, "the cluster is not healthy after the commands"),
        }
    }

    let read = numbers(read_topic(&cluster.client(), TOPIC).await.values().flatten());
    for (writer, before) in (0..).zip(before) {
        let numbers = read.get(&writer).context("all records of a writer are missing")?;
        let is_whole = numbers.iter().copied().eq(0..numbers.len() as u64);
        let found = numbers.len() as u64;
        ensure!(is_whole, "the records of writer {writer} have gaps or copies: {numbers:?}");
        ensure!(found >= before, "writer {writer} had {before} records, but {found} were read");
    }
    for host in cluster.hosts() {
        println!("node {} is down", cluster.node(host).id);
        cluster.node_mut(host).kill();
        store_everywhere(&cluster).await?;
        cluster.start_node(host);
        cluster.wait_until_healthy().await?;
    }
    let differences = workloads::read_all(&cluster.shared).await?.differences();
    ensure!(differences.is_empty(), "{differences:?}");
    Ok(())
}

/// Backs up the nodes one after the other, and then starts all of them from their backups. Returns
/// the node with the last backup.
async fn back_up_and_restore(cluster: &mut Cluster, mut load: Load, rng: &mut Rng) -> Result<u64> {
    let backups = tempfile::tempdir()?;
    let path = |host: usize| backups.path().join(host.to_string());
    let mut hosts = cluster.hosts();
    let first = rng.below(hosts.len() as u64) as usize;
    hosts.rotate_left(first);
    // The nodes recognize older copies by the restarts that these lack.
    let has_restarts = rng.chance(500);
    for host in &hosts {
        println!("backup of node {}", cluster.node(*host).id);
        cluster.back_up(*host, &path(*host));
        store_everywhere(cluster).await?;
        if has_restarts {
            let killed = rng.below(hosts.len() as u64) as usize;
            println!("restart of node {}", cluster.node(killed).id);
            cluster.node_mut(killed).kill();
            cluster.start_node(killed);
            load.progress(1).await;
        }
        pause(rng, 3_000).await;
    }
    load.stop().await;
    hosts.iter().for_each(|host| cluster.node_mut(*host).kill());
    let last = hosts[hosts.len() - 1];
    for host in &hosts {
        cluster.restore(*host, &path(*host))?;
    }
    // The older copies can be a majority before the newest one starts.
    for host in hosts {
        println!("node {} starts from its backup", cluster.node(host).id);
        cluster.start_node(host);
        pause(rng, 8_000).await;
    }
    Ok(cluster.node(last).id)
}

/// Runs the commands that the documentation names, until all partitions have a leader.
async fn recover(cluster: &Cluster, last: u64) -> Result<()> {
    let wait = Wait::with_limit("the commands to recover the cluster", TIMEOUT);
    let mut node = last;
    loop {
        let metadata =
            quipu(cluster, &["recover", "--metadata", "--node", &node.to_string()]).await?;
        let is_named = |id: &u64| {
            let advice = format!("node {id} has newer metadata");
            metadata.as_ref().is_some_and(|error| error.contains(&advice))
        };
        node = (1..=cluster.hosts().len() as u64).find(is_named).unwrap_or(node);
        let has_leader = metadata.is_none_or(|error| error.contains("the metadata has a leader"));
        if has_leader && quipu(cluster, &["recover", "--all"]).await?.is_none() {
            return Ok(());
        }
        wait.pause(("has a metadata leader", has_leader)).await?;
    }
}

/// Runs a command without a question. Returns its errors if it fails.
async fn quipu(cluster: &Cluster, args: &[&str]) -> Result<Option<String>> {
    let hosts = cluster.hosts();
    let servers = hosts.iter().map(|host| cluster.node(*host).addresses.clients.to_string());
    let servers = servers.collect::<Vec<_>>().join(",");
    let mut command = command(&cluster.node(hosts[0]).program);
    command.args(args).args(["--yes", "--server", &servers, "--timeout", "10s"]);
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    let [printed, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    println!("quipu {}: {} {printed}{errors}", args.join(" "), output.status);
    Ok((!output.status.success()).then(|| errors.into_owned()))
}

/// Stores a record without a value in each partition.
async fn store_everywhere(cluster: &Cluster) -> Result<()> {
    let client = cluster.client();
    let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
    let config = ProducerConfig { delivery_timeout: TIMEOUT, ..ProducerConfig::new(TOPIC) };
    let producer = client.producer(config).await?;
    for end in ends {
        let stored = producer.send_to(end.partition, &ProducerRecord::default()).await?.await;
        let offset = stored.with_context(|| format!("partition {}", end.partition))?.offset;
        // The cluster may have taken it for a record of an earlier producer.
        ensure!(offset >= end.offset, "a record was not stored at {offset}: {end:?}");
    }
    Ok(())
}

async fn pause(rng: &mut Rng, max_ms: u64) {
    sleep(Duration::from_millis(rng.below(max_ms))).await;
}
