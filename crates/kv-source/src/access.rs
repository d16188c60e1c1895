//! Turns credentials into connection settings.

use std::sync::Arc;

use kv_archive::Credentials;
use kv_tls::{Authorities, Purpose, Servers};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::sign::SingleCertAndKey;

use crate::{Error, Result};

/// What is needed to connect to a server, apart from its address.
#[derive(Clone, Default)]
pub struct Access {
    pub username: Option<String>,
    pub password: Option<Vec<u8>>,
    pub tls: Option<Arc<ClientConfig>>,
}

impl Access {
    pub fn new(credentials: &Credentials) -> Result<Self> {
        Ok(Self {
            // Servers without ACLs accept only a password.
            username: credentials.username.clone().filter(|name| name != "default"),
            password: credentials.password.clone().map(String::into_bytes),
            tls: credentials.has_tls.then(|| tls(credentials)).transpose()?,
        })
    }
}

fn invalid(error: impl ToString) -> Error {
    Error::Tls(error.to_string())
}

/// As on the nodes, the host name is verified only with the system's CAs.
fn tls(credentials: &Credentials) -> Result<Arc<ClientConfig>> {
    let verifier = match &credentials.ca {
        Some(ca) => Authorities::read(ca.as_bytes(), Purpose::Servers).map(Servers::of_any_name),
        None => Authorities::new(rustls_native_certs::load_native_certs().certs, Purpose::Servers)
            .map(Servers::by_name),
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(kv_tls::provider()))
        .with_safe_default_protocol_versions()
        .map_err(invalid)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier.map_err(invalid)?));
    let Some((certificate, key)) = &credentials.certificate else {
        return Ok(Arc::new(builder.with_no_client_auth()));
    };
    let pair = kv_tls::key_pair(certificate, key).map_err(invalid)?;
    Ok(Arc::new(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair)))))
}
