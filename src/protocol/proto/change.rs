//! The requests that PlanChange and ApplyChange can contain.

use super::v1::apply_change_response::Response;
use super::v1::change::Request;
use super::{Method, UnaryRequest, v1};

/// A request that can lose data, and whose losses a node can therefore plan.
pub trait Plannable: UnaryRequest + Into<v1::Change> {
    /// Returns the response to this request, if the response of ApplyChange contains it.
    fn response_in(applied: v1::ApplyChangeResponse) -> Option<Self::Response>;
}

macro_rules! plannable {
    ($($call:ident($request:ident),)*) => {
        $(impl Plannable for v1::$request {
            fn response_in(applied: v1::ApplyChangeResponse) -> Option<Self::Response> {
                match applied.response? {
                    Response::$call(response) => Some(response),
                    _ => None,
                }
            }
        }

        impl From<v1::$request> for v1::Change {
            fn from(request: v1::$request) -> Self {
                Self { request: Some(Request::$call(request)) }
            }
        })*

        impl Request {
            /// Returns the call that the request belongs to.
            pub fn method(&self) -> Method {
                match self {
                    $(Self::$call(_) => Method::$call,)*
                }
            }
        }
    };
}

plannable! {
    AlterTopic(AlterTopicRequest),
    DeleteTopic(DeleteTopicRequest),
    DeleteRecords(DeleteRecordsRequest),
    DeleteAllRecords(DeleteAllRecordsRequest),
    CreateGroup(CreateGroupRequest),
    AlterGroup(AlterGroupRequest),
    Subscribe(SubscribeRequest),
    Unsubscribe(UnsubscribeRequest),
    ResetOffsets(ResetOffsetsRequest),
    DeleteGroup(DeleteGroupRequest),
    Unbind(UnbindRequest),
    DeleteExchange(DeleteExchangeRequest),
    AlterUser(AlterUserRequest),
    DeleteUser(DeleteUserRequest),
    DeleteLink(DeleteLinkRequest),
}
