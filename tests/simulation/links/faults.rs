//! Faults of the disks under a link. Each cluster has one node, so no other replica helps.

use std::collections::BTreeSet;
use std::path::Path;

use quipu::client::{
    Client, ConsumerConfig, GroupConsumer, GroupConsumerConfig, GroupEvent, GroupStart, NewTopic,
    OffsetSpec, Record,
};
use quipu::proto::v1::{
    AlterLinkRequest, CreateGroupRequest, DescribeLinkResponse, MirrorState, PromoteLinkRequest,
};
use quipu::storage::fs::Fs as _;
use quipu_testing::wait_for;

use crate::cluster::Cluster;
use crate::links::owners::is_owner;
use crate::links::{self, LINK, link_to, produce, records, wait_for_link};
use crate::node::Node;

/// Returns a condition: the copies of a topic have this state and end.
pub fn has_state(
    topic: &str,
    state: MirrorState,
    end_offset: u64,
) -> impl Fn(&DescribeLinkResponse) -> bool {
    move |link| {
        let mut copies = link.partitions.iter().filter(|copy| copy.topic == topic);
        copies.any(|copy| (copy.state(), copy.end_offset) == (state, end_offset))
    }
}

/// Overwrites the record `100` in a log.
fn damage(node: &Node, log_id: &str) {
    // The disk may have the record only in the redo log so far.
    node.disk.files.sync_filesystem(Path::new("/")).unwrap();
    node.disk.files.corrupt_silently(&node.segments(log_id)[0], |bytes| {
        let at = bytes.windows(3).position(|found| found == b"100").unwrap();
        bytes[at..at + 3].fill(0xEE);
    });
}

/// Deletes the copy of a topic, and lets the link make a new one.
pub async fn copy_again(client: &Client, topic: &str) {
    client.delete_topic(topic).await.unwrap();
    let name = LINK.to_owned();
    let copy_again = vec![topic.to_owned()];
    let alter = AlterLinkRequest { name, copy_again, ..AlterLinkRequest::default() };
    client.alter_link(alter).await.unwrap();
}

async fn create_topic(client: &Client, topic: &str) {
    client.create_topic(NewTopic::new(topic).partitions(1)).await.unwrap();
    produce(client, topic, 100..200).await;
}

/// Creates a link for a topic of [`create_topic`], and waits for the copy.
async fn copy_topic(client: &Client, origin: &Cluster, topic: &str) {
    client.create_link(link_to(origin, &[topic])).await.unwrap();
    wait_for_link(client, "not copied", has_state(topic, MirrorState::Live, 100)).await;
}

#[apply(simulated)]
async fn a_link_stops_before_a_damaged_or_different_log() {
    let mut origin = Cluster::start(1).await;
    let mirror = Cluster::start(1).await;
    create_topic(&origin.client(), "restored").await;
    create_topic(&origin.client(), "damaged").await;
    let client = mirror.client();
    copy_topic(&client, &origin, "restored").await;

    // The origin returns with an old copy of its disk, and gets other records.
    let damaged = origin.client().describe_topic("damaged").await.unwrap();
    origin.node(1).kill();
    let backup = origin.node(1).disk.files.fork();
    origin.node(1).start();
    produce(&origin.client(), "restored", 200..300).await;
    wait_for_link(&client, "not copied", has_state("restored", MirrorState::Live, 200)).await;
    origin.node(1).kill();
    origin.node(1).disk.files.put_back(&backup);
    origin.node(1).start();
    produce(&origin.client(), "restored", 500..700).await;
    damage(origin.node(1), &damaged.partitions[0].log_id);
    wait_for_link(&client, "no difference", has_state("restored", MirrorState::Diverged, 200))
        .await;
    let last = records(&client, "restored", 200).await.pop().unwrap();
    assert_eq!(last.value.as_deref(), Some(&b"299"[..]));

    let topics = ["restored", "damaged"].map(str::to_owned).into();
    let alter = AlterLinkRequest { name: LINK.to_owned(), topics, ..AlterLinkRequest::default() };
    client.alter_link(alter).await.unwrap();
    wait_for_link(&client, "no damage", |link| {
        link.partitions.iter().any(|copy| copy.state() == MirrorState::Damaged)
    })
    .await;
}

#[apply(simulated)]
async fn a_link_continues_when_a_full_disk_has_space_again() {
    let origin = Cluster::start(1).await;
    let mirror = Cluster::start(1).await;
    create_topic(&origin.client(), "orders").await;
    let client = mirror.client();
    copy_topic(&client, &origin, "orders").await;
    mirror.nodes[0].disk.fill();
    // The node checks the free space at intervals. Only later records stop the copy.
    let source = origin.client();
    let mut next: u32 = 200;
    wait_for("the full disk", async || {
        produce(&source, "orders", next..next + 100).await;
        next += 100;
        let link = client.describe_link(LINK).await.ok()?;
        link.partitions.iter().any(|copy| copy.state() == MirrorState::TargetFull).then_some(())
    })
    .await;
    mirror.nodes[0].disk.repair();
    let count = u64::from(next - 100);
    wait_for_link(&client, "not copied", has_state("orders", MirrorState::Live, count)).await;
}

#[apply(simulated)]
async fn a_copy_without_an_intact_replica_is_reported_and_can_be_made_again() {
    let origin = Cluster::start(1).await;
    let mut mirror = Cluster::start(1).await;
    create_topic(&origin.client(), "orders").await;
    let client = mirror.client();
    copy_topic(&client, &origin, "orders").await;
    let copy = client.describe_topic("orders").await.unwrap();
    damage(mirror.node(1), &copy.partitions[0].log_id);
    // A read finds the damage.
    let mut consumer = client.consumer(ConsumerConfig::new("orders", OffsetSpec::Earliest));
    let reading = tokio::spawn(async move { while consumer.next().await.is_ok() {} });
    produce(&origin.client(), "orders", 200..300).await;
    wait_for_link(&client, "no damage", |link| {
        link.partitions.iter().any(|copy| copy.state() == MirrorState::Damaged)
    })
    .await;
    reading.abort();
    copy_again(&client, "orders").await;
    wait_for_link(&client, "not copied again", has_state("orders", MirrorState::Live, 200)).await;
    assert_eq!(records(&client, "orders", 200).await.len(), 200);
}

#[apply(simulated)]
async fn one_of_two_clusters_that_took_over_by_force_keeps_the_topic() {
    let mut origin = Cluster::start(1).await;
    let mut first = Cluster::start(1).await;
    let mut second = Cluster::start(1).await;
    create_topic(&origin.client(), "orders").await;
    let clients = [first.client(), second.client()];
    for client in &clients {
        copy_topic(client, &origin, "orders").await;
    }
    origin.node(1).kill();
    // A cluster that sees the other owner gives the topic up, so only one of them runs at a time.
    second.node(1).kill();
    promote_by_force(&clients[0]).await;
    produce(&clients[0], "orders", 200..250).await;
    first.node(1).kill();
    second.start_all().await;
    promote_by_force(&clients[1]).await;
    produce(&clients[1], "orders", 300..400).await;
    first.start_all().await;
    for (client, nodes) in clients.iter().zip([&second, &first]) {
        client.delete_link(LINK).await.unwrap();
        client.create_link(link_to(nodes, &["*"])).await.unwrap();
    }
    let has_copy = async |client: &Client| {
        wait_for_link(client, "no copy", |link| !link.partitions.is_empty()).await;
    };
    let chosen = tokio::select! {
        () = has_copy(&clients[0]) => 1,
        () = has_copy(&clients[1]) => 0,
    };
    let [own, count] = [[150, 200][1 - chosen], [150, 200][chosen]];
    let [chosen, other] = [&clients[chosen], &clients[1 - chosen]];
    wait_for_link(other, "not reported", |link| {
        link.partitions.iter().any(|copy| copy.diverged_offset == Some(100))
    })
    .await;
    assert!(!is_owner(other, "orders").await);
    assert_eq!(records(other, "orders", own).await.len(), own);
    copy_again(other, "orders").await;
    let end = quipu::skips::SKIP_OFFSETS + count as u64;
    wait_for_link(other, "not copied again", has_state("orders", MirrorState::Live, end)).await;
    let originals = records(chosen, "orders", count).await;
    for (copy, original) in records(other, "orders", count).await.into_iter().zip(originals) {
        assert_eq!(copy, Record { leader_epoch: copy.leader_epoch, ..original });
    }
}

#[apply(simulated)]
async fn a_group_moves_with_the_last_of_its_topics() {
    let origin = Cluster::start(1).await;
    let mirror = Cluster::start(1).await;
    let client = origin.client();
    create_topic(&client, "orders").await;
    create_topic(&client, "payments").await;
    let group = CreateGroupRequest {
        name: "billing".to_owned(),
        topics: vec!["orders".to_owned(), "payments".to_owned()],
        start: Some(GroupStart::At(OffsetSpec::Earliest).into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    let target = mirror.client();
    target.create_link(link_to(&origin, &["*"])).await.unwrap();
    for topic in ["orders", "payments"] {
        wait_for_link(&target, "not copied", has_state(topic, MirrorState::Live, 100)).await;
    }
    let mut member = client.group_consumer(GroupConsumerConfig::new("billing"));
    let mut values = BTreeSet::new();
    read_until(&mut member, &mut values, 200).await;
    let topics = vec!["orders".to_owned()];
    let split = PromoteLinkRequest { name: LINK.into(), topics, ..PromoteLinkRequest::default() };
    let refused = target.promote_link(split.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("also reads payments"), "{refused}");
    let dry_run = PromoteLinkRequest { force: true, validate_only: true, ..split.clone() };
    let announced = format!("{:?}", target.promote_link(dry_run).await.unwrap());
    assert!(announced.contains("billing"), "{announced}");
    links::promote(&target, PromoteLinkRequest { force: true, ..split }).await;
    produce(&client, "payments", 200..300).await;
    read_until(&mut member, &mut values, 300).await;
    promote(&target, "payments").await;
    produce(&client, "orders", 200..300).await;
    produce(&client, "payments", 300..400).await;
    read_until(&mut member, &mut values, 500).await;
}

async fn promote(client: &Client, topic: &str) {
    let name = LINK.to_owned();
    let topics = vec![topic.to_owned()];
    let promote = PromoteLinkRequest { name, topics, ..PromoteLinkRequest::default() };
    links::promote(client, promote).await;
}

async fn promote_by_force(client: &Client) {
    let name = LINK.to_owned();
    let force = PromoteLinkRequest { name, force: true, ..PromoteLinkRequest::default() };
    client.promote_link(force).await.unwrap();
}

/// Reads until there are `count` different records.
async fn read_until(
    member: &mut GroupConsumer,
    values: &mut BTreeSet<(String, Vec<u8>)>,
    count: usize,
) {
    while values.len() < count {
        if let GroupEvent::Record(record) = member.next().await.unwrap() {
            values.insert((record.topic.to_string(), record.value.unwrap().to_vec()));
        }
    }
}
