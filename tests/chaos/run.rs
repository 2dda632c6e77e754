//! A run: a cluster, clients, and a random schedule of faults. The checker compares the results.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use quipu::client::OffsetSpec;
use quipu::proto::v1::log_service_client::LogServiceClient;
use quipu::types::{CLOCK_TOLERANCE_MS, EARLIEST_TIME_MS};
use quipu_testing::members::{self, GroupWorkload};
use quipu_testing::{Rng, Wait};

use crate::checker::{BatchInfo, FinalState, Report, check};
use crate::clients::{Forward, PARTITIONS, Shared, TOPIC, Workload, connect, fetch};
use crate::cluster::{Cluster, HOSTS, TIMEOUT};
use crate::faults::{Fault, Schedule};
use crate::history::{self, Event, Poll};
use crate::tables::TableWorkload;
use crate::testbed::Testbed;
use crate::transfers::TransferWorkload;
use crate::workers::QueueWorkload;

/// The id of the first reader after the end of the workload.
const FINAL_READERS: u32 = 1_000_000;

pub(crate) struct Run {
    pub(crate) seed: u64,
    /// The duration of the schedule.
    pub(crate) time: Duration,
    /// The time limit for progress in all partitions after the end of faults.
    pub(crate) recovery_max: Duration,
    /// The faults of the schedule, or none for all.
    pub(crate) faults: Vec<Fault>,
    /// The directory for the histories and logs of failed runs.
    pub(crate) keep: Option<PathBuf>,
}

impl Run {
    pub(crate) async fn run(&self) -> Report {
        let shared = Arc::new(Shared::new());
        let mut rng = Rng::new(self.seed);
        let testbed = Testbed::new(HOSTS, rng.next()).await.expect("the testbed can be created");
        let cluster = Cluster::start(testbed, shared.clone()).await;
        let mut cluster = cluster.expect("a cluster starts without faults");
        let last = self.inject_faults(&mut cluster, &mut rng).await;
        let last = last.inspect_err(|error| shared.history.report(format!("{error:#}"))).ok();
        for line in cluster.stopped_replicas() {
            shared.history.report(line);
        }
        let events = shared.history.take();
        let report = check(&events, PARTITIONS, last.as_ref(), self.recovery_max);
        if let Some(keep) = self.keep.as_ref().filter(|_| !report.violations.is_empty()) {
            let keep = keep.join(self.seed.to_string());
            keep_files(&keep, &events, cluster.testbed.root()).expect("files can be written");
            println!("the history and the logs of seed {} are in {keep:?}", self.seed);
        }
        report
    }

    /// Runs the workload and the schedule. Returns the content of the topic at the end.
    async fn inject_faults(&self, cluster: &mut Cluster, rng: &mut Rng) -> Result<FinalState> {
        let group = cluster.shared.group.clone();
        let group =
            GroupWorkload::start(group, PARTITIONS, rng.next(), self.time, members::run).await;
        // With a planted bug, this load can stop a server. The group must exist by then.
        let workload = Workload::start(&cluster.shared, rng);
        let separate = cluster.testbed.workers_network();
        let queues = QueueWorkload::start(&cluster.shared, separate, rng).await?;
        let transfers = TransferWorkload::start(&cluster.shared, rng).await?;
        let table = TableWorkload::start(&cluster.shared, rng).await?;
        let mut schedule = Schedule::new(Rng::new(rng.next()), self.faults.clone());
        let end = Instant::now() + self.time;
        let mut result = Ok(());
        while result.is_ok() && Instant::now() < end {
            result = schedule.run_round(cluster).await;
        }
        if result.is_ok() {
            result = schedule.wait_until_healthy(cluster).await;
        }
        workload.stop().await;
        result?;
        queues.stop().await?;
        transfers.stop().await?;
        table.stop(cluster).await?;
        self.check_group(cluster, group).await?;
        // The final state must be on the disks.
        cluster.hosts().into_iter().for_each(|host| cluster.node_mut(host).kill());
        cluster.hosts().into_iter().for_each(|host| cluster.start_node(host));
        cluster.wait_until_healthy().await?;
        let last = read_all(cluster).await?;
        check_times(cluster, &last, rng).await?;
        Ok(last)
    }

    async fn check_group(&self, cluster: &Cluster, group: GroupWorkload) -> Result<()> {
        let (report, excerpt) = group.stop(self.recovery_max).await;
        println!("the group: {report}");
        for violation in &report.violations {
            let violation = format!("the group: {:?}: {}", violation.rule, violation.reason);
            cluster.shared.history.report(violation);
        }
        if let (Some(keep), Some(excerpt)) = (&self.keep, excerpt) {
            let keep = keep.join(self.seed.to_string());
            fs::create_dir_all(&keep)?;
            fs::write(keep.join("group"), excerpt)?;
        }
        Ok(())
    }
}

/// Checks that a search by time returns the offset of the first record that is not older.
///
/// If clocks were wrong, append times decrease. The search may then return a lower offset, but skips
/// no record whose time is right.
async fn check_times(cluster: &Cluster, last: &FinalState, rng: &mut Rng) -> Result<()> {
    let client = cluster.client();
    for ((_, partition), batches) in &last.replicas {
        // Earlier times are never right, so a search does not find them.
        let is_possible = |batch: &&BatchInfo| batch.append_time_ms > EARLIEST_TIME_MS;
        let Some(batch) = rng.pick(batches).filter(is_possible) else { continue };
        for time_ms in [batch.append_time_ms - 1, batch.append_time_ms, batch.append_time_ms + 1] {
            let has_changed_clocks = cluster.has_changed_clocks;
            let end_ms = if has_changed_clocks { time_ms + CLOCK_TOLERANCE_MS } else { i64::MAX };
            let first =
                batches.iter().find(|batch| (time_ms..end_ms).contains(&batch.append_time_ms));
            let end = last.ends[*partition as usize];
            let expected = first.map_or(end, |batch| batch.base_offset);
            let spec = OffsetSpec::FutureTimeMs(time_ms);
            let found = client.list_offsets(TOPIC, vec![*partition], spec).await?[0].offset;
            if found > expected || (found < expected && !has_changed_clocks) {
                let search = format!("time {time_ms} in partition {partition}");
                let violation = format!("{search}: expected offset {expected}, found {found}");
                cluster.shared.history.report(violation);
            }
        }
    }
    Ok(())
}

/// Reads all replicas.
pub(crate) async fn read_all(cluster: &Cluster) -> Result<FinalState> {
    let client = cluster.client();
    let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
    let mut last = FinalState { ends: vec![0; ends.len()], ..FinalState::default() };
    ends.iter().for_each(|end| last.ends[end.partition as usize] = end.offset);
    for host in cluster.hosts() {
        let id = cluster.node(host).id;
        for (partition, end) in (0..).zip(last.ends.clone()) {
            let batches = read_replica(cluster, host, partition, end).await;
            let batches = batches.with_context(|| format!("node {id}, partition {partition}"))?;
            last.replicas.insert((id, partition), batches);
        }
    }
    Ok(last)
}

/// Reads a replica up to `end`. Retries while corrupt entries are repaired.
async fn read_replica(
    cluster: &Cluster,
    host: usize,
    partition: u32,
    end: u64,
) -> Result<Vec<BatchInfo>> {
    let history = &cluster.shared.history;
    let channel = connect(cluster.node(host).addresses.clients).await.context("no connection")?;
    let mut client = LogServiceClient::new(channel);
    let mut batches: Vec<BatchInfo> = Vec::new();
    let mut from = 0;
    while from < end {
        let wait = Wait::with_limit(&format!("the records from offset {from}"), TIMEOUT);
        let (invoked, fetched) = loop {
            let invoked = history.now();
            match fetch(&mut client, partition, from, Forward::Off).await {
                Ok(fetched) if fetched.next > from => break (invoked, fetched),
                other => wait.pause(other.err()).await?,
            }
        };
        let known = batches.last().map_or(0, |last| last.base_offset + u64::from(last.records));
        batches.extend(fetched.batches.iter().filter(|batch| batch.base_offset >= known));
        let poll = Poll {
            invoked,
            ended: history.now(),
            reader: FINAL_READERS + host as u32,
            session: 0,
            host: Some(host),
            partition,
            from,
            next: fetched.next,
            high_watermark: Some(fetched.high_watermark),
            log_start: Some(fetched.log_start),
            records: fetched.records,
        };
        from = fetched.next;
        history.push(Event::Poll(poll));
    }
    Ok(batches)
}

/// Writes the history and copies the logs of the nodes.
fn keep_files(keep: &Path, events: &[Event], root: &Path) -> Result<()> {
    fs::create_dir_all(keep)?;
    history::write(events, &mut BufWriter::new(File::create(keep.join("history"))?))?;
    for entry in fs::read_dir(root)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            fs::copy(&path, keep.join(path.file_name().expect("a file has a name")))?;
        }
    }
    Ok(())
}
