//! Planned takeovers, and their interruption.

use std::time::{Duration, Instant};

use quipu::client::{ErrorReason, GroupConsumerConfig, GroupEvent, NewTopic, WorkerConfig};
use quipu::proto::v1::{ClusterRole, CreateGroupRequest, GroupMode, SwitchoverRequest};
use quipu_testing::load::{Load, TOPIC};
use quipu_testing::queues::create_group_of;
use quipu_testing::wait_for;
use tokio::time::sleep;

use super::{Pair, SETTLE_TIME, describe, is_serving, kill, operator_of, role_of, values};
use crate::kafka::transactions::Producer;
use crate::kernel::{self, Network};
use crate::links::{group, produce};

#[apply(simulated)]
async fn producers_and_members_continue_and_lose_nothing() {
    let mut pair = Pair::start(3).await;
    let client = pair.client();
    client.delete_topic(TOPIC).await.unwrap();
    client.create_topic(NewTopic::new(TOPIC).partitions(3)).await.unwrap();
    create_group_of(&client, "billing", &[TOPIC]).await;
    let mut load = Load::start_on(&client, TOPIC, Duration::from_millis(50)).await;
    let mut member = pair.client().group_consumer(GroupConsumerConfig::new("billing"));
    let mut read = std::collections::BTreeSet::new();
    for _ in 0..3 {
        pair.wait_until_ready().await;
        let began = Instant::now();
        pair.switch_over().await;
        load.progress(20).await;
        let acknowledged: u64 = (0..3).map(|partition| load.acknowledged(partition)).sum();
        while (read.len() as u64) < acknowledged {
            if let GroupEvent::Record(record) = member.next().await.unwrap() {
                read.insert(record.value);
            }
        }
        assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
    }
    let sent = load.stop().await;
    sent.expect_all(&client).await;
    pair.settle().await;
    sent.expect_all(&pair.operator()).await;
}

#[apply(simulated)]
async fn a_worker_finishes_its_job_in_the_new_primary() {
    let mut pair = Pair::start(1).await;
    let client = pair.client();
    let queue = CreateGroupRequest { mode: GroupMode::Queue.into(), ..group("jobs") };
    client.create_group(queue).await.unwrap();
    let worker = client.worker(WorkerConfig { prefetch: 0, ..WorkerConfig::new("jobs") });
    for offset in 0..4 {
        let job = worker.next().await.unwrap();
        assert_eq!(job.record.offset, offset);
        pair.switch_over().await;
        worker.process(&job, async { Ok::<(), String>(()) }).await.await.unwrap();
    }
    assert_eq!(client.fetch_offsets("jobs", Vec::new()).await.unwrap()[0].lag(), 96);
}

/// The other cluster could not learn the outcome of an open transaction.
#[apply(simulated)]
async fn a_switchover_aborts_open_transactions_and_the_way_back_fences_nobody() {
    let mut pair = Pair::start(1).await;
    let home = pair.primary().addresses();
    let mut producer = Producer::start(&home, 900_000).await;
    producer.write("100").await;
    assert_eq!(producer.end(true).await, 0);
    producer.write("666").await;
    for value in ["101", "102"] {
        pair.switch_over().await;
        let mut producer = Producer::start(&pair.primary().addresses(), 60_000).await;
        producer.write(value).await;
        assert_eq!(producer.end(true).await, 0);
    }
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..103));
}

/// Each round interrupts the switchover a little later.
#[apply(simulated)]
async fn an_interrupted_switchover_leaves_one_primary() {
    let mut pair = Pair::start(1).await;
    for round in 0..24 {
        pair.settle().await;
        let operator = pair.operator();
        let switching = tokio::spawn(async move { operator.call(SwitchoverRequest {}).await });
        sleep(Duration::from_millis(u64::from(round) * 5)).await;
        match round % 3 {
            0 => pair.cut(),
            side => kill(&mut pair.clusters[side as usize - 1]),
        }
        sleep(Duration::from_secs(8)).await;
        assert!(!(is_serving(pair.primary()).await && is_serving(pair.standby()).await));
        kernel::network(Network::heal);
        pair.clusters.iter_mut().for_each(crate::cluster::Cluster::revive);
        let switched = switching.await.unwrap();
        sleep(SETTLE_TIME).await;
        let primary = wait_for("one primary", async || {
            let serving =
                [is_serving(&pair.clusters[0]).await, is_serving(&pair.clusters[1]).await];
            assert_ne!(serving, [true, true]);
            serving.iter().position(|is_serving| *is_serving)
        })
        .await;
        assert!(switched.is_err() || primary == 1);
        pair.clusters.swap(0, primary);
        produce(&pair.client(), TOPIC, 100 + round..101 + round).await;
    }
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..124));
}

#[apply(simulated)]
async fn a_switchover_needs_the_primary() {
    let mut pair = Pair::start(1).await;
    kill(pair.primary());
    sleep(Duration::from_secs(6)).await;
    let refused = pair.operator().call(SwitchoverRequest {}).await.unwrap_err();
    assert_eq!(refused.reason(), ErrorReason::FailedPrecondition);
    assert!(refused.to_string().contains("quipu standby failover"), "{refused}");
    pair.primary().start_all().await;
    pair.settle().await;
    assert_eq!(
        role_of(&describe(&operator_of(pair.primary())).await.unwrap()),
        ClusterRole::Primary
    );
}

#[apply(simulated)]
async fn the_time_as_a_standby_does_not_count_as_idle() {
    let mut pair = Pair::start(1).await;
    let expiring = CreateGroupRequest { idle_expiry_ms: 100_000, ..group("billing") };
    pair.client().create_group(expiring).await.unwrap();
    for _ in 0..2 {
        sleep(Duration::from_secs(55)).await;
        pair.switch_over().await;
    }
    sleep(Duration::from_secs(20)).await;
    pair.client().describe_group("billing").await.unwrap();
}

#[apply(simulated)]
async fn idle_partitions_grow_by_little_with_each_switchover() {
    let mut pair = Pair::start(1).await;
    pair.client().create_topic(NewTopic::new("empty").partitions(1)).await.unwrap();
    for _ in 0..20 {
        pair.switch_over().await;
    }
    for name in [TOPIC, "empty"] {
        let topic = pair.client().describe_topic(name).await.unwrap();
        let bytes = pair.primary().node(1).log_bytes(&topic.partitions[0].log_id);
        assert!(bytes < 200_000, "{name} has {bytes} bytes");
    }
}
