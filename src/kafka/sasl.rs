//! The messages of the SASL mechanisms.
//!
//! | mechanism | messages of the client | source |
//! |---|---|---|
//! | PLAIN | the name of a user, and a token as the password | RFC 4616 |
//! | SCRAM-SHA-256, SCRAM-SHA-512 | the name of a user; then a proof of a token | RFC 5802 |
//! | OAUTHBEARER | a token | RFC 7628 |

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quipu_api::Error;
use quipu_api::access::{Access, Credential, password};
use quipu_api::error::{AccessError, invalid};
use quipu_protocol::tls::Scram;
use uuid::Uuid;

/// The mechanisms, each with its first state.
pub(super) const MECHANISMS: [(&str, Exchange); 4] = [
    ("PLAIN", Exchange::Plain),
    ("SCRAM-SHA-256", Exchange::ScramName(Scram::Sha256)),
    ("SCRAM-SHA-512", Exchange::ScramName(Scram::Sha512)),
    ("OAUTHBEARER", Exchange::Bearer),
];

/// A login in progress: the message that the client sends next.
#[derive(Debug)]
pub(super) enum Exchange {
    Plain,
    Bearer,
    ScramName(Scram),
    ScramProof(Challenge),
}

/// The first two messages of a SCRAM login, against which the server checks the client's proof.
#[derive(Debug)]
pub(super) struct Challenge {
    scram: Scram,
    name: String,
    /// The beginning of the client's first message, which its second message repeats in base64.
    header: String,
    /// The nonce of the client, followed by the random nonce of the server.
    nonce: String,
    /// The beginning of the AuthMessage of RFC 5802, which the proof signs: the client's first
    /// message without its header, and the server's reply.
    transcript: String,
}

/// The result of a client's message, with the reply to the client.
pub(super) enum Step<'a> {
    Continue(Exchange, String),
    /// The credential still has to be checked.
    Done(Credential<'a>, String),
}

impl Exchange {
    /// Handles the next message of the client.
    ///
    /// # Errors
    /// [`AccessError::InvalidToken`] with the reason; [`Error::Starting`].
    pub(super) async fn step<'a>(
        self,
        access: &Access,
        message: &'a [u8],
    ) -> Result<Step<'a>, Error> {
        let message = std::str::from_utf8(message).map_err(|_| malformed())?;
        Ok(match self {
            Self::Plain => Step::Done(plain(message)?, String::new()),
            Self::Bearer => {
                Step::Done(Credential::Token(bearer(message).ok_or_else(malformed)?), String::new())
            }
            Self::ScramName(scram) => {
                let name = message
                    .split(',')
                    .nth(2)
                    .and_then(|name| name.strip_prefix("n="))
                    .ok_or_else(malformed)?;
                let (salt, iterations) = access.scram_salt(name, scram).await?;
                let (challenge, reply) =
                    Challenge::new(scram, message, &salt, iterations).ok_or_else(malformed)?;
                Step::Continue(Self::ScramProof(challenge), reply)
            }
            Self::ScramProof(challenge) => {
                let (signed, proof) = challenge.proof_in(message).ok_or_else(malformed)?;
                let (user, signature) = access
                    .identify_scram(&challenge.name, challenge.scram, &signed, &proof)
                    .await?;
                Step::Done(
                    Credential::Principal(user),
                    format!("v={}", BASE64_STANDARD.encode(signature)),
                )
            }
        })
    }
}

impl Challenge {
    /// Parses the client's first message, like `n,,n=shop,r=NONCE`. Returns the challenge and the
    /// reply to the client, or `None` if the message is refused.
    fn new(scram: Scram, message: &str, salt: &[u8], iterations: u32) -> Option<(Self, String)> {
        // Kafka has no channel binding, which would begin with `p=`.
        let (acts_as, bare) =
            message.strip_prefix(['n', 'y'])?.strip_prefix(',')?.split_once(',')?;
        let mut attributes = bare.split(',');
        let name = attributes.next()?.strip_prefix("n=")?;
        if !acts_as.is_empty() && acts_as.strip_prefix("a=") != Some(name) {
            // The authorization identity names another user. No user may act as another one.
            return None;
        }
        let nonce =
            format!("{}{}", attributes.next()?.strip_prefix("r=")?, Uuid::new_v4().simple());
        let reply = format!("r={nonce},s={},i={iterations}", BASE64_STANDARD.encode(salt));
        let header = BASE64_STANDARD.encode(message.strip_suffix(bare)?);
        Some((
            Self {
                scram,
                name: name.to_owned(),
                header,
                nonce,
                transcript: format!("{bare},{reply}"),
            },
            reply,
        ))
    }

    /// Reads a second message like `c=biws,r=NONCE,p=PROOF`. Returns the AuthMessage and the proof.
    fn proof_in(&self, message: &str) -> Option<(String, Vec<u8>)> {
        let (rest, proof) = message.rsplit_once(",p=")?;
        let mut attributes = rest.split(',');
        let header = attributes.next()?.strip_prefix("c=")?;
        if header != self.header {
            // The proof does not sign the header of the first message, only this copy of it.
            return None;
        }
        let nonce = attributes.next()?.strip_prefix("r=")?;
        // Only the end is compared: before version 2.6.1, librdkafka repeats its own part of the
        // nonce in front. Kafka accepts that, too.
        if !nonce.ends_with(&self.nonce) {
            // The message belongs to another exchange.
            return None;
        }
        let proof = BASE64_STANDARD.decode(proof).ok()?;
        Some((format!("{},{rest}", self.transcript), proof))
    }
}

/// Reads the message of PLAIN. No error depends on the users of the cluster, which a stranger must
/// not learn.
fn plain(message: &str) -> Result<Credential<'_>, AccessError> {
    let parts: Vec<&str> = message.split('\0').collect();
    let [acts_as, name, token] = parts[..] else { return Err(malformed()) };
    if !acts_as.is_empty() && acts_as != name {
        // The authorization identity names another user. No user may act as another one.
        return Err(malformed());
    }
    password(name, token)
}

/// Returns the token in a message of OAUTHBEARER, like `n,,\x01auth=Bearer TOKEN\x01\x01`.
fn bearer(message: &str) -> Option<&str> {
    let value = message.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?;
    let (scheme, token) = value.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    Some(token.trim())
}

fn malformed() -> AccessError {
    invalid("the message does not fit the SASL mechanism")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_must_repeat_the_header_and_the_nonce_of_its_own_exchange() {
        let challenge =
            || Challenge::new(Scram::Sha256, "n,,n=shop,r=abc", b"quipu_shop", 4_096).unwrap().0;
        let own = challenge();
        let is_read = |header: &str, nonce: &str| {
            own.proof_in(&format!("c={header},r={nonce},p=AAAA")).is_some()
        };
        assert!(is_read("biws", &own.nonce) && is_read("biws", &format!("abc{}", own.nonce)));
        assert!(!is_read("eSws", &own.nonce) && !is_read("biws", &challenge().nonce));
        for other in [
            "",
            "n,,",
            "p=tls-unique,,n=shop,r=abc",
            "n,a=admin,n=shop,r=abc",
            "n,,m=x,n=shop,r=abc",
        ] {
            assert!(
                Challenge::new(Scram::Sha256, other, b"quipu_shop", 4_096).is_none(),
                "{other}"
            );
        }
    }
}
