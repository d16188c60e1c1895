//! Listens on ports and on the Unix socket, and accepts connections.

mod socket;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Instant;

use kv_runtime::sockets::{self, GREETED};
use kv_tls::Mode;
use kv_types::directive::Settings;
use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Poll, Registry, Token};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Protocol, SockRef, Type};

use self::socket::UnixSocket;
use super::Connections;
use super::container::{Admission, prepare_listener};
use super::io_threads::IoThreads;
use crate::acl::Users;
use crate::config::{Config, Tunables};
use crate::memory::budget;
use crate::server::clients::entrance::{Entrance, Newcomer};
use crate::server::clients::socket::{Lent, Stream};
use crate::server::gate::fault::Impairment;
use crate::server::{Client, ClientKey, Clients, Event, Server, User};
use crate::tls::{Guest, Socket, TlsError};
use crate::{verbose, warning};

/// The poll token shared by all listeners. Client tokens are lower.
pub(super) const LISTENER: Token = Token(usize::MAX - 2);

/// Connections reserved above `maxclients` on a managed node, for the operator and replicas. Without them, a
/// connection flood could make the node look dead.
pub(super) const RESERVED: usize = 32;

/// Maximum number of connections to accept per batch.
const ACCEPTS: usize = 64;

/// File descriptors that the node needs in addition to client connections.
const FILES: usize = 64;

/// Raises the open file limit to accommodate `wanted` clients, plus pending handshakes if `tls` is set.
/// Returns the number of clients that the limit allows.
pub(in crate::server) fn allow_clients(wanted: usize, tls: bool) -> usize {
    let others = (RESERVED + FILES) as u64;
    let files = (wanted as u64).saturating_add(others);
    let files = if tls { files.saturating_add(files / (GREETED - 1) + 1) } else { files };
    let limit = getrlimit(Resource::Nofile);
    let Some(current) = limit.current.filter(|current| *current < files) else { return wanted };
    let current_after = limit.maximum.map_or(files, |max| max.min(files)).max(current);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(current_after), maximum: limit.maximum });
    let allowed = if raised.is_ok() { current_after } else { current };
    if allowed >= files {
        return wanted;
    }
    let greeted = if tls { allowed / GREETED } else { 0 };
    let clients = usize::try_from(allowed.saturating_sub(others + greeted)).unwrap_or(usize::MAX);
    let clients = clients.max(1);
    warning!(
        "The system allows {allowed} open files, which is enough for {clients} clients instead of \
         {wanted}. Raise the open file limit (ulimit -n) to {files}, or lower maxclients."
    );
    clients
}

/// Why the node cannot listen.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// An entry of `bind` is not an IP address.
    #[error("bind: {0:?} is not an IP address")]
    Address(String),
    /// Binding to the address failed.
    #[error("cannot listen on {address}: {error}{}", advice(error))]
    Refused {
        /// The address.
        address: SocketAddr,
        /// The OS error.
        error: io::Error,
    },
    /// The Unix socket cannot be created.
    #[error(
        "unixsocket {path}: {error}; its directory must exist and be writable, and no other file may \
         exist at that path"
    )]
    Socket {
        /// The path from the configuration.
        path: String,
        /// The OS error.
        error: io::Error,
    },
    /// None of the addresses exist on this host.
    #[error("none of the bind addresses are available on this host")]
    Nothing,
    /// No port and no Unix socket is configured, so no client could connect.
    #[error("port is 0, and neither tls-port nor unixsocket is set: no client could connect")]
    Nowhere,
}

/// A hint to append to a bind error.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "; another process is using the port: stop that process, or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => {
            "; this host has no such address: correct bind, or prefix the address with - to make it \
             optional"
        }
        io::ErrorKind::PermissionDenied => "; ports below 1024 require root: choose a higher port",
        _ => "",
    }
}

/// An open port or socket.
#[derive(Debug)]
pub(in crate::server) enum Listener {
    /// An address and port.
    Port { socket: TcpListener, port: Port },
    /// The Unix socket.
    Local(UnixSocket),
}

/// A configured port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) struct Port {
    number: u16,
    entrance: Entrance,
    /// Whether this is `tls-port`.
    is_tls: bool,
}

/// All configured ports.
fn ports(settings: &Settings) -> Vec<Port> {
    let all = [("port", Entrance::MAIN), ("tls-port", Entrance::MAIN)].into_iter().chain(Entrance::OTHERS);
    let port = |(directive, entrance)| {
        let number = u16::try_from(settings.number(directive)).ok().filter(|number| *number > 0)?;
        Some(Port { number, entrance, is_tls: directive == "tls-port" })
    };
    all.filter_map(port).collect()
}

impl Listener {
    fn port(&self) -> Option<Port> {
        match self {
            Self::Port { port, .. } => Some(*port),
            Self::Local(_) => None,
        }
    }
}

/// Why a port or certificate change failed.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// The certificates cannot be used.
    #[error("Unable to update TLS configuration: {0}")]
    Tls(#[from] TlsError),
    /// A port cannot be opened.
    #[error("Unable to listen on this port: {0}")]
    Listen(#[from] ListenError),
    /// The ports cannot be opened on the new addresses.
    #[error("Failed to bind to specified addresses: {0}")]
    Bind(ListenError),
}

fn backlog(settings: &Settings) -> i32 {
    i32::try_from(settings.number("tcp-backlog")).unwrap_or(511)
}

/// Maximum number of bind addresses per port.
const ADDRESSES: usize = 16;

/// Opens a port on every `bind` address. Addresses prefixed with `-` are optional. If `bind` is empty, the
/// port stays closed.
fn open(bind: &[String], port: u16, backlog: i32) -> Result<Vec<std::net::TcpListener>, ListenError> {
    let mut sockets = Vec::new();
    for name in bind.iter().take(ADDRESSES) {
        let (optional, name) = match name.strip_prefix('-') {
            Some(name) => (true, name),
            None => (false, name.as_str()),
        };
        let ip: IpAddr = match name {
            "*" => IpAddr::from([0, 0, 0, 0]),
            "localhost" => IpAddr::from([127, 0, 0, 1]),
            "::*" => IpAddr::from([0; 16]),
            _ => name.parse().map_err(|_| ListenError::Address(name.to_owned()))?,
        };
        let address = SocketAddr::new(ip, port);
        match listen_on(address, backlog) {
            Ok(socket) => sockets.push(socket),
            Err(_) if optional => {}
            Err(error) => return Err(ListenError::Refused { address, error }),
        }
    }
    if sockets.is_empty() && !bind.is_empty() { Err(ListenError::Nothing) } else { Ok(sockets) }
}

/// Listens on all configured ports and the Unix socket. Fails if there are none.
pub(in crate::server) fn listen_everywhere(
    config: &Config,
    registry: &Registry,
) -> Result<Vec<Listener>, ListenError> {
    let mut listeners = listen_on_ports(&config.settings, registry)?;
    listeners.extend(listen_locally(config, registry)?);
    match listeners.is_empty() {
        true if config.settings.words("bind").is_empty() => Err(ListenError::Nothing),
        true => Err(ListenError::Nowhere),
        false => Ok(listeners),
    }
}

/// Listens on all configured ports.
fn listen_on_ports(settings: &Settings, registry: &Registry) -> Result<Vec<Listener>, ListenError> {
    let mut listeners = Vec::new();
    for port in ports(settings) {
        listeners.extend(listen(settings, port, registry)?);
    }
    Ok(listeners)
}

/// Listens on a port, on all addresses of `bind`.
fn listen(settings: &Settings, port: Port, registry: &Registry) -> Result<Vec<Listener>, ListenError> {
    let mut listeners = Vec::new();
    for socket in open(settings.words("bind"), port.number, backlog(settings))? {
        let address = socket.local_addr().unwrap_or(SocketAddr::from(([0; 4], port.number)));
        let mut socket = TcpListener::from_std(socket);
        registry
            .register(&mut socket, LISTENER, Interest::READABLE)
            .map_err(|error| ListenError::Refused { address, error })?;
        listeners.push(Listener::Port { socket, port });
    }
    Ok(listeners)
}

/// Listens on the Unix socket, if `unixsocket` is set.
fn listen_locally(config: &Config, registry: &Registry) -> Result<Option<Listener>, ListenError> {
    let path = config.settings.text("unixsocket");
    if path.is_empty() {
        return Ok(None);
    }
    let open = || {
        let mode = u32::from_str_radix(config.settings.text("unixsocketperm"), 8).ok();
        let mode = mode.filter(|mode| *mode <= 0o777).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, "unixsocketperm must be an octal mode such as 770")
        })?;
        let mut socket = UnixSocket::open(&config.dir(), path, mode, backlog(&config.settings))?;
        registry.register(&mut socket.listener, LISTENER, Interest::READABLE)?;
        Ok(Listener::Local(socket))
    };
    open().map(Some).map_err(|error| ListenError::Socket { path: path.to_owned(), error })
}

fn listen_on(address: SocketAddr, backlog: i32) -> io::Result<std::net::TcpListener> {
    let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    prepare_listener(&socket);
    socket.bind(&address.into())?;
    socket.listen(backlog)?;
    Ok(socket.into())
}

impl Clients {
    /// Registers a connection for events, and turns it into a client.
    pub(in crate::server) fn register(
        &mut self,
        poll: &Poll,
        tunables: &Tunables,
        mut stream: Socket,
        peer: SocketAddr,
        user: User,
        now: Instant,
    ) -> Option<ClientKey> {
        sockets::tune(&SockRef::from(&stream.tcp), tunables.keepalive);
        let token = Token(self.vacant_key().0);
        if let Err(error) = poll.registry().register(&mut stream.tcp, token, Interest::READABLE) {
            verbose!("Error registering the connection of {peer}: {error}");
            return None;
        }
        let local = stream.tcp.local_addr().unwrap_or(peer);
        let id = self.next_id();
        let socket = Stream::Own(stream);
        let key = self.insert(Client::new(id, socket, peer, local, user, now));
        self.wake(key);
        Some(key)
    }
}

impl Connections {
    /// Opens newly configured ports, and then closes ports that are no longer configured.
    fn open_other_ports(
        &mut self,
        config: &Config,
        poll: &Poll,
        settings: &Settings,
    ) -> Result<(), ListenError> {
        let (present, wanted) = (ports(&config.settings), ports(settings));
        let mut opened = Vec::new();
        for port in wanted.iter().filter(|port| !present.contains(port)) {
            opened.extend(listen(settings, *port, poll.registry())?);
        }
        self.listeners.retain(|listener| listener.port().is_none_or(|port| wanted.contains(&port)));
        self.listeners.extend(opened);
        Ok(())
    }
}

impl IoThreads {
    /// Turns a connection into a client that an I/O thread serves.
    fn add_lent(
        &mut self,
        clients: &mut Clients,
        stream: Socket,
        lent: Lent,
        peer: SocketAddr,
        user: User,
        now: Instant,
    ) -> ClientKey {
        let local = stream.tcp.local_addr().unwrap_or(peer);
        let id = clients.next_id();
        self.lend(&lent, clients.vacant_key(), id, stream);
        let socket = Stream::Lent(lent);
        let key = clients.insert(Client::new(id, socket, peer, local, user, now));
        clients.queue_write(key); // allows the I/O thread to start reading
        key
    }
}

/// Protected mode: without a password, only loopback clients may connect, regardless of `bind`.
fn protected_from(config: &Config, users: &Users, peer: SocketAddr) -> bool {
    config.settings.bool("protected-mode") && users.are_open() && !peer.ip().to_canonical().is_loopback()
}

impl Server {
    /// Accepts pending connections in batches, so that existing clients are not starved.
    pub(in crate::server) fn accept(&mut self) {
        let has_more = !self.gate.is_impaired(Impairment::NoAccept) && self.accept_batch();
        let since = self.connections.accepting.take().unwrap_or(self.clock.instant);
        if has_more {
            self.connections.accepting = Some(since);
            // A probe waits behind these connections, so health checks must count the delay as load.
            self.shared.heartbeats.activity.strain.on_backlog(since.elapsed());
        }
    }

    /// Returns whether connections may still be pending.
    fn accept_batch(&mut self) -> bool {
        let mut taken = 0;
        for index in 0..self.connections.listeners.len() {
            while let Some(listener) = self.connections.listeners.get(index) {
                if taken == ACCEPTS || self.tls.is_backlogged() {
                    return true;
                }
                let accepted = match listener {
                    &Listener::Port { ref socket, port } => {
                        prepare_listener(socket); // the process may have been given a limit since it started
                        socket.accept().map(|(stream, peer)| self.receive(stream, peer, port))
                    }
                    Listener::Local(local) => {
                        let (peer, socket) =
                            (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), Some(Arc::clone(&local.name)));
                        local.accept().map(Socket::plain).map(|stream| {
                            self.charge_connection(stream.tcp.as_raw_fd());
                            self.welcome(Newcomer {
                                stream,
                                peer,
                                entrance: Entrance::MAIN,
                                socket,
                                users: Vec::new(),
                            });
                        })
                    }
                };
                match accepted {
                    Ok(()) => taken += 1,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) => {
                        verbose!("Error accepting a client connection: {error}");
                        break;
                    }
                }
            }
        }
        false
    }

    /// Applies new addresses, ports and certificates without closing existing connections. If a port cannot
    /// be opened or the certificates are unusable, fails without changing anything.
    pub(crate) fn change_ports(&mut self, settings: &Settings) -> Result<(), ChangeError> {
        let tls =
            self.tls.changed(settings, self.clock.unix_seconds(), &self.shared.heartbeats.handshakes)?;
        if settings.words("bind") == self.config.settings.words("bind") {
            self.connections.open_other_ports(&self.config, &self.poll, settings)?;
        } else {
            self.bind_anew(settings).map_err(ChangeError::Bind)?;
        }
        self.connections.port = u16::try_from(settings.number("port")).unwrap_or_default();
        if let Some(tls) = tls {
            let before = std::mem::replace(&mut self.tls, tls).mode();
            self.follow_tls(before);
        }
        Ok(())
    }

    /// Rebinds all ports to the new addresses. Old and new addresses may overlap, so the old listeners are
    /// closed first, and reopened on failure.
    fn bind_anew(&mut self, settings: &Settings) -> Result<(), ListenError> {
        self.accept(); // pending connections on the old listeners would be reset
        self.connections.listeners.retain(|listener| listener.port().is_none());
        let (opened, outcome) = match listen_on_ports(settings, self.poll.registry()) {
            Ok(opened) => (Ok(opened), Ok(())),
            Err(error) => (listen_on_ports(&self.config.settings, self.poll.registry()), Err(error)),
        };
        match opened {
            Ok(opened) => self.connections.listeners.extend(opened),
            Err(error) => {
                warning!("Cannot reopen the previous listening ports; run CONFIG SET bind again: {error}")
            }
        }
        outcome
    }

    fn receive(&mut self, stream: TcpStream, peer: SocketAddr, port: Port) {
        self.charge_connection(stream.as_raw_fd());
        // Do not forward external clients: they addressed this specific node, and the master would give them
        // internal addresses.
        let passes = port.entrance == Entrance::MAIN && !port.is_tls;
        if let Some(stream) = if passes { self.conduct(stream, peer) } else { Some(stream) } {
            self.greet(stream, peer, port.entrance, port.is_tls);
        }
    }

    /// Admits a connection, after the handshake if it may use TLS. `is_tls` means that TLS is required.
    pub(in crate::server) fn greet(
        &mut self,
        stream: TcpStream,
        peer: SocketAddr,
        entrance: Entrance,
        is_tls: bool,
    ) {
        let newcomer = move |stream, users| Newcomer { stream, peer, entrance, socket: None, users };
        if !is_tls && self.tls.mode().is_none() {
            return self.welcome(newcomer(Socket::plain(stream), Vec::new()));
        }
        let _ = stream.set_nodelay(true);
        let (mailbox, context) = (self.mailbox.clone(), Arc::clone(self.tls.context()));
        let welcome =
            Box::new(move |stream, users| mailbox.send(Event::Greeted(Box::new(newcomer(stream, users)))));
        self.tls.greet(Guest { stream, peer, context, may_be_plain: !is_tls, welcome });
    }

    /// Creates a client for a connection, unless the client limit, the TLS requirement or protected mode
    /// rejects it.
    pub(in crate::server) fn welcome(
        &mut self,
        Newcomer { mut stream, peer, entrance, socket, users }: Newcomer,
    ) {
        self.stats.connections += 1;
        let admission = self.admission();
        let is_plaintext = !stream.is_secured() && socket.is_none();
        let refusal = if is_plaintext && self.tls.mode() == Some(Mode::Require) {
            // Closing with unread input would make the kernel reset the connection and discard the error
            // reply.
            let _ = io::Read::read(&mut stream, &mut [0; 4096]);
            Some("-ERR this cluster accepts only TLS: connect with rediss:// or --tls\r\n")
        } else if admission == Admission::Full {
            Some("-ERR max number of clients reached\r\n")
        } else {
            protected_from(&self.config, &self.users, peer).then_some(PROTECTED)
        };
        if let Some(refusal) = refusal {
            self.stats.rejected_connections += 1;
            let _ = io::Write::write(&mut stream, refusal.as_bytes());
            self.charge_close(stream.tcp.as_raw_fd(), true);
            return self.watch_socket_queues();
        }
        if budget::socket_queues().is_some() && socket.is_none() {
            stream.limit_queues();
        }
        let user = if self.users.are_open() { User::Default } else { User::Nobody };
        let key = match self.io_threads.choose(stream.tcp.as_raw_fd()) {
            None => self.clients.register(&self.poll, &self.tunables, stream, peer, user, self.clock.instant),
            Some(lent) => {
                sockets::tune(&SockRef::from(&stream.tcp), self.tunables.keepalive);
                Some(self.io_threads.add_lent(
                    &mut self.clients,
                    stream,
                    lent,
                    peer,
                    user,
                    self.clock.instant,
                ))
            }
        };
        let Some(key) = key else { return };
        if let Some(client) = self.clients.get_mut(key) {
            client.account = Some(Arc::clone(self.users.default_user()));
            client.reserved = admission == Admission::Reserved;
            client.sentinel = entrance.sentinel;
            client.side = entrance.side;
            (client.socket, client.is_plaintext) = (socket, is_plaintext);
        }
        let exists = |name: &&String| self.users.get(name.as_bytes()).is_some_and(|user| user.is_on());
        if let Some(name) = users.iter().find(exists).or(users.first()) {
            self.log_in_by_certificate(key, name.as_bytes());
        }
    }
}

const PROTECTED: &str = "-DENIED kv-node is running in protected mode because protected mode is enabled and no password is \
     set for the default user. In this mode connections are only accepted from the loopback interface. Set \
     a password (requirepass), or set protected-mode no if only trusted clients can reach the node.\r\n";
