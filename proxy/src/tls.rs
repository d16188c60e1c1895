//! The proxy's certificates for client and node connections. The files are reread every second.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use kv_tls::{Authorities, Bundle, Clients, Mode, Purpose, Servers, Unusable};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

use crate::config::{self, Config, ConfigError, NodeTls};

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error(transparent)]
    File(#[from] ConfigError),
    #[error("tls.bundleFile is not a valid operator-generated bundle: {0}")]
    Bundle(#[from] serde_json::Error),
    #[error("{0}: {1}")]
    Unusable(&'static str, Unusable),
}

/// The current TLS configuration.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    /// For client connections. `None` if TLS is disabled.
    pub server: Option<Arc<ServerConfig>>,
    /// Whether clients without TLS are refused.
    pub is_required: bool,
    /// For node connections. `None` for plaintext.
    client: Option<Arc<ClientConfig>>,
    server_name: Option<String>,
    /// The file contents that this configuration was built from.
    texts: Texts,
}

/// The contents of all TLS files: the bundle; the server certificate, key and client CAs; the node CAs,
/// client certificate and key.
#[derive(Clone, Default, PartialEq, Eq)]
struct Texts([Option<Vec<u8>>; 7]);

impl std::fmt::Debug for Texts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Texts")
    }
}

impl Texts {
    fn read(config: &Config) -> Result<Self, ConfigError> {
        let (tls, nodes) =
            (config.tls.clone().unwrap_or_default(), config.node_tls.clone().unwrap_or_default());
        let read = |path: Option<PathBuf>| {
            path.as_deref().map(|path| config::read(path, |file| Ok(file.to_vec()))).transpose()
        };
        Ok(Self([
            read(tls.bundle_file)?,
            read(tls.cert_file)?,
            read(tls.key_file)?,
            read(tls.client_ca_file)?,
            read(nodes.ca_file)?,
            read(nodes.cert_file)?,
            read(nodes.key_file)?,
        ]))
    }
}

impl Tls {
    /// Loads the configured files.
    pub fn load(config: &Config) -> Result<Self, TlsError> {
        let texts = Texts::read(config)?;
        let [bundle, certificate, key, client_cas, node_cas, own_certificate, own_key] =
            texts.0.each_ref().map(Option::as_deref);
        let in_setting = |setting| move |error| TlsError::Unusable(setting, error);
        let tls = match bundle {
            Some(text) => {
                Self::of_bundle(&serde_json::from_slice(text)?).map_err(in_setting("tls.bundleFile"))?
            }
            None => {
                let clients = client_cas.map(|authorities| (authorities, true));
                let server = certificate.zip(key).map(|pair| server(pair, clients, Vec::new()));
                let client = config.node_tls.as_ref().map(|_| client(node_cas, own_certificate.zip(own_key)));
                Self {
                    is_required: server.is_some(),
                    server: server.transpose().map_err(in_setting("tls"))?,
                    client: client.transpose().map_err(in_setting("nodeTls"))?,
                    server_name: config
                        .node_tls
                        .as_ref()
                        .and_then(|NodeTls { server_name, .. }| server_name.clone()),
                    texts: Texts::default(),
                }
            }
        };
        Ok(Self { texts, ..tls })
    }

    /// Reloads the files. Returns `None` if they have not changed.
    pub fn renewed(&self, config: &Config) -> Result<Option<Self>, TlsError> {
        (Texts::read(config)? != self.texts).then(|| Self::load(config)).transpose()
    }

    fn of_bundle(bundle: &Bundle) -> Result<Self, Unusable> {
        let clients =
            bundle.clients.as_ref().map(|clients| (clients.authorities.as_bytes(), clients.required));
        Ok(Self {
            server: Some(server(
                (bundle.certificate.as_bytes(), bundle.key.as_bytes()),
                clients,
                bundle.pinned()?,
            )?),
            is_required: bundle.mode == Mode::Require,
            client: (bundle.mode >= Mode::Prefer).then(|| bundle.client()).transpose()?,
            ..Self::default()
        })
    }

    /// The digest of the bundle in use, in the format that nodes report, or empty without a bundle. The operator waits
    /// for this digest during certificate renewal.
    pub fn digest(&self) -> String {
        let [bundle, ..] = &self.texts.0;
        bundle.as_deref().map(kv_types::digest::digest).unwrap_or_default()
    }

    /// The TLS configuration and server name for connecting to `host`, or `None` for plaintext.
    pub fn toward(&self, host: &str) -> io::Result<Option<(Arc<ClientConfig>, ServerName<'static>)>> {
        let Some(client) = &self.client else { return Ok(None) };
        let name = ServerName::try_from(self.server_name.as_deref().unwrap_or(host).to_owned());
        Ok(Some((Arc::clone(client), name.map_err(io::Error::other)?)))
    }
}

/// The contents of a certificate file and its key file.
type Pair<'a> = (&'a [u8], &'a [u8]);

/// Loads a key and its certificate chain, completing the chain from the CA file.
fn own((certificate, key): Pair<'_>, authorities: Option<&[u8]>) -> Result<Arc<SingleCertAndKey>, Unusable> {
    let authorities = authorities.map(kv_tls::read_certificates).transpose()?.unwrap_or_default();
    let own = kv_tls::certified(
        &kv_tls::read_certificates(certificate)?,
        &kv_tls::read_key(key, "")?,
        &authorities,
    )?;
    Ok(Arc::new(own.into()))
}

/// Builds the server configuration. `clients` holds the client CAs and whether a certificate is required.
/// `pinned` certificates are always accepted.
fn server(
    pair: Pair<'_>,
    clients: Option<(&[u8], bool)>,
    pinned: Vec<CertificateDer<'static>>,
) -> Result<Arc<ServerConfig>, Unusable> {
    let verifier = match clients {
        None => WebPkiClientVerifier::no_client_auth(),
        Some((authorities, required)) => {
            Arc::new(Clients::new(Authorities::read(authorities, Purpose::Clients)?, required, pinned))
        }
    };
    let own = own(pair, clients.map(|(authorities, _)| authorities))?;
    let builder = ServerConfig::builder_with_provider(Arc::new(kv_tls::provider()))
        .with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_client_cert_verifier(verifier).with_cert_resolver(own)))
}

fn client(authorities: Option<&[u8]>, pair: Option<Pair<'_>>) -> Result<Arc<ClientConfig>, Unusable> {
    let trusted = match authorities {
        Some(file) => Authorities::read(file, Purpose::Servers)?,
        None => Authorities::new(rustls_native_certs::load_native_certs().certs, Purpose::Servers)?,
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(kv_tls::provider()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Servers::by_name(trusted)));
    Ok(Arc::new(match pair {
        Some(pair) => builder.with_client_cert_resolver(own(pair, authorities)?),
        None => builder.with_no_client_auth(),
    }))
}
