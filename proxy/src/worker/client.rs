//! The state of a client. An idle client has no buffers, and most clients have no [`Extras`].

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::rc::Rc;

use kv_data::resp::{Protocol, Request, RequestParser};
use kv_maintenance::Notifications;

use super::job::Job;
use super::large_requests::Rejected;
use super::link::LinkKey;
use super::listening::Listening;
use super::login::{Login, Profile};
use super::sharing::Isolation;
use super::tracking::Tracking;
use super::transaction::{Transaction, Watch};
use super::waiting::Wait;
use crate::addresses::Port;
use crate::freshness::Micros;
use crate::net::Socket;
use crate::pipeline::Pipeline;

/// Maximum buffer capacity retained for reuse.
const KEPT_BYTES: usize = 32 * 1024;

/// Maximum pipeline capacity retained for reuse.
const KEPT_ENTRIES: usize = 128;

/// Identifies a client within its worker. Keys are reused, but IDs are not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClientRef {
    pub key: usize,
    pub id: u64,
}

/// The setting of `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replies {
    On,
    Off,
    SkipNext,
}

/// A connection's progress towards closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Open,
    /// The client has stopped sending. Its buffered requests still run.
    Spent,
    /// No new requests run. The connection closes once in-flight requests complete.
    Closing,
    /// All replies are sent. The proxy drains input until the client closes, because closing with unread data
    /// would reset the connection and lose replies.
    Leaving,
    /// The connection is closed immediately.
    Broken,
}

pub(super) struct Client {
    pub socket: Socket,
    /// The remote address. The socket no longer reports it once the client has reset the connection.
    pub address: SocketAddr,
    pub me: ClientRef,
    pub profile: Rc<Profile>,
    pub login: Login,
    pub phase: Phase,
    pub replies: Replies,
    pub busy: Option<Box<Busy>>,
    pub extras: Option<Box<Extras>>,
    pub names: Option<Box<Names>>,
    pub isolation: Isolation,
    pub notifications: Notifications,
    pub is_queued: bool,
    pub is_parked: bool,
    /// The port that the client connected to.
    pub port: Port,
    pub last_command: Option<u16>,
    /// Number of errors that the client has received.
    pub errors: u64,
    pub connected: Micros,
    /// When the client last sent or received data.
    pub active: Micros,
    /// When the client last ran a script, which may have written undeclared keys.
    pub ran_script: Micros,
    /// A bitmap of the shards that the client has written to (shard index modulo 64), and the slot map that
    /// the indices refer to.
    shards_written: (u64, u64),
    /// The bytes charged to this client in its worker's memory accounting.
    pub charged: usize,
    /// The part of `charged` used by in-flight requests.
    pub charged_open: usize,
    /// When the first write since the last `WAIT` was sent.
    pub unconfirmed_since: Option<NonZeroU64>,
}

/// The values of `CLIENT SETNAME` and `CLIENT SETINFO`.
#[derive(Debug, Default)]
pub(super) struct Names {
    pub name: Box<str>,
    pub library: Box<str>,
    pub version: Box<str>,
}

/// The state of transactions, subscriptions and client-side caching.
#[derive(Default)]
pub(super) struct Extras {
    /// The client's dedicated node connections.
    pub links: Vec<LinkKey>,
    pub transaction: Option<Transaction>,
    pub watch: Option<Watch>,
    pub listening: Listening,
    pub tracking: Option<Tracking>,
    /// The serial number of the dedicated connection that carried the last request.
    pub last_link: u64,
    /// Whether connections or nodes have changed, so that subscriptions may need restoring.
    pub needs_restoring: bool,
    /// Whether `CLIENT UNBLOCK` was received during a cross-slot blocking pop.
    pub is_unblocked: bool,
}

/// A client's buffers, held only while it has pending requests or replies.
#[derive(Default)]
pub(super) struct Busy {
    pub input: Vec<u8>,
    /// The offset of the first unprocessed request in `input`.
    pub taken: usize,
    pub parser: RequestParser,
    pub request: Request,
    pub rejected: Option<Box<Rejected>>,
    pub pipeline: Pipeline<Job>,
    /// Request bytes that jobs hold on the heap, outside the pipeline.
    pub request_bytes: usize,
    /// The replies gathered so far for the parts of the first request, and their total size.
    pub gathered: (Vec<Vec<u8>>, usize),
    /// The slots of each shard on which the current flush need not be repeated.
    pub flushed_slots: super::flush::ShardSlots,
    pub output: Vec<u8>,
    /// The offset of the first unwritten byte in `output`.
    pub sent: usize,
    /// When the socket last accepted output.
    pub written_at: Micros,
    /// Whether the output so far ends in the middle of a streamed reply.
    pub is_mid_reply: bool,
    /// The links that are not read until this client makes progress.
    pub paused_links: Vec<usize>,
    /// The memory of the unprocessed replies on those links.
    pub paused_bytes: usize,
    /// The expected size of each outstanding reply.
    pub reply_estimate: usize,
    /// Whether the next request must wait until the pipeline is empty.
    pub awaits_empty: bool,
    /// What the current request is waiting for. The pipeline is empty during the wait.
    pub wait: Option<Box<Wait>>,
    /// Whether the current request has already waited for a complete slot map.
    pub has_awaited_shards: bool,
    /// The ID of the master that received the last publishing request since the pipeline was last empty.
    pub published_at: Option<u64>,
    /// Whether the current request's reply is suppressed (`CLIENT REPLY`).
    pub is_muted: bool,
}

impl Client {
    pub fn new(
        socket: Socket,
        address: SocketAddr,
        me: ClientRef,
        profile: Rc<Profile>,
        now: Micros,
    ) -> Self {
        Self {
            socket,
            address,
            me,
            profile,
            login: Login::Unknown,
            phase: Phase::Open,
            replies: Replies::On,
            busy: None,
            extras: None,
            names: None,
            isolation: Isolation::default(),
            notifications: Notifications::default(),
            is_queued: false,
            is_parked: false,
            port: Port::Client,
            last_command: None,
            errors: 0,
            connected: now,
            active: now,
            ran_script: 0,
            shards_written: (0, 0),
            charged: 0,
            charged_open: 0,
            unconfirmed_since: None,
        }
    }

    #[inline]
    pub fn protocol(&self) -> Protocol {
        self.profile.identity.protocol()
    }

    pub fn extras(&mut self) -> &mut Extras {
        self.extras.get_or_insert_default()
    }

    /// Advances to `phase`, unless the connection is already past it.
    pub fn reach(&mut self, phase: Phase) {
        self.phase = self.phase.max(phase);
    }

    #[inline]
    pub fn has(&self, is: impl FnOnce(&Extras) -> bool) -> bool {
        self.extras.as_deref().is_some_and(is)
    }

    /// Records a write to the shard at index `shard` in `map`.
    #[inline]
    pub fn note_write(&mut self, shard: usize, map: u64, now: Micros) {
        self.unconfirmed_since = self.unconfirmed_since.or(NonZeroU64::new(now));
        self.shards_written = (self.shards_written(map) | 1 << (shard % 64), map);
    }

    /// A bitmap of the shards in `map` that the client may have written to.
    #[inline]
    pub fn shards_written(&self, map: u64) -> u64 {
        let (bits, under) = self.shards_written;
        if under == map || bits == 0 { bits } else { u64::MAX }
    }

    /// Whether the client is between `WATCH` or `MULTI` and `EXEC`.
    pub fn is_in_transaction(&self) -> bool {
        self.has(|extras| extras.transaction.is_some() || extras.watch.is_some())
    }
}

impl Extras {
    pub fn memory(&self) -> usize {
        self.transaction.as_ref().map_or(0, Transaction::memory) + self.listening.memory()
    }
}

impl Busy {
    /// Whether all accepted requests have been answered and the replies flushed.
    #[inline]
    pub fn is_answered(&self) -> bool {
        self.pipeline.is_empty() && self.wait.is_none() && self.output.is_empty()
    }

    #[inline]
    pub fn is_idle(&self) -> bool {
        self.is_answered() && self.input.is_empty() && self.rejected.is_none()
    }

    /// The size of the replies that have been received but not written to the client's socket.
    pub fn unread_replies(&self) -> usize {
        self.output.len() - self.sent + self.pipeline.reply_bytes() + self.gathered.1
    }

    /// All memory, including unused capacity.
    #[inline]
    pub fn memory(&self) -> usize {
        let buffers = resident(&self.input) + resident(&self.output) + self.request.memory();
        size_of::<Self>() + buffers + self.paused_bytes + self.pipeline.unused_memory() + self.open_memory()
    }

    /// Releases unused capacity, and returns by how much that reduces [`Busy::memory`].
    pub fn shrink(&mut self) -> usize {
        let before = self.memory();
        self.input.shrink_to(2 * self.input.len());
        self.output.shrink_to(2 * self.output.len());
        self.pipeline.trim(2 * self.pipeline.len());
        before.saturating_sub(self.memory())
    }

    /// Memory used by in-flight requests and out-of-order replies.
    #[inline]
    pub fn open_memory(&self) -> usize {
        self.pipeline.memory() + self.request_bytes + self.gathered.1
    }

    /// Resets idle buffers for reuse by another client.
    #[inline]
    pub fn clear(&mut self) {
        self.request.trim();
        self.request.inline.clear();
        self.paused_bytes = 0;
        self.pipeline.trim(KEPT_ENTRIES);
        (self.awaits_empty, self.is_muted, self.is_mid_reply) = (false, false, false);
    }
}

/// The memory that a buffer occupies. [`consume`] frees large unused parts, and the kernel allocates no pages for
/// capacity that has never been used.
#[inline]
fn resident(buffer: &Vec<u8>) -> usize {
    buffer.capacity().min(buffer.len() + 8 * KEPT_BYTES)
}

/// Drops the first `count` bytes of a buffer, and releases excess capacity.
#[inline]
pub(super) fn consume(buffer: &mut Vec<u8>, count: usize) {
    if count < buffer.len() {
        buffer.drain(..count);
    } else {
        buffer.clear();
    }
    if buffer.capacity() > 8 * KEPT_BYTES && count > 0 && buffer.len() < buffer.capacity() / 8 {
        buffer.shrink_to(KEPT_BYTES);
    } else if count > 32 * KEPT_BYTES {
        // Free the dropped bytes. They would otherwise stay resident without counting against the memory budget.
        buffer.shrink_to_fit();
    }
}
