//! Trusted CAs and certificate chain verification.

use std::cell::Cell;

use pkcs8::der::asn1::ObjectIdentifier;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{X509Certificate, X509Version};

use crate::adapted::{Adapted, OfOriginal};
use crate::certificate::parsed;
use crate::error::Refusal;
use crate::provider::ALGORITHMS;
use crate::{Unreadable, pem};

/// The kind of peer certificate that a CA is trusted to issue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Server certificates.
    Servers,
    /// Client certificates.
    Clients,
}

impl Purpose {
    pub(crate) const fn oid(self) -> ObjectIdentifier {
        match self {
            Self::Servers => const { ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1") },
            Self::Clients => const { ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2") },
        }
    }
}

/// Trusted CAs.
#[derive(Clone, Debug)]
pub struct Authorities {
    purpose: Purpose,
    /// The CA certificates, in the same order as `anchors`.
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    /// Public keys of the certificates that the file marks as untrusted for this purpose.
    distrusted: Vec<Vec<u8>>,
}

impl Authorities {
    /// Trusts these certificates.
    ///
    /// # Errors
    /// If none of the certificates can be parsed.
    pub fn new(certificates: Vec<CertificateDer<'static>>, purpose: Purpose) -> Result<Self, Unreadable> {
        let with_anchor = |der: CertificateDer<'static>| {
            let anchor = webpki::anchor_from_trusted_cert(&der).ok()?.to_owned();
            Some((der, anchor))
        };
        let (certificates, anchors): (Vec<_>, Vec<_>) =
            certificates.into_iter().filter_map(with_anchor).unzip();
        if anchors.is_empty() {
            return Err(Unreadable::NoCertificate);
        }
        Ok(Self { purpose, certificates, anchors, distrusted: Vec::new() })
    }

    /// Trusts the certificates in a PEM file, subject to the trust settings of any `TRUSTED CERTIFICATE`.
    ///
    /// # Errors
    /// If the file is malformed or contains no trusted certificate.
    pub fn read(file: &[u8], purpose: Purpose) -> Result<Self, Unreadable> {
        let (trusted, others): (Vec<_>, Vec<_>) =
            pem::entries(file)?.into_iter().partition(|entry| entry.is_trusted_for(purpose));
        if trusted.is_empty() && !others.is_empty() {
            return Err(Unreadable::Distrusted);
        }
        let distrusted: Vec<_> = others.iter().filter_map(|entry| public_key(&entry.der)).collect();
        let trusted = trusted.into_iter().map(|entry| entry.der);
        let trusted = trusted.filter(|der| !has_key_among(der, &distrusted)).collect();
        Ok(Self { distrusted, ..Self::new(trusted, purpose)? })
    }

    /// The trusted certificates.
    #[must_use]
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// The trusted certificates as plain PEM.
    ///
    /// # Errors
    /// If the file also distrusts a certificate, which plain PEM cannot express.
    pub fn to_pem(&self) -> Result<String, Unreadable> {
        self.distrusted
            .is_empty()
            .then(|| pem::write_certificates(&self.certificates))
            .ok_or(Unreadable::Distrusted)
    }

    pub(crate) fn subjects(&self) -> Vec<DistinguishedName> {
        self.anchors.iter().map(|anchor| DistinguishedName::in_sequence(&anchor.subject)).collect()
    }

    /// Verifies that a certificate is valid, and either chains to a trusted CA or is itself trusted. Host
    /// names are not checked.
    ///
    /// # Errors
    /// If the certificate is not trusted.
    pub fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        self.verify_as(certificate, between, now, false)
    }

    /// Like [`Self::verify`]. Set `by_common_name` if the certificate has no DNS names and is matched by its
    /// common name instead.
    pub(crate) fn verify_as(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
        by_common_name: bool,
    ) -> Result<(), Error> {
        let is_distrusted = |der: &CertificateDer<'_>| has_key_among(der, &self.distrusted);
        if is_distrusted(certificate) {
            return Err(CertificateError::UnknownIssuer.into());
        }
        let between = between.iter().filter(|der| !is_distrusted(der)).map(Adapted::intermediate);
        let own = Adapted::end_entity(certificate);
        let der = own.der.clone();
        let adapted: Vec<_> = std::iter::once(own).chain(between).collect();
        let between: Vec<_> = adapted.iter().skip(1).map(|one| one.der.clone()).collect();
        let algorithms: Vec<_> = ALGORITHMS
            .all
            .iter()
            .map(|&algorithm| OfOriginal { algorithm, certificates: &adapted })
            .collect();
        let algorithms: Vec<_> =
            algorithms.iter().map(|one| one as &dyn SignatureVerificationAlgorithm).collect();

        let refusal = Cell::new(None);
        let further = |path: &VerifiedPath<'_>| {
            let mut all =
                path.intermediate_certificates().map(webpki::Cert::der).chain([path.end_entity().der()]);
            if !by_common_name && !all.any(|der| adapted.iter().any(|one| one.stands_for(&der))) {
                return Ok(());
            }
            self.check_as_openssl(path, now).map_err(|why| {
                refusal.set(Some(why));
                webpki::Error::UnknownIssuer
            })
        };
        let usage = match self.purpose {
            Purpose::Servers => KeyUsage::server_auth(),
            Purpose::Clients => KeyUsage::client_auth(),
        };
        let outcome = EndEntityCert::try_from(&der).and_then(|own| {
            own.verify_for_usage(&algorithms, &self.anchors, &between, now, usage, None, Some(&further))
                .map(drop)
        });
        // A server and its clients often share one self-signed certificate. webpki has already checked its
        // validity period.
        let is_trusted = || self.certificates.iter().any(|trusted| trusted == certificate);
        match outcome {
            Ok(()) => Ok(()),
            Err(webpki::Error::RequiredEkuNotFoundContext(_))
                if is_trusted() && parsed(certificate).is_some_and(|one| one.is_ca()) =>
            {
                Ok(())
            }
            Err(error) if is_about_issuer(&error) && is_trusted() => Ok(()),
            Err(error) => Err(refusal.take().map_or_else(|| refused(error), Error::from)),
        }
    }

    /// Runs the additional checks that OpenSSL performs, for a path that webpki would not accept unmodified.
    fn check_as_openssl(&self, path: &VerifiedPath<'_>, now: UnixTime) -> Result<(), Refusal> {
        let own = path.end_entity().der();
        if !parsed(&own).is_some_and(|own| self.allows_handshakes(&own)) {
            return Err(Refusal::Usage);
        }
        let between: Vec<_> = path.intermediate_certificates().map(webpki::Cert::der).collect();
        for der in &between {
            self.check_issuer(&parsed(der).ok_or(Refusal::Authority)?)?;
        }
        // A renewed CA may be in the file twice.
        let roots =
            self.certificates.iter().zip(&self.anchors).filter(|(_, anchor)| *anchor == path.anchor());
        let root =
            roots.filter_map(|(der, _)| parsed(der)).find(|root| may_be_root(root, between.len(), now));
        self.check_issuer(&root.ok_or(Refusal::Authority)?)
    }

    fn allows_handshakes(&self, certificate: &X509Certificate<'_>) -> bool {
        let serves = self.purpose == Purpose::Servers;
        certificate.iter_extensions().all(|extension| match extension.parsed_extension() {
            ParsedExtension::KeyUsage(usage) => {
                usage.digital_signature() || usage.key_agreement() || (serves && usage.key_encipherment())
            }
            ParsedExtension::NSCertType(kind) if serves => kind.ssl_server(),
            ParsedExtension::NSCertType(kind) => kind.ssl_client(),
            _ => true,
        })
    }

    fn check_issuer(&self, issuer: &X509Certificate<'_>) -> Result<(), Refusal> {
        let serves = self.purpose == Purpose::Servers;
        issuer.iter_extensions().try_for_each(|extension| match extension.parsed_extension() {
            // OpenSSL also applies name constraints to common names.
            ParsedExtension::NameConstraints(_) => Err(Refusal::Constrained),
            ParsedExtension::KeyUsage(usage) if !usage.key_cert_sign() => Err(Refusal::Usage),
            ParsedExtension::ExtendedKeyUsage(usage)
                if !(if serves { usage.server_auth } else { usage.client_auth }) =>
            {
                Err(Refusal::Usage)
            }
            ParsedExtension::UnsupportedExtension { .. } | ParsedExtension::ParseError { .. }
                if extension.critical =>
            {
                Err(Refusal::Extension)
            }
            _ => Ok(()),
        })
    }
}

/// Whether a trusted certificate can act as a root at `now`, with `between` intermediates below it.
fn may_be_root(root: &X509Certificate<'_>, between: usize, now: UnixTime) -> bool {
    let valid = root.validity().not_before.timestamp()..=root.validity().not_after.timestamp();
    let is_ca = match root.basic_constraints() {
        Ok(Some(limits)) => {
            limits.value.ca && limits.value.path_len_constraint.is_none_or(|max| between <= max as usize)
        }
        _ => root.version() == X509Version::V1 && root.subject().as_raw() == root.issuer().as_raw(),
    };
    is_ca && valid.contains(&now.as_secs().cast_signed())
}

fn has_key_among(der: &CertificateDer<'_>, keys: &[Vec<u8>]) -> bool {
    !keys.is_empty() && public_key(der).is_none_or(|key| keys.contains(&key))
}

fn public_key(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    Some(parsed(der)?.public_key().raw.to_vec())
}

const fn is_about_issuer(error: &webpki::Error) -> bool {
    use webpki::Error::{
        EndEntityUsedAsCa, InvalidSignatureForPublicKey, UnknownIssuer, UnsupportedSignatureAlgorithmContext,
        UnsupportedSignatureAlgorithmForPublicKeyContext,
    };
    matches!(
        error,
        UnknownIssuer
            | EndEntityUsedAsCa
            | InvalidSignatureForPublicKey
            | UnsupportedSignatureAlgorithmContext(_)
            | UnsupportedSignatureAlgorithmForPublicKeyContext(_)
    )
}

/// Maps a webpki error to a rustls error, which determines the alert sent to the peer.
fn refused(error: webpki::Error) -> Error {
    use webpki::Error as Webpki;
    match error {
        Webpki::BadDer | Webpki::BadDerTime | Webpki::TrailingData(_) => CertificateError::BadEncoding.into(),
        Webpki::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }.into()
        }
        Webpki::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }.into()
        }
        Webpki::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        Webpki::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
        Webpki::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose.into(),
        Webpki::UnsupportedSignatureAlgorithmContext(_)
        | Webpki::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Refusal::Signature.into(),
        Webpki::UnsupportedCriticalExtension => Refusal::Extension.into(),
        other => Refusal::Other(other).into(),
    }
}
