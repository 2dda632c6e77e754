//! Verifies the JSON Web Tokens (JWT) of an OpenID Connect issuer.
//!
//! This module has the issuer's public keys in memory, and does no I/O. `control::issuer` fetches
//! the keys. So logins do not depend on the issuer while its keys stay the same.
//!
//! # Invariants
//! * A JWT is verified only with a public key of the issuer, and only with that key's algorithm.
//!   Otherwise, anybody could forge tokens.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{
    AlgorithmFamily, DecodingKey, Header, Validation, crypto, decode, decode_header,
};
use quipu_protocol::tls::TokenHash;
use serde_json::{Value, json};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;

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

#[derive(Debug)]
pub(super) struct Key {
    jwk: Jwk,
    decoding: DecodingKey,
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
            let Ok(jwk) = serde_json::from_value::<Jwk>(entry.clone()) else { continue };
            if let Some(known) = keys.all.iter().find(|known| known.jwk == jwk) {
                // Logins hold a `Weak` to their key. A new `Arc` would end those logins.
                all.push(known.clone());
                continue;
            }
            let Ok(decoding) = DecodingKey::from_jwk(&jwk) else { continue };
            if decoding.family() == AlgorithmFamily::Hmac {
                // An HMAC key is a shared secret. A published secret would let anyone sign tokens.
                continue;
            }
            if !matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)) {
                // The issuer has published the key for another purpose, such as encryption.
                continue;
            }
            all.push(Arc::new(Key { jwk, decoding }));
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
        let header = self.header_of(token)?;
        let key = match self.key_of(token, &header) {
            Some(key) => key,
            // No known key has signed the token. Fetch the keys even if the id of the key is known,
            // because an issuer can replace a key and keep its id.
            None => {
                let fetched = self.wait_for_fetch().await;
                match (self.key_of(token, &header), self.keys_for(&header).pop()) {
                    (Some(signer), _) => signer,
                    // This key has not signed the token. `verify_with` refuses the token below,
                    // with a precise error.
                    (None, Some(named)) => named,
                    (None, None) => {
                        fetched?;
                        return Err(invalid(
                            "the token is signed with a key that the issuer does not publish",
                        )
                        .into());
                    }
                }
            }
        };
        let verified = Arc::new(self.verify_with(token, &header, &key)?);
        let mut keys = self.keys();
        if keys.verified.len() >= VERIFIED_MAX {
            keys.verified.clear();
        }
        keys.verified.insert(hash.bytes().to_vec(), verified.clone());
        Ok(verified)
    }

    /// Returns the header of a token. Refuses tokens for which a key would not help, so that the
    /// error names the real cause.
    fn header_of(&self, token: &str) -> Result<Header, AccessError> {
        if token.ends_with('.') {
            return Err(invalid("the token is not signed"));
        }
        let header = decode_header(token)
            .map_err(|_| invalid("the token has an unknown algorithm, or is malformed"))?;
        if header.alg.family() == AlgorithmFamily::Hmac {
            return Err(invalid(format!(
                "the token is signed with the algorithm {:?}, which needs a shared secret",
                header.alg
            )));
        }
        let claims: Value =
            insecure_decode_claims(token).map_err(|_| invalid("the token is malformed"))?;
        // The issuer signs other documents with the same keys, for example to tell an application
        // of a logout.
        let kind = header.typ.as_deref().unwrap_or("jwt").to_ascii_lowercase();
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
        Ok(header)
    }

    /// Returns the known key that has signed a token.
    fn key_of(&self, token: &str, header: &Header) -> Option<Arc<Key>> {
        let (message, signature) = token.rsplit_once('.')?;
        for key in self.keys_for(header) {
            if key.decoding.family() != header.alg.family() {
                continue;
            }
            let verified = crypto::verify(signature, message.as_bytes(), &key.decoding, header.alg);
            if matches!(verified, Ok(true)) {
                return Some(key);
            }
        }
        None
    }

    /// Returns the known keys with the key id in a token's header, or all keys if it has no id.
    fn keys_for(&self, header: &Header) -> Vec<Arc<Key>> {
        let mut named = Vec::new();
        for key in &self.keys().all {
            if header.kid.is_none() || key.jwk.common.key_id == header.kid {
                named.push(key.clone());
            }
        }
        named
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

    /// Checks the signature of a token with `key`, and then its claims. [`Self::header_of`] has
    /// checked the issuer, and the caller checks the expiry.
    fn verify_with(
        &self,
        token: &str,
        header: &Header,
        key: &Arc<Key>,
    ) -> Result<Verified, AccessError> {
        let OidcConfig { audience, claim, .. } = &self.config;
        // The client chooses the algorithm in the header, so the algorithm must fit the key.
        let is_other_family = key.decoding.family() != header.alg.family();
        let is_other_algorithm = match key.jwk.common.key_algorithm {
            // The two enums have different types, but the same names in JSON.
            Some(algorithm) => json!(algorithm) != json!(header.alg),
            None => false,
        };
        if is_other_family || is_other_algorithm {
            return Err(invalid(format!(
                "the token is signed with the algorithm {:?}, which its key does not use",
                header.alg
            )));
        }
        let mut validation = Validation::new(header.alg);
        validation.set_audience(&[audience]);
        validation.set_required_spec_claims(&["exp", "aud"]);
        // The caller checks the expiry at each use.
        validation.validate_exp = false;
        validation.validate_nbf = true;
        let decoded =
            decode::<Value>(token, &key.decoding, &validation).map_err(|error| {
                match error.kind() {
                    ErrorKind::InvalidSignature => invalid("the token has a wrong signature"),
                    ErrorKind::InvalidAudience => {
                        let found: Value = insecure_decode_claims(token).unwrap_or_default();
                        invalid(format!(
                            "the token is for another audience than {audience:?}: {}",
                            found["aud"]
                        ))
                    }
                    ErrorKind::ImmatureSignature => invalid("the token is not valid yet"),
                    ErrorKind::MissingRequiredClaim(name) => {
                        invalid(format!("the token lacks the claim {name}"))
                    }
                    _ => invalid(format!("the token is not valid: {error}")),
                }
            });
        let claims = decoded?.claims;
        // Some issuers let people enter any email address, including that of another person.
        if claim == "email"
            && (claims["email_verified"] == false || claims["email_verified"] == "false")
        {
            return Err(invalid("the issuer has not verified the email address in the token"));
        }
        // The claim is one string, or a list of strings such as the groups of a person.
        let values =
            claims[claim].as_array().map_or(std::slice::from_ref(&claims[claim]), Vec::as_slice);
        let identities: Arc<[_]> =
            values.iter().filter_map(Value::as_str).map(|name| format!("oidc:{name}")).collect();
        if identities.is_empty() {
            return Err(invalid(format!("the token lacks the claim {claim}")));
        }
        let expires_ms = (claims["exp"].as_f64().unwrap_or(0.0) * 1000.0) as i64;
        let subject = claims["sub"].as_str().unwrap_or_default().to_owned();
        Ok(Verified { identities, subject, expires_ms, key: Arc::downgrade(key) })
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().expect("no thread panics with the lock")
    }
}
