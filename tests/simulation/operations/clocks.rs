//! Nodes with wrong wall clocks.

use std::time::{Duration, SystemTime};

use quipu::client::{Client, OffsetSpec};
use quipu::proto::v1::consume_request::Message as Request;
use quipu::proto::v1::consume_response::Message as Response;
use quipu::proto::v1::{self as api, CreateTopicRequest, FindProblemsRequest};
use quipu_testing::load::TOPIC;
use quipu_testing::queues::send_one;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::{Load, http1, leader, wait_for};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::kernel;
use crate::operations::retention::wait_for_retention;

const NODES: u64 = 3;
const WRONG: u64 = 2;
const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Restarts nodes whose clocks are then wrong by so many seconds.
async fn restart(cluster: &mut Cluster, ids: &[u64], seconds: i64) {
    for id in ids {
        cluster.node(*id).stop().await;
        kernel::set_clock_offset(cluster.node(*id).host, seconds * 1_000);
    }
    cluster.start_all().await;
}

async fn create_topic_with_weekly_retention(client: &Client, replicas: u32) {
    let request = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: replicas,
        config: [("retention_ms".to_owned(), "7days".to_owned())].into(),
        ..CreateTopicRequest::default()
    };
    client.create_topic(request).await.unwrap();
}

#[apply(simulated)]
async fn a_clock_that_is_a_month_ahead_deletes_no_records() {
    let mut cluster = Cluster::start(NODES).await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 3).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    restart(&mut cluster, &[2], 30 * DAY_SECONDS).await;
    // The node may reject leadership. If it becomes leader, it must not delete records.
    let _ = client.transfer_leadership(TOPIC, 0, 2).await;
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}

/// The leader writes the time of the other nodes. Its own would make all records old when the other
/// clocks are wrong, too.
#[apply(simulated)]
async fn a_leader_whose_clock_is_late_makes_no_records_old() {
    let mut cluster = Cluster::start(NODES).await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 3).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    restart(&mut cluster, &[WRONG], -300 * DAY_SECONDS).await;
    wait_for("the node with the wrong clock to lead", async || {
        let _ = client.transfer_leadership(TOPIC, 0, WRONG).await;
        (client.describe_topic(TOPIC).await.ok()?.partitions[0].leader_id == WRONG).then_some(())
    })
    .await;
    load.progress(50).await;
    restart(&mut cluster, &[1, 2, 3], -100 * DAY_SECONDS).await;
    load.progress(50).await;
    let sent = load.stop().await;
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}

/// Nothing but the clock itself tells that the clock of a single node is wrong.
#[apply(simulated)]
async fn a_single_node_that_starts_with_a_wrong_clock_deletes_no_records() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 1).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    restart(&mut cluster, &[1], 400 * DAY_SECONDS).await;
    wait_for("the jump of the clock in the metadata", async || {
        cluster.wait_until_seen_by(1).await.retention_delay_ms > 0
    })
    .await;
    let found = format!("{:?}", client.call(FindProblemsRequest::default()).await.unwrap());
    assert!(found.contains("longer than configured"), "{found}");
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}

#[apply(simulated)]
async fn records_with_impossibly_old_times_do_not_expire_at_once() {
    let mut cluster = Cluster::start(NODES).await;
    let all = [1, 2, 3];
    restart(&mut cluster, &all, -50 * 365 * DAY_SECONDS).await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 3).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    restart(&mut cluster, &all, 0).await;
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}

#[apply(simulated)]
async fn records_from_the_future_do_not_change_the_times_of_later_records() {
    let mut cluster = Cluster::start(NODES).await;
    cluster.create_topic(1, 3).await;
    let all = [1, 2, 3];
    restart(&mut cluster, &all, 400 * DAY_SECONDS).await;
    let client = cluster.client();
    produce(&client).await;
    restart(&mut cluster, &all, 0).await;
    let corrected = produce(&client).await;
    sleep(Duration::from_millis(2)).await;
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let now_ms = since_1970.as_millis() as i64;
    let end = produce(&client).await;
    let found = client.list_offsets(TOPIC, vec![0], OffsetSpec::TimeMs(now_ms)).await.unwrap();
    assert!(found[0].offset == corrected && end > corrected, "{found:?}");
}

#[apply(simulated)]
async fn a_record_from_a_fast_clock_does_not_remain_the_newest() {
    let mut cluster = Cluster::start(NODES).await;
    cluster.create_topic(1, 3).await;
    let client = cluster.client();
    for (ahead_seconds, value) in [(2 * 60 * 60, "stale"), (0, "current")] {
        restart(&mut cluster, &[1, 2, 3], ahead_seconds).await;
        produce(&client).await;
        send_one(&client, TOPIC, "price", value, Duration::ZERO).await;
    }
    sleep(Duration::from_secs(1)).await;
    let path = format!("/topics/{TOPIC}?last=1&contains=price");
    let body = http1::get(cluster.node(1).address(), &path).await.body;
    assert!(body.contains("current"), "{body}");
}

#[apply(simulated)]
async fn a_record_from_a_fast_clock_does_not_end_a_read_early() {
    let mut cluster = Cluster::start(NODES).await;
    cluster.create_topic(1, 3).await;
    let client = cluster.client();
    let all = [1, 2, 3];
    restart(&mut cluster, &all, 2 * 60 * 60).await;
    produce(&client).await;
    restart(&mut cluster, &all, 0).await;
    let expected = produce(&client).await;
    sleep(Duration::from_secs(1)).await;
    let at = |spec| Some(api::OffsetSpec::from(spec));
    let assign = api::ConsumeAssign {
        topic: TOPIC.to_owned(),
        start: at(OffsetSpec::Earliest),
        end: at(OffsetSpec::TimeMs(quipu_protocol::types::now_ms())),
        ..Default::default()
    };
    // A day later, the wrong time no longer lies in the future.
    restart(&mut cluster, &all, DAY_SECONDS).await;
    produce(&client).await;
    let request = api::ConsumeRequest { message: Some(Request::Assign(assign)) };
    for id in all {
        let mut log =
            LogServiceClient::new(quipu_testing::tls::channel(cluster.node(id).address()));
        let stream = log.consume(tokio_stream::once(request.clone())).await.unwrap();
        let first = stream.into_inner().message().await.unwrap().unwrap().message;
        let Some(Response::Assigned(assigned)) = first else { panic!("{first:?}") };
        assert_eq!(assigned.assignments[0].end_offset, Some(expected));
    }
}

/// Produces records and returns the log end offset.
async fn produce(client: &Client) -> u64 {
    let mut load = Load::start(client).await;
    load.progress(1).await;
    load.stop().await;
    client.list_offsets(TOPIC, vec![0], OffsetSpec::Latest).await.unwrap()[0].offset
}

#[apply(simulated)]
async fn the_first_records_are_not_old_although_no_two_clocks_agree() {
    let cluster = Cluster::start(NODES).await;
    let client = cluster.client();
    create_topic_with_weekly_retention(&client, 3).await;
    let set_clocks = async |days: i64| {
        for node in cluster.running() {
            kernel::set_clock_offset(node.host, -days * node.id as i64 * DAY_SECONDS * 1_000);
        }
        // The nodes compare their clocks every second.
        sleep(Duration::from_secs(3)).await;
    };
    set_clocks(0).await;
    set_clocks(100).await;
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    set_clocks(0).await;
    wait_for_retention(&client, leader(&client, TOPIC, 0).await).await;
    sent.expect_all(&client).await;
}
