//! Commands that show what a node does and holds: SLOWLOG, COMMANDLOG, LATENCY, MONITOR, MEMORY, MODULE.

mod latency;
mod memory;

use super::{Args, CommandError, CommandResult, Flags, Group, KeySpec, help};
use crate::server::{ClientKey, Excess, Server, ServerCommand, row};

/// The part of the command table that is about observing the server.
pub const COMMANDS: &[ServerCommand] = &[
    row(
        Group::Server,
        "slowlog",
        -2,
        Flags::ADMIN.union(Flags::LOADING).union(Flags::STALE).union(Flags::PLAIN),
        "2.2.12",
        "A container for slow log commands.",
        slowlog,
    ),
    row(
        Group::Server,
        "commandlog",
        -2,
        Flags::ADMIN.union(Flags::LOADING).union(Flags::STALE).union(Flags::PLAIN),
        "8.1.0",
        "A container for the logs of slow and of large commands.",
        commandlog,
    ),
    row(
        Group::Server,
        "latency",
        -2,
        Flags::ADMIN.union(Flags::LOADING).union(Flags::STALE).union(Flags::PLAIN),
        "2.8.13",
        "A container for latency diagnostics commands.",
        latency::latency,
    ),
    row(
        Group::Server,
        "monitor",
        1,
        Flags::ADMIN.union(Flags::LOADING).union(Flags::STALE).union(Flags::PLAIN).union(Flags::NO_MULTI),
        "1.0.0",
        "Listens for all requests received by the server in real-time.",
        monitor,
    ),
    row(
        Group::Server,
        "memory",
        -2,
        Flags::READONLY,
        "4.0.0",
        "A container for commands about memory.",
        memory::memory,
    )
    .with_keys(KeySpec::Range { first: 2, last: 2, step: 1 }),
    row(
        Group::Server,
        "module",
        -2,
        Flags::ADMIN.union(Flags::LOADING).union(Flags::STALE).union(Flags::PLAIN),
        "4.0.0",
        "A container for module commands.",
        module,
    ),
];

/// How many entries SLOWLOG GET shows by default.
const SHOWN: usize = 10;

fn slowlog(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"get" if args.len() <= 3 => {
            let count = if args.len() == 3 { entries(args)? } else { SHOWN };
            reply_entries(server, key, Excess::Time, count);
        }
        b"len" if args.len() == 2 => {
            let count = server.counters.log_mut(Excess::Time).entries.len();
            server.reply(key).count(count);
        }
        b"reset" if args.len() == 2 => {
            server.counters.log_mut(Excess::Time).entries.clear();
            server.reply(key).ok();
        }
        b"help" => help::reply(&mut server.reply(key), args.len(), help::SLOWLOG)?,
        name @ (b"len" | b"reset") => {
            return Err(CommandError::Arity(format!("slowlog|{}", String::from_utf8_lossy(name))));
        }
        b"get" => {
            return Err(CommandError::text(
                "ERR unknown subcommand or wrong number of arguments for 'get'. Try SLOWLOG HELP.",
            ));
        }
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}

fn commandlog(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let excess = match args.at(args.len() - 1).to_ascii_lowercase().as_slice() {
        b"slow" => Ok(Excess::Time),
        b"large-request" => Ok(Excess::Request),
        b"large-reply" => Ok(Excess::Reply),
        _ => Err(CommandError::text(
            "ERR type should be one of the following: slow, large-request, large-reply",
        )),
    };
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"get" => {
            let count = entries(args)?;
            reply_entries(server, key, excess?, count);
        }
        b"len" => {
            let count = server.counters.log_mut(excess?).entries.len();
            server.reply(key).count(count);
        }
        b"reset" => {
            server.counters.log_mut(excess?).entries.clear();
            server.reply(key).ok();
        }
        b"help" => help::reply(&mut server.reply(key), args.len(), help::COMMANDLOG)?,
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}

/// Replies with the latest `count` entries of a log.
fn reply_entries(server: &mut Server, key: ClientKey, excess: Excess, count: usize) {
    let entries = server.counters.log_mut(excess).latest(count);
    let mut reply = server.reply(key);
    reply.array(entries.len());
    for entry in &entries {
        reply.array(6);
        for number in [entry.id, entry.unix_seconds, entry.amount] {
            reply.integer(i64::try_from(number).unwrap_or(i64::MAX));
        }
        reply.array(entry.args.len());
        entry.args.iter().for_each(|arg| reply.bulk(arg));
        reply.bulk(entry.address.as_bytes());
        reply.bulk(entry.name.as_bytes());
    }
}

/// The requested number of entries; -1 means all.
fn entries(args: Args<'_>) -> Result<usize, CommandError> {
    let count = args.integer(2).ok().filter(|count| *count >= -1);
    let count = count.ok_or(CommandError::text("ERR count should be greater than or equal to -1"))?;
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

fn monitor(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    server.reply(key).ok();
    server.monitor(key);
    Ok(())
}

/// MODULE: some clients and tools ask for modules. There are none, and none can be loaded.
fn module(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"list" => server.reply(key).array(0),
        b"load" | b"loadex" | b"unload" => {
            return Err(CommandError::text("ERR modules are not supported: kv-node cannot load any"));
        }
        b"help" => help::reply(&mut server.reply(key), args.len(), help::MODULE)?,
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}
