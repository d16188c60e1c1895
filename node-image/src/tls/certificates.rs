//! Reads certificates from the configured places, and decides which peers are trusted.

use std::fmt;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use kv_core::directive::Settings;
use pkcs8::{EncryptedPrivateKeyInfo, SecretDocument};
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
};

use super::Allowed;

/// Why TLS cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read, or has the wrong content.
    #[error("no {what} in {place}: {error}")]
    Unreadable {
        /// The expected content.
        what: &'static str,
        /// Its path.
        place: String,
        /// The error.
        error: pem::Error,
    },
    /// No authority is configured.
    #[error("no authority to trust: name those that sign the peer's certificate (tls-ca-cert-file)")]
    NoAuthority,
    /// The certificate or its key is missing.
    #[error("a certificate and its key are needed (tls-cert-file, tls-key-file)")]
    NoCertificate,
    /// The certificate and its key cannot be used.
    #[error("the certificate or its key cannot be used: {0}")]
    Unfit(#[from] rustls::Error),
    /// The node does not support this version of TLS.
    #[error("tls-protocols: there is no {0:?}; the node speaks TLSv1.2 and TLSv1.3")]
    Protocol(String),
    /// None of the ciphers is supported.
    #[error(
        "tls-ciphersuites: none of {0:?} is known; there are TLS_AES_256_GCM_SHA384, TLS_AES_128_GCM_SHA256 and \
         TLS_CHACHA20_POLY1305_SHA256"
    )]
    Suites(String),
    /// The authorities cannot be used.
    #[error("the authorities cannot be used: {0}")]
    Authorities(#[from] VerifierBuilderError),
    /// No handshake could succeed.
    #[error(
        "tls-ciphers has no cipher for the certificate's {0:?} key; add one, or allow TLSv1.3 in tls-protocols"
    )]
    NoCipher(rustls::SignatureAlgorithm),
    /// An encrypted key cannot be opened.
    #[error(
        "the key in {0} cannot be decrypted: check tls-key-file-pass, or convert an old format by `openssl pkcs8 -topk8 -v2 aes256`"
    )]
    Encrypted(String),
    /// A certificate is not valid now.
    #[error("the certificate of {0} has ended, or is not valid yet; renew it, or correct the clock")]
    Dates(&'static str),
    /// The operator's file cannot be used.
    #[error("kv-tls-file {path}: {why}")]
    Bundle {
        /// The file.
        path: String,
        /// What is wrong with it.
        why: String,
    },
    /// The system provides no thread.
    #[error("no thread for TLS: {0}")]
    Thread(#[from] io::Error),
}

/// Whether clients must have a certificate (`tls-auth-clients`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Auth {
    /// Clients need no certificate.
    No,
    /// Clients need no certificate, but if they have one, it must be valid.
    Optional,
    /// Clients need a certificate.
    Yes,
}

impl Auth {
    /// The value with this name in the directive.
    #[must_use]
    pub fn named(name: &str) -> Self {
        match name {
            "no" => Self::No,
            "optional" => Self::Optional,
            _ => Self::Yes,
        }
    }
}

/// The password of an encrypted key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Passphrase(pub String);

impl fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

/// The certificates for connections within a managed cluster. Clones share them, and stay equal through a renewal, so that no
/// connection is made anew for it.
#[derive(Clone, Debug)]
pub struct Member(Arc<RwLock<Arc<ClientConfig>>>);

impl Member {
    /// Begins with these certificates.
    #[must_use]
    pub fn new(config: &Arc<ClientConfig>) -> Self {
        Self(Arc::new(RwLock::new(Arc::clone(config))))
    }

    /// Has new connections use these certificates.
    pub fn renew(&self, config: &Arc<ClientConfig>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(config);
    }
}

impl PartialEq for Member {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Member {}

/// Certificates or a key. This is the path of a PEM file or of a directory with such files, or the text itself.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Pem(pub String);

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.place())
    }
}

impl Pem {
    fn place(&self) -> &str {
        if self.is_text() { "the text that was given" } else { &self.0 }
    }

    fn is_text(&self) -> bool {
        self.0.contains("-----BEGIN")
    }

    /// Reads the present content. It is empty if nothing is configured.
    fn read(&self, what: &'static str) -> Result<Vec<u8>, TlsError> {
        if self.0.is_empty() || self.is_text() {
            return Ok(self.0.clone().into_bytes());
        }
        let path = Path::new(&self.0);
        let read = if path.is_dir() { read_folder(path) } else { fs::read(path) };
        read.map_err(|error| self.unreadable(what, pem::Error::Io(error)))
    }

    fn unreadable(&self, what: &'static str, error: pem::Error) -> TlsError {
        TlsError::Unreadable { what, place: self.place().to_owned(), error }
    }

    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        const WHAT: &str = "certificates";
        if self.0.is_empty() {
            return Ok(Vec::new());
        }
        let text = self.read(WHAT)?;
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
        match found {
            Ok(found) if found.is_empty() => Err(self.unreadable(WHAT, pem::Error::NoItemsFound)),
            found => found.map_err(|error| self.unreadable(WHAT, error)),
        }
    }

    fn key(&self, passphrase: &Passphrase) -> Result<PrivateKeyDer<'static>, TlsError> {
        let text = self.read("key")?;
        let text = String::from_utf8_lossy(&text);
        if text.contains("BEGIN ENCRYPTED") || text.contains(",ENCRYPTED") {
            return decrypt(&text, passphrase).ok_or_else(|| TlsError::Encrypted(self.place().to_owned()));
        }
        // The error of the parser could show a line of the key.
        PrivateKeyDer::from_pem_slice(text.as_bytes())
            .map_err(|_| self.unreadable("key", pem::Error::NoItemsFound))
    }
}

fn decrypt(text: &str, passphrase: &Passphrase) -> Option<PrivateKeyDer<'static>> {
    const END: &str = "-----END ENCRYPTED PRIVATE KEY-----";
    let section = text.get(text.find("-----BEGIN ENCRYPTED")?..text.find(END)? + END.len())?;
    let (_, sealed) = SecretDocument::from_pem(section).ok()?;
    let key = EncryptedPrivateKeyInfo::try_from(sealed.as_bytes()).ok()?.decrypt(&passphrase.0).ok()?;
    Some(PrivateKeyDer::Pkcs8(key.as_bytes().to_vec().into()))
}

/// The content of all files in a directory, in the order of their names.
fn read_folder(path: &Path) -> io::Result<Vec<u8>> {
    let mut files: Vec<_> = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
    files.sort();
    let mut all = Vec::new();
    for file in files.iter().filter(|file| file.is_file()) {
        all.extend(fs::read(file)?);
        all.push(b'\n');
    }
    Ok(all)
}

/// The certificate of a node, and the authorities that it trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The certificates of the trusted authorities. If there are none, those of the system are trusted.
    pub authorities: Pem,
    /// Additional authorities.
    pub further: Pem,
    /// The node's own certificate, followed by those between it and its authority. Empty if there is none.
    pub certificate: Pem,
    /// The key of the certificate.
    pub key: Pem,
    /// The password of the key, if that is encrypted.
    pub passphrase: Passphrase,
    /// The certificates of a managed cluster, which replace all other fields.
    pub member: Option<Member>,
    /// The allowed versions and ciphers.
    pub allowed: Allowed,
}

impl Identity {
    /// The identity for `tls-port`.
    #[must_use]
    pub fn to_clients(settings: &Settings) -> Self {
        Self::configured(settings, ["tls-cert-file", "tls-key-file"])
    }

    /// The identity for `tls-replication`.
    #[must_use]
    pub fn to_parent(settings: &Settings) -> Self {
        match settings.text("tls-client-cert-file") {
            "" => Self::to_clients(settings),
            _ => Self::configured(settings, ["tls-client-cert-file", "tls-client-key-file"]),
        }
    }

    /// The identity for `spec.source`, which the operator gives to a managed node.
    #[must_use]
    pub fn to_source(settings: &Settings) -> Self {
        let [authorities, certificate, key] =
            ["kv-source-ca", "kv-source-cert", "kv-source-key"].map(|name| pem(settings, name));
        Self { authorities, certificate, key, ..Self::default() }
    }

    fn configured(settings: &Settings, own: [&str; 2]) -> Self {
        let [certificate, key] = own.map(|name| pem(settings, name));
        let [authorities, further] = ["tls-ca-cert-file", "tls-ca-cert-dir"].map(|name| pem(settings, name));
        let passphrase = Passphrase(settings.text(&format!("{}-pass", own[1])).to_owned());
        Self {
            authorities,
            further,
            certificate,
            key,
            passphrase,
            member: None,
            allowed: Allowed::new(settings),
        }
    }

    fn trusted(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let mut all = self.authorities.certificates()?;
        all.extend(self.further.certificates()?);
        Ok(all)
    }

    /// The configuration for a client. A server is trusted if its certificate belongs to an authority, or is signed by
    /// one. Its name is only checked if the authorities of the system are used, because they sign certificates for
    /// everybody. Redis never checks it.
    pub(super) fn client(&self) -> Result<Arc<ClientConfig>, TlsError> {
        if let Some(Member(config)) = &self.member {
            return Ok(Arc::clone(&config.read().unwrap_or_else(PoisonError::into_inner)));
        }
        let provider = self.allowed.provider()?;
        let private = self.trusted()?;
        let roots =
            if private.is_empty() { rustls_native_certs::load_native_certs().certs } else { private.clone() };
        let inner =
            WebPkiServerVerifier::builder_with_provider(store(roots)?, Arc::clone(&provider)).build()?;
        let verifier = Arc::new(Verifier { inner, private });
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.allowed.versions()?)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let own = self.certificate.certificates()?;
        if own.is_empty() {
            return Ok(Arc::new(builder.with_no_client_auth()));
        }
        Ok(Arc::new(builder.with_client_auth_cert(own, self.key.key(&self.passphrase)?)?))
    }

    /// The configuration for a server. `auth` says whether its clients need certificates; those in `pinned` are always good.
    pub(super) fn server(
        &self,
        auth: Auth,
        pinned: &[CertificateDer<'static>],
    ) -> Result<ServerConfig, TlsError> {
        let provider = self.allowed.provider()?;
        if self.allowed.ignores_ciphers() {
            crate::warning!(
                "tls-ciphers selects no ECDHE cipher with AES-GCM or ChaCha20: the node has only those, and offers all"
            );
        }
        let own = self.certificate.certificates()?;
        if own.is_empty() || self.key.0.is_empty() {
            return Err(TlsError::NoCertificate);
        }
        let (key, versions) = (self.key.key(&self.passphrase)?, self.allowed.versions()?);
        let algorithm = provider.key_provider.load_private_key(key.clone_key())?.algorithm();
        let mut offered = provider.cipher_suites.iter().filter(|suite| versions.contains(&suite.version()));
        if !offered.any(|suite| suite.usable_for_signature_algorithm(algorithm)) {
            return Err(TlsError::NoCipher(algorithm));
        }
        let verifier = match auth {
            Auth::No => WebPkiClientVerifier::no_client_auth(),
            Auth::Optional | Auth::Yes => {
                let trusted = self.trusted()?;
                let roots = store(trusted.clone())?;
                let builder = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
                let builder = if auth == Auth::Yes { builder } else { builder.allow_unauthenticated() };
                Arc::new(kv_tls::Clients { inner: builder.build()?, trusted, pinned: pinned.to_vec() })
            }
        };
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions)?;
        Ok(builder.with_client_cert_verifier(verifier).with_single_cert(own, key)?)
    }

    /// The present content of all files.
    pub(super) fn texts(&self) -> Result<[Vec<u8>; 4], TlsError> {
        Ok([
            self.authorities.read("certificates")?,
            self.further.read("certificates")?,
            self.certificate.read("certificates")?,
            self.key.read("key")?,
        ])
    }
}

fn pem(settings: &Settings, name: &str) -> Pem {
    Pem(settings.text(name).to_owned())
}

fn store(certificates: Vec<CertificateDer<'static>>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    match roots.add_parsable_certificates(certificates) {
        (0, _) => Err(TlsError::NoAuthority),
        _ => Ok(Arc::new(roots)),
    }
}

/// Decides whether a server is trusted.
#[derive(Debug)]
struct Verifier {
    inner: Arc<WebPkiServerVerifier>,
    /// The configured authorities. Empty if those of the system are used.
    private: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        use CertificateError::{NotValidForName, NotValidForNameContext, Other, UnknownIssuer};
        match self.inner.verify_server_cert(certificate, between, name, ocsp, now) {
            // The name is checked last, so everything else was valid.
            Err(rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }))
                if !self.private.is_empty() =>
            {
                Ok(ServerCertVerified::assertion())
            }
            // A self-signed certificate is not signed by another authority, and may not be allowed to act as one
            // itself.
            Err(rustls::Error::InvalidCertificate(Other(_) | UnknownIssuer))
                if self.private.iter().any(|trusted| trusted == certificate) =>
            {
                Ok(ServerCertVerified::assertion())
            }
            outcome => outcome,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
