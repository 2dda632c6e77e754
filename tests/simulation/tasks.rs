//! Failures of background tasks reach the operator.

use std::time::Duration;

use quipu::client::{NewTopic, OffsetSpec};
use quipu::cluster::command::CommandKind;
use quipu::group::{CreateGroup, Group};
use quipu::proto::v1::{
    CreateGroupRequest, CreateLinkRequest, FetchOffsetsRequest, FindProblemsRequest, GroupMode,
    ReceiveRequest, SetBucketRequest,
};
use quipu_testing::load::TOPIC;
use quipu_testing::tls::origin_access;
use quipu_testing::wait_for;
use tokio::time::sleep;

use crate::bucket::produce;
use crate::bucket::store::{Store, URL};
use crate::cluster::Cluster;
use crate::node::Node;

/// Returns the name of each task that a node runs, with the number of its lasting failures.
pub async fn failures_by_task(node: &Node) -> Vec<(String, u64)> {
    let metrics = node.get("/metrics").await.unwrap();
    let parse = |line: &str| {
        let (task, count) = line.strip_prefix("quipu_task_failures{task=\"")?.split_once("\"} ")?;
        Some((task.to_owned(), count.parse().unwrap()))
    };
    metrics.lines().filter_map(parse).collect()
}

#[apply(simulated)]
async fn a_lasting_failure_of_each_task_reaches_the_doctor_the_log_and_the_metrics() {
    let _store = Store::start().await;
    let origin = Cluster::start(1).await;
    origin.client().create_topic(NewTopic::new("copied")).await.unwrap();
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    // Some tasks run only for a bucket, a link or a queue with a filter.
    client.call(SetBucketRequest { url: URL.to_owned(), ..Default::default() }).await.unwrap();
    let link = CreateLinkRequest {
        name: "hq".to_owned(),
        servers: origin.servers(),
        topics: vec!["copied".to_owned()],
        access: origin_access(),
        ..Default::default()
    };
    client.create_link(link).await.unwrap();
    cluster.create_topic(1, 1).await;
    let queue = CreateGroupRequest {
        name: "jobs".to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        filter: "size > 1".to_owned(),
        ..Default::default()
    };
    client.create_group(queue).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    let healthy = failures_by_task(cluster.node(1)).await;
    assert!(healthy.len() > 20 && healthy.iter().all(|(_, count)| *count == 0), "{healthy:?}");

    cluster.node(1).kill();
    cluster.node(1).config.injects_task_failures = true;
    cluster.start_all().await;
    sleep(Duration::from_secs(120)).await;
    let problems = client.call(FindProblemsRequest {}).await.unwrap();
    let failing = failures_by_task(cluster.node(1)).await;
    let log = cluster.node(1).log();
    assert!(!problems.ok);
    for (task, _) in healthy {
        let text = format!("the task {task} fails: a test has injected");
        assert!(problems.findings.iter().any(|finding| finding.what.contains(&text)), "{task}");
        assert!(failing.contains(&(task.clone(), 1)), "{task}: {failing:?}");
        let field = format!("task=\"{task}\"");
        assert!(log.lines().any(|line| line.contains("WARN") && line.contains(&field)), "{task}");
    }
}

#[apply(simulated)]
async fn a_task_that_lacks_a_majority_is_reported_until_the_majority_returns() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let topic = NewTopic::new(TOPIC).partitions(1).replicas(1);
    client.create_topic(topic).await.unwrap();
    let queue = CreateGroupRequest {
        name: "jobs".to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..Default::default()
    };
    client.create_group(queue).await.unwrap();
    crate::bucket::produce(&client, TOPIC, 0..1).await;
    let receive = ReceiveRequest { group: "jobs".to_owned(), ..Default::default() };
    client.call(receive).await.unwrap();
    let leader = quipu_testing::leader(&client, TOPIC, 0).await;
    for id in cluster.ids().filter(|id| *id != leader) {
        cluster.node(id).kill();
    }
    let node = &cluster.nodes[leader as usize - 1];
    let cleanup = ("offset_cleanup".to_owned(), 1);
    sleep(Duration::from_secs(60)).await;
    assert!(failures_by_task(node).await.contains(&cleanup));

    cluster.start_all().await;
    wait_for("a healthy cluster", async || client.call(FindProblemsRequest {}).await.unwrap().ok)
        .await;
    assert!(cluster.node(leader).log().contains("a task works again"));
}

/// With `durability=memory`, a partition can lose the records before the start of a group.
#[apply(simulated)]
async fn a_group_that_starts_after_the_end_of_a_partition_gets_the_new_records() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic(1, 1).await;
    let client = cluster.client();
    let request = CreateGroupRequest {
        name: "billing".to_owned(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Latest.into()),
        ..Default::default()
    };
    client.create_group(request).await.unwrap();
    let engine = cluster.nodes[0].engine();
    let mut group = Group::clone(engine.state().groups().named("billing").unwrap());
    group.starts[0].offsets[0] = 50;
    client.delete_group("billing", true).await.unwrap();
    engine.propose(CommandKind::CreateGroup(CreateGroup { group: group.into() }).into()).await;
    // Some records arrive before the node checks the start, and the others pass that start.
    produce(&client, TOPIC, 0..3).await;
    sleep(Duration::from_secs(60)).await;
    produce(&client, TOPIC, 3..60).await;
    let fetch = FetchOffsetsRequest { group: "billing".to_owned(), ..Default::default() };
    assert_eq!(client.call(fetch).await.unwrap().offsets[0].next_offset, 0);
}
