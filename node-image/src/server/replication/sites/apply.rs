//! Applies the batches that the cross-site replicator fetches from the primary site.

use kv_protocol::sites::{Batch, Position};

use super::error;
use crate::command::{Args, CommandError, CommandResult, Flags, table};
use crate::config::Tunables;
use crate::keyspace::Keyspace;
use crate::resp::{Limits, Parsed, Request, RequestParser};
use crate::server::replicated::select;
use crate::server::storage::Storage;
use crate::server::write_log::Log;
use crate::server::{Cause, Clients, Clock, PauseReason, Server};
use crate::warning;

/// Batches wait while a responsive replica lags by more than this many bytes.
const MAX_REPLICA_LAG: u64 = 8 << 20;

/// A replica is responsive if it has sent an acknowledgement within this time.
const RESPONSIVE_MS: u64 = 2000;

/// A command's arguments and its raw bytes.
type Command<'a> = (Vec<&'a [u8]>, &'a [u8]);

pub(in crate::server) fn commands(bytes: &[u8]) -> Result<Vec<Command<'_>>, CommandError> {
    let (mut parser, mut request) = (RequestParser::default(), Request::default());
    let (limits, mut start, mut all) = (Limits::trusted(u32::MAX as usize), 0, Vec::new());
    while start < bytes.len() {
        let parsed = parser.parse(bytes, start, &limits, &mut request).map_err(error)?;
        if parsed != Parsed::Complete || request.args.is_empty() {
            return Err(error("the batch contains an incomplete command"));
        }
        let words = request.args.iter().filter_map(|word| bytes.get(word.clone())).collect();
        all.push((words, bytes.get(start..request.end).unwrap_or_default()));
        start = request.end;
    }
    Ok(all)
}

/// Whether bulk writes should wait for a replica.
pub(in crate::server) fn has_lagging_replica(clients: &Clients, log: &Log, clock: Clock) -> bool {
    let feeds = clients.feeds().map(|(_, feed)| feed);
    let responsive = feeds.filter(|feed| feed.online() && clock.millis_since(feed.acked_at) < RESPONSIVE_MS);
    responsive.map(|feed| log.offset().saturating_sub(feed.acked)).max() > Some(MAX_REPLICA_LAG)
}

fn may_grow((words, _): &Command<'_>) -> bool {
    words.first().and_then(|name| table::lookup(name)).is_some_and(|spec| spec.flags.contains(Flags::DENYOOM))
}

/// Whether a batch replaces slots with smaller contents. `size` is their size at the primary, if known, and `excess`
/// is how far memory use exceeds the limit.
fn shrinks(keyspace: &Keyspace, batch: &Batch, commands: &[u8], size: Option<u64>, excess: u64) -> bool {
    let sizes = keyspace.slot_sizes();
    let old = || batch.slots.iter().map(|slot| sizes.memory(slot) as u64).sum::<u64>();
    match size {
        _ if !batch.replaces => false,
        // The remaining parts are only accepted below the limit, and the slot is incomplete without them.
        Some(size) if batch.to.parts > 0 => size.saturating_add(excess) < old(),
        Some(size) => size < old(),
        None => batch.to.parts == 0 && 2 * commands.len() as u64 <= old(),
    }
}

/// The memory use above which writes from another site are rejected.
fn memory_limit(storage: &Storage, tunables: &Tunables) -> u64 {
    storage.write_limit(tunables).map_or(u64::MAX, |limit| storage.compaction.limit_for_sites(limit))
}

fn spans_slots(keyspace: &Keyspace, args: Args<'_>) -> bool {
    let keys = table::lookup(args.at(0)).into_iter().flat_map(|spec| spec.keys.indices(args));
    let mut slots = keys.map(|index| keyspace.groups().slot(args.at(index)));
    slots.next().is_some_and(|first| slots.any(|slot| slot != first))
}

impl Server {
    /// `KV SITE APPLY`. If a command fails, the slots are marked as partially copied, and the replicator
    /// copies them again. `size` is the size of the slots at the primary, if the batch replaces them.
    pub(crate) fn apply_batch(&mut self, batch: &Batch, bytes: &[u8], size: Option<u64>) -> CommandResult {
        let local = self.site_local()?;
        let mut record = self.replication.site.standby_record(batch.epoch)?;
        record.check_batch(batch, &local.slots).map_err(error)?;
        if batch.groups != self.routing.groups().groups {
            return Err(error("this shard has different key groups"));
        }
        if self.pauses.has(PauseReason::SlotMigration)
            && batch.slots.iter().any(|slot| self.pauses.blocks_slot(slot))
        {
            return Err(CommandError::text("TRYAGAIN these slots are being migrated"));
        }
        if has_lagging_replica(&self.clients, &self.log, self.clock) {
            return Err(CommandError::text("TRYAGAIN a replica is catching up"));
        }
        let commands = commands(bytes)?;
        if self.is_full_for_sites() && commands.iter().any(may_grow) {
            let excess =
                self.footprint().counted().saturating_sub(memory_limit(&self.storage, &self.tunables));
            if !shrinks(&self.keyspace, batch, bytes, size, excess) {
                return Err(self.memory_refusal());
            }
        }
        if self.shard.moves.is_exporting()
            && commands.iter().any(|(words, _)| spans_slots(&self.keyspace, Args::new(words)))
        {
            self.drop_exports("a command from the primary has keys in several slots");
        }
        let mut outcome = Ok(());
        self.atomically(|server| {
            batch.slots.iter().filter(|_| batch.replaces).for_each(|slot| server.flush_slot(slot, true));
            let mut db = 0;
            outcome = commands.iter().try_for_each(|(words, bytes)| {
                let args = Args::new(words);
                if args.is(0, "select") {
                    return select(args, server.keyspace.databases()).map(|chosen| db = chosen);
                }
                server.execute_silently(db, args)?;
                server.replicate_as_it_came(Cause::Client, db, words, bytes);
                Ok(())
            });
            let parts = if outcome.is_ok() { batch.to.parts } else { u32::MAX };
            record.places.set(&batch.slots, Position { parts, ..batch.to.clone() });
            server.replication.site.write_record(&mut server.log, &server.routing, Some(record));
        });
        if batch.replaces || !commands.is_empty() {
            self.log.note_data();
        }
        self.replication.site.applied = self.log.offset();
        outcome.map_err(|why| {
            warning!(
                "A command from the primary cannot be applied, so its slots will be copied again: {why}"
            );
            error("a command from the primary cannot be applied; see this node's log for details")
        })
    }

    /// Whether memory is too full to accept writes from another site.
    pub(crate) fn is_full_for_sites(&mut self) -> bool {
        self.make_room(None);
        let max = memory_limit(&self.storage, &self.tunables);
        self.out_of_memory() && (self.footprint().counted() > max || self.storage.compaction.is_exhausted)
    }
}
