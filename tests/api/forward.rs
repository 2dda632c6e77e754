//! Nodes forward calls that only another node can handle.

use quipu::api::Limits;
use quipu::cluster::command::TopicConfig;
use quipu::peer::{FORWARD_HEADER, FORWARD_OFF};
use quipu::proto::error::{detail_of, reason_of};
use quipu::proto::v1::{
    ErrorReason, FetchRequest, InitProducerRequest, ListOffsetsRequest, ProduceStreamRequest,
};
use tonic::{Request, Status};

use crate::streams::{assert_in_order, exchange, numbers};
use crate::support::{Cluster, latest, reason, request, start_at};

fn not_forwarded<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(FORWARD_HEADER, FORWARD_OFF.parse().unwrap());
    request
}

fn metadata(status: &Status) -> std::collections::HashMap<String, String> {
    detail_of(status).metadata
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_accept_all_calls() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 2).await;
    cluster.leader("t", 0).await;
    for (n, served) in cluster.nodes.iter().enumerate() {
        let mut client = served.client().await;
        let produced = client.produce(request("t", 0, n as u64)).await.unwrap().into_inner();
        assert_eq!(produced.base_offset, n as u64);
        let list = ListOffsetsRequest {
            topic: "t".into(),
            spec: start_at(latest()),
            ..Default::default()
        };
        let listed = client.list_offsets(list).await.unwrap().into_inner();
        let ends: Vec<_> = listed.offsets.iter().map(|at| (at.partition, at.offset)).collect();
        assert_eq!(ends, [(0, n as u64 + 1), (1, 0)]);
        let init = InitProducerRequest { topic: "t".into(), ..Default::default() };
        let producer = client.init_producer(init).await.unwrap().into_inner();
        assert_eq!(producer.producer_epoch, 0);
        let fetch = FetchRequest { topic: "t".into(), leader_only: true, ..Default::default() };
        let fetched = client.fetch(fetch).await.unwrap().into_inner();
        assert_eq!(fetched.records.len(), n + 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_stream_keeps_its_order() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.create("t", TopicConfig::default(), &[&[1], &[2], &[1]]).await;
    let mut client = cluster.nodes[2].client().await;
    let requests = (0..3_000)
        .map(|n| ProduceStreamRequest {
            request_id: n,
            produce: Some(request("t", (n % 3) as u32, n)),
        })
        .collect();
    assert_in_order(&exchange(&mut client, requests).await, 3);
    let expected: Vec<u64> = (0..1_000).map(|n| n * 3 + 1).collect();
    assert_eq!(numbers(&mut client, "t", 1).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_names_the_leader_if_forwarding_is_disabled() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let followers = cluster.followers("t", 0).await;
    let leader = cluster.leader("t", 0).await;
    let mut client = followers[0].client().await;
    let status = client.produce(not_forwarded(request("t", 0, 1))).await.unwrap_err();
    assert_eq!(reason_of(&status), Some(ErrorReason::NotLeader));
    let metadata = metadata(&status);
    assert_eq!(metadata["leader_node"], leader.node.id().0.to_string());
    assert_eq!(metadata["leader_address"], leader.address.to_string());
    let fetch = FetchRequest { topic: "t".into(), leader_only: true, ..Default::default() };
    let rejected = client.fetch(not_forwarded(fetch)).await;
    assert_eq!(reason(rejected), ErrorReason::NotLeader);
    let init = InitProducerRequest { topic: "t".into(), ..Default::default() };
    assert_eq!(reason(client.init_producer(not_forwarded(init)).await), ErrorReason::NotLeader);
    assert_eq!(cluster.high_watermark("t", 0).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_its_records_and_forwards_other_reads() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let followers = cluster.followers("t", 0).await;
    let mut leader = cluster.leader("t", 0).await.client().await;
    let mut follower = followers[0].client().await;
    leader.produce(request("t", 0, 1)).await.unwrap();
    let fetch = FetchRequest { topic: "t".into(), max_wait_ms: 5_000, ..Default::default() };
    let fetched = follower.fetch(not_forwarded(fetch.clone())).await.unwrap().into_inner();
    assert_eq!(fetched.records.len(), 1);
    let beyond = FetchRequest { offset: 9, max_wait_ms: 0, ..fetch };
    let rejected = follower.fetch(not_forwarded(beyond.clone())).await;
    assert_eq!(reason(rejected), ErrorReason::NotLeader, "a follower may lag behind");
    assert_eq!(reason(follower.fetch(beyond).await), ErrorReason::OffsetOutOfRange);
}
