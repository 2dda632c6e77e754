//! The pair of a primary and its standby, as one of the two clusters stores it.
//!
//! Only the primary has *definitions* of its own: topics, groups, exchanges and users. The
//! standby's are [replaced](super::sync) by those of the primary, and never merged with them. So
//! either cluster can take over all of them with a single command.
//!
//! ```text
//!            Seal              Yield
//!  Primary ───────▶ Sealed ───────────▶ Standby
//!     ▲ ◀─────────────┘                   │
//!     │     Reopen                        │
//!     └───────────── TakeOver ────────────┘
//! ```
//!
//! After a failover or a fence, the former primary yields without a seal. The crate `link` decides
//! when each event happens.
//!
//! # Invariants
//! * Only a primary changes definitions or members: see [`State::check_fence`].
//! * Each event names the [version](Pair::version) for which it was decided, so that a late event
//!   cannot undo a newer decision.
//! * A standby hides its groups and exchanges from [`State::groups`] and [`State::exchanges`], so
//!   that no task expires a queue or calls a webhook there.

use prost::{Enumeration, Message};
use quipu_protocol::types::Level;

use super::command::{CommandKind, Id, Node, OriginTopic, RoleState, Stage, Topic, topic_number};
use super::error::Rejection;
use super::state::{CommandResult, State};
use crate::group::{DeleteGroup, Group, GroupKind, Start, StartOffset, link_group_name};
use crate::partition::TRANSACTIONS_TOPIC;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum PairRole {
    /// The cluster serves applications. A cluster without a standby has this role, too.
    Primary = 0,
    /// The primary has paused, so that its standby can copy the last changes and take over.
    Sealed = 1,
    Standby = 2,
}

/// This cluster's view of its pair.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Pair {
    /// The id of the pair's first primary. Missing until the cluster has met its peer.
    #[prost(message, optional, tag = "1")]
    pub id: Option<Id>,
    #[prost(enumeration = "PairRole", tag = "2")]
    pub role: i32,
    /// Increases with each event and each synchronization.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The time of the last takeover in milliseconds since 1970, and at least the previous epoch
    /// plus one. Of two primaries, the one with the higher epoch keeps its role.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
    /// At least the number of takeovers. Kafka's leader epochs rise with it.
    #[prost(uint64, tag = "5")]
    pub takeovers: u64,
    #[prost(message, optional, tag = "6")]
    pub peer: Option<Peer>,
    /// A former peer, which this cluster ignores.
    #[prost(message, optional, tag = "7")]
    pub detached_from: Option<Id>,
    /// On a standby, the switchover in progress. On a primary, the current or last one.
    #[prost(message, optional, tag = "8")]
    pub switchover: Option<Switchover>,
    /// The number of times that the primary has sent its definitions. A primary with a lower count
    /// than its standby has lost a part of its metadata.
    #[prost(uint64, tag = "9")]
    pub sync_count: u64,
    /// The hash of the definitions that a standby has applied last, or is applying. Empty until its
    /// first synchronization in this role.
    #[prost(bytes = "vec", tag = "10")]
    pub digest: Vec<u8>,
    /// True while a standby lacks some of these definitions.
    #[prost(bool, tag = "11")]
    pub is_incomplete: bool,
    /// Why a standby has stopped following its primary. Empty while it follows.
    #[prost(string, tag = "12")]
    pub stop_reason: String,
    /// True after a restore from the bucket, until the peer has answered.
    #[prost(bool, tag = "13")]
    pub is_restored: bool,
    /// At its last failover, this cluster knew the peer's topics with lower
    /// [numbers](super::command::topic_number). If it lacks one of them, it has deleted that topic.
    /// From level 4.
    #[prost(uint64, tag = "14")]
    pub copied_below: u64,
}

/// The other cluster of a pair, as it has last described itself.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Peer {
    #[prost(message, required, tag = "1")]
    pub cluster: Id,
    #[prost(string, tag = "2")]
    pub name: String,
    /// The addresses at which it has answered: see [`State::peer_addresses`].
    #[prost(string, repeated, tag = "3")]
    pub addresses: Vec<String>,
    /// See [`State::skips_max`].
    #[prost(uint64, tag = "4")]
    pub skips_max: u64,
    #[prost(uint32, tag = "5")]
    pub level: u32,
    /// The highest level that all its nodes support.
    #[prost(uint32, tag = "6")]
    pub supported_level: u32,
    /// See [`State::finalize_after_ms_of_nodes`].
    #[prost(uint64, tag = "7")]
    pub finalize_after_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Switchover {
    /// A random id, which the seals of the partitions contain.
    #[prost(message, required, tag = "1")]
    pub token: Id,
    /// The epoch in which the standby will be the primary. 0 until it has copied everything.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
}

/// Applies an event to the pair, if the pair still has this version.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ChangePair {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(oneof = "PairEvent", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    pub event: Option<PairEvent>,
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum PairEvent {
    /// The peer has answered for the first time, or has changed.
    #[prost(message, tag = "2")]
    Meet(Meeting),
    /// A standby begins a switchover, or asks the primary to confirm it.
    #[prost(message, tag = "3")]
    Switch(Switchover),
    /// A switchover has failed: a standby gives it up, and a sealed primary serves again.
    #[prost(message, tag = "4")]
    Reopen(()),
    /// A primary pauses for the switchover with this token.
    #[prost(message, tag = "5")]
    Seal(Id),
    /// A sealed primary confirms the switchover, and becomes the standby in this epoch.
    #[prost(uint64, tag = "6")]
    Yield(u64),
    /// This cluster becomes the standby of a primary that may lack some of its records: after a
    /// failover of the peer, or because the operator fences a primary or resynchronizes a standby.
    #[prost(message, tag = "7")]
    Follow(Meeting),
    #[prost(message, tag = "8")]
    TakeOver(TakeOver),
    /// A standby stops for this reason, because its primary has lost data.
    #[prost(string, tag = "9")]
    Stop(String),
    /// The cluster leaves the pair. A standby takes over first, as the value describes.
    #[prost(message, tag = "10")]
    Detach(TakeOver),
    /// A primary is about to send its definitions. The result is the new [`Pair::sync_count`].
    #[prost(message, tag = "11")]
    CountSync(()),
}

/// The peer, and the values of the [`Pair`] that both clusters share.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Meeting {
    #[prost(message, required, tag = "1")]
    pub peer: Peer,
    #[prost(message, required, tag = "2")]
    pub id: Id,
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    #[prost(uint64, tag = "4")]
    pub takeovers: u64,
}

/// Makes this cluster the primary.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TakeOver {
    /// The new [`Pair::id`].
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The number of skips beyond all that either cluster is known to have made. 0 in a switchover,
    /// which loses no record.
    #[prost(uint64, tag = "3")]
    pub skips: u64,
}

impl Pair {
    pub fn is_standby(&self) -> bool {
        self.role() == PairRole::Standby
    }

    /// Returns true for a standby that copies the records and definitions of its primary.
    pub fn is_following(&self) -> bool {
        self.is_standby() && self.peer.is_some() && self.stop_reason.is_empty()
    }

    fn meet(&mut self, meeting: &Meeting) {
        if self.peer.as_ref().is_some_and(|known| known.cluster != meeting.peer.cluster) {
            self.copied_below = 0;
        }
        self.id = Some(meeting.id);
        self.peer = Some(meeting.peer.clone());
        self.epoch = meeting.epoch;
        self.takeovers = meeting.takeovers;
        self.is_restored = false;
    }

    fn begin_role(&mut self, role: PairRole) {
        self.set_role(role);
        self.switchover = None;
        self.digest.clear();
        self.stop_reason.clear();
        self.is_restored = false;
    }
}

impl State {
    pub fn pair(&self) -> &Pair {
        &self.pair
    }

    /// Returns the addresses in the setting `standby.peer` of all nodes, sorted.
    pub fn configured_peer_addresses(&self) -> Vec<String> {
        let mut addresses: Vec<_> =
            self.nodes().flat_map(|node| &node.standby_peer).cloned().collect();
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Returns the addresses of the pair's other cluster, with those that this one has learned.
    /// After the setting has gained an address, only the setting counts, because it may name
    /// another cluster.
    pub fn peer_addresses(&self) -> Vec<String> {
        let configured = self.configured_peer_addresses();
        match &self.pair.peer {
            Some(peer) if configured.iter().all(|it| peer.addresses.contains(it)) => {
                peer.addresses.clone()
            }
            _ => configured,
        }
    }

    /// Makes a cluster a standby if its first node has the setting `standby.peer`.
    ///
    /// DURABILITY: a site that is rebuilt with empty disks must not become a second, empty primary.
    pub(super) fn on_first_node(&mut self, node: &Node) {
        if !node.standby_peer.is_empty() {
            self.pair.set_role(PairRole::Standby);
            self.pair.is_incomplete = true;
        }
    }

    /// Rejects a command that changes definitions or members, unless this cluster is the primary.
    pub(super) fn check_fence(&self, kind: &CommandKind) -> Result<(), Rejection> {
        use CommandKind as Kind;
        let is_local = |id: &Id| self.topic(*id).is_none_or(|topic| !topic.is_shared());
        let is_allowed = match kind {
            Kind::RegisterNode(_)
            | Kind::SetNodeState(_)
            | Kind::RemoveNode(_)
            | Kind::RecoverMetadata(_)
            | Kind::ReplaceMetadata(_)
            | Kind::MovePartition(_)
            | Kind::ReplaceReplica(_)
            | Kind::CompleteReassignment(_)
            | Kind::RecoverPartition(_)
            | Kind::SetRebalance(_)
            | Kind::SetLevel(_)
            | Kind::RecordTime(_)
            | Kind::AllocateProducerIds(_)
            | Kind::NoteSkips(_)
            | Kind::ChangePair(_)
            | Kind::Synchronize(_)
            | Kind::NoteResent(_) => true,
            Kind::SetBucket(set) => set.after.as_ref().is_none_or(|it| it.restore.is_none()),
            Kind::DeleteTopic(delete) => is_local(&delete.id),
            // A standby receives the transactional ids of its primary during a switchover.
            Kind::CreateTopic(create) if create.name == TRANSACTIONS_TOPIC => {
                self.pair.is_standby() && self.level() >= Level::SECOND
            }
            Kind::CreateTopic(_)
            | Kind::AlterTopic(_)
            | Kind::AddPartitions(_)
            | Kind::DeleteRetiredTopic(_)
            | Kind::RestoreTopic(_)
            | Kind::FinishPartitions(_)
            | Kind::FinishRestore(_)
            | Kind::CreateGroup(_)
            | Kind::CreateQueue(_)
            | Kind::AlterGroup(_)
            | Kind::SetSubscription(_)
            | Kind::DeleteGroup(_)
            | Kind::JoinGroup(_)
            | Kind::LeaveGroups(_)
            | Kind::LeavePartitions(_)
            | Kind::SetClassicMembers(_)
            | Kind::SetTargetAssignment(_)
            | Kind::ReleaseAssignments(_)
            | Kind::RaiseGenerations(_)
            | Kind::CreateExchange(_)
            | Kind::DeleteExchange(_)
            | Kind::SetBinding(_)
            | Kind::SetUser(_)
            | Kind::SetLinkGroup(_)
            | Kind::SetLink(_)
            | Kind::RemoveLink(_)
            | Kind::CreateMirror(_)
            | Kind::AlterMirror(_)
            | Kind::DeleteMirror(_)
            | Kind::SkipOffsets(_)
            | Kind::NoteGap(_) => false,
        };
        if is_allowed || self.pair.role() == PairRole::Primary {
            return Ok(());
        }
        Err(Rejection::NotPrimary)
    }

    pub(super) fn change_pair(
        &mut self,
        change: &ChangePair,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        use PairRole::{Primary, Sealed, Standby};
        let Some(event) = &change.event else { return Err(Rejection::Stale) };
        if change.version != self.pair.version {
            return Err(Rejection::Stale);
        }
        if matches!(event, PairEvent::Meet(_) | PairEvent::Follow(_)) && !self.links.is_empty() {
            let text = "a cluster with links cannot have a standby; delete its links first";
            return Err(Rejection::Precondition(text.to_owned()));
        }
        match (self.pair.role(), event) {
            (Standby, PairEvent::Meet(meeting)) => self.pair.meet(meeting),
            (Primary | Sealed, PairEvent::Meet(meeting)) => {
                self.pair.meet(meeting);
                self.replace_standby_group(time_ms);
            }
            (Standby, PairEvent::Switch(switchover)) => self.pair.switchover = Some(*switchover),
            (Standby, PairEvent::Reopen(())) => self.pair.switchover = None,
            (Primary, PairEvent::Seal(token)) => {
                self.pair.set_role(Sealed);
                self.pair.switchover = Some(Switchover { token: *token, epoch: 0 });
                self.change_roles(|_| Some(RoleState::Sealed(*token)));
            }
            (Sealed, PairEvent::Reopen(())) => {
                self.pair.set_role(Primary);
                self.change_roles(|_| None);
            }
            (Sealed, PairEvent::Yield(epoch)) => {
                // DURABILITY: from here on, this cluster never serves again by itself. So the
                // standby may take over, however late it learns of this command.
                self.pair.epoch = *epoch;
                self.become_standby(Stage::Following, time_ms);
            }
            (_, PairEvent::Follow(meeting)) => {
                self.pair.meet(meeting);
                self.become_standby(Stage::Comparing, time_ms);
            }
            (_, PairEvent::TakeOver(take_over)) => self.take_over(*take_over, time_ms),
            (Standby, PairEvent::Stop(reason)) => self.pair.stop_reason.clone_from(reason),
            (Primary | Standby, PairEvent::Detach(take_over)) => {
                if self.pair.is_standby() {
                    self.take_over(*take_over, time_ms);
                }
                self.pair.detached_from = self.pair.peer.take().map(|peer| peer.cluster);
                self.pair.is_restored = false;
                self.replace_standby_group(time_ms);
            }
            (Primary | Sealed, PairEvent::CountSync(())) => {
                // No decision depends on the count of a primary, so the version stays.
                self.pair.sync_count += 1;
                return Ok(self.pair.sync_count);
            }
            _ => return Err(Rejection::Stale),
        }
        self.pair.version += 1;
        Ok(0)
    }

    fn become_standby(&mut self, stage: Stage, time_ms: i64) {
        self.pair.begin_role(PairRole::Standby);
        self.forget_clients(time_ms);
        self.replace_standby_group(time_ms);
        self.cancel_restore();
        self.change_roles(|topic| {
            let stage = match topic.origin() {
                // A topic that has not caught up yet must not pass for complete.
                Some(origin) if origin.stage() == Stage::Incomplete => Stage::Incomplete,
                _ => stage,
            };
            let origin =
                OriginTopic { root: topic.root, stage: stage.into(), ..Default::default() };
            Some(RoleState::Mirror(origin))
        });
    }

    fn take_over(&mut self, TakeOver { id, epoch, skips }: TakeOver, time_ms: i64) {
        // DURABILITY: only a switchover has just filled the coordinators. Any others have missed
        // transactions, and would fence the producers that return.
        let are_current = skips == 0 && self.level() >= Level::SECOND;
        if self.pair.is_standby()
            && !are_current
            && let Some(coordinators) = self.topic_named(TRANSACTIONS_TOPIC).map(|topic| topic.id)
        {
            self.topics.remove(&coordinators);
        }
        if skips > 0 && self.level >= Level::SECOND {
            self.note_copied_topics();
        }
        self.pair.begin_role(PairRole::Primary);
        self.pair.id = Some(id);
        self.pair.epoch = epoch;
        self.pair.is_incomplete = false;
        // A failover also passes the takeovers that the peer may have made unnoticed.
        self.pair.takeovers += 1 + skips;
        self.forget_clients(time_ms);
        self.groups.take_over(1 + skips);
        self.replace_standby_group(time_ms);
        self.change_roles(|_| None);
        if skips > 0 {
            let of_peer = self.pair.peer.as_ref().map_or(0, |peer| peer.skips_max);
            let total = self.skips_max.max(of_peer) + skips;
            for id in self.shared_topic_ids() {
                self.skip_to(id, total);
            }
        }
    }

    /// Sets [`Pair::copied_below`]. A standby receives topics in the order of their numbers.
    fn note_copied_topics(&mut self) {
        let copied = self.topics().filter_map(|topic| topic.origin()?.topic);
        let last = copied.map(topic_number).max();
        if self.pair.is_incomplete {
            self.pair.copied_below = 0;
        } else if let Some(last) = last {
            self.pair.copied_below = last + 1;
        }
    }

    /// Removes all members, and the queues that end with their clients.
    fn forget_clients(&mut self, time_ms: i64) {
        let local = self.groups.iter().filter(|group| group.is_local());
        for id in local.map(|queue| queue.id).collect::<Vec<_>>() {
            let deleted = self.delete_group(DeleteGroup::forced(id, true));
            deleted.expect("a forced deletion of an existing group succeeds");
        }
        // DURABILITY: the clients were in the other cluster. If that time counted as idle, a queue
        // with `x-expires` would be deleted with its records.
        self.groups.remove_members(time_ms);
    }

    /// Gives a primary the group that keeps tombstones until its standby has copied them, and
    /// deletes such a group of any other peer.
    fn replace_standby_group(&mut self, time_ms: i64) {
        let peer = if self.pair.is_standby() { None } else { self.pair.peer.as_ref() };
        let wanted = peer.map(|peer| peer.cluster);
        let known = self.groups.iter().find(|group| group.is_of_standby()).map(|group| group.id);
        if known == wanted {
            return;
        }
        if let Some(id) = known {
            let deleted = self.groups.delete(DeleteGroup::forced(id, false));
            deleted.expect("a forced deletion of an existing group succeeds");
        }
        let Some(id) = wanted else { return };
        let group = Group {
            id,
            name: link_group_name(id.uuid(), false),
            kind: GroupKind::Link { excluded_topics: Vec::new(), is_standby: true },
            topics: vec!["*".to_owned()],
            start: Start { offset: Some(StartOffset::Earliest(true)) },
            idle_since_ms: time_ms,
            ..Group::default()
        };
        self.groups.put(group);
    }

    fn shared_topic_ids(&self) -> Vec<Id> {
        self.topics().filter(|topic| topic.is_shared()).map(|topic| topic.id).collect()
    }

    fn change_roles(&mut self, state_of: impl Fn(&Topic) -> Option<RoleState>) {
        for id in self.shared_topic_ids() {
            let topic = self.topics.get_mut(&id).expect("the topic was just found");
            topic.role.change(state_of(topic));
        }
    }
}
