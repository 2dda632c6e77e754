//! Decides whether this cluster may change the bucket.
//!
//! Two clusters with one bucket would delete each other's objects. That could happen when a lost cluster returns after its
//! restore, or when an operator starts a copy from disk snapshots as a drill. So a node compares the object `owner` with the
//! [`Lease`] in the metadata at each interval, and writes or deletes only while the two match.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu_engine::cluster::bucket::{Bucket, BucketMode, Lease};
use quipu_engine::wait;
use quipu_protocol::types::text::time;
use quipu_protocol::types::{Level, now_ms};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{change_bucket, is_active, random, wait_for_bucket};
use crate::api::bucket::BucketError;
use crate::api::bucket::store::{OWNER, Store, damaged};
use crate::api::{Context, Error};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of intervals after which the object of a running cluster has been written again.
const SILENT_INTERVALS: u32 = 3;

/// The content of the object `owner`. It is JSON, so that an operator can read it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) cluster: String,
    claim: String,
    generation: u64,
    token: u64,
    /// The time of the last renewal, in milliseconds since 1970.
    written_ms: i64,
    /// The time after which the next renewal is overdue.
    silence_ms: i64,
    /// See [`Bucket::oldest_ms`].
    pub(super) oldest_ms: i64,
    /// The level of the formats in the bucket.
    level: u32,
}

/// The time until which this node may change the bucket.
#[derive(Debug, Default)]
pub(super) struct Permit(Mutex<Option<Instant>>);

impl Permit {
    /// Returns the bucket if this node may change it now.
    pub(super) fn store(&self, context: &Context) -> Option<Store> {
        let until = *self.0.lock().expect("no thread panics with the lock");
        let is_valid = until.is_some_and(|until| Instant::now() < until);
        context.node().state().bucket().filter(|bucket| is_valid && is_active(bucket))?;
        context.store().ok()
    }

    fn set(&self, until: Option<Instant>) {
        *self.0.lock().expect("no thread panics with the lock") = until;
    }
}

impl Owner {
    /// Returns `None` if the bucket has no owner.
    pub(super) async fn read(store: &Store) -> Result<Option<Self>, BucketError> {
        let owner: Self = match store.get(OWNER).await {
            Err(BucketError::Missing(_)) => return Ok(None),
            read => {
                serde_json::from_slice(&read?).map_err(|error| damaged(OWNER, error.to_string()))?
            }
        };
        if Level(owner.level) > Level::NEWEST {
            return Err(BucketError::Unavailable(
                "a newer version has written it; upgrade this cluster".to_owned(),
            ));
        }
        Ok(Some(owner))
    }

    /// Makes this cluster the owner, with the lease of `bucket`.
    pub(super) async fn write(
        context: &Context,
        store: &Store,
        bucket: &Bucket,
    ) -> Result<(), BucketError> {
        let Lease { claim, generation, token } = bucket.lease;
        let owner = Self {
            cluster: context.node().cluster().0.to_string(),
            claim: claim.uuid().to_string(),
            generation,
            token,
            written_ms: now_ms(),
            silence_ms: (context.limits().bucket.tail_interval * SILENT_INTERVALS).as_millis()
                as i64,
            oldest_ms: bucket.oldest_ms,
            level: context.node().state().level().0,
        };
        let text = serde_json::to_vec_pretty(&owner).expect("the fields are texts and numbers");
        store.put(OWNER, vec![text.into()]).await
    }

    /// Returns true if the cluster with this metadata is the owner.
    pub(super) fn is(&self, bucket: &Bucket) -> bool {
        let claim = Uuid::try_parse(&self.claim).unwrap_or_default().into();
        bucket.lease.continues(&Lease { claim, generation: self.generation, token: self.token })
    }

    /// Fails while the owner is running.
    pub(super) fn check_is_gone(&self, advice: &str) -> Result<(), Error> {
        let silent_ms = self.written_ms.saturating_add(self.silence_ms);
        if now_ms() >= silent_ms {
            return Ok(());
        }
        Err(Error::Precondition(format!(
            "the cluster {} has written to the bucket at {}, and may still run; if it is gone, try again after {}{advice}",
            self.cluster,
            time(self.written_ms),
            time(silent_ms),
        )))
    }
}

/// A cluster keeps its lease while the uploads are off, because it still reads the bucket.
fn is_own(bucket: &Bucket) -> bool {
    bucket.mode() != BucketMode::ReadOnly
}

/// Checks the owner at each interval, and renews the lease if this node leads the metadata. Runs forever.
pub(super) async fn check_regularly(context: Context, permit: Arc<Permit>) {
    let interval = context.limits().bucket.tail_interval;
    wait_until_established(&context, interval).await;
    let mut has_failed = false;
    loop {
        wait_for_bucket(&context, is_own).await;
        let next = Instant::now() + interval;
        let lease = || context.node().state().bucket().map(|bucket| bucket.lease.claim);
        let claim = lease();
        let error = check(&context, &permit, interval).await.err();
        let pause = if error.is_some() { interval.min(4 * POLL_INTERVAL) } else { interval };
        // Only a second failure counts, because a new claim is in the metadata a moment before it is in the bucket.
        let had_failed = std::mem::replace(&mut has_failed, error.is_some());
        context.bucket().report(OWNER, error.filter(|_| had_failed).map(|error| error.to_string()));
        let next = next.min(Instant::now() + pause);
        while Instant::now() < next && lease() == claim {
            sleep(POLL_INTERVAL.min(interval)).await;
        }
    }
}

/// Waits until this process knows that it is no copy of a running node.
///
/// DURABILITY: a copy whose snapshots are a few seconds old still has the current lease. So after a start, a node waits until
/// other nodes of its cluster have renewed the lease, or until an original would have done that.
async fn wait_until_established(context: &Context, interval: Duration) {
    let bucket = loop {
        match context.newest_state().await {
            Ok(state) => break state.bucket().cloned(),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    };
    let Some(bucket) = bucket.filter(is_own) else { return };
    let owner = async { Owner::read(&context.store()?).await }.await;
    let silent = match owner {
        Ok(Some(owner)) if owner.is(&bucket) => now_ms().saturating_sub(owner.written_ms).max(0),
        // The regular check fails anyway.
        Ok(_) => return,
        Err(_) => 0,
    };
    let wait = (2 * interval).saturating_sub(Duration::from_millis(silent.unsigned_abs()));
    // After the timeout, the regular check decides.
    wait::at_most(wait, wait_for_bucket(context, |current| current.lease != bucket.lease)).await;
}

async fn check(context: &Context, permit: &Permit, interval: Duration) -> Result<(), Error> {
    let store = context.store()?;
    let checked_at = Instant::now();
    let owner = Owner::read(&store).await?;
    // The metadata is read after the bucket, because a renewal changes the metadata first.
    let state = context.newest_state().await?;
    let Some(bucket) = state.bucket().filter(|bucket| is_own(bucket)) else { return Ok(()) };
    if !owner.as_ref().is_some_and(|owner| owner.is(bucket)) {
        permit.set(None);
        let url = &bucket.url;
        return Err(Error::Precondition(match owner {
            None => format!(
                "{url} lacks the object `owner`, so the nodes upload nothing; if the bucket is the right one, run `quipu cluster bucket {url}`"
            ),
            Some(owner) if owner.cluster == context.node().cluster().0.to_string() => format!(
                "another copy of this cluster has used {url} since the snapshots of these disks, so the nodes do not change the bucket; \
                 if that copy is gone, run `quipu cluster bucket {url}`"
            ),
            Some(owner) => format!(
                "the cluster {} has taken over {url}, so the nodes do not change the bucket, and their old records there can disappear",
                owner.cluster
            ),
        }));
    }
    permit.set(Some(checked_at + interval * SILENT_INTERVALS));
    if context.node().leads_metadata() {
        let lease =
            Lease { generation: bucket.lease.generation + 1, token: random(), ..bucket.lease };
        let renew = |current: &Bucket| Bucket {
            lease: if current.lease == bucket.lease { lease } else { current.lease },
            ..current.clone()
        };
        let renewed = change_bucket(context, |state| Ok(state.bucket().map(renew))).await?;
        if let Some(renewed) = renewed.filter(|renewed| renewed.lease == lease) {
            Owner::write(context, &store, &renewed).await?;
        }
    }
    Ok(())
}
