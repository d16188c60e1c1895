//! The node's TLS state, and how changes to it are applied.

use std::sync::Arc;

use kv_protocol::control::TlsReport;
use kv_runtime::sockets;
use kv_tls::Mode;
use kv_types::directive::Settings;

use super::Connections;
use crate::config::Config;
use crate::heartbeat::Handshakes;
use crate::server::{ClientKey, Clients, Kind, Routing, Server};
use crate::tls::{Context, Greeter, Guest, Identity, Member, Renewal, Setup, TlsError};
use crate::{notice, warning};

/// A node's TLS configuration and certificates.
#[derive(Debug, Default)]
pub struct Tls {
    setup: Option<Setup>,
    context: Arc<Context>,
    renewal: Option<Renewal>,
    greeter: Option<Arc<Greeter>>,
    /// The certificates for connections to the other nodes of a managed cluster.
    member: Option<Member>,
    /// Why the last certificate reload failed.
    error: Option<String>,
}

impl Tls {
    /// Loads the TLS state at startup. `now` is the Unix time in seconds.
    pub(in crate::server) fn start(
        settings: &Settings,
        now: i64,
        handshakes: &Arc<Handshakes>,
    ) -> Result<Self, TlsError> {
        let tls = Self::default().with(Setup::new(settings), handshakes, Setup::load)?;
        if let Err(error) = tls.context.check_dates(now) {
            warning!("{error}");
        }
        Ok(tls)
    }

    /// Builds the TLS state for new settings. Returns `None` if nothing changed.
    pub(in crate::server) fn changed(
        &self,
        settings: &Settings,
        now: i64,
        handshakes: &Arc<Handshakes>,
    ) -> Result<Option<Self>, TlsError> {
        let setup = Setup::new(settings);
        (setup != self.setup).then(|| self.with(setup, handshakes, |setup| setup.reload(now))).transpose()
    }

    fn with(
        &self,
        setup: Option<Setup>,
        handshakes: &Arc<Handshakes>,
        load: impl Fn(&Setup) -> Result<Context, TlsError>,
    ) -> Result<Self, TlsError> {
        let Some(setup) = setup else { return Ok(Self::default()) };
        let renewal = Some(Renewal::watch(setup.clone())?);
        let context = Arc::new(load(&setup)?);
        let greeter = match &self.greeter {
            None if setup.serves() => {
                let handshakes = Arc::clone(handshakes);
                let set_busy = move |is_busy| handshakes.set_busy(is_busy);
                Some(Arc::new(Greeter::start_observed(sockets::greeted_at_once(), set_busy)?))
            }
            present => present.clone(),
        };
        let member = self.member.clone().or_else(|| Some(Member::new(&context.cluster.as_ref()?.client)));
        Ok(Self { setup: Some(setup), context, renewal, greeter, member, error: None })
    }

    /// The certificates for new connections.
    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// Whether any port accepts TLS.
    pub(in crate::server) fn serves(&self) -> bool {
        self.setup.as_ref().is_some_and(Setup::serves)
    }

    /// The TLS mode, if this is a managed node with TLS.
    pub(in crate::server) fn mode(&self) -> Option<Mode> {
        self.context.cluster.as_ref().map(|cluster| cluster.mode)
    }

    pub(in crate::server) fn greet(&self, guest: Guest) {
        if let Some(greeter) = &self.greeter {
            greeter.greet(guest);
        }
    }

    /// See [`Greeter::is_backlogged`].
    pub(in crate::server) fn is_backlogged(&self) -> bool {
        self.greeter.as_ref().is_some_and(|greeter| greeter.is_backlogged())
    }

    pub(in crate::server) fn report(&self) -> Option<TlsReport> {
        let cluster = self.context.cluster.as_ref()?;
        let refuses_plaintext = cluster.mode == Mode::Require;
        Some(TlsReport { digest: cluster.digest.clone(), refuses_plaintext, error: self.error.clone() })
    }

    /// The TLS identity for connections to other cluster nodes, or `None` for plaintext.
    pub(crate) fn peer_identity(&self, config: &Config, routing: &Routing) -> Option<Identity> {
        if !routing.is_managed() {
            return config.settings.bool("tls-cluster").then(|| Identity::to_parent(&config.settings));
        }
        (self.mode() >= Some(Mode::Prefer))
            .then(|| Identity { member: self.member.clone(), ..Identity::default() })
    }
}

impl Clients {
    /// The connections that came over the network without TLS.
    pub(crate) fn plaintext(&self) -> impl Iterator<Item = ClientKey> {
        self.iter().filter(|(_, client)| client.is_plaintext).map(|(key, _)| key)
    }
}

impl Connections {
    /// The port to advertise to other servers: `tls-port` if `directive` enables TLS for them.
    pub(crate) fn port_for(&self, config: &Config, directive: &str) -> u16 {
        let secured = u16::try_from(config.settings.number("tls-port")).ok();
        secured.filter(|port| *port > 0 && config.settings.bool(directive)).unwrap_or(self.port)
    }
}

impl Server {
    /// Switches to renewed certificates. Existing connections keep the old ones.
    pub(in crate::server) fn tick_tls(&mut self) {
        match self.tls.renewal.as_ref().and_then(Renewal::news) {
            None => {}
            Some(Ok(context)) => {
                let serial = context.certificate.as_ref().map_or("none", |own| &own.serial);
                notice!("TLS materials reloaded successfully: new connections will use certificate {serial}");
                let before = self.tls.mode();
                (self.tls.context, self.tls.error) = (Arc::new(context), None);
                self.follow_tls(before);
            }
            Some(Err(error)) => {
                let before = self.tls.error.replace(error.to_string());
                if before != self.tls.error {
                    warning!("Cannot reload the changed certificates: {error}");
                }
            }
        }
    }

    /// Applies a TLS change to a managed node's connections. `before` is the previous mode.
    pub(super) fn follow_tls(&mut self, before: Option<Mode>) {
        let (Some(member), Some(cluster)) = (&self.tls.member, &self.tls.context.cluster) else { return };
        member.renew(&cluster.client);
        let mode = cluster.mode;
        if before == Some(mode) {
            return;
        }
        notice!(
            "{}",
            match mode {
                Mode::Accept => "Accepting TLS and plaintext; connecting to other nodes in plaintext",
                Mode::Prefer => "Accepting TLS and plaintext; connecting to other nodes over TLS",
                Mode::Require => "Accepting only TLS",
            }
        );
        self.poll_peers();
        self.execution.outdate_bus();
        if before == Some(Mode::Accept)
            && let Some(key) =
                self.replication.link().filter(|link| link.parent.is_some()).and_then(|link| link.client())
        {
            // The replica reconnects over TLS and resumes with a partial resync.
            self.clients.doom(key);
        }
        if mode == Mode::Require {
            for key in self.clients.plaintext().collect::<Vec<_>>() {
                match self.clients.get_mut(key) {
                    Some(client) if matches!(client.kind, Kind::Normal) => client.closing = true,
                    _ => self.clients.doom(key),
                }
                self.clients.queue_write(key);
            }
        }
    }
}
