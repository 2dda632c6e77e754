//! `quipu consume` finishes a job, or commits an offset, only when its output has the record.

use std::process::{Output, Stdio};
use std::time::Duration;

use quipu::client::Client;
use quipu::proto::v1::GroupMode;
use quipu_testing::queues::{QUEUE, TOPIC, create_group, create_topic, send, send_one};
use quipu_testing::{Cluster, command, program};

/// Starts a node with a group of this mode.
async fn start(mode: GroupMode) -> (Cluster, Client) {
    let nodes = Cluster::start(1).await;
    let client = nodes.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, mode).await;
    (nodes, client)
}

/// Runs `quipu consume` for the group in a shell. `rest` has options and redirections.
fn consume(nodes: &Cluster, rest: &str) -> Output {
    let mut shell = command("sh");
    shell.args(["-c", &format!("\"$0\" consume --group {QUEUE} {rest}")]).arg(program());
    shell.env("QUIPU_SERVER", &nodes.servers()[0]).current_dir(nodes.root());
    shell.stdin(Stdio::null()).output().unwrap()
}

async fn lag(client: &Client) -> u64 {
    client.fetch_offsets(QUEUE, vec![]).await.unwrap()[0].lag()
}

#[track_caller]
fn assert_refused(output: &Output) {
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("--ack"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_is_emptied_only_on_request_or_into_a_file() {
    let (nodes, client) = start(GroupMode::Queue).await;
    send(&client, 0..20).await;
    for rest in ["--until-end", "--max-records 1 >/dev/null", "--max-records 1 >&-"] {
        assert_refused(&consume(&nodes, rest));
    }
    assert_eq!(lag(&client).await, 20);
    assert!(!consume(&nodes, "--max-records 1 >/dev/full").status.success());
    consume(&nodes, "--max-records 1 --ack >/dev/null");
    assert_eq!(lag(&client).await, 19);
    consume(&nodes, "--until-end >jobs");
    assert_eq!(std::fs::read_to_string(nodes.root().join("jobs")).unwrap().lines().count(), 19);
    assert_eq!(lag(&client).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_the_reader_of_a_pipe_has_not_taken_remain() {
    for mode in [GroupMode::Queue, GroupMode::Ordered] {
        let (nodes, client) = start(mode).await;
        send(&client, 0..20).await;
        // The reader is late, as a pager or a slow script is.
        let shown = consume(&nodes, "--max-records 20 | (sleep 0.5; head -2)");
        assert_eq!(shown.stdout, b"0\n1\n", "{mode:?}: {shown:?}");
        assert_eq!(lag(&client).await, 18, "{mode:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_commits_no_record_that_it_could_not_write() {
    let (nodes, client) = start(GroupMode::Ordered).await;
    // The record bypasses the buffer of the output, so a later flush succeeds.
    send_one(&client, TOPIC, "", &"v".repeat(100_000), Duration::ZERO).await;
    assert!(!consume(&nodes, "--until-end >/dev/full").status.success());
    assert_eq!(lag(&client).await, 1);
    assert_refused(&consume(&nodes, "--until-end >&-"));
    assert_eq!(lag(&client).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_printed_although_nobody_reads_the_messages() {
    let (nodes, client) = start(GroupMode::Ordered).await;
    send(&client, 0..3).await;
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let mut consume = command(program());
    consume.args(["consume", TOPIC, "--from", "earliest", "--until-end"]);
    let shown = consume.env("QUIPU_SERVER", &nodes.servers()[0]).stderr(closed).output().unwrap();
    assert!(shown.status.success(), "{shown:?}");
    assert_eq!(shown.stdout, b"0\n1\n2\n");
}
