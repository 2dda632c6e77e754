//! Two clusters with a long or slow line between them, on which real TCP has to keep a link going.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use quipu::client::{
    Client, ClientConfig, ConsumerConfig, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord,
};
use quipu::proto::v1::CreateLinkRequest;
use quipu_testing::{Node, Wait, noise, seeds};
use tokio::time::timeout;

use super::cluster::TIMEOUT;
use super::testbed::{Link, Port, Testbed};

const NODES: usize = 3;
const LINK: &str = "other";
/// 100 ms for a round trip, and 1 % lost packets.
const WAN: Link = Link { loss: 10, duplication: 0, delay_us: (50_000, 50_000), bandwidth: 0 };
/// A line that needs half a minute for a megabyte.
const SLOW: Link = Link { loss: 0, bandwidth: 32_000, ..WAN };
/// The size of the topic for measurements.
const LARGE_BYTES: usize = 100_000_000;
const SMALL_BYTES: usize = 6_000_000;
const RECORD_BYTES: usize = 10_000;

struct Clusters {
    testbed: Testbed,
    /// The nodes by host. The second half is the second cluster.
    nodes: Vec<Node>,
    clients: [Client; 2],
}

/// Measures how long a new link needs for existing records, with 100 ms and 1 % lost packets.
pub(crate) async fn measure_long_distance() -> Result<()> {
    let clusters = Clusters::start().await?;
    let time = clusters.copy_new_topic(4, LARGE_BYTES).await?;
    let rate = LARGE_BYTES as f64 * 8.0 / 1e6 / time.as_secs_f64();
    println!("{} MB in {time:?}: {rate:.0} Mbit/s", LARGE_BYTES / 1_000_000);
    Ok(())
}

/// Copies a topic with many partitions over a slow line, and reads it over such a line.
pub(crate) async fn copy_over_slow_line() -> Result<()> {
    let clusters = Clusters::start().await?;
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
        let started = Instant::now();
        for _ in 0..bytes / RECORD_BYTES {
            let value = noise(RECORD_BYTES).into_bytes();
            let record = ProducerRecord { value: Some(&value), ..ProducerRecord::default() };
            drop(producer.send(&record).await?);
        }
        producer.flush(Duration::MAX).await.unwrap();
        let mut copied = 0;
        while copied < (bytes / RECORD_BYTES) as u64 {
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

    async fn start() -> Result<Self> {
        let testbed = Testbed::new(2 * NODES, 1).await?;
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
        clusters.set_wan(WAN);
        clusters.nodes.iter_mut().for_each(Node::start);
        for node in &clusters.nodes {
            let wait = Wait::with_limit("healthy clusters", TIMEOUT);
            wait.until(async || node.check_health(&[1, 2, 3]).await).await?;
        }
        let origin = clusters.nodes[..NODES].iter().map(|node| node.addresses.clients.to_string());
        let link = CreateLinkRequest {
            name: LINK.to_owned(),
            servers: origin.collect(),
            topics: vec!["*".to_owned()],
            ..CreateLinkRequest::default()
        };
        clusters.clients[1].create_link(link).await?;
        Ok(clusters)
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
}
