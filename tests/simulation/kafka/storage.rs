//! Kafka clients and the disks of the servers: deleted segments and full disks.

use quipu::client::NewTopic;
use quipu::kafka::messages::apis::{Api, ApiVersionsRequest, ApiVersionsResponse};
use quipu::kafka::messages::records::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, InitProducerIdRequest,
    InitProducerIdResponse, ProduceResponse,
};
use quipu_testing::kafka::{Client, batch, fetch, produce};
use quipu_testing::noise;
use quipu_testing::wait_for;

use super::{BATCHES, RECORDS, TOPIC, connect_to_leader, read_all, start, store_all, values_of};
use crate::cluster::Cluster;

const RECORD_BYTES: usize = 256 << 10;
/// More than the first segment has.
const LARGE: usize = 72;
/// The limit of the data that was sent before the client reads it.
const SENT_BYTES_MAX: usize = 6 << 20;

/// Returns a request for all records from an offset on.
fn fetch_all(topic: &str, fetch_offset: i64) -> FetchRequest {
    let partition =
        FetchPartition { fetch_offset, partition_max_bytes: i32::MAX, ..FetchPartition::default() };
    let topic =
        FetchTopic { topic: topic.to_owned(), partitions: vec![partition], ..Default::default() };
    FetchRequest { max_bytes: i32::MAX, topics: vec![topic], ..FetchRequest::default() }
}

#[apply(simulated)]
async fn a_slow_client_gets_records_whose_segments_are_deleted() {
    let cluster = Cluster::start_with(1, |config| config.storage.segment_bytes = 16 << 20).await;
    let grpc = cluster.client();
    let topic = grpc.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let log = &topic.partitions[0].log_id;
    let mut client = connect_to_leader(&cluster.addresses()).await;
    let filler = noise(RECORD_BYTES - 4);
    let value = |n: usize| format!("{n:04}{filler}");
    for n in 0..LARGE {
        let request = produce(TOPIC, batch(&[value(n)], None));
        let stored: ProduceResponse = client.call(Api::Produce, 9, &request).await.unwrap();
        assert_eq!(stored.responses[0].partition_responses[0].error_code, 0);
    }
    // A response ends at the first record that is not in memory.
    wait_for("a large response", async || {
        let response: FetchResponse =
            client.call(Api::Fetch, 12, &fetch_all(TOPIC, 0)).await.unwrap();
        let records = response.responses[0].partitions[0].records.as_ref().unwrap();
        (records.len() > 2 * SENT_BYTES_MAX).then_some(())
    })
    .await;
    // The server cannot send all of the response before the client reads it.
    client.send(Api::Fetch, 12, &fetch_all(TOPIC, 0)).await.unwrap();
    client.wait_for_response().await;
    grpc.delete_records(TOPIC, 0, LARGE as u64).await.unwrap();
    wait_for("the deletion of segments", async || cluster.nodes[0].segments(log).len() == 1).await;
    let response: FetchResponse = client.receive(Api::Fetch, 12).await.unwrap();
    let mut records = response.responses[0].partitions[0].records.clone().unwrap();
    let mut count = 0;
    while !records.is_empty() {
        let len = 12 + u32::from_be_bytes(records[8..12].try_into().unwrap()) as usize;
        let found = values_of(&records.split_to(len));
        assert!(found == [value(count)], "record {count} has changed");
        count += 1;
    }
    assert!(count * RECORD_BYTES > SENT_BYTES_MAX, "the client got only {count} records");
    assert_eq!(fetch(&mut client, TOPIC, 0).await.unwrap().error_code, 1);
}

#[apply(simulated)]
async fn producers_wait_while_all_disks_are_full() {
    let (nodes, addresses) = start().await;
    nodes.client().create_topic(NewTopic::new("other").partitions(1)).await.unwrap();
    let mut client = Client::connect(addresses[0]).await.unwrap();
    let request = InitProducerIdRequest::default();
    let producer: InitProducerIdResponse =
        client.call(Api::InitProducerId, 4, &request).await.unwrap();
    let (full, filled) = tokio::sync::oneshot::channel();
    let mut full = Some(full);
    let fill = || {
        nodes.running().for_each(|node| node.disk.fill());
        full.take().expect("the disks are filled once").send(()).unwrap();
    };
    let storing = store_all(&addresses, producer.producer_id, fill);
    let freeing = async {
        filled.await.unwrap();
        let record = produce("other", batch(&[String::new()], None));
        let refused = async || {
            for address in &addresses {
                let mut client = Client::connect(*address).await.ok()?;
                let response: ProduceResponse = client.call(Api::Produce, 9, &record).await.ok()?;
                if response.responses[0].partition_responses[0].error_code == 56 {
                    return Some(());
                }
            }
            None
        };
        wait_for("a refusal", refused).await;
        nodes.running().for_each(|node| node.disk.repair());
    };
    let (offsets, ()) = tokio::join!(storing, freeing);
    let expected: Vec<_> = (0..BATCHES).map(|n| (n * RECORDS) as i64).collect();
    assert_eq!(offsets, expected);
    let expected: Vec<_> = (0..BATCHES * RECORDS).map(|n| n.to_string()).collect();
    let mut client = connect_to_leader(&addresses).await;
    assert!(read_all(&mut client, expected.len() as i64).await == expected);
}

/// kafkajs, which uses version 7, gives the sequence number of a failed batch to other records.
#[apply(simulated)]
async fn kafkajs_gets_no_acknowledgement_for_the_sequence_number_of_a_deleted_batch() {
    let cluster = Cluster::start_with(1, |config| config.storage.segment_bytes = 16 << 20).await;
    let grpc = cluster.client();
    let topic = grpc.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let log = &topic.partitions[0].log_id;
    let mut client = Client::connect_unnamed(cluster.nodes[0].address()).await.unwrap();
    for _ in 0..2 {
        assert_eq!(send_first_batch(&mut client, 7, "first").await, (0, 0));
    }
    for _ in 0..LARGE {
        let request = produce(TOPIC, batch(&[noise(RECORD_BYTES)], None));
        let stored: ProduceResponse = client.call(Api::Produce, 9, &request).await.unwrap();
        assert_eq!(stored.responses[0].partition_responses[0].error_code, 0);
    }
    grpc.delete_records(TOPIC, 0, LARGE as u64 + 1).await.unwrap();
    wait_for("the deletion of segments", async || cluster.nodes[0].segments(log).len() == 1).await;
    assert_eq!(send_first_batch(&mut client, 7, "other").await, (45, -1));

    // The retries of other clients succeed.
    assert_eq!(send_first_batch(&mut client, 9, "first").await, (0, 0));
    let greeting = ApiVersionsRequest::default();
    let _: ApiVersionsResponse = client.call(Api::ApiVersions, 0, &greeting).await.unwrap();
    assert_eq!(send_first_batch(&mut client, 7, "first").await, (0, 0));
}

/// Sends a record with the sequence number 0. Returns the error code and the offset.
async fn send_first_batch(client: &mut Client, version: i16, value: &str) -> (i16, i64) {
    let request = produce(TOPIC, batch(&[value.to_owned()], Some((7, 0))));
    let stored: ProduceResponse = client.call(Api::Produce, version, &request).await.unwrap();
    let stored = &stored.responses[0].partition_responses[0];
    (stored.error_code, stored.base_offset)
}
