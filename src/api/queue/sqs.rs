//! The attributes of SQS that a queue applies for the workers of all protocols. No I/O.
//!
//! They are settings of the topic that has the name of the queue. `web/aws` validates them.

use quipu_engine::cluster::State;
use quipu_engine::group::{Group, UNLIMITED_FAILURES};
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use quipu_protocol::types::Level;

/// The key of the `MessageRetentionPeriod`, in seconds.
pub const RETENTION_KEY: &str = "sqs.MessageRetentionPeriod";
/// Amazon's default period: four days.
pub const RETENTION_SECONDS_DEFAULT: u64 = 345_600;
const DELAY_KEY: &str = "sqs.DelaySeconds";
/// The key that marks the subscriptions of SNS clients.
const TOPIC_ARN_KEY: &str = "sns.TopicArn";

/// Returns the time to live that enforces a `MessageRetentionPeriod`, or 0 for no limit.
///
/// DURABILITY: Terraform and NServiceBus send the default period unless their user chooses another
/// one. So that value does not show that anybody wants to lose messages.
pub fn ttl_ms_for(retention_seconds: u64) -> u64 {
    if retention_seconds == RETENTION_SECONDS_DEFAULT {
        return 0;
    }
    retention_seconds.saturating_mul(1_000)
}

/// Returns the time to live that the stored `MessageRetentionPeriod` of a queue requests, or 0.
/// The period is in effect only if the queue has this time to live: version 0.1 only stored it.
pub fn requested_ttl_ms(state: &State, queue: &Group) -> u64 {
    seconds(state, queue, RETENTION_KEY).map_or(0, ttl_ms_for)
}

/// Returns the time for which a queue delays every record of a topic.
///
/// `SendMessage` stores the `DelaySeconds` of a queue in each record. The records of an SNS topic
/// belong to many queues, so each queue adds its own delay when it reads them.
pub(super) fn delay_ms(state: &State, queue: &Group, topic: &str) -> u64 {
    if !queue.subscription(topic).is_some_and(|found| found.config.contains_key(TOPIC_ARN_KEY)) {
        return 0;
    }
    seconds(state, queue, DELAY_KEY).unwrap_or(0).saturating_mul(1_000)
}

/// Returns true if a record is due as soon as its lease ends, as after a visibility timeout.
///
/// The backoff keeps records from using up their attempts during an outage. An SQS queue needs
/// none, because its `RedrivePolicy` has chosen the number of attempts, or there is no limit.
pub(super) fn skips_backoff(state: &State, queue: &Group) -> bool {
    if state.level() < Level::SECOND || queue.settings().declaration.is_some() {
        return false;
    }
    queue.settings().failures_max == UNLIMITED_FAILURES
        || setting(state, queue, REDRIVE_POLICY_KEY).is_some()
}

fn seconds(state: &State, queue: &Group, key: &str) -> Option<u64> {
    setting(state, queue, key)?.parse().ok()
}

fn setting<'a>(state: &'a State, queue: &Group, key: &str) -> Option<&'a String> {
    state.topic_named(&queue.name)?.settings.get(key)
}
