//! Share consumers of Kafka on a plain or a keyed queue. They accept, release and reject records,
//! and forget some. The run checks:
//!
//! * Each acknowledged record is accepted or a dead letter in the end.
//! * No fetch that begins after a confirmed Accept has that record.
//! * In a keyed queue, a record comes only after a consumer has accepted or rejected the earlier
//!   records of its key.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu::client::{Client, OffsetSpec, ProducerConfig, ProducerRecord};
use quipu::kafka::codec::Uuid;
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::MetadataResponse;
use quipu::proto::v1::{CreateGroupRequest, GroupMode};
use quipu_testing::kafka::{self, metadata_of};
use quipu_testing::queues::QUEUE;
use quipu_testing::share::{ACCEPT, REJECT, RELEASE, RENEW, ShareConsumer};
use quipu_testing::wait_for;
use quipu_testing::workloads::clients::Shared;
use quipu_testing::workloads::workers::create;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::Run;
use super::faults::{COMMON, WITH_THREE_REPLICAS};
use crate::kernel;

const TOPIC: &str = "jobs";
const PARTITIONS: i32 = 2;
const KEYS: u64 = 8;
/// Enough for several leases and backoffs of one key.
const FINISH_TIME_MAX: Duration = Duration::from_secs(600);

/// What the consumers have seen. A value has the key and the number of its record.
#[derive(Default)]
struct Seen {
    is_keyed: bool,
    /// The records for which a consumer has sent Accept or Reject, whatever the response.
    decided: BTreeSet<String>,
    /// The time of each confirmed Accept.
    accepted_at: BTreeMap<String, Instant>,
    /// The offsets and values of the delivered records of each key.
    by_key: BTreeMap<String, BTreeMap<i64, String>>,
    /// After the faults, the consumers accept everything.
    is_calm: bool,
}

pub async fn run() {
    let mut rng = kernel::rng();
    let Run { mut cluster, shared, mut schedule, end, .. } =
        Run::start(&[COMMON, WITH_THREE_REPLICAS]).await;
    let client = shared.client();
    let is_keyed = rng.chance(500);
    let request = CreateGroupRequest {
        name: QUEUE.to_owned(),
        topics: vec![TOPIC.to_owned()],
        mode: if is_keyed { GroupMode::KeyedQueue } else { GroupMode::Queue }.into(),
        start: Some(OffsetSpec::Earliest.into()),
        max_attempts: 1_000,
        ..Default::default()
    };
    shared.create_topic(TOPIC, PARTITIONS as u32).await.unwrap();
    create(async || client.create_group(request.clone()).await.map(drop)).await.unwrap();

    let seen = Rc::new(RefCell::new(Seen { is_keyed, ..Seen::default() }));
    let consumers: Vec<_> =
        (0..4).map(|_| spawn_local(consume(shared.clone(), seen.clone()))).collect();
    let producing = spawn_local(produce(client.clone(), end));
    while Instant::now() < end {
        schedule.run_round(std::slice::from_mut(&mut cluster)).await;
    }
    schedule.finish(&mut cluster).await;
    seen.borrow_mut().is_calm = true;
    let stored = producing.await.unwrap();

    let until = Instant::now() + FINISH_TIME_MAX;
    loop {
        cluster.revive();
        assert!(
            consumers.iter().all(|consumer| !consumer.is_finished()),
            "a check of a consumer has failed"
        );
        let offsets = client.fetch_offsets(QUEUE, vec![]).await;
        if offsets.as_ref().is_ok_and(|offsets| offsets.iter().all(|offset| offset.lag == Some(0)))
        {
            break;
        }
        assert!(Instant::now() < until, "the queue has unfinished records: {offsets:?}");
        sleep(Duration::from_secs(1)).await;
    }
    consumers.iter().for_each(tokio::task::JoinHandle::abort);
    let seen = seen.borrow();
    let skipped: Vec<_> = stored.difference(&seen.decided).collect();
    assert!(
        skipped.is_empty(),
        "the queue has finished records that no consumer has settled: {skipped:?}"
    );
    println!("{} records, {} confirmed accepts", stored.len(), seen.accepted_at.len());
}

/// Returns the values of the acknowledged records.
async fn produce(client: Client, end: Instant) -> BTreeSet<String> {
    let mut rng = kernel::rng();
    let producer =
        wait_for("a producer", async || client.producer(ProducerConfig::new(TOPIC)).await).await;
    let mut sent = Vec::new();
    for number in 0.. {
        let key = format!("key-{}", rng.below(KEYS));
        let value = format!("{key} {number}");
        let record = ProducerRecord {
            key: Some(key.as_bytes()),
            value: Some(value.as_bytes()),
            ..Default::default()
        };
        if let Ok(stored) = producer.send(&record).await {
            sent.push((value, stored));
        }
        if Instant::now() >= end {
            break;
        }
        sleep(Duration::from_millis(rng.below(200))).await;
    }
    let mut acknowledged = BTreeSet::new();
    for (value, stored) in sent {
        if stored.await.is_ok() {
            acknowledged.insert(value);
        }
    }
    acknowledged
}

/// Works in one session after the other, each with a random node. Runs forever.
async fn consume(shared: Arc<Shared>, seen: Rc<RefCell<Seen>>) {
    loop {
        // A session also ends in the middle of its work.
        drop(timeout(Duration::from_secs(8), run_session(&shared, &seen)).await);
        sleep(Duration::from_millis(100)).await;
    }
}

async fn run_session(shared: &Shared, seen: &RefCell<Seen>) -> io::Result<()> {
    let mut rng = kernel::rng();
    let running = shared.servers();
    let node = *rng.pick(&running).ok_or(io::ErrorKind::NotConnected)?;
    let found: MetadataResponse =
        kafka::Client::connect(node).await?.call(Api::Metadata, 12, &metadata_of(TOPIC)).await?;
    let topic_id: Uuid = found.topics.first().ok_or(io::ErrorKind::NotFound)?.topic_id;
    let mut consumer = ShareConsumer::connect(node, QUEUE, topic_id, PARTITIONS).await?;
    for _ in 0..rng.between(3, 12) {
        let began = Instant::now();
        let records = consumer.fetch(rng.between(1, 5) as i32, 300).await?;
        for record in &records {
            seen.borrow_mut().check_delivery(record.offset, &record.value, began);
        }
        for record in &records {
            let kind = match rng.below(40) {
                _ if seen.borrow().is_calm => ACCEPT,
                0 => continue,
                1 => RENEW,
                2 => REJECT,
                3..8 => RELEASE,
                _ => ACCEPT,
            };
            if matches!(kind, ACCEPT | REJECT) {
                seen.borrow_mut().decided.insert(record.value.clone());
            }
            if consumer.acknowledge(record, kind).await? == 0 && kind == ACCEPT {
                seen.borrow_mut().accepted_at.insert(record.value.clone(), Instant::now());
            }
        }
    }
    consumer.close().await.map(drop)
}

impl Seen {
    fn check_delivery(&mut self, offset: i64, value: &str, fetch_began: Instant) {
        assert!(
            self.accepted_at.get(value).is_none_or(|at| *at >= fetch_began),
            "{value} comes after its Accept"
        );
        let of_key = self.by_key.entry(value.split(' ').next().unwrap().to_owned()).or_default();
        let is_new = of_key.insert(offset, value.to_owned()).is_none();
        if self.is_keyed {
            let open = of_key.range(..offset).find(|(_, earlier)| !self.decided.contains(*earlier));
            assert!(open.is_none(), "{value} comes before {open:?} is settled");
            assert!(
                !is_new || of_key.range(offset + 1..).next().is_none(),
                "a later record has overtaken {value}"
            );
        }
    }
}
