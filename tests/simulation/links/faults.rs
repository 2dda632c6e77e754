//! Faults of the disks under a link. Each cluster has one node, so no other replica helps.

use quipu::client::{Client, ConsumerConfig, NewTopic, OffsetSpec};
use quipu::proto::v1::{AlterLinkRequest, DescribeLinkResponse, MirrorState};
use quipu_testing::wait_for;

use crate::cluster::Cluster;
use crate::links::{LINK, link_to, produce, records, wait_for_link};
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
    node.disk.files.sync_all();
    node.disk.files.corrupt_silently(&node.segments(log_id)[0], |bytes| {
        let at = bytes.windows(3).position(|found| found == b"100").unwrap();
        bytes[at..at + 3].fill(0xEE);
    });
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
    client.delete_topic("orders").await.unwrap();
    wait_for_link(&client, "not copied again", has_state("orders", MirrorState::Live, 200)).await;
    assert_eq!(records(&client, "orders", 200).await.len(), 200);
}
