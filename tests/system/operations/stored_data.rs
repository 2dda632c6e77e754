//! Opens data directories and buckets that earlier commits have written.
//!
//! All other tests write and read with the same code, so they pass if a format changes by accident.
//! Never write an archive again: add another one for a later version instead.
//!
//! One node wrote both directories of an archive, and was then killed. `stored_data.tar.gz` is from
//! commit `3cc281ac`, and contains:
//!
//! * Topic `ledger`. In both partitions: `paid` of a committed transaction, a record of an aborted
//!   transaction, and `later`.
//! * Group `audit`. Has committed `paid` in partition 0 of `ledger`, in that transaction.
//! * Topic `prices`. Compacted. 3,000 records, with the keys 0 to 2 in turn. Each value begins with
//!   its offset.
//! * Queue `jobs`. `done` is finished, `bad` is a dead letter, and `waiting` was never delivered.
//!
//! `stored_queues.tar.gz` is from commit `2442d08d`, and contains:
//!
//! * Topic `ledger`, with `paid` and `later`. Group `audit` has committed `paid`.
//! * Queue `jobs`, as above, and the SQS queue `mails`, with `hello`.
//! * AMQP queue `urgent`, bound to `events`, with `low` and `high` in two priorities. Its
//!   dead-letter exchange has passed `refused` on to the queue `failed`.
//! * Queue `capped` on `ledger`, keyed and with a maximum length.
//! * Queue `filtered` on `ledger`, for which the log has a rejected maximum length of 1.
//! * Topic `former`, with `kept`, which has outlived its queue. Two deleted AMQP queues.

use std::path::Path;

use quipu_testing::{Cluster, command};
use serde_json::Value;

fn unpack(name: &str, into: &Path) {
    let archive = format!("{}/tests/system/operations/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let status = command("tar").args(["-xzf", &archive, "-C"]).arg(into).status().unwrap();
    assert!(status.success(), "cannot unpack {archive}");
}

fn run(cluster: &Cluster, line: &str) -> String {
    let output = cluster.try_run(&line.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn expect_content(cluster: &Cluster) {
    for partition in 0..2 {
        let read = run(cluster, &format!("consume ledger --partition {partition} --until-end"));
        assert_eq!(read, "paid\nlater\n", "partition {partition}");
    }
    let read = run(cluster, "consume --group audit --until-end -o %p:%v\\n");
    let mut lines: Vec<_> = read.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["0:later", "1:later", "1:paid"]);

    let prices = run(cluster, "consume prices --until-end -o %o:%k:%v\\n");
    let prices: Vec<_> = prices.lines().map(str::trim_end).collect();
    assert!(prices.len() < 3_000, "the topic is not compacted");
    assert!(prices.ends_with(&["2997:0:2997", "2998:1:2998", "2999:2:2999"]), "{prices:?}");

    expect_jobs(cluster);
}

fn expect_jobs(cluster: &Cluster) {
    let dead: Value =
        serde_json::from_str(&run(cluster, "queue dead-letters jobs -o json")).unwrap();
    assert_eq!((&dead[0]["record"]["value"], &dead[1]), (&"bad".into(), &Value::Null), "{dead}");
    assert_eq!(run(cluster, "consume --queue jobs --until-end"), "waiting\n");
    run(cluster, "queue redrive jobs");
    assert_eq!(run(cluster, "consume --queue jobs --until-end"), "bad\n");
}

fn expect_queues(cluster: &Cluster) {
    expect_jobs(cluster);
    assert_eq!(run(cluster, "consume --group audit --until-end"), "later\n");
    assert_eq!(run(cluster, "consume former --until-end"), "kept\n");
    for (queue, records) in [
        ("mails", "hello\n"),
        ("urgent", "high\nlow\n"),
        ("failed", "refused\n"),
        ("capped", "paid\nlater\n"),
        ("filtered", "paid\nlater\n"),
    ] {
        assert_eq!(run(cluster, &format!("consume --queue {queue} --until-end")), records);
    }
    let urgent: Value =
        serde_json::from_str(&run(cluster, "queue describe urgent -o json")).unwrap();
    assert_eq!(urgent["bindings"][0]["source"], "events");
    assert_eq!(urgent["dead_letter_route"]["exchange"], "rejected");

    let report = String::from_utf8(cluster.try_run(&["doctor"]).stdout).unwrap();
    assert!(report.contains("capped cannot combine --max-length"), "{report}");
    run(cluster, "queue alter capped --max-length 0");
    for queue in ["jobs", "mails", "urgent", "failed", "capped"] {
        run(cluster, &format!("queue delete {queue} --yes"));
    }
    let topics = run(cluster, "topic list");
    let names: Vec<_> = topics.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(names, ["TOPIC", "former", "ledger"]);
}

async fn open(archive: &str) -> Cluster {
    let mut cluster = Cluster::new(1);
    unpack(archive, cluster.root());
    cluster.node(1).data_dir = cluster.root().join("data");
    cluster.start_all().await;
    cluster
}

async fn restore(archive: &str) -> Cluster {
    let cluster = Cluster::start(3).await;
    unpack(archive, cluster.root());
    let url = format!("file://{}", cluster.root().join("bucket").display());
    cluster.wait_for_output(&["backup", "verify", &url], "the backup is restorable").await;
    cluster.run(&["backup", "restore", &url, "--copy", "--yes"]);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn old_data_directories_open_without_tls() {
    expect_content(&open("stored_data").await);
    expect_queues(&open("stored_queues").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn old_buckets_are_restored() {
    expect_content(&restore("stored_data").await);
    expect_queues(&restore("stored_queues").await);
}
