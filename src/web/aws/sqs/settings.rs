//! The attributes and tags of a queue. Quipu lacks some of them. The configuration of the topic has
//! these as `sqs.NAME`.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use quipu_api::access::dead_letter_queue_in;
use quipu_api::topic_settings::{LAST_MOVE_TASK, SQS_PREFIX as PREFIX};
use quipu_engine::cluster::command::Topic;
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use serde::Deserialize;
use serde_json::json;

use crate::aws::error::{Fault, FaultKind};
use crate::aws::{POLICY, check_policy, name_in_arn};

/// The key that a topic has if a client of SQS has created it, and which is deleted with its queue.
/// Its value is the time, in seconds since 1970.
pub(super) const CREATED: &str = "sqs.CreatedTimestamp";
const TAG_PREFIX: &str = "sqs.tag.";
/// Number of failures that make a message a dead letter, in a queue without a policy for them.
const ATTEMPTS_DEFAULT: u32 = 1_000;
const TAGS_MAX: usize = 50;
const TAG_BYTES_MAX: usize = 256;

/// An attribute that is a number.
struct Number {
    name: &'static str,
    default: u64,
    allowed: RangeInclusive<u64>,
}

const NUMBERS: [Number; 5] = [
    Number { name: "DelaySeconds", default: 0, allowed: 0..=900 },
    Number { name: "MaximumMessageSize", default: 1 << 20, allowed: 1_024..=1 << 20 },
    // Has no effect: messages stay until they are finished.
    Number { name: "MessageRetentionPeriod", default: 345_600, allowed: 60..=1_209_600 },
    Number { name: "ReceiveMessageWaitTimeSeconds", default: 0, allowed: 0..=20 },
    Number { name: "VisibilityTimeout", default: 30, allowed: 0..=43_200 },
];
/// The attributes of FIFO queues, with their values. The first one is the default.
const FIFO: [(&str, &[&str]); 4] = [
    ("FifoQueue", &["true"]),
    ("ContentBasedDeduplication", &["false", "true"]),
    ("DeduplicationScope", &["queue", "messageGroup"]),
    ("FifoThroughputLimit", &["perQueue", "perMessageGroupId"]),
];
const REDRIVE_POLICY: &str = "RedrivePolicy";
/// Has no effect: Quipu leaves the encryption of its files to the disks. Amazon's default is
/// `true`, so many templates have it.
const ENCRYPTION: &str = "SqsManagedSseEnabled";
/// Attributes for which Quipu has other means.
const UNSUPPORTED: [(&str, &str); 2] = [
    ("KmsMasterKeyId", "encrypt the disks of the nodes"),
    ("RedriveAllowPolicy", "`quipu user grant`"),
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
        u32::try_from(count).ok().filter(|count| (1..=ATTEMPTS_DEFAULT).contains(count))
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
    /// The queue that will show the dead letters, if it changes.
    pub(super) dead_letter_queue: Option<String>,
}

impl Changes {
    /// # Errors
    /// An attribute is unknown, not supported or has an invalid value.
    pub(super) fn of(attributes: BTreeMap<String, String>, is_fifo: bool) -> Result<Self, Fault> {
        let mut changes = Self::default();
        for (name, mut value) in attributes {
            if let Some((_, instead)) = UNSUPPORTED.iter().find(|(other, _)| *other == name) {
                if value.is_empty() || value == "false" {
                    continue;
                }
                let message = format!("the attribute {name} is not supported: {instead}");
                return Err(Fault::new(FaultKind::UnsupportedOperation, message));
            }
            if name == REDRIVE_POLICY {
                let policy = RedrivePolicy::parse(&value)?;
                let attempts = policy.as_ref().and_then(RedrivePolicy::attempts);
                changes.max_attempts = Some(attempts.unwrap_or(ATTEMPTS_DEFAULT));
                if let (Some(policy), Some(attempts)) = (policy, attempts) {
                    changes.dead_letter_queue = Some(policy.target().to_owned());
                    let arn = policy.dead_letter_target_arn;
                    value = json!({"deadLetterTargetArn": arn, "maxReceiveCount": attempts})
                        .to_string();
                }
            } else {
                check(&name, &value, is_fifo)?;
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

    /// Returns the number of failures that make a message a dead letter in a new queue.
    pub(super) fn max_attempts_or_default(&self) -> u32 {
        self.max_attempts.unwrap_or(ATTEMPTS_DEFAULT)
    }
}

/// Checks the name and the value of an attribute that a client sets, other than `RedrivePolicy`.
fn check(name: &str, value: &str, is_fifo: bool) -> Result<(), Fault> {
    if let Some(number) = NUMBERS.iter().find(|number| number.name == name) {
        let allowed = &number.allowed;
        if value.parse::<u64>().is_ok_and(|value| allowed.contains(&value)) {
            return Ok(());
        }
        let expected = format!("{} to {}", allowed.start(), allowed.end());
        return Err(Fault::attribute(name, value, &expected));
    }
    if name == POLICY {
        return check_policy(value);
    }
    if name == ENCRYPTION {
        let is_valid = matches!(value, "true" | "false");
        return if is_valid { Ok(()) } else { Err(Fault::attribute(name, value, "true or false")) };
    }
    match FIFO.iter().find(|(other, _)| *other == name) {
        Some((_, allowed)) if is_fifo && allowed.contains(&value) => Ok(()),
        Some((_, allowed)) if is_fifo => Err(Fault::attribute(name, value, &allowed.join(" or "))),
        // A standard queue accepts an attribute of FIFO queues if the attribute is switched off.
        Some(_) if value == "false" => Ok(()),
        Some(_) => Err(Fault::attribute(name, value, "a queue whose name ends in .fifo")),
        None => Err(unknown(name)),
    }
}

fn unknown(name: &str) -> Fault {
    let message = format!("the attribute {name:?} does not exist");
    Fault::new(FaultKind::InvalidAttributeName, message)
}

/// Checks the names of attributes that a client reads. It cannot set the attributes in `others`.
pub(super) fn check_names(names: &[String], others: &[&str]) -> Result<(), Fault> {
    let numbers = NUMBERS.iter().map(|number| number.name);
    let lists = FIFO.iter().map(|(name, _)| *name).chain(UNSUPPORTED.iter().map(|(name, _)| *name));
    let known: Vec<_> = numbers.chain(lists).chain([REDRIVE_POLICY, ENCRYPTION, POLICY]).collect();
    for name in names {
        if !known.contains(&name.as_str()) && !others.contains(&name.as_str()) {
            return Err(unknown(name));
        }
    }
    Ok(())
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
        let number = NUMBERS.iter().find(|number| number.name == name);
        let default = number.expect("the attribute exists").default;
        let set = self.get(&format!("{PREFIX}{name}")).and_then(|value| value.parse().ok());
        set.unwrap_or(default)
    }

    pub(super) fn is(&self, name: &str) -> bool {
        self.has(name, "true")
    }

    pub(super) fn has(&self, name: &str, value: &str) -> bool {
        self.get(&format!("{PREFIX}{name}")) == Some(value)
    }

    /// Returns true if all values are set already, or are the defaults.
    pub(super) fn include(&self, set: &HashMap<String, String>) -> bool {
        let shown = self.shown();
        let is_set =
            |(key, value): (&String, &String)| shown.get(&key[PREFIX.len()..]) == Some(value);
        set.iter().all(is_set)
    }

    /// Returns the attributes that clients can set.
    pub(super) fn shown(&self) -> BTreeMap<String, String> {
        let numbers = NUMBERS.iter().map(|number| (number.name, number.default.to_string()));
        let defaults = numbers.chain([(ENCRYPTION, false.to_string())]);
        let mut shown: BTreeMap<String, String> =
            defaults.map(|(name, value)| (name.to_owned(), value)).collect();
        let config = self.0.into_iter().flat_map(|topic| &topic.settings);
        for (key, value) in
            config.filter(|(key, _)| !key.starts_with(TAG_PREFIX) && *key != LAST_MOVE_TASK)
        {
            if let Some(name) = key.strip_prefix(PREFIX) {
                shown.insert(name.to_owned(), value.clone());
            }
        }
        shown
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
