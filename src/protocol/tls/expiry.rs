//! The time at which a certificate expires. The TLS library does not tell it.

use rustls::pki_types::CertificateDer;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, BERReaderSeq, Tag};

/// Returns the time at which a certificate expires, in milliseconds since 1970. `None` if it is malformed.
pub(super) fn expiry_ms(certificate: &CertificateDer<'_>) -> Option<i64> {
    let seconds = yasna::parse_der(certificate, |certificate| {
        certificate.read_sequence(|parts| {
            let seconds = parts.next().read_sequence(read_expiry)?;
            skip_rest(parts)?;
            Ok(seconds)
        })
    });
    seconds.ok()?.checked_mul(1_000)
}

/// Reads the signed part of a certificate, the `TBSCertificate` of RFC 5280.
fn read_expiry(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<i64> {
    // Certificates of version 1 do not name their version.
    let version = Tag::context(0);
    fields.read_optional(|field| field.read_tagged(version, skip))?;
    for _serial_number_algorithm_and_issuer in 0..3 {
        skip(fields.next())?;
    }
    let seconds = fields.next().read_sequence(|validity| {
        // The time at which it becomes valid.
        skip(validity.next())?;
        let not_after = validity.next();
        Ok(match not_after.lookahead_tag()? {
            TAG_UTCTIME => not_after.read_utctime()?.datetime().unix_timestamp(),
            _ => not_after.read_generalized_time()?.datetime().unix_timestamp(),
        })
    })?;
    skip_rest(fields)?;
    Ok(seconds)
}

fn skip(field: BERReader<'_, '_>) -> ASN1Result<()> {
    field.read_der().map(drop)
}

fn skip_rest(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<()> {
    while fields.read_optional(skip)?.is_some() {}
    Ok(())
}
