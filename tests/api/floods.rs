//! Limits for a single connection.

use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;
use quipu::api::Limits;
use quipu::batch::Codec;
use quipu::proto::v1::{FetchRequest, ProduceRequest};
use quipu_testing::http2::{
    ACK, DATA, GOAWAY, HEADERS, PING, PREFACE, RST_STREAM, SETTINGS, call, frame, kinds_of,
};
use quipu_testing::{TIMEOUT, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::{Cluster, batch_of, request};

async fn connect(cluster: &Cluster) -> TcpStream {
    let mut stream = TcpStream::connect(cluster.nodes[0].address).await.unwrap();
    stream.write_all(PREFACE).await.unwrap();
    stream.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
    stream
}

/// Reads frames until one has the expected type and payload. Returns false if the connection ends
/// or stays idle.
async fn receives(stream: &mut TcpStream, is_expected: impl Fn(u8, &[u8]) -> bool) -> bool {
    loop {
        let mut head = [0; 9];
        let read = tokio::time::timeout(TIMEOUT, stream.read_exact(&mut head)).await;
        if !matches!(read, Ok(Ok(_))) {
            return false;
        }
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        if stream.read_exact(&mut payload).await.is_err() {
            return false;
        }
        if is_expected(head[3], &payload) {
            return true;
        }
    }
}

async fn assert_responsive(cluster: &Cluster) {
    let mut client = cluster.nodes[0].client().await;
    let fetch = FetchRequest { topic: "t".into(), ..FetchRequest::default() };
    client.fetch(fetch).await.expect("other connections must not be affected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_many_streams_close_the_connection() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut stream = connect(&cluster).await;
    let flood: Vec<u8> = (0..3_000).flat_map(|n| call(2 * n + 1, "Produce")).collect();
    let (mut reading, mut writing) = stream.split();
    let sent = async { writing.write_all(&flood).await.is_ok() };
    let received = async {
        let mut bytes = Vec::new();
        let read = reading.read_to_end(&mut bytes);
        let _ = tokio::time::timeout(TIMEOUT, read).await;
        bytes
    };
    let (_, bytes) = tokio::join!(sent, received);
    let kinds = kinds_of(&bytes);
    assert!(kinds[usize::from(RST_STREAM)] >= 500, "streams must be rejected: {kinds:?}");
    assert_eq!(kinds[usize::from(GOAWAY)], 1, "the connection must be closed: {kinds:?}");
    assert_responsive(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_unary_calls_time_out_but_idle_streams_do_not() {
    let limits = Limits { body_timeout: Duration::from_millis(300), ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let mut stream = connect(&cluster).await;
    stream.write_all(&call(1, "Produce")).await.unwrap();
    stream.write_all(&frame(DATA, 0, 1, &[0, 0, 0, 0, 9, 1])).await.unwrap();
    stream.write_all(&call(3, "ProduceStream")).await.unwrap();
    let is_end = |kind: u8, payload: &[u8]| {
        kind == HEADERS && payload.windows(11).any(|word| word == b"grpc-status")
            || kind == RST_STREAM
    };
    let ended = tokio::time::timeout(Limits::default().body_timeout, receives(&mut stream, is_end));
    assert_eq!(ended.await, Ok(true), "the unary call must end before the default time limit");
    // The other stream stays idle for longer than the limit.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    stream.write_all(&frame(PING, 0, 0, b"12345678")).await.unwrap();
    let is_open = receives(&mut stream, |kind, payload| kind == PING && payload == b"12345678");
    assert!(is_open.await, "the connection must stay open");
    assert_responsive(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_request_does_not_time_out_while_it_makes_progress() {
    const PARTS: usize = 30;
    let limits = Limits { body_timeout: Duration::from_secs(1), ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let batch = batch_of([0], PARTS * 16_000, Codec::None);
    let message = ProduceRequest { batch, ..request("t", 0, 0) }.encode_to_vec();
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let mut stream = connect(&cluster).await;
    // The large windows of the server apply once the client has acknowledged its settings.
    assert!(receives(&mut stream, |kind, _| kind == SETTINGS).await);
    stream.write_all(&frame(SETTINGS, ACK, 0, &[])).await.unwrap();
    stream.write_all(&call(1, "Produce")).await.unwrap();
    for part in body.chunks(16_000) {
        stream.write_all(&frame(DATA, 0, 1, part)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(receives(&mut stream, |kind, _| kind == DATA).await, "the call must succeed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_requests_share_a_limit() {
    const HALF: usize = 900_000;
    let limits = Limits { client_memory_bytes: 16 << 20, ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let memory = cluster.nodes[0].context.clients().memory.get().unwrap();
    let prefix = [&[0][..], &(HALF as u32 + 1).to_be_bytes()].concat();
    let half = [prefix, vec![0; HALF]].concat();
    // Some calls are unary. Others are streams, which have no time limit.
    for method in ["Fetch", "ProduceStream", "Consume"] {
        let mut stream = connect(&cluster).await;
        // The large windows of the server apply once the client has acknowledged its settings.
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        let mut settings = vec![0; usize::from(head[2])];
        stream.read_exact(&mut settings).await.unwrap();
        stream.write_all(&frame(SETTINGS, ACK, 0, &[])).await.unwrap();
        let mut ended = false;
        for id in (0..20).map(|n| 2 * n + 1) {
            let request = [call(id, method), frame(DATA, 0, id, &half)].concat();
            ended |= stream.write_all(&request).await.is_err();
        }
        let (used, max) = memory.used_bytes();
        assert!(used <= max + (1 << 20), "{method}: {used} of {max} bytes");
        let mut rest = Vec::new();
        let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest));
        assert!(ended || read.await.is_ok(), "{method}: the connection must end");
        assert_responsive(&cluster).await;
    }
    wait_for("free memory", async || (memory.used_bytes().0 < 1 << 20).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_are_closed_and_connections_per_address_are_limited() {
    let limits = Limits {
        handshake_timeout: Duration::from_millis(200),
        connections_max: 6,
        ..Limits::default()
    };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let mut silent = TcpStream::connect(cluster.nodes[0].address).await.unwrap();
    let before_default = Limits::default().handshake_timeout - Duration::from_millis(500);
    let read = tokio::time::timeout(before_default, silent.read(&mut [0; 1])).await;
    assert!(matches!(read, Ok(Ok(0) | Err(_))), "the silent connection must be closed: {read:?}");
    // A connection keeps its place for a moment after its end.
    let counters = cluster.nodes[0].context.counters();
    let ended = || counters.connections_ended.load(Ordering::Relaxed);
    wait_for("a free place", async || (ended() >= 1).then_some(())).await;
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(connect(&cluster).await);
    }
    let mut refused = TcpStream::connect(cluster.nodes[0].address).await.unwrap();
    let read = tokio::time::timeout(TIMEOUT, refused.read(&mut [0; 1])).await;
    assert!(matches!(read, Ok(Ok(0) | Err(_))), "the last connection must be closed: {read:?}");
    assert_eq!(counters.connections_refused_of_address.load(Ordering::Relaxed), 1);
    held.pop();
    wait_for("a free place", async || (ended() >= 2).then_some(())).await;
    assert_responsive(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rapid_resets_close_the_connection() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut stream = connect(&cluster).await;
    let reset = |id: u32| [call(id, "Produce"), frame(RST_STREAM, 0, id, &[0, 0, 0, 8])].concat();
    let flood: Vec<u8> = (0..5_000).flat_map(|n| reset(2 * n + 1)).collect();
    let (mut reading, mut writing) = stream.split();
    let sent = async { writing.write_all(&flood).await.is_ok() };
    let received = async {
        let mut bytes = Vec::new();
        let read = reading.read_to_end(&mut bytes);
        let ended = tokio::time::timeout(TIMEOUT, read).await.is_ok();
        (ended, bytes)
    };
    let (_, (ended, bytes)) = tokio::join!(sent, received);
    let kinds = kinds_of(&bytes);
    assert_eq!(kinds[usize::from(GOAWAY)], 1, "the server must send GOAWAY: {kinds:?}");
    assert!(ended, "the server must close the connection");
    assert_responsive(&cluster).await;
}
