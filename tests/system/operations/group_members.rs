//! Group members that are killed or suspended, and nodes that are killed while members read.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quipu_testing::load::TOPIC;
use quipu_testing::{Cluster, Load, Process, wait_for};
use rustix::process::Signal;

const GROUP: &str = "billing";
const PARTITIONS: u32 = 12;
const SESSION_TIMEOUT: &str = "4s";

/// A `quipu consume` process that writes the positions of its records to a file.
struct Member {
    process: Process,
    output: PathBuf,
}

impl Member {
    fn start(cluster: &Cluster, name: &str) -> Self {
        let args = ["consume", TOPIC, "--group", GROUP, "--auto-commit", "200ms"];
        // A member that is suspended during a commit would exit after the default timeout.
        let args = [&args[..], &["--timeout", "5m", "-o", "%p %o\\n"]].concat();
        let (process, output) = cluster.start_command(&args, name);
        Self { process, output }
    }

    /// Returns the partition and offset of each record. The last line can be incomplete.
    fn received(&self) -> Vec<(usize, u64)> {
        let text = fs::read_to_string(&self.output).unwrap();
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        let parse = |line: &str| {
            let (partition, offset) = line.split_once(' ').unwrap();
            (partition.parse().unwrap(), offset.parse().unwrap())
        };
        complete.lines().map(parse).collect()
    }

    /// Waits until the member receives another record.
    async fn progress(&self, what: &str) {
        let before = self.received().len();
        wait_for(what, async || (self.received().len() > before).then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_reads_all_records_although_members_and_nodes_fail() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(PARTITIONS, 3).await;
    let create = ["group", "create", GROUP, "--topic", TOPIC, "--from", "earliest"];
    cluster.run(&[&create[..], &["--session-timeout", SESSION_TIMEOUT]].concat());
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    let mut members: Vec<Member> =
        (0..3).map(|n| Member::start(&cluster, &format!("member-{n}"))).collect();
    for member in &members {
        member.progress("the first record of a member").await;
    }

    members[0].process.kill();
    members.push(Member::start(&cluster, "member-3"));
    members[3].progress("a record for the replacement of a killed member").await;

    members[1].process.signal(Signal::STOP);
    wait_for("the end of the sessions of the killed and the suspended member", async || {
        client.describe_group(GROUP).await.unwrap().members.len() == 2
    })
    .await;
    members[2].progress("a record next to a suspended member").await;
    members[1].process.signal(Signal::CONT);
    members[1].progress("a record for the resumed member").await;

    // At least one of these nodes is a leader or serves a member.
    for victim in [1, 2] {
        cluster.node(victim).kill();
        load.progress(50).await;
        for member in &members[1..] {
            member.progress("a record during the outage of a node").await;
        }
        cluster.node(victim).start();
        cluster.wait_until_healthy().await;
    }

    load.progress(50).await;
    let sent = load.stop().await;
    let all: BTreeSet<(usize, u64)> = (0..)
        .zip(&sent.0)
        .flat_map(|(partition, offsets)| offsets.iter().map(move |offset| (partition, *offset)))
        .collect();
    wait_for("the group to read all records", async || {
        let received: BTreeSet<_> = members.iter().flat_map(Member::received).collect();
        all.is_subset(&received).then_some(())
    })
    .await;
    wait_for("the group to commit all offsets", async || {
        let lag = cluster.try_run(&["group", "describe", GROUP, "-o", "json"]);
        let lag: serde_json::Value = serde_json::from_slice(&lag.stdout).ok()?;
        let partitions = lag["offsets"].as_array()?;
        let is_done = partitions.len() == PARTITIONS as usize
            && partitions.iter().all(|partition| partition["lag"] == 0);
        is_done.then_some(())
    })
    .await;
    for member in &mut members[1..] {
        member.process.signal(Signal::TERM);
        assert!(member.process.wait(Duration::from_secs(25)).unwrap().success());
    }
}
