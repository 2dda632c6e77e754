//! Remembers for `quipu doctor` which groups have missed records, because the records were deleted
//! before the group read them. A simple member ignores the message about such a gap.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use quipu_protocol::proto::internal::MissedRecords;
use quipu_protocol::types::Id;

/// Time for which a node remembers the last gap of a group: one hour.
const REMEMBERED_MS: i64 = 60 * 60 * 1000;

/// The records that groups have missed on this node, by the id of the group.
#[derive(Debug, Default)]
pub(crate) struct Missed(Mutex<BTreeMap<Id, MissedRecords>>);

impl Missed {
    /// Notes that a group has missed records.
    pub(crate) fn add(&self, group: Id, records: u64, now_ms: i64) {
        let mut groups = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        groups.retain(|_, missed| is_recent(missed, now_ms));
        let missed = groups.entry(group).or_default();
        missed.group_id = Some(group);
        missed.records += records;
        missed.time_ms = now_ms;
    }

    /// Returns the groups that have missed records recently.
    pub(crate) fn recent(&self, now_ms: i64) -> Vec<MissedRecords> {
        let groups = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        groups.values().filter(|missed| is_recent(missed, now_ms)).copied().collect()
    }
}

fn is_recent(missed: &MissedRecords, now_ms: i64) -> bool {
    now_ms - missed.time_ms < REMEMBERED_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_add_up_and_are_forgotten_an_hour_after_the_last_one() {
        let missed = Missed::default();
        missed.add(Id::default(), 3, 0);
        missed.add(Id::default(), 4, 1_000);
        assert_eq!(missed.recent(REMEMBERED_MS)[0].records, 7);
        assert_eq!(missed.recent(REMEMBERED_MS + 1_000), []);
    }
}
