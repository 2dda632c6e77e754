//! The confirmation of commands that destroy data, on a terminal.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::Output;

use quipu_testing::fake::groups::GROUP;
use quipu_testing::fake::{FakeCluster, TOPIC};
use quipu_testing::{Cluster, command, program, wait_for};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};

use super::command::{out, quipu, text};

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

#[tokio::test]
async fn data_is_only_destroyed_after_a_confirmation() {
    let fake = FakeCluster::start(1).await;
    let delete = ["group", "delete", GROUP, "--force"];
    let output = on_terminal(&fake.servers(), &delete, "no\n").await;
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text(&output.stdout).contains("billing will be deleted"), "{output:?}");
    assert!(text(&output.stdout).contains("nothing was changed"), "{output:?}");
    assert_eq!(fake.state().groups.deleted.len(), 0);

    assert!(
        out(&on_terminal(&fake.servers(), &delete, "yes\n").await).contains("Type yes to continue")
    );
    assert_eq!(fake.state().groups.deleted.len(), 1);
}

#[tokio::test]
async fn scripts_need_yes() {
    let fake = FakeCluster::start(1).await;
    let delete = ["group", "delete", GROUP, "--force"];
    let refused = quipu(&fake, &delete, "").await;
    assert!(
        !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("add --yes")
    );
    let output = on_terminal(&fake.servers(), &[&delete[..], &["--yes"]].concat(), "").await;
    assert!(!out(&output).contains("Type yes"), "{output:?}");
    assert_eq!(fake.state().groups.deleted.len(), 1);
}

#[tokio::test]
async fn the_question_states_the_loss() {
    let fake = FakeCluster::start(1).await;
    fake.fill(0, 20);
    let reset = ["group", "reset", GROUP, "--from", "earliest"];
    let records = ["topic", "delete-records", TOPIC, "--partition", "0", "--before-offset", "5"];
    let limit = ["topic", "alter", TOPIC, "--config", "retention.bytes=1MiB"];
    let consumed = ["topic", "alter", TOPIC, "--config", "retention=consumed"];
    let compact = ["topic", "alter", TOPIC, "--config", "cleanup.policy=compact"];
    let default = ["topic", "alter", TOPIC, "--reset", "retention.bytes"];
    for (args, loss) in [
        (&["topic", "delete", TOPIC][..], "with 20 records in 1 partition"),
        (&records, "5 records of orders/0 will be deleted"),
        (&records, "also lose their unfinished records"),
        (&limit, "Partitions of orders larger than 1MiB will lose their oldest records"),
        (&consumed, "Records of orders that all groups have read will be deleted"),
        (&compact, "All records of orders but the latest of each key will be deleted"),
        (&default, "Records of orders beyond the defaults of the servers will be deleted"),
        (&reset, "billing will skip 0 records, and read 40 records again"),
    ] {
        let output = on_terminal(&fake.servers(), args, "no\n").await;
        assert!(text(&output.stdout).contains(loss), "{output:?}");
        assert_eq!(output.status.code(), Some(1), "{output:?}");
    }
    assert!(fake.state().groups.resets.iter().all(|reset| reset.validate_only));
}

#[tokio::test]
async fn deletion_in_a_topic_with_compaction_needs_a_confirmation() {
    let fake = FakeCluster::start(1).await;
    fake.state().topic_config = vec![("cleanup.policy", "compact")];
    let alter = ["topic", "alter", TOPIC];
    let question = "Records of orders beyond its limits will be deleted";
    for (change, asks) in [
        (&["--config", "cleanup.policy=delete"][..], true),
        (&["--reset", "cleanup.policy"], true),
        (&["--config", "retention.ms=1000"], false),
    ] {
        let output = on_terminal(&fake.servers(), &[&alter[..], change].concat(), "no\n").await;
        assert_eq!(text(&output.stdout).contains(question), asks, "{output:?}");
    }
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
