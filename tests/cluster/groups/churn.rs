//! A group under load, while its members and the servers stop and start at random.
//!
//! `QUIPU_SEED` repeats a schedule, but not its timing. `QUIPU_CHURN_SECONDS` sets the duration.

use std::sync::Arc;
use std::time::Duration;

use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::proto::v1::ProduceRequest;
use quipu::proto::v1::log_service_client::LogServiceClient;
use quipu_testing::members::{
    self, GroupWorkload, Report, RunMember, Shared, TOPIC, log_fault, reset_offsets,
};
use quipu_testing::{Rng, Servers, number_variable, seed};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::setup::create_topic;
use crate::kafka;

const PARTITIONS: u32 = 12;
/// The additional time for a busy machine to assign a partition.
const RECOVERY_MAX: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn a_group_stays_consistent_during_churn() {
    check(members::run).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_of_kafka_clients_stays_consistent_during_churn() {
    check(kafka::members::run).await;
}

async fn check(member: RunMember) {
    let seed = seed();
    let seconds = number_variable("QUIPU_CHURN_SECONDS").unwrap_or(12);
    let report = churn(seed, Duration::from_secs(seconds), member).await;
    eprintln!("QUIPU_SEED={seed}: {report}");
    assert!(report.violations.is_empty(), "QUIPU_SEED={seed}");
    assert!(report.accepted > 0 && report.faults > 0, "too few events");
}

async fn churn(seed: u64, time: Duration, member: RunMember) -> Report {
    let mut cluster = Servers::start(3).await;
    create_topic(&cluster, TOPIC, PARTITIONS).await;
    let addresses = cluster.servers.iter().map(|s| Some(s.as_ref()?.addresses().clients));
    let shared = Arc::new(Shared::new(addresses.collect()));
    let mut rng = Rng::new(seed);
    let group = GroupWorkload::start(shared.clone(), PARTITIONS, rng.next(), time, member).await;
    let (stop, stopped) = watch::channel(false);
    let tasks = [
        tokio::spawn(produce(shared.clone(), Rng::new(rng.next()), stopped.clone())),
        tokio::spawn(reset_offsets(shared.clone(), PARTITIONS, Rng::new(rng.next()), stopped)),
    ];
    restart_servers(&mut cluster, &shared, rng, Instant::now() + time).await;
    stop.send_replace(true);
    for task in tasks {
        task.await.unwrap();
    }
    let (report, excerpt) = group.stop(RECOVERY_MAX).await;
    eprint!("{}", excerpt.unwrap_or_default());
    for n in 0..3 {
        cluster.stop(n).await;
    }
    report
}

/// Restarts random servers until `end`. Every other time, it chooses the metadata leader.
async fn restart_servers(cluster: &mut Servers, shared: &Shared, mut rng: Rng, end: Instant) {
    for round in 0.. {
        sleep(Duration::from_millis(1_500 + rng.below(1_500))).await;
        if Instant::now() >= end {
            return;
        }
        let leads = |n: &usize| cluster.server(*n).node().leads_metadata();
        let leader = (0..3).find(leads).filter(|_| round % 2 == 0);
        let n = leader.unwrap_or(rng.below(3) as usize);
        log_fault(shared, &format!("stop of server {n}"));
        shared.addresses.write().unwrap()[n] = None;
        cluster.stop(n).await;
        sleep(Duration::from_millis(100 + rng.below(900))).await;
        cluster.restart(n).await;
        shared.addresses.write().unwrap()[n] = Some(cluster.server(n).addresses().clients);
        log_fault(shared, &format!("start of server {n}"));
    }
}

/// Appends to random partitions. The content of the records is not checked.
async fn produce(shared: Arc<Shared>, mut rng: Rng, stopped: watch::Receiver<bool>) {
    let mut client = LogServiceClient::new(shared.connect(&mut rng).await);
    while !*stopped.borrow() {
        let mut builder = BatchBuilder::new(Limits::default());
        for n in 0..=rng.below(3) {
            let value = n.to_le_bytes();
            builder.append(&Record { value: Some(&value), ..Record::default() }).unwrap();
        }
        let request = ProduceRequest {
            topic: TOPIC.to_owned(),
            partition: Some(rng.below(PARTITIONS.into()) as u32),
            batch: builder.build(Codec::None).unwrap(),
            ..ProduceRequest::default()
        };
        if !matches!(timeout(CALL_TIMEOUT, client.produce(request)).await, Ok(Ok(_))) {
            client = LogServiceClient::new(shared.connect(&mut rng).await);
        }
        sleep(Duration::from_millis(3)).await;
    }
}
