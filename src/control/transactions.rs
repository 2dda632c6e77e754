//! Ends transactions that stay open in the partitions that this node leads.
//!
//! The coordinator usually sends the outcome within milliseconds. If a node or a client has failed,
//! the leader of the partition asks for it. So readers never wait for longer than the timeout of a
//! transaction, and nothing depends on the node that ran it.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quipu_api::Context;
use quipu_api::tasks::{Failures, Task, join_limited};
use quipu_api::transaction::coordinator::{ask_outcome, coordinators, finish_old};
use quipu_engine::cluster::command::topic_of;
use quipu_engine::cluster::{IDLE_PAUSE_MAX, Rounds, tick};
use quipu_engine::partition::Handle;
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::types::LogId;
use tokio::time::Instant;

/// Interval at which a leader asks the coordinator for the outcome of an open transaction. The
/// leader first asks in the round after it has found the transaction.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the coordinators are searched for unfinished transactions.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of concurrent requests for outcomes.
const AT_ONCE_MAX: usize = 100;

/// The time since which this node knows each transaction, by its log, its producer and its number.
type KnownSince = HashMap<(LogId, u64, u64), Instant>;

/// Finishes the transactions of coordinators that this node leads, if the node that ran them has
/// failed.
pub(crate) struct UnfinishedTransactions {
    context: Context,
    known: KnownSince,
}

impl UnfinishedTransactions {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), known: KnownSince::new() }
    }
}

impl Task for UnfinishedTransactions {
    const NAME: &'static str = "transaction_coordinators";
    const EFFECT: &'static str = "the transactions of failed clients stay unfinished";

    /// Tries to finish each transaction that the previous step has seen already, in the
    /// coordinators that this node leads. A transaction without an outcome is aborted only after
    /// its timeout.
    async fn step(&mut self) -> Result<(), Failures> {
        let context = &self.context;
        let before = std::mem::take(&mut self.known);
        let now = Instant::now();
        let mut failures = Failures::default();
        let here = coordinators(context).into_iter().filter_map(|log| context.node().replica(log));
        for handle in here.filter(Handle::is_leader) {
            let log = handle.log();
            let ids = handle.transactional_ids().await.unwrap_or_else(|error| {
                failures.add(context.partition_name(log), error);
                Vec::new()
            });
            for id in ids {
                let key = (log, id.producer_id, id.number);
                let since = *before.get(&key).unwrap_or(&now);
                self.known.insert(key, since);
                let age = now.duration_since(since);
                if age.is_zero() {
                    // This step is the first to see the transaction.
                    continue;
                }
                if let Err(error) = finish_old(context, log, &id, age).await {
                    failures.add(context.partition_name(log), error);
                }
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        tick(LOOK_INTERVAL).await;
    }
}

/// Asks for the outcomes of open transactions.
pub(crate) struct OpenTransactions {
    context: Context,
    rounds: Rounds,
    known: KnownSince,
}

/// A transaction that was already open in a partition in an earlier round.
struct OldTransaction {
    log: LogId,
    id: TransactionRef,
    /// The time since this node has found the transaction.
    age: Duration,
}

impl OpenTransactions {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            rounds: Rounds::new(context.node(), INTERVAL),
            known: KnownSince::new(),
        }
    }
}

impl Task for OpenTransactions {
    const NAME: &'static str = "open_transactions";
    const EFFECT: &'static str = "consumers get no records from the first open transaction on";

    /// Finds the open transactions in the partitions that this node leads. For each that an earlier
    /// step has seen already, asks its coordinator for the outcome, and applies that outcome to the
    /// partition.
    async fn step(&mut self) -> Result<(), Failures> {
        let context = &self.context;
        let state = context.node().state();
        let handles = context.node().registry().select(|handle: &Handle| {
            if !handle.status().has_open_transactions || !handle.is_leader() {
                return false;
            }
            let Some((topic_id, _)) = topic_of(handle.log()) else { return false };
            let Some(topic) = state.topic(topic_id) else { return false };
            // DURABILITY: a restore ends the transactions of its topics itself. The coordinators
            // here would abort them.
            topic.restore.is_none()
        });
        let mut failures = Failures::default();
        let mut open = HashMap::new();
        for handle in handles {
            let log = handle.log();
            match handle.open_transactions().await {
                Ok(transactions) => {
                    for found in transactions {
                        open.insert((log, found.id.producer_id, found.id.number), found.id);
                    }
                }
                Err(error) => failures.add(context.partition_name(log), error),
            }
        }
        self.known.retain(|key, _| open.contains_key(key));
        let now = Instant::now();
        let mut old = Vec::new();
        for (key, id) in open {
            let age = now.duration_since(*self.known.entry(key).or_insert(now));
            // The coordinator usually sends the outcome before the next round.
            if !age.is_zero() {
                old.push(OldTransaction { log: key.0, id, age });
            }
        }
        let oldest = old.iter().map(|transaction| transaction.age).max().unwrap_or_default();
        context.counters().transaction_open_ms.store(oldest.as_millis() as u64, Ordering::Relaxed);
        let questions = old.into_iter().map(|OldTransaction { log, id, age }| async move {
            // The question is not urgent (`false`), so a transaction without an outcome stays open
            // until its timeout.
            (log, ask_outcome(context, log, &id, age, false).await)
        });
        for (log, answer) in join_limited(AT_ONCE_MAX, questions).await {
            if let Err(error) = answer {
                failures.add(context.partition_name(log), error);
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        self.rounds.next(if self.known.is_empty() { IDLE_PAUSE_MAX } else { INTERVAL }).await;
    }
}
