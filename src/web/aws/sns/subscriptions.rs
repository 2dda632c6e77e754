//! Requests about subscriptions. The ARN of a subscription is that of its topic, followed by the id
//! of its queue.

use std::sync::Arc;

use quipu_api::access::dead_letter_queue_in;
use quipu_engine::cluster::State;
use quipu_engine::group::{Group, Subscription};
use quipu_protocol::proto::v1::{self as api, LogBoundary};
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::model::SUBSCRIPTION;
use super::topics::{self, topic_name};
use super::{
    Attributes, ListRequest, Named, PREFIX, SetAttribute, below, catch_up, invalid, newest,
    newest_view, normalize, page, policy, prefixed,
};
use crate::aws::error::{Fault, FaultKind};
use crate::aws::model::Attribute;
use crate::aws::{ACCOUNT, Caller, FIFO, Nothing, at, name_in_arn};

/// The attribute that each subscription of an SNS client has.
pub(super) const TOPIC_ARN: &str = "TopicArn";
pub(super) const RAW: &str = "RawMessageDelivery";
const ENDPOINT: &str = "Endpoint";
const FILTER_POLICY: &str = "FilterPolicy";
const SCOPE: &str = "FilterPolicyScope";

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Subscribe {
    topic_arn: String,
    protocol: String,
    endpoint: String,
    #[serde(default)]
    attributes: Attributes,
}

/// Returns an attribute that a subscription has stored.
pub(super) fn attribute<'a>(subscription: &'a Subscription, name: &str) -> Option<&'a str> {
    subscription.config.get(&format!("{PREFIX}{name}")).map(String::as_str)
}

/// Returns the subscriptions that SNS clients have made and not ended for these queues.
pub(super) fn subscribers<'a>(
    queues: impl Iterator<Item = &'a Arc<Group>>,
) -> impl Iterator<Item = (&'a Group, &'a Subscription)> {
    queues.flat_map(|queue| {
        let mut active: Vec<_> =
            queue.subscriptions.iter().filter(|found| is_active(found)).collect();
        active.sort_by_key(|subscription| &subscription.topic);
        active.into_iter().map(|subscription| (&**queue, subscription))
    })
}

fn is_active(subscription: &Subscription) -> bool {
    subscription.ends.is_none() && attribute(subscription, TOPIC_ARN).is_some()
}

/// Serves `Subscribe`: adds the topic to the queue whose ARN is the endpoint, and returns the ARN
/// of the subscription. The queue gets only the messages that are published afterwards.
///
/// The request is idempotent: it changes nothing if the subscription exists with these attributes.
pub(super) async fn subscribe(caller: &Caller, request: Subscribe) -> Result<Value, Fault> {
    let Subscribe { topic_arn, protocol, endpoint, mut attributes } = request;
    if protocol != "sqs" {
        let expected =
            "sqs; for an HTTP endpoint, create a queue with `quipu queue create --webhook`";
        return Err(Fault::value("Protocol", &protocol, expected));
    }
    attributes.iter_mut().try_for_each(|(name, value)| check(name, value))?;
    // The answers below show whether a subscription exists, and what its attributes are.
    let group = name_in_arn(&endpoint).to_owned();
    caller.check(&api::DescribeGroupRequest { group, ..Default::default() }).await?;
    let state = newest(&topics::may_describe(caller, &topic_arn).await?).await?;
    let topic = &topics::find(&state, &topic_arn)?.name;
    let queue = state
        .groups()
        .named(name_in_arn(&endpoint))
        .filter(|group| group.mode().is_queue() && endpoint.starts_with("arn:"));
    let queue =
        queue.ok_or_else(|| Fault::value(ENDPOINT, &endpoint, "the ARN of an existing queue"))?;
    if queue.name.ends_with(FIFO) && !topic.ends_with(FIFO) {
        return Err(invalid("a FIFO queue can only subscribe to a FIFO topic"));
    }
    let arn = format!("{topic_arn}:{}", queue.id.uuid());
    if let Some(known) = queue.subscription(topic).filter(|known| is_active(known)) {
        let known = shown(queue, known);
        if attributes
            .iter()
            .any(|(name, value)| known.get(name).map_or("", String::as_str) != value)
        {
            return Err(invalid(
                "the subscription exists with other attributes; use SetSubscriptionAttributes",
            ));
        }
    } else {
        attributes.extend([(TOPIC_ARN.to_owned(), topic_arn), (ENDPOINT.to_owned(), endpoint)]);
        store(caller, queue, topic, attributes).await?;
    }
    Ok(json!({"SubscriptionArn": arn}))
}

/// Ends a subscription. Its queue keeps the messages that were published before.
pub(super) async fn unsubscribe(caller: &Caller, request: Named) -> Result<Nothing, Fault> {
    let (queue, subscription) = match find(caller, &request.arn).await {
        Err(Fault { kind: FaultKind::NotFound, .. }) => return Ok(Nothing {}),
        found => found?,
    };
    let group = queue.name.clone();
    caller.call(api::UnsubscribeRequest { group, topic: subscription.topic, force: false }).await?;
    Ok(Nothing {})
}

/// Serves `ListSubscriptions` and `ListSubscriptionsByTopic`: returns one page of the subscriptions
/// of the queues that the client may see.
pub(super) async fn list(caller: &Caller, request: ListRequest) -> Result<Value, Fault> {
    let view = newest_view(caller).await?;
    let mut topic = None;
    if let Some(arn) = &request.topic_arn {
        let state = topics::may_describe(caller, arn).await?.state();
        topic = Some(topics::find(&state, arn)?.name.clone());
    }
    // The token is `QUEUE/TOPIC` of the first subscription of the page. It is empty for the first
    // page.
    let first = request.next_token.split_once('/').unwrap_or_default();

    let listed = subscribers(view.groups_from(first.0)).filter(|(queue, subscription)| {
        (&*queue.name, &*subscription.topic) >= first
            && topic.as_ref().is_none_or(|topic| *topic == subscription.topic)
    });
    let items = listed.map(|(queue, subscription)| {
        let mut item = shown(queue, subscription);
        item.retain(|name, _| {
            matches!(&**name, "SubscriptionArn" | "Owner" | "Protocol" | ENDPOINT | TOPIC_ARN)
        });
        (format!("{}/{}", queue.name, subscription.topic), json!(item))
    });
    Ok(page("Subscriptions", items))
}

pub(super) async fn attributes(caller: &Caller, request: Named) -> Result<Value, Fault> {
    let (queue, subscription) = &find(caller, &request.arn).await?;

    Ok(json!({"Attributes": shown(queue, subscription)}))
}

pub(super) async fn set_attribute(
    caller: &Caller,
    mut request: SetAttribute,
) -> Result<Nothing, Fault> {
    let (queue, subscription) = &find(caller, &request.arn).await?;
    check(&request.attribute_name, &mut request.attribute_value)?;
    let mut attributes = below(PREFIX, &subscription.config);
    attributes.insert(request.attribute_name, request.attribute_value);
    store(caller, queue, &subscription.topic, attributes).await
}

/// Returns the subscription with an ARN, if the client may describe its queue: a filter policy can
/// contain customer data.
async fn find(caller: &Caller, arn: &str) -> Result<(Arc<Group>, Subscription), Fault> {
    let missing =
        || Fault::new(FaultKind::NotFound, format!("the subscription {arn:?} does not exist"));
    catch_up(caller).await?;
    let (topic, id) = arn.rsplit_once(':').ok_or_else(missing)?;
    let id = Uuid::try_parse(id).map_err(|_| missing())?;
    let state = caller.metadata(&caller.user.group_name(id).ok_or_else(missing)?).await?;
    let queue = state.groups().get(id.into()).ok_or_else(missing)?;
    let subscription = queue.subscription(&topic_name(topic)).filter(|found| is_active(found));
    Ok((queue.clone(), subscription.ok_or_else(missing)?.clone()))
}

/// Creates a subscription, or replaces all of its attributes.
async fn store(
    caller: &Caller,
    queue: &Group,
    topic: &str,
    mut attributes: Attributes,
) -> Result<Nothing, Fault> {
    attributes.retain(|_, value| !value.is_empty());
    let is_for_body = attributes.get(SCOPE).is_some_and(|scope| scope == "MessageBody");
    let filter =
        attributes.get(FILTER_POLICY).map(|text| policy::translate(text, is_for_body)).transpose();
    let filter =
        filter.map_err(|reason| invalid(format!("the {FILTER_POLICY} is invalid: {reason}")))?;
    let request = api::SubscribeRequest {
        group: queue.name.clone(),
        topic: topic.to_owned(),
        filter: filter.unwrap_or_default(),
        start: Some(at(LogBoundary::Latest)),
        config: prefixed(PREFIX, attributes).collect(),
    };
    caller.call(request).await?;
    Ok(Nothing {})
}

/// Checks an attribute, and normalizes its value.
fn check(name: &str, value: &mut String) -> Result<(), Fault> {
    normalize(name, value);
    // An empty value restores the default.
    if value.is_empty() && matches!(SUBSCRIPTION.find(name)?, Attribute::Honored(_)) {
        return Ok(());
    }
    SUBSCRIPTION.check(name, value)
}

/// Fails if a queue has a subscription with a `RedrivePolicy`.
///
/// DURABILITY: such a policy asks to keep the messages that cannot reach the queue. A queue reads
/// its messages from the topic, so it misses one only after its deletion.
pub(in crate::aws) fn check_deletable(state: &State, queue: &str) -> Result<(), Fault> {
    for (_, subscription) in subscribers(state.groups().named(queue).into_iter()) {
        if attribute(subscription, "RedrivePolicy").and_then(dead_letter_queue_in).is_some() {
            let topic = attribute(subscription, TOPIC_ARN).unwrap_or_default();
            let message = format!(
                "the subscription of queue {queue} to {topic} has a RedrivePolicy, but later \
                 messages would not reach its dead-letter queue: unsubscribe first"
            );
            return Err(Fault::new(FaultKind::UnsupportedOperation, message));
        }
    }
    Ok(())
}

/// Returns the attributes of a subscription, including the defaults.
fn shown(queue: &Group, subscription: &Subscription) -> Attributes {
    let arn =
        format!("{}:{}", attribute(subscription, TOPIC_ARN).unwrap_or_default(), queue.id.uuid());
    let defaults = [
        ("ConfirmationWasAuthenticated", "true"),
        ("Owner", ACCOUNT),
        ("PendingConfirmation", "false"),
        ("Protocol", "sqs"),
        (RAW, "false"),
        ("SubscriptionArn", &arn),
    ];
    let scope = attribute(subscription, FILTER_POLICY).map(|_| (SCOPE, "MessageAttributes"));
    let defaults =
        defaults.into_iter().chain(scope).map(|(name, value)| (name.to_owned(), value.to_owned()));
    defaults.chain(below(PREFIX, &subscription.config)).collect()
}
