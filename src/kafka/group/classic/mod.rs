//! Groups with Kafka's classic protocol, while this node leads the metadata. [`protocol`] decides,
//! and this file loads and stores the groups.
//!
//! The metadata has the result of each rebalance. A new coordinator loads it and continues, and
//! members notice nothing but another address.
//!
//! * A group in memory is used only if the metadata has no later generation. So after a reset of
//!   offsets, or after a rebalance by another coordinator, it is loaded again.
//! * A request whose group is dropped ends with "not the coordinator". The client then looks for it
//!   and joins again.

mod protocol;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quipu_api::convert::{check_group_name, check_name};
use quipu_api::gate::{Authorized, Gate, GroupStore, to};
use quipu_api::{Error, Freshness};
use quipu_engine::cluster::command::Id;
use quipu_engine::cluster::{State, next_tick};
use quipu_engine::group::subscription::reads_name;
use quipu_engine::group::{Assignment, ClassicProtocol, Mode, SetClassicMembers};
use quipu_engine::wait;
use quipu_protocol::types::now_ms;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;

use self::protocol::{Classic, Joining, Outcome, Reply};
use super::commits::{Access, call_to_leaders};
use super::{IDLE_MS_MAX, TEXT_BYTES_MAX, new_group};
use crate::codec::{Bytes, Reader, Value};
use crate::error::{
    self, COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, GROUP_ID_NOT_FOUND,
    INCONSISTENT_GROUP_PROTOCOL, INVALID_GROUP_ID, INVALID_REQUEST, INVALID_SESSION_TIMEOUT,
    MEMBER_ID_REQUIRED, NONE, NOT_COORDINATOR, REBALANCE_IN_PROGRESS, UNKNOWN_MEMBER_ID,
};
use crate::messages::groups::{
    ConsumerAssignment, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
    LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse, Subscription,
    SyncGroupRequest, SyncGroupResponse,
};

/// How often commits without a member restart the idle time of a group within its expiry time.
const RENEWALS_PER_EXPIRY: u64 = 20;

/// The protocol type of consumers. Other clients, like Kafka Connect, share work that is not
/// partitions.
pub(super) const CONSUMER: &str = "consumer";
/// Session timeouts that a client can choose, in milliseconds.
const SESSION_TIMEOUTS_MS: std::ops::RangeInclusive<i32> = 2_000..=3_600_000;
/// Maximum time between two checks for clients that have closed their connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the last member of a group waits until its departure is stored.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The classic groups that this node coordinates.
#[derive(Debug)]
pub(crate) struct Coordinator {
    gate: Gate,
    store: GroupStore,
    groups: Mutex<HashMap<String, Classic>>,
    /// Notified when a group may have a result for the metadata, or an earlier deadline.
    changed: Notify,
}

impl Coordinator {
    pub(crate) fn new(gate: Gate, store: GroupStore) -> Self {
        Self { gate, store, groups: Mutex::default(), changed: Notify::new() }
    }

    fn groups(&self) -> MutexGuard<'_, HashMap<String, Classic>> {
        self.groups.lock().expect("no thread panics with the lock")
    }

    /// Ends sessions and rebalances in time, and stores their results. Runs forever.
    pub(crate) async fn run(&self) {
        let mut storing = FuturesUnordered::new();
        loop {
            let (outcomes, next) = self.advance();
            storing.extend(outcomes.into_iter().map(|(name, outcome)| self.store(name, outcome)));
            tokio::select! {
                Some((name, stored)) = storing.next() => self.finish(&name, stored),
                () = self.changed.notified() => {}
                () = sleep_until(next) => {}
            }
        }
    }

    /// Drops all groups. Clients that wait learn that this node is not the coordinator any more.
    pub(crate) fn stop(&self) {
        self.groups().clear();
    }

    /// Returns the results that have to be stored, and the time of the next check.
    fn advance(&self) -> (Vec<(String, Outcome)>, Instant) {
        let mut groups = self.groups();
        let now = Instant::now();
        if self.gate.topology().leads_metadata() {
            self.load_all(&mut groups, now);
        } else {
            groups.clear();
        }
        let expired = groups.values_mut().map(|group| group.tick(now)).sum();
        self.gate.counters().count_expired(expired);
        groups.retain(|_, group| !group.is_idle());
        let mut outcomes = Vec::new();
        for (name, group) in &mut *groups {
            if let Some(outcome) = group.start_storing() {
                outcomes.push((name.clone(), outcome));
            }
        }
        let next = groups.values().filter_map(Classic::next_tick).min();
        let check = next_tick(CHECK_INTERVAL);
        (outcomes, next.map_or(check, |next| next.min(check)))
    }

    /// Loads all classic groups that have members. A member may have stopped while the cluster had
    /// no coordinator, and only a loaded group ends the session of such a member.
    fn load_all(&self, groups: &mut HashMap<String, Classic>, now: Instant) {
        let state = self.store.state();
        for group in state.groups().iter() {
            if group.mode() != Mode::Classic || group.members.is_empty() {
                continue;
            }
            if !groups.contains_key(&group.name) {
                groups.insert(group.name.clone(), Classic::load(group, now));
            }
        }
    }

    /// Stores the result of a rebalance in the metadata.
    async fn store(&self, name: String, outcome: Outcome) -> (String, Result<u64, Error>) {
        let state = self.store.state();
        let Some(group) = state.groups().named(&name) else {
            return (name, Err(Error::NotReady("the group has just been deleted")));
        };
        let command = command_of(&state, group.id, outcome);
        let mut new_topics = BTreeSet::new();
        for topic in &command.topics {
            // After OffsetDelete, partitions keep no records for the group, as in a new topic.
            let has_left = group.left.iter().any(|left| left.topic == *topic);
            if has_left || !reads_name(group, topic) {
                new_topics.insert(topic.clone());
            }
        }
        let stored = self.store.set_members(command).await;
        if stored.is_ok() && !new_topics.is_empty() {
            self.hold_records(&name, &new_topics).await;
        }
        (name, stored)
    }

    /// Lets partitions keep the records that a group needs in new topics, before its members look
    /// for their start.
    async fn hold_records(&self, name: &str, topics: &BTreeSet<String>) {
        let state = self.store.state();
        let Some(group) = state.groups().named(name) else { return };
        if let Err(error) = self.store.hold_records(group, topics, call_to_leaders()).await {
            tracing::info!(
                %error,
                group = name,
                "a partition does not answer; its next leader knows the group"
            );
        }
    }

    /// Handles the result of [`Self::store`]: the stored generation, or an error.
    fn finish(&self, name: &str, stored: Result<u64, Error>) {
        let mut groups = self.groups();
        match stored {
            Ok(generation) => {
                if let Some(group) = groups.get_mut(name) {
                    group.on_stored(generation, Instant::now());
                }
            }
            // Another node may be the coordinator. Its members find out, and join again.
            Err(error) => {
                tracing::info!(%error, group = name, "cannot store the result of a rebalance");
                groups.remove(name);
            }
        }
    }

    /// Loads a group unless it is in memory and current.
    ///
    /// # Errors
    /// An error code.
    async fn load(&self, name: &str) -> Result<(), i16> {
        if !self.gate.topology().leads_metadata() {
            return Err(NOT_COORDINATOR);
        }
        let known = self.store.state().groups().named(name).map(|group| group.generation);
        if let Some(group) = self.groups().get(name)
            && known.is_some_and(|known| group.is_current(known))
        {
            return Ok(());
        }
        // The group may exist only in metadata that this node has not applied yet.
        if self.gate.catch_up(Freshness::Linearizable).await.is_err() {
            return Err(COORDINATOR_NOT_AVAILABLE);
        }
        let state = self.store.state();
        let Some(group) = state.groups().named(name) else {
            self.groups().remove(name);
            return Err(GROUP_ID_NOT_FOUND);
        };
        if !group.accepts_classic_members() {
            return Err(match group.mode() {
                _ if group.has_filter() => INCONSISTENT_GROUP_PROTOCOL,
                // Kafka clients wait until the members of the other protocol have left.
                Mode::Ordered | Mode::Classic => COORDINATOR_LOAD_IN_PROGRESS,
                Mode::Queue | Mode::KeyedQueue | Mode::Link => INCONSISTENT_GROUP_PROTOCOL,
            });
        }
        let mut groups = self.groups();
        // Another request can have loaded it in the meantime.
        if !groups.get(name).is_some_and(|known| known.is_current(group.generation)) {
            groups.insert(name.to_owned(), Classic::load(group, Instant::now()));
        }
        Ok(())
    }

    /// Loads a group, or creates it.
    async fn load_or_create(
        &self,
        allowed: &Authorized<to::Consume>,
        expire_after_idle_ms: u64,
    ) -> Result<(), i16> {
        let name = allowed.name();
        match self.load(name).await {
            Err(GROUP_ID_NOT_FOUND) => {}
            loaded => return loaded,
        }
        let created = allowed.create(new_group(name, expire_after_idle_ms)).await;
        // Another request can have created it.
        let loaded = self.load(name).await;
        match created {
            Err(error) if loaded == Err(GROUP_ID_NOT_FOUND) => {
                Err(error::group_code(&self.gate, &error))
            }
            _ => loaded,
        }
    }

    /// Calls `change` with a loaded group. Returns `None` if it was dropped in the meantime.
    fn with<T>(&self, name: &str, change: impl FnOnce(&mut Classic) -> T) -> Option<T> {
        let changed = self.groups().get_mut(name).map(change);
        self.changed.notify_one();
        changed
    }

    /// Calls `start` with a loaded group and a channel, and waits for the response on that channel.
    /// Fails with NOT_COORDINATOR if the channel is dropped, for example with its group.
    async fn answer<T>(
        &self,
        name: &str,
        start: impl FnOnce(&mut Classic, Reply<T>),
    ) -> Result<T, i16> {
        let (reply, response) = oneshot::channel();
        self.with(name, |group| start(group, reply));
        response.await.map_err(|_| NOT_COORDINATOR)
    }

    /// Serves a JoinGroup request.
    pub(crate) async fn join(
        &self,
        allowed: &Authorized<to::Consume>,
        request: JoinGroupRequest,
        version: i16,
        client_id: String,
        address: String,
    ) -> JoinGroupResponse {
        let name = allowed.name();
        let joining = match joining(request, version, client_id, address) {
            Ok(joining) => joining,
            Err((error_code, member_id)) => return refused_join(error_code, member_id),
        };
        let id = joining.id.clone();
        let joined = match self.load_or_create(allowed, IDLE_MS_MAX).await {
            Ok(()) => {
                let join = |group: &mut Classic, reply| group.join(joining, Instant::now(), reply);
                self.answer(name, join).await
            }
            Err(error_code) => Err(error_code),
        };
        joined.unwrap_or_else(|error_code| refused_join(error_code, id))
    }

    /// Serves a SyncGroup request.
    pub(crate) async fn sync(
        &self,
        allowed: &Authorized<to::UseGroup>,
        request: SyncGroupRequest,
    ) -> SyncGroupResponse {
        let name = allowed.name();
        let synced = match self.load(name).await {
            Ok(()) => {
                let sync = |group: &mut Classic, reply| group.sync(request, Instant::now(), reply);
                self.answer(name, sync).await
            }
            // Clients do not expect this code here. They join again, and get it then.
            Err(COORDINATOR_LOAD_IN_PROGRESS) => Err(REBALANCE_IN_PROGRESS),
            Err(error_code) => Err(member_error(error_code)),
        };
        let refused = |error_code| SyncGroupResponse { error_code, ..Default::default() };
        synced.unwrap_or_else(refused)
    }

    /// Serves a Heartbeat request.
    pub(crate) async fn heartbeat(
        &self,
        allowed: &Authorized<to::UseGroup>,
        request: HeartbeatRequest,
    ) -> HeartbeatResponse {
        let name = allowed.name();
        let HeartbeatRequest { generation_id, member_id, group_instance_id, .. } = request;
        let error_code = match self.load(name).await {
            Ok(()) => {
                let mut groups = self.groups();
                groups.get_mut(name).map_or(NOT_COORDINATOR, |group| {
                    let instance = group_instance_id.as_ref();
                    group.heartbeat(&member_id, instance, generation_id, Instant::now())
                })
            }
            Err(error_code) => member_error(error_code),
        };
        HeartbeatResponse { error_code, ..HeartbeatResponse::default() }
    }

    /// Serves a LeaveGroup request.
    pub(crate) async fn leave(
        &self,
        allowed: &Authorized<to::UseGroup>,
        request: LeaveGroupRequest,
    ) -> LeaveGroupResponse {
        let name = allowed.name();
        let LeaveGroupRequest { member_id, members, .. } = request;
        let is_single = members.is_empty();
        let single = MemberIdentity { member_id, ..MemberIdentity::default() };
        let leaving = if is_single { vec![single] } else { members };
        if let Err(error_code) = self.load(name).await {
            let error_code = member_error(error_code);
            return LeaveGroupResponse { error_code, ..LeaveGroupResponse::default() };
        }
        let left = self.with(name, |group| {
            let mut members = Vec::with_capacity(leaving.len());
            for MemberIdentity { member_id, group_instance_id, .. } in leaving {
                let instance = group_instance_id.as_ref();
                let error_code = group.leave(&member_id, instance, Instant::now());
                members.push(MemberResponse { member_id, group_instance_id, error_code });
            }
            (members, group.unstored_empty_generation())
        });
        let Some((members, emptied)) = left else {
            return LeaveGroupResponse { error_code: NOT_COORDINATOR, ..Default::default() };
        };
        // After the response, the client may delete the group or its offsets.
        if let Some(generation) = emptied {
            self.wait_until_stored(name, generation).await;
        }
        let error_code = match members.first() {
            // Old versions name one member, and have only the error code of the whole response.
            Some(left) if is_single => left.error_code,
            _ => NONE,
        };
        LeaveGroupResponse { error_code, members, ..LeaveGroupResponse::default() }
    }

    /// Waits until the metadata has a generation of a group.
    async fn wait_until_stored(&self, name: &str, generation: u64) {
        let mut states = self.store.watch_state();
        let is_stored = |state: &Arc<State>| {
            state.groups().named(name).is_none_or(|group| group.generation >= generation)
        };
        wait::at_most(LEAVE_TIMEOUT, states.wait_for(is_stored)).await;
    }

    /// Returns true if the members of a group are joining again.
    pub(super) fn is_joining(&self, name: &str) -> bool {
        self.groups().get(name).is_some_and(Classic::is_joining)
    }

    /// Returns Kafka's name for the state of a group, if it is rebalancing.
    pub(super) fn rebalance_state(&self, name: &str) -> Option<&'static str> {
        self.groups().get(name)?.rebalance_state()
    }

    /// Returns the generation in which a member may commit offsets.
    ///
    /// # Errors
    /// An error code.
    pub(super) async fn member_access(
        &self,
        allowed: &Authorized<to::Consume>,
        member: &str,
        instance: Option<&String>,
        generation: i32,
    ) -> Result<Access, i16> {
        let name = allowed.name();
        self.load(name).await.map_err(member_error)?;
        let generation = match self.groups().get_mut(name) {
            Some(group) => group.commit(member, instance, generation, Instant::now())?,
            None => return Err(NOT_COORDINATOR),
        };
        let state = self.store.state();
        let group = state.groups().named(name).ok_or(NOT_COORDINATOR)?.id;
        Ok(Access::new(group, generation))
    }

    /// Lets a client without membership commit offsets of `topics`, while the group has no members.
    /// Creates the group if it does not exist.
    ///
    /// # Errors
    /// An error code.
    pub(super) async fn free_access(
        &self,
        allowed: &Authorized<to::Consume>,
        topics: BTreeSet<String>,
    ) -> Result<Access, i16> {
        let name = allowed.name();
        check_group_name(name).map_err(|_| INVALID_GROUP_ID)?;
        let state = self.store.state();
        if let Some(group) = state.groups().named(name)
            && group.mode() == Mode::Ordered
            && !group.members.is_empty()
        {
            // The group has members whose partitions the server assigns.
            return Err(UNKNOWN_MEMBER_ID);
        }
        self.load_or_create(allowed, 0).await?;
        if self.groups().get(name).ok_or(NOT_COORDINATOR)?.has_members() {
            // The group has classic members.
            return Err(UNKNOWN_MEMBER_ID);
        }
        let state = self.store.state();
        let group = state.groups().named(name).ok_or(NOT_COORDINATOR)?;
        let access = Access::new(group.id, group.generation);
        // DURABILITY: a group that only receives commits must not expire with its offsets.
        let renewal_ms = group.expire_after_idle_ms / RENEWALS_PER_EXPIRY;
        let needs_renewal =
            renewal_ms > 0 && group.idle_since_ms.saturating_add_unsigned(renewal_ms) < now_ms();
        if !needs_renewal && topics.iter().all(|topic| reads_name(group, topic)) {
            return Ok(access);
        }
        // A generation without members adds the missing topics, and restarts the idle time.
        let command = SetClassicMembers {
            group: group.id,
            previous: group.generation,
            generation: group.generation + 1,
            topics: topics.into_iter().collect(),
            // After a reset of offsets, the metadata can still have the former members.
            classic: ClassicProtocol {
                leader: String::new(),
                ..group.classic().cloned().unwrap_or_default()
            },
            ..SetClassicMembers::default()
        };
        match self.store.set_members(command).await {
            Ok(generation) => Ok(Access { generation, ..access }),
            // The group has changed in the meantime. The client tries again.
            Err(_) => Err(COORDINATOR_LOAD_IN_PROGRESS),
        }
    }
}

/// Returns the response to a client that cannot join. `member_id` is the id that it has to use.
pub(super) fn refused_join(error_code: i16, member_id: String) -> JoinGroupResponse {
    let protocol_name = Some(String::new());
    JoinGroupResponse { error_code, member_id, protocol_name, ..JoinGroupResponse::default() }
}

/// Returns the topics of a consumer's subscription.
pub(super) fn subscribed_topics(subscription: &Bytes) -> impl Iterator<Item = String> + use<> {
    let mut subscription = Reader::new(subscription.clone(), 0, false);
    let subscription = Subscription::read(&mut subscription).unwrap_or_default();
    subscription.topics.into_iter().filter(|topic| check_name(topic).is_ok())
}

/// Returns the error for a member whose group does not exist.
fn member_error(error_code: i16) -> i16 {
    if error_code == GROUP_ID_NOT_FOUND { UNKNOWN_MEMBER_ID } else { error_code }
}

/// Checks a request to join.
///
/// # Errors
/// An error code and the id that the client has to use.
fn joining(
    request: JoinGroupRequest,
    version: i16,
    client_id: String,
    address: String,
) -> Result<Joining, (i16, String)> {
    let is_new = request.member_id.is_empty();
    let id = if is_new { format!("{client_id}-{}", Uuid::new_v4()) } else { request.member_id };
    if check_group_name(&request.group_id).is_err() {
        return Err((INVALID_GROUP_ID, id));
    }
    let is_long = |text: &String| text.len() > TEXT_BYTES_MAX;
    if [&id, &request.protocol_type].into_iter().chain(&request.group_instance_id).any(is_long)
        || request.protocols.iter().any(|protocol| is_long(&protocol.name))
    {
        return Err((INVALID_REQUEST, id));
    }
    if !SESSION_TIMEOUTS_MS.contains(&request.session_timeout_ms) {
        return Err((INVALID_SESSION_TIMEOUT, id));
    }
    if request.protocol_type.is_empty() || request.protocols.is_empty() {
        return Err((INCONSISTENT_GROUP_PROTOCOL, id));
    }
    if uuid_of(&id).is_none() {
        return Err((UNKNOWN_MEMBER_ID, id));
    }
    // A client that crashes before it knows its id would leave a member behind.
    if is_new && version >= 4 && request.group_instance_id.is_none() {
        return Err((MEMBER_ID_REQUIRED, id));
    }
    let duration = |ms: i32| Duration::from_millis(u64::from(ms.unsigned_abs()));
    let session_timeout = duration(request.session_timeout_ms);
    let rebalance_timeout = match request.rebalance_timeout_ms {
        1.. => duration(request.rebalance_timeout_ms),
        _ => session_timeout,
    };
    let protocols = request.protocols.into_iter().map(|known| (known.name, known.metadata));
    Ok(Joining {
        id,
        is_new,
        can_skip_assignment: version >= 9,
        instance: request.group_instance_id,
        client_id,
        address,
        session_timeout,
        rebalance_timeout,
        protocol_type: request.protocol_type,
        protocols: protocols.collect(),
    })
}

/// Returns the UUID at the end of a member id.
pub(super) fn uuid_of(member: &str) -> Option<Id> {
    const UUID_BYTES: usize = 36;
    let uuid = member.get(member.len().checked_sub(UUID_BYTES)?..)?;
    Uuid::try_parse(uuid).ok().map(Id::from)
}

/// Creates the metadata command for the result of a rebalance. Decodes the assignments of
/// consumers, so that tools can show their partitions like those of other groups.
fn command_of(state: &State, group: Id, outcome: Outcome) -> SetClassicMembers {
    let Outcome { previous, generation, classic, members } = outcome;
    let mut topics = BTreeSet::new();
    let mut assignments = Vec::new();
    // Only the subscriptions and assignments of consumers have a format that the server knows.
    let consumers = if classic.protocol_type == CONSUMER { members.as_slice() } else { &[] };
    for member in consumers {
        let Some(client) = &member.classic else { continue };
        topics.extend(subscribed_topics(&client.subscription));
        let mut assignment = Reader::new(client.assignment.clone(), 0, false);
        let assignment = ConsumerAssignment::read(&mut assignment).unwrap_or_default();
        for assigned in assignment.topics {
            let Some(topic) = state.topic_named(&assigned.name) else { continue };
            let partitions = assigned.partitions.into_iter().filter_map(|n| u32::try_from(n).ok());
            assignments.extend(partitions.map(|partition| Assignment {
                topic: topic.id,
                partition,
                member: member.id,
                generation,
                ..Assignment::default()
            }));
        }
    }
    SetClassicMembers {
        group,
        previous,
        generation,
        topics: topics.into_iter().collect(),
        members,
        assignments,
        classic,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::groups::JoinGroupRequestProtocol;

    /// A member with a long `max.poll.interval.ms` would otherwise lose its partitions while it
    /// works.
    #[test]
    fn a_member_gets_the_rebalance_timeout_that_it_asks_for() {
        let request = JoinGroupRequest {
            group_id: "billing".to_owned(),
            session_timeout_ms: 10_000,
            rebalance_timeout_ms: 86_400_000,
            protocol_type: CONSUMER.to_owned(),
            protocols: vec![JoinGroupRequestProtocol::default()],
            ..JoinGroupRequest::default()
        };
        let joining = joining(request, 3, String::new(), String::new()).unwrap();
        assert_eq!(joining.rebalance_timeout, Duration::from_hours(24));
    }
}
