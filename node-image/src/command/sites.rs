//! Commands for cross-site replicators: `SITESYNC` serves the remote site's replicator, and `KV SITE` serves
//! the local one. See [`kv_protocol::sites`] and [`kv_crdt::protocol`].

use std::cell::RefCell;

use kv_data::active::conflicts;
use kv_protocol::sites::{Batch, SizedBatch, Sizes};
use kv_types::id::ClusterUid;
use kv_types::slot::SlotSet;
use zstd::bulk::Compressor;

use crate::command::control::{json as parse, shard_index, unsigned};
use crate::command::stream::json;
use crate::command::{Args, CommandError, CommandResult};
use crate::keyspace::Keyspace;
use crate::persist::rdb::payload::dump_libraries;
use crate::resp::Reply;
use crate::server::replication::peers::{context_page, copy_slots};
use crate::server::replication::site_batches::deletions;
use crate::server::replication::writer_id;
use crate::server::{ClientKey, Server, ServerHandler};

/// The zstd compression level. Kept low because compression runs on the data thread.
const LEVEL: i32 = 1;

/// The compression level for an active-active site's stream, which is compressed once per peer. This level is
/// twice as fast.
const UPDATES_LEVEL: i32 = -4;

kv_data::commands! { ServerHandler, Server;
    "sitesync" -2 [ADMIN STALE NO_MULTI PLAIN] => sitesync, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "An internal command that another site uses to replicate from this one.", usage: "", since: "7.2.0",
        complexity: "O(N), where N is the number of bytes transferred, at most 256 kB at a time.";
}

fn compressed(bytes: &[u8], level: i32) -> Result<Vec<u8>, CommandError> {
    thread_local! {
        /// Reused because a new compressor per reply would have to allocate its tables from the kernel.
        static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    }
    COMPRESSOR
        .with_borrow_mut(|it| it.set_compression_level(level).and_then(|()| it.compress(bytes)))
        .map_err(|error| CommandError::text(format!("ERR {error}")))
}

/// Replies with a JSON message and a compressed payload.
fn reply_with_bytes(
    reply: &mut Reply<'_>,

    message: &impl serde::Serialize,
    bytes: &[u8],
    level: i32,
) -> CommandResult {
    let (message, bytes) = (json(message)?, compressed(bytes, level)?);
    reply.array(2);
    reply.bulk(&message);
    reply.bulk(&bytes);
    Ok(())
}

/// Fails if the subcommand is not valid in the current `spec.sites` mode.
fn check_mode(server: &Server, name: &[u8]) -> CommandResult {
    let is_for_active = match name {
        b"state" | b"updates" | b"contexts" | b"copy" | b"conflicts" | b"update" | b"wanted" | b"merge"
        | b"heard" | b"functions" | b"copysmall" | b"chunk" | b"large" | b"begin" | b"request"
        | b"upgraded" | b"prefix" | b"convert" => true,
        b"status" | b"read" | b"snapshot" | b"next" | b"enter" | b"apply" => false,
        b"effects" | b"stage" | b"commit" | b"purge" | b"restarts" | b"sizes" => false,
        _ => return Ok(()),
    };
    match (is_for_active, server.replication.active.is_enabled()) {
        (true, false) => Err(CommandError::text("WRONGMODE this cluster is not active-active")),
        (false, true) => Err(CommandError::text("WRONGMODE this cluster is active-active")),
        _ => Ok(()),
    }
}

/// Checks that the cluster UID and shard arguments starting at `index` match this node.
fn check_target(server: &Server, args: Args<'_>, index: usize) -> CommandResult {
    let uid = ClusterUid(args.text(index)?.to_owned());
    Ok(server.routing.check_target(&uid, shard_index(args, index + 1)?)?)
}

fn sizes(keyspace: &Keyspace, slots: &SlotSet) -> Sizes {
    let sizes = keyspace.slot_sizes();
    let slots = slots.iter().filter(|slot| sizes.keys(*slot) > 0);
    Sizes { slots: slots.map(|slot| (slot, sizes.memory(slot) as u64)).collect(), is_full: false }
}

fn parse_batch(text: &[u8]) -> Result<SizedBatch, CommandError> {
    // Only copies have a size, and parsing a flattened struct is slower.
    match parse::<Batch>(text, "batch")? {
        batch if batch.replaces => Ok(parse(text, "batch")?),
        batch => Ok(SizedBatch { batch, size: None }),
    }
}

fn sitesync(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if args.len() >= 4 {
        check_target(server, args, 2)?;
    }
    let name = args.at(1).to_ascii_lowercase();
    check_mode(server, &name)?;
    let text = match (name.as_slice(), args.len()) {
        (b"state", 4) => json(&server.active_state()?)?,
        (b"upgraded", 4) => Vec::new(),
        (b"updates", 8 | 9) => {
            let omission = (args.len() == 9).then(|| parse(args.at(8), "omission")).transpose()?;
            let from = (args.text(5)?, unsigned(args, 6)?);
            let (state, bytes) = server.updates_for(args.text(4)?, from, unsigned(args, 7)?, omission)?;
            return reply_with_bytes(&mut server.reply(key), &state, &bytes, UPDATES_LEVEL);
        }
        (b"contexts", 6) => {
            let (peer, first) = (args.text(4)?, unsigned(args, 5)?);
            let state = server.state_for(peer)?;
            let (next, bytes) = context_page(&server.keyspace, &state.status.slots, first);
            return reply_with_bytes(&mut server.reply(key), &(state, next), &bytes, LEVEL);
        }
        (b"copy", 6) => {
            let own = server.state_for(args.text(4)?)?.status.slots;
            let (slots, bytes) = copy_slots(&server.keyspace, &own, args.at(5), None)?;
            return reply_with_bytes(&mut server.reply(key), &slots, &bytes, LEVEL);
        }
        (b"copysmall", 6) => {
            let (own, mut large) = (server.state_for(args.text(4)?)?.status.slots, SlotSet::default());
            let (slots, bytes) = copy_slots(&server.keyspace, &own, args.at(5), Some(&mut large))?;
            return reply_with_bytes(&mut server.reply(key), &(slots, large), &bytes, LEVEL);
        }
        (b"chunk", 7) => {
            let (merge, state) = ((args.text(4)?, unsigned(args, 5)?), server.state_for(args.text(4)?)?);
            let merges = &mut server.replication.active.merges;
            let bytes = merges.answer(
                &mut server.keyspace,
                &state,
                merge,
                args.at(6),
                server.config.dir(),
                server.clock.instant,
            )?;
            return reply_with_bytes(&mut server.reply(key), &(), &bytes, LEVEL);
        }
        (b"conflicts", 2) => json(&conflicts(&server.keyspace, server.clock.unix_ms).collect::<Vec<_>>())?,
        (b"masters", 2) => {
            let Some(side) = server.clients.get(key).map(|client| client.side) else { return Ok(()) };
            json(&server.replication.site.masters(&server.routing, side)?)?
        }
        (b"status", 4) => json(&server.site_status()?)?,
        (b"read", 7) => {
            let (status, bytes) =
                server.read_for_site(args.text(4)?, unsigned(args, 5)?, unsigned(args, 6)?)?;
            return reply_with_bytes(&mut server.reply(key), &status, &bytes, LEVEL);
        }
        (b"snapshot", 5) => json(&server.snapshot_for_site(parse(args.at(4), "slots")?)?)?,
        (b"next", 5) => {
            let (is_last, bytes) =
                server.replication.reader_snapshots.next_piece(args.text(4)?, server.clock.instant)?;
            let bytes = compressed(&bytes, LEVEL)?;
            let mut reply = server.reply(key);
            reply.array(2);
            reply.integer(is_last.into());
            reply.bulk(&bytes);
            return Ok(());
        }
        (b"effects", 5) => {
            server.site_status()?;
            server.replication.site.describes_effects = parse(args.at(4), "flag")?;
            Vec::new()
        }
        (b"restarts", 4) => server.site_status().and_then(|_| json(server.replication.site.restarts()))?,
        (b"sizes", 4) => {
            server.site_status().and_then(|status| json(&sizes(&server.keyspace, &status.slots)))?
        }
        (b"libraries", 4) => server.site_status().map(|_| dump_libraries(&server.functions.texts()))?,
        (b"users", 4) => server.site_status().and_then(|_| json(&server.accounts.table().of_clients()))?,
        _ => return Err(CommandError::Syntax),
    };
    server.reply(key).bulk(&text);
    Ok(())
}

pub(super) fn site(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    check_target(server, args, 3)?;
    let name = args.at(2).to_ascii_lowercase();
    check_mode(server, &name)?;
    let text = match (name.as_slice(), args.len()) {
        (b"purge", 9) => {
            let batch: Batch = parse(args.at(5), "batch")?;
            let (db, keep) = (parse(args.at(6), "database")?, parse(args.at(7), "count")?);
            let commands = deletions(&server.keyspace, &batch.slots, db, keep);
            match (&commands, parse(args.at(8), "position")?) {
                (Some(commands), _) => server.apply_batch(&batch, commands, None)?,
                (None, Some(to)) => server.apply_batch(&Batch { to, ..batch }, &[], None)?,
                (None, None) => {}
            }
            json(&commands.is_some())?
        }
        (b"status", 5) => json(&server.site_status()?)?,
        (b"sizes", 5) => {
            let (slots, is_full) = (server.site_status()?.slots, server.is_full_for_sites());
            json(&Sizes { is_full, ..sizes(&server.keyspace, &slots) })?
        }
        (b"state", 5) => json(&server.active_state()?)?,
        (b"update" | b"prefix", 6..) => {
            json(&server.take_peer_updates(args.text(5)?, args.from(6), name == b"prefix")?)?
        }
        (b"release", 5) => json(&writer_id::release(&mut server.keyspace, &server.log))?,
        (b"adopt", 6) => {
            let released: Option<_> = parse(args.at(5), "writer ID")?;
            json(&released.is_some_and(|it| writer_id::adopt(&mut server.keyspace, &server.log, &it)))?
        }
        (b"convert", 6) => json(&server.convert_site(parse(args.at(5), "flag")?)?)?,
        (b"heard", 7) => json(&server.note_heard(args.text(5)?, parse(args.at(6), "heard")?)?)?,
        (b"wanted", 7) => server.wanted(args.text(5)?, &parse(args.at(6), "slots")?)?,
        (b"large", 7) => json(&server.large_slots(args.text(5)?, &parse(args.at(6), "slots")?)?)?,
        (b"request", 7) => server.request_chunk(args.text(5)?, unsigned(args, 6)?)?,
        (b"chunk", 8) => json(&server.merge_chunk(args.text(5)?, unsigned(args, 6)?, args.at(7))?)?,
        _ => return order(server, &name, args).map(|()| server.reply(key).ok()),
    };
    server.reply(key).bulk(&text);
    Ok(())
}

/// Runs the `KV SITE` subcommands that return no data.
fn order(server: &mut Server, name: &[u8], args: Args<'_>) -> CommandResult {
    match (name, args.len()) {
        (b"merge", 7) => server.merge_copies(args.text(5)?, args.at(6))?,
        (b"begin", 8) => server.begin_merge(args.text(5)?, unsigned(args, 6)?, parse(args.at(7), "slot")?)?,
        (b"functions", 7) => server.take_functions(args.text(5)?, args.at(6))?,
        (b"enter", 6) => server.enter_stage(parse(args.at(5), "order")?)?,
        (b"apply", 7) => {
            let SizedBatch { batch, size } = parse_batch(args.at(5))?;
            server.apply_batch(&batch, args.at(6), size)?;
        }
        (b"stage", 8) => {
            let (id, offset) = (unsigned(args, 5)?, parse(args.at(6), "offset")?);
            server.replication.site.batches.write(id, offset, args.at(7), server.clock.instant)?;
        }
        (b"commit", 8) => {
            let (SizedBatch { batch, size }, id) = (parse_batch(args.at(5))?, unsigned(args, 6)?);
            let commands = server.replication.site.batches.take(id, parse(args.at(7), "length")?)?;
            let outcome = server.apply_batch(&batch, &commands, size);
            if outcome.as_ref().is_err_and(|error| error.to_string().starts_with("TRYAGAIN")) {
                server.replication.site.batches.keep(id, commands, server.clock.instant);
            }
            outcome?;
        }
        (b"synced", 7) => server.note_synced(unsigned(args, 5)?, unsigned(args, 6)?)?,
        (b"lost", 7) => server.note_loss(unsigned(args, 5)?, &parse(args.at(6), "loss")?)?,
        (b"libraries", 7) => server.replace_libraries(unsigned(args, 5)?, args.at(6))?,
        _ => return Err(CommandError::Syntax),
    }
    Ok(())
}
