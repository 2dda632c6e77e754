//! `quipu demo --queue`: workers process orders while workers, a service and a leader fail.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use quipu_client::{Client, JobOutcome, OffsetSpec, Worker, WorkerConfig};
use quipu_protocol::proto::v1::{
    CreateGroupRequest, FailedRecord, FailedRecordFilter, GroupMode, ListFailedRecordsRequest,
    RedriveRecordsRequest,
};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::history::Ledger;
use super::nodes::Nodes;
use super::{TOPIC, announce, create_topic, produce_all};
use crate::output::{Format, Output, count, tell};

const GROUP: &str = "billing";
const ORDERS: usize = 2_000;
const WORKERS: usize = 10;
/// Shorter than usual, so that crashes are noticed soon.
const LEASE: Duration = Duration::from_secs(1);
const ATTEMPTS: u32 = 6;
/// Time for which the service does not answer.
const OUTAGE: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(300);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The order that makes its worker crash.
const POISON: (u32, u64) = (0, 3);

/// The results of the demonstration.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    orders: u64,
    /// Orders that a worker has charged.
    processed: u64,
    /// Orders that were processed again after their acknowledgment.
    repeated: u64,
    /// Attempts that failed because the service was down.
    failed_attempts: u64,
    /// Workers that have crashed.
    crashes: u64,
    dead_letters: Vec<DeadLetter>,
    /// Dead letters that were processed after the repair.
    redriven: u64,
    seconds: f64,
}

#[derive(Debug, Serialize)]
struct DeadLetter {
    partition: u32,
    offset: u64,
    failures: u32,
    error: String,
}

/// The work of the workers and their service.
#[derive(Debug, Default)]
struct Work {
    /// The charged orders, each with the number of its confirmed acknowledgments. That number stays
    /// 0 if the response was lost.
    processed: BTreeMap<(u32, u64), u64>,
    failed_attempts: u64,
    crashes: u64,
    is_down: bool,
    is_repaired: bool,
}

type Shared = Arc<Mutex<Work>>;

fn with<T>(work: &Shared, change: impl FnOnce(&mut Work) -> T) -> T {
    change(&mut work.lock().expect("no holder of the lock panics"))
}

/// Charges one order after the other, until the task is dropped.
async fn charge_orders(worker: Worker, work: Shared) -> anyhow::Result<()> {
    loop {
        let job = worker.next().await?;
        let order = (job.record.partition, job.record.offset);
        if order == POISON && !with(&work, |work| work.is_repaired) {
            // The worker is gone without a word, and another one begins in its place.
            with(&work, |work| work.crashes += 1);
            continue;
        }
        let charge = async {
            sleep(Duration::from_millis(5)).await;
            with(&work, |work| {
                if work.is_down {
                    return Err("the bank does not answer");
                }
                work.processed.entry(order).or_default();
                Ok(())
            })
        };
        match worker.process(&job, charge).await.await {
            Ok(JobOutcome::Done) => {
                with(&work, |work| *work.processed.entry(order).or_default() += 1);
            }
            Ok(JobOutcome::Failed) => with(&work, |work| work.failed_attempts += 1),
            // The order comes again, unless its acknowledgment was stored.
            Ok(JobOutcome::Lost) | Err(_) => {}
        }
    }
}

pub(super) async fn demonstrate(partitions: u32, lines: &[Bytes]) -> anyhow::Result<Summary> {
    let started = Instant::now();
    let root = tempfile::Builder::new().prefix("quipu-demo-").tempdir()?;
    tell(format!("quipu demo: three nodes in {}", root.path().display()));
    let mut nodes = Nodes::start(root.path(), "node")?;
    let client = nodes.client()?;
    nodes.wait_until_whole(&client).await?;
    announce("three nodes are one cluster");
    create_topic(&client, partitions).await?;
    create_queue(&client).await?;
    let orders = &lines[..lines.len().min(ORDERS)];
    produce_all(&client, &Ledger::default(), orders).await?;
    announce(&format!("{} orders stored; {WORKERS} workers begin", orders.len()));

    let work = Shared::default();
    with(&work, |work| work.is_down = true);
    let mut workers = JoinSet::new();
    for _ in 0..WORKERS {
        let worker = client.worker(WorkerConfig { lease: LEASE, ..WorkerConfig::new(GROUP) });
        workers.spawn(charge_orders(worker, work.clone()));
    }
    announce(&format!("the bank does not answer for {} s", OUTAGE.as_secs()));
    sleep(OUTAGE / 2).await;
    let victim = client.describe_topic(TOPIC).await?.partitions[0].leader_id;
    nodes.kill(victim).await?;
    announce(&format!("node {victim}, a leader, was killed"));
    sleep(OUTAGE / 2).await;
    with(&work, |work| work.is_down = false);
    announce("the bank answers again");
    nodes.spawn(victim)?;

    let total = orders.len();
    let dead = wait_for_orders(&client, &work, &mut workers, total, true).await?;
    let letters = count(dead.len() as u64, "dead letter");
    announce(&format!("{} orders processed, {letters}", with(&work, |work| work.processed.len())));
    with(&work, |work| work.is_repaired = true);
    let filter = FailedRecordFilter { group: GROUP.to_owned(), ..Default::default() };
    let redrive = RedriveRecordsRequest { filter: Some(filter), ..Default::default() };
    let redriven = client.call(redrive).await?.records;
    wait_for_orders(&client, &work, &mut workers, total, false).await?;
    let letters = count(redriven, "dead letter");
    announce(&format!("the workers are repaired; {letters} delivered again and processed"));
    workers.shutdown().await;
    nodes.stop().await;
    let letter = |record: FailedRecord| {
        let FailedRecord { partition, offset, failures, error, .. } = record;
        DeadLetter { partition, offset, failures, error }
    };
    Ok(with(&work, |work| Summary {
        orders: total as u64,
        processed: work.processed.len() as u64,
        repeated: work.processed.values().map(|count| count.saturating_sub(1)).sum(),
        failed_attempts: work.failed_attempts,
        crashes: work.crashes,
        dead_letters: dead.into_iter().map(letter).collect(),
        redriven,
        seconds: started.elapsed().as_secs_f64(),
    }))
}

async fn create_queue(client: &Client) -> anyhow::Result<()> {
    let group = CreateGroupRequest {
        name: GROUP.to_owned(),
        topics: vec![TOPIC.to_owned()],
        mode: GroupMode::Queue.into(),
        start: Some(OffsetSpec::Earliest.into()),
        max_attempts: ATTEMPTS,
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await?;
    Ok(())
}

/// Waits until `count` orders are processed or, if they `may_be_dead`, are dead letters. Returns
/// the dead letters.
///
/// On a busy machine, leases end early, so other orders than the one that crashes its worker can
/// become dead letters.
async fn wait_for_orders(
    client: &Client,
    work: &Shared,
    workers: &mut JoinSet<anyhow::Result<()>>,
    count: usize,
    may_be_dead: bool,
) -> anyhow::Result<Vec<FailedRecord>> {
    let started = Instant::now();
    loop {
        let filter = FailedRecordFilter { group: GROUP.to_owned(), ..Default::default() };
        let list = ListFailedRecordsRequest { filter: Some(filter), ..Default::default() };
        // The queue can be without a leader for a moment.
        let dead = client.call(list).await.unwrap_or_default().records;
        let processed = with(work, |work| work.processed.len());
        let only_dead = with(work, |work| {
            let is_new =
                |dead: &&FailedRecord| !work.processed.contains_key(&(dead.partition, dead.offset));
            dead.iter().filter(is_new).count()
        });
        if processed + if may_be_dead { only_dead } else { 0 } >= count {
            return Ok(dead);
        }
        if let Some(ended) = workers.try_join_next() {
            ended??;
        }
        if started.elapsed() > TIMEOUT {
            bail!("only {processed} of {count} orders were processed");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

impl Summary {
    pub(super) fn is_good(&self) -> bool {
        self.processed == self.orders && self.repeated == 0
    }

    pub(super) fn print(&self, output: &mut Output) -> anyhow::Result<()> {
        if output.format == Format::Json {
            return output.json(self);
        }
        let Self { orders, processed, repeated, failed_attempts, crashes, redriven, .. } = self;
        output.line(&format!("orders        {orders}, of which {processed} were processed"))?;
        output.line(&format!("repeated      {repeated} after their acknowledgment"))?;
        output.line(&format!(
            "failures      {failed_attempts} attempts, {crashes} crashed workers"
        ))?;
        for DeadLetter { partition, offset, failures, error } in &self.dead_letters {
            let line = format!("{TOPIC}/{partition}@{offset}, {failures} attempts: {error}");
            output.line(&format!("dead letter   {line}"))?;
        }
        output.line(&format!("redriven      {redriven}"))?;
        let good = "every order was processed once";
        output.line(if self.is_good() { good } else { "FAILED: see the numbers above" })
    }
}
