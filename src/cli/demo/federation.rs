//! `quipu demo --federation`: a switchover and a failover, with clients that never restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use indicatif::ProgressBar;
use quipu_client::{Client, ClientConfig, ConsumerConfig, Event, OffsetSpec, Record};
use quipu_protocol::proto::v1::{
    DescribeStandbyRequest, FailoverRequest, PartitionOffset, ResendDivergedRequest,
    SwitchoverRequest,
};
use serde::Serialize;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::history::{Findings, Ledger, number_of};
use super::nodes::Nodes;
use super::senders::Senders;
use super::{TOPIC, announce, create_topic, produce_all};
use crate::output::{Format, Output, tell};
use crate::standby::{list_diverged, resend_diverged};

const TIMEOUT: Duration = Duration::from_secs(120);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which producers send between two steps.
const STEP: Duration = Duration::from_secs(1);

/// The results of the demonstration.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    verdict: Findings,
    /// The longest pause of a partition in the first switchover, and in the one back.
    switchover_pauses_ms: [u64; 2],
    /// The longest pause of a partition from the death of the primary on.
    failover_pause_ms: u64,
    /// The acknowledged records that the failover left behind, and that were resent.
    left_behind: u64,
}

/// A cluster of three nodes.
struct Cluster {
    name: &'static str,
    nodes: Nodes,
    /// The client of the operator, which knows only this cluster.
    client: Client,
}

impl Cluster {
    fn prepare(root: &std::path::Path, name: &'static str) -> anyhow::Result<Self> {
        let nodes = Nodes::prepare(root, name)?;
        Ok(Self { name, client: nodes.client()?, nodes })
    }

    /// Starts all nodes, with the addresses of the other cluster as `standby.peer`.
    fn start_beside(&mut self, peer: &Self) -> anyhow::Result<()> {
        let peer = peer.nodes.addresses().join(",");
        self.nodes.spawn_all(&["--cluster-name", self.name, "--standby-peer", &peer])
    }

    /// Waits until this cluster is a standby that can take over.
    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let pair = self.client.call(DescribeStandbyRequest::default()).await?;
            let Some(obstacle) = pair.obstacles.first() else { break };
            if started.elapsed() > TIMEOUT {
                bail!("{} is not ready: {}", self.name, obstacle.what);
            }
            sleep(CHECK_INTERVAL).await;
        }
        announce(&format!("{} is the standby, and ready to take over", self.name));
        Ok(())
    }

    /// Makes this cluster the primary while producers run. Returns their longest pause.
    async fn switch_over(&self, senders: &mut Senders) -> anyhow::Result<u64> {
        sleep(STEP).await;
        let started = Instant::now();
        self.client.call(SwitchoverRequest {}).await?;
        let pause = longest_pause(senders, started).await?;
        announce(&format!("switchover to {}; producers follow after {pause} ms", self.name));
        Ok(pause)
    }
}

/// Waits until all producers continue, and returns their longest pause in milliseconds.
async fn longest_pause(senders: &mut Senders, since: Instant) -> anyhow::Result<u64> {
    senders.wait_for_acks().await?;
    Ok(senders.pauses(since).max().unwrap_or_default().as_millis() as u64)
}

/// Reads a topic until it is dropped.
struct Reader {
    records: Arc<Mutex<Vec<Record>>>,
    task: JoinHandle<anyhow::Result<()>>,
}

impl Reader {
    fn start(client: &Client) -> Self {
        let records: Arc<Mutex<Vec<Record>>> = Arc::default();
        let mut consumer = client.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
        let read = records.clone();
        let task = tokio::spawn(async move {
            loop {
                match consumer.next().await? {
                    Event::Record(record) => read.lock().expect("no panic").push(record),
                    Event::Gap(gap) if gap.is_skip => {}
                    Event::Gap(gap) => {
                        bail!("records {}..{} are gone", gap.from_offset, gap.to_offset)
                    }
                }
            }
        });
        Self { records, task }
    }

    /// Returns the records that were read, once they reach the ends of the partitions, and the
    /// ends.
    async fn read_all(
        &mut self,
        client: &Client,
    ) -> anyhow::Result<(Vec<Record>, Vec<PartitionOffset>)> {
        let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
        let started = Instant::now();
        while !self.has_reached(&ends) {
            if self.task.is_finished() {
                (&mut self.task).await??;
            }
            if started.elapsed() > TIMEOUT {
                bail!("the consumer has not reached the end of the topic");
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok((self.records.lock().expect("no panic").clone(), ends))
    }

    fn has_reached(&self, ends: &[PartitionOffset]) -> bool {
        let records = self.records.lock().expect("no panic");
        let last: BTreeMap<_, _> = records.iter().map(|it| (it.partition, it.offset)).collect();
        ends.iter().all(|end| last.get(&end.partition) == Some(&(end.offset - 1)))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) async fn demonstrate(partitions: u32, lines: &[Bytes]) -> anyhow::Result<Summary> {
    let root = tempfile::Builder::new().prefix("quipu-demo-").tempdir()?;
    tell(format!("quipu demo: two clusters in {}", root.path().display()));
    let mut east = Cluster::prepare(root.path(), "east")?;
    let mut west = Cluster::prepare(root.path(), "west")?;
    east.start_beside(&west)?;
    west.start_beside(&east)?;
    east.nodes.wait_until_whole(&east.client).await?;
    west.nodes.wait_until_whole(&west.client).await?;
    // Both clusters are new, so neither is the primary yet.
    east.client.call(FailoverRequest { is_partial: true, validate_only: false }).await?;
    announce("east is the primary; both clusters have three nodes");

    // The applications know the addresses of both clusters.
    let servers = [east.nodes.addresses(), west.nodes.addresses()].concat();
    let client = Client::new(ClientConfig::new(servers))?;
    create_topic(&client, partitions).await?;
    let ledger = Ledger::default();
    let (_, rate) = produce_all(&client, &ledger, lines).await?;
    announce(&format!("{} records stored in east, {rate:.0} a second", lines.len()));
    let mut reader = Reader::start(&client);
    let mut senders = Senders::start(&client, &ledger, lines).await?;
    west.wait_until_ready().await?;
    let to_west = west.switch_over(&mut senders).await?;
    east.wait_until_ready().await?;

    sleep(STEP).await;
    let killed = Instant::now();
    west.nodes.stop().await;
    announce("west was killed while producers were sending");
    east.client.call(FailoverRequest::default()).await?;
    let failover_pause_ms = longest_pause(&mut senders, killed).await?;
    announce(&format!("failover to east; producers follow after {failover_pause_ms} ms"));
    west.start_beside(&east)?;
    west.wait_until_ready().await?;
    let back = west.switch_over(&mut senders).await?;
    senders.stop().await?;

    let (verdict, left_behind) = resend_and_verify(&west, &mut reader, &ledger).await?;
    east.nodes.stop().await;
    west.nodes.stop().await;
    Ok(Summary { verdict, switchover_pauses_ms: [to_west, back], failover_pause_ms, left_behind })
}

/// Resends what the failover has left in a cluster that is the primary again, and compares what the
/// consumer has read with the ledger. Also returns the number of records that were left behind.
async fn resend_and_verify(
    Cluster { client, .. }: &Cluster,
    reader: &mut Reader,
    ledger: &Ledger,
) -> anyhow::Result<(Findings, u64)> {
    let (mut read, ends) = reader.read_all(client).await?;
    let read_count = read.len();
    let mut left_behind = BTreeSet::new();
    for PartitionOffset { partition, skips, .. } in ends {
        for skipped in skips.iter().map(|skip| skip.start..skip.end) {
            read.retain(|record| {
                record.partition != partition || !skipped.contains(&record.offset)
            });
            left_behind
                .extend(ledger.remove(partition, skipped).into_iter().map(|it| (partition, it)));
        }
    }
    let mut verdict = ledger.verify(&read);

    let mut resent = 0;
    for topic in list_diverged(client).await? {
        // The records of the demo may follow newer ones.
        let request = ResendDivergedRequest { force: true, ..ResendDivergedRequest::default() };
        resend_diverged(client, &topic, request, &ProgressBar::hidden(), &mut resent).await?;
    }
    announce(&format!("{resent} records that never reached east were resent"));
    let left_count = left_behind.len() as u64;
    for record in &reader.read_all(client).await?.0[read_count..] {
        left_behind.remove(&(record.partition, number_of(record).unwrap_or(u64::MAX)));
    }
    verdict.acknowledged += left_count;
    verdict.read += resent;
    verdict.lost += left_behind.len() as u64;
    Ok((verdict, left_count))
}

impl Summary {
    pub(super) fn is_good(&self) -> bool {
        self.verdict.is_good()
    }

    pub(super) fn print(&self, output: &mut Output) -> anyhow::Result<()> {
        if output.format == Format::Json {
            return output.json(self);
        }
        self.verdict.print(output)?;
        let Self { switchover_pauses_ms: [first, second], failover_pause_ms, left_behind, .. } =
            self;
        output.line(&format!("switchovers  {first} ms and {second} ms pause"))?;
        output.line(&format!(
            "failover     {failover_pause_ms} ms pause, {left_behind} acknowledged records left \
             behind and resent"
        ))?;
        let good = "no acknowledged record was lost, and no client was restarted";
        output.line(if self.is_good() { good } else { "FAILED: see the anomalies above" })
    }
}
