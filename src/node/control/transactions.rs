//! Ends transactions that stay open in the partitions that this node leads.
//!
//! The coordinator usually sends the outcome within milliseconds. If a node or a client has failed, the leader of the
//! partition asks for it. So readers never wait for longer than the timeout of a transaction, and nothing depends on the node
//! that ran it.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_engine::cluster::command::topic_of;
use quipu_engine::cluster::{IDLE_PAUSE_MAX, Rounds, tick};
use quipu_engine::partition::Handle;
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::types::LogId;
use tokio::time::Instant;

use crate::api::Context;
use crate::api::transaction::coordinator::{ask_outcome, coordinators, finish_old};

/// Interval between two questions. The first one follows in the round after a transaction was found.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two looks at the unfinished transactions of the coordinators.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of questions at a time.
const AT_ONCE_MAX: usize = 100;

/// Finishes the transactions of coordinators that this node leads, if the node that ran them has failed. Runs forever.
pub(crate) async fn finish_unfinished(context: Context) {
    // The time since which this node knows each transaction: its coordinator, its producer and its number.
    let mut known: HashMap<(LogId, u64, u64), Instant> = HashMap::new();
    loop {
        tick(LOOK_INTERVAL).await;
        let before = std::mem::take(&mut known);
        let now = Instant::now();
        let here = coordinators(&context).into_iter().filter_map(|log| context.node().replica(log));
        for handle in here.filter(Handle::is_leader) {
            let log = handle.group();
            for id in handle.transactional_ids().await.unwrap_or_default() {
                let key = (log, id.producer_id, id.number);
                let since = *before.get(&key).unwrap_or(&now);
                known.insert(key, since);
                let age = now.duration_since(since);
                if !age.is_zero()
                    && let Err(error) = finish_old(&context, log, &id, age).await
                {
                    tracing::debug!(%log, %error, id = id.name, "a transaction is not finished yet");
                }
            }
        }
    }
}

/// Asks for the outcomes of open transactions. Runs forever.
pub(crate) async fn resolve_open(context: Context) {
    let mut rounds = Rounds::new(context.node(), INTERVAL);
    // The time since which this node knows each transaction: its partition, its producer and its number.
    let mut known: HashMap<(LogId, u64, u64), Instant> = HashMap::new();
    let mut has_any = true;
    loop {
        rounds.next(if has_any { INTERVAL } else { IDLE_PAUSE_MAX }).await;
        let mut open = HashMap::new();
        // DURABILITY: a restore ends the transactions of its topics itself. The coordinators here would abort them.
        let state = context.node().state();
        let is_visible = |log| {
            topic_of(log)
                .and_then(|(id, _)| state.topic(id))
                .is_some_and(|topic| topic.restore.is_none())
        };
        let has_open = |handle: &Handle| {
            handle.status().has_open_transactions
                && handle.is_leader()
                && is_visible(handle.group())
        };
        let handles = context.node().registry().select(has_open);
        has_any = !handles.is_empty();
        for handle in handles {
            let found = handle.open_transactions().await.unwrap_or_default();
            let log = handle.group();
            let key = |id: &TransactionRef| (log, id.producer_id, id.number);
            open.extend(found.into_iter().map(|found| (key(&found.id), found.id)));
        }
        known.retain(|key, _| open.contains_key(key));
        let now = Instant::now();
        let ages = open.iter().map(|(key, transaction)| {
            let age = now.duration_since(*known.entry(*key).or_insert(now));
            (key.0, *transaction, age)
        });
        let old: Vec<_> = ages.filter(|(_, _, age)| !age.is_zero()).collect();
        let oldest =
            known.values().min().map_or(Duration::ZERO, |since| now.duration_since(*since));
        let oldest_ms = oldest.as_millis() as u64;
        context.counters().transaction_open_ms.store(oldest_ms, Ordering::Relaxed);
        for questions in old.chunks(AT_ONCE_MAX) {
            let questions = questions.iter().map(async |(log, transaction, age)| {
                if let Err(error) = ask_outcome(&context, *log, transaction, *age, false).await {
                    tracing::debug!(%log, %error, "the outcome of a transaction is not known yet");
                }
            });
            join_all(questions).await;
        }
    }
}
