//! A queue with a webhook, whose endpoint refuses some records for ever, and is down at times. The
//! run checks:
//!
//! * **Fairness.** After the faults, each good record arrives within a bounded time, whatever the
//!   bad records do.
//! * **Order.** In a keyed queue, the records of a key arrive in their order.
//! * **The circuit breaker.** However long the outage, only the records that have opened the
//!   breaker can become dead letters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quipu::client::{Client, ProducerConfig, ProducerRecord};
use quipu::proto::v1::{
    CreateGroupRequest, FailedRecordFilter, GroupMode, ListFailedRecordsRequest,
};
use quipu_testing::queues::QUEUE;
use quipu_testing::workloads::workers::create;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::Run;
use super::faults::{COMMON, WITH_THREE_REPLICAS};
use crate::kernel;
use crate::webhooks::{Answer, Endpoint, Seen, queue, resume};

const TOPIC: &str = "hooks";
const PARTITIONS: u32 = 2;
const GOOD_KEYS: u64 = 6;
const BREAKER: u32 = 3;
/// Each bad record can be a probe once or twice before a good record gets its turn, and a probe
/// takes five seconds.
const PROGRESS_TIME_MAX: Duration = Duration::from_secs(180);

pub async fn run() {
    let mut rng = kernel::rng();
    let Run { mut cluster, shared, mut schedule, end, .. } =
        Run::start(&[COMMON, WITH_THREE_REPLICAS]).await;
    let client = shared.client();
    let is_down = Arc::new(AtomicBool::new(false));
    let endpoint = start_endpoint(is_down.clone()).await;
    let mode =
        *rng.pick(&[GroupMode::Queue, GroupMode::KeyedQueue, GroupMode::KeyedQueue]).unwrap();
    let request = CreateGroupRequest {
        topics: vec![TOPIC.to_owned()],
        filter: if rng.chance(300) { "TRUE" } else { "" }.to_owned(),
        max_attempts: 5,
        breaker_failures: Some(BREAKER),
        ..queue(mode, *rng.pick(&[1, 2, 8]).unwrap())
    };
    shared.create_topic(TOPIC, PARTITIONS).await.unwrap();
    create(async || client.create_group(request.clone()).await.map(drop)).await.unwrap();

    let producing = spawn_local(produce(client.clone(), end));
    while Instant::now() < end {
        is_down.store(rng.chance(300), Ordering::Relaxed);
        schedule.run_round(std::slice::from_mut(&mut cluster)).await;
        sleep(Duration::from_millis(rng.below(2_000))).await;
    }
    schedule.finish(&mut cluster).await;
    let good = producing.await.unwrap();
    if is_down.load(Ordering::Relaxed) {
        // Without a breaker, this time would be enough for all attempts.
        sleep(Duration::from_secs(20)).await;
        is_down.store(false, Ordering::Relaxed);
    }

    let until = Instant::now() + PROGRESS_TIME_MAX;
    let dead = loop {
        cluster.revive();
        // An answer 410 pauses the queue until an operator acts.
        resume(&client).await;
        let dead = dead_letters(&client).await;
        let accepted = endpoint.accepted();
        let missing: Vec<_> =
            good.iter().filter(|body| !accepted.contains(*body) && !dead.contains(*body)).collect();
        if missing.is_empty() {
            break dead;
        }
        assert!(Instant::now() < until, "these records do not arrive: {missing:?}");
        sleep(Duration::from_secs(2)).await;
    };
    let lost: Vec<_> = dead.intersection(&good).collect();
    assert!(lost.len() <= (BREAKER * PARTITIONS) as usize, "too many dead letters: {lost:?}");
    if mode == GroupMode::KeyedQueue {
        check_order(&endpoint.seen(), &dead);
    }
    println!(
        "{} good records, {} requests, {} dead letters",
        good.len(),
        endpoint.seen().len(),
        dead.len()
    );
}

async fn start_endpoint(is_down: Arc<AtomicBool>) -> Endpoint {
    Endpoint::start(move |body, _| {
        let mut rng = kernel::rng();
        let answer =
            if is_down.load(Ordering::Relaxed) { Answer::of(500) } else { Answer::named_by(body) };
        let retry_after_s = rng.chance(500).then(|| rng.between(1, 3));
        Answer { retry_after_s, delay: Duration::from_millis(rng.below(100)), ..answer }
    })
    .await
}

/// Stores records whose values have their key and a number. Returns the acknowledged good records.
async fn produce(client: Client, end: Instant) -> BTreeSet<String> {
    let mut rng = kernel::rng();
    let producer = quipu_testing::wait_for("a producer", async || {
        client.producer(ProducerConfig::new(TOPIC)).await
    })
    .await;
    let mut bad_left = rng.below(9);
    let mut sent = Vec::new();
    for number in 0.. {
        let is_bad = bad_left > 0 && rng.chance(200);
        bad_left -= u64::from(is_bad);
        let key = match is_bad {
            true => format!("{}-{}", rng.pick(&[400, 400, 429, 410]).unwrap(), rng.below(4)),
            false => format!("good-{}", rng.below(GOOD_KEYS)),
        };
        let value = format!("{key} {number}");
        let record = ProducerRecord {
            key: Some(key.as_bytes()),
            value: Some(value.as_bytes()),
            ..Default::default()
        };
        if let Ok(stored) = producer.send(&record).await {
            sent.push((value, is_bad, stored));
        }
        if Instant::now() >= end {
            break;
        }
        sleep(Duration::from_millis(rng.below(300))).await;
    }
    let mut good = BTreeSet::new();
    for (value, is_bad, stored) in sent {
        if stored.await.is_ok() && !is_bad {
            good.insert(value);
        }
    }
    good
}

async fn dead_letters(client: &Client) -> BTreeSet<String> {
    let filter = Some(FailedRecordFilter { group: QUEUE.to_owned(), ..Default::default() });
    let listed = client
        .call(ListFailedRecordsRequest { filter, with_records: true, ..Default::default() })
        .await;
    let values =
        listed.into_iter().flat_map(|page| page.records).filter_map(|letter| letter.record?.value);
    values.map(|value| String::from_utf8(value.into()).unwrap()).collect()
}

/// Checks that the endpoint has accepted each record before the next record of its key. A request
/// that the network has delayed can repeat an earlier record.
fn check_order(seen: &[Seen], dead: &BTreeSet<String>) {
    let mut known = BTreeSet::new();
    let mut last_of_key = BTreeMap::new();
    for Seen { body, status, .. } in seen {
        if *status == 204 && !dead.contains(body) && known.insert(body) {
            let (key, number) = body.split_once(' ').unwrap();
            let number: u64 = number.parse().unwrap();
            assert!(last_of_key.insert(key, number) < Some(number), "{body} is late");
        }
    }
}
