//! The queue behind a share group, and its settings under Kafka's names.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use jiff::SpanRelativeTo;
use jiff::fmt::temporal::SpanParser;
use quipu_api::Error;
use quipu_api::convert::check_group_name;
use quipu_api::gate::{Authorized, to};
use quipu_engine::cluster::Rejection;
use quipu_engine::group::Group;
use quipu_engine::partition::FAILURES_MAX;
use quipu_protocol::proto::v1::offset_spec::Spec;
use quipu_protocol::proto::v1::{self as api, LogBoundary};
use quipu_protocol::types::now_ms;

use super::call_to_leaders;
use crate::client::Client;
use crate::error::{GROUP_ID_NOT_FOUND, INVALID_CONFIG, INVALID_GROUP_ID, Refusal};

const OFFSET_RESET: &str = "share.auto.offset.reset";
const ATTEMPTS: &str = "share.delivery.count.limit";
const LEASE: &str = "share.record.lock.duration.ms";
pub(super) const HEARTBEAT_INTERVAL: Number =
    Number { name: "share.heartbeat.interval.ms", default: 2_000, allowed: 100..=15_000 };
pub(super) const SESSION_TIMEOUT: Number =
    Number { name: "share.session.timeout.ms", default: 45_000, allowed: 20_000..=3_600_000 };
/// Kafka's default for [`ATTEMPTS`].
const ATTEMPTS_DEFAULT: u32 = 5;
const ISOLATION: &str = "share.isolation.level";

/// A setting whose value is a number.
pub(super) struct Number {
    name: &'static str,
    default: u64,
    allowed: RangeInclusive<u64>,
}

impl Number {
    /// Returns the value of the setting for a queue, or the default.
    pub(super) fn of(&self, queue: &Group) -> u64 {
        let stored = queue.settings().kafka_settings.get(self.name);
        stored.and_then(|value| value.parse().ok()).unwrap_or(self.default)
    }
}

/// Finds the queue of a share group in the newest metadata.
pub(super) async fn find(
    client: &Client,
    allowed: &Authorized<impl to::OnGroup>,
) -> Result<Arc<Group>, Refusal> {
    let name = allowed.name();
    check_group_name(name).map_err(|error| Refusal::new(INVALID_GROUP_ID, error.to_string()))?;
    let found = allowed.find().await;
    let (_, group) = found.map_err(|error| client.group_refusal(&error))?;
    if !group.mode().is_queue() {
        let text = format!(
            "group {name:?} is a consumer group, so it cannot be a share group; use another name"
        );
        return Err(Refusal::new(GROUP_ID_NOT_FOUND, text));
    }
    Ok(group)
}

/// Like [`find`], but first creates a queue without topics if no group has the name.
pub(super) async fn find_or_create(
    client: &Client,
    allowed: &Authorized<to::UseGroup>,
) -> Result<Arc<Group>, Refusal> {
    let name = allowed.name();
    if check_group_name(name).is_ok() && allowed.state().groups().named(name).is_none() {
        match allowed.create_share_group(ATTEMPTS_DEFAULT).await {
            // Another member was faster.
            Ok(()) | Err(Error::Metadata(Rejection::GroupExists(_))) => {}
            Err(error) => return Err(client.group_refusal(&error)),
        }
    }
    find(client, allowed).await
}

/// Adds a topic to a queue, unless the queue reads the topic already.
pub(super) async fn add_topic(client: &Client, queue: &Group, topic: &str) -> Result<(), Refusal> {
    if queue.entry_for(topic).is_some() {
        return Ok(());
    }
    let start =
        queue.settings().kafka_settings.get(OFFSET_RESET).and_then(|value| parse_start(value));
    // DURABILITY: the topic would delete the records that it has kept for its first reader.
    let mut is_first = false;
    if let Some(allowed) = client.caller.try_authorize::<to::UseGroup>(&queue.name)
        && let state = allowed.state()
        && let Some(topic) = state.topic_named(topic)
    {
        let found = allowed.unclaimed_partitions(&state, queue, topic, call_to_leaders(0)).await;
        is_first = !found.map_err(|error| client.group_refusal(&error))?.is_empty();
    }
    let default = if is_first { LogBoundary::Earliest } else { LogBoundary::Latest };
    let spec = Some(start.unwrap_or(Spec::Boundary(default.into())));
    let request = api::SubscribeRequest {
        group: queue.name.clone(),
        topic: topic.to_owned(),
        start: Some(api::OffsetSpec { spec, allow_future_time: true }),
        ..Default::default()
    };
    let added = client.caller.call(request, call_to_leaders(0)).await;
    added.map(drop).map_err(|error| client.group_refusal(&error))
}

/// Returns the duration of a lease in the share group `name`, in milliseconds.
pub(super) fn lease_ms(client: &Client, name: &str) -> u64 {
    let Some(allowed) = client.caller.try_authorize::<to::UseGroup>(name) else {
        return default_lease_ms(client);
    };
    let state = allowed.state();
    let stored =
        state.groups().named(name).and_then(|queue| queue.settings().kafka_settings.get(LEASE));
    stored.and_then(|value| value.parse().ok()).unwrap_or(default_lease_ms(client))
}

fn default_lease_ms(client: &Client) -> u64 {
    client.server.config.share_lease.as_millis() as u64
}

/// Returns the settings of a group: each name, its value, and true if the value is not the default.
pub(crate) async fn settings(
    client: &Client,
    name: &str,
) -> Result<Vec<(&'static str, String, bool)>, Error> {
    let state = client.caller.authorize::<to::DescribeGroup>(name).await?.newest_state().await?;
    let queue = state.groups().named(name).filter(|group| group.mode().is_queue());
    let attempts = match queue.map(|queue| queue.settings().failures_max) {
        None => ATTEMPTS_DEFAULT,
        Some(0) => FAILURES_MAX,
        Some(attempts) => attempts,
    };
    let is_set = queue.is_some_and(|queue| queue.settings().kafka_settings.contains_key(ATTEMPTS));
    let mut shown = vec![(ATTEMPTS, attempts.to_string(), is_set || attempts != ATTEMPTS_DEFAULT)];
    for (name, default) in [
        (OFFSET_RESET, "latest".to_owned()),
        (ISOLATION, "read_committed".to_owned()),
        (LEASE, default_lease_ms(client).to_string()),
        (HEARTBEAT_INTERVAL.name, HEARTBEAT_INTERVAL.default.to_string()),
        (SESSION_TIMEOUT.name, SESSION_TIMEOUT.default.to_string()),
    ] {
        let stored = queue.and_then(|queue| queue.settings().kafka_settings.get(name));
        shown.push((name, stored.cloned().unwrap_or(default), stored.is_some()));
    }
    Ok(shown)
}

/// Changes the settings of a group. A value of `None` restores the default. Tools do this before
/// the first member joins, so this can create the queue.
pub(crate) async fn alter_settings(
    client: &Client,
    name: &str,
    changes: Vec<(String, Option<String>)>,
    validate_only: bool,
) -> Result<(), Refusal> {
    let allowed = client
        .caller
        .authorize::<to::UseGroup>(name)
        .await
        .map_err(|error| client.refusal(&error))?;
    let mut kafka_settings = BTreeMap::new();
    let mut failures_max = None;
    for (key, value) in changes {
        check_setting(&key, value.as_deref())?;
        if key == ATTEMPTS {
            failures_max = Some(
                value.as_ref().and_then(|value| value.parse().ok()).unwrap_or(ATTEMPTS_DEFAULT),
            );
        }
        kafka_settings.insert(key, value.unwrap_or_default());
    }
    if validate_only || kafka_settings.is_empty() {
        return Ok(());
    }
    let id = find_or_create(client, &allowed).await?.id;
    let altered = allowed.alter_share_group(id, failures_max, kafka_settings).await;
    altered.map_err(|error| client.refusal(&error))
}

/// Fails unless Quipu supports a setting with this value. `None` stands for the default.
fn check_setting(key: &str, value: Option<&str>) -> Result<(), Refusal> {
    let refuse =
        |expected: &str| Err(Refusal::new(INVALID_CONFIG, format!("{key} must be {expected}")));
    let allowed = match key {
        OFFSET_RESET if value.is_some_and(|value| parse_start(value).is_none()) => {
            return refuse("latest, earliest, or like by_duration:PT12H");
        }
        ISOLATION if value.is_some_and(|value| value != "read_committed") => {
            return refuse("read_committed, because workers get only committed records");
        }
        OFFSET_RESET | ISOLATION => return Ok(()),
        ATTEMPTS => 1..=1_000,
        LEASE => 1_000..=12 * 60 * 60 * 1_000,
        _ if key == HEARTBEAT_INTERVAL.name => HEARTBEAT_INTERVAL.allowed,
        _ if key == SESSION_TIMEOUT.name => SESSION_TIMEOUT.allowed,
        _ if key.starts_with("consumer.") || key.starts_with("streams.") => {
            return refuse(
                "unset: only share groups have settings; `quipu group create --session-timeout` \
                 sets the session timeout of a consumer group",
            );
        }
        _ if key.starts_with("errors.deadletterqueue.") => {
            return refuse("unset: dead letters stay in the queue, see `quipu queue dead-letters`");
        }
        _ => {
            return refuse(
                "a setting that `kafka-configs.sh --describe --all` shows for the group",
            );
        }
    };
    let Some(value) = value else { return Ok(()) };
    match value.parse::<u64>() {
        Ok(number) if allowed.contains(&number) => Ok(()),
        _ => refuse(&format!("{} to {}", allowed.start(), allowed.end())),
    }
}

/// Parses a value of [`OFFSET_RESET`].
fn parse_start(value: &str) -> Option<Spec> {
    match value {
        "earliest" => Some(Spec::Boundary(LogBoundary::Earliest.into())),
        "latest" => Some(Spec::Boundary(LogBoundary::Latest.into())),
        _ => {
            let age_ms = parse_duration_ms(value.strip_prefix("by_duration:")?)?;
            Some(Spec::EventTimeMs(now_ms().saturating_sub(age_ms).max(0)))
        }
    }
}

/// Parses a duration of ISO 8601, like `P1DT12H`. A day has 24 hours, and months are refused.
fn parse_duration_ms(text: &str) -> Option<i64> {
    let span = SpanParser::new().parse_span(text).ok().filter(|span| !span.is_negative())?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    i64::try_from(duration.as_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_the_form_of_iso_8601() {
        assert_eq!(parse_duration_ms("P1DT1H1M1S"), Some(90_061_000));
        assert_eq!(parse_duration_ms("PT5M"), Some(300_000));
        assert_eq!(parse_duration_ms("pt1.5s"), Some(1_500));
        for invalid in ["-PT1S", "", "P", "PT", "P5M", "PT-1S", "PT1S1H", "1h"] {
            assert_eq!(parse_duration_ms(invalid), None, "{invalid}");
        }
    }
}
