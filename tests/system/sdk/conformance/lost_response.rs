//! The response for a record is lost, and a new limit refuses the retry.

use std::io::Write as _;
use std::net::SocketAddr;

use quipu::proto::v1::{AlterTopicRequest, FetchRequest};
use quipu_testing::stubs::{LogServiceClient, TopicServiceClient};
use quipu_testing::{Cluster, tls, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::{Program, TOPIC, Test, wait_for_success};

/// Only the request with the second record is this large, even after compression.
const LARGE_BYTES: usize = 1_000;

pub(super) async fn check(program: Program) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = [format!("localhost:{}", listener.local_addr().unwrap().port())];
    let mut cluster = Cluster::new(1);
    cluster.node(1).set(&format!("--advertise={}", proxy[0]));
    let node = cluster.node(1).addresses.clients;
    let (mute, is_muted) = watch::channel(false);
    tokio::spawn(forward(listener, node, is_muted));
    let test = Test::start_on(program, cluster).await;
    test.cluster.create(TOPIC, 1, 1).await;
    let stored = async || {
        let fetch = FetchRequest { topic: TOPIC.into(), ..Default::default() };
        LogServiceClient::new(tls::channel(node))
            .fetch(fetch)
            .await
            .unwrap()
            .into_inner()
            .records
            .len()
    };

    let mut producer = test.start_at(&proxy, "producer", &["produce"]);
    let mut input = producer.0.stdin.take().unwrap();
    writeln!(input, "alice:first").unwrap();
    wait_for("the first record", async || stored().await == 1).await;
    mute.send_replace(true);
    writeln!(input, "alice:{}", String::from_iter((0..1_000_u64).map(|n| (n * n * n).to_string())))
        .unwrap();
    wait_for("the second record", async || stored().await == 2).await;
    let mut alter = AlterTopicRequest { name: TOPIC.into(), ..Default::default() };
    alter.set.insert("max.record.bytes".into(), "1024".into());
    TopicServiceClient::new(tls::channel(node)).alter_topic(alter).await.unwrap();
    mute.send_replace(false);
    drop(input);
    wait_for_success("the producer", producer).await;
    assert_eq!(stored().await, 2);
}

/// Forwards connections. While it is muted, it forwards no response after a large request, and
/// lets new connections wait.
async fn forward(listener: TcpListener, node: SocketAddr, mut is_muted: watch::Receiver<bool>) {
    while let Ok((client, _)) = listener.accept().await
        && is_muted.wait_for(|is_muted| !is_muted).await.is_ok()
    {
        let is_muted = is_muted.clone();
        let Ok(server) = TcpStream::connect(node).await else { continue };
        tokio::spawn(async move {
            let (mut from_client, mut to_client) = tokio::io::split(client);
            let (mut from_server, mut to_server) = server.into_split();
            let responses =
                tokio::spawn(async move { copy(&mut from_server, &mut to_client).await });
            let mut buffer = vec![0; 16 << 10];
            while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                if length > LARGE_BYTES && *is_muted.borrow() {
                    responses.abort();
                }
                if to_server.write_all(&buffer[..length]).await.is_err() {
                    break;
                }
            }
            responses.abort();
        });
    }
}
