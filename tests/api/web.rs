//! Calls over HTTP, as JSON and in the Connect protocol.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::net::SocketAddr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, Bytes};
use prost::Message as _;
use prost_reflect::{DynamicMessage, Kind, MethodDescriptor, ReflectMessage as _, Value};
use quipu::proto::error::message_of;
use quipu::proto::limits::MESSAGE_BYTES_MAX;
use quipu::proto::stream::call_encoded;
use quipu::proto::{DESCRIPTORS, Method};
use quipu_testing::http1::{Response, get, post, request, send};
use serde_json::{Value as Json, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::Request;
use tonic::transport::Channel;

use crate::support::Cluster;

/// Fields whose values depend on the call itself, and on other tests. `text` has the metrics.
const OF_THE_PROCESS: [&str; 4] = ["open_files", "memory_maps", "disk_free_bytes", "text"];

/// Returns all calls with one request and one response.
fn unary_calls() -> Vec<(Method, MethodDescriptor)> {
    let services = DESCRIPTORS.services().filter(|service| service.package_name() == "quipu.v1");
    let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
    let unary =
        methods.filter(|method| !method.is_client_streaming() && !method.is_server_streaming());
    let named = unary.map(|method| {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        (Method::of(&path).unwrap(), method)
    });
    named.collect()
}

/// Returns a message as JSON.
fn json_of(message: &DynamicMessage) -> Json {
    fn value_of(value: &Value, kind: &Kind) -> Json {
        match (value, kind) {
            (Value::Bool(value), _) => json!(value),
            (Value::String(text), _) => json!(text),
            (Value::Message(message), _) => json_of(message),
            (Value::EnumNumber(number), Kind::Enum(kind)) => {
                json!(kind.get_value(*number).unwrap().name())
            }
            (Value::List(items), _) => items.iter().map(|item| value_of(item, kind)).collect(),
            (Value::Map(entries), Kind::Message(kind)) => {
                let kind = kind.map_entry_value_field().kind();
                let entry = |(key, value): (&prost_reflect::MapKey, _)| {
                    let key = (key.as_u64().or(key.as_u32().map(u64::from)))
                        .map_or_else(|| key.as_str().unwrap().to_owned(), |n| n.to_string());
                    (key, value_of(value, &kind))
                };
                Json::Object(entries.iter().map(entry).collect())
            }
            (Value::U32(number), _) => json!(number),
            (Value::I32(number), _) => json!(number),
            (Value::U64(number), _) if *number <= 1 << 53 => json!(number),
            (Value::I64(number), _) if number.unsigned_abs() <= 1 << 53 => json!(number),
            (Value::U64(number), _) => json!(number.to_string()),
            (Value::I64(number), _) => json!(number.to_string()),
            (Value::Bytes(bytes), _) => json!(BASE64_STANDARD.encode(bytes)),
            other => panic!("{other:?}"),
        }
    }
    let fields = message.descriptor();
    let fields = fields.fields().filter(|f| !f.supports_presence() || message.has_field(f));
    let json = |field: prost_reflect::FieldDescriptor| {
        (field.name().to_owned(), value_of(&message.get_field(&field), &field.kind()))
    };
    Json::Object(fields.map(json).collect())
}

/// Returns true if a result equals that of the call before or after it. Values that differ between
/// these are not compared.
fn agrees(found: &Json, before: &Json, after: &Json) -> bool {
    match (found, before) {
        _ if found == before || found == after => true,
        (Json::Object(fields), Json::Object(expected)) => {
            fields.keys().eq(expected.keys())
                && fields.iter().all(|(name, value)| {
                    OF_THE_PROCESS.contains(&name.as_str())
                        || agrees(value, &before[name], &after[name])
                })
        }
        (Json::Array(items), Json::Array(expected)) if items.len() == expected.len() => {
            items.iter().enumerate().all(|(n, item)| agrees(item, &before[n], &after[n]))
        }
        _ => before != after && discriminant(found) == discriminant(before),
    }
}

/// Makes a gRPC call. Returns its response, or its error.
async fn grpc(
    channel: &Channel,
    method: Method,
    request: &DynamicMessage,
    kind: &MethodDescriptor,
) -> Json {
    let request = Request::new(Bytes::from(request.encode_to_vec()).into());
    match call_encoded(&mut channel.clone(), method.path(), request, MESSAGE_BYTES_MAX).await {
        Ok(mut response) => {
            let response = response.copy_to_bytes(response.remaining());
            json_of(&DynamicMessage::decode(kind.output(), response).unwrap())
        }
        Err(status) => json!(message_of(&status)),
    }
}

fn outcome(response: &Response) -> Json {
    let mut json = response.json();
    if response.status == 200 { json } else { json["message"].take() }
}

/// Creates a topic with a record and a group, unless they exist. Both have the name `name`.
async fn prepare(address: SocketAddr, mode: &str) {
    let topic = json!({"name": "name", "partition_count": 1});
    if post(address, "/quipu.v1.TopicService/CreateTopic", topic.to_string()).await.status == 200 {
        assert_eq!(post(address, "/topics/name", "value").await.status, 200);
    }
    let group = json!({
        "name": "name",
        "topics": ["name"],
        "mode": mode,
        "start": {"boundary": "LOG_BOUNDARY_EARLIEST"},
    });
    let created = post(address, "/quipu.v1.GroupService/CreateGroup", group.to_string()).await;
    assert!(matches!(created.status, 200 | 409), "{created:?}");
}

/// Returns a request whose texts are `name`, for gRPC and as JSON. Only the first `count` of them
/// are set.
fn request_of(kind: &MethodDescriptor, count: usize) -> (DynamicMessage, Json) {
    let mut message = DynamicMessage::new(kind.input());
    let mut object = json!({});
    for field in kind.input().fields().filter(|field| field.kind() == Kind::String).take(count) {
        let value = Value::String("name".to_owned());
        let is_list = field.is_list();
        object[field.name()] = if is_list { json!(["name"]) } else { json!("name") };
        message.set_field(&field, if is_list { Value::List(vec![value]) } else { value });
    }
    // Receive would wait for 20 s in an empty queue.
    if kind.name() == "Receive" {
        object["wait_ms"] = json!(0);
        message.set_field_by_name("wait_ms", Value::U32(0));
    }
    (message, object)
}

/// The tests of `proto/json.rs` convert each field of each message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_has_the_same_outcome_as_json() {
    let mut succeeded = BTreeSet::new();
    for mode in ["GROUP_MODE_ORDERED", "GROUP_MODE_QUEUE"] {
        let cluster = Cluster::single_node().await;
        let node = &cluster.nodes[0];
        let channel = node.channel().await;
        for ((method, kind), count) in
            unary_calls().iter().flat_map(|call| [0, 1, 9].map(|n| (call, n)))
        {
            if *method == Method::ListClients {
                // The response has the connection of its own request.
                continue;
            }
            let (message, object) = request_of(kind, count);
            // Sizes and lags are measured in the background, so they can change between the calls.
            for attempt in 1.. {
                prepare(node.address, mode).await;
                let before = grpc(&channel, *method, &message, kind).await;
                prepare(node.address, mode).await;
                let response = post(node.address, method.path(), object.to_string()).await;
                prepare(node.address, mode).await;
                let after = grpc(&channel, *method, &message, kind).await;
                if agrees(&outcome(&response), &before, &after) {
                    succeeded.extend((response.status == 200).then_some(method.name()));
                    break;
                }
                assert!(attempt < 10, "{method:?}: {response:?}\n{before}\n{after}");
            }
        }
    }
    assert!(succeeded.len() > 20, "only these calls have succeeded: {succeeded:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_calls_that_change_nothing_accept_get() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let address = cluster.nodes[0].address;
    let message = "?connect=v1&encoding=json&message=%7B%22name%22%3A%22t%22%7D";
    let reads = ["Describe", "Fetch", "Find", "Get", "List", "Plan", "Trace", "Verify", "Watch"];
    for (method, _) in unary_calls() {
        let response = get(address, &format!("{}{message}", method.path())).await;
        let name = method.name().split('/').nth(1).unwrap();
        let is_read = reads.iter().any(|read| name.starts_with(read));
        assert_eq!(response.status != 405, is_read, "{name}: {response:?}");
    }
    let described = get(address, &format!("/quipu.v1.TopicService/DescribeTopic{message}")).await;
    assert_eq!(described.json()["topic"]["name"], "t", "{described:?}");
    let binary = "/quipu.v1.TopicService/DescribeTopic?encoding=proto&base64=1&message=CgF0";
    let described = get(address, binary).await;
    assert!(described.head.contains("content-type: application/proto"), "{described:?}");
    assert!(described.body.contains("\u{1}t"), "{described:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_are_no_calls_are_refused() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let list = "/quipu.v1.TopicService/ListTopics";
    for (method, path, header, status, text) in [
        ("POST", list, "Content-Type: application/json; charset=utf-8\r\n", 200, "topics"),
        ("POST", list, "Content-Type: text/xml\r\n", 415, "application/json"),
        ("POST", list, "Content-Encoding: gzip\r\n", 501, "compressed"),
        ("DELETE", list, "", 405, "use POST"),
        ("POST", "/quipu.v1.LogService/Consume", "", 501, "GET /topics/NAME"),
        ("POST", "/quipu.v1.LogService/Nothing", "", 501, "there is no call"),
        ("POST", "/quipu.internal.v1.GroupService/ApplyCommands", "", 405, "only GET"),
        ("GET", "/../Cargo.toml", "", 404, "nothing"),
        ("GET", "/nothing", "", 404, "nothing"),
        ("GET", "/", "", 200, "Quipu"),
    ] {
        let response = send(address, &request(method, path, header, b"")).await;
        assert_eq!(response.status, status, "{path}: {response:?}");
        assert!(response.body.contains(text), "{path}: {response:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_binary_request_is_the_mistake_of_the_client() {
    let cluster = Cluster::single_node().await;
    let path = "/quipu.v1.TopicService/DescribeTopic";
    let invalid = request("POST", path, "Content-Type: application/proto\r\n", b"\x0a\x01\xff");
    assert_eq!(send(cluster.nodes[0].address, &invalid).await.status, 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_websites_are_refused() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let list = "/quipu.v1.TopicService/ListTopics";
    let own = format!("Host: {address}\r\nOrigin: http://{address}\r\n");
    for (header, status) in [
        (own.as_str(), 200),
        ("Host: localhost:7401\r\n", 200),
        ("Host: client-1:7401\r\n", 200),
        ("Host: evil.example:7401\r\n", 403),
        ("Host: evil.example:7401\r\nOrigin: http://evil.example:7401\r\n", 403),
        ("Host: localhost:7401\r\nOrigin: http://evil.example\r\n", 403),
        ("Host: localhost:7401\r\nOrigin: null\r\n", 403),
        // With HTTP/1.1, browsers can send gRPC messages, too.
        ("Host: localhost:7401\r\nContent-Type: application/grpc\r\n", 415),
    ] {
        for path in [list, "/topics/t?contains=x", "/"] {
            let method = if path == list { "POST" } else { "GET" };
            let response = send(address, &request(method, path, header, b"")).await;
            let is_refused = response.status == 403;
            assert_eq!(is_refused, status == 403, "{header}{path}: {response:?}");
            assert!(path != list || response.status == status, "{header}{path}: {response:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_serves_requests_that_arrive_byte_by_byte() {
    let cluster = Cluster::single_node().await;
    let mut stream = TcpStream::connect(cluster.nodes[0].address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let body = r#"{"name":"none"}"#;
    let head = "POST /quipu.v1.TopicService/DescribeTopic HTTP/1.1\r\nHost: x\r\n";
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    for _ in 0..2 {
        for byte in request.as_bytes() {
            stream.write_all(&[*byte]).await.unwrap();
            tokio::task::yield_now().await;
        }
        let mut response = vec![0; 4096];
        let length = stream.read(&mut response).await.unwrap();
        let response = String::from_utf8_lossy(&response[..length]);
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
        assert!(response.contains(r#"topic \"none\" does not exist"#), "{response}");
    }
}
