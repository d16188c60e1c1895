//! Memory checks that apply to commands in general. Data commands check what depends on stored values themselves.

use std::time::Instant;

use kv_data::resp::Shortfall;

use super::run::discard_reply;
use crate::command::{Args, CommandSpec, Flags, Handler};
use crate::memory::budget;
use crate::server::Client;
use crate::server::write_log::Log;

/// Memory overhead per copy of an argument.
pub(super) const ARGUMENT_OVERHEAD: usize = 32;

/// The memory that one copy of a command takes.
pub(super) fn command_bytes(args: Args<'_>) -> usize {
    args.all().iter().map(|arg| arg.len() + ARGUMENT_OVERHEAD).sum()
}

/// How many copies of a write can exist besides the request: the value, the command as it is rewritten for
/// replication, and the replication backlog.
pub(super) fn write_copies(log: &Log) -> usize {
    2 + usize::from(log.history().is_recorded())
}

/// Checks that there is memory for the copies that a command makes of its arguments.
pub(super) fn check_arguments(log: &Log, spec: &CommandSpec, args: Args<'_>) -> Result<(), Shortfall> {
    /// For example, `SUBSCRIBE` stores a channel in two indexes and repeats it in the reply.
    const SERVER_COPIES: usize = 4;
    let copies = match spec.handler {
        Handler::Server(_) => SERVER_COPIES,
        Handler::Data(_) if spec.flags.contains(Flags::WRITE) => write_copies(log),
        Handler::Data(_) => 1,
    };
    budget::check_incoming(command_bytes(args).saturating_mul(copies), 0)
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
