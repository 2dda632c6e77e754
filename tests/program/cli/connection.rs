//! Tests of commands whose cluster does not answer.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Output, Stdio};

use quipu_testing::{Cluster, Node, block_until, free_address, temp_dir};

use super::serve::single_node;
use super::support::{stderr, stdout};

fn command(servers: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quipu"));
    command.args(args).args(["--server", servers]);
    command
}

fn quipu(servers: &str, args: &[&str]) -> Output {
    command(servers, args).output().unwrap()
}

#[track_caller]
fn expect_error(output: &Output, code: i32, texts: &[&str]) {
    let error = stderr(output);
    assert_eq!(output.status.code(), Some(code), "{error}");
    for text in texts {
        assert!(error.contains(text), "`{text}` is missing: {error}");
    }
}

#[test]
fn a_server_that_is_down_is_named_with_the_way_to_start_one() {
    let address = free_address().to_string();
    for args in [&["topic", "list"][..], &["topic", "create", "t"], &["consume", "t"]] {
        let output = quipu(&address, &[args, &["--timeout", "300ms"]].concat());
        let cause = format!("error: no server listens on {address}");
        expect_error(&output, 4, &[&cause, "quipu dev"]);
    }
}

#[test]
fn an_address_that_is_none_is_rejected() {
    for (address, remedy) in [
        ("http://localhost:7401", "leave out `http://`"),
        ("localhost", "`localhost:7401`"),
        ("localhost:x", "use HOST:PORT"),
    ] {
        expect_error(&quipu(address, &["topic", "list"]), 2, &[address, remedy]);
        let mut command = Command::new(env!("CARGO_BIN_EXE_quipu"));
        let output = command.args(["topic", "list"]).env("QUIPU_SERVER", address).output();
        expect_error(&output.unwrap(), 2, &["QUIPU_SERVER", remedy]);
    }
    let unknown = quipu("no-such-host.invalid:7401", &["topic", "list"]);
    expect_error(&unknown, 4, &["host name", "no-such-host.invalid"]);
}

#[test]
fn the_port_for_metrics_is_recognized() {
    let dir = temp_dir();
    let mut node = single_node(&dir);
    node.start();
    node.wait_until_ready();
    for args in [&["topic", "list"][..], &["topic", "create", "t"], &["consume", "t"]] {
        let http = quipu(&node.addresses.http.to_string(), args);
        expect_error(&http, 4, &["is a port for HTTP", "7401"]);
    }
}

#[test]
fn a_command_waits_visibly_until_the_server_runs() {
    let dir = temp_dir();
    let mut node = single_node(&dir);
    let server = node.addresses.clients.to_string();
    let mut waiting = command(&server, &["topic", "list", "--timeout", "60s"]);
    waiting.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut waiting = waiting.spawn().unwrap();
    let mut line = String::new();
    let mut errors = BufReader::new(waiting.stderr.take().unwrap());
    errors.read_line(&mut line).unwrap();
    assert!(line.starts_with("waiting up to 1m: no server listens on"), "{line}");
    node.start();
    errors.read_to_string(&mut line).unwrap();
    assert!(waiting.wait().unwrap().success(), "{line}");
}

/// Waits until the status of the cluster contains a text, and returns it.
fn wait_for_status(servers: &str, text: &str) -> String {
    block_until(&format!("`{text}` in the status"), || {
        let status = stdout(&quipu(servers, &["cluster", "status"]));
        if status.replace('\n', " ").contains(text) { Ok(status) } else { Err(status) }
    })
}

#[test]
fn a_cluster_works_without_one_node_and_names_those_that_it_needs() {
    let mut nodes = Cluster::new(3);
    nodes.iter_mut().for_each(Node::start);
    let servers = nodes.servers().join(",");
    wait_for_status(&servers, "The cluster is healthy: 3 nodes");
    let args = ["topic", "create", "orders", "--partitions", "6", "--replicas", "3"];
    assert!(quipu(&servers, &args).status.success());

    nodes.node(1).kill();
    // The first address is that of the node that is down.
    assert!(quipu(&servers, &["topic", "create", "payments"]).status.success());
    let status = wait_for_status(&servers, "partitions have one replica fewer; nothing is lost.");
    assert!(status.starts_with("Node 1 is down since "), "{status}");
    assert!(status.lines().all(|line| line.chars().count() <= 80), "{status}");
    let doctor = quipu(&servers, &["doctor"]);
    assert_eq!(doctor.status.code(), Some(1));
    let found = stdout(&doctor);
    assert!(found.starts_with("Node 1 is down since "), "{found}");
    assert!(found.contains("start it") && !found.contains("orders/"), "{found}");

    nodes.node(2).kill();
    let output = quipu(&servers, &["topic", "create", "clicks", "--timeout", "8s"]);
    let cause = "node 3 gets no answer from nodes 1 and 2";
    expect_error(&output, 4, &[&format!("waiting up to 8s: {cause}"), "start nodes 1 and 2"]);
}
