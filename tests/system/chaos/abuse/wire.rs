//! Attacks on connections: random bytes, floods of HTTP/2 frames, and idle connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quipu_testing::http2::{
    CONTINUATION, DATA, HEADERS, PING, PREFACE, RST_STREAM, SETTINGS, call, frame,
};
use quipu_testing::{Addresses, Rng};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::Attack;

/// The number of idle connections.
const IDLE: usize = 400;
const TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for the server to close idle connections.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn start(attack: &Arc<Attack>, rng: &mut Rng) -> Vec<JoinHandle<()>> {
    let mut seed = || Rng::new(rng.next());
    vec![
        tokio::spawn(send_random_bytes(attack.clone(), seed())),
        tokio::spawn(flood(attack.clone(), seed())),
        tokio::spawn(stay_idle(attack.clone())),
        tokio::spawn(reconnect(attack.clone())),
    ]
}

fn ports(target: &Addresses) -> [SocketAddr; 3] {
    [target.clients, target.peers, target.http]
}

async fn connect(attack: &Attack, to: SocketAddr) -> Option<TcpStream> {
    let socket = TcpSocket::new_v4().ok()?;
    socket.bind(SocketAddr::new(attack.from, 0)).ok()?;
    timeout(TIMEOUT, socket.connect(to)).await.ok()?.ok()
}

/// Sends bytes, and reads until the server closes the connection or the time is over.
async fn send(stream: &mut TcpStream, bytes: &[u8]) {
    let (mut reading, mut writing) = stream.split();
    let sent = async { writing.write_all(bytes).await.is_ok() };
    let received = async {
        let mut buffer = [0; 4096];
        while matches!(reading.read(&mut buffer).await, Ok(read) if read > 0) {}
    };
    let _ = timeout(TIMEOUT, async { tokio::join!(sent, received) }).await;
}

/// Sends random bytes to all ports, sometimes after a valid start.
async fn send_random_bytes(attack: Arc<Attack>, mut rng: Rng) {
    while !attack.is_stopped() {
        for target in attack.targets.iter().flat_map(ports) {
            let Some(mut stream) = connect(&attack, target).await else { continue };
            let len = rng.between(1, 20_000);
            let start: &[u8] = match rng.below(3) {
                0 => PREFACE,
                1 => b"POST /metrics HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n",
                _ => b"",
            };
            let random = (0..len).map(|_| rng.next() as u8);
            let bytes: Vec<u8> = start.iter().copied().chain(random).collect();
            send(&mut stream, &bytes).await;
        }
    }
}

/// Functions that return the next frames of a flood for a stream id.
const FLOODS: [fn(u32) -> Vec<u8>; 6] = [
    // Calls that are canceled immediately, and calls that never end.
    |n| [call(n, "Produce"), frame(RST_STREAM, 0, n, &[0, 0, 0, 8])].concat(),
    |n| call(n, "Produce"),
    |_| frame(SETTINGS, 0, 0, &[]),
    |_| frame(PING, 0, 0, &[7; 8]),
    // Headers without an end, and empty data frames.
    |n| match n {
        1 => frame(HEADERS, 0, 1, b"\x00"),
        _ => frame(CONTINUATION, 0, 1, &[0x40; 64]),
    },
    |n| match n {
        1 => call(1, "ProduceStream"),
        _ => frame(DATA, 0, 1, &[]),
    },
];

/// Sends thousands of frames that the server must process.
async fn flood(attack: Arc<Attack>, mut rng: Rng) {
    while !attack.is_stopped() {
        let next_frames = rng.pick(&FLOODS).expect("the list is not empty");
        let target = rng.pick(&attack.targets).expect("the list is not empty");
        let Some(mut stream) = connect(&attack, target.clients).await else { continue };
        let frames = (0..5_000).flat_map(|n| next_frames(2 * n + 1));
        let start = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
        let bytes: Vec<u8> = start.into_iter().chain(frames).collect();
        send(&mut stream, &bytes).await;
    }
}

/// Opens idle connections. The server must close all of them.
async fn stay_idle(attack: Arc<Attack>) {
    let mut idle = Vec::new();
    for n in 0..IDLE {
        let target = ports(&attack.targets[n % attack.targets.len()])[n % 2];
        if let Some(mut stream) = connect(&attack, target).await {
            if n % 3 == 0 {
                let _ = stream.write_all(&PREFACE[..10]).await;
            }
            idle.push(stream);
        }
        sleep(Duration::from_millis(2)).await;
    }
    for mut stream in idle {
        let closed = timeout(CLOSE_TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
        attack.expect_rejection("an idle connection", closed.is_ok());
    }
}

/// Opens and closes connections as fast as possible.
async fn reconnect(attack: Arc<Attack>) {
    while !attack.is_stopped() {
        for target in attack.targets.iter().flat_map(ports) {
            drop(connect(&attack, target).await);
        }
        sleep(Duration::from_millis(1)).await;
    }
}
