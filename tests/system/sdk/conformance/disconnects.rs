//! The connection of a producer is closed again and again, just as it sends its next request.

use std::io::Write as _;
use std::net::SocketAddr;

use quipu_testing::Cluster;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};

use super::{Program, TOPIC, Test, wait_for_success};

const RECORDS: usize = 500;
/// Enough for the handshake and a few calls.
const READS_PER_CONNECTION: usize = 20;

pub(super) async fn check(program: Program) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = [format!("localhost:{}", listener.local_addr().unwrap().port())];
    let mut cluster = Cluster::new(1);
    tokio::spawn(forward(listener, cluster.node(1).addresses.clients));
    let test = Test::start_on(program, cluster).await;
    test.cluster.create(TOPIC, 1, 1).await;

    let sent = Vec::from_iter((0..RECORDS).map(|n| ("alice".to_owned(), n.to_string())));
    let mut producer = test.start_at(&proxy, "producer", &["produce"]);
    let mut input = producer.0.stdin.take().unwrap();
    for (key, value) in &sent {
        writeln!(input, "{key}:{value}").unwrap();
    }
    drop(input);
    wait_for_success("the producer", producer).await;
    test.expect_stored_once(&sent).await;
}

/// Forwards connections, and closes each of them after a few responses.
async fn forward(listener: TcpListener, node: SocketAddr) {
    while let Ok((mut client, _)) = listener.accept().await {
        let Ok(mut server) = TcpStream::connect(node).await else { continue };
        client.set_nodelay(true).unwrap();
        server.set_nodelay(true).unwrap();
        tokio::spawn(async move {
            let (mut from_client, mut to_client) = client.split();
            let (mut from_server, mut to_server) = server.split();
            let responses = async {
                let mut buffer = vec![0; 16 << 10];
                for _ in 0..READS_PER_CONNECTION {
                    let length = from_server.read(&mut buffer).await?;
                    to_client.write_all(&buffer[..length]).await?;
                }
                std::io::Result::Ok(())
            };
            tokio::select! {
                _ = responses => {}
                _ = copy(&mut from_client, &mut to_server) => {}
            }
        });
    }
}
