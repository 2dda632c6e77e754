//! Turns a login into a user.
//!
//! Each login mechanism creates a [`Principal`], and [`Principal::user`] finds the principal's user
//! in the metadata. A node repeats that step for each request, so a credential that was revoked or
//! has expired stops working at once. No other module knows what a credential is.

use std::time::{Duration, UNIX_EPOCH};

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::User;
use quipu_protocol::tls::{ADMIN, NodeTls, TokenHash, user_of};
use quipu_protocol::types::now_ms;

use super::AccessError;
use crate::api::call_limit::Holder;

const UNKNOWN_TOKEN: &str = "the token is not valid: it was revoked, or is not from this cluster";

/// The user that a client claims to be, and the credential that the client has shown.
#[derive(Debug, Clone)]
pub(crate) struct Principal {
    name: String,
    token: TokenHash,
}

impl Principal {
    /// The login of gRPC, HTTP and SQS: a bearer token, which contains the name of its user.
    pub(crate) fn bearer(token: &str) -> Self {
        Self::plain(user_of(token).unwrap_or_default(), token)
    }

    /// The login of Kafka clients: SASL/PLAIN with a token as the password.
    pub(crate) fn plain(name: &str, token: &str) -> Self {
        Self { name: name.to_owned(), token: TokenHash::of(token) }
    }

    /// A login that another node has passed on as [`Self::name`] and [`Self::credential`].
    pub(crate) fn forwarded(name: String, credential: &[u8]) -> Option<Self> {
        TokenHash::from_bytes(credential).map(|token| Self { name, token })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn credential(&self) -> &[u8] {
        self.token.bytes()
    }

    pub(crate) fn holder(&self) -> Holder {
        Holder::User(self.name.clone())
    }

    /// Returns true for the token in `admin.token`, which is valid without the metadata.
    pub(super) fn is_built_in_admin(&self, tls: &NodeTls) -> bool {
        self.name == ADMIN && tls.is_admin(&self.token)
    }

    /// Returns the user, if the credential is valid now.
    pub(super) fn user<'a>(&self, state: &'a State) -> Result<&'a User, AccessError> {
        // A stranger must not learn which users exist, so both cases have the same error.
        let unknown = || AccessError::InvalidToken(UNKNOWN_TOKEN.to_owned());
        let user = state.user(&self.name).ok_or_else(unknown)?;
        let token =
            user.tokens.iter().find(|token| self.token.is(&token.hash)).ok_or_else(unknown)?;
        if token.expires_ms > 0 && token.expires_ms <= now_ms() {
            let since = UNIX_EPOCH + Duration::from_millis(token.expires_ms.unsigned_abs());
            let since = humantime::format_rfc3339_seconds(since);
            return Err(AccessError::InvalidToken(format!("the token has expired at {since}")));
        }
        Ok(user)
    }
}
