//! Queues: each record is processed by one worker at a time, and finished once.

mod calls;
mod expiry;
mod keyed;
mod options;
mod removal;
mod shared;
mod streams;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use quipu::batch;
use quipu::client::{
    Client, Error, GroupStart, JobOutcome, NewTopic, OffsetSpec, ProducerConfig, ReplyTo,
    WorkerConfig,
};
use quipu::proto::v1::{
    AckRequest, AlterGroupRequest, CommitOffsetsRequest, CreateGroupRequest, CreateTopicRequest,
    Delivery, DropRecordsRequest, ErrorReason, ExtendRequest, FailedRecordFilter, GroupMode,
    ListFailedRecordsRequest, NackRequest, ReceiveRequest, RedriveRecordsRequest,
};
use quipu_testing::queues::{
    QUEUE, TOPIC, ack, create_group, create_topic, next, open, receive, receive_now, reject_one,
    send, send_one, value,
};
use quipu_testing::{TIMEOUT, leader, noise, wait_for};
use tokio::task::JoinHandle;

use crate::cluster::Cluster;

/// Starts nodes with a topic and its queue.
pub async fn start(count: u64, partitions: u32) -> (Cluster, Client) {
    let nodes = Cluster::start(count).await;
    let client = nodes.client();
    create_topic(&client, partitions, count as u32).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    (nodes, client)
}

#[apply(simulated)]
async fn requests_that_do_not_fit_a_queue_change_nothing() {
    let (_nodes, client) = start(1, 1).await;
    create_group(&client, "readers", GroupMode::Ordered).await;
    let of = |group: &str| ReceiveRequest { group: group.to_owned(), ..Default::default() };
    let unknown = client.call(of("missing")).await;
    assert!(matches!(unknown, Err(Error::NotFound(_))), "{unknown:?}");
    let stream = client.call(of("readers")).await;
    assert!(matches!(stream, Err(Error::FailedPrecondition(_))), "{stream:?}");
    for request in [
        ReceiveRequest { max_records: 1_001, ..of(QUEUE) },
        ReceiveRequest { lease_ms: 999, ..of(QUEUE) },
        ReceiveRequest { lease_ms: u64::MAX, ..of(QUEUE) },
    ] {
        let rejected = client.call(request).await;
        assert!(matches!(rejected, Err(Error::InvalidRequest(_))), "{rejected:?}");
    }
    let commit = CommitOffsetsRequest { group: QUEUE.to_owned(), ..Default::default() };
    let commit = client.call(commit).await;
    let Err(Error::FailedPrecondition(commit)) = commit else { panic!("{commit:?}") };
    assert_eq!(commit.reason, ErrorReason::WrongGroupMode);
    let empty = client.call(ReceiveRequest { wait_ms: Some(0), ..of(QUEUE) }).await.unwrap();
    assert!(empty.deliveries.is_empty());

    send(&client, 0..3).await;
    let first = receive(&client, 2, 60_000).await;
    let receipts: Vec<String> = first.iter().map(|delivery| delivery.receipt.clone()).collect();
    let invalid = vec![receipts[0].clone(), "receipt".to_owned()];
    let invalid = client.call(AckRequest { receipts: invalid }).await;
    assert!(matches!(invalid, Err(Error::InvalidRequest(_))), "{invalid:?}");
    let both = NackRequest { postpone: true, dead_letter: true, ..Default::default() };
    let both = client.call(NackRequest { receipts: receipts.clone(), ..both }).await;
    assert!(matches!(both, Err(Error::InvalidRequest(_))), "{both:?}");
    assert_eq!(open(&client).await, (1, 2, 0));

    // The response of the first call was lost.
    let call = ReceiveRequest { call_id: 7, lease_ms: 60_000, ..of(QUEUE) };
    let lost = client.call(call.clone()).await.unwrap().deliveries;
    assert_eq!(client.call(call).await.unwrap().deliveries, lost);
    ack(&client, &lost[0]).await;
    // For a former worker of the record, its lease is lost.
    let finished = vec![lost[0].receipt.clone()];
    let extend = ExtendRequest { receipts: finished.clone(), ..Default::default() };
    assert_eq!(client.call(extend).await.unwrap().lost, finished);

    let extend = ExtendRequest { receipts: receipts.clone(), ..Default::default() };
    assert_eq!(client.call(extend).await.unwrap().lost, [""; 0]);
    let nack =
        NackRequest { receipts: receipts.clone(), retry_after_ms: Some(0), ..Default::default() };
    assert_eq!(client.call(nack).await.unwrap().lost, [""; 0]);
    assert_eq!(receive(&client, 1, 60_000).await[0].attempt, 2);
    let late = client.call(AckRequest { receipts: receipts.clone() }).await.unwrap().lost;
    assert_eq!(late.len(), 1, "the other one was not delivered again");

    let refused = client.delete_group(QUEUE, false).await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::GroupNotEmpty);
    let end = client
        .reset_offsets(QUEUE, vec![], GroupStart::At(OffsetSpec::Latest), true)
        .await
        .unwrap();
    assert_eq!((end[0].old_offset, end[0].new_offset, end[0].unfinished), (3, 3, Some(1)));
    client.delete_group(QUEUE, true).await.unwrap();
    assert_eq!(
        client.call(AckRequest { receipts: receipts.clone() }).await.unwrap().lost,
        receipts
    );
}

#[apply(simulated)]
async fn a_successor_cannot_start_behind_the_unfinished_records_of_a_queue() {
    let (_nodes, client) = start(1, 1).await;
    send(&client, 0..1).await;
    let leased = next(&client, QUEUE).await;
    let successor = CreateGroupRequest {
        name: "successor".to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec![TOPIC.to_owned()],
        start: Some(GroupStart::Group(QUEUE.to_owned()).into()),
        ..Default::default()
    };
    let refused = client.create_group(successor.clone()).await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::FailedPrecondition);
    ack(&client, &leased).await;
    client.create_group(successor).await.unwrap();
}

/// The records of a lost response would otherwise wait until their lease ends, and count as failed.
#[apply(simulated)]
async fn a_repeated_call_gets_its_records_although_other_partitions_have_some() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client();
    create_topic(&client, 6, 2).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    send(&client, 0..100).await;
    for call_id in 1..=20 {
        let call = ReceiveRequest { group: QUEUE.to_owned(), call_id, ..Default::default() };
        let lost = client.call(call.clone()).await.unwrap().deliveries;
        let again = client.call(ReceiveRequest { is_repeated: true, ..call }).await.unwrap();
        assert_eq!(again.deliveries, lost);
    }
}

#[apply(simulated)]
async fn a_repeated_call_without_a_wait_gets_its_records_from_a_new_leader() {
    let (mut nodes, client) = start(3, 1).await;
    send(&client, 0..1).await;
    let call = ReceiveRequest { group: QUEUE.to_owned(), call_id: 7, ..Default::default() };
    let lost = client.call(call.clone()).await.unwrap().deliveries;
    nodes.node(leader(&client, TOPIC, 0).await).kill();
    let again = client.call(ReceiveRequest { repetition: 1, wait_ms: Some(0), ..call }).await;
    assert_eq!((lost.len(), again.unwrap().deliveries), (1, lost));
}

/// No leader lasts as long as the lease, and no other record makes a leader store the time.
#[apply(simulated)]
async fn a_lease_ends_although_the_leader_keeps_changing() {
    let (_nodes, client) = start(3, 1).await;
    send(&client, 0..1).await;
    let started = tokio::time::Instant::now();
    receive(&client, 1, 60_000).await;
    let wait = async {
        let call = ReceiveRequest { group: QUEUE.to_owned(), ..Default::default() };
        while client.call(call.clone()).await.unwrap().deliveries.is_empty() {}
    };
    let change_leaders = async {
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_secs(25)).await;
            let next = leader(&client, TOPIC, 0).await % 3 + 1;
            client.transfer_leadership(TOPIC, 0, next).await.unwrap();
        }
    };
    tokio::select! {
        () = wait => assert!(started.elapsed() >= Duration::from_secs(60)),
        () = change_leaders => panic!("the lease has not ended"),
    }
}

/// Sends and processes large records. A segment has room for 4 of them.
async fn process_three_segments(client: &Client) {
    let large = noise(256 << 10);
    for _ in 0..12 {
        send_one(client, TOPIC, "k", &large, Duration::ZERO).await;
        let job = receive(client, 1, 60_000).await.remove(0);
        ack(client, &job).await;
    }
}

/// They would stay open forever, and fill the queue.
#[apply(simulated)]
async fn dead_letters_end_when_retention_by_size_deletes_them() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    let topic = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: 3,
        config: [("retention.bytes".to_owned(), "1MiB".to_owned())].into(),
        ..CreateTopicRequest::default()
    };
    client.create_topic(topic).await.unwrap();
    create_group(&client, QUEUE, GroupMode::Queue).await;
    send_one(&client, TOPIC, "k", "dead", Duration::ZERO).await;
    reject_one(&client).await;
    let dead =
        async || client.fetch_offsets(QUEUE, vec![]).await.unwrap().remove(0).dead_letters.unwrap();
    assert_eq!(dead().await, 1);
    process_three_segments(&client).await;
    wait_for("the end of the dead letter", async || {
        // A worker looks for records.
        receive_now(&client, QUEUE).await;
        (dead().await == 0).then_some(())
    })
    .await;
}

#[apply(simulated)]
async fn a_worker_keeps_a_record_that_it_has_held_for_most_of_the_lease() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    send(&client, 0..1).await;
    let lease = Duration::from_secs(6);
    let worker = client.worker(WorkerConfig { lease, ..WorkerConfig::new(QUEUE) });
    let job = worker.next().await.unwrap();
    // The worker relies on 9/10 of the lease. So less is left than its usual pause of a third.
    tokio::time::sleep(lease * 6 / 10).await;
    let work = async {
        tokio::time::sleep(lease / 2).await;
        Ok::<_, &str>(())
    };
    assert_eq!(worker.process(&job, work).await.await.unwrap(), JobOutcome::Done);
}

#[apply(simulated)]
async fn hung_work_fails_after_the_processing_timeout_or_a_longer_lease() {
    let (_nodes, client) = start(1, 1).await;
    let default = WorkerConfig::new(QUEUE);
    assert_eq!(default.processing_timeout, Some(Duration::from_mins(30)));
    let lease = Duration::from_secs(6);
    for (timeout, limit) in [(Some(20), Some("20s")), (Some(1), Some("6s")), (None, None)] {
        send(&client, 0..1).await;
        let processing_timeout = timeout.map(Duration::from_secs);
        let worker = client.worker(WorkerConfig { lease, processing_timeout, ..default.clone() });
        let job = worker.next().await.unwrap();
        let work = async {
            tokio::time::sleep(Duration::from_secs(25)).await;
            Ok::<_, &str>(())
        };
        let outcome = worker.process(&job, work).await.await.unwrap();
        worker.close().await.unwrap();
        let Some(limit) = limit else { return assert_eq!(outcome, JobOutcome::Done) };
        assert_eq!(outcome, JobOutcome::Failed);
        let filter = FailedRecordFilter {
            group: QUEUE.to_owned(),
            error: format!("processing timeout of {limit}; raise `processing_timeout`"),
            retrying: true,
            ..Default::default()
        };
        let drop = DropRecordsRequest { filter: Some(filter), ..Default::default() };
        assert_eq!(client.call(drop).await.unwrap().records, 1);
    }
}

#[apply(simulated)]
async fn records_that_were_prefetched_behind_hung_work_go_to_other_workers() {
    let (_nodes, client) = start(1, 1).await;
    send(&client, 0..200).await;
    let worker = client.worker(WorkerConfig::new(QUEUE));
    for _ in 0..50 {
        let job = worker.next().await.unwrap();
        worker.process(&job, async { Ok::<_, &str>(()) }).await.await.unwrap();
    }
    let job = worker.next().await.unwrap();
    assert!(open(&client).await.1 > 1, "the worker prefetches");
    let returned = wait_for("their return", async || (open(&client).await.1 == 1).then_some(()));
    tokio::select! {
        _ = worker.process(&job, std::future::pending::<Result<(), &str>>()) => unreachable!(),
        () = returned => {}
    }
    assert_eq!(next(&client, QUEUE).await.attempt, 1);
}

/// The operator has seen and confirmed the former ones.
#[apply(simulated)]
async fn records_that_fail_after_a_question_are_not_dropped() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    send(&client, 0..3).await;
    reject_one(&client).await;
    reject_one(&client).await;
    let mut filter =
        FailedRecordFilter { group: QUEUE.to_owned(), ..FailedRecordFilter::default() };
    let drop = async |filter: &FailedRecordFilter, validate_only| {
        let filter = Some(filter.clone());
        let request = DropRecordsRequest { filter, validate_only, ..DropRecordsRequest::default() };
        client.call(request).await.unwrap()
    };
    let found = drop(&filter, true).await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    reject_one(&client).await;
    filter.failed_until_ms = Some(found.last_failed_ms);
    assert_eq!((found.records, drop(&filter, false).await.records), (2, 2));
    filter.failed_until_ms = None;
    assert_eq!(drop(&filter, true).await.records, 1);
    // The console selects the records of one row, whose error can be empty.
    filter.exact_error = true;
    assert_eq!(drop(&filter, true).await.records, 0);
    "rejected".clone_into(&mut filter.error);
    assert_eq!(drop(&filter, true).await.records, 1);
}

#[apply(simulated)]
async fn a_partition_without_a_topic_selects_only_the_dead_letters_of_that_partition() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    send(&client, 0..1).await;
    reject_one(&client).await;
    for (partition, dropped) in [(1, 0), (0, 1)] {
        let partition = Some(partition);
        let filter =
            FailedRecordFilter { group: QUEUE.to_owned(), partition, ..Default::default() };
        let request = DropRecordsRequest { filter: Some(filter), ..DropRecordsRequest::default() };
        assert_eq!(client.call(request).await.unwrap().records, dropped);
    }
}

/// One record is a dead letter, one waits for a retry and one for its time.
#[apply(simulated)]
async fn a_few_open_records_do_not_keep_the_log_of_a_topic_that_deletes_consumed_records() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let topic = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: 3,
        config: [("retention".to_owned(), "consumed".to_owned())].into(),
        ..CreateTopicRequest::default()
    };
    client.create_topic(topic).await.unwrap();
    create_group(&client, QUEUE, GroupMode::Queue).await;
    let delay = Duration::from_secs(3_600);
    send_one(&client, TOPIC, "k", "delayed", delay).await;
    send_one(&client, TOPIC, "k", "dead", Duration::ZERO).await;
    send_one(&client, TOPIC, "k", "retry", Duration::ZERO).await;
    for (offset, error) in [(1, "no such customer"), (2, "timeout")] {
        let job = receive(&client, 1, 60_000).await.remove(0);
        assert_eq!(job.offset, offset);
        let nack = NackRequest {
            receipts: vec![job.receipt],
            error: error.to_owned(),
            dead_letter: offset == 1,
            retry_after_ms: Some(12 * 3_600_000),
            ..NackRequest::default()
        };
        client.call(nack).await.unwrap();
    }
    process_three_segments(&client).await;
    let state = async || client.fetch_offsets(QUEUE, vec![]).await.unwrap().remove(0);
    wait_for("the deletion of the log", async || state().await.log_start_offset > 3).await;
    let now = state().await;
    assert_eq!((now.dead_letters, now.retrying, now.delayed), (Some(1), Some(1), Some(1)));

    let leader = leader(&client, TOPIC, 0).await;
    cluster.nodes[leader as usize - 1].stop().await;
    let filter = Some(FailedRecordFilter {
        group: QUEUE.to_owned(),
        retrying: true,
        ..FailedRecordFilter::default()
    });
    let list = ListFailedRecordsRequest {
        filter: filter.clone(),
        with_records: true,
        ..Default::default()
    };
    let listed = client.call(list).await.unwrap().records;
    let listed: Vec<_> =
        listed.into_iter().map(|failed| failed.record.unwrap().value.unwrap()).collect();
    assert_eq!(listed, ["dead", "retry"]);
    let redrive = RedriveRecordsRequest { filter, ..Default::default() };
    assert_eq!(client.call(redrive).await.unwrap().records, 2);
    let mut values = BTreeSet::new();
    while values.len() < 2 {
        for job in receive(&client, 1, 60_000).await {
            values.insert(value(&job).to_owned());
            ack(&client, &job).await;
        }
    }
    assert_eq!(values, ["dead".to_owned(), "retry".to_owned()].into());
}

#[apply(simulated)]
async fn idle_queues_write_nothing() {
    const QUEUES: usize = 20;
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 2, 1).await;
    send(&client, 0..4).await;
    let names: Vec<String> = (0..QUEUES).map(|n| format!("queue-{n}")).collect();
    for name in &names {
        create_group(&client, name, GroupMode::Queue).await;
    }
    let receive_all = async |wait_ms| {
        let receive = async |name: &String| {
            let group = name.clone();
            let request = ReceiveRequest { group, wait_ms: Some(wait_ms), ..Default::default() };
            client.call(request).await.unwrap().deliveries
        };
        let all = futures_util::future::join_all(names.iter().map(receive)).await;
        all.into_iter().flatten().collect::<Vec<_>>()
    };
    for _ in 0..4 {
        let jobs = receive_all(30_000).await;
        assert_eq!(jobs.len(), QUEUES);
        for job in &jobs {
            ack(&client, job).await;
        }
    }
    let last_indexes = || {
        let handles = cluster.nodes[0].engine().registry().handles();
        handles.iter().map(|handle| handle.reader().last_index()).collect::<Vec<_>>()
    };
    let before = last_indexes();
    assert_eq!(receive_all(1_000).await, []);
    assert_eq!(receive_all(0).await, []);
    assert_eq!(last_indexes(), before);
}

/// A new record wakes all workers.
#[apply(simulated)]
async fn only_the_worker_that_gets_a_record_writes_to_the_log() {
    const WORKERS: usize = 20;
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, GroupMode::KeyedQueue).await;
    let received = Cell::new(0);
    let receive = async || {
        // The record can come after the end of a wait.
        while received.get() == 0 {
            let group = QUEUE.to_owned();
            let request = ReceiveRequest { group, wait_ms: Some(2_000), ..Default::default() };
            let count = client.call(request).await.unwrap().deliveries.len();
            received.set(received.get() + count);
        }
    };
    let handle = &cluster.nodes[0].engine().registry().handles()[0];
    let before = handle.reader().last_index();
    let send_late = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        send_one(&client, TOPIC, "key", "value", Duration::ZERO).await;
    };
    let waiting = futures_util::future::join_all((0..WORKERS).map(|_| receive()));
    let both = futures_util::future::join(waiting, send_late);
    tokio::time::timeout(TIMEOUT, both).await.expect("a worker gets the record");
    assert_eq!(received.get(), 1);
    let entries = handle.reader().last_index() - before;
    // Some workers can begin before the first one has the record.
    assert!(entries < 8, "{entries} entries were written for one record");
}

#[apply(simulated)]
async fn delayed_records_come_at_their_time_although_the_leader_dies() {
    let (mut nodes, client) = start(3, 1).await;
    let started = SystemTime::now();
    let delay = Duration::from_secs(6);
    for n in 0..5 {
        send_one(&client, TOPIC, "k", &format!("delayed {n}"), delay).await;
    }
    send_one(&client, TOPIC, "k", "now", Duration::ZERO).await;
    let first = receive(&client, 1, 60_000).await.remove(0);
    assert_eq!((value(&first), first.attempt), ("now", 1));
    ack(&client, &first).await;
    let offsets = client.fetch_offsets(QUEUE, vec![]).await.unwrap();
    assert_eq!((offsets[0].delayed, offsets[0].lag()), (Some(5), 0));
    let leader = leader(&client, TOPIC, 0).await;
    nodes.node(leader).kill();
    let mut received = BTreeSet::new();
    while received.len() < 5 {
        for job in receive(&client, 1, 60_000).await {
            assert!(started.elapsed().unwrap() >= delay, "{} came early", value(&job));
            assert_eq!(job.attempt, 1);
            received.insert(value(&job).to_owned());
            ack(&client, &job).await;
        }
    }
    assert_eq!(open(&client).await, (0, 0, 0));
}

#[apply(simulated)]
async fn a_keyed_queue_delivers_the_records_of_a_key_one_after_the_other() {
    let (_nodes, client) = start(1, 1).await;
    create_group(&client, "keyed", GroupMode::KeyedQueue).await;
    for text in ["a 1", "a 2", "b 1", "a 3", "b 2"] {
        send_one(&client, TOPIC, &text[..1], text, Duration::ZERO).await;
    }
    let a = next(&client, "keyed").await;
    let b = next(&client, "keyed").await;
    assert_eq!((value(&a), value(&b)), ("a 1", "b 1"));
    assert_eq!(receive_now(&client, "keyed").await, None);
    let nack = async |job: &Delivery, delay_ms: u64| {
        let receipts = vec![job.receipt.clone()];
        let nack = NackRequest { receipts, retry_after_ms: Some(delay_ms), ..Default::default() };
        client.call(nack).await.unwrap();
    };
    nack(&a, 3_600_000).await;
    assert_eq!(receive_now(&client, "keyed").await, None, "a 2 waits for a 1");
    ack(&client, &b).await;
    let b = next(&client, "keyed").await;
    assert_eq!(value(&b), "b 2");
    // Ends the long delay. The next one ends by itself.
    let group = "keyed".to_owned();
    let filter = Some(FailedRecordFilter { group, retrying: true, ..Default::default() });
    let redrive = RedriveRecordsRequest { filter, ..Default::default() };
    assert_eq!(client.call(redrive).await.unwrap().records, 1);
    let a = next(&client, "keyed").await;
    assert_eq!(value(&a), "a 1");
    nack(&a, 1_000).await;
    for expected in ["a 1", "a 2", "a 3"] {
        let next = next(&client, "keyed").await;
        assert_eq!(value(&next), expected);
        ack(&client, &next).await;
    }
    ack(&client, &b).await;
    assert_eq!(client.fetch_offsets("keyed", vec![]).await.unwrap()[0].lag(), 0);
}

#[apply(simulated)]
async fn topics_are_served_in_their_order_and_records_fail_as_often_as_configured() {
    let (_nodes, client) = start(1, 3).await;
    client.create_topic(NewTopic::new("urgent").partitions(2)).await.unwrap();
    let group = CreateGroupRequest {
        name: "support".to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec!["urgent".to_owned(), TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        max_attempts: 2,
        ..CreateGroupRequest::default()
    };
    let stream = CreateGroupRequest { mode: GroupMode::Ordered.into(), ..group.clone() };
    let invalid = client.create_group(stream).await;
    assert!(matches!(invalid, Err(Error::InvalidRequest(_))), "{invalid:?}");
    client.create_group(group).await.unwrap();
    send(&client, 0..9).await;
    for n in 0..4 {
        send_one(&client, "urgent", &n.to_string(), "urgent", Duration::ZERO).await;
    }
    let mut topics = Vec::new();
    for _ in 0..13 {
        let job = next(&client, "support").await;
        topics.push(job.topic.clone());
        ack(&client, &job).await;
    }
    assert!(topics[..4].iter().all(|topic| topic == "urgent"), "{topics:?}");

    send_one(&client, "urgent", "k", "bad", Duration::ZERO).await;
    for attempt in 1..=2 {
        let job = next(&client, "support").await;
        assert_eq!(job.attempt, attempt);
        let receipts = vec![job.receipt];
        let nack = NackRequest { receipts, retry_after_ms: Some(0), ..Default::default() };
        client.call(nack).await.unwrap();
    }
    assert_eq!(receive_now(&client, "support").await, None);
    let offsets = client.fetch_offsets("support", vec![]).await.unwrap();
    assert_eq!(offsets.iter().filter_map(|offset| offset.dead_letters).sum::<u64>(), 1);
}

/// Answers each request of a queue.
async fn answer(client: Client, group: &'static str) {
    let worker = client.worker(WorkerConfig::new(group));
    let replies = client.producer(ProducerConfig::new("replies")).await.unwrap();
    loop {
        let job = worker.next().await.unwrap();
        let to = ReplyTo::of(&job.record).unwrap();
        assert_eq!(to.topic, "replies");
        let reply = async {
            let headers = [to.header()];
            let value = Some(group.as_bytes());
            let record = batch::Record { value, headers: &headers, ..Default::default() };
            replies.send_to(to.partition, &record).await?.await.map(drop)
        };
        worker.process(&job, reply).await.await.unwrap();
    }
}

#[apply(simulated)]
async fn a_request_collects_the_replies_of_several_services() {
    let (_nodes, client) = start(1, 3).await;
    client.create_topic(NewTopic::new("replies").partitions(2)).await.unwrap();
    create_group(&client, "other", GroupMode::Queue).await;
    let services = [QUEUE, "other"].map(|group| tokio::spawn(answer(client.clone(), group)));
    let requester = client.requester(ProducerConfig::new(TOPIC), "replies").await.unwrap();
    let request = batch::Record { value: Some(b"price?"), ..Default::default() };
    let one = |_| requester.request(&request, 2, TIMEOUT);
    for replies in futures_util::future::join_all((0..20).map(one)).await {
        let services: BTreeSet<_> =
            replies.unwrap().into_iter().map(|r| r.value.unwrap()).collect();
        assert_eq!(services.len(), 2, "{services:?}");
    }
    let late = requester.request(&request, 3, Duration::from_millis(500)).await.unwrap();
    assert!(late.len() <= 2, "{late:?}");
    services.iter().for_each(JoinHandle::abort);
}

#[apply(simulated)]
async fn a_paused_queue_delivers_nothing_and_accepts_outcomes() {
    let (_nodes, client) = start(1, 1).await;
    send(&client, 0..2).await;
    let first = receive(&client, 1, 60_000).await.remove(0);
    let alter = |paused| {
        let group = QUEUE.to_owned();
        AlterGroupRequest { group, paused: Some(paused), ..AlterGroupRequest::default() }
    };
    assert_eq!(client.alter_group(alter(true)).await.unwrap().paused, Some(true));
    assert_eq!(receive_now(&client, QUEUE).await, None);
    ack(&client, &first).await;
    client.alter_group(alter(false)).await.unwrap();
    assert_eq!(next(&client, QUEUE).await.offset, 1);

    // A worker that waits must notice the pause, too.
    let group = QUEUE.to_owned();
    let wait = ReceiveRequest { group, wait_ms: Some(2_000), ..ReceiveRequest::default() };
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.call(wait).await.unwrap().deliveries }
    });
    tokio::time::sleep(Duration::from_millis(500)).await;
    client.alter_group(alter(true)).await.unwrap();
    send(&client, 2..3).await;
    assert_eq!(waiting.await.unwrap(), []);
    create_group(&client, "readers", GroupMode::Ordered).await;
    let stream = AlterGroupRequest { group: "readers".to_owned(), ..alter(true) };
    let refused = client.alter_group(stream).await;
    assert!(matches!(refused, Err(Error::FailedPrecondition(_))), "{refused:?}");
}
