//! Kafka clients that cannot choose a node, because all nodes advertise the address of a load
//! balancer.

use std::time::Duration;

use quipu::client::NewTopic;
use quipu::kafka::messages::admin::{DescribeLogDirsRequest, DescribeLogDirsResponse};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, MetadataResponse,
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse,
};
use quipu_testing::kafka::{Client, batch, metadata_of, produce, settle};
use quipu_testing::wait_for;
use tokio::time::{Instant, timeout};

use super::classic::Member as ClassicMember;
use super::consumer::Member;
use super::{TOPIC, find_offset, nine_records, store};
use crate::cluster::Cluster;
use crate::load_balancer;

const PARTITIONS: i32 = 6;

/// Starts three nodes with one address, and the topic. Returns a connection to each node, and the
/// address.
async fn start() -> (Cluster, Vec<Client>, String) {
    let (cluster, address) = load_balancer::start().await;
    let admin = cluster.client();
    admin.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS as u32)).await.unwrap();
    let mut clients = Vec::new();
    for node in cluster.addresses() {
        clients.push(Client::connect(node).await.unwrap());
    }
    (cluster, clients, address)
}

/// Returns a request that stores a record in each partition.
fn produce_to_all(number: i32) -> ProduceRequest {
    let records = Some(batch(&[number.to_string()], Some((7, number))));
    let partition = |index| PartitionProduceData { index, records: records.clone() };
    let mut request = produce(TOPIC, bytes::Bytes::new());
    request.topic_data[0].partition_data = (0..PARTITIONS).map(partition).collect();
    request
}

fn fetch_of_all(fetch_offset: i64, max_wait_ms: i32) -> FetchRequest {
    let partition = |partition| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    };
    let partitions = (0..PARTITIONS).map(partition).collect();
    let topics = vec![FetchTopic { topic: TOPIC.to_owned(), partitions, ..FetchTopic::default() }];
    FetchRequest { max_wait_ms, min_bytes: 1, topics, ..FetchRequest::default() }
}

/// Reads all partitions from an offset on. Returns the number of those that have records.
async fn fetch(client: &mut Client, fetch_offset: i64, max_wait_ms: i32) -> usize {
    let request = fetch_of_all(fetch_offset, max_wait_ms);
    let found: FetchResponse = client.call(Api::Fetch, 12, &request).await.unwrap();
    let [topic] = &found.responses[..] else { panic!("{found:?}") };
    assert_eq!(topic.partitions.len(), PARTITIONS as usize);
    assert!(topic.partitions.iter().all(|data| data.error_code == 0), "{found:?}");
    topic.partitions.iter().filter(|data| !data.records.as_ref().unwrap().is_empty()).count()
}

#[apply(simulated)]
async fn each_node_stores_and_reads_the_records_of_all_partitions() {
    let (_cluster, mut clients, address) = start().await;
    for client in &mut clients {
        // Only the node that has created the topic has waited for the leaders.
        let found = wait_for("the leaders", async || {
            let found: MetadataResponse =
                client.call(Api::Metadata, 12, &metadata_of(TOPIC)).await.unwrap();
            let topic = found.topics.first()?;
            let has_leaders = topic.error_code != 5
                && topic.partitions.iter().all(|partition| partition.error_code != 5);
            has_leaders.then_some(found)
        })
        .await;
        let [broker] = &found.brokers[..] else { panic!("{found:?}") };
        assert_eq!(
            (broker.node_id, format!("{}:{}", broker.host, broker.port)),
            (1, address.clone())
        );
        assert_eq!(found.controller_id, 1);
        for partition in &found.topics[0].partitions {
            assert_eq!((partition.error_code, partition.leader_id), (0, 1), "{partition:?}");
            assert_eq!(partition.replica_nodes, [1, 1, 1]);
        }
    }
    // The producer repeats each batch over another connection, and continues there.
    for number in 0..6 {
        for client in [number, number + 1] {
            let client = &mut clients[client as usize % 3];
            let request = produce_to_all(number);
            let store = async || {
                let stored: ProduceResponse = client.call(Api::Produce, 9, &request).await.unwrap();
                let stored = &stored.responses[0].partition_responses;
                let is_right = |stored: &PartitionProduceResponse| {
                    stored.error_code != 0 || stored.base_offset == i64::from(number)
                };
                assert!(stored.iter().all(is_right), "{stored:?}");
                stored.iter().map(|stored| stored.error_code).max().unwrap()
            };
            assert_eq!(settle(store).await, 0);
        }
    }
    for client in &mut clients {
        assert_eq!(fetch(client, 0, 0).await, PARTITIONS as usize);
        assert_eq!(find_offset(client, super::LATEST).await.unwrap().offset, 6);
        assert_eq!(find_offset(client, 0).await.unwrap().offset, 0);
        let request = DescribeLogDirsRequest::default();
        let dirs: DescribeLogDirsResponse =
            client.call(Api::DescribeLogDirs, 4, &request).await.unwrap();
        assert_eq!(dirs.results.len(), 3);
    }
    // The first record ends the wait, whichever node has it.
    let started = Instant::now();
    let [first, second, _] = &mut clients[..] else { unreachable!() };
    let store = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let _: ProduceResponse = second.call(Api::Produce, 9, &produce_to_all(6)).await.unwrap();
    };
    let (found, ()) = tokio::join!(fetch(first, 6, 25_000), store);
    assert!(found > 0 && started.elapsed() < Duration::from_secs(20));
}

#[apply(simulated)]
async fn the_members_of_a_group_can_use_each_node() {
    let (cluster, _, address) = start().await;
    let balanced = [address.parse().unwrap()];
    store(&balanced, &nine_records()).await;
    let joined = async {
        let mut classic = ClassicMember::new(&balanced).await;
        classic.join().await;
        for (node, offset) in cluster.addresses().into_iter().zip(5..) {
            classic.client = Client::connect(node).await.unwrap();
            assert_eq!((classic.heartbeat().await, classic.commit(offset).await), (0, 0));
            assert_eq!(classic.committed().await, offset);
        }
        classic.leave().await;
        let mut member = Member::new(&balanced).await;
        member.wait_for_partitions(PARTITIONS as usize).await;
        for node in cluster.addresses() {
            member.client = Client::connect(node).await.unwrap();
            assert_eq!((member.heartbeat().await, member.commit(0).await), (0, 0));
        }
    };
    timeout(Duration::from_secs(60), joined).await.unwrap();
}

/// The pings between nodes end the call to a paused node long before its time limit. The other
/// partitions wait for this call.
#[apply(simulated)]
async fn a_fetch_does_not_wait_for_a_paused_node_until_its_time_limit() {
    const CALL_LIMIT: Duration = Duration::from_secs(10);
    let mut cluster = Cluster::new(3);
    let address = cluster.node(1).address();
    cluster.nodes.iter_mut().for_each(|node| node.config.advertise = address.to_string());
    cluster.start_all().await;
    cluster.create_topic(PARTITIONS as u32, 3).await;
    let mut client = Client::connect(address).await.unwrap();
    let leaders = async || {
        let partitions = cluster.client().describe_topic(TOPIC).await.ok()?.partitions;
        let other = partitions.iter().map(|partition| partition.leader_id).max()?;
        (other > 1).then_some(other)
    };
    let paused = wait_for("a leader on another node", leaders).await;
    cluster.node(paused).suspend();
    let started = Instant::now();
    let _: FetchResponse = client.call(Api::Fetch, 12, &fetch_of_all(0, 0)).await.unwrap();
    assert!(started.elapsed() < CALL_LIMIT);
}

/// For version 7, which kafkajs uses, a node reads the stored batch from the leader.
#[apply(simulated)]
async fn each_node_acknowledges_a_retry_of_kafkajs() {
    let (_cluster, mut clients, _) = start().await;
    let request = produce_to_all(0);
    for client in &mut clients {
        wait_for("the acknowledgements", async || {
            let stored: ProduceResponse = client.call(Api::Produce, 7, &request).await.unwrap();
            let partitions = &stored.responses[0].partition_responses;
            partitions.iter().all(|one| one.error_code == 0 && one.base_offset == 0)
        })
        .await;
    }
}
