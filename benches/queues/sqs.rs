//! A worker that speaks the protocol of SQS, on one connection with HTTP/1.1 like the SDKs.

use std::time::Instant;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::{QUEUE, TOPIC};

/// The most messages that a request can have.
pub(crate) const BATCH: usize = 10;

/// Sends, receives and deletes messages. Returns the number of deleted ones.
pub(crate) async fn work_until(address: String, message_bytes: usize, end: Instant) -> u64 {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let stream = &mut BufReader::new(stream);
    let message =
        |id: usize| json!({"Id": id.to_string(), "MessageBody": "x".repeat(message_bytes)});
    let send = json!({"QueueUrl": TOPIC, "Entries": Vec::from_iter((0..BATCH).map(message))});
    let receive = json!({"QueueUrl": QUEUE, "MaxNumberOfMessages": BATCH});
    let mut count = 0;
    while Instant::now() < end {
        call(stream, "SendMessageBatch", &send).await;
        let received = call(stream, "ReceiveMessage", &receive).await;
        let Some(messages) = received["Messages"].as_array() else { continue };
        let entry = |(id, message): (usize, &Value)| {
            json!({
                "Id": id.to_string(),
                "ReceiptHandle": message["ReceiptHandle"],
            })
        };
        let entries = Vec::from_iter(messages.iter().enumerate().map(entry));
        let deleted =
            call(stream, "DeleteMessageBatch", &json!({"QueueUrl": QUEUE, "Entries": entries}))
                .await;
        count += deleted["Successful"].as_array().map_or(0, Vec::len) as u64;
    }
    count
}

async fn call(stream: &mut BufReader<TcpStream>, operation: &str, body: &Value) -> Value {
    let body = body.to_string();
    let request = format!(
        "POST / HTTP/1.1\r\nHost: localhost\r\nX-Amz-Target: AmazonSQS.{operation}\r\n\
         Authorization: AWS4-HMAC-SHA256 Credential=bench/20260101/eu-1/sqs/aws4_request\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = String::new();
    while stream.read_line(&mut head).await.unwrap() > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    stream.read_exact(&mut body).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{operation}: {}", String::from_utf8_lossy(&body));
    serde_json::from_slice(&body).unwrap()
}
