//! A primary and its standby under load, with random faults, switchovers and failovers.
//!
//! The clients know both clusters, and never restart. After each round, the operator resends what
//! was set aside. In the end:
//!
//! * The primary has each acknowledged record, at its offset unless a failover has skipped that.
//! * No more records are stored twice than were resent.
//! * A group has read each record, and a queue has delivered each one.
//! * The standby has the same records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use quipu::batch::Record;
use quipu::client::{
    Client, ClientConfig, GroupConsumerConfig, GroupEvent, NewTopic, OffsetSpec, ProducerConfig,
    WorkerConfig,
};
use quipu::proto::v1::{
    ClusterRole, CreateGroupRequest, DescribeStandbyRequest, FailoverRequest, GroupMode,
    ListDivergedRequest, ResendDivergedRequest, StandbyState, SwitchoverRequest,
};
use quipu_testing::load::{TOPIC, read_all};
use quipu_testing::{Node, Rng, Wait, seeds};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::cluster::TIMEOUT;
use super::testbed::{Link, Port, Testbed};

const NODES: usize = 3;
const PARTITIONS: u32 = 4;
/// 20 ms for a round trip.
const WAN: Link = Link { loss: 1, duplication: 0, delay_us: (10_000, 11_000), bandwidth: 0 };
const PACE: Duration = Duration::from_millis(25);

/// What the clients have seen. Each record has a unique number as its value.
#[derive(Default)]
struct History {
    next_number: u64,
    /// The number of each acknowledged record, by its partition and offset.
    acknowledged: Vec<((u32, u64), u64)>,
    read: BTreeSet<u64>,
    delivered: BTreeSet<u64>,
    errors: Vec<String>,
}

#[derive(Debug, Default)]
struct Counts {
    rounds: u64,
    switchovers: u64,
    failovers: u64,
    resent: u64,
}

struct Run {
    rng: Rng,
    testbed: Testbed,
    /// The nodes by host. The second half is the second cluster.
    nodes: Vec<Node>,
    /// The clients that stay in one cluster.
    operators: [Client; 2],
    history: Arc<Mutex<History>>,
    counts: Counts,
}

pub(crate) async fn run(seed: u64, time: Duration) -> Result<()> {
    let mut run = Run::start(seed).await?;
    let servers = run.nodes.iter().map(|node| node.addresses.clients.to_string());
    let client = Client::new(ClientConfig::new(servers))?;
    client.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await?;
    for (name, mode) in [("readers", GroupMode::Ordered), ("workers", GroupMode::Queue)] {
        let (name, topics) = (name.to_owned(), vec![TOPIC.to_owned()]);
        let start = Some(OffsetSpec::Earliest.into());
        let group =
            CreateGroupRequest { name, topics, mode: mode.into(), start, ..Default::default() };
        client.create_group(group).await?;
    }
    let (mut producers, mut consumers) = (JoinSet::new(), JoinSet::new());
    for partition in 0..PARTITIONS {
        producers.spawn(produce(client.clone(), partition, run.history.clone()));
    }
    consumers.spawn(read(client.clone(), run.history.clone()));
    for _ in 0..16 {
        consumers.spawn(work(client.clone(), run.history.clone()));
    }
    let end = Instant::now() + time;
    while Instant::now() < end {
        run.run_round().await.with_context(|| run.log_tails())?;
        ensure!(producers.try_join_next().is_none() && consumers.try_join_next().is_none());
    }
    producers.shutdown().await;
    run.check(&client).await
}

impl Run {
    async fn start(seed: u64) -> Result<Self> {
        let mut rng = Rng::new(seed);
        let testbed = Testbed::new(2 * NODES, rng.next()).await?;
        let create = |host: usize| {
            let mut node = testbed.create_node(host, (host % NODES) as u64 + 1);
            node.log_path = testbed.root().join(format!("host-{host}.log"));
            node
        };
        let mut nodes: Vec<_> = (0..2 * NODES).map(create).collect();
        let servers = [0, NODES].map(|first| {
            Vec::from_iter(
                nodes[first..][..NODES].iter().map(|it| it.addresses.clients.to_string()),
            )
        });
        for (cluster, peer) in nodes.chunks_mut(NODES).zip(servers.iter().rev()) {
            let seeds = seeds(cluster.iter());
            for node in cluster {
                node.seeds.clone_from(&seeds);
                node.set(&format!("--standby-peer={}", peer.join(",")));
            }
        }
        let operators = servers.map(|servers| {
            let config = ClientConfig::new(servers);
            Client::new(ClientConfig { discovers_nodes: false, reads_standby: true, ..config })
                .unwrap()
        });
        let (history, counts) = Default::default();
        let mut run = Self { rng, testbed, nodes, operators, history, counts };
        run.heal().await?;
        run.operators[0].call(FailoverRequest { is_partial: true, validate_only: false }).await?;
        Ok(run)
    }

    async fn run_round(&mut self) -> Result<()> {
        let standby = self.wait_until_ready().await?;
        let operator = self.operators[standby].clone();
        let hosts_of = |cluster: usize| cluster * NODES..(cluster + 1) * NODES;
        let kind = self.rng.below(4);
        println!("round {}: kind {kind}, standby {standby}", self.counts.rounds);
        match kind {
            0 => {
                operator.call(SwitchoverRequest {}).await.context("a healthy pair refuses")?;
                self.counts.switchovers += 1;
            }
            1 => {
                // A switchover meets a fault, at any step.
                let call =
                    async move { timeout(TIMEOUT, operator.call(SwitchoverRequest {})).await };
                let switching = tokio::spawn(call);
                self.pause(300).await;
                self.inject_any().await?;
                self.heal().await?;
                self.counts.switchovers += u64::from(matches!(switching.await?, Ok(Ok(_))));
            }
            2 => {
                // The primary fails as a whole, or only loses the line to its standby.
                self.set_wan(Link::DOWN);
                self.pause(2_000).await;
                let fault = self.rng.below(6);
                for host in hosts_of(1 - standby) {
                    self.inject(host, fault)?;
                }
                self.pause(3_000).await;
                operator.call(FailoverRequest::default()).await.context("the failover")?;
                self.counts.failovers += 1;
                self.pause(8_000).await;
            }
            _ => self.inject_any().await?,
        }
        self.heal().await?;
        self.wait_until_ready().await?;
        self.resend().await?;
        let count = || self.history.lock().unwrap().acknowledged.len();
        let before = count();
        Wait::with_limit("new records", TIMEOUT).until(async || count() > before + 100).await?;
        self.counts.rounds += 1;
        Ok(())
    }

    async fn pause(&mut self, max_ms: u64) {
        sleep(Duration::from_millis(self.rng.below(max_ms))).await;
    }

    /// Injects faults into some nodes of either cluster, and lets them last for a while.
    async fn inject_any(&mut self) -> Result<()> {
        for _ in 0..self.rng.between(1, 4) {
            let (host, fault) = (self.rng.below(2 * NODES as u64) as usize, self.rng.below(6));
            self.inject(host, fault)?;
            self.pause(500).await;
        }
        self.pause(8_000).await;
        Ok(())
    }

    fn inject(&mut self, host: usize, fault: u64) -> Result<()> {
        if !self.nodes[host].is_running() {
            return Ok(());
        }
        match fault {
            0 => self.nodes[host].kill(),
            1 => {
                self.testbed.cut_power(host, &mut self.rng)?;
                self.nodes[host].kill();
                self.testbed.restore_power(host)?;
            }
            2 => self.nodes[host].suspend(),
            3 => {
                let ports = (0..2 * NODES).map(Port::Host).chain([Port::Clients]);
                ports.for_each(|port| self.set_link(host, port, Link::DOWN));
            }
            4 => self.set_wan(Link { loss: 200, ..WAN }),
            _ => self.set_wan(Link::DOWN),
        }
        Ok(())
    }

    fn set_link(&self, host: usize, other: Port, link: Link) {
        self.testbed.set_link(Port::Host(host), other, link);
        self.testbed.set_link(other, Port::Host(host), link);
    }

    fn set_wan(&self, link: Link) {
        for host in 0..NODES {
            (NODES..2 * NODES).for_each(|other| self.set_link(host, Port::Host(other), link));
        }
    }

    /// Ends all faults, and waits until both clusters are healthy.
    async fn heal(&mut self) -> Result<()> {
        self.testbed.clear();
        self.set_wan(WAN);
        for node in &mut self.nodes {
            let status = node.take_exit_status();
            ensure!(status.is_none(), "a node has exited with {status:?}:{}", node.log_tail());
            if node.is_running() { node.resume() } else { node.start() }
        }
        for node in &self.nodes {
            let wait = Wait::with_limit("healthy clusters", TIMEOUT);
            wait.until(async || node.check_health(&[1, 2, 3]).await).await?;
        }
        Ok(())
    }

    /// Waits until one cluster is a standby that can take over, and returns its index.
    async fn wait_until_ready(&self) -> Result<usize> {
        let find = async || {
            let mut standbys = Vec::new();
            for (n, operator) in self.operators.iter().enumerate() {
                let pair = operator.call(DescribeStandbyRequest::default()).await?;
                ensure!(
                    pair.state() == StandbyState::InSync && pair.obstacles.is_empty(),
                    "{pair:?}"
                );
                standbys
                    .extend((pair.cluster.unwrap().role() == ClusterRole::Standby).then_some(n));
            }
            ensure!(standbys.len() == 1, "the standbys are {standbys:?}");
            Ok(standbys[0])
        };
        Wait::with_limit("a standby that is ready", TIMEOUT).until(find).await
    }

    async fn resend(&mut self) -> Result<()> {
        for operator in &self.operators {
            for topic in operator.call(ListDivergedRequest::default()).await?.topics {
                for partition in topic.partitions {
                    let topic = topic.name.clone();
                    // The check allows resent records to follow newer ones of their keys.
                    let request = ResendDivergedRequest {
                        topic,
                        partition,
                        force: true,
                        unprocessed_only: false,
                    };
                    loop {
                        let resent = operator.call(request.clone()).await?;
                        self.counts.resent += resent.records;
                        if resent.is_complete {
                            break;
                        }
                    }
                }
            }
        }
        Ok(())
    }

    async fn check(&self, client: &Client) -> Result<()> {
        sleep(Duration::from_secs(3)).await;
        let standby = &self.operators[self.wait_until_ready().await?];
        let contents = async |client| {
            let records = read_all(client).await.into_values().flatten();
            let number = |value: Option<bytes::Bytes>| number_of(&value.unwrap());
            BTreeMap::from_iter(records.map(|it| ((it.partition, it.offset), number(it.value))))
        };
        let stored = contents(client).await;
        ensure!(stored == contents(standby).await, "the clusters differ");
        let numbers: BTreeSet<_> = stored.values().copied().collect();
        let repeated = (stored.len() - numbers.len()) as u64;
        ensure!(repeated <= self.counts.resent, "{repeated} records are stored twice");
        let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
        let acknowledged = std::mem::take(&mut self.history.lock().unwrap().acknowledged);
        for (place @ (partition, offset), number) in &acknowledged {
            let mut skips = ends[*partition as usize].skips.iter();
            let is_skipped = skips.any(|skip| (skip.start..skip.end).contains(offset));
            ensure!(numbers.contains(number), "record {number} at {place:?} is lost");
            ensure!(is_skipped || stored.get(place) == Some(number), "{place:?} is not {number}");
        }
        let missing = async || {
            let history = self.history.lock().unwrap();
            let missing =
                [&history.read, &history.delivered].map(|it| numbers.difference(it).count());
            if missing == [0, 0] { Ok(()) } else { Err(missing) }
        };
        Wait::with_limit("the group and the queue", 3 * TIMEOUT).until(missing).await?;
        for node in &self.nodes {
            ensure!(!node.log().contains("a replica stopped"), "{}", node.log_tail());
        }
        let errors = &self.history.lock().unwrap().errors;
        println!(
            "{:?}: {} records acknowledged, {repeated} stored twice, {} errors of clients: {:?}",
            self.counts,
            acknowledged.len(),
            errors.len(),
            BTreeSet::from_iter(errors),
        );
        Ok(())
    }

    fn log_tails(&self) -> String {
        self.nodes
            .iter()
            .enumerate()
            .map(|(n, it)| format!("\nhost {n}:{}", it.log_tail()))
            .collect()
    }
}

fn number_of(value: &[u8]) -> u64 {
    u64::from_le_bytes(value.try_into().unwrap())
}

async fn produce(client: Client, partition: u32, history: Arc<Mutex<History>>) {
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    loop {
        let number = {
            let mut history = history.lock().unwrap();
            history.next_number += 1;
            history.next_number
        };
        let record = Record { value: Some(&number.to_le_bytes()), ..Record::default() };
        match producer.send_to(partition, &record).await.unwrap().await {
            Ok(at) => history.lock().unwrap().acknowledged.push(((partition, at.offset), number)),
            Err(error) => history.lock().unwrap().errors.push(format!("produce: {error}")),
        }
        sleep(PACE).await;
    }
}

async fn read(client: Client, history: Arc<Mutex<History>>) {
    let mut member = client.group_consumer(GroupConsumerConfig::new("readers"));
    loop {
        if let GroupEvent::Record(record) = member.next().await.unwrap() {
            history.lock().unwrap().read.insert(number_of(&record.value.unwrap()));
        }
    }
}

async fn work(client: Client, history: Arc<Mutex<History>>) {
    let worker = client.worker(WorkerConfig::new("workers"));
    loop {
        let job = worker.next().await.unwrap();
        let number = number_of(job.record.value.as_ref().unwrap());
        history.lock().unwrap().delivered.insert(number);
        // After a failure, the job comes again.
        drop(worker.process(&job, async { Ok::<(), String>(()) }).await.await);
    }
}
