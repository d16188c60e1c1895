//! The TLS that directives and files describe at one time, checked and ready for new connections.

use std::sync::Arc;

use kv_core::control::digest;
use kv_core::directive::Settings;
use kv_tls::{Bundle, Certificate, Mode, UserFrom};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::{NoServerSessionStorage, ServerSessionMemoryCache};
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

use super::certificates::{Auth, Identity, Pem, TlsError};

/// The most sessions that are kept for resumption. Their table is allocated at once.
const MOST_SESSIONS: usize = 20_480;

/// The directives that concern TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// `kv-tls-file`. If it is set, the file replaces the directives for certificates.
    file: String,
    has_port: bool,
    /// Whether the node connects to other servers by TLS.
    connects: bool,
    to_clients: Identity,
    to_parent: Identity,
    auth: Auth,
    user_from: Option<UserFrom>,
    prefers_own_ciphers: bool,
    sessions: usize,
}

/// The certificates for new connections.
#[derive(Debug, Default)]
pub struct Context {
    /// The configuration for clients; `None` if no port speaks TLS.
    pub(super) server: Option<Arc<ServerConfig>>,
    user_from: Option<UserFrom>,
    /// The TLS among the nodes of a managed cluster.
    pub cluster: Option<Cluster>,
    /// The certificate for clients.
    pub certificate: Option<Certificate>,
    /// The certificate of `tls-client-cert-file`.
    pub client_certificate: Option<Certificate>,
    /// The trusted CAs.
    pub authorities: Vec<Certificate>,
}

/// The TLS among the nodes of a managed cluster.
#[derive(Debug)]
pub struct Cluster {
    /// Which connections use TLS.
    pub mode: Mode,
    /// Digest of the text of `kv-tls-file`.
    pub digest: String,
    /// The configuration for connections to other nodes.
    pub client: Arc<ClientConfig>,
    pinned: Vec<CertificateDer<'static>>,
}

impl Setup {
    /// Reads the directives; `None` if they ask for no TLS.
    #[must_use]
    pub fn new(settings: &Settings) -> Option<Self> {
        let sessions = match usize::try_from(settings.number("tls-session-cache-size")) {
            _ if !settings.bool("tls-session-caching") => 0,
            Ok(size @ 1..MOST_SESSIONS) => size,
            _ => MOST_SESSIONS,
        };
        let setup = Self {
            file: settings.text("kv-tls-file").to_owned(),
            has_port: settings.number("tls-port") > 0,
            connects: settings.bool("tls-replication") || settings.bool("tls-cluster"),
            to_clients: Identity::to_clients(settings),
            to_parent: Identity::to_parent(settings),
            auth: Auth::named(settings.text("tls-auth-clients")),
            user_from: match settings.text("tls-auth-clients-user") {
                "cn" => Some(UserFrom::CommonName),
                "uri" => Some(UserFrom::Uri),
                _ => None,
            },
            prefers_own_ciphers: settings.bool("tls-prefer-server-ciphers"),
            sessions,
        };
        (setup.serves() || setup.connects).then_some(setup)
    }

    /// Whether a port speaks TLS.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.has_port || !self.file.is_empty()
    }

    /// Differs after a file has changed. `None` while a file cannot be read, as in the middle of a renewal.
    pub(super) fn version(&self) -> Option<String> {
        let text = match self.file.as_str() {
            "" => {
                [self.to_clients.texts().ok()?.concat(), self.to_parent.texts().unwrap_or_default().concat()]
                    .concat()
            }
            file => std::fs::read(file).ok()?,
        };
        Some(digest(&text))
    }

    /// Reads the files.
    ///
    /// # Errors
    /// If the certificates for clients cannot be read or used.
    pub fn load(&self) -> Result<Context, TlsError> {
        if !self.file.is_empty() {
            return self.load_bundle();
        }
        let server = self.has_port.then(|| self.server(&self.to_clients, self.auth, &[])).transpose()?;
        let is_separate = self.to_parent.certificate != self.to_clients.certificate;
        let client_certificate = is_separate.then(|| own(&self.to_parent)).flatten();
        Ok(Context {
            server,
            user_from: self.user_from,
            client_certificate,
            ..Context::describing(&self.to_clients)
        })
    }

    /// Reads the files for a node that runs, and can keep its present certificates. `now` is in seconds since 1970.
    ///
    /// # Errors
    /// If any certificate cannot be used, or is not valid now.
    pub fn reload(&self, now: i64) -> Result<Context, TlsError> {
        let context = self.load()?;
        // The operator has checked its certificate, and may change the rest of the file after the certificate has ended.
        if context.cluster.is_none() {
            if self.connects {
                self.to_parent.client()?;
            }
            context.check_dates(now)?;
        }
        Ok(context)
    }

    fn load_bundle(&self) -> Result<Context, TlsError> {
        let damaged = |why: String| TlsError::Bundle { path: self.file.clone(), why };
        let text = std::fs::read(&self.file).map_err(|error| damaged(error.to_string()))?;
        // The message of the parser could show a part of the key.
        let bundle: Bundle =
            serde_json::from_slice(&text).map_err(|_| damaged("the operator did not write this".into()))?;
        let client = bundle.client().map_err(|error| damaged(error.to_string()))?;
        let pinned = bundle.pinned().map_err(|error| damaged(error.to_string()))?;
        let (authorities, auth, user_from) = match bundle.clients {
            Some(clients) => (
                clients.authorities,
                if clients.required { Auth::Yes } else { Auth::Optional },
                clients.user_from,
            ),
            None => (String::new(), Auth::No, None),
        };
        let identity = Identity {
            authorities: Pem(authorities),
            certificate: Pem(bundle.certificate),
            key: Pem(bundle.key),
            allowed: self.to_clients.allowed.clone(),
            ..Identity::default()
        };
        let server = Some(self.server(&identity, auth, &pinned)?);
        let cluster = Some(Cluster { mode: bundle.mode, digest: digest(&text), client, pinned });
        Ok(Context { server, user_from, cluster, ..Context::describing(&identity) })
    }

    fn server(
        &self,
        identity: &Identity,
        auth: Auth,
        pinned: &[CertificateDer<'static>],
    ) -> Result<Arc<ServerConfig>, TlsError> {
        let mut config = identity.server(auth, pinned)?;
        config.ignore_client_order = self.prefers_own_ciphers;
        config.send_tls13_tickets = self.sessions.min(1);
        config.session_storage = match self.sessions {
            0 => Arc::new(NoServerSessionStorage {}),
            size => ServerSessionMemoryCache::new(size),
        };
        Ok(Arc::new(config))
    }
}

fn described(pem: &Pem) -> impl Iterator<Item = Certificate> {
    pem.certificates().into_iter().flatten().filter_map(|der| Certificate::of_der(&der).ok())
}

/// The certificate that belongs to the key; the first of the file if the key cannot be used.
fn own(identity: &Identity) -> Option<Certificate> {
    match identity.own() {
        Ok(own) => Certificate::of_der(own?.cert.first()?).ok(),
        Err(_) => described(&identity.certificate).next(),
    }
}

impl Context {
    fn describing(identity: &Identity) -> Self {
        let authorities = described(&identity.authorities).chain(described(&identity.further)).collect();
        Self { certificate: own(identity), authorities, ..Self::default() }
    }

    /// Checks that the node's own certificates are valid at this time, and at least one of the CAs.
    ///
    /// # Errors
    /// The first certificate that is not.
    pub fn check_dates(&self, now: i64) -> Result<(), TlsError> {
        let is_invalid = |certificate: &Certificate| !(certificate.begins..=certificate.ends).contains(&now);
        let groups = [
            ("tls-cert-file", self.certificate.as_slice()),
            ("tls-client-cert-file", self.client_certificate.as_slice()),
            ("tls-ca-cert-file", &self.authorities),
        ];
        let invalid = groups.into_iter().find(|(_, all)| !all.is_empty() && all.iter().all(is_invalid));
        invalid.map_or(Ok(()), |(directive, _)| Err(TlsError::Dates(directive)))
    }

    /// The users that a client's verified certificate names. The certificates of the cluster itself name none.
    pub(super) fn users(&self, der: &CertificateDer<'_>) -> Vec<String> {
        let is_own = self.cluster.iter().flat_map(|cluster| &cluster.pinned).any(|pinned| pinned == der);
        let certificate = || Certificate::of_der(der).unwrap_or_default();
        match self.user_from.filter(|_| !is_own) {
            None => Vec::new(),
            Some(UserFrom::CommonName) => certificate().common_name.into_iter().collect(),
            Some(UserFrom::Uri) => certificate().uris,
        }
    }
}
