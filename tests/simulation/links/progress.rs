//! What a cluster lacks of the topics that it copies, and what it still needs.

use std::time::Duration;

use futures_util::future::join_all;
use quipu::client::{Client, Error, NewTopic, OffsetSpec};
use quipu::proto::v1::{
    AlterLinkRequest, AlterUserRequest, CommitOffsetsRequest, CreateLinkRequest,
    DescribeLinkResponse, Grant, KeepRecordsRequest, MirrorProgress, MirrorState, OffsetCommit,
    OriginAccess, Permission, ReportMirrorsRequest,
};
use quipu_testing::load::TOPIC;
use quipu_testing::queues::create_group_of;
use quipu_testing::tls::{self, origin_access};
use quipu_testing::users::create_user;
use quipu_testing::wait_for;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::kafka::classic::Member;
use crate::kafka::{connect_to_leader, poll};
use crate::links::{LINK, link_to, pause, produce, records, wait_for_link};

/// Starts a cluster of one node. Also returns a client.
pub async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    (cluster, client)
}

/// Creates a topic that keeps records until all groups have read them.
pub async fn create_queue(client: &Client, topic: &str) {
    client.create_topic(NewTopic::new(topic).config("retention", "consumed")).await.unwrap();
}

pub async fn commit(client: &Client, group: &str, topic: &str, next_offset: u64) {
    let offset = OffsetCommit { topic: topic.to_owned(), next_offset, ..OffsetCommit::default() };
    let request = CommitOffsetsRequest {
        group: group.to_owned(),
        offsets: vec![offset],
        ..CommitOffsetsRequest::default()
    };
    client.commit_offsets(request).await.unwrap().remove(0).unwrap();
}

pub async fn log_start(client: &Client, topic: &str) -> u64 {
    client.list_offsets(topic, vec![0], OffsetSpec::Earliest).await.unwrap()[0].offset
}

async fn wait_for_start(client: &Client, topic: &str, offset: u64) {
    let what = format!("the deletion of consumed records of {topic}");
    wait_for(&what, async || log_start(client, topic).await == offset).await;
}

#[apply(simulated)]
async fn consumed_records_are_kept_for_the_groups_of_another_cluster() {
    let (mut origin, client) = start().await;
    let (mut mirror, other) = start().await;
    // Retention deletes the records of the topic `local`, which is not copied, and so shows that it
    // runs.
    let topics = ["jobs", "tasks", "local"];
    for topic in topics {
        create_queue(&client, topic).await;
    }
    create_group_of(&client, "here", &topics).await;
    let link = CreateLinkRequest {
        name: LINK.to_owned(),
        servers: vec![origin.nodes[0].config.advertise.clone()],
        topics: vec!["*".to_owned()],
        excluded_topics: vec!["local".to_owned()],
        access: origin_access(),
        ..CreateLinkRequest::default()
    };
    other.create_link(link).await.unwrap();
    wait_for_link(&other, "no copies", |link| link.partitions.len() == 2).await;
    create_group_of(&other, "there", &["jobs", "tasks"]).await;
    for topic in topics {
        produce(&client, topic, 0..100).await;
        commit(&client, "here", topic, 100).await;
    }
    wait_for_start(&client, "local", 100).await;
    assert_eq!(log_start(&client, "jobs").await, 0);

    mirror.nodes[0].stop().await;
    origin.nodes[0].stop().await;
    origin.nodes[0].restart().await;
    produce(&client, "local", 100..200).await;
    commit(&client, "here", "local", 200).await;
    wait_for_start(&client, "local", 200).await;
    assert_eq!(log_start(&client, "jobs").await, 0);

    mirror.nodes[0].restart().await;
    assert_eq!(records(&other, "jobs", 100).await.len(), 100);
    commit(&other, "there", "jobs", 100).await;
    wait_for_start(&client, "jobs", 100).await;
    assert_eq!(log_start(&client, "tasks").await, 0);

    // An operator gives up the other cluster.
    mirror.nodes[0].stop().await;
    let groups = client.list_groups("link.").await.unwrap();
    client.delete_group(&groups[0].name, false).await.unwrap();
    wait_for_start(&client, "tasks", 100).await;
}

#[apply(simulated)]
async fn a_topic_that_is_created_again_keeps_its_records_until_the_old_mirror_is_deleted() {
    let (origin, client) = start().await;
    let (_mirror, other) = start().await;
    for topic in ["jobs", "local"] {
        create_queue(&client, topic).await;
    }
    create_group_of(&client, "here", &["jobs", "local"]).await;
    other.create_link(link_to(&origin, &["jobs"])).await.unwrap();
    wait_for_link(&other, "no mirror", |link| link.partitions.len() == 1).await;
    client.delete_topic("jobs").await.unwrap();
    create_queue(&client, "jobs").await;
    wait_for_link(&other, "not blocked", |link| link.existing_topics == ["jobs"]).await;
    // The link repeats its request to the origin every few seconds.
    sleep(Duration::from_secs(10)).await;
    for topic in ["jobs", "local"] {
        produce(&client, topic, 0..20).await;
        commit(&client, "here", topic, 20).await;
    }
    wait_for_start(&client, "local", 20).await;
    assert_eq!(log_start(&client, "jobs").await, 0);
}

#[apply(simulated)]
async fn a_kafka_group_continues_in_a_mirror_after_it_is_copied_again() {
    const ILLEGAL_GENERATION: i16 = 22;
    let (origin, client) = start().await;
    let (mirror, other) = start().await;
    client.create_topic(NewTopic::new(TOPIC)).await.unwrap();
    produce(&client, TOPIC, 0..20).await;
    other.create_link(link_to(&origin, &[TOPIC])).await.unwrap();
    wait_for_link(&other, "not copied", |link| progress(link).0 == 20).await;
    client.delete_records(TOPIC, 0, 3).await.unwrap();
    let mut member = Member::new(&mirror.addresses()).await;
    member.join().await;
    assert_eq!(member.committed().await, -1, "a new group chooses its own start");
    assert_eq!(member.commit(5).await, 0);

    other.alter_link(pause(true)).await.unwrap();
    let refused = other.delete_topic(TOPIC).await.unwrap_err().to_string();
    assert!(refused.contains("stop them first"), "{refused}");
    member.leave().await;
    other.delete_topic(TOPIC).await.unwrap();
    let mut member = Member::new(&mirror.addresses()).await;
    member.join().await;
    other.alter_link(pause(false)).await.unwrap();
    wait_for("a rebalance", async || member.heartbeat().await == ILLEGAL_GENERATION).await;
    wait_for_link(&other, "not copied again", |link| progress(link).0 == 20).await;
    let mut offset = member.committed().await;
    assert_eq!(offset, 5);
    let records = poll(&mut connect_to_leader(&mirror.addresses()).await, &mut offset).await;
    assert_eq!(records.iter().map(|record| record.0).find(|offset| *offset >= 5), Some(5));
}

#[apply(simulated)]
async fn a_mirror_keeps_its_records_for_its_first_group_unless_it_needs_subscribers() {
    let (origin, client) = start().await;
    let (_mirror, other) = start().await;
    let topics = ["jobs", "events"];
    for topic in topics {
        create_queue(&client, topic).await;
    }
    create_group_of(&client, "here", &topics).await;
    other.create_link(link_to(&origin, &topics)).await.unwrap();
    wait_for_link(&other, "no mirrors", |link| link.partitions.len() == 2).await;
    let subscribed = [("retention".to_owned(), "subscribed".to_owned())];
    other.alter_topic("events", subscribed.into(), Vec::new()).await.unwrap();
    for topic in topics {
        produce(&client, topic, 0..20).await;
        commit(&client, "here", topic, 20).await;
    }
    wait_for_start(&client, "events", 20).await;
    sleep(Duration::from_secs(15)).await;
    assert_eq!(log_start(&client, "jobs").await, 0);
}

#[apply(simulated)]
async fn a_mirror_keeps_its_own_limit_when_the_origin_changes_another_setting() {
    let (origin, client) = start().await;
    let (_mirror, other) = start().await;
    let setting = |key: &str, value: &str| [(key.to_owned(), value.to_owned())].into();
    client.create_topic(NewTopic::new("logs")).await.unwrap();
    other.create_link(link_to(&origin, &["logs"])).await.unwrap();
    wait_for_link(&other, "no mirror", |link| link.partitions.len() == 1).await;
    let changes =
        [("retention.bytes", "retention.ms"), ("local.retention.bytes", "local.retention.ms")];
    for (own, copied) in changes {
        other.alter_topic("logs", setting(own, "1048576"), Vec::new()).await.unwrap();
        client.alter_topic("logs", setting(copied, "86400000"), Vec::new()).await.unwrap();
        let config = wait_for("the new setting", async || {
            let config = other.describe_topic("logs").await.unwrap().config;
            config.get(copied).is_some_and(|value| value == "86400000").then_some(config)
        });
        assert_eq!(config.await[own], "1048576");
    }
}

#[apply(simulated)]
async fn a_change_of_the_selected_topics_has_its_apparent_effect_or_is_refused() {
    let (origin, client) = start().await;
    let (_mirror, other) = start().await;
    client.create_topic(NewTopic::new("orders")).await.unwrap();
    let list = |topic: &str| vec![topic.to_owned()];
    let rename = "hq.*".to_owned();
    let link =
        CreateLinkRequest { excluded_topics: list("*.pii"), rename, ..link_to(&origin, &["*"]) };
    other.create_link(link).await.unwrap();
    wait_for_link(&other, "no mirror", |link| link.partitions.len() == 1).await;
    for (change, expected) in [
        (AlterLinkRequest { topics: list("payments"), ..alter() }, "--exclude orders"),
        (
            AlterLinkRequest { add_excluded_topics: list("hq.orders"), ..alter() },
            "--exclude orders",
        ),
        (AlterLinkRequest { remove_excluded_topics: list("a.pii"), ..alter() }, "by *.pii"),
    ] {
        let refused = other.alter_link(change).await.unwrap_err().to_string();
        assert!(refused.contains(expected), "{refused}");
    }
    let exclude = AlterLinkRequest { add_excluded_topics: list("orders"), ..alter() };
    assert_eq!(other.alter_link(exclude).await.unwrap().excluded_topics, ["*.pii", "orders"]);
    let resume = AlterLinkRequest { remove_excluded_topics: list("orders"), ..alter() };
    assert_eq!(other.alter_link(resume).await.unwrap().excluded_topics, ["*.pii"]);
}

#[apply(simulated)]
async fn a_link_cannot_select_topics_that_its_user_may_not_read() {
    tls::require();
    let (origin, client) = start().await;
    let (_mirror, other) = start().await;
    let grants = [(Permission::Read, "orders"), (Permission::Group, "link.*")];
    let token = create_user(&client, "branch", &grants).await.reveal().to_owned();
    let access = origin_access().map(|access| OriginAccess { token, ..access });
    let link = |topics| CreateLinkRequest { access: access.clone(), ..link_to(&origin, topics) };
    let refused = other.create_link(link(&["orders", "salaries"])).await.unwrap_err();
    assert!(refused.to_string().contains("refuses the link"), "{refused}");
    other.create_link(link(&["orders"])).await.unwrap();
    let all = AlterLinkRequest { topics: vec!["*".to_owned()], ..alter() };
    other.alter_link(all).await.unwrap_err();
    assert_eq!(other.list_links().await.unwrap()[0].topics, ["orders"]);
}

#[apply(simulated)]
async fn a_link_follows_its_other_topics_after_one_permission_is_revoked() {
    tls::require();
    let (origin, client) = start().await;
    let (_mirror, other) = start().await;
    let read = |topic| (Permission::Read, topic);
    let grants = [read("orders"), read("salaries"), (Permission::Group, "link.*")];
    let token = create_user(&client, "branch", &grants).await.reveal().to_owned();
    let access = origin_access().map(|access| OriginAccess { token, ..access });
    let link = CreateLinkRequest { access, ..link_to(&origin, &["orders", "salaries"]) };
    other.create_link(link).await.unwrap();
    let revoke = vec![Grant { permission: Permission::Read.into(), name: "salaries".to_owned() }];
    let name = "branch".to_owned();
    client.call(AlterUserRequest { name, revoke, ..Default::default() }).await.unwrap();
    client.create_topic(NewTopic::new("orders")).await.unwrap();
    wait_for_link(&other, "no mirror", |link| link.partitions.len() == 1).await;
}

fn alter() -> AlterLinkRequest {
    AlterLinkRequest { name: LINK.to_owned(), ..AlterLinkRequest::default() }
}

/// Returns the numbers of copied and of missing records.
fn progress(link: &DescribeLinkResponse) -> (u64, u64) {
    let copied: u64 = link.partitions.iter().map(|copy| copy.end_offset).sum();
    let known: u64 = link.partitions.iter().map(|copy| copy.origin_high_watermark).sum();
    (copied, known - copied)
}

#[apply(simulated)]
async fn the_lag_is_true_although_the_copy_is_slow_paused_or_hung() {
    let mut origin = Cluster::start(1).await;
    let mirror = Cluster::start(1).await;
    let source = origin.client();
    source.create_topic(NewTopic::new("orders")).await.unwrap();
    produce(&source, "orders", 0..100).await;
    let client = mirror.client();
    client.create_link(link_to(&origin, &["orders"])).await.unwrap();
    let is_live = |link: &DescribeLinkResponse| {
        link.partitions.iter().any(|p| p.state() == MirrorState::Live && p.end_offset == 100)
    };
    wait_for_link(&client, "not copied", is_live).await;

    client.alter_link(AlterLinkRequest { rate_bytes: Some(1), ..alter() }).await.unwrap();
    produce(&source, "orders", 100..3_000).await;
    let is_behind = |link: &DescribeLinkResponse| {
        let (copied, missing) = progress(link);
        copied < 3_000 && copied + missing == 3_000 && link.partitions[0].lag_ms > 0
    };
    wait_for_link(&client, "the lag of a slow copy is wrong", is_behind).await;

    client.alter_link(AlterLinkRequest { paused: Some(true), ..alter() }).await.unwrap();
    produce(&source, "orders", 3_000..4_000).await;
    wait_for_link(&client, "the lag of a paused copy is wrong", |link| {
        let is_paused = link.partitions.iter().all(|p| p.state() == MirrorState::Paused);
        let (copied, missing) = progress(link);
        is_paused && copied + missing == 4_000 && link.partitions[0].lag_ms > 1_000
    })
    .await;

    let resume = AlterLinkRequest { paused: Some(false), rate_bytes: Some(0), ..alter() };
    client.alter_link(resume).await.unwrap();
    wait_for_link(&client, "not copied", |link| progress(link) == (4_000, 0)).await;
    // No connection breaks, but nothing is copied any more.
    origin.node(1).suspend();
    wait_for_link(&client, "the hung copy looks current", |link| {
        let copy = &link.partitions[0];
        copy.state() == MirrorState::Connecting && (4_000..20_000).contains(&copy.lag_ms)
    })
    .await;
    origin.node(1).resume();
}

#[apply(simulated)]
async fn a_link_with_one_address_survives_the_failure_of_that_node() {
    let mut origin = Cluster::start(3).await;
    let mut mirror = Cluster::start(1).await;
    let source = origin.client();
    source.create_topic(NewTopic::new("orders").partitions(3)).await.unwrap();
    let client = mirror.client();
    let servers = vec![origin.servers().remove(0)];
    let link = CreateLinkRequest { servers, ..link_to(&origin, &["orders"]) };
    client.create_link(link).await.unwrap();
    let known = client.list_links().await.unwrap().remove(0).servers;
    assert!(origin.servers().iter().all(|server| known.contains(server)), "{known:?}");

    mirror.node(1).kill();
    origin.node(1).kill();
    mirror.node(1).start();
    produce(&source, "orders", 0..100).await;
    wait_for_link(&client, "not copied", |link| progress(link) == (100, 0)).await;
}

#[apply(simulated)]
async fn topics_without_a_copy_are_listed_and_excluded_ones_stay_excluded() {
    let origin = Cluster::start(1).await;
    let mut mirror = Cluster::start(1).await;
    let (source, client) = (origin.client(), mirror.client());
    for topic in ["orders", "payments", "salaries.secret", "taken"] {
        source.create_topic(NewTopic::new(topic)).await.unwrap();
    }
    client.create_topic(NewTopic::new("taken")).await.unwrap();
    let link = CreateLinkRequest {
        excluded_topics: vec!["*.secret".to_owned()],
        ..link_to(&origin, &["orders", "taken", "*.secret"])
    };
    client.create_link(link).await.unwrap();
    wait_for_link(&client, "wrong topics", |link| {
        let is_copied = link.partitions.len() == 1 && link.partitions[0].topic == "orders";
        is_copied && link.existing_topics == ["taken"] && link.other_topics == ["payments"]
    })
    .await;
    wait_for("a metric", async || {
        let metrics = mirror.node(1).get("/metrics").await?;
        metrics.contains("quipu_link_topics_not_mirrored{link=\"hq\"} 1").then_some(())
    })
    .await;

    client.delete_topic("orders").await.unwrap();
    wait_for("a new copy", async || client.describe_topic("orders").await.ok()).await;
    assert!(client.describe_topic("salaries.secret").await.is_err());
}

#[apply(simulated)]
async fn a_topic_that_no_pattern_can_match_is_listed_as_not_copied() {
    let origin = Cluster::start(1).await;
    let mirror = Cluster::start(1).await;
    origin.client().create_topic(NewTopic::new("__state")).await.unwrap();
    let client = mirror.client();
    client.create_link(link_to(&origin, &["*"])).await.unwrap();
    wait_for_link(&client, "not listed", |link| link.other_topics == ["__state"]).await;
}

#[apply(simulated)]
async fn changes_of_a_link_at_the_same_time_undo_none_of_them() {
    const TOPICS: usize = 12;
    let origin = Cluster::start(1).await;
    let mirror = Cluster::start(1).await;
    let (source, client) = (origin.client(), mirror.client());
    let topics: Vec<_> = (0..TOPICS).map(|n| format!("topic-{n:02}")).collect();
    for topic in &topics {
        source.create_topic(NewTopic::new(topic)).await.unwrap();
    }
    client.create_link(link_to(&origin, &["*"])).await.unwrap();
    wait_for_link(&client, "not copied", |link| link.partitions.len() == TOPICS).await;
    let limit = client.alter_link(AlterLinkRequest { rate_bytes: Some(5 << 20), ..alter() });
    let excluded = AlterLinkRequest { add_excluded_topics: topics.clone(), ..alter() };
    let (limit, excluded) = tokio::join!(limit, client.alter_link(excluded));
    limit.and(excluded).unwrap();
    let deleted = join_all(topics.iter().map(|topic| client.delete_topic(topic))).await;
    deleted.into_iter().for_each(|deleted| drop(deleted.unwrap()));
    let link = client.list_links().await.unwrap().remove(0);
    assert_eq!((link.excluded_topics, link.rate_bytes), (topics, 5 << 20));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(client.list_topics("").await.unwrap(), [], "excluded topics are not copied again");
}

#[apply(simulated)]
async fn invalid_reports_of_other_clusters_have_no_effect() {
    let (_origin, client) = start().await;
    create_queue(&client, "jobs").await;
    produce(&client, "jobs", 0..10).await;
    let cluster_id = "67e55044-10b1-426f-9247-bb680e5fe0c8".to_owned();
    let keep = KeepRecordsRequest { cluster_id, topics: vec!["*".into()], ..Default::default() };
    let invalid = [
        KeepRecordsRequest { cluster_id: "hq".into(), ..keep.clone() },
        KeepRecordsRequest { topics: vec!["a b".into()], ..keep.clone() },
        KeepRecordsRequest { excluded_topics: vec!["x".into(); 10_001], ..keep.clone() },
    ];
    for request in invalid {
        assert!(matches!(client.keep_records(request).await, Err(Error::InvalidRequest(_))));
    }
    client.keep_records(keep.clone()).await.unwrap();

    let topic_id =
        client.describe_origin(keep.cluster_id.clone()).await.unwrap().topics.remove(0).id;
    let copy = |topic_id: &str, partition, needed_offset| MirrorProgress {
        topic_id: topic_id.to_owned(),
        partition,
        end_offset: u64::MAX,
        needed_offset: Some(needed_offset),
    };
    let copies = vec![copy("", 0, 5), copy(&topic_id, 9, 5), copy(&topic_id, 0, u64::MAX)];
    let report =
        ReportMirrorsRequest { cluster_id: keep.cluster_id, mirrors: copies, renamed: false };
    let lags = client.report_mirrors(report.clone()).await.unwrap();
    assert!(lags.iter().all(|lag| lag.error.is_some() || lag.keep_error.is_some()), "{lags:?}");
    let many = ReportMirrorsRequest { mirrors: vec![copy("", 0, 5); 1_001], ..report.clone() };
    assert!(matches!(client.report_mirrors(many).await, Err(Error::InvalidRequest(_))));
    let group = format!("link.{}", report.cluster_id);
    let offsets = client.fetch_offsets(&group, Vec::new()).await.unwrap();
    assert_eq!((offsets.len(), offsets[0].next_offset, offsets[0].lag()), (1, 0, 10));
}
