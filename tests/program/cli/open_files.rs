//! Tests of a server with few open files and many connections.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use quipu::client::{
    Client, ClientConfig, ConsumerConfig, Error, ErrorReason, Event, OffsetSpec, ProducerConfig,
};
use quipu::proto::v1::CreateTopicRequest;
use quipu_testing::{Node, TIMEOUT, temp_dir, wait_for};

use super::serve::single_node;

const IDLE_CONNECTIONS: usize = 1_200;
const PARTITIONS: u32 = 20;
/// The HTTP/2 preface and an empty SETTINGS frame: all that an idle gRPC client sends.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn client(node: &Node, timeout: Duration) -> Client {
    let config = ClientConfig::new([node.addresses.clients.to_string()]);
    Client::new(ClientConfig { timeout, ..config }).unwrap()
}

/// Creates a topic, writes a record to each partition and reads all of them.
async fn use_topic(client: &Client, name: &str) {
    let request =
        CreateTopicRequest { name: name.into(), partition_count: PARTITIONS, ..Default::default() };
    client.create_topic(request).await.unwrap();
    let producer = client.producer(ProducerConfig::new(name)).await.unwrap();
    for partition in 0..PARTITIONS {
        let record = quipu::batch::Record { value: Some(b"v"), ..Default::default() };
        producer.send_to(partition, &record).await.unwrap().await.unwrap();
    }
    let mut consumer = client.consumer(ConsumerConfig::new(name, OffsetSpec::Earliest));
    for _ in 0..PARTITIONS {
        assert!(matches!(consumer.next().await.unwrap(), Event::Record(_)));
    }
}

/// Calls through new connections until `is_expected` accepts an outcome.
async fn connect_until(node: &Node, is_expected: impl Fn(&Result<usize, Error>) -> bool) {
    wait_for("the expected outcome of a call", async || {
        let client = client(node, Duration::from_secs(1));
        let outcome = client.list_topics("").await.map(|topics| topics.len());
        is_expected(&outcome).then_some(()).ok_or(outcome)
    })
    .await;
}

#[tokio::test]
async fn idle_connections_leave_open_files_to_storage() {
    let dir = temp_dir();
    let mut node = single_node(&dir);
    node.open_files_max = Some(1024);
    node.start();
    node.wait_until_ready();
    let early = client(&node, TIMEOUT);
    use_topic(&early, "before").await;
    let connect = || {
        let mut stream = TcpStream::connect(node.addresses.clients).unwrap();
        // The server may have refused and closed it already.
        let _ = stream.write_all(GREETING);
        stream
    };
    let idle: Vec<TcpStream> = (0..IDLE_CONNECTIONS).map(|_| connect()).collect();
    let is_reason = |outcome: &Result<usize, Error>| {
        outcome.as_ref().is_err_and(|error| {
            // Half of the 384 connections that the node takes.
            let says_why = error.to_string().contains("192 come from this address");
            error.reason() == ErrorReason::Overloaded && says_why
        })
    };
    connect_until(&node, is_reason).await;
    use_topic(&early, "during").await;
    drop(idle);
    connect_until(&node, |outcome| matches!(outcome, Ok(2))).await;
}
