//! Sessions of the members that a node serves, and their timeouts.
//!
//! Each node monitors the members that it serves. The coordinator only monitors nodes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quipu_protocol::types::NodeId;
use tokio::sync::watch;

use super::QueueRole;
use crate::cluster::State;
use crate::cluster::command::Id;
use crate::group::{Group, LeavingMember, Member};

/// Maximum time that a member without an instance id may be disconnected. It has crashed, or is
/// connecting to another node.
pub const AWAY_MAX: Duration = Duration::from_secs(5);

/// Maximum interval between checks of the members.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the time that a member may be disconnected before it is removed. Kafka clients have no
/// open streams, so they need some time to find another coordinator.
pub fn disconnect_grace(group: &Group, member: &Member) -> Duration {
    let timeout = session_timeout(group);
    let has_stream = member.kafka.is_none();
    if member.instance.is_empty() && has_stream { timeout.min(AWAY_MAX) } else { timeout }
}

/// Returns the time that a member with an instance id may be disconnected.
pub fn session_timeout(group: &Group) -> Duration {
    Duration::from_millis(group.session_timeout_ms.into())
}

/// Ids of a group and one of its members.
type Key = (Id, Id);

/// Connection state of a member.
#[derive(Debug)]
enum Connection {
    Connected,
    DisconnectedSince(Instant),
}

#[derive(Debug)]
struct Entry {
    /// Session of the member, or 0 if this process has not seen it.
    session: u64,
    connection: Connection,
}

/// Publishes the state of a group to its streams: the group, or `None` once it is deleted.
type GroupSender = watch::Sender<Option<Arc<Group>>>;

#[derive(Debug, Default)]
struct Inner {
    members: HashMap<Key, Entry>,
    senders: HashMap<Id, GroupSender>,
    /// Time before which no session expires unless something changes. `None` if unknown.
    next_expiry: Option<Instant>,
}

/// The members that this node serves.
#[derive(Debug, Default)]
pub struct Sessions {
    inner: Mutex<Inner>,
}

/// The stream of a member. When it is dropped, the member counts as disconnected.
#[derive(Debug)]
pub struct Session {
    sessions: Arc<Sessions>,
    key: Key,
    number: u64,
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut inner = self.sessions.inner();
        if let Some(entry) = inner.members.get_mut(&self.key)
            && entry.session == self.number
        {
            entry.connection = Connection::DisconnectedSince(Instant::now());
            inner.next_expiry = None;
        }
    }
}

impl Sessions {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no thread panics while it holds the lock")
    }

    /// Records a member's stream. It replaces an older stream of the same member.
    pub fn begin(self: &Arc<Self>, group: Id, member: Id, number: u64) -> Session {
        let connection = Connection::Connected;
        let key = (group, member);
        let mut inner = self.inner();
        inner.members.insert(key, Entry { session: number, connection });
        inner.next_expiry = None;
        drop(inner);
        Session { sessions: self.clone(), key, number }
    }

    /// Watches a group. Returns its state in `state`, and changes reported by [`Self::follow`].
    pub fn watch(&self, group: Id, state: &State) -> watch::Receiver<Option<Arc<Group>>> {
        let mut inner = self.inner();
        let sender = inner.senders.entry(group).or_insert_with(|| watch::Sender::new(None));
        let sender = sender.subscribe();
        drop(inner);
        self.follow(state);
        sender
    }

    /// Processes a new cluster state, and publishes the groups that have changed.
    pub fn follow(&self, state: &State) {
        let mut inner = self.inner();
        inner.next_expiry = None;
        inner.senders.retain(|_, sender| sender.receiver_count() > 0);
        for (id, sender) in &inner.senders {
            let now = state.groups().get(*id);
            sender.send_if_modified(|known| {
                let is_newer = match (now, known.as_ref()) {
                    (Some(now), Some(known)) => now.generation > known.generation,
                    (Some(_), None) | (None, Some(_)) => true,
                    (None, None) => false,
                };
                if is_newer {
                    *known = now.cloned();
                }
                is_newer
            });
        }
    }

    /// Returns the number of members with a stream.
    pub fn len(&self) -> usize {
        let inner = self.inner();
        let here = |entry: &&Entry| matches!(entry.connection, Connection::Connected);
        inner.members.values().filter(here).count()
    }

    /// Returns true if no member has a stream.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the members of this node, `node`, that have been disconnected for too long. A client
    /// that is connected and does not answer pings is removed by its stream.
    ///
    /// A member that has never connected, as after a restart of this node, counts as disconnected
    /// since the first check. `state` returns the latest state. A later one is
    /// [processed](Self::follow) later and triggers a new check.
    pub fn expired(
        &self,
        state: impl FnOnce() -> Arc<State>,
        node: NodeId,
        now: Instant,
    ) -> Vec<LeavingMember> {
        let mut inner = self.inner();
        // No session can expire before that time.
        if inner.next_expiry.is_some_and(|before| now < before) {
            return Vec::new();
        }
        let state = state();
        let mut expired = Vec::new();
        let mut next_expiry = now + CHECK_INTERVAL;
        let mut here = HashMap::with_capacity(inner.members.len());
        for group in state.groups().iter() {
            for member in group.members.iter().filter(|member| member.node == node.0) {
                let key = (group.id, member.id);
                let known = inner.members.remove(&key);
                let locks_queue =
                    matches!(member.queue_role(), QueueRole::Owner | QueueRole::ExclusiveConsumer);
                if known.is_none() && locks_queue {
                    // Its connection has ended with an earlier process, and cannot be resumed.
                    let session = member.session;
                    expired.push(LeavingMember { group: group.id, member: member.id, session });
                    next_expiry = now;
                    continue;
                }
                let entry = known.filter(|entry| entry.session >= member.session);
                let away = Connection::DisconnectedSince(now);
                let entry = entry.unwrap_or(Entry { session: member.session, connection: away });
                let due = match entry.connection {
                    Connection::Connected => None,
                    Connection::DisconnectedSince(since) => {
                        Some(since + disconnect_grace(group, member))
                    }
                };
                next_expiry = due.map_or(next_expiry, |due| next_expiry.min(due));
                if due.is_some_and(|due| now > due) {
                    let session = member.session;
                    expired.push(LeavingMember { group: group.id, member: member.id, session });
                }
                here.insert(key, entry);
            }
        }
        // A new stream may belong to a member that the state does not assign to this node yet.
        inner.members.retain(|_, entry| matches!(entry.connection, Connection::Connected));
        inner.members.extend(here);
        inner.next_expiry = Some(next_expiry);
        expired
    }
}
