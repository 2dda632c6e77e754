//! Tests that the simulation finds intentional bugs. Otherwise it would prove nothing about the
//! violated rule.
//!
//! `QUIPU_SIM_BUG` selects bugs, separated by commas. `QUIPU_SIM_SEEDS` sets the number of seeds per bug.

use std::sync::Mutex;
use std::time::Duration;

use quipu::raft::mutations::{Mutation, activate};

use crate::plan::{COMPACTION_SEEDS, MIRROR_SEEDS, QUEUE_SEEDS, TRANSACTION_SEEDS};
use crate::runs::{FEDERATION, REPLICATION, Runs};
use crate::{env, threads};

/// Number of seeds and time limit per bug.
const SEEDS: u64 = 3_000;
const TIME_MAX: Duration = Duration::from_secs(150);

/// Not tested here. The simulation needs thousands of seeds to find these bugs. `tests/raft/refusals.rs`,
/// `src/engine/partition/tests/mirror.rs`, `tests/cluster/link_owners.rs`, `tests/raft/disks.rs` and
/// `tests/replication/compaction.rs` cover them.
const TESTED_ELSEWHERE: [Mutation; 6] = [
    Mutation::PassIgnoresRepair,
    Mutation::SegmentsNotCounted,
    Mutation::RejectedWithoutCheck,
    Mutation::OldRoleAccepted,
    Mutation::LateSealAccepted,
    Mutation::ElectionTimeoutKept,
];

/// Not tested here. Another rule also prevents the damage of these bugs. The data directory syncs
/// the file system when it is opened after a crash. Messages that arrive during a snapshot
/// installation wait until it is durable.
const REDUNDANT: [Mutation; 2] = [Mutation::OpenWithoutSync, Mutation::BusyWhileRestoring];

static PRESENT: Mutex<Option<Mutation>> = Mutex::new(None);

/// Not tested here, because the simulation has no group members. `tests/cluster/groups/planted.rs`
/// covers them.
const OF_GROUPS: [Mutation; 5] = [
    Mutation::LateCommitApplied,
    Mutation::AssignedBeforeRelease,
    Mutation::ClaimedWithoutFence,
    Mutation::PositionBeforeFence,
    Mutation::ResumedUnasked,
];

/// Only simulations with a mirror can find these.
const OF_MIRRORS: [Mutation; 2] = [Mutation::CopyNotCompared, Mutation::CopyComparedWithApplied];

/// Only simulations with a queue can find these.
const OF_QUEUES: [Mutation; 4] = [
    Mutation::LeaseEndedAtTakeover,
    Mutation::OutcomeOfOtherDelivery,
    Mutation::KeyIgnored,
    Mutation::BlockedRecordSkipped,
];

/// Only simulations with transactions can find these.
const OF_TRANSACTIONS: [Mutation; 13] = [
    Mutation::OpenTransactionRead,
    Mutation::OtherTransactionEnded,
    Mutation::EndNotConfirmed,
    Mutation::NextBeforeEnded,
    Mutation::WriteForgotten,
    Mutation::UnknownStaysOpen,
    Mutation::HeldOffsetNotFenced,
    Mutation::HeldOffsetIgnored,
    Mutation::ExpiredCommitted,
    Mutation::StartForgetsOutcome,
    Mutation::ConfirmedEarly,
    Mutation::CommitForgotten,
    Mutation::LateEndWritten,
];

/// Only simulations with compaction can find these.
const OF_COMPACTION: [Mutation; 10] = [
    Mutation::TombstonesWaitForNoReplica,
    Mutation::TombstonesRemovedAtOnce,
    Mutation::LastRecordRemoved,
    Mutation::CompactedKeysNotNoted,
    Mutation::PartialPassCounted,
    Mutation::SnapshotWithoutRecords,
    Mutation::CopyForgetsReplaced,
    Mutation::CopyCountsAsCompacted,
    Mutation::CompactedFileNotSynced,
    Mutation::CompactedNameNotSynced,
];

/// Only simulations of several clusters can find these.
const OF_FEDERATION: [Mutation; 8] = [
    Mutation::OldRoleAccepted,
    Mutation::ProducersNotTakenOver,
    Mutation::LateCopyStarted,
    Mutation::OpenedWithoutSeals,
    Mutation::LateSealAccepted,
    Mutation::OpenedWithoutConfirmation,
    Mutation::OwnersNotCompared,
    Mutation::MovedGroupChanged,
];

/// Searches for a bug. Returns the number of required seeds and the failure.
fn search(bug: Mutation) -> Option<(u64, String)> {
    *PRESENT.lock().unwrap() = Some(bug);
    let first = match bug {
        _ if OF_MIRRORS.contains(&bug) => MIRROR_SEEDS,
        _ if OF_QUEUES.contains(&bug) => QUEUE_SEEDS,
        _ if OF_TRANSACTIONS.contains(&bug) => TRANSACTION_SEEDS,
        _ if OF_COMPACTION.contains(&bug) => COMPACTION_SEEDS,
        _ => 0,
    };
    let runs = Runs {
        first: env("QUIPU_SIM_SEED").unwrap_or(1) + first,
        count: env("QUIPU_SIM_SEEDS").unwrap_or(SEEDS),
        time_max: TIME_MAX,
        threads: threads(),
        failures_max: 1,
        prepare: || activate(*PRESENT.lock().unwrap()),
        is_quiet: true,
        simulation: if OF_FEDERATION.contains(&bug) { FEDERATION } else { REPLICATION },
    };
    let report = runs.run();
    report.failures.into_iter().min().map(|(seed, why)| (seed - runs.first + 1, why))
}

#[test]
fn every_planted_bug_is_found() {
    let selected = std::env::var("QUIPU_SIM_BUG").ok();
    let is_selected = |bug: &Mutation| match &selected {
        Some(names) => names.split(',').any(|name| name == format!("{bug:?}")),
        None => ![&TESTED_ELSEWHERE[..], &REDUNDANT, &OF_GROUPS].concat().contains(bug),
    };
    std::panic::set_hook(Box::new(|_| ()));
    let mut missed = Vec::new();
    for bug in Mutation::ALL.iter().copied().filter(is_selected) {
        match search(bug) {
            Some((seeds, why)) => {
                let line = why.lines().next().unwrap_or_default();
                eprintln!(
                    "{seeds:>5} seeds  {bug:?}: {}",
                    line.chars().take(150).collect::<String>()
                );
            }
            None => {
                eprintln!("    - not found  {bug:?}");
                missed.push(bug);
            }
        }
    }
    let _ = std::panic::take_hook();
    assert!(missed.is_empty(), "not found: {missed:?}");
}
