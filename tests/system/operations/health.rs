//! The health of partitions, as all nodes report it in metrics and to commands.

use quipu::proto::v1::Topic;
use quipu_testing::{Cluster, wait_for};
use serde_json::Value;

/// Returns the value of a metric without labels.
fn metric(cluster: &Cluster, node: u64, name: &str) -> Option<u64> {
    let text = cluster.iter().find(|known| known.id == node)?.get("/metrics")?;
    let line = text.lines().find(|line| line.split(' ').next() == Some(name))?;
    line.split(' ').nth(1)?.parse().ok()
}

/// Waits until all running nodes report these numbers of partitions.
async fn expect(cluster: &Cluster, offline: u64, under_replicated: u64) {
    let what = format!("{offline} partitions offline, {under_replicated} under-replicated");
    wait_for(&what, async || {
        let mut running = cluster.iter().filter(|node| node.is_running());
        let is_reported = running.all(|node| {
            let value = |name| metric(cluster, node.id, name);
            value("quipu_cluster_partitions_offline") == Some(offline)
                && value("quipu_cluster_partitions_under_replicated") == Some(under_replicated)
        });
        is_reported.then_some(())
    })
    .await;
}

/// Returns the arguments of the command that the doctor names for partitions without a majority.
fn recovery_command(cluster: &Cluster) -> Vec<String> {
    let output = cluster.try_run(&["-o", "json", "doctor", "--timeout", "10s"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let findings = report["findings"].as_array().unwrap().iter();
    let mut remedies = findings.map(|finding| finding["remedy"].as_str().unwrap());
    let command = remedies.find_map(|remedy| Some(remedy.split_once("quipu recover")?.1));
    let arguments = command.unwrap_or_else(|| panic!("no recovery in {report:#}"));
    ["recover"].into_iter().chain(arguments.split_whitespace()).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_report_partitions_that_lost_their_majority() {
    let mut cluster = Cluster::start(3).await;
    let mut topics: Vec<Topic> = Vec::new();
    for replicas in [1, 2, 3] {
        topics.push(cluster.create(&format!("copies-{replicas}"), 3, replicas).await);
    }
    expect(&cluster, 0, 0).await;

    cluster.node(3).kill();
    let partitions = topics.iter().flat_map(|topic| &topic.partitions);
    let affected: Vec<_> = partitions.filter(|found| found.replicas.contains(&3)).collect();
    let offline = affected.iter().filter(|found| found.replicas.len() < 3).count() as u64;
    assert!(offline > 0, "node 3 has no replicas");
    expect(&cluster, offline, affected.len() as u64).await;
    // The nodes that are left cannot change this.
    assert!(cluster.node(1).is_ready() && cluster.node(2).is_ready());

    let command = recovery_command(&cluster);
    let command: Vec<&str> = command.iter().map(String::as_str).chain(["--yes"]).collect();
    // It fails for partitions whose only copy is on node 3.
    let output = cluster.try_run(&command);
    let single = affected.iter().filter(|found| found.replicas.len() == 1).count() as u64;
    assert!(single < offline, "no partition can be recovered");
    wait_for("the end of the recovery", async || {
        let now = metric(&cluster, 1, "quipu_cluster_partitions_offline");
        (now == Some(single)).then_some(())
    })
    .await;
    println!("{command:?}: {output:?}");

    cluster.node(3).start();
    expect(&cluster, 0, 0).await;
}
