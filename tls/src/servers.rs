//! Decides which servers are trusted, outside of a cluster with pinned certificates.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use crate::Authorities;
use crate::adapted::{self, Adapted};
use crate::certificate::parsed;
use crate::provider::ALGORITHMS;

/// Trusts servers with a certificate of certain CAs.
#[derive(Debug)]
pub struct Servers {
    authorities: Authorities,
    checks_name: bool,
}

impl Servers {
    /// Trusts a server whose certificate also has the name by which it was called.
    #[must_use]
    pub const fn by_name(authorities: Authorities) -> Self {
        Self { authorities, checks_name: true }
    }

    /// Trusts a server whatever names its certificate has, as Redis does.
    #[must_use]
    pub const fn of_any_name(authorities: Authorities) -> Self {
        Self { authorities, checks_name: false }
    }
}

/// Whether a certificate has this name among its alternative names.
#[must_use]
pub fn has_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    check_name(certificate, name).is_ok()
}

fn check_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    verify_server_name(&ParsedCertificate::try_from(&Adapted::end_entity(certificate).der)?, name)
}

/// The common name of a certificate without alternative names, such as one of v1. OpenSSL takes it for a DNS name.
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
