//! ShareGroupHeartbeat and ShareGroupDescribe. Only the coordinator knows the members, and only in
//! memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use quipu_api::gate::to;
use quipu_api::queue::declared::check_not_exclusive;
use quipu_engine::cluster::State;
use quipu_engine::group::TOPICS_MAX;
use quipu_protocol::proto::access::Permission;
use tokio::time::Instant;

use super::queue::{self, HEARTBEAT_INTERVAL, SESSION_TIMEOUT};
use crate::client::Client;
use crate::error::{
    COORDINATOR_LOAD_IN_PROGRESS, FENCED_MEMBER_EPOCH, GROUP_MAX_SIZE_REACHED, INVALID_REQUEST,
    NON_EMPTY_GROUP, NOT_COORDINATOR, Refusal, UNKNOWN_MEMBER_ID,
};
use crate::group::TEXT_BYTES_MAX;
use crate::messages::describe::{AssignedPartitions, MemberAssignment};
use crate::messages::groups::{HeartbeatAssignment, TopicPartitions};
use crate::messages::share::{
    ShareGroup, ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest,
    ShareGroupHeartbeatResponse, ShareGroupMember,
};
use crate::{acls, remove_repeated};

/// The epochs with which a client joins and leaves.
const JOIN: i32 = 0;
const LEAVE: i32 = -1;
const MEMBERS_MAX: usize = 1_000;

/// The members by the name of their group, and by their own id.
#[derive(Debug, Default)]
pub(crate) struct Members(Mutex<BTreeMap<String, BTreeMap<String, Member>>>);

#[derive(Debug, Clone)]
struct Member {
    user: String,
    client_id: String,
    address: String,
    rack: Option<String>,
    topics: BTreeSet<String>,
    /// Each topic that the member has got, with the number of its partitions.
    assigned: Vec<(uuid::Uuid, usize)>,
    /// Grows when `assigned` changes.
    epoch: i32,
    expires_at: Instant,
}

impl Members {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, BTreeMap<String, Member>>> {
        self.0.lock().expect("no thread panics with the lock")
    }

    pub(super) fn expire(&self, now: Instant) {
        self.lock().retain(|_, members| {
            members.retain(|_, member| member.expires_at > now);
            !members.is_empty()
        });
    }

    /// Returns Kafka's name for the state of a group.
    pub(crate) fn state_of(&self, group: &str) -> &'static str {
        if self.check_empty(group).is_ok() { "Empty" } else { "Stable" }
    }

    /// Fails if this node knows a member of the share group.
    pub(super) fn check_empty(&self, group: &str) -> Result<(), Refusal> {
        if self.lock().get(group).is_some_and(|members| !members.is_empty()) {
            return Err(Refusal::new(NON_EMPTY_GROUP, "stop the consumers of the group first"));
        }
        Ok(())
    }

    fn get(&self, group: &str, id: &str) -> Option<Member> {
        self.lock().get(group)?.get(id).cloned()
    }

    fn put(&self, group: &str, id: &str, member: Member) -> Result<(), Refusal> {
        let mut groups = self.lock();
        let members = groups.entry(group.to_owned()).or_default();
        if members.len() >= MEMBERS_MAX && !members.contains_key(id) {
            return Err(Refusal::new(
                GROUP_MAX_SIZE_REACHED,
                format!("a group has at most {MEMBERS_MAX} members"),
            ));
        }
        members.insert(id.to_owned(), member);
        Ok(())
    }

    fn remove(&self, group: &str, id: &str) {
        if let Some(members) = self.lock().get_mut(group) {
            members.remove(id);
        }
    }
}

/// Fails unless this node is the coordinator. No other node knows the members of share groups.
pub(super) fn check_coordinator(client: &Client) -> Result<(), Refusal> {
    if !client.server.gate.topology().leads_metadata() {
        return Err(Refusal::new(NOT_COORDINATOR, "another node coordinates the groups"));
    }
    Ok(())
}

/// Fails if a group may have share consumers, which are not in the metadata. The deletion itself
/// reports a missing group or permission.
///
/// DURABILITY: a consumer that restarts would recreate the queue at the end of its topics. A new
/// coordinator learns of members from their heartbeats, which can take a whole session timeout.
pub(crate) fn check_deletion(client: &Client, name: &str) -> Result<(), Refusal> {
    let Some(allowed) = client.caller.try_authorize::<to::UseGroup>(name) else { return Ok(()) };
    let shares = &client.server.shares;
    shares.members.check_empty(name)?;
    let state = allowed.state();
    let Some(queue) = state.groups().named(name).filter(|it| it.settings().is_share_group) else {
        return Ok(());
    };
    check_coordinator(client)?;
    let timeout = Duration::from_millis(SESSION_TIMEOUT.of(queue));
    if shares.coordinating_since().is_none_or(|since| since.elapsed() < timeout) {
        return Err(Refusal::new(COORDINATOR_LOAD_IN_PROGRESS, "members may still be rejoining"));
    }
    Ok(())
}

/// Serves a ShareGroupHeartbeat request.
pub(crate) async fn heartbeat(
    client: Client,
    request: ShareGroupHeartbeatRequest,
    client_id: String,
) -> ShareGroupHeartbeatResponse {
    let result = serve_heartbeat(&client, &request, client_id).await;
    let (error_code, error_message) = Refusal::fields(&result);
    let member_id = Some(request.member_id);
    ShareGroupHeartbeatResponse {
        error_code,
        error_message,
        member_id,
        ..result.unwrap_or_default()
    }
}

/// Lets a member join, stay in or leave a share group, depending on the epoch in the request. A
/// share group is a queue: a join creates the queue if necessary, and the topics of the member are
/// added to the queue.
///
/// Each member is assigned all partitions of its topics, because the queue leases single records.
async fn serve_heartbeat(
    client: &Client,
    request: &ShareGroupHeartbeatRequest,
    client_id: String,
) -> Result<ShareGroupHeartbeatResponse, Refusal> {
    let ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, .. } = request;

    let members = &client.server.shares.members;
    let allowed = client
        .caller
        .authorize::<to::UseGroup>(group_id)
        .await
        .map_err(|error| client.refusal(&error))?;
    check_coordinator(client)?;
    check_request(request, &client_id)?;
    let known = members.get(group_id, member_id);
    if known.as_ref().is_some_and(|known| known.user != client.caller.user_name()) {
        return Err(Refusal::new(INVALID_REQUEST, "a client of another user has this member id"));
    }
    if *member_epoch == LEAVE {
        members.remove(group_id, member_id);
        return Ok(ShareGroupHeartbeatResponse { member_epoch: LEAVE, ..Default::default() });
    }
    // DURABILITY: a member whose queue was deleted must get an error. If it were told to rejoin,
    // it would recreate the queue at the end of its topics and silently skip the unread records.
    let joined = match *member_epoch {
        JOIN => None,
        _ => Some(queue::find(client, &allowed).await?),
    };
    let mut member = member_of(client, request, known, client_id)?;
    client
        .caller
        .authorize_consumer(group_id, &member.topics)
        .await
        .map_err(|error| client.refusal(&error))?;

    let queue = match joined {
        Some(queue) => queue,
        None => queue::find_or_create(client, &allowed).await?,
    };
    // The heartbeat fails if another cluster has taken over the queue.
    check_not_exclusive(&queue).map_err(|error| client.group_refusal(&error))?;
    let state = allowed.state();
    let mut assigned = Vec::new();
    for topic in member.topics.iter().filter_map(|name| state.topic_named(name)) {
        queue::add_topic(client, &queue, &topic.name).await?;
        assigned.push((topic.root.uuid(), topic.partitions.len()));
    }
    if assigned != member.assigned || *member_epoch == JOIN {
        member.assigned = assigned;
        // After an overflow, the epoch skips `JOIN` and `LEAVE`.
        member.epoch = member.epoch.checked_add(1).unwrap_or(1);
    }
    member.expires_at = Instant::now() + Duration::from_millis(SESSION_TIMEOUT.of(&queue));

    let mut response = ShareGroupHeartbeatResponse {
        member_epoch: member.epoch,
        heartbeat_interval_ms: HEARTBEAT_INTERVAL.of(&queue) as i32,
        ..Default::default()
    };
    // The response has the assignment only if the client lacks the current epoch, or has sent its
    // topics.
    if member.epoch != *member_epoch || request.subscribed_topic_names.is_some() {
        let topics = member.assigned.iter().map(|(topic_id, count)| TopicPartitions {
            topic_id: *topic_id,
            partitions: (0..*count as i32).collect(),
        });
        response.assignment = Some(HeartbeatAssignment { topic_partitions: topics.collect() });
    }
    members.put(group_id, member_id, member)?;
    Ok(response)
}

/// Checks that a heartbeat has its required fields. Also limits the number and the length of its
/// texts, because the coordinator keeps them in memory.
fn check_request(request: &ShareGroupHeartbeatRequest, client_id: &str) -> Result<(), Refusal> {
    let topics = request.subscribed_topic_names.as_deref().unwrap_or_default();
    if request.member_id.is_empty() {
        return Err(Refusal::new(INVALID_REQUEST, "a member needs an id"));
    }
    if request.member_epoch == JOIN && topics.is_empty() {
        return Err(Refusal::new(INVALID_REQUEST, "a new member needs a topic"));
    }
    if topics.len() > TOPICS_MAX {
        let text = format!("a share group reads at most {TOPICS_MAX} topics");
        return Err(Refusal::new(INVALID_REQUEST, text));
    }
    let mut texts = topics.iter().chain(&request.rack_id).chain([&request.member_id]);
    if client_id.len() > TEXT_BYTES_MAX || texts.any(|text| text.len() > TEXT_BYTES_MAX) {
        let text = format!("the texts of a member have at most {TEXT_BYTES_MAX} bytes");
        return Err(Refusal::new(INVALID_REQUEST, text));
    }
    Ok(())
}

/// Checks the epoch of a heartbeat, and returns the new or updated member. A heartbeat names its
/// topics only if they have changed.
fn member_of(
    client: &Client,
    request: &ShareGroupHeartbeatRequest,
    known: Option<Member>,
    client_id: String,
) -> Result<Member, Refusal> {
    let mut member = match known {
        // An earlier epoch means that the client has missed a response.
        Some(known) if (JOIN..=known.epoch).contains(&request.member_epoch) => known,
        Some(_) => {
            return Err(Refusal::new(FENCED_MEMBER_EPOCH, "the member never had this epoch"));
        }
        None if request.member_epoch == JOIN => Member {
            user: client.caller.user_name().to_owned(),
            client_id,
            address: client.address.to_string(),
            rack: request.rack_id.clone(),
            topics: BTreeSet::new(),
            assigned: Vec::new(),
            epoch: JOIN,
            expires_at: Instant::now(),
        },
        None => return Err(Refusal::new(UNKNOWN_MEMBER_ID, "the member must join again")),
    };
    if let Some(topics) = &request.subscribed_topic_names {
        member.topics = topics.iter().cloned().collect();
    }
    Ok(member)
}

/// Serves a ShareGroupDescribe request. Workers with other protocols are no members.
pub(crate) async fn describe(
    client: Client,
    mut request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    remove_repeated(&mut request.group_ids, String::clone);
    let mut groups = Vec::new();
    for group_id in request.group_ids {
        let result = describe_group(&client, &group_id).await;
        let (error_code, error_message) = Refusal::fields(&result);
        let mut group = result.unwrap_or_default();
        if request.include_authorized_operations {
            group.authorized_operations = acls::group_operations(&client, &group_id);
        }
        groups.push(ShareGroup { error_code, error_message, group_id, ..group });
    }
    ShareGroupDescribeResponse { throttle_time_ms: 0, groups }
}

/// Describes a share group with the members that this node knows as the coordinator.
async fn describe_group(client: &Client, name: &str) -> Result<ShareGroup, Refusal> {
    let allowed = client
        .caller
        .authorize::<to::DescribeGroup>(name)
        .await
        .map_err(|error| client.refusal(&error))?;
    check_coordinator(client)?;
    // The call only checks that the queue exists.
    queue::find(client, &allowed).await?;
    let state = allowed.state();
    let all = &client.server.shares.members;
    // A client that may only describe the group does not see the hosts of the members.
    let shows_addresses = client.caller.has(Permission::Group, name);
    let known = all.lock().get(name).cloned().unwrap_or_default();
    let members: Vec<_> =
        known.into_iter().map(|(id, member)| shown(&state, id, member, shows_addresses)).collect();
    // Only the members have epochs here, so the highest one stands for the epoch of the group.
    let epoch = members.iter().map(|member| member.member_epoch).max().unwrap_or(0);
    Ok(ShareGroup {
        group_state: all.state_of(name).to_owned(),
        group_epoch: epoch,
        assignment_epoch: epoch,
        assignor_name: "simple".to_owned(),
        members,
        ..ShareGroup::default()
    })
}

/// Describes a member with all partitions of its topics. Leaves deleted topics out of the
/// assignment. The host is empty unless `shows_address` is true.
fn shown(
    state: &State,
    member_id: String,
    member: Member,
    shows_address: bool,
) -> ShareGroupMember {
    let topics = member.assigned.iter().filter_map(|(topic_id, count)| {
        let topic_name = state.topic_with_root((*topic_id).into())?.name.clone();
        Some(AssignedPartitions {
            topic_id: *topic_id,
            topic_name,
            partitions: (0..*count as i32).collect(),
        })
    });
    ShareGroupMember {
        member_id,
        assignment: MemberAssignment { topic_partitions: topics.collect() },
        rack_id: member.rack,
        member_epoch: member.epoch,
        client_id: member.client_id,
        client_host: if shows_address { format!("/{}", member.address) } else { String::new() },
        subscribed_topic_names: member.topics.into_iter().collect(),
    }
}
