//! Pairs a private key with its certificate chain, in the order that peers expect.

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::X509Certificate;

use crate::adapted::Adapted;
use crate::certificate::parsed;
use crate::provider::signing_key;
use crate::{Unreadable, Unusable, read_certificates, read_key};

/// Parses the certificates in a PEM string.
///
/// # Errors
/// If the string is malformed or contains no certificate.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, Unusable> {
    Ok(read_certificates(text.as_bytes())?)
}

/// Parses a certificate and its private key from PEM strings.
///
/// # Errors
/// If the certificate or key is unusable, or they do not match.
pub fn key_pair(certificate: &str, key: &str) -> Result<CertifiedKey, Unusable> {
    Ok(certified(&certificates(certificate)?, &read_key(key.as_bytes(), "")?, &[])?)
}

/// Builds the chain for a key: first the matching certificate from `own`, then each successive issuer, then
/// the rest of `own`. Intermediates missing from `own` are taken from `authorities`.
///
/// # Errors
/// If the key is unsupported, or `own` has no usable certificate for it.
pub fn certified(
    own: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'_>,
    authorities: &[CertificateDer<'static>],
) -> Result<CertifiedKey, Unreadable> {
    let key = signing_key(key)?;
    let public = key.public_key().ok_or(Unreadable::KindOfKey)?.to_vec();
    let own: Option<Vec<_>> = own.iter().map(|der| Some((der, parsed(der)?))).collect();
    let own = own.ok_or(Unreadable::Damaged)?;
    let authorities: Vec<_> = authorities.iter().filter_map(|der| Some((der, parsed(der)?))).collect();

    let mut last = own.iter().find(|(_, one)| one.public_key().raw == public).ok_or(Unreadable::Mismatch)?;
    match webpki::EndEntityCert::try_from(&Adapted::end_entity(last.0).der) {
        Ok(_) => {}
        Err(webpki::Error::UnsupportedCriticalExtension) => return Err(Unreadable::Extension),
        Err(_) => return Err(Unreadable::Damaged),
    }
    let mut chain = vec![last.0.clone()];
    while !has_issued(&last.1, &last.1) {
        let is_next = |(der, one): &&(&CertificateDer<'_>, X509Certificate<'_>)| {
            has_issued(one, &last.1) && !chain.iter().any(|known| known == *der)
        };
        // Omit the root, which peers already have. If an intermediate was renewed, use the newest version.
        let missing = authorities
            .iter()
            .filter(is_next)
            .max_by_key(|(_, one)| (has_issued(one, one), one.validity().not_after));
        let Some(next) = own.iter().find(is_next).or(missing.filter(|(_, one)| !has_issued(one, one))) else {
            break;
        };
        chain.push(next.0.clone());
        last = next;
    }
    // Keep the remaining certificates, which may chain to other roots.
    for &(der, _) in &own {
        if !chain.contains(der) {
            chain.push(der.clone());
        }
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Whether `issuer` issued `certificate`, judging by names and key identifiers. Verifying the signature is
/// left to the peer.
fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    let has = issuer.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    });
    let wanted = certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0),
        _ => None,
    });
    issuer.subject().as_raw() == certificate.issuer().as_raw()
        && has.zip(wanted).is_none_or(|(has, wanted)| has == wanted)
}
