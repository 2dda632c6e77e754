//! Simulates the storage, Raft and partitions of a cluster, without the rest of the server, which
//! `tests/simulation` has. Each cluster runs in one thread and depends only on its seed.
//!
//! `QUIPU_SEED` is the first seed and `QUIPU_SIM_SEEDS` the number of seeds of each test. By
//! default, the run is short enough for every change. Each test prints how often its runs had each
//! event and each rare state.

mod clients;
mod node;
mod oracle;
mod plan;
mod runs;
mod tally;
mod world;

use quipu_engine_testing::{number_variable, seed};

use self::runs::Runs;

/// The default number of seeds.
const SEEDS: u64 = 10;

/// Runs the seeds after `first`.
///
/// With the default seeds, and with very many, each of `states` must occur in some run. Otherwise
/// the test would pass without having tested that state. A hundred other seeds can miss a rare
/// state by chance.
fn run_seeds(first: u64, states: &[&str]) {
    let count = number_variable("QUIPU_SIM_SEEDS").unwrap_or(SEEDS);
    let report = Runs { first: first + seed(), count }.run();
    eprintln!("{report}");
    assert!(report.failures.is_empty(), "{} seeds failed", report.failures.len());
    let must_reach_states = (seed() == 1 && count >= SEEDS) || count >= 3000;
    for what in states.iter().filter(|_| must_reach_states) {
        assert!(report.tally.get(what) > 0, "no simulation had the state {what}");
    }
}

#[test]
fn clusters_converge_despite_faults() {
    let states = ["power-cut-of-all", "suffix-truncated", "read-index-returned"];
    run_seeds(0, &states);
}

/// Workers share the records of a queue, while they and the nodes have faults.
#[test]
fn each_record_of_a_queue_is_processed_once() {
    let states = ["queue-record-delivered-again", "queue-outcome-lost", "queue-operation"];
    run_seeds(plan::QUEUE_SEEDS, &states);
}

/// Replicas compact a table and copy it from each other, while they have faults.
#[test]
fn compaction_changes_no_table() {
    let states =
        ["compacted-records-copied", "power-cut-in-compaction", "table-read-from-several-replicas"];
    run_seeds(plan::COMPACTION_SEEDS, &states);
}

/// This seed tries to corrupt one entry in the segments of all three replicas, while the redo log
/// of a running node still contains it.
#[test]
fn injected_corruption_leaves_a_readable_copy() {
    let tally = runs::run_seed(plan::COMPACTION_SEEDS + 87_091).unwrap();
    assert!(tally.get("corruption") > 0, "the seed no longer corrupts anything");
}
