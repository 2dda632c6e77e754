//! The web console in Chromium. The scripts in `console/` do what people do, and what other
//! websites try.

use std::path::Path;
use std::time::Duration;

use quipu::proto::v1::FailoverRequest;
use quipu::tls::TlsConfig;
use quipu_testing::queues::create_group_of;
use quipu_testing::tls::{self, admin_token, files, is_required};
use quipu_testing::transactions::records;
use quipu_testing::{Addresses, Cluster, Node, temp_dir};
use tokio::process::Command;

use crate::programs::{expect_success, shell};

/// Each step of a script has its own time limit, so this one is only for a browser that hangs.
const TIMEOUT: Duration = Duration::from_mins(15);

/// Runs a script of `console/` with the address of a node and a token. Fails if the script does.
async fn run(script: &str, node: &str, token: &str) {
    run_with_peer(script, node, "", token).await;
}

/// Like [`run`], with the address of a node of a second cluster.
async fn run_with_peer(script: &str, node: &str, peer: &str, token: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/console").join(script);
    let variables = [("NODE", node), ("PEER", peer), ("TOKEN", token)];
    let prepare = |shell: &mut Command| _ = shell.arg(path).envs(variables);
    expect_success(script, &shell("console", r#"node "$1""#, TIMEOUT, prepare).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn people_do_their_work_in_the_console() {
    let mut nodes = Cluster::new(3);
    let tls = files(nodes.root(), "tls");
    for node in nodes.iter_mut() {
        node.set_tls(&tls);
        node.start();
    }
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let address = format!("https://{}", nodes.servers()[0]);
    run("console.js", &address, admin_token(&tls).reveal()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_switches_over_and_fails_over_in_the_console() {
    tls::require();
    let mut clusters = [Cluster::new(1), Cluster::new(1)];
    let servers = clusters.each_ref().map(|cluster| cluster.servers().remove(0));
    for (side, name) in ["hq", "dr"].into_iter().enumerate() {
        clusters[side].node(1).set(&format!("--cluster-name={name}"));
        clusters[side].node(1).set(&format!("--standby-peer={}", servers[1 - side]));
        clusters[side].start_all().await;
    }
    let client = clusters[0].client();
    client.call(FailoverRequest { is_partial: true, validate_only: false }).await.unwrap();
    clusters[0].create_topic(1, 1).await;
    create_group_of(&client, "billing", &["orders"]).await;
    client.call(records("orders", Some(0), &["copied-record".to_owned()])).await.unwrap();
    let [hq, dr] = servers.map(|server| format!("https://{server}"));
    run_with_peer("standby.js", &dr, &hq, admin_token(&tls::of_nodes()).reveal()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_website_can_neither_read_nor_change_anything() {
    let root = temp_dir();
    let start = |name: &str, tls: &TlsConfig| {
        let mut node = Node::new(1, &root.path().join(name), Addresses::free());
        node.set_tls(tls);
        node.start();
        node.wait_until_ready();
        node
    };
    let tls = files(root.path(), "tls");
    let node = start("with-users", &tls);
    let address = format!("https://{}", node.addresses.clients);
    run("website.js", &address, admin_token(&tls).reveal()).await;
    if !is_required() {
        let node = start("without-users", &TlsConfig::default());
        run("website.js", &format!("http://{}", node.addresses.clients), "").await;
    }
}
