//! Planned restarts, which no client may notice, whatever its language.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use prost::Message as _;
use quipu::client::{Client, ConsumerConfig, Event, NewTopic, OffsetSpec};
use quipu::proto::error::was_sent;
use quipu::proto::v1::{
    CreateGroupRequest, GroupMode, LogRecord, ProduceRequest, ReceiveRequest, RecordBatch,
};
use quipu_testing::TIMEOUT;
use quipu_testing::stubs::{LogServiceClient, QueueServiceClient};
use quipu_testing::tls::{Channel, channel, client_config};
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::cluster::Cluster;

const PRODUCERS: u64 = 4;

/// Makes calls until `is_over`, as generated clients do: over one connection until that ends, then
/// over one to the next node. Their libraries repeat only calls that were not sent. Returns the
/// number of calls.
async fn repeat(
    nodes: &[SocketAddr],
    is_over: &AtomicBool,
    call: impl AsyncFn(Channel, u64) -> Result<(), Status>,
) -> u64 {
    let mut channels = nodes.iter().cycle().map(channel);
    let mut current = channels.next().unwrap();
    let mut count = 0;
    while !is_over.load(Ordering::Relaxed) {
        match call(current.clone(), count).await {
            Ok(()) => count += 1,
            Err(status) if !was_sent(&status) => current = channels.next().unwrap(),
            Err(status) => panic!("call {count} has failed: {status:?}"),
        }
    }
    count
}

async fn produce(channel: Channel, value: String) -> Result<(), Status> {
    let record = LogRecord { value: Some(value.into()), ..LogRecord::default() };
    let batch = RecordBatch { records: vec![record], ..RecordBatch::default() };
    let batch = batch.encode_to_vec().into();
    let request = ProduceRequest { topic: "orders".into(), batch, ..ProduceRequest::default() };
    LogServiceClient::new(channel).produce(request).await.map(drop)
}

/// Waits for a record of an empty queue.
async fn receive(channel: Channel) -> Result<(), Status> {
    let wait_ms = Some(3_000);
    let request = ReceiveRequest { group: "jobs".into(), wait_ms, ..ReceiveRequest::default() };
    let received = QueueServiceClient::new(channel).receive(request).await?;
    assert!(received.into_inner().deliveries.is_empty());
    Ok(())
}

#[apply(simulated)]
async fn no_call_fails_while_the_nodes_restart_one_by_one() {
    let mut cluster = Cluster::start(3).await;
    let nodes = cluster.addresses();
    let client = Client::new(client_config(nodes.iter().map(SocketAddr::to_string))).unwrap();
    for topic in ["orders", "nothing"] {
        client.create_topic(NewTopic::new(topic).partitions(6)).await.unwrap();
    }
    let queue = CreateGroupRequest {
        name: "jobs".into(),
        topics: vec!["nothing".into()],
        mode: GroupMode::Queue.into(),
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(queue).await.unwrap();
    let is_over = AtomicBool::new(false);
    let producing = (0..PRODUCERS).map(|producer| {
        let value = move |n: u64| format!("{producer}-{n}");
        repeat(&nodes, &is_over, async move |channel, n| produce(channel, value(n)).await)
    });
    let restarting = async {
        for node in &mut cluster.nodes[..3] {
            sleep(Duration::from_millis(300)).await;
            node.stop().await;
            node.restart().await;
        }
        is_over.store(true, Ordering::Relaxed);
    };
    let calls = async {
        let waiting = repeat(&nodes, &is_over, async |channel, _| receive(channel).await);
        tokio::join!(futures_util::future::join_all(producing), waiting, restarting).0
    };
    let stored: u64 = timeout(TIMEOUT, calls).await.unwrap().into_iter().sum();
    let mut consumer = client.consumer(ConsumerConfig::new("orders", OffsetSpec::Earliest));
    let mut found = HashSet::new();
    while (found.len() as u64) < stored {
        let Event::Record(record) = consumer.next().await.unwrap() else { panic!("a gap") };
        assert!(found.insert(record.value), "a record is stored twice");
    }
    timeout(Duration::from_millis(200), consumer.next()).await.expect_err("there are more records");
}

/// The reconciler's thread can outlive its task. It must not open or move the logs of a node that
/// stops.
#[apply(simulated)]
async fn a_node_that_stops_reconciles_no_replicas() {
    let mut cluster = Cluster::start(1).await;
    quipu_testing::queues::create_topic(&cluster.client(), 1, 1).await;
    let node = cluster.nodes[0].engine();
    let logs = node.dir().logs().unwrap();
    cluster.nodes[0].stop().await;
    let without_topic = quipu::cluster::State::starting_after(0);
    let reconciled = node.registry().reconcile(&without_topic, true, None);
    assert_eq!(node.dir().logs().unwrap(), logs, "{reconciled:?}");
}

#[apply(simulated)]
async fn a_node_keeps_its_incarnation_after_a_restart() {
    let mut cluster = Cluster::start(3).await;
    let incarnation = cluster.nodes[1].engine().identity().incarnation;
    cluster.nodes[1].stop().await;
    cluster.nodes[1].restart().await;
    assert_eq!(cluster.nodes[1].engine().identity().incarnation, incarnation);
}
