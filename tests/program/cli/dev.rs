//! Tests of `quipu dev` as a process.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{ExitStatus, Stdio};
use std::thread::sleep;
use std::time::Duration;

use quipu_testing::{Process, TIMEOUT, block_until, command, program, temp_dir};
use rustix::process::Signal;
use tempfile::TempDir;

use super::support::{piped, stdout};

/// A `quipu dev` process.
struct Dev {
    process: Process,
    /// The directory for temporary files of the process.
    temporary: TempDir,
}

impl Dev {
    fn start(args: &[&str]) -> Self {
        let temporary = temp_dir();
        let mut command = command(program());
        command.args(["-o", "json", "dev", "--port", "0"]).args(args);
        command.env("TMPDIR", temporary.path()).stdout(Stdio::piped());
        Self { process: Process::start(&mut command), temporary }
    }

    /// Waits until the cluster is ready, and returns the addresses for clients.
    fn servers(&mut self) -> String {
        let mut line = String::new();
        let out = self.process.0.stdout.take().unwrap();
        BufReader::new(out).read_line(&mut line).unwrap();
        let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(ready["console"], format!("http://{}", ready["servers"][0].as_str().unwrap()));
        let servers = ready["servers"].as_array().unwrap().iter();
        servers.map(|server| server.as_str().unwrap()).collect::<Vec<_>>().join(",")
    }

    fn interrupt(&mut self) -> ExitStatus {
        self.process.signal(Signal::INT);
        self.process.wait(TIMEOUT).unwrap()
    }

    fn files(&self) -> usize {
        fs::read_dir(self.temporary.path()).unwrap().count()
    }
}

#[track_caller]
fn quipu(servers: &str, args: &[&str], input: &str) -> String {
    let mut command = command(program());
    let output = command.env("QUIPU_SERVER", servers).args(args).stdin(piped(input));
    let output = output.output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    stdout(&output)
}

#[test]
fn three_nodes_are_one_cluster_and_leave_nothing_behind() {
    let mut dev = Dev::start(&["--nodes", "3"]);
    let servers = dev.servers();
    quipu(&servers, &["topic", "create", "orders", "--replicas", "3"], "");
    quipu(&servers, &["produce", "orders"], "hello\n");
    assert_eq!(quipu(&servers, &["consume", "orders", "--until-end"], ""), "hello\n");
    assert_eq!(dev.files(), 1);
    assert!(dev.interrupt().success());
    assert_eq!(dev.files(), 0);
}

#[test]
fn a_debug_build_says_how_to_get_a_fast_one() {
    let output = command(program()).args(["dev", "--data-dir", "/dev/null"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(text.contains("cargo build --release"), cfg!(debug_assertions), "{text}");
}

#[test]
fn a_signal_during_the_start_leaves_no_data_behind() {
    for delay_ms in [0, 5, 10, 20, 40, 80, 160, 320] {
        for nodes in ["1", "3"] {
            let mut dev = Dev::start(&["--nodes", nodes]);
            // The directory shows that the signals are handled.
            block_until("the data directory", || dev.files() > 0);
            sleep(Duration::from_millis(delay_ms));
            assert!(dev.interrupt().success());
            assert_eq!(dev.files(), 0, "{nodes} nodes, after {delay_ms} ms");
        }
    }
}

#[test]
fn a_data_directory_is_kept_and_used_again() {
    let data = temp_dir();
    let args = ["--data-dir", data.path().to_str().unwrap()];
    let mut first = Dev::start(&[&args[..], &["--nodes", "3"]].concat());
    let servers = first.servers();
    quipu(&servers, &["topic", "create", "orders", "--replicas", "3"], "");
    quipu(&servers, &["produce", "orders"], "hello\n");
    assert!(first.interrupt().success());
    let mut second = Dev::start(&args);
    let servers = second.servers();
    assert_eq!(servers.split(',').count(), 3);
    assert_eq!(quipu(&servers, &["consume", "orders", "--until-end"], ""), "hello\n");
}

#[test]
fn a_port_in_use_is_reported_with_the_option_for_another_one() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let output = super::support::quipu(&["dev", "--port", &port]);
    assert_eq!(output.status.code(), Some(1));
    let error = super::support::stderr(&output);
    assert!(error.contains(&format!("cannot listen on 127.0.0.1:{port}")), "{error}");
    assert!(error.contains("--port"), "{error}");
}
