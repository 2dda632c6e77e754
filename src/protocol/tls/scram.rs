//! The keys of SCRAM (RFC 5802), with which a Kafka client proves that it has a token without
//! sending the token.
//!
//! The salt depends only on the name of the user. A server must send the salt before it knows which
//! of the user's tokens the client has, and the salt must not reveal whether the user exists. A
//! random salt would add nothing, because a token has 122 random bits.

use std::num::NonZeroU32;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::digest;
use aws_lc_rs::{hmac, pbkdf2};

use super::Token;

/// The hash function of a SCRAM mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scram {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl Scram {
    /// The iteration count: the lowest that Kafka clients accept.
    pub const ITERATIONS: NonZeroU32 = NonZeroU32::new(4_096).expect("it is not zero");

    /// Returns the salt for all tokens of a user.
    pub fn salt(user: &str) -> String {
        format!("quipu_{user}")
    }

    /// Returns the keys that a server stores for a token: the StoredKey, followed by the ServerKey.
    pub fn keys(self, token: &Token) -> Vec<u8> {
        self.derive(token.reveal(), Self::salt(token.user()).as_bytes())
    }

    /// Returns the length of [`Self::keys`] in bytes.
    pub fn key_bytes(self) -> usize {
        2 * self.hmac().digest_algorithm().output_len()
    }

    /// Returns the ServerSignature if a client's `proof` of the AuthMessage `message` fits the
    /// stored `keys`.
    pub fn verify(self, keys: &[u8], message: &str, proof: &[u8]) -> Option<Vec<u8>> {
        let (stored_key, server_key) = keys.split_at(keys.len() / 2);
        let signature = self.sign(stored_key, message);
        if keys.len() != self.key_bytes() || proof.len() != signature.len() {
            return None;
        }
        let client_key: Vec<_> = proof.iter().zip(signature).map(|(a, b)| a ^ b).collect();
        verify_slices_are_equal(&self.hash(&client_key), stored_key).ok()?;
        Some(self.sign(server_key, message))
    }

    fn derive(self, password: &str, salt: &[u8]) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let mut salted = vec![0; self.key_bytes() / 2];
        pbkdf2::derive(algorithm, Self::ITERATIONS, salt, password.as_bytes(), &mut salted);
        self.keys_of_salted(&salted)
    }

    /// Like [`Self::keys`], for the SaltedPassword of a password.
    pub fn keys_of_salted(self, salted: &[u8]) -> Vec<u8> {
        [self.hash(&self.sign(salted, "Client Key")), self.sign(salted, "Server Key")].concat()
    }

    fn sign(self, key: &[u8], message: &str) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(self.hmac(), key), message.as_bytes()).as_ref().to_vec()
    }

    fn hash(self, bytes: &[u8]) -> Vec<u8> {
        digest(self.hmac().digest_algorithm(), bytes).as_ref().to_vec()
    }

    fn hmac(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine as _};

    use super::*;

    #[test]
    fn only_the_proof_of_the_example_in_rfc_7677_is_accepted() {
        let bytes = |text| BASE64_STANDARD.decode(text).unwrap();
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let salt = "W22ZaJ0SNY7soEsUEjb6gQ==";
        let message =
            format!("n=user,r={},r={nonce},s={salt},i=4096,c=biws,r={nonce}", &nonce[..20]);
        let proof = bytes("dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let keys = Scram::Sha256.derive("pencil", &bytes(salt));
        let signature = bytes("6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert_eq!(Scram::Sha256.verify(&keys, &message, &proof), Some(signature));
        assert_eq!(Scram::Sha256.verify(&keys, &message[1..], &proof), None);
        assert_eq!(Scram::Sha256.verify(&keys, &message, &proof[1..]), None);
        assert_eq!(Scram::Sha256.verify(&[], &message, &proof), None);
    }
}
