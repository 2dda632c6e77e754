//! The commands for keys, event times, and records at which a group is stuck.

use quipu::types::now_ms;
use quipu_testing::Cluster;
use quipu_testing::transactions::records;

use super::support::{stderr, stdout};

/// Starts a node whose topic `orders` has one partition with these keys, which are also the values.
async fn with_keys(keys: &[&str]) -> Cluster {
    let nodes = Cluster::start(1).await;
    nodes.create("orders", 1, 1).await;
    let keys = Vec::from_iter(keys.iter().map(|key| (*key).to_owned()));
    nodes.client().call(records("orders", Some(0), &keys)).await.unwrap();
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_records_of_a_key_are_printed_and_a_copy_keeps_their_times() {
    let nodes = with_keys(&["alice", "bob", "alice", "alice", "bob"]).await;
    let consume = |args: &[&str]| nodes.try_run(&[&["consume"], args, &["-o", "%o,"]].concat());
    assert_eq!(stdout(&consume(&["orders", "--key", "alice", "--last", "2"])), "2,3,");
    assert_eq!(stdout(&consume(&["orders", "--until", "60"])), "0,1,2,3,4,");

    let file = nodes.root().join("orders.json");
    let line = |hours: i64| {
        let time = quipu::types::text::time(now_ms() - hours * 3_600_000);
        format!("{{\"append_time\": \"{time}\", \"value\": \"\"}}\n")
    };
    std::fs::write(&file, [line(50), line(26), line(2)].concat()).unwrap();
    nodes.create("copy", 1, 1).await;
    nodes.run(&["topic", "import", "copy", file.to_str().unwrap()]);
    assert_eq!(stdout(&consume(&["copy", "--from", "event:2d", "--until", "event:1d"])), "1,");
    let future = ["copy", "--from", "event:2099-01-01", "--until-end", "--allow-future"];
    assert!(!consume(&future[..4]).status.success() && consume(&future).status.success());
    let unnamed = consume(&["copy", "--from", "2d", "--until", "1d"]);
    assert_eq!(stderr(&unnamed).matches("name the clock").count(), 2, "{unnamed:?}");
    let named = consume(&["copy", "--from", "append:2d", "--until", "append:now"]);
    assert!(stdout(&named) == "0,1,2," && !stderr(&named).contains("warning"), "{named:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn skip_prints_the_next_record_of_a_group_and_passes_it_after_a_confirmation() {
    let nodes = with_keys(&["other", "poison", "good", "bad", "cup"]).await;
    let create = ["group", "create", "billing", "--topic", "orders", "--from", "earliest"];
    nodes.run(&[&create[..], &["--filter", "key <> 'other'"]].concat());
    let skip = |args: &[&str]| nodes.try_run(&[&["group", "skip", "billing"], args].concat());
    for (args, succeeds) in [(&["--dry-run"][..], true), (&[], false), (&["--yes"], true)] {
        let output = skip(args);
        assert!(stdout(&output).contains(r#""offset":1,"#), "{output:?}");
        assert_eq!(output.status.success(), succeeds, "{output:?}");
    }
    assert!(stderr(&skip(&["--offset", "1", "--yes"])).contains("continues at 2"));
    assert!(stdout(&skip(&["--offset", "3", "--yes"])).contains(r#""key":"bad""#));
    let rest = nodes.try_run(&["consume", "--group", "billing", "--until-end", "-o", "%k"]);
    assert_eq!(stdout(&rest), "cup");
    assert!(stderr(&skip(&["--yes"])).contains("no unread record"));
}
