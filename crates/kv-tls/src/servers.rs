//! Server certificate verification for connections that do not use a cluster's pinned certificates.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use crate::Authorities;
use crate::adapted::{self, Adapted};
use crate::certificate::parsed;
use crate::provider::ALGORITHMS;

/// Accepts server certificates issued by the given CAs.
#[derive(Debug)]
pub struct Servers {
    authorities: Authorities,
    checks_name: bool,
}

impl Servers {
    /// Creates a verifier that also checks the certificate against the requested host name.
    #[must_use]
    pub const fn by_name(authorities: Authorities) -> Self {
        Self { authorities, checks_name: true }
    }

    /// Creates a verifier that skips host name verification, as Redis does.
    #[must_use]
    pub const fn of_any_name(authorities: Authorities) -> Self {
        Self { authorities, checks_name: false }
    }
}

/// Whether `name` matches one of the certificate's subject alternative names.
#[must_use]
pub fn has_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    check_name(certificate, name).is_ok()
}

fn check_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    verify_server_name(&ParsedCertificate::try_from(&Adapted::end_entity(certificate).der)?, name)
}

/// Returns the common name of a certificate without subject alternative names, such as a v1 certificate.
/// OpenSSL treats it as a DNS name.
fn only_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = parsed(certificate).filter(|one| matches!(one.subject_alternative_name(), Ok(None)))?;
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let only = self.checks_name.then(|| only_name(certificate)).flatten();
        self.authorities.verify_as(certificate, between, now, only.is_some())?;
        match (only, name) {
            (Some(only), ServerName::DnsName(name)) if only.eq_ignore_ascii_case(name.as_ref()) => {}
            (Some(only), _) => {
                let (expected, presented) = (name.to_owned(), vec![format!("the common name {only:?}")]);
                return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
            }
            (None, _) if self.checks_name => check_name(certificate, name)?,
            (None, _) => {}
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        adapted::verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        adapted::verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
