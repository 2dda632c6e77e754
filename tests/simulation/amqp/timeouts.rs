//! The processing timeout of AMQP clients.

use std::time::Duration;

use quipu::amqp::codec::Table;
use quipu::amqp::codec::methods::{BasicConsume, QueueDeclare, TxSelect};
use quipu::proto::v1::AlterGroupRequest;
use quipu_testing::amqp::{Client, durable};
use quipu_testing::queues;
use tokio::time::{sleep, timeout};

use super::{JOBS, connect, publish, start};
use crate::cluster::Cluster;

const DEFAULT_MS: u64 = 1_800_000;

fn with_timeout(ms: i64) -> Table {
    Table::default().with("x-consumer-timeout", ms)
}

fn alteration(ms: u64) -> AlterGroupRequest {
    AlterGroupRequest { group: JOBS.into(), processing_timeout_ms: Some(ms), ..Default::default() }
}

async fn shown(cluster: &Cluster) -> Option<u64> {
    cluster.client().describe_group(JOBS).await.unwrap().processing_timeout_ms
}

async fn expect_open(client: &mut Client) {
    let closed = timeout(Duration::from_secs(10), client.response()).await;
    assert!(closed.is_err(), "{closed:?}");
}

/// Waits until the server closes the channel, and returns the reason.
async fn expect_timeout(client: &mut Client) -> String {
    let closed = client.response().await.unwrap_err();
    assert!(closed.code == 406 && closed.text.contains("timed out"), "{closed:?}");
    closed.text
}

#[apply(simulated)]
async fn a_hung_consumer_loses_its_channel_and_its_message() {
    let (cluster, mut hung) = start(3, with_timeout(15_000)).await;
    publish(&mut hung, &["slow", "hung"]).await;
    hung.consume(JOBS, 1).await.unwrap();
    // Each delivery has its own time.
    let slow = hung.delivery().await.unwrap();
    expect_open(&mut hung).await;
    hung.ack(&slow).await.unwrap();
    hung.delivery().await.unwrap();
    expect_open(&mut hung).await;

    let text = expect_timeout(&mut hung).await;
    assert!(text.contains("15000 ms") && text.ends_with("--processing-timeout DURATION jobs"));
    let again = connect(&cluster, 2).await.get(JOBS).await.unwrap().unwrap();
    assert_eq!((&*again.body, again.is_redelivered), ("hung", true));
    assert_eq!(cluster.nodes[0].metric("quipu_amqp_processing_timeouts_total").await, Some(1.0));
}

#[apply(simulated)]
async fn the_timeout_of_a_consumer_takes_precedence() {
    let (cluster, mut patient) = start(1, with_timeout(1_000)).await;
    let consume =
        |ms| BasicConsume { queue: JOBS.into(), arguments: with_timeout(ms), ..Default::default() };
    publish(&mut patient, &["job"]).await;
    patient.call(consume(0)).await.unwrap();
    expect_open(&mut patient).await;
    patient.close().await.unwrap();

    let mut hung = connect(&cluster, 1).await;
    hung.call(consume(2_000)).await.unwrap();
    let text = expect_timeout(&mut hung).await;
    assert!(text.contains("2000 ms") && text.contains("of the consumer"), "{text}");
}

#[apply(simulated)]
async fn a_new_timeout_ends_a_transaction_that_already_holds_a_message() {
    let (cluster, mut client) = start(1, Table::default()).await;
    publish(&mut client, &["job"]).await;
    let mut hung = Client::connect_without_confirms(cluster.nodes[0].address()).await.unwrap();
    hung.call(TxSelect {}).await.unwrap();
    let delivery = hung.get(JOBS).await.unwrap().unwrap();
    hung.ack(&delivery).await.unwrap();
    expect_open(&mut hung).await;
    cluster.client().alter_group(alteration(1_000)).await.unwrap();
    expect_timeout(&mut hung).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["job"]);
}

#[apply(simulated)]
async fn a_declaration_changes_the_timeout_only_with_a_new_value() {
    let (cluster, mut client) = start(1, Table::default()).await;
    assert_eq!(shown(&cluster).await, Some(DEFAULT_MS));
    client.declare(durable(JOBS, with_timeout(60_000))).await.unwrap();
    assert_eq!(shown(&cluster).await, Some(60_000));

    cluster.client().alter_group(alteration(0)).await.unwrap();
    for arguments in [with_timeout(60_000), Table::default()] {
        client.declare(durable(JOBS, arguments)).await.unwrap();
        assert_eq!(shown(&cluster).await, Some(0));
    }
    client.declare(durable(JOBS, with_timeout(90_000))).await.unwrap();
    assert_eq!(shown(&cluster).await, Some(90_000));
}

#[apply(simulated)]
async fn a_queue_without_amqp_clients_refuses_a_timeout() {
    let cluster = Cluster::start(1).await;
    let grpc = cluster.client();
    grpc.create_group(queues::with_own_topic(JOBS)).await.unwrap();
    assert_eq!(shown(&cluster).await, None);
    let refused = grpc.alter_group(alteration(1_000)).await.unwrap_err();
    assert!(refused.to_string().contains("only to AMQP consumers"), "{refused}");

    let mut client = connect(&cluster, 1).await;
    client.consume(JOBS, 1).await.unwrap();
    assert_eq!(shown(&cluster).await, Some(DEFAULT_MS));
    grpc.alter_group(alteration(1_000)).await.unwrap();
    publish(&mut client, &["job"]).await;
    expect_timeout(&mut client).await;
}

#[apply(simulated)]
async fn a_timeout_that_the_application_has_not_chosen_deletes_no_queue() {
    let cluster = Cluster::start(1).await;
    let mut hung = connect(&cluster, 1).await;
    let declare = QueueDeclare { auto_delete: true, ..durable(JOBS, Table::default()) };
    hung.declare(declare).await.unwrap();
    cluster.client().alter_group(alteration(5_000)).await.unwrap();
    publish(&mut hung, &["job"]).await;
    hung.consume(JOBS, 1).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    expect_open(&mut hung).await;

    let mut healthy = connect(&cluster, 1).await;
    healthy.consume(JOBS, 1).await.unwrap();
    assert_eq!(healthy.delivery().await.unwrap().body, "job");
}
