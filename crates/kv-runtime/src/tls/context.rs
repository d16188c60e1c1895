//! A validated snapshot of the TLS directives and files, used for new connections.

use std::sync::Arc;

use kv_tls::{Bundle, Certificate, Mode, UserFrom};
use kv_types::digest::digest;
use kv_types::directive::Settings;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::{NoServerSessionStorage, ServerSessionMemoryCache};
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

use super::certificates::{Auth, Identity, Pem, TlsError};

/// Maximum size of the session resumption cache, which is allocated up front.
const MAX_SESSIONS: usize = 20_480;

/// The TLS directives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// `kv-tls-file`. If set, the file overrides the certificate directives.
    file: String,
    has_port: bool,
    /// Whether outgoing connections use TLS.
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
    /// The configuration for incoming connections; `None` if no port uses TLS.
    pub(super) server: Option<Arc<ServerConfig>>,
    user_from: Option<UserFrom>,
    /// TLS settings for connections between the nodes of a managed cluster.
    pub cluster: Option<Cluster>,
    /// The certificate presented to clients.
    pub certificate: Option<Certificate>,
    /// The certificate from `tls-client-cert-file`.
    pub client_certificate: Option<Certificate>,
    /// The trusted CAs.
    pub authorities: Vec<Certificate>,
}

/// TLS settings for connections between the nodes of a managed cluster.
#[derive(Debug)]
pub struct Cluster {
    /// Which connections use TLS.
    pub mode: Mode,
    /// Digest of the `kv-tls-file` contents.
    pub digest: String,
    /// The configuration for connections to other nodes.
    pub client: Arc<ClientConfig>,
    pinned: Vec<CertificateDer<'static>>,
}

impl Setup {
    /// Reads the directives. Returns `None` if TLS is not enabled.
    #[must_use]
    pub fn new(settings: &Settings) -> Option<Self> {
        let sessions = match usize::try_from(settings.number("tls-session-cache-size")) {
            _ if !settings.bool("tls-session-caching") => 0,
            Ok(size @ 1..MAX_SESSIONS) => size,
            _ => MAX_SESSIONS,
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

    /// Whether any port accepts TLS.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.has_port || !self.file.is_empty()
    }

    /// A digest that changes whenever a file does. `None` while a file is unreadable, for example during a
    /// renewal.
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

    /// Loads the files.
    ///
    /// # Errors
    /// Fails if the certificates for incoming connections are unreadable or invalid.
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

    /// Reloads the files with stricter checks, since a running node can keep its current certificates. `now`
    /// is in Unix seconds.
    ///
    /// # Errors
    /// Fails if any certificate is unusable, expired or not yet valid.
    pub fn reload(&self, now: i64) -> Result<Context, TlsError> {
        let context = self.load()?;
        // The operator has already validated its certificate, and must be able to update the rest of the file
        // even after the certificate has expired.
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
        // Discard the parser's message, which could leak part of the key.
        let bundle: Bundle = serde_json::from_slice(&text)
            .map_err(|_| damaged("the file was not written by the operator".into()))?;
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

/// The certificate that matches the key, or the first one in the file if the key is unusable.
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

    /// Checks that the node's own certificates and at least one CA are valid at `now`.
    ///
    /// # Errors
    /// Names the directive of the first invalid certificate.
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

    /// The usernames in a client's verified certificate. The cluster's own certificates never map to a user.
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
