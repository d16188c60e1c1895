//! Keeps a node that should have data, but has not received it yet, from looking like an empty database.

use kv_protocol::backup::orders::{INCOMPLETE_REPLID, is_migration, is_restore, is_shard_restore};
use kv_protocol::control::DataState;

use crate::command::{Args, CommandError, CommandSpec, Flags};
use crate::keyspace::Keyspace;
use crate::server::Routing;
use crate::server::replication::Replication;
use crate::server::write_log::Log;

pub(super) const INCOMPLETE_COPY: &str = "LOADING This cluster is still copying the data from spec.source";

/// Whether a command's reply describes the keys or functions as a whole if it names no key.
pub(super) fn reads_dataset(spec: &CommandSpec, args: Args<'_>) -> bool {
    const OTHERS: [&str; 5] =
        ["cluster|countkeysinslot", "cluster|getkeysinslot", "fcall", "function|dump", "function|list"];
    let spec = spec.subcommand(args.at(1)).unwrap_or(spec);
    !spec.flags.contains(Flags::PLAIN)
        && (spec.flags.contains(Flags::READONLY) || OTHERS.contains(&spec.full_name))
}

/// Whether this node has only a part of a routed migration's initial copy.
#[inline]
pub(super) fn is_incomplete(log: &Log, routing: &Routing) -> bool {
    let replid = &log.history().replid;
    // A node forgets the ID when it rejects a command in the stream.
    let is_routed = || routing.config().and_then(|config| config.source.as_ref()).is_some_and(is_migration);
    replid.starts_with(INCOMPLETE_REPLID) || (replid.is_empty() && is_routed())
}

/// The error for a node whose shard replicates from a source that has sent no data yet.
#[cold]
pub(super) fn awaited_source(routing: &Routing) -> CommandError {
    CommandError::text(match routing.config().and_then(|config| config.source.as_ref()) {
        Some(source) if is_shard_restore(source) => "LOADING This shard is being restored",
        Some(source) if is_restore(source) => "LOADING This cluster is being restored",
        _ => "LOADING This node has not received data from its source server (spec.source) yet",
    })
}

impl Replication {
    /// Whether this node replicates from an external source but has no readable data yet.
    pub(super) fn awaits_source(&self, keyspace: &Keyspace, routing: &Routing) -> bool {
        self.source(routing).is_some() && routing.data() <= DataState::Syncing && keyspace.is_empty()
    }

    /// The error for a request that reads the whole dataset, if this node does not have that yet.
    pub(crate) fn missing_data(
        &self,
        keyspace: &Keyspace,
        log: &Log,
        routing: &Routing,
    ) -> Option<CommandError> {
        if self.awaits_source(keyspace, routing) {
            Some(awaited_source(routing))
        } else if routing.is_managed() && !routing.has_data() {
            Some(CommandError::text("LOADING This node has not received its shard's data yet"))
        } else if is_incomplete(log, routing) {
            Some(CommandError::text(INCOMPLETE_COPY))
        } else if self.site.awaits_initial_sync(keyspace, routing) {
            Some(CommandError::text("LOADING This standby site has not completed its initial sync yet"))
        } else {
            None
        }
    }
}
