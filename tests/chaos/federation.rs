//! Two clusters with a slow network between them. A topic moves back and forth, while nodes, disks and
//! networks of both clusters fail.
//!
//! At the end, both clusters must have each acknowledged record once, in the order in which it was
//! sent.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use quipu::client::{
    Client, ClientConfig, ConsumerConfig, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord,
};
use quipu::proto::v1::{CreateLinkRequest, MirrorState, PromoteLinkRequest};
use quipu_testing::{Node, Rng, Wait, seeds};
use tokio::time::{sleep, timeout};

use crate::cluster::TIMEOUT;
use crate::testbed::{Link, Port, Testbed};
use crate::writers::{Writers, read_all};

const NODES: usize = 3;
const TOPIC: &str = "moving";
const LINK: &str = "other";
const PARTITIONS: u32 = 2;
const WRITERS: u32 = 4;
/// 100 ms for a round trip, and 1 % lost packets.
const WAN: Link = Link { loss: 10, duplication: 0, delay_us: (50_000, 50_000), bandwidth: 0 };
/// A line that needs half a minute for a megabyte.
const SLOW: Link = Link { loss: 0, bandwidth: 32_000, ..WAN };
/// The size of the topic for measurements.
const LARGE_BYTES: usize = 100_000_000;
const SMALL_BYTES: usize = 6_000_000;
const RECORD_BYTES: usize = 10_000;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    KillAll,
    Pause,
    Isolate,
    CutWan,
    PowerCut,
    FullDisk,
    /// The clock is wrong by up to an hour.
    ClockJump,
}

use Fault::*;

const FAULTS: &[Fault] = &[Kill, KillAll, Pause, Isolate, CutWan, PowerCut, FullDisk, ClockJump];
/// Maximum error of a clock.
const CLOCK_ERROR_MAX_MS: u64 = 3_600_000;

struct Clusters {
    testbed: Testbed,
    /// The nodes by host. The second half is the second cluster.
    nodes: Vec<Node>,
    clients: [Client; 2],
}

/// Runs the test with random faults for a time.
pub(crate) async fn run(seed: u64, time: Duration) -> Result<()> {
    let mut rng = Rng::new(seed);
    let mut clusters = Clusters::start(&mut rng).await?;
    let writers = Writers::start(&clusters.clients[0], TOPIC, WRITERS);
    let end = Instant::now() + time;
    let (mut moves, mut rounds) = (0, 0);
    while Instant::now() < end {
        rounds += 1;
        moves += clusters.run_round(&mut rng).await?;
        writers.check_progress().await?;
    }
    let sent = writers.stop().await?;
    clusters.wait_until_copied().await?;
    for client in &clusters.clients {
        check(&sent, &read_all(client, TOPIC).await?)?;
    }
    let records: usize = sent.values().map(Vec::len).sum();
    println!("{rounds} faults, {moves} moves: {records} records are in both clusters");
    Ok(())
}

/// Measures how long a new link needs for existing records, with 100 ms and 1 % lost packets.
pub(crate) async fn measure_long_distance() -> Result<()> {
    let clusters = Clusters::start(&mut Rng::new(1)).await?;
    let time = clusters.copy_new_topic(4, LARGE_BYTES).await?;
    let rate = LARGE_BYTES as f64 * 8.0 / 1e6 / time.as_secs_f64();
    println!("{} MB in {time:?}: {rate:.0} Mbit/s", LARGE_BYTES / 1_000_000);
    Ok(())
}

/// Copies a topic with many partitions over a slow line, and reads it over such a line.
pub(crate) async fn copy_over_slow_line() -> Result<()> {
    let clusters = Clusters::start(&mut Rng::new(1)).await?;
    clusters.set_wan(SLOW);
    let time = clusters.copy_new_topic(60, SMALL_BYTES).await?;
    println!("{} MB in {time:?}", SMALL_BYTES / 1_000_000);
    for host in 0..NODES {
        clusters.testbed.set_link(Port::Host(host), Port::Clients, SLOW);
    }
    let started = Instant::now();
    let servers = clusters.nodes[..NODES].iter().map(|node| node.addresses.clients.to_string());
    let config =
        ClientConfig { silence_max: Duration::from_secs(15), ..ClientConfig::new(servers) };
    let client = Client::new(config)?;
    let mut consumer = client.consumer(ConsumerConfig::new("large", OffsetSpec::Earliest));
    for n in 0..100 {
        let next = timeout(2 * TIMEOUT, consumer.next()).await;
        next.with_context(|| format!("no progress after {n} records"))??;
    }
    println!("100 records read in {:?}", started.elapsed());
    Ok(())
}

impl Clusters {
    /// Creates a topic in the first cluster, and waits for the copy in the second one.
    async fn copy_new_topic(&self, partitions: u32, bytes: usize) -> Result<Duration> {
        let [first, second] = &self.clients;
        first.create_topic(NewTopic::new("large").partitions(partitions)).await?;
        let producer = first.producer(ProducerConfig::new("large")).await?;
        let value = vec![b'x'; RECORD_BYTES];
        let started = Instant::now();
        for _ in 0..bytes / value.len() {
            let record = ProducerRecord { value: Some(&value), ..ProducerRecord::default() };
            drop(producer.send(&record).await?);
        }
        producer.flush().await;
        let mut copied = 0;
        while copied < (bytes / value.len()) as u64 {
            let poll = async || {
                let link = second.describe_link(LINK).await?;
                let copies = link.partitions.iter().filter(|copy| copy.topic == "large");
                let records: u64 = copies.map(|copy| copy.end_offset).sum();
                ensure!(records > copied, "{link:?}");
                Ok(records)
            };
            copied = Wait::with_limit("progress of the copy", 2 * TIMEOUT).until(poll).await?;
        }
        Ok(started.elapsed())
    }

    async fn start(rng: &mut Rng) -> Result<Self> {
        let testbed = Testbed::new(2 * NODES, rng.next()).await?;
        let mut nodes: Vec<_> = (0..2 * NODES)
            .map(|host| {
                let mut node = testbed.create_node(host, (host % NODES) as u64 + 1);
                node.log_path = testbed.root().join(format!("host-{host}.log"));
                node
            })
            .collect();
        for cluster in nodes.chunks_mut(NODES) {
            let seeds = seeds(cluster.iter());
            cluster.iter_mut().for_each(|node| node.seeds.clone_from(&seeds));
        }
        let client = |nodes: &[Node]| {
            let servers = nodes.iter().map(|node| node.addresses.clients.to_string());
            Client::new(ClientConfig::new(servers))
        };
        let clients = [client(&nodes[..NODES])?, client(&nodes[NODES..])?];
        let mut clusters = Self { testbed, nodes, clients };
        clusters.recover().await?;
        clusters.clients[0].create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await?;
        for (other, client) in [1, 0].into_iter().zip(&clusters.clients) {
            let nodes = &clusters.nodes[other * NODES..][..NODES];
            let link = CreateLinkRequest {
                name: LINK.to_owned(),
                servers: nodes.iter().map(|node| node.addresses.clients.to_string()).collect(),
                topics: vec!["*".to_owned()],
                ..CreateLinkRequest::default()
            };
            client.create_link(link).await?;
        }
        clusters.wait_until_copied().await?;
        Ok(clusters)
    }

    /// Injects a fault, tries to move the topic meanwhile, and moves it after the end of the fault.
    /// Returns the number of moves.
    async fn run_round(&mut self, rng: &mut Rng) -> Result<u64> {
        let fault = *rng.pick(FAULTS).expect("there are faults");
        let host = rng.below(2 * NODES as u64) as usize;
        println!("{fault:?} on host {host}");
        self.inject(fault, host, rng)?;
        sleep(Duration::from_millis(rng.below(1_500))).await;
        let mut moves = 0;
        if rng.chance(700) {
            // The cluster that has the topic rejects the request.
            let next = rng.below(2) as usize;
            let moved =
                timeout(Duration::from_secs(5), self.clients[next].promote_link(promotion()));
            moves += u64::from(matches!(moved.await, Ok(Ok(_))));
        }
        self.recover().await?;
        self.wait_until_copied().await?;
        let next = 1 - self.primary().await?;
        let wait = Wait::with_limit(&format!("the move to cluster {next}"), TIMEOUT);
        while let Err(error) = self.clients[next].promote_link(promotion()).await {
            if self.primary().await.is_ok_and(|primary| primary == next) {
                break;
            }
            wait.pause(error).await?;
        }
        Ok(moves + 1)
    }

    fn inject(&mut self, fault: Fault, host: usize, rng: &mut Rng) -> Result<()> {
        let first = host / NODES * NODES;
        match fault {
            Kill => self.nodes[host].kill(),
            KillAll => self.nodes[first..][..NODES].iter_mut().for_each(Node::kill),
            Pause => self.nodes[host].suspend(),
            Isolate => {
                for other in (0..2 * NODES).filter(|other| *other != host) {
                    self.set_link(host, other, Link::DOWN);
                }
            }
            CutWan => self.set_wan(Link::DOWN),
            PowerCut => {
                self.testbed.cut_power(host, rng)?;
                self.nodes[host].kill();
                self.testbed.restore_power(host)?;
            }
            FullDisk => self.testbed.fill_disk(host)?,
            ClockJump => {
                let offset_ms =
                    rng.between(0, 2 * CLOCK_ERROR_MAX_MS) as i64 - CLOCK_ERROR_MAX_MS as i64;
                self.testbed.control(host).set_clock_offset(offset_ms);
            }
        }
        Ok(())
    }

    fn set_link(&self, host: usize, other: usize, link: Link) {
        self.testbed.set_link(Port::Host(host), Port::Host(other), link);
        self.testbed.set_link(Port::Host(other), Port::Host(host), link);
    }

    fn set_wan(&self, link: Link) {
        for host in 0..NODES {
            (NODES..2 * NODES).for_each(|other| self.set_link(host, other, link));
        }
    }

    /// Ends all faults, and waits until both clusters are healthy.
    async fn recover(&mut self) -> Result<()> {
        self.testbed.clear();
        self.set_wan(WAN);
        for (host, node) in self.nodes.iter_mut().enumerate() {
            self.testbed.free_disk(host)?;
            if node.is_running() {
                node.resume();
            } else {
                // A full disk can end a node.
                node.take_exit_status();
                node.start();
            }
        }
        let ids: Vec<_> = (1..=NODES as u64).collect();
        for node in &self.nodes {
            let wait = Wait::with_limit("healthy clusters", TIMEOUT);
            wait.until(async || node.check_health(&ids).await).await?;
        }
        Ok(())
    }

    /// Returns the index of the cluster that accepts records.
    async fn primary(&self) -> Result<usize> {
        // The call has no effect.
        let [first, second] = &self.clients;
        let calls =
            [first.delete_records(TOPIC, 0, 0).await, second.delete_records(TOPIC, 0, 0).await];
        match calls {
            [Ok(_), Err(_)] => Ok(0),
            [Err(_), Ok(_)] => Ok(1),
            [Ok(_), Ok(_)] => bail!("both clusters accept records"),
            [first, second] => bail!("no cluster accepts records: {first:?} {second:?}"),
        }
    }

    /// Waits until one cluster accepts records, and the other one has copied them.
    async fn wait_until_copied(&self) -> Result<()> {
        let is_copied = async || {
            let primary = self.primary().await?;
            let link = self.clients[1 - primary].describe_link(LINK).await?;
            let live = link.partitions.iter().filter(|copy| copy.state() == MirrorState::Live);
            ensure!(live.count() as u32 == PARTITIONS, "{link:#?}");
            let latest = |client: &Client| {
                let client = client.clone();
                async move { client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await }
            };
            let ends = latest(&self.clients[primary]).await?;
            let copied = latest(&self.clients[1 - primary]).await?;
            // The primary can have got more records in the meantime.
            let lag = |(end, copy): (u64, u64)| end.saturating_sub(copy);
            let pairs = ends.iter().zip(&copied).map(|(end, copy)| (end.offset, copy.offset));
            ensure!(pairs.map(lag).sum::<u64>() < 1_000, "{ends:?} {copied:?}");
            Ok(())
        };
        Wait::with_limit("the copy of the topic", TIMEOUT).until(is_copied).await
    }
}

fn promotion() -> PromoteLinkRequest {
    PromoteLinkRequest { name: LINK.to_owned(), ..PromoteLinkRequest::default() }
}

/// Checks that the records of each writer are complete, unique and in order.
fn check(sent: &BTreeMap<u32, Vec<u64>>, read: &BTreeMap<u32, Vec<u64>>) -> Result<()> {
    for (writer, sent) in sent {
        let read = read.get(writer).context("all records of a writer are missing")?;
        let difference = sent.iter().zip(read).position(|(sent, read)| sent != read);
        let difference = difference.unwrap_or(sent.len().min(read.len()));
        ensure!(
            sent == read,
            "writer {writer} sent {} records, but {} were read; they differ from number {difference} \
             on: {:?}",
            sent.len(),
            read.len(),
            &read[difference.saturating_sub(3)..read.len().min(difference + 10)]
        );
    }
    Ok(())
}
