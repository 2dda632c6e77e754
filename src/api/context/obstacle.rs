//! The reasons why a node does not compact a partition, for `quipu doctor` and the metrics.

use std::collections::BTreeMap;

use arc_swap::ArcSwap;
use quipu_protocol::types::LogId;

/// The partitions of this node that keep all records although they should be compacted.
#[derive(Debug, Default)]
pub struct Obstacles(pub ArcSwap<BTreeMap<LogId, Obstacle>>);

/// The reason why the compaction of a partition is late.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub cause: Cause,
    /// Describes the problem and its remedy.
    pub reason: String,
}

/// The kind of an [`Obstacle`]. Its name in lower case is a label of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Clock,
    Damage,
    Disk,
    Durability,
    Group,
    Link,
    Memory,
    Replica,
    Other,
}

impl Cause {
    pub fn with(self, reason: impl std::fmt::Display) -> Obstacle {
        Obstacle { cause: self, reason: reason.to_string() }
    }
}
