//! Checks the backup. A backup that nobody checks is found damaged on the day on which it is
//! needed.
//!
//! * The leader of a partition lists its chain (`object`), regularly. This finds missing objects of
//!   the present log.
//! * A node lists its tails (`tail_upload`), regularly. This finds missing tails with entries that
//!   are in no object.
//! * [`HistoryCheck`] finds missing objects and tails that only restores to earlier times need,
//!   regularly.
//! * [`ReadFaults`] finds missing and damaged objects that a consumer has run into, at once.
//! * [`verify`] finds all of these, and damage in any object or tail, when an operator asks.
//!
//! Only the first two checks repair. So the others note damaged objects in the metadata as
//! *suspects*, and raise the [`CheckEpoch`], after which all nodes repeat the first two checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use quipu_api::bucket::store::{Store, damaged, directory_path, parse_object_path};
use quipu_api::error::BucketError;
use quipu_api::peer::RequestContext;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::bucket::{Bucket, CheckEpoch};
use quipu_engine::partition::archive::Object;
use quipu_engine::wait;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::LogId;
use quipu_protocol::types::text::time;
use tokio::time::{Instant, sleep};

use super::calls::{open, url_of};
use super::history::{History, Moment, has_log};
use super::owner::{Owner, Permit};
use super::restore::Sources;
use super::tail::{self, TailName};
use super::{change_bucket, cleaner, is_active, wait_for_bucket};

/// The maximum number of suspects in the metadata, and of damaged objects that one verification
/// remembers.
const SUSPECTS_MAX: usize = 100;
/// The maximum number of periods with missing tails that one check looks at.
const HOLES_MAX: usize = 10;
/// The time after which a call of VerifyBucket returns its progress.
const PAGE_TIME: Duration = Duration::from_secs(3);
/// The number of objects that a verification has in memory.
const OBJECTS_IN_MEMORY_MAX: usize = 3;

/// What restores would lack, by the partition or by [`WHOLE_BACKUP`].
type Losses = BTreeMap<String, String>;
/// The subject of a loss that concerns all topics.
const WHOLE_BACKUP: &str = "backup history";

/// The task that checks the restores to earlier times, on the leader of the metadata.
pub(super) struct HistoryCheck {
    context: Context,
    permit: Arc<Permit>,
    /// The epoch and the time of the last check that has found nothing.
    passed: Option<(CheckEpoch, Instant)>,
}

/// The task that reports the faults that readers on this node have run into.
pub(super) struct ReadFaults {
    context: Context,
    /// The faults of the last step, for which the nodes were asked to check their objects.
    announced: BTreeSet<String>,
}

impl HistoryCheck {
    pub(super) fn new(context: &Context, permit: &Arc<Permit>) -> Self {
        Self { context: context.clone(), permit: permit.clone(), passed: None }
    }
}

impl Task for HistoryCheck {
    const NAME: &'static str = "bucket_history";
    const EFFECT: &'static str = "restores to some earlier times are incomplete; put the objects \
                                  back, or give up these times with `quipu backup set --history`";
    const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10 * 60);
    const STEP_TIME_MAX: Duration = Duration::from_secs(60 * 60);

    /// Checks that restores to earlier times would find their objects and tails, if this node leads
    /// the metadata. A check that has passed counts for one interval of the cleaner, or until the
    /// `CheckEpoch` changes.
    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.context.node().state();
        // The task `bucket_owner` reports why the node has no permit.
        let (Some(store), Some(bucket)) = (self.permit.store(), state.bucket()) else {
            return Ok(());
        };
        let is_recent = |(epoch, at): (CheckEpoch, Instant)| {
            epoch == bucket.check_epoch() && at.elapsed() < cleaner::interval(bucket)
        };
        if !self.context.node().leads_metadata() || self.passed.is_some_and(is_recent) {
            return Ok(());
        }
        let history = History::list(store).await?;
        let mut failures = Failures::default();
        for (subject, loss) in earlier_losses(&history, bucket.oldest_ms, &bucket.suspects).await? {
            failures.add(subject, loss);
        }
        failures.into_result()?;
        self.passed = Some((bucket.check_epoch(), Instant::now()));
        Ok(())
    }

    async fn wait(&mut self) {
        wait_for_bucket(&self.context, is_active).await;
        let interval = self.context.limits().bucket.tail_interval;
        let passed = self.passed.map(|(epoch, _)| epoch);
        let is_requested = |bucket: &Bucket| Some(bucket.check_epoch()) != passed;
        wait::at_most(8 * interval, wait_for_bucket(&self.context, is_requested)).await;
        // The leaders first repair what they can.
        sleep(2 * interval).await;
    }
}

impl ReadFaults {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), announced: BTreeSet::new() }
    }
}

impl Task for ReadFaults {
    const NAME: &'static str = "bucket_reads";
    const EFFECT: &'static str = "consumers stop at these records; make the object readable again, \
                                  or give up its records with `quipu topic delete-records`";

    /// Returns the recent faults of readers as failures. If a fault is new, asks all nodes to check
    /// their objects and tails, which repairs what the disks still have.
    async fn step(&mut self) -> Result<(), Failures> {
        let mut failures = Failures::default();
        let mut current = BTreeSet::new();
        let mut suspects = Vec::new();
        for (log, fault) in self.context.bucket().recent_faults() {
            failures.add(self.context.partition_name(log), &fault);
            if fault.is_loss() {
                current.insert(fault.to_string());
            }
            if let BucketError::Damaged { path, .. } = fault {
                suspects.push(path);
            }
        }
        if !current.is_subset(&self.announced) {
            request_checks(&self.context, &suspects).await?;
        }
        self.announced = current;
        failures.into_result()
    }

    async fn wait(&mut self) {
        self.context.bucket().wait_for_fault().await;
    }
}

/// Makes all nodes check their objects and tails again.
async fn request_checks(context: &Context, suspects: &[String]) -> Result<(), Error> {
    let request = |bucket: &mut Bucket| {
        bucket.check_number += 1;
        bucket.suspects.retain(|known| !suspects.contains(known));
        bucket.suspects.extend_from_slice(suspects);
        bucket.suspects.drain(..bucket.suspects.len().saturating_sub(SUSPECTS_MAX));
    };
    change_bucket(context, request).await.map(drop)
}

/// Serves VerifyBucket. The page token has the last path that was read, and then the damaged paths,
/// one in each line.
pub async fn verify(
    context: &Context,
    request: api::VerifyBucketRequest,
    _: RequestContext,
) -> Result<api::VerifyBucketResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let url = if request.url.is_empty() {
        url_of(&state, "")?
    } else {
        request.url.trim_end_matches('/').to_owned()
    };
    let mut lines = request.page_token.lines().map(str::to_owned);
    let mut page = Page {
        store: open(context, &url)?.accepting_lost_owner(),
        last_path: lines.next().unwrap_or_default(),
        suspects: lines.take(SUSPECTS_MAX).collect(),
        until: Instant::now() + PAGE_TIME,
        response: api::VerifyBucketResponse::default(),
    };
    let is_last_page = page.read().await?;
    let Page { store, last_path, suspects, mut response, .. } = page;
    if !is_last_page {
        response.next_page_token = [vec![last_path], suspects].concat().join("\n");
        return Ok(response);
    }
    let history = History::list(store).await?;
    if suspects.is_empty() && history.latest(|_| true).await?.is_none() {
        return Err(Error::Precondition(format!(
            "{url} has no backup; check the URL, or wait a minute for the first backup"
        )));
    }
    let owner = Owner::find(context, &history).await?.unwrap_or_default();
    let mut losses = earlier_losses(&history, owner.oldest_ms, &suspects).await?;
    losses.extend(newest_losses(&history, &suspects).await?);
    for stalled in history.stalled(owner.silence_ms).await? {
        losses.insert(stalled.name.clone(), stalled.problem());
    }
    let is_own = state.bucket().is_some_and(|bucket| bucket.url == url);
    if is_own && !(losses.is_empty() && suspects.is_empty()) {
        request_checks(context, &suspects).await?;
    }
    response.losses =
        losses.into_iter().map(|(subject, loss)| format!("{subject}: {loss}")).collect();
    Ok(response)
}

/// The part of a verification that one call does.
struct Page {
    store: Store,
    /// The objects are read in the order of their paths, so those of the logs come before the
    /// tails.
    last_path: String,
    suspects: Vec<String>,
    until: Instant,
    response: api::VerifyBucketResponse,
}

impl Page {
    /// Reads objects until the time is over. Returns true after the last object of the bucket.
    async fn read(&mut self) -> Result<bool, BucketError> {
        let mut directories: Vec<_> =
            self.store.directories().await?.into_iter().map(directory_path).collect();
        directories.sort_unstable();
        directories.push("tails".to_owned());
        self.response.directories = directories.len() as u32;
        for directory in directories {
            if directory > self.last_path || self.last_path.starts_with(&directory) {
                let listed = self.store.list(&directory).await?;
                let mut paths: Vec<_> = listed.into_iter().map(|found| found.path).collect();
                paths.retain(|path| *path > self.last_path);
                paths.sort_unstable();
                for some in paths.chunks(OBJECTS_IN_MEMORY_MAX) {
                    self.read_some(some).await?;
                    if Instant::now() >= self.until {
                        return Ok(false);
                    }
                }
            }
            self.response.verified_directories += 1;
        }
        Ok(true)
    }

    /// Verifies some objects at the same time, and adds the results to the response. `paths` must
    /// be sorted, because the next page continues after the last of them.
    async fn read_some(&mut self, paths: &[String]) -> Result<(), BucketError> {
        let results =
            try_join_all(paths.iter().map(|path| verify_object(&self.store, path))).await?;
        for (path, (bytes, damage)) in paths.iter().zip(results) {
            self.response.objects += 1;
            self.response.bytes += bytes;
            if let Some(reason) = damage {
                self.response.damaged.push(damaged(path, reason).to_string());
                if self.suspects.len() < SUSPECTS_MAX {
                    self.suspects.push(path.clone());
                }
            }
            self.last_path.clone_from(path);
        }
        Ok(())
    }
}

/// Reads an object or a tail. Returns its size, and the reason if it is damaged.
async fn verify_object(store: &Store, path: &str) -> Result<(u64, Option<String>), BucketError> {
    let bytes = match store.get(path).await {
        // The cleaner has deleted the object since the listing. If the object is needed, the last
        // page says so.
        Err(BucketError::Missing(_)) => return Ok((0, None)),
        read => read?,
    };
    let size = bytes.len() as u64;
    let verified = match (parse_object_path(path), TailName::parse(path)) {
        (Some((_, name)), _) => Object::parse(&name, bytes).map(drop),
        (_, Some(name)) => tail::verify(name, &bytes),
        // The file is not a part of the backup.
        (None, None) => Ok(()),
    };
    Ok((size, verified.err()))
}

/// Returns what restores would lack to the oldest time, and to the times of missing and damaged
/// tails.
async fn earlier_losses(
    history: &History,
    oldest_ms: i64,
    suspects: &[String],
) -> Result<Losses, BucketError> {
    let Some(first_ms) = history.first_ms().await? else { return Ok(Losses::new()) };
    let first_ms = first_ms.max(oldest_ms);
    let mut losses = Losses::new();
    if let Some(moment) = history.at(first_ms, |_| true).await? {
        losses = missing_objects(history, moment, suspects).await?;
    }
    let holes = history.tails.holes().into_iter().map(|hole| hole.start().midpoint(*hole.end()));
    let damaged =
        suspects.iter().filter_map(|path| TailName::parse(path)).map(|tail| tail.time_ms - 1);
    let Some(latest_ms) = history.latest(|_| true).await? else { return Ok(losses) };
    let times = holes.chain(damaged).filter(|time_ms| (first_ms..=latest_ms).contains(time_ms));
    for time_ms in times.take(HOLES_MAX).collect::<Vec<_>>() {
        // Later objects have the entries of the partitions, but nothing replaces the changes of the
        // metadata.
        if let Some(Moment { metadata_known_ms: Some(known_ms), .. }) =
            history.at(time_ms, |_| false).await?
        {
            let loss = format!(
                "tails are missing or damaged, so a restore to {} has the topics and groups of {}",
                time(time_ms),
                time(known_ms)
            );
            losses.insert(WHOLE_BACKUP.to_owned(), loss);
        }
    }
    Ok(losses)
}

/// Returns what a restore to the latest time would lack.
async fn newest_losses(history: &History, suspects: &[String]) -> Result<Losses, BucketError> {
    let no_backup = || {
        Losses::from([(WHOLE_BACKUP.to_owned(), "the bucket has no complete backup".to_owned())])
    };
    let Some(latest_ms) = history.latest(|_| true).await? else { return Ok(no_backup()) };
    let Some(moment) = history.at(latest_ms, |_| true).await? else { return Ok(no_backup()) };
    let Some(newest) = history.before(i64::MAX).await? else { return Ok(no_backup()) };

    // The entries after each archive must be in the tails without a gap.
    let mut ends = newest.rows;
    ends.retain(|log, end| has_log(&moment.metadata, *log) && end.needs_tails());
    let archived = |(log, end): (&LogId, &tail::TailRow)| {
        (*log, end.row.archive.map_or(0, |archive| archive.last_index()))
    };
    let mut reached: BTreeMap<_, _> = ends.iter().map(archived).collect();
    let mut pieces = std::pin::pin!(history.pieces(&ends));
    while let Some(pieces) = pieces.try_next().await? {
        for (log, entries) in pieces.by_log {
            let reached = reached.get_mut(&log).expect("only these logs were requested");
            for entry in entries {
                *reached += u64::from(entry.header.index == *reached + 1);
            }
        }
    }
    let mut losses = Losses::new();
    for (log, end) in &ends {
        if reached[log] < end.row.last_index {
            let loss = "a tail with the newest entries is missing or damaged";
            losses.insert(moment.partition_name(*log), loss.to_owned());
        }
    }
    losses.extend(missing_objects(history, moment, suspects).await?);
    Ok(losses)
}

/// Returns the first loss of each partition that a restore to `moment` would have. Only lists the
/// objects, and reads none but the `suspects`, which may be damaged.
async fn missing_objects(
    history: &History,
    moment: Moment,
    suspects: &[String],
) -> Result<Losses, BucketError> {
    let sources = Sources::find(history, moment, suspects.to_vec()).await?;
    let mut losses = Losses::new();
    for source in sources.survey(history).await? {
        if let Some(loss) = source.listed_losses().first() {
            let loss = format!("for a restore to {}, {loss}", time(sources.moment.time_ms));
            losses.insert(sources.moment.partition_name(source.log), loss);
        }
    }
    Ok(losses)
}
