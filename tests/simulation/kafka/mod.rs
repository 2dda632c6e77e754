//! Kafka's protocol, and consumer groups that Kafka clients share with others.

mod admin;
pub mod classic;
mod consumer;
mod fields;
pub mod followers;
mod forwarding;
mod lost_producers;
pub mod members;
mod one_address;
mod share;
mod storage;
pub mod transactions;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quipu::batch::Record;
use quipu::client::{
    Append, ConsumerConfig, Event, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord,
};
use quipu::kafka::codec::Uuid;
use quipu::kafka::messages::admin::{CreatableTopic, CreateTopicsRequest, CreateTopicsResponse};
use quipu::kafka::messages::apis::{Api, ApiVersionsRequest, ApiVersionsResponse};
use quipu::kafka::messages::groups::{
    DescribeGroupsRequest, DescribeGroupsResponse, OffsetFetchRequest, OffsetFetchRequestGroup,
    OffsetFetchRequestTopics, OffsetFetchResponse,
};
use quipu::kafka::messages::records::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, InitProducerIdRequest,
    InitProducerIdResponse, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopic, MetadataResponse, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse, OffsetForLeaderPartition, OffsetForLeaderTopic,
    PartitionProduceData, ProduceRequest, ProduceResponse,
};
use quipu::types::now_ms;
use quipu_testing::kafka::{Client, batch, batch_of, fetch, leader, metadata_of, produce, sign};
use quipu_testing::tls::optional;
use quipu_testing::{http1, wait_for};
use serde_json::json;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::node::Node;

const TOPIC: &str = "orders";
/// Records of a batch.
const RECORDS: usize = 10;
const BATCHES: usize = 300;
/// The time that stands for the end of the log.
const LATEST: i64 = -1;
/// Unanswered batches of a producer, as in Java.
const IN_FLIGHT: usize = 5;

/// Starts three nodes with the topic. Also returns their addresses for clients.
async fn start() -> (Cluster, Vec<SocketAddr>) {
    let cluster = Cluster::start(3).await;
    cluster.create_topic(1, 3).await;
    let addresses = cluster.addresses();
    (cluster, addresses)
}

/// Connects to the leader of the topic, which any of the nodes knows, once it accepts requests.
pub async fn connect_to_leader(nodes: &[SocketAddr]) -> Client {
    let find = async || {
        for node in nodes {
            let Ok(mut client) = Client::connect(*node).await else { continue };
            let found = client.call(Api::Metadata, 12, &metadata_of(TOPIC)).await;
            let Ok(found): io::Result<MetadataResponse> = found else { continue };
            let Some(leader) = leader(&found) else { continue };
            let Ok(mut client) = Client::connect(leader).await else { continue };
            if find_offset(&mut client, LATEST).await.is_ok_and(|found| found.error_code != 6) {
                return Some(client);
            }
        }
        None
    };
    wait_for("a leader", find).await
}

/// Finds the first record of the topic with this time or a later one, for a consumer with
/// `read_committed`.
pub async fn find_offset(
    client: &mut Client,
    timestamp: i64,
) -> io::Result<ListOffsetsPartitionResponse> {
    find_offset_with(client, timestamp, 1).await
}

async fn find_offset_with(
    client: &mut Client,
    timestamp: i64,
    isolation_level: i8,
) -> io::Result<ListOffsetsPartitionResponse> {
    let partition = ListOffsetsPartition { timestamp, ..ListOffsetsPartition::default() };
    let topic = ListOffsetsTopic { name: TOPIC.to_owned(), partitions: vec![partition] };
    let request = ListOffsetsRequest { topics: vec![topic], isolation_level, ..Default::default() };
    let mut response: ListOffsetsResponse = client.call(Api::ListOffsets, 8, &request).await?;
    Ok(response.topics.remove(0).partitions.remove(0))
}

fn nine_records() -> Bytes {
    let values: Vec<_> = (0..9).map(|n| n.to_string()).collect();
    batch(&values, None)
}

/// Stores a batch as soon as the topic has a leader.
async fn store(nodes: &[SocketAddr], batch: &Bytes) {
    let request = produce(TOPIC, batch.clone());
    let store = async || {
        let mut client = connect_to_leader(nodes).await;
        let response: ProduceResponse = client.call(Api::Produce, 9, &request).await.ok()?;
        // The new leader may not be ready.
        (response.responses[0].partition_responses[0].error_code == 0).then_some(())
    };
    wait_for("the records", store).await;
}

/// Stores all batches with several requests in flight. After a failure, sends all unanswered
/// batches again, in order. Calls `kill` in the middle. Returns the offset of each batch.
async fn store_all(nodes: &[SocketAddr], producer: i64, mut kill: impl FnMut()) -> Vec<i64> {
    let mut offsets = Vec::new();
    let mut client = connect_to_leader(nodes).await;
    let mut unanswered = VecDeque::new();
    let mut next = 0;
    while offsets.len() < BATCHES {
        let mut step = async || -> io::Result<Option<i64>> {
            while unanswered.len() < IN_FLIGHT && next < BATCHES {
                let first = next * RECORDS;
                let values: Vec<_> = (first..first + RECORDS).map(|n| n.to_string()).collect();
                let batch = batch(&values, Some((producer, first as i32)));
                unanswered.push_back(batch.clone());
                next += 1;
                client.send(Api::Produce, 9, &produce(TOPIC, batch)).await?;
            }
            let response: ProduceResponse = client.receive(Api::Produce, 9).await?;
            let response = &response.responses[0].partition_responses[0];
            Ok((response.error_code == 0).then_some(response.base_offset))
        };
        if let Ok(Some(offset)) = step().await {
            unanswered.pop_front();
            offsets.push(offset);
            if offsets.len() == BATCHES / 3 {
                kill();
            }
            continue;
        }
        client = connect_to_leader(nodes).await;
        for batch in &unanswered {
            // If this fails, so does the next step.
            let _ = client.send(Api::Produce, 9, &produce(TOPIC, batch.clone())).await;
        }
    }
    offsets
}

/// Reads the first `end` values of partition 0 in Kafka's format.
pub async fn read_all(client: &mut Client, end: i64) -> Vec<String> {
    let mut values = Vec::new();
    while (values.len() as i64) < end {
        let data = fetch(client, TOPIC, values.len() as i64).await.unwrap();
        assert_eq!(data.error_code, 0);
        values.extend(batches(data.records.unwrap()).flat_map(|batch| values_of(&batch)));
    }
    values
}

/// Fetches once as a consumer does. Returns the offsets and values, and advances `offset`.
pub async fn poll(client: &mut Client, offset: &mut i64) -> Vec<(i64, Bytes)> {
    let data = fetch(client, TOPIC, *offset).await.unwrap();
    assert!(
        data.error_code == 0 || quipu_testing::kafka::RETRIABLE.contains(&data.error_code),
        "{data:?}"
    );
    let mut found = Vec::new();
    for batch in batches(data.records.unwrap_or_default()) {
        let is_control = batch[22] & 0x20 != 0;
        if !is_control {
            found.extend(records_of(&batch).into_iter().filter(|(at, _)| at >= offset));
        }
        let base_offset = i64::from_be_bytes(batch[..8].try_into().unwrap());
        let last_delta = i32::from_be_bytes(batch[23..27].try_into().unwrap());
        assert!(last_delta >= 0, "the batch at {base_offset} covers too many offsets");
        *offset = base_offset + i64::from(last_delta) + 1;
    }
    found
}

/// Returns the values of a batch as texts.
fn values_of(batch: &Bytes) -> Vec<String> {
    let text = |(_, value): (i64, Bytes)| String::from_utf8(value.into()).unwrap();
    records_of(batch).into_iter().map(text).collect()
}

/// Returns the offsets and values of a batch.
fn records_of(batch: &Bytes) -> Vec<(i64, Bytes)> {
    let base_offset = i64::from_be_bytes(batch[..8].try_into().unwrap());
    let mut records = &batch[61..];
    let mut found = Vec::new();
    while let Some((len, rest)) = varint(records) {
        let (record, after) = rest.split_at(len as usize);
        let (_time, rest) = varint(&record[1..]).unwrap();
        let (offset_delta, rest) = varint(rest).unwrap();
        let (key_len, rest) = varint(rest).unwrap();
        let (len, rest) = varint(&rest[key_len.max(0) as usize..]).unwrap();
        let value = Bytes::copy_from_slice(&rest[..len.max(0) as usize]);
        found.push((base_offset + i64::from(offset_delta), value));
        records = after;
    }
    found
}

/// Splits the records of a response into batches.
pub fn batches(mut records: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let len = u32::from_be_bytes(records.get(8..12)?.try_into().unwrap());
        Some(records.split_to(12 + len as usize))
    })
}

/// Reads a zigzag varint of up to five bytes.
fn varint(bytes: &[u8]) -> Option<(i32, &[u8])> {
    let end = bytes.iter().position(|byte| *byte < 0x80)? + 1;
    let value =
        bytes[..end].iter().rev().fold(0_u64, |value, byte| value << 7 | u64::from(byte & 0x7F));
    Some(((value >> 1) as i32 ^ -((value & 1) as i32), &bytes[end..]))
}

#[apply(simulated)]
async fn a_producer_loses_and_repeats_nothing_when_its_leader_is_killed() {
    let (mut nodes, addresses) = start().await;
    let mut client = Client::connect(addresses[0]).await.unwrap();
    let request = InitProducerIdRequest::default();
    let producer: InitProducerIdResponse =
        client.call(Api::InitProducerId, 4, &request).await.unwrap();
    let leader = quipu_testing::leader(&nodes.client(), TOPIC, 0).await;
    let offsets = store_all(&addresses, producer.producer_id, || nodes.node(leader).kill()).await;
    let expected: Vec<_> = (0..BATCHES).map(|n| (n * RECORDS) as i64).collect();
    assert_eq!(offsets, expected);

    let expected: Vec<_> = (0..BATCHES * RECORDS).map(|n| n.to_string()).collect();
    let mut client = connect_to_leader(&addresses).await;
    assert!(read_all(&mut client, expected.len() as i64).await == expected);
    let mut consumer = nodes.client().consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    for expected in &expected {
        let Event::Record(record) = consumer.next().await.unwrap() else { panic!("a gap") };
        assert_eq!(record.value.as_deref(), Some(expected.as_bytes()));
    }
}

/// The server closes the connection for each of these, and reserves no memory for them.
#[apply(simulated)]
async fn malformed_requests_close_the_connection() {
    let cluster = Cluster::start_with(1, |config| config.tls = optional()).await;
    let address = cluster.nodes[0].address();
    let header = |key: u8, version: u8| vec![0, key, 0, version, 0, 0, 0, 1, 0xFF, 0xFF];
    let with = |mut header: Vec<u8>, content: &[u8]| {
        header.extend(content);
        header
    };
    let requests = [
        vec![],
        vec![0, 3],
        header(4, 0),
        header(0, 99),
        header(3, 1),
        with(header(3, 1), &[0x7F, 0xFF, 0xFF, 0xFF]),
        with(header(3, 1), &[0, 0, 0, 1, 0, 9, b'x']),
        with(header(3, 1), &[0, 0, 0, 1, 0, 1, 0xFF]),
        vec![0, 3, 0, 1, 0, 0, 0, 1, 0x7F, 0xFF],
    ];
    for request in requests {
        let mut client = Client::connect(address).await.unwrap();
        client.send_raw(&request).await.unwrap();
        assert!(client.is_closed().await, "{request:?}");
    }
    // A request without batches that takes much memory while it waits for its result.
    let mut client = Client::connect(address).await.unwrap();
    let mut many = produce(TOPIC, Bytes::new());
    let partitions = &mut many.topic_data[0].partition_data;
    *partitions = vec![PartitionProduceData { index: 0, records: None }; 1_000];
    client.send(Api::Produce, 9, &many).await.unwrap();
    assert!(client.is_closed().await);
    // The length of a request that never comes. Its first byte is that of a Kafka client.
    let mut client = Client::connect(address).await.unwrap();
    let versions = ApiVersionsRequest::default();
    let known: ApiVersionsResponse = client.call(Api::ApiVersions, 0, &versions).await.unwrap();
    assert!(known.api_keys.iter().any(|api| (api.api_key, api.min_version) == (0, 0)));
    client.send(Api::ApiVersions, 99, &versions).await.unwrap();
    let older: ApiVersionsResponse = client.receive(Api::ApiVersions, 0).await.unwrap();
    assert_eq!((older.error_code, older.api_keys), (35, known.api_keys));
    for length in [u32::MAX, 1 << 30] {
        let mut client = Client::connect(address).await.unwrap();
        let _: ApiVersionsResponse = client.call(Api::ApiVersions, 0, &versions).await.unwrap();
        client.send_length(length).await;
        assert!(client.is_closed().await, "{length}");
    }
}

#[apply(simulated)]
async fn a_client_that_reads_no_responses_does_not_stop_the_others() {
    let cluster = Cluster::start_with(1, |config| config.limits.requests_in_flight_max = 50).await;
    let mut client = Client::connect(cluster.nodes[0].address()).await.unwrap();
    let send = async {
        loop {
            client.send(Api::Metadata, 12, &metadata_of(TOPIC)).await.unwrap();
        }
    };
    // The server stops to read.
    timeout(Duration::from_secs(3), send).await.unwrap_err();
    cluster.client().list_topics("").await.unwrap();
}

#[apply(simulated)]
async fn bad_batches_end_with_their_codes() {
    let (_cluster, addresses) = start().await;
    let mut client = connect_to_leader(&addresses).await;
    let good = batch(&["1".to_owned(), "2".to_owned()], None);
    let changed = |change: fn(&mut [u8])| {
        let mut batch = good.to_vec();
        change(&mut batch);
        produce(TOPIC, batch.into())
    };
    let transactional_id = Some("t".to_owned());
    store(&addresses, &good).await;
    let requests: [(i16, ProduceRequest); 11] = [
        (87, produce(TOPIC, Bytes::new())),
        (87, changed(|batch| batch[16] = 1)),
        (87, changed(|batch| batch[11] += 1)),
        (87, changed(|batch| (batch[60] = 3, sign(batch)).1)),
        (87, changed(|batch| (batch[22] = 0x20, sign(batch)).1)),
        (2, changed(|batch| batch[70] ^= 1)),
        (87, changed(|batch| (batch[22] = 0x10, sign(batch)).1)),
        (21, ProduceRequest { transactional_id, acks: 1, ..produce(TOPIC, good.clone()) }),
        (21, ProduceRequest { acks: 2, ..produce(TOPIC, good.clone()) }),
        (3, produce("unknown", good.clone())),
        (0, ProduceRequest { acks: 1, ..produce(TOPIC, good.clone()) }),
    ];
    for (n, (code, request)) in requests.iter().enumerate() {
        let response: ProduceResponse = client.call(Api::Produce, 9, request).await.unwrap();
        let response = &response.responses[0].partition_responses[0];
        assert_eq!(response.error_code, *code, "request {n}: {response:?}");
    }
    assert_eq!(read_all(&mut client, 4).await, ["1", "2", "1", "2"]);
    for (offset, code) in [(4, 0), (5, 1), (-1, 1)] {
        assert_eq!(fetch(&mut client, TOPIC, offset).await.unwrap().error_code, code, "{offset}");
    }
    // Without acknowledgements, only the end of the connection can report an error.
    let unanswered = |topic| ProduceRequest { acks: 0, ..produce(topic, good.clone()) };
    client.send(Api::Produce, 9, &unanswered(TOPIC)).await.unwrap();
    assert_eq!(read_all(&mut client, 6).await.len(), 6);
    client.send(Api::Produce, 9, &unanswered("unknown")).await.unwrap();
    assert!(client.is_closed().await);
}

/// The partition refuses a batch once, because an earlier one may be on its way.
#[apply(simulated)]
async fn a_producer_continues_although_the_partition_has_forgotten_it() {
    let (_cluster, addresses) = start().await;
    let mut client = connect_to_leader(&addresses).await;
    // The producer sends the next batch before it gets the response.
    assert_eq!(exchange(&mut client, &[(50, true), (51, true), (52, true)]).await, [19, 19, 19]);
    assert_eq!(exchange(&mut client, &[(50, true), (51, true), (52, true)]).await, [0, 0, 0]);
    assert_eq!(exchange(&mut client, &[(52, true), (53, true)]).await, [0, 0]);
    assert_eq!(read_all(&mut client, 4).await, ["50", "51", "52", "53"]);
}

/// Otherwise, the repeated batch looks like a copy, and is lost.
#[apply(simulated)]
async fn a_batch_waits_for_the_earlier_ones_although_the_producer_is_unknown() {
    let (_cluster, addresses) = start().await;
    let mut client = connect_to_leader(&addresses).await;
    // The first batch is still on its way to a former leader.
    assert_eq!(exchange(&mut client, &[(1, true)]).await, [19]);
    assert_eq!(exchange(&mut client, &[(0, false), (1, true), (2, true)]).await, [2, 19, 19]);
    assert_eq!(exchange(&mut client, &[(0, true), (1, true), (2, true)]).await, [0, 0, 0]);
    assert_eq!(read_all(&mut client, 3).await, ["0", "1", "2"]);
}

/// Sends batches of one record each, and then receives the error codes. The second field is false
/// for a damaged batch.
async fn exchange(client: &mut Client, batches: &[(i32, bool)]) -> Vec<i16> {
    for (sequence, is_intact) in batches {
        let mut batch = BytesMut::from(batch(&[sequence.to_string()], Some((7, *sequence))));
        let end = batch.len() - 1;
        batch[end] ^= u8::from(!is_intact);
        client.send(Api::Produce, 9, &produce(TOPIC, batch.freeze())).await.unwrap();
    }
    let mut codes = Vec::new();
    for _ in batches {
        let response: ProduceResponse = client.receive(Api::Produce, 9).await.unwrap();
        codes.push(response.responses[0].partition_responses[0].error_code);
    }
    codes
}

/// A client that has lost the response may give the records new times, or put them into other
/// batches. kafkajs can give the sequence number to other records, which must not count as stored.
#[apply(simulated)]
async fn a_repeated_batch_is_recognized_by_its_sequence_number_and_content() {
    let (_cluster, addresses) = start().await;
    let mut client = connect_to_leader(&addresses).await;
    let mut responses = Vec::new();
    for (count, ms, value) in [(2, 10, "a"), (2, 20, "a"), (3, 10, "a"), (1, 10, "a"), (2, 10, "b")]
    {
        let value = Some(value.as_bytes());
        let record = Record { event_time_ms: Some(ms), value, ..Record::default() };
        let request = produce(TOPIC, batch_of(vec![record; count], Some((7, 0))));
        let response: ProduceResponse = client.call(Api::Produce, 9, &request).await.unwrap();
        let response = &response.responses[0].partition_responses[0];
        responses.push((response.error_code, response.base_offset));
    }
    assert_eq!(responses, [(0, 0), (0, 0), (45, -1), (45, -1), (45, -1)]);
}

#[apply(simulated)]
async fn a_time_finds_the_first_record_of_this_time_or_later() {
    let (_cluster, addresses) = start().await;
    let records = [10, 30, 20].map(|ms| Record { event_time_ms: Some(ms), ..Record::default() });
    store(&addresses, &batch_of(records, None)).await;
    let mut client = connect_to_leader(&addresses).await;
    let mut found = Vec::new();
    for timestamp in [0, 11, 31, -3] {
        let partition = find_offset(&mut client, timestamp).await.unwrap();
        found.push((partition.offset, partition.timestamp));
    }
    assert_eq!(found, [(0, 10), (1, 30), (-1, -1), (1, 30)]);

    // After a change of leader, consumers ask whether the records that they have read still exist.
    let partitions = vec![OffsetForLeaderPartition { leader_epoch: 1, ..Default::default() }];
    let topics = vec![OffsetForLeaderTopic { topic: TOPIC.to_owned(), partitions }];
    let request = OffsetForLeaderEpochRequest { topics, ..Default::default() };
    let found = client.call(Api::OffsetForLeaderEpoch, 4, &request).await;
    let found: OffsetForLeaderEpochResponse = found.unwrap();
    let found = &found.topics[0].partitions[0];
    assert_eq!((found.error_code, found.leader_epoch, found.end_offset), (0, 1, 3));
}

#[apply(simulated)]
async fn a_new_topic_accepts_records_at_once() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.client();
    let mut client = Client::connect(cluster.nodes[0].address()).await.unwrap();
    for number in 0..30 {
        let topic = format!("topic-{number}");
        admin.create_topic(NewTopic::new(&topic).partitions(1)).await.unwrap();
        let request = produce(&topic, nine_records());
        let stored: ProduceResponse = client.call(Api::Produce, 9, &request).await.unwrap();
        assert_eq!(stored.responses[0].partition_responses[0].error_code, 0, "{topic}");
    }
}

/// A consumer must not continue at an offset of the former topic.
#[apply(simulated)]
async fn a_topic_that_is_created_again_has_another_id() {
    let (cluster, addresses) = start().await;
    let admin = cluster.client();
    let mut fetch = FetchRequest { topics: vec![FetchTopic::default()], ..Default::default() };
    fetch.topics[0].partitions = vec![FetchPartition::default()];
    let mut codes = Vec::new();
    for is_again in [false, true] {
        if is_again {
            admin.delete_topic(TOPIC).await.unwrap();
            cluster.create_topic(1, 3).await;
        }
        store(&addresses, &nine_records()).await;
        let mut kafka = connect_to_leader(&addresses).await;
        let found: MetadataResponse =
            kafka.call(Api::Metadata, 12, &metadata_of(TOPIC)).await.unwrap();
        let former = std::mem::replace(&mut fetch.topics[0].topic_id, found.topics[0].topic_id);
        let new = fetch.topics[0].topic_id;
        for id in [former, new] {
            fetch.topics[0].topic_id = id;
            let response: FetchResponse = kafka.call(Api::Fetch, 16, &fetch).await.unwrap();
            codes.push(response.responses[0].partitions[0].error_code);
        }
    }
    assert_eq!(codes, [17, 0, 100, 0]);
}

/// Clients forget the nodes that are missing in a response, and would not reach the healthy part of
/// the cluster.
#[apply(simulated)]
async fn a_node_that_is_cut_off_still_names_the_others() {
    let (mut nodes, addresses) = start().await;
    [2, 3].into_iter().for_each(|id| nodes.node(id).suspend());
    // Nodes that have ended are named for ten seconds.
    wait_for("node 1 to miss the others for longer than that", async || {
        let seen = nodes.node(1).polling_client().describe_cluster().await.ok()?;
        let is_long_ago = |time_ms| time_ms > 0 && now_ms() - time_ms > 10_500;
        seen.nodes[1..].iter().all(|node| is_long_ago(node.last_seen_ms)).then_some(())
    })
    .await;
    let mut client = Client::connect(addresses[0]).await.unwrap();
    let found = client.call(Api::Metadata, 12, &metadata_of(TOPIC)).await;
    let found: MetadataResponse = found.unwrap();
    assert_eq!(found.brokers.len(), 3);
}

/// Otherwise, a request of 4 MiB could have a response that takes all memory.
#[apply(simulated)]
async fn repeated_names_are_answered_once() {
    let (_cluster, addresses) = start().await;
    let mut client = Client::connect(addresses[0]).await.unwrap();
    let mut request = metadata_of(TOPIC);
    let topics = request.topics.as_mut().unwrap();
    *topics = vec![topics[0].clone(); 1_000];
    let found: MetadataResponse = client.call(Api::Metadata, 12, &request).await.unwrap();
    assert_eq!(found.topics.len(), 1);
    // The server ignores the ids of topics that have a name.
    for (topic, n) in request.topics.iter_mut().flatten().zip(0..) {
        topic.topic_id = Uuid::from_u128(n);
    }
    let found: MetadataResponse = client.call(Api::Metadata, 12, &request).await.unwrap();
    assert_eq!(found.topics.len(), 1);
    // Java names a topic by its id and an empty name.
    let topic_id = found.topics[0].topic_id;
    for (topic, id) in request.topics.iter_mut().flatten().zip([topic_id, Uuid::from_u128(7)]) {
        (topic.name, topic.topic_id) = (Some(String::new()), id);
    }
    request.topics.as_mut().unwrap().truncate(2);
    let found: MetadataResponse = client.call(Api::Metadata, 12, &request).await.unwrap();
    let found: Vec<_> = found.topics.iter().map(|t| (t.error_code, t.name.as_deref())).collect();
    assert_eq!(found, [(0, Some(TOPIC)), (100, None)]);
    let topic = CreatableTopic { name: "new".to_owned(), ..CreatableTopic::default() };
    let request = CreateTopicsRequest { topics: vec![topic; 2], ..CreateTopicsRequest::default() };
    let created: CreateTopicsResponse = client.call(Api::CreateTopics, 7, &request).await.unwrap();
    assert_eq!((created.topics.len(), created.topics[0].error_code), (1, 42));
    let groups = vec!["billing".to_owned(); 1_000];
    let request = DescribeGroupsRequest { groups, ..DescribeGroupsRequest::default() };
    let found: DescribeGroupsResponse =
        client.call(Api::DescribeGroups, 5, &request).await.unwrap();
    assert_eq!(found.groups.len(), 1);
    let group = OffsetFetchRequestGroup { group_id: "billing".to_owned(), ..Default::default() };
    let request = OffsetFetchRequest { groups: vec![group; 1_000], ..Default::default() };
    let found: OffsetFetchResponse = client.call(Api::OffsetFetch, 8, &request).await.unwrap();
    assert_eq!(found.groups.len(), 1);
    let partition_indexes = vec![0; 1_000];
    let topic = OffsetFetchRequestTopics { name: TOPIC.to_owned(), partition_indexes };
    let topics = Some(vec![topic; 2]);
    let group = OffsetFetchRequestGroup { topics, ..request.groups[0].clone() };
    let request = OffsetFetchRequest { groups: vec![group], ..Default::default() };
    let found: OffsetFetchResponse = client.call(Api::OffsetFetch, 8, &request).await.unwrap();
    let partitions = found.groups[0].topics.iter().map(|topic| topic.partitions.len());
    assert_eq!(partitions.collect::<Vec<_>>(), [1, 0]);
}

/// A client that catches up would wait after each response otherwise.
#[apply(simulated)]
async fn a_fetch_below_its_minimum_does_not_wait_while_there_are_more_records() {
    let (_cluster, addresses) = start().await;
    for _ in 0..3 {
        store(&addresses, &nine_records()).await;
    }
    let mut client = connect_to_leader(&addresses).await;
    let partition = FetchPartition { partition_max_bytes: 1, ..FetchPartition::default() };
    let topic = TOPIC.to_owned();
    let mut request = FetchRequest {
        // The test client does not wait for so long.
        max_wait_ms: 25_000,
        min_bytes: 1 << 20,
        topics: vec![FetchTopic { topic, partitions: vec![partition], ..FetchTopic::default() }],
        ..FetchRequest::default()
    };
    for max_bytes in [1 << 20, 0] {
        request.max_bytes = max_bytes;
        let found: FetchResponse = client.call(Api::Fetch, 12, &request).await.unwrap();
        let records = found.responses[0].partitions[0].records.as_ref().unwrap();
        assert!(!records.is_empty(), "a response has at least one record");
    }
}

/// Quipu's format needs more bytes for small records. Most clients would give up the batch.
#[apply(simulated)]
async fn the_largest_batch_is_measured_as_its_producer_has_sent_it() {
    let (cluster, addresses) = start().await;
    let headers = [("a", Some(&b"b"[..])), ("c", Some(b"d"))];
    let record = Record { event_time_ms: Some(7), headers: &headers, ..Record::default() };
    let batch = batch_of(vec![record; 500], None);
    let admin = cluster.client();
    let mut codes = Vec::new();
    for limit in [batch.len(), batch.len() / 2] {
        let config = [("max.message.bytes".to_owned(), limit.to_string())].into();
        admin.alter_topic(TOPIC, config, Vec::new()).await.unwrap();
        let has_limit = |node: &Node| {
            let state = node.engine().state();
            let known = state.topic_named(TOPIC).and_then(|topic| topic.config.batch_bytes_max);
            known == Some(limit as u32)
        };
        let have_all = async || cluster.running().all(has_limit);
        wait_for("the limit on all nodes", have_all).await;
        let mut client = connect_to_leader(&addresses).await;
        let request = produce(TOPIC, batch.clone());
        let stored: ProduceResponse = client.call(Api::Produce, 9, &request).await.unwrap();
        codes.push(stored.responses[0].partition_responses[0].error_code);
    }
    assert_eq!(codes, [0, 10]);
}

#[apply(simulated)]
async fn clients_of_sqs_kafka_and_grpc_read_each_others_records() {
    let (cluster, addresses) = start().await;
    let sqs = async |operation: &str, body: serde_json::Value| {
        let header = format!(
            "X-Amz-Target: AmazonSQS.{operation}\r\n\
             Authorization: AWS4-HMAC-SHA256 Credential=shop/20260101/eu-1/sqs/aws4_request\r\n"
        );
        let request = http1::request("POST", "/", &header, body.to_string().as_bytes());
        http1::send(addresses[0], &request).await.json()
    };
    sqs("CreateQueue", json!({"QueueName": TOPIC})).await;
    sqs("SendMessage", json!({"QueueUrl": TOPIC, "MessageBody": "sqs"})).await;
    store(&addresses, &batch(&["kafka".to_owned()], None)).await;
    let grpc = cluster.client();
    let producer = grpc.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let record = Record { value: Some(b"grpc"), ..Record::default() };
    producer.send(&record).await.unwrap().await.unwrap();

    let expected = ["sqs", "kafka", "grpc"];
    assert_eq!(read_all(&mut connect_to_leader(&addresses).await, 3).await, expected);
    let mut consumer = grpc.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    for value in expected {
        let Event::Record(record) = consumer.next().await.unwrap() else { panic!("a gap") };
        assert_eq!(record.value.unwrap(), value);
        let received =
            sqs("ReceiveMessage", json!({"QueueUrl": TOPIC, "WaitTimeSeconds": 20})).await;
        assert_eq!(received["Messages"][0]["Body"], value, "{received}");
    }
}

#[apply(simulated)]
async fn a_search_by_time_finds_records_from_a_clock_that_is_ahead() {
    let cluster = Cluster::start(3).await;
    cluster.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let ahead_ms = quipu::types::now_ms() + 3_600_000;
    for event_time_ms in [None, Some(ahead_ms), None] {
        let record = ProducerRecord { event_time_ms, ..Default::default() };
        cluster.client().append(Append::new(TOPIC, &[record])).await.unwrap();
    }
    let mut client = connect_to_leader(&cluster.addresses()).await;
    assert_eq!(find_offset_with(&mut client, ahead_ms, 1).await.unwrap().offset, 1);
}

#[apply(simulated)]
async fn a_fetch_from_offset_0_of_a_mirror_has_no_deleted_records() {
    let (origin, mirror) = (Cluster::start(1).await, Cluster::start(1).await);
    origin.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    store(&origin.addresses(), &nine_records()).await;
    mirror.client().create_link(crate::links::link_to(&origin, &[TOPIC])).await.unwrap();
    let offset = async |spec| {
        let found = mirror.client().list_offsets(TOPIC, Vec::new(), spec).await;
        found.map_or(0, |found| found[0].offset)
    };
    wait_for("the copy", async || offset(OffsetSpec::Latest).await == 9).await;
    origin.client().delete_records(TOPIC, 0, 3).await.unwrap();
    wait_for("the deletion", async || offset(OffsetSpec::Earliest).await == 3).await;
    let mut client = connect_to_leader(&mirror.addresses()).await;
    let found = poll(&mut client, &mut 0).await;
    assert_eq!(found.iter().map(|(offset, _)| *offset).collect::<Vec<_>>(), [3, 4, 5, 6, 7, 8]);
}
