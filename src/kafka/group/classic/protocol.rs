//! The classic protocol of a consumer group as a state machine. It knows neither the clock nor the
//! network.
//!
//! ```text
//!                 a member joins or leaves          all have joined, or the time is over
//!  Stable ────────────────────────────────► Joining ─────────────────────────────► Assigning
//!    ▲                                                                                 │
//!    └──────────────── the metadata has the result ◄── Storing ◄── the leader's assignment
//! ```
//!
//! * Members get a new generation at the end of Joining. The metadata gets it at the end of
//!   Storing. So a commit is possible only in a generation that a new coordinator knows.
//! * A client that waits for a response is alive. Otherwise its session ends some time after its
//!   last request.
//! * Members receive their assignments only after the metadata has stored them, so that a new
//!   coordinator knows the same assignments.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quipu_engine::group::{self, Assignment, ClassicMember, ClassicProtocol, Group};
use quipu_engine::wait;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{CONSUMER, subscribed_topics, uuid_of};
use crate::codec::Bytes;
use crate::error::{
    FENCED_INSTANCE_ID, GROUP_MAX_SIZE_REACHED, ILLEGAL_GENERATION, INCONSISTENT_GROUP_PROTOCOL,
    NONE, REBALANCE_IN_PROGRESS, UNKNOWN_MEMBER_ID,
};
use crate::group::shown;
use crate::messages::groups::{
    JoinGroupResponse, JoinGroupResponseMember, SyncGroupRequest, SyncGroupResponse,
};

/// Time for which the first member of a group waits for others. Each new one extends it, up to the
/// maximum.
const FIRST_DELAY: Duration = Duration::from_millis(500);
const FIRST_DELAY_MAX: Duration = Duration::from_secs(3);

/// Maximum size of the subscriptions of all members. They and the assignments are one metadata
/// command.
const SUBSCRIPTIONS_BYTES_MAX: usize = quipu_engine::cluster::COMMAND_BYTES_MAX / 2;

/// The receiver of a response.
pub(super) type Reply<T> = oneshot::Sender<T>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The members have their assignments, or there are none.
    Stable,
    /// The members join, at the latest until this time.
    Joining {
        until: Instant,
        /// If the group had no members, each new member postpones `until`, up to this time.
        latest: Option<Instant>,
    },
    /// The leader assigns the partitions, at the latest until this time.
    Assigning { until: Instant },
    /// The assignments are being stored in the metadata.
    Storing {
        /// True if a member has joined or left in the meantime.
        is_outdated: bool,
    },
}

/// A request to join.
#[derive(Debug, Clone)]
pub(super) struct Joining {
    pub(super) id: String,
    /// True if the client had no id before.
    pub(super) is_new: bool,
    /// True if the client understands that it leads the group but must not assign partitions.
    pub(super) can_skip_assignment: bool,
    pub(super) instance: Option<String>,
    pub(super) client_id: String,
    pub(super) address: String,
    pub(super) session_timeout: Duration,
    pub(super) rebalance_timeout: Duration,
    pub(super) protocol_type: String,
    /// The assignors that the client knows, each with its subscription, the preferred one first.
    pub(super) protocols: Vec<(String, Bytes)>,
}

#[derive(Debug)]
struct Member {
    instance: Option<String>,
    client_id: String,
    address: String,
    session_timeout: Duration,
    rebalance_timeout: Duration,
    protocols: Vec<(String, Bytes)>,
    assignment: Bytes,
    expires_at: Instant,
    /// False if the member was loaded from the metadata, and has sent no request since. Its id can
    /// then be outdated: a static member gets a new id at each restart, without a rebalance.
    is_heard: bool,
    /// The JoinGroup request of the member, while it waits for its response.
    join: Option<Reply<JoinGroupResponse>>,
    /// The SyncGroup request of the member, while it waits for its response.
    sync: Option<Reply<SyncGroupResponse>>,
}

impl Member {
    /// Creates a member without an assignment, whose session begins at `now`.
    fn new(joining: Joining, now: Instant) -> Self {
        let protocols = joining.protocols.into_iter();
        Self {
            instance: joining.instance,
            client_id: joining.client_id,
            address: joining.address,
            session_timeout: joining.session_timeout,
            rebalance_timeout: joining.rebalance_timeout,
            protocols: protocols.map(|(name, known)| (name, own(&known))).collect(),
            assignment: Bytes::new(),
            expires_at: now + joining.session_timeout,
            is_heard: true,
            join: None,
            sync: None,
        }
    }

    /// Returns true if the client waits for a response on an open connection.
    fn is_waiting(&self) -> bool {
        let joins = self.join.as_ref().is_some_and(|reply| !reply.is_closed());
        joins || self.sync.as_ref().is_some_and(|reply| !reply.is_closed())
    }

    /// Returns true if the client has named this assignor.
    fn knows(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|(name, _)| name == protocol)
    }

    fn subscription(&self, protocol: &str) -> Bytes {
        let known = self.protocols.iter().find(|(name, _)| name == protocol);
        known.map_or_default(|(_, subscription)| subscription.clone())
    }

    fn answer_sync(&mut self, error_code: i16, group: (&str, &str), now: Instant) {
        if let Some(reply) = self.sync.take() {
            self.expires_at = now + self.session_timeout;
            wait::answer(reply, self.synced(error_code, group));
        }
    }

    /// Returns the SyncGroup response for the member. It has the assignment only if there is no
    /// error.
    fn synced(
        &self,
        error_code: i16,
        (protocol_type, protocol): (&str, &str),
    ) -> SyncGroupResponse {
        let assignment = if error_code == NONE { self.assignment.clone() } else { Bytes::new() };
        SyncGroupResponse {
            error_code,
            protocol_type: Some(protocol_type.to_owned()),
            protocol_name: Some(protocol.to_owned()),
            assignment,
            ..SyncGroupResponse::default()
        }
    }
}

/// The result of a rebalance, which has to be stored in the metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The generation in the metadata.
    pub(super) previous: u64,
    pub(super) generation: u64,
    pub(super) classic: ClassicProtocol,
    pub(super) members: Vec<group::Member>,
}

/// A group with the classic protocol.
///
/// * `generation` is at least `stored`.
/// * `leader` is a member, unless there are none or a rebalance is about to choose another one.
#[derive(Debug)]
pub(super) struct Classic {
    /// The generation in the metadata.
    stored: u64,
    /// The last generation that members have got.
    generation: u64,
    phase: Phase,
    /// True while a command for the metadata runs.
    is_storing: bool,
    /// True if the metadata lacks the last result.
    is_changed: bool,
    protocol_type: String,
    protocol: String,
    leader: String,
    members: BTreeMap<String, Member>,
    /// The ids of members before the last reset of offsets, until their sessions end. If they could
    /// join with them, some clients would keep their partitions, and their old positions.
    ended: BTreeMap<String, Instant>,
}

/// Copies a part of a request. A slice would keep the memory of the whole request for as long as
/// the member exists.
fn own(part: &Bytes) -> Bytes {
    Bytes::copy_from_slice(part)
}

/// Returns the size of a member's subscriptions.
fn bytes_of(protocols: &[(String, Bytes)]) -> usize {
    protocols.iter().map(|(name, subscription)| name.len() + subscription.len()).sum()
}

impl Classic {
    /// Continues with the group in the metadata. All sessions begin at `now`.
    pub(super) fn load(group: &Group, now: Instant) -> Self {
        let stored = group.classic().cloned().unwrap_or_default();
        let duration = |ms: u32| Duration::from_millis(ms.into());
        let member = |member: &group::Member| {
            let client = member.classic.clone()?;
            let session_timeout = duration(client.session_timeout_ms);
            let loaded = Member {
                instance: Some(member.instance.clone()).filter(|instance| !instance.is_empty()),
                client_id: member.client_id.clone(),
                address: member.address.clone(),
                session_timeout,
                rebalance_timeout: duration(client.rebalance_timeout_ms),
                protocols: vec![(stored.protocol.clone(), client.subscription)],
                assignment: client.assignment,
                expires_at: now + session_timeout,
                is_heard: false,
                join: None,
                sync: None,
            };
            Some((client.id, loaded))
        };
        let mut members: BTreeMap<_, _> = group.members.iter().filter_map(member).collect();
        let mut ended = BTreeMap::new();
        // Only a reset of offsets changes the generations of assignments without a rebalance.
        let was_reset = group.assignments.iter().any(|assigned: &Assignment| {
            group.member(assigned.member).is_some_and(|member| member.session < assigned.generation)
        });
        if was_reset {
            let ids = std::mem::take(&mut members).into_iter();
            ended = ids.map(|(id, member)| (id, member.expires_at)).collect();
        }
        let mut loaded = Self {
            stored: group.generation,
            generation: group.generation,
            phase: Phase::Stable,
            is_storing: false,
            is_changed: false,
            members,
            ended,
            protocol_type: stored.protocol_type,
            protocol: stored.protocol,
            leader: stored.leader,
        };
        if !loaded.ended.is_empty() {
            loaded.become_empty();
        }
        loaded
    }

    /// Returns true unless the metadata has a later generation than this coordinator.
    pub(super) fn is_current(&self, metadata_generation: u64) -> bool {
        self.is_storing || metadata_generation <= self.stored
    }

    /// Returns true if nothing is lost when the group is loaded again later.
    pub(super) fn is_idle(&self) -> bool {
        self.members.is_empty() && self.ended.is_empty() && !self.is_storing && !self.is_changed
    }

    /// Returns the generation in which the group has become empty, until the metadata has it.
    pub(super) fn unstored_empty_generation(&self) -> Option<u64> {
        if self.members.is_empty() && self.generation > self.stored {
            Some(self.generation)
        } else {
            None
        }
    }

    pub(super) fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Adds a member, or lets it join again.
    pub(super) fn join(&mut self, joining: Joining, now: Instant, reply: Reply<JoinGroupResponse>) {
        let id = joining.id.clone();
        let refuse = |reply: Reply<JoinGroupResponse>, error_code| {
            let refused = JoinGroupResponse {
                error_code,
                member_id: id.clone(),
                protocol_name: Some(String::new()),
                ..JoinGroupResponse::default()
            };
            wait::answer(reply, refused);
        };
        if self.ended.remove(&id).is_some() {
            // The offsets were reset. With a new id, the client forgets its old positions.
            return refuse(reply, UNKNOWN_MEMBER_ID);
        }
        if let Err(error_code) = self.check_join(&joining) {
            return refuse(reply, error_code);
        }
        let previous = self.static_member(joining.instance.as_ref()).filter(|known| *known != id);
        let is_replacement = previous.is_some();
        if let Some(previous) = previous {
            if !joining.is_new && self.members[&previous].is_heard {
                // The client has not restarted, and another client has its instance id by now.
                return refuse(reply, FENCED_INSTANCE_ID);
            }
            self.rename(&previous, &id, now);
        }
        let known = self.members.get(&id);
        let is_same = match known {
            None => false,
            Some(known) if is_replacement => self.has_same_topics(known, &joining),
            Some(known) => known.protocols == joining.protocols,
        };
        let is_first = self.members.is_empty();
        let leads = self.leader == id;
        // True if the member can continue in the current generation, without a rebalance.
        let can_keep = match self.phase {
            Phase::Stable => is_same && (is_replacement || !leads),
            // The leader assigns partitions to the id of the client that was replaced.
            Phase::Assigning { .. } => is_same && !is_replacement,
            Phase::Storing { .. } => is_same,
            Phase::Joining { .. } => false,
        };
        if self.members.is_empty() {
            self.protocol_type.clone_from(&joining.protocol_type);
        }
        let can_skip = joining.can_skip_assignment;
        let assignment = known.map_or_default(|known| known.assignment.clone());
        let mut member = Member { assignment, ..Member::new(joining, now) };
        if can_keep {
            // The client asks for its assignment next.
            self.members.insert(id.clone(), member);
            let mut joined = self.joined(&id);
            joined.skip_assignment = leads && self.phase == Phase::Stable;
            if joined.skip_assignment && !can_skip {
                // An old client assigns partitions whenever it leads, so it is told of no leader.
                joined.leader = String::new();
                joined.members = Vec::new();
            }
            wait::answer(reply, joined);
            return;
        }
        member.join = Some(reply);
        self.members.insert(id, member);
        self.rebalance(is_first, now);
    }

    /// Returns true if a static member that has started again reads the same topics as before. The
    /// rest of its subscription describes the partitions that it had.
    fn has_same_topics(&self, known: &Member, joining: &Joining) -> bool {
        let Some((_, joined)) = joining.protocols.iter().find(|(name, _)| *name == self.protocol)
        else {
            return false;
        };
        let known = known.subscription(&self.protocol);
        if known == *joined {
            return true;
        }
        if self.protocol_type != CONSUMER {
            // The server can decode only the subscriptions of consumers.
            return false;
        }
        let known_topics: BTreeSet<_> = subscribed_topics(&known).collect();
        let joined_topics: BTreeSet<_> = subscribed_topics(joined).collect();
        known_topics == joined_topics
    }

    /// Fails with an error code if the group is full, or if the client does not fit its members.
    fn check_join(&self, joining: &Joining) -> Result<(), i16> {
        let others = || self.members.iter().filter(|(id, _)| **id != joining.id);
        let texts = joining.id.len() + joining.client_id.len();
        let known: usize = others().map(|(_, other)| bytes_of(&other.protocols)).sum();
        let bytes = known + texts + bytes_of(&joining.protocols);
        if others().count() >= quipu_engine::group::MEMBERS_MAX || bytes > SUBSCRIPTIONS_BYTES_MAX {
            return Err(GROUP_MAX_SIZE_REACHED);
        }
        if !self.members.is_empty() && self.protocol_type != joining.protocol_type {
            return Err(INCONSISTENT_GROUP_PROTOCOL);
        }
        // The group needs an assignor that all members know.
        for (name, _) in &joining.protocols {
            if others().all(|(_, other)| other.knows(name)) {
                return Ok(());
            }
        }
        Err(INCONSISTENT_GROUP_PROTOCOL)
    }

    /// Returns the id of the member with an instance id.
    fn static_member(&self, instance: Option<&String>) -> Option<String> {
        let instance = instance?;
        let mut members = self.members.iter();
        let found = members.find(|(_, member)| member.instance.as_ref() == Some(instance));
        found.map(|(id, _)| id.clone())
    }

    /// Gives a static member that has started again its new id. Its old process is fenced.
    fn rename(&mut self, from: &str, to: &str, now: Instant) {
        let Some(mut member) = self.members.remove(from) else { return };
        member.answer_sync(FENCED_INSTANCE_ID, (&self.protocol_type, &self.protocol), now);
        if let Some(reply) = member.join.take() {
            let error_code = FENCED_INSTANCE_ID;
            wait::answer(reply, JoinGroupResponse { error_code, ..JoinGroupResponse::default() });
        }
        if self.leader == from {
            to.clone_into(&mut self.leader);
        }
        self.members.insert(to.to_owned(), member);
    }

    /// Lets all members join again.
    fn rebalance(&mut self, is_first: bool, now: Instant) {
        match &mut self.phase {
            Phase::Joining { until, latest: Some(latest) } => {
                *until = (now + FIRST_DELAY).min(*latest);
            }
            Phase::Joining { latest: None, .. } => {}
            Phase::Storing { is_outdated } => *is_outdated = true,
            Phase::Stable | Phase::Assigning { .. } => {
                for member in self.members.values_mut() {
                    let group = (self.protocol_type.as_str(), self.protocol.as_str());
                    member.answer_sync(REBALANCE_IN_PROGRESS, group, now);
                }
                self.phase = if is_first {
                    let latest = Some(now + FIRST_DELAY_MAX);
                    Phase::Joining { until: now + FIRST_DELAY, latest }
                } else {
                    Phase::Joining { until: now + self.rebalance_timeout(), latest: None }
                };
            }
        }
        self.complete_join(now);
    }

    fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default()
    }

    /// Begins a new generation if all members have joined, or if the time is over.
    fn complete_join(&mut self, now: Instant) {
        let Phase::Joining { until, latest } = self.phase else { return };
        let has_all = latest.is_none() && self.members.values().all(|member| member.join.is_some());
        if !has_all && now < until {
            return;
        }
        // A static member that restarts keeps its place until its session ends.
        self.members.retain(|_, member| member.join.is_some() || member.instance.is_some());
        let Some(first) = self.members.iter().find(|(_, member)| member.join.is_some()) else {
            if self.members.is_empty() {
                self.become_empty();
            } else {
                self.phase = Phase::Joining { until: now + FIRST_DELAY_MAX, latest: None }
            }
            return;
        };
        // The leader stays, unless it has left or has not joined again.
        if self.members.get(&self.leader).is_none_or(|leader| leader.join.is_none()) {
            self.leader = first.0.clone();
        }
        // Use the leader's first assignor that all members know.
        let mut protocol = String::new();
        for (name, _) in &self.members[&self.leader].protocols {
            if self.members.values().all(|member| member.knows(name)) {
                protocol.clone_from(name);
                break;
            }
        }
        self.protocol = protocol;
        self.generation = self.generation.max(self.stored) + 1;
        self.phase = Phase::Assigning { until: now + self.rebalance_timeout() };
        let ids: Vec<String> = self.members.keys().cloned().collect();
        for id in ids {
            let joined = self.joined(&id);
            let member = self.members.get_mut(&id).expect("the members have not changed");
            if let Some(reply) = member.join.take() {
                member.expires_at = now + member.session_timeout;
                wait::answer(reply, joined);
            }
        }
    }

    /// Returns the response to a member of the current generation. The leader gets all
    /// subscriptions.
    fn joined(&self, id: &str) -> JoinGroupResponse {
        let mut members = Vec::new();
        if self.leader == id {
            for (member_id, member) in &self.members {
                members.push(JoinGroupResponseMember {
                    member_id: member_id.clone(),
                    group_instance_id: member.instance.clone(),
                    metadata: member.subscription(&self.protocol),
                });
            }
        }
        JoinGroupResponse {
            generation_id: shown(self.generation),
            protocol_type: Some(self.protocol_type.clone()),
            protocol_name: Some(self.protocol.clone()),
            leader: self.leader.clone(),
            member_id: id.to_owned(),
            members,
            ..JoinGroupResponse::default()
        }
    }

    /// Returns the member that sends a request, if the request is of the current generation.
    ///
    /// # Errors
    /// An error code.
    fn member(
        &mut self,
        id: &str,
        instance: Option<&String>,
        generation: i32,
        now: Instant,
    ) -> Result<&mut Member, i16> {
        if let Some(known) = self.static_member(instance)
            && known != id
        {
            if self.members[&known].is_heard {
                // Another client uses the instance id.
                return Err(FENCED_INSTANCE_ID);
            }
            // The metadata has the id from before the last restart of this static member.
            self.rename(&known, id, now);
        }
        let current = shown(self.generation);
        let member = self.members.get_mut(id).ok_or(UNKNOWN_MEMBER_ID)?;
        member.is_heard = true;
        if generation == current { Ok(member) } else { Err(ILLEGAL_GENERATION) }
    }

    /// Answers a member with its assignment, as soon as the leader has sent all of them.
    pub(super) fn sync(
        &mut self,
        request: SyncGroupRequest,
        now: Instant,
        reply: Reply<SyncGroupResponse>,
    ) {
        let phase = self.phase;
        let protocol_type = self.protocol_type.clone();
        let protocol = self.protocol.clone();
        let has_protocol =
            request.protocol_type.as_ref().is_none_or(|given| *given == protocol_type)
                && request.protocol_name.as_ref().is_none_or(|given| *given == protocol);
        let id = &request.member_id;
        let instance = request.group_instance_id.as_ref();
        let error_code = match self.member(id, instance, request.generation_id, now) {
            Err(error_code) => error_code,
            Ok(_) if !has_protocol => INCONSISTENT_GROUP_PROTOCOL,
            Ok(_) if matches!(phase, Phase::Joining { .. }) => REBALANCE_IN_PROGRESS,
            Ok(member) => {
                member.sync = Some(reply);
                if phase == Phase::Stable {
                    member.answer_sync(NONE, (&protocol_type, &protocol), now);
                }
                if matches!(phase, Phase::Assigning { .. }) && self.leader == *id {
                    self.assign(request);
                }
                return;
            }
        };
        wait::answer(reply, SyncGroupResponse { error_code, ..SyncGroupResponse::default() });
    }

    /// Takes the assignments from the leader's request. Members that it omits get nothing.
    fn assign(&mut self, request: SyncGroupRequest) {
        for member in self.members.values_mut() {
            member.assignment = Bytes::new();
        }
        for assigned in request.assignments {
            if let Some(member) = self.members.get_mut(&assigned.member_id) {
                member.assignment = own(&assigned.assignment);
            }
        }
        self.phase = Phase::Storing { is_outdated: false };
        self.is_changed = true;
    }

    /// Returns true if the members are joining again.
    pub(super) fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }

    /// Returns Kafka's name for the state of the group, if it is rebalancing.
    pub(super) fn rebalance_state(&self) -> Option<&'static str> {
        match self.phase {
            _ if !self.has_members() => None,
            Phase::Joining { .. } => Some("PreparingRebalance"),
            Phase::Assigning { .. } => Some("CompletingRebalance"),
            _ => None,
        }
    }

    /// Extends the session of a member. Returns an error code.
    pub(super) fn heartbeat(
        &mut self,
        id: &str,
        instance: Option<&String>,
        generation: i32,
        now: Instant,
    ) -> i16 {
        let is_joining = self.is_joining();
        match self.member(id, instance, generation, now) {
            Ok(member) => {
                member.expires_at = now + member.session_timeout;
                if is_joining { REBALANCE_IN_PROGRESS } else { NONE }
            }
            Err(error_code) => error_code,
        }
    }

    /// Returns the generation in which a member may commit offsets.
    ///
    /// # Errors
    /// An error code.
    pub(super) fn commit(
        &mut self,
        id: &str,
        instance: Option<&String>,
        generation: i32,
        now: Instant,
    ) -> Result<u64, i16> {
        let is_assigned = matches!(self.phase, Phase::Stable | Phase::Joining { .. });
        let member = self.member(id, instance, generation, now)?;
        member.expires_at = now + member.session_timeout;
        if is_assigned { Ok(self.generation) } else { Err(REBALANCE_IN_PROGRESS) }
    }

    /// Removes a member, named by its id or its instance id. Returns an error code.
    pub(super) fn leave(&mut self, id: &str, instance: Option<&String>, now: Instant) -> i16 {
        let id = match self.static_member(instance) {
            Some(known) if !id.is_empty() && known != id => return FENCED_INSTANCE_ID,
            Some(known) => known,
            None => id.to_owned(),
        };
        if self.members.remove(&id).is_none() {
            return UNKNOWN_MEMBER_ID;
        }
        self.on_removed(now);
        NONE
    }

    fn on_removed(&mut self, now: Instant) {
        if self.members.is_empty() { self.become_empty() } else { self.rebalance(false, now) }
    }

    fn become_empty(&mut self) {
        self.generation = self.generation.max(self.stored) + 1;
        self.phase = Phase::Stable;
        self.is_changed = true;
        self.leader.clear();
    }

    /// Ends sessions and phases whose time is over. Returns the number of members that this
    /// removes.
    pub(super) fn tick(&mut self, now: Instant) -> u64 {
        self.ended.retain(|_, until| *until > now);
        let before = self.members.len();
        let is_late = matches!(self.phase, Phase::Assigning { until } if until <= now);
        self.members.retain(|_, member| {
            if is_late && member.sync.is_none() {
                // The time for the assignment is over, and the member has not sent SyncGroup.
                return false;
            }
            member.is_waiting() || member.expires_at > now
        });
        let removed = before - self.members.len();
        if removed > 0 || is_late {
            self.on_removed(now);
        }
        self.complete_join(now);
        removed as u64
    }

    /// Returns the time of the next [`Self::tick`] that can have an effect.
    pub(super) fn next_tick(&self) -> Option<Instant> {
        let phase = match self.phase {
            Phase::Joining { until, .. } | Phase::Assigning { until } => Some(until),
            Phase::Stable | Phase::Storing { .. } => None,
        };
        let members = self.members.values().filter(|member| !member.is_waiting());
        members.map(|member| member.expires_at).chain(phase).min()
    }

    /// Returns the result that has to be stored next, unless another one is being stored.
    pub(super) fn start_storing(&mut self) -> Option<Outcome> {
        if self.is_storing || !self.is_changed {
            return None;
        }
        if !matches!(self.phase, Phase::Storing { .. }) && !self.members.is_empty() {
            // A rebalance is running, and its members have no assignments yet.
            return None;
        }
        self.is_storing = true;
        self.is_changed = false;
        let ms = |duration: Duration| u32::try_from(duration.as_millis()).unwrap_or(u32::MAX);
        let member = |(id, member): (&String, &Member)| group::Member {
            id: uuid_of(id).unwrap_or_default(),
            instance: member.instance.clone().unwrap_or_default(),
            client_id: member.client_id.clone(),
            session: self.generation,
            address: member.address.clone(),
            classic: Some(ClassicMember {
                id: id.clone(),
                session_timeout_ms: ms(member.session_timeout),
                rebalance_timeout_ms: ms(member.rebalance_timeout),
                subscription: member.subscription(&self.protocol),
                assignment: member.assignment.clone(),
            }),
            ..group::Member::default()
        };
        let classic = ClassicProtocol {
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
        };
        let members = self.members.iter().map(member).collect();
        Some(Outcome { previous: self.stored, generation: self.generation, classic, members })
    }

    /// Notes that the metadata has the result of this generation. Its members get their
    /// assignments.
    pub(super) fn on_stored(&mut self, generation: u64, now: Instant) {
        self.is_storing = false;
        self.stored = generation;
        let Phase::Storing { is_outdated } = self.phase else { return };
        if self.generation != generation {
            return;
        }
        self.phase = Phase::Stable;
        for member in self.members.values_mut() {
            member.answer_sync(NONE, (&self.protocol_type, &self.protocol), now);
        }
        if is_outdated {
            self.rebalance(false, now);
        }
    }
}

#[cfg(test)]
mod tests;
