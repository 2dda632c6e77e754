//! Chooses the entry after which a restore ends each log.
//!
//! Ending each log at the same time is not enough, because each leader has its own clock. One
//! partition could then have the commit of a transaction whose records another partition lacks. So
//! the cut of a log moves back while the log has an entry that depends on an entry behind a cut:
//!
//! | entry | depends on |
//! |---|---|
//! | the commit in a partition | the decision of the coordinator |
//! | the decision to commit | all batches and held commands of the transaction |
//!
//! A transaction that is open at a cut is committed if the coordinator has decided that before its
//! own cut.
//!
//! Two clocks differ by at most [`CLOCK_TOLERANCE_MS`]. So a cut moves back by at most that time,
//! and only entries near the time of the restore matter: see [`Replay::WINDOW_MS`].

use std::collections::BTreeMap;

use prost::Message;
use quipu_protocol::proto::internal::TransactionEnd;
use quipu_protocol::types::CLOCK_TOLERANCE_MS;

use super::needs_backup;
use crate::partition::{Command, Effect, Reply, State};
use crate::storage::{Entry, EntryHeader, Kind, Tip};

/// The difference from which a time counts as the reading of a wrong clock, and no longer as a
/// delay.
pub const CLOCK_JUMP_MS: i64 = 60_000;

/// The id of a producer, and the number of its transaction.
type Transaction = (u64, u64);

/// The end of a restored log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Cut {
    /// The last entry that the restored log has.
    #[prost(uint64, tag = "1")]
    pub last_index: u64,
    /// The restored log must have all entries from this offset on, because an open transaction may
    /// get another outcome.
    #[prost(uint64, tag = "2")]
    pub first_offset: u64,
    /// The producers whose open transactions are committed. All other open transactions are
    /// aborted.
    #[prost(uint64, repeated, tag = "3")]
    pub committed: Vec<u64>,
    /// True if the plan has read the log from its newest row, because the row of that time needs
    /// lost objects or tails.
    #[prost(bool, tag = "4")]
    pub is_from_newest_row: bool,
}

/// Decides which entries of a log were there at the time of a restore.
#[derive(Debug, Clone, Copy)]
pub struct Boundary {
    pub time_ms: i64,
    /// The part of the log that the bucket had at that time, if it had any.
    pub uploaded: Option<Uploaded>,
    /// The first part of the log that the bucket has got after that time.
    pub completed: Uploaded,
}

/// The place of an entry in relation to the time of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Before,
    After,
    /// The entry is from between the two uploads around the time, and its append time is from a
    /// wrong clock.
    Unknown,
}

/// The entries of a log up to `last_index`, which are all that were committed before `complete_ms`.
#[derive(Debug, Clone, Copy)]
pub struct Uploaded {
    pub last_index: u64,
    pub complete_ms: i64,
}

/// Replays the entries of a log around the time of a restore, and notes where its transactions are.
#[derive(Debug)]
pub struct Replay {
    state: State,
    boundary: Boundary,
    /// The latest believable append time so far.
    latest_ms: i64,
    /// True if the replay has passed an entry from after the time.
    has_passed_time: bool,
    is_uncertain: bool,
    is_complete: bool,
    log_start: u64,
    facts: Facts,
}

#[derive(Debug, Default)]
struct Facts {
    /// The last entry up to the time.
    last_index: u64,
    first_offset: u64,
    spans: BTreeMap<Transaction, Span>,
    /// For a coordinator, the entries that have decided to commit.
    decisions: BTreeMap<Transaction, u64>,
}

/// The entries of one transaction in one partition. The index 0 stands for any entry before the
/// replay.
#[derive(Debug, Clone, Copy, Default)]
struct Span {
    first_index: u64,
    /// The last batch or held command.
    last_part: u64,
    /// The entry that ends the transaction, and true if it commits.
    end: Option<(u64, bool)>,
}

impl Boundary {
    /// Returns the side of an entry.
    ///
    /// The append time decides, unless it is impossible, because all clocks of the cluster were
    /// wrong for a while.
    pub fn side_of(&self, index: u64, append_time_ms: i64) -> Side {
        if let Some(uploaded) = self.uploaded {
            // The bucket had the entry at that time, so the entry cannot be from the far future.
            if index <= uploaded.last_index && append_time_ms > self.time_ms + CLOCK_JUMP_MS {
                return Side::Before;
            }
            // The bucket lacked the entry at that time, so the entry cannot be from the distant
            // past.
            if (uploaded.last_index + 1..=self.completed.last_index).contains(&index)
                && append_time_ms < uploaded.complete_ms - CLOCK_JUMP_MS
            {
                return Side::Unknown;
            }
        }
        if index > self.completed.last_index {
            Side::After
        } else if append_time_ms <= self.time_ms {
            Side::Before
        } else if append_time_ms > self.completed.complete_ms + CLOCK_JUMP_MS {
            Side::Unknown
        } else {
            Side::After
        }
    }
}

impl Replay {
    /// A replay must begin this long before the time of the restore.
    pub const WINDOW_MS: i64 = 2 * CLOCK_TOLERANCE_MS;

    /// Begins with the state of a log at the entry `start`.
    ///
    /// `reached_ms` is a time that the clocks had reached before `start`, or `i64::MIN`. If the
    /// clocks have jumped back, `start` can be later than the time of the restore although its
    /// append time is earlier. The replay then [is uncertain](Self::is_uncertain).
    pub fn new(state: State, start: Tip, reached_ms: i64, boundary: Boundary) -> Self {
        let open = state.producers.open_transactions();
        let facts = Facts {
            last_index: state.applied_index,
            first_offset: state.first_undecided().unwrap_or(start.end_offset),
            spans: open
                .map(|open| ((open.id.producer_id, open.id.number), Span::default()))
                .collect(),
            decisions: state.coordinator.commits().map(|transaction| (transaction, 0)).collect(),
        };
        let mut replay = Self {
            log_start: state.log_start(),
            state,
            boundary,
            // A later time can be from a clock that was ahead.
            latest_ms: reached_ms.min(boundary.time_ms),
            has_passed_time: false,
            is_uncertain: false,
            is_complete: false,
            facts,
        };
        if start.index > 0 && replay.side_of(start.index, start.append_time_ms) != Side::Before {
            replay.is_uncertain = true;
        }
        replay
    }

    /// Returns true if the last entries before the cut can be from after the time, because a clock
    /// was wrong.
    pub fn is_uncertain(&self) -> bool {
        self.is_uncertain
    }

    /// Returns true once the replay has passed all entries on which the cuts can depend.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the offset before which the records had been deleted at the time of the restore.
    pub fn log_start(&self) -> u64 {
        self.log_start
    }

    /// Returns the index of the last replayed entry.
    pub fn last_index(&self) -> u64 {
        self.state.applied_index
    }

    /// Replays the entry after [`Self::last_index`].
    pub fn apply(&mut self, entry: &Entry) {
        let Entry { header, payload } = entry;
        let index = header.index;
        let applied = self.state.apply(header, payload);
        if self.is_complete {
            return;
        }
        self.place(entry);
        if self.facts.last_index == index {
            self.log_start = self.state.log_start();
        }
        if let Effect::Control(Ok(Reply::Coordinated(result))) = &applied.effect
            && let Some(TransactionEnd { producer_id, number, is_committed: true, .. }) =
                result.ended
        {
            self.facts.decisions.entry((producer_id, number)).or_insert(index);
        }
        // A command that the partition has rejected had no effect on any transaction.
        let has_effect = header.kind == Kind::Control && applied.rejection().is_none();
        let command = if has_effect { Command::decode(payload).ok() } else { None };
        let (producer_id, is_part) = match command {
            Some(Command::EndTransaction(end)) => {
                if let Some(span) = self.facts.spans.get_mut(&(end.producer_id, end.number)) {
                    span.end.get_or_insert((index, end.is_committed));
                }
                return;
            }
            Some(Command::BeginTransaction(id)) => (id.producer_id, false),
            Some(Command::HoldOffset(hold)) => (hold.transaction.producer_id, true),
            Some(Command::HoldRecords(hold)) => (hold.transaction.producer_id, true),
            _ if header.kind == Kind::Records && header.is_transactional() => {
                (header.producer_id, true)
            }
            _ => return,
        };
        if let Some(open) = self.state.producers.transaction(producer_id) {
            let new = Span { first_index: index, ..Span::default() };
            let span = self.facts.spans.entry((producer_id, open.id.number)).or_insert(new);
            // A late command can open a transaction again after its end. Such a command has no
            // effect.
            if is_part && span.end.is_none() {
                span.last_part = index;
            }
        }
    }

    /// Moves the cut behind an entry, unless the entry is from after the time.
    fn place(&mut self, entry: &Entry) {
        let EntryHeader { index, append_time_ms, .. } = entry.header;
        match self.side_of(index, append_time_ms) {
            // The order of the log shows that this entry is later, too.
            Side::Unknown if self.has_passed_time => {}
            // DURABILITY: the entry may have been acknowledged before the time, so the restored log
            // has it.
            Side::Unknown => {
                self.facts.last_index = index;
                // The other entries cause no upload, so they can be much older than an upload that
                // lacks them.
                self.is_uncertain |= needs_backup(entry);
            }
            Side::Before => {
                self.facts.last_index = index;
                self.is_uncertain = false;
                self.has_passed_time = false;
                self.latest_ms = self.latest_ms.max(append_time_ms);
            }
            Side::After => {
                self.has_passed_time = true;
                self.latest_ms = self.latest_ms.max(append_time_ms);
                self.is_complete = append_time_ms > self.boundary.time_ms + CLOCK_TOLERANCE_MS;
            }
        }
    }

    fn side_of(&self, index: u64, append_time_ms: i64) -> Side {
        let side = self.boundary.side_of(index, append_time_ms);
        // A new log has no earlier upload, so only earlier times show that the clock has jumped
        // back. The entries with which a log is created have no time.
        let has_jumped_back = append_time_ms != i64::MIN
            && append_time_ms < self.latest_ms.saturating_sub(CLOCK_JUMP_MS);
        if side == Side::Before && self.boundary.uploaded.is_none() && has_jumped_back {
            return Side::Unknown;
        }
        side
    }
}

/// Returns the cuts of partitions and coordinators, in the order of `logs`.
pub fn choose_cuts(logs: Vec<Replay>) -> Vec<Cut> {
    cuts_of(&logs.into_iter().map(|log| log.facts).collect::<Vec<_>>())
}

fn cuts_of(logs: &[Facts]) -> Vec<Cut> {
    let numbered = || logs.iter().enumerate();
    let decisions = numbered()
        .flat_map(|(n, log)| log.decisions.iter().map(move |(id, index)| (*id, (n, *index))));
    let decisions: BTreeMap<Transaction, (usize, u64)> = decisions.collect();
    // Pairs of an entry and an entry that it depends on. Each entry is the number of its log, and
    // its index.
    let mut needs = Vec::new();
    for (n, log) in numbered() {
        for (id, span) in &log.spans {
            let Some(decision) = decisions.get(id).copied() else { continue };
            needs.push((decision, (n, span.last_part)));
            if let Some((index, true)) = span.end {
                needs.push(((n, index), decision));
            }
        }
    }
    let mut ends: Vec<_> = logs.iter().map(|log| log.last_index).collect();
    let mut has_moved = true;
    while std::mem::take(&mut has_moved) {
        for ((log, index), (other, needed)) in needs.iter().copied() {
            if (1..=ends[log]).contains(&index) && needed > ends[other] {
                ends[log] = index - 1;
                has_moved = true;
            }
        }
    }
    let is_decided =
        |id: &Transaction| decisions.get(id).is_some_and(|(n, index)| *index <= ends[*n]);
    let cut = |(log, last_index): (&Facts, &u64)| {
        let is_open = |span: &Span| {
            span.first_index <= *last_index && span.end.is_none_or(|(end, _)| end > *last_index)
        };
        let committed = log.spans.iter().filter(|(id, span)| is_open(span) && is_decided(id));
        let committed = committed.map(|((producer_id, _), _)| *producer_id).collect();
        Cut {
            last_index: *last_index,
            first_offset: log.first_offset,
            committed,
            is_from_newest_row: false,
        }
    };
    logs.iter().zip(&ends).map(cut).collect()
}

#[cfg(test)]
mod tests;
