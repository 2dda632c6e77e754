//! Requests about topics: create, list, change, tag and delete them.

use std::collections::HashMap;

use quipu_api::gate::{Authorized, to};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{RETIRED, Topic};
use quipu_protocol::proto::Method;
use quipu_protocol::proto::error::reason_of;
use quipu_protocol::proto::v1::{self as api, ErrorReason};
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use super::model::TOPIC;
use super::subscriptions::subscribers;
use super::{
    Attributes, ListRequest, Named, PREFIX, SetAttribute, below, invalid, newest, newest_view,
    normalize, page, prefixed,
};
use crate::aws::error::{Fault, FaultKind};
use crate::aws::{ACCOUNT, Caller, FIFO, Nothing, POLICY, check_name, name_in_arn};

/// The longest name of a topic, without [`PREFIX`].
const NAME_BYTES_MAX: usize = 245;
const TAG_PREFIX: &str = "sns.tag.";
/// The key of a random id that a topic gets when it is taken back.
///
/// DURABILITY: without it, a new message could count as the duplicate of a message from before the
/// deletion.
pub(super) const SALT: &str = "sns.deduplication.salt";
const TAGS_MAX: usize = 50;
const MAXIMUM_SIZE: &str = "MaximumMessageSize";
const MESSAGE_BYTES_DEFAULT: u64 = 256 << 10;
/// The size limit for the records of a topic that has a `MaximumMessageSize`.
const RECORD_BYTES_MIN: u32 = 2 << 20;
/// Terraform fails for a topic without a policy.
const DEFAULT_POLICY: &str = r#"{"Version":"2008-10-17","Statement":[]}"#;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreateTopic {
    name: String,
    #[serde(default)]
    attributes: Attributes,
    #[serde(default)]
    tags: Attributes,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ChangeTags {
    resource_arn: String,
    #[serde(default)]
    tags: Attributes,
    #[serde(default)]
    tag_keys: Vec<String>,
}

/// Returns the name that Quipu has for the SNS topic with this ARN.
pub(super) fn topic_name(arn: &str) -> String {
    format!("{PREFIX}{}", name_in_arn(arn))
}

/// Returns the topic with an ARN, unless a client has deleted the topic.
pub(super) fn find<'a>(state: &'a State, arn: &str) -> Result<&'a Topic, Fault> {
    let topic = state.topic_named(&topic_name(arn)).filter(|topic| !topic.is_retired());
    topic.ok_or_else(|| {
        Fault::new(FaultKind::NotFound, format!("the topic {:?} does not exist", name_in_arn(arn)))
    })
}

/// Fails unless the client may know that a topic exists, and see its attributes.
pub(super) async fn may_describe(
    caller: &Caller,
    arn: &str,
) -> Result<Authorized<to::Describe>, Fault> {
    Ok(caller.authorize(Method::DescribeTopic, &topic_name(arn)).await?)
}

/// Creates a topic, or takes back a deleted topic whose queues still have messages.
///
/// Spring calls this to look up an ARN. So for an existing topic, it changes nothing, and any
/// permission is enough.
pub(super) async fn create(caller: &Caller, request: CreateTopic) -> Result<Value, Fault> {
    let CreateTopic { name, mut attributes, tags } = request;
    let is_fifo = check_name("Name", &name, NAME_BYTES_MAX)?;
    attributes.iter_mut().try_for_each(|(name, value)| check(name, value, is_fifo))?;
    attributes.retain(|_, value| !value.is_empty() && value != "false");
    check_tag_count(tags.len())?;
    let arn = caller.arn(&name);
    let allowed = may_describe(caller, &arn).await?;
    let name = topic_name(&arn);
    let mut config: HashMap<_, _> =
        prefixed(PREFIX, attributes.clone()).chain(prefixed(TAG_PREFIX, tags.clone())).collect();
    if attributes.contains_key(MAXIMUM_SIZE) {
        config.extend([room_for_large_messages()]);
    }
    config.insert("retention".to_owned(), "subscribed".to_owned());
    loop {
        let state = newest(&allowed).await?;
        let created = match state.topic_named(&name) {
            Some(topic) if !topic.is_retired() => {
                let mut known = shown(topic);
                known.insert(MAXIMUM_SIZE.to_owned(), message_bytes_max(topic).to_string());
                if attributes.iter().any(|(name, value)| known.get(name) != Some(value)) {
                    return Err(invalid("the topic exists with other attributes"));
                }
                let known = below(TAG_PREFIX, &topic.settings);
                let has_tags = tags.iter().all(|(name, value)| known.get(name) == Some(value));
                if !has_tags && caller.is_strict() {
                    return Err(invalid("the topic exists with other tags"));
                }
                Ok(())
            }
            _ if is_fifo && !attributes.contains_key("FifoTopic") => {
                return Err(invalid(format!("a name that ends in {FIFO} needs FifoTopic=true")));
            }
            Some(retired) => {
                config.insert(SALT.to_owned(), uuid::Uuid::new_v4().to_string());
                let reset = retired
                    .settings
                    .keys()
                    .filter(|key| key.starts_with(PREFIX))
                    .cloned()
                    .collect();
                caller
                    .call(api::AlterTopicRequest { name: name.clone(), set: config.clone(), reset })
                    .await
                    .map(drop)
            }
            None => {
                let topic = api::CreateTopicRequest {
                    name: name.clone(),
                    partition_count: 1,
                    config: config.clone(),
                    ..Default::default()
                };
                caller.call(topic).await.map(drop)
            }
        };
        // Another client can have created the topic meanwhile, or the cluster can have deleted it.
        let reason = created.as_ref().err().and_then(reason_of);
        if !matches!(reason, Some(ErrorReason::TopicExists | ErrorReason::UnknownTopic)) {
            created?;
            return Ok(json!({"TopicArn": arn}));
        }
    }
}

/// Hides a topic, and ends its subscriptions.
///
/// DURABILITY: for users, published messages are in their queues already. But the queues read them
/// from this topic. So a background task deletes the topic only after the queues have
/// finished these messages.
pub(super) async fn delete(caller: &Caller, request: Named) -> Result<Nothing, Fault> {
    let topic = topic_name(&request.arn);
    let set = [(RETIRED.to_owned(), true.to_string())].into();
    match alter(caller, &request.arn, set, Vec::new()).await {
        Err(Fault { kind: FaultKind::NotFound, .. }) => return Ok(Nothing {}),
        hidden => hidden?,
    };
    let allowed = caller.authorize::<to::Manage>(Method::AlterTopic, &topic).await?;
    let state = newest(&allowed).await?;
    if !state.topic_named(&topic).is_some_and(Topic::is_retired) {
        // The topic is gone, or another client has created it again and needs its subscriptions.
        return Ok(Nothing {});
    }
    let queues = subscribers(state.groups().named_from(""))
        .filter(|(_, subscription)| subscription.topic == topic);
    for group in queues.map(|(queue, _)| queue.name.clone()).collect::<Vec<_>>() {
        let Err(error) = allowed.end_subscription(group).await else { continue };
        // A queue that was deleted, or that has no other topic, must not keep the other queues
        // subscribed.
        if !matches!(error.reason(), Some(ErrorReason::UnknownGroup | ErrorReason::InvalidField)) {
            return Err(Status::from(error).into());
        }
    }
    Ok(Nothing {})
}

pub(super) async fn list(caller: &Caller, request: ListRequest) -> Result<Value, Fault> {
    let view = newest_view(caller).await?;
    let first = format!("{PREFIX}{}", request.next_token);
    let topics = view.topics_from(&first).filter(|topic| !topic.is_retired());
    let names = topics.map_while(|topic| topic.name.strip_prefix(PREFIX));
    Ok(page("Topics", names.map(|name| (name.to_owned(), json!({"TopicArn": caller.arn(name)})))))
}

/// Serves `GetTopicAttributes`: returns the attributes of a topic, with its number of
/// subscriptions.
pub(super) async fn attributes(caller: &Caller, request: Named) -> Result<Value, Fault> {
    let allowed = may_describe(caller, &request.arn).await?;
    let state = newest(&allowed).await?;
    let topic = find(&state, &request.arn)?;
    let count = subscribers(state.groups().named_from(""))
        .filter(|(_, subscription)| subscription.topic == topic.name)
        .count();
    let mut attributes = shown(topic);
    attributes.insert("SubscriptionsConfirmed".to_owned(), count.to_string());
    attributes.insert("TopicArn".to_owned(), request.arn);
    Ok(json!({"Attributes": attributes}))
}

/// Returns the attributes of a topic, including the defaults.
fn shown(topic: &Topic) -> Attributes {
    let defaults = [
        ("DisplayName", ""),
        ("Owner", ACCOUNT),
        (POLICY, DEFAULT_POLICY),
        ("SubscriptionsDeleted", "0"),
        ("SubscriptionsPending", "0"),
    ];
    let mut attributes = Attributes::new();
    for (name, value) in defaults {
        attributes.insert(name.to_owned(), value.to_owned());
    }
    if topic.name.ends_with(FIFO) {
        attributes.insert("ContentBasedDeduplication".to_owned(), "false".to_owned());
    }
    for (name, value) in below(PREFIX, &topic.settings) {
        // The names of attributes have no dot, unlike the keys of tags and of the salt.
        if !name.contains('.') {
            attributes.insert(name, value);
        }
    }
    attributes
}

/// Serves `SetTopicAttributes`: stores one attribute in the configuration of the topic. An empty
/// value removes the attribute.
pub(super) async fn set_attribute(
    caller: &Caller,
    request: SetAttribute,
) -> Result<Nothing, Fault> {
    let SetAttribute { arn, attribute_name, mut attribute_value } = request;
    let allowed = may_describe(caller, &arn).await?;
    // A deleted topic stays until its queues have finished its messages. `alter` would change such
    // a topic, but `find` refuses it.
    let record_bytes_max = find(&*newest(&allowed).await?, &arn)?.config.record_bytes_max;
    check(&attribute_name, &mut attribute_value, arn.ends_with(FIFO))?;
    let key = format!("{PREFIX}{attribute_name}");
    if attribute_value.is_empty() {
        return alter(caller, &arn, HashMap::new(), vec![key]).await;
    }
    let mut set = HashMap::from([(key, attribute_value)]);
    if attribute_name == MAXIMUM_SIZE && record_bytes_max < Some(RECORD_BYTES_MIN) {
        set.extend([room_for_large_messages()]);
    }
    alter(caller, &arn, set, Vec::new()).await
}

/// Checks an attribute, and normalizes its value.
fn check(name: &str, value: &mut String, is_fifo: bool) -> Result<(), Fault> {
    normalize(name, value);
    TOPIC.check(name, value)?;
    let expected = match name {
        "FifoTopic" if *value != is_fifo.to_string() => {
            "true if the name ends in .fifo, and otherwise false"
        }
        "ContentBasedDeduplication" | "FifoThroughputScope" if !is_fifo && value != "false" => {
            "a topic whose name ends in .fifo"
        }
        _ => return Ok(()),
    };
    Err(Fault::attribute(name, value, expected))
}

/// Returns the size limit of a topic's messages, in bytes.
pub(super) fn message_bytes_max(topic: &Topic) -> u64 {
    let set = topic.settings.get(&format!("{PREFIX}{MAXIMUM_SIZE}"));
    set.and_then(|bytes| bytes.parse().ok()).unwrap_or(MESSAGE_BYTES_DEFAULT)
}

/// Returns the setting with which a topic accepts the largest `MaximumMessageSize`. A record is
/// larger than its message, so the default limit of 1 MiB is too low.
fn room_for_large_messages() -> (String, String) {
    ("max.record.bytes".to_owned(), RECORD_BYTES_MIN.to_string())
}

pub(super) async fn list_tags(caller: &Caller, request: Named) -> Result<Value, Fault> {
    Ok(json!({"Tags": tags_of(caller, &request.arn).await?}))
}

pub(super) async fn change_tags(caller: &Caller, request: ChangeTags) -> Result<Nothing, Fault> {
    let ChangeTags { resource_arn, tags, tag_keys } = request;
    let known = tags_of(caller, &resource_arn).await?;
    let kept = known.keys().filter(|name| !tags.contains_key(*name) && !tag_keys.contains(name));
    check_tag_count(kept.count() + tags.len())?;
    let reset = tag_keys.iter().map(|name| format!("{TAG_PREFIX}{name}")).collect();
    alter(caller, &resource_arn, prefixed(TAG_PREFIX, tags).collect(), reset).await
}

async fn tags_of(caller: &Caller, arn: &str) -> Result<Attributes, Fault> {
    let allowed = may_describe(caller, arn).await?;
    let state = newest(&allowed).await?;
    let topic =
        find(&state, arn).map_err(|fault| Fault { kind: FaultKind::ResourceNotFound, ..fault })?;
    Ok(below(TAG_PREFIX, &topic.settings))
}

fn check_tag_count(count: usize) -> Result<(), Fault> {
    if count > TAGS_MAX {
        Err(invalid(format!("a topic can have at most {TAGS_MAX} tags")))
    } else {
        Ok(())
    }
}

async fn alter(
    caller: &Caller,
    arn: &str,
    set: HashMap<String, String>,
    reset: Vec<String>,
) -> Result<Nothing, Fault> {
    caller.call(api::AlterTopicRequest { name: topic_name(arn), set, reset }).await?;
    Ok(Nothing {})
}
