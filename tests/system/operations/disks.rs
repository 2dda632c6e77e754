//! Full disks. Each disk is a tmpfs, which only root can mount.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quipu::client::Error;
use quipu::proto::v1::{ConsumeJoin, CreateTopicRequest};
use quipu_testing::load::TOPIC;
use quipu_testing::members::produce_through;
use quipu_testing::members::{self, GROUP, Member};
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::channel;
use quipu_testing::{Cluster, Load, noise, wait_for};
use tokio::time::timeout;

use crate::programs::expect_success;

/// A tmpfs for each data directory. They are unmounted when dropped.
pub struct Disks(Vec<PathBuf>);

impl Disks {
    /// Mounts the disks of a cluster that was not started yet.
    pub fn mount(nodes: &mut Cluster, options: &str) -> Self {
        let mut disks = Self(Vec::new());
        for id in nodes.ids() {
            let path = nodes.node(id).data_dir.clone();
            // A new leader must write an entry even if the disk is full.
            nodes.node(id).set("--storage-emergency-reserve=8MiB");
            nodes.node(id).set("--storage-disk-free-limit=16MiB");
            fs::create_dir_all(&path).unwrap();
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&path);
            expect_success("mount, which needs root,", &mount.output().unwrap());
            disks.0.push(path);
        }
        disks
    }

    /// Fills all disks.
    pub fn fill(&self) {
        self.0.iter().for_each(|path| Self::fill_one(path));
    }

    fn fill_one(path: &Path) {
        let mut filler = open_filler(path);
        while filler.write_all(&[1; 1 << 12]).is_ok() {}
    }

    /// Frees the filled space.
    pub fn free_space(&self) {
        self.0.iter().for_each(|path| fs::remove_file(path.join("filler")).unwrap());
    }
}

fn open_filler(path: &Path) -> File {
    File::options().create(true).append(true).open(path.join("filler")).unwrap()
}

impl Drop for Disks {
    fn drop(&mut self) {
        for path in &self.0 {
            let _ = Command::new("umount").arg("--lazy").arg(path).status();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_rejects_only_new_records() {
    let mut cluster = Cluster::new(3);
    let disks = Disks::mount(&mut cluster, "size=120m");
    cluster.start_all().await;
    cluster.create_topic(2, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(100).await;
    let sent = load.stop().await;
    disks.fill();
    for id in cluster.ids() {
        cluster.node(id).terminate().unwrap();
        disks.fill();
        cluster.node(id).start();
        cluster.wait_until_healthy().await;
    }
    sent.expect_all(&client).await;
    let create = ["group", "create", "readers", "--topic", TOPIC, "--from", "earliest"];
    cluster.run(&create);
    for partition in [0, 1] {
        let delete = async || client.delete_records(TOPIC, partition, 50).await.ok();
        wait_for("the deletion of records", delete).await;
    }
    disks.free_space();
    let mut load = Load::start(&client).await;
    load.progress(100).await;
    load.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_full_disk_transfers_its_leaderships() {
    let mut cluster = Cluster::new(3);
    let disks = Disks::mount(&mut cluster, "size=120m");
    cluster.start_all().await;
    cluster.create_topic(3, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    Disks::fill_one(&disks.0[0]);
    wait_for("leaders with free disk space", async || {
        let topic = client.describe_topic(TOPIC).await.ok()?;
        topic.partitions.iter().all(|partition| partition.leader_id > 1).then_some(())
    })
    .await;
    load.progress(50).await;
    let sent = load.stop().await;
    fs::remove_file(disks.0[0].join("filler")).unwrap();
    sent.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_on_a_node_with_a_full_disk_get_new_records() {
    let mut cluster = Cluster::new(3);
    let disks = Disks::mount(&mut cluster, "size=120m");
    cluster.start_all().await;
    cluster.create(members::TOPIC, 1, 3).await;
    cluster.run(&["group", "create", GROUP, "--topic", members::TOPIC, "--from", "earliest"]);
    let full = channel(cluster.node(1).addresses.clients);
    let join = ConsumeJoin { credit_bytes: 64 << 20, ..ConsumeJoin::default() };
    let mut member = Member::join_through(full, join).await.unwrap();
    Disks::fill_one(&disks.0[0]);
    // As leader, the full node rejects records until it has transferred the leadership itself.
    cluster.client().transfer_leadership(members::TOPIC, 0, 2).await.unwrap();
    let mut other = LogServiceClient::new(channel(cluster.node(2).addresses.clients));
    for _ in 0..60 {
        produce_through(&mut other, 0, noise(500_000).as_bytes()).await;
    }
    member.wait_for_partitions(1).await;
    let read = member.wait_for_offset(60);
    timeout(Duration::from_secs(60), read).await.expect("the member does not get all records");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_run_and_start_without_free_inodes() {
    let mut cluster = Cluster::new(3);
    let _disks = Disks::mount(&mut cluster, "size=500m,nr_inodes=200");
    cluster.start_all().await;
    cluster.create_topic(1, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    let request = CreateTopicRequest {
        name: "large".to_owned(),
        partition_count: 400,
        replication_factor: 3,
        ..CreateTopicRequest::default()
    };
    let _ = client.create_topic(request).await;
    for id in cluster.ids() {
        cluster.node(id).terminate().unwrap();
        cluster.node(id).start();
        wait_for("a response of the node", async || cluster.seen_by(id).await).await;
    }
    // The creation may have failed.
    wait_for("the deletion of the topic", async || {
        matches!(client.delete_topic("large").await, Ok(_) | Err(Error::NotFound(_))).then_some(())
    })
    .await;
    cluster.wait_until_healthy().await;
    sent.expect_all(&client).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    load.stop().await;
}
