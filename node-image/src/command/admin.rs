//! Server commands: CONFIG, INFO, COMMAND, SHUTDOWN, SAVE, BGSAVE, BGREWRITEAOF, LASTSAVE, TIME, LOLWUT.

mod art;
pub(super) mod config;
pub(crate) mod shared;
mod values;

pub(crate) use config::set_directives;

use super::{Args, CommandError, CommandResult, info, introspect};
use crate::server::persistence::Bgsave;
use crate::server::{ClientKey, NO_SHUTDOWN, Server, ServerHandler};

kv_data::commands! { ServerHandler, Server;
    "config" -2 [ADMIN LOADING STALE PLAIN] => config::config, keys: None, acl: [], proxy: Forward,
        summary: "Reads and changes configuration directives.", usage: "", since: "2.0.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "config|get" -3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns configuration directives and their values.", usage: "parameter...", since: "2.0.0",
                complexity: "O(N), where N is the number of configuration directives.",
                history: ["7.0.0" "Accepts multiple directives."];
            "config|help" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "5.0.0", complexity: "O(1)";
            "config|resetstat" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Nodes,
                summary: "Resets the statistics that INFO reports.", usage: "", since: "2.0.0",
                complexity: "O(N), where N is the number of commands.", tips: "request_policy:all_nodes response_policy:all_succeeded";
            "config|rewrite" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Nodes,
                summary: "Rewrites the configuration file with the current settings.", usage: "",
                since: "2.8.0", complexity: "O(N), where N is the number of configuration directives.",
                tips: "request_policy:all_nodes response_policy:all_succeeded";
            "config|set" -4 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Nodes,
                summary: "Sets configuration directives at run time.", usage: "<parameter value>...", since: "2.0.0",
                complexity: "O(N), where N is the number of arguments.", tips: "request_policy:all_nodes response_policy:all_succeeded",
                history: ["7.0.0" "Accepts multiple directives."];
        };
    "info" -1 [LOADING STALE PLAIN] => info::info, keys: None, acl: [DANGEROUS], proxy: Masters(Info),
        summary: "Returns the node's state and statistics, by section.", usage: "[section...]", since: "1.0.0",
        complexity: "O(N), where N is the number of connections.",
        tips: "nondeterministic_output request_policy:all_shards response_policy:special",
        history: ["7.0.0" "Accepts multiple sections."];
    "command" -1 [LOADING STALE PLAIN] => introspect::command, keys: None, acl: [CONNECTION], proxy: Forward,
        summary: "Describes the supported commands.", usage: "", since: "2.8.13",
        complexity: "O(N), where N is the number of commands.", tips: "nondeterministic_output_order",
        subcommands: {
            "command|count" 2 [LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Forward,
                summary: "Returns the number of commands.", usage: "", since: "2.8.13", complexity: "O(1)";
            "command|docs" -2 [LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Forward,
                summary: "Returns the description and syntax of commands.", usage: "[command-name...]",
                since: "7.0.0", complexity: "O(N), where N is the number of commands.", tips: "nondeterministic_output_order";
            "command|getkeys" -3 [LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Forward,
                summary: "Returns the key arguments of a command.", usage: "command [arg...]", since: "2.8.13",
                complexity: "O(N), where N is the number of arguments.";
            "command|getkeysandflags" -3 [LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Forward,
                summary: "Returns the key arguments of a command with their access flags.",
                usage: "command [arg...]", since: "7.0.0", complexity: "O(N), where N is the number of arguments.";
            "command|help" 2 [LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "5.0.0", complexity: "O(1)";
            "command|info" -2 [LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Forward,
                summary: "Returns arity, flags, keys and categories of commands.", usage: "[command-name...]",
                since: "2.8.13", complexity: "O(N), where N is the number of commands.", tips: "nondeterministic_output_order",
                history: ["7.0.0" "Returns all commands if no name is given."];
            "command|list" -2 [LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Forward,
                summary: "Returns the names of commands.",
                usage: "[FILTERBY <MODULE module-name | ACLCAT category | PATTERN pattern>]", since: "7.0.0",
                complexity: "O(N), where N is the number of commands.", tips: "nondeterministic_output_order";
        };
    "shutdown" -1 [ADMIN LOADING STALE NO_MULTI PLAIN] => shutdown, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "Shuts down the node, optionally saving a snapshot first.",
        usage: "[[NOSAVE | SAVE] [NOW] [FORCE] [SAFE] | ABORT]", since: "1.0.0",
        complexity: "O(N), where N is the number of keys. O(1) if no snapshot is saved.",
        history: ["7.0.0" "New options: NOW, FORCE and ABORT.", "9.0.0" "New options: SAFE and FAILOVER."];
    // A transaction is written to the AOF atomically, so neither a new AOF nor a snapshot may start in the
    // middle of one. Inside a transaction, SAVE is rejected, and BGSAVE and BGREWRITEAOF are deferred until
    // it ends.
    "save" 1 [ADMIN NO_MULTI PLAIN] => save, keys: None, acl: [], proxy: Masters(First),
        summary: "Saves an RDB snapshot synchronously.", usage: "", since: "1.0.0",
        complexity: "O(N), where N is the number of keys. Blocks all clients.";
    "bgsave" -1 [ADMIN PLAIN] => bgsave, keys: None, acl: [], proxy: Masters(First),
        summary: "Starts an RDB snapshot in the background.", usage: "[SCHEDULE | CANCEL]", since: "1.0.0",
        complexity: "O(1); the keys are then processed incrementally.",
        history: ["3.2.2" "New option: SCHEDULE.", "8.1.0" "New option: CANCEL."];
    "bgrewriteaof" 1 [ADMIN PLAIN] => bgrewriteaof, keys: None, acl: [], proxy: Masters(First),
        summary: "Starts an AOF rewrite in the background.", usage: "", since: "1.0.0",
        complexity: "O(1); the keys are then processed incrementally.";
    "lastsave" 1 [FAST LOADING STALE PLAIN] => lastsave, keys: None, acl: [ADMIN DANGEROUS], proxy: Masters(Info),
        summary: "Returns when the latest snapshot was saved, as a Unix timestamp in seconds.", usage: "", since: "1.0.0",
        complexity: "O(1)", tips: "nondeterministic_output";
    "time" 1 [FAST LOADING STALE PLAIN] => time, keys: None, acl: [], proxy: Forward,
        summary: "Returns the node's current time.", usage: "", since: "2.6.0", complexity: "O(1)",
        tips: "nondeterministic_output";
    "lolwut" -1 [READONLY FAST PLAIN] => art::lolwut, keys: None, acl: [], proxy: Forward,
        summary: "Returns ASCII art and the version.", usage: "[VERSION version]", since: "5.0.0", complexity: "O(1)";
}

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
    let leaves = !now && !force && (server.ending.is_pending() || server.leave(save));
    if leaves || (fails_over && server.await_successor(save, force)) {
        server.clients.block_until_shutdown(key);
        return Ok(());
    }
    if server.may_drain() && !now {
        if server.drain(save).is_err() && !force {
            server.abort_ending();
            return Err(CommandError::text(NO_SHUTDOWN));
        }
        server.clients.block_until_shutdown(key);
        return Ok(());
    }
    if server.save_at_the_end(save).is_err() && !force {
        return Err(CommandError::text(NO_SHUTDOWN));
    }
    server.end_now();
    Ok(())
}

fn save(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    if server.storage.persistence.is_saving() {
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
        let cancelled = server
            .storage
            .persistence
            .cancel_bgsave(&mut server.keyspace, server.clock.instant)
            .ok_or(CommandError::text(NOTHING))?;
        server.reply(key).simple(cancelled);
        return Ok(());
    }
    if args.len() > 2 || (args.len() == 2 && !scheduled) {
        return Err(CommandError::Syntax);
    }
    let waits = server.clients.is_executing(key) && !server.storage.persistence.is_saving();
    let outcome = if waits { Ok(Bgsave::Busy) } else { server.start_bgsave() };
    match outcome.map_err(|error| CommandError::text(format!("ERR {error}")))? {
        Bgsave::Started => server.reply(key).simple("Background saving started"),
        Bgsave::Running => return Err(CommandError::text(IN_PROGRESS)),
        Bgsave::Busy if scheduled || waits => {
            server.storage.persistence.schedule_bgsave();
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
    if server.log.file().is_rewriting() {
        return Err(CommandError::text("ERR Background append only file rewriting already in progress"));
    }
    let begun = if server.clients.is_executing(key) {
        server.log.file_mut().schedule_rewrite();
        false
    } else {
        server.request_rewrite().map_err(|error| CommandError::text(format!("ERR {error}")))?
    };
    let how = if begun { "started" } else { "scheduled" };
    server.reply(key).simple(format!("Background append only file rewriting {how}"));
    Ok(())
}

fn lastsave(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    let seconds = server.last_save_unix();
    server.reply(key).unsigned(seconds);
    Ok(())
}

fn time(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    let now = server.execution.scripting.time_for(&server.clients, key);
    server.reply(key).strings(&[now.as_secs().to_string(), now.subsec_micros().to_string()]);
    Ok(())
}
