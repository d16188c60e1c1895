//! Memory checks that apply to commands in general. Data commands check what depends on stored values themselves.

use std::time::Instant;

use kv_data::command::row::KeyFlags;
use kv_data::resp::Shortfall;

use super::run::discard_reply;
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags, Group, Handler, table};
use crate::keyspace::{At, Keyspace};
use crate::memory::budget;
use crate::server::Client;
use crate::server::clients::session::command_bytes;
use crate::server::write_log::Log;

/// How many copies of a write can exist besides the request: the value, the command as it is rewritten for
/// replication, and the replication backlog.
pub(super) fn write_copies(log: &Log) -> usize {
    2 + usize::from(log.history().is_recorded())
}

/// The memory for the copies that a command makes of its arguments.
pub(super) fn argument_cost(log: &Log, spec: &CommandSpec, args: Args<'_>) -> usize {
    /// The index entries for a key or channel that a client waits on.
    const INDEX_ENTRY: usize = 512;
    let is_indexed = spec.flags.intersects(Flags::BLOCKING | Flags::PUBSUB) || spec.name == "watch";
    let is_write = spec.flags.contains(Flags::WRITE);
    let copies = match spec.handler {
        // For example, `SUBSCRIBE` stores a channel in two indexes and repeats it in the reply.
        Handler::Server(_) => 4,
        Handler::Data(_) if is_indexed => 5,
        // A field with a TTL is also stored in an index, and is replicated in two commands.
        Handler::Data(_) if is_write && spec.group == Group::Hash && spec.name.contains("ex") => {
            2 * write_copies(log) + 1
        }
        Handler::Data(_) if is_write => write_copies(log),
        Handler::Data(_) => 1,
    };
    command_bytes(args) * copies + if is_indexed { args.len() * INDEX_ENTRY } else { 0 }
}

/// Checks that there is memory for [`argument_cost`].
pub(super) fn check_arguments(log: &Log, spec: &CommandSpec, args: Args<'_>) -> Result<(), Shortfall> {
    budget::check_incoming(argument_cost(log, spec, args), 0)
}

/// Refuses a write that could create a key whose name is too long to load on a full node. For a command with
/// subcommands, `spec` is that of the subcommand.
pub(super) fn check_key_names(
    keyspace: &Keyspace,
    db: usize,
    spec: &CommandSpec,
    args: Args<'_>,
) -> CommandResult {
    let Some(max) = budget::max_key_name().filter(|_| spec.flags.contains(Flags::WRITE)) else {
        return Ok(());
    };
    let creates = KeyFlags::OW | KeyFlags::INSERT | KeyFlags::UPDATE;
    let written =
        table::details(spec).keys(spec.keys, args).filter(|(_, access)| access.flags.intersects(creates));
    let is_new = |name: &[u8]| keyspace.peek_entry(At { db, now: 0 }, name).is_none();
    match written.map(|(at, _)| args.at(at)).find(|name| name.len() > max && is_new(name)) {
        None => Ok(()),
        Some(name) => Err(CommandError::text(format!(
            "ERR key name is too long ({} bytes). Under this node's memory limit, the maximum is {max} bytes",
            name.len()
        ))),
    }
}

/// Checks the memory budget as a transaction or script allocates memory. Its commands may each be too small for a check
/// of their own, and nothing evicts keys or enforces `maxmemory` between them.
pub(super) struct Growth {
    /// The values of [`kv_heap::Heap::grown`] at the start, and at the last check that passed.
    start: u64,
    checked: u64,
}

impl Growth {
    #[inline]
    pub(super) fn start() -> Self {
        let start = kv_heap::HEAP.grown();
        Self { start, checked: start }
    }

    /// Call this before each command. Reads pass, because their replies have their own check. The budget is not consulted
    /// until the heap has grown substantially, so that small transactions stay atomic on a full node.
    ///
    /// `reply` is the length of the reply so far. It counts separately, because filling a buffer's spare capacity takes
    /// memory without growing the heap.
    #[inline]
    pub(super) fn check(&mut self, spec: &CommandSpec, reply: usize) -> Result<(), Shortfall> {
        const CHECK_EVERY: u64 = 512 << 10;
        let grown = kv_heap::HEAP.grown() + reply as u64;
        if grown.saturating_sub(self.checked) >= CHECK_EVERY
            && (spec.flags.contains(Flags::WRITE) || spec.runs_script())
        {
            budget::check_incoming(CHECK_EVERY as usize, (grown - self.start) as usize)?;
            self.checked = grown;
        }
        Ok(())
    }
}

/// Limits the reply of a server command to the available memory.
pub(super) struct ReplyLimit {
    start: usize,
    available: usize,
    previous: usize,
}

impl ReplyLimit {
    /// Sets the limit if the command's reply can be much longer than its request. The subcommands with such replies
    /// change nothing, so they can be refused after they have run.
    pub(super) fn begin(client: &mut Client, spec: &CommandSpec, now: Instant) -> Option<Self> {
        let is_report = matches!(
            spec.name,
            "acl"
                | "client"
                | "cluster"
                | "clusterscan"
                | "command"
                | "commandlog"
                | "config"
                | "function"
                | "info"
                | "latency"
                | "lolwut"
                | "memory"
                | "pubsub"
                | "script"
                | "slowlog"
        );
        if !is_report || !client.is_budgeted() {
            return None;
        }
        let (start, previous) = (client.output.len(), client.most_reply);
        let available = budget::available_for_reply(now, start)?;
        client.most_reply = previous.min(start.saturating_add(available));
        Some(Self { start, available, previous })
    }

    /// Removes the limit, and discards a reply that has exceeded it.
    pub(super) fn end(self, client: &mut Client) -> Result<(), Shortfall> {
        client.most_reply = self.previous;
        let needed = client.output.len().saturating_sub(self.start);
        if needed <= self.available {
            return Ok(());
        }
        discard_reply(client, self.start);
        Err(Shortfall { needed, available: self.available })
    }
}
