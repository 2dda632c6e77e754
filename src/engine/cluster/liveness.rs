//! Tracks which nodes respond, and what they announce.
//!
//! Nodes announce themselves to each other every second. An announcement proves that the sender
//! runs, not that it can be reached. Only a successful call to it proves that. A node does not call
//! itself, and is never silent to itself.
//!
//! # Invariants
//! * Only this process may use this node's id, so that a second server with the same id cannot
//!   displace it.

use std::collections::HashMap;
use std::sync::{RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use quipu_protocol::proto::v1::{Silence, SilenceCause};
use quipu_protocol::types::{NodeId, now_ms};

use super::placement::ReplicaSlots;

/// Time without frames after which an open stream no longer proves that its sender runs.
const STREAM_SILENCE_MAX: Duration = Duration::from_secs(3);
/// Time without announcements after which a node counts as down. Nodes send one every second.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The same for a node that has not announced itself since this node started. It may have to
/// reconnect first.
const FIRST_SILENCE_MAX: Duration = Duration::from_secs(10);
/// Time for which the answer of a node proves that it runs, although later calls take too long.
const PROOF_AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum age of an announced clock that is compared with the local one.
const CLOCK_REPORT_AGE_MAX: Duration = Duration::from_secs(5);

/// Information about the nodes from calls in both directions.
///
/// * This node is always alive. Its process is the only one that may use its id.
/// * A node that never called is treated as if it had called when this node started. So a restarted
///   node does not regard the others as lost.
/// * Streams are only accepted from one process of a node at a time. Otherwise, a copy of a data
///   directory could vote and acknowledge entries in parallel to the original.
#[derive(Debug)]
pub struct Liveness {
    own: NodeId,
    own_process: u64,
    since: Instant,
    by_node: RwLock<HashMap<NodeId, Contact>>,
    /// The last failed calls to nodes that have not answered since.
    failures: RwLock<HashMap<NodeId, FailedCall>>,
}

/// A call that a node did not answer.
#[derive(Debug)]
struct FailedCall {
    silence: Silence,
    /// Time at which `silence` was found.
    found_at: Instant,
    /// Time at which the last call was sent.
    sent_at: Instant,
}

#[derive(Debug, Clone, Copy, Default)]
struct Contact {
    /// Incarnation and time of the last announcement.
    announced: Option<(u64, Instant)>,
    /// Time of the last announcement, also after it has announced its shutdown.
    heard_at: Option<Instant>,
    /// Time of the last successful call to the node.
    responded_at: Option<Instant>,
    /// The same, also after it stopped.
    last_seen: Option<Instant>,
    report: Option<Report>,
    sender: Option<Sender>,
}

/// The process of a node that has streams to this node.
#[derive(Debug, Clone, Copy)]
struct Sender {
    process: u64,
    streams: usize,
    last_received: Instant,
}

/// An open stream from a process of another node. Dropped with the stream.
#[derive(Debug)]
pub struct Connection<'a> {
    liveness: &'a Liveness,
    node: NodeId,
    process: u64,
}

/// Clock, free capacity and disk of a node, from its last announcement.
#[derive(Debug, Clone, Copy)]
struct Report {
    received_at: Instant,
    clock_ms: i64,
    replica_slots: ReplicaSlots,
    metadata: MetadataReport,
    is_disk_hanging: bool,
}

/// The report of a node about its replica of the metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetadataReport {
    pub incarnation: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// True if the replica has stopped, because its log contradicts that of the others.
    pub has_diverged: bool,
    /// True if the replica has lost the end of its log.
    pub has_lost_tail: bool,
}

impl Sender {
    /// Returns true if this is a different process that still runs.
    fn is_other(&self, process: u64) -> bool {
        let is_active = self.last_received.elapsed() < STREAM_SILENCE_MAX;
        self.process != process && self.streams > 0 && is_active
    }
}

impl Connection<'_> {
    fn update(&self, change: impl FnOnce(&mut Sender)) {
        let mut by_node = self.liveness.write();
        let sender = by_node.get_mut(&self.node).and_then(|contact| contact.sender.as_mut());
        if let Some(sender) = sender.filter(|sender| sender.process == self.process) {
            change(sender);
        }
    }

    /// Records a received frame.
    pub fn note_frame(&self) {
        self.update(|sender| sender.last_received = Instant::now());
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.update(|sender| sender.streams -= 1);
    }
}

impl Liveness {
    /// Creates the information of the node `own`, which runs in the process `own_process`.
    pub fn new(own: NodeId, own_process: u64) -> Self {
        Self {
            own,
            own_process,
            since: Instant::now(),
            by_node: RwLock::default(),
            failures: RwLock::default(),
        }
    }

    fn write(&self) -> RwLockWriteGuard<'_, HashMap<NodeId, Contact>> {
        self.by_node.write().expect("no thread panics with the lock")
    }

    fn contact(&self, node: NodeId) -> Contact {
        if node == self.own {
            return self.own_contact();
        }
        let by_node = self.by_node.read().expect("no thread panics with the lock");
        by_node.get(&node).copied().unwrap_or_default()
    }

    /// Returns what another node knows while it exchanges messages with this one.
    fn own_contact(&self) -> Contact {
        let now = Instant::now();
        let sender = Sender { process: self.own_process, streams: 1, last_received: now };
        Contact {
            heard_at: Some(now),
            responded_at: Some(now),
            last_seen: Some(now),
            sender: Some(sender),
            ..Contact::default()
        }
    }

    /// Records an announcement. Returns true if it is the first one of this incarnation of the
    /// node.
    pub fn on_heartbeat(&self, node: NodeId, incarnation: u64, is_full: bool) -> bool {
        let mut by_node = self.write();
        let contact = by_node.entry(node).or_default();
        contact.heard_at = Some(Instant::now());
        let is_known = contact.announced.is_some_and(|(known, _)| known == incarnation);
        if is_known || is_full {
            contact.announced = Some((incarnation, Instant::now()));
        }
        !is_known
    }

    /// Records a successful call to a node.
    pub fn on_response(&self, node: NodeId) {
        let mut by_node = self.write();
        let contact = by_node.entry(node).or_default();
        contact.responded_at = Some(Instant::now());
        contact.last_seen = contact.responded_at;
        drop(by_node);
        self.failures.write().expect("no thread panics with the lock").remove(&node);
    }

    /// Records that a call to a node, sent at `sent_at`, has failed.
    ///
    /// DURABILITY: an operator may delete the data of a dead node. So a call that takes too long
    /// does not outweigh a recent proof that the node runs: it can be busy.
    pub fn note_silence(&self, node: NodeId, silence: Silence, sent_at: Instant) {
        let mut failures = self.failures.write().expect("no thread panics with the lock");
        let proven = failures
            .get_mut(&node)
            .filter(|known| known.silence.is_running() && known.found_at.elapsed() < PROOF_AGE_MAX);
        match proven {
            Some(known) if silence.cause() == SilenceCause::Timeout => known.sent_at = sent_at,
            _ => {
                failures.insert(node, FailedCall { silence, found_at: Instant::now(), sent_at });
            }
        }
    }

    /// Returns the reason why the last call to a node has failed. `None` if it has not.
    pub fn last_silence(&self, node: NodeId) -> Option<Silence> {
        let failures = self.failures.read().expect("no thread panics with the lock");
        failures.get(&node).map(|failed| failed.silence.clone())
    }

    /// Returns true if the result of a call to the node is known that was sent at `time` or later,
    /// or if the node has answered since.
    pub fn was_called_since(&self, node: NodeId, time: Instant) -> bool {
        let failures = self.failures.read().expect("no thread panics with the lock");
        failures.get(&node).is_some_and(|failed| failed.sent_at >= time)
            || self.contact(node).responded_at.is_some_and(|at| at >= time)
    }

    /// Records that a node refuses connections.
    pub fn note_rejected(&self, node: NodeId) {
        self.write().entry(node).or_default().responded_at = None;
    }

    /// Removes a node that has announced its shutdown.
    pub fn forget(&self, node: NodeId) {
        let mut by_node = self.write();
        if let Some(contact) = by_node.get_mut(&node) {
            let Contact { sender, last_seen, heard_at, .. } = *contact;
            *contact = Contact { sender, last_seen, heard_at, ..Contact::default() };
        }
    }

    /// Returns true if a different process of the node sends frames to this node.
    pub fn is_running_elsewhere(&self, node: NodeId, process: u64) -> bool {
        self.contact(node).sender.is_some_and(|sender| sender.is_other(process))
    }

    /// Records a stream from a process of a node. Returns `None` if a different process of the node
    /// sends frames to this node.
    pub fn connect(&self, node: NodeId, process: u64) -> Option<Connection<'_>> {
        if node == self.own && process != self.own_process {
            return None;
        }
        let mut by_node = self.write();
        let sender = &mut by_node.entry(node).or_default().sender;
        if sender.is_some_and(|sender| sender.is_other(process)) {
            return None;
        }
        let known = sender.filter(|sender| sender.process == process);
        let streams = known.map_or(0, |sender| sender.streams) + 1;
        *sender = Some(Sender { process, streams, last_received: Instant::now() });
        Some(Connection { liveness: self, node, process })
    }

    /// Stores the announced clock, free capacity, metadata and disk of a node.
    /// `clock_ms` is the time in milliseconds since 1970 according to that node.
    pub fn note_report(
        &self,
        node: NodeId,
        clock_ms: i64,
        replica_slots: ReplicaSlots,
        metadata: MetadataReport,
        is_disk_hanging: bool,
    ) {
        let report = Report {
            received_at: Instant::now(),
            clock_ms,
            replica_slots,
            metadata,
            is_disk_hanging,
        };
        self.write().entry(node).or_default().report = Some(report);
    }

    /// Returns the wall clock of a node minus the local one, or `None` without an announcement in
    /// the last 5 s.
    pub fn clock_difference_ms(&self, node: NodeId) -> Option<i64> {
        let report = self.contact(node).report?;
        let age = report.received_at.elapsed();
        // The local clock may have jumped since then.
        let clock_ms = report.clock_ms.saturating_add(age.as_millis() as i64);
        (age < CLOCK_REPORT_AGE_MAX).then(|| clock_ms.saturating_sub(now_ms()))
    }

    /// Returns the number of replicas that a node can still take, as last announced.
    pub fn replica_slots(&self, node: NodeId) -> Option<ReplicaSlots> {
        self.contact(node).report.map(|report| report.replica_slots)
    }

    /// Returns the metadata replica of another node, as last announced.
    pub fn metadata(&self, node: NodeId) -> Option<MetadataReport> {
        self.contact(node).report.map(|report| report.metadata)
    }

    /// Returns true if a node last announced that its disk hangs.
    pub fn is_disk_hanging(&self, node: NodeId) -> bool {
        self.contact(node).report.is_some_and(|report| report.is_disk_hanging)
    }

    /// Returns the time since this incarnation of a node last announced itself or responded.
    pub fn silence(&self, node: NodeId, incarnation: u64) -> Duration {
        let contact = self.contact(node);
        let announced = contact.announced.filter(|(known, _)| *known == incarnation);
        let announced_at = announced.map_or(self.since, |(_, at)| at);
        contact.responded_at.map_or(announced_at, |at| at.max(announced_at)).elapsed()
    }

    /// Returns true if a node announces itself, so that its reports are recent.
    pub fn is_heard(&self, node: NodeId) -> bool {
        match self.contact(node).heard_at {
            Some(at) => at.elapsed() < SILENCE_MAX,
            None => self.since.elapsed() < FIRST_SILENCE_MAX,
        }
    }

    /// Returns the time since a node last answered a call. `None` if it never did.
    pub fn unseen_for(&self, node: NodeId) -> Option<Duration> {
        self.contact(node).last_seen.map(|at| at.elapsed())
    }

    /// Returns false if the node had streams to this one, and all of them have ended: its process
    /// has probably ended, too.
    pub fn has_streams(&self, node: NodeId) -> bool {
        self.contact(node).sender.is_none_or(|sender| sender.streams > 0)
    }

    /// Returns true if all streams of a node have ended, and it was still heard within `limit`.
    pub fn has_just_ended(&self, node: NodeId, limit: Duration) -> bool {
        let sender = self.contact(node).sender;
        sender.is_some_and(|sender| sender.streams == 0 && sender.last_received.elapsed() < limit)
    }

    /// Returns true if the node responded to a call within `limit`.
    pub fn is_alive(&self, node: NodeId, limit: Duration) -> bool {
        self.contact(node).responded_at.is_some_and(|at| at.elapsed() < limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: NodeId = NodeId(1);
    const NODE: NodeId = NodeId(2);
    const LIMIT: Duration = Duration::from_secs(3600);

    fn liveness() -> Liveness {
        Liveness::new(OWN, 5)
    }

    #[test]
    fn a_node_that_has_answered_is_not_dead_because_it_is_slow() {
        let liveness = liveness();
        let after = |cause: SilenceCause| {
            let silence = Silence { cause: cause.into(), ..Silence::default() };
            liveness.note_silence(NODE, silence, Instant::now());
            liveness.last_silence(NODE).map(|silence| silence.cause())
        };
        assert_eq!(after(SilenceCause::Timeout), Some(SilenceCause::Timeout));
        assert_eq!(after(SilenceCause::Tls), Some(SilenceCause::Tls));
        assert_eq!(after(SilenceCause::Timeout), Some(SilenceCause::Tls));
        assert_eq!(after(SilenceCause::Refused), Some(SilenceCause::Refused));
    }

    #[test]
    fn a_call_that_was_sent_earlier_says_nothing_about_now() {
        let liveness = liveness();
        let before = Instant::now();
        let now = before + Duration::from_millis(1);
        liveness.note_silence(NODE, Silence::default(), before);
        assert!(liveness.was_called_since(NODE, before) && !liveness.was_called_since(NODE, now));
        liveness.note_silence(NODE, Silence::default(), now);
        assert!(liveness.was_called_since(NODE, now));
    }

    #[test]
    fn a_node_is_never_silent_to_itself_and_has_one_process() {
        let since = Instant::now().checked_sub(LIMIT).unwrap();
        let liveness = Liveness { since, ..liveness() };
        assert!(liveness.silence(NODE, 1) >= LIMIT);
        assert!(liveness.silence(OWN, 1) < LIMIT);
        assert!(liveness.is_alive(OWN, LIMIT) && liveness.is_heard(OWN));
        assert!(liveness.has_streams(OWN) && !liveness.has_just_ended(OWN, LIMIT));
        assert!(liveness.is_running_elsewhere(OWN, 6) && !liveness.is_running_elsewhere(OWN, 5));
        assert!(liveness.connect(OWN, 6).is_none());
    }

    #[test]
    fn a_node_that_only_announces_itself_does_not_count_as_alive() {
        let liveness = liveness();
        assert!(liveness.on_heartbeat(NODE, 1, true));
        assert!(!liveness.on_heartbeat(NODE, 1, false));
        assert!(!liveness.is_alive(NODE, LIMIT));
        liveness.on_response(NODE);
        assert!(liveness.is_alive(NODE, LIMIT));
        liveness.note_rejected(NODE);
        assert!(!liveness.is_alive(NODE, LIMIT));
        liveness.forget(NODE);
        assert!(liveness.unseen_for(NODE).is_some_and(|time| time < LIMIT));
        assert!(liveness.silence(NODE, 1) < LIMIT);
    }

    #[test]
    fn streams_are_accepted_from_one_process_of_a_node_at_a_time() {
        let liveness = liveness();
        let first = liveness.connect(NODE, 7).unwrap();
        let second = liveness.connect(NODE, 7).unwrap();
        assert!(liveness.connect(NODE, 8).is_none());
        assert!(liveness.is_running_elsewhere(NODE, 8) && !liveness.is_running_elsewhere(NODE, 7));
        drop(first);
        assert!(liveness.connect(NODE, 8).is_none(), "one stream is left");
        assert!(liveness.has_streams(NODE));
        drop(second);
        assert!(!liveness.has_streams(NODE) && liveness.has_just_ended(NODE, LIMIT));
        assert!(!liveness.is_running_elsewhere(NODE, 8));
        let next = liveness.connect(NODE, 8).unwrap();

        // The machine lost power: the stream stays open, but no frames arrive.
        let silence = |at: &mut Sender| {
            at.last_received = at.last_received.checked_sub(STREAM_SILENCE_MAX).unwrap();
        };
        next.update(silence);
        let last = liveness.connect(NODE, 9).unwrap();
        drop(next);
        assert!(
            liveness.is_running_elsewhere(NODE, 8),
            "the old stream was not one of the new process"
        );
        last.note_frame();
    }

    #[test]
    fn an_old_clock_report_is_not_used() {
        let liveness = liveness();
        assert_eq!(liveness.clock_difference_ms(NODE), None);
        let slots = ReplicaSlots { free: 7, ..ReplicaSlots::default() };
        let metadata = MetadataReport {
            incarnation: 1,
            applied_index: 7,
            has_diverged: false,
            has_lost_tail: false,
        };
        liveness.note_report(NODE, now_ms() - 40_000, slots, metadata, true);
        let difference_ms = liveness.clock_difference_ms(NODE).unwrap();
        assert!((-41_000..=-39_000).contains(&difference_ms), "{difference_ms}");
        let mut by_node = liveness.write();
        let report = by_node.get_mut(&NODE).unwrap().report.as_mut().unwrap();
        report.received_at = report.received_at.checked_sub(CLOCK_REPORT_AGE_MAX).unwrap();
        drop(by_node);
        assert_eq!(liveness.clock_difference_ms(NODE), None);
        assert_eq!(liveness.replica_slots(NODE), Some(slots));
        assert!(liveness.is_disk_hanging(NODE));
    }
}
