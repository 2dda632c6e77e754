//! Invalid calls: malformed batches, invalid names and numbers, unknown ids.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::proto::v1::{
    CommitOffsetsRequest, CreateTopicRequest, DeleteTopicRequest, FetchRequest, OffsetCommit,
    ProduceRequest, ProducerSequence,
};
use quipu_testing::Rng;
use quipu_testing::stubs::{GroupServiceClient, LogServiceClient, TopicServiceClient};
use quipu_testing::workloads::clients::TOPIC;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};

use super::Attack;

/// Starts an attacker for each node.
pub(super) fn start(attack: &Arc<Attack>, rng: &mut Rng) -> Vec<JoinHandle<()>> {
    let targets = attack.targets.iter().map(|target| target.clients);
    targets.map(|target| tokio::spawn(run(attack.clone(), target, Rng::new(rng.next())))).collect()
}

async fn run(attack: Arc<Attack>, target: SocketAddr, mut rng: Rng) {
    while !attack.is_stopped() {
        let endpoint = Endpoint::from_shared(format!("http://{target}")).unwrap();
        let endpoint = endpoint.local_address(Some(attack.from)).timeout(Duration::from_secs(10));
        let Ok(channel) = endpoint.connect_timeout(Duration::from_secs(2)).connect().await else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        for _ in 0..20 {
            if attack.is_stopped() {
                return;
            }
            produce(&attack, &channel, &mut rng).await;
            fetch(&attack, &channel).await;
            administer(&attack, &channel, &mut rng).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn valid_batch() -> Bytes {
    let mut builder = BatchBuilder::new(Limits::default());
    let record = Record { value: Some(b"attack"), ..Record::default() };
    builder.append(&record).unwrap();
    builder.build(Codec::None).unwrap()
}

/// Returns invalid requests with descriptions.
fn invalid_batches(rng: &mut Rng) -> Vec<(&'static str, ProduceRequest)> {
    let valid = valid_batch();
    let partition = rng.below(8) as u32;
    let with = |batch: Bytes| ProduceRequest {
        topic: TOPIC.to_owned(),
        partition: Some(partition),
        batch,
        ..ProduceRequest::default()
    };
    let random: Vec<u8> = (0..rng.between(1, 5_000)).map(|_| rng.next() as u8 | 0x80).collect();
    let frame = *b"\x04\x22\x4d\x18";
    let compressed = |head: &[u8]| with(Bytes::from([head, b"\x2a\x04", &frame].concat()));
    let sequence = |producer_id, producer_epoch, base_sequence| ProduceRequest {
        producer: Some(ProducerSequence { producer_id, producer_epoch, base_sequence }),
        ..with(valid.clone())
    };
    vec![
        ("an empty batch", with(Bytes::new())),
        ("half a batch", with(valid.slice(..valid.len() / 2))),
        ("random bytes", with(Bytes::from(random))),
        ("overlapping lengths", with(Bytes::from_static(b"\x12\x7f\x0a"))),
        ("a wrong checksum", ProduceRequest { crc: Some(1), ..with(valid.clone()) }),
        ("a decompression bomb", compressed(b"\x08\x01\x18\x01\x20\xff\xff\xff\xff\x0f")),
        ("four billion records", compressed(b"\x08\x01\x18\xff\xff\xff\xff\x0f\x20\x10")),
        ("an unknown codec", with(Bytes::from_static(b"\x08\x63\x18\x01\x20\x10\x2a\x01\x00"))),
        ("unknown acks", ProduceRequest { acks: 77, ..with(valid.clone()) }),
        ("a message of 5 MiB", with(Bytes::from(vec![0; 5 << 20]))),
        ("a producer id of 0", sequence(0, 0, 0)),
        ("a large producer epoch", sequence(1, u32::MAX, 0)),
        ("an unknown producer with a sequence number above 0", sequence(rng.next(), 1, 77)),
        (
            "an unknown partition",
            ProduceRequest { partition: Some(1 << 31), ..with(valid.clone()) },
        ),
        ("an unknown topic", ProduceRequest { topic: "nowhere".to_owned(), ..with(valid.clone()) }),
        (
            "an invalid topic name",
            ProduceRequest { topic: "../../etc".to_owned(), ..with(valid.clone()) },
        ),
        ("an invalid topic id", ProduceRequest { topic_id: "x".repeat(10_000), ..with(valid) }),
    ]
}

async fn produce(attack: &Attack, channel: &Channel, rng: &mut Rng) {
    let mut client = LogServiceClient::new(channel.clone());
    for (name, request) in invalid_batches(rng) {
        let outcome = client.produce(request).await;
        attack.expect_rejection(name, outcome.is_err());
    }
}

async fn fetch(attack: &Attack, channel: &Channel) {
    let mut client = LogServiceClient::new(channel.clone());
    let request = |topic: &str, partition, offset| FetchRequest {
        topic: topic.to_owned(),
        partition,
        offset,
        ..FetchRequest::default()
    };
    for (name, request) in [
        ("an offset beyond the end", request(TOPIC, 0, 1 << 50)),
        ("the maximum offset", request(TOPIC, 0, u64::MAX)),
        ("an unknown partition", request(TOPIC, u32::MAX, 0)),
        ("a name with a null byte", request("a\0b", 0, 0)),
        ("a long name", request(&"x".repeat(5_000), 0, 0)),
    ] {
        attack.expect_rejection(name, client.fetch(request).await.is_err());
    }
    // The server limits the response.
    let all = FetchRequest { max_bytes: u32::MAX, ..request(TOPIC, 0, 0) };
    let _ = client.fetch(all).await;
}

async fn administer(attack: &Attack, channel: &Channel, rng: &mut Rng) {
    let mut topics = TopicServiceClient::new(channel.clone());
    let create = |name: &str, partitions, replicas| CreateTopicRequest {
        name: name.to_owned(),
        partition_count: partitions,
        replication_factor: replicas,
        ..CreateTopicRequest::default()
    };
    for (name, request) in [
        ("four billion partitions", create("many", u32::MAX, 3)),
        ("a thousand replicas", create("wide", 1, 1_000)),
        ("an existing topic", create(TOPIC, 1, 3)),
        ("a reserved name", create("__quipu", 1, 3)),
        ("a topic named `..`", create("..", 1, 3)),
    ] {
        attack.expect_rejection(name, topics.create_topic(request).await.is_err());
    }
    let delete = DeleteTopicRequest { name: format!("no-{}", rng.next()), ..Default::default() };
    attack.expect_rejection(
        "the deletion of an unknown topic",
        topics.delete_topic(delete).await.is_err(),
    );
    let offset = OffsetCommit {
        topic: TOPIC.to_owned(),
        partition: 0,
        next_offset: u64::MAX,
        generation: rng.next(),
        ..OffsetCommit::default()
    };
    let commit = CommitOffsetsRequest {
        group: format!("no-{}", rng.next()),
        member_id: "unknown".to_owned(),
        offsets: vec![offset],
    };
    let mut groups = GroupServiceClient::new(channel.clone());
    attack.expect_rejection(
        "a commit of an unknown group",
        groups.commit_offsets(commit).await.is_err(),
    );
}
