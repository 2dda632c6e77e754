//! Tells the tasks of a node which replicas have changed, so that they need not visit all of them.

use std::collections::BTreeSet;

use quipu_protocol::types::LogId;
use tokio::sync::broadcast::{self, error::TryRecvError};

/// Number of changes that a task can be behind. After more, the task visits all replicas.
const UNREAD_MAX: usize = 1_024;

/// The sending side. `None` stands for a change that concerns all replicas.
#[derive(Debug)]
pub(super) struct ChangeFeed(broadcast::Sender<Option<LogId>>);

/// The changes that one task has not seen yet.
#[derive(Debug)]
pub struct ChangedLogs {
    receiver: broadcast::Receiver<Option<LogId>>,
    is_new: bool,
}

impl Default for ChangeFeed {
    fn default() -> Self {
        Self(broadcast::Sender::new(UNREAD_MAX))
    }
}

impl ChangeFeed {
    pub(super) fn send(&self, log: Option<LogId>) {
        #[expect(clippy::let_underscore_must_use, reason = "no task has subscribed")]
        let _ = self.0.send(log);
    }

    pub(super) fn subscribe(&self) -> ChangedLogs {
        ChangedLogs { receiver: self.0.subscribe(), is_new: true }
    }
}

impl ChangedLogs {
    /// Returns the logs that have changed since the last call. Returns `None` if the task must
    /// visit all logs, as after the first call.
    pub fn take(&mut self) -> Option<BTreeSet<LogId>> {
        let mut logs = BTreeSet::new();
        let mut is_complete = !std::mem::take(&mut self.is_new);
        loop {
            match self.receiver.try_recv() {
                Ok(Some(log)) => drop(logs.insert(log)),
                Ok(None) | Err(TryRecvError::Lagged(_)) => is_complete = false,
                Err(TryRecvError::Empty | TryRecvError::Closed) => {
                    return is_complete.then_some(logs);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_may_have_missed_a_change_visits_all_logs() {
        let feed = ChangeFeed::default();
        let mut changed = feed.subscribe();
        assert_eq!(changed.take(), None);
        for (log, count, expected) in [
            (Some(LogId::NIL), 2, Some([LogId::NIL].into())),
            (Some(LogId::NIL), UNREAD_MAX + 1, None),
            (None, 1, None),
            (None, 0, Some([].into())),
        ] {
            (0..count).for_each(|_| feed.send(log));
            assert_eq!(changed.take(), expected, "{count} times {log:?}");
        }
    }
}
