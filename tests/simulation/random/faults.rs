//! The faults, and the random schedule that injects them.
//!
//! Each round injects up to three faults and ends them. Then the clusters must make progress. All
//! chances are per thousand.
//!
//! To add a fault, add it to [`Fault`] and to one of the lists, begin it in `inject`, and end it in
//! `run_round`. If the fault can end the process, set `may_fail`. A new fault gives each seed
//! another run.

use std::sync::Arc;
use std::time::Duration;

use quipu::client::{Client, NewTopic};
use quipu::config::ServerConfig;
use quipu_testing::Rng;
use quipu_testing::workloads::clients::Shared;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::kernel::{self, Host, Network, TEST_HOST};
use crate::node::Node;

/// The host of the workers that a fault can cut off.
pub const WORKERS_HOST: Host = Host::new(127, 0, 0, 2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Kill,
    Terminate,
    Suspend,
    /// Single threads stand still, while the other threads of the node run on.
    BusyMachine,
    PowerCut,
    /// The node reaches no other node, or only in one direction.
    Isolate,
    /// The node reaches only some of the other nodes.
    PartialPartition,
    /// Clients, or only some workers, cannot reach the node.
    ClientPartition,
    SlowNetwork,
    /// Some connections hang, so that their requests arrive after the retries on other connections.
    LateRequests,
    /// Some connections break, so that clients repeat requests that have taken effect.
    Resets,
    /// The disk has no space, or no inodes.
    FullDisk,
    SlowDisk,
    HangingDisk,
    /// A write or a sync fails.
    FailingDisk,
    ClockJump,
    LeaderTransfer,
    /// The node is drained, or takes leaderships again.
    Drain,
    /// A topic is created and deleted again and again.
    TopicChurn,
    /// The node's cluster reaches no other cluster.
    CutBetweenClusters,
    /// Partitions move to and from a fourth node, some of them again before the first move has
    /// ended.
    Reassignments,
    /// The node restarts with a flipped bit in a file.
    Damage,
    LostDisk,
}

use Fault::*;

/// The faults that each cluster must survive. The compiler warns of a fault that is in no list.
#[rustfmt::skip]
pub const COMMON: &[Fault] = &[
    Kill, Terminate, Suspend, BusyMachine, PowerCut, Isolate, PartialPartition, ClientPartition,
    SlowNetwork, LateRequests, Resets, FullDisk, SlowDisk, HangingDisk, FailingDisk, ClockJump,
    LeaderTransfer, Drain, TopicChurn,
];
/// The faults that keep a change of the replicas pending.
pub const DELAYS: &[Fault] = &[SlowDisk, HangingDisk, LateRequests, PartialPartition];
/// The faults for a cluster in which each partition has three replicas.
pub const WITH_THREE_REPLICAS: &[Fault] = &[Reassignments, Damage, LostDisk];

/// The random schedule of a run.
pub struct Schedule {
    rng: Rng,
    shared: Arc<Shared>,
    /// The faults of this run. With fewer kinds, the same faults meet more often.
    faults: Vec<Fault>,
    /// The only node that loses data. No cluster survives if a majority does.
    bad_disk: u64,
}

impl Schedule {
    /// Chooses some of the possible faults.
    pub fn new(shared: &Arc<Shared>, possible: &[&[Fault]]) -> Self {
        let mut rng = kernel::rng();
        let possible = possible.concat();
        let faults = (0..rng.between(2, 10)).map(|_| *rng.pick(&possible).unwrap()).collect();
        println!("the faults that this seed can use: {faults:?}");
        let bad_disk = rng.between(1, 3);
        Self { rng, shared: shared.clone(), faults, bad_disk }
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    /// Starts a cluster with random settings.
    pub async fn start_cluster(&mut self, nodes: u64) -> Cluster {
        let mut cluster = self.prepare_cluster(nodes).await;
        cluster.start_all().await;
        cluster
    }

    /// Like [`Self::start_cluster`], without starting the nodes.
    pub async fn prepare_cluster(&mut self, nodes: u64) -> Cluster {
        let mut cluster = Cluster::new(nodes);
        if self.has(Reassignments) {
            cluster.add();
        }
        cluster.nodes.iter_mut().for_each(|node| self.configure(&mut node.config));
        if self.rng.chance(250) {
            println!("clients use a load balancer");
            cluster.add_load_balancer().await;
        }
        cluster
    }

    fn configure(&mut self, config: &mut ServerConfig) {
        config.rack = format!("rack-{}", config.node_id);
        crate::bucket::configure(config);
        crate::webhooks::configure(config);
        // Small segments are rolled, compacted and deleted often.
        config.storage.segment_bytes = (16 << 10) << self.rng.below(5);
        config.storage.emergency_reserve_bytes = 64 << 10;
        config.shards = self.rng.between(1, 2) as usize;
        config.compaction.delay = Duration::from_secs(1);
        config.retention_interval = Duration::from_secs(2);
        // A node without data and without other seeds would otherwise create a second cluster.
        config.discovery_time = ServerConfig::default().discovery_time;
    }

    /// Injects some faults, and ends them after a while.
    pub async fn run_round(&mut self, clusters: &mut [Cluster]) {
        let hosts: Vec<_> =
            clusters.iter().flat_map(|all| &all.nodes).map(|node| node.host).collect();
        for _ in 0..self.rng.between(1, 3) {
            let fault = *self.rng.pick(&self.faults).unwrap();
            let cluster = &mut clusters[self.rng.below(clusters.len() as u64) as usize];
            // The leader of the metadata also coordinates groups and Kafka's transactions.
            let leads =
                |node: &&Node| node.try_engine().is_some_and(|engine| engine.leads_metadata());
            let leader = cluster.running().find(leads).filter(|_| self.rng.chance(300));
            let any = self.rng.between(1, cluster.nodes.len() as u64);
            let chosen = leader.map_or(any, |node| node.id);
            // Most faults hit one node, but some hit several nodes or all of them at the same
            // moment.
            let others = *self.rng.pick(&[0, 0, 0, 500, 1000]).unwrap();
            for id in cluster.ids() {
                if id == chosen || self.rng.chance(others) {
                    self.inject(cluster, fault, id, &hosts);
                }
            }
            sleep(self.time(0, 1_500)).await;
        }
        let max_ms = if self.rng.chance(200) { 9_000 } else { 1_500 };
        sleep(self.time(0, max_ms)).await;
        kernel::network(Network::heal);
        for cluster in clusters {
            for node in &cluster.nodes {
                node.disk.repair();
                node.resume();
                kernel::set_clock_offset(node.host, 0);
                kernel::set_stalls(node.host, Duration::ZERO);
            }
            cluster.revive();
        }
    }

    /// Ends the lasting effects of faults, and waits until the cluster is healthy.
    pub async fn finish(&mut self, cluster: &mut Cluster) {
        for node in &mut cluster.nodes {
            if node.is_stopping() {
                node.stop().await;
                node.start();
            }
        }
        cluster.wait_until_healthy().await;
        let client = cluster.client();
        for id in cluster.ids() {
            let _ = client.resume_node(id).await;
        }
    }

    fn time(&mut self, min_ms: u64, max_ms: u64) -> Duration {
        Duration::from_millis(self.rng.between(min_ms, max_ms))
    }

    fn inject(&mut self, cluster: &mut Cluster, fault: Fault, id: u64, hosts: &[Host]) {
        let id = if matches!(fault, Damage | LostDisk) { self.bad_disk } else { id };
        let client = cluster.client();
        let own: Vec<_> = cluster.nodes.iter().map(|node| node.host).collect();
        let node = cluster.node(id);
        self.shared.log_fault(format!("{fault:?}: {}", node.host));
        match fault {
            Kill | PowerCut | Damage | LostDisk => self.crash(node, fault),
            Terminate => node.terminate(),
            Suspend => node.suspend(),
            BusyMachine => kernel::set_stalls(node.host, self.time(1, 100)),
            Isolate => self.cut(&[node.host], hosts, 1000),
            PartialPartition => self.cut(&[node.host], hosts, 500),
            ClientPartition => {
                let first = usize::from(self.rng.chance(200));
                self.cut(&[node.host], &[TEST_HOST, WORKERS_HOST][first..], 1000);
            }
            CutBetweenClusters => self.cut(&own, hosts, 1000),
            SlowNetwork => kernel::network(|all| all.set_extra_latency(self.time(1, 200))),
            LateRequests => kernel::network(|all| all.stall(node.host, 300, self.time(100, 8_000))),
            Resets => kernel::network(|network| network.reset(node.host, 500)),
            FullDisk | FailingDisk => self.fail_disk(node, fault),
            SlowDisk => node.disk.slow_down(self.time(10, 400)),
            HangingDisk => node.disk.hang(),
            ClockJump => {
                let max_ms = *self.rng.pick(&[500, 60_000, 3_600_000, 400 * 86_400_000]).unwrap();
                let offset_ms = self.rng.between(0, 2 * max_ms) as i64 - max_ms as i64;
                kernel::set_clock_offset(node.host, offset_ms);
            }
            LeaderTransfer | Drain | TopicChurn | Reassignments => {
                tokio::spawn(operate(client, fault, id, Rng::new(self.rng.next())));
            }
        }
    }

    fn crash(&mut self, node: &mut Node, fault: Fault) {
        match fault {
            PowerCut => node.cut_power(),
            LostDisk => node.lose_disk(),
            _ => node.kill(),
        }
        if fault == Damage {
            node.disk.flip_bit(&mut self.rng);
            node.is_damaged = true;
        }
        // The other nodes start at the end of the round.
        if self.rng.chance(300) {
            node.start();
        }
    }

    fn fail_disk(&mut self, node: &mut Node, fault: Fault) {
        node.may_fail = true;
        let files = &node.disk.files;
        match (fault, self.rng.below(3)) {
            (FullDisk, 0) => files.set_files_max(Some(files.paths().len())),
            (FullDisk, _) => node.disk.fill(),
            (_, 0) => files.fail_write(self.rng.below(20), self.rng.below(100) as usize),
            (_, 1) => files.fail_sync_dir(0),
            _ => files.fail_sync(self.rng.below(20)),
        }
    }

    /// Cuts some hosts off from each of the other hosts with a chance, in one direction or in both.
    fn cut(&mut self, hosts: &[Host], others: &[Host], per_mille: u64) {
        let directions = self.rng.between(1, 4);
        let others = others.iter().filter(|other| !hosts.contains(other));
        for other in others.filter(|_| self.rng.chance(per_mille)) {
            for host in hosts {
                if directions != 1 {
                    kernel::network(|network| network.cut(*host, *other));
                }
                if directions != 2 {
                    kernel::network(|network| network.cut(*other, *host));
                }
            }
        }
    }
}

/// Makes the calls of an operator, which can fail because of other faults.
async fn operate(client: Client, fault: Fault, node: u64, mut rng: Rng) -> Option<()> {
    let topics = client.list_topics("").await.ok()?;
    let topic = rng.pick(&topics)?;
    let partition = rng.below(topic.partition_count.into()) as u32;
    for _ in 0..rng.between(1, 4) {
        let pause = sleep(Duration::from_millis(rng.below(1_500)));
        match fault {
            LeaderTransfer => {
                return client
                    .transfer_leadership(&topic.name, partition, node)
                    .await
                    .ok()
                    .map(drop);
            }
            Drain => {
                let _ = client.drain_node(node).await;
                pause.await;
                return client.resume_node(node).await.ok().map(drop);
            }
            TopicChurn => {
                let _ = client.create_topic(NewTopic::new("churn").partitions(1)).await;
                pause.await;
                let _ = client.delete_topic("churn").await;
            }
            Reassignments => {
                let left_out = rng.between(1, 4);
                let replicas = (1..=4).filter(|node| *node != left_out).collect();
                let _ = client.move_partition(&topic.name, partition, replicas).await;
                pause.await;
            }
            _ => unreachable!("{fault:?} is no operation"),
        }
    }
    Some(())
}
