//! The attributes and tags of a queue. The configuration of its topic has them as `sqs.NAME`.
//!
//! Two attributes take effect through settings of the queue: `MessageRetentionPeriod` through its
//! time to live, and `maxReceiveCount` through its limit of attempts. An operator can change these
//! settings directly, so responses report them, and not the stored text.

use std::collections::{BTreeMap, HashMap};

use quipu_api::access::dead_letter_queue_in;
use quipu_api::queue::sqs::{RETENTION_SECONDS_DEFAULT, ttl_ms_for};
use quipu_api::topic_settings::{LAST_MOVE_TASK, SQS_PREFIX as PREFIX};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Topic;
use quipu_engine::group::UNLIMITED_FAILURES;
use quipu_engine::partition::FAILURES_MAX;
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use serde::Deserialize;
use serde_json::json;

use super::model::QUEUE;
use crate::aws::error::{Fault, FaultKind};
use crate::aws::model::unsupported;
use crate::aws::{Caller, FIFO, name_in_arn};

/// The key that a topic has if a client of SQS has created it, and which is deleted with its queue.
/// Its value is the time, in seconds since 1970.
pub(super) const CREATED: &str = "sqs.CreatedTimestamp";
/// The key with the time of the last `SetQueueAttributes`.
pub(super) const MODIFIED: &str = "sqs.LastModifiedTimestamp";
const TAG_PREFIX: &str = "sqs.tag.";
const RECEIVE_COUNT_MAX: u32 = 1_000;
const TAGS_MAX: usize = 50;
const TAG_BYTES_MAX: usize = 256;

const RETENTION: &str = "MessageRetentionPeriod";
const REDRIVE_POLICY: &str = "RedrivePolicy";
const ENCRYPTION: &str = "SqsManagedSseEnabled";
const FIFO_QUEUE: &str = "FifoQueue";
/// The attributes that are numbers, with their defaults.
const NUMBERS: [(&str, u64); 5] = [
    ("DelaySeconds", 0),
    ("MaximumMessageSize", 1 << 20),
    (RETENTION, RETENTION_SECONDS_DEFAULT),
    ("ReceiveMessageWaitTimeSeconds", 0),
    ("VisibilityTimeout", 30),
];
/// The attributes that only FIFO queues have, with their defaults.
const OF_FIFO: [(&str, &str); 4] = [
    (FIFO_QUEUE, "true"),
    ("ContentBasedDeduplication", "false"),
    ("DeduplicationScope", "queue"),
    ("FifoThroughputLimit", "perQueue"),
];

/// A policy for dead letters.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RedrivePolicy {
    dead_letter_target_arn: String,
    /// Clients send it as a number or as text.
    max_receive_count: serde_json::Value,
}

impl RedrivePolicy {
    /// Parses the attribute. An empty one means that there is no policy.
    fn parse(text: &str) -> Result<Option<Self>, Fault> {
        let invalid = || {
            let expected = r#"{"deadLetterTargetArn": "arn:…:NAME", "maxReceiveCount": 1 to 1000}"#;
            Fault::attribute(REDRIVE_POLICY, text, expected)
        };
        if text.is_empty() {
            return Ok(None);
        }
        let policy: Self = serde_json::from_str(text).map_err(|_| invalid())?;
        let is_valid = policy.attempts().is_some() && !policy.target().is_empty();
        if is_valid { Ok(Some(policy)) } else { Err(invalid()) }
    }

    fn attempts(&self) -> Option<u32> {
        let count = match &self.max_receive_count {
            serde_json::Value::String(text) => text.parse().ok()?,
            other => other.as_u64()?,
        };
        u32::try_from(count).ok().filter(|count| (1..=RECEIVE_COUNT_MAX).contains(count))
    }

    /// Returns the attribute with this `maxReceiveCount`.
    fn to_text(&self, attempts: u32) -> String {
        json!({"deadLetterTargetArn": self.dead_letter_target_arn, "maxReceiveCount": attempts})
            .to_string()
    }

    /// Returns the name of the dead-letter queue.
    fn target(&self) -> &str {
        name_in_arn(&self.dead_letter_target_arn)
    }
}

/// Attributes that a client sets, after they were checked.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The keys and values for the configuration of the topic.
    pub(super) set: HashMap<String, String>,
    /// The keys that return to their defaults.
    pub(super) reset: Vec<String>,
    /// The number of failures that make a message a dead letter, if it changes.
    pub(super) max_attempts: Option<u32>,
    /// The time to live of the queue, if the request has a `MessageRetentionPeriod`.
    pub(super) ttl_ms: Option<u64>,
    /// The queue that will show the dead letters, if it changes.
    pub(super) dead_letter_queue: Option<String>,
}

impl Changes {
    /// # Errors
    /// An attribute is unknown, not supported or has an invalid value.
    pub(super) fn of(
        caller: &Caller,
        attributes: BTreeMap<String, String>,
        is_fifo: bool,
    ) -> Result<Self, Fault> {
        let mut changes = Self::default();
        for (name, mut value) in attributes {
            QUEUE.check(&name, &mut value)?;
            check_fifo(&name, &value, is_fifo)?;
            match name.as_str() {
                REDRIVE_POLICY => {
                    let policy = RedrivePolicy::parse(&value)?;
                    let attempts = policy.as_ref().and_then(RedrivePolicy::attempts);
                    changes.max_attempts = Some(attempts.unwrap_or(UNLIMITED_FAILURES));
                    if let (Some(policy), Some(attempts)) = (policy, attempts) {
                        changes.dead_letter_queue = Some(policy.target().to_owned());
                        value = policy.to_text(attempts);
                    }
                }
                // DURABILITY: a node of version 0.1 would raise the period without raising the time
                // to live. So the period is only stored while the cluster can have such a node.
                RETENTION if caller.is_strict() => {
                    changes.ttl_ms = value.parse().ok().map(ttl_ms_for);
                }
                ENCRYPTION if value == "true" && caller.is_strict() && !is_encrypted(caller) => {
                    let reason = "the nodes do not encrypt their files; encrypt the disks and the \
                                  bucket, and then set the server setting encrypted_at_rest=true";
                    return Err(unsupported("SqsManagedSseEnabled=true", reason));
                }
                _ => {}
            }
            let key = format!("{PREFIX}{name}");
            if value.is_empty() {
                changes.reset.push(key);
            } else {
                changes.set.insert(key, value);
            }
        }
        Ok(changes)
    }

    /// Returns true if an existing queue or topic has all these values already.
    ///
    /// A stored value counts even if it is not in effect, because many programs repeat their
    /// `CreateQueue` at each start.
    pub(super) fn are_applied(&self, caller: &Caller, state: &State, queue: &str) -> bool {
        let settings = Settings(state.topic_named(queue));
        let reported = in_effect(caller, state, queue);
        self.set.iter().all(|(key, value)| {
            let name = &key[PREFIX.len()..];
            let stored = settings.get(key);
            let is_off = value == "false" && stored.is_none();
            is_off || stored == Some(value.as_str()) || reported.get(name) == Some(value)
        })
    }
}

/// Checks that an attribute fits the kind of its queue.
fn check_fifo(name: &str, value: &str, is_fifo: bool) -> Result<(), Fault> {
    if is_fifo && name == FIFO_QUEUE && value != "true" {
        return Err(Fault::attribute(name, value, "true"));
    }
    // A standard queue accepts an attribute of FIFO queues if the attribute is switched off.
    if !is_fifo && value != "false" && OF_FIFO.iter().any(|(other, _)| *other == name) {
        return Err(Fault::attribute(name, value, "a queue whose name ends in .fifo"));
    }
    Ok(())
}

fn is_encrypted(caller: &Caller) -> bool {
    caller.user.gate().limits().is_encrypted_at_rest
}

/// Returns the attributes of a queue that are in effect, without its ARN and its counts.
pub(super) fn in_effect(caller: &Caller, state: &State, name: &str) -> BTreeMap<String, String> {
    let settings = Settings(state.topic_named(name));
    let queue = state.groups().named(name).map(|queue| queue.settings());
    let mut attributes = BTreeMap::new();
    let mut set = |name: &str, value: String| attributes.insert(name.to_owned(), value);
    for (name, default) in NUMBERS {
        set(name, default.to_string());
    }
    if name.ends_with(FIFO) && queue.is_some_and(|queue| queue.is_keyed) {
        for (name, default) in OF_FIFO {
            set(name, default.to_owned());
        }
    }
    set(ENCRYPTION, is_encrypted(caller).to_string());
    if let Some(created) = settings.get(CREATED) {
        set(&MODIFIED[PREFIX.len()..], created.to_owned());
    }
    for (name, value) in settings.stored() {
        set(name, value.to_owned());
    }
    if let Some(queue) = queue
        && let Some(Ok(Some(policy))) = settings.get(REDRIVE_POLICY_KEY).map(RedrivePolicy::parse)
    {
        let attempts = if queue.failures_max == 0 { FAILURES_MAX } else { queue.failures_max };
        set(REDRIVE_POLICY, policy.to_text(attempts));
    }
    if caller.is_strict() {
        let seconds = match queue.map_or(0, |queue| queue.ttl_ms) {
            0 => RETENTION_SECONDS_DEFAULT,
            ttl_ms => ttl_ms.div_ceil(1_000),
        };
        set(RETENTION, seconds.to_string());
        if !is_encrypted(caller) {
            set(ENCRYPTION, false.to_string());
        }
    }
    attributes
}

/// Returns the keys and values of tags. `before` has the current tags of the queue.
pub(super) fn tags(
    tags: BTreeMap<String, String>,
    before: &BTreeMap<String, String>,
) -> Result<HashMap<String, String>, Fault> {
    let has_invalid_tag = tags.iter().any(|(name, value)| {
        name.is_empty() || name.len() > TAG_BYTES_MAX || value.len() > TAG_BYTES_MAX
    });
    let kept = before.keys().filter(|name| !tags.contains_key(*name)).count();
    if tags.len() + kept > TAGS_MAX || has_invalid_tag {
        let message = format!(
            "a queue can have {TAGS_MAX} tags, whose names and values have at most \
             {TAG_BYTES_MAX} bytes"
        );
        return Err(Fault::new(FaultKind::InvalidParameterValue, message));
    }
    Ok(tags.into_iter().map(|(name, value)| (tag_key(&name), value)).collect())
}

pub(super) fn tag_key(name: &str) -> String {
    format!("{TAG_PREFIX}{name}")
}

/// The attributes and tags of a queue, as the metadata has them. `None` if there is no topic of its
/// name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings<'a>(pub(super) Option<&'a Topic>);

impl Settings<'_> {
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0?.settings.get(key).map(String::as_str)
    }

    /// Returns an attribute that is a number.
    ///
    /// # Panics
    /// If there is no such attribute.
    pub(super) fn number(&self, name: &str) -> u64 {
        let number = NUMBERS.into_iter().find(|(other, _)| *other == name);
        let (_, default) = number.expect("the attribute exists");
        let set = self.get(&format!("{PREFIX}{name}")).and_then(|value| value.parse().ok());
        set.unwrap_or(default)
    }

    pub(super) fn is(&self, name: &str) -> bool {
        self.has(name, "true")
    }

    pub(super) fn has(&self, name: &str, value: &str) -> bool {
        self.get(&format!("{PREFIX}{name}")) == Some(value)
    }

    /// Returns the names and values of the stored attributes.
    fn stored(&self) -> impl Iterator<Item = (&str, &str)> {
        let config = self.0.into_iter().flat_map(|topic| &topic.settings);
        config
            .filter(|(key, _)| !key.starts_with(TAG_PREFIX) && *key != LAST_MOVE_TASK)
            .filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.as_str())))
    }

    pub(super) fn tags(&self) -> BTreeMap<String, String> {
        let config = self.0.into_iter().flat_map(|topic| &topic.settings);
        let tag = |(key, value): (&String, &String)| {
            Some((key.strip_prefix(TAG_PREFIX)?.to_owned(), value.clone()))
        };
        config.filter_map(tag).collect()
    }

    /// Returns the name of the queue that shows the dead letters of this one.
    pub(super) fn dead_letter_queue(&self) -> Option<String> {
        dead_letter_queue_in(self.get(REDRIVE_POLICY_KEY)?)
    }
}
