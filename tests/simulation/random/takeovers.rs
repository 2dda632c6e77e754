//! The clusters of a pair take over from each other while both have faults.
//!
//! With switchovers, both clusters must end with each acknowledged record once and in order, and a
//! group must have read all records. Some seeds also fail over. Then each acknowledged record must
//! be in the primary after a resend. In both cases, the pair must end with one primary, and with a
//! standby that is ready.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use prost::Message as _;
use quipu::client::{Client, GroupConsumerConfig, GroupEvent, NewTopic};
use quipu::proto::v1::{
    ClusterRole, FailoverRequest, LogRecord, ProduceRequest, RecordBatch, SwitchoverRequest,
};
use quipu_testing::load::{Load, Sent, TOPIC, numbers, read_all};
use quipu_testing::queues::create_group_of;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::workloads::clients::Shared;
use quipu_testing::{tls, wait_for};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::FAULT_TIME;
use super::faults::{COMMON, Fault, Schedule};
use crate::kernel;
use crate::standby::{Pair, SETTLE_TIME, describe, diverged, operator_of, resend, role_of};

const PARTITIONS: u32 = 2;
const GROUP: &str = "readers";
const PAUSE: Duration = Duration::from_millis(200);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run() -> Result<()> {
    let mut rng = kernel::rng();
    let cuts = [Fault::CutBetweenClusters; 4];
    let mut schedule = Schedule::new(&Arc::new(Shared::default()), &[COMMON, &cuts]);
    let [first, second] = *rng.pick(&[[1, 1], [1, 1], [1, 3], [3, 3]]).unwrap();
    let primary = schedule.start_cluster(first).await;
    primary.client().create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await?;
    create_group_of(&primary.client(), GROUP, &[TOPIC]).await;
    let mut pair = Pair::join(primary, schedule.prepare_cluster(second).await).await;
    let has_failovers = rng.chance(400);
    println!("{first} and {second} nodes, failovers: {has_failovers}");

    let end = Instant::now() + 2 * FAULT_TIME;
    // After a failover, the outcome of a record can be unknown, which would end this load.
    let load = match has_failovers {
        true => None,
        false => Some(Load::start_on(&pair.client(), TOPIC, PAUSE / 2).await),
    };
    let seen = Arc::default();
    let member = spawn_local(read_as_group(pair.client(), Arc::clone(&seen)));
    let sites = pair.clusters.iter().zip(100..);
    let local = spawn_local(join_all(sites.map(|(it, id)| write_locally(it.addresses(), id, end))));
    let operator =
        spawn_local(operate(pair.clusters.each_ref().map(operator_of), has_failovers, end));
    while Instant::now() < end {
        schedule.run_round(&mut pair.clusters).await;
        sleep(Duration::from_millis(rng.below(3_000))).await;
    }
    for cluster in &mut pair.clusters {
        schedule.finish(cluster).await;
    }
    operator.await?;
    let local: Vec<_> = local.await?.concat();
    find_primary(&mut pair).await;
    // All earlier switchovers can have failed because of faults.
    pair.wait_until_ready().await;
    pair.switch_over().await;
    let sent = if let Some(load) = load { load.stop().await } else { Sent(Vec::new()) };
    pair.settle().await;
    for operator in pair.clusters.each_ref().map(operator_of) {
        for topic in diverged(&operator).await.iter().filter(|it| it.former_name == TOPIC) {
            ensure!(has_failovers, "{topic:?} is set aside");
            resend(&operator, topic, false).await?;
        }
    }

    sleep(SETTLE_TIME).await;
    let read = numbers(read_all(&pair.client()).await.values().flatten());
    ensure!(read == numbers(read_all(&pair.operator()).await.values().flatten()));
    let count: usize = read.values().map(Vec::len).sum();
    sent.expect_in(&read);
    for (writer, number) in &local {
        let found = read[writer].iter().filter(|found| *found == number).count();
        ensure!(found == 1, "record {number} of writer {writer} is stored {found} times");
    }
    wait_for("the group", async || seen.lock().unwrap().len() >= count).await;
    member.abort();
    Ok(())
}

/// Waits until one cluster is the primary, and makes it the first one.
async fn find_primary(pair: &mut Pair) {
    let operators = pair.clusters.each_ref().map(operator_of);
    let primary = wait_for("one primary", async || {
        sleep(SETTLE_TIME).await;
        let mut roles = Vec::new();
        for operator in &operators {
            let described = describe(operator).await?;
            ensure!(role_of(&described) != ClusterRole::Sealed);
            roles.push(role_of(&described) == ClusterRole::Primary);
        }
        ensure!(roles[0] != roles[1], "the primaries are {roles:?}");
        Ok(usize::from(roles[1]))
    });
    pair.clusters.swap(0, primary.await);
}

/// Asks either cluster to take over, whatever its role and its health.
async fn operate(operators: [Client; 2], has_failovers: bool, end: Instant) {
    let mut rng = kernel::rng();
    for n in (0..).take_while(|_| Instant::now() < end) {
        sleep(Duration::from_millis(rng.below(1_000))).await;
        let operator = rng.pick(&operators).unwrap();
        let call = async {
            match rng.below(10) {
                // Each new record corrects a wrong report of a copy's progress. So only an idle
                // topic reveals such a report.
                0 | 1 => {
                    let topic = format!("idle-{n}");
                    operator.create_topic(NewTopic::new(&topic).partitions(1)).await?;
                    operator.call(record(&topic, "")).await.map(|_| "a new topic")
                }
                2..=4 if has_failovers => {
                    operator.call(FailoverRequest::default()).await.map(|_| "a failover")
                }
                _ => operator.call(SwitchoverRequest {}).await.map(|_| "a switchover"),
            }
        };
        println!("{:?}", timeout(CALL_TIMEOUT, call).await);
    }
}

fn record(topic: &str, value: &str) -> ProduceRequest {
    let records = vec![LogRecord { value: Some(value.to_owned().into()), ..LogRecord::default() }];
    let batch = RecordBatch { records, ..RecordBatch::default() }.encode_to_vec().into();
    ProduceRequest { topic: topic.to_owned(), partition: Some(0), batch, ..Default::default() }
}

/// Sends records to one cluster, whatever its role. Returns the acknowledged records.
async fn write_locally(nodes: Vec<SocketAddr>, id: u32, end: Instant) -> Vec<(u32, u64)> {
    let mut nodes: Vec<_> =
        nodes.iter().map(|node| LogServiceClient::new(tls::channel(node))).collect();
    let mut acknowledged = Vec::new();
    for number in (0..).take_while(|_| Instant::now() < end) {
        nodes.rotate_left(1);
        let sent = nodes[0].produce(record(TOPIC, &format!("{id}:{number}")));
        if let Ok(Ok(_)) = timeout(CALL_TIMEOUT, sent).await {
            acknowledged.push((id, number));
        }
        sleep(PAUSE).await;
    }
    acknowledged
}

/// Reads the topic as a member of a group, and notes the partition and offset of each record.
async fn read_as_group(client: Client, seen: Arc<Mutex<BTreeSet<(u32, u64)>>>) {
    let mut member = client.group_consumer(GroupConsumerConfig::new(GROUP));
    loop {
        match member.next().await {
            Ok(GroupEvent::Record(record)) => {
                seen.lock().unwrap().insert((record.partition, record.offset));
            }
            Ok(_) => {}
            Err(error) => {
                println!("the member fails: {error}");
                sleep(PAUSE).await;
            }
        }
    }
}
