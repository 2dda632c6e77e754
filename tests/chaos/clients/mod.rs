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

use quipu::client::{Client, ClientConfig};
pub(crate) use quipu_testing::members::TOPIC;
use quipu_testing::{Rng, members};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};

pub(crate) use self::fetchers::{Forward, fetch};
use crate::cluster::HOSTS;
use crate::history::{Event, History};

pub(crate) const PARTITIONS: u32 = 8;
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// State that all clients share.
pub(crate) struct Shared {
    pub(crate) history: History,
    /// The state of the consumer group. It also contains the addresses of the nodes by host.
    pub(crate) group: Arc<members::Shared>,
    /// The number of records per partition that a quorum has acknowledged.
    acknowledged: Vec<AtomicU64>,
    last_client: AtomicU32,
    /// While a node hangs, workers of queues need long for each record.
    pub(crate) is_node_hanging: AtomicBool,
    is_stopped: watch::Sender<bool>,
}

impl Shared {
    pub(crate) fn new() -> Self {
        Self {
            history: History::new(),
            group: Arc::new(members::Shared::new(vec![None; HOSTS])),
            acknowledged: (0..PARTITIONS).map(|_| AtomicU64::new(0)).collect(),
            last_client: AtomicU32::new(0),
            is_node_hanging: AtomicBool::new(false),
            is_stopped: watch::Sender::new(false),
        }
    }

    /// Sets the address of the node on a host.
    pub(crate) fn set_server(&self, host: usize, server: Option<SocketAddr>) {
        self.group.addresses.write().expect("no holder panics")[host] = server;
    }

    /// Adds a fault to the histories.
    pub(crate) fn log_fault(&self, fault: impl Into<String>) {
        let at = self.history.now();
        let fault = fault.into();
        println!("{:>9.3} {fault}", at.as_secs_f64());
        members::log_fault(&self.group, &fault);
        self.history.push(Event::Fault { at, fault });
    }

    /// Adds the end of all faults to the histories. `took` is the time until all partitions made
    /// progress, except those in `stuck`.
    pub(crate) fn log_recovery(&self, at: Duration, took: Duration, stuck: Vec<u32>) {
        println!("{:>9.3} progress after {took:?}", at.as_secs_f64());
        members::log_fault(&self.group, "end of all faults");
        self.history.push(Event::Recovered { at, took, stuck });
    }

    fn server(&self, host: usize) -> Option<SocketAddr> {
        self.group.addresses.read().expect("no holder panics")[host]
    }

    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        self.group.addresses.read().expect("no holder panics").iter().flatten().copied().collect()
    }

    /// Creates a client that knows all nodes.
    pub(crate) fn client(&self) -> Client {
        let config = ClientConfig::new(self.servers().iter().map(SocketAddr::to_string));
        let config = ClientConfig { connect_timeout: CONNECT_TIMEOUT, ..config };
        Client::new(config).expect("there are nodes")
    }

    /// Returns a unique id for a client.
    fn next_client(&self) -> u32 {
        self.last_client.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the number of acknowledged records of each partition.
    pub(crate) fn acknowledged(&self) -> Vec<u64> {
        self.acknowledged.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    fn count_acknowledged(&self, partition: u32, records: u64) {
        self.acknowledged[partition as usize].fetch_add(records, Ordering::Relaxed);
    }

    fn is_stopped(&self) -> bool {
        *self.is_stopped.borrow()
    }

    /// Sleeps until the time is over or the workload stops.
    async fn pause(&self, time: Duration) {
        let mut stopped = self.is_stopped.subscribe();
        tokio::select! {
            () = sleep(time) => {}
            _ = stopped.wait_for(|is_stopped| *is_stopped) => {}
        }
    }

    async fn connect(&self, host: usize) -> Option<Channel> {
        connect(self.server(host)?).await
    }

    /// Connects to a random node.
    async fn connect_any(&self, rng: &mut Rng) -> Option<Channel> {
        let servers = self.servers();
        connect(*rng.pick(&servers)?).await
    }
}

pub(crate) async fn connect(server: SocketAddr) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{server}")).ok()?;
    endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(CALL_TIMEOUT).connect().await.ok()
}

/// The running clients.
pub(crate) struct Workload {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

impl Workload {
    pub(crate) fn start(shared: &Arc<Shared>, rng: &mut Rng) -> Self {
        let mut tasks = Vec::new();
        let mut seed = || Rng::new(rng.next());
        for kind in producers::KINDS {
            tasks.push(tokio::spawn(producers::run(shared.clone(), kind, seed())));
        }
        for _ in 0..2 {
            tasks.push(tokio::spawn(producers::run_calls(shared.clone(), seed())));
        }
        tasks.push(tokio::spawn(fencing::run(shared.clone(), seed())));
        tasks.push(tokio::spawn(retries::run(shared.clone(), seed())));
        for host in 0..HOSTS {
            tasks.push(tokio::spawn(fetchers::run(shared.clone(), host)));
        }
        tasks.push(tokio::spawn(readers::subscribe(shared.clone())));
        tasks.push(tokio::spawn(readers::list_ends(shared.clone(), seed())));
        Self { shared: shared.clone(), tasks }
    }

    /// Stops all clients, and waits until their last results are in the history.
    pub(crate) async fn stop(self) {
        self.shared.is_stopped.send_replace(true);
        for task in self.tasks {
            if let Err(error) = task.await {
                self.shared.history.report(format!("a client: {error}"));
            }
        }
    }
}
