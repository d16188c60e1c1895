//! The data thread. It owns all state, and runs the event loop.
//!
//! In each tick it reads from all ready sockets, runs the requests, flushes the append-only file, and writes once to
//! each connection. With `io-threads`, other threads do the reading and writing. All other news, such as signals, and
//! the results of handshakes and snapshots, arrives as an [`Event`].

mod connections;
mod counters;
mod cron;
mod execution;
mod gate;
mod process;
mod replication;
mod shard;
mod storage;
pub mod tracking;
mod waiting;
mod write_log;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kv_core::election::Election;
use kv_core::id::{Epoch, NodeId};
use kv_core::source::Source;
use mio::{Events, Poll, Waker};

pub use connections::client::{Account, Blocked, Client, ClientKey, Kind, Replies, User};
pub use connections::clients::Clients;
use connections::entrance::Entrance;
pub use connections::entrance::Side;
pub use connections::memory::{Peaks, Totals};
pub use counters::latency::Samples;
pub use counters::stats::Stats;
pub use counters::tally::Tally;
pub use counters::watching::Excess;
pub use execution::handler::{ServerCommand, ServerHandler};
pub use execution::pubsub::{PubSub, Scope};
pub use execution::transactions::{Session, Transaction};
pub use gate::pauses::{ClientPause, Pause};
pub use process::leaving::{Leave, Patience};
pub use process::service::is_supervised;
pub use process::start::StartError;
pub use replication::failover;
pub(crate) use shard::migrate::Migrate;
pub(crate) use shard::moves::{Import, Part as MovePart, Partner, Record as MoveRecord, State as MoveState};
pub(crate) use shard::routing::Route;
pub use shard::routing::{EndpointType, Refusal, Routing};
pub use storage::loading::{LoadError, Loading};
pub use storage::persistence;
pub(crate) use storage::tiering::WARM;
pub(crate) use write_log::Cause;

use crate::acl::{Refusals, Users};
use crate::command::Settings;
pub use crate::config::Timing;
use crate::config::{Config, Tunables};
use crate::courier::Receipt;
use crate::health::Shared;
use crate::keyspace::Keyspace;
use crate::peers::Answer;
use crate::propose::Proposed;
use crate::replication::Outcome;
use crate::script::Functions;
use crate::sentinel::Sentinel;
use crate::source::News;
use crate::unmanaged::Unmanaged;
use crate::unmanaged::exchange::Heard;

/// A message of another thread to the data thread.
pub enum Event {
    /// A signal asks the process to end.
    Terminate {
        /// Whether the signal is SIGINT. Otherwise it is SIGTERM.
        interrupt: bool,
    },
    /// The result of an attempt to connect to a parent. The number is the attempt's generation.
    Attached(u64, Outcome),
    /// The answer of another node in the shard.
    Peer(Answer),
    /// The result of an election that this node began.
    Proposed(Proposed, Option<Box<Election>>),
    /// News about the source that this node follows.
    Source(Source, News),
    /// The result of asking another shard's master for slots. The number is the generation of the import.
    Import(u64, shard::moves::Arrival),
    /// News from another node in a cluster without an operator.
    Heard(Heard),
    /// These nodes of other shards were notified of the master of this shard under this epoch.
    Told(Epoch, Vec<NodeId>),
    /// The result of sending keys to another server.
    Migrated(Receipt),
    /// A new connection that was not connected through to a new master, for instance one of the operator.
    Arrived(TcpStream, SocketAddr),
    /// A new client whose TLS handshake is complete, or which turned out to speak plaintext.
    Greeted(Box<connections::entrance::Newcomer>),
}

/// Sends events to the data thread.
#[derive(Clone)]
pub struct Mailbox {
    sender: Sender<Event>,
    waker: Arc<Waker>,
}

impl Mailbox {
    /// Sends an event, and wakes the data thread. If that thread has ended, the process is about to end, and the event
    /// is dropped.
    pub fn send(&self, event: Event) {
        if self.sender.send(event).is_ok() {
            self.wake();
        }
    }

    /// Has the data thread run a tick.
    pub(crate) fn wake(&self) {
        let _ = self.waker.wake();
    }
}

/// The time, which is read once per tick.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// For measuring durations.
    pub instant: Instant,
    /// Unix time in milliseconds.
    pub unix_ms: u64,
}

impl Clock {
    /// The time in seconds since 1970, as certificates count it.
    #[must_use]
    pub fn unix_seconds(&self) -> i64 {
        (self.unix_ms / 1000).cast_signed()
    }

    /// The time now.
    #[must_use]
    pub fn now() -> Self {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { instant: Instant::now(), unix_ms: u64::try_from(unix.as_millis()).unwrap_or(u64::MAX) }
    }
}

/// How long a new client has to show that it is the operator or a node.
const HANDSHAKE: Duration = Duration::from_secs(1);

/// Whether and how the process is about to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The process is not about to end.
    No,
    /// The node continues until others no longer need it.
    Leaving {
        /// The duty of the node, and its time limits.
        leave: Leave,
        /// See `Ending::Now`.
        save: Option<bool>,
    },
    /// The data is saved. The process waits until its replicas have the whole stream, but no longer than until this
    /// time.
    Draining(Instant),
    /// The process ends after this tick.
    Now {
        /// Whether to save a snapshot. `None` means to save one if there are save points.
        save: Option<bool>,
    },
}

/// The state of the data thread. Each folder of this module keeps its own state in one part, whose fields are private:
/// other folders can read it, and change it only by methods.
pub struct Server {
    /// The certificates, and which connections use them.
    pub(crate) tls: connections::secure::Tls,
    /// All directives.
    pub config: Config,
    /// The directives that the data thread needs often.
    pub tunables: Tunables,
    /// The directives that data commands need.
    pub settings: Settings,
    /// The data.
    pub keyspace: Keyspace,
    /// All subscriptions.
    pub pubsub: PubSub,
    /// The users, and their permissions.
    pub users: Users,
    /// What was refused to users.
    pub refusals: Refusals,
    /// The users that the nodes of the cluster share.
    pub(crate) accounts: gate::accounts::Accounts,
    /// All clients.
    pub clients: Clients,
    /// The time of this tick.
    pub clock: Clock,
    /// When the process started.
    pub started: Clock,
    /// Totals that all parts add to.
    pub stats: Stats,
    /// The source of random numbers.
    pub random: fastrand::Rng,
    /// The run id: 40 hex digits that are new at every start.
    pub run_id: String,
    /// The identity and promises of this node, and its knowledge of the cluster.
    pub routing: Routing,
    /// What this node has written: the replication history, and the append-only file.
    pub log: write_log::Log,
    /// The state of `sentinel-port`.
    pub sentinel: Sentinel,
    /// Counters for each command.
    pub tally: Tally,
    /// The libraries of functions.
    pub functions: Functions,
    /// Whether and how the process is about to end.
    pub ending: Ending,
    /// The state that other threads can read.
    pub shared: Arc<Shared>,
    /// The digest of the last directives from the operator.
    pub config_digest: String,
    /// The directives that the operator has set, each with its value from before.
    pub given: BTreeMap<&'static str, kv_core::directive::Value>,
    /// The directives that clients have set for the whole cluster.
    pub(crate) shared_directives: kv_core::directive::SharedDirectives,
    /// The values of all directives at the start, before those of clients.
    pub(crate) first_directives: kv_core::directive::Settings,
    /// The listeners, and the state that all connections share.
    pub(crate) connections: connections::Connections,
    /// The reasons for which requests and replies are held.
    pub(crate) gate: gate::Gate,
    /// The handlers, buffers and Lua machine with which commands run.
    pub(crate) execution: execution::Execution,
    /// The progress of saving, loading, eviction and expiry.
    pub(crate) storage: storage::Storage,
    /// The lease of this node, and its dealings with other shards.
    pub(crate) shard: shard::Shard,
    /// The state of a cluster without an operator.
    pub(crate) unmanaged: Unmanaged,
    /// The link to the parent, and the work for replicas.
    pub(crate) replication: replication::Replication,
    /// The clients that wait.
    pub(crate) waits: waiting::Waits,
    /// The clients that cache keys.
    pub(crate) tracking: tracking::Tracking,
    /// Rates, delays, slow commands, and the clients that watch commands.
    pub(crate) counters: counters::Counters,
    /// What has changed about the process since its start.
    process: process::Process,
    next_cron: Instant,
    io_threads: connections::io_threads::IoThreads,
    poll: Poll,
    mailbox: Mailbox,
    events: Receiver<Event>,
}

impl Server {
    /// Runs the event loop until the process should end.
    ///
    /// # Errors
    /// If the system's event queue fails.
    pub fn run(&mut self) -> std::io::Result<()> {
        let mut ready = Events::with_capacity(1024);
        let heartbeats = Arc::clone(&self.shared.heartbeats);
        if self.routing.is_managed() {
            heartbeats.activity.watch_this_thread();
        }
        loop {
            let idle = self.clients.ready.is_empty() && !self.has_background_work();
            let began = self.clock.instant;
            let timeout = if idle && self.io_threads.may_sleep() {
                let next = self.waits.queues().next_deadline().unwrap_or(self.next_cron).min(self.next_cron);
                let next = self.gate.marking_until().map_or(next, |until| until.min(next));
                let now = Instant::now();
                let next = if self.has_work_soon() { next.min(now + Duration::from_millis(1)) } else { next };
                self.end_turn(now.saturating_duration_since(began));
                Some(next.saturating_duration_since(now))
            } else {
                None
            };
            heartbeats.activity.end_tick();
            match self.poll.poll(&mut ready, timeout.or(Some(Duration::ZERO))) {
                Err(error) if error.kind() != std::io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
            self.clock = Clock::now();
            heartbeats.activity.begin_tick(self.clock.instant);
            if self.clock.instant > self.next_cron {
                self.note_lateness(self.millis_since(self.next_cron));
            }
            if timeout.is_none() {
                self.end_turn(self.clock.instant.saturating_duration_since(began));
            }
            self.stats.turns += 1;
            self.shared.beat();
            for event in &ready {
                self.on_ready(event);
            }
            while let Some(event) = self.next_event() {
                self.on_event(event);
            }
            if self.is_tiered() {
                self.accept_fetched();
            }
            self.execute_hauls();
            self.read_clients();
            self.background_work();
            self.serve_waiting();
            self.end_late_waits();
            if self.clock.instant >= self.next_cron {
                self.cron();
                self.io_threads.check()?;
            }
            self.flush();
            if self.is_tiered() {
                self.end_tiered_tick();
            }
            if let Ending::Now { save } = self.ending {
                self.io_threads.end();
                self.finish(save);
                return Ok(());
            }
        }
    }

    /// Makes the results of this tick durable and visible: writes the append-only file first, then feeds the replicas,
    /// then sends the replies. Replies that must wait for other nodes stay.
    fn flush(&mut self) {
        self.flush_aof();
        self.note_flushed();
        self.acknowledge_stream();
        self.answer_offsets();
        self.feed_replicas();
        if self.is_tiered() {
            self.send_warm_keys();
        }
        if self.tracking.is_used() {
            self.send_invalidations();
        }
        self.hold_replies();
        self.tend_publishers();
        self.write_clients();
        self.evict_clients();
        if self.connections.has_heartbeats() {
            self.pass_on_heartbeats();
        }
        self.io_threads.deliver();
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Terminate { interrupt } => self.terminate(interrupt),
            Event::Attached(generation, outcome) => self.on_attached(generation, outcome),
            Event::Peer(answer) => self.on_peer(answer),
            Event::Proposed(outcome, election) => self.on_proposed(outcome, election),
            Event::Source(of, news) => self.on_source(&of, news),
            Event::Told(epoch, ids) => self.on_notified(epoch, ids),
            Event::Import(generation, arrival) => self.on_import(generation, arrival),
            Event::Heard(heard) => self.on_heard(heard),
            Event::Migrated(receipt) => self.on_migrated(receipt),
            Event::Arrived(stream, peer) => {
                self.greet(mio::net::TcpStream::from_std(stream), peer, Entrance::MAIN, false)
            }
            Event::Greeted(newcomer) => self.welcome(*newcomer),
        }
    }

    /// The milliseconds between `instant` and the time of this tick.
    #[must_use]
    pub fn millis_since(&self, instant: Instant) -> u64 {
        u64::try_from(self.clock.instant.saturating_duration_since(instant).as_millis()).unwrap_or(u64::MAX)
    }

    /// The sender by which other threads can reach this one.
    #[must_use]
    pub fn mailbox(&self) -> Mailbox {
        self.mailbox.clone()
    }
}
