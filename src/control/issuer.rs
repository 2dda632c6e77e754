//! Fetches the public keys of the OpenID Connect issuer.
//!
//! The node saves the keys in its data directory. So the issuer's tokens keep working while the
//! issuer is down, also after a restart of the node.

use std::path::Path;
use std::time::Duration;

use quipu_api::Context;
use quipu_api::oidc::Issuer;
use quipu_api::outbound::endpoint::Endpoint;
use quipu_api::outbound::http_client::Connector;
use quipu_api::tasks::{Failures, Task};
use quipu_engine::wait;
use quipu_protocol::tls::bare_token;
use quipu_protocol::types::input::decode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout};

/// Time between two fetches. A key that the issuer withdraws works for this long.
const INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Minimum time between two fetches. Any client can send tokens with unknown keys.
const PAUSE: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const SAVED_KEYS: &str = "oidc-keys.json";

/// Keeps the keys of the node's issuer current. The node must have an issuer.
pub(crate) struct KeyFetcher {
    context: Context,
    connector: Connector,
    /// The content of the file with the keys. `None` until the first step has read the file.
    saved: Option<Value>,
    /// The earliest time for the next fetch.
    next_fetch: Instant,
}

impl KeyFetcher {
    pub(crate) fn new(context: &Context, connector: Connector) -> Self {
        Self { context: context.clone(), connector, saved: None, next_fetch: Instant::now() }
    }
}

impl Task for KeyFetcher {
    const NAME: &'static str = "oidc_keys";
    const EFFECT: &'static str =
        "only tokens with known keys work; check the issuer and the settings `oidc.*`";
    const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);

    /// Fetches the keys, and saves them if they have changed. The first step loads the saved keys
    /// before that, so that logins work even if the fetch fails.
    async fn step(&mut self) -> Result<(), Failures> {
        let issuer = self.context.issuer().expect("the node has an issuer");
        let path = self.context.node().dir().root().join(SAVED_KEYS);
        if self.saved.is_none() {
            self.saved = Some(load(issuer, &path).await);
        }
        // Each token with an unknown key causes a step, so this pause protects the issuer.
        sleep_until(self.next_fetch).await;
        let fetched = timeout(FETCH_TIMEOUT, fetch(issuer, &self.connector)).await;
        let fetched =
            fetched.unwrap_or_else(|_| Err(format!("no response within {FETCH_TIMEOUT:?}")));
        self.next_fetch = Instant::now() + PAUSE;
        // This wakes the logins that wait for the fetch, also after an error.
        issuer.end_fetch(fetched.as_ref().err().cloned());
        let keys = fetched.map_err(|error| {
            Failures::of(format!("cannot fetch the keys of the OpenID Connect issuer: {error}"))
        })?;
        if self.saved.as_ref() != Some(&keys) {
            let saved = save(&path, &keys).await;
            saved.map_err(|error| {
                Failures::of(format!("cannot write {}: {error}", path.display()))
            })?;
            self.saved = Some(keys);
        }
        Ok(())
    }

    async fn wait(&mut self) {
        let issuer = self.context.issuer().expect("the node has an issuer");
        wait::at_most(INTERVAL, issuer.has_unknown_key.notified()).await;
    }
}

/// Gives the issuer the saved keys, and returns the content of their file.
///
/// A missing or damaged file is no error: logins then wait for the first fetch, which replaces the
/// file.
async fn load(issuer: &Issuer, path: &Path) -> Value {
    let text = tokio::fs::read(path).await.unwrap_or_default();
    let saved: Value = serde_json::from_slice(&text).unwrap_or_default();
    if saved["issuer"] == issuer.name() && issuer.set_keys(&saved).is_ok() {
        saved
    } else {
        Value::Null
    }
}

/// Gives the issuer its current keys, and returns them in the form in which they are saved.
async fn fetch(issuer: &Issuer, connector: &Connector) -> Result<Value, String> {
    let bearer = match &issuer.config.token_file {
        // Kubernetes renews this file, so each fetch reads it.
        Some(path) => {
            let unreadable = |error| format!("cannot read oidc.token_file: {error}");
            let file = tokio::fs::read(path).await.map_err(unreadable)?;
            Some(decode(&file).map_err(|error| unreadable(error.into()))?.into_owned())
        }
        None => None,
    };
    let bearer = bearer.as_deref().map(bare_token);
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
    let text = decode(response.body()).map_err(|error| format!("{url} sends no JSON: {error}"))?;
    serde_json::from_str(&text).map_err(|error| format!("{url} sends no JSON: {error}"))
}

/// Parses a URL from which a node may take keys. Without TLS, anyone on the way could add a key and
/// log in as any user.
pub fn secure_endpoint(url: &str) -> Option<Endpoint> {
    let endpoint = Endpoint::try_parse(url)?;
    let is_local = matches!(&*endpoint.host, "localhost" | "127.0.0.1" | "::1");
    if !endpoint.is_https && !is_local {
        return None;
    }
    Some(endpoint)
}

async fn save(path: &Path, keys: &Value) -> std::io::Result<()> {
    let staged = path.with_extension("new");
    tokio::fs::write(&staged, keys.to_string()).await?;
    // DURABILITY: the content is synced, so a power failure leaves the old keys or the new keys.
    // The directory is not synced, because the next fetch replaces old keys.
    tokio::fs::File::open(&staged).await?.sync_all().await?;
    tokio::fs::rename(staged, path).await
}
