//! The state of a client. An idle client has no buffers, and most clients have no [`Extras`].

use std::num::NonZeroU64;
use std::rc::Rc;

use kv_data::resp::{Protocol, Request, RequestParser};

use super::job::Job;
use super::link::LinkKey;
use super::listening::Listening;
use super::login::{Login, Profile};
use super::tracking::Tracking;
use super::transaction::{Transaction, Watch};
use super::waiting::Wait;
use crate::freshness::Micros;
use crate::net::Socket;
use crate::pipeline::Pipeline;

/// The most bytes of a buffer that is kept for the next client.
const KEPT_BYTES: usize = 32 * 1024;

/// The most entries of a pipeline that is kept for the next client.
const KEPT_ENTRIES: usize = 128;

/// Finds a client in its worker. A later client may have the same key, but never the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// How far the end of a connection has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Open,
    /// The client sends nothing more. Its requests still run.
    Spent,
    /// No further request runs. The connection ends after the open ones.
    Closing,
    /// All replies have left. The proxy reads until the client closes: unread bytes would make the system drop these replies.
    Leaving,
    /// The connection ends at once.
    Broken,
}

pub(super) struct Client {
    pub socket: Socket,
    pub me: ClientRef,
    pub profile: Rc<Profile>,
    pub login: Login,
    pub phase: Phase,
    pub replies: Replies,
    pub busy: Option<Box<Busy>>,
    pub extras: Option<Box<Extras>>,
    pub names: Option<Box<Names>>,
    pub is_queued: bool,
    pub is_parked: bool,
    pub last_command: Option<u16>,
    pub connected: Micros,
    /// When the client last sent or took something.
    pub active: Micros,
    /// When a script of this client last ran. It may have written keys that it did not name.
    pub ran_script: Micros,
    /// A bit for each shard that the client has written to, by the shard's index modulo 64, and the map of these indices.
    shards_written: (u64, u64),
    /// The bytes that count for this client in its worker's memory.
    pub charged: usize,
    /// The part of them that its open requests take.
    pub charged_open: usize,
    /// When the first write since the last `WAIT` was sent.
    pub unconfirmed_since: Option<NonZeroU64>,
}

/// What a client has said about itself.
#[derive(Debug, Default)]
pub(super) struct Names {
    pub name: Box<str>,
    pub library: Box<str>,
    pub version: Box<str>,
}

/// The state of transactions, subscriptions and client-side caching.
#[derive(Default)]
pub(super) struct Extras {
    /// The links that belong to this client alone.
    pub links: Vec<LinkKey>,
    pub transaction: Option<Transaction>,
    pub watch: Option<Watch>,
    pub listening: Listening,
    pub tracking: Option<Tracking>,
    /// The serial number of the own link that has got the last request.
    pub last_link: u64,
    /// Whether links or nodes have changed, so that subscriptions may be missing.
    pub needs_restoring: bool,
    /// Whether `CLIENT UNBLOCK` has come since a pop with keys of several slots began.
    pub is_unblocked: bool,
}

/// The buffers of a client while it has requests or replies.
#[derive(Default)]
pub(super) struct Busy {
    pub input: Vec<u8>,
    /// The offset of the first request in `input` that was not taken yet.
    pub taken: usize,
    pub parser: RequestParser,
    pub request: Request,
    pub pipeline: Pipeline<Job>,
    /// The bytes of requests that their jobs hold outside the pipeline.
    pub request_bytes: usize,
    /// The replies to the earlier parts of the first request, and their bytes.
    pub gathered: (Vec<Vec<u8>>, usize),
    pub output: Vec<u8>,
    /// The offset of the first byte in `output` that the system has not taken yet.
    pub sent: usize,
    /// Whether the next request is taken only when the pipeline is empty.
    pub awaits_empty: bool,
    /// What the present request waits for. The pipeline is empty meanwhile.
    pub wait: Option<Box<Wait>>,
    /// Whether the present request has waited for a map with all shards.
    pub has_awaited_shards: bool,
    /// The id of the master that has got the last request that publishes, since the pipeline was last empty.
    pub published_at: Option<u64>,
    /// Whether the present request gets no reply (`CLIENT REPLY`).
    pub is_muted: bool,
}

impl Client {
    pub fn new(socket: Socket, me: ClientRef, profile: Rc<Profile>, now: Micros) -> Self {
        Self {
            socket,
            me,
            profile,
            login: Login::Unknown,
            phase: Phase::Open,
            replies: Replies::On,
            busy: None,
            extras: None,
            names: None,
            is_queued: false,
            is_parked: false,
            last_command: None,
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

    /// Moves the end of the connection on, never back.
    pub fn reach(&mut self, phase: Phase) {
        self.phase = self.phase.max(phase);
    }

    #[inline]
    pub fn has(&self, is: impl FnOnce(&Extras) -> bool) -> bool {
        self.extras.as_deref().is_some_and(is)
    }

    /// Records that a write goes to the shard with this index in this map.
    #[inline]
    pub fn note_write(&mut self, shard: usize, map: u64, now: Micros) {
        self.unconfirmed_since = self.unconfirmed_since.or(NonZeroU64::new(now));
        self.shards_written = (self.shards_written(map) | 1 << (shard % 64), map);
    }

    /// The bits of the shards of this map that may have writes of the client.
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
    /// Whether all requests that were taken have their replies, and these have left.
    #[inline]
    pub fn is_answered(&self) -> bool {
        self.pipeline.is_empty() && self.wait.is_none() && self.output.is_empty()
    }

    #[inline]
    pub fn is_idle(&self) -> bool {
        self.is_answered() && self.input.is_empty()
    }

    #[inline]
    pub fn memory(&self) -> usize {
        self.input.len() + self.output.len() + self.request.memory() + self.open_memory()
    }

    /// The bytes of open requests, and of replies that wait for earlier ones.
    #[inline]
    pub fn open_memory(&self) -> usize {
        self.pipeline.memory() + self.request_bytes + self.gathered.1
    }

    /// Makes idle buffers fit for another client.
    #[inline]
    pub fn clear(&mut self) {
        self.request.trim();
        self.request.inline.clear();
        self.pipeline.trim(KEPT_ENTRIES);
        (self.awaits_empty, self.is_muted) = (false, false);
    }
}

/// Drops the first `count` bytes of a buffer. An empty buffer gives back unusual room.
#[inline]
pub(super) fn consume(buffer: &mut Vec<u8>, count: usize) {
    if count < buffer.len() {
        buffer.drain(..count);
    } else {
        buffer.clear();
    }
    if buffer.capacity() > 8 * KEPT_BYTES && count > 0 && buffer.len() < buffer.capacity() / 8 {
        buffer.shrink_to(KEPT_BYTES);
    }
}
