//! Loads the configured certificates and builds rustls configurations from them.

use std::fmt;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use kv_tls::{Authorities, Clients, Purpose, Servers, Unreadable};
use kv_types::directive::Settings;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem};
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, ClientConfig, ServerConfig};

use super::Allowed;

const CERTIFICATES: &str = "certificates";

/// An error in the TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read, or has the wrong content.
    #[error("no {what} in {place}: {}", cause(.error))]
    Unreadable {
        /// The expected content.
        what: &'static str,
        /// The file path.
        place: String,
        /// The error.
        error: pem::Error,
    },
    /// No CA is configured.
    #[error("no CA is configured: specify the CAs that sign the peer's certificate (tls-ca-cert-file)")]
    NoAuthority,
    /// The certificate or its key is missing.
    #[error("a certificate and its key are required (tls-cert-file, tls-key-file)")]
    NoCertificate,
    /// The certificate and its key cannot be used.
    #[error("the certificate or its key cannot be used: {}", kv_tls::explain(.0))]
    Unfit(#[from] rustls::Error),
    /// The node does not support this version of TLS.
    #[error("tls-protocols: {0:?} is not supported; use TLSv1.2 or TLSv1.3")]
    Protocol(String),
    /// None of the ciphers is supported.
    #[error(
        "tls-ciphersuites: none of {0:?} is supported; use TLS_AES_256_GCM_SHA384, TLS_AES_128_GCM_SHA256 \
         or TLS_CHACHA20_POLY1305_SHA256"
    )]
    Suites(String),
    /// The CA certificates cannot be used.
    #[error("the CA certificates cannot be used: {0}")]
    Authorities(#[from] VerifierBuilderError),
    /// No allowed cipher suits the certificate's key, so every handshake would fail.
    #[error(
        "tls-ciphers does not include a cipher for the certificate's {0:?} key; add one, or allow TLSv1.3 \
         in tls-protocols"
    )]
    NoCipher(rustls::SignatureAlgorithm),
    /// The private key cannot be decrypted.
    #[error(
        "the key in {0} cannot be decrypted: check tls-key-file-pass, or convert a legacy format with \
         `openssl pkcs8 -topk8 -v2 aes256 -in FILE -out tls.key`"
    )]
    Encrypted(String),
    /// A certificate has expired or is not yet valid.
    #[error("the certificate in {0} has expired or is not valid yet; renew it, or correct the clock")]
    Dates(&'static str),
    /// The TLS bundle written by the operator is unusable.
    #[error("kv-tls-file {path}: {why}")]
    Bundle {
        /// The file path.
        path: String,
        /// Why the TLS bundle is unusable.
        why: String,
    },
    /// A thread cannot be spawned.
    #[error("cannot start a TLS thread: {0}")]
    Thread(#[from] io::Error),
}

fn cause(error: &pem::Error) -> &dyn fmt::Display {
    match error {
        pem::Error::Io(inner) => inner,
        other => other,
    }
}

/// Whether clients must have a certificate (`tls-auth-clients`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Auth {
    /// Clients need no certificate.
    No,
    /// Client certificates are optional, but are verified if presented.
    Optional,
    /// Clients need a certificate.
    Yes,
}

impl Auth {
    /// Parses a `tls-auth-clients` value.
    #[must_use]
    pub fn named(name: &str) -> Self {
        match name {
            "no" => Self::No,
            "optional" => Self::Optional,
            _ => Self::Yes,
        }
    }
}

/// The passphrase for an encrypted key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Passphrase(pub String);

impl fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

/// The certificates for connections within a managed cluster. Clones share them and still compare equal after
/// a renewal, so a renewal does not trigger reconnects.
#[derive(Clone, Debug)]
pub struct Member(Arc<RwLock<Arc<ClientConfig>>>);

impl Member {
    /// Creates a handle with these initial certificates.
    #[must_use]
    pub fn new(config: &Arc<ClientConfig>) -> Self {
        Self(Arc::new(RwLock::new(Arc::clone(config))))
    }

    /// Uses these certificates for new connections.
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

/// Certificates or a key, given as the path of a PEM file, a directory of PEM files, or inline PEM text.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Pem(pub String);

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.place())
    }
}

impl Pem {
    fn place(&self) -> &str {
        if self.is_text() { "the inline PEM text" } else { &self.0 }
    }

    fn is_text(&self) -> bool {
        self.0.contains("-----BEGIN")
    }

    /// Reads the current content, which is empty if nothing is configured.
    fn read(&self, what: &'static str) -> Result<Vec<u8>, TlsError> {
        if self.0.is_empty() || self.is_text() {
            return Ok(self.0.clone().into_bytes());
        }
        let path = Path::new(&self.0);
        let read = if path.is_dir() { read_folder(path) } else { fs::read(path) };
        read.map_err(|error| self.unreadable(what, error))
    }

    fn unreadable(&self, what: &'static str, error: io::Error) -> TlsError {
        TlsError::Unreadable { what, place: self.place().to_owned(), error: pem::Error::Io(error) }
    }

    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        if self.0.is_empty() {
            return Ok(Vec::new());
        }
        kv_tls::read_certificates(&self.read(CERTIFICATES)?)
            .map_err(|why| self.unreadable(CERTIFICATES, io::Error::other(why)))
    }

    fn key(&self, passphrase: &Passphrase) -> Result<PrivateKeyDer<'static>, TlsError> {
        kv_tls::read_key(&self.read("key")?, &passphrase.0).map_err(|why| match why {
            Unreadable::Encrypted => TlsError::Encrypted(self.place().to_owned()),
            why => self.unreadable("key", io::Error::other(why)),
        })
    }
}

/// Concatenates all files in a directory, sorted by name.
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

/// A node's certificate and the CAs that it trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The trusted CA certificates. If there are none, the system trust store is used.
    pub authorities: Pem,
    /// Additional CAs.
    pub further: Pem,
    /// The node's certificate and any intermediates, in any order. Empty if there is none.
    pub certificate: Pem,
    /// The certificate's private key.
    pub key: Pem,
    /// The passphrase, if the key is encrypted.
    pub passphrase: Passphrase,
    /// The certificates of a managed cluster. If set, all other fields are ignored.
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

    /// The configured CAs; `None` if there are none.
    fn trusted(&self, purpose: Purpose) -> Result<Option<Authorities>, TlsError> {
        let places: Vec<_> =
            [&self.authorities, &self.further].into_iter().filter(|pem| !pem.0.is_empty()).collect();
        let Some(first) = places.first() else { return Ok(None) };
        // Each configured location must contain certificates.
        let files = places.iter().map(|pem| pem.certificates().and_then(|_| pem.read(CERTIFICATES)));
        let all = files.collect::<Result<Vec<_>, _>>()?.join(&b'\n');
        Authorities::read(&all, purpose)
            .map(Some)
            .map_err(|why| first.unreadable(CERTIFICATES, io::Error::other(why)))
    }

    /// The node's key and certificate chain, completed from the CA files; `None` if no certificate is
    /// configured.
    pub(super) fn own(&self) -> Result<Option<CertifiedKey>, TlsError> {
        let own = self.certificate.certificates()?;
        if own.is_empty() {
            return Ok(None);
        }
        if self.key.0.is_empty() {
            return Err(TlsError::NoCertificate);
        }
        // Ignore errors: a server that does not verify clients does not need these files.
        let authorities =
            [&self.authorities, &self.further].map(|pem| pem.certificates().unwrap_or_default());
        let own = kv_tls::certified(&own, &self.key.key(&self.passphrase)?, &authorities.concat());
        Ok(Some(own.map_err(rustls::Error::from)?))
    }

    /// Builds the client configuration. A server is trusted if its certificate is a trusted CA certificate or
    /// is signed by one. The hostname is verified only with the system trust store, whose CAs issue
    /// certificates to anyone. Redis never verifies it.
    pub(super) fn client(&self) -> Result<Arc<ClientConfig>, TlsError> {
        if let Some(Member(config)) = &self.member {
            return Ok(Arc::clone(&config.read().unwrap_or_else(PoisonError::into_inner)));
        }
        let provider = self.allowed.provider()?;
        let verifier = match self.trusted(Purpose::Servers)? {
            Some(private) => Servers::of_any_name(private),
            None => {
                let public =
                    Authorities::new(rustls_native_certs::load_native_certs().certs, Purpose::Servers);
                Servers::by_name(public.map_err(|_| TlsError::NoAuthority)?)
            }
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.allowed.versions()?)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        Ok(Arc::new(match self.own()? {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        }))
    }

    /// Builds the server configuration. `auth` controls whether clients need certificates. Certificates in
    /// `pinned` are always accepted.
    pub(super) fn server(
        &self,
        auth: Auth,
        pinned: &[CertificateDer<'static>],
    ) -> Result<ServerConfig, TlsError> {
        let provider = self.allowed.provider()?;
        if self.allowed.ignores_ciphers() {
            crate::warning!(
                "tls-ciphers does not include any ECDHE cipher with AES-GCM or ChaCha20: the node supports \
                 only those, and will offer all of them"
            );
        }
        let own = self.own()?.ok_or(TlsError::NoCertificate)?;
        let (algorithm, versions) = (own.key.algorithm(), self.allowed.versions()?);
        let mut offered = provider.cipher_suites.iter().filter(|suite| versions.contains(&suite.version()));
        if !offered.any(|suite| suite.usable_for_signature_algorithm(algorithm)) {
            return Err(TlsError::NoCipher(algorithm));
        }
        let verifier = match auth {
            Auth::No => WebPkiClientVerifier::no_client_auth(),
            Auth::Optional | Auth::Yes => {
                let trusted = self.trusted(Purpose::Clients)?.ok_or(TlsError::NoAuthority)?;
                Arc::new(Clients::new(trusted, auth == Auth::Yes, pinned.to_vec()))
            }
        };
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions)?;
        Ok(builder
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own))))
    }

    /// The current content of all files.
    pub(super) fn texts(&self) -> Result<[Vec<u8>; 4], TlsError> {
        Ok([
            self.authorities.read(CERTIFICATES)?,
            self.further.read(CERTIFICATES)?,
            self.certificate.read(CERTIFICATES)?,
            self.key.read("key")?,
        ])
    }
}

fn pem(settings: &Settings, name: &str) -> Pem {
    Pem(settings.text(name).to_owned())
}
