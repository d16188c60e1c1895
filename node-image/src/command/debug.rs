//! DEBUG, for testing failover and replication.

mod protocol;

use std::time::Duration;

use super::digest::{Digest, of_entry, try_of_all};
use super::{Args, CommandError, CommandResult, help};
use crate::keyspace::{At, Expire};
use crate::persist::rdb::payload::dump;
use crate::server::{Cause, ClientKey, Server, ServerHandler};

kv_data::commands! { ServerHandler, Server;
    "debug" -2 [ADMIN LOADING STALE] => debug, keys: None, acl: [], proxy: Masters(First),
        summary: "Provides tools for testing a node.", usage: "", since: "1.0.0",
        complexity: "Depends on the subcommand.";
}

/// Maximum sleep or restart delay, in seconds.
const MAX_SECONDS: f64 = 86_400.0;

fn debug(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if !server.config.enables(&server.clients, "enable-debug-command", key) {
        return Err(CommandError::text(
            "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from a \
             local connection, otherwise you need to set this option in the configuration file, and then restart the \
             server.",
        ));
    }
    let name = args.at(1).to_ascii_lowercase();
    if server.clients.is_executing(key)
        && [&b"reload"[..], b"restart", b"loadaof", b"change-repl-id"].contains(&&*name)
    {
        return Err(CommandError::text("ERR Command not allowed inside a transaction"));
    }
    match name.as_slice() {
        b"sleep" if args.len() == 3 => {
            let seconds = args.float(2)?.clamp(0.0, MAX_SECONDS);
            std::thread::sleep(Duration::from_secs_f64(seconds)); // blocking the data thread is the whole point
        }
        b"reload" => reload(server, args)?,
        b"restart" if args.len() <= 3 => {
            let delay = if args.len() == 3 { u64::try_from(args.integer(2)?).unwrap_or(0) } else { 0 };
            let delay = Duration::from_millis(delay).min(Duration::from_secs_f64(MAX_SECONDS));
            // Persist the current directives, so that the restarted node finds the saved data and keeps the
            // current password.
            if server.config.file.is_some() || server.routing.is_managed() {
                super::admin::config::rewrite(server)?;
            }
            let failed = |error| CommandError::text(format!("ERR failed to restart the server: {error}"));
            return server.restart(key, delay).map_err(failed);
        }
        b"loadaof" if args.len() == 2 => {
            server.reload_aof().map_err(|error| CommandError::text(format!("ERR {error}")))?;
        }
        b"set-active-expire" if args.len() == 3 => server.storage.expiry.set_enabled(args.integer(2)? != 0),
        b"pause-cron" if args.len() == 3 => server.process.pause_cron(args.integer(2)? != 0),
        b"slotmigration" if args.len() == 4 && args.is(2, "prevent-pause") => {
            server.unmanaged.orders.stall_moves(args.integer(3)? != 0)
        }
        b"slotmigration" if args.len() == 4 && args.is(2, "prevent-failover") => {
            server.unmanaged.orders.keep_slots(args.integer(3)? != 0)
        }
        b"change-repl-id" if args.len() == 2 => server.log.fork(&mut server.random),
        b"log" if args.len() == 3 => crate::notice!("DEBUG LOG: {}", String::from_utf8_lossy(args.at(2))),
        b"error" if args.len() == 3 => {
            return Err(CommandError::text(String::from_utf8_lossy(args.at(2)).into_owned()));
        }
        b"populate" if (3..=5).contains(&args.len()) => populate(server, key, args)?,
        b"object" if args.len() == 3 => {
            let text = describe(server, key, args.at(2))?;
            server.reply(key).simple(text);
            return Ok(());
        }
        b"digest" if args.len() == 2 => {
            let digest = try_of_all(&server.keyspace, server.clock.unix_ms)?.to_string();
            server.reply(key).simple(&digest);
            return Ok(());
        }
        b"digest-value" => {
            let at =
                At { db: server.clients.get(key).map_or(0, |client| client.db), now: server.clock.unix_ms };
            let digest = |name: &&[u8]| {
                server
                    .keyspace
                    .peek_entry(at, name)
                    .map_or(Ok(Digest::default()), |entry| server.keyspace.with_resident(&entry, of_entry))
            };
            let digests: Vec<_> = args.from(2).iter().map(digest).collect::<Result<_, _>>()?;
            let mut reply = server.reply(key);
            reply.array(digests.len());
            digests.iter().for_each(|digest| reply.simple(digest.to_string()));
            return Ok(());
        }
        b"protocol" if args.len() == 3 => return protocol::reply(&mut server.reply(key), args.at(2)),
        b"set-disable-deny-scripts" if args.len() == 3 => {
            server.execution.scripting.allow_inspection(args.integer(2)? != 0)
        }
        b"help" => return help::reply(&mut server.reply(key), args.len(), help::DEBUG),
        _ => return Err(help::malformed("DEBUG", args.at(1))),
    }
    server.reply(key).ok();
    Ok(())
}

/// The overhead of a DUMP payload in bytes: type, format version and checksum.
const AROUND: usize = 1 + 2 + 8;

/// Describes a key's value, even if the key has expired but is still stored. The length is the serialized
/// length in an RDB snapshot.
fn describe(server: &Server, key: ClientKey, name: &[u8]) -> Result<String, CommandError> {
    let at = At { db: server.clients.get(key).map_or(0, |client| client.db), now: server.clock.unix_ms };
    let entry = server.keyspace.peek_entry(At { now: 0, ..at }, name).ok_or(CommandError::NoSuchKey)?;
    let (encoding, len) = server
        .keyspace
        .with_resident(&entry, |entry| (entry.value.encoding(), dump(entry.value).len() - AROUND))?;
    let idle = server.keyspace.known_idle_seconds(at, name).unwrap_or(0);
    Ok(format!(
        "Value at:0x0 refcount:1 encoding:{encoding} serializedlength:{len} lru:0 lru_seconds_idle:{idle}"
    ))
}

/// `RELOAD [MERGE] [NOFLUSH] [NOSAVE]`: writes the snapshot file, and loads the data from it.
fn reload(server: &mut Server, args: Args<'_>) -> CommandResult {
    const OPTIONS: [&str; 3] = ["merge", "noflush", "nosave"];
    if !(2..args.len()).all(|at| OPTIONS.iter().any(|option| args.is(at, option))) {
        return Err(CommandError::text(
            "ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.",
        ));
    }
    let [merge, noflush, nosave] = OPTIONS.map(|option| (2..args.len()).any(|at| args.is(at, option)));
    if server.storage.persistence.is_saving() {
        return Err(CommandError::text("ERR Background save already in progress"));
    }
    if !nosave {
        server.save_now().map_err(|error| CommandError::text(format!("ERR {error}")))?;
    }
    let loaded = if noflush { server.add_snapshot(merge) } else { server.reload() };
    loaded.map_err(|error| CommandError::text(format!("ERR Error trying to load the RDB dump: {error}")))
}

/// `POPULATE count [prefix] [size]`: creates string keys. Existing keys are left unchanged.
fn populate(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if (!server.may_originate() || server.replication.site.is_standby())
        && !server.replication.is_writable_replica(&server.routing, &server.tunables)
    {
        return Err(CommandError::text("READONLY You can't write against a read only replica."));
    }
    if server.keyspace.is_active() {
        return Err(CommandError::text("ERR DEBUG POPULATE is not available in an active-active cluster"));
    }
    let count = args.integer(2)?;
    let size = if args.len() > 4 { usize::try_from(args.integer(4)?).unwrap_or(0) } else { 0 };
    if size > server.settings.max_bulk {
        return Err(CommandError::text("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
    }
    let prefix = args.get(3).unwrap_or(b"key");
    let at = At { db: server.clients.get(key).map_or(0, |client| client.db), now: server.clock.unix_ms };
    for number in 0..count {
        let name = [prefix, format!(":{number}").as_bytes()].concat();
        if server.keyspace.find_entry(at, &name).is_some() {
            continue;
        }
        let mut value = format!("value:{number}").into_bytes();
        if size > 0 {
            value.resize(size, 0);
        }
        server.keyspace.set_str(at, &name, &value, Expire::Never);
        server.replicate(Cause::Client, at.db, &[b"SET", &name, &value]);
    }
    Ok(())
}
