//! Tests of `quipu serve` as a systemd service with `Type=notify`.

use std::os::unix::net::UnixDatagram;

use quipu_testing::{Cluster, Node, TIMEOUT, block_until, command, program, temp_dir};
use tempfile::TempDir;

use super::serve::single_node;

/// The socket on which systemd receives the state of a service.
struct Systemd(UnixDatagram);

impl Systemd {
    fn start(node: &mut Node, dir: &TempDir) -> Self {
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        node.set_variable("NOTIFY_SOCKET", path);
        node.start();
        Self(socket)
    }

    /// Returns the messages up to the first one with the line `line`.
    fn wait_for(&self, line: &str) -> String {
        let mut messages = String::new();
        while !messages.lines().any(|other| other == line) {
            let mut message = [0; 4096];
            let length = self.0.recv(&mut message).unwrap_or_else(|_| panic!("{line}: {messages}"));
            messages.push_str(std::str::from_utf8(&message[..length]).unwrap());
        }
        messages
    }
}

#[test]
fn systemd_learns_when_a_server_is_ready_and_when_it_stops() {
    let dir = temp_dir();
    let mut node = single_node(&dir);
    node.set("--drain-timeout=1h");
    let systemd = Systemd::start(&mut node, &dir);
    systemd.wait_for("READY=1");
    assert!(node.is_ready());
    systemd.wait_for("STATUS=ready");
    node.terminate().unwrap();
    let last = systemd.wait_for("STOPPING=1");
    assert!(last.contains("EXTEND_TIMEOUT_USEC=3660000000\n"), "{last}");
}

/// systemd would kill the process after some time.
#[test]
fn a_server_that_starts_again_in_its_process_is_not_stopping() {
    let dir = temp_dir();
    let mut nodes = Cluster::new(3);
    let systemd = Systemd::start(nodes.node(1), &dir);
    for id in [2, 3] {
        nodes.node(id).start();
    }
    systemd.wait_for("STATUS=ready");
    for id in [2, 3] {
        nodes.node(id).kill();
    }
    let recover = ["recover", "--metadata", "--node", "1", "--yes", "--server"];
    let server = nodes.node(1).addresses.clients.to_string();
    block_until("the recovery of the metadata", || {
        command(program()).args(recover).arg(&server).status().unwrap().success()
    });
    let messages = systemd.wait_for("READY=1");
    assert!(!messages.contains("STOPPING=1"), "{messages}");
}

#[test]
fn a_server_that_waits_for_other_nodes_counts_as_started() {
    let dir = temp_dir();
    let mut nodes = Cluster::new(2);
    let node = nodes.node(1);
    let messages = Systemd::start(node, &dir).wait_for("READY=1");
    assert!(messages.contains("STATUS=waiting for the seeds 2@"), "{messages}");
    assert!(!node.is_ready());
}

#[test]
fn a_server_with_wrong_seeds_returns_the_code_of_an_invalid_configuration() {
    let dir = temp_dir();
    let mut nodes = Cluster::new(2);
    // The address of node 2 belongs to a server that is node 3.
    let addresses = nodes.node(2).addresses;
    let mut other = Node::new(3, &dir.path().join("other"), addresses);
    other.start();
    let node = nodes.node(1);
    node.start();
    assert_eq!(node.wait().unwrap().code(), Some(2), "{}", node.log());
}
