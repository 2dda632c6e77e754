//! The options that `quipu queue create` and `quipu queue alter` share.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::builder::BoolishValueParser;
use quipu_protocol::proto::v1::{DeadLetterRoute, Group, MaxLength, Webhook};
use quipu_protocol::types::input::{read_text, unquoted};
use quipu_protocol::types::parse_duration;

use crate::completions;
use crate::group::milliseconds;

#[derive(Debug, Default, PartialEq, clap::Args)]
pub(super) struct QueueSettings {
    /// Failures after which a record becomes a dead letter [default: 20]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) max_attempts: Option<u32>,
    /// Drop records older than this instead of delivering them; 0 for never [default: 0]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) ttl: Option<Duration>,
    /// Open the circuit breaker after N failed records in a row; 0 for never [default: 10 with
    /// --webhook, otherwise 0]
    #[arg(long, value_name = "N")]
    pub(super) breaker: Option<u32>,
    /// Drop the oldest records while more than N wait in a partition; 0 for no limit [default: 0]
    #[arg(long, value_name = "N")]
    max_length: Option<u64>,
    /// With --max-length: reject new records instead of dropping old ones
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
        value_parser = BoolishValueParser::new(), default_missing_value = "true",
        requires = "max_length")]
    reject_new: Option<bool>,
    /// Redeliver returned records before any new ones [default: alternate between the two]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
        value_parser = BoolishValueParser::new(), default_missing_value = "true")]
    pub(super) returned_first: Option<bool>,
    /// Publish dead letters and expired or dropped records to this exchange; '' removes the
    /// route, and a queue that was declared with AMQP then discards rejected messages
    #[arg(long, value_name = "EXCHANGE", add = completions::exchanges())]
    dead_letter_exchange: Option<String>,
    /// Routing key for --dead-letter-exchange [default: the key of each record, or else the name
    /// of the queue]
    #[arg(long, value_name = "KEY", requires = "dead_letter_exchange")]
    dead_letter_key: Option<String>,
    /// Send each record to this webhook; '' removes the webhook
    #[arg(long, value_name = "URL")]
    webhook: Option<String>,
    /// File containing the signing secret; give two during a rotation [default for a new webhook: a
    /// random secret]
    #[arg(long = "secret", value_name = "FILE")]
    secrets: Vec<PathBuf>,
    /// Maximum number of concurrent webhook requests [default: 8]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    webhook_concurrency: Option<u32>,
    /// Timeout for a webhook request, 1s to 5m [default: 15s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    webhook_timeout: Option<Duration>,
}

impl QueueSettings {
    /// Returns true if the options have the URL of a webhook, but no secret.
    pub(super) fn lacks_secret(&self) -> bool {
        self.secrets.is_empty() && self.webhook.as_ref().is_some_and(|url| !url.is_empty())
    }

    /// Returns the maximum length for a request. An existing `queue` that rejects new records must
    /// not begin to drop old ones, unless the options say so.
    pub(super) fn max_length(&self, queue: Option<&Group>) -> Option<MaxLength> {
        let records = self.max_length?;
        let keeps_rejecting = records > 0 && queue.is_some_and(rejects_new);
        Some(MaxLength { records, reject_new: self.reject_new.unwrap_or(keeps_rejecting) })
    }

    pub(super) fn dead_letter_route(&self) -> Option<DeadLetterRoute> {
        let exchange = self.dead_letter_exchange.clone()?;
        Some(DeadLetterRoute { exchange, routing_key: self.dead_letter_key.clone() })
    }

    /// Returns the webhook for a request, unless no option concerns it.
    pub(super) fn webhook(&self, new_secret: Option<String>) -> anyhow::Result<Option<Webhook>> {
        let mut secrets = Vec::from_iter(new_secret);
        for file in &self.secrets {
            // A user may give the secret in place of the file, so the error does not repeat the
            // argument.
            let secret = read_text(file).context("cannot read the file that --secret names")?;
            secrets.push(unquoted(&secret).to_owned());
        }
        let timeout_ms = |timeout| u32::try_from(milliseconds(timeout).max(1)).unwrap_or(u32::MAX);
        let webhook = Webhook {
            url: self.webhook.clone(),
            secrets,
            concurrency: self.webhook_concurrency.unwrap_or(0),
            timeout_ms: self.webhook_timeout.map_or(0, timeout_ms),
        };
        Ok(Some(webhook).filter(|webhook| *webhook != Webhook::default()))
    }
}

/// Returns true if a queue rejects new records when it is full. An AMQP client can request that
/// before the queue has a maximum length.
fn rejects_new(queue: &Group) -> bool {
    if let Some(max) = queue.max_length {
        return max.reject_new;
    }
    let Some(declaration) = &queue.declaration else { return false };
    declaration.arguments.get("x-overflow").is_some_and(|value| value == "reject-publish")
}

/// Returns a random secret in the format of Standard Webhooks.
pub(super) fn new_secret() -> String {
    let mut key = [0; 33];
    aws_lc_rs::rand::fill(&mut key).expect("the system has random numbers");
    format!("whsec_{}", STANDARD.encode(key))
}
