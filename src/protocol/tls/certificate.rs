//! Reads the names and the expiry date of a certificate. The TLS library tells neither.

use std::sync::{Mutex, Weak};

use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use tokio_util::either::Either;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::Stream;

/// The certificate that a client has shown in its handshake.
#[derive(Debug)]
pub struct ClientCertificate {
    /// The common name, followed by the alternative names: DNS names, URIs and email addresses.
    pub names: Vec<String>,
    /// The time at which the certificate or one of its authorities expires, in milliseconds since 1970.
    pub expires_ms: i64,
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The verifier that has accepted the certificate last. Changed TLS files give a new verifier.
    pub(super) accepted_by: Mutex<Option<Weak<dyn ClientCertVerifier>>>,
}

impl ClientCertificate {
    /// Returns the certificate of a connection's client, if the client has shown one.
    pub fn of(stream: &Stream) -> Option<Self> {
        let Either::Right(tls) = stream else { return None };
        let chain = tls.get_ref().1.peer_certificates()?.to_vec();
        let (_, own) = parse_x509_certificate(chain.first()?).ok()?;
        let common = own.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        let alternative = own.subject_alternative_name().ok()?;
        let alternative = alternative.iter().flat_map(|found| &found.value.general_names);
        let alternative = alternative.filter_map(|name| match name {
            GeneralName::DNSName(name) | GeneralName::URI(name) | GeneralName::RFC822Name(name) => {
                Some(*name)
            }
            _ => None,
        });
        let names = common.chain(alternative).map(str::to_owned).collect();
        Some(Self { names, expires_ms: expiry_ms(&chain)?, chain, accepted_by: Mutex::default() })
    }
}

/// Returns the time at which the first certificate of a chain expires, in milliseconds since 1970.
pub(super) fn expiry_ms(chain: &[CertificateDer<'_>]) -> Option<i64> {
    let parsed = chain.iter().filter_map(|der| parse_x509_certificate(der).ok());
    parsed.map(|(_, certificate)| certificate.validity().not_after.timestamp() * 1_000).min()
}
