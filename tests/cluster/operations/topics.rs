//! The files of deleted topics, and retention by size.

use std::fs;
use std::path::Path;

use quipu::batch;
use quipu::client::{OffsetSpec, ProducerConfig};
use quipu::proto::v1::CreateTopicRequest;

use super::load::{Load, read_all};
use super::nodes::{Cluster, TOPIC};
use crate::support::wait_for;

const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_topic_removes_its_files_and_a_new_topic_is_empty() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.create_topic(2, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    load.stop().await;
    let mut logs = Vec::new();
    for id in cluster.ids() {
        let dir = cluster.node(id).data_dir.join("logs");
        logs.extend(old.partitions.iter().map(|partition| dir.join(&partition.log_id)));
    }
    // A majority is enough for the records, so a node may still create its replicas.
    wait_for("the files", async || logs.iter().all(|log| log.exists()).then_some(())).await;
    assert_eq!(client.delete_topic(TOPIC).await.unwrap(), old.id);
    wait_for("the deletion of the files", async || {
        logs.iter().all(|log| !log.exists()).then_some(())
    })
    .await;
    let new = cluster.create_topic(2, 3).await;
    assert_ne!(new.id, old.id);
    let offsets = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await.unwrap();
    assert!(offsets.iter().all(|at| at.offset == 0), "{offsets:?}");
    assert!(read_all(&client).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_by_size_applies_on_all_nodes() {
    let mut cluster = Cluster::start(3).await;
    let request = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: 3,
        config: [("retention_bytes".to_owned(), (2 * MIB).to_string())].into(),
        ..CreateTopicRequest::default()
    };
    let client = cluster.client();
    let topic = client.create_topic(request).await.unwrap();
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let value = vec![7; MIB / 4];
    for _ in 0..32 {
        let record = batch::Record { value: Some(&value), ..Default::default() };
        producer.send_to(0, &record).await.unwrap().await.unwrap();
    }
    // The retained size has room for 8 records of 256 KiB.
    let first = wait_for("a higher log start offset", async || {
        let starts = client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.ok()?;
        Some(starts[0].offset).filter(|first| *first >= 24)
    })
    .await;
    // The files are deleted in the next round of retention.
    let log = &topic.partitions[0].log_id;
    for id in cluster.ids() {
        let dir = cluster.node(id).data_dir.join("logs").join(log);
        wait_for(&format!("the deletion of segments on node {id}"), async || {
            (bytes_in(&dir) <= 4 * MIB as u64).then_some(())
        })
        .await;
    }
    let read = &read_all(&client).await[&0];
    assert!(
        read[0].offset >= first && read[0].offset <= 28,
        "another segment may have been deleted"
    );
    assert_eq!(read.last().unwrap().offset, 31);
}

/// Returns the total size of the files in a directory.
fn bytes_in(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).unwrap().filter_map(|file| file.ok()?.metadata().ok());
    files.map(|file| file.len()).sum()
}
