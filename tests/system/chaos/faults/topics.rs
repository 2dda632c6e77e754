//! Topics that are deleted and created again with the same name, and groups of a topic whose
//! records are deleted.

use anyhow::{Context as _, Result, ensure};
use quipu::batch::Record;
use quipu::client::{Error, NewTopic, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{
    CommitOffsetsRequest, CreateGroupRequest, FetchRequest, GroupMode, OffsetCommit, Topic,
};
use quipu_testing::Wait;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::workloads::clients::connect;
use quipu_testing::workloads::workers;
use tonic_types::StatusExt as _;

use super::{Fault, Schedule, log_fault};
use crate::chaos::cluster::{Cluster, TIMEOUT};

const RECORDS: u64 = 200;
/// Each node deletes the records of its partitions one after the other.
const CONSUMED_PARTITIONS: u32 = 30;
const SYNC_DELAY_US: u32 = 50_000;
const LATE_GROUPS: u64 = 5;

pub(super) async fn recreate(schedule: &mut Schedule, cluster: &mut Cluster) -> Result<()> {
    log_fault(cluster, Fault::Topics, &[]);
    let name = format!("side-{}", schedule.rng.below(4));
    let client = cluster.client();
    if let Err(error) = client.delete_topic(&name).await {
        ensure!(matches!(error, Error::NotFound(_)), "cannot delete a topic: {error}");
    }
    let topic = || NewTopic::new(&name).partitions(2).replicas(3);
    let first = create(cluster, topic()).await?;
    produce(cluster, &name).await?;
    // The node can be a leader of the topic.
    let host = schedule.random_host(cluster);
    cluster.node_mut(host).kill();
    let deleted = client.delete_topic(&name).await;
    cluster.start_node(host);
    deleted.context("cannot delete a topic")?;
    let second = create(cluster, topic()).await?;
    ensure!(first.id != second.id, "two topics have the id {}", first.id);
    cluster.wait_until_healthy().await?;
    let ends = client.list_offsets(&name, Vec::new(), OffsetSpec::Latest).await?;
    ensure!(ends.iter().all(|end| end.offset == 0), "the new topic {name} has records: {ends:?}");
    for host in cluster.hosts() {
        let channel =
            connect(cluster.node(host).addresses.clients).await.context("no connection")?;
        let request = FetchRequest {
            topic: name.clone(),
            topic_id: first.id.clone(),
            ..FetchRequest::default()
        };
        let response = LogServiceClient::new(channel).fetch(request).await;
        let reason = response.err().and_then(|status| status.get_details_error_info());
        let is_unknown = reason.as_ref().is_some_and(|info| info.reason == "UNKNOWN_TOPIC_ID");
        ensure!(is_unknown, "host {host} accepts the old id {}: {reason:?}", first.id);
    }
    produce(cluster, &name).await
}

/// Creates groups while a topic loses the records that its first group has read. Each new group
/// must get all records that existed when it was created.
pub(super) async fn create_groups_late(
    schedule: &mut Schedule,
    cluster: &mut Cluster,
) -> Result<()> {
    log_fault(cluster, Fault::LateGroups, &[]);
    let client = cluster.client();
    let name = format!("consumed-{}", schedule.round);
    let topic = NewTopic::new(&name).partitions(CONSUMED_PARTITIONS).replicas(3);
    create(cluster, topic.config("retention", "consumed")).await?;
    let group = |number: u64| CreateGroupRequest {
        name: format!("{name}-{number}"),
        mode: GroupMode::Ordered.into(),
        topics: vec![name.clone()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    workers::create(async || client.create_group(group(0)).await.map(drop)).await?;
    let producer = client.producer(ProducerConfig::new(&name)).await?;
    let mut offsets = Vec::new();
    for partition in 0..CONSUMED_PARTITIONS {
        let stored = producer.send_to(partition, &Record::default()).await?.await?;
        let next_offset = stored.offset + 1;
        let topic = name.clone();
        offsets.push(OffsetCommit { topic, partition, next_offset, ..OffsetCommit::default() });
    }
    for host in cluster.hosts() {
        cluster.testbed.control(host).set_sync_delay(SYNC_DELAY_US);
    }
    let commit = CommitOffsetsRequest { group: group(0).name, offsets, ..Default::default() };
    for committed in client.commit_offsets(commit).await? {
        committed?;
    }
    let wait = Wait::with_limit("the deletion of a consumed record", TIMEOUT);
    let starts = async || client.list_offsets(&name, Vec::new(), OffsetSpec::Earliest).await;
    while starts().await?.iter().all(|start| start.offset == 0) {
        wait.pause("all partitions start at 0").await?;
    }
    for number in 1..=LATE_GROUPS {
        workers::create(async || client.create_group(group(number)).await.map(drop)).await?;
    }
    schedule.sleep(4_000, 8_000).await;
    for number in 1..=LATE_GROUPS {
        let offsets = client.fetch_offsets(&group(number).name, Vec::new()).await?;
        let skipped: u64 = offsets.iter().map(|offset| offset.missed_records).sum();
        if skipped > 0 {
            let violation = format!("group {number} of {name} misses {skipped} records");
            cluster.shared.history.report(violation);
        }
    }
    client.delete_topic(&name).await?;
    for number in 0..=LATE_GROUPS {
        client.delete_group(&group(number).name, false).await?;
    }
    Ok(())
}

/// Creates a topic. After a full disk, nodes need a second to report their free space.
async fn create(cluster: &Cluster, topic: NewTopic) -> Result<Topic> {
    let wait = Wait::with_limit("free disk space", TIMEOUT);
    loop {
        match cluster.client().create_topic(topic.clone()).await {
            Err(Error::ResourceExhausted(detail)) => wait.pause(detail).await?,
            created => return Ok(created?),
        }
    }
}

/// Produces records and checks their offsets.
async fn produce(cluster: &Cluster, name: &str) -> Result<()> {
    let producer = cluster.client().producer(ProducerConfig::new(name)).await?;
    let mut deliveries = Vec::new();
    for number in 0..RECORDS {
        let value = number.to_le_bytes();
        let record = Record { value: Some(&value), ..Record::default() };
        deliveries.push(producer.send_to((number % 2) as u32, &record).await?);
    }
    for (number, delivery) in (0..).zip(deliveries) {
        let receipt = delivery.await?;
        ensure!(receipt.offset == number / 2, "record {number} of {name} is at {receipt:?}");
    }
    Ok(())
}
