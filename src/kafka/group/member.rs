//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup: checks the permissions of members, and passes
//! their requests to the coordinator.

use std::collections::BTreeSet;
use std::net::IpAddr;

use quipu_api::Error;
use quipu_protocol::proto::access::Permission;

use super::classic::{CONSUMER, refused_join, subscribed_topics};
use crate::client::Client;
use crate::error;
use crate::messages::groups::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
    LeaveGroupResponse, SyncGroupRequest, SyncGroupResponse,
};

/// Fails with an error code unless the client may use a group.
async fn check(client: &Client, group: &str) -> Result<(), i16> {
    let allowed = client.may(Permission::Group, group).await;
    allowed.map_err(|error| error::code(&client.server.context, &error))
}

/// Fails unless the client may use a group, and read the topics that it adds to the group.
pub(crate) async fn check_topics(
    client: &Client,
    group: &str,
    topics: &BTreeSet<String>,
) -> Result<(), Error> {
    client.may(Permission::Group, group).await?;
    for topic in topics {
        client.may(Permission::Read, topic).await?;
    }
    Ok(())
}

/// Serves a JoinGroup request.
pub(crate) async fn join(
    client: Client,
    request: JoinGroupRequest,
    version: i16,
    client_id: String,
    address: IpAddr,
) -> JoinGroupResponse {
    let subscriptions = request.protocols.iter().map(|protocol| &protocol.metadata);
    let topics = if request.protocol_type == CONSUMER {
        subscriptions.flat_map(subscribed_topics).collect()
    } else {
        BTreeSet::new()
    };
    let server = &client.server;
    match check_topics(&client, &request.group_id, &topics).await {
        Ok(()) => server.groups.join(request, version, client_id, address.to_string()).await,
        Err(error) => refused_join(error::code(&server.context, &error), request.member_id),
    }
}

/// Serves a SyncGroup request.
pub(crate) async fn sync(client: Client, request: SyncGroupRequest) -> SyncGroupResponse {
    match check(&client, &request.group_id).await {
        Ok(()) => client.server.groups.sync(request).await,
        Err(error_code) => SyncGroupResponse { error_code, ..SyncGroupResponse::default() },
    }
}

/// Serves a Heartbeat request.
pub(crate) async fn heartbeat(client: Client, request: HeartbeatRequest) -> HeartbeatResponse {
    match check(&client, &request.group_id).await {
        Ok(()) => client.server.groups.heartbeat(request).await,
        Err(error_code) => HeartbeatResponse { error_code, ..HeartbeatResponse::default() },
    }
}

/// Serves a LeaveGroup request.
pub(crate) async fn leave(client: Client, request: LeaveGroupRequest) -> LeaveGroupResponse {
    match check(&client, &request.group_id).await {
        Ok(()) => match client.server.consumers.remove(&request).await {
            Some(response) => response,
            None => client.server.groups.leave(request).await,
        },
        Err(error_code) => LeaveGroupResponse { error_code, ..LeaveGroupResponse::default() },
    }
}
