//! Compaction by key: decides what the partitions that this node leads remove, and removes it from
//! the replicas of this node. `partition/compaction` has the rules.
//!
//! # Invariants
//! * A leader delays its next pass for up to 30 seconds while a running follower needs a snapshot.
//!   Otherwise, frequent passes would keep the follower from catching up.
//! * A tombstone remains until all replicas have removed the earlier records of its key, so that
//!   the key cannot reappear after a failover.

use std::collections::{HashMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use quipu_api::clock::{self, ReliableTime};
use quipu_api::context::obstacle::{Cause, Obstacle};
use quipu_api::counters::add;
use quipu_api::group::measure::group_offsets;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, peer};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Topic, topic_of};
use quipu_engine::group::Mode;
use quipu_engine::group::subscription::reads;
use quipu_engine::partition::{
    self, Command, CompactError, CompactFacts, CompactReport, CompactionConfig, FetchError, Handle,
    compacted_before, is_compaction_due,
};
use quipu_engine::storage::{self, LogReader};
use quipu_protocol::skips;
use quipu_protocol::types::{LogId, NodeId};
use tokio::task::{JoinError, JoinSet, spawn_blocking};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::retention::offset_before;

/// A node that has not answered for this time is not asked.
const SILENT: Duration = Duration::from_secs(3);
/// Longest time for which a leader delays a pass, so that a follower can catch up.
const CATCH_UP_TIME: Duration = Duration::from_secs(30);

/// Result of a pass over a partition.
type PassResult = (LogId, Result<CompactReport, CompactError>);

/// Compacts the partitions of this node.
///
/// The problems of single partitions are no failures of the task. They count only after
/// `storage.compaction_delay`, and have a metric and a finding of their own.
pub(crate) struct Compaction {
    context: Context,
    config: CompactionConfig,
    ticks: Interval,
    /// True if the timer has caused the step, which then visits all partitions. False if the end of
    /// a pass has caused the step, which then only starts the next pass.
    is_round_due: bool,
    /// The partitions that wait for a pass, and since when.
    due: HashMap<LogId, Instant>,
    /// The partitions whose pass waits for a follower, and since when.
    delayed: HashMap<LogId, Instant>,
    /// The start of the last pass over each partition, for a round of erasure.
    passed: HashMap<LogId, Instant>,
    /// The running pass, if any. Only one at a time uses memory and the disk.
    pass: JoinSet<PassResult>,
    /// The reasons for which the last round could not decide or start a compaction.
    obstacles: Problems,
    /// The reasons for which the last pass over a partition failed or was not complete.
    failures: Problems,
}

/// Reasons why partitions are not compacted.
#[derive(Debug, Default)]
struct Problems(HashMap<LogId, Problem>);

#[derive(Debug)]
struct Problem {
    obstacle: Obstacle,
    /// The start of the first problem. It stays the same when the obstacle changes.
    since: Instant,
    is_logged: bool,
}

impl Problems {
    /// Sets the current obstacle of a partition. `None` ends its problem.
    fn note(&mut self, log: LogId, obstacle: Option<Obstacle>) {
        let before = self.0.remove(&log);
        let Some(obstacle) = obstacle else { return };
        let since = before.as_ref().map_or_else(Instant::now, |before| before.since);
        let is_logged =
            before.is_some_and(|before| before.is_logged && before.obstacle == obstacle);
        self.0.insert(log, Problem { obstacle, since, is_logged });
    }

    /// Returns the problems that have lasted for `age`, and logs each once. Shorter ones are part
    /// of restarts and moves.
    fn lasting(&mut self, age: Duration) -> impl Iterator<Item = (LogId, Obstacle)> {
        let lasting = self.0.iter_mut().filter(move |(_, problem)| problem.since.elapsed() >= age);
        lasting.map(|(log, Problem { obstacle, is_logged, .. })| {
            if !std::mem::replace(is_logged, true) {
                tracing::warn!(
                    %log,
                    reason = obstacle.reason,
                    "the compaction of a partition is late"
                );
            }
            (*log, obstacle.clone())
        })
    }
}

impl Task for Compaction {
    const NAME: &'static str = "compaction";
    const EFFECT: &'static str = "compacted topics keep their replaced records";

    async fn step(&mut self) -> Result<(), Failures> {
        if self.is_round_due {
            self.run_round().await;
        }
        self.start_pass().await;
        let failures = self.failures.lasting(self.config.delay);
        let problems = failures.chain(self.obstacles.lasting(self.config.delay)).collect();
        self.context.obstacles().0.store(Arc::new(problems));
        Ok(())
    }

    async fn wait(&mut self) {
        self.is_round_due = false;
        tokio::select! {
            _ = self.ticks.tick() => self.is_round_due = true,
            Some(pass) = self.pass.join_next() => self.finish(pass),
        }
    }
}

impl Compaction {
    /// Creates the task. Its first step visits no partition, but the first tick follows at once.
    pub(crate) fn new(context: &Context, config: CompactionConfig) -> Self {
        let mut ticks = interval(config.interval());
        // After a slow round, the missed rounds must not follow in a burst.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            context: context.clone(),
            config,
            ticks,
            is_round_due: false,
            due: HashMap::new(),
            delayed: HashMap::new(),
            passed: HashMap::new(),
            pass: JoinSet::new(),
            obstacles: Problems::default(),
            failures: Problems::default(),
        }
    }

    /// Visits all compacted partitions: decides as their leader, and notes which need a pass.
    /// A pass may be running meanwhile.
    async fn run_round(&mut self) {
        let time = clock::read(self.context.node()).ok();
        let state = self.context.node().state();
        let handles = self.context.node().registry().select(|handle: &Handle| {
            let topic = topic_of(handle.log()).and_then(|(topic, _)| state.topic(topic));
            // A topic that is no longer compacted can still have compacted files, which expire.
            topic.is_some_and(|topic| topic.compaction().is_some())
                || handle.reader().compacted_end() > 0
        });
        let logs: HashSet<_> = handles.iter().map(Handle::log).collect();
        self.due.retain(|log, _| logs.contains(log));
        let round = self.context.limits().erasure.round();
        self.passed.retain(|_, began| began.elapsed() < round);
        self.obstacles.0.retain(|log, _| logs.contains(log));
        self.failures.0.retain(|log, _| logs.contains(log));
        for handle in handles {
            let log = handle.log();
            let state = self.context.node().state();
            let Some((topic_id, _)) = topic_of(log) else { continue };
            let Some(topic) = state.topic(topic_id) else { continue };
            let decided = self.decide(&handle, &state, topic, time.as_ref()).await;
            let followed = follow(&handle, topic, !self.passed.contains_key(&log)).await;
            if let Ok(true) = followed {
                self.due.entry(log).or_insert_with(Instant::now);
            } else {
                self.due.remove(&log);
                self.failures.note(log, None);
            }
            self.obstacles.note(log, followed.err().or(decided.err()));
        }
    }

    /// Starts a pass over the partition that has waited for the longest time, unless one is
    /// running.
    async fn start_pass(&mut self) {
        let mut due: Vec<_> = self.due.iter().map(|(log, since)| (*since, *log)).collect();
        due.sort_unstable();
        self.delayed.retain(|log, _| self.due.contains_key(log));
        for (_, log) in due {
            if !self.pass.is_empty() {
                return;
            }
            if self.has_follower_before_start(log).await {
                let delayed_since = *self.delayed.entry(log).or_insert_with(Instant::now);
                if delayed_since.elapsed() < CATCH_UP_TIME {
                    continue;
                }
            }
            self.delayed.remove(&log);
            self.due.remove(&log);
            let Some(handle) = self.context.node().replica(log) else { continue };
            let Ok(goal) = handle.compaction().await else { continue };
            self.passed.insert(log, Instant::now());
            let CompactionConfig { memory_bytes, bytes_per_second, .. } = self.config;
            let mut pace = move |bytes: usize| {
                let time = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
                std::thread::sleep(time);
            };
            self.pass.spawn_blocking(move || {
                let compact = || partition::compact(&handle, &goal, memory_bytes, &mut pace);
                // A mistake in one partition must not stop the others.
                let done = catch_unwind(AssertUnwindSafe(compact));
                (log, done.unwrap_or(Err(CompactError::Panicked)))
            });
        }
    }

    /// Returns true if this node leads a partition, and has deleted entries that a running follower
    /// lacks.
    ///
    /// That follower copies the compacted records, and then takes the next snapshot, which the
    /// leader sends seconds later. If a pass has moved the start of the log meanwhile, the follower
    /// lacks records again. With frequent passes, the follower would never catch up.
    async fn has_follower_before_start(&self, log: LogId) -> bool {
        let node = self.context.node();
        let Some(handle) = node.replica(log) else { return false };
        if !handle.is_leader() {
            return false;
        }
        let Some(group) = node.inspect(log).await else { return false };
        group.followers.iter().any(|follower| {
            follower.matched + 1 < handle.reader().first_index()
                && node.liveness().is_alive(follower.replica.node(), SILENT)
        })
    }

    /// Notes the result of a pass.
    fn finish(&mut self, pass: Result<PassResult, JoinError>) {
        let (log, result) = pass.expect("a panic of a pass is caught");
        let problem = match result {
            Ok(report) => {
                add(&self.context.counters().records_compacted, report.removed);
                if report.records > 0 {
                    tracing::info!(%log, ?report, "compacted a partition");
                }
                if report.is_complete {
                    None
                } else {
                    let reason =
                        "its keys need several passes; increase `storage.compaction_memory`";
                    Some(Cause::Memory.with(reason))
                }
            }
            Err(CompactError::Changed) => None,
            Err(error) => Some(cause_of(&error).with(error)),
        };
        self.failures.note(log, problem);
    }

    /// Decides, as the leader, up to which offsets the replicas compact and remove tombstones.
    /// Writes the decision to the log of the partition if it has changed.
    ///
    /// # Errors
    /// The reason why records or tombstones stay longer than configured.
    async fn decide(
        &self,
        handle: &Handle,
        metadata: &State,
        topic: &Topic,
        time: Option<&ReliableTime>,
    ) -> Result<(), Obstacle> {
        let Some(rules) = topic.compaction() else { return Ok(()) };
        if !handle.is_leader() {
            return Ok(());
        }
        if topic.config.is_memory {
            // A majority can lose the record that has replaced another. `follow` reports this.
            return Ok(());
        }
        let wrong_clock =
            "the clock of its leader differs from those of the other nodes; correct it";
        let time = time.ok_or_else(|| Cause::Clock.with(wrong_clock))?;
        let mirrored_before = mirrored_before(handle, metadata, topic).await;
        let Ok(slowest) = slowest_group(handle, metadata, topic).await else { return Ok(()) };
        let Ok(state) = handle.compaction().await else { return Ok(()) };
        let lag_ms = rules.lag_min_ms.max(self.config.delay.as_millis() as u64);
        // Replaced records must leave the files in time, even if a pass would remove few others.
        let erasure_ms = self.context.limits().erasure.compaction_lag().as_millis() as u64;
        let overdue_ms = rules.lag_max_ms.clamp(lag_ms, lag_ms.saturating_add(erasure_ms));
        let end_of_older = |age_ms| offset_before(handle, time.before(age_ms), time.now_ms);
        let unreadable =
            |error| Cause::Disk.with(format!("cannot read the age of records: {error}"));
        let before = end_of_older(lag_ms).await.map_err(unreadable)?;
        // Tombstones from `last_record` on stay. The last record of a log stays, so that Kafka
        // clients reach its end. So do the tombstones that a linked cluster has not copied, or a
        // group has not read.
        let Ok(skips) = handle.skips().await else { return Ok(()) };
        let mut last_record =
            skips::rewind(&skips, handle.status().high_watermark, 1).min(mirrored_before);
        if let Some((offset, _)) = slowest {
            last_record = last_record.min(offset);
        }
        if self.context.bucket().keeps_tombstones(handle.log()) {
            // An upload is running. If it missed a tombstone, a restore would bring the key back.
            last_record = 0;
        }
        let facts = CompactFacts {
            before,
            is_quiet: before >= handle.status().high_watermark,
            overdue_before: end_of_older(overdue_ms).await.map_err(unreadable)?,
            late_before: end_of_older(CompactFacts::DIRTY_MS.max(lag_ms))
                .await
                .map_err(unreadable)?,
            bytes: bytes(handle.reader()),
            last_record,
            now_ms: time.now_ms,
            deletable_ms: time.before_in(topic, rules.delete_retention_ms),
        };
        let asked = if state.may_ask() { self.lowest_boundary(handle).await } else { Ok(0) };
        let next = facts.next(&state, rules.dirty_ratio, asked.ok());
        if next.deleted_before > state.deleted_before {
            assert!(
                next.deleted_before <= state.finished_before,
                "tombstones before {} would go, but all replicas have compacted only up to {}",
                next.deleted_before,
                state.finished_before
            );
            assert!(
                next.deleted_before <= mirrored_before,
                "tombstones before {} would go, but links have copied only up to {mirrored_before}",
                next.deleted_before
            );
        }
        if next != state {
            let written = handle.command(Command::Compact(next)).await;
            written.map_err(|error| {
                Cause::Replica.with(format!("its leader cannot write: {error}"))
            })?;
            tracing::debug!(log = %handle.log(), ?next, "compacting a partition");
        }
        let stay = "records that delete their keys stay until";
        if let Err(node) = asked {
            return Err(Cause::Replica
                .with(format!("{stay} the replica on node {node} works again or is replaced")));
        }
        if next.finished_ms <= facts.deletable_ms && mirrored_before < next.finished_before {
            return Err(Cause::Link.with(format!(
                "{stay} a linked cluster has copied them; see `quipu link status` there"
            )));
        }
        if let Some((offset, group)) = slowest
            && next.finished_ms <= facts.deletable_ms
            && offset.max(handle.reader().compacted().first_deletion) < next.finished_before
        {
            return Err(Cause::Group.with(format!(
                "{stay} group {group} has read them; start its consumers, or delete the group"
            )));
        }
        Ok(())
    }

    /// Returns the offset up to which all replicas have compacted the partition, including
    /// learners.
    ///
    /// # Errors
    /// A node whose replica does not answer, or waits for a repair.
    async fn lowest_boundary(&self, handle: &Handle) -> Result<u64, NodeId> {
        let node = self.context.node();
        let log = handle.log();
        let group = node.inspect(log).await.ok_or(node.id())?;
        let mut lowest = compacted_before(handle.reader());
        let others: Vec<_> = group.membership.all().filter(|id| *id != group.replica).collect();
        for replica in others {
            let other = replica.node();
            let is_alive = node.liveness().is_alive(other, SILENT);
            let Ok(channel) = self.context.channel(other) else { return Err(other) };
            if !is_alive {
                // A call to a node that is down takes long.
                return Err(other);
            }
            let Ok(Some(status)) = peer::inspect_replica(channel, node.cluster(), log).await else {
                return Err(other);
            };
            if status.replica != replica {
                // The node has another replica of the partition than the member of the Raft group.
                return Err(other);
            }
            if status.waits_for_repair {
                // A repair can bring back records that the replica has not compacted.
                return Err(other);
            }
            lowest = lowest.min(status.compacted_before);
        }
        Ok(lowest)
    }
}

/// Deletes the compacted files that retention does not keep. Returns true if the replica of this
/// node needs a pass. With `may_trim`, deleted records in the first file are a reason for one.
///
/// # Errors
/// The reason why the replica cannot be compacted.
async fn follow(handle: &Handle, topic: &Topic, may_trim: bool) -> Result<bool, Obstacle> {
    let reader = handle.reader().clone();
    let log_start = handle.status().log_start;
    let kept_bytes = topic.retention().bytes;
    if reader.compacted_end() > 0 {
        let retained = spawn_blocking(move || retain(&reader, log_start, kept_bytes)).await;
        retained
            .map_err(|error| Cause::Other.with(error))?
            .map_err(|error| Cause::Disk.with(error))?;
    }
    if topic.compaction().is_none() {
        return Ok(false);
    }
    if topic.config.is_memory {
        // A majority can lose records that have replaced others already.
        return Err(Cause::Durability.with(
            "its durability is `memory`, so newer records can be lost; use a topic with `fsync`",
        ));
    }
    if !handle.reader().missing_records().is_empty() {
        return Err(Cause::Damage.with(
            "records are missing or damaged here, and were not copied from another replica yet",
        ));
    }
    if handle.compaction().await.is_ok_and(|goal| is_compaction_due(handle.reader(), &goal)) {
        return Ok(true);
    }
    if !may_trim || log_start == 0 {
        return Ok(false);
    }
    let reader = handle.reader().clone();
    let found = spawn_blocking(move || reader.has_compacted_before(log_start)).await;
    found.map_err(|error| Cause::Other.with(error))?.map_err(|error| Cause::Disk.with(error))
}

fn cause_of(error: &CompactError) -> Cause {
    match error {
        CompactError::Storage(error) | CompactError::Fetch(FetchError::Storage(error)) => {
            if matches!(error, storage::Error::Corrupt(_)) { Cause::Damage } else { Cause::Disk }
        }
        CompactError::Batch { .. } | CompactError::Missing { .. } => Cause::Damage,
        CompactError::Fetch(_) | CompactError::Panicked | CompactError::Changed => Cause::Other,
    }
}

/// Returns the offset before which all other clusters that copy a partition have its records. They
/// need the records that delete a key, because they may have the key.
async fn mirrored_before(handle: &Handle, state: &State, topic: &Topic) -> u64 {
    let partition = topic_of(handle.log()).map_or(0, |(_, partition)| partition);
    let Some(offsets) = group_offsets(state, topic, partition, handle).await else {
        // The progress of the other clusters is unknown, so all tombstones stay.
        return 0;
    };
    let links = offsets.iter().filter(|found| found.group.mode() == Mode::Link);
    links.map(|found| found.offset).min().unwrap_or(u64::MAX)
}

/// Returns the lowest offset at which a consumer group continues in a partition, with the name of
/// the group. A group of Kafka clients counts only after a commit, because many never commit.
///
/// DURABILITY: the group may have stored a key, and would keep it forever without its tombstone. No
/// protocol can tell a member of that, so the tombstone stays. A standby keeps it for the groups of
/// its primary.
async fn slowest_group<'a>(
    handle: &Handle,
    state: &'a State,
    topic: &Topic,
) -> Result<Option<(u64, &'a str)>, partition::RequestError> {
    let mut positions = handle.group_positions().await?;
    positions.extend(handle.origin_group_positions().await?);
    let committed: HashMap<_, _> =
        positions.iter().filter_map(|position| Some((position.group, position.offset?))).collect();
    let partition = topic_of(handle.log()).map_or(0, |(_, partition)| partition);
    let needed = state.defined_groups().iter().filter_map(|group| {
        let offset = committed.get(&group.id).copied();
        let is_ordered = matches!(group.mode(), Mode::Ordered | Mode::Classic);
        if !is_ordered || !reads(group, topic) || (offset.is_none() && group.start.offset.is_none())
        {
            return None;
        }
        let offset = group.first_needed((topic.id, &topic.name), partition, offset)?;
        Some((offset, group.name.as_str()))
    });
    Ok(needed.min())
}

/// Returns the length of the compacted records, and of the later ones.
fn bytes(reader: &LogReader) -> (u64, u64) {
    let clean = reader.compacted_files().iter().map(|file| file.bytes()).sum();
    (clean, reader.bytes_from(reader.compacted_end()))
}

/// Deletes compacted files that retention does not keep: before `log_start`, or because of the size
/// limit.
fn retain(reader: &LogReader, log_start: u64, kept_bytes: Option<u64>) -> storage::Result<()> {
    let mut start = log_start;
    if let Some(kept_bytes) = kept_bytes {
        // DURABILITY: the list is read once. A pass can replace the files at any time, and the
        // sizes of two lists would not add up.
        let files = reader.compacted_files();
        let clean: u64 = files.iter().map(|file| file.bytes()).sum();
        let clean_end = files.last().map_or(0, |file| file.offsets().end);
        let mut left = clean + reader.bytes_from(clean_end.max(reader.compacted_end()));
        // The oldest files go as long as the rest of the log has at least `kept_bytes`.
        for file in files {
            left -= file.bytes();
            if left < kept_bytes {
                break;
            }
            start = start.max(file.offsets().end);
        }
    }
    reader.retain_compacted(start)
}
