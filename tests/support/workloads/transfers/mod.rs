//! Transfers between the partitions of a topic, each in one transaction, and the check that the sum
//! never changes.
//!
//! Every other client has a name and numbers its calls: it repeats a call until it succeeds. The
//! others make each call once. [`kafka`] has further clients.

mod kafka;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use prost::Message as _;
use quipu::batch::{Limits, Scratch, verify};
use quipu::client::{Client, OffsetSpec};
use quipu::proto::v1::{
    CreateTopicRequest, FetchRequest, FetchResponse, ListTransactionsRequest, LogRecord,
    PartitionOffset, ProduceRequest, RecordBatch, WriteRequest,
};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::workloads::TIMEOUT;
use crate::workloads::clients::Shared;
use crate::workloads::workers::create;
use crate::{Rng, Wait};

pub const TOPIC: &str = "accounts";
const PARTITIONS: u32 = 3;
const READERS: usize = 2;

/// The amounts in a partition, each with the name of its transfer.
type Account = Vec<(String, i64)>;

/// The names of the transfers of a client.
#[derive(Default)]
struct Outcomes {
    acknowledged: Vec<String>,
    /// The transfers that the client has never tried to commit.
    aborted: Vec<String>,
    /// The transfers whose offsets the client has found committed.
    seen_in_offsets: Vec<String>,
}

pub(super) struct TransferWorkload {
    shared: Arc<Shared>,
    is_stopped: Arc<AtomicBool>,
    /// True after all calls of the clients.
    is_complete: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Outcomes>>,
    readers: Vec<JoinHandle<Result<Vec<Account>>>>,
}

impl TransferWorkload {
    pub(super) async fn start(
        shared: &Arc<Shared>,
        (over_grpc, over_kafka): (u64, u64),
        rng: &mut Rng,
    ) -> Result<Self> {
        let client = shared.client();
        let topic = CreateTopicRequest {
            name: TOPIC.to_owned(),
            partition_count: PARTITIONS,
            replication_factor: 3,
            ..CreateTopicRequest::default()
        };
        create(async || client.create_topic(topic.clone()).await.map(drop)).await?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let is_complete = Arc::new(AtomicBool::new(false));
        let clients = (0..over_grpc).map(|n| {
            let rng = Rng::new(rng.next());
            tokio::spawn(transfer(shared.clone(), n, rng, is_stopped.clone()))
        });
        let mut clients: Vec<_> = clients.collect();
        for n in 0..over_kafka {
            let rng = Rng::new(rng.next());
            clients.push(tokio::spawn(kafka::transfer(shared.clone(), n, rng, is_stopped.clone())));
        }
        let read = || tokio::spawn(read(shared.clone(), is_complete.clone()));
        let readers = (0..READERS).map(|_| read()).collect();
        Ok(Self { shared: shared.clone(), is_stopped, is_complete, clients, readers })
    }

    /// Stops the clients, and checks what the readers have seen. All faults must have ended.
    pub(super) async fn stop(self) -> Result<()> {
        self.is_stopped.store(true, Ordering::SeqCst);
        let report =
            |violation: String| self.shared.history.report(format!("transfers: {violation}"));
        let mut acknowledged = Vec::new();
        let mut aborted = BTreeSet::new();
        for client in self.clients {
            let outcomes = client.await?;
            acknowledged.extend(outcomes.acknowledged);
            aborted.extend(outcomes.aborted);
            for name in outcomes.seen_in_offsets.iter().filter(|name| aborted.contains(*name)) {
                report(format!("{name} was aborted, but its offset is committed"));
            }
        }
        self.is_complete.store(true, Ordering::SeqCst);
        let mut seen = Vec::new();
        for reader in self.readers {
            seen.push(reader.await??);
        }
        if seen.iter().any(|accounts| *accounts != seen[0]) {
            report("two readers have seen different records".to_owned());
        }
        let mut transfers: BTreeMap<&str, Vec<i64>> = BTreeMap::new();
        for (name, amount) in seen[0].iter().flatten() {
            transfers.entry(name).or_default().push(*amount);
        }
        for (name, amounts) in &transfers {
            if aborted.contains(*name) {
                report(format!("{name} was aborted, but readers get its records"));
            } else if amounts.len() != 2 || amounts.iter().sum::<i64>() != 0 {
                report(format!("{name} has the amounts {amounts:?}"));
            }
        }
        for name in acknowledged.iter().filter(|name| !transfers.contains_key(name.as_str())) {
            report(format!("{name} was lost"));
        }
        let (all, known) = (transfers.len(), acknowledged.len());
        println!("transfers: {all}, of which {known} were acknowledged");
        Ok(())
    }
}

/// Returns the sum of all amounts in the topic. It is 0 if the topic has only whole transfers.
pub async fn sum(client: &Client) -> Result<i64> {
    let mut sum = 0;
    for end in client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await? {
        let mut account = Account::new();
        let mut next = 0;
        while next < end.offset {
            let found = client.call(fetch_request(end.partition, next)).await?;
            add_amounts(&found, &mut account)?;
            next = found.next_offset;
        }
        sum += account.iter().map(|(_, amount)| amount).sum::<i64>();
    }
    Ok(sum)
}

/// Moves random amounts between two partitions.
async fn transfer(
    shared: Arc<Shared>,
    n: u64,
    mut rng: Rng,
    is_stopped: Arc<AtomicBool>,
) -> Outcomes {
    let client = shared.client();
    let writer = if n.is_multiple_of(2) { format!("client-{n}") } else { String::new() };
    let mut acknowledged = Vec::new();
    for number in 1.. {
        let name = format!("{n}.{number}");
        let from = rng.below(PARTITIONS.into()) as u32;
        let to = (from + 1) % PARTITIONS;
        let amount = rng.between(1, 1_000).cast_signed();
        let request = WriteRequest {
            records: vec![record(from, &name, -amount), record(to, &name, amount)],
            writer: writer.clone(),
            number: if writer.is_empty() { 0 } else { number },
            ..WriteRequest::default()
        };
        loop {
            // The client is killed now and then, and another one repeats the call.
            let is_killed = rng.chance(100) && !is_stopped.load(Ordering::SeqCst);
            let life = if is_killed { Duration::from_millis(rng.below(50)) } else { TIMEOUT };
            if let Ok(Ok(_)) = timeout(life, client.call(request.clone())).await {
                acknowledged.push(name);
                break;
            }
            if writer.is_empty() {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
        if is_stopped.load(Ordering::SeqCst) {
            break;
        }
        shared.think(Duration::from_millis(rng.below(50))).await;
    }
    Outcomes { acknowledged, ..Outcomes::default() }
}

fn record(partition: u32, name: &str, amount: i64) -> ProduceRequest {
    let value = Some(format!("{name} {amount}").into());
    let records = vec![LogRecord { value, ..LogRecord::default() }];
    let batch = RecordBatch { records, ..RecordBatch::default() }.encode_to_vec().into();
    let topic = TOPIC.to_owned();
    ProduceRequest { topic, partition: Some(partition), batch, ..ProduceRequest::default() }
}

/// Reads all partitions from any replica, during the faults and then up to the end.
async fn read(shared: Arc<Shared>, is_complete: Arc<AtomicBool>) -> Result<Vec<Account>> {
    let client = shared.client();
    let mut accounts = vec![Account::new(); PARTITIONS as usize];
    let mut next = vec![0; PARTITIONS as usize];
    let mut ending = None;
    loop {
        if is_complete.load(Ordering::SeqCst) {
            let wait =
                ending.get_or_insert_with(|| Wait::with_limit("the last transfers", TIMEOUT));
            // Some were open when their client was killed.
            let open = client.call(ListTransactionsRequest::default()).await?.transactions;
            let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
            let is_read = |end: &PartitionOffset| next[end.partition as usize] >= end.offset;
            if open.is_empty() && ends.iter().all(is_read) {
                return Ok(accounts);
            }
            wait.pause((&next, open)).await?;
        }
        for (partition, account) in (0..).zip(&mut accounts) {
            let request = fetch_request(partition, next[partition as usize]);
            let Ok(found) = client.call(request).await else { continue };
            add_amounts(&found, account)?;
            next[partition as usize] = found.next_offset;
        }
        shared.think(Duration::from_millis(20)).await;
    }
}

fn fetch_request(partition: u32, offset: u64) -> FetchRequest {
    let topic = TOPIC.to_owned();
    FetchRequest {
        topic,
        partition,
        offset,
        max_wait_ms: 50,
        stored_batches: true,
        ..FetchRequest::default()
    }
}

fn add_amounts(found: &FetchResponse, account: &mut Account) -> Result<()> {
    for stored in &found.batches {
        let mut scratch = Scratch::default();
        let batch = verify(&stored.batch, Some(stored.crc), &Limits::default(), &mut scratch);
        for record in batch.ok().context("a batch is damaged")?.records() {
            let value = std::str::from_utf8(record.value.context("a value")?)?;
            let (name, amount) = value.split_once(' ').context("an amount")?;
            account.push((name.to_owned(), amount.parse()?));
        }
    }
    Ok(())
}
