//! Errors for rejected files and peers, with advice on fixing them. Messages never include key material.

use std::io;
use std::sync::Arc;

use rustls::{CertificateError, Error, OtherError, PeerMisbehaved};

/// Why a certificate or its key cannot be used. The message never includes any of their contents.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Unusable {
    /// The input contains no certificate.
    #[error("{}", Unreadable::NoCertificate)]
    Certificate,
    /// The input contains no key.
    #[error("{}", Unreadable::NoKey)]
    Key,
    /// The key does not match the certificate.
    #[error("{}", Unreadable::Mismatch)]
    Mismatch,
    /// The kind of file, key or certificate is not supported.
    #[error("{}", explain(.0))]
    Unsupported(#[from] Error),
}

/// What is wrong with a certificate file or key, in more detail than [`Unusable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unreadable {
    /// The file has no certificate.
    #[error("no certificate found in the PEM data")]
    NoCertificate,
    /// The key is missing or malformed.
    #[error("no unencrypted private key found in the PEM data")]
    NoKey,
    /// The key does not match the certificate.
    #[error("the private key does not match the certificate")]
    Mismatch,
    /// A section of the file is truncated or corrupt.
    #[error(
        "the PEM data is malformed: a BEGIN or END marker is missing or not on its own line, or the data \
         between them is corrupt"
    )]
    Damaged,
    /// The certificate has an unknown critical extension, so every handshake would fail.
    #[error(
        "the certificate has an unknown critical extension; have it reissued with that extension marked \
         non-critical"
    )]
    Extension,
    /// The file is DER or PKCS #12.
    #[error(
        "the file is binary, not PEM; convert a certificate with `openssl x509 -inform der -in FILE -out \
         tls.crt`, a key with `openssl pkey -inform der -in FILE -out tls.key`, or PKCS #12 with `openssl \
         pkcs12 -nodes -in FILE -out tls.pem`"
    )]
    Binary,
    /// The certificates are in a PKCS #7 container.
    #[error("the file is PKCS #7; convert it with `openssl pkcs7 -print_certs -in FILE -out tls.crt`")]
    Pkcs7,
    /// The passphrase is missing or wrong, or the cipher is not supported.
    #[error("the key is encrypted; decrypt it with `openssl pkey -in FILE -out tls.key`")]
    Encrypted,
    /// The key is restricted to RSA-PSS.
    #[error(
        "RSA-PSS keys are not supported; generate an RSA key with `openssl genpkey -algorithm RSA -out \
         tls.key`, and get a certificate for it"
    )]
    RsaPss,
    /// The key's algorithm, size or encoding is not supported.
    #[error(
        "the key must be RSA (2048 to 4096 bits), P-256, P-384, P-521 or Ed25519; convert a key on one of \
         these curves to named-curve form with `openssl ec -param_enc named_curve -conv_form uncompressed \
         -in FILE -out tls.key`, or generate a new key with `openssl genpkey -algorithm RSA -out tls.key` \
         and get a certificate for it"
    )]
    KindOfKey,
    /// The certificate's OpenSSL trust settings forbid this use.
    #[error(
        "a TRUSTED CERTIFICATE is not trusted for this use; remove it, or clear its trust settings with \
         `openssl x509 -clrtrust -clrreject -in FILE -out ca.crt`"
    )]
    Distrusted,
}

impl From<Unreadable> for Error {
    fn from(why: Unreadable) -> Self {
        Self::Other(OtherError(Arc::new(why)))
    }
}

impl From<Unreadable> for Unusable {
    fn from(why: Unreadable) -> Self {
        match why {
            Unreadable::NoCertificate => Self::Certificate,
            Unreadable::NoKey => Self::Key,
            Unreadable::Mismatch => Self::Mismatch,
            other => Self::Unsupported(other.into()),
        }
    }
}

/// Reasons for rejecting a peer certificate that have no matching rustls error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "it is signed with SHA-1, MD5 or another unsupported algorithm, or by an unsupported key such as \
         RSA-PSS; re-sign it with `openssl x509 -x509toreq -copy_extensions copy -in FILE -key tls.key | \
         openssl x509 -req -copy_extensions copy -CA ca.crt -CAkey ca.key -sha256 -days 365 -out tls.crt`"
    )]
    Signature,
    #[error("its key usage or that of its CA does not allow this use")]
    Usage,
    #[error(
        "its CA certificate has expired, is not marked as a CA, or does not allow this many intermediates"
    )]
    Authority,
    #[error(
        "under a CA with name constraints, it must be X.509 v3 with subjectAltName, must not be a CA, and \
         must not have critical policies"
    )]
    Constrained,
    #[error("it has an unknown critical extension; have it reissued with that extension marked non-critical")]
    Extension,
    #[error("{0:?}")]
    Other(webpki::Error),
}

impl From<Refusal> for Error {
    fn from(why: Refusal) -> Self {
        CertificateError::Other(OtherError(Arc::new(why))).into()
    }
}

/// Converts a rustls error into a user-facing message.
#[must_use]
pub fn explain(error: &Error) -> String {
    match error {
        Error::Other(why) => why.to_string(),
        Error::InvalidCertificate(CertificateError::Other(why)) => format!("invalid peer certificate: {why}"),
        Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName) => {
            "the client's server name (SNI) is not a valid host name; configure the client to send the \
             host without a port, or to omit SNI"
                .into()
        }
        other => other.to_string(),
    }
}

/// Applies [`explain`] to a connection error if it wraps a rustls error.
#[must_use]
pub fn explained(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(inner) => io::Error::new(error.kind(), explain(inner)),
        None => error,
    }
}
