//! Turns a login into a user.
//!
//! Each login mechanism creates a [`Principal`], and [`Access::user`] finds the principal's user
//! in the metadata. A node repeats that step for each request, so a credential that was revoked or
//! has expired stops working at once. No other module knows what a credential is.
//!
//! # Invariants
//! * An open stream resolves its user as a new login would, so that a person who is locked out of a
//!   login pattern cannot keep reading.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::User;
use quipu_protocol::proto::internal::ServeKafkaRequest;
use quipu_protocol::tls::{
    ADMIN, ClientCertificate, NodeTls, Scram, TokenHash, is_jwt, token_id, user_of,
};
use quipu_protocol::types::now_ms;
use quipu_protocol::types::text::time;

use super::Access;
use crate::clients::audit::Actor;
use crate::clients::connections::{ClientEntry, Login};
use crate::error::{AccessError, invalid};
use crate::limits::calls::Holder;
use crate::oidc::Verified;
use crate::{Error, Freshness};

// A stranger must not learn which users exist, so an unknown user and an unknown token have the
// same error.
const UNKNOWN_TOKEN: &str = "the token is not valid: it was revoked, or is not from this cluster";
/// Time after the expiry of an external credential in which running calls can end in order. New
/// calls get no such time.
const EXPIRY_GRACE_MS: i64 = 3_000;

/// What a client shows to log in.
#[derive(Debug)]
pub enum Credential<'a> {
    /// A token of Quipu, which contains the name of its user, or a JSON Web Token.
    Token(&'a str),
    Certificate(Arc<ClientCertificate>),
    /// The result of an earlier login.
    Principal(Principal),
}

/// The user that a client claims to be, and the client's proof.
#[derive(Debug, Clone)]
pub struct Principal {
    name: String,
    proof: Proof,
}

#[derive(Debug, Clone)]
enum Proof {
    /// The hash of a token of Quipu. [`Access::user`] compares it with the tokens of the user.
    Token(TokenHash),
    /// An external identity like `oidc:alice@example.org`. The login ends if the client's
    /// identities later select another user.
    Identity {
        identity: String,
        /// The claim `sub` of a JSON Web Token, for the audit log. It names the person even if
        /// `identity` names a group. Empty for a certificate.
        subject: String,
        expires_ms: i64,
        witness: Witness,
    },
}

/// The evidence for an external identity. [`Access::user`] checks it again for each request.
#[derive(Debug, Clone)]
enum Witness {
    Token(Arc<Verified>),
    Certificate(Arc<ClientCertificate>),
    /// Another node has the client's connection, and ends it when the credential is no longer
    /// valid.
    Node,
}

impl Principal {
    /// Returns the id of the token, if the client has logged in with a token of Quipu.
    fn token_id(&self) -> Option<String> {
        match &self.proof {
            Proof::Token(hash) => Some(token_id(hash.bytes())),
            Proof::Identity { .. } => None,
        }
    }

    /// Shows this user for a connection in the list of clients, unless that has a user already.
    pub fn show_on(&self, connection: &ClientEntry) {
        connection.note_user(|| Login {
            user: self.name().to_owned(),
            token_id: self.token_id().unwrap_or_default(),
        });
    }

    /// Returns the principal of a client that has sent a name with a token of Quipu.
    pub(crate) fn with_token(name: &str, token: &str) -> Self {
        Self { name: name.to_owned(), proof: Proof::Token(TokenHash::of(token)) }
    }

    /// Returns the login that [`Self::pass_on`] has put into a request, if there is one.
    pub fn forwarded(request: &ServeKafkaRequest) -> Option<Self> {
        let proof = match request.identity.clone() {
            identity if identity.is_empty() => {
                Proof::Token(TokenHash::from_bytes(&request.token_sha256)?)
            }
            identity => Proof::Identity {
                identity,
                subject: request.subject.clone(),
                expires_ms: i64::MAX,
                witness: Witness::Node,
            },
        };
        Some(Self { name: request.user.clone(), proof })
    }

    /// Puts the login into a request for another node.
    pub(crate) fn pass_on(&self, request: &mut ServeKafkaRequest) {
        request.user.clone_from(&self.name);
        match &self.proof {
            Proof::Token(hash) => request.token_sha256 = hash.bytes().to_vec().into(),
            Proof::Identity { identity, subject, .. } => {
                request.identity.clone_from(identity);
                request.subject.clone_from(subject);
            }
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn holder(&self) -> Holder {
        Holder::User(self.name.clone())
    }

    /// Returns the time until a JSON Web Token expires. The client is expected to have a newer
    /// token by then.
    pub fn lifetime(&self) -> Option<Duration> {
        let Proof::Identity { expires_ms, witness: Witness::Token(_), .. } = &self.proof else {
            return None;
        };
        Some(Duration::from_millis(expires_ms.saturating_sub(now_ms()).max(1).unsigned_abs()))
    }

    /// Describes the client for the audit log, without its secret.
    pub(crate) fn actor(&self, address: IpAddr) -> Actor {
        let (login, subject) = match &self.proof {
            Proof::Token(hash) => {
                (format!("token:{}/{}", self.name, token_id(hash.bytes())), String::new())
            }
            Proof::Identity { identity, subject, .. } => (identity.clone(), subject.clone()),
        };
        Actor { user: self.name.clone(), login, subject, address }
    }

    /// Returns true for the token in `admin.token`, which is valid without the metadata.
    pub(super) fn is_built_in_admin(&self, tls: &NodeTls) -> bool {
        self.name == ADMIN && matches!(&self.proof, Proof::Token(hash) if tls.is_admin(hash))
    }
}

impl Access {
    /// Returns the principal for a credential. [`Self::user`] checks tokens of Quipu, and this
    /// function all other credentials.
    ///
    /// # Errors
    /// [`AccessError::InvalidToken`]; [`Error::Starting`]; [`Error::IssuerUnreachable`].
    pub async fn identify(&self, credential: Credential<'_>) -> Result<Principal, Error> {
        match credential {
            Credential::Principal(principal) => Ok(principal),
            Credential::Token(token) if is_jwt(token) => {
                let Some(issuer) = self.state.issuer() else {
                    let text = "this node accepts no tokens of OpenID Connect: set oidc.issuer";
                    return Err(invalid(text).into());
                };
                let verified = issuer.verify(token).await?;
                check_expiry("token", verified.expires_ms, 0)?;
                self.find_identity(
                    verified.expires_ms,
                    verified.subject.clone(),
                    Witness::Token(verified),
                )
                .await
            }
            Credential::Token(token) => {
                Ok(Principal::with_token(user_of(token).unwrap_or_default(), token))
            }
            Credential::Certificate(certificate) => {
                check_expiry("client certificate", certificate.expires_ms, 0)?;
                self.find_identity(
                    certificate.expires_ms,
                    String::new(),
                    Witness::Certificate(certificate),
                )
                .await
            }
        }
    }

    /// Returns the identities that a witness proves now.
    fn identities_of(&self, witness: &Witness) -> Result<Arc<[String]>, AccessError> {
        match witness {
            Witness::Token(verified) if verified.key.strong_count() == 0 => {
                Err(invalid("the issuer has withdrawn the key of the token"))
            }
            Witness::Token(verified) => Ok(verified.identities.clone()),
            Witness::Certificate(certificate) => {
                self.tls.identify_client(certificate).map_err(invalid)
            }
            Witness::Node => Ok(Arc::default()),
        }
    }

    /// Returns the principal of the user that has one of the identities which `witness` proves.
    async fn find_identity(
        &self,
        expires_ms: i64,
        subject: String,
        witness: Witness,
    ) -> Result<Principal, Error> {
        let identities = &*self.identities_of(&witness)?;
        let find = |state: &State| {
            let (user, identity) = state.user_with_identity(identities)?;
            Some((user.name.clone(), identity.to_owned()))
        };
        let Some((name, identity)) = self.find_newest(find).await? else {
            let first = identities.first().map_or("certificate:", String::as_str);
            let text = format!(
                "no user has the identity {first:?}: see `quipu user grant --help` for --identity"
            );
            return Err(invalid(text).into());
        };
        Ok(Principal { name, proof: Proof::Identity { identity, subject, expires_ms, witness } })
    }

    /// Returns the salt and the iteration count for the SCRAM login of a user, whether the user
    /// exists or not.
    ///
    /// # Errors
    /// [`Error::Starting`].
    pub async fn scram_salt(&self, name: &str, scram: Scram) -> Result<(Vec<u8>, u32), Error> {
        let of_password = |state: &State| {
            let password = state.user(name)?.password(scram)?;
            Some((password.password_salt.clone(), password.password_iterations))
        };
        // The built-in administrator can log in without the metadata.
        let found = if name == ADMIN { None } else { self.find_newest(of_password).await? };
        // An unknown user gets a salt, too, so that a stranger cannot learn which users exist.
        Ok(found.unwrap_or_else(|| (Scram::salt(name).into_bytes(), Scram::ITERATIONS.get())))
    }

    /// Checks the proof of a SCRAM login against all tokens of a user. Returns the principal, and
    /// the ServerSignature.
    ///
    /// # Errors
    /// [`AccessError::InvalidToken`]; [`Error::Starting`].
    pub async fn identify_scram(
        &self,
        name: &str,
        scram: Scram,
        message: &str,
        proof: &[u8],
    ) -> Result<(Principal, Vec<u8>), Error> {
        let verify = |hash: &[u8], sha256: &[u8], sha512: &[u8]| {
            let keys = if scram == Scram::Sha256 { sha256 } else { sha512 };
            let signature = scram.verify(keys, message, proof)?;
            let proof = Proof::Token(TokenHash::from_bytes(hash)?);
            Some((Principal { name: name.to_owned(), proof }, signature))
        };
        let of_user = |state: &State| {
            let mut tokens = state.user(name)?.tokens.iter();
            tokens.find_map(|token| verify(&token.hash, &token.scram_sha256, &token.scram_sha512))
        };
        // The token of the built-in administrator is in `admin.token`, and not in the metadata.
        let admin = if name == ADMIN { self.tls.admin_hashes() } else { None };
        let found = match admin {
            Some(admin) => verify(&admin.sha256, &admin.scram_sha256, &admin.scram_sha512),
            None => self.find_newest(of_user).await?,
        };
        let text = "the password is no valid token of this user, or the token has no keys for \
                    SCRAM: see `quipu user list`";
        Ok(found.ok_or_else(|| invalid(text))?)
    }

    /// Searches the metadata. This node may not know a new user yet, so it asks the leader before
    /// it gives up.
    async fn find_newest<T>(&self, find: impl Fn(&State) -> Option<T>) -> Result<Option<T>, Error> {
        if let Some(found) = find(&*self.state.state(Freshness::SinceStart).await?) {
            return Ok(Some(found));
        }
        // After a failure, the login is refused, and the client tries again.
        self.state.catch_up_before_refusal().await;
        Ok(find(&*self.state.local_state()?))
    }

    /// Returns the user of a principal, if its credential is valid now.
    pub(super) fn user<'a>(
        &self,
        state: &'a State,
        principal: &Principal,
    ) -> Result<&'a User, AccessError> {
        let user = state.user(&principal.name);
        let (identity, expires_ms, witness) = match &principal.proof {
            Proof::Identity { identity, expires_ms, witness, .. } => {
                (identity, *expires_ms, witness)
            }
            Proof::Token(hash) => {
                let Some(user) = user else { return Err(invalid(UNKNOWN_TOKEN)) };
                let Some(token) = user.tokens.iter().find(|token| hash.is(&token.hash)) else {
                    return Err(invalid(UNKNOWN_TOKEN));
                };
                // A token with the time 0 never expires.
                if token.expires_ms > 0 {
                    check_expiry("token", token.expires_ms, 0)?;
                }
                return Ok(user);
            }
        };
        check_expiry("login", expires_ms, EXPIRY_GRACE_MS)?;
        // The same search as for a new login, because an administrator can have given the client to
        // another user.
        let proven = self.identities_of(witness)?;
        // A forwarded login has only the identity that the client's own node has selected.
        let identities =
            if matches!(witness, Witness::Node) { std::slice::from_ref(identity) } else { &proven };
        match state.user_with_identity(identities) {
            Some((user, _)) if user.name == principal.name => Ok(user),
            Some((other, _)) => Err(invalid(format!(
                "the identity {identity:?} now logs in as {}; log in again",
                other.name
            ))),
            None => Err(invalid(format!("the identity {identity:?} was revoked"))),
        }
    }
}

/// Returns the credential of a client that has sent a name and a password, which must be a token.
pub fn password<'a>(name: &str, token: &'a str) -> Result<Credential<'a>, AccessError> {
    match user_of(token) {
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

/// Fails if `expires_ms` has passed by `grace_ms` or more. `what` names the credential.
fn check_expiry(what: &str, expires_ms: i64, grace_ms: i64) -> Result<(), AccessError> {
    if expires_ms.saturating_add(grace_ms) <= now_ms() {
        return Err(invalid(format!("the {what} has expired at {}", time(expires_ms))));
    }
    Ok(())
}
