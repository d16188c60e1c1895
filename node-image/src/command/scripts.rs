//! Scripts: EVAL, EVALSHA, EVAL_RO, EVALSHA_RO, SCRIPT.

pub(super) use kv_script::Given;
use kv_script::{Digest, unknown};

use crate::command::{Args, CommandError, CommandResult, help};
use crate::server::{ClientKey, Server, ServerHandler};

kv_data::commands! { ServerHandler, Scripting;
    // Neither `WRITE` nor `READONLY`, because a script's effects are unknown until it runs.
    "eval" -3 [STALE MOVABLE_KEYS MAY_REPLICATE PLAIN NOSCRIPT] => |server, key, args| eval(server, key, args, false),
        keys: Numbered { count_at: 2, also: None } [Value(RW ACCESS UPDATE)], acl: [SCRIPTING], proxy: Script,
        summary: "Runs the specified Lua script.", usage: "script numkeys [key...] [arg...]", since: "2.6.0",
        complexity: "Depends on the script.";
    "evalsha" -3 [STALE MOVABLE_KEYS MAY_REPLICATE PLAIN NOSCRIPT] => |server, key, args| evalsha(server, key, args, false),
        keys: Numbered { count_at: 2, also: None } [Value(RW ACCESS UPDATE)], acl: [SCRIPTING], proxy: Script,
        summary: "Runs a cached script, identified by its SHA1 digest.", usage: "sha1 numkeys [key...] [arg...]",
        since: "2.6.0", complexity: "Depends on the script.";
    "eval_ro" -3 [READONLY STALE MOVABLE_KEYS PLAIN NOSCRIPT] => |server, key, args| eval(server, key, args, true),
        keys: Numbered { count_at: 2, also: None } [Value(RO ACCESS)], acl: [SCRIPTING], proxy: AtMaster,
        summary: "Like EVAL, but read-only.", usage: "script numkeys [key...] [arg...]",
        since: "7.0.0", complexity: "Depends on the script.";
    "evalsha_ro" -3 [READONLY STALE MOVABLE_KEYS PLAIN NOSCRIPT] => |server, key, args| evalsha(server, key, args, true),
        keys: Numbered { count_at: 2, also: None } [Value(RO ACCESS)], acl: [SCRIPTING], proxy: AtMaster,
        summary: "Like EVALSHA, but read-only.", usage: "sha1 numkeys [key...] [arg...]",
        since: "7.0.0", complexity: "Depends on the script.";
    "script" -2 [STALE PLAIN NOSCRIPT] => script, keys: None, acl: [], proxy: Forward,
        summary: "Manages cached and running scripts.", usage: "", since: "2.6.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "script|debug" 3 [PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Refuse(OneNode),
                summary: "Accepts only NO, because script debugging is not supported.", usage: "<YES | SYNC | NO>", since: "3.2.0",
                complexity: "O(1)";
            "script|exists" -3 [STALE PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Masters(And),
                summary: "Returns whether each script is cached.", usage: "sha1...", since: "2.6.0",
                complexity: "O(N), where N is the number of arguments.", tips: "request_policy:all_shards response_policy:agg_logical_and";
            "script|flush" -2 [STALE PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Masters(First),
                summary: "Clears the script cache.", usage: "[ASYNC | SYNC]", since: "2.6.0",
                complexity: "O(N), where N is the number of scripts or functions.",
                tips: "request_policy:all_nodes response_policy:all_succeeded",
                history: ["6.2.0" "New options: ASYNC and SYNC."];
            "script|help" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "5.0.0", complexity: "O(1)";
            "script|kill" 2 [PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Urgent(AnySuccess),
                summary: "Terminates the running script.", usage: "", since: "2.6.0", complexity: "O(1)",
                tips: "request_policy:all_shards response_policy:one_succeeded";
            "script|load" 3 [STALE PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Masters(First),
                summary: "Caches a script for EVALSHA.", usage: "script", since: "2.6.0",
                complexity: "O(N), where N is the length of the source code in bytes.",
                tips: "request_policy:all_nodes response_policy:all_succeeded";
            "script|show" 3 [STALE PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: AtMaster,
                summary: "Returns the source of a cached script.", usage: "sha1", since: "8.0.0",
                complexity: "O(N), where N is the length of the source code in bytes.";
        };
}

fn eval(server: &mut Server, key: ClientKey, args: Args<'_>, reads_only: bool) -> CommandResult {
    let given = arguments(args)?;
    let scripts = server.execution.scripts_mut()?;
    let script = scripts.load(args.at(1), false).and_then(|digest| scripts.ready(&digest));
    server.stats.evicted_scripts += scripts.take_evicted();
    server.run_script(key, &script?, (args, given), reads_only)
}

fn evalsha(server: &mut Server, key: ClientKey, args: Args<'_>, reads_only: bool) -> CommandResult {
    let given = arguments(args)?;
    let script = server.execution.scripts_mut()?.ready(&Digest::parse(args.at(1)).ok_or_else(unknown)?)?;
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
            let digest = server.execution.scripts_mut()?.load(args.at(2), true)?;
            server.reply(key).bulk(digest.to_string().as_bytes());
        }
        (b"load", _) => return arity("load"),
        (b"show", _) => {
            let scripts = server.execution.scripts_mut()?;
            let text = Digest::parse(args.at(2))
                .and_then(|digest| scripts.text(&digest))
                .ok_or_else(unknown)?
                .to_vec();
            server.reply(key).bulk(&text);
        }
        (b"exists", 3..) => {
            let scripts = server.execution.scripts_mut()?;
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
            server.execution.forget_scripts();
            server.reply(key).ok();
        }
        (b"flush", _) => return arity("flush"),
        (b"kill", 2) => {
            server.execution.interlude.kill_script(&mut server.clients, &server.tunables, key, false)?
        }
        (b"kill", _) => return arity("kill"),
        (b"debug", 3) if args.is(2, "no") => server.reply(key).ok(),
        (b"debug", _) => return Err(CommandError::text("ERR script debugging is not supported")),
        (b"help", count) => help::reply(&mut server.reply(key), count, help::SCRIPT)?,
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}
