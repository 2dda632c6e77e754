//! The plan of a restore: replays the entries around its time, and chooses the [`Cut`] of each log.

use std::collections::BTreeMap;

use quipu_api::Error;
use quipu_engine::partition::archive::{Cut, Object, Replay, Side, choose_cuts};
use quipu_engine::partition::{self, OriginPosition};
use quipu_engine::storage::{Entry, Tip};
use quipu_protocol::types::LogId;

use super::read::{Reader, Sink, read_all};
use super::source::{Loss, Source, Sources};
use crate::history::{History, topic_with};

/// The cuts of all logs that the bucket has, and what these logs lack.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) cuts: BTreeMap<LogId, Cut>,
    pub(super) losses: Vec<(LogId, Loss)>,
}

/// The replay of one log.
#[derive(Debug)]
struct Replayed {
    replay: Option<Replay>,
    losses: Vec<Loss>,
}

/// Replays the entries of each log around the time of the restore, and chooses the cuts: the
/// entries at which the restored logs end. Only reads the bucket.
///
/// A log can be read through two rows of tails: the first row that is complete for the time, or its
/// newest row (`is_newest`). After a loss with one row, the plan tries the other row.
pub(super) async fn plan(history: &History, sources: &Sources) -> Result<Plan, Error> {
    let mut replayed = replay(history, sources.survey(history).await?).await?;

    // Only reading shows a lost tail or a damaged object. The newest row of such a log may not need
    // it.
    let mut second_sources = Vec::new();
    for (log, reader) in &replayed {
        if !reader.sink.losses.is_empty() {
            second_sources.extend(sources.open(history, *log, !reader.source.is_newest).await?);
        }
    }
    for (log, second) in replay(history, second_sources).await? {
        if second.sink.is_better_than(&replayed[&log].sink) {
            replayed.insert(log, second);
        }
    }

    let mut plan = Plan::default();
    let mut logs = Vec::new();
    let mut replays = Vec::new();
    for (log, Reader { source, sink, .. }) in replayed {
        plan.losses.extend(sink.losses.into_iter().map(|loss| (log, loss)));
        if let Some(replay) = sink.replay {
            // A mirror has the append times of its origin, which can be much earlier.
            let is_mirror = topic_with(&sources.moment.metadata, log)
                .is_some_and(|topic| !topic.accepts_records());
            if replay.is_uncertain() && !is_mirror {
                plan.losses.push((log, Loss::WrongClock));
            }
            logs.push((log, source.is_newest));
            replays.push(replay);
        }
    }
    // The cuts are chosen together, because a transaction can span several logs.
    for ((log, is_from_newest_row), cut) in logs.into_iter().zip(choose_cuts(replays)) {
        plan.cuts.insert(log, Cut { is_from_newest_row, ..cut });
    }
    Ok(plan)
}

async fn replay(
    history: &History,
    sources: Vec<Source>,
) -> Result<BTreeMap<LogId, Reader<Replayed>>, Error> {
    let mut readers = Vec::new();
    for source in sources {
        let sink = Replayed { replay: None, losses: source.listed_losses() };
        readers.push(Reader::new(source, sink, None));
    }
    read_all(history, &mut readers).await?;
    // DURABILITY: uploads begin or resume at the oldest record that is still on disk. The objects
    // then have no gap, although the log may have had older records at the time of the restore.
    for Reader { source, sink, .. } in &mut readers {
        let Some(replay) = &sink.replay else { continue };
        let missing = replay.log_start().max(source.log_start)..source.first_offset();
        if source.is_new_chain && !missing.is_empty() {
            sink.losses.push(Loss::Deleted(missing));
        }
    }
    Ok(readers.into_iter().map(|reader| (reader.source.log, reader)).collect())
}

impl Replayed {
    fn is_better_than(&self, other: &Self) -> bool {
        self.losses.is_empty() || (self.replay.is_some() && other.replay.is_none())
    }
}

impl Sink for Replayed {
    fn first_object(&self, source: &Source) -> usize {
        source.first_object(u64::MAX)
    }

    fn may_start_at(&self, source: &Source, tip: Tip) -> bool {
        let boundary = source.boundary;
        tip.index == 0
            || tip.append_time_ms <= boundary.time_ms
            || boundary.side_of(tip.index, tip.append_time_ms) == Side::Before
    }

    fn last_index(&self) -> u64 {
        match &self.replay {
            Some(replay) if replay.is_complete() => replay.last_index(),
            _ => u64::MAX,
        }
    }

    async fn start(&mut self, source: &Source, n: usize, object: &Object) -> Result<(), Error> {
        let state = partition::State::from_checkpoint(&object.checkpoint);
        let state = state
            .map_err(|reason| Error::Precondition(format!("cannot read a checkpoint: {reason}")))?;
        let start = object.position.tip;
        self.replay = Some(Replay::new(state, start, source.reached_ms(n), source.boundary));
        Ok(())
    }

    async fn append(&mut self, _: OriginPosition, entries: Vec<Entry>) -> Result<(), Error> {
        let replay = self.replay.as_mut().expect("the start comes first");
        for entry in &entries {
            replay.apply(entry);
        }
        Ok(())
    }

    async fn lose(&mut self, loss: Loss) -> Result<(), Error> {
        self.losses.push(loss);
        Ok(())
    }
}
