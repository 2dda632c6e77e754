//! The queues of a partition. Their state is a part of each checkpoint, so it has a limit.
//!
//! # Invariants
//! * All queues of a partition share that limit, so that the state fits into one entry. A larger
//!   state would stop a node that copies the partition.

use std::collections::BTreeMap;

use super::{OPEN_RECORDS_MAX, Queue};
use crate::partition::command::GroupId;

/// Maximum number of open records of all queues of a partition. A full queue leaves a part to the
/// others.
pub const TOTAL_OPEN_RECORDS_MAX: usize = OPEN_RECORDS_MAX + OPEN_RECORDS_MAX / 4;
/// Approximate maximum size of the errors and contents that all queues of a partition keep, in
/// bytes.
const TOTAL_TEXT_BYTES_MAX: u64 = 8 << 20;

/// The number of open records, and the size of their errors and contents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct QueueSize {
    pub(crate) records: usize,
    pub(crate) text_bytes: u64,
}

impl QueueSize {
    /// Returns the size that a queue may have if the others have this one.
    fn limit_for_another(self) -> Self {
        let records = TOTAL_OPEN_RECORDS_MAX.saturating_sub(self.records).min(OPEN_RECORDS_MAX);
        Self { records, text_bytes: TOTAL_TEXT_BYTES_MAX.saturating_sub(self.text_bytes) }
    }
}

/// The queues by group.
///
/// * `total` is the size of all queues.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Queues {
    by_group: BTreeMap<GroupId, Queue>,
    total: QueueSize,
}

impl Queues {
    pub(crate) fn get(&self, group: &GroupId) -> Option<&Queue> {
        self.by_group.get(group)
    }

    /// Returns the size of all queues except one.
    fn others(&self, queue: &Queue) -> QueueSize {
        let QueueSize { records, text_bytes } = queue.size();
        QueueSize {
            records: self.total.records - records,
            text_bytes: self.total.text_bytes - text_bytes,
        }
    }

    /// Returns the size that a queue may have now.
    pub(crate) fn limit(&self, queue: &Queue) -> QueueSize {
        self.others(queue).limit_for_another()
    }

    pub(crate) fn remove(&mut self, group: &GroupId) -> Option<Queue> {
        let queue = self.by_group.remove(group)?;
        self.total = self.others(&queue);
        Some(queue)
    }

    pub(crate) fn insert(&mut self, group: GroupId, queue: Queue) {
        let QueueSize { records, text_bytes } = queue.size();
        self.total.records += records;
        self.total.text_bytes += text_bytes;
        let before = self.by_group.insert(group, queue);
        assert!(before.is_none(), "a queue must be removed before it is replaced");
    }

    /// Calls `change` with a queue and the size that it may have.
    pub(crate) fn change<T>(
        &mut self,
        group: &GroupId,
        change: impl FnOnce(&mut Queue, QueueSize) -> T,
    ) -> Option<T> {
        let queue = self.by_group.get(group)?;
        let others = self.others(queue);
        let queue = self.by_group.get_mut(group)?;
        let changed = change(queue, others.limit_for_another());
        queue.pack();
        let QueueSize { records, text_bytes } = queue.size();
        self.total.records = others.records + records;
        self.total.text_bytes = others.text_bytes + text_bytes;
        Some(changed)
    }
}
