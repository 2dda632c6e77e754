//! Writes the roles of topics to the logs of their partitions.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_engine::partition::{Command, Handle, Rejection, RequestError, SetRole};
use quipu_protocol::types::LogId;

use super::rules::role_of;
use super::wait_for_change;
use crate::api::Context;
use crate::api::transaction::coordinator::ask_outcome;
use crate::tasks::join_limited;

/// Maximum number of partitions that are changed at the same time.
const CHANGES_MAX: usize = 64;
/// Maximum number of attempts at a time to change a partition in which clients begin transactions.
const TRIES_MAX: usize = 10;

/// Changes the roles of partitions that this node leads, as the metadata specifies. Runs forever.
pub(crate) async fn follow_roles(context: Context) {
    let mut states = context.node().watch_state();
    // The term and the role version of partitions that need no change.
    let mut done: HashMap<LogId, (u64, u64)> = HashMap::new();
    loop {
        let state = states.borrow_and_update().clone();
        done.retain(|log, _| context.node().replica(*log).is_some());
        let mut due = Vec::new();
        for topic in state.linked_topics() {
            for handle in topic.logs().filter_map(|(log, _)| context.node().replica(log)) {
                let key = (handle.status().term, topic.role.version);
                if handle.is_leader() && done.get(&handle.group()) != Some(&key) {
                    due.push((handle, key, role_of(topic)));
                }
            }
        }
        let context = &context;
        let changes = due.into_iter().map(|(handle, key, set)| async move {
            let current = handle.role().await.ok()?;
            if current.role.version < set.version {
                set_role(context, &handle, set).await.ok()?;
            }
            Some((handle.group(), key))
        });
        done.extend(join_limited(CHANGES_MAX, changes).await.into_iter().flatten());
        wait_for_change(&mut states).await;
    }
}

/// Changes the role of a partition. Aborts its open transactions first, because the other cluster cannot learn their outcome.
async fn set_role(context: &Context, handle: &Handle, set: SetRole) -> Result<(), RequestError> {
    for _ in 0..TRIES_MAX {
        match handle.command(Command::SetRole(set)).await {
            Err(RequestError::Rejected(Rejection::TransactionOpen)) => {}
            done => return done.map(drop),
        }
        let log = handle.group();
        let aborts = handle.open_transactions().await?.into_iter().map(async |open| {
            if let Err(error) = ask_outcome(context, log, &open.id, Duration::ZERO, true).await {
                tracing::debug!(%log, %error, "a transaction delays the move of a topic");
            }
        });
        join_all(aborts).await;
    }
    Err(RequestError::Rejected(Rejection::TransactionOpen))
}
