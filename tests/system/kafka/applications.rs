//! Applications that need transactions or compaction by key: Flink, Kafka Streams and Debezium.
//!
//! The programs in `applications/` do the work and check the results, while one node after the
//! other is killed. These tests run only at night. They need Java, Maven and PostgreSQL.

use quipu_testing::free_address;

use super::java_clients::{install, shell};
use super::prepare;
use super::real_clients::kill_in_turn;

const SCRIPT: &str = r#"exec bash -eu "$SOURCES/../applications/run.sh""#;

/// Runs an application of the script, and panics if it fails.
async fn run(application: &str, arguments: &str) {
    install().await;
    let install = format!("{SCRIPT} install {application}");
    shell(&install, String::new()).await.expect("the application can be installed");
    let mut nodes = prepare();
    nodes.iter_mut().for_each(|node| node.set("--storage-compaction-delay=500ms"));
    nodes.start_all().await;
    let servers = nodes.servers().join(",");
    let directory = nodes.root().display();
    let script = format!("{SCRIPT} {application} {servers} '{directory}' {arguments}");
    tokio::select! {
        result = shell(&script, servers) => match result {
            Ok(output) => println!("{output}"),
            Err(errors) => panic!("{application} fails: {errors}"),
        },
        () = kill_in_turn(&mut nodes) => {}
    }
}

/// Each process continues at the last checkpoint. It commits or aborts the transactions of the
/// killed one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Flink"]
async fn flink_stores_each_number_once_although_it_and_nodes_are_killed() {
    run("flink", "").await;
}

/// The store has 100 keys. After 30,000 updates, Streams reads at most 200 records to restore it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn streams_restores_a_store_from_a_compacted_changelog() {
    run("streams", "").await;
}

/// The table has 100 keys. After 10,000 changes, the topic has the same rows in at most 200
/// records.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Debezium, and needs PostgreSQL"]
async fn debezium_copies_a_table_to_a_compacted_topic() {
    let ports = format!("{} {}", free_address().port(), free_address().port());
    run("debezium", &ports).await;
}
