//! The groups and queues of a mirror that is deleted, so that its link copies it again.

use std::time::Duration;

use quipu::client::{Client, GroupConsumerConfig, GroupEvent, NewTopic};
use quipu::proto::v1::{AlterLinkRequest, GroupMode, MirrorState};
use quipu_testing::load::TOPIC;
use quipu_testing::queues::{
    QUEUE, ack, create_group, create_group_of, receive, receive_now, reject_one, send_one,
};
use quipu_testing::wait_for;

use super::faults::has_state;
use super::progress::{commit, start};
use super::{Clusters, LINK, link_to, pause, produce, wait_for_link};
use crate::bucket::{self, start_cluster};
use crate::cluster::Cluster;

/// Starts an origin with `small` and then `large` records in [`TOPIC`], and a cluster that mirrors
/// them.
async fn with_mirror(mirror_nodes: u64, small: u32, large: u32) -> (Clusters, Client) {
    let clusters =
        Clusters { origin: start_cluster(1).await, mirror: start_cluster(mirror_nodes).await };
    let origin = clusters.origin.client();
    origin.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    produce(&origin, TOPIC, 0..small).await;
    bucket::produce(&origin, TOPIC, 0..large.into()).await;
    let mirror = clusters.mirror.client();
    mirror.create_link(clusters.request(&[TOPIC])).await.unwrap();
    clusters.wait_for_copies(1, (small + large).into()).await;
    (clusters, mirror)
}

/// Deletes the mirror, and returns when the link has slowly copied a part that ends before `end`.
async fn copy_again_slowly(mirror: &Client, end: u64) {
    let rate_bytes = Some(30_000);
    let slow = AlterLinkRequest { name: LINK.to_owned(), rate_bytes, ..Default::default() };
    mirror.alter_link(slow).await.unwrap();
    mirror.delete_topic(TOPIC).await.unwrap();
    wait_for_link(mirror, "not copying", |link| {
        link.partitions.iter().any(|copy| (20..end).contains(&copy.end_offset))
    })
    .await;
}

async fn first_offset(client: &Client, group: &str) -> u64 {
    let mut member = client.group_consumer(GroupConsumerConfig::new(group));
    loop {
        match member.next().await.unwrap() {
            GroupEvent::Record(record) => return record.offset,
            GroupEvent::Gap(gap) => assert!(gap.is_skip, "{gap:?}"),
            _ => {}
        }
    }
}

#[apply(simulated)]
async fn a_group_waits_for_its_offset_and_continues_there() {
    let (mut clusters, mirror) = with_mirror(3, 0, 300).await;
    create_group_of(&mirror, "billing", &[TOPIC]).await;
    commit(&mirror, "billing", TOPIC, 290).await;
    clusters.origin.client().delete_records(TOPIC, 0, 10).await.unwrap();
    copy_again_slowly(&mirror, 200).await;
    // The group has read nothing of this copy.
    copy_again_slowly(&mirror, 200).await;
    clusters.mirror.node(1).kill();
    assert_eq!(first_offset(&mirror, "billing").await, 290);
}

#[apply(simulated)]
async fn a_queue_keeps_its_unfinished_jobs_and_repeats_no_other() {
    let (clusters, mirror) = with_mirror(1, 1_200, 300).await;
    create_group(&mirror, QUEUE, GroupMode::Queue).await;
    reject_one(&mirror).await;
    let mut unfinished = Vec::new();
    let mut next = 1;
    while next < 1_490 {
        for job in receive(&mirror, 100.min(1_490 - next), 3_600_000).await {
            next += 1;
            // More jobs stay unfinished than one command can list.
            if job.offset % 20 == 0 {
                ack(&mirror, &job).await;
            } else {
                unfinished.push(job.offset);
            }
        }
    }
    unfinished.extend(1_490..1_500);
    copy_again_slowly(&mirror, 1_400).await;
    receive(&mirror, 1, 3_600_000).await;
    copy_again_slowly(&mirror, 1_400).await;
    let mut offsets = Vec::new();
    while offsets.len() < unfinished.len() {
        offsets.extend(receive(&mirror, 100, 3_600_000).await.iter().map(|job| job.offset));
    }
    offsets.sort_unstable();
    assert_eq!(offsets, unfinished);
    clusters.wait_for_copies(1, 1_500).await;
    assert_eq!(receive_now(&mirror, QUEUE).await, None);
    assert_eq!(mirror.fetch_offsets(QUEUE, vec![]).await.unwrap()[0].dead_letters, Some(1));
}

#[apply(simulated)]
async fn dead_letters_and_delayed_jobs_return_without_a_worker() {
    let (clusters, mirror) = with_mirror(1, 1, 0).await;
    let origin = clusters.origin.client();
    send_one(&origin, TOPIC, "key", "later", Duration::from_secs(3_600)).await;
    produce(&origin, TOPIC, 2..3).await;
    create_group(&mirror, QUEUE, GroupMode::Queue).await;
    reject_one(&mirror).await;
    ack(&mirror, &receive(&mirror, 1, 60_000).await[0]).await;
    mirror.delete_topic(TOPIC).await.unwrap();
    wait_for("the jobs", async || {
        let offsets = mirror.fetch_offsets(QUEUE, vec![]).await.unwrap();
        offsets
            .iter()
            .any(|it| (it.next_offset, it.dead_letters, it.delayed) == (3, Some(1), Some(1)))
    })
    .await;
    assert_eq!(receive_now(&mirror, QUEUE).await, None);
}

#[apply(simulated)]
async fn a_group_skips_no_record_of_another_history() {
    let mut origin = Cluster::start(1).await;
    let (_cluster, mirror) = start().await;
    origin.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    produce(&origin.client(), TOPIC, 0..100).await;
    mirror.create_link(link_to(&origin, &[TOPIC])).await.unwrap();
    origin.node(1).kill();
    let snapshot = origin.node(1).disk.files.fork();
    origin.node(1).start();
    produce(&origin.client(), TOPIC, 100..200).await;
    wait_for_link(&mirror, "not copied", has_state(TOPIC, MirrorState::Live, 200)).await;
    create_group_of(&mirror, "billing", &[TOPIC]).await;
    commit(&mirror, "billing", TOPIC, 200).await;
    origin.node(1).kill();
    origin.node(1).disk.files.put_back(&snapshot);
    origin.node(1).start();
    produce(&origin.client(), TOPIC, 500..700).await;
    wait_for_link(&mirror, "no difference", has_state(TOPIC, MirrorState::Diverged, 200)).await;
    mirror.delete_topic(TOPIC).await.unwrap();
    assert_eq!(first_offset(&mirror, "billing").await, 100);

    // A new topic of the same name has nothing in common with the old one.
    mirror.alter_link(pause(true)).await.unwrap();
    mirror.delete_topic(TOPIC).await.unwrap();
    origin.client().delete_topic(TOPIC).await.unwrap();
    origin.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    produce(&origin.client(), TOPIC, 0..200).await;
    mirror.alter_link(pause(false)).await.unwrap();
    assert_eq!(first_offset(&mirror, "billing").await, 0);
}
