//! Writes the bucket, checks it, and restores from it. [`quipu_api::bucket`] reads old records for
//! consumers.
//!
//! The promise: **a restore to a time has the cluster of that time. Whatever the restore cannot
//! bring back, it names, and the operator decides.** `src/docs/internals/walkthrough-backup.md`
//! follows a record through upload and restore.
//!
//! Leaders upload the log of each partition as a chain of *objects*, at least once an hour. An
//! object for each partition and minute would be too expensive, so each node also uploads one
//! *tail* every 30 seconds, with the newest entries of all partitions that the node leads. A
//! restore reads objects and tails. Consumers read only objects.
//!
//! The decisions are functions without I/O. The drivers read the bucket, call these functions, and
//! act:
//!
//! | job | decisions | driver |
//! |---|---|---|
//! | let only one cluster change the bucket | | `owner` |
//! | upload objects | `pace` | `upload`, `object` |
//! | upload tails | `tail`, `changes` | `tail_upload` |
//! | find missing objects, and upload them again | `gaps` | `object`, `verify` |
//! | find the cluster of a time | `order`, `changes` | `history` |
//! | restore | `restore/outcome`, `restore/source` | `restore` |
//! | delete what no reader and no restore needs | `garbage` | `cleaner` |
//! | remove uploaded records from the disk | | `disk` |
//!
//! `calls` serves the API.
//!
//! # Invariants
//! 1. **Only the owner changes the bucket.** Each upload and each deletion needs the [`Permit`].
//! 2. **An upload counts only after the node has seen it in the right bucket**, with the right
//!    content. Only then can its records leave a disk.
//! 3. **No object is ever changed.** Each attempt has a name of its own, so a request that arrives
//!    late does no harm.
//! 4. **Only the cleaner deletes**, and only after the metadata refuses the restores that would
//!    need the objects.
//! 5. **A restore never skips in silence.** It checks that each entry continues the previous entry.
//!    At a gap, it records a loss, and continues only if the operator has accepted losses.
//! 6. **Wall clocks order nothing alone.** A tail whose time contradicts the order of the leases is
//!    ignored.

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod calls;
mod changes;
mod cleaner;
mod disk;
mod gaps;
mod garbage;
mod history;
mod object;
mod order;
mod owner;
mod pace;
pub mod restore;
mod tail;
mod tail_upload;
mod upload;
pub mod verify;

use std::sync::Arc;

use quipu_api::topic_settings::REMOTE_STORAGE;
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::bucket::{Bucket, BucketMode};
use quipu_engine::cluster::command::{CommandKind, SetBucket, Topic};
use quipu_engine::cluster::{Rejection, State};
use tokio::task::JoinSet;
use uuid::Uuid;

use self::owner::Permit;

/// The size of a full object, unless segments are smaller. A node builds its objects in memory.
const OBJECT_BYTES_MAX: u64 = 32 << 20;
/// The start of the name of each task in this module.
const TASK_PREFIX: &str = "bucket_";

/// Starts the tasks of a node for the bucket. They do nothing while the cluster has no bucket.
pub fn start_tasks(context: &Context, segment_bytes: u64, tasks: &mut JoinSet<()>) {
    let runner = context.runner();
    let permit = Arc::new(Permit::new(context));
    let memory_bytes = context.limits().client_memory_bytes as u64;
    let object_bytes = segment_bytes.min(OBJECT_BYTES_MAX).min(memory_bytes / 8);
    tasks.spawn(runner.run(owner::OwnerCheck::new(context, &permit)));
    tasks.spawn(runner.run(upload::Uploads::new(context, &permit, object_bytes)));
    tasks.spawn(runner.run(tail_upload::Tails::new(context, &permit, object_bytes)));
    tasks.spawn(runner.run(cleaner::Cleaner::new(context, &permit)));
    tasks.spawn(runner.run(verify::HistoryCheck::new(context, &permit)));
    tasks.spawn(runner.run(verify::ReadFaults::new(context)));
    tasks.spawn(runner.run(disk::Eviction::new(context)));
    tasks.spawn(runner.run(restore::Restorer::new(context)));
}

/// Waits until the metadata has a bucket that meets a condition.
///
/// Cancel safe: it has no effect but the wait.
async fn wait_for_bucket(context: &Context, is_wanted: impl Fn(&Bucket) -> bool) {
    let mut states = context.node().watch_state();
    if states.wait_for(|state| state.bucket().is_some_and(&is_wanted)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn is_active(bucket: &Bucket) -> bool {
    bucket.mode() == BucketMode::Active
}

/// Returns true if the leaders of a topic upload its logs while the bucket is active.
///
/// A majority can lose entries of a topic with `durability=memory`, so its objects could contradict
/// its log.
fn is_uploaded(topic: &Topic) -> bool {
    let is_off = topic.settings.get(REMOTE_STORAGE).is_some_and(|value| value == "false");
    !is_off && !topic.config.is_memory && topic.restore.is_none()
}

/// Replaces the bucket in the metadata by the result of `change`. Calls `change` again if another
/// change came first.
async fn replace_bucket(
    context: &Context,
    change: impl Fn(&State) -> Result<Option<Bucket>, Error>,
) -> Result<Option<Bucket>, Error> {
    loop {
        let state = context.state(Freshness::Linearizable).await?;
        let set = SetBucket { before: state.bucket().cloned(), after: change(&state)? };
        if set.before == set.after {
            return Ok(set.after);
        }
        match context.propose(CommandKind::SetBucket(set.clone())).await {
            Err(Error::Metadata(Rejection::Stale)) => {}
            proposed => return proposed.map(|_| set.after),
        }
    }
}

/// Changes the bucket in the metadata, if the cluster has one. Returns the result.
async fn change_bucket(
    context: &Context,
    change: impl Fn(&mut Bucket),
) -> Result<Option<Bucket>, Error> {
    let changed = |state: &State| {
        let mut bucket = state.bucket().cloned();
        if let Some(bucket) = &mut bucket {
            change(bucket);
        }
        Ok(bucket)
    };
    replace_bucket(context, changed).await
}

/// Returns a random number other than 0.
fn random() -> u64 {
    let (high, low) = Uuid::new_v4().as_u64_pair();
    (high ^ low).max(1)
}
