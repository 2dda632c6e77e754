//! Reads the names and the expiry date of a certificate. The TLS library tells neither.
//!
//! # Invariants
//! * A common name is not an identity if name constraints could forbid it. Otherwise, a team's CA
//!   could issue a certificate for the administrator.

use std::sync::{Arc, Mutex, Weak};

use rustls::pki_types::CertificateDer;
use tokio_util::either::Either;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::Stream;
use super::clients::ClientVerifier;

/// The certificate that a client has shown in its handshake.
#[derive(Debug)]
pub struct ClientCertificate {
    /// The time at which the certificate or one of its authorities expires, in milliseconds
    /// since 1970.
    pub expires_ms: i64,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) accepted: Mutex<Option<Accepted>>,
}

/// The result of the last check of a certificate.
#[derive(Debug)]
pub(super) struct Accepted {
    /// Changed TLS files give a new verifier.
    pub(super) by: Weak<ClientVerifier>,
    /// The time at which the next authority of that verifier expires, in milliseconds since 1970.
    pub(super) until_ms: i64,
    pub(super) identities: Arc<[String]>,
}

impl ClientCertificate {
    /// Returns the certificate of a connection's client, if the client has shown one.
    pub fn of(stream: &Stream) -> Option<Self> {
        let Either::Right(tls) = stream else { return None };
        let chain = tls.get_ref().1.peer_certificates()?.to_vec();
        Some(Self { expires_ms: expiry_ms(&chain)?, chain, accepted: Mutex::default() })
    }
}

/// Returns the names of a certificate for which its authorities vouch. `has_constraints` is true if
/// one of them has name constraints.
///
/// The TLS library checks constraints only for DNS names. So below a constrained authority, the
/// common name or a URI could pose as anybody. The common name also counts only without alternative
/// names, as RFC 6125 has it for servers, because many authorities check only these.
pub(super) fn names_of(certificate: &X509Certificate<'_>, has_constraints: bool) -> Vec<String> {
    let Ok(alternative) = certificate.subject_alternative_name() else { return Vec::new() };
    let Some(alternative) = alternative else {
        let common = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        return if has_constraints { Vec::new() } else { common.map(str::to_owned).collect() };
    };
    let mut names = Vec::new();
    for name in &alternative.value.general_names {
        // The signs keep a name of one kind from posing as a name of another kind.
        let name = match name {
            GeneralName::DNSName(name) if !name.contains([':', '@']) => name,
            GeneralName::URI(name) if !has_constraints && name.contains(':') => name,
            GeneralName::RFC822Name(name)
                if !has_constraints && name.contains('@') && !name.contains(':') =>
            {
                name
            }
            _ => continue,
        };
        names.push((*name).to_owned());
    }
    names
}

/// Returns the time at which the first certificate of a chain expires, in milliseconds since 1970.
pub(super) fn expiry_ms(chain: &[CertificateDer<'_>]) -> Option<i64> {
    let parsed = chain.iter().filter_map(|der| parse_x509_certificate(der).ok());
    parsed.map(|(_, certificate)| certificate.validity().not_after.timestamp() * 1_000).min()
}
