//! Runs the restore that the metadata names. Each step can be repeated, so a restore continues
//! after any failure.
//!
//! | step | node | file |
//! |---|---|---|
//! | 1. Check the request, and store it in the metadata | the node of the call | `calls` |
//! | 2. Choose the cut of each log, and create the hidden topics | the metadata leader | `plan` |
//! | 3. Copy each log up to its cut | the leader of each new partition | `fill` |
//! | 4. Give the topics their names, and create the groups | the metadata leader | `outcome` |
//!
//! `source` chooses the objects and tails of a log, and `read` reads them for steps 2 and 3.
//! `takeover` finds the times at which the other cluster of a pair was the primary.
//!
//! The coordinators of transactions are not restored. A client that has survived could otherwise
//! commit half a transaction.
//!
//! # Invariants
//! * A loss is recorded in the metadata before the restore continues past it, so that it is still
//!   reported after a failover.

pub mod calls;
mod fill;
mod outcome;
mod plan;
mod read;
mod source;
mod takeover;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use quipu_api::error::BucketError;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::bucket::{
    Bucket, Lease, Restore, RestoreOutcome, RestoreReport, RestoredName, TopicRestore,
};
use quipu_engine::cluster::command::{
    CommandKind, CreateTopic, FinishPartitions, FinishRestore, RestoreTopic, Topic, log_of,
};
use quipu_engine::cluster::{State, placement};
use quipu_engine::partition::archive::Cut;
use quipu_engine::partition::{DueSkips, Handle, TRANSACTIONS_TOPIC};
use quipu_protocol::types::text::time;
use quipu_protocol::types::{Id, LogId};
use tokio::time::{Instant, sleep, sleep_until};
use uuid::Uuid;

use self::fill::Target;
use self::outcome::Outcome;
use self::source::Loss;
pub(super) use self::source::Sources;
use super::history::{History, Moment};
use super::owner::Owner;
use super::{change_bucket, wait_for_bucket};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a step must fail before the operator sees its error. Elections take less
/// time.
const ERROR_DELAY: Duration = Duration::from_secs(2);
/// The maximum number of partitions that a node copies together, and after which it reports its
/// progress.
const ROUND_MAX: usize = 256;
/// The maximum number of losses in the metadata and in a response.
const LOSSES_MAX: usize = 100;
const MORE_LOSSES: &str = "further losses are not listed";

/// The task that does this node's part of each restore.
pub(super) struct Restorer {
    context: Context,
    job: Option<Job>,
    /// The restore whose steps fail on this node, and the time of the first failure.
    failing: Option<(Id, Instant)>,
    /// The earliest time for the next attempt after a failure.
    retry_at: Instant,
}

/// A restore, with what this node has read from the bucket for it.
struct Job {
    context: Context,
    /// The restore as it was when the job began. Only its progress and its losses change.
    restore: Restore,
    history: History,
    sources: Sources,
}

impl Restorer {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), job: None, failing: None, retry_at: Instant::now() }
    }

    /// Takes the next step of a restore that is up to this node: steps 2 to 4 of the table at the
    /// top of this file.
    async fn advance(&mut self, state: &State, restore: &Restore) -> Result<(), Error> {
        let leads = self.context.node().leads_metadata();
        // There is nothing to copy until the leader of the metadata has created the hidden topics.
        if !restore.is_planned && !leads {
            return Ok(());
        }
        // After a failure, the job is not put back. The next job lists the bucket again, and sees
        // what an operator has put back.
        let job = match self.job.take() {
            Some(job) if job.restore.id == restore.id => job,
            _ => Job::load(&self.context, state, restore).await?,
        };
        if !restore.is_planned {
            job.plan(state).await?;
        } else if state
            .topics()
            .filter_map(|topic| topic.restore.as_ref())
            .any(|hidden| !hidden.cuts.is_empty())
        {
            // A partition keeps its cut in the metadata until the partition is completely copied.
            job.copy_partitions(state).await?;
        } else if leads {
            job.finish().await?;
        }
        self.job = Some(job);
        Ok(())
    }
}

impl Task for Restorer {
    const NAME: &'static str = "bucket_restore";
    const EFFECT: &'static str =
        "the restore makes no progress; `quipu backup restore --cancel` gives it up";
    const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
    const STEP_TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);

    /// Advances the running restore, if any. Stores an error that lasts for `ERROR_DELAY` in the
    /// metadata, where the operator sees it, and clears that error after a success.
    async fn step(&mut self) -> Result<(), Failures> {
        let context = self.context.clone();
        let state = context.node().state();
        let Some(restore) = state.restore() else {
            self.job = None;
            self.failing = None;
            return Ok(());
        };
        // A step can take hours, so it is dropped as soon as the restore is cancelled or replaced.
        let is_over = wait_for_end(&context, restore.id);
        let advanced = tokio::select! {
            advanced = self.advance(&state, restore) => advanced,
            () = is_over => Ok(()),
        };
        let Err(error) = advanced else {
            if self.failing.take().is_some() {
                change_restore(&context, restore.id, |restore| restore.error.clear()).await?;
            }
            return Ok(());
        };
        let since = match self.failing {
            Some((id, since)) if id == restore.id => since,
            _ => self.failing.insert((restore.id, Instant::now())).1,
        };
        self.retry_at = Instant::now() + Self::RETRY_PAUSE_MAX;
        // Each kind of error reaches the operator who waits for the restore.
        if since.elapsed() >= ERROR_DELAY {
            change_restore(&context, restore.id, |restore| restore.error = error.to_string())
                .await?;
        }
        Err(Failures::about("backup restore".to_owned(), error))
    }

    /// Waits for the next attempt after a failure, for `POLL_INTERVAL` while a restore runs, and
    /// otherwise for a new restore.
    async fn wait(&mut self) {
        if let Some((id, _)) = self.failing {
            // The runner repeats the step earlier.
            tokio::select! {
                () = sleep_until(self.retry_at) => {}
                () = wait_for_end(&self.context, id) => {}
            }
        } else if self.context.node().state().restore().is_some() {
            sleep(POLL_INTERVAL).await;
        } else {
            self.job = None;
            wait_for_bucket(&self.context, |bucket| bucket.restore.is_some()).await;
        }
    }
}

impl Job {
    /// Lists the bucket, and finds the metadata and the rows for the time of a restore. Fails if
    /// the tails no longer have all topics of the restore at that time.
    async fn load(context: &Context, state: &State, restore: &Restore) -> Result<Self, Error> {
        let history = History::list(context.bucket().store()?).await?;
        let ids: HashSet<_> = restore.topics.iter().map(|topic| topic.source).collect();
        // The coordinators of transactions are not restored, but the plan reads their logs.
        let is_selected =
            |topic: &Topic| ids.contains(&topic.id) || topic.name == TRANSACTIONS_TOPIC;
        let moment = history.at(restore.time_ms, is_selected).await?;
        let moment =
            moment.filter(|moment| ids.iter().all(|id| moment.metadata.topic(*id).is_some()));
        let moment = moment.ok_or_else(|| {
            BucketError::Missing(format!("the tails before {}", time(restore.time_ms)))
        })?;
        // These are the paths of objects that were found damaged earlier.
        let suspects = state.bucket().map_or_default(|bucket| bucket.suspects.clone());
        let sources = Sources::find(&history, moment, suspects).await?;
        Ok(Self { context: context.clone(), restore: restore.clone(), history, sources })
    }

    fn outcome<'a>(&'a self, state: &'a State) -> Outcome<'a> {
        Outcome { restore: &self.restore, moment: &self.sources.moment, state }
    }

    fn describe(&self, log: LogId, loss: &Loss) -> String {
        outcome::describe(&self.sources.moment, log, loss)
    }

    /// Stores losses for the operator. Fails unless the operator has accepted losses.
    async fn accept(&self, losses: Vec<String>) -> Result<(), Error> {
        if losses.is_empty() {
            return Ok(());
        }
        let refused = refusal(&losses);
        let store = |restore: &mut Restore| {
            if restore.is_partial {
                restore.losses.extend_from_slice(&losses);
            } else {
                // An operator may put these objects back, so earlier losses are no longer certain.
                restore.losses.clone_from(&losses);
                restore.error = refused.to_string();
            }
            limit_losses(&mut restore.losses);
        };
        change_restore(&self.context, self.restore.id, store).await?;
        if self.restore.is_partial { Ok(()) } else { Err(refused) }
    }

    /// Notes that the restore has made progress, so that its last error is over. With `is_planned`,
    /// also notes that all hidden topics exist. False leaves that flag as it is.
    async fn note_progress(&self, is_planned: bool) -> Result<(), Error> {
        let clear = |restore: &mut Restore| {
            restore.is_planned |= is_planned;
            restore.error.clear();
            if !restore.is_partial {
                restore.losses.clear();
            }
        };
        change_restore(&self.context, self.restore.id, clear).await
    }

    /// Chooses the cuts, and creates the hidden topics.
    async fn plan(&self, state: &State) -> Result<(), Error> {
        let began = Instant::now();
        let mut plan = plan::plan(&self.history, &self.sources).await?;
        let mut losses = self.outcome(state).losses();
        losses.extend(hidden_losses(&self.history, &self.sources.moment, state).await?);
        losses.extend(plan.losses.iter().map(|(log, loss)| self.describe(*log, loss)));
        self.accept(losses).await?;
        tracing::info!(logs = plan.cuts.len(), elapsed = ?began.elapsed(), "planned the restore");

        // DURABILITY: all cuts must be from one plan. So the topics of an interrupted plan are
        // deleted.
        let newest = self.context.state(Freshness::Linearizable).await?;
        if newest
            .restore()
            .is_none_or(|current| current.id != self.restore.id || current.is_planned)
        {
            return Ok(());
        }
        if newest.topics().any(|topic| topic.restore.is_some()) {
            // The metadata deletes the hidden topics when the id changes.
            return change_restore(&self.context, self.restore.id, |restore| {
                restore.id = Uuid::new_v4().into();
            })
            .await;
        }
        let last = self.history.before(i64::MAX).await?;
        for target in &self.restore.topics {
            let source =
                self.sources.moment.metadata.topic(target.source).expect("`load` has checked it");
            let mut cuts = BTreeMap::new();
            for (partition, (log, _)) in (0..).zip(source.logs()) {
                cuts.extend(plan.cuts.remove(&log).map(|cut| (partition, cut)));
            }
            let skips = self.outcome(&newest).skips(source, &target.name, last.as_ref());
            self.create_hidden(source, target, cuts, skips).await?;
        }
        self.note_progress(true).await
    }

    /// Creates the topic into which `source` is restored. The topic has an internal name until the
    /// restore ends, so that no client uses incomplete partitions. `cuts` says for each partition
    /// up to which entry it is copied.
    async fn create_hidden(
        &self,
        source: &Topic,
        target: &RestoredName,
        cuts: BTreeMap<u32, Cut>,
        skips: Vec<DueSkips>,
    ) -> Result<(), Error> {
        // Without the lock, topics that are created at the same time would get the same nodes.
        let _placing = self.context.lock_placement().await;
        let state = self.context.state(Freshness::Linearizable).await?;
        let slots = self.context.node().all_replica_slots();
        let partitions = placement::place(
            &state,
            &slots,
            // The new topic has no partitions yet.
            &[],
            source.partitions.len(),
            replicas_of(&state, source),
        )?;
        let id = state.next_topic_id(Uuid::new_v4());
        let owner = self.sources.moment.metadata.owner_of(source).map(|queue| queue.id);
        let topic = CreateTopic {
            id,
            name: format!("__quipu.restore.{}", id.uuid().simple()),
            config: outcome::config_of(source, &target.name),
            partitions,
            settings: source.settings.clone(),
            owner: if target.name == source.name { owner } else { None },
            has_default_replicas: source.has_default_replicas
                && quipu_api::topic::notes_default_replicas(&state),
        };
        let restore = TopicRestore {
            target: target.clone(),
            cuts,
            skips,
            ends: BTreeMap::new(),
            downtime_start_ms: outcome::downtime_start_ms(&self.sources.moment, source),
        };
        let command = RestoreTopic {
            restore_id: self.restore.id,
            topic,
            restore,
            additions: source.additions.clone(),
        };
        self.context.propose(CommandKind::RestoreTopic(command)).await.map(drop)
    }

    /// Fills some of the partitions that this node leads.
    async fn copy_partitions(&self, state: &State) -> Result<(), Error> {
        let mut partitions = Vec::new();
        let mut targets = Vec::new();
        for topic in state.topics() {
            let Some(hidden) = &topic.restore else { continue };
            for (partition, cut) in &hidden.cuts {
                if targets.len() < ROUND_MAX
                    && let Some(handle) = self
                        .context
                        .node()
                        .replica(topic.log_id(*partition))
                        .filter(Handle::is_leader)
                {
                    partitions.push((topic.id, *partition));
                    targets.push(Target {
                        job: self,
                        handle,
                        source: log_of(hidden.target.source, *partition),
                        cut,
                    });
                }
            }
        }
        if targets.is_empty() {
            return Ok(());
        }
        let mut commands: BTreeMap<Id, FinishPartitions> = BTreeMap::new();
        for ((topic, partition), end) in
            partitions.into_iter().zip(fill::fill(self, &targets).await?)
        {
            let finish = commands
                .entry(topic)
                .or_insert_with(|| FinishPartitions { topic, ..Default::default() });
            finish.partitions.push(partition);
            finish.ends.push(end);
        }
        for finish in commands.into_values() {
            self.context.propose(CommandKind::FinishPartitions(finish)).await?;
        }
        self.note_progress(false).await
    }

    /// Gives the topics their names, creates the groups and users, and takes the bucket over.
    async fn finish(&self) -> Result<(), Error> {
        let Restore { id, time_ms, takes_over, is_whole, .. } = self.restore;
        // A client can have created a group since the plan.
        self.accept(self.outcome(&*self.context.state(Freshness::Linearizable).await?).losses())
            .await?;
        let state = self.context.state(Freshness::Linearizable).await?;
        let (Some(bucket), Some(restore)) = (state.bucket(), state.restore()) else {
            return Ok(());
        };
        let outcome = self.outcome(&state);
        let mut users = Vec::new();
        let mut pair = None;
        let last = self.history.before(i64::MAX).await?;
        let newest = last.as_ref().map_or(&outcome.moment.metadata, |last| &last.metadata.state);
        if is_whole && !outcome.is_own_backup() {
            pair = Some(newest.pair().clone()).filter(|it| takes_over && it.peer.is_some());
            // DURABILITY: the users are the newest ones, because a token that was revoked since the
            // time must not work again. The owner of the bucket has newer users than its backup.
            for user in newest.users() {
                let mut user = user.clone();
                // An identity leads to only one user, and a restore overwrites nothing.
                user.identities.retain(|entry| state.owner_of_identity(entry).is_none());
                users.push(user);
            }
        }
        let owner = Owner::find(&self.context, &self.history).await?.unwrap_or_default();
        let generation = owner.generation + 1;
        let losses = if restore.is_partial { restore.losses.clone() } else { Vec::new() };
        let report = RestoreReport {
            time_ms,
            losses,
            notes: notes(&self.context, &self.history, outcome).await?,
        };
        if takes_over {
            // DURABILITY: the former cluster must stop to delete before this cluster relies on the
            // objects.
            let owned = Bucket {
                lease: Lease::new(id, generation),
                oldest_ms: owner.oldest_ms,
                ..bucket.clone()
            };
            Owner::write(&self.context, &self.history.store, &owned).await?;
        }
        for loss in &report.losses {
            tracing::warn!(loss, "the restore is partial");
        }
        let mut groups = outcome.final_groups(newest);
        groups.iter_mut().for_each(|group| group.limit_to(self.context.level()));
        let mut topology = outcome.topology();
        topology.limit_to(self.context.level());
        let topology = topology.unless_empty();
        let outcome = RestoreOutcome { groups, generation, report, topology };
        let finish =
            FinishRestore { restore_id: id, users, oldest_ms: owner.oldest_ms, outcome, pair };
        tracing::info!(
            topics = self.restore.topics.len(),
            time = time(time_ms),
            "completing the restore"
        );
        self.context.propose(CommandKind::FinishRestore(finish)).await.map(drop)
    }
}

/// Waits until a restore has ended, or was replaced.
async fn wait_for_end(context: &Context, id: Id) {
    let has_ended =
        |state: &std::sync::Arc<State>| state.restore().is_none_or(|restore| restore.id != id);
    quipu_engine::wait::for_value(context.node().watch_state(), has_ended).await;
}

async fn change_restore(
    context: &Context,
    id: Id,
    change: impl Fn(&mut Restore),
) -> Result<(), Error> {
    let change = |bucket: &mut Bucket| {
        if let Some(restore) = bucket.restore.as_mut().filter(|restore| restore.id == id) {
            change(restore);
        }
    };
    change_bucket(context, change).await.map(drop)
}

/// Returns the losses of a moment whose rows look complete. `present` is the metadata of this
/// cluster.
async fn hidden_losses(
    history: &History,
    moment: &Moment,
    present: &State,
) -> Result<Vec<String>, BucketError> {
    let mut losses = Vec::from_iter(takeover::loss(history, moment).await?);
    losses.extend(history.loss_by_snapshots(moment).await?);
    losses.extend(history.losses_by_recoveries(moment, present).await?);
    Ok(losses)
}

/// Returns the notes of a restore for the operator: the differences from the cluster of that time
/// that are no losses, and a hint if tails were unreadable.
async fn notes(
    context: &Context,
    history: &History,
    outcome: Outcome<'_>,
) -> Result<Vec<String>, Error> {
    // Users are restored from the newest metadata in the bucket, not from that of the time.
    let newest = history.before(i64::MAX).await?;
    let newest = newest.as_ref().map_or(&outcome.moment.metadata, |newest| &newest.metadata.state);
    let mut notes = outcome.notes(newest, context.channels().tls().is_some());
    if let Some(last) = history.unreadable().last() {
        notes.push(format!(
            "the restore works around missing or damaged tails, the newest of which is {last}"
        ));
    }
    Ok(notes)
}

/// Returns the number of replicas of a restored topic.
fn replicas_of(state: &State, source: &Topic) -> usize {
    source.partitions[0].desired_replicas().len().min(state.nodes().len())
}

/// Removes repetitions, and shortens a long list.
fn limit_losses(losses: &mut Vec<String>) {
    let mut seen = HashSet::new();
    losses.retain(|loss| seen.insert(loss.clone()));
    if losses.len() > LOSSES_MAX {
        losses.truncate(LOSSES_MAX);
        losses.push(MORE_LOSSES.to_owned());
    }
}

/// Returns the error of a restore that would be incomplete.
fn refusal(losses: &[String]) -> Error {
    let more = match losses.len() {
        1 => String::new(),
        count => format!(" (and {} more losses)", count - 1),
    };
    Error::Precondition(format!(
        "the restore would be incomplete: {}{more}; if an object is lost, put it back; otherwise \
         choose another --time, or accept the losses with --partial",
        losses[0]
    ))
}
