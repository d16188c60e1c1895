//! Server commands: CONFIG, INFO, COMMAND, SHUTDOWN, SAVE, BGSAVE, BGREWRITEAOF, LASTSAVE, TIME, LOLWUT.

mod art;
pub(super) mod config;
mod values;

use std::fmt::Write as _;

pub(crate) use config::set_directives;

use super::{Args, CommandError, CommandResult, Flags, Group, info, introspect};
use crate::server::persistence::Bgsave;
use crate::server::{ClientKey, Server, ServerCommand, row};

/// The flags of commands that may not run in a transaction. A transaction's changes go to the append-only file as one
/// piece. In the middle of it no such file may begin, and no snapshot may be made.
const ALONE: Flags = Flags::ADMIN.union(Flags::NO_MULTI).union(Flags::PLAIN);
/// The flags of commands that begin such work only after the transaction.
const LATER: Flags = ALONE.difference(Flags::NO_MULTI);
const ADMIN: Flags = ALONE.union(Flags::LOADING).union(Flags::STALE);
const OPEN: Flags = Flags::LOADING.union(Flags::STALE).union(Flags::PLAIN);

/// The part of the command table that is about the server.
pub const COMMANDS: &[ServerCommand] = &[
    row(
        Group::Server,
        "config",
        -2,
        ADMIN.difference(Flags::NO_MULTI),
        "2.0.0",
        "A container for server configuration commands.",
        config::config,
    ),
    row(
        Group::Server,
        "info",
        -1,
        OPEN,
        "1.0.0",
        "Returns information and statistics about the server.",
        info::info,
    ),
    row(
        Group::Server,
        "command",
        -1,
        OPEN,
        "2.8.13",
        "Returns detailed information about all commands.",
        introspect::command,
    ),
    row(
        Group::Server,
        "shutdown",
        -1,
        ADMIN,
        "1.0.0",
        "Synchronously saves the database(s) to disk and shuts down the Redis server.",
        shutdown,
    ),
    row(Group::Server, "save", 1, ALONE, "1.0.0", "Synchronously saves the database(s) to disk.", save),
    row(Group::Server, "bgsave", -1, LATER, "1.0.0", "Asynchronously saves the database(s) to disk.", bgsave),
    row(
        Group::Server,
        "bgrewriteaof",
        1,
        LATER,
        "1.0.0",
        "Asynchronously rewrites the append-only file to disk.",
        bgrewriteaof,
    ),
    row(
        Group::Server,
        "lastsave",
        1,
        OPEN.union(Flags::FAST),
        "1.0.0",
        "Returns the Unix timestamp of the last successful save to disk.",
        lastsave,
    ),
    row(Group::Server, "time", 1, OPEN.union(Flags::FAST), "2.6.0", "Returns the server time.", time),
    row(
        Group::Server,
        "lolwut",
        -1,
        Flags::READONLY.union(Flags::FAST).union(Flags::PLAIN),
        "5.0.0",
        "Returns a picture and the version.",
        art::lolwut,
    ),
];

/// The reply to SHUTDOWN if the process does not end.
pub(crate) const NO_SHUTDOWN: &str = "ERR Errors trying to SHUTDOWN. Check logs.";

fn shutdown(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let (mut save, mut force, mut now, mut safe, mut abort) = (None, false, false, false, false);
    let mut fails_over = false;
    for index in 1..args.len() {
        match args.at(index).to_ascii_lowercase().as_slice() {
            b"failover" => fails_over = true,
            b"save" => save = Some(true),
            b"nosave" => save = Some(false),
            b"now" => now = true,
            b"force" => force = true,
            b"safe" => safe = true,
            b"abort" if args.len() == 2 => abort = true,
            _ => return Err(CommandError::Syntax),
        }
    }
    if abort {
        if !server.abort_ending() {
            return Err(CommandError::text("ERR No shutdown in progress."));
        }
        server.reply(key).ok();
        return Ok(());
    }
    crate::notice!("User requested shutdown...");
    if safe && !force && server.is_unsafe_to_end() {
        return Err(CommandError::text(NO_SHUTDOWN));
    }
    let leaves = !now && !force && (server.is_ending() || server.leave(save));
    if leaves || (fails_over && server.await_successor(save, force)) {
        server.await_end(key);
        return Ok(());
    }
    if server.may_drain() && !now {
        if server.drain(save).is_err() && !force {
            server.abort_ending();
            return Err(CommandError::text(NO_SHUTDOWN));
        }
        server.await_end(key);
        return Ok(());
    }
    if server.save_at_the_end(save).is_err() && !force {
        return Err(CommandError::text(NO_SHUTDOWN));
    }
    server.end_now();
    Ok(())
}

fn save(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    if server.is_saving() {
        return Err(CommandError::text(IN_PROGRESS));
    }
    server.save_now().map_err(|error| CommandError::text(format!("ERR {error}")))?;
    server.reply(key).ok();
    Ok(())
}

const IN_PROGRESS: &str = "ERR Background save already in progress";

/// `BGSAVE [SCHEDULE | CANCEL]`
fn bgsave(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let scheduled = args.len() == 2 && args.is(1, "schedule");
    if args.len() == 2 && args.is(1, "cancel") {
        const NOTHING: &str = "ERR Background saving is currently not in progress or scheduled";
        let cancelled = server.cancel_bgsave().ok_or(CommandError::text(NOTHING))?;
        server.reply(key).simple(cancelled);
        return Ok(());
    }
    if args.len() > 2 || (args.len() == 2 && !scheduled) {
        return Err(CommandError::Syntax);
    }
    let waits = server.is_executing(key) && !server.is_saving();
    let outcome = if waits { Ok(Bgsave::Busy) } else { server.start_bgsave() };
    match outcome.map_err(|error| CommandError::text(format!("ERR {error}")))? {
        Bgsave::Started => server.reply(key).simple("Background saving started"),
        Bgsave::Running => return Err(CommandError::text(IN_PROGRESS)),
        Bgsave::Busy if scheduled || waits => {
            server.schedule_bgsave();
            server.reply(key).simple("Background saving scheduled");
        }
        Bgsave::Busy => {
            return Err(CommandError::text(
                "ERR Another child process is active (AOF?): can't BGSAVE right now. Use BGSAVE SCHEDULE in order to \
                 schedule a BGSAVE whenever possible.",
            ));
        }
    }
    Ok(())
}

fn bgrewriteaof(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    if server.is_rewriting() {
        return Err(CommandError::text("ERR Background append only file rewriting already in progress"));
    }
    let begun = if server.is_executing(key) {
        server.log.file_mut().schedule_rewrite();
        false
    } else {
        server.ask_for_rewrite().map_err(|error| CommandError::text(format!("ERR {error}")))?
    };
    let how = if begun { "started" } else { "scheduled" };
    server.reply(key).simple(format!("Background append only file rewriting {how}"));
    Ok(())
}

fn lastsave(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    let seconds = server.last_save_unix();
    server.reply(key).integer(i64::try_from(seconds).unwrap_or(i64::MAX));
    Ok(())
}

fn time(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    let now = server.time_for(key);
    let mut reply = server.reply(key);
    reply.array(2);
    for number in [now.as_secs(), u64::from(now.subsec_micros())] {
        let mut text = String::new();
        let _ = write!(text, "{number}");
        reply.bulk(text.as_bytes());
    }
    Ok(())
}
