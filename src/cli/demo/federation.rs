//! `quipu demo --federation`: a topic moves between two clusters.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use quipu_client::{Client, ConsumerConfig, Event, OffsetSpec, Record};
use quipu_protocol::proto::v1::{CreateLinkRequest, MirrorState, PromoteLinkRequest};
use quipu_protocol::skips;
use serde::Serialize;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::history::{Findings, Ledger};
use super::nodes::Nodes;
use super::senders::Senders;
use super::{TOPIC, announce, create_topic, produce_all};
use crate::output::{Format, Output};

const TIMEOUT: Duration = Duration::from_secs(120);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which producers send between two steps.
const STEP: Duration = Duration::from_secs(1);

/// The results of the demonstration.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    /// Without the records that were not copied when the first cluster failed.
    verdict: Findings,
    /// The longest pause of a partition when the topic moved to the second cluster, and back.
    move_pauses_ms: [u64; 2],
    read_in_first_cluster: u64,
    /// Records that were acknowledged by the first cluster, but not copied when it failed.
    lost_by_forced_move: u64,
}

/// A cluster with three nodes and a consumer that reads the whole topic.
struct Cluster {
    name: &'static str,
    nodes: Nodes,
    client: Client,
}

impl Cluster {
    async fn start(root: &Path, name: &'static str) -> anyhow::Result<Self> {
        let mut nodes = Nodes::start(root, name)?;
        let client = nodes.client()?;
        nodes.wait_until_whole(&client).await?;
        announce(&format!("{name}: three nodes are one cluster"));
        Ok(Self { name, nodes, client })
    }

    /// Starts to copy the topic of another cluster.
    async fn copy(&self, other: &Self) -> anyhow::Result<()> {
        let link = CreateLinkRequest {
            name: other.name.to_owned(),
            servers: other.nodes.addresses(),
            topics: vec![TOPIC.to_owned()],
            ..CreateLinkRequest::default()
        };
        self.client.create_link(link).await?;
        Ok(())
    }

    /// Waits until the topic of another cluster is copied here, except for the newest records.
    async fn wait_for_copy(&self, other: &Self, partitions: u32) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let link = self.client.describe_link(other.name).await?;
            let live = link.partitions.iter().filter(|copy| copy.state() == MirrorState::Live);
            if live.count() as u64 == u64::from(partitions) {
                break;
            }
            if started.elapsed() > TIMEOUT {
                bail!("{} does not copy {}: {:?}", self.name, other.name, link.partitions);
            }
            sleep(CHECK_INTERVAL).await;
        }
        announce(&format!("{} has a copy of the topic in {}", self.name, other.name));
        Ok(())
    }

    /// Moves the topic to this cluster.
    async fn take_over(&self, other: &Self, force: bool) -> anyhow::Result<()> {
        let name = other.name.to_owned();
        let request = PromoteLinkRequest { name, force, ..PromoteLinkRequest::default() };
        self.client.promote_link(request).await?;
        Ok(())
    }

    /// Moves the topic to this cluster while producers run. Returns the longest pause.
    async fn take_over_with(&self, other: &Self, senders: &mut Senders) -> anyhow::Result<u64> {
        sleep(STEP).await;
        let started = Instant::now();
        self.take_over(other, false).await?;
        senders.wait_for_acks().await?;
        let pause = senders.pauses(started).max().unwrap_or_default().as_millis() as u64;
        announce(&format!("moved to {}; producers follow after {pause} ms", self.name));
        Ok(pause)
    }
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

    fn count(&self) -> u64 {
        self.records.lock().expect("no panic").len() as u64
    }

    /// Returns all records, when there are `count`.
    async fn read(self, count: u64) -> anyhow::Result<Vec<Record>> {
        let started = Instant::now();
        while self.count() < count {
            if self.task.is_finished() || started.elapsed() > TIMEOUT {
                bail!("the consumer has read {} of {count} records", self.count());
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok(std::mem::take(&mut *self.records.lock().expect("no panic")))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) async fn demonstrate(partitions: u32, lines: &[Bytes]) -> anyhow::Result<Summary> {
    let root = tempfile::Builder::new().prefix("quipu-demo-").tempdir()?;
    eprintln!("quipu demo: two clusters in {}", root.path().display());
    let mut east = Cluster::start(root.path(), "east").await?;
    let mut west = Cluster::start(root.path(), "west").await?;
    create_topic(&east.client, partitions).await?;
    let ledger = Ledger::default();
    let (_, rate) = produce_all(&east.client, &ledger, lines).await?;
    announce(&format!("{} records stored in east, {rate:.0} a second", lines.len()));
    west.copy(&east).await?;
    west.wait_for_copy(&east, partitions).await?;
    let readers = [&east, &west].map(|cluster| Reader::start(&cluster.client));

    let mut senders = Senders::start(&east.client, &ledger, lines).await?;
    let to_west = west.take_over_with(&east, &mut senders).await?;
    east.copy(&west).await?;
    east.wait_for_copy(&west, partitions).await?;
    let to_east = east.take_over_with(&west, &mut senders).await?;
    west.wait_for_copy(&east, partitions).await?;

    sleep(STEP).await;
    east.nodes.stop().await;
    drop(senders);
    announce("east was killed while producers were sending");
    west.take_over(&east, true).await?;
    let mut missing = 0;
    for end in west.client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await? {
        let copied_end = end.skips.first().map_or(end.offset, |skip| skip.start);
        missing += ledger.remove_from(end.partition, copied_end);
    }
    announce(&format!("west has taken over by force; {missing} records were not copied"));
    let senders = Senders::start(&west.client, &ledger, lines).await?;
    sleep(STEP).await;
    senders.stop().await.context("west does not store records")?;

    let ends = west.client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
    let [in_east, in_west] = readers;
    let read =
        in_west.read(ends.iter().map(|end| skips::count(&end.skips, 0..end.offset)).sum()).await?;
    announce(&format!("{} records read in west and compared", read.len()));
    west.nodes.stop().await;
    Ok(Summary {
        verdict: ledger.verify(&read),
        move_pauses_ms: [to_west, to_east],
        read_in_first_cluster: in_east.count(),
        lost_by_forced_move: missing,
    })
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
        let [there, back] = self.move_pauses_ms;
        output.line(&format!("moves        {there} ms pause to west, {back} ms back to east"))?;
        let missing = self.lost_by_forced_move;
        output.line(&format!("forced move  {missing} records were not copied when east failed"))?;
        let good = "no other acknowledged record was lost";
        output.line(if self.is_good() { good } else { "FAILED: see the anomalies above" })
    }
}
