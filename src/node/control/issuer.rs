//! Fetches the public keys of the OpenID Connect issuer.
//!
//! The node saves the keys in its data directory. So the issuer's tokens keep working while the issuer is down, also after
//! a restart of the node.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::api::Context;
use crate::api::access::Issuer;
use crate::api::endpoint::Endpoint;
use crate::api::http_client::Connector;

/// Time between two fetches. A key that the issuer withdraws works for this long.
const INTERVAL: Duration = Duration::from_secs(5 * 60);
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// Minimum time between two fetches. Any client can send tokens with unknown keys.
const PAUSE: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const SAVED_KEYS: &str = "oidc-keys.json";

/// Keeps the keys of the node's issuer current. Runs forever, unless the node has no issuer.
pub(crate) async fn follow_keys(context: Context, connector: Connector) {
    let Some(issuer) = context.issuer() else { return };
    let path = context.node().dir().root().join(SAVED_KEYS);
    let mut saved = tokio::fs::read(&path)
        .await
        .ok()
        .and_then(|text| serde_json::from_slice(&text).ok())
        .unwrap_or(Value::Null);
    // A missing or damaged file only means that logins wait for the first fetch.
    if saved["issuer"] == issuer.name() {
        let _ = issuer.set_keys(&saved);
    }
    loop {
        let fetched = timeout(FETCH_TIMEOUT, fetch(issuer, &connector)).await;
        let fetched =
            fetched.unwrap_or_else(|_| Err(format!("no response within {FETCH_TIMEOUT:?}")));
        let error = fetched.as_ref().err().cloned();
        if let Some(error) = error.as_ref().filter(|_| issuer.fetch_error() != error) {
            tracing::warn!(
                error,
                "cannot fetch the keys of the OpenID Connect issuer; known keys stay valid"
            );
        }
        let interval = if error.is_some() { INTERVAL_AFTER_FAILURE } else { INTERVAL };
        issuer.end_fetch(error);
        if let Some(keys) = fetched.ok().filter(|keys| *keys != saved) {
            match save(&path, &keys).await {
                Ok(()) => saved = keys,
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "cannot save the keys of the issuer");
                }
            }
        }
        sleep(PAUSE).await;
        // After the timeout, the regular fetch is due.
        let _ = timeout(interval, issuer.has_unknown_key.notified()).await;
    }
}

/// Gives the issuer its current keys, and returns them in the form in which they are saved.
async fn fetch(issuer: &Issuer, connector: &Connector) -> Result<Value, String> {
    let bearer = match &issuer.config.token_file {
        // Kubernetes renews this file, so each fetch reads it.
        Some(path) => Some(
            tokio::fs::read_to_string(path)
                .await
                .map_err(|error| format!("cannot read oidc.token_file: {error}"))?,
        ),
        None => None,
    };
    let bearer = bearer.as_deref().map(str::trim);
    let url = match &issuer.config.keys_url {
        Some(url) => url.clone(),
        None => {
            let url =
                format!("{}/.well-known/openid-configuration", issuer.name().trim_end_matches('/'));
            let document = get(connector, &url, bearer).await?;
            if document["issuer"] != issuer.name() {
                return Err(format!(
                    "{url} names the issuer {}; correct oidc.issuer",
                    document["issuer"]
                ));
            }
            document["jwks_uri"]
                .as_str()
                .ok_or_else(|| format!("{url} has no jwks_uri"))?
                .to_owned()
        }
    };
    let set = get(connector, &url, bearer).await?;
    issuer.set_keys(&set)?;
    Ok(json!({"issuer": issuer.name(), "keys": set["keys"]}))
}

async fn get(connector: &Connector, url: &str, bearer: Option<&str>) -> Result<Value, String> {
    let endpoint = secure_endpoint(url).ok_or_else(|| format!("{url:?} is no https URL"))?;
    let response =
        connector.get(&endpoint, bearer).await.map_err(|error| format!("{url}: {error}"))?;
    if !response.status().is_success() {
        return Err(format!("{url} answers with {}", response.status()));
    }
    serde_json::from_slice(response.body()).map_err(|error| format!("{url} sends no JSON: {error}"))
}

/// Parses a URL from which a node may take keys. Without TLS, anyone on the way could add a key and log in as any user.
pub(crate) fn secure_endpoint(url: &str) -> Option<Endpoint> {
    let is_local = |host: &str| matches!(host, "localhost" | "127.0.0.1" | "::1");
    Endpoint::try_parse(url).filter(|endpoint| endpoint.is_https || is_local(&endpoint.host))
}

async fn save(path: &Path, keys: &Value) -> std::io::Result<()> {
    let staged = path.with_extension("new");
    tokio::fs::write(&staged, keys.to_string()).await?;
    // DURABILITY: the content is synced, so a power failure leaves the old keys or the new keys. The directory is not
    // synced, because the next fetch replaces old keys.
    tokio::fs::File::open(&staged).await?.sync_all().await?;
    tokio::fs::rename(staged, path).await
}
