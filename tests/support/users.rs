//! Creates users, and observes what they are allowed to do.

use std::future::poll_fn;

use quipu::client::{Client, Consumer, Token};
use quipu::proto::v1::{self as api, ErrorReason, Permission};
use serde_json::Value;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service as _;

use crate::tls::token;

pub async fn create_user(admin: &Client, name: &str, grants: &[(Permission, &str)]) -> Token {
    let token = token(name);
    add_user(admin, &token, grants).await;
    token
}

pub async fn add_user(admin: &Client, token: &Token, grants: &[(Permission, &str)]) {
    let grant = |(permission, name): &(Permission, &str)| api::Grant {
        permission: (*permission).into(),
        name: (*name).to_owned(),
    };
    let request = api::CreateUserRequest {
        name: token.user().to_owned(),
        grants: grants.iter().map(grant).collect(),
        tokens: vec![token.hashes()],
        ..Default::default()
    };
    admin.call(request).await.unwrap();
}

/// Reads records until the stream ends, and returns the reason.
pub async fn end_of(mut consumer: Consumer) -> ErrorReason {
    loop {
        if let Err(error) = consumer.next().await {
            return error.reason();
        }
    }
}

/// Makes a request of SQS, and returns its status. The token is the session token, or else the id
/// of the key.
pub async fn call_sqs(
    channel: &Channel,
    token: &str,
    is_session: bool,
    operation: &str,
    body: &Value,
) -> u16 {
    let key = if is_session { "any" } else { token };
    let signature =
        format!("AWS4-HMAC-SHA256 Credential={key}/20261223/eu-1/sqs/aws4_request, Signature=00");
    let mut http = http::Request::post("/").header("authorization", signature);
    http = http.header("x-amz-target", format!("AmazonSQS.{operation}"));
    if is_session {
        http = http.header("x-amz-security-token", token);
    }
    let request = http.body(Body::new(body.to_string())).unwrap();
    let mut channel = channel.clone();
    poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    channel.call(request).await.unwrap().status().as_u16()
}
