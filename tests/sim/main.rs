//! Simulates whole clusters. Each runs in one thread and depends only on its seed.
//!
//! `QUIPU_SIM_SEED` is the first seed and `QUIPU_SIM_SEEDS` the number of seeds. By default, the
//! run is short enough for every change. The events and the number of rare states are printed and
//! written to the target directory.

#![allow(unreachable_pub, reason = "the test modules share helpers")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod clients;
mod federation;
mod node;
mod oracle;
mod plan;
mod rng;
mod runs;
#[path = "../support/sim_fs/mod.rs"]
mod sim_fs;
mod tally;
mod transactions;
mod world;

use std::time::Duration;

use runs::Runs;

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Default time limit.
const TIME_MAX: Duration = Duration::from_secs(300);

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("the variable is a number"))
}

/// Returns the time limit. There is none if the number of seeds is set, unless `QUIPU_SIM_SECONDS`
/// is set as well.
fn time_max(seeds: Option<u64>) -> Duration {
    let default = seeds.map_or(TIME_MAX, |_| Duration::MAX);
    env("QUIPU_SIM_SECONDS").map_or(default, Duration::from_secs)
}

/// Returns the number of threads: `QUIPU_SIM_THREADS` or the number of cores.
fn threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    env("QUIPU_SIM_THREADS").map_or(cores, |threads| threads as usize)
}

/// Runs a seed that failed before a bug was fixed.
fn run_fixed_seed(seed: u64) {
    if let Err(why) = runs::run_seed(runs::REPLICATION, seed) {
        panic!("seed {seed} failed: {why}");
    }
}

#[test]
fn merged_appends_are_consecutive() {
    run_fixed_seed(1);
    run_fixed_seed(58);
}

#[test]
fn readers_never_see_entries_that_will_be_truncated() {
    run_fixed_seed(454);
}

#[test]
fn a_diverged_replica_truncates_entries_before_the_leaders_log() {
    run_fixed_seed(10_553);
}

#[test]
fn appends_wait_until_a_snapshot_is_installed() {
    run_fixed_seed(509_651);
}

#[test]
fn logs_can_be_copied_one_after_the_other() {
    run_fixed_seed(682_792);
}

/// The other replica has dropped the corrupt entries and has lost the end of its own log.
#[test]
fn a_log_is_not_truncated_because_of_a_shorter_log() {
    run_fixed_seed(600_552);
}

/// One of three replicas lost an entry that no other replica has. The second one lost the end of
/// its log.
#[test]
fn a_replica_that_cannot_lead_does_not_restore_a_lost_tail() {
    run_fixed_seed(605_556);
}

/// One of three replicas is new. The second one lost the end of its log. Only this one knows that
/// the membership change is complete.
#[test]
fn a_candidate_learns_of_a_change_from_a_rejected_vote() {
    run_fixed_seed(607_937);
}

/// The log is corrupt in two places. The other replicas only have the entries after the first one.
#[test]
fn a_log_is_repaired_after_an_unfillable_gap() {
    run_fixed_seed(620_012);
}

/// The replica with the entry is unavailable while the others respond that the entry is too old.
#[test]
fn skipped_entries_are_requested_again() {
    run_fixed_seed(603_953);
}

/// The leader lost the entry while it was running and had not committed it.
#[test]
fn a_leader_without_an_uncommitted_entry_steps_down() {
    run_fixed_seed(613_466);
}

/// The replica had lost more entries before and still counts as having them.
#[test]
fn a_second_lost_tail_is_covered_by_the_first() {
    run_fixed_seed(1_890);
}

/// The leader's log is corrupt in two places. The other replicas only have the entries after the
/// first one.
#[test]
fn a_leader_is_repaired_after_an_unfillable_gap() {
    run_fixed_seed(658_216);
}

/// A later leader has replaced the entry before the lost one.
#[test]
fn a_lost_tail_ends_when_a_later_leader_replaces_it() {
    run_fixed_seed(660_055);
}

/// The journal had the membership of a snapshot, and the log still had the entries of a former leader.
#[test]
fn an_interrupted_snapshot_commits_no_entry_of_the_old_log() {
    run_fixed_seed(plan::COMPACTION_SEEDS + 12_786);
    run_fixed_seed(plan::COMPACTION_SEEDS + 16_561);
}

/// One replica has the missing entries. Another one has the first of them from an earlier term.
#[test]
fn a_repair_does_not_always_begin_with_an_abandoned_history() {
    run_fixed_seed(plan::COMPACTION_SEEDS + 40_216);
}

/// A paused leader resumes with a membership that the group has changed since.
#[test]
fn a_former_leader_removes_no_replica() {
    run_fixed_seed(7_886);
}

/// The compacted part ends within a batch of the segments.
#[test]
fn a_pass_reads_each_record_once() {
    run_fixed_seed(plan::COMPACTION_SEEDS + 18_786);
    run_fixed_seed(plan::COMPACTION_SEEDS + 19_119);
}

/// Runs the seeds after `first`. `states` are counters that must not be zero.
fn run_seeds(simulation: runs::Simulation, first: u64, states: &[&str]) {
    let seeds = env("QUIPU_SIM_SEEDS");
    let runs = Runs {
        first: first + env("QUIPU_SIM_SEED").unwrap_or(1),
        count: seeds.unwrap_or(simulation.seeds),
        time_max: time_max(seeds),
        threads: threads(),
        simulation,
        ..Runs::default()
    };
    let report = runs.run();
    let text = report.to_string();
    eprintln!("{text}");
    let file = format!("{}/{}-{first}.txt", env!("CARGO_TARGET_TMPDIR"), simulation.test);
    std::fs::write(file, &text).unwrap();
    assert!(report.failures.is_empty(), "{text}");
    for what in states.iter().filter(|_| seeds.is_none()) {
        assert!(report.tally.get(what) > 0, "no simulation had the state {what}");
    }
}

#[test]
fn clusters_converge_despite_faults() {
    run_seeds(runs::REPLICATION, 0, &[]);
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
    run_seeds(runs::FEDERATION, 0, tally::OF_FEDERATION);
}
