//! A link: one connection to a node, which matches replies to requests.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::HashSet;

use super::client::{ClientRef, consume};
use super::sharing::Sharing;
use super::streaming::Transfer;
use crate::budget::Reservation;
use crate::freshness::Micros;
use crate::net::Socket;
use crate::pipeline::Ticket;
use crate::scripts::Sha;
use crate::view::Node;
use crate::wire::{self, Scanner, Value};

/// A link stops accepting requests at this many unsent bytes or in-flight requests.
const MAX_UNSENT: usize = 4 << 20;
const MAX_OPEN: usize = 1 << 17;

/// The capacity that a dedicated link keeps in each empty buffer.
const KEPT_BYTES: usize = 1024;

/// What a link is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Lane {
    /// Requests to a master, shared by all clients with the same profile.
    Master,
    /// Like `Master`, for clients with in-flight publishes. A KV node holds their replies until the other
    /// masters have the message.
    Publisher,
    /// Reads from a replica, shared by all clients with the same profile.
    Replica,
    /// Permission checks for a profile. Any master can answer them, so a slow one can safely be abandoned.
    Check,
    /// Credential checks for all clients. Nothing else runs on this link, because each check changes its
    /// user.
    Login,
    /// One client's requests that would block others, or that need connection state on the node.
    Own,
    /// Messages for one client, always in RESP3.
    Listener,
}

impl Lane {
    /// Whether the lane has a separate link for each [`Sharing`].
    #[inline]
    pub fn is_pooled(self) -> bool {
        matches!(self, Self::Master | Self::Publisher | Self::Replica)
    }

    /// Whether the lane can carry writes.
    pub fn may_write(self) -> bool {
        matches!(self, Self::Master | Self::Publisher | Self::Own)
    }
}

/// A worker has at most one link for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LinkKey {
    /// The profile ID or client ID.
    pub owner: u64,
    pub node: u64,
    pub lane: Lane,
    pub sharing: Sharing,
}

impl LinkKey {
    /// The key of a client's dedicated link.
    pub fn dedicated(client: u64, node: u64, lane: Lane) -> Self {
        Self { owner: client, node, lane, sharing: Sharing::default() }
    }
}

/// The kind of in-flight request that a reply is expected for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expect {
    /// A link setup step. An error closes the link, unless the step is optional.
    Setup { is_optional: bool },
    /// The setup step that identifies the proxy to a KV node.
    Greeting { is_cluster: bool },
    /// A no-op probe that the node rejects whenever it would reject the next job.
    Check,
    /// A request whose reply is ignored.
    Ignored,
    /// A transaction's `MULTI`, followed by `commands` queued commands.
    Queuing { multi: bool, commands: u32 },
    /// A job.
    Job { client: ClientRef, ticket: Ticket, blocks: bool },
    /// A job whose reply is no longer needed.
    Abandoned,
    /// A subscription change, confirmed by `count` push messages of type `name`.
    Confirmations { name: &'static str, count: usize },
    /// `MONITOR`.
    Monitor,
}

/// What a reply means.
pub(super) enum Heard {
    Nothing,
    /// The setup is complete.
    Ready,
    /// The node rejected the setup.
    Denied(Vec<u8>),
    /// The link queued a request of its own, which needs flushing.
    Unsent,
    /// A request initiated by the proxy failed.
    Failed,
    /// The reply to a job. If `instead` is set, it replaces the reply.
    Reply {
        client: ClientRef,
        ticket: Ticket,
        instead: Option<Vec<u8>>,
    },
    /// An unsolicited message from the node.
    Push,
    /// A subscription change completed, possibly with an error.
    Confirmed,
}

pub(super) struct Link {
    pub key: LinkKey,
    /// The value of `key.sharing` before the link was retired.
    pub opened_for: Sharing,
    /// A serial number that is unique within this worker.
    pub serial: u64,
    pub node: Arc<Node>,
    /// The owning client, if the link is dedicated.
    pub client: Option<ClientRef>,
    pub socket: Socket,
    pub is_ready: bool,
    /// This connection's client ID on the node.
    pub id_at_node: i64,
    /// The database that the link has selected.
    pub db: i64,
    pub input: Vec<u8>,
    pub scanner: Scanner,
    /// The memory for the incomplete reply in `input`.
    pub reservation: Option<Reservation>,
    /// The bytes received since the link was last checked for a long reply.
    pub unreviewed: usize,
    pub transfer: Option<Box<Transfer>>,
    /// Whether reading has stopped until a client is ready for the next reply.
    pub is_paused: bool,
    /// The scripts that were loaded on this link.
    pub scripts: HashSet<Sha>,
    /// Whether the node marks errors that come from scripts.
    pub marks_scripts: bool,
    /// Until this time, the node is expected to reject requests.
    pub refuses_until: Micros,
    /// The error from the probe that preceded the current job. Cleared if the job gets a different reply.
    pub checked: Option<Vec<u8>>,
    /// When the node last sent or accepted data, or was given a request while idle.
    pub heard: Micros,
    /// When the last keepalive was sent.
    pub kept_open: Micros,
    /// Whether the link is queued for flushing.
    pub is_dirty: bool,
    /// Number of requests, and of key reads, queued since the last write to the socket.
    pub counts: (u64, u64),
    /// See [`Shared::links`](crate::shared::Shared::links).
    pub counted: Arc<()>,
    /// Whether clients are waiting because the link was full.
    has_refused: bool,
    /// The in-flight requests, each with its end offset in the output stream.
    open: VecDeque<(Expect, u64)>,
    output: Vec<u8>,
    /// The offset of the first unwritten byte in `output`.
    sent: usize,
    /// Total bytes written to the socket.
    written: u64,
    /// The first error between `MULTI` and `EXEC`, and whether `MULTI` itself failed.
    queuing_error: Option<(Vec<u8>, bool)>,
}

impl Link {
    pub fn new(
        key: LinkKey,
        serial: u64,
        node: Arc<Node>,
        client: Option<ClientRef>,
        socket: Socket,
    ) -> Self {
        Self {
            key,
            opened_for: key.sharing,
            serial,
            node,
            client,
            socket,
            is_ready: false,
            id_at_node: 0,
            db: 0,
            input: Vec::new(),
            scanner: Scanner::default(),
            reservation: None,
            unreviewed: 0,
            transfer: None,
            is_paused: false,
            scripts: HashSet::default(),
            marks_scripts: false,
            refuses_until: 0,
            checked: None,
            heard: 0,
            kept_open: 0,
            is_dirty: false,
            counted: Arc::default(),
            has_refused: false,
            counts: (0, 0),
            open: VecDeque::new(),
            output: Vec::new(),
            sent: 0,
            written: 0,
            queuing_error: None,
        }
    }

    /// Whether the link accepts another request, if its queues may take `max_bytes`.
    #[inline]
    pub fn admits(&mut self, max_bytes: usize) -> bool {
        let has_room = self.has_room(max_bytes);
        self.has_refused |= !has_room;
        has_room
    }

    /// Whether the link has refused a request and is now half empty. Returns true only once for each refusal.
    #[inline]
    pub fn has_drained(&mut self, max_bytes: usize) -> bool {
        self.has_refused && self.has_room(max_bytes / 2) && std::mem::take(&mut self.has_refused)
    }

    #[inline]
    fn has_room(&self, max_bytes: usize) -> bool {
        let (unsent, open) = (self.output.len() - self.sent, self.open.len());
        unsent < MAX_UNSENT && open < MAX_OPEN && unsent + open * size_of::<(Expect, u64)>() < max_bytes
    }

    /// Frees the unused part of the buffers of a link that is not shared, because thousands of clients may each have one.
    pub fn release_buffers(&mut self) {
        if !self.is_shared() {
            for buffer in [&mut self.input, &mut self.output] {
                buffer.shrink_to(KEPT_BYTES.max(2 * buffer.len()));
            }
        }
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether the oldest in-flight request may block indefinitely.
    pub fn is_blocked(&self) -> bool {
        matches!(self.open.front(), Some((Expect::Job { blocks: true, .. }, _)))
    }

    /// The job that the next reply belongs to, if any.
    pub fn awaited_job(&self) -> Option<(ClientRef, Ticket)> {
        match self.open.front()? {
            (Expect::Job { client, ticket, .. }, _) => Some((*client, *ticket)),
            _ => None,
        }
    }

    /// Whether the next reply belongs to an abandoned job.
    pub fn is_abandoned(&self) -> bool {
        matches!(self.open.front(), Some((Expect::Abandoned, _)))
    }

    /// Whether several clients may send new requests on this link.
    pub fn is_shared(&self) -> bool {
        self.client.is_none() && matches!(self.key.sharing, Sharing::All | Sharing::Readers)
    }

    pub fn has_other_clients(&self, client: ClientRef) -> bool {
        let is_private = self.client.is_some() || matches!(self.key.sharing, Sharing::Leased(_));
        !is_private && self.jobs().any(|(other, ..)| other != client)
    }

    /// Whether the incomplete reply is data, which the proxy need not interpret, rather than an error.
    pub fn receives_data(&self) -> bool {
        self.queuing_error.is_none() && !matches!(self.input.first(), None | Some(b'-' | b'!' | b'|'))
    }

    /// Ignores the replies to the jobs that satisfy `filter`, and returns their tickets.
    pub fn abandon(&mut self, filter: impl Fn(ClientRef, Ticket) -> bool) -> Vec<Ticket> {
        let mut tickets = Vec::new();
        for (expect, _) in &mut self.open {
            if let Expect::Job { client, ticket, .. } = *expect
                && filter(client, ticket)
            {
                *expect = Expect::Abandoned;
                tickets.push(ticket);
            }
        }
        tickets
    }

    pub fn has_unsent(&self) -> bool {
        !self.output.is_empty() || self.socket.has_unsent()
    }

    /// Adds a request.
    #[inline]
    pub fn send(&mut self, request: &[u8], expect: Expect, now: Micros) {
        if self.open.is_empty() {
            self.heard = now;
        }
        self.output.extend_from_slice(request);
        self.open.push_back((expect, self.written + (self.output.len() - self.sent) as u64));
    }

    /// Queues an empty request as a keepalive. It needs no permission and gets no reply, but resets the
    /// node's idle timer.
    pub fn keep_open(&mut self, now: Micros) {
        self.output.extend_from_slice(b"\r\n");
        self.kept_open = now;
    }

    /// Writes until the socket would block.
    pub fn flush(&mut self, now: Micros) -> io::Result<()> {
        let (requests, reads) = std::mem::take(&mut self.counts);
        self.node.requests.fetch_add(requests, Relaxed);
        self.node.reads.fetch_add(reads, Relaxed);
        let unsent = self.output.get(self.sent..).unwrap_or_default();
        let outcome = self.socket.write(unsent);
        // After a TLS error, any of the bytes may have been sent.
        let count = *outcome.as_ref().unwrap_or(&if self.socket.is_plain() { 0 } else { unsent.len() });
        if count > 0 && self.sent > 0 {
            self.heard = now;
        }
        self.written += count as u64;
        self.sent += count;
        if self.sent * 2 >= self.output.len() {
            consume(&mut self.output, std::mem::take(&mut self.sent));
        }
        outcome.map(drop)
    }

    /// The in-flight jobs, each with whether the node may have received it in full.
    pub fn jobs(&self) -> impl Iterator<Item = (ClientRef, Ticket, bool)> {
        self.open.iter().filter_map(|(expect, end)| match expect {
            Expect::Job { client, ticket, .. } => Some((*client, *ticket, *end <= self.written)),
            _ => None,
        })
    }

    /// Processes the next complete reply.
    #[inline]
    pub fn hear(&mut self, reply: &[u8]) -> Heard {
        let is_push = reply.first() == Some(&b'>');
        match self.open.front() {
            Some(&(Expect::Job { client, ticket, .. }, _)) if !is_push => {
                self.open.pop_front();
                self.checked.take_if(|checked| wire::error_text(reply) != Some(checked));
                let instead = self.queuing_error.take().and_then(|noted| failed_transaction(noted, reply));
                Heard::Reply { client, ticket, instead }
            }
            _ => self.hear_other(reply, is_push),
        }
    }

    fn hear_other(&mut self, reply: &[u8], is_push: bool) -> Heard {
        let error = wire::error_text(reply);
        let Some((expect, _)) = self.open.front_mut() else { return Heard::Push };
        let heard = match expect {
            Expect::Confirmations { name, count } if error.is_none() => {
                if Value::parse(reply).at(0).text() != *name {
                    return Heard::Push;
                }
                *count -= 1;
                if *count > 0 {
                    return Heard::Nothing;
                }
                Heard::Confirmed
            }
            _ if is_push => return Heard::Push,
            Expect::Confirmations { .. } | Expect::Monitor => Heard::Confirmed,
            Expect::Queuing { multi, commands } => {
                if let (Some(error), None) = (error, &self.queuing_error) {
                    self.queuing_error = Some((error.to_vec(), *multi));
                }
                *commands -= u32::from(!std::mem::take(multi));
                if *commands > 0 {
                    return Heard::Nothing;
                }
                Heard::Nothing
            }
            Expect::Setup { is_optional } => {
                if error.is_some() && !*is_optional {
                    return Heard::Denied(reply.to_vec());
                }
                self.id_at_node = Value::parse(reply).get("id").integer().unwrap_or(self.id_at_node);
                self.advance_setup()
            }
            // Fallback for nodes from older releases. Without it, a single-shard master closes the link on
            // switchover.
            Expect::Greeting { is_cluster: true } if error.is_some() => {
                let request = wire::request(&[b"CLIENT", b"CAPA", b"redirect"]);
                self.send(&request, Expect::Setup { is_optional: true }, self.heard);
                Heard::Unsent
            }
            Expect::Greeting { .. } => {
                self.marks_scripts = error.is_none();
                self.advance_setup()
            }
            Expect::Check => {
                self.checked = error.map(<[u8]>::to_vec);
                Heard::Nothing
            }
            Expect::Abandoned => {
                (self.checked, self.queuing_error) = (None, None);
                Heard::Nothing
            }
            Expect::Ignored if error.is_some() => Heard::Failed,
            Expect::Ignored | Expect::Job { .. } => Heard::Nothing,
        };
        self.open.pop_front();
        heard
    }

    /// Records that a setup step has completed.
    fn advance_setup(&mut self) -> Heard {
        self.is_ready = self.open.len() == 1;
        if self.is_ready { Heard::Ready } else { Heard::Nothing }
    }
}

/// The `EXEC` reply when the node rejected a command while queuing. The proxy already told the client
/// `QUEUED`, so the cause is reported here.
fn failed_transaction((error, was_multi): (Vec<u8>, bool), reply: &[u8]) -> Option<Vec<u8>> {
    let start: &[u8] = match was_multi {
        true => b"UNCERTAIN the node rejected MULTI, and may have run the commands outside a transaction: ",
        // After a `DISCARD`, the node replies as for an empty transaction.
        false if wire::error_text(reply).is_some() || reply == b"*0\r\n" => {
            b"EXECABORT Transaction discarded because of: "
        }
        false => return None,
    };
    Some(wire::error([start, &error].concat()))
}
