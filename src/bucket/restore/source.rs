//! Chooses the objects and tails from which a restore reads each log, and says what is missing in
//! them.
//!
//! # Invariants
//! * Compacted records come from an archive that precedes the restore time. A later archive can
//!   lack the keys that have changed since then.

use std::fmt;
use std::ops::Range;

use quipu_api::error::BucketError;
use quipu_api::tasks::join_limited;
use quipu_engine::cluster::State;
use quipu_engine::partition::archive::{Archive, Boundary, ObjectName, Replay, Side, Uploaded};
use quipu_protocol::types::text::time;
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, LogId};

use crate::gaps::{Directory, Gap};
use crate::history::{History, Moment, Rows, claim_of, has_log, recovery_of};
use crate::tail::{Row, TailRow};

/// The number of directories that are listed at a time.
const LISTINGS_MAX: usize = 16;

/// The rows from which a restore can read its logs.
#[derive(Debug)]
pub(crate) struct Sources {
    pub(crate) moment: Moment,
    /// The last row of each log from before the earliest possible cut.
    before_window: Rows,
    /// The newest row of each log that still has the history of the moment.
    ///
    /// These rows replace a row whose objects or tails are lost. Later objects have the entries of
    /// lost tails, and the leader may have uploaded lost objects again.
    newest: Rows,
    suspects: Vec<String>,
}

/// The objects and tails of one log.
#[derive(Debug)]
pub(crate) struct Source {
    pub log: LogId,
    pub(super) end: TailRow,
    pub(super) is_newest: bool,
    pub(super) archive: Archive,
    pub(super) boundary: Boundary,
    /// A log start from before the cut. The cleaner has kept the objects from there on.
    pub(super) log_start: u64,
    /// The last entry that the bucket had at the time of the restore.
    known_index: u64,
    /// True if the chain may have begun after the time of the restore.
    pub(super) is_new_chain: bool,
    /// A time at which the log did not exist yet, or `i64::MIN` if no such time is known.
    created_after_ms: i64,
    /// The chain of the archive.
    pub(super) objects: Vec<ObjectName>,
    /// The chain of the compacted records, and the number of objects that it replaces.
    pub(super) base: Vec<ObjectName>,
    pub(super) replaced: usize,
    gaps: Vec<Gap>,
}

/// A part of a log that a restore cannot bring back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Loss {
    /// Entries between two intact objects. The range is empty if these entries have no records.
    Entries(Range<u64>),
    /// All entries after those with the records before this offset.
    End(u64),
    /// The whole log, because no intact object begins before the time of the restore.
    Start,
    /// Records that compaction had removed before the bucket got them.
    Compacted,
    /// Records that were deleted after the time of the restore, but before the bucket got them.
    Deleted(Range<u64>),
    /// The exact end of the log, because the append times around the time of the restore are wrong.
    WrongClock,
    /// The entries after this time, which the leader has not uploaded. `None` stands for all
    /// entries.
    NotUploaded(Option<i64>),
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entries(Range { start, end }) if start < end => {
                write!(
                    f,
                    "the objects with the records {start} to {} are missing or damaged",
                    end - 1
                )
            }
            Self::Entries(Range { start, .. }) => {
                write!(
                    f,
                    "an object with commits and acknowledgements at offset {start} is missing or \
                     damaged"
                )
            }
            Self::End(offset) => write!(
                f,
                "an object or a tail is missing or damaged, so the records, commits and \
                 acknowledgements from offset {offset} on are lost"
            ),
            Self::Start => write!(
                f,
                "the bucket has no intact object from before that time, so the partition stays \
                 empty; choose a later --time"
            ),
            Self::Compacted => write!(
                f,
                "compaction has removed records of that time before their upload, so keys can be \
                 missing; choose a later --time"
            ),
            Self::Deleted(Range { start, end }) => write!(
                f,
                "the records {start} to {} were deleted before their upload; choose a later --time",
                end - 1
            ),
            Self::WrongClock => write!(
                f,
                "the clocks were wrong around that time, so the partition can have later records"
            ),
            Self::NotUploaded(Some(since_ms)) => write!(
                f,
                "the partition has not been uploaded after {}, so later records can be missing",
                time(*since_ms)
            ),
            Self::NotUploaded(None) => write!(f, "the partition has not been uploaded at all"),
        }
    }
}

impl Sources {
    /// `suspects` are the paths of objects that may be damaged.
    pub(crate) async fn find(
        history: &History,
        moment: Moment,
        suspects: Vec<String>,
    ) -> Result<Self, BucketError> {
        let before_window = history.before(moment.time_ms - Replay::WINDOW_MS).await?;
        let mut newest = Rows::new();
        if let Some(now) = history.before(i64::MAX).await? {
            newest = now.rows;
            newest.retain(|log, found| {
                let is_later = moment.rows.get(log).is_some_and(|first| first.tail < found.tail);
                is_later
                    && found.row.is_backed_up()
                    && has_same_history(&moment.metadata, &now.metadata.state, *log)
            });
        }
        let before_window = before_window.map_or_default(|before| before.rows);
        Ok(Self { moment, before_window, newest, suspects })
    }

    /// Lists the objects of all logs. Reads no object, unless it is a suspect.
    pub(crate) async fn survey(&self, history: &History) -> Result<Vec<Source>, BucketError> {
        let logs: Vec<_> = self.moment.rows.keys().copied().collect();
        let listings = logs.into_iter().map(|log| async move {
            let first = self.open(history, log, false).await?;
            if first.as_ref().is_some_and(|first| !first.gaps.is_empty())
                && let Some(newest) = self.open(history, log, true).await?
                && newest.gaps.is_empty()
            {
                return Ok(Some(newest));
            }
            Ok(first)
        });
        join_limited(LISTINGS_MAX, listings)
            .await
            .into_iter()
            .filter_map(Result::transpose)
            .collect()
    }

    /// Lists the objects of one log, for its first complete row or for its newest row. Returns
    /// `None` without such a row.
    pub(super) async fn open(
        &self,
        history: &History,
        log: LogId,
        is_newest: bool,
    ) -> Result<Option<Source>, BucketError> {
        let rows = if is_newest { &self.newest } else { &self.moment.rows };
        let Some(end) = rows.get(&log).copied() else { return Ok(None) };
        let Some(archive) = end.row.archive else { return Ok(None) };
        let time_ms = self.moment.time_ms;
        let archive = with_earlier_base(
            archive,
            self.before_window.get(&log).and_then(|found| found.row.archive),
        );
        let earlier = self.moment.earlier_rows.get(&log).map(|found| found.row);
        let uploaded = earlier.filter(Row::is_backed_up);
        let uploaded = uploaded
            .map(|row| Uploaded { last_index: row.last_index, complete_ms: row.complete_ms });
        let first = self.moment.rows[&log];
        let completed =
            Uploaded { last_index: first.row.last_index, complete_ms: first.tail.time_ms };

        let directory = Directory::list(&history.store, archive.directory, &self.suspects).await?;
        let objects = directory.names.chain(archive.last);
        let log_start = earlier.map_or(0, |row| row.log_start);
        let mut source = Source {
            log,
            end,
            is_newest,
            archive,
            boundary: Boundary { time_ms, uploaded, completed },
            log_start,
            known_index: earlier.map_or(0, |row| {
                row.last_index.max(row.archive.map_or(0, |archive| archive.last_index()))
            }),
            is_new_chain: earlier
                .and_then(|row| row.archive)
                .is_none_or(|earlier| earlier.start_offset != archive.start_offset),
            created_after_ms: self.moment.new_logs.get(&log).copied().unwrap_or(i64::MIN),
            objects,
            base: Vec::new(),
            replaced: 0,
            gaps: Vec::new(),
        };
        let mut start_offset = log_start.max(archive.start_offset);
        if let Some(base) = archive.base {
            source.base = directory.names.chain(base);
            let replaced =
                source.objects.partition_point(|name| name.last_index <= base.last_index);
            source.replaced = replaced.min(source.objects.len() - 1);
            source.gaps = directory.gaps(log, base, log_start).await?;
            start_offset = start_offset.max(base.end_offset);
        }
        let mut gaps = directory.gaps(log, archive.last, start_offset).await?;
        // The newest row also has objects from after the time.
        gaps.retain(|gap| gap.previous.is_none_or(|name| !source.is_after_window(&name)));
        source.gaps.extend(gaps);
        Ok(Some(source))
    }
}

impl Source {
    /// Returns the losses that the listing has shown. Reading the objects and tails can show more.
    pub(crate) fn listed_losses(&self) -> Vec<Loss> {
        let loss = |gap: &Gap| match gap.next {
            None if gap.offsets.end >= self.archive.last.end_offset => Loss::End(gap.offsets.start),
            _ => Loss::Entries(gap.offsets.clone()),
        };
        self.gaps.iter().map(loss).collect()
    }

    /// Returns the offset from which the log has been uploaded.
    pub(super) fn first_offset(&self) -> u64 {
        self.base.first().map_or(self.archive.start_offset, |first| first.log_start)
    }

    /// Returns the position in the chain of the last object that begins before the window of the
    /// cut, and not after `offset`.
    pub(super) fn first_object(&self, offset: u64) -> usize {
        let is_early = |name: &ObjectName| {
            // A clock that was behind gives an early time to a later object.
            let is_inherited =
                self.archive.inherited_end > 0 && name.end_offset <= self.archive.inherited_end;
            let is_known = name.last_index <= self.known_index || is_inherited;
            is_known
                && name.end_ms <= self.boundary.time_ms - Replay::WINDOW_MS
                && name.end_offset <= offset
        };
        let after_early = self.objects.iter().rposition(is_early).map_or(0, |n| n + 1);
        let mut first = after_early.clamp(self.replaced, self.objects.len() - 1);
        // The restored log inherits the earlier objects only if they reach its own first entry.
        while first > self.replaced
            && self.gaps.iter().any(|gap| gap.next == Some(self.objects[first]))
        {
            first -= 1;
        }
        first
    }

    /// Returns the latest time that the clocks are known to have reached before object `n`.
    pub(super) fn reached_ms(&self, n: usize) -> i64 {
        let earlier_objects = self.base.iter().chain(&self.objects[..n]);
        earlier_objects.map(|name| name.end_ms).fold(self.created_after_ms, i64::max)
    }

    fn is_after_window(&self, name: &ObjectName) -> bool {
        name.end_ms > self.boundary.time_ms + CLOCK_TOLERANCE_MS
            && self.boundary.side_of(name.last_index, name.end_ms) == Side::After
    }
}

/// Returns an archive with compacted records that depend only on records before the cut.
///
/// DURABILITY: the archive is later than the cut, so its own compacted records can lack a key that
/// a record after the cut has replaced. The `earlier` archive is from before the cut.
fn with_earlier_base(archive: Archive, earlier: Option<Archive>) -> Archive {
    match earlier {
        Some(earlier) if earlier.start_offset == archive.start_offset => {
            Archive { base: earlier.base, replaced_before: earlier.replaced_before, ..archive }
        }
        _ if archive.start_offset == 0 => Archive { base: None, replaced_before: 0, ..archive },
        // The chain has begun since then. The restore compares `replaced_before` with its cut.
        _ => archive,
    }
}

/// Returns true if a log has only grown between two states of the metadata. A recovery, or a start
/// from disk snapshots, can replace its entries.
fn has_same_history(then: &State, now: &State, log: LogId) -> bool {
    claim_of(then) == claim_of(now)
        && has_log(then, log) == has_log(now, log)
        && recovery_of(then, log) == recovery_of(now, log)
}
