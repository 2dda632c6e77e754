//! One table of attacks, against every port and protocol of a node with 512 MiB of memory.
//!
//! Each protocol is a row of [`protocols`], and gets all of [`ATTACKS`]. The attacker never reads a
//! byte. During each attack, the node must serve another client and its probes, and stay within its
//! memory.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use prost::Message as _;
use quipu::amqp::codec::methods::{BasicConsume, ChannelOpen, TxSelect};
use quipu::amqp::codec::{self as amqp_codec, Frame, Properties, Table};
use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::client::{Client, ClientConfig, NewTopic, OffsetSpec, Token};
use quipu::kafka::codec::Value;
use quipu::kafka::messages::admin::{DescribeConfigsRequest, DescribeConfigsResource};
use quipu::kafka::messages::apis::{Api, SaslAuthenticateRequest, SaslHandshakeRequest};
use quipu::kafka::messages::records::{FetchPartition, FetchRequest, FetchTopic};
use quipu::proto::v1::work_request::Call;
use quipu::proto::v1::{self as api, Permission};
use quipu::tls::TlsConfig;
use quipu_testing::http2::{self, ACK, DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS};
use quipu_testing::tls::{admin_token, authorities, connect_stream, files};
use quipu_testing::users::add_user;
use quipu_testing::{Addresses, Node, TIMEOUT, amqp, is_night, kafka, seed, temp_dir, wait_for};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const MEMORY_BYTES: u64 = 512 << 20;
/// The part of the memory that the node may use. The rest is for its code and for the page cache.
const USED_BYTES_MAX: u64 = MEMORY_BYTES / 4 * 3;
/// The number of requests that one HTTP/2 connection can have at a time, nearly.
const STREAMS: usize = 990;
/// The size of a large body. It fits into the flow-control window of a stream.
const BODY_BYTES: usize = 1_000_000;
/// A queue and its topic, whose records are large as JSON.
const QUEUE: &str = "attacked";

/// Returns the name of a topic with tiny records and with batches that decompress to much more.
/// Each line of text has the name.
fn topic() -> String {
    format!("attacked-{}", "t".repeat(230))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Port {
    Clients,
    Peers,
    Metrics,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Framing {
    Http1,
    Http2,
    Kafka,
    Amqp,
}

/// A request. One in Kafka's protocol or in AMQP has only a body.
#[derive(Debug, Clone, Default)]
struct Request {
    method: &'static str,
    path: String,
    header: Vec<(&'static str, String)>,
    body: Vec<u8>,
}

struct Protocol {
    name: &'static str,
    port: Port,
    framing: Framing,
    /// A request that the node answers at once.
    quick: Request,
    /// A request for which the node waits as long as possible if its body does not come.
    waiting: Request,
    /// A request that needs much more memory when it is decoded.
    expanding: Request,
    /// A small request with a large response.
    reading: Request,
}

/// Returns all protocols. The requests have a token, or an invalid one for a stranger.
fn protocols(token: &str) -> Vec<Protocol> {
    let bearer = || ("authorization", format!("Bearer {token}"));
    let post = |path: &str, media_type: &str, body: Vec<u8>| {
        let header = vec![bearer(), ("content-type", media_type.to_owned())];
        Request { method: "POST", path: path.to_owned(), header, body }
    };
    let get = |path: &str| Request {
        method: "GET",
        path: path.to_owned(),
        header: vec![bearer()],
        body: Vec::new(),
    };
    let grpc = |path: &str, message: &[u8]| {
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        post(path, "application/grpc", body)
    };
    let sqs = |operation: &str, body: String| {
        let signature = format!("AWS4-HMAC-SHA256 Credential={token}/1/eu-1/sqs/aws4_request");
        let header =
            vec![("authorization", signature), ("x-amz-target", format!("AmazonSQS.{operation}"))];
        Request { header, ..post("/", "", body.into()) }
    };
    let empty_items = b"\x0a\x00".repeat(BODY_BYTES / 2);
    let start = Some(OffsetSpec::Earliest.into());
    let assign = api::ConsumeAssign { topic: topic(), start, ..Default::default() };
    let consume =
        api::ConsumeRequest { message: Some(api::consume_request::Message::Assign(assign)) };
    let list = "/quipu.v1.TopicService/ListTopics";
    let write = "/quipu.v1.TransactionService/Write";
    let read = "/quipu.v1.LogService/Fetch";
    let health = "/grpc.health.v1.Health/Watch";
    let reflection = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    let records = format!("/topics/{}", topic());
    let row = |name, port, framing, [quick, waiting, expanding, reading]: [Request; 4]| Protocol {
        name,
        port,
        framing,
        quick,
        waiting,
        expanding,
        reading,
    };

    let calls = [
        grpc(list, b""),
        grpc("/quipu.v1.LogService/ProduceStream", b""),
        grpc(write, &empty_items),
        grpc("/quipu.v1.LogService/Consume", &consume.encode_to_vec()),
    ];
    let work = |call: Option<Call>, count| {
        let message = api::WorkRequest { request_id: 1, call }.encode_to_vec();
        let one = grpc("/quipu.v1.QueueService/Work", &message);
        Request { body: one.body.repeat(count), ..one }
    };
    let ack = |receipts| Some(Call::Ack(api::AckRequest { receipts }));
    // The response repeats the receipt of a queue that does not exist.
    let lost = format!("{}.0.0.0.0.{}", uuid::Uuid::from_u128(1), "t".repeat(BODY_BYTES / 16));
    let work_streams = [
        work(None, 1),
        work(None, 1),
        work(ack(vec![String::new(); BODY_BYTES / 20]), 10),
        work(ack(vec![lost]), 16),
    ];
    let open_calls = [
        grpc(health, b""),
        grpc(reflection, b""),
        grpc(reflection, &empty_items),
        grpc(reflection, b"\x1a\x12quipu/v1/log.proto"),
    ];
    let connect = [
        Request { header: vec![bearer(), ("origin", "\"".repeat(10_000))], ..get(list) },
        post(list, "application/json", Vec::new()),
        post(write, "application/proto", empty_items.clone()),
        post(read, "application/json", format!(r#"{{"topic": "{}"}}"#, topic()).into()),
    ];
    let records = [
        get(&format!("{records}?{}=1", "x".repeat(10_000))),
        post(&records, "text/plain", Vec::new()),
        get(&format!("{records}?from=earliest&contains=nothing")),
        get(&format!("{records}?from=earliest")),
    ];
    let pages = [
        get("/readyz"),
        post("/", "text/plain", Vec::new()),
        post("/", "text/plain", empty_items),
        get("/metrics"),
    ];
    let console = [get("/console.js"), pages[1].clone(), pages[2].clone(), get("/metrics")];
    let queues = [
        sqs(&"x".repeat(10_000), String::new()),
        sqs("SendMessage", String::new()),
        sqs(
            "SendMessageBatch",
            format!(r#"{{"Entries": [{}{{}}]}}"#, "{},".repeat(BODY_BYTES / 4)),
        ),
        sqs("ReceiveMessage", format!(r#"{{"QueueUrl": "/{QUEUE}", "VisibilityTimeout": 0}}"#)),
    ];
    vec![
        row("gRPC", Port::Clients, Framing::Http2, calls.clone()),
        row("gRPC on the port for peers", Port::Peers, Framing::Http2, calls),
        row("streams of workers", Port::Clients, Framing::Http2, work_streams),
        row("health and reflection", Port::Clients, Framing::Http2, open_calls),
        row("Connect", Port::Clients, Framing::Http2, connect.clone()),
        row("Connect over HTTP/1.1", Port::Clients, Framing::Http1, connect),
        row("records", Port::Clients, Framing::Http2, records.clone()),
        row("records over HTTP/1.1", Port::Clients, Framing::Http1, records),
        row("console", Port::Clients, Framing::Http2, console),
        row("SQS", Port::Clients, Framing::Http2, queues.clone()),
        row("SQS over HTTP/1.1", Port::Clients, Framing::Http1, queues),
        row("SNS", Port::Clients, Framing::Http1, sns_requests(token)),
        row("Kafka", Port::Clients, Framing::Kafka, kafka_requests()),
        row("AMQP", Port::Clients, Framing::Amqp, amqp_requests(false)),
        row("transactions of AMQP", Port::Clients, Framing::Amqp, amqp_requests(true)),
        row("metrics", Port::Metrics, Framing::Http1, pages),
    ]
}

fn sns_requests(token: &str) -> [Request; 4] {
    let sns = |body: String| {
        let signature = format!("AWS4-HMAC-SHA256 Credential={token}/1/eu-1/sns/aws4_request");
        Request {
            header: vec![("authorization", signature)],
            method: "POST",
            path: "/".to_owned(),
            body: body.into(),
        }
    };
    let entries = "&PublishBatchRequestEntries.member.1.Id=a".repeat(BODY_BYTES / 50);
    [
        sns(format!("Action={}", "x".repeat(10_000))),
        sns("Action=Publish".to_owned()),
        sns(format!("Action=PublishBatch{entries}")),
        sns("Action=ListSubscriptions".to_owned()),
    ]
}

fn kafka_requests() -> [Request; 4] {
    let fetch = |partitions, max_wait_ms| {
        let partition = FetchPartition { partition_max_bytes: i32::MAX, ..Default::default() };
        let topics = vec![FetchTopic {
            topic: topic(),
            partitions: vec![partition; partitions],
            ..Default::default()
        }];
        FetchRequest {
            topics,
            max_wait_ms,
            min_bytes: i32::MAX,
            max_bytes: i32::MAX,
            ..Default::default()
        }
    };
    let resource = DescribeConfigsResource {
        resource_type: 2,
        resource_name: QUEUE.to_owned(),
        configuration_keys: None,
    };
    let configs =
        DescribeConfigsRequest { resources: vec![resource; 100_000], ..Default::default() };
    [
        kafka_request(Api::Metadata, 12, &kafka::metadata_of(QUEUE)),
        kafka_request(Api::Fetch, 12, &fetch(1, 30_000)),
        kafka_request(Api::DescribeConfigs, 4, &configs),
        kafka_request(Api::Fetch, 12, &fetch(1, 0)),
    ]
}

fn kafka_request(api: Api, version: i16, request: &impl Value) -> Request {
    Request { body: kafka::encode(api, version, 1, request), ..Request::default() }
}

/// A transaction keeps its messages in the node, because the attacker never commits it.
fn amqp_requests(is_transactional: bool) -> [Request; 4] {
    let request = |frames: Vec<Frame>| {
        let mut body = BytesMut::new();
        if is_transactional {
            Frame::Method(TxSelect {}.into()).put(&mut body, 1);
        }
        frames.iter().for_each(|frame| frame.put(&mut body, 1));
        Request { body: body.into(), ..Request::default() }
    };
    let headers = Table(vec![(String::new(), amqp_codec::Value::VOID); 60_000]);
    let properties = Properties { headers: Some(headers), ..Properties::default() };
    let large = amqp::message("", QUEUE, properties, &"x".repeat(BODY_BYTES));
    let consume = BasicConsume { queue: QUEUE.to_owned(), ..Default::default() };
    [
        // The node returns the message, because no queue has this name.
        request(amqp::message("", "attacked-nobody", Properties::default(), &"x".repeat(10_000))),
        request(Vec::new()),
        request(large),
        request(vec![Frame::Method(consume.into())]),
    ]
}

/// An attack: each connection sends a request several times.
struct Attack {
    name: &'static str,
    connections: usize,
    repetitions: usize,
    request: fn(&Protocol) -> Request,
    /// False if the body does not end.
    is_complete: bool,
}

const ATTACKS: [Attack; 5] = [
    Attack {
        name: "unread responses",
        connections: 24,
        repetitions: STREAMS,
        request: |of| of.quick.clone(),
        is_complete: true,
    },
    Attack {
        name: "silent streams",
        connections: 120,
        repetitions: 200,
        request: |of| Request { body: Vec::new(), ..of.waiting.clone() },
        is_complete: false,
    },
    Attack {
        name: "slow bodies",
        connections: 24,
        repetitions: 30,
        request: |of| Request {
            body: of.expanding.body.iter().copied().take(BODY_BYTES / 10 * 9).collect(),
            ..of.expanding.clone()
        },
        is_complete: false,
    },
    Attack {
        name: "requests that expand",
        connections: 24,
        repetitions: 4,
        request: |of| of.expanding.clone(),
        is_complete: true,
    },
    Attack {
        name: "responses that expand",
        connections: 24,
        repetitions: 20,
        request: |of| of.reading.clone(),
        is_complete: true,
    },
];

impl Attack {
    /// Returns the bytes that a connection sends first, and those that it sends a moment later.
    fn bytes(&self, protocol: &Protocol, token: &str) -> [Vec<u8>; 2] {
        let request = (self.request)(protocol);
        // Without streams, nothing can follow an incomplete request.
        let in_a_row = if self.is_complete { self.repetitions } else { 1 };
        let length = if self.is_complete { request.body.len() } else { 2 * BODY_BYTES };
        match protocol.framing {
            Framing::Http2 => {
                // The node may send one byte of each response.
                let settings = http2::frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 1]);
                let streams = (1..).step_by(2).take(self.repetitions);
                let frames = streams.map(|stream| frames(&request, stream, self.is_complete));
                let requests = [http2::frame(SETTINGS, ACK, 0, &[])].into_iter().chain(frames);
                [[PREFACE, &settings].concat(), requests.collect::<Vec<_>>().concat()]
            }
            Framing::Http1 => {
                let Request { method, path, header, body } = &request;
                let lines = header.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
                let lines = lines.collect::<Vec<_>>().concat();
                let head = format!(
                    "{method} {path} HTTP/1.1\r\nhost: quipu\r\n\
                     {lines}content-length: {length}\r\n\r\n"
                );
                [Vec::new(), [head.as_bytes(), body].concat().repeat(in_a_row)]
            }
            Framing::Kafka => {
                let framed =
                    |length: usize, body: &[u8]| [&(length as u32).to_be_bytes(), body].concat();
                let mechanism = "PLAIN".to_owned();
                let auth_bytes = format!("\0attacker\0{token}").into();
                let login = [
                    kafka_request(Api::SaslHandshake, 1, &SaslHandshakeRequest { mechanism }),
                    kafka_request(
                        Api::SaslAuthenticate,
                        2,
                        &SaslAuthenticateRequest { auth_bytes },
                    ),
                ];
                let login = login.map(|request| framed(request.body.len(), &request.body));
                [login.concat(), framed(length, &request.body).repeat(in_a_row)]
            }
            Framing::Amqp => {
                // Each repetition has a channel of its own, so incomplete messages can follow each
                // other.
                let mut frames = vec![Frame::Method(ChannelOpen::default().into())];
                let mut body = BytesMut::from(&request.body[..]);
                while let Some((_, frame)) = Frame::take(&mut body, amqp::FRAME_BYTES).unwrap() {
                    frames.push(frame);
                }
                let mut bytes = BytesMut::new();
                for channel in 1..=self.repetitions as u16 {
                    frames.iter().for_each(|frame| frame.put(&mut bytes, channel));
                }
                [amqp::handshake("attacker", token).into(), bytes.into()]
            }
        }
    }
}

/// Returns the HTTP/2 frames of a request.
fn frames(request: &Request, stream: u32, is_complete: bool) -> Vec<u8> {
    let start = [
        (":method", request.method),
        (":scheme", "https"),
        (":authority", "quipu"),
        (":path", &request.path),
    ];
    let fields =
        start.into_iter().chain(request.header.iter().map(|(name, value)| (*name, &**value)));
    let block: Vec<u8> = fields.flat_map(|(name, value)| http2::literal(name, value)).collect();
    let mut parts = request.body.chunks(16 << 10).peekable();
    let end = |is_last: bool| if is_last && is_complete { END_STREAM } else { 0 };
    let mut frames =
        http2::frame(HEADERS, END_HEADERS | end(parts.peek().is_none()), stream, &block);
    while let Some(part) = parts.next() {
        frames.extend(http2::frame(DATA, end(parts.peek().is_none()), stream, part));
    }
    frames
}

/// The attacked node.
struct Target {
    node: Node,
    tls: TlsConfig,
    _root: tempfile::TempDir,
}

impl Target {
    async fn start() -> Self {
        let root = temp_dir();
        let tls = files(root.path(), "tls");
        let mut node = Node::new(1, &root.path().join("node"), Addresses::free());
        node.set_tls(&tls);
        // The node divides the memory that this file shows.
        let meminfo = root.path().join("meminfo");
        fs::write(&meminfo, format!("MemTotal: {} kB\n", MEMORY_BYTES >> 10)).unwrap();
        let script =
            format!("mount --bind {} /proc/meminfo && exec \"$0\" \"$@\"", meminfo.display());
        node.wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", &script]
            .map(str::to_owned)
            .into();
        node.start();
        node.wait_until_ready();
        let target = Self { node, tls, _root: root };
        target.fill().await;
        target
    }

    /// Returns a client of the administrator, with a connection of its own.
    fn admin(&self) -> Client {
        let config = ClientConfig::new([self.node.addresses.clients.to_string()]);
        let (tls, token) = (Some(authorities(&self.tls)), Some(admin_token(&self.tls)));
        Client::new(ClientConfig { tls, token, timeout: TIMEOUT, ..config }).unwrap()
    }

    async fn fill(&self) {
        let admin = self.admin();
        for name in [&topic(), QUEUE, "other"] {
            admin.create_topic(NewTopic::new(name).partitions(1)).await.unwrap();
        }
        let queue = api::CreateGroupRequest {
            name: QUEUE.to_owned(),
            topics: vec![QUEUE.to_owned()],
            mode: api::GroupMode::Queue.into(),
            start: Some(OffsetSpec::Earliest.into()),
            max_attempts: 1_000,
            ..Default::default()
        };
        admin.create_group(queue).await.unwrap();
        let controls = vec![b'\t'; BODY_BYTES];
        for _ in 0..6 {
            produce(&admin, &topic(), batch(&[], 100_000, Codec::None)).await;
            produce(&admin, &topic(), batch(&controls, 15, Codec::Lz4)).await;
            produce(&admin, QUEUE, batch(&controls, 15, Codec::Lz4)).await;
        }
    }

    /// Opens a connection and sends bytes for as long as the node takes them. Returns the
    /// connection.
    async fn send(&self, port: Port, bytes: &[Vec<u8>; 2]) -> Option<Box<dyn AsyncWrite + Unpin>> {
        let Addresses { clients, peers, http } = self.node.addresses;
        let plain = async |address: SocketAddr| TcpStream::connect(address).await.ok();
        let mut stream: Box<dyn AsyncWrite + Unpin> = match port {
            Port::Clients => Box::new(connect_stream(clients, &self.tls).await.ok()?),
            Port::Peers => Box::new(plain(peers).await?),
            Port::Metrics => Box::new(plain(http).await?),
        };
        for part in bytes {
            for chunk in part.chunks(64 << 10) {
                let written = async { stream.write_all(chunk).await.and(stream.flush().await) };
                if !matches!(timeout(Duration::from_millis(500), written).await, Ok(Ok(()))) {
                    return Some(stream);
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
        Some(stream)
    }

    /// Runs an attack. Returns the most memory that the node has used meanwhile.
    async fn endure(&self, protocol: &Protocol, attack: &Attack, token: &str) -> u64 {
        let bytes = attack.bytes(protocol, token);
        let mut used = 0;
        let watch = async {
            loop {
                used = used.max(self.node.process().anonymous_bytes());
                assert!(used < USED_BYTES_MAX, "the node uses {} MiB", used >> 20);
                sleep(Duration::from_millis(10)).await;
            }
        };
        let attack = async {
            let _open =
                join_all((0..attack.connections).map(|_| self.send(protocol.port, &bytes))).await;
            let other = self.admin();
            for _ in 0..3 {
                produce(&other, "other", batch(b"served", 1, Codec::None)).await;
                assert!(self.node.is_ready(), "a probe has failed");
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            () = attack => {}
            () = watch => {}
        }
        // The next attack begins when the calls of this one have ended.
        let is_quiet =
            async || self.node.metric("quipu_rpc_connections").is_some_and(|open| open <= 2.0);
        wait_for("the end of the connections", is_quiet).await;
        used
    }

    /// Runs all attacks at night, and otherwise one for each protocol, which the seed chooses.
    async fn endure_all(&self, token: &str) {
        for (number, protocol) in protocols(token).into_iter().enumerate() {
            let chosen = (number + seed() as usize) % ATTACKS.len();
            for attack in if is_night() { &ATTACKS[..] } else { &ATTACKS[chosen..=chosen] } {
                print!("{}, {}: ", protocol.name, attack.name);
                println!("{} MiB", self.endure(&protocol, attack, token).await >> 20);
            }
        }
    }
}

fn batch(value: &[u8], count: usize, codec: Codec) -> Bytes {
    let mut batch = BatchBuilder::new(Limits::LARGEST);
    for _ in 0..count {
        batch.append(&Record { value: Some(value), ..Record::default() }).unwrap();
    }
    batch.build(codec).unwrap()
}

async fn produce(client: &Client, topic: &str, batch: Bytes) {
    let request = api::ProduceRequest {
        topic: topic.to_owned(),
        partition: Some(0),
        batch,
        ..Default::default()
    };
    // On a busy machine, a single call can end without an answer.
    wait_for("the node to store a batch", async || client.call(request.clone()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_node_serves_others_while_a_stranger_attacks() {
    Target::start().await.endure_all(Token::random("attacker").reveal()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn a_small_node_serves_others_while_a_user_attacks() {
    let target = Target::start().await;
    let token = Token::random("attacker");
    let grants =
        [Permission::Read, Permission::Write, Permission::Group].map(|may| (may, "attacked*"));
    add_user(&target.admin(), &token, &grants).await;
    target.endure_all(token.reveal()).await;
}
