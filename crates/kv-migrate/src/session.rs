//! The state of one attempt at a routed copy.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kv_archive::{Address, CopySettings, Method, MigrationPhase};
use kv_data::command::glob::glob_match;
use kv_protocol::continuity::CopyOrigin;
use kv_source::{ChangeSource, Connection, Info, Master, Survey, Topology};
use kv_types::slot::{SLOT_COUNT, SlotSet};

use crate::error::{Error, Result};
use crate::feed::Feed;
use crate::findings::Findings;
use crate::{Context, lock, origins};

/// The total of all [`Feed::window`]s.
const WINDOWS: u64 = 12 << 20;
const MIN_WINDOW: u64 = 64 << 10;

/// The memory for the names of changed keys, shared by all servers.
const CHANGED_KEYS: usize = 24 << 20;

/// The memory for a name in a set, in addition to its bytes.
pub(crate) const KEY_OVERHEAD: usize = 64;

/// Keys that must be read again, in all databases.
#[derive(Default)]
pub(crate) struct Changed {
    pub keys: HashSet<Vec<u8>>,
    pub bytes: usize,
    /// Whether unknown keys have changed too.
    pub is_incomplete: bool,
}

/// What a worker reports.
#[derive(Clone, Default)]
pub(crate) struct Status {
    pub phase: MigrationPhase,
    /// The number of keys handled in this phase.
    pub keys: u64,
    pub lag_bytes: u64,
    /// Whether a scan is repeating its comparison, which should not happen while writers wait.
    pub is_comparing: bool,
    /// `None` for replication.
    pub changes: Option<ChangeSource>,
    pub problem: Option<String>,
    /// A large key that keeps changing.
    pub busy_key: Option<Vec<u8>>,
}

/// A master of the source, or its successor after a failover.
pub(crate) struct Server {
    pub index: usize,
    master: Mutex<Master>,
    origin: Mutex<CopyOrigin>,
    pub survey: Survey,
    pub changed: Mutex<Changed>,
    pub max_changed_bytes: usize,
    pub status: Mutex<Status>,
    /// A connection for occasional requests by any thread.
    shared: Mutex<Option<(Master, Connection)>>,
}

impl Server {
    pub fn address(&self) -> Address {
        lock(&self.master).address.clone()
    }

    /// The current address and process. A connection that was opened for an earlier one must be replaced.
    pub fn master(&self) -> Master {
        lock(&self.master).clone()
    }

    /// Notes that the copy has the server's replication stream up to `offset`.
    pub fn note_offset(&self, offset: u64) {
        let mut origin = lock(&self.origin);
        origin.offset = origin.offset.max(Some(offset));
    }

    /// Closes the shared connection.
    pub fn disconnect(&self) {
        *lock(&self.shared) = None;
    }

    pub fn mark_changed(&self, key: &[u8]) {
        let mut changed = lock(&self.changed);
        if changed.bytes > self.max_changed_bytes {
            changed.is_incomplete = true;
        } else if changed.keys.insert(key.to_vec()) {
            changed.bytes += key.len() + KEY_OVERHEAD;
        }
    }

    pub fn enter(&self, phase: MigrationPhase) {
        let mut status = lock(&self.status);
        if phase > status.phase {
            (status.phase, status.keys) = (phase, 0);
        }
    }
}

/// Decides where keys go.
pub(crate) struct Placement {
    pub settings: CopySettings,
    /// For each slot, the index of its feed. A shard that has already cut over has none.
    owners: Vec<Option<usize>>,
}

impl Placement {
    pub fn new(settings: CopySettings, shards: &[(u16, SlotSet)]) -> Self {
        let owner = |slot| shards.iter().position(|(_, slots)| slots.contains(slot));
        Self { settings, owners: (0..SLOT_COUNT).map(owner).collect() }
    }

    /// The index of the feed for a key, or `None` if the key is not copied.
    pub fn of(&self, key: &[u8]) -> Option<usize> {
        let is_excluded =
            self.settings.exclude.keys.iter().any(|pattern| glob_match(pattern.as_bytes(), key));
        self.owners.get(usize::from(self.settings.groups.slot(key)))?.filter(|_| !is_excluded)
    }

    /// Whether no shard has cut over yet.
    pub fn has_all_slots(&self) -> bool {
        self.owners.iter().all(Option::is_some)
    }
}

pub(crate) struct Session {
    pub context: Arc<Context>,
    pub placement: Placement,
    pub method: Method,
    pub topology: Topology,
    pub servers: Vec<Server>,
    pub feeds: Vec<Arc<Feed>>,
    pub findings: Findings,
    /// Counts the observed changes of copied keys. Deletions do not count, because keys expire without any writer.
    pub writes: AtomicU64,
    /// Whether clients are waiting for a cutover, in which case scans ignore their rate limit, and workers act only on request.
    pub is_cutting_over: AtomicBool,
    is_stopped: AtomicBool,
    failure: Mutex<Option<Error>>,
}

impl Session {
    pub fn new(
        context: &Arc<Context>,
        settings: &CopySettings,
        method: Method,
        (topology, surveys): (Topology, Vec<Survey>),
        shards: &[(u16, SlotSet)],
    ) -> Self {
        let (window, count) = (MIN_WINDOW.max(WINDOWS / shards.len().max(1) as u64), surveys.len());
        let servers =
            topology.masters.iter().zip(surveys).enumerate().map(|(index, (master, survey))| Server {
                index,
                master: Mutex::new(master.clone()),
                origin: Mutex::new(survey.info.source_state().origin()),
                survey,
                changed: Mutex::default(),
                max_changed_bytes: CHANGED_KEYS / count,
                status: Mutex::default(),
                shared: Mutex::default(),
            });
        Self {
            context: Arc::clone(context),
            placement: Placement::new(settings.clone(), shards),
            method,
            servers: servers.collect(),
            feeds: shards
                .iter()
                .map(|(shard, slots)| Arc::new(Feed::new(*shard, slots.clone(), window)))
                .collect(),
            findings: Findings::new(&topology),
            topology,
            writes: AtomicU64::default(),
            is_cutting_over: AtomicBool::default(),
            is_stopped: AtomicBool::default(),
            failure: Mutex::default(),
        }
    }

    /// Ends the session. Only the first error is kept.
    pub fn fail(&self, error: Error) {
        let mut failure = lock(&self.failure);
        if !self.is_stopped.swap(true, Ordering::SeqCst) {
            *failure = Some(error);
            self.feeds.iter().for_each(|feed| feed.close());
        }
    }

    pub fn take_failure(&self) -> Error {
        lock(&self.failure).take().unwrap_or(Error::Stopped)
    }

    /// Fails if the session has ended.
    pub fn check(&self) -> Result<()> {
        if self.is_stopped.load(Ordering::SeqCst) { Err(Error::Stopped) } else { Ok(()) }
    }

    pub fn sleep(&self, duration: Duration) -> Result<()> {
        std::thread::sleep(duration);
        self.check()
    }

    /// What currently keeps the copy from making progress.
    pub fn problem(&self) -> Option<String> {
        let of_source = || self.servers.iter().find_map(|server| lock(&server.status).problem.clone());
        self.feeds.iter().find_map(|feed| feed.problem()).or_else(of_source)
    }

    pub fn note_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    pub fn origins(&self) -> Vec<CopyOrigin> {
        self.servers.iter().map(|server| lock(&server.origin).clone()).collect()
    }

    /// Fails if `info` comes from a process that may not have the data copied from `server`. If there is no copy to
    /// keep, this ends the session.
    pub fn check_origin(&self, server: &Server, info: &Info) -> Result<()> {
        let (address, state) = (server.address(), info.source_state());
        if info.number("loading") == Some(1) {
            return Err(Error::NotReady(format!("{address} is loading its data")));
        }
        let mut origin = lock(&server.origin);
        let Err(cause) = origin.check(&state) else {
            if !state.is_replica {
                origins::count_discarded(&self.context, &origin, &state);
                let reached = origin.offset.filter(|_| origin.replid == state.replid);
                *origin = CopyOrigin { offset: reached.max(Some(state.offset)), ..state.origin() };
            }
            return Ok(());
        };
        drop(origin);
        if let Some(master) = info.master() {
            return Err(kv_source::Error::Replica { server: address, master }.into());
        }
        if origins::has_copy_to_keep(&self.context)? {
            return Err(Error::CopyKept { server: address, cause });
        }
        self.fail(Error::SourceReplaced(address));
        Err(Error::Stopped)
    }

    /// Connects to a server, provided that it still has the data that was copied from it.
    pub fn connect(&self, server: &Server) -> Result<Connection> {
        let mut connection = Connection::open(&server.address(), &self.context.access()?)?;
        self.check_origin(server, &connection.info("")?)?;
        Ok(connection)
    }

    /// Makes idempotent requests on the server's shared connection, which may have been closed while it was idle.
    pub fn query<T>(
        &self,
        server: &Server,
        mut query: impl FnMut(&mut Connection) -> kv_source::Result<T>,
    ) -> Result<T> {
        let mut shared = lock(&server.shared);
        let master = server.master();
        let current = shared.as_mut().filter(|(to, _)| *to == master).map(|(_, connection)| connection);
        if let Some(Ok(answer)) = current.map(&mut query) {
            return Ok(answer);
        }
        *shared = None;
        let mut connection = self.connect(server)?;
        let answer = query(&mut connection)?;
        *shared = Some((master, connection));
        Ok(answer)
    }

    /// Updates the addresses of the servers after a failover. Fails if slots have migrated.
    pub fn rediscover(&self) -> Result<()> {
        let now = Topology::discover(
            &self.placement.settings.location,
            &self.topology.nodes,
            &self.context.access()?,
        )?;
        if !now.has_slots_of(&self.topology) {
            self.fail(Error::TopologyChanged);
        }
        self.check()?;
        self.servers.iter().zip(now.masters).for_each(|(server, master)| *lock(&server.master) = master);
        Ok(())
    }
}
