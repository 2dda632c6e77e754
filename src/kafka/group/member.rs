//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup: checks the permissions of members, and passes
//! their requests to the coordinator.

use std::collections::BTreeSet;

use quipu_api::gate::{Authorized, to};

use super::classic::{CONSUMER, refused_join, subscribed_topics};
use crate::client::Client;
use crate::error;
use crate::messages::groups::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
    LeaveGroupResponse, SyncGroupRequest, SyncGroupResponse,
};

/// Fails with an error code unless the client may use a group.
async fn check(client: &Client, group: &str) -> Result<Authorized<to::UseGroup>, i16> {
    let allowed = client.caller.authorize::<to::UseGroup>(group).await;
    allowed.map_err(|error| error::code(&client.server.gate, &error))
}

/// Serves a JoinGroup request.
pub(crate) async fn join(
    client: Client,
    request: JoinGroupRequest,
    client_id: String,
) -> JoinGroupResponse {
    let subscriptions = request.protocols.iter().map(|protocol| &protocol.metadata);
    let topics = if request.protocol_type == CONSUMER {
        subscriptions.flat_map(subscribed_topics).collect()
    } else {
        BTreeSet::new()
    };
    let server = &client.server;
    match client.caller.authorize_consumer(&request.group_id, &topics).await {
        Ok(group) => {
            server
                .groups
                .join(&group, request, client.version, client_id, client.address.to_string())
                .await
        }
        Err(error) => refused_join(error::code(&server.gate, &error), request.member_id),
    }
}

/// Serves a SyncGroup request.
pub(crate) async fn sync(client: Client, request: SyncGroupRequest) -> SyncGroupResponse {
    match check(&client, &request.group_id).await {
        Ok(group) => client.server.groups.sync(&group, request).await,
        Err(error_code) => SyncGroupResponse { error_code, ..SyncGroupResponse::default() },
    }
}

/// Serves a Heartbeat request.
pub(crate) async fn heartbeat(client: Client, request: HeartbeatRequest) -> HeartbeatResponse {
    match check(&client, &request.group_id).await {
        Ok(group) => client.server.groups.heartbeat(&group, request).await,
        Err(error_code) => HeartbeatResponse { error_code, ..HeartbeatResponse::default() },
    }
}

/// Serves a LeaveGroup request.
pub(crate) async fn leave(client: Client, request: LeaveGroupRequest) -> LeaveGroupResponse {
    match check(&client, &request.group_id).await {
        Ok(group) => match client.server.consumers.remove(&group, &request).await {
            Some(response) => response,
            None => client.server.groups.leave(&group, request).await,
        },
        Err(error_code) => LeaveGroupResponse { error_code, ..LeaveGroupResponse::default() },
    }
}
