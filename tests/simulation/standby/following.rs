//! What a standby follows, and what it refuses.

use std::time::Duration;

use quipu::amqp::codec::methods::QueueDeclare;
use quipu::client::{Client, ClientConfig, ErrorReason, NewTopic};
use quipu::proto::v1::{
    AlterLinkRequest, CreateGroupRequest, CreateLinkRequest, DeleteUserRequest,
    DetachStandbyRequest, FailedRecordFilter, FailoverRequest, FetchOffsetsRequest,
    FetchOffsetsResponse, FindProblemsRequest, GroupMode, ListFailedRecordsRequest,
    ListGroupsRequest, MirrorState, Permission, StandbyState, SwitchoverRequest,
};
use quipu::skips::SKIP_OFFSETS;
use quipu_testing::load::TOPIC;
use quipu_testing::queues::{self, create_group_of};
use quipu_testing::users::create_user;
use quipu_testing::{amqp as amqp_client, tls, wait_for};
use tokio::time::sleep;

use super::{Pair, SETTLE_TIME, describe, impatient_client, is_serving, kill, values};
use crate::amqp;
use crate::cluster::Cluster;
use crate::links::faults::has_state;
use crate::links::progress::{commit, create_queue, log_start};
use crate::links::{LINK, group, link_to, produce, wait_for_link};

#[apply(simulated)]
async fn a_standby_serves_no_application() {
    let mut pair = Pair::start(1).await;
    let operator = impatient_client(pair.standby());
    let refused = operator.create_topic(NewTopic::new("own")).await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::NotPrimary, "{refused}");
    let refused = operator.call(crate::bucket::whole()).await.unwrap_err();
    assert!(refused.to_string().contains("restore in its primary"), "{refused}");
    assert_eq!(values(&operator, TOPIC).await.len(), 100, "an operator asks to read it");
    let config = tls::client_config(pair.standby().servers());
    let application = Client::new(ClientConfig { timeout: SETTLE_TIME, ..config }).unwrap();
    assert_eq!(
        application.describe_topic(TOPIC).await.unwrap_err().reason(),
        ErrorReason::NotPrimary
    );
    assert!(amqp_client::Client::connect(pair.standby().addresses()[0]).await.is_err());
    assert!(pair.primary().node(1).get("/primary").await.is_some());
    assert!(pair.standby().node(1).get("/primary").await.is_none());
    assert!(pair.standby().node(1).get("/readyz").await.is_some());
    let metrics = pair.standby().node(1).get("/metrics").await.unwrap();
    assert!(metrics.contains("quipu_standby_is_primary{cluster_name=\"dr\"} 0"), "{metrics}");
    for cluster in &pair.clusters {
        let problems = cluster.client().call(FindProblemsRequest::default()).await.unwrap();
        assert!(problems.ok, "{problems:?}");
    }
}

#[apply(simulated)]
async fn deletions_and_new_topics_of_the_same_name_arrive_after_an_outage() {
    let mut pair = Pair::start(1).await;
    let client = pair.client();
    client.create_topic(NewTopic::new("old")).await.unwrap();
    create_group_of(&client, "billing", &["old"]).await;
    pair.settle().await;
    kill(pair.standby());
    client.delete_group("billing", false).await.unwrap();
    client.delete_topic("old").await.unwrap();
    client.delete_topic(TOPIC).await.unwrap();
    client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    produce(&client, TOPIC, 500..502).await;
    pair.standby().start_all().await;
    pair.switch_over().await;
    assert_eq!(client.list_topics("").await.unwrap().len(), 1);
    assert_eq!(client.list_groups("billing").await.unwrap(), []);
    assert_eq!(values(&client, TOPIC).await, [500, 501]);
}

#[apply(simulated)]
async fn users_and_their_deletion_follow() {
    tls::require();
    let mut pair = Pair::start(1).await;
    let admin = pair.client();
    let log_in = |token, cluster: &Cluster| {
        let config = tls::client_config(cluster.servers());
        Client::new(ClientConfig { token: Some(token), reads_standby: true, ..config }).unwrap()
    };
    let former = create_user(&admin, "former", &[(Permission::Read, TOPIC)]).await;
    pair.settle().await;
    assert_eq!(values(&log_in(former.clone(), pair.standby()), TOPIC).await.len(), 100);
    admin.call(DeleteUserRequest { name: "former".into(), ..Default::default() }).await.unwrap();
    sleep(SETTLE_TIME).await;
    let refused = log_in(former, pair.standby()).describe_topic(TOPIC).await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::InvalidToken);

    let latest = create_user(&admin, "latest", &[(Permission::Write, TOPIC)]).await;
    pair.switch_over().await;
    produce(&log_in(latest, pair.primary()), TOPIC, 100..101).await;
}

#[apply(simulated)]
async fn exchanges_and_bindings_follow_but_exclusive_queues_do_not() {
    let mut pair = Pair::start(3).await;
    let mut owner = amqp::connect(pair.primary(), 1).await;
    amqp::declare_events(&mut owner).await;
    owner.declare(QueueDeclare { exclusive: true, ..QueueDeclare::default() }).await.unwrap();
    pair.switch_over().await;
    assert!(owner.publish("events", "order.paid", "late").await.is_err());
    amqp::expect_events(&mut amqp::connect(pair.primary(), 2).await).await;
    let queue = pair.primary().client().describe_group("mails").await.unwrap();
    assert_eq!(queue.processing_timeout_ms, Some(1_800_000));
    pair.settle().await;
    for cluster in &pair.clusters {
        assert_eq!(impatient_client(cluster).list_topics("").await.unwrap().len(), 2);
    }
}

#[apply(simulated)]
async fn a_dead_standby_keeps_no_record_in_the_primary_and_is_reported() {
    let mut pair = Pair::start(1).await;
    let client = pair.client();
    create_queue(&client, "jobs").await;
    create_group_of(&client, "workers", &["jobs"]).await;
    produce(&client, "jobs", 0..10).await;
    pair.settle().await;
    kill(pair.standby());
    produce(&client, "jobs", 10..50).await;
    commit(&client, "workers", "jobs", 40).await;
    wait_for("the deletion", async || log_start(&client, "jobs").await == 40).await;
    sleep(Duration::from_secs(10)).await;
    let problems = client.call(FindProblemsRequest::default()).await.unwrap();
    assert!(format!("{problems:?}").contains("dr does not answer"), "{problems:?}");
    let lag = pair.primary().node(1).metric("quipu_standby_lag_seconds{cluster_name=\"hq\"}").await;
    assert!(lag >= Some(10.0), "{lag:?}");

    pair.standby().start_all().await;
    pair.switch_over().await;
    assert_eq!(values(&client, "jobs").await, Vec::from_iter(40..50));
}

#[apply(simulated)]
async fn a_standby_with_other_settings_is_not_ready() {
    let mut pair = Pair::start(1).await;
    kill(pair.standby());
    pair.standby().node(1).config.kafka.is_enabled = false;
    pair.standby().start_all().await;
    let refused = pair.operator().call(SwitchoverRequest {}).await.unwrap_err().to_string();
    assert!(refused.contains("kafka.enabled"), "{refused}");
    assert!(is_serving(pair.primary()).await);
    assert_eq!(readiness(&mut pair).await, [Some(0.0); 2]);
    kill(pair.primary());
    let preview = FailoverRequest { validate_only: true, is_partial: false };
    let differences = pair.operator().call(preview).await.unwrap().differences;
    assert!(format!("{differences:?}").contains("kafka.enabled"), "{differences:?}");
}

/// Returns the metric of both clusters on which the alert depends.
async fn readiness(pair: &mut Pair) -> [Option<f64>; 2] {
    let name = |cluster| format!("quipu_standby_is_ready{{cluster_name=\"{cluster}\"}}");
    let in_primary = pair.primary().node(1).metric(&name("hq")).await;
    [in_primary, pair.standby().node(1).metric(&name("dr")).await]
}

#[apply(simulated)]
async fn topics_that_come_and_go_leave_the_standby_ready() {
    let mut pair = Pair::start(3).await;
    let (client, operator) = (pair.client(), pair.operator());
    let applications = tokio::spawn(async move {
        for n in 0..1_000 {
            client.create_topic(NewTopic::new(format!("job-{n}"))).await.unwrap();
            if n >= 3 {
                client.delete_topic(&format!("job-{}", n - 3)).await.unwrap();
            }
            sleep(Duration::from_millis(100)).await;
        }
    });
    for _ in 0..10 {
        sleep(Duration::from_millis(230)).await;
        assert_eq!(describe(&operator).await.unwrap().obstacles, []);
        assert_eq!(readiness(&mut pair).await, [Some(1.0); 2]);
    }
    applications.abort();
}

#[apply(simulated)]
async fn one_address_of_the_other_cluster_is_enough() {
    let mut pair = Pair::start(3).await;
    for cluster in &mut pair.clusters {
        kill(cluster);
        cluster.nodes.iter_mut().for_each(|node| node.config.standby_peer = Vec::new());
    }
    // The setting gains an address, so the clusters forget the others.
    for side in 0..2 {
        let first = pair.clusters[1 - side].addresses()[0];
        let alias = format!("{}:0{}", first.ip(), first.port());
        let nodes = pair.clusters[side].nodes.iter_mut();
        nodes.for_each(|node| node.config.standby_peer = vec![alias.clone()]);
        pair.clusters[side].start_all().await;
    }
    pair.settle().await;
    // A search for addresses that has missed a starting node is repeated after 30 seconds.
    sleep(Duration::from_secs(35)).await;
    pair.clusters.iter_mut().for_each(|cluster| cluster.node(1).kill());
    produce(&pair.client(), TOPIC, 100..200).await;
    pair.settle().await;
    pair.switch_over().await;
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..200));
}

#[apply(simulated)]
async fn an_operator_sees_the_groups_and_queues_of_a_standby() {
    let pair = Pair::start(3).await;
    let client = pair.client();
    create_group_of(&client, "readers", &[TOPIC]).await;
    commit(&client, "readers", TOPIC, 40).await;
    let queue = CreateGroupRequest { mode: GroupMode::Queue.into(), ..group(queues::QUEUE) };
    client.create_group(queue).await.unwrap();
    queues::reject_one(&client).await;
    queues::ack(&client, &queues::next(&client, queues::QUEUE).await).await;
    pair.settle().await;
    let operator = pair.operator();
    for group in ["readers", queues::QUEUE] {
        let request = FetchOffsetsRequest { group: group.into(), ..Default::default() };
        let shown = |it: FetchOffsetsResponse| {
            it.offsets
                .iter()
                .map(|it| (it.next_offset, it.lag, it.dead_letters))
                .collect::<Vec<_>>()
        };
        let expected = shown(client.call(request.clone()).await.unwrap());
        assert!(expected[0].0 > 0, "{expected:?}");
        assert_eq!(shown(operator.call(request).await.unwrap()), expected);
    }
    let filter = Some(FailedRecordFilter { group: queues::QUEUE.into(), ..Default::default() });
    let failed = ListFailedRecordsRequest { filter, ..Default::default() };
    assert_eq!(operator.call(failed).await.unwrap().records.len(), 1);
    wait_for("the lag in the list", async || {
        let listed = operator.call(ListGroupsRequest::default()).await.unwrap().groups;
        listed.iter().any(|group| group.name == "readers" && group.lag == Some(60))
    })
    .await;
}

#[apply(simulated)]
async fn two_clusters_with_their_own_definitions_refuse_to_pair() {
    let mut clusters = [Cluster::start(1).await, Cluster::start(1).await];
    for side in 0..2 {
        clusters[side].create_topic(1, 1).await;
        clusters[side].node(1).config.standby_peer = clusters[1 - side].servers();
        kill(&mut clusters[side]);
        clusters[side].start_all().await;
    }
    sleep(SETTLE_TIME).await;
    for cluster in &clusters {
        let pair = describe(&cluster.client()).await.unwrap();
        assert_eq!(pair.state(), StandbyState::Stopped, "{pair:?}");
        assert!(is_serving(cluster).await);
    }
}

#[apply(simulated)]
async fn a_detached_standby_and_its_primary_both_serve() {
    let mut pair = Pair::start(1).await;
    pair.operator().call(DetachStandbyRequest {}).await.unwrap();
    sleep(SETTLE_TIME).await;
    for cluster in &mut pair.clusters {
        kill(cluster);
        cluster.start_all().await;
    }
    for (cluster, value) in pair.clusters.iter().zip([100, 200]) {
        produce(&cluster.client(), TOPIC, value..value + 1).await;
        sleep(SETTLE_TIME).await;
        assert_eq!(values(&cluster.client(), TOPIC).await[99..], [99, value]);
    }
}

#[apply(simulated)]
async fn a_link_follows_the_primary_of_a_pair() {
    let mut pair = Pair::start(1).await;
    let client = pair.client();
    let mut third = Cluster::start(1).await;
    let mirror = third.client();
    create_queue(&client, "jobs").await;
    create_group_of(&client, "near", &["jobs"]).await;
    let servers = pair.clusters.each_ref().map(Cluster::servers).concat();
    let link = CreateLinkRequest { servers, ..link_to(pair.primary(), &["*"]) };
    mirror.create_link(link).await.unwrap();
    wait_for_link(&mirror, "not copied", |link| link.partitions.len() == 2).await;
    create_group_of(&mirror, "far", &["jobs"]).await;
    produce(&client, "jobs", 0..2).await;
    commit(&client, "near", "jobs", 2).await;

    pair.switch_over().await;
    produce(&client, TOPIC, 100..200).await;
    wait_for_link(&mirror, "not followed", has_state(TOPIC, MirrorState::Live, 200)).await;
    pair.settle().await;
    kill(pair.primary());
    pair.fail_over().await;
    produce(&client, TOPIC, 200..300).await;
    let end = SKIP_OFFSETS + 300;
    wait_for_link(&mirror, "not followed", has_state(TOPIC, MirrorState::Live, end)).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(log_start(&mirror, "jobs").await, 0, "a group of the mirror needs the records");

    // A link that knows only the lost cluster needs new addresses.
    for side in [0, 1, 0] {
        let servers = pair.clusters[side].servers();
        let alter =
            AlterLinkRequest { name: LINK.into(), servers: servers.clone(), ..Default::default() };
        assert_eq!(
            mirror.alter_link(alter).await.ok().map(|link| link.servers),
            (side == 0).then_some(servers)
        );
    }

    let refused = client.create_link(link_to(&third, &["*"])).await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::FailedPrecondition, "a pair holds no mirrors");
    kill(&mut third);
}
