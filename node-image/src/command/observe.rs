//! Diagnostic commands: SLOWLOG, COMMANDLOG, LATENCY, MONITOR, MEMORY, MODULE.

mod latency;
mod memory;

use kv_data::types::json;

use super::{Args, CommandError, CommandResult, help};
use crate::resp::Reply;
use crate::server::counters::Counters;
use crate::server::{ClientKey, Excess, Server, ServerHandler};

kv_data::commands! { ServerHandler, Server;
    "slowlog" -2 [ADMIN LOADING STALE PLAIN] => slowlog, keys: None, acl: [], proxy: Forward,
        summary: "Inspects or clears the slow log.", usage: "", since: "2.2.12",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "slowlog|get" -2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns the most recent slow commands.", usage: "[count]", since: "2.2.12",
                complexity: "O(N), where N is the number of log entries.", tips: "request_policy:all_nodes nondeterministic_output",
                history: ["4.0.0" "Entries include the client's address and name."];
            "slowlog|help" 2 [LOADING STALE PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "6.2.0", complexity: "O(1)";
            "slowlog|len" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Sum),
                summary: "Returns the length of the slow log.", usage: "", since: "2.2.12", complexity: "O(1)",
                tips: "request_policy:all_nodes response_policy:agg_sum nondeterministic_output";
            "slowlog|reset" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(First),
                summary: "Clears the slow log.", usage: "", since: "2.2.12", complexity: "O(N), where N is the number of log entries.",
                tips: "request_policy:all_nodes response_policy:all_succeeded";
        };
    "commandlog" -2 [ADMIN LOADING STALE PLAIN] => commandlog, keys: None, acl: [], proxy: Forward,
        summary: "Inspects or clears the logs of slow commands, large requests and large replies.", usage: "", since: "8.1.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "commandlog|get" 4 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns the latest entries in a log.", usage: "count <SLOW | LARGE-REQUEST | LARGE-REPLY>",
                since: "8.1.0", complexity: "O(N), where N is the number of log entries.",
                tips: "request_policy:all_nodes nondeterministic_output";
            "commandlog|help" 2 [LOADING STALE PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "8.1.0", complexity: "O(1)";
            "commandlog|len" 3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Sum),
                summary: "Returns how many commands are in a log.", usage: "<SLOW | LARGE-REQUEST | LARGE-REPLY>",
                since: "8.1.0", complexity: "O(1)",
                tips: "request_policy:all_nodes response_policy:agg_sum nondeterministic_output";
            "commandlog|reset" 3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(First),
                summary: "Clears a log.", usage: "<SLOW | LARGE-REQUEST | LARGE-REPLY>", since: "8.1.0",
                complexity: "O(N), where N is the number of log entries.",
                tips: "request_policy:all_nodes response_policy:all_succeeded";
        };
    "latency" -2 [ADMIN LOADING STALE PLAIN] => latency::latency, keys: None, acl: [], proxy: Forward,
        summary: "Inspects latency measurements.", usage: "", since: "2.8.13",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "latency|doctor" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Analyzes recent latency spikes.", usage: "", since: "2.8.13",
                complexity: "O(N), where N is the number of event types.",
                tips: "nondeterministic_output request_policy:all_nodes response_policy:special";
            "latency|graph" 3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Draws a graph of an event's recent latency.", usage: "event", since: "2.8.13",
                complexity: "O(N), where N is the number of event types.",
                tips: "nondeterministic_output request_policy:all_nodes response_policy:special";
            "latency|help" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "2.8.13", complexity: "O(1)";
            "latency|histogram" -2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns a latency histogram for each command.", usage: "[command...]", since: "7.0.0",
                complexity: "O(N), where N is the number of commands.",
                tips: "nondeterministic_output request_policy:all_nodes response_policy:special";
            "latency|history" 3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns the time and duration of an event's latency spikes.", usage: "event", since: "2.8.13",
                complexity: "O(N), where N is the number of event types.",
                tips: "nondeterministic_output request_policy:all_nodes response_policy:special";
            "latency|latest" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns each event's most recent latency spike.", usage: "", since: "2.8.13",
                complexity: "O(N), where N is the number of event types.",
                tips: "nondeterministic_output request_policy:all_nodes response_policy:special";
            "latency|reset" -2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Sum),
                summary: "Discards the recorded latency samples.", usage: "[event...]", since: "2.8.13",
                complexity: "O(N), where N is the number of event types.", tips: "request_policy:all_nodes response_policy:agg_sum";
        };
    "monitor" 1 [ADMIN LOADING STALE NO_MULTI PLAIN] => monitor, keys: None, acl: [], proxy: Local(Monitor),
        summary: "Streams commands to this connection as the node runs them.", usage: "", since: "1.0.0",
        complexity: "O(1)";
    "memory" -2 [READONLY] => memory::memory, keys: SECOND, acl: [], proxy: AtMaster,
        summary: "Inspects memory usage.", usage: "", since: "4.0.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "memory|doctor" 2 [PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Reports anything unusual about memory usage.", usage: "", since: "4.0.0",
                complexity: "O(N), where N is the number of connections.",
                tips: "nondeterministic_output request_policy:all_shards response_policy:special";
            "memory|help" 2 [LOADING STALE PLAIN], keys: None, acl: [], proxy: AtMaster,
                summary: "Lists the subcommands.", usage: "", since: "4.0.0", complexity: "O(1)";
            "memory|malloc-stats" 2 [LOADING PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns allocator statistics.", usage: "", since: "4.0.0",
                complexity: "Depends on the system allocator.",
                tips: "nondeterministic_output request_policy:all_shards response_policy:special";
            "memory|purge" 2 [LOADING PLAIN], keys: None, acl: [], proxy: Masters(First),
                summary: "Releases unused memory to the operating system.", usage: "", since: "4.0.0",
                complexity: "Depends on the system allocator.",
                tips: "request_policy:all_shards response_policy:all_succeeded";
            "memory|stats" 2 [PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns a breakdown of memory usage.", usage: "", since: "4.0.0",
                complexity: "O(N), where N is the number of connections.",
                tips: "nondeterministic_output request_policy:all_shards response_policy:special";
            "memory|usage" -3 [READONLY], keys: SECOND [Metadata(RO)], acl: [], proxy: AtMaster,
                summary: "Estimates how much memory a key uses.", usage: "key [SAMPLES count]", since: "4.0.0",
                complexity: "O(1), plus the time to inspect the samples.";
        };
    "module" -2 [ADMIN LOADING STALE PLAIN] => module, keys: None, acl: [], proxy: Forward,
        summary: "Inspects modules.", usage: "", since: "4.0.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "module|help" 2 [LOADING STALE PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "5.0.0", complexity: "O(1)";
            "module|list" 2 [ADMIN PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Returns the modules whose commands are built in.", usage: "", since: "4.0.0", complexity: "O(1)",
                tips: "nondeterministic_output_order";
            "module|load" -3 [ADMIN PLAIN], keys: None, acl: [], proxy: Refuse(OneNode),
                summary: "Always fails, because modules are not supported.", usage: "path [arg...]", since: "4.0.0", complexity: "O(1)";
            "module|loadex" -3 [ADMIN PLAIN], keys: None, acl: [], proxy: Refuse(OneNode),
                summary: "Always fails, because modules are not supported.", usage: "path [CONFIG name value]... [ARGS args...]",
                since: "7.0.0", complexity: "O(1)";
            "module|unload" 3 [ADMIN PLAIN], keys: None, acl: [], proxy: Refuse(OneNode),
                summary: "Always fails, because modules are not supported.", usage: "name", since: "4.0.0", complexity: "O(1)";
        };
}

/// How many entries SLOWLOG GET shows by default.
const SHOWN: usize = 10;

fn slowlog(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"get" if args.len() <= 3 => {
            let count = if args.len() == 3 { entries(args)? } else { SHOWN };
            reply_entries(
                &mut server.clients.reply(&server.tunables, key),
                &mut server.counters,
                Excess::Time,
                count,
            );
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
        b"get" => return Err(help::malformed("SLOWLOG", b"get")),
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
            reply_entries(
                &mut server.clients.reply(&server.tunables, key),
                &mut server.counters,
                excess?,
                count,
            );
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
fn reply_entries(reply: &mut Reply<'_>, counters: &mut Counters, excess: Excess, count: usize) {
    let entries = counters.log_mut(excess).latest(count);
    reply.array(entries.len());
    for entry in &entries {
        reply.array(6);
        for number in [entry.id, entry.unix_seconds, entry.amount] {
            reply.unsigned(number);
        }
        reply.strings(&entry.args);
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
    server.counters.add_monitor(&mut server.clients, key);
    Ok(())
}

/// Clients use MODULE LIST to detect JSON support. No module can be loaded.
fn module(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"list" => {
            let mut reply = server.reply(key);
            reply.array(1);
            reply.map(4);
            reply.field("name").bulk(json::MODULE_NAME.as_bytes());
            reply.field("ver").integer(json::MODULE_VERSION);
            reply.field("path").bulk(b"");
            reply.field("args").array(0);
        }
        b"load" | b"loadex" | b"unload" => {
            return Err(CommandError::text("ERR modules are not supported: kv-node cannot load any"));
        }
        b"help" => help::reply(&mut server.reply(key), args.len(), help::MODULE)?,
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}
