//! A client for HTTP/1, for tests that control each byte.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::tls::{self, Stream};

const LINE_TIMEOUT: Duration = Duration::from_secs(30);

/// A complete response.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Response {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Returns the bytes of a request. `header` has complete lines. The connection ends after the
/// response.
pub fn request(method: &str, path: &str, header: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let login =
        tls::required_token().map(|token| format!("Authorization: Bearer {}\r\n", token.reveal()));
    let header = login.unwrap_or_default() + header;
    let head = format!("{method} {path} HTTP/1.0\r\n{header}Content-Length: {length}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

/// Sends a request on a new connection, and reads the response.
pub async fn send(address: SocketAddr, request: &[u8]) -> Response {
    let mut stream = tls::open(address).await.unwrap();
    stream.write_all(request).await.unwrap();
    read(&mut stream).await
}

/// Reads until the connection ends.
pub async fn read(stream: &mut impl Stream) -> Response {
    let mut received = Vec::new();
    stream.read_to_end(&mut received).await.unwrap();
    let received = String::from_utf8_lossy(&received);
    let (head, body) = received.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{received:?}"));
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap();
    Response { status, head: head.to_owned(), body: body.to_owned() }
}

pub async fn get(address: SocketAddr, path: &str) -> Response {
    send(address, &request("GET", path, "", b"")).await
}

pub async fn post(address: SocketAddr, path: &str, body: impl AsRef<[u8]>) -> Response {
    send(address, &request("POST", path, "", body.as_ref())).await
}

/// A response that does not end.
pub struct Following {
    stream: Box<dyn Stream>,
    received: Vec<u8>,
}

impl Following {
    /// Reads a topic. `topic` also has the parameters.
    pub async fn start(address: SocketAddr, topic: &str, header: &str) -> Self {
        let mut stream = tls::open(address).await.unwrap();
        let path = format!("/topics/{topic}&follow=true");
        stream.write_all(&request("GET", &path, header, b"")).await.unwrap();
        let mut following = Self { stream, received: Vec::new() };
        while following.line().await.unwrap() != "\r" {}
        following
    }

    /// Returns the next line. `None` at the end of the response.
    pub async fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
                let line = self.received.drain(..=end).collect::<Vec<_>>();
                return Some(String::from_utf8(line).unwrap().trim_end_matches('\n').to_owned());
            }
            let read = tokio::time::timeout(LINE_TIMEOUT, self.stream.read_buf(&mut self.received));
            if read.await.expect("no line arrives").unwrap() == 0 {
                return None;
            }
        }
    }

    /// Returns the next line that is no position.
    pub async fn event(&mut self) -> Option<Value> {
        loop {
            let line: Value = serde_json::from_str(&self.line().await?).unwrap();
            if line["next"].is_null() {
                return Some(line);
            }
        }
    }
}

/// Returns the whole response as a text, which is empty if the port is closed.
pub async fn get_text(address: SocketAddr, path: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(address).await else { return String::new() };
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}
