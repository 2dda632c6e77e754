//! A topic has one owner, whatever operators do while clusters fail and return. Each cluster has
//! one node.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu::client::{
    Client, ErrorReason, GroupConsumerConfig, GroupEvent, GroupStart, JobOutcome, NewTopic,
    OffsetSpec, ProducerConfig, ProducerRecord, WorkerConfig,
};
use quipu::proto::v1::{
    CreateGroupRequest, CreateLinkRequest, DeleteLinkRequest, DeleteRecordsRequest,
    DescribeLinkResponse, DescribeOriginRequest, GetTopologyRequest, GroupMode, HandOverRequest,
    HandOverStep, MirrorState, MovingTopic, PromoteLinkRequest, TopicRole,
};
use quipu_testing::stubs::{ClusterServiceClient, LinkServiceClient, TopicServiceClient};
use quipu_testing::{tls, wait_for};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Code;
use uuid::Uuid;

use crate::cluster::Cluster;
use crate::kafka::transactions::Producer;
use crate::kernel;
use crate::links::faults::has_state;
use crate::links::{self, LINK, link_to, produce, records, wait_for_link};
use crate::node::Node;
use crate::operations::retention::wait_for_retention;

/// Returns true if the topic accepts changes. This one has no effect.
pub async fn is_owner(client: &Client, topic: &str) -> bool {
    let request = client.delete_records(topic, 0, 0);
    matches!(timeout(Duration::from_secs(2), request).await, Ok(Ok(_)))
}

/// Waits until exactly the first of these clusters owns the topic `orders`.
async fn wait_for_owner(owner: &Client, others: &[&Client]) {
    wait_for("one owner", async || {
        let mut owners = Vec::new();
        for client in std::iter::once(&owner).chain(others) {
            owners.push(is_owner(client, "orders").await);
        }
        (owners[0] && !owners[1..].contains(&true)).then_some(()).ok_or(owners)
    })
    .await;
}

pub async fn promote(client: &Client, force: bool) {
    let request = PromoteLinkRequest { name: LINK.to_owned(), force, ..Default::default() };
    links::promote(client, request).await;
}

pub async fn reopen(client: &Client) {
    let topic_id = client.describe_topic("orders").await.unwrap().id;
    let topics = vec![MovingTopic { topic_id, ..Default::default() }];
    let step = HandOverStep::Reopen.into();
    let accepted = client.hand_over(HandOverRequest { step, topics, ..Default::default() }).await;
    assert!(accepted.unwrap());
}

/// Starts clusters with a topic `orders` of 100 records in the first one. The others have copies.
pub async fn start<const N: usize>() -> [Cluster; N] {
    let mut clusters = [1; N].map(Cluster::new);
    for nodes in &mut clusters {
        nodes.start_all().await;
    }
    let origin = clusters[0].client();
    origin.create_topic(NewTopic::new("orders").partitions(1)).await.unwrap();
    produce(&origin, "orders", 0..100).await;
    for copy in &clusters[1..] {
        let client = copy.client();
        client.create_link(link_to(&clusters[0], &["*"])).await.unwrap();
        wait_for_link(&client, "not copied", has_state("orders", MirrorState::Live, 100)).await;
    }
    clusters
}

async fn restart(nodes: &mut Cluster) {
    nodes.node(1).start();
    nodes.wait_until_healthy().await;
}

async fn create_group(client: &Client) {
    let group = CreateGroupRequest {
        name: "billing".to_owned(),
        topics: vec!["orders".to_owned()],
        start: Some(GroupStart::At(OffsetSpec::Earliest).into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
}

/// Starts two clusters that copy each other's topics. The first one owns the topic `orders` and the
/// queue `billing`.
async fn start_with_queue() -> [Cluster; 2] {
    let nodes = start::<2>().await;
    let clients = nodes.each_ref().map(Cluster::client);
    // The new link copies the queue before the records.
    clients[1].delete_link(LINK).await.unwrap();
    let queue = CreateGroupRequest {
        name: "billing".to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec!["orders".to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    clients[0].create_group(queue).await.unwrap();
    for (client, other) in [(&clients[1], &nodes[0]), (&clients[0], &nodes[1])] {
        client.create_link(link_to(other, &["*"])).await.unwrap();
    }
    wait_for_link(&clients[1], "not copied", is_live).await;
    nodes
}

fn is_live(link: &DescribeLinkResponse) -> bool {
    link.partitions.iter().any(|copy| copy.state() == MirrorState::Live)
}

/// Reads `count` records as a member of the group, and commits all but the last one. Returns the
/// first offset.
async fn read(client: &Client, count: usize) -> u64 {
    let mut member = client.group_consumer(GroupConsumerConfig::new("billing"));
    let mut first = None;
    for _ in 0..count {
        let record = loop {
            if let GroupEvent::Record(record) = member.next().await.unwrap() {
                break record;
            }
        };
        first.get_or_insert(record.offset);
    }
    member.close().await.unwrap();
    first.unwrap()
}

/// With TLS, a cluster asks only the clusters that it has a link to.
#[apply(simulated)]
async fn without_tls_a_cluster_that_returns_gives_up_its_topics_although_the_link_was_deleted() {
    let [mut origin, mirror] = start().await;
    let clients = [origin.client(), mirror.client()];
    // When the origin has answered a link, it knows the other cluster.
    wait_for("the origin to know the other cluster", async || {
        !clients[0].call(DescribeOriginRequest::default()).await.unwrap().partners.is_empty()
    })
    .await;
    origin.node(1).kill();
    promote(&clients[1], true).await;
    clients[1].delete_link(LINK).await.unwrap();
    restart(&mut origin).await;
    // It knows the new owner before it accepts records.
    let record = ProducerRecord { value: Some(b"late"), ..ProducerRecord::default() };
    let producer = clients[0].producer(ProducerConfig::new("orders")).await.unwrap();
    producer.send(&record).await.unwrap().await.unwrap();
    let values = records(&clients[1], "orders", 101).await;
    assert_eq!(
        values[100].value.as_deref(),
        Some(&b"late"[..]),
        "the record went to the old owner"
    );
    wait_for_owner(&clients[1], &[&clients[0]]).await;
}

#[apply(simulated)]
async fn a_cluster_that_returns_after_its_topic_was_reopened_gives_it_up() {
    let [origin, mut mirror] = start().await;
    let clients = [origin.client(), mirror.client()];
    promote(&clients[1], false).await;
    mirror.node(1).kill();
    reopen(&clients[0]).await;
    produce(&clients[0], "orders", 100..150).await;
    restart(&mut mirror).await;
    wait_for_owner(&clients[0], &[&clients[1]]).await;
}

/// A cluster begins to take over, and is not heard of again.
#[apply(simulated)]
async fn the_origin_continues_if_the_connection_breaks_during_a_move() {
    let [origin] = start().await;
    let client = origin.client();
    let id = || Uuid::new_v4().to_string();
    let moving = MovingTopic {
        topic_id: client.describe_topic("orders").await.unwrap().id,
        successor_id: id(),
        role_version: 0,
        owner_epoch: 1,
    };
    let seal = HandOverRequest {
        step: HandOverStep::Seal.into(),
        topics: vec![moving],
        token: id(),
        cluster_id: id(),
        addresses: vec!["127.0.0.1:9".to_owned()],
    };
    assert!(client.hand_over(seal.clone()).await.unwrap());
    assert!(!is_owner(&client, "orders").await);
    wait_for("the origin to continue", async || is_owner(&client, "orders").await).await;
    let complete = HandOverRequest { step: HandOverStep::Complete.into(), ..seal.clone() };
    for late in [complete, seal] {
        assert!(!client.hand_over(late).await.unwrap());
    }
    let described = client.call(DescribeOriginRequest::default()).await.unwrap();
    let orders = described.topics.iter().find(|topic| topic.name == "orders").unwrap();
    assert_eq!(orders.role(), TopicRole::Owner);
    client.delete_records("orders", 0, 0).await.expect("the topic accepts changes");
}

#[apply(simulated)]
async fn a_deleted_topic_does_not_prevent_the_move_of_the_others() {
    let [origin, mirror] = start().await;
    let clients = [origin.client(), mirror.client()];
    clients[0].create_topic(NewTopic::new("old").partitions(1)).await.unwrap();
    wait_for_link(&clients[1], "not copied", |link| link.partitions.len() == 2).await;
    clients[0].delete_topic("old").await.unwrap();
    promote(&clients[1], false).await;
    wait_for_owner(&clients[1], &[&clients[0]]).await;
    clients[1].delete_records("old", 0, 0).await.expect("the topic accepts changes");
}

#[apply(simulated)]
async fn a_forced_move_reports_the_records_that_a_paused_link_lacks() {
    let [mut origin, mirror] = start().await;
    let client = mirror.client();
    client.alter_link(links::pause(true)).await.unwrap();
    wait_for_link(&client, "not paused", has_state("orders", MirrorState::Paused, 100)).await;
    produce(&origin.client(), "orders", 100..200).await;
    let is_measured = |link: &DescribeLinkResponse| link.partitions[0].origin_high_watermark == 200;
    wait_for_link(&client, "not measured", is_measured).await;
    origin.node(1).kill();
    let force = PromoteLinkRequest { name: LINK.to_owned(), force: true, ..Default::default() };
    let promoted = client.promote_link(force).await.unwrap();
    assert!(!promoted.origin_answers);
    assert_eq!(promoted.missing_records, Some(100));
}

#[apply(simulated)]
async fn a_group_is_changed_only_in_the_cluster_that_owns_its_topics() {
    let [origin, mirror] = start().await;
    let clients = [origin.client(), mirror.client()];
    create_group(&clients[0]).await;
    clients[0].create_link(link_to(&mirror, &["*"])).await.unwrap();
    promote(&clients[1], false).await;
    wait_for_link(&clients[0], "not followed", has_state("orders", MirrorState::Live, 100)).await;
    promote(&clients[0], false).await;
    wait_for_link(&clients[1], "not followed", has_state("orders", MirrorState::Live, 100)).await;
    assert_eq!(read(&clients[0], 50).await, 0);
    let latest = GroupStart::At(OffsetSpec::Latest);
    let reset = clients[1].reset_offsets("billing", Vec::new(), latest, false).await;
    assert_eq!(reset.unwrap_err().reason(), ErrorReason::TopicMoved);
    promote(&clients[1], false).await;
    assert_eq!(read(&clients[1], 1).await, 49);
    // When the first cluster copies a new topic, it has heard of the group in the other one.
    clients[1].create_topic(NewTopic::new("new").partitions(1)).await.unwrap();
    wait_for_link(&clients[0], "not copied", |link| link.partitions.len() == 2).await;

    // The group is created again before the topic comes back.
    clients[1].delete_group("billing", false).await.unwrap();
    create_group(&clients[1]).await;
    wait_for_link(&clients[0], "not followed", has_state("orders", MirrorState::Live, 100)).await;
    assert_eq!(read(&clients[1], 20).await, 0);
    promote(&clients[0], false).await;
    assert_eq!(read(&clients[0], 1).await, 19);
}

#[apply(simulated)]
async fn a_group_survives_the_move_to_a_cluster_that_has_another_one_of_its_name() {
    let [origin, mirror] = start().await;
    let clients = [origin.client(), mirror.client()];
    create_group(&clients[0]).await;
    read(&clients[0], 50).await;
    create_group(&clients[1]).await;
    clients[0].create_link(link_to(&mirror, &["*"])).await.unwrap();
    promote(&clients[1], false).await;
    wait_for_link(&clients[0], "not followed", has_state("orders", MirrorState::Live, 100)).await;
    clients[1].delete_group("billing", false).await.unwrap();
    promote(&clients[0], false).await;
    assert_eq!(read(&clients[0], 1).await, 49);
}

#[apply(simulated)]
async fn producers_and_further_sites_follow_the_owner_after_each_failure() {
    let [mut origin, mirror, third] = start().await;
    let clients = [origin.client(), mirror.client(), third.client()];
    for (client, nodes) in [(&clients[2], &mirror), (&clients[0], &mirror)] {
        let name = "from-mirror".to_owned();
        let link = CreateLinkRequest { name, ..link_to(nodes, &["*"]) };
        client.create_link(link).await.unwrap();
    }
    let producer = clients[0].producer(ProducerConfig::new("orders")).await.unwrap();
    let send = async |value: &[u8]| {
        let record = ProducerRecord { value: Some(value), ..ProducerRecord::default() };
        producer.send(&record).await.unwrap().await.unwrap();
    };
    send(b"first").await;
    wait_for_link(&clients[1], "not copied", has_state("orders", MirrorState::Live, 101)).await;
    wait_for_link(&clients[2], "not copied", has_state("orders", MirrorState::Live, 101)).await;
    origin.node(1).kill();
    promote(&clients[1], true).await;
    // The producer knows only the addresses of the lost cluster.
    send(b"second").await;
    assert_eq!(records(&clients[1], "orders", 102).await.len(), 102);
    assert_eq!(records(&clients[2], "orders", 102).await.len(), 102);

    restart(&mut origin).await;
    assert_eq!(records(&clients[0], "orders", 102).await.len(), 102);
}

#[apply(simulated)]
async fn a_queue_moves_with_its_topic_while_workers_run() {
    const RECORDS: usize = 300;
    let nodes = start_with_queue().await;
    let clients = nodes.each_ref().map(Cluster::client);
    let processed = Arc::new(Mutex::new(HashMap::<u64, usize>::new()));
    let work = |_| {
        let config = WorkerConfig { lease: Duration::from_secs(3), ..WorkerConfig::new("billing") };
        let worker = clients[0].worker(config);
        let processed = processed.clone();
        tokio::spawn(async move {
            loop {
                let job = worker.next().await.unwrap();
                let work = async {
                    sleep(Duration::from_millis(20)).await;
                    Ok::<(), String>(())
                };
                if matches!(worker.process(&job, work).await.await, Ok(JobOutcome::Done)) {
                    *processed.lock().unwrap().entry(job.record.offset).or_default() += 1;
                }
            }
        })
    };
    let workers: Vec<_> = (0..3).map(work).collect();
    let producing = tokio::spawn({
        let client = clients[0].clone();
        async move { produce(&client, "orders", 100..RECORDS as u32).await }
    });
    for (client, other) in [(&clients[1], &clients[0]), (&clients[0], &clients[1])] {
        sleep(Duration::from_millis(500)).await;
        wait_for_link(client, "not copied", is_live).await;
        promote(client, false).await;
        wait_for_owner(client, &[other]).await;
    }
    producing.await.unwrap();
    wait_for("the workers to process all records", async || {
        assert!(workers.iter().all(|worker| !worker.is_finished()), "a worker has failed");
        processed.lock().unwrap().len() >= RECORDS
    })
    .await;
    workers.iter().for_each(JoinHandle::abort);
    let repeated: Vec<_> =
        processed.lock().unwrap().iter().filter(|(_, n)| **n > 1).map(|(at, _)| *at).collect();
    assert_eq!(repeated, [0; 0], "these records came again after their acknowledgement");
}

#[apply(simulated)]
async fn a_worker_finds_its_queue_after_the_loss_of_its_cluster() {
    let mut nodes = start_with_queue().await;
    let clients = nodes.each_ref().map(Cluster::client);
    let worker = clients[0].worker(WorkerConfig { prefetch: 0, ..WorkerConfig::new("billing") });
    let process = async || {
        let job = worker.next().await.unwrap();
        worker.process(&job, async { Ok::<(), String>(()) }).await.await.unwrap();
        job.record.offset
    };
    assert_eq!(process().await, 0);
    // The worker has no call in the first cluster that could tell it the new owner.
    promote(&clients[1], false).await;
    nodes[0].nodes.iter_mut().for_each(Node::kill);
    assert_eq!(process().await, 1);
}

/// Retention can delete the records that both clusters have before the former owner copies the new
/// ones.
#[apply(simulated)]
async fn a_former_owner_follows_although_the_common_records_were_deleted() {
    let [origin, mirror] = start().await;
    let clients = [origin.client(), mirror.client()];
    promote(&clients[1], false).await;
    let limit = [("retention.bytes".to_owned(), "1MiB".to_owned())].into();
    let topic = clients[1].alter_topic("orders", limit, Vec::new()).await.unwrap();
    let segments = || mirror.nodes[0].segments(&topic.partitions[0].log_id);
    let first = segments().remove(0);
    let producer = clients[1].producer(ProducerConfig::new("orders")).await.unwrap();
    let large = vec![0; 512 << 10];
    let record = ProducerRecord { value: Some(&large), ..ProducerRecord::default() };
    for _ in 0..16 {
        producer.send(&record).await.unwrap().await.unwrap();
    }
    wait_for("the deletion of the common records", async || !segments().contains(&first)).await;
    clients[0].create_link(link_to(&mirror, &["*"])).await.unwrap();
    wait_for_link(&clients[0], "not followed", has_state("orders", MirrorState::Live, 116)).await;
}

/// Both clusters have as many records, but the last ones differ. One of them has deleted its own.
#[apply(simulated)]
async fn a_former_owner_keeps_records_that_only_it_has() {
    let [mut origin, mirror] = start().await;
    let client = mirror.client();
    client.alter_link(links::pause(true)).await.unwrap();
    wait_for_link(&client, "not paused", has_state("orders", MirrorState::Paused, 100)).await;
    produce(&origin.client(), "orders", 100..110).await;
    origin.node(1).kill();
    promote(&client, true).await;
    produce(&client, "orders", 200..210).await;
    client.delete_records("orders", 0, 110).await.unwrap();
    // The files follow with the next round of retention.
    wait_for_retention(&client, 1).await;
    restart(&mut origin).await;
    let client = origin.client();
    client.create_link(link_to(&mirror, &["*"])).await.unwrap();
    wait_for_link(&client, "not stopped", has_state("orders", MirrorState::Diverged, 110)).await;
    assert_eq!(records(&client, "orders", 110).await.len(), 110);
}

#[apply(simulated)]
async fn a_forced_move_gets_all_records_of_an_origin_that_answers() {
    let [origin, mirror] = start().await;
    let clients = [origin.client(), mirror.client()];
    produce(&clients[0], "orders", 100..200).await;
    let force = PromoteLinkRequest { name: LINK.to_owned(), force: true, ..Default::default() };
    let promoted = clients[1].promote_link(force).await.unwrap();
    assert_eq!(promoted.missing_records, Some(0));
    assert_eq!(records(&clients[1], "orders", 200).await.len(), 200);
    wait_for_owner(&clients[1], &[&clients[0]]).await;
}

/// The origin is gone for good. Its link is deleted before anyone thinks of its topics.
#[apply(simulated)]
async fn copies_accept_records_after_their_origin_is_forgotten() {
    let [mut origin, mirror] = start().await;
    let client = mirror.client();
    create_group(&origin.client()).await;
    read(&origin.client(), 40).await;
    let has_group = |link: &DescribeLinkResponse| link.groups.iter().any(|g| g.lag_records <= 61);
    wait_for_link(&client, "without the group", has_group).await;
    // When the link copies a later topic, it has stored the group.
    origin.client().create_topic(NewTopic::new("returns").partitions(1)).await.unwrap();
    wait_for_link(&client, "not copied", |link| link.partitions.len() == 2).await;
    let forget = DeleteLinkRequest { name: LINK.to_owned(), forget: true };
    let refused = client.call(forget.clone()).await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::FailedPrecondition, "the origin answers");
    let name = origin.client().describe_cluster().await.unwrap().cluster_id;
    origin.node(1).kill();
    let refused = client.call(DeleteLinkRequest { name, forget: true }).await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::FailedPrecondition, "the link would stay");
    client.call(forget).await.unwrap();
    assert!(!is_owner(&client, "orders").await);
    let topic = client.list_topics("").await.unwrap().remove(0);
    assert_eq!(topic.owner.map(|owner| owner.addresses.len()), Some(0));
    reopen(&client).await;
    produce(&client, "orders", 100..150).await;
    assert_eq!(records(&client, "orders", 150).await.len(), 150);
    assert!((39..=40).contains(&read(&client, 1).await), "the group has lost its offset");
}

/// Clients do not try another node after "unknown" or "read-only", so only the newest metadata may
/// be the reason for these.
#[apply(simulated)]
async fn a_node_that_is_cut_off_refuses_no_call_because_of_its_old_metadata() {
    let origin = Cluster::start(1).await;
    let mirror = Cluster::start(3).await;
    origin.create_topic(1, 1).await;
    let client = mirror.nodes[0].client();
    client.create_link(link_to(&origin, &["*"])).await.unwrap();
    wait_for_link(&client, "not copied", has_state("orders", MirrorState::Live, 0)).await;
    mirror.settle().await;
    let [others @ .., last] = &mirror.nodes[..] else { unreachable!() };
    others.iter().for_each(|other| kernel::network(|network| network.cut(other.host, last.host)));
    promote(&client, false).await;
    client.create_topic(NewTopic::new("new").replicas(1)).await.unwrap();
    let third = Cluster::start(1).await;
    client
        .create_link(CreateLinkRequest { name: "new".into(), ..link_to(&third, &["*"]) })
        .await
        .unwrap();

    let channel = || tls::channel(last.address());
    let delete = DeleteRecordsRequest { name: "orders".into(), ..Default::default() };
    let topology = GetTopologyRequest { topics: vec!["new".into()], ..Default::default() };
    let link = DeleteLinkRequest { name: "new".into(), ..Default::default() };
    let errors = [
        TopicServiceClient::new(channel()).delete_records(delete).await.err(),
        ClusterServiceClient::new(channel()).get_topology(topology).await.err(),
        LinkServiceClient::new(channel()).delete_link(link).await.err(),
    ];
    assert_eq!(errors.map(|error| error.map(|error| error.code())), [Some(Code::Unavailable); 3]);
}

#[apply(simulated)]
async fn a_topic_moves_with_its_latest_settings() {
    let clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    let longer = [("retention.ms".to_owned(), "9000000000".to_owned())].into();
    origin.alter_topic("orders", longer, Vec::new()).await.unwrap();
    promote(&copy, false).await;
    assert_eq!(copy.describe_topic("orders").await.unwrap().config["retention.ms"], "9000000000");
}

#[apply(simulated)]
async fn a_former_owner_drops_a_setting_that_the_new_owner_has_reset() {
    const POLICY: &str = "cleanup.policy";
    let clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    let compact = [(POLICY.to_owned(), "compact".to_owned())].into();
    origin.alter_topic("orders", compact, Vec::new()).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    promote(&copy, false).await;
    copy.alter_topic("orders", HashMap::new(), vec![POLICY.to_owned()]).await.unwrap();

    origin.create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    let config = origin.describe_topic("orders").await.unwrap().config;
    assert_ne!(config.get(POLICY).map(String::as_str), Some("compact"));
}

#[apply(simulated)]
async fn a_former_owner_reports_a_partition_that_was_never_copied() {
    let mut clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    origin.create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    clusters[1].node(1).kill();
    origin.add_partitions("orders", 2).await.unwrap();
    produce(&clusters[0].client(), "orders", 100..200).await;
    clusters[0].node(1).kill();
    clusters[1].start_all().await;
    promote(&copy, true).await;

    clusters[0].start_all().await;
    wait_for_link(&origin, "not reported", |link| {
        link.partitions.get(1).is_some_and(|added| added.state() == MirrorState::Diverged)
    })
    .await;
}

/// Starts two clusters with links in both directions. Both have the record of an open transaction
/// at offset 100.
async fn start_with_transaction() -> ([Cluster; 2], Producer) {
    let clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    origin.create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    let mut producer = Producer::start(&clusters[0].addresses(), 60_000).await;
    producer.write("paid").await;
    wait_for_link(&copy, "not copied", has_state("orders", MirrorState::Live, 101)).await;
    (clusters, producer)
}

#[apply(simulated)]
async fn a_former_owner_reports_a_commit_that_was_never_copied() {
    let (mut clusters, mut producer) = start_with_transaction().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    clusters[1].node(1).kill();
    assert_eq!(producer.end(true).await, 0);
    sleep(Duration::from_secs(3)).await;
    clusters[0].node(1).kill();
    clusters[1].start_all().await;
    promote(&copy, true).await;

    clusters[0].start_all().await;
    wait_for_link(&origin, "not reported", |link| {
        link.partitions.iter().any(|copy| copy.diverged_offset == Some(100))
    })
    .await;
}

#[apply(simulated)]
async fn a_former_owner_continues_after_a_commit_that_was_copied() {
    let (clusters, mut producer) = start_with_transaction().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    assert_eq!(producer.end(true).await, 0);
    promote(&copy, false).await;
    produce(&copy, "orders", 101..110).await;
    wait_for_link(&origin, "not copied", has_state("orders", MirrorState::Live, 110)).await;
}

#[apply(simulated)]
async fn a_forced_move_names_the_records_that_it_aborts() {
    let (mut clusters, _producer) = start_with_transaction().await;
    let copy = clusters[1].client();
    clusters[0].node(1).kill();
    for validate_only in [true, false] {
        let request = PromoteLinkRequest { validate_only, ..links::promotion(true) };
        let announced = format!("{:?}", copy.promote_link(request).await.unwrap());
        assert!(announced.contains("first_offset: Some(100)"), "{announced}");
    }
}
