//! Deletes the objects and tails that no reader and no restore needs. No other code deletes
//! anything in the bucket.
//!
//! The cleaner runs on the leader of the metadata. [`super::garbage`] has its rules. It handles one
//! directory at a time, so its memory does not grow with the size of the bucket.

use std::sync::Arc;
use std::time::Duration;

use quipu_api::bucket::store::{Store, directory_path, object_path, parse_object_path};
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, Freshness, clock};
use quipu_engine::cluster::bucket::Bucket;
use tokio::time::sleep;

use super::garbage::{self, Stored};
use super::history::{Before, History};
use super::owner::Permit;
use super::{change_bucket, is_active, wait_for_bucket};

/// The longest time between two runs. A run lists the whole bucket.
const INTERVAL_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// The time by which the horizon is before the earliest time for a restore. A restore begins to
/// read before its time.
const MARGIN_MS: i64 = 60_000;
/// The least time that may pass between the upload of an object and the command that adds the
/// object to its archive. A longer history allows more: an hour for each day.
const CONFIRMATION_MS_MIN: u64 = 10_000;

/// The task that cleans the bucket.
pub(super) struct Cleaner {
    context: Context,
    permit: Arc<Permit>,
    /// True from the start of a run until it has succeeded.
    is_unfinished: bool,
}

impl Cleaner {
    pub(super) fn new(context: &Context, permit: &Arc<Permit>) -> Self {
        Self { context: context.clone(), permit: permit.clone(), is_unfinished: false }
    }

    /// Moves the earliest time for a restore forward to `oldest_ms`, and then deletes what only
    /// restores to earlier times would need.
    async fn run(&self, store: Store, oldest_ms: i64) -> Result<(), Failures> {
        // DURABILITY: first, the metadata and the object `owner` refuse restores to earlier times.
        // A restore that begins afterwards needs no garbage. A restore that is running already may
        // need it.
        let advance = |bucket: &mut Bucket| {
            if bucket.restore.is_none() {
                bucket.oldest_ms = bucket.oldest_ms.max(oldest_ms);
            }
        };
        let Some(bucket) = change_bucket(&self.context, advance).await? else { return Ok(()) };
        if bucket.restore.is_some() {
            // The running restore may read objects from before `oldest_ms`.
            return Ok(());
        }
        assert!(
            bucket.oldest_ms >= oldest_ms,
            "the metadata allows restores from {} on, which is before {oldest_ms}",
            bucket.oldest_ms
        );
        self.permit.write_owner(&store, &bucket).await?;

        let history = History::list(store).await?;
        let Some(horizon) = history.before(bucket.oldest_ms - MARGIN_MS).await? else {
            // The bucket is younger than its history.
            return Ok(());
        };
        let Some(newest) = history.before(i64::MAX).await? else { return Ok(()) };
        let claim = newest.metadata.state.bucket().map(|then| then.lease.claim);
        if claim != Some(bucket.lease.claim) {
            // The newest rows are from an earlier owner, and do not say what this cluster needs.
            return Err(Failures::of(
                "this cluster has uploaded no tail since it has got the bucket",
            ));
        }
        let state = self.context.state(Freshness::Linearizable).await?;
        if let Some(log) = garbage::log_without_root(&state, &newest) {
            let reason = "no tail says which objects the partition needs, because it has no \
                          leader or cannot upload";
            return Err(Failures::about(self.context.partition_name(log), reason));
        }
        Ok(self.delete_garbage(&history, &bucket, &horizon, &newest).await?)
    }

    /// Deletes the objects and tails that neither a restore to `horizon` or later, nor a reader
    /// needs. The rows of `newest` say what readers need.
    async fn delete_garbage(
        &self,
        history: &History,
        bucket: &Bucket,
        horizon: &Before,
        newest: &Before,
    ) -> Result<(), Error> {
        let rows = garbage::current_rows(horizon).chain(garbage::current_rows(newest));
        let roots = garbage::roots(rows.map(|found| &found.row));
        // DURABILITY: the first row after the horizon can name compacted records that were uploaded
        // before the horizon.
        let tails =
            garbage::current_rows(horizon).map(|found| found.tail).chain([horizon.metadata.tail]);
        let rows_ms = tails
            .map(|tail| history.earliest_time_of(tail))
            .min()
            .expect("there is the metadata's tail");
        // An object is uploaded before a command adds it to its archive, and so before a row names
        // it. All objects from `recent_ms` on stay.
        let recent_ms =
            rows_ms.saturating_sub_unsigned(CONFIRMATION_MS_MIN.max(bucket.history_ms / 24));

        let mut count = 0;
        for directory in history.store.directories().await? {
            let mut objects = Vec::new();
            for listed in history.store.list(&directory_path(directory)).await? {
                if let Some((_, name)) = parse_object_path(&listed.path) {
                    objects.push(Stored { name, written_ms: listed.written_ms });
                }
            }
            let roots = roots.get(&directory).map_or(&[][..], Vec::as_slice);
            let unreachable = garbage::unreachable_objects(&objects, roots, recent_ms);
            count += self
                .delete(unreachable.iter().map(|name| object_path(directory, name)).collect())
                .await?;
        }
        let expired = garbage::expired_tails(&history.tails, horizon);
        count += self.delete(expired.iter().map(ToString::to_string).collect()).await?;
        if count > 0 {
            tracing::info!(count, "deleted objects that no reader and no restore needs");
        }
        Ok(())
    }

    /// Deletes objects through the permit, and returns their number.
    async fn delete(&self, paths: Vec<String>) -> Result<usize, Error> {
        let count = paths.len();
        if count > 0 {
            self.permit.delete(paths).await?;
        }
        Ok(count)
    }
}

impl Task for Cleaner {
    const NAME: &'static str = "bucket_cleaner";
    const EFFECT: &'static str = "expired and deleted records stay in the bucket";
    const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
    const STEP_TIME_MAX: Duration = INTERVAL_MAX;

    /// Cleans the bucket if this node leads the metadata, and a run is due or the last run has
    /// failed.
    async fn step(&mut self) -> Result<(), Failures> {
        let node = self.context.node();
        if !node.leads_metadata() {
            self.is_unfinished = false;
            return Ok(());
        }
        // Without the permit or a reliable clock, nothing may be deleted. The tasks `bucket_owner`
        // and `clock` report the reason.
        let (Some(store), Ok(time)) = (self.permit.store(), clock::read(node)) else {
            return Ok(());
        };
        let state = node.state();
        let Some(bucket) = state.bucket() else { return Ok(()) };
        // The time during which the cluster was down does not count.
        let oldest_ms = time.before(bucket.history_ms);
        // Each run moves `oldest_ms`. So the runs are regular, however often the leader changes.
        let is_due =
            oldest_ms.saturating_sub(bucket.oldest_ms) >= interval(bucket).as_millis() as i64;
        if is_due || self.is_unfinished {
            self.is_unfinished = true;
            // A repetition does not move the time again, because that would be a command in each
            // attempt.
            self.run(store, if is_due { oldest_ms } else { bucket.oldest_ms }).await?;
            self.is_unfinished = false;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        wait_for_bucket(&self.context, is_active).await;
        sleep(2 * self.context.limits().bucket.tail_interval).await;
    }
}

/// Returns the time between two runs.
pub(super) fn interval(bucket: &Bucket) -> Duration {
    INTERVAL_MAX.min(Duration::from_millis(bucket.history_ms / 4))
}
