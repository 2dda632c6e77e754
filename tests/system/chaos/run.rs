//! A run: a cluster, clients, and a random schedule of faults. The checker compares the results.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use quipu_testing::Rng;
use quipu_testing::members;
use quipu_testing::workloads::checker::{FinalState, Report, check};
use quipu_testing::workloads::clients::{PARTITIONS, Shared};
use quipu_testing::workloads::history::{self, Event};
use quipu_testing::workloads::{Plan, Workloads, check_times, read_all};

use super::bucket;
use super::cluster::{Cluster, HOSTS};
use super::faults::{Fault, Schedule};
use super::testbed::{Testbed, enter_network};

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
    pub(crate) has_bucket: bool,
}

impl Run {
    pub(crate) async fn run(&self) -> Report {
        let shared = Arc::new(Shared::default());
        let mut rng = Rng::new(self.seed);
        let testbed = Testbed::new(HOSTS, rng.next()).await.expect("the testbed can be created");
        let flags: &[_] = if self.has_bucket { &bucket::FLAGS } else { &[] };
        let cluster = Cluster::start_with(testbed, shared.clone(), flags).await;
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
        if self.has_bucket {
            bucket::attach(cluster).await?;
        }
        let namespace = File::open(cluster.testbed.workers_network())?;
        let enter = move || enter_network(&namespace).expect("a thread can enter a network");
        let plan = Plan {
            time: self.time,
            per_mille: 1000,
            members: Some(members::run),
            workers_network: Some(Arc::new(enter)),
            transfers: Some((4, 2)),
            has_table: true,
        };
        let workloads = Workloads::start(&cluster.shared, plan, rng).await?;
        let mut schedule = Schedule::new(Rng::new(rng.next()), self.faults.clone());
        let end = Instant::now() + self.time;
        let mut result = Ok(());
        while result.is_ok() && Instant::now() < end {
            result = schedule.run_round(cluster).await;
        }
        if result.is_ok() {
            result = schedule.wait_until_healthy(cluster).await;
        }
        if let Err(error) = result {
            workloads.abort().await;
            return Err(error);
        }
        if let (Some(excerpt), Some(keep)) = (workloads.stop(self.recovery_max).await?, &self.keep)
        {
            let keep = keep.join(self.seed.to_string());
            fs::create_dir_all(&keep)?;
            fs::write(keep.join("group"), excerpt)?;
        }
        // The final state must be on the disks.
        cluster.hosts().into_iter().for_each(|host| cluster.node_mut(host).kill());
        cluster.hosts().into_iter().for_each(|host| cluster.start_node(host));
        cluster.wait_until_healthy().await?;
        let last = read_all(&cluster.shared).await?;
        check_times(&cluster.shared, &last, cluster.has_changed_clocks, rng).await?;
        // A restore to a time needs clocks that agree. Clocks change here only if
        // `QUIPU_CHAOS_FAULTS` names such a fault.
        if self.has_bucket && !cluster.has_changed_clocks {
            bucket::check_restores(cluster, rng).await?;
        }
        Ok(last)
    }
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
