//! Decides whether this cluster may change the bucket.
//!
//! Two clusters with one bucket would delete each other's objects. That could happen when a lost
//! cluster returns after its restore, or when an operator starts a copy from disk snapshots as a
//! drill. So a node compares the object `owner` with the [`Lease`] in the metadata at each
//! interval, and writes or deletes only while the two match.
//!
//! # Invariants
//! * An upload counts only if it reached the bucket that contains `owner`. Otherwise, records could
//!   be deleted from the disks after an upload to an empty mount point.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quipu_api::bucket::store::{OWNER, Store, damaged};
use quipu_api::error::BucketError;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::bucket::{Bucket, BucketMode, Lease};
use quipu_engine::partition::archive::CLOCK_JUMP_MS;
use quipu_engine::wait;
use quipu_protocol::advice;
use quipu_protocol::types::text::time;
use quipu_protocol::types::{Id, Level, now_ms};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;

use super::history::History;
use super::{change_bucket, is_active, random, wait_for_bucket};

/// The number of intervals after which the object of a running cluster has been written again.
const SILENT_INTERVALS: u32 = 3;
/// The number of attempts to write the object while other nodes write it too.
const WRITE_ATTEMPTS: usize = 5;
/// Google Cloud Storage accepts one write to an object in each second.
const GCS_WRITE_INTERVAL: Duration = Duration::from_millis(1_100);

/// The content of the object `owner`. It is JSON, so that an operator can read it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) cluster: String,
    /// Empty if the object is lost, and the tails have shown the owner.
    claim: String,
    pub(super) generation: u64,
    token: u64,
    /// The time of the last renewal, in milliseconds since 1970.
    written_ms: i64,
    /// The time after which the next renewal is overdue.
    pub(super) silence_ms: i64,
    /// See [`Bucket::oldest_ms`].
    pub(super) oldest_ms: i64,
    /// The level of the formats in the bucket.
    level: u32,
}

/// The right of this node to change the bucket. All uploads and deletions go through the permit.
#[derive(Debug)]
pub(super) struct Permit {
    context: Context,
    /// The end of the permit. `None` before the first successful check, and after a revocation.
    valid_until: watch::Sender<Option<Instant>>,
    /// The next value of [`Bucket::metadata_index`]. The next renewal of the lease stores it, which
    /// saves a command.
    pub(super) saved_metadata_index: AtomicU64,
}

/// The task that checks the owner at each interval, and renews the lease if this node leads the
/// metadata.
pub(super) struct OwnerCheck {
    context: Context,
    permit: Arc<Permit>,
    phase: Phase,
}

enum Phase {
    Starting,
    /// The node waits until another node has renewed `lease`, but not beyond `until`.
    Watching {
        lease: Lease,
        until: Instant,
    },
    /// The node has checked `claim`, and checks again at `next`.
    Checking {
        claim: Id,
        next: Instant,
    },
}

impl Permit {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            valid_until: watch::Sender::new(None),
            saved_metadata_index: AtomicU64::new(0),
        }
    }

    /// Returns the bucket if this node may change it now.
    pub(super) fn store(&self) -> Option<Store> {
        if self.valid_until.borrow().is_none_or(|until| until <= Instant::now()) {
            // Another cluster may own the bucket by now, and would delete our objects.
            return None;
        }
        if !self.context.node().state().bucket().is_some_and(is_active) {
            return None;
        }
        // If the node cannot use the URL, the next check of the owner reports that.
        self.context.bucket().store().ok()
    }

    /// Stores an object, and makes sure that the right bucket has it.
    ///
    /// DURABILITY: a directory that is not mounted accepts files like any other. So the node looks
    /// at the owner after the upload, and then at the object. Both are there only if the object is
    /// in the real bucket.
    pub(super) async fn upload(&self, path: &str, parts: Vec<Bytes>) -> Result<(), Error> {
        let store = self.store_or_error()?;
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        if store.is_directory() {
            // Files in an empty mount point would make it look like a bucket.
            self.confirm(&store).await?;
        }
        store.put(path, parts).await?;
        self.confirm(&store).await?;
        if store.size(path).await? != bytes {
            return Err(damaged(path, "the store has another length than it has got").into());
        }
        Ok(())
    }

    /// Deletes objects, if this cluster is still the owner.
    ///
    /// # Panics
    /// If a path is not that of a log's object or of a tail.
    pub(super) async fn delete(&self, paths: Vec<String>) -> Result<(), Error> {
        for path in &paths {
            assert!(
                path.starts_with("logs/") || path.starts_with("tails/"),
                "{path} is to be deleted, but is neither an object of a log nor a tail"
            );
        }
        let store = self.store_or_error()?;
        self.confirm(&store).await?;
        Ok(store.delete(paths).await?)
    }

    /// Writes the object `owner` again, if this cluster is still the owner.
    pub(super) async fn write_owner(&self, store: &Store, bucket: &Bucket) -> Result<(), Error> {
        Owner::replace(&self.context, store, bucket, |owner| self.check_claim(store, owner)).await
    }

    fn store_or_error(&self) -> Result<Store, Error> {
        let reason =
            "the uploads are off, or the node could not confirm that its cluster owns the bucket";
        self.store().ok_or_else(|| Error::Precondition(reason.to_owned()))
    }

    /// Reads the object `owner`, and fails unless it has the claim of this cluster. Another claim
    /// or a missing object also ends the permit.
    async fn confirm(&self, store: &Store) -> Result<(), Error> {
        self.check_claim(store, Owner::read(store).await?)
    }

    fn check_claim(&self, store: &Store, owner: Option<Owner>) -> Result<(), Error> {
        let state = self.context.node().state();
        if let (Some(owner), Some(bucket)) = (&owner, state.bucket())
            && owner.lease().claim == bucket.lease.claim
            && bucket.url == store.url()
        {
            return Ok(());
        }
        Err(self.revoke(store.url(), owner))
    }

    /// Ends the permit, because the bucket has another owner. Returns the explanation for the
    /// operator.
    fn revoke(&self, url: &str, owner: Option<Owner>) -> Error {
        self.valid_until.send_replace(None);
        Error::Precondition(match owner {
            None => advice!(
                "{url} lacks the object `owner`, or that object is damaged, so the nodes upload \
                 nothing; if the bucket is the right one and is mounted, run `quipu backup set \
                 {url}`",
                url
            ),
            Some(owner) if owner.is_cluster_of(&self.context) => advice!(
                "another copy of this cluster has used {url} since the snapshots of these disks, \
                 so the nodes do not change the bucket; if that copy is gone, run `quipu backup \
                 set {url}`",
                url
            ),
            Some(owner) => advice!(
                "the cluster {other} has taken over {url}, so the nodes do not change the bucket, \
                 and their old records there can disappear; if that cluster is gone, take the \
                 bucket back with `quipu backup set {url} --force`",
                url,
                other = owner.cluster
            ),
        })
    }
}

impl Owner {
    /// Returns `None` if the bucket lacks the object, or if the object is damaged.
    pub(super) async fn read(store: &Store) -> Result<Option<Self>, BucketError> {
        Self::parse(store.get_owner().await?.0)
    }

    fn parse(text: Option<Bytes>) -> Result<Option<Self>, BucketError> {
        let Ok(owner) = serde_json::from_slice::<Self>(&text.unwrap_or_default()) else {
            return Ok(None);
        };
        if Level(owner.level) > Level::NEWEST {
            let reason = "a newer version has written it; upgrade this cluster";
            return Err(BucketError::Incompatible(reason.to_owned()));
        }
        Ok(Some(owner))
    }

    /// Returns the cluster that has written to a bucket last, even if the object `owner` is lost.
    /// Returns `None` for an unused bucket.
    pub(super) async fn find(
        context: &Context,
        history: &History,
    ) -> Result<Option<Self>, BucketError> {
        let generation = history.tails.last_generation();
        if let Some(owner) = Self::read(&history.store).await? {
            return Ok(Some(Self { generation: owner.generation.max(generation), ..owner }));
        }
        let Some((tail, cluster)) = history.last_writer().await? else { return Ok(None) };
        Ok(Some(Self {
            cluster: cluster.uuid().to_string(),
            generation,
            written_ms: tail.time_ms,
            silence_ms: silence_ms(context),
            ..Self::default()
        }))
    }

    /// Makes this cluster the owner, with the lease of `bucket`.
    pub(super) async fn write(
        context: &Context,
        store: &Store,
        bucket: &Bucket,
    ) -> Result<(), Error> {
        Self::replace(context, store, bucket, |_| Ok(())).await
    }

    /// Like [`Self::write`], if `check` accepts the owner that the write replaces.
    async fn replace(
        context: &Context,
        store: &Store,
        bucket: &Bucket,
        check: impl Fn(Option<Self>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Lease { claim, generation, token } = bucket.lease;
        let owner = Self {
            cluster: context.node().cluster().0.to_string(),
            claim: claim.uuid().to_string(),
            generation,
            token,
            written_ms: now_ms(),
            silence_ms: silence_ms(context),
            oldest_ms: bucket.oldest_ms,
            level: context.node().state().level().0,
        };
        let text = serde_json::to_vec_pretty(&owner).expect("the fields are texts and numbers");
        for _ in 0..WRITE_ATTEMPTS {
            let (found, version) = store.get_owner().await?;
            check(Self::parse(found)?)?;
            if store.put_owner(text.clone().into(), version).await? {
                return Ok(store.make_private().await?);
            }
        }
        Err(BucketError::Unavailable(format!("the object {OWNER} keeps changing")).into())
    }

    fn lease(&self) -> Lease {
        let claim = Uuid::try_parse(&self.claim).unwrap_or_default().into();
        Lease { claim, generation: self.generation, token: self.token }
    }

    /// Returns true if the cluster with this metadata is the owner.
    pub(super) fn is(&self, bucket: &Bucket) -> bool {
        self.has_object() && bucket.lease.continues(&self.lease())
    }

    /// Returns true for this cluster, and for its copies from disk snapshots.
    pub(super) fn is_cluster_of(&self, context: &Context) -> bool {
        self.cluster == context.node().cluster().0.to_string()
    }

    /// Returns false if only the tails show this owner.
    pub(super) fn has_object(&self) -> bool {
        !self.claim.is_empty()
    }

    /// Fails while the owner may be running. If its clock was far ahead, only the operator can know
    /// that it is gone, and says so with `is_forced`. `advice` is appended to the error, and can be
    /// empty.
    pub(super) fn check_is_gone(&self, is_forced: bool, advice: &str) -> Result<(), Error> {
        let silent_ms = self.written_ms.saturating_add(self.silence_ms);
        let is_from_future = self.written_ms > now_ms() + CLOCK_JUMP_MS;
        if now_ms() >= silent_ms {
            // A running owner would have renewed its lease by now.
            return Ok(());
        }
        if is_from_future && is_forced {
            // The owner's clock was wrong, so waiting for `silent_ms` could take arbitrarily long.
            return Ok(());
        }
        let remedy = if is_from_future {
            "add --force".to_owned()
        } else {
            format!("try again after {}", time(silent_ms))
        };
        Err(Error::Precondition(format!(
            "the cluster {} has written to the bucket at {}, and may still run; if it is gone, \
             {remedy}{advice}",
            self.cluster,
            time(self.written_ms),
        )))
    }
}

impl OwnerCheck {
    pub(super) fn new(context: &Context, permit: &Arc<Permit>) -> Self {
        Self { context: context.clone(), permit: permit.clone(), phase: Phase::Starting }
    }

    fn interval(&self) -> Duration {
        renewal_interval(&self.context)
    }

    /// Returns the phase in which this process makes sure that it is no copy of a running node, if
    /// that is necessary.
    ///
    /// DURABILITY: a copy whose snapshots are a few seconds old still has the current lease. So
    /// after a start, a node waits until other nodes of its cluster have renewed the lease, or
    /// until an original would have done that.
    async fn watch_after_start(&self) -> Result<Option<Phase>, Error> {
        let state = self.context.state(Freshness::Linearizable).await?;
        let Some(bucket) = state.bucket() else { return Ok(None) };
        if !is_own(bucket) {
            return Ok(None);
        }
        // With a missing or another owner, the regular check fails anyway.
        let Some(owner) = Owner::read(&self.context.bucket().store()?).await? else {
            return Ok(None);
        };
        if !owner.is(bucket) {
            return Ok(None);
        }
        let silent =
            Duration::from_millis(now_ms().saturating_sub(owner.written_ms).max(0).unsigned_abs());
        let until = Instant::now() + (2 * self.interval()).saturating_sub(silent);
        Ok(Some(Phase::Watching { lease: bucket.lease, until }))
    }

    /// Compares the object `owner` with the lease in the metadata. Extends the permit of this node
    /// if the two match, and revokes the permit otherwise.
    async fn check(&self) -> Result<(), Error> {
        let store = self.context.bucket().store()?;
        let checked_at = Instant::now();
        let owner = Owner::read(&store).await?;
        // The metadata is read after the bucket, because a renewal changes the metadata first.
        let state = self.context.state(Freshness::Linearizable).await?;
        let Some(bucket) = state.bucket() else { return Ok(()) };
        if !is_own(bucket) {
            // A cluster that only reads the bucket gets no permit.
            return Ok(());
        }
        if !owner.as_ref().is_some_and(|owner| owner.is(bucket)) {
            return Err(self.permit.revoke(&bucket.url, owner));
        }
        self.permit.valid_until.send_replace(Some(checked_at + self.interval() * SILENT_INTERVALS));
        if self.context.node().leads_metadata() {
            self.renew(&store, bucket.lease).await?;
        }
        Ok(())
    }

    /// Replaces the lease `checked` by its next generation: first in the metadata, and then in the
    /// object `owner`. A copy of this cluster from earlier disk snapshots then has an outdated
    /// lease, and gets no permit.
    ///
    /// The order matters. `Lease::continues` accepts an object with an older generation than the
    /// metadata, because writing the object can fail. An object with a newer generation looks like
    /// the renewal by another copy, so the nodes would revoke their own permits.
    async fn renew(&self, store: &Store, checked: Lease) -> Result<(), Error> {
        // Two copies of a cluster can reach the same generation. The random token tells their
        // leases apart.
        let lease = Lease { generation: checked.generation + 1, token: random(), ..checked };
        // The tails have the metadata log up to this index, and the next tail continues after it.
        // The index is no part of the lease: storing it here only saves a command of its own.
        let saved_index = self.permit.saved_metadata_index.load(Ordering::Relaxed);
        let renew = |bucket: &mut Bucket| {
            if bucket.lease == checked {
                bucket.lease = lease;
                bucket.metadata_index = bucket.metadata_index.max(saved_index);
            }
        };
        match change_bucket(&self.context, renew).await? {
            Some(renewed) if renewed.lease == lease => {
                self.permit.write_owner(store, &renewed).await
            }
            // Another node has renewed the lease, or an operator has made a new claim.
            _ => Ok(()),
        }
    }
}

impl Task for OwnerCheck {
    const NAME: &'static str = "bucket_owner";
    const EFFECT: &'static str =
        "new records have no backup, and stay on the disks until these are full";
    const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

    /// Checks the owner, if this cluster holds a lease. After a start, first lets the phase
    /// `Watching` end, so that a copy of a running node gets no permit: see `watch_after_start`.
    async fn step(&mut self) -> Result<(), Failures> {
        if matches!(self.phase, Phase::Starting)
            && let Some(watching) = self.watch_after_start().await?
        {
            self.phase = watching;
        }
        let state = self.context.node().state();
        let lease = state.bucket().map_or_default(|bucket| bucket.lease);
        if let Phase::Watching { lease: watched, until } = self.phase
            && lease == watched
            && Instant::now() < until
        {
            // No node of this cluster has renewed the lease since the start, and an original may
            // still do so.
            return Ok(());
        }
        self.phase = Phase::Checking { claim: lease.claim, next: Instant::now() + self.interval() };
        if state.bucket().is_some_and(is_own) {
            self.check().await?;
        }
        Ok(())
    }

    /// Waits until the watched lease changes or its time is over. In the phase `Checking`, waits
    /// for the next interval, for a new claim, or for the revocation of the permit.
    async fn wait(&mut self) {
        let context = &self.context;
        match self.phase {
            // The runner repeats the failed step.
            Phase::Starting => std::future::pending().await,
            Phase::Watching { lease, until } => {
                wait::until(until, wait_for_bucket(context, |bucket| bucket.lease != lease)).await;
            }
            Phase::Checking { claim, next } => {
                // While the permit is valid, only its revocation changes it.
                let mut changes = self.permit.valid_until.subscribe();
                let had_permit = changes.borrow().is_some();
                wait_for_bucket(context, is_own).await;
                tokio::select! {
                    () = sleep_until(next) => {}
                    () = wait_for_bucket(context, |bucket| bucket.lease.claim != claim) => {}
                    _ = changes.changed(), if had_permit => {}
                }
            }
        }
    }
}

/// Returns true if this cluster holds a lease on the bucket.
///
/// A cluster keeps its lease while the uploads are off, because it still reads the bucket.
fn is_own(bucket: &Bucket) -> bool {
    bucket.mode() != BucketMode::ReadOnly
}

/// Returns the time without a renewal after which an owner counts as gone.
pub(super) fn silence_ms(context: &Context) -> i64 {
    (renewal_interval(context) * SILENT_INTERVALS).as_millis() as i64
}

/// Returns the interval at which the cluster writes the object `owner`.
fn renewal_interval(context: &Context) -> Duration {
    let interval = context.limits().bucket.tail_interval;
    match context.node().state().bucket() {
        Some(bucket) if bucket.url.starts_with("gs://") => interval.max(GCS_WRITE_INTERVAL),
        _ => interval,
    }
}
