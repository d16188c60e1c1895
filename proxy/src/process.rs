//! Process startup and shutdown, and accepting connections.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kv_cgroup::receive_buffer::POOL;
use kv_runtime::log::{self, FlushAtEnd, Sink};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use crate::config::{Config, ConfigError, Listen, Settings};
use crate::shared::{Shared, lock};
use crate::table::Table;
use crate::tls::{Tls, TlsError};
use crate::view::{Kind, View};
use crate::worker::{self, Crew, Ending};
use crate::{health, watch};

/// The listen backlog.
const BACKLOG: u32 = 8192;

/// Why the proxy failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A certificate or a key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// An address is in use, or is not available on this host.
    #[error("cannot listen on {address} ({setting}): {source}")]
    Listen {
        /// The name of the setting.
        setting: &'static str,
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// A thread or event queue could not be created.
    #[error("cannot start: {0}")]
    System(#[from] io::Error),
}

/// Runs the proxy until it is stopped by SIGTERM or SIGINT.
///
/// # Errors
/// If the proxy cannot start.
pub fn run(config: Config) -> Result<(), StartError> {
    run_with(config.into())
}

/// Like [`run`], but takes the complete settings.
///
/// # Errors
/// If the proxy cannot start.
pub fn run_with(mut settings: Settings) -> Result<(), StartError> {
    crate::budget::configure_allocator();
    let config = &mut settings.config;
    config.validate()?;
    let tls = Tls::load(config)?;
    tracing::info!("kv-proxy is starting, version {}", kv_types::commit::version());
    config.max_clients = fit_clients(config.max_clients);
    // Abort on panic. A dead worker would leave its clients hanging, whereas a restarted process can serve
    // them.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
    // Only audit lines go to standard output.
    log::start(Sink::Output)?;
    let _audit_log = FlushAtEnd;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(serve(Arc::new(Shared::new(settings, tls))));
    runtime.shutdown_background();
    outcome
}

/// Raises the open file limit to its maximum. Returns how many clients that allows, reserving a quarter for
/// node connections.
fn fit_clients(wanted: usize) -> usize {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let files = getrlimit(Resource::Nofile)
        .current
        .and_then(|files| usize::try_from(files).ok())
        .unwrap_or(usize::MAX);
    let possible = files / 4 * 3;
    if possible < wanted {
        tracing::info!(
            "The limit of {files} open files allows only {possible} clients; raise it with `ulimit -n`"
        );
    }
    wanted.min(possible)
}

pub(crate) fn listen(setting: &'static str, addresses: &[Listen]) -> Result<Vec<TcpListener>, StartError> {
    let open = |address: SocketAddr| {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if address.is_ipv6() {
            socket2::SockRef::from(&socket).set_only_v6(true)?;
        }
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    let opened = addresses.iter().filter_map(|&Listen { address, is_optional }| match open(address) {
        Err(error) if is_optional && error.kind() != io::ErrorKind::AddrInUse => None,
        outcome => Some(outcome.map_err(|source| StartError::Listen { setting, address, source })),
    });
    opened.collect()
}

async fn serve(shared: Arc<Shared>) -> Result<(), StartError> {
    let config = &shared.config;
    let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    // Ignore SIGHUP, so that closing the terminal does not stop the proxy.
    let _hangups = signal(SignalKind::hangup())?;
    let (listeners, health) =
        (listen("listen", &config.listen)?, listen("healthListen", &config.health_listen)?);
    let view = Arc::new(View::new(Vec::new(), Kind::default(), Arc::new(Table::minimal())));
    let crew = worker::start(&shared, &view, |error| {
        tracing::error!("A worker thread cannot poll its sockets: {error}");
        std::process::exit(1);
    })?;
    tokio::spawn(watch::watch(Arc::clone(&shared), crew.clone(), view));
    tokio::spawn(renew_certificates(Arc::clone(&shared)));
    for listener in health {
        tracing::info!("Serving health checks and metrics on {}", listener.local_addr()?);
        tokio::spawn(health::serve(listener, Arc::clone(&shared), crew.clone()));
    }
    let (stop, stopped) = tokio::sync::watch::channel(());
    for listener in listeners {
        tracing::info!("Clients connect to {}", listener.local_addr()?);
        tokio::spawn(accept(listener, Arc::clone(&shared), crew.clone(), stopped.clone()));
    }
    tokio::spawn(crate::addresses::serve(Arc::clone(&shared), crew.clone(), stopped));

    signalled(&mut signals).await;
    shared.is_ending.store(true, Relaxed);
    tracing::info!(
        "Shutdown requested; serving for another {:?}, then closing each client between requests",
        config.linger
    );
    let (event, grace) = (fastrand::u32(..), config.linger);
    crew.send_all(move |worker| worker.announce_closing(event, grace));
    let orderly = async {
        sleep(config.linger).await;
        let _ = stop.send(());
        stop.closed().await;
        drain(&shared, &crew).await;
    };
    tokio::select! {
        () = orderly => {}
        () = signalled(&mut signals) => tracing::warn!("Received a second shutdown signal; exiting immediately"),
    }
    Ok(())
}

async fn signalled([terminate, interrupt]: &mut [Signal; 2]) {
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

async fn drain(shared: &Shared, crew: &Crew) {
    for ending in [Ending::Gentle, Ending::Firm] {
        crew.send_all(move |worker| worker.end(ending));
        let until = Instant::now() + shared.config.drain_timeout / 2;
        while shared.clients.load(Relaxed) > 0 && Instant::now() < until {
            sleep(Duration::from_millis(5)).await;
        }
    }
    match shared.clients.load(Relaxed) {
        0 => tracing::info!("All client connections are closed"),
        count => tracing::warn!("{count} clients still had requests in flight after drainTimeout"),
    }
}

pub(crate) async fn accept(
    listener: TcpListener,
    shared: Arc<Shared>,
    crew: Crew,
    mut stopped: tokio::sync::watch::Receiver<()>,
) {
    let mut is_failing = false;
    loop {
        // The process can be given a memory limit at any time.
        if shared.update_limits().counts_queues {
            POOL.prepare(listener.as_raw_fd());
        }
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stopped.changed() => break,
        };
        match accepted {
            Ok((stream, address)) => {
                is_failing = false;
                hand_over(stream, address, &shared, &crew);
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!("Cannot accept a connection: {error}; retrying");
                }
                sleep(Duration::from_millis(20)).await;
            }
        }
    }
    // Drain the backlog, because the kernel has already completed these clients' handshakes.
    for _ in 0..BACKLOG {
        let Ok(Ok((stream, address))) = timeout(Duration::ZERO, listener.accept()).await else { break };
        hand_over(stream, address, &shared, &crew);
    }
}

fn hand_over(stream: TcpStream, address: SocketAddr, shared: &Shared, crew: &Crew) {
    let Ok(mut stream) = stream.into_std() else { return };
    let lacks_memory = !shared.update_limits().admits_client;
    if lacks_memory || shared.clients.load(Relaxed) >= shared.config.max_clients {
        let rejected = shared.rejected_connections.fetch_add(1, Relaxed) + 1;
        if lacks_memory && rejected.is_power_of_two() {
            let sockets = shared.sockets();
            tracing::warn!(
                "The container's memory limit allows only {sockets} connections. Raise it to accept more clients"
            );
        }
        let _ = stream.write_all(b"-ERR max number of clients reached\r\n");
        return;
    }
    shared.clients.fetch_add(1, Relaxed);
    let number = shared.connections.fetch_add(1, Relaxed);
    crew.send(number as usize % crew.size(), move |worker| worker.adopt(stream, address));
}

async fn renew_certificates(shared: Arc<Shared>) {
    let mut last_error = None;
    while shared.config.tls.is_some() || shared.config.node_tls.is_some() {
        sleep(Duration::from_secs(1)).await;
        let present = lock(&shared.tls).clone();
        match present.renewed(&shared.config).map_err(|error| error.to_string()) {
            Ok(renewed) => {
                last_error = None;
                if let Some(renewed) = renewed {
                    *lock(&shared.tls) = renewed;
                    tracing::info!("Reloaded the changed TLS files");
                }
            }
            Err(error) if last_error.as_ref() == Some(&error) => {}
            Err(error) => tracing::warn!(
                "Cannot reload the TLS files; keeping the current certificates: {}",
                last_error.insert(error)
            ),
        }
    }
}
