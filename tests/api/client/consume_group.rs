//! The group consumer while partitions move and streams break. It commits only processed records.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quipu::client::{
    Client, ClientConfig, Commit, Error, ErrorReason, GroupConsumer, GroupConsumerConfig,
    GroupEvent, LostReason, Rebalance, Record, TopicPartition,
};
use quipu::proto::v1 as api;
use quipu::proto::v1::consume_request::Message as ToServer;
use quipu::proto::v1::consume_response::Message as ToClient;
use quipu_testing::fake::TOPIC;
use quipu_testing::fake::groups::{GROUP, GroupCluster, Session, assignment, joined};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(10);

fn manual() -> GroupConsumerConfig {
    GroupConsumerConfig { commit: Commit::Manual, ..GroupConsumerConfig::new(GROUP) }
}

fn auto() -> GroupConsumerConfig {
    let commit = Commit::Auto(Duration::from_millis(20));
    GroupConsumerConfig { commit, ..GroupConsumerConfig::new(GROUP) }
}

fn partition(partition: u32) -> TopicPartition {
    TopicPartition { topic: TOPIC.into(), partition }
}

async fn next(consumer: &mut GroupConsumer) -> GroupEvent {
    timeout(TIMEOUT, consumer.next()).await.expect("timeout while waiting for an event").unwrap()
}

async fn next_record(consumer: &mut GroupConsumer) -> Record {
    match next(consumer).await {
        GroupEvent::Record(record) => record,
        other => panic!("expected a record, got {other:?}"),
    }
}

/// Waits for an assignment. Returns the partitions and their start offsets.
async fn next_assigned(consumer: &mut GroupConsumer) -> Vec<(u32, u64)> {
    let event = next(consumer).await;
    // Until then, the application could choose other offsets.
    consumer.mark_processed();
    match event {
        GroupEvent::Assigned(assigned) => {
            assigned.iter().map(|assigned| (assigned.partition, assigned.next_offset)).collect()
        }
        other => panic!("expected an assignment, got {other:?}"),
    }
}

async fn next_lost(consumer: &mut GroupConsumer) -> (Vec<TopicPartition>, LostReason) {
    match next(consumer).await {
        GroupEvent::Lost(lost) => (lost.partitions, lost.reason),
        other => panic!("expected a loss, got {other:?}"),
    }
}

async fn expect_nothing(consumer: &mut GroupConsumer) {
    if let Ok(event) = timeout(Duration::from_millis(300), consumer.next()).await {
        panic!("unexpected event {event:?}");
    }
}

/// Starts a member with partition 0, from offset 0.
async fn member(
    cluster: &mut GroupCluster,
    config: GroupConsumerConfig,
) -> (GroupConsumer, Session) {
    let mut consumer = cluster.consumer(config);
    let assigned = async {
        let session = cluster.session().await;
        session.join(vec![assignment(1, 0, 0)]).await;
        session
    };
    let (event, session) = tokio::join!(next_assigned(&mut consumer), assigned);
    assert_eq!(event, [(0, 0)]);
    (consumer, session)
}

/// Returns the positions that the member sent when it joined.
fn positions(session: &Session) -> Vec<(u32, u64, u64)> {
    let position = |at: &api::ResumePosition| (at.partition, at.generation, at.next_offset);
    session.join.positions.iter().map(position).collect()
}

fn resumed(number: u64, partition: u32, next_offset: u64) -> api::Assignment {
    api::Assignment { resumed: true, ..assignment(number, partition, next_offset) }
}

#[tokio::test]
async fn only_processed_records_are_committed_automatically() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, auto()).await;
    session.send_records(1, 0..3).await;
    let record = next_record(&mut consumer).await;
    assert_eq!((&*record.topic, record.offset, record.leader_epoch), (TOPIC, 0, 3));
    session.expect_no_request().await;
    next_record(&mut consumer).await;
    let commit = session.next_commit().await;
    let [offset] = commit.offsets.as_slice() else { panic!("{commit:?}") };
    assert_eq!((offset.assignment_id, offset.next_offset, offset.leader_epoch), (1, 1, 3));
    session.respond_to_commit(&commit, &[]).await;
    session.expect_no_request().await;
    consumer.mark_processed();
    assert_eq!(session.accept_commit().await, (1, 2));
}

#[tokio::test]
async fn a_consumer_continues_at_its_position_through_another_node() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..10).await;
    session.send_records(1, 10..20).await;
    for offset in 0..3 {
        assert_eq!(next_record(&mut consumer).await.offset, offset);
    }
    let node = session.node;
    session.fail(ErrorReason::LeaderNotAvailable).await;
    let session = cluster.session().await;
    assert_ne!(session.node, node);
    assert_eq!((session.join.member_id.as_str(), positions(&session)), ("m1", vec![(0, 1, 20)]));
    assert!(session.join.credit_bytes < 8 << 20, "buffered records must use credit");
    session.join(vec![resumed(7, 0, 20)]).await;
    session.send_records(7, 20..25).await;
    for offset in 3..25 {
        assert_eq!(next_record(&mut consumer).await.offset, offset);
    }
    expect_nothing(&mut consumer).await;
}

#[tokio::test]
async fn buffered_records_are_dropped_if_another_member_had_the_partition() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..20).await;
    next_record(&mut consumer).await;
    session.fail(ErrorReason::LeaderNotAvailable).await;
    let session = cluster.session().await;
    session.join(vec![assignment(7, 0, 5)]).await;
    session.send_records(7, 5..7).await;
    // Some records may be returned before the loss is known.
    let lost = loop {
        match next(&mut consumer).await {
            GroupEvent::Record(record) => assert!(record.offset < 20),
            GroupEvent::Lost(lost) => break lost,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((lost.partitions, lost.reason), (vec![partition(0)], LostReason::Reassigned));
    assert_eq!(next_assigned(&mut consumer).await, [(0, 5)]);
    assert_eq!(next_record(&mut consumer).await.offset, 5);
    assert_eq!(next_record(&mut consumer).await.offset, 6);
}

#[tokio::test]
async fn a_partition_that_is_not_assigned_again_is_lost() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, manual()).await;
    session.assign(vec![assignment(2, 1, 0)]).await;
    assert_eq!(next_assigned(&mut consumer).await, [(1, 0)]);
    session.fail(ErrorReason::LeaderNotAvailable).await;
    let session = cluster.session().await;
    assert_eq!(positions(&session), [(0, 1, 0), (1, 2, 0)]);
    let session_timeout_ms = 1500;
    let heartbeat_interval_ms = 1000;
    let times = api::ConsumeJoined { session_timeout_ms, heartbeat_interval_ms, ..joined() };
    session.send(ToClient::Joined(times)).await;
    session.assign(vec![resumed(9, 1, 0)]).await;
    assert_eq!(next_lost(&mut consumer).await, (vec![partition(0)], LostReason::Reassigned));
    assert_eq!(consumer.assignments(), [partition(1)]);
}

#[tokio::test]
async fn commits_complete_before_a_revoked_partition_is_released() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..10).await;
    for _ in 0..4 {
        next_record(&mut consumer).await;
    }
    session.revoke(1, 60_000).await;
    let event = loop {
        // The revocation may not have arrived yet.
        match next(&mut consumer).await {
            GroupEvent::Record(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            other => break other,
        }
    };
    assert!(matches!(&event, GroupEvent::Revoked(revoked) if revoked.partitions == [partition(0)]));
    let at = partition(0);
    let committing = consumer.commit_offset(&at, 4, "manual");
    let answered = async {
        let commit = session.next_commit().await;
        assert_eq!((commit.offsets[0].next_offset, &*commit.offsets[0].metadata), (4, "manual"));
        session.expect_no_request().await;
        session.respond_to_commit(&commit, &[]).await;
        session
    };
    let (committed, mut session) = tokio::join!(committing, answered);
    committed.unwrap();
    session.expect_no_request().await;
    expect_nothing(&mut consumer).await;
    let request = session.next_request().await;
    assert!(
        matches!(&request, Some(ToServer::RevokeAck(r)) if r.assignment_ids == [1]),
        "{request:?}"
    );
    assert_eq!(consumer.assignments(), []);
}

#[tokio::test]
async fn processed_records_are_committed_when_a_partition_is_revoked() {
    let mut cluster = GroupCluster::start().await;
    let commit = Commit::Auto(Duration::from_secs(3600));
    let config = GroupConsumerConfig { commit, ..auto() };
    let (mut consumer, mut session) = member(&mut cluster, config).await;
    session.send_records(1, 0..2).await;
    next_record(&mut consumer).await;
    next_record(&mut consumer).await;
    session.revoke(1, 60_000).await;
    assert!(matches!(next(&mut consumer).await, GroupEvent::Revoked(_)));
    session.expect_no_request().await;
    expect_nothing(&mut consumer).await;
    let commit = session.next_commit().await;
    assert_eq!(commit.offsets[0].next_offset, 2);
    session.expect_no_request().await;
    session.respond_to_commit(&commit, &[]).await;
    assert!(matches!(session.next_request().await, Some(ToServer::RevokeAck(_))));
}

#[tokio::test]
async fn a_revoked_partition_is_released_before_its_deadline() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..2).await;
    next_record(&mut consumer).await;
    let revoked = Instant::now();
    session.revoke(1, 1000).await;
    assert!(matches!(session.next_request().await, Some(ToServer::RevokeAck(_))));
    assert!(revoked.elapsed() >= Duration::from_millis(800), "{:?}", revoked.elapsed());
    let lost = (vec![partition(0)], LostReason::Timeout);
    assert_eq!(next_lost(&mut consumer).await, lost);
    let error = consumer.commit_offset(&partition(0), 1, "").await.unwrap_err();
    assert_eq!(error.reason(), ErrorReason::PartitionNotAssigned);
    expect_nothing(&mut consumer).await;
}

#[tokio::test]
async fn a_lost_partition_returns_no_more_records() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, auto()).await;
    session.send_records(1, 0..10).await;
    next_record(&mut consumer).await;
    let assignments = vec![1];
    let reason = LostReason::Reset.into();
    session.send(ToClient::Lost(api::ConsumeLost { assignment_ids: assignments, reason })).await;
    session.assign(vec![assignment(2, 0, 3)]).await;
    session.send_records(2, 3..4).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(next_lost(&mut consumer).await, (vec![partition(0)], LostReason::Reset));
    assert_eq!(next_assigned(&mut consumer).await, [(0, 3)]);
    assert_eq!(next_record(&mut consumer).await.offset, 3);
}

#[tokio::test]
async fn gaps_are_reported_in_order() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, auto()).await;
    session.send_records(1, 0..1).await;
    let gap =
        api::ConsumeGap { assignment_id: 1, from_offset: 1, to_offset: 50, ..Default::default() };
    session.send(ToClient::Gap(gap)).await;
    session.send_records(1, 50..51).await;
    assert_eq!(next_record(&mut consumer).await.offset, 0);
    let event = next(&mut consumer).await;
    assert!(matches!(&event, GroupEvent::Gap(gap) if gap.to_offset == 50), "{event:?}");
    assert_eq!(next_record(&mut consumer).await.offset, 50);
    let mut committed = 0;
    while committed < 50 {
        committed = session.accept_commit().await.1;
    }
    assert_eq!(committed, 50, "the gap must count as processed");
}

#[tokio::test]
async fn a_member_moves_from_a_draining_node_with_the_same_id() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, manual()).await;
    let node = session.node;
    session.fail(ErrorReason::NodeDraining).await;
    let next = cluster.session().await;
    assert_ne!(next.node, node);
    assert_eq!(next.join.member_id, "m1");
    next.join(vec![resumed(1, 0, 0)]).await;
    next.send_records(1, 0..1).await;
    assert_eq!(next_record(&mut consumer).await.offset, 0);
}

#[tokio::test]
async fn other_nodes_are_discovered_through_the_first_one() {
    let mut cluster = GroupCluster::start().await;
    let config = ClientConfig::new([cluster.fake.addresses[0].to_string()]);
    let mut consumer = Client::new(config).unwrap().group_consumer(manual());
    let waiting = tokio::spawn(async move { while consumer.next().await.is_ok() {} });
    let session = cluster.session().await;
    session.join(vec![assignment(1, 0, 0)]).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let node = session.node;
    session.fail(ErrorReason::NodeDraining).await;
    assert_eq!((node, cluster.session().await.node), (1, 2));
    waiting.abort();
}

#[tokio::test]
async fn a_member_with_a_fenced_instance_id_does_not_rejoin() {
    let mut cluster = GroupCluster::start().await;
    let config = GroupConsumerConfig { instance: Some("till-1".into()), ..manual() };
    let (mut consumer, session) = member(&mut cluster, config).await;
    assert_eq!(session.join.instance_id, "till-1");
    session.fail(ErrorReason::FencedInstanceId).await;
    assert_eq!(next_lost(&mut consumer).await.1, LostReason::Reassigned);
    for _ in 0..2 {
        let error = timeout(TIMEOUT, consumer.next()).await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Fenced(_)), "{error}");
    }
    cluster.no_session().await;
}

#[tokio::test]
async fn a_member_whose_session_has_expired_joins_as_a_new_one() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, manual()).await;
    session.fail(ErrorReason::SessionExpired).await;
    assert_eq!(next_lost(&mut consumer).await, (vec![partition(0)], LostReason::Reassigned));
    let session = cluster.session().await;
    assert_eq!((session.join.member_id.as_str(), positions(&session)), ("", vec![]));
}

#[tokio::test]
async fn a_member_that_gets_another_id_has_lost_its_partitions() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, manual()).await;
    session.fail(ErrorReason::NodeDraining).await;
    let session = cluster.session().await;
    let joined = api::ConsumeJoined {
        member_id: "m2".to_owned(),
        session_timeout_ms: 60_000,
        heartbeat_interval_ms: 20_000,
        ..Default::default()
    };
    session.send(ToClient::Joined(joined)).await;
    assert_eq!(next_lost(&mut consumer).await, (vec![partition(0)], LostReason::Reassigned));
}

#[tokio::test]
async fn an_unknown_group_cannot_be_joined() {
    let mut cluster = GroupCluster::start().await;
    let mut consumer = cluster.consumer(manual());
    let reject = async { cluster.session().await.fail(ErrorReason::UnknownGroup).await };
    let (event, ()) = tokio::join!(consumer.next(), reject);
    let error = event.unwrap_err();
    assert!(matches!(error, Error::NotFound(_)), "{error}");
    cluster.no_session().await;
}

#[tokio::test]
async fn credit_is_returned_when_records_are_consumed() {
    let mut cluster = GroupCluster::start().await;
    let config = GroupConsumerConfig { credit_bytes: 64 << 10, ..manual() };
    let (mut consumer, mut session) = member(&mut cluster, config).await;
    assert_eq!(session.join.credit_bytes, 64 << 10);
    let costs = [session.send_records(1, 0..10).await, session.send_records(1, 10..20).await];
    for _ in 0..9 {
        next_record(&mut consumer).await;
    }
    session.expect_no_request().await;
    assert_eq!(session.credit_bytes, 0);
    next_record(&mut consumer).await;
    session.expect_no_request().await;
    assert_eq!(session.credit_bytes, costs[0]);
    session.revoke(1, 60_000).await;
    session.expect_no_request().await;
    assert_eq!(
        session.credit_bytes,
        costs.iter().sum::<u32>(),
        "dropped records must return credit"
    );
}

#[tokio::test]
async fn each_partition_has_its_own_commit_result() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, manual()).await;
    session.assign(vec![assignment(2, 1, 0)]).await;
    next_assigned(&mut consumer).await;
    session.send_records(1, 0..1).await;
    session.send_records(2, 0..1).await;
    let records = [next_record(&mut consumer).await, next_record(&mut consumer).await];
    let mut started = Vec::new();
    for record in &records {
        started.push(consumer.commit_async(record).await.unwrap());
    }
    let mut answered = 0;
    while answered < 2 {
        let commit = session.next_commit().await;
        answered += commit.offsets.len();
        session.respond_to_commit(&commit, &[(2, ErrorReason::IllegalGeneration)]).await;
    }
    let rejected = started.pop().unwrap().await.unwrap_err();
    assert!(matches!(rejected, Error::FailedPrecondition(_)), "{rejected}");
    started.pop().unwrap().await.unwrap();
    let beyond = consumer.commit_offset(&partition(0), 2, "").await.unwrap_err();
    assert!(matches!(beyond, Error::InvalidRequest(_)), "{beyond}");
}

#[tokio::test]
async fn a_failed_commit_is_retried_even_on_a_new_stream() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..1).await;
    let record = next_record(&mut consumer).await;
    let committing = consumer.commit_async(&record).await.unwrap();
    let commit = session.next_commit().await;
    session.respond_to_commit(&commit, &[(1, ErrorReason::LeaderNotAvailable)]).await;
    let again = session.next_commit().await;
    assert_eq!(again.offsets, commit.offsets);
    session.fail(ErrorReason::LeaderNotAvailable).await;
    let mut session = cluster.session().await;
    session.join(vec![resumed(9, 0, 1)]).await;
    assert_eq!(session.accept_commit().await, (9, 1));
    committing.await.unwrap();
}

#[tokio::test]
async fn partitions_resume_independently() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, manual()).await;
    session.assign(vec![assignment(2, 1, 0)]).await;
    assert_eq!(next_assigned(&mut consumer).await, [(1, 0)]);
    session.send_records(2, 0..1).await;
    session.send_records(1, 0..1).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    session.fail(ErrorReason::LeaderNotAvailable).await;
    let session = cluster.session().await;
    session.join(vec![resumed(8, 0, 1)]).await;
    session.send_records(8, 1..2).await;
    session.assign(vec![resumed(9, 1, 1)]).await;
    session.send_records(9, 1..2).await;
    let mut delivered = Vec::new();
    for _ in 0..4 {
        let record = next_record(&mut consumer).await;
        delivered.push((record.partition, record.offset));
    }
    assert_eq!(delivered, [(1, 0), (0, 0), (0, 1), (1, 1)]);
}

#[tokio::test]
async fn a_member_sends_heartbeats_and_leaves_a_silent_server() {
    let mut cluster = GroupCluster::start().await;
    let mut consumer = cluster.consumer(manual());
    let waiting = tokio::spawn(async move { consumer.next().await });
    let mut session = cluster.session().await;
    let heartbeat_interval_ms = 200;
    session.send(ToClient::Joined(api::ConsumeJoined { heartbeat_interval_ms, ..joined() })).await;
    session.assign(vec![]).await;
    let silent = Instant::now();
    assert_eq!(session.next_request().await, None, "the member must end the stream");
    assert!(silent.elapsed() >= Duration::from_millis(400), "{:?}", silent.elapsed());
    assert!(session.heartbeats >= 1, "{} heartbeats", session.heartbeats);
    assert_eq!(cluster.session().await.join.member_id, "m1");
    waiting.abort();
}

#[tokio::test]
async fn a_paused_partition_does_not_block_others() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, manual()).await;
    session.assign(vec![assignment(2, 1, 0)]).await;
    next_assigned(&mut consumer).await;
    session.send_records(1, 0..2).await;
    next_record(&mut consumer).await;
    consumer.pause(&partition(0)).unwrap();
    let request = session.next_request().await;
    assert!(
        matches!(&request, Some(ToServer::Pause(pause)) if pause.assignment_ids == [1]),
        "{request:?}"
    );
    session.send_records(2, 0..1).await;
    assert_eq!(next_record(&mut consumer).await.partition, 1);
    session.fail(ErrorReason::LeaderNotAvailable).await;
    let mut session = cluster.session().await;
    session.join(vec![resumed(5, 0, 2), resumed(6, 1, 1)]).await;
    let request = session.next_request().await;
    assert!(
        matches!(&request, Some(ToServer::Pause(pause)) if pause.assignment_ids == [5]),
        "{request:?}"
    );
    expect_nothing(&mut consumer).await;
    consumer.resume(&partition(0)).unwrap();
    assert!(matches!(session.next_request().await, Some(ToServer::Resume(_))));
    let record = next_record(&mut consumer).await;
    assert_eq!((record.partition, record.offset), (0, 1));
}

#[tokio::test]
async fn close_commits_and_leaves_unless_the_member_is_static() {
    for instance in [None, Some("till-1".to_owned())] {
        let mut cluster = GroupCluster::start().await;
        let commit = Commit::Auto(Duration::from_secs(3600));
        let config = GroupConsumerConfig { instance: instance.clone(), commit, ..auto() };
        let (mut consumer, mut session) = member(&mut cluster, config).await;
        session.send_records(1, 0..3).await;
        next_record(&mut consumer).await;
        next_record(&mut consumer).await;
        let server = async {
            assert_eq!(session.accept_commit().await, (1, 1), "the second record is not processed");
            let last = session.next_request().await;
            drop(session);
            last
        };
        let (closed, last) = tokio::join!(consumer.close(), server);
        closed.unwrap();
        assert_eq!(matches!(last, Some(ToServer::Leave(_))), instance.is_none(), "{last:?}");
        cluster.no_session().await;
    }
}

#[tokio::test]
async fn an_unanswered_commit_of_a_lost_partition_does_not_delay_closing() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..1).await;
    let record = next_record(&mut consumer).await;
    let committing = consumer.commit_async(&record).await.unwrap();
    session.next_commit().await;
    session.revoke(1, 60_000).await;
    session.fail(ErrorReason::NodeDraining).await;
    committing.await.unwrap_err();
    cluster.session().await.join(Vec::new()).await;
    consumer.close().await.unwrap();
}

#[tokio::test]
async fn a_member_that_stops_processing_leaves_and_rejoins_as_a_new_one() {
    let mut cluster = GroupCluster::start().await;
    let processing_timeout = Some(Duration::from_millis(300));
    let (mut consumer, mut session) =
        member(&mut cluster, GroupConsumerConfig { processing_timeout, ..auto() }).await;
    session.send_records(1, 0..2).await;
    next_record(&mut consumer).await;
    assert_eq!(session.next_request().await, Some(ToServer::Leave(api::ConsumeLeave {})));
    drop(session);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(next_lost(&mut consumer).await, (vec![partition(0)], LostReason::Timeout));
    cluster.no_session().await;
    let waiting = tokio::spawn(async move { consumer.next().await });
    assert_eq!(cluster.session().await.join.member_id, "");
    waiting.abort();
}

#[tokio::test]
async fn a_rebalance_callback_replaces_events_and_can_commit() {
    let mut cluster = GroupCluster::start().await;
    let mut consumer = cluster.consumer(manual());
    let events = Arc::new(Mutex::new(Vec::new()));
    let log = events.clone();
    consumer.on_rebalance(move |rebalance| match rebalance {
        Rebalance::Assigned(assigned) => log.lock().unwrap().push(format!("+{}", assigned.len())),
        Rebalance::Revoked(revoking) => {
            let [at] = revoking.partitions() else { panic!("{revoking:?}") };
            revoking.commit(at, 1, "state").unwrap();
            log.lock().unwrap().push(format!("-{at}"));
        }
        Rebalance::Lost(lost) => log.lock().unwrap().push(format!("!{:?}", lost.reason)),
    });
    let waiting = tokio::spawn(async move {
        let record = next_record(&mut consumer).await;
        (record.offset, timeout(Duration::from_secs(2), consumer.next()).await.is_err())
    });
    let mut session = cluster.session().await;
    session.join(vec![assignment(1, 0, 0)]).await;
    session.send_records(1, 0..1).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    session.revoke(1, 60_000).await;
    assert_eq!(session.accept_commit().await, (1, 1));
    assert!(matches!(session.next_request().await, Some(ToServer::RevokeAck(_))));
    assert_eq!(waiting.await.unwrap(), (0, true));
    assert_eq!(*events.lock().unwrap(), ["+1", "-orders/0"]);
}

#[tokio::test]
async fn a_commit_that_has_failed_can_be_repeated() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..1).await;
    next_record(&mut consumer).await;
    consumer.mark_processed();
    let refuse = async {
        let commit = session.next_commit().await;
        session.respond_to_commit(&commit, &[(1, ErrorReason::LimitReached)]).await;
    };
    let (failed, ()) = tokio::join!(consumer.commit_processed(), refuse);
    failed.unwrap_err();
    let (repeated, offset) = tokio::join!(consumer.commit_processed(), session.accept_commit());
    repeated.unwrap();
    assert_eq!(offset, (1, 1));
}

/// Nothing sends the commit any more.
#[tokio::test]
async fn a_commit_fails_if_a_corrupt_batch_ends_the_stream() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, mut session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..1).await;
    let record = next_record(&mut consumer).await;
    let committing = consumer.commit_async(&record).await.unwrap();
    session.next_commit().await;
    let batch = api::StoredBatch {
        base_offset: 1,
        record_count: 1,
        batch: vec![1].into(),
        ..api::StoredBatch::default()
    };
    let data = api::ConsumeData {
        assignment_id: 1,
        batches: vec![batch],
        next_offset: 2,
        ..api::ConsumeData::default()
    };
    session.send(ToClient::Data(data)).await;
    timeout(TIMEOUT, committing).await.expect("the commit has an outcome").unwrap_err();
}

#[tokio::test]
async fn an_incomplete_batch_is_returned_although_each_call_is_cancelled_before_its_time() {
    let mut cluster = GroupCluster::start().await;
    let (mut consumer, session) = member(&mut cluster, manual()).await;
    session.send_records(1, 0..2).await;
    let poll = async {
        loop {
            let batch = consumer.next_batch(10, Duration::from_millis(300));
            if let Ok(batch) = timeout(Duration::from_millis(10), batch).await {
                break batch.unwrap();
            }
        }
    };
    assert_eq!(timeout(TIMEOUT, poll).await.expect("no batch is returned").len(), 2);
}
