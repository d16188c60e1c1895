//! Functions: FUNCTION, FCALL, FCALL_RO.

use std::time::Instant;

use kv_script::{Functions, Library, Policy};

use crate::command::glob::glob_match;
use crate::command::scripts::arguments;
use crate::command::{Args, CommandError, CommandResult, help};
use crate::persist::rdb::payload;
use crate::resp::Reply;
use crate::server::{ClientKey, Server, ServerHandler};

kv_data::commands! { ServerHandler, Scripting;
    "fcall" -3 [STALE MOVABLE_KEYS MAY_REPLICATE NOSCRIPT] => |server, key, args| fcall(server, key, args, false),
        keys: Numbered { count_at: 2, also: None } [Value(RW ACCESS UPDATE)], acl: [SCRIPTING], proxy: Script,
        summary: "Runs a function.", usage: "function numkeys [key...] [arg...]", since: "7.0.0",
        complexity: "Depends on the script.";
    "fcall_ro" -3 [READONLY STALE MOVABLE_KEYS NOSCRIPT] => |server, key, args| fcall(server, key, args, true),
        keys: Numbered { count_at: 2, also: None } [Value(RO ACCESS)], acl: [SCRIPTING], proxy: AtMaster,
        summary: "Like FCALL, but read-only.", usage: "function numkeys [key...] [arg...]", since: "7.0.0",
        complexity: "Depends on the script.";
    "function" -2 [STALE NOSCRIPT] => function, keys: None, acl: [], proxy: Forward,
        summary: "Manages function libraries.", usage: "", since: "7.0.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "function|delete" 3 [WRITE DELETES NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Masters(First), merge: Primary,
                summary: "Deletes a library.", usage: "library-name", since: "7.0.0",
                complexity: "O(N), where N is the number of scripts or functions.",
                tips: "request_policy:all_shards response_policy:all_succeeded";
            "function|dump" 2 [NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Forward,
                summary: "Serializes all libraries for FUNCTION RESTORE.", usage: "", since: "7.0.0",
                complexity: "O(N), where N is the length of the source code in bytes.";
            "function|flush" -2 [WRITE DELETES NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Masters(First), merge: Primary,
                summary: "Deletes all libraries.", usage: "[ASYNC | SYNC]", since: "7.0.0",
                complexity: "O(N), where N is the number of scripts or functions.",
                tips: "request_policy:all_shards response_policy:all_succeeded";
            "function|help" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "7.0.0", complexity: "O(1)";
            "function|kill" 2 [PLAIN NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Urgent(AnySuccess),
                summary: "Terminates the running function.", usage: "", since: "7.0.0", complexity: "O(1)",
                tips: "request_policy:all_shards response_policy:one_succeeded";
            "function|list" -2 [NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Forward,
                summary: "Describes the libraries.", usage: "[LIBRARYNAME library-name-pattern] [WITHCODE]",
                since: "7.0.0", complexity: "O(N), where N is the number of scripts or functions.", tips: "nondeterministic_output_order";
            "function|load" -3 [WRITE DENYOOM NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Masters(First),
                merge: Primary,
                summary: "Loads a function library.", usage: "[REPLACE] function-code", since: "7.0.0",
                complexity: "O(N), where N is the length of the source code in bytes.",
                tips: "request_policy:all_shards response_policy:all_succeeded";
            "function|restore" -3 [WRITE DENYOOM NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Masters(First),
                merge: Primary,
                summary: "Restores the libraries serialized by FUNCTION DUMP.",
                usage: "serialized-value [FLUSH | APPEND | REPLACE]", since: "7.0.0",
                complexity: "O(N), where N is the length of the source code in bytes.",
                tips: "request_policy:all_shards response_policy:all_succeeded";
            "function|stats" 2 [NOSCRIPT], keys: None, acl: [SCRIPTING], proxy: Masters(Info),
                summary: "Describes the running function and the engines.", usage: "", since: "7.0.0",
                complexity: "O(1)", tips: "nondeterministic_output request_policy:all_shards response_policy:special";
        };
}

fn fcall(server: &mut Server, key: ClientKey, args: Args<'_>, reads_only: bool) -> CommandResult {
    args.integer(2).map_err(|_| CommandError::text("ERR Bad number of keys provided"))?;
    let given = arguments(args)?;
    let function = server.functions.ready(args.at(1))?;
    server.run_script(key, &function, (args, given), reads_only)
}

fn function(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"load" | b"delete" | b"flush" | b"restore", _) => {
            if args.is(1, "load") || args.is(1, "restore") {
                args.from(2).iter().try_for_each(|source| kv_script::check_compilation(source))?;
            }
            match server.change_libraries(key, args)? {
                Some(name) => server.reply(key).bulk(name.as_bytes()),
                None => server.reply(key).ok(),
            }
            return Ok(());
        }
        (b"list", _) => {
            let filter = Filter::parse(args)?;
            let functions = std::mem::take(&mut server.functions);
            let found = || functions.libraries().filter(|(name, _)| filter.lets(name));
            let mut reply = server.reply(key);
            reply.array(found().count());
            found().for_each(|(name, library)| describe(&mut reply, name, library, filter.code));
            server.functions = functions;
        }
        (b"dump", 2) => {
            let texts = server.functions.texts();
            crate::memory::budget::check(2 * texts.iter().map(|text| text.len()).sum::<usize>(), 0)?;
            let payload = payload::dump_libraries(&texts);
            server.reply(key).bulk(&payload);
        }
        (b"stats", 2) => {
            let counts = (server.functions.libraries().len(), server.functions.len());
            let running = server.execution.interlude.running_function(&server.clients, key)?;
            let mut reply = server.reply(key);
            reply.map(2);
            reply.field("running_script").raw(&running);
            reply.field("engines").map(1);
            reply.field("LUA").map(2);
            reply.field("libraries_count").count(counts.0);
            reply.field("functions_count").count(counts.1);
        }
        (b"kill", 2) => {
            server.execution.interlude.kill_script(&mut server.clients, &server.tunables, key, true)?
        }
        (b"help", count) => help::reply(&mut server.reply(key), count, help::FUNCTION)?,
        _ => return Err(wrong(args)),
    }
    Ok(())
}

/// The error for an unknown subcommand or a wrong number of arguments.
fn wrong(args: Args<'_>) -> CommandError {
    let name = String::from_utf8_lossy(args.at(1)).to_lowercase();
    match name.as_str() {
        "flush" | "restore" if args.len() > 3 => help::malformed("FUNCTION", name.as_bytes()),
        "delete" | "dump" | "kill" | "load" | "restore" | "stats" => {
            CommandError::Arity(format!("function|{name}"))
        }
        _ => help::unknown(args),
    }
}

/// Runs FUNCTION LOAD, DELETE, FLUSH or RESTORE. `until` is the deadline for loading. Returns the name of the
/// loaded library, if any.
///
/// # Errors
/// Returns the command's error, leaving the libraries unchanged.
pub fn change(
    functions: &mut Functions,
    args: Args<'_>,
    until: Option<Instant>,
) -> Result<Option<String>, CommandError> {
    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"load", 3..) => {
            let (text, options) = args.from(2).split_last().ok_or(CommandError::Syntax)?;
            if let Some(other) = options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace")) {
                let other = other.escape_ascii();
                return Err(CommandError::text(format!("ERR Unknown option given: {other}")));
            }
            return functions.load((*text).into(), !options.is_empty(), until).map(Some);
        }
        (b"delete", 3) => functions.delete(args.at(2))?,
        (b"flush", 2..=3) => {
            if args.len() == 3 && !args.is(2, "SYNC") && !args.is(2, "ASYNC") {
                return Err(CommandError::text("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
            }
            *functions = Functions::default();
        }
        (b"restore", 3..=4) => {
            let policy = match args.at(3).to_ascii_lowercase().as_slice() {
                b"" | b"append" => Policy::Append,
                b"replace" => Policy::Replace,
                b"flush" => Policy::Flush,
                _ => {
                    let text =
                        "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
                    return Err(CommandError::text(text));
                }
            };
            let texts = payload::restore_libraries(args.at(2));
            let texts = texts.map_err(|error| CommandError::text(error.to_string()))?;
            functions.restore(&texts, policy, until)?;
        }
        _ => return Err(wrong(args)),
    }
    Ok(None)
}

/// The options of FUNCTION LIST.
#[derive(Default)]
struct Filter<'a> {
    name: Option<&'a [u8]>,
    code: bool,
}

impl<'a> Filter<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let (mut filter, mut index) = (Self::default(), 2);
        while index < args.len() {
            if args.is(index, "WITHCODE") && !filter.code {
                filter.code = true;
            } else if args.is(index, "LIBRARYNAME") && filter.name.is_none() {
                index += 1;
                if index == args.len() {
                    return Err(CommandError::text("ERR library name argument was not given"));
                }
                filter.name = Some(args.at(index));
            } else {
                let word = args.at(index).escape_ascii();
                return Err(CommandError::text(format!("ERR Unknown argument {word}")));
            }
            index += 1;
        }
        Ok(filter)
    }

    fn lets(&self, name: &str) -> bool {
        self.name.is_none_or(|pattern| glob_match(pattern, name.as_bytes()))
    }
}

fn describe(reply: &mut Reply<'_>, name: &str, library: &Library, code: bool) {
    reply.map(3 + usize::from(code));
    reply.field("library_name").bulk(name.as_bytes());
    reply.field("engine").bulk(b"LUA");
    reply.field("functions").array(library.functions.len());
    for function in &library.functions {
        reply.map(3);
        reply.field("name").bulk(function.name.as_bytes());
        reply.field("description").bulk_or_nil(function.description.as_deref());
        reply.field("flags").set(function.flags.names().count());
        function.flags.names().for_each(|flag| reply.simple(flag));
    }
    if code {
        reply.field("library_code").bulk(&library.text);
    }
}
