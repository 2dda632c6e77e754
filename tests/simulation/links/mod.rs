//! Links between clusters: a second cluster copies topics while nodes of both are killed.

mod compaction;
mod copied_again;
pub mod faults;
mod incomplete;
mod needed_records;
pub mod progress;

use std::collections::HashSet;
use std::time::Duration;

use quipu::amqp::codec::Table;
use quipu::amqp::codec::methods::QueueDeclare;
use quipu::client::{
    Client, ConsumerConfig, Error, ErrorReason, Event, GroupConsumerConfig, GroupEvent, GroupStart,
    NewTopic, OffsetSpec, Producer, ProducerConfig, ProducerRecord, Record,
};
use quipu::proto::error::reason_of;
use quipu::proto::v1::{
    AlterLinkRequest, CreateGroupRequest, CreateLinkRequest, DescribeLinkResponse, MirrorState,
};
use quipu::skips::SKIP_OFFSETS;
use quipu_testing::amqp::durable;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::{self, origin_access};
use quipu_testing::{leader, transactions, wait_for};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::{amqp, kernel};

pub const LINK: &str = "hq";

/// Two clusters, usually with three nodes each.
struct Clusters {
    origin: Cluster,
    mirror: Cluster,
}

impl Clusters {
    async fn start() -> Self {
        Self::start_with(3).await
    }

    async fn start_with(mirror_nodes: u64) -> Self {
        Self { origin: Cluster::start(3).await, mirror: Cluster::start(mirror_nodes).await }
    }

    /// Starts two clusters. The second one has a complete copy of the topic `orders`.
    async fn with_copy(partitions: u32, records: u32) -> Self {
        let clusters = Self::start().await;
        clusters.create_copy(partitions, records).await;
        clusters
    }

    /// Creates the topic `orders` and a link, and waits for the copy.
    async fn create_copy(&self, partitions: u32, records: u32) {
        let origin = self.origin.client();
        origin.create_topic(NewTopic::new("orders").partitions(partitions)).await.unwrap();
        produce(&origin, "orders", 0..records).await;
        self.mirror.client().create_link(self.request(&["*"])).await.unwrap();
        self.wait_for_copies(partitions as usize, records.into()).await;
    }

    fn request(&self, topics: &[&str]) -> CreateLinkRequest {
        link_to(&self.origin, topics)
    }

    async fn wait_for(&self, what: &str, is_met: impl Fn(&DescribeLinkResponse) -> bool) {
        wait_for_link(&self.mirror.client(), what, is_met).await;
    }

    /// Waits until the link has copied all records of `partitions` partitions.
    async fn wait_for_copies(&self, partitions: usize, records: u64) {
        let is_copied = |link: &DescribeLinkResponse| {
            let live = link.partitions.iter().filter(|p| p.state() == MirrorState::Live);
            let copied: u64 = link.partitions.iter().map(|p| p.end_offset % SKIP_OFFSETS).sum();
            live.count() == partitions && copied == records
        };
        self.wait_for("not copied", is_copied).await;
    }
}

/// Waits until the description of the link meets a condition. `what` is the state before that.
pub async fn wait_for_link(
    client: &Client,
    what: &str,
    is_met: impl Fn(&DescribeLinkResponse) -> bool,
) {
    let poll = async || match client.describe_link(LINK).await {
        Ok(link) if is_met(&link) => Ok(()),
        other => Err(other),
    };
    wait_for(&format!("a link that is still \"{what}\""), poll).await;
}

/// A group that reads the topic `orders` from its start.
pub fn group(name: &str) -> CreateGroupRequest {
    CreateGroupRequest {
        name: name.into(),
        topics: vec!["orders".into()],
        start: Some(GroupStart::At(OffsetSpec::Earliest).into()),
        ..CreateGroupRequest::default()
    }
}

pub fn pause(paused: bool) -> AlterLinkRequest {
    AlterLinkRequest { name: LINK.to_owned(), paused: Some(paused), ..AlterLinkRequest::default() }
}

fn is_paused(link: &DescribeLinkResponse) -> bool {
    // A partition is missing while its leader changes or does not answer.
    !link.partitions.is_empty()
        && link.partitions.iter().all(|partition| partition.state() == MirrorState::Paused)
}

pub fn link_to(nodes: &Cluster, topics: &[&str]) -> CreateLinkRequest {
    CreateLinkRequest {
        name: LINK.to_owned(),
        servers: nodes.servers(),
        topics: topics.iter().map(|topic| (*topic).to_owned()).collect(),
        access: origin_access(),
        ..CreateLinkRequest::default()
    }
}

pub async fn produce(client: &Client, topic: &str, values: std::ops::Range<u32>) {
    let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
    send(&producer, values).await;
}

async fn send(producer: &Producer, values: std::ops::Range<u32>) {
    let mut sent = Vec::new();
    for value in values {
        let value = value.to_string();
        let key = Some(value.as_bytes());
        let record = ProducerRecord { key, value: key, ..ProducerRecord::default() };
        sent.push(producer.send(&record).await.unwrap());
        if value.ends_with('0') {
            sleep(Duration::from_millis(1)).await;
        }
    }
    for record in sent {
        record.await.unwrap();
    }
}

/// Reads `count` records, sorted by partition and offset.
pub async fn records(client: &Client, topic: &str, count: usize) -> Vec<Record> {
    let mut consumer = client.consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
    let mut records = Vec::new();
    while records.len() < count {
        match consumer.next().await.unwrap() {
            Event::Record(record) => records.push(record),
            Event::Gap(gap) if gap.is_skip => {}
            Event::Gap(gap) => panic!("records are missing: {gap:?}"),
        }
    }
    records.sort_by_key(|record| (record.partition, record.offset));
    records
}

/// Reads as a member of a group until it has `count` different values. Returns the number of
/// repeated records.
async fn read_all_values(client: Client, group: &str, count: usize) -> usize {
    let mut member = client.group_consumer(GroupConsumerConfig::new(group));
    let mut values = HashSet::new();
    let mut repeated = 0;
    while values.len() < count {
        if let GroupEvent::Record(record) = member.next().await.unwrap() {
            repeated += usize::from(!values.insert(record.value));
        }
    }
    repeated
}

fn reason<T>(result: Result<T, Error>) -> ErrorReason {
    result.err().expect("the call fails").reason()
}

#[apply(simulated)]
async fn a_mirror_equals_its_origin_although_leaders_are_killed() {
    let mut clusters = Clusters::start().await;
    let origin = clusters.origin.client();
    let mirror = clusters.mirror.client();
    origin.create_topic(NewTopic::new("orders").partitions(3)).await.unwrap();
    produce(&origin, "orders", 0..1_000).await;
    mirror.create_link(clusters.request(&["orders*"])).await.unwrap();
    let producing = tokio::spawn({
        let origin = origin.clone();
        async move { produce(&origin, "orders", 1_000..6_000).await }
    });
    clusters.wait_for("no copy", |link| link.partitions.len() == 3).await;
    for partition in 0..3 {
        for nodes in [&mut clusters.origin, &mut clusters.mirror] {
            let killed = leader(&nodes.client(), "orders", partition).await.max(1);
            nodes.node(killed).kill();
            sleep(Duration::from_millis(500)).await;
            nodes.node(killed).start();
            nodes.wait_until_healthy().await;
        }
    }
    producing.await.unwrap();
    clusters.wait_for_copies(3, 6_000).await;
    let copied = records(&mirror, "orders", 6_000).await;
    for (copy, original) in copied.iter().zip(records(&origin, "orders", 6_000).await) {
        // The copies have leader epochs of their own cluster.
        assert_eq!(*copy, Record { leader_epoch: copy.leader_epoch, ..original });
    }
}

#[apply(simulated)]
async fn topics_follow_their_origin_and_are_never_deleted() {
    let clusters = Clusters::start().await;
    let origin = clusters.origin.client();
    let mirror = clusters.mirror.client();
    origin.create_topic(NewTopic::new("orders").partitions(1)).await.unwrap();
    origin.create_topic(NewTopic::new("taken").partitions(1)).await.unwrap();
    mirror.create_topic(NewTopic::new("taken").partitions(1)).await.unwrap();
    produce(&origin, "orders", 0..100).await;

    let own = mirror.create_link(link_to(&clusters.mirror, &["*"])).await;
    assert_eq!(reason(own), ErrorReason::InvalidField);
    let servers = vec!["127.0.0.1:9".to_owned()];
    let silent = CreateLinkRequest { servers, ..clusters.request(&["*"]) };
    assert_eq!(reason(mirror.create_link(silent).await), ErrorReason::FailedPrecondition);
    assert_eq!(mirror.list_links().await.unwrap(), []);
    let created = mirror.create_link(clusters.request(&["*"])).await.unwrap();
    assert_eq!((created.topic_count, created.existing_topics), (1, vec!["taken".to_owned()]));
    clusters.wait_for_copies(1, 100).await;

    origin.create_topic(NewTopic::new("later").partitions(1)).await.unwrap();
    origin.add_partitions("orders", 2).await.unwrap();
    let set = [("retention.ms", "7days"), ("cleanup.policy", "compact")];
    let set = set.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    origin.alter_topic("orders", set, Vec::new()).await.unwrap();
    origin.delete_records("orders", 0, 40).await.unwrap();
    clusters.wait_for_copies(3, 100).await;
    wait_for("the settings and the log start of the origin", async || {
        let topic = mirror.describe_topic("orders").await.unwrap();
        let log_start = topic.partitions[0].log_start_offset;
        let config =
            ["retention.ms", "cleanup.policy"].map(|key| topic.config.get(key).map(String::as_str));
        let is_copied = config == [Some("604800000"), Some("compact")] && log_start == Some(40);
        is_copied.then_some(()).ok_or(topic)
    })
    .await;

    let record = ProducerRecord { value: Some(b"x"), ..ProducerRecord::default() };
    let producer = mirror.producer(ProducerConfig::new("orders")).await;
    let sent = match producer {
        Ok(producer) => producer.send(&record).await.unwrap().await.map(drop),
        Err(error) => Err(error),
    };
    let refused = sent.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::ReadOnlyMirror);
    assert!(refused.to_string().contains(&clusters.origin.servers()[0]), "{refused}");
    assert_eq!(reason(mirror.add_partitions("orders", 9).await), ErrorReason::ReadOnlyMirror);
    assert_eq!(reason(mirror.delete_records("orders", 0, 50).await), ErrorReason::ReadOnlyMirror);

    origin.delete_topic("later").await.unwrap();
    let is_deleted = |link: &DescribeLinkResponse| {
        link.partitions.iter().any(|p| p.state() == MirrorState::OriginDeleted)
    };
    clusters.wait_for("the deletion was not noticed", is_deleted).await;
    mirror.describe_topic("later").await.unwrap();

    mirror.delete_topic("orders").await.unwrap();
    let is_copied = |link: &DescribeLinkResponse| {
        link.partitions.iter().any(|p| p.topic == "orders" && p.end_offset == 100)
    };
    clusters.wait_for("the deleted mirror is not copied again", is_copied).await;
}

#[apply(simulated)]
async fn groups_read_a_mirror_and_links_can_be_paused_and_detached() {
    let clusters = Clusters::start().await;
    let origin = clusters.origin.client();
    let mirror = clusters.mirror.client();
    origin.create_topic(NewTopic::new("orders").partitions(1)).await.unwrap();
    produce(&origin, "orders", 0..100).await;
    let unreachable =
        CreateLinkRequest { servers: vec!["127.0.0.1:9".into()], ..clusters.request(&["*"]) };
    assert_eq!(reason(mirror.create_link(unreachable).await), ErrorReason::FailedPrecondition);
    assert_eq!(
        reason(origin.create_link(clusters.request(&["*"])).await),
        ErrorReason::InvalidField
    );
    mirror.create_link(clusters.request(&["orders"])).await.unwrap();
    assert_eq!(reason(mirror.create_link(clusters.request(&["*"])).await), ErrorReason::LinkExists);
    clusters.wait_for_copies(1, 100).await;

    mirror.create_group(group("local")).await.unwrap();
    let mut member = mirror.group_consumer(GroupConsumerConfig::new("local"));
    let mut read = 0;
    while read < 100 {
        if let GroupEvent::Record(_) = member.next().await.unwrap() {
            read += 1;
        }
    }
    member.close().await.unwrap();

    mirror.alter_link(pause(true)).await.unwrap();
    clusters.wait_for("not paused", is_paused).await;
    produce(&origin, "orders", 100..200).await;
    mirror.alter_link(pause(false)).await.unwrap();
    clusters.wait_for_copies(1, 200).await;

    // A mirror topic without a link could neither change nor be written.
    assert_eq!(reason(mirror.delete_link(LINK, false).await), ErrorReason::FailedPrecondition);
    mirror.delete_link(LINK, true).await.unwrap();
    // The next call goes to another node, which can learn of the deletion later.
    let describe = async || mirror.describe_link(LINK).await.err();
    let unknown = wait_for("the deletion of the link", describe).await;
    assert_eq!(unknown.reason(), ErrorReason::UnknownLink);
    produce(&origin, "orders", 200..300).await;
    produce(&mirror, "orders", 900..901).await;
    assert!(records(&mirror, "orders", 201).await[200].offset > SKIP_OFFSETS);
    let created = mirror.create_link(clusters.request(&["orders"])).await.unwrap();
    assert_eq!(created.existing_topics, ["orders"], "a detached topic is independent for good");
}

#[apply(simulated)]
async fn a_group_reads_the_renamed_copies_of_several_clusters() {
    let clusters = Clusters::start().await;
    let [origin, mirror] = [&clusters.origin, &clusters.mirror].map(Cluster::client);
    for client in [&origin, &mirror] {
        client.create_topic(NewTopic::new("orders").partitions(2)).await.unwrap();
    }
    produce(&mirror, "orders", 0..100).await;
    let rename = |rename: &str| CreateLinkRequest {
        rename: rename.to_owned(),
        ..clusters.request(&["orders"])
    };
    for invalid in ["east", "*", "*.*", "a b*"] {
        let created = mirror.create_link(rename(invalid)).await;
        assert_eq!(reason(created), ErrorReason::InvalidField, "{invalid}");
    }
    let created = mirror.create_link(rename("east.*")).await.unwrap();
    assert_eq!((created.topic_count, created.existing_topics.len()), (1, 0));
    produce(&origin, "orders", 100..300).await;
    clusters.wait_for_copies(2, 200).await;
    let pattern = CreateGroupRequest { topics: vec!["*orders".into()], ..group("all") };
    mirror.create_group(pattern).await.unwrap();
    assert_eq!(read_all_values(mirror.clone(), "all", 300).await, 0);
    assert_eq!(records(&mirror, "east.orders", 200).await.len(), 200);
}

#[apply(simulated)]
async fn a_new_cluster_at_the_address_of_the_origin_is_not_copied() {
    let mut origin = Cluster::start(1).await;
    let mirror = Cluster::start(1).await;
    origin.client().create_topic(NewTopic::new("orders")).await.unwrap();
    produce(&origin.client(), "orders", 0..100).await;
    let client = mirror.client();
    client.create_link(link_to(&origin, &["*"])).await.unwrap();
    wait_for_link(&client, "not copied", |link| {
        link.partitions.iter().any(|p| p.end_offset == 100)
    })
    .await;

    origin.node(1).lose_disk();
    origin.node(1).start();
    origin.wait_until_healthy().await;
    origin.client().create_topic(NewTopic::new("orders")).await.unwrap();
    wait_for_link(&client, "the other cluster is not noticed", |link| {
        let error = link.origin_error.as_ref().map(|error| error.message.as_str());
        error.is_some_and(|error| error.contains("the addresses belong to cluster"))
    })
    .await;
    assert_eq!(records(&client, "orders", 100).await.len(), 100);
}

/// Clients give up after the error `READ_ONLY_MIRROR`, although another node would accept the
/// batch.
#[apply(simulated)]
async fn a_node_with_old_metadata_does_not_call_a_detached_topic_a_mirror() {
    let clusters = Clusters::with_copy(1, 1).await;
    let [stale, second, third] = &clusters.mirror.nodes[..] else { unreachable!() };
    let mut once = LogServiceClient::new(tls::channel(stale.address()));
    let mut refusal = async || {
        let request = transactions::records("orders", Some(0), &["v".to_owned()]);
        reason_of(&once.produce(request).await.unwrap_err())
    };
    assert_eq!(refusal().await, Some(ErrorReason::ReadOnlyMirror));
    for other in [second, third] {
        kernel::network(|network| network.cut(stale.host, other.host));
        kernel::network(|network| network.cut(other.host, stale.host));
    }
    sleep(Duration::from_secs(10)).await;
    let others = [second, third].map(|node| node.address().to_string());
    Client::new(tls::client_config(others)).unwrap().delete_link(LINK, true).await.unwrap();
    assert_eq!(refusal().await, Some(ErrorReason::LeaderNotAvailable));
}

#[apply(simulated)]
async fn a_link_copies_all_topics_of_a_queue_or_none() {
    let clusters = Clusters::start_with(1).await;
    let mut client = amqp::connect(&clusters.origin, 1).await;
    let priorities = Table::default().with("x-max-priority", 9);
    client.declare(durable("jobs", priorities)).await.unwrap();
    // This queue ends with its connection, so the link leaves it out.
    client
        .declare(QueueDeclare { exclusive: true, ..durable("jobs.own", Table::default()) })
        .await
        .unwrap();
    let topics = clusters.origin.client().describe_group("jobs").await.unwrap().own_topics;
    assert!(topics.len() > 1, "{topics:?}");
    let mirror = clusters.mirror.client();
    let created = mirror.create_link(clusters.request(&["jobs", "jobs.own"])).await.unwrap();
    assert_eq!(created.topic_count as usize, topics.len());
    clusters.wait_for_copies(topics.len(), 0).await;
    assert_eq!(mirror.list_groups("").await.unwrap(), [], "a link copies no definitions");
}

#[apply(simulated)]
async fn a_mirror_keeps_a_chosen_limit_until_it_is_reset() {
    let clusters = Clusters::with_copy(1, 1).await;
    let (origin, mirror) = (clusters.origin.client(), clusters.mirror.client());
    let set = async |client: &Client, name: &str, value: &str| {
        let values = [(name.to_owned(), value.to_owned())].into();
        client.alter_topic("orders", values, Vec::new()).await.unwrap();
    };
    let value = async |name| mirror.describe_topic("orders").await.unwrap().config[name].clone();
    set(&mirror, "retention.bytes", "1000000").await;
    set(&origin, "retention.bytes", "9000000").await;
    set(&origin, "retention.ms", "7000000").await;
    wait_for("the origin's change", async || value("retention.ms").await == "7000000").await;
    assert_eq!(value("retention.bytes").await, "1000000");
    mirror.alter_topic("orders", [].into(), vec!["retention.bytes".to_owned()]).await.unwrap();
    assert_eq!(value("retention.bytes").await, "9000000");
}

#[apply(simulated)]
async fn a_link_takes_no_calls_from_the_clients_of_its_origin() {
    let origin = Cluster::start_with(1, |config| config.limits.requests_in_flight_max = 30).await;
    let clusters = Clusters { origin, mirror: Cluster::start(1).await };
    clusters.create_copy(60, 1).await;
    produce(&clusters.origin.client(), "orders", 1..100).await;
    clusters.wait_for_copies(60, 100).await;
}
