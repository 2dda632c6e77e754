//! Opens the data of levels 1 and 2, which builds before 0.1.0 have left in
//! `tests/baseline/earlier`.
//!
//! Each archive is named after the commit that wrote it. It has the directory `data` of a node that
//! was killed, and that node's `bucket`.
//!
//! * `3cc281ac`: Topic `ledger`, with a committed and an aborted transaction and a later record in
//!   both partitions. The first one commits an offset of group `audit`. The compacted topic
//!   `prices`. Queue `jobs`, with a finished job, a dead letter and a waiting job.
//! * `2442d08d`: `ledger`, `audit` and `jobs`. An SQS queue. An AMQP queue with priorities, a
//!   binding and a dead-letter route. Queues with combinations that later builds refuse, and a
//!   command that was rejected. Deleted queues, and a topic that has outlived its queue.
//! * `d648ac90`, `b1d132b4`: With `tls`. A user, a group, a numbered transaction, a queue whose
//!   breaker is in a checkpoint, and a link with a copy and a deleted copy. `b1d132b4` also has
//!   `moved` and `taker`, two nodes between which a topic has moved.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use quipu_testing::{Addresses, Cluster, Node, files_in};
use serde_json::Value;

use super::archive::{DIRECTORY, Unpacked};
use super::content::{Server, expect_coordinators};
use super::pair::{json_of, run};

const WITH_TLS: [&str; 2] = ["d648ac90", "b1d132b4"];

fn unpack(commit: &str) -> Unpacked {
    Unpacked::of(&Path::new(DIRECTORY).join(format!("earlier/{commit}.tar.gz")))
}

fn prepare(unpacked: &Unpacked) -> Cluster {
    let mut cluster = Cluster::new(1);
    unpacked.set_clock(cluster.node(1));
    cluster.node(1).data_dir = unpacked.root().join("data");
    cluster
}

async fn restore(unpacked: &Unpacked) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.iter_mut().for_each(|node| unpacked.set_clock(node));
    cluster.start_all().await;
    let url = unpacked.bucket_url();
    cluster.wait_for_output(&["backup", "verify", &url], "the backup is restorable").await;
    cluster.run(&["backup", "restore", &url, "--drill", "--yes"]);
    cluster
}

fn expect_ledger(cluster: &Cluster) {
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

    expect_jobs(&|line| run(cluster, line));
}

fn expect_jobs(run: &dyn Fn(&str) -> String) {
    let dead: Value = serde_json::from_str(&run("queue dead-letters jobs -o json")).unwrap();
    assert_eq!((&dead[0]["record"]["value"], &dead[1]), (&"bad".into(), &Value::Null), "{dead}");
    assert_eq!(run("consume --queue jobs --until-end --ack"), "waiting\n");
    run("queue redrive jobs");
    assert_eq!(run("consume --queue jobs --until-end --ack"), "bad\n");
}

fn expect_queues(cluster: &Cluster) {
    expect_jobs(&|line| run(cluster, line));
    assert_eq!(run(cluster, "consume --group audit --until-end"), "later\n");
    assert_eq!(run(cluster, "consume former --until-end"), "kept\n");
    for (queue, records) in [
        ("mails", "hello\n"),
        ("urgent", "high\nlow\n"),
        ("failed", "refused\n"),
        ("capped", "paid\nlater\n"),
        ("filtered", "paid\nlater\n"),
    ] {
        assert_eq!(run(cluster, &format!("consume --queue {queue} --until-end --ack")), records);
    }
    let urgent = json_of(cluster, "queue describe urgent");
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

fn expect_shop(server: &Server) {
    let orders = server.run_as("shop", "consume orders --until-end -o %o,%k,%v;", "");
    assert_eq!(orders, "0,a,0;1,b,1;2,c,2;");
    assert_eq!(server.run("consume --group billing --until-end -o %k;"), "c;");
    assert_eq!(server.run("consume accounts --until-end --partition 1"), "credit\n");
    assert_eq!(server.run("consume news --until-end"), "mirrored\n");
    assert_eq!(server.run("consume last --until-end"), "record\n");
    expect_jobs(&|line| server.run(line));
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directories_open_without_tls() {
    for (commit, expect) in
        [("3cc281ac", expect_ledger as fn(&Cluster)), ("2442d08d", expect_queues)]
    {
        let unpacked = unpack(commit);
        let mut cluster = prepare(&unpacked);
        cluster.start_all().await;
        expect(&cluster);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_are_restored_without_tls() {
    expect_ledger(&restore(&unpack("3cc281ac")).await);
    expect_queues(&restore(&unpack("2442d08d")).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directories_keep_their_users_and_links() {
    for commit in WITH_TLS {
        let unpacked = unpack(commit);
        let server = Server::continuing(&unpacked, "data");
        expect_coordinators(&server).await;
        expect_shop(&server);
        let link: Value = serde_json::from_str(&server.run("link list -o json")).unwrap();
        assert_eq!(link[0]["excluded_topics"], serde_json::json!(["gossip"]), "{link}");
        assert!(server.run("topic describe news").contains("100years"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_keep_their_users() {
    for commit in WITH_TLS {
        let unpacked = unpack(commit);
        let server = Server::continuing(&unpacked, "restored");
        server.run(&format!("backup restore {} --drill --yes", unpacked.bucket_url()));
        expect_shop(&server);
    }
}

/// The same bytes can be an earlier command or one of today, which has other rules.
#[tokio::test(flavor = "multi_thread")]
async fn later_commands_have_todays_rules_on_every_replica_without_tls() {
    let unpacked = unpack("2442d08d");
    let mut cluster = prepare(&unpacked);
    cluster.start_all().await;
    // By its name and its retention, this topic would have belonged to the queue.
    run(&cluster, "topic create own --keep until-consumed");
    run(&cluster, "queue create own --topic own --from earliest");
    cluster.node(1).kill();
    cluster.node(1).start();
    // The new node replays the whole log.
    let node = cluster.add();
    unpacked.set_clock(node);
    node.set("--join");
    node.start();
    cluster.wait_until_healthy().await;
    run(&cluster, "queue delete own --yes");
    run(&cluster, "queue delete mails --yes --force");
    cluster.settle().await;
    for node in cluster.iter() {
        assert!(node.client().describe_topic("own").await.is_ok(), "node {}", node.id);
        assert!(node.client().describe_topic("mails").await.is_err(), "node {}", node.id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_survives_kills_without_tls() {
    let unpacked = unpack("2442d08d");
    let mut cluster = prepare(&unpacked);
    let node = cluster.node(1);
    // Each start lives longer, until one has passed the migration and its first commands.
    for milliseconds in (0..).map(|attempt| attempt * attempt) {
        node.start();
        thread::sleep(Duration::from_millis(milliseconds));
        let has_started = node.has_started();
        node.kill();
        if has_started {
            break;
        }
    }
    cluster.start_all().await;
    expect_queues(&cluster);
}

#[test]
fn a_directory_with_a_move_is_refused_and_unchanged() {
    let unpacked = unpack("b1d132b4");
    for name in ["moved", "taker"] {
        let dir = unpacked.root().join(name);
        let contents = || -> BTreeMap<PathBuf, Vec<u8>> {
            files_in(&dir).into_iter().map(|file| (file.clone(), fs::read(file).unwrap())).collect()
        };
        let before = contents();
        let mut node = Node::new(1, &dir, Addresses::free());
        node.start();
        assert!(!node.wait().unwrap().success());
        let log = node.log();
        assert!(log.contains("topic travels has taken part in a move"), "{log}");
        assert!(log.contains("restore that backup"), "{log}");
        assert!(contents() == before, "{name} has changed");
    }
}
