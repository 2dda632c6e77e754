//! Producers and consumers of all kinds, and their shared state.

mod fencing;
mod fetchers;
mod idempotent;
mod producers;
mod readers;
mod retries;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

pub use crate::members::TOPIC;
use crate::workloads::workers::create;
use crate::{Rng, members};
use anyhow::Result;
use futures_util::FutureExt as _;
use quipu::client::{Client, ClientConfig, NewTopic};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};

pub use self::fetchers::{Forward, fetch};
use crate::workloads::HOSTS;
use crate::workloads::history::{Event, History};

pub const PARTITIONS: u32 = 8;
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for progress after the end of a fault. Afterwards, the faults continue.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(40);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// State that all clients share.
pub struct Shared {
    pub history: History,
    /// The state of the consumer group. It also contains the addresses of the nodes by host.
    pub group: Arc<members::Shared>,
    /// The number of records per partition that a quorum has acknowledged.
    acknowledged: Vec<AtomicU64>,
    last_client: AtomicU32,
    /// While a node hangs, workers of queues need long for each record.
    pub is_node_hanging: AtomicBool,
    is_stopped: watch::Sender<bool>,
    /// The factor for the pauses of clients.
    slowness: u32,
}

impl Default for Shared {
    fn default() -> Self {
        Self::with_slowness(1)
    }
}

impl Shared {
    /// Creates the state of clients whose pauses between operations are `slowness` times as long as
    /// usual.
    pub fn with_slowness(slowness: u32) -> Self {
        Self {
            slowness,
            history: History::default(),
            group: Arc::new(members::Shared::new(vec![None; HOSTS])),
            acknowledged: (0..PARTITIONS).map(|_| AtomicU64::new(0)).collect(),
            last_client: AtomicU32::new(0),
            is_node_hanging: AtomicBool::new(false),
            is_stopped: watch::Sender::new(false),
        }
    }

    /// Sets the address of the node on a host.
    pub fn set_server(&self, host: usize, server: Option<SocketAddr>) {
        self.group.addresses.write().expect("no holder panics")[host] = server;
    }

    /// Adds a fault to the histories.
    pub fn log_fault(&self, fault: impl Into<String>) {
        let at = self.history.now();
        let fault = fault.into();
        println!("{:>9.3} {fault}", at.as_secs_f64());
        members::log_fault(&self.group, &fault);
        self.history.push(Event::Fault { at, fault });
    }

    /// Waits until every partition has acknowledged another record, and calls `meanwhile`
    /// regularly. Returns the partitions that have made no progress.
    pub async fn wait_for_progress(&self, mut meanwhile: impl FnMut()) -> Vec<u32> {
        let end = self.history.now() + PROGRESS_TIMEOUT;
        let before = self.acknowledged();
        let mut stuck: Vec<u32> = (0..PARTITIONS).collect();
        while !stuck.is_empty() && self.history.now() < end {
            sleep(Duration::from_millis(20)).await;
            let now = self.acknowledged();
            stuck.retain(|at| now[*at as usize] == before[*at as usize]);
            meanwhile();
        }
        stuck
    }

    /// Like [`Self::wait_for_progress`], after the end of all faults. Adds the result to the
    /// histories.
    pub async fn wait_for_recovery(&self, meanwhile: impl FnMut()) {
        let at = self.history.now();
        let stuck = self.wait_for_progress(meanwhile).await;
        let took = self.history.now() - at;
        println!(
            "{:>9.3} all faults have ended {took:.1?} ago, and clients make progress",
            (at + took).as_secs_f64()
        );
        members::log_fault(&self.group, "end of all faults");
        self.history.push(Event::Recovered { at, took, stuck });
    }

    pub fn server(&self, host: usize) -> Option<SocketAddr> {
        self.group.addresses.read().expect("no holder panics")[host]
    }

    pub fn servers(&self) -> Vec<SocketAddr> {
        self.group.addresses.read().expect("no holder panics").iter().flatten().copied().collect()
    }

    /// Creates a client that knows all nodes.
    pub fn client(&self) -> Client {
        let config = ClientConfig::new(self.servers().iter().map(SocketAddr::to_string));
        let config = ClientConfig { connect_timeout: CONNECT_TIMEOUT, ..config };
        Client::new(config).expect("there are nodes")
    }

    /// Creates a topic with three replicas.
    pub async fn create_topic(&self, name: &str, partitions: u32) -> Result<()> {
        // No record gets so old during a run. A wrong clock must not delete any.
        let topic = NewTopic::new(name).partitions(partitions).replicas(3);
        let topic = topic.config("retention.ms", "7days");
        create(async || self.client().create_topic(topic.clone()).await.map(drop)).await
    }

    /// Returns a unique id for a client.
    fn next_client(&self) -> u32 {
        self.last_client.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the number of acknowledged records of each partition.
    pub fn acknowledged(&self) -> Vec<u64> {
        self.acknowledged.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    fn count_acknowledged(&self, partition: u32, records: u64) {
        self.acknowledged[partition as usize].fetch_add(records, Ordering::Relaxed);
    }

    fn is_stopped(&self) -> bool {
        *self.is_stopped.borrow()
    }

    /// Makes a pause between two operations of a client.
    pub async fn think(&self, time: Duration) {
        sleep(time * self.slowness).await;
    }

    /// Like [`Self::think`], but returns early if the clients of the main topic stop.
    async fn pause(&self, time: Duration) {
        let mut stopped = self.is_stopped.subscribe();
        tokio::select! {
            () = self.think(time) => {}
            _ = stopped.wait_for(|is_stopped| *is_stopped) => {}
        }
    }

    pub async fn connect(&self, host: usize) -> Option<Channel> {
        connect(self.server(host)?).await
    }

    /// Connects to a random node.
    async fn connect_any(&self, rng: &mut Rng) -> Option<Channel> {
        let servers = self.servers();
        connect(*rng.pick(&servers)?).await
    }
}

pub async fn connect(server: SocketAddr) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{server}")).ok()?;
    endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(CALL_TIMEOUT).connect().await.ok()
}

/// The running clients.
pub struct Workload {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

impl Workload {
    /// Starts one producer, and each further client with a chance of `per_mille` in a thousand.
    pub fn start(shared: &Arc<Shared>, per_mille: u64, rng: &mut Rng) -> Self {
        let mut clients = Vec::new();
        let mut seed = || Rng::new(rng.next());
        for kind in producers::KINDS {
            clients.push(producers::run(shared.clone(), kind, seed()).boxed());
        }
        for _ in 0..2 {
            clients.push(producers::run_calls(shared.clone(), seed()).boxed());
        }
        clients.push(fencing::run(shared.clone(), seed()).boxed());
        clients.push(retries::run(shared.clone(), seed()).boxed());
        for host in 0..HOSTS {
            clients.push(fetchers::run(shared.clone(), host).boxed());
        }
        clients.push(readers::subscribe(shared.clone()).boxed());
        clients.push(readers::list_ends(shared.clone(), seed()).boxed());
        let chosen =
            clients.into_iter().enumerate().filter(|(n, _)| *n == 0 || rng.chance(per_mille));
        let tasks = chosen.map(|(_, client)| tokio::spawn(client)).collect();
        Self { shared: shared.clone(), tasks }
    }

    /// Stops all clients, and waits until their last results are in the history.
    pub async fn stop(self) {
        self.shared.is_stopped.send_replace(true);
        for task in self.tasks {
            if let Err(error) = task.await {
                self.shared.history.report(format!("a client: {error}"));
            }
        }
    }
}
