//! Tests of `quipu config` and of the default configuration.

use std::process::Command;

use quipu::config::ServerConfig;
use quipu::{api, raft, storage};
use quipu_testing::program;

/// The flags that a server requires.
const REQUIRED: [&str; 6] =
    ["--node-id", "1", "--data-dir", "/data", "--seeds", "1@127.0.0.1:7501"];

/// Returns a `quipu` command with an empty environment.
fn quipu(args: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.env_clear().args(args);
    command
}

fn output(mut command: Command, code: i32) -> (String, String) {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let out = text(output.stdout);
    let err = text(output.stderr);
    assert_eq!(output.status.code(), Some(code), "{out}{err}");
    (out, err)
}

#[test]
fn defaults_equal_those_of_the_library() {
    let config = ServerConfig::default();
    assert_eq!(config.storage, storage::Config::default());
    assert_eq!(config.raft, raft::Config::default());
    assert_eq!(config.limits, api::Limits::default());
}

#[test]
fn show_prints_values_and_sources() {
    let mut command = quipu(&["config", "show", "--rack", "r1", "--origin"]);
    command.args(REQUIRED);
    command.env("QUIPU_RAFT_HEARTBEAT_INTERVAL", "50ms");
    let (out, _) = output(command, 0);
    let line = |key: &str| {
        let found = out.lines().find(|line| line.split_whitespace().next() == Some(key));
        found.unwrap().split_whitespace().skip(1).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(line("rack"), "r1 --rack");
    assert_eq!(line("raft.heartbeat_interval"), "50ms QUIPU_RAFT_HEARTBEAT_INTERVAL");
    assert_eq!(line("storage.segment_size"), "64MiB default");
    assert_eq!(line("data_dir"), "/data --data-dir");
}

#[test]
fn show_prints_json() {
    let mut command = quipu(&["-o", "json", "config", "show"]);
    command.args(REQUIRED);
    let (out, _) = output(command, 0);
    let rows: serde_json::Value = serde_json::from_str(&out).unwrap();
    let row = |key: &str| {
        let rows = rows.as_array().unwrap();
        rows.iter().find(|row| row["key"] == key).unwrap().clone()
    };
    let expected = serde_json::json!(
        { "key": "node_id", "value": 1, "source": "flag", "place": "--node-id" }
    );
    assert_eq!(row("node_id"), expected);
    let expected = serde_json::json!(
        { "key": "append_buffer_size", "value": "256MiB", "source": "default" }
    );
    assert_eq!(row("append_buffer_size"), expected);
    assert_eq!(row("rack")["value"], "");
    assert_eq!(row("seeds")["value"], serde_json::json!(["1@127.0.0.1:7501"]));
}

#[test]
fn problems_are_printed_to_standard_error_with_exit_code_2() {
    let mut command = quipu(&["config", "show", "--listen", "localhost"]);
    command.args(REQUIRED);
    command.env("QUIPU_LISTN", "x");
    let (out, err) = output(command, 2);
    assert_eq!(out, "");
    let expected = "error: invalid configuration\n  \
         environment: unknown variable `QUIPU_LISTN`; did you mean `QUIPU_LISTEN`?\n  \
         --listen: invalid listen `localhost`: expected an IP address and port like \
         127.0.0.1:7401\n";
    assert_eq!(err, expected);
    output(quipu(&["config", "show", "--no-such-flag"]), 2);
}

#[test]
fn the_sample_is_valid() {
    let (sample, _) = output(quipu(&["config", "example"]), 0);
    let (json, _) = output(quipu(&["config", "example", "-o", "json"]), 0);
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&json).unwrap()["toml"],
        sample.trim_end()
    );
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), sample).unwrap();
    let path = file.path().to_str().unwrap();
    let (out, _) = output(quipu(&["config", "show", "--config", path, "--origin"]), 0);
    assert!(out.contains(&format!("{path}:")), "{out}");
}
