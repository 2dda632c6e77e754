//! Verifies client certificates with `clients.crt` and `clients.crl`.
//!
//! The TLS library checks the chains, but this module looks up the revocations. The library uses
//! only the first list with the name of an issuer. It also reports only one error for all possible
//! chains, so a client could hide a revocation behind the error of a further certificate.
//!
//! The signatures of the lists are not checked: the operator provides the lists, and they can only
//! take access away. An authority whose issuer is in `clients.crt`, too, is only offered as a part
//! of chains, so that the revocation of that issuer counts.
//!
//! # Invariants
//! * Every certificate of a chain is checked against every revocation list, so that no revoked
//!   certificate can log in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientCertVerifierBuilder, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::certificate::names_of;
use super::connect::roots;
use super::files::{CLIENT_AUTHORITIES, Files, REVOCATION_LISTS, invalid};
use super::pem;
use super::{TlsError, provider};

/// Also accepts clients without a certificate, which then need a token.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    /// Checks all but the revocations.
    chains: Arc<dyn ClientCertVerifier>,
    /// The authorities at which a chain may end.
    anchors: Vec<CertificateDer<'static>>,
    revocations: Revocations,
    /// All certificates in `clients.crt`, their names, and those that are not trusted by
    /// themselves.
    authorities: Vec<CertificateDer<'static>>,
    subjects: Vec<DistinguishedName>,
    intermediates: Vec<CertificateDer<'static>>,
    /// The first time at which the newest list of an authority is outdated, in milliseconds
    /// since 1970.
    pub(super) lists_expire_ms: Option<i64>,
}

/// The serial numbers of the revoked certificates, by the encoded name of their issuer.
#[derive(Debug, Default)]
struct Revocations(BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>);

/// The names of a revoked certificate, for the audit log.
#[derive(Debug, thiserror::Error)]
#[error("the certificate for {0:?}, or one of its authorities, is revoked")]
struct Revoked(Vec<String>);

impl ClientVerifier {
    /// Returns `None` without `clients.crt`, or if all of its authorities are revoked.
    pub(super) fn new(files: &Files) -> Result<Option<Self>, TlsError> {
        let Some(file) = &files.client_authorities else { return Ok(None) };
        let subjects = roots(file).map_err(invalid(CLIENT_AUTHORITIES))?.subjects();
        let authorities = pem::blocks::<CertificateDer<'_>>(file);
        let authorities = authorities.map_err(invalid(CLIENT_AUTHORITIES))?;
        let lists = read_lists(files)?;
        let revocations = Revocations::new(&lists)?;
        let mut has_revoked_anchor = false;
        let mut anchors = Vec::new();
        let mut intermediates = Vec::new();
        for authority in &authorities {
            if has_issuer_among(authority, &authorities) {
                intermediates.push(authority.clone());
            } else if revocations.contains(authority) && !is_root(authority) {
                has_revoked_anchor = true;
            } else {
                anchors.push(authority.clone());
            }
        }
        if has_revoked_anchor && anchors.is_empty() {
            // After an error, a running node would continue to trust the revoked authority.
            return Ok(None);
        }
        let builder = trusting(&anchors).map_err(invalid(CLIENT_AUTHORITIES))?;
        let chains = builder.clone().build().map_err(invalid(CLIENT_AUTHORITIES))?;

        let lists_expire_ms = first_expiry_ms(&lists);
        // The library refuses the lists whose entries have another meaning, such as indirect lists.
        builder.with_crls(lists).build().map_err(|error| {
            TlsError(format!(
                "{REVOCATION_LISTS} is not valid ({error}); a list must have version 2, with a CRL \
                 number"
            ))
        })?;
        Ok(Some(Self {
            chains,
            anchors,
            revocations,
            authorities,
            subjects,
            intermediates,
            lists_expire_ms,
        }))
    }

    /// Returns a verifier for the chains whose anchor has not expired. The library checks the dates
    /// of all other certificates, but not those of an anchor.
    fn chains_at(&self, now: UnixTime) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        let now = now.as_secs().cast_signed();
        let mut valid = self.anchors.clone();
        valid.retain(|it| parse(it).is_none_or(|it| now <= it.validity().not_after.timestamp()));
        if valid.len() == self.anchors.len() {
            return Ok(self.chains.clone());
        }
        // The builder fails only if no anchor is left.
        trusting(&valid)?.build().map_err(|_| CertificateError::Expired.into())
    }

    /// Returns the first time after `now_ms` at which an authority is no longer valid. Both are in
    /// milliseconds since 1970.
    pub(super) fn next_expiry_ms(&self, now_ms: i64) -> i64 {
        let authorities = self.authorities.iter().filter_map(parse);
        // A certificate is still valid during the second of its `not_after`.
        let ends = authorities.map(|it| (it.validity().not_after.timestamp() + 1) * 1_000);
        ends.filter(|end_ms| *end_ms > now_ms).min().unwrap_or(i64::MAX)
    }

    /// Returns the names that count in the first certificate of a chain.
    pub(super) fn names_of(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Vec<String> {
        let Some(own) = parse(own) else { return Vec::new() };
        let mut candidates: Vec<_> =
            others.iter().chain(&self.authorities).filter_map(parse).collect();
        // This search follows all chains that the library can have chosen.
        let mut issuers = vec![own.issuer().as_raw().to_vec()];
        let mut has_constraints = false;
        while let Some(issuer) = issuers.pop() {
            for authority in
                candidates.extract_if(.., |candidate| candidate.subject().as_raw() == issuer)
            {
                has_constraints |= !matches!(authority.name_constraints(), Ok(None));
                issuers.push(authority.issuer().as_raw().to_vec());
            }
        }
        names_of(&own, has_constraints)
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if parse(own).is_none() || others.iter().any(|other| parse(other).is_none()) {
            // The library has another parser. If it accepted this chain, this module could miss a
            // revocation or a name constraint.
            return Err(CertificateError::BadEncoding.into());
        }
        let others: Vec<_> = others.iter().chain(&self.intermediates).cloned().collect();
        let chains = self.chains_at(now)?;
        let verified = chains.verify_client_cert(own, &others, now)?;
        // An authority can have a new certificate beside a revoked one, so one chain is enough.
        let mut unrevoked = others.clone();
        unrevoked.retain(|other| !self.revocations.contains(other));
        let has_chain = unrevoked.len() == others.len()
            || chains.verify_client_cert(own, &unrevoked, now).is_ok();
        if !has_chain || self.revocations.contains(own) {
            let revoked = OtherError(Arc::new(Revoked(self.names_of(own, &others))));
            return Err(CertificateError::Other(revoked).into());
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

impl Revocations {
    fn new(lists: &[CertificateRevocationListDer<'_>]) -> Result<Self, TlsError> {
        let mut revocations = Self::default();
        for list in lists {
            let (_, list) = parse_x509_crl(list).map_err(invalid(REVOCATION_LISTS))?;
            let serials = revocations.0.entry(list.issuer().as_raw().to_vec()).or_default();
            for entry in list.iter_revoked_certificates() {
                serials.insert(entry.raw_serial().to_vec());
            }
        }
        Ok(revocations)
    }

    fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        let Some(certificate) = parse(certificate) else { return false };
        let serials = self.0.get(certificate.issuer().as_raw());
        serials.is_some_and(|serials| serials.contains(certificate.raw_serial()))
    }
}

/// Describes why a client certificate is refused.
pub(super) fn describe(cause: &CertificateError) -> String {
    match cause {
        CertificateError::Other(OtherError(other)) => {
            format!("the client certificate is not valid: {other}")
        }
        _ => format!("the client certificate is not valid: {cause}"),
    }
}

/// Returns the builder of a verifier that trusts `anchors`.
fn trusting(anchors: &[CertificateDer<'_>]) -> Result<ClientCertVerifierBuilder, Error> {
    let mut store = RootCertStore::empty();
    for anchor in anchors {
        store.add(anchor.clone())?;
    }
    Ok(WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider()))
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    Some(parse_x509_certificate(certificate).ok()?.1)
}

/// Returns true if an authority is its own issuer. Its serial number may be that of a certificate
/// which it has issued, so its own list does not revoke it.
fn is_root(authority: &CertificateDer<'_>) -> bool {
    parse(authority).is_some_and(|it| it.issuer().as_raw() == it.subject().as_raw())
}

fn has_issuer_among(authority: &CertificateDer<'_>, all: &[CertificateDer<'_>]) -> bool {
    let Some(authority) = parse(authority) else { return false };
    let issuer = authority.issuer().as_raw();
    issuer != authority.subject().as_raw()
        && all.iter().filter_map(parse).any(|other| other.subject().as_raw() == issuer)
}

fn read_lists(files: &Files) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let Some(file) = &files.revocation_lists else { return Ok(Vec::new()) };
    let lists = pem::blocks(file).map_err(invalid(REVOCATION_LISTS))?;
    if lists.is_empty() {
        return Err(TlsError(format!(
            "{REVOCATION_LISTS} contains no revocation list in PEM form"
        )));
    }
    Ok(lists)
}

fn first_expiry_ms(lists: &[CertificateRevocationListDer<'_>]) -> Option<i64> {
    let mut by_issuer = BTreeMap::new();
    for list in lists {
        if let Ok((_, list)) = parse_x509_crl(list)
            && let Some(next) = list.next_update()
        {
            let latest = by_issuer.entry(list.issuer().as_raw().to_vec()).or_insert(i64::MIN);
            *latest = next.timestamp().saturating_mul(1_000).max(*latest);
        }
    }
    by_issuer.into_values().min()
}
