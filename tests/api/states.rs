//! Calls to nodes without a quorum, with corrupt records or after other faults.

use std::time::Duration;

use bytes::Bytes;
use quipu::api::Limits;
use quipu::batch::Codec;
use quipu::cluster::command::{
    CommandKind, CreateTopic, DeleteTopic, Id, Placement, TopicConfig, log_of, topic_id,
    topic_number,
};
use quipu::peer::{FORWARD_HEADER, FORWARD_OFF};
use quipu::proto::error::reason_of;
use quipu::proto::v1::produce_stream_response::Outcome;
use quipu::proto::v1::{
    ErrorReason, FetchRequest, InitProducerRequest, ProduceRequest, ProduceStreamRequest,
    ProducerSequence,
};
use quipu::storage::{Change, RecordKind, Tip};
use quipu::types::{LogId, NodeId, ReplicaId};
use quipu_testing::wait_for;
use tonic::{Code, Request};
use uuid::Uuid;

use crate::support::{Cluster, batch_of, reason, request};

fn within<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

fn direct_within<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = within(message, timeout);
    request.metadata_mut().insert(FORWARD_HEADER, FORWARD_OFF.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_records_can_be_read_but_not_written() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].patient_client();
    client.produce(request("t", 0, 1)).await.unwrap();
    // A follower learns of the commit later.
    let handle = cluster.nodes[0].node.replica(cluster.log("t", 0)).unwrap();
    assert_eq!(handle.wait_for_offset(0).await, 1);
    for other in &cluster.nodes[1..] {
        other.stop().await;
    }
    wait_for("the leader to step down", async || {
        let rejected = client.produce(within(request("t", 0, 2), Duration::from_secs(1))).await;
        let status = rejected.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        // While the node still leads, the batch may be committed later.
        match reason_of(&status) {
            Some(ErrorReason::LeaderNotAvailable) => true,
            Some(ErrorReason::OutcomeUnknown) => false,
            other => panic!("{other:?}: {status}"),
        }
    })
    .await;
    let fetch = FetchRequest { topic: "t".into(), stored_batches: true, ..FetchRequest::default() };
    assert_eq!(client.fetch(fetch).await.unwrap().into_inner().next_offset, 1);
}

/// The leader cannot report a batch in its log as rejected, even if a retry arrives after it
/// stepped down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_uncommitted_batch_has_an_unknown_outcome() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let leader = cluster.leader("t", 0).await;
    let mut client = leader.client().await;
    let init = InitProducerRequest { topic: "t".into(), ..InitProducerRequest::default() };
    let known = client.init_producer(init).await.unwrap().into_inner();
    // The batch must arrive before the leader steps down.
    cluster.isolate(leader).await;
    let producer_id = known.producer_id;
    let producer_epoch = known.producer_epoch;
    let producer = Some(ProducerSequence { producer_id, producer_epoch, base_sequence: 0 });
    let produce = Some(ProduceRequest { producer, ..request("t", 0, 1) });
    let requests = tokio_stream::iter([ProduceStreamRequest { request_id: 1, produce }]);
    let responses = client.produce_stream(direct_within(requests, Duration::from_secs(60))).await;
    let response = responses.unwrap().into_inner().message().await.unwrap().unwrap();
    let Some(Outcome::Error(error)) = response.outcome else { panic!("{response:?}") };
    assert_eq!(error.reason(), ErrorReason::OutcomeUnknown, "{error:?}");
}

/// A crash can interrupt the deletion of a replica when its vote is already removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_remains_of_a_deleted_replica_are_not_used() {
    let cluster = Cluster::single_node().await;
    cluster.topic("first", 1).await;
    let first =
        cluster.nodes[0].node.state().topic_named("first").unwrap().partitions[0].replicas[0];
    // Replicas are numbered.
    let step = ReplicaId::new(NodeId(1), 1).0 - ReplicaId::new(NodeId(1), 0).0;
    let id = Id { high: 7, low: 0 };
    let dir = cluster.nodes[0].node.dir();
    dir.create_log(log_of(id, 0), Tip::EMPTY, b"").unwrap().sync().unwrap();
    let replica = (first + step).to_le_bytes().to_vec().into();
    let identity = Change { log: log_of(id, 0), kind: RecordKind::Identity, value: Some(replica) };
    dir.journal().record(&[identity]).unwrap();
    let create = CreateTopic {
        id,
        name: "t".to_owned(),
        config: TopicConfig::default(),
        partitions: vec![Placement { nodes: vec![1] }],
        ..CreateTopic::default()
    };
    cluster.propose(CommandKind::CreateTopic(create).into()).await;
    cluster.leader("t", 0).await;
    cluster.nodes[0].client().await.produce(request("t", 0, 0)).await.unwrap();
}

/// The metadata of another history can have created the topic, and this may be the only copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_deleted_only_if_this_metadata_has_created_it() {
    let cluster = Cluster::single_node().await;
    let dir = cluster.nodes[0].node.dir();
    cluster.topic("t", 1).await;
    let id = cluster.nodes[0].node.state().topic_named("t").unwrap().id;
    cluster.propose(CommandKind::DeleteTopic(DeleteTopic { id, began_ms: None }).into()).await;
    let is_gone = async || (!dir.logs().unwrap().contains(&log_of(id, 0))).then_some(());
    wait_for("the deletion of the topic", is_gone).await;

    let create = |number: u64, incarnation: u64| {
        let log = log_of(topic_id(number, Uuid::new_v4()), 0);
        let replica = ReplicaId::new(NodeId(1), incarnation).0.to_le_bytes().to_vec();
        let record = |kind, value: Vec<u8>| Change { log, kind, value: Some(value.into()) };
        let records =
            [record(RecordKind::HardState, vec![1]), record(RecordKind::Identity, replica)];
        dir.journal().record(&records).unwrap();
        dir.close_log(dir.create_log(log, Tip::EMPTY, b"").unwrap()).unwrap();
        log
    };
    let number = topic_number(id);
    let logs = [create(number, 1), create(number, 1 << 40), create(number + 9, 1)];
    // A node looks for unknown logs when it starts.
    let cluster = cluster.restart_first().await;
    let dir = cluster.nodes[0].node.dir();
    wait_for("the removal of the logs", async || {
        let present = dir.logs().unwrap();
        (!logs.iter().any(|log| present.contains(log))).then_some(())
    })
    .await;
    let quarantined = dir.quarantined_logs().unwrap();
    let is_kept = |log: LogId| quarantined.iter().any(|name| name.contains(&log.to_string()));
    assert_eq!(logs.map(is_kept), [false, true, true]);
    assert_eq!(quarantined.len(), 2, "the metadata has a log, too: {quarantined:?}");
}

/// Overwrites bytes of the first record batch on a node.
fn corrupt(cluster: &Cluster, node: u64, batch: &Bytes) {
    let path = &cluster.segments(node, "t", 0)[0];
    let mut bytes = std::fs::read(path).unwrap();
    let at = bytes.windows(64).position(|bytes| bytes == &batch[batch.len() - 64..]).unwrap();
    bytes[at + 8..at + 24].fill(0xEE);
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &bytes[at..at + 64], at as u64).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_records_are_read_from_another_replica() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let follower = cluster.followers("t", 0).await[0];
    let mut client = follower.client().await;
    let batch = batch_of([1], 3_000, Codec::None);
    let produce = ProduceRequest { batch: batch.clone(), ..request("t", 0, 0) };
    client.produce(produce).await.unwrap();
    let handle = follower.node.replica(cluster.log("t", 0)).unwrap();
    assert_eq!(handle.wait_for_offset(0).await, 1);
    corrupt(&cluster, follower.node.id().0, &batch);
    let fetch = FetchRequest { topic: "t".into(), stored_batches: true, ..FetchRequest::default() };
    let fetched = client.fetch(fetch).await.unwrap().into_inner();
    assert_eq!(fetched.batches[0].batch, batch, "another replica must return the batch");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_records_without_another_replica_return_an_error() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let batch = batch_of([1], 3_000, Codec::None);
    client.produce(ProduceRequest { batch: batch.clone(), ..request("t", 0, 0) }).await.unwrap();
    client.produce(request("t", 0, 2)).await.unwrap();
    corrupt(&cluster, 1, &batch);
    let fetch = FetchRequest { topic: "t".into(), stored_batches: true, ..FetchRequest::default() };
    let status = client.fetch(fetch.clone()).await.unwrap_err();
    assert_eq!(status.code(), Code::DataLoss, "{status}");
    assert_eq!(reason::<()>(Err(status)), ErrorReason::DataLoss);
    let behind = client.fetch(FetchRequest { offset: 1, ..fetch }).await.unwrap().into_inner();
    assert_eq!(behind.batches[0].base_offset, 1, "later batches must be readable");
}
