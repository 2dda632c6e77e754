//! Records over HTTP.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use quipu::api::Limits;
use quipu::proto::v1::{CreateTopicRequest, DeleteRecordsRequest, DeleteTopicRequest};
use quipu_testing::http1::{Following, Response, get, post, read, request, send};
use quipu_testing::stubs::TopicServiceClient;
use quipu_testing::wait_for;
use serde_json::{Value as Json, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::support::Cluster;

fn lines(response: &Response) -> Vec<Json> {
    assert_eq!(response.status, 200, "{response:?}");
    response.body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the values of the records in a response.
async fn values(address: SocketAddr, query: &str) -> Vec<String> {
    let lines = lines(&get(address, &format!("/topics/t?{query}")).await);
    assert!(lines.last().unwrap()["next"].is_string(), "{lines:?}");
    let records = lines.iter().filter(|line| line["topic"] == "t");
    records.map(|record| record["value"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_is_stored_and_read() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 3).await;
    let address = cluster.nodes[0].address;
    let path = "/topics/t?key=c-410&header=a=1&header=b=%C3%A4+%3D";
    let stored = post(address, path, "{\"order\":7}").await.json();
    let partition = &stored["partition"];
    assert_eq!(stored, json!({ "partition": partition, "offset": 0 }));
    let again = post(address, path, b"\xff\0").await.json();
    assert_eq!(again, json!({ "partition": partition, "offset": 1 }), "the key decides");
    // Records of the same millisecond are in the order of their partitions.
    tokio::time::sleep(Duration::from_millis(2)).await;
    let other = (partition.as_u64().unwrap() + 1) % 3;
    let stored = post(address, &format!("/topics/t?partition={other}"), "").await.json();
    assert_eq!(stored, json!({ "partition": other, "offset": 0 }));

    let response = get(address, "/topics/t").await;
    assert!(response.head.contains("content-type: application/x-ndjson"), "{response:?}");
    let mut lines = lines(&response);
    let next = lines.pop().unwrap()["next"].as_str().unwrap().to_owned();
    let mut expected = [0, 0, 0];
    expected[partition.as_u64().unwrap() as usize] = 2;
    expected[other as usize] = 1;
    let [a, b, c] = expected;
    assert!(next.starts_with(&format!("0:{a},1:{b},2:{c}@")), "{next}");
    let append_time = lines[0]["append_time"].take();
    assert!(append_time.as_str().unwrap().ends_with('Z'), "{append_time}");
    let headers = json!([{ "name": "a", "value": "1" }, { "name": "b", "value": "ä =" }]);
    let first = json!({
        "topic": "t", "partition": partition, "offset": 0, "append_time": null,
        "event_time_ms": null, "key": "c-410", "value": "{\"order\":7}", "headers": headers
    });
    assert_eq!(lines[0], first);
    assert_eq!(lines[1]["value"], json!({ "hex": "ff00" }));
    assert_eq!((&lines[2]["key"], &lines[2]["value"]), (&Json::Null, &json!("")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_can_be_without_a_value_and_is_stored_once_with_an_id() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let address = cluster.nodes[0].address;
    let path = "/topics/t?key=k&tombstone=true";
    assert_eq!(post(address, path, "").await.json()["offset"], 0);
    assert_eq!(post(address, path, "x").await.status, 400, "a tombstone has no value");
    for (id, offset) in [("a", 1), ("a", 1), ("b", 2)] {
        let header = format!("Idempotency-Key: {id}\r\n");
        let stored = send(address, &request("POST", "/topics/t", &header, b"x")).await;
        assert_eq!(stored.json()["offset"], offset, "{stored:?}");
    }
    let lines = lines(&get(address, "/topics/t").await);
    let values: Vec<_> = lines.iter().filter_map(|line| line.get("value")).collect();
    assert_eq!(values, [&Json::Null, &json!("x"), &json!("x")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parameters_select_the_records() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 2).await;
    let address = cluster.nodes[0].address;
    for n in 0..10 {
        let path = format!("/topics/t?partition={}&key=k{n}&header=h=head{n}", n % 2);
        assert_eq!(post(address, &path, format!("value {n}")).await.status, 200);
        // Records of the same millisecond are in the order of their partitions.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let all: Vec<_> = (0..10).map(|n| format!("value {n}")).collect();
    assert_eq!(values(address, "").await, all, "in the order of their times");
    assert_eq!(values(address, "last=3").await, all[7..]);
    assert_eq!(values(address, "last=2&partition=1").await, ["value 7", "value 9"]);
    assert_eq!(values(address, "partition=1&from=3").await, ["value 7", "value 9"]);
    assert_eq!(values(address, "from=latest").await, [""; 0]);
    assert_eq!(values(address, "from=1h&partition=0&partition=1").await.len(), 10);
    assert_eq!(values(address, "from=0:4,1:5").await, ["value 8"]);
    assert_eq!(values(address, "from=0:5").await.len(), 5, "partition 1 could be a new one");
    assert_eq!(values(address, "from=0:4&partition=0").await, ["value 8"]);
    assert_eq!(values(address, "from=0:4,1:0&partition=0").await, ["value 8"]);
    for text in ["k3", "value%203", "head3"] {
        assert_eq!(values(address, &format!("contains={text}")).await, ["value 3"], "{text}");
        assert_eq!(values(address, &format!("from=earliest&contains={text}")).await, ["value 3"]);
    }
    assert_eq!(values(address, "contains=value&last=2").await, all[8..], "the newest of all");
    let first = get(address, "/topics/t?from=earliest&partition=0&max_records=2").await;
    let lines = lines(&first);
    assert_eq!(lines.len(), 3);
    assert!(lines[2]["next"].as_str().unwrap().starts_with("0:2@"), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_get_the_allowed_values() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let address = cluster.nodes[0].address;
    for (method, query, status, expected) in [
        ("GET", "t?lst=5", 400, "one of last, from, "),
        ("GET", "t?last=0", 400, "last must be from 1 to 1000"),
        ("GET", "t?last=1001", 400, "last must be from 1 to 1000"),
        ("GET", "t?last=x", 400, "last must be a number"),
        ("GET", "t?from=yesterday", 400, "from must be earliest, latest, an offset"),
        ("GET", "t?from=1&last=1", 400, "because there is `from`"),
        ("GET", "t?max_records=1", 400, "unless there is `from`"),
        ("GET", "t?from=earliest&max_records=0", 400, "max_records must be at least 1"),
        ("GET", "t?partition=x", 400, "partition must be a number"),
        ("GET", "t?partition=7", 404, "has no partition 7"),
        ("GET", "t?follow=yes", 400, "follow must be true or false"),
        ("GET", "t?from=5", 400, "5"),
        ("GET", "t?from=0:5", 400, "5"),
        ("GET", "ordres", 404, "\\\"ordres\\\" does not exist"),
        ("POST", "ordres", 404, "\\\"ordres\\\" does not exist"),
        ("POST", "t?from=1", 400, "one of key, partition, header"),
        ("POST", "t?header=x", 400, "header must be NAME=VALUE"),
        ("POST", "t?partition=7", 404, "has no partition 7"),
        ("DELETE", "t", 405, "use GET or POST"),
    ] {
        let path = format!("/topics/{query}");
        let response = send(address, &request(method, &path, "", b"")).await;
        assert_eq!(response.status, status, "{query}: {response:?}");
        assert!(response.body.contains(expected), "{query}: {response:?}");
    }
    let large = post(address, "/topics/t", vec![b'x'; 5 << 20]).await;
    assert_eq!(large.status, 400, "{large:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_ends_the_response() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let node = &cluster.nodes[0];
    let mut following = Following::start(node.address, "t?", "").await;
    assert_eq!(post(node.address, "/topics/t", "x").await.status, 200);
    assert_eq!(following.event().await.unwrap()["value"], "x");
    node.context.drain();
    assert_eq!(following.event().await, None, "the client continues at another node");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_records_are_named_and_a_deleted_topic_ends_the_response() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let node = &cluster.nodes[0];
    for value in ["a", "b", "c"] {
        post(node.address, "/topics/t", value).await;
    }
    let mut topics = TopicServiceClient::new(node.channel().await);
    let delete =
        DeleteRecordsRequest { name: "t".to_owned(), before_offset: 2, ..Default::default() };
    topics.delete_records(delete).await.unwrap();
    // An application needs all records after its position. A browser continues with those left.
    assert_eq!(get(node.address, "/topics/t?from=0:0").await.status, 400);
    let mut following = Following::start(node.address, "t?", "last-event-id: 0:0\r\n").await;
    let gap = json!({ "partition": 0, "from_offset": 0, "to_offset": 2, "is_skip": false });
    assert_eq!(following.event().await.unwrap(), json!({ "gap": gap }));
    assert_eq!(following.event().await.unwrap()["value"], "c");
    topics
        .delete_topic(DeleteTopicRequest { name: "t".to_owned(), ..Default::default() })
        .await
        .unwrap();
    let failed = following.event().await.unwrap();
    assert_eq!(failed["failed"]["code"], "not_found", "{failed}");
    assert_eq!(following.event().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_records_are_limited_by_their_size() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let address = cluster.nodes[0].address;
    for _ in 0..18 {
        assert_eq!(post(address, "/topics/t", vec![b'x'; 1_000_000]).await.status, 200);
    }
    let newest = lines(&get(address, "/topics/t").await);
    let offsets: Vec<_> = newest.iter().filter_map(|line| line["offset"].as_u64()).collect();
    assert_eq!(offsets, (2..18).collect::<Vec<_>>(), "16 MiB at most");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_can_be_as_large_as_its_topic_allows() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let config = [("max.message.bytes".to_owned(), "8MiB".to_owned())].into();
    let topic = CreateTopicRequest { name: "t".to_owned(), config, ..Default::default() };
    TopicServiceClient::new(cluster.nodes[0].channel().await).create_topic(topic).await.unwrap();
    let value = "x".repeat(6 << 20);
    assert_eq!(post(address, "/topics/t", &value).await.status, 200);
    assert!(values(address, "").await == [value]);
}

/// Sends 900 kB of a request with 1 MB.
async fn begin_request(address: SocketAddr) -> TcpStream {
    let incomplete = &request("POST", "/topics/t", "", &vec![b'x'; 1_000_000])[..900_000];
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The server may close the connection.
    let _ = stream.write_all(incomplete).await;
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_requests_time_out() {
    let limits = Limits { body_timeout: Duration::from_secs(1), ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let late = read(&mut begin_request(cluster.nodes[0].address).await).await;
    assert_eq!((late.status, &late.json()["code"]), (504, &json!("deadline_exceeded")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_of_incomplete_requests_is_limited() {
    let body_timeout = Duration::from_secs(3_600);
    let limits = Limits { client_memory_bytes: 16 << 20, body_timeout, ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let address = cluster.nodes[0].address;
    let memory = cluster.nodes[0].context.clients().memory.get().unwrap();
    let mut streams = Vec::new();
    for _ in 0..20 {
        streams.push(begin_request(address).await);
    }
    let is_open = |stream: &TcpStream| {
        stream.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    // The server can exceed the limit for a moment. It closes further connections when more bytes
    // arrive.
    wait_for("the end of the connections that exceed the limit", async || {
        streams.retain(is_open);
        let (used, max) = memory.used_bytes();
        let is_limited =
            streams.len() as u64 * 900_000 <= max + (1 << 20) && used <= max + (1 << 20);
        streams.push(begin_request(address).await);
        is_limited.then_some(())
    })
    .await;
    drop(streams);
    wait_for("free memory", async || (memory.used_bytes().0 < 1 << 20).then_some(())).await;
    assert_eq!(post(address, "/topics/t", "x").await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_text_of_a_batch_can_be_larger_than_the_memory_for_clients() {
    const RECORDS: usize = 100_000;
    let cluster =
        Cluster::start(1, Limits { client_memory_bytes: 16 << 20, ..Limits::default() }).await;
    cluster.topic("t", 1).await;
    let address = cluster.nodes[0].address;
    let batch =
        json!({"topic": "t", "partition": 0, "batch": {"records": vec![json!({}); RECORDS]}});
    assert_eq!(post(address, "/quipu.v1.LogService/Produce", batch.to_string()).await.status, 200);
    let lines = lines(&get(address, "/topics/t?from=earliest").await);
    let offsets = lines.iter().filter_map(|line| line["offset"].as_u64());
    assert!(offsets.eq(0..RECORDS as u64));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_selects_records_by_the_headers_of_their_requests() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let address = cluster.nodes[0].address;
    for kind in ["text/csv", "application/x-www-form-urlencoded"] {
        let header = format!("Content-Type: {kind}\r\n");
        assert_eq!(
            send(address, &request("POST", "/topics/t", &header, kind.as_bytes())).await.status,
            200
        );
    }
    assert_eq!(values(address, "filter=content-type%20IS%20NOT%20NULL").await, ["text/csv"]);
    let refused = get(address, "/topics/t?filter=a=b").await;
    assert!(refused.status == 400 && refused.body.contains("position 3"), "{refused:?}");
}
