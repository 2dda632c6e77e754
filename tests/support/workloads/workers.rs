//! Queues whose workers are killed, suspended and cut off, and the check of their records.
//!
//! Each worker is a thread with its own client. A thread that blocks is like a suspended process,
//! and one whose runtime is dropped is like a killed process.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::{join_all, try_join_all};
use quipu::batch::Record;
use quipu::client::{
    Client, Error, Failure, Job, JobOutcome, OffsetSpec, ProducerConfig, WorkerConfig,
};
use quipu::proto::v1::{CreateGroupRequest, FailedRecordFilter, GroupMode, RedriveRecordsRequest};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::workloads::clients::Shared;
use crate::workloads::{EnterNetwork, TIMEOUT};
use crate::{Rng, Wait};

const TOPIC: &str = "jobs";
const PARTITIONS: u32 = 3;
const KEYS: u64 = 20;
/// The first queue gets all records.
const QUEUES: [Queue; 3] = [
    Queue { name: "jobs", is_keyed: false, keys_end: KEYS },
    Queue { name: "jobs-by-key", is_keyed: true, keys_end: KEYS },
    Queue { name: "jobs-filtered", is_keyed: false, keys_end: KEYS / 4 },
];
const THREADS: usize = 9;
/// Number of jobs that a worker does at the same time.
const CONCURRENCY: usize = 3;
const LEASE: Duration = Duration::from_secs(3);
/// Number of records that are produced at the same time.
const BATCH: u64 = 10;
/// The producer pauses if a queue has more unfinished records.
const BACKLOG_MAX: u64 = 150;
const LIFE_MS_MAX: u64 = 40_000;

/// Partition and offset of a record.
type Id = (u32, u64);

#[derive(Clone, Copy)]
struct Queue {
    name: &'static str,
    is_keyed: bool,
    /// Keys are numbers. Unless this is [`KEYS`], a filter selects the keys below it.
    keys_end: u64,
}

/// The workers of all queues.
pub struct QueueWorkload {
    shared: Arc<Shared>,
    ledgers: [Arc<Ledger>; 3],
    produced: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
    producer: JoinHandle<()>,
    threads: Vec<thread::JoinHandle<()>>,
}

/// What the workers of a queue have done.
struct Ledger {
    shared: Arc<Shared>,
    queue: Queue,
    records: Mutex<HashMap<Id, Progress>>,
    done: AtomicU64,
    /// From then on, the workers have no more faults, so that the queue becomes empty.
    is_calm: AtomicBool,
}

#[derive(Debug, Default)]
struct Progress {
    key: Option<Vec<u8>>,
    starts: u32,
    /// While a worker processes the record: true if the worker is suspended.
    current: Option<Arc<AtomicBool>>,
    /// The outcome was sent: the record is finished or a dead letter.
    is_settled: bool,
    is_confirmed: bool,
}

/// A record that a worker processes. Ends when the work ends or is stopped.
struct Working<'a> {
    ledger: &'a Ledger,
    id: Id,
    /// The number of this start.
    start: u32,
}

impl Queue {
    fn has_filter(&self) -> bool {
        self.keys_end < KEYS
    }

    fn selects(&self, key: Option<&[u8]>) -> bool {
        let number = key.and_then(|key| str::from_utf8(key).ok()?.parse::<u64>().ok());
        number.is_none_or(|number| number < self.keys_end)
    }
}

impl Ledger {
    fn start(&self, job: &Job, is_suspended: &Arc<AtomicBool>) -> Working<'_> {
        let id = (job.record.partition, job.record.offset);
        let key = job.record.key.as_deref().map(<[u8]>::to_vec);
        if !self.queue.selects(key.as_deref()) {
            self.report(&format!("{id:?} does not match the filter"));
        }
        let mut records = self.records.lock().unwrap();
        let is_first = !records.contains_key(&id);
        let mut others = records.iter().filter(|(other, progress)| {
            let is_of_key = self.queue.is_keyed && other.0 == id.0 && progress.key == key;
            let is_wrong = if other.1 < id.1 { !progress.is_settled } else { is_first };
            is_of_key && is_wrong && **other != id
        });
        if let Some((other, progress)) = others.next() {
            self.report(&format!("{id:?} and {other:?} have the wrong order: {progress:?}"));
        }
        let progress = records.entry(id).or_default();
        if progress.is_confirmed {
            self.report(&format!("{id:?} came again after its ack: {progress:?}"));
        }
        let is_running = |is_suspended: &Arc<AtomicBool>| !is_suspended.load(Ordering::SeqCst);
        if progress.current.as_ref().is_some_and(is_running) {
            self.report(&format!("two workers have {id:?}: {progress:?}"));
        }
        progress.key = key;
        progress.starts += 1;
        progress.current = Some(is_suspended.clone());
        progress.is_settled = false;
        Working { ledger: self, id, start: progress.starts }
    }

    fn settle(&self, id: Id, is_confirmed: bool) {
        let mut records = self.records.lock().unwrap();
        let progress = records.entry(id).or_default();
        progress.is_settled = true;
        if is_confirmed && !std::mem::replace(&mut progress.is_confirmed, true) {
            self.done.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn report(&self, violation: &str) {
        self.shared.history.report(format!("queue {}: {violation}", self.queue.name));
    }
}

impl Working<'_> {
    /// Checks that no other worker has got the record while this one was suspended.
    fn check(&self) {
        let records = self.ledger.records.lock().unwrap();
        let progress = &records[&self.id];
        if progress.starts != self.start {
            let Self { id, start, .. } = self;
            self.ledger.report(&format!("start {start} of {id:?} continued: {progress:?}"));
        }
    }
}

impl Drop for Working<'_> {
    fn drop(&mut self) {
        let mut records = self.ledger.records.lock().unwrap();
        let progress = records.entry(self.id).or_default();
        if progress.starts == self.start {
            progress.current = None;
        }
    }
}

impl QueueWorkload {
    /// Creates the queues and starts their workers. Half of these are in the network `separate`.
    pub async fn start(
        shared: &Arc<Shared>,
        separate: EnterNetwork,
        rng: &mut Rng,
    ) -> Result<Self> {
        let client = shared.client();
        shared.create_topic(TOPIC, PARTITIONS).await?;
        for queue in QUEUES {
            let mode = if queue.is_keyed { GroupMode::KeyedQueue } else { GroupMode::Queue };
            let filter = queue.has_filter().then(|| format!("key < {}", queue.keys_end));
            let group = CreateGroupRequest {
                name: queue.name.to_owned(),
                filter: filter.unwrap_or_default(),
                mode: mode.into(),
                topics: vec![TOPIC.to_owned()],
                start: Some(OffsetSpec::Earliest.into()),
                ..CreateGroupRequest::default()
            };
            create(async || client.create_group(group.clone()).await.map(drop)).await?;
        }
        let ledger = |queue| {
            let shared = shared.clone();
            Arc::new(Ledger {
                shared,
                queue,
                records: Mutex::default(),
                done: AtomicU64::new(0),
                is_calm: AtomicBool::new(false),
            })
        };
        let ledgers = QUEUES.map(ledger);
        let is_stopped = Arc::new(AtomicBool::new(false));
        let produced = Arc::new(AtomicU64::new(0));
        let send = produce(client, ledgers.clone(), produced.clone(), is_stopped.clone());
        let producer = tokio::spawn(send);
        let threads = (0..THREADS).map(|n| {
            let worker = WorkerThread {
                ledger: ledgers[n % QUEUES.len()].clone(),
                network: (n < THREADS / 2).then(|| separate.clone()),
                is_stopped: is_stopped.clone(),
                rng: Rng::new(rng.next()),
            };
            thread::spawn(move || worker.run())
        });
        let threads = threads.collect();
        let shared = shared.clone();
        Ok(Self { shared, ledgers, produced, is_stopped, producer, threads })
    }

    /// Waits until the workers have processed all records, and checks that none is missing. All
    /// faults must have ended.
    pub async fn stop(mut self) -> Result<()> {
        self.producer.abort();
        self.ledgers.iter().for_each(|ledger| ledger.is_calm.store(true, Ordering::SeqCst));
        let started = Instant::now();
        let client = self.shared.client();
        // The aborted producer may still store records after the workers have stopped. So the check
        // covers only the records that are stored by now, which include all acknowledged ones.
        let mut ends: BTreeMap<u32, u64> = BTreeMap::new();
        for end in client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await? {
            ends.insert(end.partition, end.offset);
        }
        for Queue { name: queue, .. } in QUEUES {
            let wait = Wait::with_limit(&format!("queue {queue} to be empty"), 2 * TIMEOUT);
            wait.until(async || redrive_and_check(&client, queue).await).await?;
        }
        self.is_stopped.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                self.shared.history.report("queue: a worker panicked");
            }
        }
        let mut keys = HashMap::new();
        for (id, progress) in self.ledgers[0].records.lock().unwrap().iter() {
            keys.extend(progress.key.clone().map(|key| (*id, key)));
        }
        for ledger in &self.ledgers {
            let queue = ledger.queue.name;
            let records = ledger.records.lock().unwrap();
            let all = ends.iter().flat_map(|(partition, end)| (0..*end).map(|at| (*partition, at)));
            for id in all.filter(|id| ledger.queue.selects(keys.get(id).map(Vec::as_slice))) {
                if !records.get(&id).is_some_and(|progress| progress.is_settled) {
                    ledger.report(&format!("{id:?} was lost: {:?}", records.get(&id)));
                }
            }
            let again = records.values().filter(|progress| progress.starts > 1).count();
            let took = started.elapsed();
            println!(
                "queue {queue}: {} records, {again} more than once, empty after {took:?}",
                records.len()
            );
        }
        println!("queues: {} records produced", self.produced.load(Ordering::Relaxed));
        Ok(())
    }
}

impl Drop for QueueWorkload {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.producer.abort();
    }
}

/// Repeats a call until a topic or a group exists.
pub async fn create(call: impl AsyncFn() -> Result<(), Error>) -> Result<()> {
    let poll = async || match call().await {
        Err(Error::AlreadyExists(_)) => Ok(()),
        other => other,
    };
    Wait::with_limit("a new topic or group", TIMEOUT).until(poll).await
}

/// Delivers failed records again at once. Returns an error if the queue has any record that is not
/// finished.
async fn redrive_and_check(client: &Client, queue: &str) -> Result<()> {
    let filter = FailedRecordFilter {
        group: queue.to_owned(),
        retrying: true,
        ..FailedRecordFilter::default()
    };
    let redrive = RedriveRecordsRequest { filter: Some(filter), ..Default::default() };
    let failed = client.call(redrive).await?.records;
    ensure!(failed == 0, "{failed} records had failed");
    for offset in client.fetch_offsets(queue, Vec::new()).await? {
        ensure!(offset.lag == Some(0), "{offset:?}");
    }
    Ok(())
}

/// Stores records with a few keys until the workload stops.
async fn produce(
    client: Client,
    ledgers: [Arc<Ledger>; 3],
    produced: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
) {
    while !is_stopped.load(Ordering::Relaxed) {
        let Ok(producer) = client.producer(ProducerConfig::new(TOPIC)).await else { continue };
        loop {
            let count = produced.load(Ordering::Relaxed);
            let unfiltered = ledgers.iter().filter(|ledger| !ledger.queue.has_filter());
            let done = unfiltered.map(|ledger| ledger.done.load(Ordering::Relaxed)).min();
            ledgers[0].shared.think(Duration::from_millis(20)).await;
            if count > done.unwrap_or(0) + BACKLOG_MAX {
                continue;
            }
            let send = |n: u64| {
                let key = (n % KEYS).to_string();
                let producer = &producer;
                async move {
                    let record = Record { key: Some(key.as_bytes()), ..Record::default() };
                    producer.send(&record).await?.await
                }
            };
            if try_join_all((count..count + BATCH).map(send)).await.is_err() {
                break;
            }
            produced.fetch_add(BATCH, Ordering::Relaxed);
        }
    }
}

/// A thread that runs one worker after the other.
struct WorkerThread {
    ledger: Arc<Ledger>,
    /// Its network, unless it shares that of the test.
    network: Option<EnterNetwork>,
    is_stopped: Arc<AtomicBool>,
    rng: Rng,
}

impl WorkerThread {
    fn run(mut self) {
        if let Some(enter) = &self.network {
            enter();
        }
        while !self.is_stopped.load(Ordering::SeqCst) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("a runtime can be created");
            let life = Duration::from_millis(self.rng.between(500, LIFE_MS_MAX));
            runtime.block_on(self.live(life));
            // The worker is killed, with all of its connections and jobs.
            runtime.shutdown_background();
        }
    }

    /// Runs a worker until its death.
    async fn live(&mut self, life: Duration) {
        let is_suspended = Arc::new(AtomicBool::new(false));
        let config = WorkerConfig { lease: LEASE, ..WorkerConfig::new(self.ledger.queue.name) };
        let worker = self.ledger.shared.client().worker(config);
        let rngs = [(); CONCURRENCY].map(|()| Rng::new(self.rng.next()));
        let pauses = Rng::new(self.rng.next());
        let jobs = rngs.map(|rng| work(&worker, &self.ledger, &is_suspended, rng));
        let end = Instant::now() + life;
        tokio::select! {
            _ = join_all(jobs) => {}
            () = self.suspend_sometimes(&is_suspended, pauses) => {}
            () = self.wait_for_end(end) => {}
        }
    }

    async fn wait_for_end(&self, end: Instant) {
        let is_alive = || Instant::now() < end || self.ledger.is_calm.load(Ordering::SeqCst);
        while is_alive() && !self.is_stopped.load(Ordering::SeqCst) {
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Blocks the thread now and then.
    async fn suspend_sometimes(&self, is_suspended: &AtomicBool, mut rng: Rng) {
        loop {
            sleep(Duration::from_millis(rng.between(1_000, 15_000))).await;
            if self.ledger.is_calm.load(Ordering::SeqCst) {
                continue;
            }
            is_suspended.store(true, Ordering::SeqCst);
            thread::sleep(Duration::from_millis(rng.between(100, 7_000)));
            // The worker first learns which leases have ended.
            sleep(Duration::from_millis(5)).await;
            is_suspended.store(false, Ordering::SeqCst);
        }
    }
}

/// Processes records. Some take longer than a lease, and some fail or are rejected.
async fn work(
    worker: &quipu::client::Worker,
    ledger: &Arc<Ledger>,
    is_suspended: &Arc<AtomicBool>,
    mut rng: Rng,
) {
    loop {
        let Ok(job) = worker.next().await else {
            // The group may be unknown to a node that has just started.
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let record = (job.record.partition, job.record.offset);
        let is_calm = ledger.is_calm.load(Ordering::SeqCst);
        let is_long = rng.chance(10) || ledger.shared.is_node_hanging.load(Ordering::SeqCst);
        let (steps, step_ms) =
            if is_long && !is_calm { (50, 100) } else { (rng.between(1, 3), 10) };
        let outcome = if is_calm { u64::MAX } else { rng.below(100) };
        let is_rejected = outcome == 0;
        let done = worker.process(&job, async {
            let working = ledger.start(&job, is_suspended);
            for _ in 0..steps {
                sleep(Duration::from_millis(step_ms)).await;
                working.check();
            }
            if (0..8).contains(&outcome) {
                if is_rejected {
                    ledger.settle(record, false);
                }
                let failure = if is_rejected { Failure::DeadLetter } else { Failure::Retry };
                return Err(failure("failed".to_owned()));
            }
            ledger.settle(record, false);
            Ok(())
        });
        let outcome = done.await;
        let ledger = ledger.clone();
        // The next job begins before the cluster has confirmed this one.
        tokio::spawn(async move {
            if matches!(outcome.await, Ok(JobOutcome::Done)) {
                ledger.settle(record, true);
            }
        });
    }
}
