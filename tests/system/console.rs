//! The web console in Chromium. The scripts in `console/` do what people do, and what other
//! websites try.

use std::path::Path;
use std::time::Duration;

use quipu::tls::TlsConfig;
use quipu_testing::tls::{self, admin_token, files, is_required};
use quipu_testing::{Addresses, Cluster, Node, program, seed, temp_dir};
use tokio::process::Command;

use crate::logins::Company;
use crate::programs::{expect_success, shell};

/// Each step of a script has its own time limit, so this one is only for a browser that hangs.
const TIMEOUT: Duration = Duration::from_mins(15);

/// Runs a script of `console/` with the variables that `browser.js` describes. Fails if the script
/// does.
async fn run(script: &str, nodes: &[&Node], tls: &TlsConfig) {
    run_with(script, nodes, tls, &[]).await;
}

/// Like [`run`], with further variables.
async fn run_with(script: &str, nodes: &[&Node], tls: &TlsConfig, more: &[(&str, String)]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/console").join(script);
    let (scheme, token) = match tls.dir {
        Some(_) => ("https", admin_token(tls).reveal().to_owned()),
        None => ("http", String::new()),
    };
    let urls = nodes.iter().map(|node| format!("{scheme}://{}", node.addresses.clients));
    let pids = nodes.iter().map(|node| node.process().0.id().to_string());
    let prepare = |shell: &mut Command| {
        shell.arg(path).envs(more.iter().cloned());
        shell.env("NODES", Vec::from_iter(urls).join(" ")).env("TOKEN", token);
        shell.env("PIDS", Vec::from_iter(pids).join(" ")).env("PROGRAM", program());
        shell.env("CA", tls.dir.as_ref().map_or_default(|dir| dir.join("ca.crt")));
    };
    expect_success(script, &shell("console", r#"node "$1""#, TIMEOUT, prepare).await);
}

/// Starts a cluster with users, and runs scripts on it, one after the other.
async fn run_on_cluster(node_count: u64, scripts: &[&str]) {
    let (nodes, tls) = start_cluster(node_count);
    for script in scripts {
        run(script, &Vec::from_iter(nodes.iter()), &tls).await;
    }
}

fn start_cluster(node_count: u64) -> (Cluster, TlsConfig) {
    let mut nodes = Cluster::new(node_count);
    let tls = files(nodes.root(), "tls");
    for node in nodes.iter_mut() {
        node.set_tls(&tls);
        node.start();
    }
    nodes.iter_mut().for_each(Node::wait_until_ready);
    (nodes, tls)
}

/// Compares the view of records with `quipu consume`. Each round has the next seed.
async fn compare_with_consume(rounds: u32) {
    let (nodes, tls) = start_cluster(1);
    let variables = [("SEED", seed().to_string()), ("ROUNDS", rounds.to_string())];
    run_with("records-random.js", &Vec::from_iter(nodes.iter()), &tls, &variables).await;
}

#[tokio::test]
async fn the_logic_of_the_console_works_without_a_browser() {
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/console/*.test.js");
    let output = shell("console", r#"node --test "$1""#, TIMEOUT, |shell| _ = shell.arg(tests));
    expect_success("node --test", &output.await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn people_do_their_work_in_the_console() {
    run_on_cluster(1, &["console.js"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_makes_the_changes_that_it_shows_and_that_its_user_may_make() {
    run_on_cluster(1, &["changes.js", "permissions.js"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn lists_of_records_and_dead_letters_lead_to_what_they_leave_out() {
    run_on_cluster(1, &["records.js", "records-letters.js"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn lists_name_a_partition_without_a_leader() {
    run_on_cluster(3, &["records-outage.js"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_view_has_the_records_of_quipu_consume() {
    compare_with_consume(2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn the_view_has_the_records_of_quipu_consume_for_many_seeds() {
    compare_with_consume(40).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_or_unknown_state_does_not_look_healthy() {
    run_on_cluster(3, &["health.js"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn each_kind_of_login_signs_in_to_the_console() {
    let company = Company::start().await;
    run_with("logins.js", &[&company.node], &company.tls, &company.variables()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn an_operator_switches_over_and_fails_over_in_the_console() {
    tls::require();
    let mut clusters = [Cluster::new(1), Cluster::new(1), Cluster::new(1)];
    let servers = clusters.each_ref().map(|cluster| cluster.servers().remove(0));
    for (side, name) in ["hq", "dr"].into_iter().enumerate() {
        clusters[side].node(1).set(&format!("--cluster-name={name}"));
        clusters[side].node(1).set(&format!("--standby-peer={}", servers[1 - side]));
        clusters[side].start_all().await;
    }
    clusters[2].start_all().await;
    let nodes = Vec::from_iter(clusters.iter().flat_map(Cluster::iter));
    run("standby.js", &nodes, &tls::of_nodes()).await;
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
    run("website.js", &[&node], &tls).await;
    if !is_required() {
        let node = start("without-users", &TlsConfig::default());
        run("website.js", &[&node], &TlsConfig::default()).await;
    }
}
