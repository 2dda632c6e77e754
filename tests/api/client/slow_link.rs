//! A connection that is slow is not taken for a broken one.

use std::net::SocketAddr;
use std::time::Duration;

use quipu::client::{Client, ClientConfig, ConsumerConfig, OffsetSpec};
use quipu_testing::queues::{TOPIC, create_topic, send_one};
use quipu_testing::{Servers, TIMEOUT};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

#[tokio::test(flavor = "multi_thread")]
async fn a_record_arrives_although_it_delays_the_answers_to_pings() {
    let cluster = Servers::start(1).await;
    create_topic(&cluster.client(), 1, 1).await;
    send_one(&cluster.client(), TOPIC, "", &"v".repeat(600_000), Duration::ZERO).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = ClientConfig {
        // The record takes three times as long.
        silence_max: Duration::from_millis(500),
        discovers_nodes: false,
        ..ClientConfig::new([listener.local_addr().unwrap().to_string()])
    };
    tokio::spawn(relay_slowly(listener, cluster.addresses()[0]));
    let client = Client::new(config).unwrap();
    let mut reader = client.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    timeout(TIMEOUT, reader.next()).await.expect("the reader starves").unwrap();
}

/// Passes connections to a node, whose responses arrive at 400 kB/s.
async fn relay_slowly(listener: TcpListener, node: SocketAddr) {
    while let Ok((near, _)) = listener.accept().await {
        let (mut from_client, mut to_client) = near.into_split();
        let (mut from_node, mut to_node) = TcpStream::connect(node).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
        tokio::spawn(async move {
            let mut chunk = [0; 4_000];
            while let Ok(length @ 1..) = from_node.read(&mut chunk).await
                && to_client.write_all(&chunk[..length]).await.is_ok()
            {
                sleep(Duration::from_millis(10)).await;
            }
        });
    }
}
