//! Clients that run until a given time, and then check their results.
//!
//! A test starts such a client with `Run::add`. The client has its own topic, gets random numbers
//! from `kernel::rng`, expects each call to fail, and panics if a check fails. Clients that the
//! chaos tests need, too, are in `quipu_testing::workloads`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu::client::{
    Client, ConsumerConfig, Event, NewTopic, OffsetSpec, Output, Record, TransformConfig,
};
use quipu::proto::error::{Code, reason_of};
use quipu::proto::v1::{
    AckRequest, ConsumeJoin, CreateGroupRequest, Delivery, GroupMode, ReceiveRequest,
};
use quipu_testing::load::{Load, numbers, read_topic};
use quipu_testing::members::WorkLog;
use quipu_testing::stubs::QueueServiceClient;
use quipu_testing::workloads::clients::Shared;
use quipu_testing::workloads::workers::create;
use quipu_testing::{Rng, TIMEOUT, tls};
use tokio::time::{sleep, timeout};

use crate::groups::simple::store_batch;
use crate::kernel;

const PAUSE: Duration = Duration::from_millis(300);
/// A repeated call looks for its records for five seconds, if a partition has no leader.
const SEARCH_TIME: Duration = Duration::from_secs(5);

async fn pause(rng: &mut Rng, max: Duration) {
    sleep(Duration::from_micros(rng.below(max.as_micros() as u64))).await;
}

/// Creates a topic, and a group of the same name that reads the topic.
async fn create_with_group(shared: &Shared, name: &str, partitions: u32, mode: GroupMode) {
    shared.create_topic(name, partitions).await.unwrap();
    let group = CreateGroupRequest {
        name: name.to_owned(),
        mode: mode.into(),
        topics: vec![name.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        session_timeout_ms: if mode == GroupMode::Queue { 0 } else { 2_000 },
        ..CreateGroupRequest::default()
    };
    create(async || shared.client().create_group(group.clone()).await.map(drop)).await.unwrap();
}

/// Receives records of a queue. Then acts as if the response were lost, and repeats the call at
/// random nodes. Each repetition must return the same records, because they would otherwise wait
/// for the end of their lease.
pub async fn repeat_receives(shared: Arc<Shared>, end: Instant) {
    const NAME: &str = "repeated";
    let mut rng = kernel::rng();
    create_with_group(&shared, NAME, 3, GroupMode::Queue).await;
    let load = Load::start_on(&shared.client(), NAME, 3 * PAUSE).await;
    // These clients do not repeat a call. A late first attempt could lease other records than the
    // second attempt.
    let nodes: Vec<_> =
        shared.servers().iter().map(tls::channel).map(QueueServiceClient::new).collect();
    let any_node = |rng: &mut Rng| rng.pick(&nodes).unwrap().clone();
    let ids =
        |all: &[Delivery]| all.iter().map(|at| (at.partition, at.offset)).collect::<BTreeSet<_>>();
    let compared = Cell::new(0);
    let goes_on = || Instant::now() < end || compared.get() == 0;
    for call_id in (1..).take_while(|_| goes_on()) {
        let group = NAME.to_owned();
        let call = ReceiveRequest { group, call_id, lease_ms: 3_600_000, ..Default::default() };
        pause(&mut rng, PAUSE / 3).await;
        let Ok(Ok(first)) = timeout(SEARCH_TIME, any_node(&mut rng).receive(call.clone())).await
        else {
            continue;
        };
        let first = first.into_inner();
        let Some(receipt) = first.deliveries.first().map(|first| first.receipt.clone()) else {
            continue;
        };
        for repetition in (1..rng.between(2, 30) as u32).take_while(|_| goes_on()) {
            pause(&mut rng, PAUSE / 3).await;
            let call = ReceiveRequest { repetition, wait_ms: Some(0), ..call.clone() };
            let Ok(Ok(again)) = timeout(SEARCH_TIME, any_node(&mut rng).receive(call)).await else {
                break;
            };
            let found = ids(&again.into_inner().deliveries);
            assert_eq!(found, ids(&first.deliveries), "repetition {repetition} of call {call_id}");
            compared.update(|count| count + 1);
        }
        let ack = AckRequest { receipts: vec![receipt] };
        let _ = timeout(SEARCH_TIME, any_node(&mut rng).ack(ack)).await;
    }
    load.stop().await;
}

/// Lets the simple members of the manual join and leave during a backlog. Only a fault may make
/// them process a record twice, or process a partition at the same time.
pub async fn simple_members(shared: Arc<Shared>, end: Instant) {
    const NAME: &str = "backlog";
    const PARTITIONS: u32 = 4;
    create_with_group(&shared, NAME, PARTITIONS, GroupMode::Ordered).await;
    for partition in 0..PARTITIONS {
        // A batch that is stored twice only makes the backlog longer.
        while store_batch(&shared.client(), NAME, partition, 1_000).await.is_err() {}
    }
    let log = WorkLog::default();
    let members = (0..3).map(async |_| {
        let mut rng = kernel::rng();
        while Instant::now() < end || log.work().is_empty() {
            pause(&mut rng, 5 * PAUSE).await;
            let leaves_at = Instant::now() + Duration::from_millis(rng.between(1_000, 5_000));
            let is_done = || Instant::now() > leaves_at;
            let per_record = Duration::from_millis(*rng.pick(&[10, 70, 700]).unwrap());
            let mut join = ConsumeJoin { group: NAME.to_owned(), ..ConsumeJoin::default() };
            while !is_done() {
                let channel = shared.group.connect(&mut rng).await;
                let Err(status) = log.consume(channel, &mut join, per_record, is_done).await else {
                    break;
                };
                // Errors without a reason come from the connection.
                let is_final = reason_of(&status).is_some() && status.code() != Code::Unavailable;
                assert!(!is_final, "the simple member would stop: {status:?}");
                sleep(PAUSE).await;
            }
        }
    });
    futures_util::future::join_all(members).await;
    log.check();
}

/// Copies a topic with members of a group that store their results and their offsets in one
/// transaction, and that are killed at random. The output must have each record once.
pub async fn transform(shared: Arc<Shared>, end: Instant) {
    create_with_group(&shared, "inputs", 2, GroupMode::Unspecified).await;
    shared.create_topic("outputs", 2).await.unwrap();
    let client = shared.client();
    let load = Load::start_on(&client, "inputs", PAUSE / 3).await;
    let copy = |record: &Record| vec![Output { value: record.value.clone(), ..Output::default() }];
    let run = async move |client: Client| {
        let mut transform =
            client.transform(TransformConfig::new("inputs", "outputs")).await.ok()?;
        while transform.step(copy).await.is_ok() {}
        Some(())
    };
    let members = [(); 2].map(|()| {
        let shared = shared.clone();
        tokio::spawn(async move {
            let mut rng = kernel::rng();
            loop {
                let life_ms = if Instant::now() < end { rng.below(4_000) } else { 60_000 };
                let _ = timeout(Duration::from_millis(life_ms), run(shared.client())).await;
                sleep(PAUSE).await;
            }
        })
    });
    tokio::time::sleep_until(end.into()).await;
    let sent = load.stop().await;
    let mut outputs = client.consumer(ConsumerConfig::new("outputs", OffsetSpec::Earliest));
    let mut read = Vec::new();
    for _ in sent.0.iter().flatten() {
        let Ok(Event::Record(record)) = timeout(TIMEOUT, outputs.next()).await.unwrap() else {
            panic!("a gap")
        };
        read.push(record);
    }
    sent.expect_in(&numbers(&read));
    timeout(2 * SEARCH_TIME, outputs.next()).await.expect_err("a record is stored twice");
    members.iter().for_each(tokio::task::JoinHandle::abort);
}

/// Moves partitions back and forth between two sets of nodes, mostly before the last move has
/// ended.
pub async fn reassign(shared: Arc<Shared>, end: Instant) {
    const NAME: &str = "moving";
    const PARTITIONS: u32 = 10;
    let client = shared.client();
    let topic = NewTopic::new(NAME).partitions(PARTITIONS);
    create(async || client.create_topic(topic.clone()).await.map(drop)).await.unwrap();
    let load = Load::start_on(&client, NAME, 10 * PAUSE).await;
    let operators = (0..PARTITIONS).map(async |partition| {
        let mut rng = kernel::rng();
        let mut random_nodes = |counts: &[usize]| {
            let mut nodes = [1, 2, 3];
            nodes.rotate_left(rng.below(3) as usize);
            nodes[..*rng.pick(counts).unwrap()].to_vec()
        };
        // A group of two needs both replicas for a change, so its changes often stay pending.
        let home = random_nodes(&[1, 2, 2, 2, 3]);
        let away = random_nodes(&[1, 2, 2, 3]);
        let _ = client.move_partition(NAME, partition, home.clone()).await;
        // A later move would repair a wrong set of replicas, so the last move must be during the
        // faults.
        pause(&mut rng, end.saturating_duration_since(Instant::now()) + PAUSE).await;
        for target in [&away, &home].repeat(rng.between(1, 2) as usize) {
            let _ = client.move_partition(NAME, partition, target.clone()).await;
            pause(&mut rng, 3 * PAUSE).await;
        }
    });
    futures_util::future::join_all(operators).await;
    load.stop().await.expect_in(&numbers(read_topic(&client, NAME).await.values().flatten()));
}

/// Moves the leadership of the metadata, and with it the coordinator of Kafka's transactions, from
/// node to node.
pub async fn move_coordinator(shared: Arc<Shared>, end: Instant) {
    let mut rng = kernel::rng();
    let client = shared.client();
    while Instant::now() < end {
        let Ok(seen) = client.describe_cluster().await else { continue };
        let _ = client.drain_node(seen.metadata_leader_id).await;
        pause(&mut rng, 3 * PAUSE).await;
        let _ = client.resume_node(seen.metadata_leader_id).await;
    }
}
