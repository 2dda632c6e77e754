//! The parts of a JSON Web Token, and the keys that can have signed it (RFC 7515 and RFC 7517).

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, crypto};
use serde_json::Value;

use crate::error::{AccessError, invalid};

/// The one public-key algorithm of RFC 7518 that `jsonwebtoken` lacks.
const ES512: &str = "ES512";

/// A token whose signature is not checked yet.
#[derive(Debug)]
pub(super) struct Token<'a> {
    pub(super) header: Value,
    pub(super) claims: Value,
    /// `None` for [`ES512`].
    algorithm: Option<Algorithm>,
    signed: &'a str,
    signature: &'a str,
}

/// A public key of the issuer.
#[derive(Debug)]
pub(crate) struct Key {
    /// The key as the issuer has published it.
    pub(super) published: Value,
    decoding: DecodingKey,
}

impl<'a> Token<'a> {
    /// Splits and decodes a token. Refuses one that no public key can have signed.
    pub(super) fn parse(text: &'a str) -> Result<Self, AccessError> {
        let malformed = || invalid("the token has an unknown algorithm, or is malformed");
        let (signed, signature) = text.rsplit_once('.').ok_or_else(malformed)?;
        if signature.is_empty() {
            return Err(invalid("the token is not signed"));
        }
        let json = |part| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
        let (header, claims) = signed.split_once('.').ok_or_else(malformed)?;
        let (header, claims) = json(header).zip(json(claims)).ok_or_else(malformed)?;
        let algorithm: Option<Algorithm> = match header["alg"].as_str().ok_or_else(malformed)? {
            ES512 => None,
            name => Some(name.parse().map_err(|_| malformed())?),
        };
        if let Some(algorithm) = algorithm.filter(|it| it.family() == AlgorithmFamily::Hmac) {
            return Err(invalid(format!(
                "the token is signed with the algorithm {algorithm:?}, which needs a shared secret"
            )));
        }
        Ok(Self { header, claims, algorithm, signed, signature })
    }
}

impl Key {
    /// Returns `None` for a key that must not verify signatures.
    pub(super) fn parse(published: &Value) -> Option<Self> {
        if !published["use"].is_null() && published["use"] != "sig" {
            // The issuer has published the key for another purpose, such as encryption.
            return None;
        }
        let text = |name| published.get(name)?.as_str();
        let decoding = match text("kty")? {
            "RSA" => {
                let modulus = BASE64.decode(text("n")?).ok()?;
                // Some issuers put a zero before the number: see RFC 7518, section 6.3.1.1.
                let modulus = modulus.strip_prefix(&[0]).unwrap_or(&modulus);
                DecodingKey::from_rsa_raw_components(modulus, &BASE64.decode(text("e")?).ok()?)
            }
            "EC" => DecodingKey::from_ec_components(text("x")?, text("y")?).ok()?,
            "OKP" => DecodingKey::from_ed_components(text("x")?).ok()?,
            // A published secret would let anyone sign tokens.
            _ => return None,
        };
        Some(Self { published: published.clone(), decoding })
    }

    /// Returns true if a token names this key, or no key at all.
    pub(super) fn is_named_by(&self, token: &Token<'_>) -> bool {
        token.header["kid"].is_null() || token.header["kid"] == self.published["kid"]
    }

    /// Fails unless this key has signed a token.
    pub(super) fn verify(&self, token: &Token<'_>) -> Result<(), AccessError> {
        // The client chooses the algorithm in the header, so the algorithm must fit the key.
        let family = token.algorithm.map_or(AlgorithmFamily::Ec, jsonwebtoken::Algorithm::family);
        let (used, published) = (&token.header["alg"], &self.published["alg"]);
        if self.decoding.family() != family || !(published.is_null() || published == used) {
            return Err(invalid(format!(
                "the token is signed with the algorithm {}, which its key does not use",
                used.as_str().unwrap_or_default()
            )));
        }
        self.check_signature(token).ok_or_else(|| invalid("the token has a wrong signature"))
    }

    fn check_signature(&self, token: &Token<'_>) -> Option<()> {
        let signed = token.signed.as_bytes();
        if let Some(algorithm) = token.algorithm {
            let verified = crypto::verify(token.signature, signed, &self.decoding, algorithm);
            return verified.ok()?.then_some(());
        }
        let point = self.decoding.try_get_as_bytes().ok()?;
        let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point);
        key.verify(signed, &BASE64.decode(token.signature).ok()?).ok()
    }
}
