//! Counts the events of a simulation.

use std::collections::BTreeMap;
use std::fmt;

/// Rare states of a cluster that the simulation must cover. The other counters only describe how
/// difficult the runs were.
const RARE: &[&str] = &[
    "append-stalled-by-full-disk",
    "append-stalled-and-resumed",
    "cold-catch-up",
    "corrupt-entries-truncated",
    "corruption-repaired",
    "corruption-found-while-running",
    "corruption-on-all-nodes",
    "commit-inferred-from-later-change",
    "election-by-transfer",
    "frame-with-wrong-group-rejected",
    "frame-with-wrong-node-rejected",
    "frame-with-wrong-cluster-rejected",
    "corrupt-frame-rejected",
    "frame-replayed",
    "membership-change-completed-by-next-leader",
    "leadership-transferred-before-removal",
    "leadership-transferred-for-slow-disk",
    "leader-lost-with-uncommitted-tail",
    "leader-removed-itself",
    "leader-stepped-down-without-quorum",
    "learner-promoted-during-partition",
    "single-voter-extended",
    "minority-stopped",
    "power-cut-during-membership-change",
    "power-cut-of-all",
    "old-producer-fenced",
    "old-offset-commit-rejected",
    "read-index-returned",
    "read-by-follower",
    "retry-acknowledged-after-leader-change",
    "replica-waits-for-repair",
    "committed-entries-truncated",
    "snapshot-installed",
    "suffix-truncated",
    "sync-failed",
    "tail-lost",
    "tail-repaired",
    "tail-torn",
    "tail-torn-out-of-order",
    "future-term-dropped",
    "unsynced-suffix-truncated",
    "vote-rejected-for-lost-tail",
    "wipe",
];

/// Prefix of counters that keep the maximum instead of the sum.
const HIGHEST: &str = "slowest";

/// Counters by name.
#[derive(Debug, Default, Clone)]
pub struct Tally {
    counts: BTreeMap<&'static str, u64>,
}

impl Tally {
    pub fn add(&mut self, what: &'static str, count: u64) {
        if count > 0 {
            *self.counts.entry(what).or_default() += count;
        }
    }

    pub fn merge(&mut self, other: &Self) {
        for (what, count) in &other.counts {
            if what.starts_with(HIGHEST) {
                self.raise(what, *count);
            } else {
                self.add(what, *count);
            }
        }
    }

    /// Raises a counter to `value` if it is lower.
    pub fn raise(&mut self, what: &'static str, value: u64) {
        let highest = self.counts.entry(what).or_default();
        *highest = value.max(*highest);
    }

    pub fn get(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or(0)
    }

    /// Writes all counters, those of rare states at the end.
    pub fn write(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "events:")?;
        for (what, count) in self.counts.iter().filter(|(what, _)| !RARE.contains(what)) {
            writeln!(f, "  {count:>12}  {what}")?;
        }
        writeln!(f, "rare states:")?;
        for what in RARE {
            writeln!(f, "  {:>12}  {what}", self.get(what))?;
        }
        Ok(())
    }
}
