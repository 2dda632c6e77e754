//! Attacks with invalid calls and broken connections, while regular clients use the cluster.
//! Servers must reject the attacks and limit their memory.
//!
//! `QUIPU_ABUSE_SECONDS` sets the duration. Default: 10.

mod calls;
mod wire;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use quipu::batch::Record;
use quipu::client::ProducerConfig;
use quipu_testing::workloads::checker::check;
use quipu_testing::workloads::clients::{PARTITIONS, Shared, TOPIC, Workload};
use quipu_testing::workloads::history::{Append, Event};
use quipu_testing::workloads::read_all;
use quipu_testing::workloads::value::Value;
use quipu_testing::{Addresses, Rng, number_variable, seed, wait_for};
use tokio::time::{Instant, interval, sleep};

use super::cluster::{Cluster, HOSTS};
use super::testbed::Testbed;

/// The maximum growth of a server's memory while the attack runs, and after it.
const PEAK_BYTES_MAX: u64 = 256 << 20;
const GROWTH_BYTES_MAX: u64 = 64 << 20;
/// The regular client must get at least one of this many records stored during the attack, compared
/// with the same time before. Attackers and servers share the processors, so some loss is normal.
const SLOWDOWN_MAX: u64 = 10;
/// The interval between the records of the measured client.
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// The producer id of the measured client.
const MEASURED: u32 = 2_000_000;

/// The shared state of all attackers.
struct Attack {
    from: IpAddr,
    targets: Vec<Addresses>,
    is_stopped: AtomicBool,
    rejected: AtomicU64,
    /// Invalid requests that a server accepted.
    accepted: std::sync::Mutex<Vec<String>>,
}

impl Attack {
    fn new(cluster: &Cluster) -> Self {
        let hosts = cluster.hosts().into_iter();
        Self {
            from: cluster.testbed.attacker().into(),
            targets: hosts.map(|host| cluster.node(host).addresses).collect(),
            is_stopped: AtomicBool::new(false),
            rejected: AtomicU64::new(0),
            accepted: std::sync::Mutex::default(),
        }
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    fn expect_rejection(&self, attack: &str, is_rejected: bool) {
        match is_rejected {
            true => drop(self.rejected.fetch_add(1, Ordering::Relaxed)),
            false => self.accepted.lock().expect("no holder panics").push(attack.to_owned()),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and `attacks` and `tests/api` try most of these attacks on every change"]
async fn attackers_do_not_affect_the_cluster() {
    let time = Duration::from_secs(number_variable("QUIPU_ABUSE_SECONDS").unwrap_or(10));
    let shared = Arc::new(Shared::default());
    let mut rng = Rng::new(seed());
    let testbed = Testbed::new(HOSTS, rng.next()).await.unwrap();
    let mut cluster = Cluster::start(testbed, shared.clone()).await.unwrap();
    let workload = Workload::start(&shared, 1000, &mut rng);
    let normal = measure(&shared, 0, time).await;
    let before = memory(&cluster);
    let attack = Arc::new(Attack::new(&cluster));
    let attackers = [calls::start(&attack, &mut rng), wire::start(&attack, &mut rng)];
    let mut peak = before.clone();
    let watch = async {
        loop {
            peak =
                memory(&cluster).into_iter().zip(&peak).map(|(now, max)| now.max(*max)).collect();
            sleep(Duration::from_millis(100)).await;
        }
    };
    let attacked = tokio::select! {
        attacked = measure(&shared, 1, time) => attacked,
        () = watch => unreachable!("the loop has no end"),
    };
    attack.is_stopped.store(true, Ordering::Relaxed);
    for attacker in attackers.into_iter().flatten() {
        attacker.await.unwrap();
    }
    let is_within = |now: &[u64], max| before.iter().zip(now).all(|(then, now)| *now <= then + max);
    let after = wait_for("the servers to free the memory", async || {
        let now = memory(&cluster);
        if is_within(&now, GROWTH_BYTES_MAX) { Ok(now) } else { Err(now) }
    })
    .await;
    workload.stop().await;
    cluster.wait_until_healthy().await.unwrap();
    let last = read_all(&shared).await.unwrap();
    let report = check(&shared.history.take(), PARTITIONS, Some(&last), Duration::MAX);
    let rejected = attack.rejected.load(Ordering::Relaxed);
    let [p99_normal, p99_attacked] =
        [&normal, &attacked].map(|times| times.value_at_quantile(0.99));
    println!("{rejected} attacks rejected");
    println!("{} records before and {} during the attack", normal.len(), attacked.len());
    println!("p99 latency: {p99_normal} us before and {p99_attacked} us during the attack");
    println!("memory: {before:?} bytes before, {peak:?} during and {after:?} after the attack");
    println!("{report}");
    assert!(report.violations.is_empty());
    assert!(rejected > 0, "no attack has reached a server");
    assert!(attacked.len() * SLOWDOWN_MAX >= normal.len(), "the attack stops other clients");
    assert!(attacked.max() < time.as_micros() as u64 / 2, "a record waited for half of the attack");
    assert!(is_within(&peak, PEAK_BYTES_MAX), "the attack takes too much memory");
    let accepted = attack.accepted.lock().unwrap();
    let first = accepted.iter().take(10).collect::<Vec<_>>();
    assert!(accepted.is_empty(), "{} attacks were accepted: {first:?}", accepted.len());
}

/// Returns the resident memory of each server in bytes, without its mapped files.
fn memory(cluster: &Cluster) -> Vec<u64> {
    let resident_bytes = |host: usize| cluster.node(host).process().anonymous_bytes();
    cluster.hosts().into_iter().map(resident_bytes).collect()
}

/// Sends single records. Returns their latencies in microseconds.
async fn measure(shared: &Shared, phase: u64, time: Duration) -> Histogram<u64> {
    let config = ProducerConfig { linger: Duration::ZERO, ..ProducerConfig::new(TOPIC) };
    let producer = shared.client().producer(config).await.unwrap();
    let mut times = Histogram::new_with_bounds(1, 60_000_000, 3).unwrap();
    let end = Instant::now() + time;
    let mut interval = interval(SEND_INTERVAL);
    let mut counter = phase << 32;
    while Instant::now() < end {
        interval.tick().await;
        let partition = (counter % u64::from(PARTITIONS)) as u32;
        let value = Value { producer: MEASURED, counter };
        let bytes = value.bytes();
        let record = Record { value: Some(&bytes), ..Record::default() };
        let invoked = shared.history.now();
        let started = Instant::now();
        let receipt = producer.send_to(partition, &record).await.unwrap().await.unwrap();
        times.saturating_record(started.elapsed().as_micros() as u64);
        let between = (invoked, shared.history.now());
        let append = Append::of_one(between, partition, value, Some(receipt.offset));
        shared.history.push(Event::Append(append));
        counter += 1;
    }
    times
}
