//! Servers with planted bugs. Each bug violates a rule, and the churn test must detect it.
//!
//! A planted bug affects the whole process, so the churn test runs in a child process.
//! `QUIPU_CHURN_BUG` selects a bug by its name.

use std::process::Command;
use std::time::{Duration, Instant};

use quipu::raft::mutations::Mutation;

/// The time limit for each bug.
const SEARCH_MAX: Duration = Duration::from_secs(300);
const SECONDS: &str = "12";
const CHURN: &str = "groups::churn::a_group_stays_consistent_during_churn";

/// The bugs, and the rules that they violate. One of the rules is enough.
const BUGS: [(Mutation, &[&str]); 5] = [
    (Mutation::AssignedBeforeRelease, &["NotRevoked"]),
    // After a reset of the offset, a late commit skips records.
    (Mutation::LateCommitApplied, &["Regress", "GroupSkip"]),
    (Mutation::ClaimedWithoutFence, &["Zombie", "Regress"]),
    (Mutation::PositionBeforeFence, &["Regress"]),
    (Mutation::ResumedUnasked, &["WrongResume", "GroupSkip"]),
];

/// Runs the churn test with a bug. Returns the lines with violations.
fn violations(bug: Mutation, seed: u64) -> Vec<String> {
    let child = Command::new(std::env::current_exe().unwrap())
        .args([CHURN, "--exact", "--nocapture"])
        .env("PLANTED_BUG", format!("{bug:?}"))
        .env("QUIPU_CHURN_SEED", seed.to_string())
        .env("QUIPU_CHURN_SECONDS", SECONDS)
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&child.stderr);
    let violations = output.lines().filter(|line| line.contains(" violates "));
    violations.map(str::to_owned).collect()
}

/// Runs the test until it detects a bug. Returns the seed, the time and the violation.
fn find(bug: Mutation, rules: &[&str]) -> Option<(u64, Duration, String)> {
    let started = Instant::now();
    let is_expected = |line: &String| rules.iter().any(|rule| line.contains(&format!(" {rule}:")));
    (1..).take_while(|_| started.elapsed() < SEARCH_MAX).find_map(|seed| {
        let found = violations(bug, seed).into_iter().find(is_expected)?;
        Some((seed, started.elapsed(), found))
    })
}

#[test]
fn every_planted_bug_of_groups_is_detected() {
    let selected = std::env::var("QUIPU_CHURN_BUG").ok();
    let is_selected =
        |bug: &Mutation| selected.as_ref().is_none_or(|name| *name == format!("{bug:?}"));
    let mut missed = Vec::new();
    for (bug, rules) in BUGS.into_iter().filter(|(bug, _)| is_selected(bug)) {
        match find(bug, rules) {
            Some((seeds, time, violation)) => {
                eprintln!("{seeds:>3} runs {time:>6.1?}  {bug:?}: {violation}");
            }
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not detected: {missed:?}");
}
