//! The faults, and the random schedule that injects them.
//!
//! Each round injects one or more faults and ends them. Then all partitions must make progress.

mod damage;
mod membership;
mod scripted;
mod topics;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use quipu_testing::Rng;
use quipu_testing::preload::Hanging;
use quipu_testing::workloads::clients::{PARTITIONS, TOPIC};
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::testbed::{Link, Port};

/// The largest error of a clock at the start of a node: 400 days.
const WRONG_CLOCK_MS_MAX: u64 = 400 * 24 * 60 * 60 * 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    Kill,
    KillTwo,
    KillAll,
    KillLeader,
    /// A process is suspended.
    Pause,
    /// A node is isolated from the others.
    Isolate,
    /// Two nodes can only reach the third one.
    Bridge,
    /// Packets between a node and the others are lost in one direction.
    OneWay,
    /// Clients cannot reach a node.
    ClientPartition,
    /// Some workers of queues cannot reach any node.
    WorkerPartition,
    /// Packets are lost, delayed, duplicated and reordered.
    UnstableNetwork,
    PowerCut,
    PowerCutOfTwo,
    PowerCutOfAll,
    FullDisk,
    SlowDisk,
    /// Syncs, or syncs and writes, do not return.
    HangingDisk,
    FailingSyncs,
    /// All writes fail while the process continues.
    FailingDisk,
    FailingReads,
    /// A node starts while some files cannot be opened.
    FailingOpens,
    /// A node starts with a low limit of open files.
    OpenFileLimit,
    /// A running node cannot start threads.
    ThreadLimit,
    /// The wall clock jumps.
    ClockJump,
    /// One node or all nodes start with a clock that is wrong by months.
    WrongClockAtStart,
    LeaderTransfer,
    Drain,
    /// Records are corrupted on a stopped node, on a running node, or on all nodes.
    DamageWhileDown,
    DamageWhileUp,
    DamageEverywhere,
    /// A node loses its data directory.
    LostDirectory,
    /// A node continues with an older copy of its data directory.
    OlderDirectory,
    /// A second server starts with the id of a running node.
    SameId,
    /// A new node replaces a running node or a dead one.
    Replace,
    ReplaceDead,
    RollingRestart,
    /// Topics are created, used and deleted.
    Topics,
    /// Groups are created while consumed records are deleted.
    LateGroups,
    /// A voter loses votes that were not synced, and receives other requests for the same term.
    LostVotes,
    /// A former leader has uncommitted entries and a full disk.
    FullDiskWithStaleLog,
    /// A node hangs with unfinished calls, longer than leases last.
    Hang,
    /// Nodes are drained while the syncs of all nodes take long.
    SlowDrains,
}

use Fault::*;

/// Faults that can be combined, with their weights.
const COMBINED: &[(Fault, u64)] = &[
    (Kill, 6),
    (KillTwo, 3),
    (KillAll, 3),
    (KillLeader, 8),
    (Pause, 6),
    (Isolate, 8),
    (Bridge, 4),
    (OneWay, 6),
    (ClientPartition, 3),
    (WorkerPartition, 4),
    (UnstableNetwork, 8),
    (PowerCut, 8),
    (PowerCutOfTwo, 5),
    (PowerCutOfAll, 5),
    (FullDisk, 4),
    (SlowDisk, 4),
    (HangingDisk, 6),
    (FailingSyncs, 4),
    (FailingDisk, 4),
    (FailingReads, 3),
    (FailingOpens, 4),
    (OpenFileLimit, 3),
    (ThreadLimit, 3),
    (ClockJump, 5),
    (WrongClockAtStart, 4),
    (LeaderTransfer, 6),
    (Drain, 3),
];

/// Faults that need a healthy cluster and cannot be combined, with their weights.
const EXCLUSIVE: &[(Fault, u64)] = &[
    (DamageWhileDown, 6),
    (DamageWhileUp, 6),
    (DamageEverywhere, 5),
    (LostDirectory, 2),
    (OlderDirectory, 2),
    (SameId, 2),
    (Replace, 2),
    (ReplaceDead, 2),
    (RollingRestart, 2),
    (Topics, 3),
    (LateGroups, 2),
    (LostVotes, 3),
    (FullDiskWithStaleLog, 3),
    (Hang, 4),
    (SlowDrains, 2),
];

impl Fault {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        COMBINED.iter().chain(EXCLUSIVE).map(|(fault, _)| *fault)
    }

    /// Parses comma-separated names.
    pub(crate) fn parse_all(names: &str) -> Result<Vec<Self>> {
        let parse = |name: &str| {
            let found = Self::all().find(|fault| format!("{fault:?}") == name.trim());
            found.with_context(|| {
                format!("unknown fault {name}: use one of {:?}", Self::all().collect::<Vec<_>>())
            })
        };
        names.split(',').filter(|name| !name.is_empty()).map(parse).collect()
    }
}

/// The random schedule of a run.
pub(crate) struct Schedule {
    rng: Rng,
    /// The faults to inject, or none for all.
    faults: Vec<Fault>,
    /// The offsets of damaged records by partition.
    damaged: BTreeMap<u32, Vec<u64>>,
    round: u64,
}

impl Schedule {
    pub(crate) fn new(rng: Rng, faults: Vec<Fault>) -> Self {
        Self { rng, faults, damaged: BTreeMap::new(), round: 0 }
    }

    pub(crate) async fn run_round(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.round += 1;
        let exclusive = self.choose(EXCLUSIVE).filter(|_| self.round.is_multiple_of(4));
        let combined = self.choose(COMBINED);
        match exclusive.or(combined) {
            Some(fault) if EXCLUSIVE.iter().any(|(exclusive, _)| *exclusive == fault) => {
                self.inject_exclusive(cluster, fault).await?;
            }
            Some(first) => self.inject_combined(cluster, first).await?,
            None => sleep(Duration::from_secs(1)).await,
        }
        self.sleep(300, 2_500).await;
        Ok(())
    }

    /// Sleeps for a random time.
    async fn sleep(&mut self, min_ms: u64, max_ms: u64) {
        sleep(Duration::from_millis(self.rng.between(min_ms, max_ms))).await;
    }

    fn choose(&mut self, from: &[(Fault, u64)]) -> Option<Fault> {
        let is_selected = |fault: &Fault| self.faults.is_empty() || self.faults.contains(fault);
        let faults = from.iter().flat_map(|(fault, weight)| vec![*fault; *weight as usize]);
        let faults = faults.filter(is_selected);
        let faults: Vec<_> = faults.collect();
        self.rng.pick(&faults).copied()
    }

    async fn inject_combined(&mut self, cluster: &mut Cluster, first: Fault) -> Result<()> {
        self.inject(cluster, first).await?;
        for _ in 0..self.rng.below(3) {
            self.sleep(50, 2_000).await;
            if let Some(next) = self.choose(COMBINED) {
                self.inject(cluster, next).await?;
            }
        }
        let max_ms = if self.rng.chance(150) { self.rng.between(4_000, 9_000) } else { 1_500 };
        self.sleep(200, max_ms).await;
        self.end_faults(cluster).await
    }

    /// Ends all faults, and waits until every partition has acknowledged a record.
    async fn end_faults(&mut self, cluster: &mut Cluster) -> Result<()> {
        for host in cluster.hosts() {
            if !cluster.testbed.has_power(host) {
                cluster.node_mut(host).kill();
                cluster.testbed.restore_power(host)?;
            }
        }
        cluster.clear_faults()?;
        let shared = cluster.shared.clone();
        let check_exits = || cluster.hosts().into_iter().for_each(|host| cluster.check_exit(host));
        shared.wait_for_recovery(check_exits).await;
        Ok(())
    }

    /// Returns random hosts with a node.
    fn random_hosts(&mut self, cluster: &Cluster, count: usize) -> Vec<usize> {
        let mut hosts = cluster.hosts();
        while hosts.len() > count {
            let at = self.rng.below(hosts.len() as u64) as usize;
            hosts.swap_remove(at);
        }
        hosts
    }

    fn random_host(&mut self, cluster: &Cluster) -> usize {
        self.random_hosts(cluster, 1)[0]
    }

    async fn inject(&mut self, cluster: &mut Cluster, fault: Fault) -> Result<()> {
        let all = cluster.hosts();
        match fault {
            Kill | KillTwo | KillAll => {
                let count = [1, 2, all.len()][fault as usize - Kill as usize];
                let hosts = self.random_hosts(cluster, count);
                self.kill(cluster, fault, &hosts);
            }
            KillLeader => {
                let host = cluster.leading_host(&mut self.rng).await;
                self.kill(cluster, fault, &[host.unwrap_or(all[0])]);
            }
            Pause => {
                let host = self.random_host(cluster);
                log_fault(cluster, fault, &[host]);
                if cluster.node(host).is_running() {
                    cluster.node(host).suspend();
                }
            }
            Isolate | Bridge | OneWay | ClientPartition | WorkerPartition | UnstableNetwork => {
                self.disturb_network(cluster, fault);
            }
            PowerCut | PowerCutOfTwo | PowerCutOfAll => {
                let count = [1, 2, all.len()][fault as usize - PowerCut as usize];
                let hosts = self.random_hosts(cluster, count);
                self.cut_power(cluster, fault, &hosts)?;
            }
            LeaderTransfer => {
                let partition = self.rng.below(PARTITIONS.into()) as u32;
                let to = self.random_host(cluster);
                log_fault(cluster, fault, &[to]);
                let client = cluster.client();
                let transfer = client.transfer_leadership(TOPIC, partition, cluster.node(to).id);
                // The transfer can fail because of other faults.
                let _ = timeout(Duration::from_secs(2), transfer).await;
            }
            Drain => self.drain(cluster).await,
            FailingOpens | OpenFileLimit => self.restart_with_fault(cluster, fault),
            WrongClockAtStart => self.restart_with_wrong_clock(cluster),
            _ => self.disturb_host(cluster, fault)?,
        }
        Ok(())
    }

    /// Restarts a node that cannot open some files.
    fn restart_with_fault(&mut self, cluster: &mut Cluster, fault: Fault) {
        let host = self.random_host(cluster);
        log_fault(cluster, fault, &[host]);
        if !cluster.testbed.has_power(host) {
            return;
        }
        cluster.node_mut(host).kill();
        if fault == OpenFileLimit {
            cluster.node_mut(host).open_files_max = Some(self.rng.between(300, 1_000));
        } else {
            // The node exits if it cannot open the journal.
            cluster.may_exit.insert(host);
            let per_million = self.rng.between(10_000, 400_000) as u32;
            cluster.testbed.control(host).set_failing_opens(per_million);
        }
        cluster.start_node(host);
    }

    /// Restarts one node or all nodes with a wrong clock. They agree with each other, so nothing
    /// but the time of their last run tells that the clock is wrong.
    fn restart_with_wrong_clock(&mut self, cluster: &mut Cluster) {
        let count = if self.rng.chance(500) { 1 } else { cluster.hosts().len() };
        let mut hosts = self.random_hosts(cluster, count);
        log_fault(cluster, WrongClockAtStart, &hosts);
        hosts.retain(|host| cluster.testbed.has_power(*host));
        let offset_ms = self.rng.between(0, 2 * WRONG_CLOCK_MS_MAX) as i64;
        for host in &hosts {
            cluster.node_mut(*host).kill();
            let control = cluster.testbed.control(*host);
            control.set_clock_offset(offset_ms - WRONG_CLOCK_MS_MAX as i64);
        }
        cluster.has_changed_clocks = true;
        hosts.into_iter().for_each(|host| cluster.start_node(host));
    }

    /// Injects a fault of the disk or of system calls on one host.
    fn disturb_host(&mut self, cluster: &mut Cluster, fault: Fault) -> Result<()> {
        let host = self.random_host(cluster);
        // A node needs all of its threads to start.
        if fault == ThreadLimit && !cluster.node(host).has_started() {
            return Ok(());
        }
        log_fault(cluster, fault, &[host]);
        if !cluster.testbed.has_power(host) {
            return Ok(());
        }
        let control = cluster.testbed.control(host);
        match fault {
            FullDisk => cluster.testbed.fill_disk(host)?,
            SlowDisk => control.set_sync_delay(self.rng.between(5_000, 400_000) as u32),
            HangingDisk => {
                let calls = [Hanging::Syncs, Hanging::SyncsAndWrites];
                control.set_hanging(*self.rng.pick(&calls).expect("the list has items"));
            }
            ThreadLimit => control.set_failing_threads(true),
            FailingSyncs => control.set_failing_syncs(self.rng.between(1_000, 1_000_000) as u32),
            FailingReads => control.set_failing_reads(self.rng.between(1_000, 300_000) as u32),
            ClockJump => {
                let max = *self.rng.pick(&[500, 60_000, 3_600_000]).expect("the list has items");
                let offset_ms = self.rng.between(0, 2 * max) as i64 - max as i64;
                control.set_clock_offset(offset_ms);
                cluster.has_changed_clocks = true;
            }
            FailingDisk => cluster.testbed.cut_power(host, &mut self.rng)?,
            _ => unreachable!("{fault:?} is not a fault of a single host"),
        }
        if matches!(fault, FailingSyncs | FailingReads | FailingDisk | FullDisk) {
            cluster.may_exit.insert(host);
        }
        Ok(())
    }

    fn kill(&mut self, cluster: &mut Cluster, fault: Fault, hosts: &[usize]) {
        log_fault(cluster, fault, hosts);
        hosts.iter().for_each(|host| cluster.node_mut(*host).kill());
        // The other nodes start at the end of the round.
        for host in hosts {
            if self.rng.chance(300) && cluster.testbed.has_power(*host) {
                cluster.start_node(*host);
            }
        }
    }

    fn cut_power(&mut self, cluster: &mut Cluster, fault: Fault, hosts: &[usize]) -> Result<()> {
        log_fault(cluster, fault, hosts);
        for host in hosts {
            cluster.may_exit.insert(*host);
            cluster.testbed.cut_power(*host, &mut self.rng)?;
        }
        hosts.iter().for_each(|host| cluster.node_mut(*host).kill());
        for host in hosts {
            cluster.testbed.restore_power(*host)?;
            if self.rng.chance(500) {
                cluster.start_node(*host);
            }
        }
        Ok(())
    }

    fn disturb_network(&mut self, cluster: &Cluster, fault: Fault) {
        let hosts = cluster.hosts();
        let selected = self.random_host(cluster);
        log_fault(cluster, fault, &[selected]);
        let others: Vec<_> = hosts.iter().copied().filter(|host| *host != selected).collect();
        let cut = |from: usize, to: usize| {
            cluster.testbed.set_link(Port::Host(from), Port::Host(to), Link::DOWN);
        };
        match fault {
            Isolate => others.iter().for_each(|other| disconnect(cluster, selected, *other)),
            Bridge => others.iter().for_each(|from| {
                others.iter().filter(|to| *to != from).for_each(|to| cut(*from, *to));
            }),
            OneWay if self.rng.chance(500) => others.iter().for_each(|other| cut(selected, *other)),
            OneWay => others.iter().for_each(|other| cut(*other, selected)),
            ClientPartition => {
                cluster.testbed.set_link(Port::Clients, Port::Host(selected), Link::DOWN);
            }
            WorkerPartition => {
                let workers = cluster.testbed.workers_port();
                for host in hosts {
                    cluster.testbed.set_link(workers, Port::Host(host), Link::DOWN);
                    cluster.testbed.set_link(Port::Host(host), workers, Link::DOWN);
                }
            }
            _ => {
                let link = Link {
                    loss: self.rng.below(150),
                    duplication: self.rng.below(200),
                    delay_us: (0, self.rng.between(100, 60_000)),
                    bandwidth: 0,
                };
                let ports = hosts.iter().map(|host| Port::Host(*host)).chain([Port::Clients]);
                let ports: Vec<_> = ports.collect();
                for from in &ports {
                    for to in ports.iter().filter(|to| *to != from) {
                        cluster.testbed.set_link(*from, *to, link);
                    }
                }
            }
        }
    }

    async fn drain(&mut self, cluster: &mut Cluster) {
        let host = self.random_host(cluster);
        log_fault(cluster, Drain, &[host]);
        let client = cluster.client();
        let id = cluster.node(host).id;
        let limit = Duration::from_secs(3);
        let _ = timeout(limit, client.drain_node(id)).await;
        self.sleep(200, 1_500).await;
        let _ = timeout(limit, client.resume_node(id)).await;
    }

    async fn inject_exclusive(&mut self, cluster: &mut Cluster, fault: Fault) -> Result<()> {
        self.wait_until_healthy(cluster).await?;
        match fault {
            DamageWhileDown => self.damage_while_down(cluster).await?,
            DamageWhileUp => self.damage_while_up(cluster).await?,
            DamageEverywhere => self.damage_everywhere(cluster).await?,
            LostDirectory => membership::remove_directory(self, cluster).await?,
            OlderDirectory => membership::restore_directory(self, cluster).await?,
            SameId => membership::start_twice(self, cluster).await?,
            Replace => membership::replace(self, cluster, false).await?,
            ReplaceDead => membership::replace(self, cluster, true).await?,
            Topics => topics::recreate(self, cluster).await?,
            LateGroups => topics::create_groups_late(self, cluster).await?,
            LostVotes => scripted::lose_votes(self, cluster).await?,
            FullDiskWithStaleLog => scripted::fill_disk_with_stale_log(self, cluster).await?,
            Hang => scripted::hang(self, cluster).await,
            SlowDrains => scripted::drain_with_slow_syncs(self, cluster).await,
            _ => {
                for host in cluster.hosts() {
                    log_fault(cluster, fault, &[host]);
                    cluster.node_mut(host).terminate()?;
                    cluster.start_node(host);
                    cluster.wait_until_healthy().await?;
                }
            }
        }
        self.end_faults(cluster).await?;
        self.wait_until_healthy(cluster).await
    }

    /// Ends the draining of all nodes, and waits until the cluster is healthy.
    pub(crate) async fn wait_until_healthy(&mut self, cluster: &mut Cluster) -> Result<()> {
        for host in cluster.hosts() {
            let _ = cluster.client().resume_node(cluster.node(host).id).await;
        }
        cluster.wait_until_healthy().await
    }
}

/// Disconnects two hosts from each other.
fn disconnect(cluster: &Cluster, a: usize, b: usize) {
    cluster.testbed.set_link(Port::Host(a), Port::Host(b), Link::DOWN);
    cluster.testbed.set_link(Port::Host(b), Port::Host(a), Link::DOWN);
}

fn log_fault(cluster: &Cluster, fault: Fault, hosts: &[usize]) {
    cluster.shared.log_fault(format!("{fault:?}: hosts {hosts:?}"));
}
