//! Clusters that use TLS.

use std::time::Duration;

use quipu::client::{
    Client, ClientConfig, Error, NewTopic, ProducerConfig, ProducerRecord, Tls, Token,
};
use quipu::proto::v1::ListTopicsRequest;
use quipu::server::Server;
use quipu::tls::{TlsConfig, connect_lazy};
use quipu_testing::servers::settings;
use quipu_testing::stubs::TopicServiceClient;
pub(crate) use quipu_testing::tls::{admin_token, authorities, files};
use quipu_testing::{Servers, TIMEOUT, free_address, temp_dir, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic::{Code, Request};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use quipu_testing::http1::get_text;

/// Creates a client of an administrator. Without files, it uses neither TLS nor a token.
pub(crate) fn client(cluster: &Servers, files: Option<&TlsConfig>) -> Client {
    client_with(cluster, files.map(authorities), files.map(admin_token))
}

pub(crate) fn client_with(cluster: &Servers, tls: Option<Tls>, token: Option<Token>) -> Client {
    let servers = cluster.servers.iter().flatten().map(|node| node.addresses().clients.to_string());
    Client::new(ClientConfig { tls, token, timeout: TIMEOUT, ..ClientConfig::new(servers) })
        .unwrap()
}

/// Checks that a client with the files of another cluster rejects the certificates of the nodes.
pub(crate) async fn expect_distrust(cluster: &Servers, files: &TlsConfig) {
    let config = ClientConfig {
        tls: Some(authorities(files)),
        token: Some(admin_token(files)),
        // The client retries until this timeout.
        timeout: Duration::from_secs(10),
        ..ClientConfig::new(cluster.addresses().iter().map(ToString::to_string))
    };
    let error = Client::new(config).unwrap().list_topics("").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
    assert!(error.to_string().contains("not from an authority"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_and_nodes_need_the_files_of_the_cluster() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(3, |config| config.tls = tls.clone()).await;

    let trusting = client(&cluster, Some(&tls));
    trusting.create_topic(NewTopic::new("t").partitions(3)).await.unwrap();
    let producer = trusting.producer(ProducerConfig::new("t")).await.unwrap();
    for n in 0..30 {
        let record = ProducerRecord { value: Some(&[n]), ..ProducerRecord::default() };
        producer.send(&record).await.unwrap().await.unwrap();
    }

    let plaintext = client(&cluster, None).list_topics("").await.unwrap_err();
    assert!(plaintext.to_string().contains("accepts only TLS"), "{plaintext}");
    let other = files(root.path(), "other");
    expect_distrust(&cluster, &other).await;

    // A node with another key finds no cluster, and says why.
    let seeds: Vec<_> = cluster.settings.iter().map(|s| (s.node_id.0, s.peer_listen)).collect();
    let mut fourth = settings(root.path(), 4, free_address(), &seeds);
    fourth.join = true;
    fourth.tls = other;
    let http = free_address();
    fourth.http_listen = Some(http);
    let starting = tokio::spawn(Server::start(fourth));
    let expected = "has another cluster key: copy cluster.key from a running node";
    let is_explained = async || get_text(http, "/readyz").await.contains(expected).then_some(());
    wait_for("the reason", is_explained).await;
    assert!(!starting.is_finished());
    starting.abort();
    assert_eq!(trusting.describe_cluster().await.unwrap().nodes.len(), 3);
}

/// Otherwise, clients without a token could use up the memory.
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_without_a_token_has_few_calls_at_a_time() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
    let address = format!("http://{}", cluster.server(0).addresses().clients);
    let endpoint = Endpoint::from_shared(address).unwrap();
    let channel = connect_lazy(&endpoint, Some(&authorities(&tls)));
    let mut health = HealthClient::new(channel.clone());
    let large = HealthCheckRequest { service: "x".repeat(2_000) };
    let refused = health.check(large).await.expect_err("the request is too large");
    assert_eq!(refused.code(), Code::OutOfRange, "{refused}");
    let mut open = Vec::new();
    let refused = loop {
        assert!(open.len() < 100, "the number of streams is not limited");
        match health.watch(HealthCheckRequest::default()).await {
            Ok(stream) => open.push(stream),
            Err(status) => break status,
        }
    };
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(open.len() > 10, "clients watch each service");

    // Proxies send the calls of many clients on one connection.
    let mut request = Request::new(ListTopicsRequest::default());
    let token = format!("Bearer {}", admin_token(&tls).reveal());
    request.metadata_mut().insert("authorization", token.parse().unwrap());
    TopicServiceClient::new(channel).list_topics(request).await.unwrap();
    health.watch(HealthCheckRequest::default()).await.expect("the limit has ended");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_stall_in_the_handshake_are_closed() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(1, |config| {
        config.tls = tls.clone();
        config.limits.handshake_timeout = Duration::from_secs(2);
    })
    .await;
    let addresses = cluster.server(0).addresses();
    for address in [addresses.clients, addresses.peers] {
        let mut stalled = TcpStream::connect(address).await.unwrap();
        // The beginning of a handshake.
        stalled.write_all(&[0x16, 3, 1, 2, 0, 1]).await.unwrap();
        let read = tokio::time::timeout(TIMEOUT, stalled.read(&mut [0; 64])).await;
        assert!(matches!(read.expect("the node closes it"), Ok(0) | Err(_)));
    }
    client(&cluster, Some(&tls)).list_topics("").await.unwrap();
}
