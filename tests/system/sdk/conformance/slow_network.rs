//! A producer fills its buffer at once, although its network carries only 2 Mbit/s.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quipu_testing::Cluster;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::{Program, TOPIC, Test, wait_for_success};

const BYTES_PER_SECOND: f64 = 250_000.0;
const RECORDS: usize = 400;
/// The size of a record after compression.
const RECORD_BYTES: usize = 10_000;

pub(super) async fn check(program: Program) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = [format!("localhost:{}", listener.local_addr().unwrap().port())];
    let mut cluster = Cluster::new(1);
    cluster.node(1).set(&format!("--advertise={}", proxy[0]));
    let uploaded = Arc::new(Mutex::new(0));
    tokio::spawn(forward(listener, cluster.node(1).addresses.clients, uploaded.clone()));
    let test = Test::start_on(program, cluster).await;
    test.cluster.create(TOPIC, 16, 1).await;

    let record = |number: usize| {
        let mut value = [0; RECORD_BYTES];
        aws_lc_rs::rand::fill(&mut value).unwrap();
        (number.to_string(), BASE64_STANDARD.encode(value))
    };
    let sent = Vec::from_iter((0..RECORDS).map(record));
    let mut producer = test.start_at(&proxy, "producer", &["produce"]);
    let mut input = producer.0.stdin.take().unwrap();
    let lines = String::from_iter(sent.iter().map(|(key, value)| format!("{key}:{value}\n")));
    tokio::task::spawn_blocking(move || input.write_all(lines.as_bytes()).unwrap());
    wait_for_success("the producer", producer).await;
    let uploaded = *uploaded.lock().await;
    // Some compressors do not shrink base64, which is a third larger than its content.
    assert!(uploaded < RECORDS * RECORD_BYTES * 3 / 2, "records were sent again: {uploaded} bytes");
    test.expect_stored_once(&sent).await;
}

/// Forwards connections, whose requests share the slow network and are counted in `uploaded`.
async fn forward(listener: TcpListener, node: SocketAddr, uploaded: Arc<Mutex<usize>>) {
    while let Ok((mut client, _)) = listener.accept().await {
        let Ok(mut server) = TcpStream::connect(node).await else { continue };
        client.set_nodelay(true).unwrap();
        server.set_nodelay(true).unwrap();
        let uploaded = uploaded.clone();
        tokio::spawn(async move {
            let (mut from_client, mut to_client) = client.split();
            let (mut from_server, mut to_server) = server.split();
            let requests = async {
                let mut buffer = vec![0; 16 << 10];
                while let length @ 1.. = from_client.read(&mut buffer).await? {
                    let mut uploaded = uploaded.lock().await;
                    *uploaded += length;
                    sleep(Duration::from_secs_f64(length as f64 / BYTES_PER_SECOND)).await;
                    to_server.write_all(&buffer[..length]).await?;
                }
                std::io::Result::Ok(())
            };
            tokio::select! {
                _ = requests => {}
                _ = copy(&mut from_server, &mut to_client) => {}
            }
        });
    }
}
