//! Keys, certificates and tokens are replaced while clients use the cluster. No call may fail.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use quipu::client::{Client, ClientConfig, Tls, Token};
use quipu::config::ServerConfig;
use quipu::proto::error::reason_of;
use quipu::proto::internal::{
    BootstrapClusterRequest, DescribeReplicaRequest, GetIdentityRequest, HeartbeatRequest,
    ProposeRequest, TransferLeadershipRequest, TransferRecordsRequest,
};
use quipu::proto::v1::{self as api, ErrorReason, Permission, SilenceCause};
use quipu::server::Server;
use quipu::tls::{NodeTls, TlsConfig, TlsMode, connect_lazy, token_id};
use quipu_testing::http1::get_text;
use quipu_testing::stubs::{PeerServiceClient, TopicServiceClient};
use quipu_testing::tls::{
    admin_token, authorities, files, read, token, wait_for_certificate, write,
};
use quipu_testing::traffic::{TOPIC, Traffic};
use quipu_testing::users::{add_user, create_user};
use quipu_testing::{Servers, free_address, temp_dir, wait_for};
use tonic::transport::Endpoint;
use uuid::Uuid;

use super::tls::{client, client_with, expect_distrust};

/// Copies the files of a cluster to another directory, as for another node.
fn copy(tls: &TlsConfig, root: &Path, name: &str) -> TlsConfig {
    let dir = root.join(name);
    fs::create_dir(&dir).unwrap();
    let copy = TlsConfig { dir: Some(dir), ..tls.clone() };
    for name in ["cluster.key", "ca.crt", "admin.token"] {
        write(&copy, name, &read(tls, name));
    }
    copy
}

/// Waits until a node accepts connections from a node with these files.
async fn wait_for_peer(address: SocketAddr, files: &TlsConfig) {
    let tls = NodeTls::open(files, "").unwrap().unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    wait_for("the keys of another node", async || {
        let mut peer = PeerServiceClient::new(connect_lazy(&endpoint, Some(tls.to_peers())));
        peer.get_identity(GetIdentityRequest::default()).await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_key_is_replaced_under_load() {
    let root = temp_dir();
    let old = files(root.path(), "old");
    let new = files(root.path(), "new");
    let nodes = ["1", "2", "3"].map(|name| copy(&old, root.path(), name));
    let mut cluster = Servers::start_with(3, |config| {
        config.listen = free_address();
        config.tls = nodes[config.node_id.0 as usize - 1].clone();
    })
    .await;
    let both = read(&old, "ca.crt") + &read(&new, "ca.crt");
    let both = Tls::with_authorities(both.as_bytes()).unwrap();
    let admin = admin_token(&old);
    let mut load = Traffic::start(client_with(&cluster, Some(both), Some(admin.clone()))).await;

    let [old_key, new_key] = [&old, &new].map(|tls| read(tls, "cluster.key"));
    let set_key = |key: &str| nodes.iter().for_each(|node| write(node, "cluster.key", key));
    let addresses = [0, 1, 2].map(|node| cluster.server(node).addresses());
    // All nodes trust the new key before the first one uses it.
    set_key(&(old_key.clone() + &new_key));
    let next = copy(&old, root.path(), "next");
    write(&next, "cluster.key", &(new_key.clone() + &old_key));
    for node in &addresses {
        wait_for_peer(node.peers, &next).await;
    }
    load.progress().await;
    set_key(&(new_key.clone() + &old_key));
    for node in &addresses {
        wait_for_certificate(node.clients, &authorities(&new), &admin).await;
    }
    load.progress().await;
    set_key(&new_key);
    // Open connections use the old key until their nodes are restarted.
    for node in 0..3 {
        cluster.stop(node).await;
        cluster.restart(node).await;
        load.progress().await;
    }
    load.stop().await;
    expect_distrust(&cluster, &old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_replaced_under_load() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(3, |config| config.tls = tls.clone()).await;
    let admin = client(&cluster, Some(&tls));
    let connect =
        |token: &Token| client_with(&cluster, Some(authorities(&tls)), Some(token.clone()));
    let grants =
        [(Permission::Read, TOPIC), (Permission::Write, TOPIC), (Permission::Manage, TOPIC)];
    let old = create_user(&admin, "shop", &grants).await;
    let former = Traffic::start(connect(&old)).await;

    let alter = async |admin: &Client, request: api::AlterUserRequest| {
        admin.call(api::AlterUserRequest { name: "shop".to_owned(), ..request }).await.unwrap()
    };
    let new = token("shop");
    let added = new.hashes();
    alter(&admin, api::AlterUserRequest { add_tokens: vec![added], ..Default::default() }).await;
    let mut load = Traffic::default();
    load.add(connect(&new)).await;
    former.stop().await;

    // The token in the files is replaced by that of a user.
    let owner = token("owner");
    add_user(&admin, &owner, &[(Permission::Admin, "")]).await;
    fs::remove_file(tls.dir.as_ref().unwrap().join("admin.token")).unwrap();
    wait_for("the end of admin.token", async || {
        admin
            .list_topics("")
            .await
            .is_err_and(|e| e.reason() == ErrorReason::InvalidToken)
            .then_some(())
    })
    .await;
    let revoke_tokens = vec![token_id(old.hash().bytes())];
    let revoke = api::AlterUserRequest { revoke_tokens, ..Default::default() };
    alter(&connect(&owner), revoke).await;
    cluster.settle().await;
    let refused = connect(&old).list_topics("").await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::InvalidToken);
    load.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_changes_to_tls_under_load() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let mut cluster = Servers::start_with(3, |config| {
        config.listen = free_address();
        config.tls = TlsConfig::default();
    })
    .await;
    let mut before = Traffic::start(client_with(&cluster, None, None)).await;
    for node in 0..3 {
        cluster.settings[node].tls = TlsConfig { mode: TlsMode::Optional, ..tls.clone() };
        cluster.stop(node).await;
        cluster.restart(node).await;
        before.progress().await;
    }
    let admin = client(&cluster, Some(&tls));
    let shop = create_user(&admin, "shop", &[(Permission::Read, TOPIC)]).await;
    let shop = client_with(&cluster, Some(authorities(&tls)), Some(shop));
    let mut after = Traffic::default();
    after.add(shop.clone()).await;
    // The operator sees both kinds of clients that would fail.
    let mut refused = Vec::new();
    for node in 0..3 {
        let address = cluster.server(node).addresses().clients.to_string();
        let config = ClientConfig { servers: vec![address], ..admin.config().clone() };
        refused.extend(Client::new(config).unwrap().describe_node().await.unwrap().refused_calls);
    }
    let clients: Vec<_> = refused.iter().map(|call| call.client.as_str()).collect();
    assert!(clients.contains(&"127.0.0.1") && clients.contains(&"shop"), "{refused:?}");
    before.stop().await;
    let grant = vec![api::Grant { permission: Permission::Write.into(), name: TOPIC.to_owned() }];
    let name = "shop".to_owned();
    admin.call(api::AlterUserRequest { name, grant, ..Default::default() }).await.unwrap();

    for node in 0..3 {
        cluster.settings[node].tls = tls.clone();
        cluster.stop(node).await;
        cluster.restart(node).await;
        after.progress().await;
    }
    after.stop().await;
    let refused = client_with(&cluster, None, None).list_topics("").await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::TlsRequired);
}

/// Anyone can reach the port while TLS is optional.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_have_used_tls_are_refused_without_it() {
    let root = temp_dir();
    let tls = TlsConfig { mode: TlsMode::Optional, ..files(root.path(), "tls") };
    let mut cluster = Servers::start_with(3, |config| {
        config.listen = free_address();
        config.tls = if config.node_id.0 == 3 { TlsConfig::default() } else { tls.clone() };
    })
    .await;
    let admin = client(&cluster, Some(&tls));
    let cluster_id = Uuid::parse_str(&admin.describe_cluster().await.unwrap().cluster_id).unwrap();
    let peers = cluster.server(0).addresses().peers;
    let endpoint = Endpoint::from_shared(format!("http://{peers}")).unwrap();
    let mut stranger = PeerServiceClient::new(connect_lazy(&endpoint, None));
    let mut pretend = async |node| {
        let cluster_id = Some(cluster_id.into());
        stranger.heartbeat(HeartbeatRequest { cluster_id, node, ..Default::default() }).await
    };
    // The first node must know that the second one has TLS.
    cluster.settle().await;
    let refused = pretend(2).await.unwrap_err();
    assert_eq!(reason_of(&refused), Some(ErrorReason::TlsRequired));
    // The cluster still changes to TLS. The incarnation is wrong.
    assert_ne!(reason_of(&pretend(3).await.unwrap_err()), Some(ErrorReason::TlsRequired));

    // A node that goes back by mistake says so.
    cluster.stop(1).await;
    let settings = ServerConfig { tls: TlsConfig::default(), ..cluster.settings[1].clone() };
    let server = Server::start(settings).await.unwrap();
    let address = server.addresses().clients.to_string();
    let plain = Client::new(ClientConfig::new([address])).unwrap();
    wait_for("the reason", async || {
        let described = plain.describe_node().await.ok()?;
        let silence = described.silent_nodes.get(&1)?;
        let is_explained = silence.error.contains("set its `tls.dir` again");
        (is_explained && silence.cause() == SilenceCause::Tls).then_some(())
    })
    .await;
    server.stop().await;
    cluster.restart(1).await;
}

/// The operator may open the firewall as soon as all nodes have TLS, although TLS is optional.
#[tokio::test(flavor = "multi_thread")]
async fn the_peer_port_serves_no_stranger_once_all_nodes_have_tls() {
    let root = temp_dir();
    let tls = TlsConfig { mode: TlsMode::Optional, ..files(root.path(), "tls") };
    let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
    let peers = cluster.server(0).addresses().peers;
    let endpoint = Endpoint::from_shared(format!("http://{peers}")).unwrap();

    // The node takes calls on this port for forwarded calls, which another node has checked.
    let mut stranger = TopicServiceClient::new(connect_lazy(&endpoint, None));
    let refused = stranger.list_topics(api::ListTopicsRequest::default()).await.unwrap_err();
    assert_eq!(reason_of(&refused), Some(ErrorReason::TlsRequired));

    let mut stranger = PeerServiceClient::new(connect_lazy(&endpoint, None));
    let cluster_id = Some(cluster.server(0).node().cluster().into());
    let copy = TransferRecordsRequest { cluster_id, ..Default::default() };
    let describe = DescribeReplicaRequest { cluster_id, ..Default::default() };
    let transfer = TransferLeadershipRequest { cluster_id, ..Default::default() };
    let heartbeat = HeartbeatRequest { cluster_id, node: 9, ..Default::default() };
    for refused in [
        stranger.propose(ProposeRequest { cluster_id, ..Default::default() }).await.unwrap_err(),
        stranger.transfer_records(copy).await.unwrap_err(),
        stranger.describe_replica(describe).await.unwrap_err(),
        stranger.transfer_leadership(transfer).await.unwrap_err(),
        stranger.heartbeat(heartbeat).await.unwrap_err(),
        stranger.bootstrap_cluster(BootstrapClusterRequest::default()).await.unwrap_err(),
    ] {
        assert_eq!(reason_of(&refused), Some(ErrorReason::TlsRequired), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_another_key_says_so_and_continues_with_the_right_one() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let other = files(root.path(), "other");
    let http = free_address();
    let mut cluster = Servers::start_with(2, |config| config.tls = tls.clone()).await;
    cluster.stop(1).await;
    let settings =
        ServerConfig { tls: other.clone(), http_listen: Some(http), ..cluster.settings[1].clone() };
    let starting = tokio::spawn(Server::start(settings));
    let expected = "has another cluster key: copy cluster.key from a running node";
    let is_explained = async || get_text(http, "/readyz").await.contains(expected).then_some(());
    wait_for("the reason", is_explained).await;
    write(&other, "cluster.key", &read(&tls, "cluster.key"));
    let server = starting.await.unwrap().unwrap();
    server.wait_until_ready().await;
    cluster.servers[1] = Some(server);
}
