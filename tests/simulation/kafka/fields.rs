//! Fields of requests whose effect a client cannot check: an answer without that effect would look
//! right.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quipu::batch::kafka::{Format, GZIP, LZ4, Place, SNAPPY, ZSTD, to_kafka};
use quipu::batch::{BatchBuilder, Codec, Limits, Record, Scratch, verify};
use quipu::client::NewTopic;
use quipu::kafka::messages::admin::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    CreatableReplicaAssignment, CreatableTopic, CreatePartitionsRequest, CreatePartitionsResponse,
    CreatePartitionsTopic, CreateTopicsRequest, CreateTopicsResponse, DeleteRecordsPartition,
    DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic, ElectLeadersRequest,
    ElectLeadersResponse, ReassignablePartition, ReassignableTopic,
};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::describe::NamedPartitions;
use quipu::kafka::messages::groups::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
};
use quipu::kafka::messages::records::{
    MetadataRequest, MetadataResponse, PartitionProduceResponse, ProduceResponse,
};
use quipu::proto::v1::{
    CreateTopicRequest, DescribeGroupRequest, FindProblemsRequest, Finding, InitProducerRequest,
    InitProducerResponse, ProduceRequest, ProducerSequence,
};
use quipu::types::now_ms;
use quipu_testing::kafka::{Client, batch_of, fetch, metadata_of, produce};
use quipu_testing::share::values_of;
use quipu_testing::wait_for;
use tokio::time::sleep;

use super::{TOPIC, connect_to_leader, find_offset, nine_records};
use crate::cluster::Cluster;

async fn start(nodes: u32, settings: &[(&str, &str)]) -> (Cluster, Client) {
    let cluster = Cluster::start_with(nodes.into(), |config| {
        config.compaction.delay = Duration::from_millis(100);
    })
    .await;
    let config =
        settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let topic = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: nodes,
        config,
        ..Default::default()
    };
    cluster.client().create_topic(topic).await.unwrap();
    let client = connect_to_leader(&cluster.addresses()).await;
    (cluster, client)
}

async fn store(client: &mut Client, batch: Bytes) -> PartitionProduceResponse {
    let mut response: ProduceResponse =
        client.call(Api::Produce, 9, &produce(TOPIC, batch)).await.unwrap();
    response.responses.remove(0).partition_responses.remove(0)
}

/// Returns a batch with `count` copies of a record.
fn compressed(codec: u16, record: &Record<'_>, count: usize) -> Bytes {
    let mut builder = BatchBuilder::new(Limits::LARGEST);
    (0..count).for_each(|_| builder.append(record).unwrap());
    let plain = builder.build(Codec::None).unwrap();
    let mut scratch = Scratch::default();
    let verified = verify(&plain, None, &Limits::STORED, &mut scratch).unwrap();
    let place = Place { base_offset: 0, leader_epoch: 0, append_time_ms: 1 };
    let mut batch = BytesMut::new();
    to_kafka(&verified, place, Format { codec, ..Format::default() }, 0, usize::MAX, &mut batch);
    batch.freeze()
}

/// The position of the byte with the codec and the flags of a batch.
const ATTRIBUTES: usize = 22;

#[apply(simulated)]
async fn a_search_finds_the_first_record_with_a_timestamp_among_copied_records() {
    let (_cluster, mut client) = start(1, &[]).await;
    let value = vec![0; 300_000];
    for time_ms in [10, 20, 30, 40, 50, 60, 90, 70, 80] {
        let record =
            Record { value: Some(&value), event_time_ms: Some(time_ms), ..Record::default() };
        assert_eq!(store(&mut client, batch_of([record], None)).await.error_code, 0);
    }
    // The time -3 asks for the latest timestamp.
    for (time_ms, expected) in
        [(91, (-1, -1)), (55, (5, 60)), (70, (6, 90)), (-3, (6, 90)), (5, (0, 10))]
    {
        let found = find_offset(&mut client, time_ms).await.unwrap();
        assert_eq!((found.error_code, (found.offset, found.timestamp)), (0, expected), "{time_ms}");
    }
}

#[apply(simulated)]
async fn a_consumer_gets_the_codec_of_the_producer() {
    let (_cluster, mut client) = start(1, &[]).await;
    let record =
        Record { value: Some(b"the same text in each of the records"), ..Record::default() };
    for codec in [GZIP, SNAPPY, LZ4, ZSTD, 0] {
        let sent = compressed(codec, &record, 100);
        let offset = store(&mut client, sent.clone()).await.base_offset;
        let received = fetch(&mut client, TOPIC, offset).await.unwrap().records.unwrap();
        assert_eq!((u16::from(received[ATTRIBUTES]), received.len()), (codec, sent.len()));
        assert_eq!(values_of(&received).len(), 100);
    }
}

#[apply(simulated)]
async fn sizes_and_headers_have_the_limits_of_kafka() {
    let (_cluster, mut client) = start(1, &[]).await;
    let value = vec![0; 2 << 20];
    let large = Record { value: Some(&value), ..Record::default() };
    assert_eq!(store(&mut client, compressed(0, &large, 1)).await.error_code, 10);
    assert_eq!(store(&mut client, compressed(LZ4, &large, 1)).await.error_code, 0);
    let name = "h".repeat(300);
    let record = Record { headers: &[(&name, Some(b"a value"))], ..Record::default() };
    assert_eq!(store(&mut client, compressed(0, &record, 2)).await.error_code, 0);
}

#[apply(simulated)]
async fn log_append_time_replaces_the_timestamps_of_producers() {
    let (_cluster, mut client) = start(1, &[("message.timestamp.type", "LogAppendTime")]).await;
    // The node adds two times that are each rounded to milliseconds, so it can be one behind.
    let before_ms = now_ms() - 1;
    let time_ms = store(&mut client, nine_records()).await.log_append_time_ms;
    assert!(time_ms >= before_ms, "{time_ms} is before {before_ms}");
    let received = fetch(&mut client, TOPIC, 0).await.unwrap().records.unwrap();
    assert_eq!((received[ATTRIBUTES], &received[35..43]), (0x08, &time_ms.to_be_bytes()[..]));
    assert_eq!(find_offset(&mut client, before_ms).await.unwrap().timestamp, time_ms);
}

/// Returns a gRPC request for a record with an event time.
fn timed(time_ms: i64) -> ProduceRequest {
    let mut builder = BatchBuilder::new(Limits::default());
    let record = Record { value: Some(b"x"), event_time_ms: Some(time_ms), ..Record::default() };
    builder.append(&record).unwrap();
    let batch = builder.build(Codec::None).unwrap();
    ProduceRequest { topic: TOPIC.to_owned(), partition: Some(0), batch, ..Default::default() }
}

#[apply(simulated)]
async fn log_append_time_replaces_the_event_times_of_grpc_producers_and_their_retries() {
    let (cluster, mut client) = start(3, &[("message.timestamp.type", "LogAppendTime")]).await;
    let grpc = cluster.client();
    let init = InitProducerRequest { topic: TOPIC.to_owned(), ..Default::default() };
    let InitProducerResponse { producer_id, producer_epoch, .. } = grpc.call(init).await.unwrap();
    let producer = Some(ProducerSequence { producer_id, producer_epoch, base_sequence: 0 });
    for is_duplicate in [false, true] {
        let stored = grpc.call(ProduceRequest { producer, ..timed(7) }).await.unwrap();
        assert_eq!((stored.base_offset, stored.is_duplicate), (0, is_duplicate));
    }
    let found = find_offset(&mut client, 0).await.unwrap();
    assert!(found.timestamp > 7, "{found:?}");
}

#[apply(simulated)]
async fn timestamps_outside_the_limits_of_a_topic_are_refused_in_each_protocol() {
    const MINUTE_MS: i64 = 60_000;
    let limits =
        [("message.timestamp.before.max.ms", "1h"), ("message.timestamp.after.max.ms", "600000")];
    let (cluster, mut client) = start(1, &limits).await;
    let grpc = cluster.client();
    for (minutes, code) in [(-61, 32), (-59, 0), (9, 0), (11, 32)] {
        let time_ms = now_ms() + minutes * MINUTE_MS;
        let record = Record { event_time_ms: Some(time_ms), ..Record::default() };
        assert_eq!(store(&mut client, batch_of([record], None)).await.error_code, code);
        for partition in [Some(0), None] {
            let stored = grpc.call(ProduceRequest { partition, ..timed(time_ms) }).await;
            let is_refused = stored.is_err_and(|error| error.to_string().contains(".max.ms"));
            assert_eq!(is_refused, code != 0, "{minutes} minutes");
        }
    }
    assert_eq!(find_offset(&mut client, -1).await.unwrap().offset, 6);
}

#[apply(simulated)]
async fn a_compacted_topic_without_transactions_has_no_control_batch() {
    let (_cluster, mut client) =
        start(1, &[("cleanup.policy", "compact"), ("max.compaction.lag.ms", "200")]).await;
    for round in 0..3 {
        for key in [&format!("rare {round}"), "frequent", "frequent"] {
            let record =
                Record { key: Some(key.as_bytes()), value: Some(b"x"), ..Record::default() };
            store(&mut client, batch_of([record], None)).await;
        }
        sleep(Duration::from_secs(20)).await;
    }
    let mut records = 0;
    for offset in 0..9 {
        let mut rest = fetch(&mut client, TOPIC, offset).await.unwrap().records.unwrap();
        assert!(!rest.is_empty(), "the client cannot continue at {offset}");
        while !rest.is_empty() {
            let batch =
                rest.split_to(12 + u32::from_be_bytes(rest[8..12].try_into().unwrap()) as usize);
            assert_eq!(batch[ATTRIBUTES], 0, "at {offset}");
            records += if offset == 0 { batch[60] } else { 0 };
        }
    }
    assert!(records < 9, "the topic is not compacted");
}

#[apply(simulated)]
async fn the_range_assignor_keeps_the_partitions_with_one_number_together() {
    let (cluster, mut client) = start(1, &[]).await;
    let admin = cluster.client();
    let topics = vec!["left".to_owned(), "right".to_owned()];
    for topic in &topics {
        admin.create_topic(NewTopic::new(topic).partitions(3)).await.unwrap();
    }
    for (member, assignor, expected) in [("a", "range", 0), ("b", "range", 0), ("c", "sticky", 112)]
    {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: "join".to_owned(),
            member_id: member.to_owned(),
            subscribed_topic_names: Some(topics.clone()),
            server_assignor: Some(assignor.to_owned()),
            ..Default::default()
        };
        let response: ConsumerGroupHeartbeatResponse =
            client.call(Api::ConsumerGroupHeartbeat, 1, &request).await.unwrap();
        assert_eq!(response.error_code, expected);
    }
    let targets = wait_for("the plan", async || {
        let group = admin
            .call(DescribeGroupRequest { group: "join".to_owned(), ..Default::default() })
            .await
            .unwrap()
            .group?;
        let targets: Vec<_> =
            group.partitions.into_iter().map(|partition| partition.target_member_id).collect();
        targets.iter().any(|target| !target.is_empty()).then_some(targets)
    })
    .await;
    assert_eq!(targets[..3], targets[3..]);
}

#[apply(simulated)]
async fn a_tool_places_and_moves_replicas_and_elects_their_leader() {
    let (_cluster, mut client) = start(3, &[]).await;
    for (broker_ids, expected) in [(vec![1, 1], 39), (vec![1, 9], 39), (vec![3, 1], 0)] {
        let assignments = vec![CreatableReplicaAssignment { partition_index: 0, broker_ids }];
        let topic = CreatableTopic {
            name: "placed".to_owned(),
            num_partitions: -1,
            replication_factor: -1,
            assignments,
            configs: vec![],
        };
        let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        let response: CreateTopicsResponse =
            client.call(Api::CreateTopics, 7, &request).await.unwrap();
        assert_eq!(response.topics[0].error_code, expected);
    }
    let replicas = async |client: &mut Client| {
        let mut found: MetadataResponse =
            client.call(Api::Metadata, 12, &metadata_of("placed")).await.unwrap();
        found.topics.remove(0).partitions.remove(0).replica_nodes
    };
    assert_eq!(replicas(&mut client).await, [3, 1]);

    for (wanted, expected) in [(None, 85), (Some(vec![7]), 39), (Some(vec![2, 3]), 0)] {
        let partitions = vec![ReassignablePartition { partition_index: 0, replicas: wanted }];
        let topics = vec![ReassignableTopic { name: "placed".to_owned(), partitions }];
        let request = AlterPartitionReassignmentsRequest { timeout_ms: 5_000, topics };
        let response: AlterPartitionReassignmentsResponse =
            client.call(Api::AlterPartitionReassignments, 0, &request).await.unwrap();
        assert_eq!(response.topics[0].partitions[0].error_code, expected);
    }
    wait_for("the move", async || replicas(&mut client).await == [2, 3]).await;
    let topics =
        Some(vec![NamedPartitions { name: "placed".to_owned(), partition_indexes: vec![0] }]);
    let request = ElectLeadersRequest { election_type: 0, topics, timeout_ms: 20_000 };
    for allowed in [&[0, 84][..], &[84]] {
        let response: ElectLeadersResponse =
            client.call(Api::ElectLeaders, 2, &request).await.unwrap();
        assert!(allowed.contains(&response.topics[0].partitions[0].error_code), "{response:?}");
    }
}

#[apply(simulated)]
async fn records_are_deleted_with_a_timeout_of_zero() {
    let (_cluster, mut client) = start(3, &[]).await;
    store(&mut client, nine_records()).await;
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 5 }];
    let request = DeleteRecordsRequest {
        topics: vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions }],
        timeout_ms: 0,
    };
    let response: DeleteRecordsResponse =
        client.call(Api::DeleteRecords, 2, &request).await.unwrap();
    assert_eq!(response.topics[0].partitions[0].low_watermark, 5, "{response:?}");
}

#[apply(simulated)]
async fn the_records_of_a_topic_that_is_only_compacted_cannot_be_deleted() {
    const POLICY_VIOLATION: i16 = 44;
    for (policy, code) in [("compact", POLICY_VIOLATION), ("compact,delete", 0)] {
        let (_cluster, mut client) = start(1, &[("cleanup.policy", policy)]).await;
        let record = Record { key: Some(b"key"), value: Some(b"value"), ..Record::default() };
        assert_eq!(store(&mut client, batch_of([record], None)).await.error_code, 0);
        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 1 }];
        let request = DeleteRecordsRequest {
            topics: vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions }],
            timeout_ms: 10_000,
        };
        let response: DeleteRecordsResponse =
            client.call(Api::DeleteRecords, 2, &request).await.unwrap();
        assert_eq!(response.topics[0].partitions[0].error_code, code, "{policy}");
    }
}

#[apply(simulated)]
async fn a_missing_topic_is_reported_with_the_setting_that_would_create_it() {
    const SETTING: &str = "kafka.auto_create_topics";
    let (cluster, mut client) = start(1, &[]).await;
    let request = MetadataRequest { allow_auto_topic_creation: true, ..metadata_of("missing") };
    let found: MetadataResponse = client.call(Api::Metadata, 12, &request).await.unwrap();
    assert_eq!(found.topics[0].error_code, 3);
    assert!(cluster.nodes[0].log().contains(SETTING));
    let problems = cluster.client().call(FindProblemsRequest {}).await.unwrap();
    let is_reported = |it: &Finding| it.what.contains("missing") && it.remedy.contains(SETTING);
    assert!(problems.findings.iter().any(is_reported), "{problems:?}");

    let request = produce("missing", nine_records());
    let mut refused: ProduceResponse = client.call(Api::Produce, 9, &request).await.unwrap();
    let text = refused.responses.remove(0).partition_responses.remove(0).error_message.unwrap();
    assert!(text.contains(SETTING), "{text}");
}

#[apply(simulated)]
async fn a_commit_that_is_not_stored_fails() {
    let (_cluster, mut client) = start(1, &[]).await;
    for (committed_offset, expected) in [(5, 1), (0, 0)] {
        let partitions =
            vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: TOPIC.to_owned(), partitions }];
        let request = OffsetCommitRequest {
            group_id: "billing".to_owned(),
            generation_id_or_member_epoch: -1,
            topics,
            ..Default::default()
        };
        let code = |response: &OffsetCommitResponse| response.topics[0].partitions[0].error_code;
        assert_eq!(client.ask_coordinator(Api::OffsetCommit, 8, &request, code).await, expected);
    }
}

/// Each addition of partitions takes a second, and all of them must fit into the timeout of the
/// request.
#[apply(simulated)]
async fn one_request_adds_partitions_to_many_topics() {
    let (cluster, mut client) = start(3, &[]).await;
    let mut topics = Vec::new();
    for number in 0..20 {
        let name = format!("topic-{number}");
        cluster.client().create_topic(NewTopic::new(&name).partitions(1)).await.unwrap();
        topics.push(CreatePartitionsTopic { name, count: 2, assignments: None });
    }
    let request = CreatePartitionsRequest { topics, timeout_ms: 6_000, ..Default::default() };
    let added: CreatePartitionsResponse =
        client.call(Api::CreatePartitions, 3, &request).await.unwrap();
    let codes: Vec<_> = added.results.iter().map(|result| result.error_code).collect();
    assert_eq!(codes, [0; 20]);
}
