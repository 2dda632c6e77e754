//! Corrupted records that other replicas can repair.
//!
//! A record is damaged on one host at most, because the cluster cannot repair a record that all
//! replicas have lost. The last records stay intact: damage in the last write looks like a torn
//! write.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use quipu_testing::files_in;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::workloads::clients::{Forward, PARTITIONS, connect, fetch};
use quipu_testing::workloads::value::Value;

use super::{Fault, Schedule, log_fault};
use crate::chaos::cluster::Cluster;

/// The minimum distance between damaged records, and to the end of the log. Longer than a batch.
const DISTANCE_MIN: u64 = 2_000;
const TRIES: usize = 20;

impl Schedule {
    pub(super) async fn damage_while_down(&mut self, cluster: &mut Cluster) -> Result<()> {
        let host = self.random_host(cluster);
        log_fault(cluster, Fault::DamageWhileDown, &[host]);
        let values = self.choose_records(cluster, host, 3).await?;
        match self.rng.chance(500) {
            true => cluster.node_mut(host).kill(),
            false => cluster.node_mut(host).terminate()?,
        }
        self.damage_records(cluster, host, &values)?;
        if self.rng.chance(400) {
            self.damage_redundant_files(cluster, host)?;
        }
        cluster.start_node(host);
        Ok(())
    }

    pub(super) async fn damage_while_up(&mut self, cluster: &mut Cluster) -> Result<()> {
        let host = self.random_host(cluster);
        log_fault(cluster, Fault::DamageWhileUp, &[host]);
        let values = self.choose_records(cluster, host, 3).await?;
        self.damage_records(cluster, host, &values)
    }

    /// Damages different records on each node.
    pub(super) async fn damage_everywhere(&mut self, cluster: &mut Cluster) -> Result<()> {
        let hosts = cluster.hosts();
        log_fault(cluster, Fault::DamageEverywhere, &hosts);
        let is_down = self.rng.chance(500);
        let mut values = Vec::new();
        for host in &hosts {
            values.push(self.choose_records(cluster, *host, 2).await?);
        }
        if is_down {
            hosts.iter().for_each(|host| cluster.node_mut(*host).kill());
        }
        for (host, values) in hosts.iter().zip(values) {
            self.damage_records(cluster, *host, &values)?;
        }
        hosts.into_iter().for_each(|host| cluster.start_node(host));
        Ok(())
    }

    /// Chooses up to `max` records that are not close to a damaged one, each with its stored batch.
    async fn choose_records(
        &mut self,
        cluster: &Cluster,
        host: usize,
        max: u64,
    ) -> Result<Vec<(Value, Bytes)>> {
        let server = cluster.node(host).addresses.clients;
        let channel = connect(server).await.context("no connection to a healthy node")?;
        let mut client = LogServiceClient::new(channel);
        let count = self.rng.between(1, max) as usize;
        let mut values = Vec::new();
        for _ in 0..TRIES {
            let partition = self.rng.below(PARTITIONS.into()) as u32;
            let end = fetch(&mut client, partition, 0, Forward::On).await?.high_watermark;
            let Some(end) = end.checked_sub(DISTANCE_MIN).filter(|end| *end > 0) else { continue };
            let offset = self.rng.below(end) & !1;
            let damaged = self.damaged.entry(partition).or_default();
            if damaged.iter().any(|other| other.abs_diff(offset) < DISTANCE_MIN) {
                continue;
            }
            let fetched = fetch(&mut client, partition, offset, Forward::On).await?;
            let Some((_, Some(value))) = fetched.records.first() else { continue };
            damaged.push(offset);
            values.extend(fetched.first_batch.map(|batch| (*value, batch)));
            if values.len() == count {
                break;
            }
        }
        Ok(values)
    }

    /// Flips bits of batches in the segments of a host.
    fn damage_records(
        &mut self,
        cluster: &Cluster,
        host: usize,
        values: &[(Value, Bytes)],
    ) -> Result<()> {
        let segments: Vec<PathBuf> = files_with_extension(cluster, host, "seg");
        for (value, needle) in values {
            let found = segments.iter().find_map(|path| {
                let content = fs::read(path).ok()?;
                let at = content.windows(needle.len()).position(|found| found == &needle[..])?;
                Some((path, at))
            });
            let Some((path, at)) = found else { continue };
            let at = at as u64 + self.rng.below(needle.len() as u64);
            let len = if self.rng.chance(700) { 1 } else { self.rng.between(2, 200) };
            let position = format!("host {host}, {len} bytes at {at} of {path:?}");
            cluster.shared.log_fault(format!("Damage: {value:?}, {position}"));
            let file = fs::File::options().read(true).write(true).open(path)?;
            let end = file.metadata()?.len();
            for at in at..(at + len).min(end) {
                let mut byte = [0];
                file.read_exact_at(&mut byte, at)?;
                file.write_all_at(&[byte[0] ^ (1 << self.rng.below(8))], at)?;
            }
        }
        Ok(())
    }

    /// Flips a bit of an index and of one copy of the journal.
    fn damage_redundant_files(&mut self, cluster: &Cluster, host: usize) -> Result<()> {
        let copies = files_with_extension(cluster, host, "a");
        let indexes = files_with_extension(cluster, host, "idx");
        for path in [self.rng.pick(&copies), self.rng.pick(&indexes)].into_iter().flatten() {
            let mut bytes = fs::read(path)?;
            let end = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            let at = self.rng.below(end as u64 + 1) as usize;
            cluster.shared.log_fault(format!("Damage: one bit at {at} of {path:?}"));
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << self.rng.below(8);
            }
            fs::write(path, bytes)?;
        }
        Ok(())
    }
}

fn files_with_extension(cluster: &Cluster, host: usize, extension: &str) -> Vec<PathBuf> {
    let has_extension = |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
    files_in(&cluster.node(host).data_dir).into_iter().filter(has_extension).collect()
}
