//! Writes the roles of topics, and the skips that are due after a loss, to their partitions.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::tasks::{Failures, Task, join_limited};
use quipu_api::transaction::coordinator::ask_outcome;
use quipu_api::{Context, Error};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{CommandKind, NoteSkips, TopicRole, topic_of};
use quipu_engine::partition::{Command, DueSkips, Handle, Rejection, RequestError, SetRole};
use quipu_protocol::skips;
use quipu_protocol::types::LogId;
use tokio::sync::watch;

use super::wait_for_change;

/// Maximum number of partitions that are changed at the same time.
const CHANGES_MAX: usize = 512;
/// Maximum number of attempts in one step to change the role of a partition. Clients can begin new
/// transactions between two attempts.
const TRIES_MAX: usize = 10;

/// Changes the roles of partitions that this node leads, as the metadata specifies.
pub(crate) struct Roles {
    context: Context,
    states: watch::Receiver<Arc<State>>,
    /// The partitions that need no change.
    done: HashMap<LogId, Key>,
}

/// A partition is checked again when one of these changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Key {
    term: u64,
    role_version: u64,
    due: Option<DueSkips>,
    skipped_end: u64,
}

/// A partition that may not have its role yet.
struct DueChange {
    handle: Handle,
    /// The value for [`Roles::done`].
    key: Key,
    role: TopicRole,
}

impl Roles {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            states: context.node().watch_state(),
            done: HashMap::new(),
        }
    }
}

impl Task for Roles {
    const NAME: &'static str = "link_roles";
    const EFFECT: &'static str =
        "a topic accepts no records after a takeover, a recovery or a restore";

    /// Writes the role of each linked topic to its partitions that this node leads. Skips the
    /// partitions that are known to have this version of the role in the current term.
    async fn step(&mut self) -> Result<(), Failures> {
        let context = &self.context;
        let state = self.states.borrow_and_update().clone();
        self.done.retain(|log, _| context.node().replica(*log).is_some());
        let mut due = Vec::new();
        for topic in state.linked_topics() {
            for handle in topic.logs().filter_map(|(log, _)| context.node().replica(log)) {
                let status = handle.status();
                let key = Key {
                    term: status.term,
                    role_version: topic.role.version,
                    due: state.due_skips(handle.log()),
                    skipped_end: status.skipped.end,
                };
                if handle.is_leader() && self.done.get(&handle.log()) != Some(&key) {
                    due.push(DueChange { handle, key, role: topic.role });
                }
            }
        }
        let changes = due.into_iter().map(|DueChange { handle, key, role }| async move {
            (handle.log(), key, update(context, &handle, role, key.due).await)
        });
        let mut failures = Failures::default();
        for (log, key, changed) in join_limited(CHANGES_MAX, changes).await {
            match changed {
                Ok(()) => drop(self.done.insert(log, key)),
                Err(error) => failures.add(context.partition_name(log), error),
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        wait_for_change(&mut self.states).await;
    }
}

/// Gives a partition its role and its skips. Only an open partition can skip.
async fn update(
    context: &Context,
    handle: &Handle,
    role: TopicRole,
    skips: Option<DueSkips>,
) -> Result<(), Error> {
    let (open, seal) = role.steps();
    if let Some(open) = open {
        set_role(context, handle, open).await?;
    }
    if let Some(due) = skips
        && handle.status().skipped.losses < due.losses
    {
        match handle.skip(due).await {
            // A log that ends with its seal has lost no record.
            Ok(()) | Err(RequestError::Rejected(Rejection::Sealed)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if let Some(seal) = seal {
        set_role(context, handle, seal).await?;
    }
    note_skips(context, handle).await
}

/// Stores the skips that a partition has copied in the metadata.
///
/// DURABILITY: a recovery or a restore can return to a log without them, and must pass them again.
async fn note_skips(context: &Context, handle: &Handle) -> Result<(), Error> {
    let total = skips::total(&handle.skips().await?);
    let (topic, partition) = topic_of(handle.log()).expect("a partition has a topic");
    let state = context.node().state();
    let known = state.topic(topic).and_then(|topic| topic.partitions[partition as usize].skips);
    if total > known.map_or(0, |known| known.total) {
        context.propose(CommandKind::NoteSkips(NoteSkips { topic, partition, total })).await?;
    }
    Ok(())
}

/// Changes the role of a partition, unless it has that role already. Aborts its open transactions
/// first, because the other cluster cannot learn their outcome.
async fn set_role(context: &Context, handle: &Handle, set: SetRole) -> Result<(), Error> {
    if handle.role().await?.role.version >= set.version {
        return Ok(());
    }
    let mut obstacle = Error::from(RequestError::Rejected(Rejection::TransactionOpen));
    for _ in 0..TRIES_MAX {
        match handle.command(Command::SetRole(set)).await {
            Err(RequestError::Rejected(Rejection::TransactionOpen)) => {}
            // A partition that is still a mirror accepts no records, so it needs no seal.
            Err(RequestError::Rejected(Rejection::ReadOnlyMirror)) => return Ok(()),
            done => return Ok(done.map(drop)?),
        }
        let log = handle.log();
        let aborts = handle.open_transactions().await?.into_iter().map(|open| async move {
            ask_outcome(context, log, &open.id, Duration::ZERO, true).await
        });
        if let Some(error) = join_all(aborts).await.into_iter().find_map(Result::err) {
            obstacle = error;
        }
    }
    Err(obstacle)
}
