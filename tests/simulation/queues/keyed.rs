//! Keyed queues whose topics get more partitions.

use std::time::Duration;

use quipu::client::{Client, GroupStart, OffsetSpec};
use quipu::proto::v1::{Delivery, GroupMode, NackRequest, ReceiveRequest};
use quipu_testing::queues::{
    QUEUE, TOPIC, ack, create_group, create_topic, next, receive_now, send_one, value,
};
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::{Channel, channel};
use quipu_testing::transactions::records;
use tokio::time::sleep;

use crate::cluster::Cluster;

/// Each has a partition of its own after the addition, but for a few.
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// Sends a record for each key.
async fn send_all(client: &Client, number: u32) {
    for key in KEYS {
        send_one(client, TOPIC, key, &format!("{key} {number}"), Duration::ZERO).await;
    }
}

/// Receives a record for each key.
async fn receive_all(client: &Client, number: u32) -> Vec<Delivery> {
    let mut jobs = Vec::new();
    for _ in KEYS {
        jobs.push(next(client, QUEUE).await);
    }
    jobs.sort_by_key(|job| value(job).to_owned());
    let values: Vec<_> = jobs.iter().map(value).collect();
    assert_eq!(values, KEYS.map(|key| format!("{key} {number}")));
    jobs
}

/// Waits for a record, and returns it if there is one.
async fn wait(client: &Client, wait_ms: u32) -> Option<Delivery> {
    let group = QUEUE.to_owned();
    let request = ReceiveRequest { group, wait_ms: Some(wait_ms), ..ReceiveRequest::default() };
    client.call(request).await.unwrap().deliveries.pop()
}

#[apply(simulated)]
async fn records_wait_for_earlier_ones_of_their_key_in_former_partitions() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client();
    create_topic(&client, 1, 2).await;
    create_group(&client, QUEUE, GroupMode::KeyedQueue).await;
    send_all(&client, 1).await;
    let first = receive_all(&client, 1).await;
    // The queue has not read this record when the partitions are added.
    send_one(&client, TOPIC, "a", "a 2", Duration::ZERO).await;
    client.add_partitions(TOPIC, 5).await.unwrap();
    send_all(&client, 3).await;
    assert_eq!(wait(&client, 1_500).await, None, "all earlier records are with workers");

    // A dead letter does not hold up its key.
    let receipts = vec![first[1].receipt.clone()];
    let rejected = NackRequest { receipts, dead_letter: true, ..NackRequest::default() };
    client.call(rejected).await.unwrap();
    assert_eq!(value(&next(&client, QUEUE).await), "b 3");
    ack(&client, &first[0]).await;
    let second = next(&client, QUEUE).await;
    assert_eq!(value(&second), "a 2");
    assert_eq!(receive_now(&client, QUEUE).await, None);
    ack(&client, &second).await;
    assert_eq!(value(&next(&client, QUEUE).await), "a 3");
    ack(&client, &first[2]).await;
    assert_eq!(value(&next(&client, QUEUE).await), "c 3");
}

#[apply(simulated)]
async fn a_queue_that_begins_again_keeps_the_order_of_former_partitions() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, GroupMode::KeyedQueue).await;
    send_all(&client, 1).await;
    client.add_partitions(TOPIC, 5).await.unwrap();
    send_all(&client, 2).await;
    for _ in 0..2 {
        for number in [1, 2] {
            for job in receive_all(&client, number).await {
                ack(&client, &job).await;
            }
        }
        let start = GroupStart::At(OffsetSpec::Earliest);
        client.reset_offsets(QUEUE, vec![], start, false).await.unwrap();
    }
}

#[apply(simulated)]
async fn a_node_that_was_frozen_during_an_addition_places_keys_by_the_new_partitions() {
    let cluster = Cluster::start(3).await;
    let client = cluster.nodes[0].client();
    create_topic(&client, 1, 3).await;
    let keys = KEYS.map(str::to_owned);
    let place = async |mut node: LogServiceClient<Channel>| loop {
        if let Ok(stored) = node.produce(records(TOPIC, None, &keys)).await {
            break Vec::from_iter(stored.into_inner().positions.iter().map(|at| at.partition));
        }
    };
    let [first, third] = [0, 2].map(|n| LogServiceClient::new(channel(cluster.nodes[n].address())));
    for count in [2, 4, 8] {
        place(third.clone()).await;
        cluster.nodes[2].suspend();
        sleep(Duration::from_secs(4)).await;
        client.add_partitions(TOPIC, count).await.unwrap();
        let expected = place(first.clone()).await;
        // The request waits in the socket, so that the node gets it before the news of the
        // addition.
        let resume = async {
            sleep(Duration::from_millis(100)).await;
            cluster.nodes[2].resume();
        };
        assert_eq!(tokio::join!(place(third.clone()), resume).0, expected);
    }
}

#[apply(simulated)]
async fn a_record_that_always_returns_keeps_no_other_key_waiting() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, GroupMode::KeyedQueue).await;
    send_one(&client, TOPIC, "a", "bad", Duration::ZERO).await;
    for round in 0..4 {
        let job = next(&client, QUEUE).await;
        if value(&job) == "good" {
            return;
        }
        if round == 0 {
            send_one(&client, TOPIC, "b", "good", Duration::ZERO).await;
        }
        let nack = NackRequest {
            receipts: vec![job.receipt],
            retry_after_ms: Some(0),
            postpone: true,
            ..Default::default()
        };
        client.call(nack).await.unwrap();
    }
    panic!("the other key is not delivered");
}
