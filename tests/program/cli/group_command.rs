//! Commands for consumer groups.

use std::process::{Output, Stdio};

use quipu::proto::v1::consume_request::Message as ToServer;
use quipu::proto::v1::consume_response::Message as ToClient;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{self as api, LogBoundary};
use quipu_testing::fake::groups::{GROUP, GroupCluster, assignment};
use quipu_testing::fake::{FakeCluster, TOPIC};
use quipu_testing::{command, program};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncReadExt as _;

use super::command::{json, out, quipu, text};

#[track_caller]
fn usage(output: &Output) -> &str {
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    text(&output.stderr)
}

#[tokio::test]
async fn a_group_is_created_with_an_explicit_start() {
    let fake = FakeCluster::start(1).await;
    let create = ["group", "create", GROUP, "--topic", TOPIC, "--topic", "pay-*"];
    let output = quipu(&fake, &create, "").await;
    assert!(usage(&output).contains("--from is missing"), "{output:?}");

    let start = ["--from", "group:audit", "--session-timeout", "10s", "-o", "json", "--yes"];
    let group = json(&quipu(&fake, &[&create[..], &start].concat(), "").await);
    assert_eq!((&group["name"], &group["members"][0]["node_id"]), (&GROUP.into(), &1.into()));
    let created = fake.state().groups.created.remove(0);
    assert_eq!(created.topics, [TOPIC, "pay-*"]);
    assert_eq!((created.session_timeout_ms, created.idle_expiry_ms), (10_000, 0));
    assert_eq!(created.start.unwrap().spec, Some(Spec::Group("audit".into())));
}

#[tokio::test]
async fn groups_are_listed_and_described() {
    let fake = FakeCluster::start(1).await;
    let listed = json(&quipu(&fake, &["group", "list", "-o", "json"], "").await);
    assert_eq!((&listed[0]["name"], &listed[1]["name"]), (&GROUP.into(), &"shipping".into()));
    let output = quipu(&fake, &["group", "describe", GROUP], "").await;
    assert!(out(&output).contains("MEMBER  CLIENT"), "{output:?}");
    assert!(out(&output).contains("session timeout = 30s"), "{output:?}");
}

#[tokio::test]
async fn lag_distinguishes_partitions_without_a_commit() {
    let fake = FakeCluster::start(1).await;
    let lag = json(&quipu(&fake, &["group", "describe", GROUP, "-o", "json"], "").await);
    assert_eq!(lag["name"], GROUP);
    let [first, second] = lag["offsets"].as_array().unwrap().as_slice() else { panic!("{lag}") };
    assert_eq!((&first["next_offset"], &first["lag"]), (&40.into(), &60.into()));
    assert_eq!((&first["lag_ms"], &first["member_id"]), (&61_500.into(), &"m1".into()));
    assert_eq!((&first["committed"], &second["committed"]), (&true.into(), &false.into()));
    let table = quipu(&fake, &["group", "describe", GROUP], "").await;
    assert!(out(&table).contains("1m 1s"), "{table:?}");
}

#[tokio::test]
async fn a_reset_reports_new_offsets_and_errors() {
    let fake = FakeCluster::start(1).await;
    let args =
        ["group", "reset", GROUP, "--from", "earliest", "--topic", "orders:0,1", "--dry-run"];
    let output = quipu(&fake, &args, "").await;
    assert_eq!(output.status.code(), Some(1), "one partition failed: {output:?}");
    assert!(text(&output.stdout).contains("orders          0      40      0"), "{output:?}");
    assert!(text(&output.stderr).contains("orders/1: scripted LEADER_NOT_AVAILABLE"), "{output:?}");
    assert!(text(&output.stderr).contains("dry run"), "{output:?}");
    let reset = fake.state().groups.resets.remove(0);
    assert!(reset.validate_only);
    assert_eq!(reset.target.unwrap().spec, Some(Spec::Boundary(LogBoundary::Earliest.into())));
    let partitions = vec![0, 1];
    assert_eq!(reset.topics, [api::TopicPartitions { topic: TOPIC.into(), partitions }]);
    let output = quipu(&fake, &["group", "reset", GROUP], "").await;
    assert!(usage(&output).contains("--from"), "{output:?}");
}

#[tokio::test]
async fn a_group_with_members_is_only_deleted_with_force() {
    let fake = FakeCluster::start(1).await;
    let output = quipu(&fake, &["group", "delete", GROUP, "--yes"], "").await;
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    assert!(text(&output.stderr).contains("--force"), "{output:?}");
    let output = quipu(&fake, &["group", "delete", GROUP, "--force", "--yes"], "").await;
    assert!(out(&output).starts_with("deleted billing"), "{output:?}");
}

#[tokio::test]
async fn an_unknown_group_is_reported_with_suggestions() {
    let fake = FakeCluster::start(1).await;
    for args in [&["consume", "--group", "biling"][..], &["group", "describe", "biling"]] {
        let output = quipu(&fake, args, "").await;
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        let error = text(&output.stderr);
        assert!(error.contains("did you mean `billing`?"), "{error}");
        assert!(error.contains("quipu group create biling --topic"), "{error}");
    }
}

#[tokio::test]
async fn options_that_conflict_with_a_group_are_rejected() {
    let fake = FakeCluster::start(1).await;
    let from = ["consume", TOPIC, "--group", GROUP, "--from", "earliest"];
    let output = quipu(&fake, &from, "").await;
    assert!(usage(&output).contains("quipu group reset billing --from"), "{output:?}");
    for args in [
        &["consume"][..],
        &["consume", TOPIC, "payments"],
        &["consume", TOPIC, "--no-commit"],
        &["consume", TOPIC, "--instance-id", "i"],
        &["consume", TOPIC, "--group", GROUP, "--partition", "0"],
        &["consume", "--group", GROUP, "--no-commit", "--auto-commit", "1s"],
    ] {
        let output = quipu(&fake, args, "").await;
        assert_eq!(output.status.code(), Some(2), "{args:?}: {output:?}");
    }
    let output = quipu(&fake, &["consume", "payments", "--group", GROUP], "").await;
    assert!(text(&output.stderr).contains("it reads orders"), "{output:?}");
}

#[tokio::test]
async fn a_group_is_consumed_to_its_end_and_committed() {
    let mut cluster = GroupCluster::start().await;
    let server = cluster.fake.servers();
    let reading = tokio::task::spawn_blocking(move || {
        let mut command = command(program());
        command.env("QUIPU_SERVER", server).args(["consume", "--group", GROUP, "--until-end"]);
        command.args(["-o", "%t/%p %o\\n", "--instance-id", "till-1"]).output().unwrap()
    });
    let mut session = cluster.session().await;
    assert_eq!(session.join.instance_id, "till-1");
    let at = |number, partition| api::Assignment {
        high_watermark: 12,
        ..assignment(number, partition, 10)
    };
    session.join(vec![at(1, 0), at(2, 1)]).await;
    session.send_records(1, 10..12).await;
    session.send_records(2, 10..12).await;
    let mut committed = std::collections::BTreeMap::new();
    while committed.values().ne(&[12, 12]) {
        let commit = session.next_commit().await;
        session.respond_to_commit(&commit, &[]).await;
        let offsets = commit.offsets.iter();
        committed.extend(offsets.map(|offset| (offset.assignment_id, offset.next_offset)));
    }
    assert_eq!(session.next_request().await, None, "a static member must keep its partitions");
    drop(session);
    let output = reading.await.unwrap();
    assert_eq!(out(&output), "orders/0 10\norders/0 11\norders/1 10\norders/1 11\n");
    assert!(text(&output.stderr).contains("reading orders/0 at 10"), "{output:?}");
}

#[tokio::test]
async fn a_partition_that_is_revoked_and_then_lost_does_not_hide_the_end() {
    let mut cluster = GroupCluster::start().await;
    let mut command = tokio::process::Command::new(program());
    command.env("QUIPU_SERVER", cluster.fake.servers()).args(["consume", "--group", GROUP]);
    command.args(["--until-end", "--auto-commit", "1h"]).stdout(Stdio::piped()).kill_on_drop(true);
    let mut reader = command.spawn().unwrap();
    let mut session = cluster.session().await;
    // The fake describes the member with two partitions, which are left when it has lost the third
    // one.
    let unread = api::Assignment { high_watermark: 5, ..assignment(3, 2, 0) };
    let read = |number, partition| api::Assignment {
        high_watermark: 0,
        ..assignment(number, partition, 0)
    };
    session.join(vec![read(1, 0), read(2, 1), unread]).await;
    session.send_records(3, 0..1).await;
    reader.stdout.as_mut().unwrap().read_exact(&mut [0; 101]).await.unwrap();
    let assignment_ids = vec![3];
    let revoke = api::ConsumeRevoke { assignment_ids: assignment_ids.clone(), deadline_ms: 60_000 };
    session.send(ToClient::Revoke(revoke)).await;
    let commit = session.next_commit().await;
    let lost = api::ConsumeLost { assignment_ids, reason: api::LostReason::Timeout.into() };
    session.send(ToClient::Lost(lost)).await;
    session.respond_to_commit(&commit, &[(3, api::ErrorReason::PartitionNotAssigned)]).await;
    assert_eq!(session.next_request().await, Some(ToServer::Leave(api::ConsumeLeave {})));
    drop(session);
    assert!(reader.wait().await.unwrap().success());
}

#[tokio::test]
async fn an_interrupted_consumer_commits_and_leaves() {
    let mut cluster = GroupCluster::start().await;
    let server = cluster.fake.servers();
    let mut command = tokio::process::Command::new(program());
    command.env("QUIPU_SERVER", server).args(["consume", "--group", GROUP]);
    command.args(["--auto-commit", "1h"]).stdout(Stdio::piped()).kill_on_drop(true);
    let mut reader = command.spawn().unwrap();
    let mut session = cluster.session().await;
    session.join(vec![assignment(1, 0, 0)]).await;
    session.send_records(1, 0..1).await;
    let mut line = [0; 101];
    reader.stdout.as_mut().unwrap().read_exact(&mut line).await.unwrap();
    assert!(line.ends_with(b"0\n"));
    signal(&reader, Signal::TERM);
    assert_eq!(session.accept_commit().await, (1, 1));
    assert_eq!(session.next_request().await, Some(ToServer::Leave(api::ConsumeLeave {})));
    drop(session);
    assert!(reader.wait().await.unwrap().success());
}

fn signal(child: &tokio::process::Child, signal: Signal) {
    let pid = Pid::from_raw(child.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// Otherwise, it ends when its terminal is closed.
#[tokio::test]
async fn a_consumer_that_was_started_by_nohup_ignores_hangups() {
    let mut cluster = GroupCluster::start().await;
    let mut command = tokio::process::Command::new("nohup");
    command.arg(program()).args(["consume", "--group", GROUP]);
    command.env("QUIPU_SERVER", cluster.fake.servers()).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let reader = command.spawn().unwrap();
    let mut session = cluster.session().await;
    session.join(vec![assignment(1, 0, 0)]).await;
    signal(&reader, Signal::HUP);
    session.expect_no_request().await;
}
