//! Verifies the JSON Web Tokens (JWT) of an OpenID Connect issuer.
//!
//! This module has the issuer's public keys in memory, and does no I/O. `control::issuer` fetches
//! the keys. So logins do not depend on the issuer while its keys stay the same.
//!
//! # Invariants
//! * A JWT is verified only with a public key of the issuer, and only with that key's algorithm.
//!   Otherwise, anybody could forge tokens.

mod signature;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use quipu_protocol::tls::TokenHash;
use quipu_protocol::types::now_ms;
use serde_json::Value;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;

pub(super) use self::signature::Key;
use self::signature::Token;
use crate::Error;
use crate::error::{AccessError, invalid};

/// Number of verified tokens that a node remembers, so that it does not check a signature for each
/// call.
const VERIFIED_MAX: usize = 10_000;
/// Time for which a token with an unknown key waits for the issuer's current keys.
const FETCH_WAIT_MAX: Duration = Duration::from_secs(5);
/// Maximum number of logins that wait for the issuer's keys at the same time. No other limit covers
/// calls without a valid login.
const WAITING_MAX: usize = 1_000;
/// Time by which the clock of the issuer may be ahead.
const LEEWAY_MS: i64 = 60_000;

/// The settings `oidc.*`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OidcConfig {
    /// The value that the claim `iss` must have. `None` if the node accepts no JWT.
    pub issuer: Option<String>,
    /// The value that the claim `aud` must contain.
    pub audience: String,
    /// The claim that names the client.
    pub claim: String,
    /// The URL of the issuer's keys. Without it, the node reads the issuer's discovery document.
    pub keys_url: Option<String>,
    /// A file with further certificate authorities for the issuer.
    pub ca: Option<PathBuf>,
    /// A file with a bearer token for the issuer.
    pub token_file: Option<PathBuf>,
}

/// The issuer whose tokens a node accepts.
#[derive(Debug)]
pub struct Issuer {
    pub config: OidcConfig,
    keys: Mutex<Keys>,
    /// Asks for a fetch of the keys before the next regular one.
    pub has_unknown_key: Notify,
    /// The error of the last fetch of the keys. The end of each fetch wakes the receivers, even if
    /// the value stays the same.
    fetch_error: watch::Sender<Option<String>>,
    /// One permit for each login that waits for a fetch: see [`WAITING_MAX`].
    waiting: Semaphore,
}

#[derive(Debug, Default)]
struct Keys {
    all: Vec<Arc<Key>>,
    /// A cache of verified tokens, by the hash of the token. Emptied when the keys are replaced.
    verified: HashMap<Vec<u8>, Arc<Verified>>,
}

/// The content of a token whose signature, issuer and audience are right. The token may have
/// expired.
#[derive(Debug)]
pub(super) struct Verified {
    /// The values of the claim that names the client, each with the prefix `oidc:`.
    pub(super) identities: Arc<[String]>,
    /// The claim `sub`. Empty if the token has none.
    pub(super) subject: String,
    pub(super) expires_ms: i64,
    /// The key that has signed the token. When the issuer withdraws the key, [`Issuer::set_keys`]
    /// drops the key, and the logins with this token become invalid.
    pub(super) key: Weak<Key>,
}

impl Issuer {
    /// Returns `None` if the configuration has no issuer.
    pub(crate) fn new(config: &OidcConfig) -> Option<Self> {
        config.issuer.as_ref().map(|_| Self {
            config: config.clone(),
            keys: Mutex::default(),
            has_unknown_key: Notify::new(),
            fetch_error: watch::Sender::new(None),
            waiting: Semaphore::new(WAITING_MAX),
        })
    }

    pub fn name(&self) -> &str {
        self.config.issuer.as_deref().expect("`new` has checked it")
    }

    /// Replaces the keys by those of a JSON Web Key Set (RFC 7517). Ignores keys that cannot verify
    /// signatures.
    ///
    /// # Errors
    /// The set has no usable key. The former keys stay, because an issuer in trouble may send an
    /// empty set.
    pub fn set_keys(&self, set: &Value) -> Result<(), String> {
        let mut keys = self.keys();
        let mut all: Vec<Arc<Key>> = Vec::new();
        for entry in set["keys"].as_array().into_iter().flatten() {
            // Logins hold a `Weak` to their key. A new `Arc` would end those logins.
            let known = keys.all.iter().find(|known| known.published == *entry).cloned();
            all.extend(known.or_else(|| Key::parse(entry).map(Arc::new)));
        }
        if all.is_empty() {
            return Err("the key set has no public key for signatures".to_owned());
        }
        *keys = Keys { all, ..Keys::default() };
        Ok(())
    }

    /// Notes the end of a fetch, and wakes the logins that wait for it.
    pub fn end_fetch(&self, error: Option<String>) {
        self.fetch_error.send_replace(error);
    }

    /// Returns the reason why the last fetch of the keys has failed.
    pub fn fetch_error(&self) -> Option<String> {
        self.fetch_error.borrow().clone()
    }

    /// Checks a token, except for its expiry.
    ///
    /// # Errors
    /// [`AccessError::InvalidToken`] with the reason; [`Error::IssuerUnreachable`].
    pub(super) async fn verify(&self, token: &str) -> Result<Arc<Verified>, Error> {
        let hash = TokenHash::of(token);
        if let Some(verified) = self.keys().verified.get(hash.bytes()) {
            return Ok(verified.clone());
        }
        let token = Token::parse(token)?;
        self.check_kind(&token)?;
        let key = match self.signer_of(&token) {
            Some(key) => key,
            // Fetch the keys even if the id of the key is known, because an issuer can replace a
            // key and keep its id.
            None => {
                let fetched = self.wait_for_fetch().await;
                let Some(key) = self.signer_of(&token).or_else(|| self.keys_for(&token).pop())
                else {
                    fetched?;
                    let text = "the token is signed with a key that the issuer does not publish";
                    return Err(invalid(text).into());
                };
                key.verify(&token)?;
                key
            }
        };
        let verified = Arc::new(self.check_claims(&token.claims, &key)?);
        let mut keys = self.keys();
        if keys.verified.len() >= VERIFIED_MAX {
            keys.verified.clear();
        }
        keys.verified.insert(hash.bytes().to_vec(), verified.clone());
        Ok(verified)
    }

    /// Refuses tokens for which a key would not help, so that the error names the real cause.
    fn check_kind(&self, Token { header, claims, .. }: &Token<'_>) -> Result<(), AccessError> {
        // The issuer signs other documents with the same keys, for example to tell an application
        // of a logout.
        let kind = header["typ"].as_str().unwrap_or("jwt").to_ascii_lowercase();
        let kind = kind.trim_start_matches("application/");
        if (kind.ends_with("+jwt") && kind != "at+jwt") || !claims["events"].is_null() {
            return Err(invalid("the token is neither an access token nor an ID token"));
        }
        if !claims["cnf"].is_null() {
            return Err(invalid(
                "the token is bound to a key by the claim cnf, which Quipu cannot check",
            ));
        }
        if claims["iss"] != self.name() {
            return Err(invalid(format!(
                "the token is from the issuer {}, but oidc.issuer is {:?}",
                claims["iss"],
                self.name()
            )));
        }
        Ok(())
    }

    /// Returns the known key that has signed a token.
    fn signer_of(&self, token: &Token<'_>) -> Option<Arc<Key>> {
        self.keys_for(token).into_iter().find(|key| key.verify(token).is_ok())
    }

    /// Returns the known keys with the key id in a token's header, or all keys if it has no id.
    fn keys_for(&self, token: &Token<'_>) -> Vec<Arc<Key>> {
        self.keys().all.iter().filter(|key| key.is_named_by(token)).cloned().collect()
    }

    /// Asks for the issuer's current keys, and waits for them. Issuers sign with a new key soon
    /// after they publish it.
    async fn wait_for_fetch(&self) -> Result<(), Error> {
        let _waiting = self.waiting.try_acquire().map_err(|_| Error::Overloaded)?;
        let mut fetches = self.fetch_error.subscribe();
        self.has_unknown_key.notify_one();
        let has_ended = timeout(FETCH_WAIT_MAX, fetches.changed()).await.is_ok();
        if has_ended && self.fetch_error().is_none() {
            Ok(())
        } else {
            Err(Error::IssuerUnreachable)
        }
    }

    /// Checks the claims of a token that `key` has signed. [`Self::check_kind`] has checked the
    /// issuer, and the caller checks the expiry.
    fn check_claims(&self, claims: &Value, key: &Arc<Key>) -> Result<Verified, AccessError> {
        let OidcConfig { audience, claim, .. } = &self.config;
        let lacks = |name| invalid(format!("the token lacks the claim {name}"));
        let expires_ms = time_ms(&claims["exp"]).ok_or_else(|| lacks("exp"))?;
        // The access tokens of Amazon Cognito name their application instead of an audience.
        let is_of_cognito = claims["aud"].is_null() && claims["token_use"] == "access";
        let found = &claims[if is_of_cognito { "client_id" } else { "aud" }];
        if found.is_null() {
            return Err(lacks("aud"));
        }
        if !values_of(found).iter().any(|found| found == audience) {
            return Err(invalid(format!(
                "the token is for another audience than {audience:?}: {found}"
            )));
        }
        let has_begun = time_ms(&claims["nbf"]).is_some_and(|ms| ms <= now_ms() + LEEWAY_MS);
        if !claims["nbf"].is_null() && !has_begun {
            return Err(invalid("the token is not valid yet"));
        }
        if claim == "email" {
            check_email(claims)?;
        }
        // The claim is one string, or a list of strings such as the groups of a person.
        let values = values_of(&claims[claim]);
        let identities: Arc<[_]> =
            values.iter().filter_map(Value::as_str).map(|name| format!("oidc:{name}")).collect();
        if identities.is_empty() {
            return Err(lacks(claim));
        }
        let subject = claims["sub"].as_str().unwrap_or_default().to_owned();
        Ok(Verified { identities, subject, expires_ms, key: Arc::downgrade(key) })
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().expect("no thread panics with the lock")
    }
}

fn time_ms(seconds: &Value) -> Option<i64> {
    Some((seconds.as_f64()? * 1000.0) as i64)
}

/// Returns the items of a list, or else the value itself.
fn values_of(claim: &Value) -> &[Value] {
    claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice)
}

/// Fails if the issuer has not verified the address. Some let people enter that of another person.
fn check_email(claims: &Value) -> Result<(), AccessError> {
    let is_true =
        |claim: &Value| *claim == true || *claim == "true" || *claim == "1" || *claim == 1;
    let proofs = [&claims["email_verified"], &claims["xms_edov"]];
    if proofs.iter().any(|proof| !proof.is_null() && !is_true(proof)) {
        return Err(invalid("the issuer has not verified the email address in the token"));
    }
    // Microsoft Entra, whose tokens name a tenant, says nothing about the address by default.
    if !claims["tid"].is_null() && !proofs.into_iter().any(is_true) {
        return Err(invalid(
            "the token does not say that its email address is verified: add the optional claim \
             xms_edov to the application, or set oidc.claim to oid",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
