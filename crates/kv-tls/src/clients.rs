//! Client certificate verification. A certificate must either be signed by a trusted CA or be one of the CA
//! certificates itself.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::provider::ALGORITHMS;
use crate::{Authorities, adapted};

/// A client certificate verifier.
#[derive(Debug)]
pub struct Clients {
    /// Verifies that a certificate was signed by a trusted CA.
    pub inner: Arc<dyn ClientCertVerifier>,
    /// The CA certificates, which are also accepted directly. A server and its clients often share one
    /// self-signed certificate.
    pub trusted: Vec<CertificateDer<'static>>,
    /// The certificates of the operator and of the other nodes.
    pub pinned: Vec<CertificateDer<'static>>,
}

impl Clients {
    /// Accepts certificates issued by `authorities`, and `pinned` certificates. Unless `required` is set,
    /// also accepts clients without a certificate.
    #[must_use]
    pub fn new(authorities: Authorities, required: bool, pinned: Vec<CertificateDer<'static>>) -> Self {
        let inner = Arc::new(Signed { subjects: authorities.subjects(), authorities, required });
        // `Authorities` already accepts its own certificates directly.
        Self { inner, trusted: Vec::new(), pinned }
    }
}

impl ClientCertVerifier for Clients {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.pinned.iter().any(|pinned| pinned == certificate) {
            return Ok(ClientCertVerified::assertion());
        }
        match self.inner.verify_client_cert(certificate, between, now) {
            // The issuer is checked last, so an expired certificate has already been rejected.
            Err(Error::InvalidCertificate(CertificateError::Other(_) | CertificateError::UnknownIssuer))
                if self.trusted.iter().any(|trusted| trusted == certificate) =>
            {
                Ok(ClientCertVerified::assertion())
            }
            outcome => outcome,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts client certificates issued by the given CAs.
#[derive(Debug)]
struct Signed {
    authorities: Authorities,
    subjects: Vec<DistinguishedName>,
    required: bool,
}

impl ClientCertVerifier for Signed {
    fn client_auth_mandatory(&self) -> bool {
        self.required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.authorities.verify(certificate, between, now).map(|()| ClientCertVerified::assertion())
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
