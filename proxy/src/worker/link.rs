//! One connection to a node, and which request each of its replies belongs to.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::HashSet;

use super::client::{ClientRef, consume};
use crate::freshness::Micros;
use crate::net::Socket;
use crate::pipeline::Ticket;
use crate::scripts::Sha;
use crate::view::Node;
use crate::wire::{self, Scanner, Value};

/// With this many unsent bytes, or this many open requests, a link takes no more.
const MOST_UNSENT: usize = 4 << 20;
const MOST_OPEN: usize = 1 << 17;

/// What a link is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Lane {
    /// Requests to a master, of all clients with one profile.
    Master,
    /// As `Master`, for the clients whose open requests publish: a KV node holds their replies until the other masters have the message.
    Publisher,
    /// Reads at a replica, of all clients with one profile.
    Replica,
    /// Checks whether a profile may do something. Any master can answer, so a slow one is left at no risk.
    Check,
    /// Checks of logins, for all clients. Nothing else runs here, since each check changes the user.
    Login,
    /// Requests of one client that would hold up others, or that need state at the node.
    Own,
    /// Messages for one client, always in RESP3.
    Listener,
}

/// A worker has at most one link for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LinkKey {
    /// The id of the profile, or of the client.
    pub owner: u64,
    pub node: u64,
    pub lane: Lane,
}

/// What an open request is.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expect {
    /// A part of the link's setup. An error ends the link, unless the part is optional.
    Setup { is_optional: bool },
    /// The part of the setup that tells one of our nodes that this is a proxy.
    Greeting { is_cluster: bool },
    /// A request that runs nothing, and that the node refuses if it refuses the next job.
    Check,
    /// A request whose reply does not count.
    Ignored,
    /// The `MULTI` of a transaction, and then this many commands.
    Queuing { multi: bool, commands: u32 },
    /// A job.
    Job { client: ClientRef, ticket: Ticket, blocks: bool },
    /// A change of subscriptions, which this many pushes of this name confirm.
    Confirmations { name: &'static str, count: usize },
    /// `MONITOR`.
    Monitor,
}

/// What a reply means.
pub(super) enum Heard {
    Nothing,
    /// The setup is complete.
    Ready,
    /// The node has refused the setup.
    Denied(Vec<u8>),
    /// The link has added a request of its own.
    Unsent,
    /// A request that the proxy has sent of its own accord has failed.
    Failed,
    /// The reply of a job. If there are bytes, they replace the reply.
    Reply {
        client: ClientRef,
        ticket: Ticket,
        instead: Option<Vec<u8>>,
    },
    /// The node has sent this on its own.
    Push,
    /// A change of subscriptions has ended, perhaps with an error.
    Confirmed,
}

pub(super) struct Link {
    pub key: LinkKey,
    /// A number that no other link of this worker has had.
    pub serial: u64,
    pub node: Arc<Node>,
    /// The client, if the link belongs to one.
    pub client: Option<ClientRef>,
    pub socket: Socket,
    pub is_ready: bool,
    /// The id that the node has given this connection.
    pub id_at_node: i64,
    /// The database that the link has selected.
    pub db: i64,
    pub input: Vec<u8>,
    pub scanner: Scanner,
    /// The scripts that were loaded on this link.
    pub scripts: HashSet<Sha>,
    /// Whether the node marks the errors of scripts.
    pub marks_scripts: bool,
    /// Until then the node is expected to refuse requests.
    pub refuses_until: Micros,
    /// The error of the check that went ahead of the present job, unless the job has got another reply.
    pub checked: Option<Vec<u8>>,
    /// When the node last sent or took something, or got a request while none was open.
    pub heard: Micros,
    /// When the node last got an empty request.
    pub kept_open: Micros,
    /// Whether the link is in the list of those to write to.
    pub is_dirty: bool,
    /// Requests and reads since the last write to the socket.
    pub counts: (u64, u64),
    /// Each open request, and the number of bytes up to its end.
    open: VecDeque<(Expect, u64)>,
    output: Vec<u8>,
    /// The offset of the first byte in `output` that the system has not taken yet.
    sent: usize,
    /// How many bytes the system has taken in all.
    written: u64,
    /// The first error between `MULTI` and `EXEC`, and whether it was that of `MULTI`.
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
            serial,
            node,
            client,
            socket,
            is_ready: false,
            id_at_node: 0,
            db: 0,
            input: Vec::new(),
            scanner: Scanner::default(),
            scripts: HashSet::default(),
            marks_scripts: false,
            refuses_until: 0,
            checked: None,
            heard: 0,
            kept_open: 0,
            is_dirty: false,
            counts: (0, 0),
            open: VecDeque::new(),
            output: Vec::new(),
            sent: 0,
            written: 0,
            queuing_error: None,
        }
    }

    #[inline]
    pub fn has_room(&self) -> bool {
        self.output.len() - self.sent < MOST_UNSENT && self.open.len() < MOST_OPEN
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether the node may take any time for the first open request.
    pub fn is_blocked(&self) -> bool {
        matches!(self.open.front(), Some((Expect::Job { blocks: true, .. }, _)))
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

    /// Adds an empty request. It needs no right and gets no reply, but the node does not take the link for idle.
    pub fn keep_open(&mut self, now: Micros) {
        self.output.extend_from_slice(b"\r\n");
        self.kept_open = now;
    }

    /// Writes as much as the system takes.
    pub fn flush(&mut self, now: Micros) -> io::Result<()> {
        let (requests, reads) = std::mem::take(&mut self.counts);
        self.node.requests.fetch_add(requests, Relaxed);
        self.node.reads.fetch_add(reads, Relaxed);
        let unsent = self.output.get(self.sent..).unwrap_or_default();
        let outcome = self.socket.write(unsent);
        // After an error of TLS, any of the bytes may have left.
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

    /// The open jobs, and for each whether the node may have got all of it.
    pub fn jobs(&self) -> impl Iterator<Item = (ClientRef, Ticket, bool)> {
        self.open.iter().filter_map(|(expect, end)| match expect {
            Expect::Job { client, ticket, .. } => Some((*client, *ticket, *end <= self.written)),
            _ => None,
        })
    }

    /// Takes in the next complete reply.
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
            // A node of an earlier release. Without this, the master of a single shard closes the link when it switches over.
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
            Expect::Ignored if error.is_some() => Heard::Failed,
            Expect::Ignored | Expect::Job { .. } => Heard::Nothing,
        };
        self.open.pop_front();
        heard
    }

    /// Takes note that the first open request, a part of the setup, has its reply.
    fn advance_setup(&mut self) -> Heard {
        self.is_ready = self.open.len() == 1;
        if self.is_ready { Heard::Ready } else { Heard::Nothing }
    }
}

/// The reply to a transaction of which the node has refused a part. The client was told `QUEUED`, so it learns the reason here.
fn failed_transaction((error, was_multi): (Vec<u8>, bool), reply: &[u8]) -> Option<Vec<u8>> {
    let start: &[u8] = match was_multi {
        true => b"UNCERTAIN the node has refused MULTI, and may have run the commands one by one: ",
        // After a `DISCARD`, the reply is that to an empty transaction.
        false if wire::error_text(reply).is_some() || reply == b"*0\r\n" => {
            b"EXECABORT Transaction discarded because of: "
        }
        false => return None,
    };
    Some(wire::error([start, &error].concat()))
}
