//! The effect of each key in the section `limits`.

use std::collections::BTreeSet;
use std::time::Duration;

use quipu::batch::Record;
use quipu::client::{Client, ClientConfig, ConsumerConfig, Error, OffsetSpec, ProducerConfig};
use quipu::config::{self, KEYS, ServerConfig};
use quipu::proto::v1::consume_request::Message;
use quipu::proto::v1::{
    ConsumeJoin, ConsumeRequest, ConsumeResponse, CreateGroupRequest, CreateTopicRequest,
};
use quipu::server::Server;
use quipu::tls::TlsConfig;
use quipu_testing::servers::settings;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::{TIMEOUT, free_address, temp_dir};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_stream::StreamExt as _;
use tonic::transport::Endpoint;
use tonic::{Code, Streaming};

/// The HTTP/2 preface and an empty SETTINGS frame.
const HTTP2_START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

#[derive(Debug, Clone, Copy)]
enum Effect {
    /// The server refuses a client beside an idle connection, with this text.
    Rejects(&'static str),
    /// The HTTP port closes the second of two connections.
    ClosesHttp,
    /// The server's SETTINGS frame allows 7 streams.
    AllowsSevenStreams,
    /// The server refuses a call beside a subscription.
    RejectsCall,
    /// The server closes a silent connection before one with the default limit is closed.
    ClosesSilent,
    /// The server ends the stream of a group member that does not commit its record.
    EndsIdleMember,
    /// The server sends GOAWAY on an idle connection.
    SendsGoAway,
}

const EFFECTS: [(&str, &str, Effect); 7] = [
    ("limits.connections_max", "1", Effect::Rejects("the node takes 1;")),
    ("limits.http_connections_max", "1", Effect::ClosesHttp),
    ("limits.streams_per_connection_max", "7", Effect::AllowsSevenStreams),
    ("limits.requests_in_flight_max", "1", Effect::RejectsCall),
    ("limits.handshake_timeout", "100ms", Effect::ClosesSilent),
    ("limits.processing_timeout", "1s", Effect::EndsIdleMember),
    ("limits.connection_age_max", "100ms", Effect::SendsGoAway),
];

/// Starts a node with some configuration keys.
async fn start(root: &std::path::Path, keys: &[(&'static str, &str)]) -> Server {
    let given = keys.iter().map(|(name, value)| (*name, (*value).to_owned()));
    let needed = [("node_id", "1"), ("data_dir", "data"), ("seeds", "1@127.0.0.1:7501")];
    let given = given.chain(needed.map(|(name, value)| (name, value.to_owned()))).collect();
    let loaded = config::load(&config::Args { config: None, given }, []).unwrap().config;
    let peer = free_address();
    let server = Server::start(ServerConfig {
        limits: loaded.limits,
        http_connections_max: loaded.http_connections_max,
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        // Some tests speak HTTP/2 themselves.
        tls: TlsConfig::default(),
        ..settings(root, 1, peer, &[(1, peer)])
    });
    let server = server.await.unwrap();
    server.wait_until_ready().await;
    server
}

async fn connect(server: &Server) -> TcpStream {
    let mut stream = TcpStream::connect(server.addresses().clients).await.unwrap();
    stream.write_all(HTTP2_START).await.unwrap();
    stream
}

/// Reads frames until one of `kind` arrives, and returns its payload.
async fn frame(stream: &mut TcpStream, kind: u8) -> Vec<u8> {
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await.unwrap();
        let mut payload =
            vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize];
        stream.read_exact(&mut payload).await.unwrap();
        if header[3] == kind {
            return payload;
        }
    }
}

/// Waits until the server closes the connection.
async fn closed(mut stream: TcpStream) {
    while !matches!(stream.read(&mut [0; 64]).await, Ok(0) | Err(_)) {}
}

fn client(server: &Server, timeout: Duration) -> Client {
    let config = ClientConfig::new([server.addresses().clients.to_string()]);
    Client::new(ClientConfig { timeout, ..config }).unwrap()
}

/// Repeats a call until it fails with `text`.
async fn fails_with<T>(text: &str, call: impl AsyncFn() -> Result<T, Error>) {
    while !call().await.is_err_and(|error| error.to_string().contains(text)) {}
}

async fn create_topic(client: &Client) {
    let name = "t".to_owned();
    let topic = CreateTopicRequest { name, partition_count: 1, ..CreateTopicRequest::default() };
    client.create_topic(topic).await.unwrap();
}

/// Produces a record, and joins a group that reads it.
async fn join_group(server: &Server, client: &Client) -> Streaming<ConsumeResponse> {
    create_topic(client).await;
    let group = CreateGroupRequest {
        name: "g".to_owned(),
        topics: vec!["t".to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    let producer = client.producer(ProducerConfig::new("t")).await.unwrap();
    let record = Record { value: Some(b"x"), ..Record::default() };
    producer.send(&record).await.unwrap().await.unwrap();
    let join = ConsumeJoin { group: "g".to_owned(), ..ConsumeJoin::default() };
    let request = ConsumeRequest { message: Some(Message::Join(join)) };
    let address = format!("http://{}", server.addresses().clients);
    let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
    let requests = tokio_stream::iter([request]).chain(tokio_stream::pending());
    LogServiceClient::new(channel).consume(requests).await.unwrap().into_inner()
}

async fn expect_effect(effect: Effect, server: &Server, default: &Server) {
    let short = Duration::from_millis(500);
    match effect {
        Effect::Rejects(text) => {
            let _first = connect(server).await;
            fails_with(text, async || client(server, short).list_topics("").await).await;
        }
        Effect::ClosesHttp => {
            let http = server.addresses().http.unwrap();
            let first = TcpStream::connect(http).await.unwrap();
            let _second = TcpStream::connect(http).await.unwrap();
            closed(first).await;
        }
        Effect::AllowsSevenStreams => {
            let settings = frame(&mut connect(server).await, SETTINGS).await;
            let streams_per_connection_max = [0, 3, 0, 0, 0, 7];
            assert!(
                settings.chunks(6).any(|setting| setting == streams_per_connection_max),
                "{settings:?}"
            );
        }
        Effect::RejectsCall => {
            let patient = client(server, TIMEOUT);
            create_topic(&patient).await;
            let mut consumer = patient.consumer(ConsumerConfig::new("t", OffsetSpec::Earliest));
            let _ = consumer.start().await.unwrap();
            let client = client(server, short);
            let text = "the node is overloaded";
            fails_with(text, async || client.list_offsets("t", vec![], OffsetSpec::Latest).await)
                .await;
        }
        Effect::ClosesSilent => {
            let other = TcpStream::connect(default.addresses().clients).await.unwrap();
            closed(TcpStream::connect(server.addresses().clients).await.unwrap()).await;
            let error = other.try_read(&mut [0]).unwrap_err();
            assert_eq!(
                error.kind(),
                std::io::ErrorKind::WouldBlock,
                "the connection with the default limit was closed first"
            );
        }
        Effect::EndsIdleMember => {
            let mut responses = join_group(server, &client(server, TIMEOUT)).await;
            let status = loop {
                if let Err(status) = responses.message().await {
                    break status;
                }
            };
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        }
        Effect::SendsGoAway => drop(frame(&mut connect(server).await, GOAWAY).await),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_limit_has_its_effect() {
    let names: BTreeSet<_> = EFFECTS.iter().map(|(name, ..)| *name).collect();
    let keys = KEYS.iter().map(|key| key.name).filter(|name| name.starts_with("limits."));
    assert_eq!(names, keys.collect());
    let root = temp_dir();
    let default = start(&root.path().join("default"), &[]).await;
    for (name, value, effect) in EFFECTS {
        let server = start(&root.path().join(name), &[(name, value)]).await;
        let result = tokio::time::timeout(TIMEOUT, expect_effect(effect, &server, &default)).await;
        assert!(result.is_ok(), "{name} = {value} has no effect: {effect:?}");
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_get_the_defaults_of_the_node() {
    let root = temp_dir();
    let keys = [
        ("topics.partitions", "3"),
        ("topics.retention_time", "7days"),
        ("topics.retention_size", "1GiB"),
    ];
    let server = start(root.path(), &keys).await;
    let client = client(&server, TIMEOUT);
    let create = async |name: &str, config: &[(&str, &str)]| {
        let config = config.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let name = name.to_owned();
        let request = CreateTopicRequest { name, config: config.collect(), ..Default::default() };
        let created = client.create_topic(request).await.unwrap();
        assert_eq!(created.partitions.len(), 3);
        created.config
    };
    let config = create("default", &[]).await;
    assert_eq!(config["retention.ms"], "604800000");
    assert_eq!(config["retention.bytes"], "1073741824");
    let config = create("own", &[("retention.bytes", "unlimited")]).await;
    assert_eq!(config["retention.ms"], "604800000");
    assert_eq!(config["retention.bytes"], "unlimited");
    server.stop().await;
}
