//! Opens a data directory and a bucket that commit `3cc281ac` has written.
//!
//! All other tests write and read with the same code, so they pass if a format changes by accident.
//! Never write `stored_data.tar.gz` again: add another archive for a later version instead.
//!
//! One node wrote both directories of the archive, and was then killed. They have:
//!
//! * Topic `ledger`. In both partitions: `paid` of a committed transaction, a record of an aborted
//!   transaction, and `later`.
//! * Group `audit`. Has committed `paid` in partition 0 of `ledger`, in that transaction.
//! * Topic `prices`. Compacted. 3,000 records, with the keys 0 to 2 in turn. Each value begins with
//!   its offset.
//! * Queue `jobs`. `done` is finished, `bad` is a dead letter, and `waiting` was never delivered.

use std::path::Path;

use quipu_testing::{Cluster, command};
use serde_json::Value;

const ARCHIVE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/operations/stored_data.tar.gz");

fn unpack(into: &Path) {
    let status = command("tar").args(["-xzf", ARCHIVE, "-C"]).arg(into).status().unwrap();
    assert!(status.success(), "cannot unpack {ARCHIVE}");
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

    let dead: Value =
        serde_json::from_str(&run(cluster, "queue dead-letters jobs -o json")).unwrap();
    assert_eq!((&dead[0]["record"]["value"], &dead[1]), (&"bad".into(), &Value::Null), "{dead}");
    assert_eq!(run(cluster, "consume --queue jobs --until-end"), "waiting\n");
    run(cluster, "queue redrive jobs");
    assert_eq!(run(cluster, "consume --queue jobs --until-end"), "bad\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_data_directory_opens_without_tls() {
    let mut cluster = Cluster::new(1);
    unpack(cluster.root());
    cluster.node(1).data_dir = cluster.root().join("data");
    cluster.start_all().await;
    expect_content(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_bucket_is_restored() {
    let cluster = Cluster::start(3).await;
    unpack(cluster.root());
    let url = format!("file://{}", cluster.root().join("bucket").display());
    cluster.wait_for_output(&["backup", "verify", &url], "the backup is restorable").await;
    cluster.run(&["backup", "restore", &url, "--copy"]);
    expect_content(&cluster);
}
