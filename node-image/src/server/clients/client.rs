//! Per-client state and buffers.

mod describe;
mod held;
mod kind;

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use kv_maintenance::Notifications;
use kv_types::directive::OutputLimit;
use smallvec::SmallVec;

pub use held::Held;
pub(crate) use kind::ProxyMap;
pub(in crate::server) use kind::Relocation;
pub use kind::{Account, Blocked, ClientKey, Kind, Replies, User};

use super::entrance::Side;
use super::fetching::Fetching;
use super::session::Session;
use super::socket::{Lent, Stream};
use super::streamed::StreamedReply;
use crate::acl;
use crate::command::table::{SENTINEL, Table};
use crate::config::Tunables;
use crate::replication::{Feed, FeedState};
use crate::resp::{Limits, Protocol, Reply, Request, RequestParser};

/// Maximum capacity that an empty buffer retains.
pub(in crate::server) const IDLE_BUFFER: usize = 512;
/// Below this size a buffer is not worth shrinking.
const SPARE: usize = 64 * 1024;

/// Maximum argument size in bytes for requests from the operator or another node.
const PEER_BULK: usize = 64 * 1024 * 1024;

/// Maximum argument size for the control user at an active-active site. The cross-site replicator sends whole
/// slots as this user.
const COPY_BULK: usize = 512 * 1024 * 1024;

/// The output limit for the operator and for nodes.
static PEER_OUTPUT: OutputLimit =
    OutputLimit { class: "normal", hard: 256 * 1024 * 1024, soft: 0, seconds: 0 };

/// When a client's output first exceeded the soft limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slowness(Option<Instant>);

impl Slowness {
    /// Whether `pending` bytes exceed the hard limit, or have exceeded the soft limit for too long.
    pub fn exceeds(&mut self, limit: &OutputLimit, pending: u64, now: Instant) -> bool {
        let above = |limit: u64| limit > 0 && pending > limit;
        if !above(limit.soft) {
            self.0 = None;
            return above(limit.hard);
        }
        let since = *self.0.get_or_insert(now);
        above(limit.hard) || now.saturating_duration_since(since).as_secs() >= limit.seconds
    }

    /// Whether the output is above the soft limit.
    #[must_use]
    pub fn is_slow(self) -> bool {
        self.0.is_some()
    }
}

/// A connected client.
#[derive(Debug)]
pub struct Client {
    /// `CLIENT ID`. Increases monotonically and is never reused.
    pub id: u64,
    /// The socket.
    pub stream: Stream,
    /// The remote address.
    pub peer: SocketAddr,
    /// The local address.
    pub local: SocketAddr,
    /// The Unix socket path, if the client connected through it. In that case `peer` and `local` are loopback
    /// addresses.
    pub socket: Option<Arc<str>>,
    /// Bytes that were read but not executed yet.
    pub input: Vec<u8>,
    /// The parser, and its position in `input`.
    pub parser: RequestParser,
    /// The request that is being read.
    pub request: Request,
    /// The output buffer.
    pub output: Vec<u8>,
    /// How many bytes of `output` were written.
    pub written: usize,
    /// The protocol version of replies.
    pub protocol: Protocol,
    /// The selected database.
    pub db: usize,
    /// The client's authenticated identity.
    pub user: User,
    /// The client's ACL user, or the user it will get on authenticating. `None` for the upstream and other
    /// data sources.
    pub account: Option<Arc<acl::User>>,
    /// The purpose of the connection.
    pub kind: Kind,
    /// The client uses `sentinel-port`, which has its own commands and channels.
    pub sentinel: bool,
    /// The network that the client comes from.
    pub side: Side,
    /// `CLIENT SETNAME`.
    pub name: String,
    /// `CLIENT SETINFO LIB-NAME`.
    pub lib_name: String,
    /// `CLIENT SETINFO LIB-VER`.
    pub lib_version: String,
    /// The client sent `READONLY`, so a replica may serve its reads.
    pub readonly: bool,
    /// The client sent CLUSTER, READONLY or READWRITE, so it understands MOVED.
    pub knows_cluster: bool,
    /// The client has run a data command.
    pub(in crate::server) has_accessed_keys: bool,
    /// The audit log has recorded a successful `SITESYNC` of this client.
    pub(in crate::server) is_known_site: bool,
    /// The client sent `CLIENT CAPA redirect`, so it follows a redirection to the master.
    pub follows_redirects: bool,
    /// The replica sent `REPLCONF capa kv-staging`, so it can apply the staging updates of a chunked merge.
    pub(crate) can_stage: bool,
    /// The client sent `REPLCONF kv-lineage`, as every `kv-node` does that replicates from outside its shard.
    pub(crate) is_node: bool,
    /// The client sent `HELLO ... PROXY`. Script errors are marked as such, `CONFIG SET` applies to the
    /// cluster, and scripts must not mistake one shard for the whole dataset.
    pub(crate) is_proxy: bool,
    /// What the proxy's last `HELLO` revealed about its cluster map.
    pub(crate) proxy_map: ProxyMap,
    /// The client sent `HELLO ... MESSAGES NO`: it receives published messages from another node, and is only
    /// counted as a subscriber here.
    pub(crate) listens_elsewhere: bool,
    /// The client sent `HELLO ... CROSSSLOT`, so its transactions may span this shard's slots, as long as
    /// each command uses a single slot.
    pub(crate) crosses_slots: bool,
    /// When the client was first told that its requests belong to another node.
    pub misdirected: Option<Instant>,
    /// How far the client's move to the proxies has progressed.
    pub(in crate::server) relocation: Relocation,
    /// Why the client is blocked, if it is.
    pub blocked: Option<Blocked>,
    /// The client is closed as soon as its output is written.
    pub closing: bool,
    /// Whether the client came over the network without TLS.
    pub is_plaintext: bool,
    /// The client is closed at the end of this tick.
    pub doomed: bool,
    /// The socket may have more data to read.
    pub readable: bool,
    /// The peer closed its side, or the connection broke. Buffered data can still be read.
    pub hung_up: bool,
    /// `input` may contain complete requests that could not run yet.
    pub stopped: bool,
    /// The socket is registered for writable events.
    pub wants_write: bool,
    /// The client occupies one of the connections reserved above `maxclients` for the operator and replicas.
    pub reserved: bool,
    /// Replies withheld until other nodes confirm them. `None` if all output may be sent.
    pub held: Option<Box<Held>>,
    /// The range of output withheld until other masters have received a bus message, in `output_bytes`
    /// offsets. Empty if nothing is withheld.
    awaits_bus: Range<u64>,
    /// The current command has read or written data.
    pub tells: bool,
    /// A reply produced in this tick is valid only if this node still holds its lease.
    pub(in crate::server) needs_lease: bool,
    /// The ranges of `output` added in this tick that reveal no data, such as pub/sub messages.
    plain: SmallVec<[Range<usize>; 1]>,
    /// `CLIENT NO-EVICT`: the client is exempt from `maxmemory-clients` eviction.
    pub no_evict: bool,
    /// `CLIENT NO-TOUCH`: reads do not update LRU/LFU statistics.
    pub no_touch: bool,
    /// The cold values that the client's next requests are waiting for.
    pub(crate) fetching: Fetching,
    /// The part of the last reply that has not been written yet.
    pub(crate) rest: Option<Box<StreamedReply>>,
    /// The client is a replica that asked to be told which keys are read.
    pub(crate) keeps_warm: bool,
    /// The client is a replica whose host has memory for only this many bytes of data.
    pub(crate) host_limit: Option<NonZeroU64>,
    /// `CLIENT IMPORT-SOURCE`: under `import-mode` the client sees keys that have expired.
    pub import_source: bool,
    /// `CLIENT MAINT_NOTIFICATIONS`.
    pub(crate) notifications: Notifications,
    /// `CLIENT REPLY`: which replies the client gets.
    pub replies: Replies,
    /// Replies longer than this are truncated. Set for scripts, whose memory is limited.
    pub most_reply: usize,
    /// The state of a large request that is still arriving.
    pub(in crate::server) upload: Option<Box<super::upload::Upload>>,
    /// When the output first exceeded the soft limit.
    pub slowness: Slowness,
    /// The category and amount of memory last added to the totals for this client.
    pub(in crate::server) counted: (Account, usize),
    /// The client is in the read queue.
    pub woken: bool,
    /// The sequence number assigned when the client joined the read queue.
    pub(in crate::server) turn: u64,
    /// The last read from this client was small.
    pub(in crate::server) is_brief: bool,
    /// Whether the client's recent requests had long arguments.
    pub(in crate::server) sends_long: bool,
    /// The size of the output when it was last fully flushed.
    pub(in crate::server) last_output: u32,
    /// No further request runs while more than this many bytes of replies are unsent.
    pub(in crate::server) output_pause: u32,
    /// The client is in the write queue.
    pub queued: bool,
    /// When the client connected.
    pub since: Instant,
    /// When the client last sent anything.
    pub active: Instant,
    /// The name of the last command.
    pub last_command: &'static str,
    /// The number of commands so far.
    pub commands: u64,
    /// Total bytes received from the client.
    pub input_bytes: u64,
    /// Total bytes sent to the client.
    output_bytes: u64,
    /// The offset of the replication stream after the client's last write.
    pub write_offset: u64,
    /// The offset after the client's last server command, or write that changed nothing. Its reply may confirm earlier writes.
    pub confirmed_offset: u64,
    /// The replication offset of the latest write at the time of the client's last read.
    pub read_offset: u64,
    /// State that most clients do not need, such as a transaction or watched keys.
    pub session: Option<Box<Session>>,
}

impl Client {
    /// A client that just connected.
    #[must_use]
    pub fn new(
        id: u64,
        stream: Stream,
        peer: SocketAddr,
        local: SocketAddr,
        user: User,
        now: Instant,
    ) -> Self {
        Self {
            id,
            stream,
            peer,
            local,
            socket: None,
            input: Vec::new(),
            parser: RequestParser::default(),
            request: Request::default(),
            output: Vec::new(),
            written: 0,
            protocol: Protocol::Resp2,
            db: 0,
            user,
            account: None,
            kind: Kind::Normal,
            sentinel: false,
            side: Side::Internal,
            name: String::new(),
            lib_name: String::new(),
            lib_version: String::new(),
            readonly: false,
            knows_cluster: false,
            has_accessed_keys: false,
            is_known_site: false,
            follows_redirects: false,
            can_stage: false,
            is_node: false,
            is_proxy: false,
            proxy_map: ProxyMap::Unknown,
            listens_elsewhere: false,
            crosses_slots: false,
            misdirected: None,
            relocation: Relocation::Stays,
            blocked: None,
            closing: false,
            is_plaintext: false,
            doomed: false,
            readable: true,
            hung_up: false,
            stopped: false,
            wants_write: false,
            reserved: false,
            held: None,
            awaits_bus: 0..0,
            tells: false,
            needs_lease: false,
            plain: SmallVec::new(),
            no_evict: false,
            no_touch: false,
            fetching: Default::default(),
            rest: None,
            keeps_warm: false,
            host_limit: None,
            import_source: false,
            notifications: Notifications::default(),
            replies: Replies::Sent,
            most_reply: usize::MAX,
            upload: None,
            slowness: Slowness::default(),
            counted: (Account::Evictable, 0),
            woken: false,
            turn: 0,
            is_brief: true,
            sends_long: false,
            last_output: 0,
            output_pause: output_pause(),
            queued: false,
            since: now,
            active: now,
            last_command: "NULL",
            commands: 0,
            input_bytes: 0,
            output_bytes: 0,
            write_offset: 0,
            confirmed_offset: 0,
            read_offset: 0,
            session: None,
        }
    }

    /// The table of commands that the client may use.
    #[must_use]
    pub fn table(&self) -> &'static Table {
        if self.sentinel { &SENTINEL } else { crate::names::table() }
    }

    /// The name of the client's user.
    #[must_use]
    pub fn user_name(&self) -> &str {
        let account = self.account.as_ref().filter(|_| !self.user.is_peer());
        account.map_or(self.user.name(), |account| account.name())
    }

    /// The remote address, formatted for display.
    #[must_use]
    pub fn address(&self) -> String {
        self.shown(self.peer)
    }

    /// The local address, formatted for display.
    #[must_use]
    pub fn local_address(&self) -> String {
        self.shown(self.local)
    }

    fn shown(&self, address: SocketAddr) -> String {
        self.socket.as_ref().map_or_else(|| address.to_string(), |path| format!("{path}:0"))
    }

    /// Whether the client can be redirected to a new master instead of being disconnected.
    #[must_use]
    pub fn can_be_redirected(&self) -> bool {
        self.knows_cluster || self.follows_redirects
    }

    /// Whether a master without a lease may answer the client's reads.
    #[inline]
    pub(in crate::server) fn takes_stale_reads(&self, tunables: &Tunables) -> bool {
        self.readonly || tunables.dirty_reads
    }

    /// The letters of the client's capabilities, as `CLIENT LIST` shows them.
    #[must_use]
    pub fn capabilities(&self) -> &'static str {
        if self.follows_redirects { "r" } else { "" }
    }

    /// Whether this is the connection to this node's upstream.
    #[must_use]
    pub fn is_parent(&self) -> bool {
        matches!(self.kind, Kind::Parent)
    }

    /// Whether the requests were already validated by another node, and are applied without further checks.
    #[must_use]
    pub fn is_applied(&self) -> bool {
        matches!(self.kind, Kind::Parent | Kind::Import)
    }

    /// The client's replication state, or `None` if the client is not a replica.
    #[must_use]
    pub fn feed(&self) -> Option<&Feed> {
        match &self.kind {
            Kind::Replica(feed) => Some(feed),
            _ => None,
        }
    }

    /// The client's replication state, or `None` if the client is not a replica.
    pub fn feed_mut(&mut self) -> Option<&mut Feed> {
        match &mut self.kind {
            Kind::Replica(feed) => Some(feed),
            _ => None,
        }
    }

    /// Whether the client has any subscription.
    #[must_use]
    pub fn is_subscriber(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.subscriptions.is_empty())
    }

    /// Whether the client receives all commands (`MONITOR`).
    #[must_use]
    pub fn monitors(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.monitors)
    }

    /// The output limits, or `None` for replication connections, which have their own. Configured limits do
    /// not apply to the operator and other nodes, because a bad setting could then never be corrected.
    #[must_use]
    pub fn output_limit<'a>(&self, tunables: &'a Tunables) -> Option<&'a OutputLimit> {
        match self.kind {
            Kind::Normal if self.user.is_peer() => Some(&PEER_OUTPUT),
            Kind::Normal if self.is_subscriber() || self.monitors() => Some(&tunables.pubsub_output),
            Kind::Normal => Some(&tunables.normal_output),
            Kind::Replica(_) | Kind::Parent | Kind::Export | Kind::Import => None,
        }
    }

    /// Maximum input buffer size in bytes.
    #[must_use]
    pub fn most_input(&self, tunables: &Tunables) -> usize {
        match self.user {
            _ if self.is_applied() => usize::MAX,
            user if user.is_peer() => 2 * PEER_BULK,
            _ => tunables.query_buffer,
        }
    }

    /// The limits for a request.
    #[must_use]
    pub fn request_limits(&self, tunables: &Tunables) -> Limits {
        match self.user {
            // These limits are lifted once the client authenticates.
            User::Nobody => Limits::UNAUTHENTICATED,
            _ if self.is_applied() => Limits::trusted(usize::MAX / 4),
            user if user.is_peer() => Limits::trusted(PEER_BULK),
            _ => tunables.limits,
        }
    }

    /// Overrides [`Client::most_input`] and [`Client::request_limits`] for a client that may send whole
    /// slots.
    #[inline]
    pub(in crate::server) fn copy_limits(&self, is_active_site: bool) -> Option<(usize, Limits)> {
        let may_send = is_active_site && self.user == User::Operator && !self.is_applied();
        may_send.then(|| (COPY_BULK + PEER_BULK, Limits::trusted(COPY_BULK)))
    }

    /// Whether the pending output exceeds its limits.
    pub fn exceeds_output(&mut self, tunables: &Tunables, now: Instant) -> bool {
        let pending = self.pending() as u64;
        self.output_limit(tunables).is_some_and(|limit| self.slowness.exceeds(limit, pending, now))
    }

    /// The output size at which the client is always disconnected, so there is no point in generating more. 0
    /// means no limit.
    #[must_use]
    pub fn most_output(&self, tunables: &Tunables) -> u64 {
        let hard = self.output_limit(tunables).map_or(0, |limit| limit.hard);
        match tunables.maxmemory_clients {
            0 => hard,
            _ if self.account() != Account::Evictable => hard,
            max if hard == 0 => max,
            max => max.min(hard),
        }
    }

    /// A writer for the output.
    pub fn reply(&mut self, tunables: &Tunables) -> Reply<'_> {
        let limit = match self.most_output(tunables) {
            0 => usize::MAX,
            max => usize::try_from(max).unwrap_or(usize::MAX).saturating_add(self.written),
        };
        Reply::new(&mut self.output, self.protocol).limited(limit.min(self.most_reply))
    }

    /// Memory used by the client, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        let texts = self.name.capacity() + self.lib_name.capacity() + self.lib_version.capacity();
        let session = self.session.as_ref().map_or(0, |session| size_of::<Session>() + session.bytes());
        let buffers = self.input.capacity() + self.request.memory() + self.output.capacity();
        let rest = self.rest.as_ref().map_or(0, |rest| rest.memory());
        size_of::<Self>() + buffers + rest + self.stream.in_flight() + texts + session
    }

    /// The client's memory accounting category.
    #[must_use]
    pub fn account(&self) -> Account {
        match &self.kind {
            Kind::Replica(feed) if feed.state != FeedState::Handshake => Account::Replica,
            // As with a replica, each eviction adds to the output of a slot export.
            Kind::Export => Account::Replica,
            Kind::Parent | Kind::Import => Account::Source,
            _ if self.no_evict || self.user.is_peer() => Account::Spared,
            _ => Account::Evictable,
        }
    }

    /// Whether `CLIENT PAUSE ALL` applies to this client. The operator, other nodes and `sentinel-port`
    /// clients are exempt.
    #[must_use]
    pub fn is_pausable(&self) -> bool {
        matches!(self.kind, Kind::Normal) && !self.user.is_peer() && !self.sentinel
    }

    /// Records that `count` bytes of the output were written. Unused memory is freed.
    pub fn wrote(&mut self, count: usize) {
        self.written += count;
        self.output_bytes += count as u64;
        self.sent(count);
        if self.pending() == 0 {
            self.last_output = u32::try_from(self.output.len()).unwrap_or(u32::MAX);
            self.output.clear();
            self.written = 0;
        } else if self.written > SPARE && self.written > self.output.len() / 2 {
            // If the client never reads everything, the buffer would grow forever.
            self.output.drain(..self.written);
            self.written = 0;
            // A slot migration refills its buffer immediately.
            if !matches!(self.kind, Kind::Export) || self.output.len() < self.output.capacity() / 8 {
                self.output.shrink_to(self.output.len() * 2);
            }
        }
    }

    /// Removes the first `count` bytes of the input, which were executed. Unused memory is freed.
    pub fn used(&mut self, count: usize) {
        self.input.drain(..count.min(self.input.len()));
        if self.input.is_empty() && self.input.capacity() > IDLE_BUFFER {
            self.input = Vec::new();
        } else if self.input.capacity() > SPARE && self.input.capacity() / 4 > self.input.len() {
            self.input.shrink_to(self.input.len() * 2);
        }
    }

    /// Number of unwritten output bytes.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.output.len() - self.written
    }

    /// Whether all output has left this process.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.pending() == 0 && self.rest.is_none() && self.stream.lent().is_none_or(Lent::is_written)
    }
}

/// If a client has more unwritten output than this, its next requests wait.
const OUTPUT_PAUSE: usize = 16 * 1024 * 1024;

/// [`OUTPUT_PAUSE`], or less in a small container, so that a long pipeline is paused before its replies are refused.
fn output_pause() -> u32 {
    let share = crate::memory::budget::container_limit().map_or(OUTPUT_PAUSE, |limit| limit / 128);
    u32::try_from(share.min(OUTPUT_PAUSE)).unwrap_or(u32::MAX)
}

impl Client {
    /// Whether the client has accessed keys like a client of a standalone server. The data connections of some
    /// cluster clients look the same.
    pub(in crate::server) fn is_plain(&self) -> bool {
        let is_ordinary = matches!(self.kind, Kind::Normal) && !self.user.is_peer() && !self.is_proxy;
        is_ordinary && self.has_accessed_keys && !self.knows_cluster
    }

    /// Whether the client may have connected through the Service for the master.
    pub(in crate::server) fn may_use_service(&self) -> bool {
        !self.is_proxy && !self.sentinel && self.side == Side::Internal && self.peer.ip() != self.local.ip()
    }
}
