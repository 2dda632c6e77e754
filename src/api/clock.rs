//! The time for deletions by age, of records and of idle groups.
//!
//! No single clock decides a deletion. The clock of a node counts while a majority of the nodes
//! agrees with it. If the clocks of all nodes jump, the time of the jump does not count towards the
//! age of data: see [`quipu_engine::cluster::Timeline`].

use std::sync::Arc;

use quipu_engine::cluster::command::Topic;
use quipu_engine::cluster::{Node, State};
use quipu_protocol::types::{EARLIEST_TIME_MS, now_ms};

/// The reason why nothing is deleted by its age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ClockError {
    /// The clock shows a time before the first release of this program.
    #[error("the node's clock shows a time in the distant past; set it")]
    TooEarly,
    /// A majority of the nodes agrees on another time.
    #[error("the node's clock is {ahead_ms} ms ahead of those of the other nodes; set it")]
    Deviates {
        /// Negative if the clock is behind.
        ahead_ms: i64,
    },
    /// Too few nodes have confirmed the clock.
    #[error("no majority of the nodes has confirmed the node's clock yet")]
    Unconfirmed,
    /// The clock has jumped, or the cluster has just started.
    #[error("the leader of the metadata has not recorded the time yet")]
    Unrecorded,
}

/// A time that is reliable enough for deletions.
#[derive(Debug, Clone)]
pub struct ReliableTime {
    /// The current time in milliseconds since 1970.
    pub now_ms: i64,
    state: Arc<State>,
}

impl ReliableTime {
    /// Returns the time at which data was written that now reaches this age.
    pub fn before(&self, age_ms: u64) -> i64 {
        self.state.timeline().time_before(self.now_ms, age_ms)
    }

    /// Like [`Self::before`], for the records of a topic. A restored topic has not aged while it
    /// was gone.
    pub fn before_in(&self, topic: &Topic, age_ms: u64) -> i64 {
        topic.time_before(self.state.timeline(), self.now_ms, age_ms)
    }
}

/// Reads the clock of a node.
///
/// # Errors
/// [`ClockError`].
pub fn read(node: &Node) -> Result<ReliableTime, ClockError> {
    let now_ms = read_confirmed(node)?;
    let state = node.state();
    if state.timeline().is_continued_by(now_ms) {
        Ok(ReliableTime { now_ms, state })
    } else {
        Err(ClockError::Unrecorded)
    }
}

/// Returns the time in milliseconds since 1970 if a majority of the nodes agrees with it.
pub fn read_confirmed(node: &Node) -> Result<i64, ClockError> {
    let now_ms = now_ms();
    if now_ms < EARLIEST_TIME_MS {
        return Err(ClockError::TooEarly);
    }
    match node.clock_deviation_ms(node.id()) {
        Some(0) => Ok(now_ms),
        Some(ahead_ms) => Err(ClockError::Deviates { ahead_ms }),
        None => Err(ClockError::Unconfirmed),
    }
}
