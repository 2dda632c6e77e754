//! Decides when the leader of a partition uploads its next object. No I/O.
//!
//! Stores charge for each request. So entries wait until they fill an object, but not longer than
//! `bucket.object_interval`. Meanwhile, the tails have them.
//!
//! The cleaner keeps the last object of a log, and the object before the first one that has needed
//! records. So that deleted records leave the bucket, an idle log gets further objects, too.

use std::time::Duration;

use quipu_engine::partition::archive::Waiting;
use tokio::time::Instant;

/// The limits for the entries that wait for an object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) object_bytes: u64,
    pub(super) interval: Duration,
}

/// The entries of a partition that are in no object yet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Backlog {
    pub(super) waiting: Waiting,
    /// The time of the next object. `None` while no waiting entry matters for a restore.
    deadline: Option<Instant>,
}

impl Backlog {
    /// Returns the backlog of a log whose objects end with the entry `last_index`.
    pub(super) fn after(last_index: u64) -> Self {
        Self { waiting: Waiting { last_index, ..Waiting::default() }, deadline: None }
    }

    /// Sets the waiting entries. `last_object_age` is the age of the last entry that is in an
    /// object.
    pub(super) fn update(
        &mut self,
        waiting: Waiting,
        last_object_age: Duration,
        limits: Limits,
        now: Instant,
    ) {
        self.waiting = waiting;
        if waiting.needs_backup && self.deadline.is_none() {
            // The interval counts from the last object. Otherwise, frequent changes of the leader
            // would postpone the next object forever.
            self.deadline = Some(now + limits.interval.saturating_sub(last_object_age));
        }
    }

    pub(super) fn is_due(&self, limits: Limits, now: Instant) -> bool {
        self.deadline
            .is_some_and(|deadline| now >= deadline || self.waiting.bytes >= limits.object_bytes)
    }
}

/// Returns true if a log should get an object for a `round` of erasure, although no entry needs a
/// backup. `last_object_age` is the age of the last entry that is in an object, and `since_upload`
/// the time since the last upload in this term.
///
/// The age survives a change of the leader. It is not enough, because an object can end with an old
/// entry, and would then cause the next one at once.
pub(super) fn is_idle_object_due(
    last_object_age: Duration,
    since_upload: Option<Duration>,
    round: Duration,
) -> bool {
    since_upload.unwrap_or(last_object_age) >= round
}

/// Returns true if a compacted topic should upload its compacted records again, so that the cleaner
/// can delete the objects with their earlier versions. So the bucket needs at most about twice the
/// size of the topic.
pub(super) fn is_base_due(bytes_since_base: u64, compacted_bytes: u64, limits: Limits) -> bool {
    bytes_since_base > compacted_bytes.max(limits.object_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_due_when_it_is_full_or_late() {
        let limits = Limits { object_bytes: 100, interval: Duration::from_secs(60) };
        let now = Instant::now();
        let is_due = |bytes, needs_backup, age_s, after_s| {
            let mut backlog = Backlog::after(0);
            let waiting = Waiting { last_index: 1, bytes, needs_backup };
            backlog.update(waiting, Duration::from_secs(age_s), limits, now);
            backlog.is_due(limits, now + Duration::from_secs(after_s))
        };
        assert!(!is_due(99, true, 0, 59));
        assert!(is_due(100, true, 0, 0) && is_due(1, true, 0, 60) && is_due(1, true, 50, 10));
        assert!(!is_due(1_000, false, 0, 1_000), "the command of an upload causes no upload");
    }
}
