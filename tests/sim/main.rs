//! Simulates whole clusters. Each runs in one thread and depends only on its seed.
//!
//! `QUIPU_SEED` is the first seed and `QUIPU_SIM_SEEDS` the number of seeds of each test. By default,
//! the run is short enough for every change. Each test prints how often its runs had each event and
//! each rare state.

#![allow(unreachable_pub, reason = "the test modules share helpers")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod clients;
mod federation;
mod node;
mod oracle;
mod plan;
mod runs;
mod tally;
mod transactions;
mod world;

use quipu_testing::{number_variable, seed};
use runs::{Runs, Simulation};

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs the seeds after `first`.
///
/// With the default seeds, and with very many, each of `states` must occur in some run. Otherwise the test would pass without
/// having tested that state. A hundred other seeds can miss a rare state by chance.
fn run_seeds(simulation: Simulation, first: u64, states: &[&str]) {
    let count = number_variable("QUIPU_SIM_SEEDS").unwrap_or(simulation.seeds);
    let report = Runs { simulation, first: first + seed(), count }.run();
    eprintln!("{report}");
    assert!(report.failures.is_empty(), "{} seeds failed", report.failures.len());
    let must_reach_states = (seed() == 1 && count >= simulation.seeds) || count >= 3000;
    for what in states.iter().filter(|_| must_reach_states) {
        assert!(report.tally.get(what) > 0, "no simulation had the state {what}");
    }
}

#[test]
fn clusters_converge_despite_faults() {
    let states = ["power-cut-of-all", "suffix-truncated", "read-index-returned"];
    run_seeds(runs::REPLICATION, 0, &states);
}

/// A group copies the log of another one, while both have faults.
#[test]
fn mirrors_equal_their_origins() {
    let states = ["copied", "copy-skipped-deleted-entries", "copy-out-of-order-refused"];
    run_seeds(runs::REPLICATION, plan::MIRROR_SEEDS, &states);
}

/// Workers share the records of a queue, while they and the nodes have faults.
#[test]
fn each_record_of_a_queue_is_processed_once() {
    let states = ["queue-record-delivered-again", "queue-outcome-lost", "queue-operation"];
    run_seeds(runs::REPLICATION, plan::QUEUE_SEEDS, &states);
}

/// Clients write to several partitions at a time, while they and the nodes have faults, and requests arrive late or twice.
#[test]
fn transactions_are_stored_as_a_whole_or_not_at_all() {
    let states =
        ["transaction-committed", "transaction-outcome-asked", "transaction-record-processed"];
    run_seeds(runs::REPLICATION, plan::TRANSACTION_SEEDS, &states);
}

/// Replicas compact a table and copy it from each other, while they have faults.
#[test]
fn compaction_changes_no_table() {
    let states =
        ["compacted-records-copied", "power-cut-in-compaction", "table-read-from-several-replicas"];
    run_seeds(runs::REPLICATION, plan::COMPACTION_SEEDS, &states);
}

/// Clusters take over a topic from each other, while nodes and the network fail.
#[test]
fn topics_move_between_clusters() {
    let states = ["promoted", "copy-continued-in-place", "link-deleted", "several-owners"];
    let is_long = number_variable("QUIPU_SIM_SEEDS").is_some_and(|seeds| seeds >= 3000);
    run_seeds(runs::FEDERATION, 0, if is_long { tally::OF_FEDERATION } else { &states });
}
