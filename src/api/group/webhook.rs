//! Checks the settings of a webhook, and describes them without their secrets.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quipu_engine::group::Webhook;
use quipu_protocol::proto::v1 as api;

use crate::outbound::endpoint::Endpoint;
use crate::{Context, Error};

/// The default limit of the circuit breaker, for a queue with a webhook.
pub(super) const BREAKER_FAILURES: u32 = 10;
const CONCURRENCY: u32 = 8;
const TIMEOUT_MS: u32 = 15_000;

/// Returns the webhook of a request. Settings that the request lacks come from the `known` webhook.
///
/// # Errors
/// A setting is invalid, or this node may not call the URL.
pub(super) async fn checked(
    context: &Context,
    request: api::Webhook,
    known: Option<&Webhook>,
) -> Result<Webhook, Error> {
    let default =
        Webhook { concurrency: CONCURRENCY, timeout_ms: TIMEOUT_MS, ..Webhook::default() };
    let mut webhook = known.cloned().unwrap_or(default);
    match request.concurrency {
        0 => {}
        1..=256 => webhook.concurrency = request.concurrency,
        _ => return Err(Error::field("webhook.concurrency", "at most 256")),
    }
    match request.timeout_ms {
        0 => {}
        1_000..=300_000 => webhook.timeout_ms = request.timeout_ms,
        _ => return Err(Error::field("webhook.timeout_ms", "1 second to 5 minutes")),
    }
    if request.url.is_some() || webhook.url.is_empty() {
        let Some(url) = request.url else {
            let expected = "set (--webhook), because there is no webhook yet";
            return Err(Error::field("webhook.url", expected));
        };
        webhook.url = url;
        let endpoint = Endpoint::parse(&webhook.url)?;
        if let Err(error) = endpoint.resolve(&context.limits().webhook_allow).await {
            return Err(Error::Precondition(format!(
                "cannot call the webhook at {}: {error}",
                endpoint.authority
            )));
        }
    }
    if !request.secrets.is_empty() || webhook.secrets.is_empty() {
        let keys: Option<Vec<_>> = request.secrets.iter().map(|secret| key_of(secret)).collect();
        let expected = "one or two secrets, each `whsec_` and 24 to 64 bytes in base64";
        webhook.secrets = match keys {
            Some(keys) if matches!(keys.len(), 1 | 2) => keys,
            _ => return Err(Error::field("webhook.secrets", expected)),
        };
    }
    Ok(webhook)
}

/// Returns the signing key in a secret, or `None` if the secret is invalid.
fn key_of(secret: &str) -> Option<Vec<u8>> {
    let key = STANDARD.decode(secret.strip_prefix("whsec_")?).ok()?;
    (24..=64).contains(&key.len()).then_some(key)
}

/// Describes a webhook without its secrets. Of the URL, only the host and the port are shown.
pub(super) fn summary(webhook: &Webhook) -> api::WebhookSummary {
    api::WebhookSummary {
        host: Endpoint::parse(&webhook.url).map_or_default(|endpoint| endpoint.authority),
        secret_count: webhook.secrets.len() as u32,
        concurrency: webhook.concurrency,
        timeout_ms: webhook.timeout_ms,
    }
}
