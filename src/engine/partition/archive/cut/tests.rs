//! Clients run transactions on real states whose leaders have different clocks. Some clients commit
//! an offset with their records. Each restore must have each transaction as a whole or not at all.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::types::Id;

use super::*;
use crate::partition::{
    Confirm, Coordinate, EndTransaction, Finish, HoldOffset, OffsetCommit, ProducerEpoch, Step,
    Write,
};
use crate::storage::TRANSACTIONAL;

const PARTITIONS: usize = 3;
const CLIENTS: u64 = 4;
const STEP_MS: i64 = 500;

/// One step of a client: an entry for a log.
type Planned = (usize, Entry);

fn control(log: usize, command: &Command) -> Planned {
    (log, Entry::new(Kind::Control, 0, 1, command.to_payload(), 0))
}

/// Returns the entries of a transaction. The logs after the partitions are the coordinators.
fn transaction(
    producer_id: u64,
    number: u64,
    parts: &[(usize, bool)],
    is_committed: bool,
) -> Vec<Planned> {
    let coordinate = |step| {
        let command = Command::Coordinate(Coordinate {
            step: Some(step),
            new_producer_id: producer_id,
            wall_ms: 0,
        });
        control(PARTITIONS + producer_id as usize % 2, &command)
    };
    let logs: BTreeSet<_> = parts.iter().map(|(log, _)| *log).collect();
    let id_of = |log: &usize| Id { high: 1, low: *log as u64 };
    let log_ids = logs.iter().map(id_of).collect();
    let write = Write {
        id: producer_id.to_string(),
        number,
        log_ids,
        timeout_ms: 1 << 30,
        ..Write::default()
    };
    // Each call of Write begins a new epoch.
    let producer_epoch = number as u32;
    let id = TransactionRef { producer_id, producer_epoch, number, ..TransactionRef::default() };
    let mut entries = vec![coordinate(Step::Write(write))];
    for (log, is_batch) in parts {
        entries.push(control(*log, &Command::BeginTransaction(id)));
        let mut batch = Entry::new(Kind::Records, 0, 1, Bytes::new(), 0).with_records(0, 1);
        batch.header.producer_id = producer_id;
        batch.header.producer_epoch = number as u16;
        batch.header.flags = TRANSACTIONAL;
        let commit = OffsetCommit { group: id_of(&9), ..OffsetCommit::default() };
        let hold = HoldOffset { transaction: id, commit, creates_group: true, may_rewind: false };
        entries.push(if *is_batch {
            (*log, batch)
        } else {
            control(*log, &Command::HoldOffset(hold))
        });
    }
    let producer = ProducerEpoch { producer_id, producer_epoch };
    entries.push(coordinate(Step::Finish(Finish {
        producer,
        number,
        is_committed,
        ..Finish::default()
    })));
    for log in logs {
        let end = EndTransaction {
            producer_id,
            producer_epoch,
            number,
            is_committed,
            ..Default::default()
        };
        entries.push(control(log, &Command::EndTransaction(end)));
        entries.push(coordinate(Step::Confirm(Confirm {
            producer_id,
            number,
            log_ids: vec![id_of(&log)],
        })));
    }
    entries
}

/// An entry in a log, with the transaction and the true time at which a client has sent it.
struct Stored {
    entry: Entry,
    transaction: Transaction,
    real_ms: i64,
}

type Script = Vec<(Vec<(usize, bool)>, bool)>;

/// Interleaves the steps of the clients in the order of `turns`. Returns the logs.
fn run(scripts: &[Script], turns: &[usize], skews: &[i64]) -> Vec<Vec<Stored>> {
    let steps_of = |(script, producer_id): (&Script, u64)| {
        let numbered = script.iter().zip(1..).flat_map(move |((parts, commits), number)| {
            transaction(producer_id, number, parts, *commits)
                .into_iter()
                .map(move |step| ((producer_id, number), step))
        });
        numbered.collect::<Vec<_>>().into_iter()
    };
    let mut clients: Vec<_> = scripts.iter().zip(1..).map(steps_of).collect();
    let mut logs: Vec<Vec<Stored>> = skews.iter().map(|_| Vec::new()).collect();
    for (client, real_ms) in turns.iter().zip((0..).step_by(STEP_MS as usize)) {
        let Some((transaction, (log, mut entry))) = clients[*client].next() else { continue };
        entry.header.index = logs[log].len() as u64 + 1;
        entry.header.base_offset =
            logs[log].last().map_or(0, |last| last.entry.header.end_offset());
        entry.header.append_time_ms = real_ms + skews[log];
        logs[log].push(Stored { entry, transaction, real_ms });
    }
    logs
}

fn replay(log: &[Stored], time_ms: i64) -> Replay {
    let (early, late) = log.split_at(log.partition_point(|stored| {
        stored.entry.header.append_time_ms <= time_ms - Replay::WINDOW_MS
    }));
    let mut state = State::new();
    early.iter().for_each(|stored| drop(state.apply(&stored.entry.header, &stored.entry.payload)));
    let completed = Uploaded { last_index: u64::MAX, complete_ms: time_ms + CLOCK_TOLERANCE_MS };
    let boundary = Boundary { time_ms, uploaded: None, completed };
    let mut replay = Replay::new(state, Tip::EMPTY, i64::MIN, boundary);
    let is_uploaded =
        |stored: &&Stored| stored.entry.header.append_time_ms <= time_ms + CLOCK_TOLERANCE_MS;
    late.iter().take_while(is_uploaded).for_each(|stored| replay.apply(&stored.entry));
    replay
}

fn command_of(stored: &Stored) -> Option<Command> {
    Command::decode(&stored.entry.payload).ok()
}

fn is_part(stored: &Stored) -> bool {
    matches!(command_of(stored), None | Some(Command::HoldOffset(_)))
}

/// Returns the number of batches and held offsets of each transaction that count after the restore.
fn restored(logs: &[Vec<Stored>], cuts: &[Cut]) -> BTreeMap<Transaction, usize> {
    let mut counts = BTreeMap::new();
    for (log, cut) in logs.iter().zip(cuts).take(PARTITIONS) {
        let kept = &log[..cut.last_index as usize];
        for part in kept.iter().filter(|stored| is_part(stored)) {
            let ends = kept
                .iter()
                .filter(|stored| stored.transaction == part.transaction)
                .filter_map(command_of);
            let outcome = ends.into_iter().find_map(|command| match command {
                Command::EndTransaction(end) => Some(end.is_committed),
                _ => None,
            });
            if outcome.unwrap_or_else(|| cut.committed.contains(&part.transaction.0)) {
                *counts.entry(part.transaction).or_default() += 1;
            }
        }
    }
    counts
}

proptest! {
    #[test]
    fn a_restore_has_each_transaction_as_a_whole_or_not_at_all(
        scripts in prop::collection::vec(
            prop::collection::vec(
                (
                    prop::collection::vec((0..PARTITIONS, prop::bool::weighted(0.7)), 1..4),
                    prop::bool::weighted(0.8),
                ),
                6,
            ),
            CLIENTS as usize,
        ),
        // The last client is slow, like one whose partition has no leader for a long time.
        turns in prop::collection::vec(
            prop_oneof![20 => 0..CLIENTS as usize - 1, 1 => Just(CLIENTS as usize - 1)],
            240,
        ),
        skews in prop::collection::vec(
            prop_oneof![Just(0), Just(CLOCK_TOLERANCE_MS), 0..CLOCK_TOLERANCE_MS],
            PARTITIONS + 2,
        ),
    ) {
        let logs = run(&scripts, &turns, &skews);
        for time_ms in (0..240 * STEP_MS).step_by(3_100) {
            let cuts = choose_cuts(logs.iter().map(|log| replay(log, time_ms)).collect());
            let counts = restored(&logs, &cuts);
            for ((producer_id, number), count) in &counts {
                let (parts, commits) = &scripts[*producer_id as usize - 1][*number as usize - 1];
                prop_assert!(
                    *commits && parts.len() == *count,
                    "{producer_id}/{number} at {time_ms}"
                );
            }
            let latest_ms = time_ms - CLOCK_TOLERANCE_MS;
            let entries = logs[PARTITIONS..].iter().flatten();
            for stored in entries.filter(|stored| stored.real_ms <= latest_ms) {
                let step = command_of(stored).and_then(|command| match command {
                    Command::Coordinate(coordinate) => coordinate.step,
                    _ => None,
                });
                let commits = matches!(step, Some(Step::Finish(Finish { is_committed: true, .. })));
                prop_assert!(
                    !commits || counts.contains_key(&stored.transaction),
                    "{:?} is lost at {time_ms}",
                    stored.transaction
                );
            }
        }
    }
}
