//! FindCoordinator, ListGroups, DescribeGroups, ConsumerGroupDescribe and DeleteGroups, also for
//! the groups of gRPC clients.

use std::time::Duration;

use quipu_api::Error;
use quipu_api::gate::{Gate, to};
use quipu_api::peer::RequestContext;
use quipu_engine::cluster::State;
use quipu_engine::group::{Assignment, Group, Member, Mode};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::v1::DeleteGroupRequest;
use quipu_protocol::types::{Id, NodeId};
use tokio::time::{Instant, sleep};

use super::classic::CONSUMER;
use super::consumer::shown_id;
use super::shown;
use crate::client::Client;
use crate::codec::{Bytes, Value, Writer};
use crate::error::{self, COORDINATOR_NOT_AVAILABLE, GROUP_ID_NOT_FOUND, NONE, NOT_COORDINATOR};
use crate::messages::describe::{
    AssignedPartitions, ConsumerGroup, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
    ConsumerGroupMember, MemberAssignment,
};
use crate::messages::groups::{
    AssignedTopic, ConsumerAssignment, Coordinator, DeletableGroupResult, DeleteGroupsRequest,
    DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup,
    DescribedGroupMember, FindCoordinatorRequest, FindCoordinatorResponse, ListGroupsRequest,
    ListGroupsResponse, ListedGroup,
};
use crate::messages::records::NodeEndpoint;
use crate::metadata::is_live;
use crate::{acls, call, remove_repeated, share, stall};

/// The type of a member that does not use the classic protocol.
const CONSUMER_MEMBER: i8 = 1;
/// The type of a queue.
const SHARE: &str = "share";
const TIMEOUT_MS: i32 = 10_000;
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(2);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Serves a FindCoordinator request. The leader of the metadata coordinates all groups and
/// transactions.
pub(crate) async fn find(
    client: Client,
    mut request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    remove_repeated(&mut request.coordinator_keys, String::clone);
    let leader = if stall::is_too_early(&client, request.key_type) {
        None
    } else {
        coordinator_node(&client.server.gate).await
    };
    let endpoint = leader.and_then(|leader| client.brokers().endpoint(leader));
    let coordinator = |key: String| match endpoint.clone() {
        Some(NodeEndpoint { node_id, host, port, .. }) => {
            Coordinator { key, node_id, host, port, ..Coordinator::default() }
        }
        None => Coordinator {
            key,
            node_id: -1,
            port: -1,
            error_code: COORDINATOR_NOT_AVAILABLE,
            ..Coordinator::default()
        },
    };
    let single = coordinator(request.key.clone());
    FindCoordinatorResponse {
        error_code: single.error_code,
        error_message: single.error_message,
        node_id: single.node_id,
        host: single.host,
        port: single.port,
        coordinators: request.coordinator_keys.into_iter().map(coordinator).collect(),
        ..FindCoordinatorResponse::default()
    }
}

/// Returns the leader of the metadata. Waits for an election, because franz-go fails the records of
/// a transaction if it finds no coordinator.
async fn coordinator_node(gate: &Gate) -> Option<NodeId> {
    let started = Instant::now();
    loop {
        let leader = gate.topology().metadata_leader().filter(|leader| is_live(gate, *leader));
        if leader.is_some() || started.elapsed() >= ELECTION_WAIT_MAX {
            return leader;
        }
        sleep(LEADER_CHECK_INTERVAL).await;
    }
}

fn protocol_type_of(group: &Group) -> String {
    match group.classic() {
        Some(classic) if !classic.protocol_type.is_empty() => classic.protocol_type.clone(),
        _ => CONSUMER.to_owned(),
    }
}

/// Returns Kafka's name for the state of a consumer group. Only the coordinator knows that a
/// classic group is rebalancing.
fn state_of(client: &Client, group: &Group) -> String {
    let state = match client.server.groups.rebalance_state(&group.name) {
        Some(state) => state,
        None if group.members.is_empty() => "Empty",
        // A rebalance runs as long as a member still has to release a partition.
        None if group.assignments.iter().any(Assignment::is_revoked) => "Reconciling",
        None => "Stable",
    };
    state.to_owned()
}

/// Serves a ListGroups request. Clients ask all nodes, so only the coordinator has groups.
pub(crate) async fn list(client: Client, request: ListGroupsRequest) -> ListGroupsResponse {
    let gate = &client.server.gate;
    if !(gate.topology().leads_metadata() || client.sees_one_broker()) {
        return ListGroupsResponse::default();
    }
    gate.try_catch_up().await;

    let view = client.caller.view();
    let mut groups = Vec::new();
    for group in view.groups_from("") {
        if group.mode() == Mode::Link {
            continue;
        }

        let listed = if group.mode().is_queue() {
            ListedGroup {
                group_id: group.name.clone(),
                protocol_type: SHARE.to_owned(),
                group_state: client.server.shares.members.state_of(&group.name).to_owned(),
                group_type: SHARE.to_owned(),
            }
        } else {
            let group_type = if is_assigned_by_server(group) { "consumer" } else { "classic" };
            ListedGroup {
                group_id: group.name.clone(),
                protocol_type: protocol_type_of(group),
                group_state: state_of(&client, group),
                group_type: group_type.to_owned(),
            }
        };
        if is_selected(&request.states_filter, &listed.group_state)
            && is_selected(&request.types_filter, &listed.group_type)
        {
            groups.push(listed);
        }
    }
    ListGroupsResponse { groups, ..ListGroupsResponse::default() }
}

/// Returns true if a filter of a ListGroups request selects a value. An empty filter selects all.
fn is_selected(filter: &[String], value: &str) -> bool {
    filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
}

/// Serves a DescribeGroups request.
pub(crate) async fn describe(
    client: Client,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let gate = &client.server.gate;
    let mut requested = request.groups;
    remove_repeated(&mut requested, String::clone);
    let mut groups = Vec::with_capacity(requested.len());
    for group_id in requested {
        let allowed = match client.caller.authorize::<to::DescribeGroup>(&group_id).await {
            Ok(allowed) => allowed,
            Err(error) => {
                let error_code = error::group_code(gate, &error);
                groups.push(DescribedGroup { group_id, error_code, ..DescribedGroup::default() });
                continue;
            }
        };
        let mut described = match allowed.find().await {
            _ if !(gate.topology().leads_metadata() || client.needs_forwarding()) => {
                DescribedGroup { error_code: NOT_COORDINATOR, ..DescribedGroup::default() }
            }
            Ok((state, group)) => {
                let mut described = described(&client, &state, &group);
                if !client.caller.has(Permission::Group, &group_id) {
                    hide_details(&mut described);
                }
                described
            }
            // This is Kafka's answer for a group that does not exist.
            Err(Error::Metadata(_) | Error::InvalidName(_) | Error::InvalidField { .. }) => {
                DescribedGroup { group_state: "Dead".to_owned(), ..DescribedGroup::default() }
            }
            Err(error) => {
                let error_code = error::group_code(gate, &error);
                DescribedGroup { error_code, ..DescribedGroup::default() }
            }
        };
        if request.include_authorized_operations {
            described.authorized_operations = acls::group_operations(&client, &group_id);
        }
        groups.push(DescribedGroup { group_id, ..described });
    }
    DescribeGroupsResponse { groups, ..DescribeGroupsResponse::default() }
}

/// Removes what only clients with a permission for the group may see: the addresses of its members,
/// and what these have sent to each other.
fn hide_details(group: &mut DescribedGroup) {
    for member in &mut group.members {
        member.client_host.clear();
        member.member_metadata.clear();
        if group.protocol_type != CONSUMER {
            member.member_assignment.clear();
        }
    }
}

fn described(client: &Client, state: &State, group: &Group) -> DescribedGroup {
    let members = group.members.iter().map(|member| described_member(state, group, member));
    DescribedGroup {
        error_code: NONE,
        group_state: state_of(client, group),
        protocol_type: protocol_type_of(group),
        protocol_data: group.classic().cloned().unwrap_or_default().protocol,
        members: members.collect(),
        ..DescribedGroup::default()
    }
}

/// Describes a member for DescribeGroups. A member whose partitions the server assigns, like a gRPC
/// client, gets an assignment in the format of classic consumers.
fn described_member(state: &State, group: &Group, member: &Member) -> DescribedGroupMember {
    let described = DescribedGroupMember {
        group_instance_id: Some(member.instance.clone()).filter(|instance| !instance.is_empty()),
        client_id: member.client_id.clone(),
        client_host: format!("/{}", member.address),
        ..DescribedGroupMember::default()
    };
    if let Some(client) = &member.classic {
        return DescribedGroupMember {
            member_id: client.id.clone(),
            member_metadata: client.subscription.clone(),
            member_assignment: client.assignment.clone(),
            ..described
        };
    }
    let topics = by_topic(state, group.assignments_of(member.id)).topic_partitions.into_iter();
    let topics = topics
        .map(|topic| AssignedTopic { name: topic.topic_name, partitions: topic.partitions })
        .collect();
    let mut assignment = Writer::new(0, false);
    ConsumerAssignment { version: 0, topics, user_data: None }.write(&mut assignment);
    DescribedGroupMember {
        member_id: shown_id(member),
        member_assignment: Bytes::from(assignment.finish().concat()),
        ..described
    }
}

/// Returns true for a group that Kafka would call a consumer group: the server assigns its
/// partitions.
fn is_assigned_by_server(group: &Group) -> bool {
    group.mode() == Mode::Ordered
}

/// Serves a ConsumerGroupDescribe request. Clients ask DescribeGroups for the groups that it does
/// not find.
pub(crate) async fn describe_consumers(
    client: Client,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let gate = &client.server.gate;
    let mut requested = request.group_ids;
    remove_repeated(&mut requested, String::clone);
    let mut groups = Vec::with_capacity(requested.len());
    for group_id in requested {
        let failed = |error_code, text: String| ConsumerGroup {
            error_code,
            error_message: Some(text),
            ..Default::default()
        };
        let found =
            async { client.caller.authorize::<to::DescribeGroup>(&group_id).await?.find().await };
        let mut described = match found.await {
            Ok((state, group)) if is_assigned_by_server(&group) => {
                consumer_group(&client, &state, &group)
            }
            Ok(_) => failed(GROUP_ID_NOT_FOUND, "this is a classic group or a queue".to_owned()),
            Err(error) => failed(error::group_code(gate, &error), error.to_string()),
        };
        if request.include_authorized_operations {
            described.authorized_operations = acls::group_operations(&client, &group_id);
        }
        groups.push(ConsumerGroup { group_id, ..described });
    }
    ConsumerGroupDescribeResponse { throttle_time_ms: 0, groups }
}

/// Describes a group whose partitions the server assigns. The hosts of the members are empty unless
/// the client has a permission for the group.
fn consumer_group(client: &Client, state: &State, group: &Group) -> ConsumerGroup {
    let shows_addresses = client.caller.has(Permission::Group, &group.name);
    let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let member = |member: &Member| {
        // A member has its `assignment` now, and its `target_assignment` after the rebalance.
        let target =
            group.assignments.iter().filter(|assigned| final_owner(assigned) == Some(member.id));
        ConsumerGroupMember {
            member_id: shown_id(member),
            instance_id: text(&member.instance),
            rack_id: text(&member.rack),
            member_epoch: shown(member.session),
            client_id: member.client_id.clone(),
            client_host: if shows_addresses {
                format!("/{}", member.address)
            } else {
                String::new()
            },
            subscribed_topic_names: member
                .kafka
                .as_ref()
                .map_or(&group.topics, |kafka| &kafka.named_topics)
                .clone(),
            subscribed_topic_regex: member.kafka.as_ref().and_then(|kafka| text(&kafka.pattern)),
            assignment: by_topic(state, group.assignments_of(member.id)),
            target_assignment: by_topic(state, target),
            member_type: CONSUMER_MEMBER,
        }
    };
    ConsumerGroup {
        group_state: state_of(client, group),
        group_epoch: shown(group.generation),
        assignment_epoch: shown(group.generation),
        assignor_name: if group.assigns_ranges() { "range" } else { "uniform" }.to_owned(),
        members: group.members.iter().map(member).collect(),
        ..ConsumerGroup::default()
    }
}

/// Returns the member that has a partition after the current rebalance, if any member does.
fn final_owner(assigned: &Assignment) -> Option<Id> {
    if assigned.is_revoked() { assigned.next } else { Some(assigned.member) }
}

/// Lists the partitions of assignments, which are sorted by topic.
fn by_topic<'a>(
    state: &State,
    assignments: impl Iterator<Item = &'a Assignment>,
) -> MemberAssignment {
    let assignments: Vec<_> = assignments.collect();
    let topics = assignments.chunk_by(|a, b| a.topic == b.topic).filter_map(|of_topic| {
        let topic = state.topic(of_topic[0].topic)?;
        let partitions = of_topic.iter().map(|assigned| assigned.partition as i32).collect();
        Some(AssignedPartitions {
            topic_id: topic.root.uuid(),
            topic_name: topic.name.clone(),
            partitions,
        })
    });
    MemberAssignment { topic_partitions: topics.collect() }
}

/// Serves a DeleteGroups request.
pub(crate) async fn delete(client: Client, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    let gate = &client.server.gate;
    let mut results = Vec::with_capacity(request.groups_names.len());
    for group_id in request.groups_names {
        if let Err(refusal) = share::check_deletion(&client, &group_id) {
            results.push(DeletableGroupResult { group_id, error_code: refusal.code });
            continue;
        }
        let delete =
            DeleteGroupRequest { group: group_id.clone(), force: false, ..Default::default() };
        // The deletion of a queue asks the leaders of its partitions for unfinished records.
        let deleted = client
            .caller
            .call(delete, RequestContext { may_forward: true, ..call(TIMEOUT_MS) })
            .await;
        let error_code = match deleted {
            Ok(_) => NONE,
            Err(error) => error::code(gate, &error),
        };
        results.push(DeletableGroupResult { group_id, error_code });
    }
    DeleteGroupsResponse { results, ..DeleteGroupsResponse::default() }
}
