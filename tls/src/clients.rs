//! Decides which clients are trusted: their certificate must be signed by an authority, or be one of the authorities
//! itself.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::provider::ALGORITHMS;
use crate::{Authorities, adapted};

/// Decides whether a client is trusted.
#[derive(Debug)]
pub struct Clients {
    /// Checks that an authority has signed a certificate.
    pub inner: Arc<dyn ClientCertVerifier>,
    /// The authorities. Often a server and all its clients share one self-signed certificate.
    pub trusted: Vec<CertificateDer<'static>>,
    /// The certificates of the operator and of the other nodes.
    pub pinned: Vec<CertificateDer<'static>>,
}

impl Clients {
    /// Trusts the clients of `authorities`, and holders of a `pinned` certificate. Unless one is `required`, also those without any.
    #[must_use]
    pub fn new(authorities: Authorities, required: bool, pinned: Vec<CertificateDer<'static>>) -> Self {
        let inner = Arc::new(Signed { subjects: authorities.subjects(), authorities, required });
        // `Authorities` itself trusts the holders of its certificates.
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
            // The authority is checked last. An expired certificate was refused before.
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

/// Trusts clients with a certificate of certain CAs.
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
