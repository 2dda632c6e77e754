//! `quipu doctor` on healthy and unhealthy clusters.

use quipu_testing::tls::files;
use quipu_testing::{Cluster, command, temp_dir, wait_for};
use serde_json::Value;

/// Returns the exit code and the report.
fn diagnose(cluster: &Cluster, more: &[&str]) -> (Option<i32>, Value) {
    let output = cluster.try_run(&[&["-o", "json", "doctor", "--timeout", "5s"], more].concat());
    let report = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
    println!("{report:#}\n{}", String::from_utf8_lossy(&output.stderr));
    (output.status.code(), report)
}

/// Waits for a report with this exit code. Elections and slow disks are problems for a moment, and
/// a node repeats its last report until it notices a change.
async fn wait_for_report(cluster: &Cluster, code: i32) -> Value {
    wait_for(&format!("a report with exit code {code}"), async || {
        let (found, report) = diagnose(cluster, &[]);
        (found == Some(code)).then_some(report)
    })
    .await
}

fn findings(report: &Value, is_problem: bool) -> Vec<&str> {
    let all = report["findings"].as_array().unwrap().iter();
    let of = all.filter(|finding| finding["is_problem"] == is_problem);
    let names = of.flat_map(|finding| finding["about"].as_array().unwrap());
    // With `QUIPU_TEST_TLS`, the doctor reports the clients of the tests.
    let names = names.map(|name| name.as_str().unwrap());
    names.filter(|name| !name.starts_with("client ")).collect()
}

/// Its data would be deleted with advice for a dead node.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_other_tls_settings_does_not_count_as_dead() {
    let mut cluster = Cluster::start(3).await;
    let root = temp_dir();
    let tls = files(root.path(), "other");
    cluster.node(3).terminate().unwrap();
    cluster.node(3).set_tls(&tls);
    cluster.node(3).start();
    let remedy = wait_for("the reason", async || {
        let (_, report) = diagnose(&cluster, &[]);
        let all = report["findings"].as_array()?;
        let found = all.iter().find(|finding| finding["about"][0] == "node 3")?;
        let what = found["what"].as_str()?;
        // A node that stops or starts refuses calls for another reason.
        let is_lasting = what.starts_with("it runs") && !what.starts_with("it runs, but refuses");
        is_lasting.then(|| found["remedy"].as_str().unwrap().to_owned())
    })
    .await;
    assert!(remedy.contains("tls.dir") && !remedy.contains("disk"), "{remedy}");
    let output = cluster.try_run(&["node", "remove", "3", "--dead", "--yes"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("node 3 runs, but refuses node "),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_reports_the_problems_of_a_cluster() {
    // The doctor would report data in memory as a problem.
    let mut cluster = Cluster::on_disk(3);
    cluster.start_all().await;
    cluster.create_topic(2, 3).await;
    // The replicas of a new topic may still have to catch up.
    cluster.wait_until_healthy().await;
    let report = wait_for_report(&cluster, 0).await;
    assert_eq!((report["nodes"].as_u64(), report["partitions"].as_u64()), (Some(3), Some(2)));
    assert_eq!(findings(&report, true), [""; 0]);
    let dir = cluster.node(1).data_dir.to_str().unwrap().to_owned();
    let (code, report) = diagnose(&cluster, &["--offline", "--data-dir", &dir]);
    assert_eq!((code, report["data_dir"].as_str()), (Some(0), Some(dir.as_str())));

    cluster.run(&["node", "drain", "2"]);
    let report = wait_for_report(&cluster, 0).await;
    assert_eq!(findings(&report, false), ["node 2"]);

    cluster.node(3).kill();
    let report = wait_for_report(&cluster, 1).await;
    let problems = findings(&report, true);
    assert_eq!(report["ok"].as_bool(), Some(false));
    assert!(problems.contains(&"node 3"), "{problems:?}");
    // The summary names other effects until the elections are over.
    wait_for("the summary of the outage", async || {
        let (_, report) = diagnose(&cluster, &[]);
        let summary = report["summary"].as_str()?;
        let effect = "2 partitions have one replica fewer; nothing is lost.";
        (summary.starts_with("Node 3 is down since ") && summary.ends_with(effect)).then_some(())
    })
    .await;

    for id in [1, 2] {
        cluster.node(id).kill();
    }
    assert_eq!(diagnose(&cluster, &[]).0, Some(4));
    let (code, _) = diagnose(&cluster, &["--offline", "--data-dir", &dir]);
    assert_eq!(code, Some(0), "an unclean shutdown is not a problem");
}

/// Nodes that were first started as their own seeds stay separate clusters.
#[tokio::test(flavor = "multi_thread")]
async fn servers_of_different_clusters_are_a_problem() {
    let mut first = Cluster::start(1).await;
    let second = Cluster::start(1).await;
    let servers = [first.servers(), second.servers()].concat().join(",");
    let mut doctor = command(&first.node(1).program);
    doctor.args(["-o", "json", "doctor", "--server", &servers]);
    wait_for("the finding", async || {
        String::from_utf8_lossy(&doctor.output().unwrap().stdout).contains("another cluster")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_can_share_the_address_of_a_load_balancer() {
    let mut cluster = Cluster::new(3);
    // Node 1 stands in for the load balancer.
    let advertise = format!("--advertise={}", cluster.node(1).addresses.clients);
    cluster.iter_mut().for_each(|node| node.set(&advertise));
    cluster.start_all().await;
    assert!(wait_for_report(&cluster, 0).await.to_string().contains("all nodes advertise"));
    let is_silent = async || {
        cluster.iter().for_each(|node| drop(node.get("/primary")));
        let (code, report) = diagnose(&cluster, &[]);
        (code == Some(0) && !report.to_string().contains("all nodes advertise")).then_some(())
    };
    wait_for("a report without the note, because the nodes are checked", is_silent).await;
    cluster.node(3).kill();
    cluster.wait_for_output(&["doctor"], "no server runs").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_notes_a_topic_with_one_replica() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic(1, 1).await;
    cluster.wait_for_output(&["doctor"], "one replica").await;
}
