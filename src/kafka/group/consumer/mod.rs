//! The protocol of `group.protocol=consumer`: the server assigns the partitions, like those of gRPC
//! members in the same group.
//!
//! The metadata has the members and their assignments. The coordinator also remembers which
//! partitions each client may have, and when it was last heard. A new coordinator learns that from
//! the client.
//!
//! * A partition moves to the next member after the client has confirmed that it does not have it
//!   any more.
//! * Before a client gets a partition, the log of the partition rejects later commits of the former
//!   owner.
//! * A member commits in the generation that it was given rather than the latest one, so that it
//!   cannot undo an offset reset.

mod held;
mod request;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quipu_api::convert::check_group_name;
use quipu_api::gate::{Authorized, Gate, GroupStore, to};
use quipu_api::peer::RequestContext;
use quipu_api::{Error, Freshness};
use quipu_engine::cluster::command::{Id, log_of};
use quipu_engine::cluster::{State, tick};
use quipu_engine::group::{
    Assignment, Group, JoinGroup, KAFKA_TOPICS_MAX, KafkaMember, LeavingMember, Member, Mode,
    ReleaseAssignments, Session,
};
use quipu_engine::wait;
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::internal::CommandApplied;
use tokio::time::Instant;
use uuid::Uuid;

pub(super) use self::held::Generations;
use self::held::{Difference, Held, PartitionId, Returning};
use self::request::{is_valid, owned_partitions, subscription};
use super::commits::Access;
use super::{IDLE_MS_MAX, TEXT_BYTES_MAX, new_group, shown};
use crate::client::Client;
use crate::error::{
    self, COORDINATOR_LOAD_IN_PROGRESS, FENCED_MEMBER_EPOCH, GROUP_ID_NOT_FOUND, INVALID_GROUP_ID,
    INVALID_REQUEST, NONE, NOT_COORDINATOR, STALE_MEMBER_EPOCH, UNKNOWN_MEMBER_ID,
    UNRELEASED_INSTANCE_ID, UNSUPPORTED_ASSIGNOR,
};
use crate::messages::groups::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, HeartbeatAssignment,
    LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse, OffsetCommitRequest,
    TopicPartitions,
};

/// Epochs with which a client leaves. A static member keeps its partitions until its session ends.
const LEAVE: i32 = -1;
const LEAVE_FOR_NOW: i32 = -2;
const HEARTBEAT_INTERVAL_MS_MAX: u32 = 2_000;
/// Time for which the response to a new member waits for its first partitions.
const FIRST_ASSIGNMENT_WAIT: Duration = Duration::from_secs(1);
const FENCE_TIMEOUT_MS: i32 = 2_000;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The members that this node coordinates.
#[derive(Debug)]
pub(crate) struct Consumers {
    gate: Gate,
    store: GroupStore,
    clients: Mutex<Clients>,
}

/// A member that this node coordinates.
#[derive(Debug)]
struct Served {
    /// The member's session in the metadata. The client knows it as its epoch.
    session: u64,
    /// The session before, if the client has continued in a new session. The client still sends
    /// that epoch until the response with the new epoch arrives.
    previous_session: u64,
    /// Tells this node that the member is connected.
    _connected: Session,
    expires_at: Instant,
    held: Held,
    /// Time in which the client must give a partition back.
    rebalance_timeout: Duration,
    /// Time of the request to give back partitions that the client still has.
    revokes_since: Option<Instant>,
    /// True if the client has stopped, and another one with its instance id can continue.
    is_released: bool,
}

impl Served {
    /// Returns true if the client is silent, or keeps a partition that another member waits for.
    fn is_over(&self, now: Instant) -> bool {
        let revokes_until = self.revokes_since.map(|since| since + self.rebalance_timeout);
        self.expires_at <= now || revokes_until.is_some_and(|until| until <= now)
    }
}

/// The clients of members, by group and member.
type Clients = HashMap<(Id, Id), Served>;

/// Returns the client of a member, if this node serves its present session.
fn client_of<'a>(clients: &'a Clients, group: Id, member: &Member) -> Option<&'a Served> {
    clients.get(&(group, member.id)).filter(|served| served.session == member.session)
}

/// Returns true if a client that sends this epoch has the present session of its member. It can
/// have the epoch before until the response with the new one arrives.
fn is_current(member: &Member, served: Option<&Served>, epoch: i32) -> bool {
    let previous = served.map(|served| shown(served.previous_session));
    shown(member.session) == epoch || previous == Some(epoch)
}

/// Serves a ConsumerGroupHeartbeat request.
pub(crate) async fn heartbeat_of_consumer(
    client: Client,
    mut request: ConsumerGroupHeartbeatRequest,
    client_id: String,
) -> ConsumerGroupHeartbeatResponse {
    let gate = &client.server.gate;
    if request.member_id.is_empty() && request.member_epoch == 0 {
        // In version 0, the server chooses the id.
        request.member_id = Uuid::new_v4().to_string();
    }
    let topics = request.subscribed_topic_names.iter().flatten().cloned().collect();
    let served = match client.caller.authorize_consumer(&request.group_id, &topics).await {
        Ok(group) => client.server.consumers.heartbeat(&client, &group, &request, client_id).await,
        Err(error) => Err(error::code(gate, &error)),
    };
    served.unwrap_or_else(|error_code| ConsumerGroupHeartbeatResponse {
        error_code,
        error_message: match error_code {
            INVALID_REQUEST => Some(format!(
                "a consumer reads at most {KAFKA_TOPICS_MAX} topics, its texts have at most \
                 {TEXT_BYTES_MAX} bytes, and its group is no queue"
            )),
            UNSUPPORTED_ASSIGNOR => Some("the assignor must be uniform or range".to_owned()),
            _ => None,
        },
        member_id: Some(request.member_id),
        ..ConsumerGroupHeartbeatResponse::default()
    })
}

/// Returns the member of a group with the id that its client has chosen.
pub(super) fn member_named<'a>(group: &'a Group, member_id: &str) -> Option<&'a Member> {
    let is_named = |kafka: &KafkaMember| kafka.member_id == member_id;
    group.members.iter().find(|member| member.kafka.as_ref().is_some_and(is_named))
}

/// Returns the id of a member for Kafka clients.
pub(super) fn shown_id(member: &Member) -> String {
    let kafka = member.kafka.as_ref();
    kafka.map_or_else(|| member.id.uuid().to_string(), |kafka| kafka.member_id.clone())
}

impl Consumers {
    pub(crate) fn new(gate: Gate, store: GroupStore) -> Self {
        Self { gate, store, clients: Mutex::default() }
    }

    fn clients(&self) -> MutexGuard<'_, Clients> {
        self.clients.lock().expect("no thread panics with the lock")
    }

    /// Calls `change` with the client of a member.
    fn with<T>(
        &self,
        group: Id,
        member: Id,
        change: impl FnOnce(&mut Served) -> T,
    ) -> Result<T, i16> {
        self.clients().get_mut(&(group, member)).map(change).ok_or(UNKNOWN_MEMBER_ID)
    }

    /// Returns the access of a commit by a member whose partitions the server assigns. `None` for
    /// other clients.
    ///
    /// After a reset of offsets, the client may not commit its old position. So the access has the
    /// generations that the client was given, not the newest ones.
    pub(super) fn access(
        &self,
        state: &State,
        request: &OffsetCommitRequest,
    ) -> Option<Result<Access, i16>> {
        let group = state.groups().named(&request.group_id)?;
        let member = member_named(group, &request.member_id)?;
        let clients = self.clients();
        let served = client_of(&clients, group.id, member);
        if !is_current(member, served, request.generation_id_or_member_epoch) {
            return Some(Err(STALE_MEMBER_EPOCH));
        }
        let Some(served) = served else {
            // This node does not know which partitions the client was given. A new coordinator
            // learns that from the next heartbeat.
            let is_coordinator = self.gate.topology().leads_metadata();
            let code = if is_coordinator { COORDINATOR_LOAD_IN_PROGRESS } else { NOT_COORDINATOR };
            return Some(Err(code));
        };
        let assigned = Some(served.held.given().clone());
        Some(Ok(Access { assigned, ..Access::new(group.id, group.generation) }))
    }

    /// Removes members that do not respond in time. Runs forever.
    pub(crate) async fn run(&self) {
        loop {
            tick(CHECK_INTERVAL).await;
            let now = Instant::now();
            let mut leaving = Vec::new();
            self.clients().retain(|(group, member), served| {
                let is_alive = !served.is_over(now);
                if !is_alive {
                    let session = served.session;
                    leaving.push(LeavingMember { group: *group, member: *member, session });
                }
                is_alive
            });
            // Members that continue with another coordinator have a new session.
            let state = self.store.state();
            let mut expired = 0;
            for candidate in &leaving {
                if let Some(group) = state.groups().get(candidate.group)
                    && let Some(member) = group.member(candidate.member)
                    && member.session == candidate.session
                {
                    expired += 1;
                }
            }
            self.gate.counters().count_expired(expired);
            self.leave(leaving).await;
        }
    }

    /// Removes members, unless they have joined again.
    async fn leave(&self, leaving: Vec<LeavingMember>) {
        if leaving.is_empty() {
            return;
        }

        if let Err(error) = self.store.leave(leaving).await {
            // The members are not connected any more, so they are removed after the session
            // timeout.
            tracing::info!(%error, "cannot remove members of Kafka clients now");
        }
    }

    /// Removes members for a tool. Returns `None` if the group has no members whose partitions the
    /// server assigns.
    pub(super) async fn remove(
        &self,
        allowed: &Authorized<to::UseGroup>,
        request: &LeaveGroupRequest,
    ) -> Option<LeaveGroupResponse> {
        let state = allowed.state();
        let group = state.groups().named(allowed.name())?;
        if group.mode() != Mode::Ordered || group.members.is_empty() {
            return None;
        }
        let mut leaving = Vec::new();
        let mut members = Vec::new();
        for MemberIdentity { member_id, group_instance_id, .. } in request.members.clone() {
            let found = group.members.iter().find(|member| match &group_instance_id {
                Some(instance) => member.instance == *instance,
                None => shown_id(member) == member_id,
            });
            let error_code = match found {
                Some(member) => {
                    let session = member.session;
                    leaving.push(LeavingMember { group: group.id, member: member.id, session });
                    NONE
                }
                None => UNKNOWN_MEMBER_ID,
            };
            members.push(MemberResponse { member_id, group_instance_id, error_code });
        }

        let left = self.store.leave(leaving).await;
        let error_code = left.map_or_else(|error| self.code(&error), |_| NONE);
        Some(LeaveGroupResponse { error_code, members, ..LeaveGroupResponse::default() })
    }

    /// Serves a heartbeat.
    ///
    /// # Errors
    /// An error code.
    async fn heartbeat(
        &self,
        client: &Client,
        allowed: &Authorized<to::Consume>,
        request: &ConsumerGroupHeartbeatRequest,
        client_id: String,
    ) -> Result<ConsumerGroupHeartbeatResponse, i16> {
        if !self.gate.topology().leads_metadata() {
            return Err(NOT_COORDINATOR);
        }
        if !is_valid(request, &client_id) {
            return Err(INVALID_REQUEST);
        }
        let (group, known) = self.find(allowed, request).await?;
        match (request.member_epoch, &known) {
            (0, _) if self.has_other_client(&group, request) => return Err(UNRELEASED_INSTANCE_ID),
            (0, _) => {}
            (_, None) => return Err(UNKNOWN_MEMBER_ID),
            (LEAVE | LEAVE_FOR_NOW, Some(known)) => {
                return Ok(self.end(&group, known, request).await);
            }
            (epoch, Some(known)) => {
                let clients = self.clients();
                if !is_current(known, client_of(&clients, group.id, known), epoch) {
                    return Err(FENCED_MEMBER_EPOCH);
                }
            }
        }
        let address = client.address.to_string();
        let state = self.store.state();
        let readable = state
            .topics()
            .filter(|topic| !topic.config.is_temporary && topic.set_aside.is_none())
            .map(|topic| &topic.name)
            .filter(|topic| client.caller.has(Permission::Read, topic));
        let former = known.as_ref().and_then(|member| member.kafka.as_ref());
        let kafka = subscription(request, former, readable)?;
        let owned = owned_partitions(&self.store.state(), request);
        // Epoch 0 begins a new membership. With any other epoch, the client continues.
        let is_returning = request.member_epoch != 0;
        let member = match &known {
            // The metadata needs no change, and this node already serves the member's session.
            Some(member)
                if is_returning
                    && member.kafka.as_ref() == Some(&kafka)
                    && member.address == address
                    && self.serves(group.id, member) =>
            {
                member.id
            }
            _ => {
                let member = self.member_of(request, known.as_ref(), client_id, address, kafka);
                self.join(&group, member, is_returning, owned.as_ref()).await?
            }
        };
        self.reconcile(group.id, member, request, owned).await
    }

    /// Returns true if this node serves the present session of a member.
    fn serves(&self, group: Id, member: &Member) -> bool {
        client_of(&self.clients(), group, member).is_some()
    }

    /// Returns true if another client uses the same instance id.
    fn has_other_client(&self, group: &Group, request: &ConsumerGroupHeartbeatRequest) -> bool {
        let Some(instance) = &request.instance_id else { return false };
        let clients = self.clients();
        for member in &group.members {
            let Some(kafka) = &member.kafka else { continue };
            if member.instance != *instance || kafka.member_id == request.member_id {
                continue;
            }
            // A client that has stopped has released its instance id for its successor.
            if let Some(served) = clients.get(&(group.id, member.id))
                && !served.is_released
            {
                return true;
            }
        }
        false
    }

    /// Returns the member of a request. `known` is the same one in the metadata, if it is there. A
    /// returning client sends only what has changed.
    fn member_of(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        known: Option<&Member>,
        client_id: String,
        address: String,
        kafka: KafkaMember,
    ) -> Member {
        // A client that joins with epoch 0 inherits no texts from an earlier membership.
        let former = if request.member_epoch == 0 { None } else { known };
        let text = |given: &Option<String>, former: Option<&String>| {
            given.as_ref().or(former).cloned().unwrap_or_default()
        };
        Member {
            id: known.map_or_else(|| Uuid::new_v4().into(), |member| member.id),
            instance: text(&request.instance_id, former.map(|former| &former.instance)),
            client_id,
            rack: text(&request.rack_id, former.map(|former| &former.rack)),
            node: self.gate.topology().id().0,
            join_id: Uuid::new_v4().into(),
            kafka: Some(kafka),
            address,
            ..Member::default()
        }
    }

    /// Returns the group of a request, and its member. Creates the group for a new member.
    async fn find(
        &self,
        allowed: &Authorized<to::Consume>,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<(Arc<Group>, Option<Member>), i16> {
        let name = allowed.name();
        let named = || self.store.state().groups().named(name).cloned();
        let known = match named() {
            // The group may exist only in metadata that this node has not applied yet.
            None if self.gate.catch_up(Freshness::Linearizable).await.is_ok() => named(),
            known => known,
        };
        let group = match known {
            Some(group) => group,
            None if request.member_epoch != 0 => return Err(GROUP_ID_NOT_FOUND),
            None => {
                check_group_name(name).map_err(|_| INVALID_GROUP_ID)?;
                let created = allowed.create(new_group(name, IDLE_MS_MAX)).await;
                // Another member can have created it at the same time.
                self.gate.try_catch_up().await;
                match named() {
                    Some(group) => group,
                    None => {
                        return Err(self.code(
                            &created
                                .err()
                                .unwrap_or(Error::NotReady("the group has just been deleted")),
                        ));
                    }
                }
            }
        };
        match group.mode() {
            Mode::Ordered => {}
            // Clients of the other protocol have to leave first. This one tries again.
            Mode::Classic if !group.members.is_empty() => return Err(COORDINATOR_LOAD_IN_PROGRESS),
            Mode::Classic => {}
            Mode::Queue | Mode::KeyedQueue | Mode::Link => return Err(INVALID_REQUEST),
        }
        let member = member_named(&group, &request.member_id).cloned();
        Ok((group, member))
    }

    fn code(&self, error: &Error) -> i16 {
        error::group_code(&self.gate, error)
    }

    /// Adds a member to its group, or lets it continue with this coordinator or another
    /// subscription. Returns its id in the metadata. `owned` are the partitions that the client has
    /// named.
    async fn join(
        &self,
        group: &Group,
        member: Member,
        is_returning: bool,
        owned: Option<&BTreeSet<PartitionId>>,
    ) -> Result<Id, i16> {
        let id = member.id;
        let rebalance_timeout_ms =
            member.kafka.as_ref().map_or(0, |kafka| kafka.rebalance_timeout_ms);
        let known = if is_returning { group.member(id) } else { None };
        let former = known.and_then(|known| {
            let clients = self.clients();
            let served = client_of(&clients, group.id, known)?;
            Some((served.held.clone(), served.revokes_since))
        });
        let join = JoinGroup { group: group.id, member, is_returning };
        let joined = self.store.join(join).await;
        let session = joined.map_err(|error| self.code(&error))?;
        let has_joined = |state: &State| {
            let group = state.groups().get(group.id);
            group.and_then(|group| group.member(id)).is_some_and(|member| member.session >= session)
        };
        self.wait_until(has_joined).await;
        let state = self.store.state();
        let joined = state.groups().get(group.id).ok_or(GROUP_ID_NOT_FOUND)?;
        let held = if is_returning {
            let former = former.as_ref().map(|(held, _)| held);
            let assigned = generations_of(group, id);
            self.resume(joined, id, &Returning { owned, former, assigned }).await?
        } else {
            Held::default()
        };
        let served = Served {
            session,
            previous_session: known.map_or(session, |known| known.session),
            _connected: self.store.begin_session(group.id, id, session),
            expires_at: Instant::now() + timeout_of(joined),
            held,
            rebalance_timeout: Duration::from_millis(rebalance_timeout_ms.into()),
            revokes_since: former.and_then(|(_, revokes_since)| revokes_since),
            is_released: false,
        };
        self.clients().insert((group.id, id), served);
        if !is_returning {
            let has_partitions = |state: &State| {
                let group = state.groups().get(group.id);
                group.is_none_or(|group| group.assignments_of(id).any(|one| !one.is_revoked()))
            };
            self.wait_until(has_partitions).await;
        }
        Ok(id)
    }

    /// Returns the partitions of a client whose member has a new session. Fences the logs of these
    /// partitions, which also shows whether their offsets were reset: see [`Returning::resume`].
    async fn resume(
        &self,
        group: &Group,
        member: Id,
        returning: &Returning<'_>,
    ) -> Result<Held, i16> {
        let mut assigned = generations_of(group, member);
        assigned.retain(|partition, _| returning.may_have(partition));
        let fenced = self.fence(group, assigned.clone()).await;
        let logged = fenced.into_iter().map(|(partition, fenced)| (partition, fenced.previous));
        returning.resume(assigned, &logged.collect()).ok_or(FENCED_MEMBER_EPOCH)
    }

    /// Waits until the metadata fulfils a condition, for a limited time.
    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        let mut states = self.store.watch_state();
        // The client asks again soon.
        wait::at_most(FIRST_ASSIGNMENT_WAIT, states.wait_for(|state| condition(state))).await;
    }

    /// Compares the partitions of a client with its assignments, and tells it the difference.
    async fn reconcile(
        &self,
        group: Id,
        member: Id,
        request: &ConsumerGroupHeartbeatRequest,
        owned: Option<BTreeSet<PartitionId>>,
    ) -> Result<ConsumerGroupHeartbeatResponse, i16> {
        let state = self.store.state();
        let group = state.groups().get(group).ok_or(GROUP_ID_NOT_FOUND)?;
        let subscription = group.member(member).ok_or(UNKNOWN_MEMBER_ID)?;
        let reads = |topic| state.topic(topic).is_some_and(|topic| subscription.reads(&topic.name));
        let Difference { kept, new, released, .. } = self.with(group.id, member, |served| {
            let now = Instant::now();
            served.expires_at = now + timeout_of(group);
            if let Some(owned) = &owned {
                served.held.confirm(owned);
            }
            let difference = served.held.compare(group.assignments_of(member), reads);
            if !difference.is_revoking {
                served.revokes_since = None;
            } else if served.revokes_since.is_none() {
                served.revokes_since = Some(now);
            }
            difference
        })?;
        if !released.is_empty() {
            let release = ReleaseAssignments { group: group.id, member, released };
            #[expect(clippy::let_underscore_must_use, reason = "the next heartbeat repeats it")]
            let _ = self.store.release(release).await;
        }
        let fenced = self.fence(group, new).await.into_iter();
        let new = fenced.map(|(partition, fenced)| (partition, fenced.generation)).collect();
        self.with(group.id, member, |served| ConsumerGroupHeartbeatResponse {
            member_id: Some(request.member_id.clone()),
            member_epoch: shown(served.session),
            heartbeat_interval_ms: HEARTBEAT_INTERVAL_MS_MAX.min(group.session_timeout_ms / 3)
                as i32,
            assignment: served
                .held
                .tell(kept, new, owned.is_some())
                .map(|told| assignment_of(&self.store.state(), told)),
            ..ConsumerGroupHeartbeatResponse::default()
        })
    }

    /// Lets the logs of partitions reject the former owners. Returns the partitions that are ready.
    async fn fence(
        &self,
        group: &Group,
        partitions: Generations,
    ) -> BTreeMap<PartitionId, CommandApplied> {
        let fence = |(&(topic, partition), &generation): (&PartitionId, &u64)| {
            (log_of(topic, partition), generation)
        };
        let fences = partitions.iter().map(fence).collect();
        let call = RequestContext { may_forward: true, ..crate::call(FENCE_TIMEOUT_MS) };
        let fenced = self.store.fence(group, fences, call).await;
        let mut ready = BTreeMap::new();
        for (partition, fenced) in partitions.into_keys().zip(fenced) {
            // After an error, the next heartbeat tries again.
            if let Ok(applied) = fenced {
                ready.insert(partition, applied);
            }
        }
        ready
    }

    /// Serves the last heartbeat of a member.
    async fn end(
        &self,
        group: &Group,
        member: &Member,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> ConsumerGroupHeartbeatResponse {
        let key = (group.id, member.id);
        if request.member_epoch == LEAVE {
            let session = member.session;
            self.leave(vec![LeavingMember { group: group.id, member: member.id, session }]).await;
            self.clients().remove(&key);
        } else if let Some(served) = self.clients().get_mut(&key) {
            served.is_released = true;
        }
        ConsumerGroupHeartbeatResponse {
            member_id: Some(request.member_id.clone()),
            member_epoch: request.member_epoch,
            ..ConsumerGroupHeartbeatResponse::default()
        }
    }
}

/// Returns the assignments of a member.
fn generations_of(group: &Group, member: Id) -> Generations {
    let generation = |assigned: &Assignment| (assigned.partition_id(), assigned.generation);
    group.assignments_of(member).map(generation).collect()
}

fn timeout_of(group: &Group) -> Duration {
    Duration::from_millis(group.session_timeout_ms.into())
}

fn assignment_of(state: &State, partitions: &BTreeSet<PartitionId>) -> HeartbeatAssignment {
    let mut topics: BTreeMap<Id, Vec<i32>> = BTreeMap::new();
    for (topic, partition) in partitions {
        // A deleted topic has no partitions to assign.
        let Some(topic) = state.topic(*topic) else { continue };
        topics.entry(topic.root).or_default().push(*partition as i32);
    }
    let topic = |(topic, partitions): (Id, Vec<i32>)| TopicPartitions {
        topic_id: topic.uuid(),
        partitions,
    };
    HeartbeatAssignment { topic_partitions: topics.into_iter().map(topic).collect() }
}
