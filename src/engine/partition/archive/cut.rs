//! Chooses the entry after which a restore ends each log.
//!
//! Ending each log at the same time is not enough, because each leader has its own clock. One partition could then have the
//! commit of a transaction whose records another partition lacks. So the cut of a log moves back while the log has an entry
//! that depends on an entry behind a cut:
//!
//! | entry | depends on |
//! |---|---|
//! | the commit in a partition | the decision of the coordinator |
//! | the decision to commit | all batches and held commands of the transaction |
//!
//! A transaction that is open at a cut is committed if the coordinator has decided that before its own cut.
//!
//! Two clocks differ by at most [`CLOCK_TOLERANCE_MS`]. So a cut moves back by at most that time, and only entries near the
//! time of the restore matter: see [`Replay::WINDOW_MS`].

use std::collections::BTreeMap;

use prost::Message;
use quipu_protocol::proto::internal::TransactionEnd;
use quipu_protocol::types::CLOCK_TOLERANCE_MS;

use crate::partition::{Command, Effect, Reply, State};
use crate::storage::{Entry, Kind};

/// The id of a producer, and the number of its transaction.
type Transaction = (u64, u64);

/// The end of a restored log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Cut {
    /// The last entry that the restored log has.
    #[prost(uint64, tag = "1")]
    pub last_index: u64,
    /// The restored log must have all entries from this offset on, because an open transaction may get another outcome.
    #[prost(uint64, tag = "2")]
    pub first_offset: u64,
    /// The producers whose open transactions are committed. All other open transactions are aborted.
    #[prost(uint64, repeated, tag = "3")]
    pub committed: Vec<u64>,
}

/// Replays the entries of a log around the time of a restore, and notes where its transactions are.
#[derive(Debug)]
pub struct Replay {
    state: State,
    time_ms: i64,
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

/// The entries of one transaction in one partition. The index 0 stands for any entry before the replay.
#[derive(Debug, Clone, Copy, Default)]
struct Span {
    first_index: u64,
    /// The last batch or held command.
    last_part: u64,
    /// The entry that ends the transaction, and true if it commits.
    end: Option<(u64, bool)>,
}

impl Replay {
    /// A replay must begin this long before the time of the restore.
    pub const WINDOW_MS: i64 = 2 * CLOCK_TOLERANCE_MS;

    /// Begins with the state of a log whose next offset is `offset`.
    pub fn new(state: State, offset: u64, time_ms: i64) -> Self {
        let open = state.producers.open_transactions();
        let facts = Facts {
            last_index: state.applied_index,
            first_offset: state.first_undecided().unwrap_or(offset),
            spans: open
                .map(|open| ((open.id.producer_id, open.id.number), Span::default()))
                .collect(),
            decisions: state.coordinator.commits().map(|transaction| (transaction, 0)).collect(),
        };
        Self { state, time_ms, facts }
    }

    /// Returns the index of the last replayed entry.
    pub fn last_index(&self) -> u64 {
        self.state.applied_index
    }

    /// Replays the entry after [`Self::last_index`].
    pub fn apply(&mut self, Entry { header, payload }: &Entry) {
        let index = header.index;
        let applied = self.state.apply(header, payload);
        if header.append_time_ms <= self.time_ms {
            self.facts.last_index = index;
        }
        if let Effect::Control(Ok(Reply::Coordinated(result))) = &applied.effect
            && let Some(TransactionEnd { producer_id, number, is_committed: true, .. }) =
                result.ended
        {
            self.facts.decisions.entry((producer_id, number)).or_insert(index);
        }
        let command =
            (header.kind == Kind::Control).then(|| Command::decode(payload).ok()).flatten();
        let (producer_id, is_part) = match command.filter(|_| applied.rejection().is_none()) {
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
            // A late command can open a transaction again after its end. Such a command has no effect.
            if is_part && span.end.is_none() {
                span.last_part = index;
            }
        }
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
    // Pairs of an entry and an entry that it depends on. Each entry is the number of its log, and its index.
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
        Cut { last_index: *last_index, first_offset: log.first_offset, committed }
    };
    logs.iter().zip(&ends).map(cut).collect()
}

#[cfg(test)]
mod tests;
