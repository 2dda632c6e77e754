//! A run that changes everything that a restore brings back. It looks at the whole cluster at
//! random moments, and later compares restores to these moments with what it saw.
//!
//! | file | purpose |
//! |---|---|
//! | `changes` | the random calls of applications and operators |
//! | `snapshot` | all that clients can see of a cluster |
//!
//! Some runs delete or damage objects and tails before the restores. Each restore must then be
//! right, or name what it lacks.

pub mod changes;
pub mod snapshot;

use std::time::Duration;

use futures_util::future::join_all;
use quipu::client::Client;
use quipu::config::ServerConfig;
use quipu::proto::v1::{DescribeBucketRequest, RestoreRequest, SetBucketRequest};
use quipu::types::now_ms;
use quipu_testing::{Rng, wait_for};
use tokio::time::sleep;

use self::changes::{Application, finish_job};
use self::snapshot::Snapshot;
use crate::bucket::store::{Store, URL};
use crate::bucket::{configure, verify, wait_for_restore, whole};
use crate::cluster::Cluster;
use crate::kernel;
use crate::node::Node;
use crate::tasks::failures_by_task;

const CHANGES: u64 = 60;
const MOMENTS: usize = 3;
/// The number of workers that finish jobs in transactions around each moment.
const WORKERS: usize = 4;

/// The true state of the cluster at a time.
struct Moment {
    time_ms: i64,
    snapshot: Snapshot,
    /// The number of jobs with a result before the workers began. Each worker can have added one.
    results_before: usize,
}

struct Run {
    rng: Rng,
    store: Store,
    cluster: Cluster,
    client: Client,
    /// True if a fault can have kept the nodes from uploading something.
    has_faults: bool,
    /// The paths that the run has deleted or damaged.
    harmed: Vec<String>,
}

pub async fn run() {
    let mut run = Run::start().await;
    let moments = run.change_and_observe().await;
    // All rows for the last moment are complete after this time.
    sleep(Duration::from_secs(22)).await;
    for node in run.cluster.running() {
        let failures = failures_by_task(node).await;
        assert!(failures.iter().all(|(_, count)| *count == 0), "{failures:?}");
    }
    run.cluster.nodes.iter_mut().for_each(Node::lose_disk);
    if run.rng.chance(400) {
        run.harm_bucket();
    }
    for moment in moments {
        run.check_restore(&moment).await;
    }
}

impl Run {
    async fn start() -> Self {
        let mut rng = kernel::rng();
        let store = Store::start().await;
        let object_interval = Duration::from_secs(*rng.pick(&[2, 5, 3_600]).unwrap());
        let cluster = Cluster::start_with(if rng.chance(250) { 3 } else { 1 }, |config| {
            configure_node(config);
            config.limits.bucket.object_interval = object_interval;
        })
        .await;
        let client = cluster.client();
        client.call(SetBucketRequest { url: URL.to_owned(), ..Default::default() }).await.unwrap();
        changes::create_jobs(&client, MOMENTS * WORKERS).await;
        wait_for("the first tail", async || !store.paths("tails").is_empty()).await;
        sleep(Duration::from_secs(2)).await;
        Self { rng, store, cluster, client, has_faults: false, harmed: Vec::new() }
    }

    async fn change_and_observe(&mut self) -> Vec<Moment> {
        let mut application = Application::new(self.client.clone());
        let observed: Vec<_> = (0..MOMENTS).map(|_| self.rng.between(5, CHANGES)).collect();
        let fault_per_mille = *self.rng.pick(&[0, 20, 50]).unwrap();
        let mut moments = Vec::new();
        for number in 0..=CHANGES {
            if observed.contains(&number) {
                moments.push(self.observe().await);
            }
            if self.rng.chance(fault_per_mille) {
                self.has_faults = true;
                self.inject_fault(&mut application).await;
            }
            println!("{:?}", application.change().await);
            let pause_max_ms = if self.rng.chance(200) { 2_000 } else { 50 };
            sleep(Duration::from_millis(self.rng.below(pause_max_ms))).await;
        }
        moments
    }

    async fn inject_fault(&mut self, application: &mut Application) {
        let hosts: Vec<_> = self.cluster.nodes.iter().map(|node| node.host).collect();
        let id = self.rng.between(1, hosts.len() as u64);
        match self.rng.below(4) {
            0 => {
                println!("node {id} restarts");
                self.cluster.node(id).kill();
                self.cluster.start_all().await;
                return;
            }
            1 => self.store.state().failures = *self.rng.pick(&[300, 1_000]).unwrap(),
            kind => {
                // A smaller jump shifts the times of restores by as much, which no cluster can
                // notice.
                let offset_ms =
                    *self.rng.pick(&[600_000, 86_400_000, -600_000, -86_400_000]).unwrap();
                let jumping =
                    if kind == 2 { &hosts[..] } else { &hosts[id as usize - 1..id as usize] };
                println!("the clocks of {jumping:?} jump by {offset_ms} ms");
                for host in jumping {
                    kernel::set_clock_offset(*host, offset_ms);
                }
            }
        }
        for _ in 0..self.rng.between(1, 5) {
            sleep(Duration::from_millis(self.rng.below(2_000))).await;
            println!("{:?}", application.change().await);
        }
        println!("the fault ends");
        self.store.state().failures = 0;
        for host in hosts {
            kernel::set_clock_offset(host, 0);
        }
        // The nodes compare their clocks once a second.
        sleep(Duration::from_secs(3)).await;
    }

    /// Returns a moment at which only the transactions of some workers are in progress.
    async fn observe(&mut self) -> Moment {
        let mut snapshot = Snapshot::take(&self.client).await;
        loop {
            let results_before = changes::results(&self.client).await.unwrap().len();
            sleep(Duration::from_millis(5)).await;
            let workers = join_all((0..WORKERS).map(|_| finish_job(&self.client)));
            let delay = Duration::from_millis(self.rng.below(25));
            let time = async {
                sleep(delay).await;
                now_ms()
            };
            let (_, time_ms) = tokio::join!(workers, time);
            sleep(Duration::from_millis(5)).await;
            // The cluster completes some changes in the background.
            let before = std::mem::replace(&mut snapshot, Snapshot::take(&self.client).await);
            if before == snapshot {
                println!("observed the cluster at {time_ms}");
                return Moment { time_ms, snapshot, results_before };
            }
        }
    }

    fn harm_bucket(&mut self) {
        for _ in 0..self.rng.between(1, 4) {
            let paths =
                self.store.paths(self.rng.pick(&["logs", "logs", "tails", "tails", ""]).unwrap());
            let Some(path) = self.rng.pick(&paths) else { continue };
            if self.rng.chance(500) {
                println!("deleted {path}");
                self.store.state().objects.remove(path);
            } else {
                println!("damaged {path}");
                self.store.damage(path, self.rng.below(1_000));
            }
            self.harmed.push(path.clone());
        }
    }

    async fn check_restore(&self, moment: &Moment) {
        let may_lose = self.has_faults || !self.harmed.is_empty();
        let copy = Cluster::start_with(1, configure_node).await;
        let client = copy.client();
        let request =
            RestoreRequest { is_drill: true, is_partial: true, time_ms: moment.time_ms, ..whole() };
        if let Err(error) = client.call(request).await {
            assert!(may_lose && error.to_string().contains("choose a time from"), "{error}");
            return println!("outcome: refused");
        }
        wait_for_restore(&client).await;
        let bucket = client.call(DescribeBucketRequest::default()).await.unwrap().bucket.unwrap();
        let losses = bucket.last_restore.unwrap().losses;
        println!("the restore to {} has lost {losses:#?}", moment.time_ms);
        // A topic can be deleted before its first upload.
        let is_too_short_lived = |loss: &String| loss.ends_with("has not been uploaded at all");
        assert!(may_lose || losses.iter().all(is_too_short_lived), "{losses:?}");
        let mut named: Vec<_> =
            losses.iter().map(|loss| loss.split_once(':').unwrap().0.to_owned()).collect();
        if named
            .iter()
            .any(|subject| subject.starts_with("all topics") || subject == "transactions")
        {
            return println!("outcome: named a loss of everything");
        }

        // A restore does not read the older objects, so only a verification names their damage.
        let restored = Snapshot::take(&client).await;
        for (partition, error) in restored.errors() {
            let (damaged, _) = verify(&client, URL).await;
            let is_verified = |path: &String| {
                error.contains(path) && damaged.iter().any(|text| text.contains(path))
            };
            assert!(
                named.contains(&partition) || self.harmed.iter().any(is_verified),
                "{partition}: {error}"
            );
            named.push(partition);
        }
        let differences = moment.snapshot.differences(&restored, &named);
        assert!(
            differences.is_empty(),
            "the restore to {} differs:\n{}",
            moment.time_ms,
            differences.join("\n")
        );
        if !named.iter().any(|subject| changes::is_of_jobs(subject)) {
            changes::check_jobs(&client, moment.results_before..=moment.results_before + WORKERS)
                .await;
        }
        println!(
            "outcome: {}",
            if named.is_empty() { "equal" } else { "equal apart from the named partitions" }
        );
    }
}

fn configure_node(config: &mut ServerConfig) {
    configure(config);
    config.storage.segment_bytes = 16 << 10;
    config.retention_interval = Duration::from_secs(2);
    config.compaction.delay = Duration::from_secs(1);
}
