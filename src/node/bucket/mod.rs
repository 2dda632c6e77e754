//! Writes the bucket, and restores from it. [`crate::api::bucket`] reads old records for consumers.
//!
//! Leaders upload the log of each partition as a chain of objects, at least once an hour. An object for each partition and
//! minute would be too expensive, so each node also uploads one *tail* every 30 seconds, with the newest entries of all
//! partitions that the node leads. A restore reads objects and tails. Consumers read only objects.
//!
//! | file | purpose |
//! |---|---|
//! | `owner` | decides whether this cluster may change the bucket |
//! | `upload` | uploads objects |
//! | `tail` | the format of tails, and their upload |
//! | `disk` | removes uploaded records from the disk |
//! | `history` | finds the metadata and the ends of the logs for a time |
//! | `cleaner` | deletes what no reader and no restore needs |
//! | `restore` | runs a restore |
//! | `calls` | the calls of the API |

pub(crate) mod calls;
mod cleaner;
mod disk;
mod history;
mod owner;
mod restore;
mod tail;
mod upload;

use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt as _};
use quipu_engine::cluster::bucket::{Bucket, BucketMode};
use quipu_engine::cluster::command::{CommandKind, SetBucket, Topic};
use quipu_engine::cluster::{Rejection, State};
use uuid::Uuid;

use self::owner::Permit;
use crate::api::topic::settings::REMOTE_STORAGE;
use crate::api::{Context, Error};

/// The size of a full object, unless segments are smaller. A node builds its objects in memory.
const OBJECT_BYTES_MAX: u64 = 32 << 20;

/// Returns the tasks of a node for the bucket. They run forever, and do nothing while the cluster has no bucket.
pub(crate) fn tasks(context: &Context, segment_bytes: u64) -> [BoxFuture<'static, ()>; 6] {
    let permit = Arc::new(Permit::default());
    let object_bytes =
        segment_bytes.min(OBJECT_BYTES_MAX).min(context.limits().client_memory_bytes as u64 / 8);
    [
        owner::check_regularly(context.clone(), permit.clone()).boxed(),
        upload::run(context.clone(), permit.clone(), object_bytes).boxed(),
        tail::run(context.clone(), permit.clone(), object_bytes).boxed(),
        cleaner::run(context.clone(), permit).boxed(),
        disk::run(context.clone()).boxed(),
        restore::run(context.clone()).boxed(),
    ]
}

/// Waits until the metadata has a bucket that meets a condition.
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
/// A majority can lose entries of a topic with `durability=memory`, so its objects could contradict its log.
fn is_uploaded(topic: &Topic) -> bool {
    let is_off = topic.settings.get(REMOTE_STORAGE).is_some_and(|value| value == "false");
    !is_off && !topic.config.is_memory && topic.restore.is_none()
}

/// Replaces the bucket in the metadata by the result of `change`. Calls `change` again if another change came first.
async fn change_bucket(
    context: &Context,
    change: impl Fn(&State) -> Result<Option<Bucket>, Error>,
) -> Result<Option<Bucket>, Error> {
    loop {
        let state = context.newest_state().await?;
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

/// Returns a random number other than 0.
fn random() -> u64 {
    let (high, low) = Uuid::new_v4().as_u64_pair();
    (high ^ low).max(1)
}
