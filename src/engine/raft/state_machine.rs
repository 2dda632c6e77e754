//! Interface of the state machines.
//!
//! # Invariants
//! * A segment has no checkpoint if it follows an entry that this version does not know. Otherwise,
//!   the replica would fail to start after a rollback and another upgrade.

use bytes::Bytes;

use super::group::Group;
use super::outputs::Fault;
use crate::storage::Entry;

/// Current time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Clock {
    /// Milliseconds of a monotonic clock with any start.
    pub monotonic_ms: u64,
    /// Milliseconds since 1970.
    pub wall_ms: i64,
    /// True if a majority of the nodes agrees with `wall_ms`. Append times decrease only then.
    pub is_agreed: bool,
}

/// Identifies a request and its response. Chosen by the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

pub type Responses<A> = Vec<(RequestId, A)>;

/// The part of a log that is in a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Archived {
    /// The last entry in the bucket. Later entries stay on the disk.
    pub last_index: u64,
    /// The offsets that readers can get from the bucket, so that replicas need not have them.
    pub start_offset: u64,
    pub end_offset: u64,
    /// The offset before which the records have never been in this log.
    pub inherited_end: u64,
}

/// The skips of offsets that a log has made after losses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Skipped {
    /// The last loss for which the log has skipped, as the metadata counts them.
    pub losses: u64,
    /// The offset after the last skip, or 0.
    pub end: u64,
}

/// The state machine of a group, with its waiting requests: a partition or the cluster metadata.
///
/// The state depends only on the log. Only [`StateMachine::advance`] and [`StateMachine::replay`]
/// change it, entry by entry.
pub trait StateMachine: Sized {
    /// Type of requests.
    type Request;
    /// Type of responses.
    type Response;

    /// Creates the state machine of a log that starts after entry `index`.
    fn new(index: u64) -> Self;

    /// Restores the state machine from a checkpoint of [`StateMachine::checkpoint_at`].
    ///
    /// # Errors
    /// The reason why the checkpoint is invalid.
    fn restore(state: &[u8]) -> Result<Self, String>;

    /// Returns a checkpoint of the current state.
    fn checkpoint(&self) -> Bytes;

    /// Returns a copy of the state machine without its waiting requests.
    fn copy_state(&self) -> Self;

    /// Returns the index of the last applied entry.
    fn applied_index(&self) -> u64;

    /// Applies an entry that was committed before the replica started.
    ///
    /// # Errors
    /// The reason why the replica must stop.
    fn replay(&mut self, entry: &Entry) -> Result<(), Fault>;

    /// Processes a request. The response may follow later.
    fn handle_request(
        &mut self,
        request_id: RequestId,
        request: Self::Request,
        group: &mut Group,
        now: Clock,
        responses: &mut Responses<Self::Response>,
    );

    /// Applies committed entries and completes the requests that waited for them.
    ///
    /// # Errors
    /// The reason why the replica must stop.
    fn advance(
        &mut self,
        group: &mut Group,
        responses: &mut Responses<Self::Response>,
    ) -> Result<(), Fault>;

    /// Completes all waiting requests with an unknown outcome.
    fn fail_waiters(&mut self, responses: &mut Responses<Self::Response>);

    /// Returns false for an early response: another one with the same id follows when the request
    /// no longer uses memory.
    fn is_final(_response: &Self::Response) -> bool {
        true
    }

    /// Returns the response to a request for an unknown group.
    fn unknown_group() -> Self::Response;

    /// Returns the earliest offset to keep, according to the log. `None` if the entries have no
    /// offsets.
    fn log_start(&self) -> Option<u64>;

    /// Returns the offset before which readers get records, if the entries up to `committed_index`
    /// are committed. `None` if the group has forgotten the entry.
    fn readable_end(&self, group: &Group, committed_index: u64) -> Option<u64> {
        group.tip_at(committed_index).map(|tip| tip.end_offset)
    }

    /// Returns the part of the log that is in a bucket.
    fn archived(&self) -> Option<Archived> {
        None
    }

    fn skipped(&self) -> Skipped {
        Skipped::default()
    }

    /// See [`ReplicaStatus::applied_command`](super::ReplicaStatus::applied_command).
    fn applied_command(&self) -> u64 {
        0
    }

    /// Returns true if the log mirrors another one.
    fn is_mirror(&self) -> bool {
        false
    }

    /// Returns true if transactions are open.
    fn has_open_transactions(&self) -> bool {
        false
    }

    /// Returns the state after entry `index`, which may be uncommitted. `index` is never below
    /// [`StateMachine::applied_index`]. Returns `None` if this version does not know an entry
    /// before: the replica stops when the entry is committed, and a newer version replays it from
    /// an earlier checkpoint.
    fn checkpoint_at(&self, index: u64, group: &Group) -> Option<Bytes> {
        let applied = self.applied_index();
        assert!(
            index >= applied,
            "cannot return the state at {index}, because {applied} is already applied"
        );
        if index == applied {
            return Some(self.checkpoint());
        }
        let mut machine = self.copy_state();
        for index in applied + 1..=index {
            let entry = group.entry(index).expect("unapplied entries are in memory");
            machine.replay(entry).ok()?;
        }
        let reached = machine.applied_index();
        assert!(reached == index, "the state must be at {index}, not at {reached}");
        Some(machine.checkpoint())
    }
}
