//! State that only some clients have, such as a transaction and watched keys.

use std::collections::BTreeMap;

use super::incoming::Incoming;
use super::subscriptions::Subscriptions;
use super::tracker::Tracker;
use super::waiting::Waiting;
use crate::command::{Args, CommandSpec, Flags};
use crate::keyspace::{At, Keyspace, Ticket};
use crate::memory::budget::{Account, Reservation};
use crate::resp::Protocol;
use crate::server::Clock;

/// Memory overhead per copy of an argument.
pub(in crate::server) const ARGUMENT_OVERHEAD: usize = 32;

/// The memory that one copy of a command takes.
pub(in crate::server) fn command_bytes(args: Args<'_>) -> usize {
    args.all().iter().map(|arg| arg.len() + ARGUMENT_OVERHEAD).sum()
}

/// State that only some clients have. It is boxed, so that other clients need less memory.
#[derive(Debug, Default)]
pub struct Session {
    /// The commands queued since MULTI.
    pub transaction: Option<Transaction>,
    /// EXEC is running, so no command may block.
    pub executing: bool,
    /// The watched keys, with their databases.
    pub(in crate::server) watched: BTreeMap<(usize, Box<[u8]>), Ticket>,
    pub(in crate::server) watched_bytes: usize,
    /// The command that is blocked on keys.
    pub waiting: Option<Waiting>,
    /// The client sees all commands (MONITOR).
    pub monitors: bool,
    /// The subscriptions of the client.
    pub subscriptions: Subscriptions,
    /// Messages that the client published to its own subscriptions, delivered after the current reply.
    pub own_messages: Vec<u8>,
    /// The client's own protocol version, saved while a script uses its connection.
    pub speaks: Option<Protocol>,
    /// A partially received transaction from the upstream.
    pub(in crate::server) incoming: Option<Incoming>,
    /// The client sent ASKING, so the next command may use a slot that is being imported.
    pub asking: bool,
    /// The `CLIENT TRACKING` state, if enabled.
    pub tracker: Option<Box<Tracker>>,
}

impl Session {
    /// Heap memory used by the session, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.transaction.as_ref().map_or(0, |open| open.bytes)
            + self.incoming.as_ref().map_or(0, Incoming::bytes)
            + self.watched_bytes
            + self.waiting.as_ref().map_or(0, Waiting::bytes)
            + self.subscriptions.bytes()
            + self.own_messages.capacity()
            + self.tracker.as_deref().map_or(0, Tracker::bytes)
    }

    /// The number of watched keys.
    #[must_use]
    pub fn watched(&self) -> usize {
        self.watched.len()
    }

    /// The watched keys of all databases.
    pub(in crate::server) fn watched_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.watched.keys().map(|(_, key)| &**key)
    }

    pub(in crate::server) fn is_empty(&self) -> bool {
        let quiet = self.subscriptions.is_empty() && self.own_messages.is_empty();
        let idle = self.transaction.is_none() && !self.executing && self.watched.is_empty();
        let blocked = self.waiting.is_some() || self.incoming.is_some();
        quiet && idle && !blocked && !self.monitors && !self.asking && self.tracker.is_none()
    }

    /// Whether a watched key of this session has changed.
    pub(crate) fn is_dirty(&self, keyspace: &Keyspace, clock: Clock) -> bool {
        self.watched.iter().any(|((db, name), ticket)| {
            let at = At { db: *db, now: clock.unix_ms };
            keyspace.changed_since(at, name, *ticket)
        })
    }
}

/// The queued commands of a client.
#[derive(Debug)]
pub struct Transaction {
    pub(in crate::server) queued: Vec<Queued>,
    pub(in crate::server) bytes: usize,
    /// The memory that the queued commands need to run. Small transactions reserve nothing.
    pub(in crate::server) reservation: Reservation,
    /// A command could not be queued, so EXEC will fail.
    pub(in crate::server) aborted: bool,
    /// The union of the queued commands' flags.
    pub(in crate::server) any: Flags,
    /// The intersection of the queued commands' flags.
    pub(in crate::server) all: Flags,
    /// The database of the last queued SELECT.
    pub(in crate::server) selected: Option<usize>,
}

#[derive(Debug)]
pub(in crate::server) struct Queued {
    pub(in crate::server) spec: &'static CommandSpec,
    args: Vec<Box<[u8]>>,
}

impl Queued {
    pub(in crate::server) fn args(&self) -> Vec<&[u8]> {
        self.args.iter().map(AsRef::as_ref).collect()
    }
}

impl Transaction {
    pub(in crate::server) fn new() -> Self {
        Self {
            queued: Vec::new(),
            bytes: 0,
            reservation: Reservation::new(Account::Transactions),
            aborted: false,
            any: Flags::empty(),
            all: Flags::all(),
            selected: None,
        }
    }

    /// The database in which the next queued command will run, if the transaction selects one.
    pub(in crate::server) fn selected(&self) -> Option<usize> {
        self.selected
    }

    /// The arguments of each queued command.
    pub(in crate::server) fn requests(&self) -> impl Iterator<Item = Vec<&[u8]>> {
        self.queued.iter().map(Queued::args)
    }

    /// Each queued command with its arguments.
    pub(in crate::server) fn commands(&self) -> impl Iterator<Item = (&'static CommandSpec, Vec<&[u8]>)> {
        self.queued.iter().map(|queued| (queued.spec, queued.args()))
    }

    /// Whether the transaction starts with a script and declares no keys, so that it can be redirected along
    /// with that script.
    pub(in crate::server) fn can_move(&self) -> bool {
        let has_key = |queued: &Queued| {
            let words = queued.args();
            let args = Args::new(&words);
            queued
                .spec
                .keys
                .indices(args)
                .any(|index| !(queued.spec.runs_script() && args.at(index).is_empty()))
        };
        self.queued.first().is_some_and(|first| first.spec.runs_script()) && !self.queued.iter().any(has_key)
    }

    /// Number of queued commands.
    #[must_use]
    pub fn len(&self) -> usize {
        self.queued.len()
    }

    /// Whether nothing is queued yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// Memory used by the queued commands, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Marks the transaction as failed, and deletes the queued commands.
    pub(in crate::server) fn abort(&mut self) {
        self.aborted = true;
        self.bytes = 0;
        self.queued = Vec::new();
        self.reservation.release(usize::MAX);
    }

    /// Queues a command. Returns false if the transaction would then be larger than `limit` bytes.
    pub(in crate::server) fn push(
        &mut self,
        (spec, flags): (&'static CommandSpec, Flags),
        args: Args<'_>,
        limit: usize,
    ) -> bool {
        let bytes = command_bytes(args);
        if self.bytes.saturating_add(bytes) > limit {
            return false;
        }
        self.bytes += bytes;
        self.any |= flags;
        self.all &= flags;
        self.queued.push(Queued { spec, args: args.all().iter().map(|arg| (*arg).into()).collect() });
        true
    }
}
