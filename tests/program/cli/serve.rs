//! Tests of `quipu serve` as a process: its log output, its signals and its limits.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

use quipu_testing::{Addresses, Node, temp_dir};
use rustix::process::Signal;
use tempfile::TempDir;

/// Prepares a node that is alone in its cluster.
pub(crate) fn single_node(dir: &TempDir) -> Node {
    Node::new(1, &dir.path().join("data"), Addresses::free())
}

/// Returns a full pipe. Nothing reads from it.
fn full_pipe() -> (io::PipeReader, io::PipeWriter) {
    let (reader, writer) = io::pipe().unwrap();
    let path = format!("/proc/self/fd/{}", writer.as_raw_fd());
    let mut filler =
        OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(path).unwrap();
    while filler.write(&[b'\n'; 4096]).is_ok() {}
    while filler.write(b"\n").is_ok() {}
    (reader, writer)
}

#[test]
fn a_server_whose_log_is_not_read_serves_and_ends() {
    let dir = temp_dir();
    let mut node = single_node(&dir);
    let (_reader, writer) = full_pipe();
    node.set("--log-level=trace");
    node.start_with_stderr(writer);
    node.wait_until_ready();
    assert!(node.get("/metrics").unwrap().contains("quipu_log_lines_dropped_total"));
    node.terminate().unwrap();
}

#[test]
fn a_server_that_fails_ends_though_its_log_is_not_read() {
    let dir = temp_dir();
    let mut node = single_node(&dir);
    let (_reader, writer) = full_pipe();
    let used = TcpListener::bind("127.0.0.1:0").unwrap();
    node.set(&format!("--listen={}", used.local_addr().unwrap()));
    node.start_with_stderr(writer);
    assert_eq!(node.wait().unwrap().code(), Some(1));
}

#[test]
fn a_hangup_stops_a_server_in_order() {
    let dir = temp_dir();
    let mut node = single_node(&dir);
    node.start();
    node.wait_until_ready();
    node.process().signal(Signal::HUP);
    assert_eq!(node.wait().unwrap().code(), Some(0));
    let log = node.log();
    assert!(log.contains("SIGHUP") && log.contains("stopped in order"), "{log}");
}

#[test]
fn a_server_started_by_nohup_ignores_hangups() {
    let dir = temp_dir();
    let mut node = single_node(&dir);
    node.wrapper = vec!["nohup".to_owned()];
    node.start();
    node.wait_until_ready();
    node.process().signal(Signal::HUP);
    node.process().signal(Signal::INT);
    assert_eq!(node.wait().unwrap().code(), Some(0));
    let log = node.log();
    assert!(!log.contains("SIGHUP") && log.contains("stopped in order"), "{log}");
}
