//! Kafka consumers with `client.rack`, which read from the follower in their rack.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quipu::client::{ConsumerConfig, Event, OffsetSpec};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, MetadataResponse, PartitionData,
};
use quipu_testing::kafka::{Client, batch, metadata_of};
use quipu_testing::leader;
use quipu_testing::wait_for;
use quipu_testing::workloads::clients::Shared;
use tokio::time::{sleep, timeout};

use super::transactions::Producer;
use super::{TOPIC, batches, records_of, store};
use crate::cluster::Cluster;
use crate::kernel;

const OFFSET_OUT_OF_RANGE: i16 = 1;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads partition 0 as Kafka's consumers do: from the leader, or from the follower that the leader
/// names, until an error.
struct Consumer {
    nodes: Vec<SocketAddr>,
    topic: &'static str,
    rack: String,
    /// The connection to a broker, with the broker's id.
    broker: Option<(i32, Client)>,
    /// The follower that the leader has named.
    preferred: Option<i32>,
    position: i64,
    records: Vec<(i64, Bytes)>,
    /// The id of the broker that sent the last record.
    last_sender: Option<i32>,
    /// The number of records that came from followers.
    from_followers: usize,
}

impl Consumer {
    fn new(nodes: Vec<SocketAddr>, topic: &'static str, rack: &str) -> Self {
        let rack = rack.to_owned();
        Self {
            nodes,
            topic,
            rack,
            broker: None,
            preferred: None,
            position: 0,
            records: Vec::new(),
            last_sender: None,
            from_followers: 0,
        }
    }

    /// Makes one request. A consumer would reset its offset after `OFFSET_OUT_OF_RANGE`, so that
    /// error fails the test.
    async fn poll(&mut self) {
        let fetched = timeout(REQUEST_TIMEOUT, self.fetch()).await.ok().and_then(Result::ok);
        let code = fetched.as_ref().map(|data| data.error_code);
        assert_ne!(
            code,
            Some(OFFSET_OUT_OF_RANGE),
            "at {}, from {:?}",
            self.position,
            self.preferred
        );
        let Some(data) = fetched.filter(|data| data.error_code == 0) else {
            self.broker = None;
            self.preferred = None;
            return sleep(Duration::from_millis(50)).await;
        };
        if data.preferred_read_replica >= 0 {
            self.broker = None;
            self.preferred = Some(data.preferred_read_replica);
        }
        for batch in batches(data.records.unwrap_or_default()) {
            let known = self.records.len();
            // A control batch stands for offsets without records.
            let is_control = batch[22] & 0x20 != 0;
            self.records.extend(
                records_of(&batch)
                    .into_iter()
                    .filter(|(offset, _)| !is_control && *offset >= self.position),
            );
            if self.records.len() > known {
                self.last_sender = self.broker.as_ref().map(|(id, _)| *id);
            }
            self.from_followers += self.preferred.map_or(0, |_| self.records.len() - known);
            let last_delta = i32::from_be_bytes(batch[23..27].try_into().unwrap());
            self.position =
                i64::from_be_bytes(batch[..8].try_into().unwrap()) + i64::from(last_delta) + 1;
        }
    }

    async fn fetch(&mut self) -> io::Result<PartitionData> {
        if self.broker.is_none() {
            self.broker = Some(self.connect().await?);
        }
        let partition = FetchPartition {
            fetch_offset: self.position,
            partition_max_bytes: 1 << 20,
            ..Default::default()
        };
        let topic = FetchTopic {
            topic: self.topic.to_owned(),
            partitions: vec![partition],
            ..Default::default()
        };
        let rack_id = self.rack.clone();
        let request = FetchRequest {
            max_wait_ms: 500,
            min_bytes: 1,
            topics: vec![topic],
            rack_id,
            ..Default::default()
        };
        let (_, client) = self.broker.as_mut().unwrap();
        let mut response: FetchResponse = client.call(Api::Fetch, 12, &request).await?;
        Ok(response.responses.remove(0).partitions.remove(0))
    }

    async fn connect(&self) -> io::Result<(i32, Client)> {
        let mut any = Client::connect(*kernel::rng().pick(&self.nodes).unwrap()).await?;
        let found: MetadataResponse = any.call(Api::Metadata, 12, &metadata_of(self.topic)).await?;
        let leader = found.topics[0].partitions.first().map(|partition| partition.leader_id);
        let broker =
            found.brokers.iter().find(|broker| Some(broker.node_id) == self.preferred.or(leader));
        let broker = broker.ok_or(io::ErrorKind::NotFound)?;
        let address = format!("{}:{}", broker.host, broker.port).parse().unwrap();
        Ok((broker.node_id, Client::connect(address).await?))
    }

    /// Reads until the consumer has these values. Returns the id of the broker that has sent the
    /// last value.
    async fn expect(&mut self, values: &[&str]) -> i32 {
        wait_for("the records", async || {
            self.poll().await;
            self.records.len() >= values.len()
        })
        .await;
        assert_eq!(self.records.iter().map(|(_, value)| value).collect::<Vec<_>>(), values);
        self.last_sender.unwrap()
    }
}

/// Reads a topic during faults. In the end, the records must be those that a gRPC client gets.
pub async fn read_and_compare(shared: Arc<Shared>, topic: &'static str, rack: &str, end: Instant) {
    let nodes = shared.servers();
    let mut consumer = Consumer::new(nodes, topic, rack);
    while Instant::now() < end {
        consumer.poll().await;
    }
    let mut over_grpc = shared.client().consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
    let mut stored = Vec::new();
    // The writers continue, so a later record arrives.
    loop {
        let Event::Record(record) = over_grpc.next().await.unwrap() else { panic!("a gap") };
        match record.partition {
            0 if record.offset as i64 >= consumer.position => break,
            0 => stored.push((record.offset as i64, record.value.unwrap_or_default())),
            _ => {}
        }
    }
    assert_eq!(consumer.records, stored, "in {rack}");
    println!("{rack}: {} of {} records came from followers", consumer.from_followers, stored.len());
}

/// Starts three nodes in three racks. Also returns the id of a follower, and a consumer in the
/// follower's rack.
async fn start() -> (Cluster, u64, Consumer) {
    let cluster =
        Cluster::start_with(3, |config| config.rack = format!("rack-{}", config.node_id)).await;
    cluster.create_topic(1, 3).await;
    store(&cluster.addresses(), &batch(&["first".to_owned()], None)).await;
    let follower = leader(&cluster.client(), TOPIC, 0).await % 3 + 1;
    let mut consumer = Consumer::new(cluster.addresses(), TOPIC, &format!("rack-{follower}"));
    consumer.expect(&["first"]).await;
    (cluster, follower, consumer)
}

#[apply(simulated)]
async fn a_follower_sends_neither_open_nor_aborted_transactions() {
    let (cluster, follower, mut consumer) = start().await;
    let mut producer = Producer::start(&cluster.addresses(), 60_000).await;
    for (value, commits) in [("aborted", false), ("committed", true)] {
        producer.write(value).await;
        consumer.poll().await;
        consumer.expect(&["first"]).await;
        assert_eq!(producer.end(commits).await, 0);
    }
    assert_eq!(consumer.expect(&["first", "committed"]).await, follower as i32);
}

#[apply(simulated)]
async fn a_follower_that_is_cut_off_sends_its_clients_to_the_leader() {
    let (mut cluster, follower, mut consumer) = start().await;
    let own = cluster.node(follower).host;
    for other in cluster.nodes.iter().filter(|node| node.id != follower) {
        kernel::network(|network| network.cut(other.host, own));
    }
    store(&cluster.addresses(), &batch(&["second".to_owned()], None)).await;
    // This client has read the second record already, which the follower lacks.
    let preferred = Some(follower as i32);
    Consumer {
        position: 2,
        preferred,
        ..Consumer::new(cluster.addresses(), TOPIC, &consumer.rack)
    }
    .poll()
    .await;
    consumer.expect(&["first", "second"]).await;
}

#[apply(simulated)]
async fn a_client_in_an_unknown_rack_reads_from_the_leader() {
    let (cluster, _, _) = start().await;
    let mut consumer = Consumer::new(cluster.addresses(), TOPIC, "elsewhere");
    assert_eq!(consumer.expect(&["first"]).await as u64, leader(&cluster.client(), TOPIC, 0).await);
}
