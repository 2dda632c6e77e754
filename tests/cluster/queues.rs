//! The commands for queues. `tests/nodes/queues` has the tests of queues themselves.

use std::collections::BTreeSet;
use std::fs::File;
use std::process::Stdio;

use quipu::client::{Client, NewTopic};
use quipu::proto::v1::{AckRequest, GroupMode, NackRequest};
use quipu_testing::queues::{QUEUE, create_group, create_topic, open, receive, send, value};
use quipu_testing::{Cluster, Process, TIMEOUT, command, program, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_command_processes_the_records_of_a_queue() {
    let (nodes, client) = start(1, 2).await;
    send(&client, 0..10).await;
    let done = nodes.root().join("done");
    // One write for each line: the commands run at the same time.
    let script = format!("test $QUIPU_ATTEMPT -gt 1 && echo \"$(cat)\" >> {}", done.display());
    let mut command = command(program());
    command.args(["consume", "--group", QUEUE, "--exec", &script, "--concurrency", "3"]);
    command.args(["--server", &nodes.servers()[0]]).stdin(Stdio::null()).stderr(Stdio::null());
    let mut worker = Process::start(&mut command);
    let lines = async || {
        let text = std::fs::read_to_string(&done).unwrap_or_default();
        let lines: BTreeSet<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
        (lines.len() == 10).then_some(())
    };
    wait_for("all records", lines).await;
    wait_for("their acks", async || (open(&client).await == (0, 0, 0)).then_some(())).await;
    worker.signal(rustix::process::Signal::TERM);
    assert!(worker.wait(TIMEOUT).unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistake_in_the_shell_costs_no_record_an_attempt() {
    const RECORDS: u64 = 20;
    let (nodes, client) = start(1, 1).await;
    send(&client, 0..RECORDS).await;
    let consume = |options: &[&str]| {
        let mut command = command(program());
        command.args(["consume", "--group", QUEUE, "--server", &nodes.servers()[0]]).args(options);
        command
    };
    for options in [&[][..], &["--exec", "echo warning >&2; cat", "--concurrency", "3"]] {
        // The reader of all output has ended, as `head` does.
        let (_, pipe) = std::io::pipe().unwrap();
        let mut worker =
            Process::start(consume(options).stdout(pipe.try_clone().unwrap()).stderr(pipe));
        assert!(worker.wait(TIMEOUT).unwrap().success(), "{options:?}");
    }
    for (options, error) in [
        (&["--exec", "./missing", "--concurrency", "3"][..], "correct --exec"),
        (&["--no-commit", "--max-records", "1"], "--no-commit needs a stream"),
    ] {
        let ended = consume(options).output().unwrap();
        assert!(!ended.status.success(), "{ended:?}");
        assert!(String::from_utf8_lossy(&ended.stderr).contains(error), "{ended:?}");
    }
    let all = ["--exec", "echo $QUIPU_ATTEMPT", "--concurrency", "3", "--max-records"];
    assert_eq!(open(&client).await.1, 0, "no record is leased");
    let attempts = consume(&all).arg(RECORDS.to_string()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&attempts.stdout), "1\n".repeat(RECORDS as usize));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_command_returns_its_record_and_a_queue_can_be_emptied() {
    let (nodes, client) = start(1, 1).await;
    send(&client, 0..3).await;
    let errors = nodes.root().join("errors");
    let quipu = |args: &[&str]| {
        let mut command = command(program());
        command.args(args).args(["--server", &nodes.servers()[0]]).stdin(Stdio::null());
        Process::start(command.stdout(Stdio::null()).stderr(File::create(&errors).unwrap()))
    };
    let started = nodes.root().join("started");
    let script = format!("touch {}; sleep 600", started.display());
    let mut worker = quipu(&["consume", "--group", QUEUE, "--exec", &script]);
    wait_for("the command", async || started.exists().then_some(())).await;
    wait_for("a lease", async || (open(&client).await.1 == 1).then_some(())).await;
    worker.signal(rustix::process::Signal::TERM);
    // Two signals count as one until the worker has noticed the first.
    let has_noticed = || std::fs::read_to_string(&errors).unwrap().contains("Ctrl-C again");
    wait_for("the first signal", async || has_noticed().then_some(())).await;
    worker.signal(rustix::process::Signal::TERM);
    assert_eq!(worker.wait(TIMEOUT).unwrap().code(), Some(1));
    assert_eq!(open(&client).await.1, 0, "the record is not leased");

    assert!(quipu(&["group", "reset", QUEUE, "--from", "latest"]).wait(TIMEOUT).unwrap().success());
    assert_eq!(open(&client).await, (0, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_delivered_again_or_dropped() {
    let (nodes, client) = start(3, 3).await;
    send(&client, 0..9).await;
    let mut values = BTreeSet::new();
    for _ in 0..9 {
        let job = receive(&client, 1, 60_000).await.remove(0);
        values.insert(value(&job).to_owned());
        let error = if job.offset == 0 { "no such customer" } else { "KeyError: amount" };
        let nack = NackRequest {
            receipts: vec![job.receipt],
            error: error.to_owned(),
            dead_letter: true,
            ..Default::default()
        };
        client.call(nack).await.unwrap();
    }
    let dlq = |args: &[&str]| {
        let mut command = command(program());
        command.arg("dlq").args(args).args(["--server", &nodes.servers().join(",")]);
        let output = command.stdin(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let all = dlq(&["list", QUEUE]);
    assert!(all.contains("no such customer") && all.contains("KeyError: amount"), "{all}");
    let customers = dlq(&["list", QUEUE, "--error", "customer", "--each"]).lines().count() - 1;
    assert!((1..=3).contains(&customers), "{all}");
    let listed: serde_json::Value =
        serde_json::from_str(&dlq(&["list", QUEUE, "-o", "json"])).unwrap();
    let listed = listed.as_array().unwrap().iter();
    let listed = listed.map(|failed| failed["record"]["value"].as_str().unwrap());
    assert_eq!(listed.map(str::to_owned).collect::<BTreeSet<_>>(), values);
    assert_eq!(dlq(&["redrive", QUEUE, "--error", "KeyError", "--dry-run"]).lines().count(), 1);
    assert_eq!(open(&client).await, (0, 0, 0));
    assert_eq!(dlq(&["redrive", QUEUE, "--error", "KeyError", "--max", "1"]), "redrove 1 record\n");
    assert_eq!(open(&client).await, (0, 0, 1));
    dlq(&["redrive", QUEUE, "--error", "KeyError"]);
    assert_eq!(open(&client).await, (0, 0, 9 - customers as u64));
    dlq(&["drop", QUEUE, "--error", "customer", "--yes"]);
    assert_eq!(dlq(&["list", QUEUE]).lines().count(), 1, "only the heading is left");
    for _ in customers..9 {
        let job = receive(&client, 1, 60_000).await.remove(0);
        client.call(AckRequest { receipts: vec![job.receipt] }).await.unwrap();
    }
    assert_eq!(open(&client).await, (0, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_warns_of_records_that_expire_before_their_delivery() {
    let (nodes, client) = start(1, 1).await;
    let kept = NewTopic::new("kept").config("retention", "consumed").config("retention_ms", "1h");
    client.create_topic(kept).await.unwrap();
    client.create_topic(NewTopic::new("short").config("retention_ms", "1h")).await.unwrap();
    for (topic, delay, is_warned) in
        [("short", "1h", true), ("short", "59m", false), ("kept", "24h", false)]
    {
        let mut produce = command(program());
        produce.args(["produce", topic, "--delay", delay, "--server", &nodes.servers()[0]]);
        let produced = produce.stdin(Stdio::null()).output().unwrap();
        let text = String::from_utf8(produced.stderr).unwrap();
        assert!(produced.status.success(), "{text}");
        assert_eq!(text.contains("retention deletes the records of short after 1h"), is_warned);
    }
}

/// Starts nodes with a topic and its queue.
async fn start(count: u64, partitions: u32) -> (Cluster, Client) {
    let nodes = Cluster::start(count).await;
    let client = nodes.client();
    create_topic(&client, partitions, count as u32).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    (nodes, client)
}
