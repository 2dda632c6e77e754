//! Checks the settings of a webhook, and describes them without their secrets.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quipu_engine::group::Push;
use quipu_protocol::proto::v1 as api;

use crate::api::endpoint::Endpoint;
use crate::api::{Context, Error};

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
    request: api::Push,
    known: Option<&Push>,
) -> Result<Push, Error> {
    let default = Push { concurrency: CONCURRENCY, timeout_ms: TIMEOUT_MS, ..Push::default() };
    let mut push = known.cloned().unwrap_or(default);
    match request.concurrency {
        0 => {}
        1..=256 => push.concurrency = request.concurrency,
        _ => return Err(Error::field("push.concurrency", "at most 256")),
    }
    match request.timeout_ms {
        0 => {}
        1_000..=300_000 => push.timeout_ms = request.timeout_ms,
        _ => return Err(Error::field("push.timeout_ms", "1 second to 5 minutes")),
    }
    if request.url.is_some() || push.url.is_empty() {
        let missing = || Error::field("push.url", "set (--push), because there is no webhook yet");
        push.url = request.url.ok_or_else(missing)?;
        let endpoint = Endpoint::parse(&push.url)?;
        if let Err(error) = endpoint.resolve(&context.limits().push_allow).await {
            return Err(Error::Precondition(format!(
                "cannot push to {}: {error}",
                endpoint.authority
            )));
        }
    }
    if !request.secrets.is_empty() || push.secrets.is_empty() {
        let keys: Option<Vec<_>> = request.secrets.iter().map(|secret| key_of(secret)).collect();
        let expected = "one or two secrets, each `whsec_` and 24 to 64 bytes in base64";
        push.secrets = keys
            .filter(|keys| matches!(keys.len(), 1 | 2))
            .ok_or_else(|| Error::field("push.secrets", expected))?;
    }
    Ok(push)
}

fn key_of(secret: &str) -> Option<Vec<u8>> {
    let key = STANDARD.decode(secret.strip_prefix("whsec_")?).ok()?;
    (24..=64).contains(&key.len()).then_some(key)
}

/// Describes a webhook for any user.
pub(super) fn summary(push: &Push) -> api::PushSummary {
    api::PushSummary {
        host: Endpoint::parse(&push.url).map(|endpoint| endpoint.authority).unwrap_or_default(),
        secret_count: push.secrets.len() as u32,
        concurrency: push.concurrency,
        timeout_ms: push.timeout_ms,
    }
}
