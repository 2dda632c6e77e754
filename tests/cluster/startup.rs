//! The responses of nodes that are starting or have just joined.

use std::net::SocketAddr;
use std::time::Duration;

use quipu::proto::error::reason_of;
use quipu::proto::v1::cluster_service_client::ClusterServiceClient;
use quipu::proto::v1::log_service_client::LogServiceClient;
use quipu::proto::v1::topic_service_client::TopicServiceClient;
use quipu::proto::v1::{
    ConsumeRequest, CreateTopicRequest, DescribeClusterRequest, DescribeClusterResponse,
    DescribeTopicRequest, ErrorReason, FetchRequest, ListTopicsRequest, ProduceStreamRequest,
};
use quipu::server::Server;
use quipu_testing::servers::settings;
use quipu_testing::tls::{Channel, channel};
use quipu_testing::{Servers, free_address, temp_dir, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

pub async fn get(address: SocketAddr, path: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(address).await else { return String::new() };
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Returns the status that the health service has for the node and for each service.
async fn health(channel: &Channel) -> ServingStatus {
    let mut client = HealthClient::new(channel.clone());
    wait_for("equal statuses", async || {
        let mut statuses = Vec::new();
        for service in ["", "quipu.v1.LogService", "quipu.v1.GroupService", "quipu.v1.TopicService"]
        {
            let request = HealthCheckRequest { service: service.to_owned() };
            statuses.push(client.check(request).await.expect(service).into_inner().status());
        }
        // They can change between two requests.
        statuses.iter().all(|status| *status == statuses[0]).then_some(statuses[0])
    })
    .await
}

/// Asserts that reflection knows a symbol with everything that it depends on.
async fn reflects(channel: &Channel, symbol: &str) {
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let message_request = Some(MessageRequest::FileContainingSymbol(symbol.to_owned()));
    let request = ServerReflectionRequest { message_request, ..Default::default() };
    let mut client = ServerReflectionClient::new(channel.clone());
    let responses = client.server_reflection_info(tokio_stream::iter([request])).await.unwrap();
    let response = responses.into_inner().message().await.unwrap().unwrap();
    let found = response.message_response.unwrap();
    assert!(matches!(found, MessageResponse::FileDescriptorResponse(_)), "{symbol}: {found:?}");
}

async fn describe(channel: &Channel) -> Result<DescribeClusterResponse, Status> {
    let mut client = ClusterServiceClient::new(channel.clone());
    Ok(client.describe_cluster(DescribeClusterRequest::default()).await?.into_inner())
}

#[track_caller]
fn expect_starting<T: std::fmt::Debug>(outcome: Result<T, Status>) {
    let status = outcome.expect_err("the node is starting");
    assert_eq!(
        (status.code(), reason_of(&status).map(|r| r as i32)),
        (Code::Unavailable, Some(ErrorReason::NodeStarting as i32))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_waits_for_seeds_reports_it_on_all_ports() {
    quipu_testing::servers::log();
    let root = temp_dir();
    let seeds = [(1, free_address()), (2, free_address())];
    let settings: Vec<_> =
        seeds.iter().map(|(node, peer)| settings(root.path(), *node, *peer, &seeds)).collect();
    let mut first = settings[0].clone();
    let clients = free_address();
    let http = free_address();
    first.listen = clients;
    first.http_listen = Some(http);
    let first = tokio::spawn(Server::start(first));
    wait_for("the HTTP port", async || TcpStream::connect(http).await.ok()).await;

    let node = channel(clients);
    expect_starting(describe(&node).await);
    let mut topics = TopicServiceClient::new(node.clone());
    expect_starting(topics.list_topics(ListTopicsRequest::default()).await);
    let mut log = LogServiceClient::new(node.clone());
    expect_starting(log.fetch(FetchRequest::default()).await);
    expect_starting(log.consume(tokio_stream::iter([ConsumeRequest::default()])).await);
    expect_starting(
        log.produce_stream(tokio_stream::iter([ProduceStreamRequest::default()])).await,
    );
    assert_eq!(health(&node).await, ServingStatus::NotServing);
    for symbol in ["quipu.v1.LogService", "google.rpc.Status", "google.rpc.ErrorInfo"] {
        reflects(&node, symbol).await;
    }
    assert!(get(http, "/healthz").await.ends_with("\r\n\r\nok\n"));
    let reason = format!("waiting for the seeds 2@{}", seeds[1].1);
    wait_for("the names of missing seeds", async || {
        let response = get(http, "/readyz").await;
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
        response.contains(&reason).then_some(())
    })
    .await;
    let refused = topics.list_topics(ListTopicsRequest::default()).await.unwrap_err();
    assert!(refused.message().contains(&reason), "{refused}");

    let second = Server::start(settings[1].clone()).await.unwrap();
    let first = first.await.unwrap().unwrap();
    // This uses the connection from before the start.
    wait_for("the node to serve requests", async || {
        (health(&node).await == ServingStatus::Serving).then_some(())
    })
    .await;
    assert!(get(http, "/readyz").await.ends_with("\r\n\r\nready\n"));
    wait_for("both nodes", async || (describe(&node).await.ok()?.nodes.len() == 2).then_some(()))
        .await;
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_describes_the_complete_cluster_or_returns_an_error() {
    let cluster = Servers::start(3).await;
    let root = temp_dir();
    let peer = free_address();
    let mut seeds: Vec<_> = cluster.settings.iter().map(|s| (s.node_id.0, s.peer_listen)).collect();
    seeds.push((4, peer));
    let mut fourth = settings(root.path(), 4, peer, &seeds[..3]);
    fourth.join = true;
    fourth.listen = free_address();
    let node = channel(fourth.listen);
    let starting = tokio::spawn(Server::start(fourth));
    let described = wait_for("a response", async || match describe(&node).await {
        Ok(described) => Some(described),
        Err(status) => {
            assert_eq!(status.code(), Code::Unavailable, "{status}");
            None
        }
    });
    let ids: Vec<_> = described.await.nodes.iter().map(|node| node.id).collect();
    assert_eq!(ids, [1, 2, 3, 4]);
    tokio::time::timeout(Duration::from_secs(30), starting).await.unwrap().unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_without_a_majority_reports_no_newer_topic_as_unknown() {
    let mut cluster = Servers::start(3).await;
    for n in 0.. {
        // The third node records its metadata within half a second.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.stop(2).await;
        let mut topics = TopicServiceClient::new(channel(cluster.server(0).addresses().clients));
        let name = format!("created-meanwhile-{n}");
        let create = CreateTopicRequest { name: name.clone(), ..Default::default() };
        topics.create_topic(create).await.unwrap();
        cluster.stop(0).await;
        cluster.stop(1).await;

        cluster.servers[2] = Some(Server::start(cluster.settings[2].clone()).await.unwrap());
        let mut topics = TopicServiceClient::new(channel(cluster.server(2).addresses().clients));
        let describe = DescribeTopicRequest { name, ..Default::default() };
        let status = topics.describe_topic(describe).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        if reason_of(&status).map(|r| r as i32) != Some(ErrorReason::NodeStarting as i32) {
            return;
        }
        // The node has recorded nothing yet.
        for node in 0..2 {
            cluster.servers[node] =
                Some(Server::start(cluster.settings[node].clone()).await.unwrap());
        }
        cluster.server(2).wait_until_ready().await;
    }
}
