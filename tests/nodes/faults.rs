//! The faults, and the random schedule that injects them.
//!
//! Each round injects up to three faults and ends them. Then all partitions must make progress.

use std::time::{Duration, Instant};

use anyhow::Result;
use quipu::client::Client;
use quipu_testing::Rng;
use quipu_testing::workloads::clients::{PARTITIONS, TOPIC};
use tokio::time::sleep;

use crate::kernel::{self, Host, Network, TEST_HOST};
use crate::node::{Cluster, Node};

/// The host of the workers that a fault can cut off.
pub const WORKERS_HOST: Host = Host::new(127, 0, 0, 2);
/// The time limit for progress after a round. Afterwards, the schedule continues.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Terminate,
    Suspend,
    PowerCut,
    /// The node reaches no other node, or only in one direction.
    Isolate,
    /// Clients, or only some workers, cannot reach the node.
    ClientPartition,
    SlowNetwork,
    /// Some connections hang, so that their requests arrive after the retries on other connections.
    LateRequests,
    /// Some connections break, so that clients repeat requests that have taken effect.
    Resets,
    FullDisk,
    SlowDisk,
    HangingDisk,
    FailingSync,
    ClockJump,
    LeaderTransfer,
    /// The node is drained, or takes leaderships again.
    Drain,
    /// Partitions get other replicas, and some get them again before the first move has ended.
    Reassignments,
}

use Fault::*;

const FAULTS: [Fault; 17] = [
    Kill,
    Terminate,
    Suspend,
    PowerCut,
    Isolate,
    ClientPartition,
    SlowNetwork,
    LateRequests,
    Resets,
    FullDisk,
    SlowDisk,
    HangingDisk,
    FailingSync,
    ClockJump,
    LeaderTransfer,
    Drain,
    Reassignments,
];

/// The random schedule of a run.
pub struct Schedule {
    rng: Rng,
    /// The faults of this run. With fewer kinds, the same faults meet more often.
    faults: Vec<Fault>,
    /// If a clock was wrong, append times can decrease within a partition.
    pub has_changed_clocks: bool,
}

impl Schedule {
    /// Chooses the faults of a run, and adds a node if partitions need one to move to.
    pub fn new(mut rng: Rng, cluster: &mut Cluster) -> Self {
        let count = rng.between(2, 12);
        let faults: Vec<_> = (0..count).map(|_| *rng.pick(&FAULTS).unwrap()).collect();
        if faults.contains(&Reassignments) {
            cluster.add(&mut rng);
        }
        Self { rng, faults, has_changed_clocks: false }
    }

    pub async fn run_round(&mut self, cluster: &mut Cluster) {
        for _ in 0..self.rng.between(1, 3) {
            let fault = *self.rng.pick(&self.faults).unwrap();
            let chosen = self.rng.below(cluster.nodes.len() as u64) as usize;
            // Most faults hit one node, but some hit several nodes or all of them at the same moment.
            let others = *self.rng.pick(&[0, 0, 0, 500, 1000]).unwrap();
            for at in 0..cluster.nodes.len() {
                if at == chosen || self.rng.chance(others) {
                    cluster.shared.log_fault(format!("{fault:?}: node {}", cluster.nodes[at].id));
                    self.inject(cluster, fault, at);
                }
            }
            self.sleep(0, 1_500).await;
        }
        let max_ms = if self.rng.chance(200) { 9_000 } else { 1_500 };
        self.sleep(0, max_ms).await;
        end_faults(cluster).await;
        self.sleep(0, 1_000).await;
    }

    /// Ends the effects of all faults, and waits until the cluster is healthy.
    pub async fn finish(&mut self, cluster: &mut Cluster) -> Result<()> {
        cluster.wait_until_healthy().await?;
        for node in &cluster.nodes {
            let _ = cluster.shared.client().undrain_node(node.id).await;
        }
        cluster.shrink().await
    }

    async fn sleep(&mut self, min_ms: u64, max_ms: u64) {
        sleep(self.time(min_ms, max_ms)).await;
    }

    fn time(&mut self, min_ms: u64, max_ms: u64) -> Duration {
        Duration::from_millis(self.rng.between(min_ms, max_ms))
    }

    fn inject(&mut self, cluster: &mut Cluster, fault: Fault, at: usize) {
        let hosts: Vec<_> = cluster.nodes.iter().map(|node| node.host).collect();
        let client = cluster.shared.client();
        let node = &mut cluster.nodes[at];
        let id = node.id;
        match fault {
            Kill | PowerCut => self.crash(node, fault),
            Terminate => node.terminate(),
            Suspend => node.set_suspended(true),
            Isolate | ClientPartition | SlowNetwork | LateRequests | Resets => {
                kernel::network(|network| self.disturb(network, fault, node.host, &hosts));
            }
            FullDisk => {
                node.may_exit = true;
                node.disk.files.set_capacity(Some(node.disk.files.used_bytes()));
            }
            SlowDisk => node.disk.slow_down(self.time(10, 400)),
            HangingDisk => node.disk.hang(),
            FailingSync => {
                node.may_exit = true;
                node.disk.files.fail_sync(self.rng.below(20));
            }
            ClockJump => {
                let max_ms = *self.rng.pick(&[500, 60_000, 3_600_000, 400 * 86_400_000]).unwrap();
                let offset_ms = self.rng.between(0, 2 * max_ms) as i64 - max_ms as i64;
                kernel::set_clock_offset(node.host, offset_ms);
                self.has_changed_clocks = true;
            }
            // These calls can fail because of other faults.
            LeaderTransfer => {
                let partition = self.rng.below(PARTITIONS.into()) as u32;
                tokio::spawn(async move { client.transfer_leadership(TOPIC, partition, id).await });
            }
            Drain => {
                let time = self.time(200, 1_500);
                tokio::spawn(async move {
                    let _ = client.drain_node(id).await;
                    sleep(time).await;
                    client.undrain_node(id).await
                });
            }
            Reassignments => {
                tokio::spawn(reassign(client, hosts.len() as u64, Rng::new(self.rng.next())));
            }
        }
    }

    fn crash(&mut self, node: &mut Node, fault: Fault) {
        match fault {
            PowerCut => node.cut_power(&mut self.rng),
            _ => node.kill(),
        }
        // The other nodes start at the end of the round.
        if self.rng.chance(300) {
            node.start();
        }
    }

    fn disturb(&mut self, network: &mut Network, fault: Fault, host: Host, nodes: &[Host]) {
        match fault {
            SlowNetwork => network.set_extra_latency(self.time(1, 200)),
            LateRequests => network.stall(host, 300, self.time(100, 8_000)),
            Resets => network.reset(host, 500),
            _ => {
                let clients = [TEST_HOST, WORKERS_HOST];
                let clients = &clients[self.rng.below(2) as usize..];
                let others = if fault == Isolate { nodes } else { clients };
                let directions = self.rng.between(1, 4);
                for other in others.iter().filter(|other| **other != host) {
                    if directions != 1 {
                        network.cut(host, *other);
                    }
                    if directions != 2 {
                        network.cut(*other, host);
                    }
                }
            }
        }
    }
}

/// Moves a random partition several times, each time to all of four nodes but one.
async fn reassign(client: Client, nodes: u64, mut rng: Rng) -> Option<()> {
    let topics = client.list_topics("").await.ok()?;
    let topic = client.describe_topic(&rng.pick(&topics)?.name).await.ok()?;
    let partition = rng.pick(&topic.partitions)?.index;
    for _ in 0..rng.between(1, 6) {
        let left_out = rng.between(1, nodes);
        let replicas = (1..=nodes).filter(|node| *node != left_out).collect();
        let _ = client.move_partition(&topic.name, partition, replicas).await;
        sleep(Duration::from_millis(rng.below(1_500))).await;
    }
    Some(())
}

/// Ends all faults, and waits until every partition has acknowledged a record.
async fn end_faults(cluster: &mut Cluster) {
    kernel::network(Network::heal);
    for node in &cluster.nodes {
        node.disk.repair();
        node.set_suspended(false);
        kernel::set_clock_offset(node.host, 0);
    }
    let at = cluster.shared.history.now();
    let started = Instant::now();
    let before = cluster.shared.acknowledged();
    let mut stuck: Vec<u32> = (0..PARTITIONS).collect();
    while !stuck.is_empty() && started.elapsed() < PROGRESS_TIMEOUT {
        cluster.start_all();
        sleep(Duration::from_millis(20)).await;
        let now = cluster.shared.acknowledged();
        stuck.retain(|at| now[*at as usize] == before[*at as usize]);
    }
    cluster.shared.log_recovery(at, started.elapsed(), stuck);
}
