//! A standby loses nothing if its primary does, and one command resolves each case.

use std::time::Duration;

use quipu::client::NewTopic;
use quipu::proto::v1::{
    RecoverPartitionRequest, RestoreRequest, ResyncStandbyRequest, SetBucketRequest, StandbyState,
};
use quipu_testing::load::TOPIC;
use quipu_testing::wait_for;
use tokio::time::sleep;

use super::{Pair, diverged, is_serving, kill, resend, values};
use crate::bucket::store::{Store, URL};
use crate::bucket::{restore, start_cluster, wait_for_backup, whole};
use crate::cluster::Cluster;
use crate::links::produce;
use crate::node::Node;

impl Pair {
    /// Waits until the standby has stopped, and checks that it keeps its records.
    async fn expect_stop(&self, records: u32) {
        self.wait_for("a stopped standby", |pair| pair.state() == StandbyState::Stopped).await;
        sleep(Duration::from_secs(20)).await;
        assert_eq!(values(&self.operator(), TOPIC).await, Vec::from_iter(0..records));
    }

    /// Makes changes, and then gives the primary's disks their earlier content back.
    async fn roll_back(&mut self, change: impl AsyncFnOnce(&Cluster)) {
        self.settle().await;
        kill(self.primary());
        let snapshot = self.primary().node(1).disk.files.fork();
        self.primary().start_all().await;
        change(&self.clusters[0]).await;
        self.settle().await;
        kill(self.primary());
        self.primary().node(1).disk.files.put_back(&snapshot);
        self.primary().start_all().await;
    }
}

#[apply(simulated)]
async fn a_wiped_primary_becomes_the_standby() {
    let mut pair = Pair::start(3).await;
    pair.primary().nodes.iter_mut().for_each(Node::lose_disk);
    pair.primary().start_all().await;
    pair.expect_stop(100).await;
    assert!(!is_serving(pair.primary()).await);
    pair.fail_over().await;
    pair.settle().await;
    pair.switch_over().await;
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..100));
}

#[apply(simulated)]
async fn a_site_that_is_rebuilt_becomes_the_standby_by_itself() {
    let mut pair = Pair::start(3).await;
    pair.primary().nodes.iter_mut().for_each(Node::lose_disk);
    pair.fail_over().await;
    produce(&pair.client(), TOPIC, 100..200).await;
    pair.bring_back().await;
    pair.switch_over().await;
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..200));
}

#[apply(simulated)]
async fn a_failover_keeps_the_records_that_a_rolled_back_primary_has_lost() {
    let mut pair = Pair::start(1).await;
    pair.roll_back(async |primary| produce(&primary.client(), TOPIC, 100..200).await).await;
    pair.expect_stop(200).await;
    produce(&pair.client(), TOPIC, 500..510).await;
    pair.fail_over().await;
    pair.settle().await;
    resend(&pair.operator(), &diverged(&pair.operator()).await[0], false).await.unwrap();
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter((0..200).chain(500..510)));
}

#[apply(simulated)]
async fn a_resync_sets_aside_what_a_rolled_back_primary_has_lost() {
    let mut pair = Pair::start(1).await;
    pair.roll_back(async |primary| {
        primary.client().create_topic(NewTopic::new("new").partitions(1)).await.unwrap();
        produce(&primary.client(), "new", 0..5).await;
        produce(&primary.client(), TOPIC, 100..200).await;
    })
    .await;
    pair.expect_stop(200).await;
    assert_eq!(values(&pair.operator(), "new").await.len(), 5);
    pair.operator().call(ResyncStandbyRequest {}).await.unwrap();
    pair.settle().await;
    let aside = diverged(&pair.operator()).await;
    let counts: Vec<_> = aside.iter().map(|topic| (&*topic.former_name, topic.records)).collect();
    assert_eq!(counts, [("new", 5), (TOPIC, 100)]);
    resend(&pair.operator(), &aside[1], false).await.unwrap();
    pair.switch_over().await;
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..200));
}

#[apply(simulated)]
async fn a_standby_keeps_the_records_that_a_recovery_has_given_up() {
    let primary = Cluster::start(5).await;
    let topic = primary.create_topic(1, 3).await;
    let mut pair = Pair::join(primary, Cluster::new(1)).await;
    let (client, replicas) = (pair.client(), &topic.partitions[0].replicas);
    produce(&client, TOPIC, 0..50).await;
    wait_for("five voters", async || {
        pair.clusters[0].wait_until_seen_by(1).await.metadata_voter_ids.len() == 5
    })
    .await;
    pair.settle().await;
    pair.primary().node(replicas[0]).kill();
    produce(&client, TOPIC, 50..100).await;
    pair.settle().await;
    replicas[1..].iter().for_each(|id| pair.primary().node(*id).kill());
    pair.primary().node(replicas[0]).start();
    let request =
        RecoverPartitionRequest { topic: TOPIC.into(), node_id: replicas[0], ..Default::default() };
    wait_for("the recovery", async || client.call(request.clone()).await).await;
    pair.primary().revive();
    pair.expect_stop(100).await;
    pair.fail_over().await;
    pair.settle().await;
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..100));
}

/// Returns a pair whose primary has lost its disks. Its bucket has 100 of 200 records.
async fn lose_primary_with_backup() -> (Store, Pair, RestoreRequest) {
    let store = Store::start().await;
    let primary = start_cluster(1).await;
    primary.create_topic(1, 1).await;
    let client = primary.client();
    client.call(SetBucketRequest { url: URL.into(), ..Default::default() }).await.unwrap();
    let mut pair = Pair::join(primary, Cluster::new(1)).await;
    produce(&client, TOPIC, 0..100).await;
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&client).await;
    produce(&client, TOPIC, 100..200).await;
    pair.settle().await;
    pair.primary().node(1).lose_disk();
    (store, pair, RestoreRequest { time_ms, ..whole() })
}

/// Restores a cluster as the manual says: without `standby.peer`, which it gets back afterwards.
async fn restore_site(cluster: &mut Cluster, request: RestoreRequest) {
    let peer = std::mem::take(&mut cluster.node(1).config.standby_peer);
    cluster.start_all().await;
    // The lost cluster could still be writing to the bucket.
    sleep(Duration::from_secs(20)).await;
    restore(&super::operator_of(cluster), request).await;
    kill(cluster);
    cluster.node(1).config.standby_peer = peer;
    cluster.start_all().await;
}

#[apply(simulated)]
async fn a_standby_keeps_what_a_restored_primary_lacks() {
    let (_store, mut pair, request) = lose_primary_with_backup().await;
    restore_site(pair.primary(), request).await;
    pair.expect_stop(200).await;
    pair.fail_over().await;
    pair.settle().await;
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..200));
}

#[apply(simulated)]
async fn a_primary_that_is_restored_after_a_failover_becomes_the_standby() {
    let (_store, mut pair, request) = lose_primary_with_backup().await;
    pair.fail_over().await;
    restore_site(pair.standby(), request).await;
    pair.settle().await;
    assert!(!is_serving(pair.standby()).await);
    assert_eq!(values(&pair.operator(), TOPIC).await, Vec::from_iter(0..200));
}
