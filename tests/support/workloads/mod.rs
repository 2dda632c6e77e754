//! Clients of all kinds that run while a test injects faults, and the checks of their results.
//!
//! The chaos tests run these clients against real processes, and `tests/simulation` runs
//! them in a simulation.
//!
//! The modules, with their clients and what must hold:
//!
//! * [`clients`], [`checker`]: producers and readers of one topic. No record is lost, repeated,
//!   reordered or changed.
//! * [`crate::members`]: a consumer group on that topic. Each partition has one owner, and no
//!   record is skipped.
//! * [`workers`]: workers of queues. Each record is finished, by one worker at a time.
//! * `transfers`: transactions over gRPC and over Kafka's protocol. The sum never changes.
//! * `tables`: writers of a compacted topic. Each replica has the latest value of each key.

pub mod checker;
pub mod clients;
mod ending;
pub mod history;
mod tables;
pub mod transfers;
pub mod value;
pub mod workers;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use self::clients::{PARTITIONS, Shared, Workload};
pub use self::ending::{check_times, read_all};
use self::tables::TableWorkload;
use self::transfers::TransferWorkload;
use self::workers::QueueWorkload;
use crate::Rng;
use crate::members::{GroupWorkload, RunMember};

/// Time limit for operations without faults.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// Three nodes, and a host for the replacement of one of them.
pub const HOSTS: usize = 4;

/// Moves the calling thread into a network that faults can cut off.
pub type EnterNetwork = Arc<dyn Fn() + Send + Sync>;

#[derive(Default)]
pub struct Plan {
    /// The duration of the faults.
    pub time: Duration,
    /// The chance of each client of the main topic, in a thousand. One producer always runs.
    pub per_mille: u64,
    /// The kind of the members, if the main topic has a group.
    pub members: Option<RunMember>,
    /// The network of half of the workers, if there are queues.
    pub workers_network: Option<EnterNetwork>,
    /// The numbers of clients that make transfers: over gRPC, and over Kafka's protocol.
    pub transfers: Option<(u64, u64)>,
    pub has_table: bool,
}

/// The running workloads. They report their violations to the history in [`Shared`].
pub struct Workloads {
    shared: Arc<Shared>,
    main: Workload,
    group: Option<GroupWorkload>,
    queues: Option<QueueWorkload>,
    transfers: Option<TransferWorkload>,
    table: Option<TableWorkload>,
}

impl Workloads {
    /// Starts the workloads on a healthy cluster that has the main topic.
    pub async fn start(shared: &Arc<Shared>, plan: Plan, rng: &mut Rng) -> Result<Self> {
        let mut group = None;
        if let Some(members) = plan.members {
            let state = shared.group.clone();
            group =
                Some(GroupWorkload::start(state, PARTITIONS, rng.next(), plan.time, members).await);
        }
        // With a planted bug, this load can stop a server. The group must exist by then.
        let main = Workload::start(shared, plan.per_mille, rng);
        let shared = shared.clone();
        let mut all = Self { shared, main, group, queues: None, transfers: None, table: None };
        if let Some(network) = plan.workers_network {
            all.queues = Some(QueueWorkload::start(&all.shared, network, rng).await?);
        }
        if let Some(clients) = plan.transfers {
            all.transfers = Some(TransferWorkload::start(&all.shared, clients, rng).await?);
        }
        if plan.has_table {
            all.table = Some(TableWorkload::start(&all.shared, rng).await?);
        }
        Ok(all)
    }

    /// Stops the clients, and checks their results. All faults must have ended. `recovery_max` is
    /// the time that the cluster may need after a fault.
    ///
    /// Returns the events around the first violation of the group, if there is one.
    pub async fn stop(self, recovery_max: Duration) -> Result<Option<String>> {
        self.main.stop().await;
        if let Some(queues) = self.queues {
            queues.stop().await?;
        }
        if let Some(transfers) = self.transfers {
            transfers.stop().await?;
        }
        if let Some(table) = self.table {
            table.stop().await?;
        }
        let Some(group) = self.group else { return Ok(None) };
        let (report, excerpt) = group.stop(recovery_max).await;
        println!("the group: {report}");
        for violation in &report.violations {
            let violation = format!("the group: {:?}: {}", violation.rule, violation.reason);
            self.shared.history.report(violation);
        }
        Ok(excerpt)
    }

    /// Completes the history of the main topic, for a cluster that does not recover.
    pub async fn abort(self) {
        self.main.stop().await;
    }
}
