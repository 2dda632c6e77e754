//! The messages of the SASL mechanisms.
//!
//! | mechanism | messages of the client | source |
//! |---|---|---|
//! | PLAIN | the name of a user, and a token as the password | RFC 4616 |
//! | SCRAM-SHA-256, SCRAM-SHA-512 | the name of a user; then a proof that the client has a token | RFC 5802 |
//! | OAUTHBEARER | a token | RFC 7628 |

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quipu_protocol::tls::{self, Scram, is_jwt};
use uuid::Uuid;

use crate::api::Error;
use crate::api::access::{Access, AccessError, Credential, invalid};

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

/// What both sides of a SCRAM login have sent before the proof.
#[derive(Debug)]
pub(super) struct Challenge {
    scram: Scram,
    name: String,
    /// The beginning of the client's first message, which its second message repeats in base64.
    header: String,
    nonce: String,
    /// The first two parts of the AuthMessage.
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
    /// Reads a first message like `n,,n=shop,r=NONCE`. Also returns the reply.
    fn new(scram: Scram, message: &str, salt: &[u8], iterations: u32) -> Option<(Self, String)> {
        // Kafka has no channel binding, which would begin with `p=`.
        let (acts_as, bare) =
            message.strip_prefix(['n', 'y'])?.strip_prefix(',')?.split_once(',')?;
        let mut attributes = bare.split(',');
        let name = attributes.next()?.strip_prefix("n=")?;
        if !acts_as.is_empty() && acts_as.strip_prefix("a=") != Some(name) {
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
        let has_header = attributes.next()?.strip_prefix("c=")? == self.header;
        // Before version 2.6.1, librdkafka repeats its own part of the nonce in front. Kafka accepts that, too.
        let has_nonce = attributes.next()?.strip_prefix("r=")?.ends_with(&self.nonce);
        (has_header && has_nonce)
            .then_some((format!("{},{rest}", self.transcript), BASE64_STANDARD.decode(proof).ok()?))
    }
}

/// Reads the message of PLAIN. No error depends on the users of the cluster, which a stranger must not learn.
fn plain(message: &str) -> Result<Credential<'_>, AccessError> {
    let (name, token) = match message.split('\0').collect::<Vec<_>>()[..] {
        [acts_as, name, token] if acts_as.is_empty() || acts_as == name => (name, token),
        _ => return Err(malformed()),
    };
    match tls::user_of(token) {
        Some(owner) if owner == name => Ok(Credential::Token(token)),
        Some(owner) => {
            Err(invalid(format!("this is a token of {owner}: use {owner} as the user name, too")))
        }
        // Only the cluster knows the user of a JWT, so any name will do.
        None if is_jwt(token) => Ok(Credential::Token(token)),
        None => Err(invalid(
            "the password is no token: a token begins with quipu_ and the name of the user",
        )),
    }
}

/// Returns the token in a message of OAUTHBEARER, like `n,,\x01auth=Bearer TOKEN\x01\x01`.
fn bearer(message: &str) -> Option<&str> {
    let value = message.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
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
