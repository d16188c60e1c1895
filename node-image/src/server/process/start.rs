//! Node startup, up to the first event loop iteration. Also applies directive changes at runtime.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, mpsc};

use kv_protocol::control::{DataState, NodeState};
use kv_protocol::heartbeat::BUSY_AFTER;
use kv_protocol::shard::Role;
use kv_script::Functions;
use kv_types::directive::{SENTINEL_MASTER_NAMES, Value};
use kv_types::id::ClusterUid;
use mio::{Poll, Waker};

use crate::acl::{AclError, Users};
use crate::command::{Settings, registry};
use crate::config::{Config, Tunables};
use crate::health::{self, Shared};
use crate::keyspace::Keyspace;
use crate::log::{self, Level, Sink};
use crate::names::{self, RenameError};
use crate::persist::{NodeStateFile, StateError, pace, settings, tiering};
use crate::replication::{History, random_hex};
use crate::sentinel::Sentinel;
use crate::server::connections::Connections;
use crate::server::connections::accept::{ListenError, allow_clients, listen_everywhere};
use crate::server::connections::io_threads::{IoThreads, WAKER};
use crate::server::connections::secure::Tls;
use crate::server::counters::Counters;
use crate::server::execution::Execution;
use crate::server::gate::Gate;
use crate::server::replication::Replication;
use crate::server::routing::Identity;
use crate::server::shard::Shard;
use crate::server::storage::Storage;
use crate::server::storage::damage::RecoveryError;
use crate::server::waiting::Waits;
use crate::server::write_log::Log;
use crate::server::{
    Clients, Clock, Ending, Event, LoadError, Mailbox, Pauses, Refusal, Routing, Server, Stats,
};
use crate::unmanaged::Unmanaged;
use crate::{memory, notice, service, tls, warning};

/// Why the node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A system resource, such as the event queue, a thread or a signal handler, could not be set up.
    #[error("cannot start: {0}")]
    System(#[from] io::Error),
    /// The log file cannot be opened.
    #[error("cannot open the log file {file}: {error}")]
    Log {
        /// The file.
        file: String,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The user configuration is invalid.
    #[error("*** FATAL CONFIG FILE ERROR *** {0}")]
    Users(#[from] AclError),
    /// A command cannot be renamed.
    #[error("*** FATAL CONFIG FILE ERROR *** {0}")]
    Name(#[from] RenameError),
    /// The node cannot listen on its ports.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// TLS is not configured correctly.
    #[error("tls-port: {0}")]
    Tls(#[from] tls::TlsError),
    /// The state file cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
    /// The directory belongs to another node.
    #[error("the data directory (dir) does not belong to this node: {0}")]
    Foreign(#[from] Refusal),
    /// The data cannot be loaded.
    #[error("Fatal error loading the DB: {0}")]
    Load(#[from] LoadError),
}

impl Server {
    /// Prepares a node to run its event loop, by opening its ports and loading its data.
    ///
    /// # Errors
    /// Fails if a required resource is unavailable. By then, at most the state file has been changed and
    /// damaged files have been set aside.
    pub fn start(mut config: Config) -> Result<Self, StartError> {
        let clock = Clock::now();
        let first_directives = config.settings.clone();
        let (given, errors) = restore_directives(&mut config);
        let mut tunables = Tunables::new(&config.settings);
        tunables.compact.make_current();
        pace::apply(&config.settings);
        let mut users = Users::new(&config)?;
        names::rename(&config.settings)?;
        let file = config.settings.text("logfile").to_owned();
        log::start(Sink::open(file.as_ref()).map_err(|error| StartError::Log { file, error })?)?;
        let shared = Arc::new(Shared::default());
        let tls = Tls::start(&config.settings, clock.unix_seconds(), &shared.heartbeats.handshakes)?;
        tunables.maxclients = allow_clients(tunables.maxclients, tls.serves());
        let port = u16::try_from(config.settings.number("port")).unwrap_or_default();
        greet(&config, port);
        for error in errors {
            warning!("Cannot read the stored directives: {error}. The operator will send them again");
        }
        let poll = Poll::new()?;
        let (sender, events) = mpsc::channel();
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let io_threads = IoThreads::start(&config.settings, &waker)?;
        let mailbox = Mailbox { sender, waker };
        watch_signals(mailbox.clone())?;
        shared.heartbeats.activity.set_busy_after(config.settings.number(BUSY_AFTER));
        serve_health(&config, &shared)?;
        let mut routing = Routing::new(open_state(&config)?, identity(&config), tunables.cluster_enabled)?;
        routing.set_endpoint_type(tunables.endpoint_type);
        let sentinel_port = u16::try_from(config.settings.number("sentinel-port")).unwrap_or_default();
        let connections = Connections::new(listen_everywhere(&config, poll.registry())?, port);
        let accounts = crate::server::gate::accounts::Accounts::open(&config, &mut users);
        let mut random = fastrand::Rng::new();
        let mut server = Self {
            settings: data_settings(&tunables, config.databases()),
            keyspace: Keyspace::new(config.stored_databases())
                .tracking_as(tunables.tracking)
                .grouped_by(&routing.groups().groups),
            pubsub: crate::server::PubSub::default(),
            tracking: crate::server::tracking::Tracking::default(),
            tls,
            users,
            refusals: crate::acl::Refusals::default(),
            accounts,
            clients: Clients::default(),
            clock,
            started: clock,
            stats: Stats::new(clock.instant),
            run_id: random_hex(&mut random),
            log: Log::new(History::new(&mut random, tunables.backlog), &config),
            routing,
            sentinel: Sentinel::new(sentinel_port)
                .with_master_names(config.settings.words(SENTINEL_MASTER_NAMES)),
            tally: crate::server::counters::tally::Tally::default(),
            ending: Ending::No,
            shared,
            config_digest: String::new(),
            is_configured: false,
            given,
            shared_directives: kv_types::directive::SharedDirectives::default(),
            first_directives,
            functions: Functions::default(),
            connections,
            gate: Gate::default(),
            pauses: Pauses::default(),
            execution: Execution::new(registry::handlers()),
            storage: Storage::new(&config, clock),
            shard: Shard::new(),
            unmanaged: Unmanaged::default(),
            replication: Replication::new(clock),
            waits: Waits::default(),
            counters: Counters::new(clock),
            process: super::Process::new(&config.settings),
            next_cron: clock.instant,
            random,
            tunables,
            config,
            io_threads,
            poll,
            mailbox,
            events,
        };
        server.load_and_begin()?;
        Ok(server)
    }

    /// Loads the data, takes the first role and reports that the node is ready.
    fn load_and_begin(&mut self) -> Result<(), StartError> {
        if self.config.settings.bool("appendonly") {
            self.log.file_mut().hold(&self.config)?;
        }
        self.start_tiering().map_err(io::Error::other)?;
        notice!("Server initialized");
        service::write_pid(&self.config.settings);
        self.replication.active.writer.awaits_primary = self.config.is_managed();
        self.load_or_set_aside().map_err(|error| {
            service::end(&self.config.settings);
            match error {
                RecoveryError::Load(error) => StartError::Load(error),
                RecoveryError::System(error) => StartError::System(error),
            }
        })?;
        if self.routing.is_managed() {
            self.shard.open_terms(&self.config, &self.routing);
            self.replication.site.restore_role(&self.config);
            crate::command::restore_shared_directives(self);
        }
        self.retune_eviction();
        self.configure_max_lag();
        self.take_first_role();
        self.process.restore_oom_score(&self.config, self.replication.link());
        self.cron();
        notice!("Ready to accept connections tcp");
        if !self.config.settings.text("unixsocket").is_empty() {
            notice!("Ready to accept connections unix");
        }
        service::begin(&self.config.settings);
        Ok(())
    }

    /// Sets the initial role from the last shard configuration in a cluster, or from the `replicaof`
    /// directive otherwise.
    fn take_first_role(&mut self) {
        let restored = !self.keyspace.is_empty();
        let data = if restored { DataState::Restored } else { DataState::Empty };
        self.routing.set_data(data);
        if self.routing.is_managed() {
            if let Some(Identity { uid, shard, name }) = self.routing.identity() {
                let (id, state) = (self.routing.id(), at_start(self.routing.state()));
                notice!("Node {name} ({id}) of shard {shard} of cluster {uid} {state}");
            }
            let follows = self.routing.config().is_some_and(|config| config.source.is_some());
            if self.routing.role() == Some(Role::Replica) || follows {
                self.log.resume(self.storage.restored_db());
                self.follow_configured_parent();
            }
            self.share_membership();
            self.poll_peers();
        } else if self.routing.is_unmanaged() {
            self.begin_unmanaged();
        } else if let Some(Value::HostPort(Some(address))) = self.config.settings.get("replicaof") {
            let address = address.clone();
            self.log.resume(self.storage.restored_db());
            self.follow(address, None);
        }
    }

    /// Applies changed directives.
    pub(crate) fn apply_settings(&mut self) {
        let before = std::mem::replace(&mut self.tunables, Tunables::new(&self.config.settings));
        if before.requirepass != self.tunables.requirepass && !self.accounts.have_default() {
            self.users.set_password(&self.tunables.requirepass);
            self.config.keep_password();
        }
        self.tunables.maxclients = allow_clients(self.tunables.maxclients, self.tls.serves());
        self.tunables.compact.make_current();
        pace::apply(&self.config.settings);
        self.retune_eviction();
        self.retune_tiering();
        self.settings = data_settings(&self.tunables, self.settings.databases);
        self.routing.set_endpoint_type(self.tunables.endpoint_type);
        self.shared.heartbeats.activity.set_busy_after(self.config.settings.number(BUSY_AFTER));
        self.configure_max_lag();
        self.retune_unmanaged();
        self.counters.apply_slot_stats(&self.config, &self.tunables);
        self.log.resize(self.tunables.backlog);
        self.apply_persistence_settings();
        configure_log(&self.config);
        self.users.set_channels(crate::acl::gives_channels(&self.config));
        self.clients.admit_if_open(&self.users);
        self.io_threads.spread_clients(&mut self.clients, &self.config, &self.poll);
        if self.tunables.slow.tracks && !before.slow.tracks {
            self.tally.sample_next();
        }
    }
}

/// Restores the directives that the operator last set on a managed node. Returns the values that they replace, and the
/// errors from files that cannot be read.
fn restore_directives(config: &mut Config) -> (BTreeMap<&'static str, Value>, Vec<io::Error>) {
    let (mut given, mut errors) = (BTreeMap::new(), Vec::new());
    if !config.is_managed() {
        return (given, errors);
    }
    let dir = config.dir();
    match settings::restore(&dir, &mut config.settings, memory::container_limit()) {
        Ok(replaced) => given = replaced,
        Err(error) => errors.push(error),
    }
    // Earlier releases store only the tiering directives. A node may also have copied those from a peer.
    if !given.contains_key("kv-tiering") || !config.settings.bool("kv-tiering") {
        match tiering::restore(&dir, &mut config.settings, memory::free_in_container) {
            Ok(replaced) => given = replaced.into_iter().chain(given).collect(),
            Err(error) => errors.push(error),
        }
    }
    (given, errors)
}

fn configure_log(config: &Config) {
    log::set_level(Level::named(config.settings.text("loglevel")));
    log::set_form(&config.settings);
    log::audit::set_enabled(config.settings.bool(kv_audit::DIRECTIVE));
}

fn greet(config: &Config, port: u16) {
    configure_log(config);
    notice!("kv-node is starting, version {}", kv_types::commit::version());
    notice!(
        "Redis version={}, kv-node version={}, bits={}, pid={}, just started",
        kv_types::REDIS_VERSION,
        kv_types::VERSION,
        usize::BITS,
        std::process::id()
    );
    let mode = if config.settings.bool("cluster-enabled") { "cluster" } else { "standalone" };
    notice!("Running mode={mode}, port={port}.");
    notice!("Port: {port} PID: {}", std::process::id());
    for name in config.settings.without_effect() {
        warning!("The directive {name} is accepted but has no effect");
    }
}

/// Opens the state file. A standalone node may share its directory with other nodes.
fn open_state(config: &Config) -> Result<NodeStateFile, StateError> {
    if config.settings.bool("cluster-enabled") {
        NodeStateFile::open(&config.dir())
    } else {
        NodeStateFile::open_shared(&config.dir(), config.settings.text("dbfilename"))
    }
}

fn identity(config: &Config) -> Option<Identity> {
    config.is_managed().then(|| Identity {
        uid: ClusterUid(config.settings.text("kv-cluster-uid").to_owned()),
        shard: u16::try_from(config.settings.number("kv-shard")).unwrap_or_default(),
        name: config.settings.text("kv-node-name").to_owned(),
    })
}

fn data_settings(tunables: &Tunables, databases: usize) -> Settings {
    let (max_bulk, cluster_enabled) = (tunables.limits.bulk, tunables.cluster_enabled);
    Settings { max_bulk, cluster_enabled, databases, obeys: false, is_part: false }
}

fn serve_health(config: &Config, shared: &Arc<Shared>) -> io::Result<()> {
    let port = u16::try_from(config.settings.number("kv-health-port")).unwrap_or_default();
    if port == 0 {
        return Ok(());
    }
    let local = config
        .settings
        .words("bind")
        .iter()
        .all(|name| ["127.0.0.1", "::1", "localhost"].iter().any(|own| name.contains(own)));
    // The IPv6 wildcard also covers IPv4. The IPv4 address is a fallback for hosts without IPv6.
    let everywhere = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()];
    let addresses = if local { vec![Ipv4Addr::LOCALHOST.into()] } else { everywhere.to_vec() };
    let addresses: Vec<_> = addresses.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
    health::serve(&addresses, Arc::clone(shared))
}

/// Describes a managed node's initial state, as the end of the startup log line.
fn at_start(state: NodeState) -> &'static str {
    match state {
        NodeState::Blank => "is waiting for its initial role",
        NodeState::Joining => "was the master, and is waiting for its new role",
        NodeState::Master => "is the master",
        NodeState::Fenced => "is waiting for the result of an election",
        NodeState::Replica => "is a replica",
    }
}

fn watch_signals(mailbox: Mailbox) -> io::Result<()> {
    use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGTERM, SIGXFSZ};
    let mut signals = signal_hook::iterator::Signals::new([SIGTERM, SIGINT, SIGHUP, SIGALRM, SIGXFSZ])?;
    std::thread::Builder::new().name("kv-signals".into()).spawn(move || {
        for signal in signals.forever() {
            // Ignore the other signals. Closing the terminal must not stop the server, and a write that
            // exceeds the file size limit should just return an error.
            if [SIGTERM, SIGINT].contains(&signal) {
                mailbox.send(Event::Terminate { interrupt: signal == SIGINT });
            }
        }
    })?;
    Ok(())
}
