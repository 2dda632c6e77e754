//! The commands for queues. `tests/simulation/queues` has the tests of queues themselves.

use std::collections::BTreeSet;
use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use quipu::amqp::codec::Table;
use quipu::client::Client;
use quipu::proto::v1::{
    AckRequest, FailedRecordFilter, GroupMode, ListFailedRecordsRequest, NackRequest,
};
use quipu_testing::amqp::{self, Confirm, durable};
use quipu_testing::queues::{
    QUEUE, create_group, create_topic, open, receive, send, send_one, value,
};
use quipu_testing::transactions::records;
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
    for options in [&["--ack"][..], &["--exec", "echo warning >&2; cat", "--concurrency", "3"]] {
        // The reader of all output has ended, as `head` does.
        let (_, pipe) = std::io::pipe().unwrap();
        let mut worker =
            Process::start(consume(options).stdout(pipe.try_clone().unwrap()).stderr(pipe));
        assert!(worker.wait(TIMEOUT).unwrap().success(), "{options:?}");
    }
    for (options, error) in [
        (&["--exec", "./missing", "--concurrency", "3"][..], "correct --exec"),
        (&["--no-commit", "--max-records", "1"], "--no-commit needs a consumer group"),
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

    assert!(
        quipu(&["queue", "reset", QUEUE, "--from", "latest", "--yes"])
            .wait(TIMEOUT)
            .unwrap()
            .success()
    );
    assert_eq!(open(&client).await, (0, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_command_is_killed_with_its_children_and_its_record_fails() {
    let (nodes, client) = start(1, 1).await;
    send(&client, 0..1).await;
    // The output ends only when the child of the shell has ended, too.
    let exec = ["--exec", "(sleep 30; echo survived) & wait", "--processing-timeout", "300ms"];
    let work = ["consume", "--queue", QUEUE, "--max-records", "1"];
    let ended = nodes.try_run(&[&work[..], &exec].concat());
    assert!(ended.status.success() && ended.stdout.is_empty(), "{ended:?}");
    let reason = "processing timeout of 300ms; raise --processing-timeout";
    assert!(String::from_utf8_lossy(&ended.stderr).contains(reason), "{ended:?}");
    let filter = FailedRecordFilter { group: QUEUE.into(), retrying: true, ..Default::default() };
    let list = ListFailedRecordsRequest { filter: Some(filter), ..Default::default() };
    let failed = client.call(list).await.unwrap().records.remove(0);
    assert!(failed.failures == 1 && failed.error.contains(reason), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_turns_no_prefetched_record_into_a_dead_letter() {
    let (nodes, client) = start(1, 1).await;
    nodes.run(&["queue", "alter", QUEUE, "--max-attempts", "1"]);
    send(&client, 0..50).await;
    let crash = "test $QUIPU_OFFSET != 19 || kill -KILL $PPID";
    nodes.try_run(&["consume", "--queue", QUEUE, "--exec", crash]);
    let printed = nodes.try_run(&["consume", "--queue", QUEUE, "--until-end", "--ack"]).stdout;
    let printed = String::from_utf8(printed).unwrap();
    let missing = (20..50).find(|number| !printed.lines().any(|line| line == number.to_string()));
    assert_eq!(missing, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_its_own_topic_is_worked_off_and_purged() {
    let nodes = Cluster::start(3).await;
    let client = nodes.client();
    let quipu = |line: &str| {
        let output = nodes.try_run(&line.split(' ').collect::<Vec<_>>());
        let printed = if output.status.success() { output.stdout } else { output.stderr };
        String::from_utf8(printed).unwrap()
    };
    let send = async |values: &[&str]| {
        for value in values {
            send_one(&client, "mails", "key", value, std::time::Duration::ZERO).await;
        }
    };
    // The cluster refuses the queue after it has created the topic.
    assert!(quipu("queue create mails --filter =").starts_with("error"));
    assert_eq!(
        quipu("queue create mails --max-attempts 1"),
        "created queue mails on topic mails, which keeps records until they are consumed\n"
    );
    assert!(quipu("queue create mails").contains("exists already"));
    assert!(quipu("queue list").contains("mails") && !quipu("group list").contains("mails"));

    send(&["a", "b"]).await;
    assert_eq!(quipu("consume --queue mails --until-end --ack"), "a\nb\n");
    send(&["bad"]).await;
    assert_eq!(quipu("consume --queue mails --until-end --exec false"), "");
    send(&["c", "d"]).await;
    assert_eq!(quipu("queue purge mails --yes"), "purged queue mails, which had 2 records\n");
    assert_eq!(quipu("queue redrive mails"), "redrove 1 record\n");
    assert_eq!(quipu("consume --queue mails --until-end --ack"), "bad\n");

    // The user decides whether a new queue delivers the records of an existing topic.
    assert!(quipu("queue delete mails --yes").starts_with("deleted mails"));
    nodes.run(&["topic", "create", "mails", "--partitions", "1", "--keep", "until-consumed"]);
    send(&["e", "f", "g", "h", "i"]).await;
    assert!(quipu("queue create mails").contains("--from earliest"));
    nodes.run(&["group", "create", "readers", "--topic", "mails", "--from", "latest", "--yes"]);
    assert!(quipu("queue delete readers").contains("not a queue"));
    assert!(quipu("topic alter mails --keep 7d").contains("have not finished"));
    assert_eq!(
        quipu("topic alter mails --keep 7d --partitions 2 --yes"),
        "changed topic mails; it keeps records for 7days, and has 2 partitions\n"
    );

    // The new partition has no offset 1, so the reset must not change the first partition either.
    let position = async || client.fetch_offsets("readers", vec![]).await.unwrap()[0].next_offset;
    wait_for("both partitions", async || {
        quipu("group reset readers --from 1 --dry-run").contains("mails/1: offset 1")
    })
    .await;
    assert!(quipu("group reset readers --from 1").contains("--topic TOPIC:PARTITION"));
    assert_eq!(position().await, 5);
    assert!(quipu("consume mails --from 1 --until-end").contains("--partition"));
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
    let queue = |args: &[&str]| {
        let mut command = command(program());
        command.arg("queue").args(args).args(["--server", &nodes.servers().join(",")]);
        let output = command.stdin(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let all = queue(&["dead-letters", QUEUE]);
    assert!(all.contains("no such customer") && all.contains("KeyError: amount"), "{all}");
    let customers =
        queue(&["dead-letters", QUEUE, "--error", "customer", "--each"]).lines().count() - 1;
    assert!((1..=3).contains(&customers), "{all}");
    let listed: serde_json::Value =
        serde_json::from_str(&queue(&["dead-letters", QUEUE, "-o", "json"])).unwrap();
    let listed = listed.as_array().unwrap().iter();
    let listed = listed.map(|failed| failed["record"]["value"].as_str().unwrap());
    assert_eq!(listed.map(str::to_owned).collect::<BTreeSet<_>>(), values);
    assert_eq!(queue(&["redrive", QUEUE, "--error", "KeyError", "--dry-run"]).lines().count(), 1);
    assert_eq!(open(&client).await, (0, 0, 0));
    assert_eq!(
        queue(&["redrive", QUEUE, "--error", "KeyError", "--max-records", "1"]),
        "redrove 1 record\n"
    );
    assert_eq!(open(&client).await, (0, 0, 1));
    queue(&["redrive", QUEUE, "--error", "KeyError"]);
    assert_eq!(open(&client).await, (0, 0, 9 - customers as u64));
    queue(&["drop", QUEUE, "--error", "customer", "--yes"]);
    assert_eq!(queue(&["dead-letters", QUEUE]).lines().count(), 1, "only the heading is left");
    for _ in customers..9 {
        let job = receive(&client, 1, 60_000).await.remove(0);
        client.call(AckRequest { receipts: vec![job.receipt] }).await.unwrap();
    }
    assert_eq!(open(&client).await, (0, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delay_replaces_the_one_that_a_record_has() {
    let (nodes, client) = start(1, 1).await;
    let mut produce = command(program());
    produce.args(["produce", quipu_testing::queues::TOPIC, "--server", &nodes.servers()[0]]);
    produce.args(["--header", "deliver-at-ms=0", "--delay", "1s"]);
    let mut child = produce.stdin(Stdio::piped()).spawn().unwrap();
    std::io::Write::write_all(&mut child.stdin.take().unwrap(), b"job\n").unwrap();
    assert!(child.wait().unwrap().success());
    let headers = receive(&client, 1, 60_000).await.remove(0).record.unwrap().headers;
    assert!(headers.len() == 1 && headers[0].value() != b"0", "{headers:?}");
}

/// Starts nodes with a topic and its queue.
async fn start(count: u64, partitions: u32) -> (Cluster, Client) {
    let nodes = Cluster::start(count).await;
    let client = nodes.client();
    create_topic(&client, partitions, count as u32).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    (nodes, client)
}

/// Runs a command, and returns its error message if it fails.
fn attempt(cluster: &Cluster, line: &str) -> Result<(), String> {
    let output = cluster.try_run(&line.split(' ').collect::<Vec<_>>());
    if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_is_deleted_with_the_topic_that_it_owns() {
    let cluster = Cluster::start(1).await;
    let run = |line| attempt(&cluster, line);
    for _ in 0..2 {
        run("queue create mails").unwrap();
        send_one(&cluster.client(), "mails", "", "hello", Duration::ZERO).await;
        assert!(run("queue delete mails --yes").unwrap_err().contains("unfinished records (1)"));
        run("consume --queue mails --until-end --ack").unwrap();
        run("queue delete mails --yes").unwrap();
    }
    run("queue create mails").unwrap();
    run("group create audit --topic mails --from earliest").unwrap();
    let refused = cluster.client().delete_group("mails", true).await.unwrap_err();
    assert!(refused.to_string().contains("also read by audit"), "{refused}");
    run("queue delete mails --yes").unwrap();

    run("topic create mails --keep until-consumed").unwrap();
    run("queue create mails --from earliest").unwrap();
    run("queue delete mails --yes").unwrap();
    run("topic describe mails").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_combination_names_both_settings_and_changes_nothing() {
    let cluster = Cluster::start(1).await;
    for line in ["queue create open --keyed", "queue create closed --max-length 5"] {
        attempt(&cluster, line).unwrap();
    }
    for (line, other) in [
        ("queue create new --max-length 5 --keyed", "--keyed"),
        ("queue create new --max-length 5 --partitions 2", "--partitions"),
        ("queue create new --max-length 5 --topic open --from latest", "--topic open"),
        ("queue alter open --max-length 5", "--keyed"),
        ("queue alter closed --breaker 3", "--breaker"),
        ("queue subscribe closed --topic open --from latest", "--topic open"),
        ("queue subscribe closed --topic closed --filter a=1", "--filter"),
        ("topic alter closed --partitions 2 --yes", "--partitions"),
        ("topic alter closed --config cleanup.policy=compact --yes", "cleanup.policy"),
        ("topic alter closed --config sqs.RedrivePolicy={} --yes", "a RedrivePolicy"),
    ] {
        let error = attempt(&cluster, line).unwrap_err();
        assert!(
            error.contains(&format!("--max-length with {other}")) && error.contains("--ttl"),
            "{line}: {error}"
        );
    }
    assert_eq!(cluster.client().list_topics("").await.unwrap().len(), 2);
    attempt(&cluster, "queue alter closed --max-length 0 --breaker 3").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_are_read_through_a_symbolic_link() {
    let cluster = Cluster::start(1).await;
    let [file, link] = ["file", "link"].map(|name| cluster.root().join(name));
    std::fs::write(&file, "hello\n").unwrap();
    std::os::unix::fs::symlink(file, &link).unwrap();
    cluster.run(&["queue", "create", "mails"]);
    cluster.run(&["produce", "mails", "--file", link.to_str().unwrap()]);
    let consumed = cluster.try_run(&["consume", "--queue", "mails", "--until-end", "--ack"]);
    assert_eq!(consumed.stdout, b"hello\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_drops_waiting_records_needs_a_confirmation() {
    let cluster = Cluster::start(1).await;
    attempt(&cluster, "queue create jobs --partitions 1 --ttl 1h").unwrap();
    cluster.client().call(records("jobs", Some(0), &["a".into(), "b".into()])).await.unwrap();
    for line in [
        "queue alter jobs --ttl 1s",
        "queue alter jobs --max-length 1",
        "queue subscribe jobs --topic jobs --filter a=1",
    ] {
        let error = attempt(&cluster, line).unwrap_err();
        assert!(error.contains("2 waiting records") && error.contains("--yes"), "{line}: {error}");
    }
    attempt(&cluster, "queue alter jobs --ttl 2h --max-length 1 --reject-new").unwrap();
    attempt(&cluster, "queue alter jobs --ttl 1s --yes").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_maximum_length_follows_the_declared_overflow() {
    let cluster = Cluster::start(1).await;
    let mut client = amqp::Client::connect(cluster.servers()[0].parse().unwrap()).await.unwrap();
    let arguments = Table::default().with("x-overflow", "reject-publish");
    client.declare(durable("jobs", arguments)).await.unwrap();
    attempt(&cluster, "queue alter jobs --max-length 1").unwrap();
    assert_eq!(client.publish("", "jobs", "1").await, Ok(Confirm::Stored));
    assert_eq!(client.publish("", "jobs", "2").await, Ok(Confirm::Refused));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_processing_timeout_is_changed_and_shown() {
    let cluster = Cluster::start(1).await;
    let mut client = amqp::Client::connect(cluster.servers()[0].parse().unwrap()).await.unwrap();
    client.declare(durable("jobs", Table::default())).await.unwrap();
    for timeout in ["2h", "off"] {
        attempt(&cluster, &format!("queue alter jobs --processing-timeout {timeout}")).unwrap();
        let output = cluster.try_run(&["queue", "describe", "jobs"]);
        let described = String::from_utf8(output.stdout).unwrap();
        assert!(described.contains(&format!("AMQP consumers = {timeout}\n")), "{described}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_the_route_of_a_declared_queue_needs_a_confirmation() {
    let cluster = Cluster::start(1).await;
    let mut client = amqp::Client::connect(cluster.servers()[0].parse().unwrap()).await.unwrap();
    let arguments = Table::default().with("x-dead-letter-exchange", "amq.fanout");
    client.declare(durable("jobs", arguments)).await.unwrap();
    let error = attempt(&cluster, "queue alter jobs --dead-letter-exchange=").unwrap_err();
    assert!(error.contains("discard"), "{error}");
    attempt(&cluster, "queue alter jobs --dead-letter-exchange= --yes").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_dead_letter_key_needs_a_confirmation() {
    let cluster = Cluster::start(1).await;
    let run = |line| attempt(&cluster, line);
    run("queue create parked").unwrap();
    run("exchange bind amq.direct --queue parked --key failed").unwrap();
    run("queue create jobs --dead-letter-exchange amq.direct --dead-letter-key failed").unwrap();
    let error = run("queue alter jobs --dead-letter-exchange amq.direct").unwrap_err();
    assert!(error.contains("--dead-letter-key"), "{error}");
    run("queue alter jobs --dead-letter-exchange amq.direct --yes").unwrap();
}
