//! Runs the restore that the metadata names. Each step can be repeated, so a restore continues after any failure.
//!
//! 1. The leader of the metadata chooses the [`Cut`] of each log, and creates the hidden topics.
//! 2. The leader of each new partition copies the last objects and tails of its source, as a link copies another cluster.
//!    Older records stay where they are: the new partition continues the chain of its source. Then the partition takes over the
//!    copied state, and ends the open transactions.
//! 3. The leader of the metadata gives the topics their names.
//!
//! The coordinators of transactions are not restored. A client that has survived could otherwise commit half a transaction.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use quipu_engine::cluster::bucket::{
    Bucket, Lease, RESTORING_ROLE, Restore, RestoredName, TopicRestore,
};
use quipu_engine::cluster::command::{
    CommandKind, CreateTopic, FinishPartitions, FinishRestore, RestoreTopic, Topic, TopicConfig,
    log_of,
};
use quipu_engine::cluster::{Rejection, State, placement};
use quipu_engine::group::Mode;
use quipu_engine::partition::archive::{
    Archive, Cut, Object, ObjectName, Replay, SetArchive, choose_cuts,
};
use quipu_engine::partition::{
    self, Command, CopyStart, EndTransaction, Handle, OriginPosition, SetRole, TRANSACTIONS_TOPIC,
};
use quipu_engine::storage::Entry;
use quipu_protocol::types::text::time;
use quipu_protocol::types::{Id, LogId};
use tokio::time::sleep;
use uuid::Uuid;

use super::history::{History, Moment};
use super::owner::Owner;
use super::tail::{Row, TailName};
use super::{change_bucket, wait_for_bucket};
use crate::api::bucket::BucketError;
use crate::api::bucket::store::{damaged, object_path};
use crate::api::{Context, Error};
use crate::tasks::join_limited;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of logs that a node reads at the same time. Each of them has one object in memory.
const LOGS_MAX: usize = 4;
/// The number of partitions after which a node reports its progress.
const ROUND_MAX: usize = 32;
/// The size of the entries that are appended together.
const COPY_BYTES: u64 = 1 << 20;

/// A restore, with what this node has read from the bucket for it.
struct Job {
    context: Context,
    restore: Restore,
    history: History,
    moment: Moment,
    /// The last row of each log from before the earliest possible cut. The rows of `moment` are from after the cut.
    earlier: BTreeMap<LogId, (TailName, Row)>,
}

/// The objects and tails of a log.
struct Source<'a> {
    history: &'a History,
    log: LogId,
    tail: TailName,
    row: Row,
    archive: Archive,
    /// A log start from before the cut. The cleaner has kept the objects from there on.
    log_start: u64,
    /// The chain of the archive.
    objects: Vec<ObjectName>,
    /// The chain of the compacted records, and the number of objects that it replaces.
    base: Vec<ObjectName>,
    replaced: usize,
}

/// Does this node's part of each restore. Runs forever.
pub(super) async fn run(context: Context) {
    let mut job: Option<Job> = None;
    loop {
        let state = context.node().state();
        let Some(restore) = state.restore() else {
            job = None;
            wait_for_bucket(&context, |bucket| bucket.restore.is_some()).await;
            continue;
        };
        job.take_if(|job| job.restore.id != restore.id);
        let step = async {
            let job = match &mut job {
                Some(job) => job,
                None => job.insert(Job::load(&context, restore).await?),
            };
            job.step(&state, restore).await
        };
        match step.await {
            Ok(()) => sleep(POLL_INTERVAL).await,
            Err(error) => {
                tracing::debug!(%error, "a step of the restore has failed");
                if matches!(
                    error,
                    Error::Bucket(_)
                        | Error::Precondition(_)
                        | Error::Metadata(Rejection::TopicExists(_) | Rejection::LimitReached(_))
                ) {
                    // The next attempt reports it again.
                    let _ = change_restore(&context, restore.id, |restore| {
                        restore.error = error.to_string();
                    })
                    .await;
                }
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn change_restore(
    context: &Context,
    id: Id,
    change: impl Fn(&mut Restore),
) -> Result<(), Error> {
    let changed = |state: &State| {
        let mut bucket = state.bucket().cloned();
        bucket
            .iter_mut()
            .flat_map(|bucket| &mut bucket.restore)
            .filter(|restore| restore.id == id)
            .for_each(&change);
        Ok(bucket)
    };
    change_bucket(context, changed).await.map(drop)
}

impl Job {
    async fn load(context: &Context, restore: &Restore) -> Result<Self, Error> {
        let history = History::list(context.store()?).await?;
        let sources: HashSet<_> = restore.topics.iter().map(|topic| topic.source).collect();
        let is_selected =
            |topic: &Topic| sources.contains(&topic.id) || topic.name == TRANSACTIONS_TOPIC;
        let moment = history.at(restore.time_ms, is_selected).await?;
        let moment = moment.ok_or_else(|| {
            BucketError::Missing(format!("the tails before {}", time(restore.time_ms)))
        })?;
        let earlier = history.before(restore.time_ms - Replay::WINDOW_MS).await?;
        let earlier = earlier.map(|before| before.rows).unwrap_or_default();
        Ok(Self { context: context.clone(), restore: restore.clone(), history, moment, earlier })
    }

    async fn step(&self, state: &State, restore: &Restore) -> Result<(), Error> {
        let leads = self.context.node().leads_metadata();
        if !restore.is_planned {
            return if leads { self.plan(state).await } else { Ok(()) };
        }
        let hidden = || state.topics().filter_map(|topic| Some((topic, topic.restore.as_ref()?)));
        for (topic, hidden) in hidden() {
            self.copy_partitions(topic, hidden).await?;
        }
        if leads && hidden().all(|(_, hidden)| hidden.cuts.is_empty()) {
            self.finish(state).await?;
        }
        Ok(())
    }

    /// Chooses the cuts, and creates the hidden topics.
    async fn plan(&self, state: &State) -> Result<(), Error> {
        if state.topics().any(|topic| topic.restore.is_some()) {
            // DURABILITY: all cuts must be from one plan. With a new id, the topics of an interrupted plan are deleted.
            return change_restore(&self.context, self.restore.id, |restore| {
                restore.id = Uuid::new_v4().into();
            })
            .await;
        }
        let logs: Vec<_> =
            self.moment.topics.iter().flat_map(Topic::logs).map(|(log, _)| log).collect();
        let replays = logs.into_iter().map(|log| async move {
            let Some(source) = self.source(log).await? else { return Ok(None) };
            Ok(Some((log, source.replay(self.restore.time_ms).await?)))
        });
        let replays =
            join_limited(LOGS_MAX, replays).await.into_iter().collect::<Result<Vec<_>, Error>>()?;
        let (logs, replays): (Vec<_>, Vec<_>) = replays.into_iter().flatten().unzip();
        let mut cuts: BTreeMap<_, _> = logs.into_iter().zip(choose_cuts(replays)).collect();
        for target in &self.restore.topics {
            let source = self.moment.topics.iter().find(|topic| topic.id == target.source);
            let source = source
                .ok_or_else(|| BucketError::Missing(format!("the metadata of {}", target.name)))?;
            let cuts =
                (0..).zip(source.logs()).filter_map(|(n, (log, _))| Some((n, cuts.remove(&log)?)));
            self.create_hidden(source, target, cuts.collect()).await?;
        }
        change_restore(&self.context, self.restore.id, |restore| {
            restore.is_planned = true;
            restore.error.clear();
        })
        .await
    }

    async fn create_hidden(
        &self,
        source: &Topic,
        target: &RestoredName,
        cuts: BTreeMap<u32, Cut>,
    ) -> Result<(), Error> {
        let _placing = self.context.lock_placement().await;
        let state = self.context.newest_state().await?;
        let replicas = source.partitions[0].desired_replicas().len().min(state.nodes().len());
        let slots = self.context.node().all_replica_slots();
        let partitions = placement::place(&state, &slots, &[], source.partitions.len(), replicas)?;
        let id = state.next_topic_id(Uuid::new_v4());
        let name = format!("__quipu.restore.{}", id.uuid().simple());
        let mut config = source.config;
        if target.name != source.name {
            // DURABILITY: the topic has no groups, and its records may be old. Retention would empty it at once.
            config = TopicConfig {
                retention_ms: None,
                is_kept_until_consumed: false,
                needs_subscribers: false,
                ..config
            };
        }
        let topic = CreateTopic { id, name, config, partitions, settings: source.settings.clone() };
        let restore = TopicRestore { target: target.clone(), cuts };
        let additions = source.additions.clone();
        let command = RestoreTopic { restore_id: self.restore.id, topic, restore, additions };
        self.context.propose(CommandKind::RestoreTopic(command)).await.map(drop)
    }

    /// Returns `None` for a log that the bucket lacks.
    async fn source(&self, log: LogId) -> Result<Option<Source<'_>>, BucketError> {
        let Some((tail, row)) =
            self.moment.rows.get(&log).copied().filter(|(_, row)| row.writer != 0)
        else {
            return Ok(None);
        };
        let Some(mut archive) = row.archive else { return Ok(None) };
        // DURABILITY: the row is later than the cut, so its compacted records can lack a key that a record after the cut has
        // replaced. An earlier row of the same chain has compacted records that depend only on records before the cut.
        let earlier = self.earlier.get(&log).map(|(_, row)| row);
        (archive.base, archive.replaced_before) = match earlier.and_then(|row| row.archive) {
            Some(earlier) if earlier.start_offset == archive.start_offset => {
                (earlier.base, earlier.replaced_before)
            }
            _ if archive.start_offset == 0 => (None, 0),
            _ => (archive.base, archive.replaced_before),
        };
        let names = self.history.store.names(archive.directory).await?;
        let objects = names.chain(archive.last);
        let base = archive.base.map(|base| names.chain(base)).unwrap_or_default();
        let replaced = archive
            .base
            .map_or(0, |base| objects.partition_point(|name| name.last_index <= base.last_index));
        let replaced = replaced.min(objects.len() - 1);
        Ok(Some(Source {
            history: &self.history,
            log,
            tail,
            row,
            archive,
            log_start: earlier.map_or(0, |row| row.log_start),
            objects,
            base,
            replaced,
        }))
    }

    /// Fills some partitions of a hidden topic that this node leads.
    async fn copy_partitions(&self, topic: &Topic, hidden: &TopicRestore) -> Result<(), Error> {
        let led = hidden.cuts.iter().filter_map(|(n, cut)| {
            Some((
                *n,
                cut,
                self.context.node().replica(topic.log_id(*n)).filter(Handle::is_leader)?,
            ))
        });
        let led: Vec<_> = led.take(ROUND_MAX).collect();
        let copies = led.into_iter().map(|(n, cut, handle)| async move {
            self.copy_partition(&handle, log_of(hidden.target.source, n), cut).await.map(|()| n)
        });
        let results = join_limited(LOGS_MAX, copies).await;
        let partitions: Vec<_> = results.iter().flatten().copied().collect();
        if !partitions.is_empty() {
            self.context
                .propose(CommandKind::FinishPartitions(FinishPartitions {
                    topic: topic.id,
                    partitions,
                }))
                .await?;
            change_restore(&self.context, self.restore.id, |restore| restore.error.clear()).await?;
        }
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    async fn copy_partition(&self, handle: &Handle, log: LogId, cut: &Cut) -> Result<(), Error> {
        handle.read_index().await?;
        if handle.role().await?.role.version <= RESTORING_ROLE {
            let source = self
                .source(log)
                .await?
                .ok_or_else(|| BucketError::Missing(format!("the tails of the log {log}")))?;
            source.copy_to(handle, cut, self.restore.time_ms).await?;
            handle
                .command(Command::SetRole(SetRole { version: RESTORING_ROLE + 1, seal: None }))
                .await?;
        }
        for open in handle.open_transactions().await? {
            let end = EndTransaction {
                producer_id: open.id.producer_id,
                producer_epoch: open.id.producer_epoch,
                number: open.id.number,
                is_committed: cut.committed.contains(&open.id.producer_id),
                leader_ms: 0,
            };
            handle.command(Command::EndTransaction(end)).await?;
        }
        Ok(())
    }

    async fn finish(&self, state: &State) -> Result<(), Error> {
        let Restore { id, takes_over, is_whole, .. } = self.restore;
        let is_renamed = |target: &RestoredName| {
            self.moment
                .topics
                .iter()
                .any(|topic| topic.id == target.source && topic.name != target.name)
        };
        let mut groups = BTreeMap::new();
        for group in self.moment.states.iter().flat_map(|state| state.groups().iter()) {
            if group.mode() != Mode::Link && !self.restore.topics.iter().any(is_renamed) {
                groups.entry(group.name.clone()).or_insert_with(|| (**group).clone());
            }
        }
        // A drill must not call the real services.
        let is_drill =
            state.bucket().is_some_and(|bucket| bucket.lease == Lease::default()) && !takes_over;
        for push in groups.values_mut().flat_map(|group| &mut group.push).filter(|_| is_drill) {
            push.url.clear();
            push.secrets.clear();
        }
        // The newest users: a token that was revoked since the time must not work again.
        let newest = self
            .history
            .before(i64::MAX)
            .await?
            .filter(|_| is_whole && self.context.channels().tls().is_some());
        let users =
            newest.iter().flat_map(|newest| newest.metadata.state.users().cloned()).collect();
        let store = &self.history.store;
        let oldest_ms = Owner::read(store).await?.map_or(0, |owner| owner.oldest_ms);
        if let Some(bucket) = state.bucket().filter(|_| takes_over) {
            // DURABILITY: the former cluster must stop to delete before this cluster relies on the objects.
            Owner::write(
                &self.context,
                store,
                &Bucket { lease: Lease::new(id), oldest_ms, ..bucket.clone() },
            )
            .await?;
        }
        let finish = FinishRestore {
            restore_id: id,
            groups: groups.into_values().collect(),
            users,
            oldest_ms,
        };
        self.context.propose(CommandKind::FinishRestore(finish)).await?;
        tracing::info!(
            topics = self.restore.topics.len(),
            time = time(self.restore.time_ms),
            "the restore is complete"
        );
        Ok(())
    }
}

impl Source<'_> {
    async fn object(&self, name: &ObjectName) -> Result<Object, BucketError> {
        let path = object_path(self.archive.directory, name);
        Object::parse(name, self.history.store.get(&path).await?)
            .map_err(|reason| damaged(&path, reason))
    }

    /// Returns the object with which a restore begins, and its position in the chain: the last one that begins early enough
    /// and not after `offset`.
    async fn first_object(
        &self,
        time_ms: i64,
        offset: u64,
    ) -> Result<(usize, Object), BucketError> {
        let is_early = |name: &ObjectName| {
            name.end_ms <= time_ms - Replay::WINDOW_MS && name.end_offset <= offset
        };
        let early = self.objects.iter().rposition(is_early).map_or(0, |n| n + 1);
        let first = early.clamp(self.replaced, self.objects.len() - 1);
        for (n, name) in self.objects.iter().enumerate().skip(first) {
            let object = self.object(name).await?;
            // A log that was restored itself begins with the objects of its own source.
            if object.position.log == self.log {
                return Ok((n, object));
            }
        }
        Err(BucketError::Missing(format!("an object of the log {}", self.log)))
    }

    /// Passes the entries after `position` to `visit`, up to `last_index` or to the end of the row. `first` is object `n`.
    async fn read(
        &self,
        (n, first): (usize, Object),
        mut position: OriginPosition,
        last_index: u64,
        visit: &mut impl Visitor,
    ) -> Result<(), Error> {
        let last_index = last_index.min(self.row.last_index);
        let missing = |index: u64| {
            BucketError::Missing(format!(
                "the object or tail with entry {index} of the log {}; choose another --time",
                self.log
            ))
        };
        let mut names = self.objects[n + 1..].iter();
        let mut pieces = std::pin::pin!(self.history.entries_of(self.tail, self.row));
        let mut entries = first.entries;
        loop {
            entries.retain(|entry| {
                (position.tip.index + 1..=last_index).contains(&entry.header.index)
            });
            let before = position;
            for entry in &entries {
                position =
                    position.after(&entry.header).map_err(|_| missing(position.tip.index + 1))?;
            }
            visit.visit(before, entries).await?;
            if position.tip.index >= last_index {
                return Ok(());
            }
            entries = match names.next() {
                Some(name) => self.object(name).await?.entries,
                None => pieces.try_next().await?.ok_or_else(|| missing(position.tip.index + 1))?,
            };
        }
    }

    /// Replays the entries around the time of the restore.
    async fn replay(&self, time_ms: i64) -> Result<Replay, Error> {
        let (n, first) = self.first_object(time_ms, u64::MAX).await?;
        let position = first.position;
        if position.tip.append_time_ms > time_ms && position.tip.end_offset > 0 {
            let text = format!(
                "the entries of the log {} before {}; choose a later --time",
                self.log,
                time(position.tip.append_time_ms)
            );
            return Err(BucketError::Missing(text).into());
        }
        let state = partition::State::from_checkpoint(&first.checkpoint);
        let state = state.map_err(|reason| {
            damaged(&object_path(self.archive.directory, &self.objects[n]), reason)
        })?;
        let mut replay = Replay::new(state, position.tip.end_offset, time_ms);
        self.read((n, first), position, u64::MAX, &mut replay).await?;
        Ok(replay)
    }

    /// Copies the log up to its cut. Continues where an earlier leader has stopped.
    async fn copy_to(&self, handle: &Handle, cut: &Cut, time_ms: i64) -> Result<(), Error> {
        // The replicas of a compacted topic have all its records.
        let first = if self.archive.is_backup {
            self.first_object(i64::MIN / 2, 0)
        } else {
            self.first_object(time_ms, cut.first_offset)
        };
        let (n, first) = first.await?;
        let start = first.position;
        let mut position = handle.origin_position().await?;
        // DURABILITY: the first object of a restored log begins at offset 0, although the log has inherited records.
        let inherited_end = start.tip.end_offset.max(self.archive.inherited_end);
        self.check_records_before(n, inherited_end)?;
        if let Some(last) = n
            .checked_sub(1)
            .map(|n| self.objects[n])
            .filter(|_| !self.archive.is_backup && inherited_end > 0)
            && handle.archive().await?.is_none()
        {
            let after = Archive { last, is_inherited: true, inherited_end, ..self.archive };
            handle
                .command(Command::SetArchive(Box::new(SetArchive { before: None, after })))
                .await?;
        }
        if position.is_none_or(|position| position.tip.index == 0 && position != start) {
            self.copy_base(handle, position).await?;
            let state = first.checkpoint.clone();
            let start =
                CopyStart { position: start, state, role_version: RESTORING_ROLE, common_end: 0 };
            position = Some(start.position);
            handle
                .start_copy(start.check().map_err(|error| Error::Precondition(error.to_string()))?)
                .await?;
        }
        self.read((n, first), position.unwrap_or(start), cut.last_index, &mut handle.clone())
            .await?;
        // DURABILITY: after a pause of the uploads, the first compacted records can be newer than the cut.
        let end_offset = handle.origin_position().await?.map_or(0, |end| end.tip.end_offset);
        if end_offset < self.archive.replaced_before {
            let text = format!(
                "records of the log {} that compaction has removed; choose a later --time",
                self.log
            );
            return Err(BucketError::Missing(text).into());
        }
        Ok(())
    }

    /// Fails unless the older objects, or the compacted records, reach `offset`, at which object `n` begins.
    ///
    /// DURABILITY: otherwise, the restored partition would take the missing records for expired or compacted.
    fn check_records_before(&self, n: usize, offset: u64) -> Result<(), BucketError> {
        let older = if self.archive.is_backup { &self.base } else { &self.objects[..n] };
        let older_end = older.last().map_or(0, |name| name.end_offset);
        if offset <= older_end.max(self.archive.start_offset).max(self.log_start) {
            return Ok(());
        }
        Err(BucketError::Missing(format!(
            "the object with the records before offset {offset} of the log {}; put it back, or choose another --time",
            self.log
        )))
    }

    /// Copies the compacted records after `position`.
    async fn copy_base(
        &self,
        handle: &Handle,
        mut position: Option<OriginPosition>,
    ) -> Result<(), Error> {
        let mut end_offset = None;
        for name in &self.base {
            let Object { position: start, mut entries, .. } = self.object(name).await?;
            // DURABILITY: compacted records skip offsets, so only the objects show that one of them is missing.
            if end_offset
                .replace(name.end_offset)
                .map_or(name.number != 1, |end| end != start.tip.end_offset)
            {
                return Err(BucketError::Missing(format!(
                    "compacted records of the log {} before offset {}",
                    self.log, start.tip.end_offset
                ))
                .into());
            }
            let after = match position {
                Some(after) => after,
                None => {
                    let start = CopyStart::before_records(self.log, start.tip.end_offset, 0);
                    handle
                        .start_copy(CopyStart { role_version: RESTORING_ROLE, ..start.clone() })
                        .await?;
                    start.position
                }
            };
            entries.retain(|entry| entry.header.base_offset >= after.tip.end_offset);
            position = Some(entries.last().map_or(after, |last| after.at(&last.header)));
            handle.clone().visit(after, entries).await?;
        }
        Ok(())
    }
}

/// Takes the entries of a source in order.
trait Visitor: Send {
    fn visit(
        &mut self,
        after: OriginPosition,
        entries: Vec<Entry>,
    ) -> impl Future<Output = Result<(), Error>> + Send;
}

impl Visitor for Replay {
    async fn visit(&mut self, _: OriginPosition, entries: Vec<Entry>) -> Result<(), Error> {
        entries.iter().for_each(|entry| self.apply(entry));
        Ok(())
    }
}

impl Visitor for Handle {
    async fn visit(&mut self, mut after: OriginPosition, entries: Vec<Entry>) -> Result<(), Error> {
        let mut rest = &entries[..];
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |entry: &&Entry| {
                let fits = bytes < COPY_BYTES;
                bytes += entry.header.frame_bytes();
                fits
            };
            let (some, others) = rest.split_at(rest.iter().take_while(fits).count());
            self.copy(after, some.to_vec()).await?.await?;
            after = some.iter().fold(after, |position, entry| position.at(&entry.header));
            rest = others;
        }
        Ok(())
    }
}
