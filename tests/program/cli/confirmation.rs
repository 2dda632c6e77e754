//! The confirmation of commands that destroy data, and their dry run.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::Output;

use quipu::batch::Record;
use quipu::client::{Error, ProducerConfig};
use quipu::proto::v1::{Change, DeleteTopicRequest, LossKind};
use quipu_testing::fake::FakeCluster;
use quipu_testing::fake::groups::GROUP;
use quipu_testing::{Cluster, command, program, wait_for};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};

use super::command::{json, out, quipu, text};

/// Runs `quipu` on a terminal, where the user types `answer`. The output has all that the terminal
/// shows as `stdout`.
pub(super) async fn on_terminal(servers: &str, args: &[&str], answer: &str) -> Output {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let mut user = File::from(openpt(flags).unwrap());
    unlockpt(&user).unwrap();
    let terminal = || ioctl_tiocgptpeer(&user, flags).unwrap();
    let mut child = command(program())
        .args(args)
        .env("QUIPU_SERVER", servers)
        .stdin(terminal())
        .stdout(terminal())
        .stderr(terminal())
        .spawn()
        .unwrap();
    user.write_all(answer.as_bytes()).unwrap();
    let read = move || {
        let mut stdout = Vec::new();
        // A terminal reports the end of the program as an error.
        let _ = user.read_to_end(&mut stdout);
        Output { status: child.wait().unwrap(), stdout, stderr: Vec::new() }
    };
    tokio::task::spawn_blocking(read).await.unwrap()
}

pub(super) fn run(cluster: &Cluster, line: &str) -> Output {
    cluster.try_run(&Vec::from_iter(line.split_whitespace()))
}

/// Appends records to the first partition of a topic.
pub(super) async fn fill(cluster: &Cluster, topic: &str, count: usize) {
    let producer = cluster.client().producer(ProducerConfig::new(topic)).await.unwrap();
    let record = Record { key: Some(b"a"), value: Some(b"x"), ..Record::default() };
    for _ in 0..count {
        producer.send_to(0, &record).await.unwrap().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_is_only_destroyed_after_a_confirmation() {
    let cluster = Cluster::start(1).await;
    let server = &cluster.servers()[0];
    out(&run(&cluster, "queue create jobs"));
    let delete = ["queue", "delete", "jobs"];
    let output = on_terminal(server, &delete, "no\n").await;
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text(&output.stdout).contains("jobs will be deleted"), "{output:?}");
    assert!(text(&output.stdout).contains("nothing was changed"), "{output:?}");
    let refused = cluster.try_run(&delete);
    assert!(!refused.status.success() && text(&refused.stderr).contains("add --yes"));
    assert!(out(&on_terminal(server, &delete, "yes\n").await).contains("Type yes to continue"));

    out(&run(&cluster, "queue create jobs"));
    let output = on_terminal(server, &[&delete[..], &["--yes"]].concat(), "").await;
    assert!(!out(&output).contains("Type yes"), "{output:?}");
    assert_eq!(cluster.client().list_groups("").await.unwrap(), []);
}

#[tokio::test]
async fn a_node_that_cannot_plan_needs_yes() {
    let fake = FakeCluster::start(1).await;
    let delete = ["group", "delete", GROUP, "--force"];
    let refused = quipu(&fake, &delete, "").await;
    assert!(text(&refused.stderr).contains("cannot preview a change"), "{refused:?}");
    assert_eq!(fake.state().groups.deleted.len(), 0);
    out(&quipu(&fake, &[&delete[..], &["--yes"]].concat(), "").await);
    assert_eq!(fake.state().groups.deleted.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_question_and_the_dry_run_state_the_loss() {
    let cluster = Cluster::start(1).await;
    for line in [
        "topic create orders",
        "topic create prices --config cleanup.policy=compact --config min.compaction.lag.ms=30d",
        "group create billing --topic orders --from earliest",
        "queue create failed",
        "exchange create dead --type fanout",
        "exchange bind dead --queue failed",
        "exchange create events --alternate dead",
        "queue create jobs --dead-letter-exchange dead",
    ] {
        out(&run(&cluster, line));
    }
    fill(&cluster, "orders", 5).await;
    fill(&cluster, "jobs", 2).await;
    let state = || ["dump", "consume orders --until-end"].map(|line| run(&cluster, line).stdout);
    let before = state();
    for (line, loss) in [
        ("topic delete orders", "with 5 records in 1 partition"),
        ("topic delete orders", "Groups that read orders: billing"),
        ("topic delete-records orders --all", "5 records of orders will be deleted"),
        ("topic delete-records orders --partition 0 --before-offset 2", "2 records of orders/0"),
        ("topic alter orders --config retention.ms=1", "5 records of orders older than 1ms"),
        ("topic alter orders --keep 1MiB --partitions 2", "larger than 1MiB"),
        ("topic alter jobs --keep 1d", "jobs keeps records until they are consumed"),
        ("topic alter prices --reset min.compaction.lag.ms", "replaced records of prices at once"),
        ("group alter billing --filter key='b'", "billing has 5 waiting records"),
        ("group delete billing", "billing will be deleted"),
        ("queue alter jobs --ttl 1s", "jobs has 2 waiting records"),
        ("queue purge jobs", "It has 2 records now"),
        ("queue delete jobs --force", "Its topic jobs will be deleted, with 2 records"),
        ("queue delete failed", "send their dead letters to failed: jobs"),
        ("exchange unbind dead --queue failed", "send their dead letters to dead: jobs"),
        ("exchange delete dead --force", "It is the alternate of 1 exchange"),
        ("exchange delete dead --force", "send their dead letters to dead: jobs"),
    ] {
        let refused = run(&cluster, line);
        assert!(text(&refused.stderr).contains(loss), "{line}: {refused:?}");
        assert_eq!(refused.status.code(), Some(1), "{line}: {refused:?}");
        let dry = run(&cluster, &format!("{line} --dry-run --yes"));
        assert!(out(&dry).contains(loss), "{line}: {dry:?}");
    }
    let refused = run(&cluster, "group reset billing --from latest");
    assert!(text(&refused.stderr).contains("billing will skip 5 records"), "{refused:?}");
    for line in ["topic alter orders --partitions 2", "topic alter orders --keep forever"] {
        assert_eq!(out(&run(&cluster, &format!("{line} --dry-run"))), "Nothing would be lost.\n");
    }
    assert_eq!(state(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_fails_if_it_has_a_new_kind_of_loss() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    out(&run(&cluster, "topic create orders"));
    let change = Change::from(DeleteTopicRequest { name: "orders".to_owned(), id: String::new() });
    let plan = async || client.plan_change(change.clone()).await.unwrap();
    let is_refused = async |accepted| {
        let applied = client.apply_change(change.clone(), accepted).await;
        matches!(applied, Err(Error::FailedPrecondition(_)))
    };
    assert_eq!(plan().await, []);
    fill(&cluster, "orders", 1).await;
    assert!(is_refused(Vec::new()).await);
    let without_readers = plan().await;
    out(&run(&cluster, "group create billing --topic orders --from earliest"));
    assert!(is_refused(without_readers).await);
    let accepted = plan().await;
    assert_eq!((accepted[0].kind(), accepted[0].count), (LossKind::Records, Some(1)));
    fill(&cluster, "orders", 1).await;
    client.apply_change(change.clone(), accepted).await.unwrap();

    let offline = cluster.create("single", 1, 1).await.partitions[0].replicas[0];
    cluster.node(offline).kill();
    let dry = json(&run(&cluster, "topic delete single --dry-run -o json"));
    assert!(dry["losses"][0]["count"].is_null(), "{dry}");
    assert!(dry.to_string().contains("an unknown number of records"), "{dry}");
}

#[tokio::test(flavor = "multi_thread")]
async fn creating_what_exists_fails_alike_for_each_kind() {
    let (origin, cluster) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let link = format!("link create hq --from {} --topics other", origin.servers()[0]);
    let group = "group create g --topic t --from latest";
    for line in ["topic create t", group, "queue create q", "exchange create x", &link] {
        out(&run(&cluster, line));
        let again = run(&cluster, line);
        assert_eq!(again.status.code(), Some(5), "{line}: {again:?}");
        let accepted = run(&cluster, &format!("{line} --if-not-exists"));
        assert!(out(&accepted).contains("exists already"), "{line}: {accepted:?}");
    }
    let other = run(&cluster, "topic create t --keep 1d --if-not-exists");
    assert!(text(&other.stderr).contains("exists with retention.ms=unlimited"), "{other:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn changing_the_retention_of_a_copy_warns_that_its_origin_still_deletes() {
    let (origin, standby) = tokio::join!(Cluster::start(1), Cluster::start(1));
    origin.run(&["topic", "create", "orders", "--keep", "1MiB"]);
    standby.run(&["link", "create", "hq", "--from", &origin.servers()[0], "--topics", "orders"]);
    wait_for("the copy", async || standby.client().describe_topic("orders").await).await;
    for (cluster, is_mirror) in [(standby, true), (origin, false)] {
        let output = cluster.try_run(&["topic", "alter", "orders", "--keep", "forever"]);
        let warning = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{warning}");
        assert_eq!(warning.contains("that its origin deletes"), is_mirror, "{warning}");
    }
}
