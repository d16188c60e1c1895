//! Why a file or a peer is refused, and what helps. No text shows a part of a key.

use std::io;
use std::sync::Arc;

use rustls::{CertificateError, Error, OtherError, PeerMisbehaved};

/// Why a certificate or its key cannot be used. The text never shows a part of either.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Unusable {
    /// The text has no certificate.
    #[error("{}", Unreadable::NoCertificate)]
    Certificate,
    /// The text has no key.
    #[error("{}", Unreadable::NoKey)]
    Key,
    /// The key is that of another certificate.
    #[error("{}", Unreadable::Mismatch)]
    Mismatch,
    /// The kind of file, key or certificate is not supported.
    #[error("{}", explain(.0))]
    Unsupported(#[from] Error),
}

/// What is wrong with a file of certificates or with a key, in more detail than [`Unusable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unreadable {
    /// The file has no certificate.
    #[error("no certificate in PEM")]
    NoCertificate,
    /// The file has no key, or a damaged one.
    #[error("no unencrypted private key in PEM")]
    NoKey,
    /// The key is that of another certificate.
    #[error("the key does not belong to the certificate")]
    Mismatch,
    /// A part of the file is cut off or changed.
    #[error(
        "the PEM is damaged: a line BEGIN or END is missing or not on its own, or what is between them has changed"
    )]
    Damaged,
    /// No handshake could be made with the certificate.
    #[error(
        "the certificate has a critical extension that is not known; have it issued with that extension not critical"
    )]
    Extension,
    /// The file is DER or PKCS #12.
    #[error(
        "the file is binary, not PEM; convert a certificate by `openssl x509 -inform der -in FILE -out tls.crt`, a key by \
         `openssl pkey -inform der -in FILE -out tls.key`, or PKCS #12 by `openssl pkcs12 -nodes -in FILE -out tls.pem`"
    )]
    Binary,
    /// The certificates are in a PKCS #7 container.
    #[error("the file is PKCS #7; convert it by `openssl pkcs7 -print_certs -in FILE -out tls.crt`")]
    Pkcs7,
    /// The passphrase is missing or wrong, or the cipher is not supported.
    #[error("the key is encrypted; decrypt it by `openssl pkey -in FILE -out tls.key`")]
    Encrypted,
    /// The key is restricted to RSA-PSS.
    #[error(
        "a key of the type RSA-PSS is not supported; make one by `openssl genpkey -algorithm RSA -out tls.key`, and get a \
         certificate for it"
    )]
    RsaPss,
    /// The key's algorithm, size or form is not supported.
    #[error(
        "the key is none of RSA (2048 to 4096 bits), P-256, P-384, P-521 and Ed25519; name the curve of such a key by \
         `openssl ec -param_enc named_curve -conv_form uncompressed -in FILE -out tls.key`, or make a key by \
         `openssl genpkey -algorithm RSA -out tls.key`, and get a certificate for it"
    )]
    KindOfKey,
    /// OpenSSL's settings of trust forbid the use.
    #[error(
        "a TRUSTED CERTIFICATE is not trusted for this use; remove it, or lift its limits by \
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

/// Why the certificate of a peer is refused, where rustls has no error for it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "it is signed with SHA-1, MD5 or another unsupported algorithm, or by an unsupported key such as RSA-PSS; sign it anew by \
         `openssl x509 -x509toreq -copy_extensions copy -in FILE -key tls.key | \
         openssl x509 -req -copy_extensions copy -CA ca.crt -CAkey ca.key -sha256 -days 365 -out tls.crt`"
    )]
    Signature,
    #[error("its key usage or that of its CA does not allow this use")]
    Usage,
    #[error("its CA has ended, is no CA, or may not sign through so many intermediate ones")]
    Authority,
    #[error(
        "below a CA with name constraints it must be X.509 v3 with subjectAltName, no CA itself, and without critical policies"
    )]
    Constrained,
    #[error("it has a critical extension that is not known; have it issued with that extension not critical")]
    Extension,
    #[error("{0:?}")]
    Other(webpki::Error),
}

impl From<Refusal> for Error {
    fn from(why: Refusal) -> Self {
        CertificateError::Other(OtherError(Arc::new(why))).into()
    }
}

/// An error of rustls in words for users.
#[must_use]
pub fn explain(error: &Error) -> String {
    match error {
        Error::Other(why) => why.to_string(),
        Error::InvalidCertificate(CertificateError::Other(why)) => format!("invalid peer certificate: {why}"),
        Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName) => {
            "the client's server name (SNI) is no host name; have it send the host without a port, or no name"
                .into()
        }
        other => other.to_string(),
    }
}

/// The error of a connection, with [`explain`] applied if it is one of rustls.
#[must_use]
pub fn explained(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(inner) => io::Error::new(error.kind(), explain(inner)),
        None => error,
    }
}
