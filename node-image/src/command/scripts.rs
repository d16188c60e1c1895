//! Scripts: EVAL, EVALSHA, EVAL_RO, EVALSHA_RO, SCRIPT.

use super::{Args, CommandError, CommandResult, CommandSpec, Flags, Group, Handler, KeySpec, help};
pub(super) use crate::script::Given;
use crate::script::{Digest, unknown};
use crate::server::{ClientKey, Server, ServerCommand, row};

pub(super) const KEYS: KeySpec = KeySpec::Numbered { count_at: 2, also: None };

/// What a script does is not known before it runs.
pub(super) const RUN: Flags = Flags::MAY_REPLICATE.union(Flags::MOVABLE_KEYS).union(Flags::STALE);
pub(super) const READ: Flags = Flags::READONLY.union(Flags::MOVABLE_KEYS).union(Flags::STALE);

/// The part of the command table that is about scripts.
pub const COMMANDS: &[ServerCommand] = &[
    row(
        Group::Scripting,
        "eval",
        -3,
        RUN.union(Flags::PLAIN),
        "2.6.0",
        "Executes a server-side Lua script.",
        |server, key, args| eval(server, key, args, false),
    )
    .with_keys(KEYS),
    row(
        Group::Scripting,
        "evalsha",
        -3,
        RUN.union(Flags::PLAIN),
        "2.6.0",
        "Executes a server-side Lua script by SHA1 digest.",
        |server, key, args| evalsha(server, key, args, false),
    )
    .with_keys(KEYS),
    row(
        Group::Scripting,
        "eval_ro",
        -3,
        READ.union(Flags::PLAIN),
        "7.0.0",
        "Executes a read-only server-side Lua script.",
        |server, key, args| eval(server, key, args, true),
    )
    .with_keys(KEYS),
    row(
        Group::Scripting,
        "evalsha_ro",
        -3,
        READ.union(Flags::PLAIN),
        "7.0.0",
        "Executes a read-only server-side Lua script by SHA1 digest.",
        |server, key, args| evalsha(server, key, args, true),
    )
    .with_keys(KEYS),
    row(
        Group::Scripting,
        "script",
        -2,
        Flags::STALE.union(Flags::PLAIN),
        "2.6.0",
        "A container for Lua scripts management commands.",
        script,
    ),
];

/// Commands that Redis refuses in scripts, because they concern the connection or the server. Blocking commands are
/// allowed, but do not wait.
const OUTSIDE: [&str; 36] = [
    "acl",
    "auth",
    "bgrewriteaof",
    "bgsave",
    "client",
    "config",
    "debug",
    "discard",
    "eval",
    "eval_ro",
    "evalsha",
    "evalsha_ro",
    "exec",
    "failover",
    "fcall",
    "fcall_ro",
    "function",
    "hello",
    "latency",
    "monitor",
    "multi",
    "psubscribe",
    "punsubscribe",
    "quit",
    "replconf",
    "reset",
    "role",
    "save",
    "script",
    "shutdown",
    "ssubscribe",
    "subscribe",
    "sunsubscribe",
    "unsubscribe",
    "unwatch",
    "watch",
];

/// Whether a script may run a command.
#[must_use]
pub fn may_run_in_scripts(spec: &CommandSpec) -> bool {
    let is_inside = || matches!(spec.handler, Handler::Data(_)) || !OUTSIDE.contains(&spec.name);
    !spec.flags.intersects(Flags::ADMIN.union(Flags::NO_MULTI)) && is_inside()
}

fn eval(server: &mut Server, key: ClientKey, args: Args<'_>, reads_only: bool) -> CommandResult {
    let given = arguments(args)?;
    let scripts = server.scripts()?;
    let script = scripts.load(args.at(1), false).and_then(|digest| scripts.ready(&digest));
    server.stats.evicted_scripts += scripts.take_evicted();
    server.run_script(key, &script?, (args, given), reads_only)
}

fn evalsha(server: &mut Server, key: ClientKey, args: Args<'_>, reads_only: bool) -> CommandResult {
    let given = arguments(args)?;
    let script = server.scripts()?.ready(&Digest::parse(args.at(1)).ok_or_else(unknown)?)?;
    server.run_script(key, &script, (args, given), reads_only)
}

pub(super) fn arguments<'a>(args: Args<'a>) -> Result<Given<'a>, CommandError> {
    let count = args.integer(2)?;
    let count =
        usize::try_from(count).map_err(|_| CommandError::text("ERR Number of keys can't be negative"))?;
    let too_many = || CommandError::text("ERR Number of keys can't be greater than number of args");
    args.from(3).split_at_checked(count).ok_or_else(too_many)
}

fn script(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let arity = |name: &str| Err(CommandError::Arity(format!("script|{name}")));
    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"load", 3) => {
            let digest = server.scripts()?.load(args.at(2), true)?;
            server.reply(key).bulk(digest.to_string().as_bytes());
        }
        (b"load", _) => return arity("load"),
        (b"show", _) => {
            let scripts = server.scripts()?;
            let text = Digest::parse(args.at(2))
                .and_then(|digest| scripts.text(&digest))
                .ok_or_else(unknown)?
                .to_vec();
            server.reply(key).bulk(&text);
        }
        (b"exists", 3..) => {
            let scripts = server.scripts()?;
            let known = |text: &&[u8]| Digest::parse(text).is_some_and(|digest| scripts.knows(&digest));
            let known: Vec<bool> = args.from(2).iter().map(known).collect();
            let mut reply = server.reply(key);
            reply.array(known.len());
            known.into_iter().for_each(|known| reply.one_or_zero(known));
        }
        (b"exists", _) => return arity("exists"),
        (b"flush", 2..=3) => {
            if args.len() == 3 && !args.is(2, "SYNC") && !args.is(2, "ASYNC") {
                return Err(CommandError::text("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            server.forget_scripts();
            server.reply(key).ok();
        }
        (b"flush", _) => return arity("flush"),
        (b"kill", 2) => server.kill_script(key, false)?,
        (b"kill", _) => return arity("kill"),
        (b"debug", 3) if args.is(2, "no") => server.reply(key).ok(),
        (b"debug", _) => return Err(CommandError::text("ERR there is no debugger for scripts here")),
        (b"help", count) => help::reply(&mut server.reply(key), count, help::SCRIPT)?,
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}
