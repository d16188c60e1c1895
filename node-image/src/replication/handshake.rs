//! Attaches a replica to its upstream (`parent` in identifiers). The connection, handshake and full resync
//! run on a dedicated thread.
//!
//! The data thread receives a socket that carries the replication stream and, after a full resync, a complete
//! new keyspace. Until then, it keeps serving its existing data.

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kv_heap::HEAP;
use kv_protocol::continuity::{CopyOrigin, SourceState};
use kv_script::Text;
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_wire::blocking::DialError;

use crate::keyspace::{Keyspace, Tracking};
use crate::outside::{self, Address, Connection, Options, OutsideError, request};
use crate::persist::{Blank, rdb, warn_of_modules};
use crate::replication::Capacity;
use crate::replication::room::{self, Taker};

/// The upstream to attach to, and how this node identifies itself.
#[derive(Clone, Debug)]
pub struct Target {
    /// The upstream's address, with the most likely host first.
    pub parent: Address,
    /// Source address to bind to (`bind-source-addr`), or `None` to let the OS choose.
    pub from: Option<IpAddr>,
    /// This node's identity, if it belongs to a managed shard.
    pub peer: Option<Peer>,
    /// This process's run ID.
    pub run_id: String,
    /// Whether this node has replicas of its own.
    pub feeds: bool,
    /// The port on which this node serves clients.
    pub port: u16,
    /// The client address to announce. If empty, the connection's source address is used.
    pub announce_ip: String,
    /// This node's replication ID and offset. The ID is empty if the node has no history.
    pub history: (String, u64),
    /// Number of databases that a snapshot may hold.
    pub databases: usize,
    /// Access tracking mode for the loaded keyspace.
    pub tracking: Tracking,
    /// Size of the current dataset in bytes.
    pub held: u64,
    /// How long the upstream may be unresponsive.
    pub timeout: Duration,
    /// The upstream is currently a replica of this node and is being asked to become master (`FAILOVER`).
    pub failover: bool,
}

impl Target {
    /// Describes the replication loop, if any, that attaching to an upstream with this lineage would create.
    /// The upstream's view of its ancestors may be stale, so they are ignored if this node has no replicas.
    fn loops(&self, lineage: &[String]) -> Option<&'static str> {
        match lineage.iter().position(|run| *run == self.run_id)? {
            0 => Some("the address points to this node itself"),
            _ => self.feeds.then_some(
                "the upstream is a replica of this node, directly or indirectly; one of the nodes must be \
                 a master (REPLICAOF NO ONE)",
            ),
        }
    }
}

/// Identity of a node in a managed shard. An upstream in a different cluster or shard rejects it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The cluster.
    pub uid: ClusterUid,
    /// The shard.
    pub shard: u16,
    /// The node.
    pub id: NodeId,
    /// The node's configuration epoch.
    pub epoch: Epoch,
    /// Expected ID of the upstream, which is verified because addresses may be stale.
    pub parent: NodeId,
}

/// A progress event or the final result of a connection attempt.
pub enum Outcome {
    /// The upstream reported its lineage: its own run ID, its upstream's, and so on. The attempt continues.
    Lineage(Vec<String>),
    /// A full resync has started.
    SyncStarted,
    /// Partial resync: the stream continues from this node's offset.
    Continue {
        /// The connection.
        stream: TcpStream,
        /// Stream bytes that have already been read from the socket.
        leftover: Vec<u8>,
        /// The replication ID to use from now on.
        replid: String,
        /// The upstream's previous replication ID and the offset up to which it is valid, if reported.
        previous: Option<(String, u64)>,
    },
    /// The upstream's data does not fit in memory alongside the existing data. The attempt waits to be handed
    /// the existing data so that it can free it.
    Crowded {
        /// Size of the upstream's data in bytes.
        needed: u64,
        /// Available memory in bytes.
        free: u64,
        /// Channel for handing over the existing data.
        taker: Taker,
    },
    /// The snapshot from a full resync has been loaded.
    Loaded {
        /// The connection.
        stream: TcpStream,
        /// Stream bytes that have already been read from the socket.
        leftover: Vec<u8>,
        /// The data.
        keyspace: Box<Keyspace>,
        /// The replication ID.
        replid: String,
        /// The snapshot's replication offset.
        offset: u64,
        /// The database selected in the stream, if the upstream reported it.
        stream_db: Option<usize>,
        /// Epoch of the last barrier included in the data, or 0 if the upstream did not report it.
        write_epoch: Epoch,
        /// The function libraries.
        functions: Vec<Text>,
        /// The upstream's previous replication ID and the offset up to which it is valid, if reported.
        previous: Option<(String, u64)>,
    },
    /// The upstream or its snapshot is incompatible with this node, for the given reason.
    Unfit(String),
    /// The attempt failed with the given error message.
    Failed(String),
}

impl From<io::Error> for Outcome {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref::<rdb::RdbError>()) {
            Some(unfit) if !unfit.is_io() => {
                Self::Unfit(format!("Cannot load the upstream's snapshot: {unfit}"))
            }
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// Marks the upstream as the source of a migration, which must not replace a copy with data that may be older.
#[derive(Debug)]
pub(crate) struct SourceCheck {
    /// Where this node's data came from. `None` if the data may be replaced.
    pub copy: Option<CopyOrigin>,
    pub capacity: Capacity,
}

/// Handle to a connection attempt in progress. Dropping the handle cancels the attempt.
#[derive(Debug)]
pub struct Attach {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// State shared between the attempt's thread and the data thread.
#[derive(Debug, Default)]
struct Shared {
    blank: Blank,
    site_record: Arc<OnceLock<Text>>,
    source_check: Option<SourceCheck>,
    source_run_id: OnceLock<String>,
    missing_at_source: OnceLock<u64>,
    skipped_modules: OnceLock<Vec<String>>,
    socket: Mutex<Socket>,
    rejection: OnceLock<PsyncRejection>,
    progress: Progress,
}

impl Shared {
    fn capacity(&self) -> Option<&Capacity> {
        self.source_check.as_ref().map(|check| &check.capacity)
    }
}

/// Why the upstream did not accept `PSYNC`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PsyncRejection {
    /// The upstream was asked to take over as master, but is already a master.
    AlreadyMaster,
    Other,
}

impl PsyncRejection {
    /// The reply that Redis and this node send. The protocol has no error code for this case.
    pub(crate) const ALREADY_MASTER: &str = "ERR PSYNC FAILOVER can't be sent to a master.";

    fn parse(reply: &str) -> Self {
        if reply.contains(Self::ALREADY_MASTER) { Self::AlreadyMaster } else { Self::Other }
    }
}

/// Snapshot transfer progress.
#[derive(Debug, Default)]
struct Progress {
    /// Snapshot size in bytes, or 0 if the upstream does not announce it.
    total: AtomicU64,
    read: AtomicU64,
}

#[derive(Debug, Default)]
struct Socket {
    stream: Option<TcpStream>,
    cancelled: bool,
}

impl Drop for Attach {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl Attach {
    /// Set if the attempt failed because of the upstream's reply to `PSYNC`.
    pub(crate) fn rejection(&self) -> Option<PsyncRejection> {
        self.shared.rejection.get().copied()
    }

    fn cancel(&self) {
        if let Ok(mut socket) = self.shared.socket.lock() {
            socket.cancelled = true;
            if let Some(stream) = socket.stream.take() {
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
    }
}

impl Attach {
    /// Starts an attempt. `report` is called with each outcome, on the attempt's thread. If a snapshot has a cross-site
    /// replication record, that record is stored in `site_record` before [`Outcome::Loaded`] is reported.
    pub(crate) fn start_into(
        target: Target,
        blank: Blank,
        site_record: Arc<OnceLock<Text>>,
        source_check: Option<SourceCheck>,
        report: impl Fn(Outcome) + Send + 'static,
    ) -> io::Result<Self> {
        let attempt = Arc::new(Shared { blank, site_record, source_check, ..Shared::default() });
        let shared = Arc::clone(&attempt);
        let thread = thread::Builder::new().name("kv-attach".into()).spawn(move || {
            let outcome = attach(&target, &shared, &report).unwrap_or_else(Outcome::from);
            // Once the socket is handed over, cancelling the attempt must not shut it down.
            if let Ok(mut socket) = shared.socket.lock() {
                socket.stream = None;
                if socket.cancelled {
                    return;
                }
            }
            report(outcome);
        })?;
        Ok(Self { shared: attempt, thread: Some(thread) })
    }

    /// The cross-site replication record from the loaded snapshot, if present.
    pub(crate) fn site_record(&self) -> Option<Text> {
        self.shared.site_record.get().cloned()
    }

    /// The run ID of the source of a migration, or empty if it is unknown.
    pub(crate) fn source_run_id(&self) -> &str {
        self.shared.source_run_id.get().map_or("", String::as_str)
    }

    /// How many bytes of this node's stream the source of a migration has lost in a failover.
    pub(crate) fn missing_at_source(&self) -> u64 {
        self.shared.missing_at_source.get().copied().unwrap_or(0)
    }

    /// The unsupported module types whose data was skipped in the loaded snapshot.
    pub(crate) fn skipped_modules(&self) -> &[String] {
        self.shared.skipped_modules.get().map_or(&[], Vec::as_slice)
    }

    /// Cancels the attempt and waits until any data it has loaded is freed.
    pub fn end(mut self) {
        self.cancel();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // any panic has already been logged
        }
    }

    /// Whether the connection to the upstream has been established.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.shared.socket.lock().is_ok_and(|socket| socket.stream.is_some())
    }

    /// Returns the number of snapshot bytes read and the total size, which is 0 if unknown.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        let Progress { total, read } = &self.shared.progress;
        (read.load(Ordering::Relaxed), total.load(Ordering::Relaxed))
    }
}

fn attach(target: &Target, shared: &Shared, report: &dyn Fn(Outcome)) -> io::Result<Outcome> {
    let accept_within = target.timeout.min(Duration::from_secs(2));
    let options = Options { from: target.from, accept_within, timeout: target.timeout, buffer: 256 * 1024 };
    let connection = outside::open(&target.parent, options).map_err(|error| match error {
        DialError::NoAddress => io::Error::other("the upstream's address is unknown"),
        error => io::Error::other(error),
    })?;
    if let Ok(mut socket) = shared.socket.lock() {
        if socket.cancelled {
            return Err(io::Error::other("cancelled"));
        }
        socket.stream = Some(connection.stream().try_clone()?);
    }
    let mut link = Handshake { connection };
    let previous = link.introduce(target)?;
    if target.peer.is_none() {
        let mut lineage = link.lineage()?;
        if target.failover {
            lineage.truncate(1); // the upstream remains this node's replica until PSYNC
        }
        if let Some(loops) = target.loops(&lineage) {
            return Ok(Outcome::Unfit(format!("Cannot replicate from this upstream: {loops}")));
        }
        report(Outcome::Lineage(lineage));
    }
    let mut unchecked = shared.source_check.as_ref().and_then(|check| check.copy.as_ref());
    // Checking before PSYNC spares the source a snapshot that would be rejected.
    let info = if shared.source_check.is_some() { link.info()? } else { None };
    if let Some(source) = info.as_deref().map(SourceState::parse) {
        if let Some(copy) = unchecked.take() {
            copy.check(&source).map_err(io::Error::other)?;
            shared.missing_at_source.get_or_init(|| copy.missing_bytes(&source));
        }
        shared.source_run_id.get_or_init(|| source.run_id);
    }
    if let Some(capacity) = shared.capacity() {
        let source_bytes = info.and_then(|info| kv_wire::info_field(&info, "used_memory")?.parse().ok());
        capacity.begin(source_bytes.unwrap_or(0)).map_err(|error| match unchecked {
            Some(_) => io::Error::other(
                "this node has no space for more data, and cannot check that the source still has the copied data: \
                 allow the user to run INFO",
            ),
            None => error,
        })?;
    }
    let resync = |link, origin: Origin| {
        let source = SourceState { replid: origin.replid.clone(), ..SourceState::default() };
        match unchecked.map(|copy| copy.check(&source)) {
            Some(Err(cause)) => Ok(Outcome::Unfit(cause.to_string())),
            _ => load(link, target, shared, report, origin),
        }
    };
    let (history, offset) = &target.history;
    let wanted = if history.is_empty() { "-1".to_owned() } else { (offset + 1).to_string() };
    let mut psync = vec!["PSYNC", if history.is_empty() { "?" } else { history }, &wanted];
    psync.extend(target.failover.then_some("FAILOVER"));
    let reply = link.query(&psync)?;
    let rejected = || {
        shared.rejection.get_or_init(|| PsyncRejection::parse(&reply));
        unexpected("PSYNC", &reply)
    };
    let mut words = reply.split_ascii_whitespace();
    match (words.next(), words.next(), words.next()) {
        (Some("+CONTINUE"), replid, _) => {
            let replid = replid.unwrap_or(history).to_owned();
            let (stream, leftover) = link.connection.into_parts();
            Ok(Outcome::Continue { stream, leftover, replid, previous })
        }
        (Some("+FULLRESYNC"), Some(replid), Some(offset)) => {
            let offset = offset.parse().map_err(|_| rejected())?;
            resync(link, Origin { replid: replid.to_owned(), offset, previous })
        }
        // The server predates Redis 2.8 or otherwise lacks PSYNC, so no partial resync will be possible
        // later.
        (Some("-ERR"), ..) if target.peer.is_none() && !target.failover => {
            link.send(&["SYNC"])?;
            let replid = super::random_hex(&mut fastrand::Rng::new());
            resync(link, Origin { replid, offset: 0, previous })
        }
        _ => Err(rejected()),
    }
}

/// The replication history that a snapshot belongs to, as reported by the upstream.
struct Origin {
    replid: String,
    offset: u64,
    previous: Option<(String, u64)>,
}

/// Receives and loads the snapshot.
fn load(
    mut link: Handshake,
    target: &Target,
    shared: &Shared,
    report: &dyn Fn(Outcome),
    Origin { replid, offset, previous }: Origin,
) -> io::Result<Outcome> {
    report(Outcome::SyncStarted);
    let empty = shared.blank.keyspace(target.databases, target.tracking);
    let budget = shared.blank.tier.as_ref().and_then(|tier| tier.budget).map(|bytes| bytes as u64);
    let prepare = |aux: &rdb::AuxFields| room::make(aux, target.held, budget, report);
    let loaded = link.snapshot(empty, shared, prepare)?;
    warn_of_modules(&loaded.aux);
    let stream_db = loaded.aux.repl_stream_db.and_then(|db| usize::try_from(db).ok());
    if let Some(db) = stream_db.filter(|db| *db >= target.databases) {
        let text = format!(
            "The upstream's replication stream uses database {db}, which does not exist here: increase \
             the databases directive"
        );
        return Ok(Outcome::Unfit(text));
    }
    let (stream, leftover) = link.connection.into_parts();
    let write_epoch = loaded.aux.write_epoch.unwrap_or_default();
    if let Some(record) = loaded.aux.site_record {
        shared.site_record.get_or_init(|| record);
    }
    shared.skipped_modules.get_or_init(|| loaded.aux.modules);
    let (keyspace, functions) = (Box::new(loaded.keyspace), loaded.aux.functions);
    Ok(Outcome::Loaded {
        stream,
        leftover,
        keyspace,
        replid,
        offset,
        stream_db,
        write_epoch,
        functions,
        previous,
    })
}

fn unexpected(request: &str, reply: &str) -> io::Error {
    io::Error::other(format!("the upstream answered {request} with {reply:?}"))
}

/// The Valkey version whose snapshots this node can read.
const VALKEY: &str = "9.0.0";

/// `REPLCONF kv-lineage ?` asks the upstream for the chain of nodes that it replicates from.
pub const LINEAGE: &str = "kv-lineage";

/// Maximum number of ancestors that a node records in its lineage.
const MAX_ANCESTORS: usize = 64;

struct Handshake {
    connection: Connection,
}

impl Handshake {
    /// Sends AUTH, PING and REPLCONF. Returns the upstream's previous replication ID and offset, if reported.
    fn introduce(&mut self, target: &Target) -> io::Result<Option<(String, u64)>> {
        if let Some(login) = &target.parent.login {
            let reply = self.query(&login.words())?;
            if reply != "+OK" {
                return Err(io::Error::other(format!(
                    "Unable to AUTH to PRIMARY: {}",
                    unexpected("AUTH", &reply)
                )));
            }
        }
        let reply = self.query(&["PING"])?;
        // A user that is allowed to replicate may lack permission to PING. An upstream whose own replication
        // link or disk has failed rejects PING, but may still accept PSYNC.
        if !["+", "-NOPERM", "-MASTERDOWN", "-MISCONF"].iter().any(|start| reply.starts_with(start)) {
            return Err(unexpected("PING", &reply));
        }
        // An old master may not support these options, so error replies are ignored.
        self.query(&["REPLCONF", "listening-port", &target.port.to_string()])?;
        if !target.announce_ip.is_empty() {
            self.query(&["REPLCONF", "ip-address", &target.announce_ip])?;
        }
        self.query(&["REPLCONF", "capa", "eof", "capa", "psync2", "capa", "kv-staging"])?;
        // Valkey silently aborts a snapshot that a replica of unknown version might be unable to read.
        self.query(&["REPLCONF", "version", VALKEY])?;
        let Some(Peer { uid, shard, id, epoch, parent }) = &target.peer else { return Ok(None) };
        let reply = self.query(&[
            "REPLCONF",
            "kv-peer",
            &uid.0,
            &shard.to_string(),
            &id.to_string(),
            &epoch.to_string(),
        ])?;
        let mut words =
            reply.strip_prefix("+OK").ok_or_else(|| unexpected("REPLCONF kv-peer", &reply))?.split(' ');
        words.next();
        if words.next() != Some(parent.to_string().as_str()) {
            return Err(io::Error::other(format!(
                "a node other than the upstream {parent} answered: {reply:?}"
            )));
        }
        Ok(words
            .next()
            .zip(words.next().and_then(|offset| offset.parse().ok()))
            .map(|(id, at)| (id.to_owned(), at)))
    }

    /// Returns the run IDs of the upstream and its ancestors, nearest first. Empty if the upstream does not
    /// support the request.
    fn lineage(&mut self) -> io::Result<Vec<String>> {
        let reply = self.query(&["REPLCONF", LINEAGE, "?"])?;
        let runs = reply.strip_prefix("+OK ").unwrap_or_default().split_ascii_whitespace();
        Ok(runs.take(MAX_ANCESTORS).map(str::to_owned).collect())
    }

    /// Returns `None` if the upstream does not allow `INFO`.
    fn info(&mut self) -> io::Result<Option<String>> {
        match self.connection.call(&["INFO"]) {
            Ok(info) => Ok(Some(String::from_utf8_lossy(&info).into_owned())),
            Err(OutsideError::Refused(_)) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn query(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<String> {
        self.send(words)?;
        self.line()
    }

    fn send(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<()> {
        self.connection.send(&request(words)).map_err(io::Error::other)
    }

    /// Reads the next non-empty line. The upstream sends empty lines as keepalives.
    fn line(&mut self) -> io::Result<String> {
        loop {
            match self.connection.line() {
                Ok(line) if line.is_empty() => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(io::Error::new(error.kind(), "the upstream closed the connection"));
                }
                result => return result,
            }
        }
    }

    /// Reads a snapshot that is either length-prefixed or terminated by an EOF marker. See
    /// [`rdb::load_prepared`] for `prepare`.
    fn snapshot(
        &mut self,
        empty: Keyspace,
        shared: &Shared,
        prepare: impl FnOnce(&rdb::AuxFields) -> io::Result<()>,
    ) -> io::Result<rdb::LoadedSnapshot> {
        let head = self.line()?;
        // `prepare` may free the old data, so memory is not checked before that.
        let (next_check, baseline, progress) = (&Cell::new(u64::MAX), Cell::new(0), &shared.progress);
        let prepare = |aux: &rdb::AuxFields| {
            prepare(aux)?;
            baseline.set(HEAP.allocated());
            next_check.set(0);
            Ok(())
        };
        let check = &|| {
            shared.capacity().map_or(Ok(()), |capacity| capacity.check(baseline.get()))?;
            room::check_host()
        };
        let mut input = Counted {
            input: self.connection.reader(),
            read: &progress.read,
            next_check,
            check,
            failure: None,
        };
        if let Some(mark) = head.strip_prefix("$EOF:") {
            let loaded = rdb::load_prepared(&mut input, empty, prepare).map_err(io::Error::other)?;
            let mut end = vec![0; mark.len()];
            input.read_exact(&mut end)?;
            if end != mark.as_bytes() {
                return Err(io::Error::other("the upstream's snapshot does not end with its EOF marker"));
            }
            return Ok(loaded);
        }
        let len: u64 = head
            .strip_prefix('$')
            .and_then(|len| len.parse().ok())
            .ok_or_else(|| unexpected("PSYNC, snapshot", &head))?;
        progress.total.store(len, Ordering::Relaxed);
        let mut body = input.take(len);
        let loaded = rdb::load_prepared(&mut body, empty, prepare).map_err(io::Error::other)?;
        io::copy(&mut body, &mut io::sink())?;
        Ok(loaded)
    }
}

/// The most input that is handed out between two checks of the memory. Decompression can multiply it by almost 100.
const MAX_UNCHECKED: usize = 32 << 10;

/// A reader of a snapshot that counts the bytes consumed, and fails before the data exhausts the memory.
struct Counted<'a, R> {
    input: R,
    read: &'a AtomicU64,
    /// The value of `HEAP.grown()` at which to check the memory again. The input is no measure, since it is compressed.
    next_check: &'a Cell<u64>,
    check: &'a dyn Fn() -> io::Result<()>,
    /// The result of the last check. The loader ignores errors while it has unconsumed input, so checks follow `consume`.
    failure: Option<io::Error>,
}

impl<R: BufRead> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

impl<R: BufRead> BufRead for Counted<'_, R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.failure.take().map_or(Ok(()), Err)?;
        self.input.fill_buf().map(|ready| ready.get(..MAX_UNCHECKED).unwrap_or(ready))
    }

    fn consume(&mut self, count: usize) {
        const INTERVAL: u64 = 256 << 10;
        self.read.fetch_add(count as u64, Ordering::Relaxed);
        self.input.consume(count);
        if HEAP.grown() >= self.next_check.get() {
            self.next_check.set(HEAP.grown() + INTERVAL);
            self.failure = (self.check)().err();
        }
    }
}
