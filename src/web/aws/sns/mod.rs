//! The API of Amazon SNS, for topics that fan out into SQS queues.
//!
//! The SNS topic `orders` is the topic `sns.orders`, because a queue often has the same name. A
//! subscription adds that topic to a queue, with a filter. So a message is stored once, however
//! many queues get it. Attributes and tags are `sns.NAME` in the configuration of the topic or
//! subscription.
//!
//! | file | purpose |
//! |---|---|
//! | `model` | the operations, fields and attributes that are honored or refused |
//! | `topics` | requests about topics and their tags |
//! | `subscriptions` | requests about subscriptions |
//! | `policy` | translates filter policies into filters |
//! | `notification` | publishes messages, and puts them into the JSON envelope for a queue |
//!
//! Two things are not gRPC calls of the client. Attributes and lists come from the metadata of this
//! node, which every user may read. And `DeleteTopic` ends the subscriptions of other users'
//! queues.

pub(super) mod model;
pub(super) mod notification;
mod policy;
mod subscriptions;
mod topics;

use std::collections::BTreeMap;
use std::sync::Arc;

use http::StatusCode;
use quipu_api::Freshness;
use quipu_api::access::View;
use quipu_api::gate::Authorized;
use quipu_api::topic_settings::SNS_PREFIX as PREFIX;
use quipu_engine::cluster::State;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

pub(super) use self::subscriptions::check_deletable;
use super::error::{Fault, FaultKind};
use super::model::unknown_operation;
use super::query::Shape::{Entries, List, Map};
use super::{Caller, Service, run};

/// Number of items in a page of a list.
const PAGE_SIZE: usize = 100;

pub(super) static SERVICE: Service = Service {
    name: "sns",
    operations: &model::OPERATIONS,
    error_code,
    collections: &[
        ("Attributes", "Attributes.entry", Map("key")),
        ("Entries", "PublishBatchRequestEntries.member", Entries),
        ("Failed", "Failed.member", Entries),
        ("MessageAttributes", "MessageAttributes.entry", Map("Name")),
        ("Subscriptions", "Subscriptions.member", Entries),
        ("Successful", "Successful.member", Entries),
        ("TagKeys", "TagKeys.member", List),
        ("Tags", "Tags.member", Map("Key")),
        ("Topics", "Topics.member", Entries),
    ],
};

/// Attributes or tags by name.
type Attributes = BTreeMap<String, String>;

/// A request that only names its topic or subscription.
#[derive(Debug, Deserialize)]
struct Named {
    #[serde(rename = "TopicArn", alias = "SubscriptionArn", alias = "ResourceArn")]
    arn: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SetAttribute {
    #[serde(rename = "TopicArn", alias = "SubscriptionArn")]
    arn: String,
    attribute_name: String,
    /// Empty to remove the attribute.
    #[serde(default)]
    attribute_value: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListRequest {
    topic_arn: Option<String>,
    #[serde(default)]
    next_token: String,
}

/// Returns the response to an operation.
pub(super) async fn execute(
    caller: &Caller,
    operation: &str,
    request: Value,
) -> Result<Value, Fault> {
    match operation {
        "CreateTopic" => run(caller, request, topics::create).await,
        "DeleteTopic" => run(caller, request, topics::delete).await,
        "GetSubscriptionAttributes" => run(caller, request, subscriptions::attributes).await,
        "GetTopicAttributes" => run(caller, request, topics::attributes).await,
        "ListSubscriptions" | "ListSubscriptionsByTopic" => {
            run(caller, request, subscriptions::list).await
        }
        "ListTagsForResource" => run(caller, request, topics::list_tags).await,
        "ListTopics" => run(caller, request, topics::list).await,
        "Publish" => run(caller, request, notification::publish).await,
        "PublishBatch" => run(caller, request, notification::publish_batch).await,
        "SetSubscriptionAttributes" => run(caller, request, subscriptions::set_attribute).await,
        "SetTopicAttributes" => run(caller, request, topics::set_attribute).await,
        "Subscribe" => run(caller, request, subscriptions::subscribe).await,
        "TagResource" | "UntagResource" => run(caller, request, topics::change_tags).await,
        "Unsubscribe" => run(caller, request, subscriptions::unsubscribe).await,
        _ => Err(unknown_operation(operation)),
    }
}

/// Returns the HTTP status and the error code that SNS has for a kind of fault. Most kinds have the
/// same name as in SQS.
fn error_code(kind: FaultKind) -> (StatusCode, String) {
    let code = match kind {
        FaultKind::NotFound => return (StatusCode::NOT_FOUND, "NotFound".to_owned()),
        FaultKind::AccessDenied => "AuthorizationError",
        FaultKind::UnrecognizedClient => "InvalidClientTokenId",
        FaultKind::InvalidAttributeName
        | FaultKind::InvalidAttributeValue
        | FaultKind::InvalidParameterValue
        | FaultKind::MissingParameter
        | FaultKind::UnsupportedOperation => "InvalidParameter",
        _ => kind.names().0,
    };
    (kind.status(), code.to_owned())
}

fn invalid(message: impl Into<String>) -> Fault {
    Fault::new(FaultKind::InvalidParameterValue, message)
}

/// Returns metadata that has the effects of the client's earlier requests, whichever node has
/// served them.
async fn newest<A>(allowed: &Authorized<A>) -> Result<Arc<State>, Fault> {
    Ok(allowed.newest_state().await.map_err(Status::from)?)
}

/// Like [`newest`], for lists.
async fn newest_view(caller: &Caller) -> Result<View, Fault> {
    catch_up(caller).await?;
    Ok(caller.user.view())
}

async fn catch_up(caller: &Caller) -> Result<(), Status> {
    Ok(caller.user.gate().catch_up(Freshness::Linearizable).await?)
}

/// Clients write the value of a boolean attribute in any case, such as `True`.
fn normalize(name: &str, value: &mut str) {
    if matches!(name, "FifoTopic" | "ContentBasedDeduplication" | subscriptions::RAW) {
        value.make_ascii_lowercase();
    }
}

/// Returns the entries of a configuration whose keys have a prefix, without that prefix.
fn below(prefix: &str, config: &Attributes) -> Attributes {
    let strip = |(key, value): (&String, &String)| {
        Some((key.strip_prefix(prefix)?.to_owned(), value.clone()))
    };
    config.iter().filter_map(strip).collect()
}

/// The reverse of [`below`].
fn prefixed(prefix: &str, attributes: Attributes) -> impl Iterator<Item = (String, String)> {
    attributes.into_iter().map(move |(name, value)| (format!("{prefix}{name}"), value))
}

/// Returns the first page of a list. Each item comes with the token of a page that begins with the
/// item.
fn page(name: &str, mut items: impl Iterator<Item = (String, Value)>) -> Value {
    let listed: Vec<_> = items.by_ref().take(PAGE_SIZE).map(|(_, item)| item).collect();
    match items.next() {
        Some((token, _)) => json!({name: listed, "NextToken": token}),
        None => json!({name: listed}),
    }
}
