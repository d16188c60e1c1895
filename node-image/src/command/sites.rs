//! `SITESYNC` for the link of the other site, and `KV SITE` for that of this one. See [`kv_core::sites`].

use kv_core::id::ClusterUid;

use super::control::{json as parse, shard_index, unsigned};
use super::stream::json;
use super::{Args, CommandError, CommandResult};
use crate::persist::rdb::dump::dump_libraries;
use crate::server::{ClientKey, Server, ServerHandler};

/// The level of zstd. It runs on the data thread.
const LEVEL: i32 = 1;

kv_data::commands! { ServerHandler, Server;
    "sitesync" -2 [ADMIN STALE NO_MULTI PLAIN] => sitesync, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "An internal command by which the other site reads this one.", usage: "", since: "7.2.0",
        complexity: "O(N) for N bytes, at most 256 kB at a time.";
}

fn compressed(bytes: &[u8]) -> Result<Vec<u8>, CommandError> {
    zstd::bulk::compress(bytes, LEVEL).map_err(|error| CommandError::text(format!("ERR {error}")))
}

/// Checks that the UID and the shard from this argument on are those of this node.
fn check_target(server: &Server, args: Args<'_>, index: usize) -> CommandResult {
    let uid = ClusterUid(args.text(index)?.to_owned());
    Ok(server.routing.check_target(&uid, shard_index(args, index + 1)?)?)
}

fn sitesync(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if args.len() >= 4 {
        check_target(server, args, 2)?;
    }
    let text = match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"masters", 2) => {
            let Some(side) = server.clients.get(key).map(|client| client.side) else { return Ok(()) };
            json(&server.site_masters(side)?)?
        }
        (b"status", 4) => json(&server.site_status()?)?,
        (b"read", 7) => {
            let (status, bytes) =
                server.read_for_site(args.text(4)?, unsigned(args, 5)?, unsigned(args, 6)?)?;
            let (status, bytes) = (json(&status)?, compressed(&bytes)?);
            let mut reply = server.reply(key);
            reply.array(2);
            reply.bulk(&status);
            reply.bulk(&bytes);
            return Ok(());
        }
        (b"snapshot", 5) => json(&server.snapshot_for_site(parse(args.at(4), "slots")?)?)?,
        (b"next", 5) => {
            let (is_last, bytes) = server.take_reader_snapshot(args.text(4)?)?;
            let bytes = compressed(&bytes)?;
            let mut reply = server.reply(key);
            reply.array(2);
            reply.integer(is_last.into());
            reply.bulk(&bytes);
            return Ok(());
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
    match (args.at(2).to_ascii_lowercase().as_slice(), args.len()) {
        (b"status", 5) => {
            let text = json(&server.site_status()?)?;
            server.reply(key).bulk(&text);
            return Ok(());
        }
        (b"enter", 6) => server.enter_stage(parse(args.at(5), "order")?)?,
        (b"apply", 7) => server.apply_batch(&parse(args.at(5), "batch")?, args.at(6))?,
        (b"synced", 7) => server.note_synced(unsigned(args, 5)?, unsigned(args, 6)?)?,
        (b"lost", 7) => server.note_loss(unsigned(args, 5)?, &parse(args.at(6), "loss")?)?,
        (b"libraries", 7) => server.replace_libraries(unsigned(args, 5)?, args.at(6))?,
        _ => return Err(CommandError::Syntax),
    }
    server.reply(key).ok();
    Ok(())
}
