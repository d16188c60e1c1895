//! The listener of `kv-backup`. It receives the operator's backup and restore requests, and acts as the replication
//! source for nodes during a restore or a routed migration.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_client::{bundle, control_password};
use kv_data::command::Args;
use kv_data::resp::{Limits, Parsed, Protocol, Reply, Request, RequestParser};
use kv_migrate::Feed;
use kv_protocol::control::USER;
use kv_tls::{Bundle, Mode};
use ring::digest::{SHA256, digest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::server::TlsStream;

use crate::restore::source::{feed, info};
use crate::state::State;

/// Maximum number of unauthenticated connections.
const STRANGERS: usize = 256;

/// Authentication timeout.
const LOG_IN: Duration = Duration::from_secs(5);

/// Idle timeout for authenticated connections.
const IDLE: Duration = Duration::from_secs(300);

/// Maximum size in bytes of an argument in a request from the operator.
const MAX_BYTES: usize = 4 << 20;

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

const NOT_READY: &str = "LOADING kv-backup is reading the archive";

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {
    /// The connection, unless it uses TLS.
    fn plaintext(&self) -> Option<&TcpStream> {
        None
    }
}

impl Socket for TcpStream {
    fn plaintext(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl Socket for TlsStream<TcpStream> {}

enum User {
    Nobody {
        _place: OwnedSemaphorePermit,
    },
    Operator,
    Shard(Vec<u8>),
    /// The master of a shard in a migration. A connection never outlives its feed.
    Migrating(Arc<Feed>),
}

/// Accepts and serves connections forever.
pub(crate) async fn serve(listener: TcpListener, state: Arc<State>) {
    let (mut connections, strangers) = (JoinSet::new(), Arc::new(Semaphore::new(STRANGERS)));
    while let Ok(place) = Arc::clone(&strangers).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => _ = connections.spawn(converse(stream, Arc::clone(&state), place)),
            Err(_) => sleep(Duration::from_millis(50)).await,
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Accepts a TLS handshake if the peer starts one. Rejects plaintext if the nodes also require TLS.
async fn secure(stream: TcpStream, state: &State) -> io::Result<Box<dyn Socket>> {
    let mut first = [0];
    stream.set_nodelay(true)?;
    stream.peek(&mut first).await?;
    match bundle(&state.settings).map_err(io::Error::other)? {
        Some(bundle) if first == [HANDSHAKE] => Ok(Box::new(acceptor(&bundle)?.accept(stream).await?)),
        Some(bundle) if bundle.mode == Mode::Require => Err(io::Error::other("plaintext")),
        _ => Ok(Box::new(stream)),
    }
}

fn acceptor(bundle: &Bundle) -> io::Result<TlsAcceptor> {
    let pair = kv_tls::key_pair(&bundle.certificate, &bundle.key).map_err(io::Error::other)?;
    let builder = ServerConfig::builder_with_provider(Arc::new(kv_tls::provider()))
        .with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?.with_no_client_auth();
    Ok(Arc::new(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)))).into())
}

async fn converse(stream: TcpStream, state: Arc<State>, place: OwnedSemaphorePermit) -> io::Result<()> {
    let (mut user, mut deadline) = (User::Nobody { _place: place }, Instant::now() + LOG_IN);
    let mut socket = timeout_at(deadline, secure(stream, &state)).await??;
    let (mut parser, mut request, mut input) = (RequestParser::default(), Request::default(), Vec::new());
    loop {
        let limits = match user {
            User::Operator => Limits { bulk: MAX_BYTES, ..Limits::UNAUTHENTICATED },
            _ => Limits::UNAUTHENTICATED,
        };
        while parser.parse(&input, 0, &limits, &mut request).map_err(io::Error::other)? == Parsed::Incomplete
        {
            input.reserve(4096);
            if timeout_at(deadline, socket.read_buf(&mut input)).await?? == 0 {
                return Ok(());
            }
        }
        let words: Vec<&[u8]> = request.args.iter().filter_map(|word| input.get(word.clone())).collect();
        let args = Args::new(&words);
        let mut sources = state.source.subscribe();
        let source = sources.borrow_and_update().clone();
        let shard = match (&user, &source) {
            (User::Shard(name), Some(source)) => source.of(name),
            _ => None,
        };
        if let Some((source, shard)) = source.zip(shard.as_ref()).filter(|_| args.is(0, "psync")) {
            // If the files are replaced, disconnect so that the node syncs again.
            return tokio::select! {
                ended = feed(&mut *socket, &state, &source, shard, args) => ended,
                _ = sources.changed() => Ok(()),
            };
        }
        let mut output = Vec::new();
        if let User::Migrating(feed) = &user {
            if feed.is_closed() {
                return Ok(());
            }
            if args.is(0, "psync") {
                return feed.serve(socket, args).await;
            }
            answer_migrating(feed, args, &mut output).await;
        } else if !words.is_empty() {
            let replid = shard.as_ref().map(|(_, replid)| replid.as_str());
            answer(&state, &mut user, replid, args, &mut Reply::new(&mut output, Protocol::Resp2));
        }
        if !matches!(user, User::Nobody { .. }) {
            deadline = Instant::now() + IDLE;
        }
        timeout_at(deadline, async { socket.write_all(&output).await.and(socket.flush().await) }).await??;
        input.drain(..request.end);
    }
}

async fn answer_migrating(feed: &Feed, args: Args<'_>, output: &mut Vec<u8>) {
    let is_early = args.is(0, "client") && args.is(1, "pause") && !feed.allows_cutover().await;
    let mut reply = Reply::new(output, Protocol::Resp2);
    match args.at(0).to_ascii_lowercase().as_slice() {
        _ if is_early => reply.error("TRYAGAIN the copy has not been verified yet"),
        b"ping" => reply.simple("PONG"),
        b"info" => reply.bulk(feed.info().as_bytes()),
        b"client" | b"replconf" if !args.is(1, "kv-lineage") => reply.ok(),
        _ => reply.error("ERR unknown command"),
    }
}

/// `replid` is the replication ID for the user's shard, if its file is ready.
fn answer(state: &State, user: &mut User, replid: Option<&str>, args: Args<'_>, reply: &mut Reply<'_>) {
    let is = |name| args.is(0, name);
    match &*user {
        _ if is("auth") => match log_in(state, args.at(1), args.at(2)) {
            Ok(known) => {
                *user = known;
                reply.ok();
            }
            Err(why) => reply.error(why),
        },
        User::Nobody { .. } => reply.error("NOAUTH Authentication required."),
        _ if is("ping") => reply.simple("PONG"),
        User::Operator if is("kv") && args.is(1, "backup") => {
            match args.get(2).map(serde_json::from_slice).transpose() {
                Ok(orders) => {
                    orders.into_iter().for_each(|orders| state.order(orders));
                    reply.bulk(&serde_json::to_vec(&state.report()).unwrap_or_default());
                }
                Err(_) => reply.error("ERR invalid orders"),
            }
        }
        User::Operator if is("kv") && args.is(1, "request") => {
            match serde_json::from_slice(args.at(2)).map(|request| state.request(request)) {
                Ok(true) => reply.bulk(&serde_json::to_vec(&state.report()).unwrap_or_default()),
                _ => reply.error("ERR invalid request"),
            }
        }
        // This source has no writers to pause for a cutover.
        User::Shard(_) if is("client") || (is("replconf") && !args.is(1, "kv-lineage")) => reply.ok(),
        User::Shard(_) if is("info") || is("psync") => match replid {
            Some(replid) => reply.bulk(info(replid).as_bytes()),
            None => reply.error(NOT_READY),
        },
        _ => reply.error("ERR unknown command"),
    }
}

fn log_in(state: &State, user: &[u8], password: &[u8]) -> Result<User, &'static str> {
    // Compare hashes so that timing reveals nothing about the password.
    let matches = |known: &[u8]| {
        !known.is_empty() && digest(&SHA256, known).as_ref() == digest(&SHA256, password).as_ref()
    };
    let known = if user == USER.as_bytes() {
        control_password(&state.settings).is_ok_and(|known| matches(&known)).then_some(User::Operator)
    } else if let Some((feed, password)) = state.migrator.feed(user) {
        matches(password.as_bytes()).then_some(User::Migrating(feed))
    } else {
        let source = state.source.borrow().clone().ok_or(NOT_READY)?;
        (matches(source.password.as_bytes()) && source.of(user).is_some()).then(|| User::Shard(user.to_vec()))
    };
    known.ok_or("WRONGPASS invalid username-password pair or user is disabled.")
}
