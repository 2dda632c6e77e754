//! The history of a group.

use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A member that owns a partition in a generation. Each stream of a member has its own number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub member: u64,
    pub partition: u32,
    pub generation: u64,
}

/// Offsets named `to` are exclusive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventKind {
    Joined {
        member: u64,
    },
    /// The member has left or stopped responding.
    Left {
        member: u64,
    },
    /// `resumed` is the earlier generation of the member if it continues at its own position.
    Assigned {
        owner: Owner,
        next_offset: u64,
        resumed: Option<u64>,
    },
    Delivered {
        owner: Owner,
        from: u64,
        to: u64,
    },
    Revoked(Owner),
    Released(Owner),
    Lost {
        owner: Owner,
        is_reassigned: bool,
    },
    /// The outcome of a commit without another event is unknown.
    CommitSent {
        id: u64,
        owner: Owner,
        offset: u64,
    },
    CommitAccepted {
        id: u64,
    },
    CommitRejected {
        id: u64,
    },
    FetchSent {
        id: u64,
    },
    /// A committed offset in the response to a fetch.
    Fetched {
        id: u64,
        partition: u32,
        offset: u64,
    },
    ResetSent {
        partition: u32,
        to: u64,
    },
    ResetDone {
        partition: u32,
    },
    Fault(String),
}

#[derive(Debug, Clone)]
pub struct Event {
    pub at: Duration,
    pub kind: EventKind,
}

/// The committed offset of a partition at the end of a run.
#[derive(Debug, Clone, Copy)]
pub struct FinalOffset {
    pub partition: u32,
    pub committed: u64,
    pub high_watermark: u64,
}

#[derive(Debug)]
pub struct History {
    started: Instant,
    events: Mutex<Vec<Event>>,
}

impl History {
    pub fn new() -> Self {
        Self { started: Instant::now(), events: Mutex::default() }
    }

    /// Adds an event. The lock is held while the clock is read, so that times never decrease.
    pub fn push(&self, kind: EventKind) {
        let mut events = self.events.lock().unwrap();
        events.push(Event { at: self.started.elapsed(), kind });
    }

    pub fn events(&self) -> Vec<Event> {
        self.events.lock().unwrap().clone()
    }
}
