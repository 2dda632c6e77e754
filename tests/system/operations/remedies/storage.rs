//! Remedies for disks, copies and buckets that are full, damaged or lost.

use quipu_testing::{Cluster, Node, tls};

use super::{Site, runbook};
use crate::operations::disks::Disks;

on_both_sizes! {
    full_disk_and_quota,
    damaged_copy_without_tls,
    #[ignore = "the checks of a bucket take minutes"]
    lost_bucket_owner,
    #[ignore = "the checks of a bucket take minutes"]
    lost_objects,
}

impl Site {
    /// Writes that many megabytes to the topic `bulk`, unless the cluster refuses them.
    fn produce_bulk(&self, megabytes: u32) {
        self.try_run(&format!(
            "head -c {megabytes}M /dev/urandom | base64 --wrap 100000 |
             quipu --timeout 5s produce bulk"
        ));
    }

    /// Begins the uploads to a new directory, and returns its URL.
    fn set_bucket(&self) -> String {
        let url = format!("file://{}/bucket", self.0.root().display());
        self.run(&format!("mkdir bucket; quipu backup set {url}"));
        url
    }
}

async fn full_disk_and_quota(nodes: u64) {
    // Only a cluster with TLS has users.
    tls::require();
    let mut cluster = Cluster::new(nodes);
    let _disks = Disks::mount(&mut cluster, "size=96m");
    cluster.start_all().await;
    let site = Site(cluster);
    site.run("quipu topic create orders --partitions 3; quipu topic create bulk --partitions 1");
    site.produce(1, 30);
    site.produce_bulk(96);
    site.follow(&site.remedy("free disk space").await).await;
    site.run(&runbook("DiskFull", "stats", &[("DIR", "node-1")]));
    let shorten = runbook("DiskFillingUp", "--keep", &[("orders", "bulk"), ("10GiB", "8MiB")]);
    site.wait_for(&shorten).await;
    site.expect_end_of("free disk space").await;

    site.run("quipu user create team --manage bulk; quipu user quota team --stored-bytes 1MiB");
    site.follow(&site.remedy("stored bytes").await.replace("SIZE", "1GiB")).await;
    site.expect_end_of("stored bytes").await;
    site.wait_for(&format!("{} bulk --all", runbook("DiskFull", "delete-records", &[]))).await;
    site.produce(31, 60);
    site.expect_numbers(60).await;
}

async fn damaged_copy_without_tls(nodes: u64) {
    let origin = Site::start(nodes).await;
    let copy = origin.copy().await;
    origin.run("echo fragile | quipu produce orders --partition 0");
    origin.produce(31, 60);
    copy.wait_for("quipu consume orders --until-end | wc -l | grep 61").await;
    copy.wait_for(&format!("grep -rl fragile node-*/logs | wc -l | grep -x {nodes}")).await;
    copy.run(
        "grep -rabo fragile node-*/logs | while IFS=: read file position _; do
           printf X | dd of=$file bs=1 seek=$position conv=notrunc
         done",
    );
    let status = "quipu link status hq --partitions";
    copy.wait_for(&format!(
        "quipu --timeout 3s consume orders --until-end || true; {status} | grep 'cannot read some'"
    ))
    .await;
    copy.follow(&String::from_utf8(copy.try_run(status).stdout).unwrap()).await;
    copy.wait_for("quipu consume orders --until-end | wc -l | grep 61").await;
    copy.expect_end_of("cannot read").await;
}

/// The operator continues with a replica that lacks records, and then the others return.
#[tokio::test(flavor = "multi_thread")]
async fn records_in_quarantine() {
    let mut site = Site::start(3).await;
    site.run("quipu topic create single --partitions 1 --replicas 1");
    site.follow(&site.remedy("one replica").await).await;
    site.wait_for("quipu cluster move single 0 --replicas 1,2,3").await;
    site.expect_end_of("one replica").await;
    site.expect_end_of("moving to").await;
    let topic = site.0.client().describe_topic("single").await.unwrap();
    site.0.node(1).kill();
    site.wait_for("echo precious | quipu produce single").await;
    site.0.node(3).kill();
    // Node 2 keeps the metadata alive, but has lost its replica.

    site.0.node(2).kill();
    site.run(&format!("rm -r node-2/logs/{}", topic.partitions[0].log_id));
    site.0.iter_mut().take(2).for_each(Node::start);
    site.wait_for("quipu recover single --partition 0").await;
    site.0.node(3).start();
    site.wait_for("quipu cluster move single 0 --replicas 1,2,3").await;
    let remedy = site.remedy("only quarantine").await;
    let dump = site.run(&format!("cd node-3; {}", remedy.split('`').nth(1).unwrap()));
    assert!(dump.contains("precious"), "{dump}");
    site.run("rm -r node-3/quarantine/*");
    site.expect_end_of("quarantine").await;
}

async fn lost_bucket_owner(nodes: u64) {
    let mut site = Site::start(nodes).await;
    let url = site.set_bucket();
    site.wait_for("quipu backup verify").await;
    site.run("rm bucket/owner");
    site.cure("lacks the object").await;

    site.0.iter_mut().for_each(Node::kill);
    let other = Site::empty(1).await;
    other.wait_for(&format!("quipu backup restore {url}")).await;
    drop(other);
    site.0.start_all().await;
    site.cure("has taken over").await;
    site.wait_for("quipu backup verify").await;
    site.expect_numbers(30).await;
}

async fn lost_objects(nodes: u64) {
    let site = Site::start(nodes).await;
    site.set_bucket();
    site.run("quipu topic create bulk --partitions 1 --config local.retention.bytes=1000000");
    site.produce_bulk(8);
    let topic = site.0.client().describe_topic("bulk").await.unwrap();
    let log = &topic.partitions[0].log_id;
    site.wait_for(&format!("! ls node-*/logs/{log}/*-00000001.seg")).await;
    site.wait_for("quipu backup verify").await;
    site.run(&format!(
        "rm $(find bucket/logs -path '*{log}*' -type f -size +500k | sort | head -1)"
    ));
    site.try_run("quipu backup verify");
    let remedy = site.remedy("give up all records").await;
    let offset = remedy.split("before offset ").nth(1).unwrap().split(' ').next().unwrap();
    let arguments = format!("delete-records bulk --partition 0 --before-offset {offset}");
    site.follow(&remedy.replace("delete-records", &arguments)).await;
    site.expect_end_of("give up all records").await;
    site.follow(&site.remedy("--history").await.replace("--history", "--history 1m")).await;
    site.expect_end_of("--history").await;
    site.run("quipu consume bulk --until-end > /dev/null");
    site.expect_numbers(30).await;
}
