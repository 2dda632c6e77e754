//! The responses of nodes that are starting or have just joined.

use std::time::Duration;

use quipu::proto::error::reason_of;
use quipu::proto::v1::{
    ConsumeRequest, CreateTopicRequest, DescribeClusterRequest, DescribeClusterResponse,
    DescribeTopicRequest, ErrorReason, FetchRequest, ListTopicsRequest, ProduceStreamRequest,
};
use quipu_testing::http1::get_text;
use quipu_testing::load::{Load, TOPIC};
use quipu_testing::stubs::{ClusterServiceClient, LogServiceClient, TopicServiceClient};
use quipu_testing::tls::{Channel, channel};
use quipu_testing::{leader, wait_for};
use tokio::net::TcpStream;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::cluster::Cluster;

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

#[apply(simulated)]
async fn a_node_that_waits_for_seeds_reports_it_on_all_ports() {
    let mut cluster = Cluster::new(2);
    let clients = cluster.node(1).address();
    let http = cluster.node(1).config.http_listen.unwrap();
    cluster.node(1).start();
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
    assert!(get_text(http, "/healthz").await.ends_with("\r\n\r\nok\n"));
    let reason = format!("waiting for the seeds 2@{}", cluster.node(2).config.peer_listen);
    wait_for("the names of missing seeds", async || {
        let response = get_text(http, "/readyz").await;
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
        response.contains(&reason).then_some(())
    })
    .await;
    let refused = topics.list_topics(ListTopicsRequest::default()).await.unwrap_err();
    assert!(refused.message().contains(&reason), "{refused}");

    cluster.node(2).start();
    // This uses the connection from before the start.
    wait_for("the node to serve requests", async || health(&node).await == ServingStatus::Serving)
        .await;
    assert!(get_text(http, "/readyz").await.ends_with("\r\n\r\nready\n"));
    wait_for("both nodes", async || (describe(&node).await.ok()?.nodes.len() == 2).then_some(()))
        .await;
}

#[apply(simulated)]
async fn a_new_node_describes_the_complete_cluster_or_returns_an_error() {
    let mut cluster = Cluster::start(3).await;
    cluster.add().start();
    let node = channel(cluster.node(4).address());
    let described = wait_for("a response", async || match describe(&node).await {
        Ok(described) => Some(described),
        Err(status) => {
            assert_eq!(status.code(), Code::Unavailable, "{status}");
            None
        }
    });
    let ids: Vec<_> = described.await.nodes.iter().map(|node| node.id).collect();
    assert_eq!(ids, [1, 2, 3, 4]);
}

#[apply(simulated)]
async fn a_restarted_node_without_a_majority_reports_no_newer_topic_as_unknown() {
    let mut cluster = Cluster::start(3).await;
    for n in 0.. {
        // The third node records its metadata within half a second.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.nodes[2].stop().await;
        let mut topics = TopicServiceClient::new(channel(cluster.nodes[0].address()));
        let name = format!("created-meanwhile-{n}");
        let create = CreateTopicRequest { name: name.clone(), ..Default::default() };
        topics.create_topic(create).await.unwrap();
        cluster.nodes[0].stop().await;
        cluster.nodes[1].stop().await;

        cluster.nodes[2].start();
        wait_for("the start", async || cluster.nodes[2].try_engine()).await;
        let mut topics = TopicServiceClient::new(channel(cluster.nodes[2].address()));
        let describe = DescribeTopicRequest { name, ..Default::default() };
        let status = topics.describe_topic(describe).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        if reason_of(&status).map(|r| r as i32) != Some(ErrorReason::NodeStarting as i32) {
            return;
        }
        // The node has recorded nothing yet.
        cluster.start_all().await;
    }
}

#[apply(simulated)]
async fn a_node_with_a_corrupt_metadata_checkpoint_names_a_remedy_that_works() {
    const CHECKPOINT_POSITION: usize = 4096 + 512;
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    cluster.create_topic(4, 3).await;
    let load = Load::start(&client).await;
    let node = cluster.node(2);
    let segments = node.segments(&node.engine().metadata_log().to_string());
    node.stop().await;
    node.disk.files.sync_all();
    node.disk.files.corrupt_silently(&segments[0], |bytes| bytes[CHECKPOINT_POSITION] ^= 1);
    node.may_fail = true;
    node.start();
    wait_for("the refusal", async || node.note_exit()).await;
    assert!(node.log().contains("with an empty data directory"));

    node.lose_disk();
    cluster.start_all().await;
    load.stop().await.expect_all(&client).await;
}

/// Kubernetes starts a pod with its old volume when a cluster grows again.
#[apply(simulated)]
async fn a_removed_node_joins_again_only_with_the_setting_rejoin() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    cluster.add().config.join = false;
    cluster.start_all().await;
    cluster.create_topic(4, 3).await;
    let load = Load::start(&client).await;
    client.remove_node(4, false).await.unwrap();
    let has_nodes =
        async |count| client.describe_cluster().await.is_ok_and(|seen| seen.nodes.len() == count);
    wait_for("the removal", async || has_nodes(3).await).await;
    cluster.node(4).kill();
    cluster.node(4).may_fail = true;
    cluster.node(4).start();
    wait_for("the refusal", async || cluster.node(4).note_exit()).await;
    assert!(cluster.node(4).log().contains("belongs to a removed node"));

    cluster.node(4).config.rejoin = true;
    cluster.start_all().await;
    assert!(has_nodes(4).await);
    client.move_partition(TOPIC, 0, vec![4]).await.unwrap();
    wait_for("the move", async || leader(&client, TOPIC, 0).await == 4).await;
    // A node that was not removed keeps its data.
    cluster.node(4).kill();
    cluster.start_all().await;
    load.stop().await.expect_all(&client).await;
}

/// A removed node gets no more metadata, so it would accept revoked tokens forever.
#[apply(simulated)]
async fn a_removed_node_serves_no_clients() {
    let mut cluster = Cluster::start(4).await;
    let address = cluster.node(4).address();
    let connected = channel(address);
    describe(&connected).await.unwrap();
    cluster.node(1).client().remove_node(4, false).await.unwrap();
    wait_for("a closed port", async || TcpStream::connect(address).await.is_err()).await;
    wait_for("the end of the connection", async || describe(&connected).await.is_err()).await;
    // Kubernetes would restart a node that fails this probe, and the node would join again.
    assert!(cluster.node(4).get("/healthz").await.is_some());
    cluster.node(4).stop().await;
}

#[apply(simulated)]
async fn seeds_that_have_all_lost_their_disks_return_to_their_cluster() {
    let mut cluster = Cluster::start(2).await;
    for _ in 0..3 {
        cluster.add();
    }
    cluster.start_all().await;
    wait_for("five voters", async || {
        cluster.wait_until_seen_by(3).await.metadata_voter_ids.len() == 5
    })
    .await;
    cluster.settle().await;
    let former = cluster.wait_until_seen_by(3).await.cluster_id;
    for seed in [1, 2] {
        cluster.node(seed).lose_disk();
        cluster.node(seed).config.discovery_time = Duration::from_secs(2);
    }
    cluster.revive();
    assert_eq!(cluster.wait_until_seen_by(1).await.cluster_id, former);
}
