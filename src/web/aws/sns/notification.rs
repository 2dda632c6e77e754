//! Publishes messages, and puts them into the JSON envelope that the workers of a queue expect.
//!
//! Each subscription chooses whether it wants the envelope. So a record has only the message, and
//! the envelope is added when a worker receives the record.

use quipu_api::gate::to;
use quipu_engine::cluster::State;
use quipu_protocol::proto::Method;
use quipu_protocol::proto::v1::Delivery;
use quipu_protocol::types::text::time;
use serde::Deserialize;
use serde_json::{Value, json};

use super::subscriptions::{RAW, TOPIC_ARN, attribute};
use super::{PREFIX, invalid, newest, topics};
use crate::aws::batch::{Batch, Outcomes};
use crate::aws::error::Fault;
use crate::aws::message::{
    Attributes, NewMessage, SUBJECT, SYSTEM_PREFIX, content_of, message_id, sequence_number,
};
use crate::aws::store::{Rules, Sent, store};
use crate::aws::{Caller, FIFO};

const SUBJECT_CHARACTERS_MAX: usize = 100;

#[derive(Debug, Deserialize)]
pub(super) struct Publish {
    #[serde(rename = "TopicArn", alias = "TargetArn")]
    arn: String,
    #[serde(flatten)]
    notification: Notification,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Notification {
    message: String,
    /// If this is `json`, the message has a text for each protocol.
    message_structure: Option<String>,
    subject: Option<String>,
    #[serde(default)]
    message_attributes: Attributes,
    message_group_id: Option<String>,
    message_deduplication_id: Option<String>,
}

/// The texts of a structured message that a queue can get.
#[derive(Deserialize)]
struct Texts {
    default: String,
    sqs: Option<String>,
}

impl Notification {
    /// Checks the subject, and converts the notification to a message of SQS. Of a structured
    /// message, only the text for queues is kept.
    fn into_message(self) -> Result<NewMessage, Fault> {
        if self
            .subject
            .as_ref()
            .is_some_and(|subject| subject.chars().count() > SUBJECT_CHARACTERS_MAX)
        {
            return Err(invalid(format!(
                "the Subject can have at most {SUBJECT_CHARACTERS_MAX} characters"
            )));
        }
        let message_body = if self.message_structure.as_deref() == Some("json") {
            let texts: Texts = serde_json::from_str(&self.message)?;
            texts.sqs.unwrap_or(texts.default)
        } else {
            self.message
        };
        let Self {
            subject, message_attributes, message_group_id, message_deduplication_id, ..
        } = self;
        Ok(NewMessage {
            message_body,
            subject,
            message_attributes,
            message_group_id,
            message_deduplication_id,
            ..NewMessage::default()
        })
    }
}

pub(super) async fn publish(caller: &Caller, request: Publish) -> Result<Sent, Fault> {
    let mut sent = publish_all(caller, &request.arn, vec![request.notification]).await?;
    sent.pop().expect("each message has an outcome")
}

/// Serves `PublishBatch`. The response lists each entry by its id, as successful or as failed.
pub(super) async fn publish_batch(
    caller: &Caller,
    request: Batch<Notification>,
) -> Result<Value, Fault> {
    let arn = request.target.clone();
    let (ids, notifications) = request.check()?;
    let mut response =
        json!(Outcomes::new(caller, ids, publish_all(caller, &arn, notifications).await?));
    // Unlike SQS, SNS also sends an empty list.
    if response["Failed"].is_null() {
        response["Failed"] = json!([]);
    }
    Ok(response)
}

/// Stores notifications in the topic with this ARN, and returns the outcome of each, in the same
/// order. The outer error fails the whole request.
async fn publish_all(
    caller: &Caller,
    arn: &str,
    notifications: Vec<Notification>,
) -> Result<Vec<Result<Sent, Fault>>, Fault> {
    if !arn.ends_with(FIFO)
        && notifications.iter().any(|one| one.message_deduplication_id.is_some())
    {
        return Err(invalid("only the messages of a FIFO topic can have a MessageDeduplicationId"));
    }
    let messages =
        notifications.into_iter().map(Notification::into_message).collect::<Result<_, _>>()?;
    let allowed = caller.authorize::<to::Write>(Method::Produce, &topics::topic_name(arn)).await?;
    let mut state = allowed.state();
    if topics::find(&state, arn).is_err() {
        // The topic may be new, and the metadata on this node stale.
        state = newest(&allowed).await?;
    }
    let topic = topics::find(&state, arn)?;
    let has = |name, value| {
        topic.settings.get(&format!("{PREFIX}{name}")).is_some_and(|found| found == value)
    };
    let rules = Rules {
        bytes_max: topics::message_bytes_max(topic),
        // Each queue adds its own delay.
        delay_seconds: 0,
        deduplicates_content: has("ContentBasedDeduplication", "true"),
        deduplicates_by_group: has("FifoThroughputScope", "MessageGroup"),
        salt: topic.settings.get(topics::SALT).and_then(|salt| salt.parse().ok()),
    };
    let sent = store(caller, &topic.name, rules, messages).await?;
    // If the topic was deleted meanwhile, the messages can be after the end of its subscriptions.
    topics::find(&allowed.state(), arn)?;
    Ok(sent)
}

/// Puts a record into an envelope, if the queue gets the record through an SNS subscription without
/// raw delivery.
pub(in crate::aws) fn wrap(state: &State, queue: &str, mut delivery: Delivery) -> Delivery {
    let subscription =
        state.groups().named(queue).and_then(|queue| queue.subscription(&delivery.topic));
    let is_raw = subscription.and_then(|found| attribute(found, RAW)) == Some("true");
    if is_raw {
        return delivery;
    }
    let arn = subscription.and_then(|found| attribute(found, TOPIC_ARN));
    let (Some(arn), Some(topic), Some(record)) =
        (arn, state.topic_named(&delivery.topic), &mut delivery.record)
    else {
        return delivery;
    };
    let (message, attributes) = content_of(record.value.take(), &record.headers);
    let mut envelope = json!({
        "Type": "Notification",
        "MessageId": message_id(topic.root.uuid(), delivery.partition, delivery.offset),
        "TopicArn": arn,
        "Message": message,
        "Timestamp": time(delivery.append_time_ms),
    });
    if let Some(subject) = record.headers.iter().find(|header| header.name == SUBJECT) {
        envelope["Subject"] = String::from_utf8_lossy(subject.value()).into();
    }
    if topic.name.ends_with(FIFO) {
        envelope["SequenceNumber"] = sequence_number(delivery.offset).into();
    }
    for (name, attribute) in attributes {
        envelope["MessageAttributes"][name] = attribute.in_envelope();
    }
    record.headers.retain(|header| header.name.starts_with(SYSTEM_PREFIX));
    record.value = Some(envelope.to_string().into());
    delivery
}
