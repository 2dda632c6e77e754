//! Transactional producers that have lost their coordinator, or their way to it.

use std::time::Duration;

use quipu::client::NewTopic;
use quipu::kafka::messages::apis::{Api, ApiVersionsRequest, ApiVersionsResponse};
use quipu::kafka::messages::groups::{FindCoordinatorRequest, FindCoordinatorResponse};
use quipu_testing::kafka::Client;
use tokio::time::sleep;

use super::TOPIC;
use super::classic::Member;
use super::transactions::Producer;
use crate::load_balancer;
use crate::standby::{Pair, values};

const TIMEOUT_MS: i32 = 60_000;
const COORDINATOR_NOT_AVAILABLE: i16 = 15;
const ILLEGAL_GENERATION: i16 = 22;
const INVALID_TXN_STATE: i16 = 48;
const UNKNOWN_PRODUCER_ID: i16 = 59;
const JAVA: &str = "apache-kafka-java";
const LIBRDKAFKA: &str = "confluent-kafka-python";

async fn greet(client: &mut Client, software: &str) {
    let request = ApiVersionsRequest {
        client_software_name: software.to_owned(),
        client_software_version: "test".to_owned(),
    };
    client.call::<ApiVersionsResponse>(Api::ApiVersions, 3, &request).await.unwrap();
}

/// Each library needs UNKNOWN_PRODUCER_ID in another response.
#[apply(simulated)]
async fn a_lost_transaction_never_commits_and_its_client_gets_a_new_producer() {
    let mut pair = Pair::start(1).await;
    let mut producer = Producer::start(&pair.primary().addresses(), TIMEOUT_MS).await;
    let cases = [(LIBRDKAFKA, 0, UNKNOWN_PRODUCER_ID, 1), (JAVA, UNKNOWN_PRODUCER_ID, 0, 2)];
    for (software, at_add_offsets, at_abort, offset) in cases {
        producer.write("666").await;
        assert_eq!((producer.add_offsets().await, producer.hold(66).await), (0, 0));
        pair.settle().await;
        pair.fail_over().await;
        pair.settle().await;
        let nodes = pair.primary().addresses();
        producer.move_to(&nodes).await;
        greet(&mut producer.client, "kafka-python").await;
        assert_eq!(producer.add_partition().await, INVALID_TXN_STATE);
        assert_eq!(producer.add_offsets().await, INVALID_TXN_STATE);

        greet(&mut producer.client, software).await;
        assert_eq!(producer.add_offsets().await, at_add_offsets, "{software}");
        assert_eq!(producer.hold(66).await, ILLEGAL_GENERATION, "{software}");
        assert_eq!(producer.add_partition().await, UNKNOWN_PRODUCER_ID, "{software}");
        assert_eq!(producer.end(true).await, UNKNOWN_PRODUCER_ID, "{software}");
        assert_eq!(producer.end(false).await, at_abort, "{software}");
        assert_eq!(producer.end(true).await, UNKNOWN_PRODUCER_ID, "{software}");
        let mut member = Member::new(&nodes).await;
        assert!(member.committed().await < offset, "{software}");

        producer.renew().await;
        producer.write(&(99 + offset).to_string()).await;
        assert_eq!((producer.add_offsets().await, producer.hold(offset).await), (0, 0));
        assert_eq!(producer.end(true).await, 0);
        assert_eq!(member.committed().await, offset);
    }
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..102));
}

/// Two of the three nodes must ask the coordinator whether the offsets have arrived.
#[apply(simulated)]
async fn only_librdkafka_without_offsets_loses_its_connection() {
    let (cluster, _) = load_balancer::start().await;
    cluster.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    for node in cluster.addresses() {
        let mut producer = Producer::start(&cluster.addresses(), TIMEOUT_MS).await;
        producer.client = Client::connect(node).await.unwrap();
        for (software, has_offsets) in [(JAVA, false), (LIBRDKAFKA, true)] {
            greet(&mut producer.client, software).await;
            assert_eq!(producer.add_offsets().await, 0);
            if has_offsets {
                assert_eq!(producer.hold(0).await, 0);
            }
            sleep(Duration::from_secs(5)).await;
            assert_eq!(producer.end(true).await, 0, "{software} through {node}");
        }
        assert_eq!(producer.add_offsets().await, 0);
        assert!(producer.client.is_closed().await, "through {node}");
    }
}

#[apply(simulated)]
async fn librdkafka_learns_its_transaction_coordinator_a_second_after_it_has_connected() {
    let (_cluster, address) = load_balancer::start().await;
    for (software, key_type, first_code) in
        [(LIBRDKAFKA, 1, COORDINATOR_NOT_AVAILABLE), (LIBRDKAFKA, 0, 0), (JAVA, 1, 0)]
    {
        let mut client = Client::connect(address.parse().unwrap()).await.unwrap();
        greet(&mut client, software).await;
        let request = FindCoordinatorRequest { key: "a".into(), key_type, ..Default::default() };
        for code in [first_code, 0] {
            let found: FindCoordinatorResponse =
                client.call(Api::FindCoordinator, 2, &request).await.unwrap();
            assert_eq!(found.error_code, code, "{software}");
            sleep(Duration::from_secs(2)).await;
        }
    }
}
