//! Tokens: the secrets with which users identify themselves.
//!
//! # Invariants
//! * Servers keep only the hash of a user's token and never log the token, so that backups and logs
//!   do not expose the users' credentials.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA256, digest};
use uuid::Uuid;

use super::{Scram, TlsError};
use crate::proto::v1::NewToken;
use crate::types::input::{read_text, unquoted};

const PREFIX: &str = "quipu_";
/// The random part of a token.
const SECRET_DIGITS: usize = 32;

/// A token of a user: `quipu_`, the name of the user, `_` and 32 hexadecimal digits. Or a JSON Web
/// Token (JWT) of an OpenID Connect issuer.
///
/// It has no `Display`, and its `Debug` hides the secret. So it does not get into a log by
/// accident.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    text: Arc<str>,
    /// The file from which the token was read.
    file: Option<Arc<Path>>,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token of {}", user_of(&self.text).unwrap_or("an issuer"))
    }
}

impl Token {
    /// Creates a token with a new secret.
    pub fn random(user: &str) -> Self {
        Self { text: format!("{PREFIX}{user}_{}", Uuid::new_v4().simple()).into(), file: None }
    }

    /// Parses a token. Ignores space and quotes around it, and `Bearer` before it.
    ///
    /// # Errors
    /// [`TlsError`] if the text is no token.
    pub fn parse(text: &str) -> Result<Self, TlsError> {
        let text = bare_token(text);
        if user_of(text).is_none() && !is_jwt(text) {
            let text = "a token has the form quipu_USER_ and 32 digits, or is a JSON Web Token";
            return Err(TlsError(text.to_owned()));
        }
        Ok(Self { text: text.into(), file: None })
    }

    /// Reads a token from a file. A client with this token reads the file again from time to time,
    /// so another program can renew the token, as Kubernetes does for service accounts.
    ///
    /// # Errors
    /// [`TlsError`] if the file cannot be read, or contains no token.
    pub fn read(path: impl AsRef<Path>) -> Result<Self, TlsError> {
        let text = read_text(path.as_ref()).map_err(|error| TlsError(error.to_string()))?;
        Ok(Self { file: Some(path.as_ref().into()), ..Self::parse(&text)? })
    }

    /// Returns the token that is now in the file of [`Self::read`]. `None` without such a file, or
    /// if the file is incomplete.
    pub fn renewed(&self) -> Option<Self> {
        Self::read(self.file.as_ref()?).ok()
    }

    /// Returns true if the token comes from [`Self::read`].
    pub fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Returns the name of the user. The name is empty for a JWT, because only the cluster knows
    /// that user.
    pub fn user(&self) -> &str {
        user_of(&self.text).unwrap_or_default()
    }

    /// Returns the text. It must not get into logs and errors.
    pub fn reveal(&self) -> &str {
        &self.text
    }

    /// Returns the hash that the cluster stores instead of the token.
    pub fn hash(&self) -> TokenHash {
        TokenHash::of(&self.text)
    }

    /// Returns the hashes that `CreateUser` and `AlterUser` need, for a token that never expires.
    pub fn hashes(&self) -> NewToken {
        NewToken {
            sha256: self.hash().bytes().to_vec().into(),
            expires_ms: 0,
            scram_sha256: Scram::Sha256.keys(self).into(),
            scram_sha512: Scram::Sha512.keys(self).into(),
        }
    }
}

/// Returns a token without what is often pasted with it: space, quotes, and the word `Bearer`.
pub fn bare_token(text: &str) -> &str {
    let text = unquoted(text);
    match text.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("Bearer") => token.trim_start(),
        _ => text,
    }
}

/// Returns true if a text has the form of a JSON Web Token: three parts in base64url, the first of
/// which is a JSON object.
pub fn is_jwt(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.starts_with('e') && text.bytes().all(is_allowed) && text.split('.').count() == 3
}

/// Returns the name of the user in the text of a token. `None` for another text.
pub fn user_of(text: &str) -> Option<&str> {
    let (user, secret) = text.strip_prefix(PREFIX)?.rsplit_once('_')?;
    let is_secret = secret.len() == SECRET_DIGITS && secret.bytes().all(|b| b.is_ascii_hexdigit());
    (is_secret && !user.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()))
        .then_some(user)
}

/// The SHA-256 of a token. Servers know only this.
#[derive(Debug, Clone, Copy)]
pub struct TokenHash([u8; 32]);

impl TokenHash {
    /// Returns the hash of a text, which may be no token.
    pub fn of(text: &str) -> Self {
        let hash = digest(&SHA256, text.as_bytes());
        Self(hash.as_ref().try_into().expect("a SHA-256 has 32 bytes"))
    }

    /// Returns the hash with these bytes. `None` if their number is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the bytes of the hash.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns true if this is the other hash. The time does not depend on the bytes.
    pub fn is(&self, other: &[u8]) -> bool {
        verify_slices_are_equal(&self.0, other).is_ok()
    }
}

/// Returns the id by which commands name a token: the beginning of its hash.
pub fn token_id(hash: &[u8]) -> String {
    hex::encode(&hash[..hash.len().min(4)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_user_and_hides_its_secret() {
        let token = Token::random("shop_eu-1");
        assert_eq!(token.user(), "shop_eu-1");
        assert_eq!(Token::parse(&format!(" {}\n", token.reveal())).unwrap(), token);
        let secret = token.reveal().rsplit('_').next().unwrap();
        assert!(!format!("{token:?}").contains(secret));
        for other in
            ["", "quipu_a", "quipu__", &token.reveal()[1..], &format!("{}0", token.reveal())]
        {
            assert!(Token::parse(other).is_err(), "{other}");
        }
    }

    #[test]
    fn only_the_same_token_has_the_same_hash() {
        let token = Token::random("a");
        let hash = token.hash();
        assert!(hash.is(TokenHash::of(token.reveal()).bytes()));
        assert!(!hash.is(Token::random("a").hash().bytes()) && !hash.is(&hash.bytes()[1..]));
        let known = TokenHash::of("abc");
        assert_eq!(token_id(known.bytes()), "ba7816bf", "sha256sum prints the same");
    }
}
