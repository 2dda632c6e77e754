//! The share sessions of a node. No I/O.
//!
//! A session is not bound to a connection, because franz-go fetches on one connection and
//! acknowledges on another one.
//!
//! # Invariants
//! * A broken connection releases no records. The consumer may still be processing them, so two
//!   workers could hold the same key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quipu_api::gate::{Authorized, to};
use quipu_api::queue;
use quipu_protocol::proto::stream::Share;
use tokio::time::Instant;
use uuid::Uuid;

use crate::client::Client;
use crate::error::{
    INVALID_REQUEST, INVALID_SHARE_SESSION_EPOCH, Refusal, SHARE_SESSION_LIMIT_REACHED,
    SHARE_SESSION_NOT_FOUND,
};
use crate::group::TEXT_BYTES_MAX;

/// The epochs with which a client opens and closes its session.
pub(super) const OPEN: i32 = 0;
pub(super) const CLOSE: i32 = -1;
/// Maximum number of sessions of one user on a node.
const SESSIONS_MAX: usize = 10_000;
/// Maximum number of partitions in a session, and of records that its client has not acknowledged.
pub(super) const ENTRIES_MAX: usize = 10_000;
/// The memory that a session needs for one partition or one record, in bytes.
const ENTRY_BYTES: usize = 200;
/// Time for which a node remembers a record after its lease, and a session after its last request
/// and its last record.
const MEMORY: Duration = Duration::from_secs(10 * 60);

/// The id of a topic, and the number of a partition.
pub(super) type PartitionId = (Uuid, i32);

/// The sessions by user, and by group and member.
type ByUser = BTreeMap<String, BTreeMap<(String, String), Arc<Session>>>;

#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<ByUser>);

#[derive(Debug)]
pub(super) struct Session {
    pub(super) group: String,
    /// Its field `ending` is cancelled when the client has closed the session.
    pub(super) receiving: queue::session::Session,
    state: Mutex<State>,
}

#[derive(Debug)]
pub(super) struct State {
    /// The epoch that the next request of the client must have.
    next_epoch: i32,
    used_at: Instant,
    /// The partitions from which the client wants records.
    pub(super) partitions: BTreeSet<PartitionId>,
    /// The records that the client has got and not settled, by partition and offset.
    pub(super) held: BTreeMap<(PartitionId, i64), Held>,
    memory: Share,
}

/// A record that a client has got, and not settled yet.
#[derive(Debug, Clone)]
pub(super) struct Held {
    /// The receipt of the delivery, which the queue needs to settle the record.
    pub(super) receipt: String,
    pub(super) lease_end: Instant,
}

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, ByUser> {
        self.0.lock().expect("no thread panics with the lock")
    }

    /// Returns the session of a request. Opens it, or checks the epoch. With [`CLOSE`], no later
    /// request finds the session.
    pub(super) fn admit(
        &self,
        client: &Client,
        group: &Authorized<to::UseGroup>,
        member: &str,
        epoch: i32,
    ) -> Result<Arc<Session>, Refusal> {
        let group = group.name();
        if [group, member].iter().any(|text| text.is_empty() || text.len() > TEXT_BYTES_MAX) {
            return Err(Refusal::new(
                INVALID_REQUEST,
                format!("a group and a member have ids of 1 to {TEXT_BYTES_MAX} bytes"),
            ));
        }
        let key = (group.to_owned(), member.to_owned());
        let mut all = self.lock();
        let sessions = all.entry(client.caller.user_name().to_owned()).or_default();
        if epoch == OPEN {
            if sessions.len() >= SESSIONS_MAX && !sessions.contains_key(&key) {
                let text = format!("a user has at most {SESSIONS_MAX} share sessions on a node");
                return Err(Refusal::new(SHARE_SESSION_LIMIT_REACHED, text));
            }
            let session = Arc::new(Session::new(group, client.account.share()));
            if let Some(former) = sessions.insert(key, session.clone()) {
                former.receiving.ending.cancel();
                // The worker can still have these records, and acknowledge them in the new session.
                session.state().held = std::mem::take(&mut former.state().held);
            }
            return Ok(session);
        }
        let Some(session) = sessions.get(&key).cloned() else {
            return Err(Refusal::new(
                SHARE_SESSION_NOT_FOUND,
                "the client must open a new session",
            ));
        };
        if epoch == CLOSE {
            sessions.remove(&key);
            session.receiving.ending.cancel();
            return Ok(session);
        }
        let mut state = session.state();
        if epoch != state.next_epoch {
            return Err(Refusal::new(
                INVALID_SHARE_SESSION_EPOCH,
                format!("the next epoch is {}", state.next_epoch),
            ));
        }
        state.next_epoch = epoch.checked_add(1).unwrap_or(1);
        state.used_at = Instant::now();
        drop(state);
        Ok(session)
    }

    /// Forgets old records and sessions.
    pub(super) fn expire(&self, now: Instant) {
        self.lock().retain(|_, sessions| {
            sessions.retain(|_, session| {
                let mut state = session.state();
                let is_idle = state.used_at + MEMORY <= now;
                // Most sessions settle all their records, and need no search.
                if is_idle || state.held.len() >= ENTRIES_MAX / 2 {
                    state.held.retain(|_, held| held.lease_end + MEMORY > now);
                }
                !is_idle || !state.held.is_empty()
            });
            !sessions.is_empty()
        });
    }
}

impl Session {
    fn new(group: &str, memory: Share) -> Self {
        let state = State {
            next_epoch: 1,
            used_at: Instant::now(),
            partitions: BTreeSet::new(),
            held: BTreeMap::new(),
            memory,
        };
        Self { group: group.to_owned(), receiving: Default::default(), state: Mutex::new(state) }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics with the lock")
    }
}

impl State {
    /// Counts the entries for the memory of the connection that has opened the session.
    pub(super) fn count_memory(&mut self) {
        self.memory.set_roughly((self.partitions.len() + self.held.len()) * ENTRY_BYTES);
    }
}
