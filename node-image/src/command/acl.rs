//! `ACL`: creates, inspects and tests users, and reports denied requests.

use std::fmt::Display;

use kv_protocol::users::DEFAULT;

use super::{Args, CommandError, CommandResult, Flags, as_asked, help};
use crate::acl::{self, Problem, Refusal, Refusals, Selector, UserError, Users};
use crate::names;
use crate::resp::Reply;
use crate::server::gate::rights::request_of;
use crate::server::{ClientKey, Clock, Server, ServerHandler};

kv_data::commands! { ServerHandler, Server;
    "acl" -2 [LOADING STALE PLAIN NOSCRIPT] => run, keys: None, acl: [], proxy: Forward,
        summary: "Manages ACL users and permissions.", usage: "", since: "6.0.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "acl|cat" -2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [], proxy: Forward,
                summary: "Lists the ACL categories, or the commands in a category.", usage: "[category]", since: "6.0.0",
                complexity: "O(N), where N is the number of commands.";
            "acl|deluser" -3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Nodes,
                summary: "Deletes users, and closes their connections.", usage: "username...", since: "6.0.0",
                complexity: "O(N), where N is the total number of users, ACL rules and connections.",
                tips: "request_policy:all_nodes response_policy:all_succeeded";
            "acl|dryrun" -4 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Returns whether a user may run a command.", usage: "username command [arg]...",
                since: "7.0.0", complexity: "O(N), where N is the number of ACL rules.";
            "acl|genpass" -2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [], proxy: Forward,
                summary: "Returns a random password.", usage: "[bits]", since: "6.0.0", complexity: "O(1)";
            "acl|getuser" 3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Describes a user.", usage: "username", since: "6.0.0", complexity: "O(N), where N is the number of ACL rules.",
                history: ["6.2.0" "Added channel permissions.",
                    "7.0.0" "The reply includes selectors and shows patterns as rules.",
                    "9.1.0" "Added database permissions."];
            "acl|help" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "6.0.0", complexity: "O(1)";
            "acl|list" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Returns all users with their rules.", usage: "", since: "6.0.0",
                complexity: "O(N), where N is the total number of users, ACL rules and connections.";
            "acl|load" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Nodes,
                summary: "Replaces all users with those in the aclfile.", usage: "", since: "6.0.0",
                complexity: "O(N), where N is the total number of users, ACL rules and connections.";
            "acl|log" -2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Info),
                summary: "Returns recently denied requests.", usage: "[count | RESET]", since: "6.0.0",
                complexity: "O(N), where N is the number of log entries.",
                history: ["7.2.0" "Entries have an id, and the times of their first and last occurrence."];
            "acl|save" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Nodes,
                summary: "Writes all users to the aclfile.", usage: "", since: "6.0.0",
                complexity: "O(N), where N is the total number of users, ACL rules and connections.",
                tips: "request_policy:all_nodes response_policy:all_succeeded";
            "acl|setuser" -3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Nodes,
                summary: "Creates or modifies a user.", usage: "username [rule]...", since: "6.0.0",
                complexity: "O(N), where N is the number of ACL rules.", tips: "request_policy:all_nodes response_policy:all_succeeded",
                history: ["6.2.0" "Added channel permissions.",
                    "7.0.0" "Added selectors, and read-only and write-only key permissions.",
                    "9.1.0" "Added database permissions."];
            "acl|users" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Lists all usernames.", usage: "", since: "6.0.0",
                complexity: "O(N), where N is the total number of users, ACL rules and connections.";
            "acl|whoami" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [], proxy: Forward,
                summary: "Returns the connection's username.", usage: "", since: "6.0.0", complexity: "O(1)";
        };
}

const HELP: &[&str] = &[
    "ACL <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CAT [<category>]",
    "    List the categories, or the commands in a category.",
    "DELUSER <username> [<username> ...]",
    "    Delete users, and close their connections.",
    "DRYRUN <username> <command> [<arg> ...]",
    "    Check whether a user may run a command, without running it.",
    "GENPASS [<bits>]",
    "    Return a random hexadecimal password (default: 256 bits).",
    "GETUSER <username>",
    "    Describe a user.",
    "LIST",
    "    Return all users as lines of an aclfile.",
    "LOAD",
    "    Replace all users with those in the aclfile.",
    "LOG [<count> | RESET]",
    "    Return the latest denied requests (default: 10), or clear the log.",
    "SAVE",
    "    Write all users to the aclfile.",
    "SETUSER <username> [<rule> ...]",
    "    Apply rules to a user, creating the user if necessary.",
    "USERS",
    "    List all usernames.",
    "WHOAMI",
    "    Return this connection's username.",
];

/// Maximum GENPASS password size, in bits.
const MAX_BITS: usize = 4096;

/// The minimum argument count has already been checked against the subcommand table.
fn run(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"cat" | b"genpass" | b"log" if args.len() > 3 => {
            return Err(help::malformed("ACL", args.at(1)));
        }
        b"cat" => categories(&mut server.reply(key), args)?,
        b"deluser" => delete(server, key, args.from(2))?,
        b"dryrun" => dry_run(server, key, args)?,
        b"genpass" => server.reply(key).bulk(password(args)?.as_bytes()),
        b"getuser" => describe(&mut server.clients.reply(&server.tunables, key), &server.users, args.at(2)),
        b"help" => help::reply(&mut server.reply(key), args.len(), HELP)?,
        b"list" => {
            let lines: Vec<_> = server.users.all().map(|user| user.line()).collect();
            server.reply(key).strings(&lines);
        }
        b"load" => load(server, key)?,
        b"log" => {
            log(&mut server.clients.reply(&server.tunables, key), &mut server.refusals, server.clock, args)?
        }
        b"save" => save(server, key)?,
        b"setuser" => set(server, key, args)?,
        b"users" => {
            let names: Vec<_> = server.users.all().map(|user| user.name().to_owned()).collect();
            server.reply(key).strings(&names);
        }
        b"whoami" => {
            let name = server.clients.get(key).map(|client| client.user_name().to_owned());
            server.reply(key).bulk(name.unwrap_or_default().as_bytes());
        }
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}

fn failed(why: impl Display) -> CommandError {
    CommandError::text(format!("ERR {why}"))
}

/// Truncates an argument for use in an error message.
fn shown(word: &[u8]) -> impl Display {
    String::from_utf8_lossy(word.get(..128).unwrap_or(word))
}

fn categories(reply: &mut Reply<'_>, args: Args<'_>) -> CommandResult {
    let names = match args.get(2) {
        None => acl::CATEGORY_NAMES.to_vec(),
        Some(name) => acl::commands_of(&String::from_utf8_lossy(name))
            .ok_or_else(|| failed(format!("Unknown category '{}'", shown(name))))?,
    };
    reply.strings(&names);
    Ok(())
}

fn set(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let user = server.users.changed(args.text(2)?, args.from(3)).map_err(|error| match error {
        UserError::Rule(error) if error.problem == Problem::Open => {
            failed(format!("{} starting at '{}'.", error.problem, error.rule))
        }
        UserError::Rule(error) => failed(format!("Error in ACL SETUSER modifier {error}")),
        other => failed(other),
    })?;
    let is_in_use = server.users.is_in_use(args.at(2));
    server
        .accounts
        .put(&mut server.users, &server.config, &server.routing, user, server.clock)
        .map_err(failed)?;
    server.reply(key).ok();
    if is_in_use {
        server.clients.refresh_permissions(&server.users, Some(key));
    }
    Ok(())
}

fn delete(server: &mut Server, key: ClientKey, names: &[&[u8]]) -> CommandResult {
    if names.contains(&DEFAULT.as_bytes()) {
        return Err(failed("The 'default' user cannot be removed"));
    }
    let is_in_use = names.iter().any(|name| server.users.is_in_use(name));
    let deleted = server.accounts.delete(
        &mut server.users,
        &server.config,
        names.iter().filter_map(|name| str::from_utf8(name).ok()),
        server.clock,
    );
    server.reply(key).count(deleted);
    if is_in_use {
        server.clients.refresh_permissions(&server.users, Some(key));
    }
    Ok(())
}

fn describe(reply: &mut Reply<'_>, users: &Users, name: &[u8]) {
    const FIELDS: usize = 4;
    let rights = |reply: &mut Reply<'_>, selector: &Selector| {
        reply.field("commands").bulk(selector.commands().as_ref());
        reply.field("keys").bulk(selector.keys().join(&b' ').as_ref());
        reply.field("channels").bulk(selector.channels().join(&b' ').as_ref());
        reply.field("databases").bulk(selector.databases().as_ref());
    };
    let Some(user) = users.get(name) else { return reply.nil() };
    let flags = user.flags();
    reply.map(3 + FIELDS);
    reply.field("flags").string_set(&flags);
    reply.field("passwords").strings(&user.passwords().collect::<Vec<_>>());
    rights(reply, user.root());
    reply.field("selectors").array(user.selectors().len());
    for selector in user.selectors() {
        reply.map(FIELDS);
        rights(reply, selector);
    }
}

fn dry_run(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let missing = |what: &str, index| failed(format!("{what} '{}' not found", shown(args.at(index))));
    let user = server.users.get(args.at(2)).ok_or_else(|| missing("User", 2))?;
    let command = Args::new(args.from(3));
    let spec = as_asked(names::table().lookup(command.at(0)).ok_or_else(|| missing("Command", 3))?, command);
    if spec.flags.contains(Flags::CONTAINER) && command.len() > 1 {
        return Err(missing("Command", 3));
    }
    spec.check(command)?;
    let Some(client) = server.clients.get(key) else { return Ok(()) };
    let request = request_of(&server.settings, client, spec, command);
    match user.check(&request).map_err(|denial| denial.details(user.name(), &request)) {
        Ok(()) => server.reply(key).ok(),
        Err(why) => server.reply(key).bulk(why.as_bytes()),
    }
    Ok(())
}

fn password(args: Args<'_>) -> Result<String, CommandError> {
    let bits = if args.len() > 2 { args.integer(2)? } else { 256 };
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=MAX_BITS).contains(bits)).ok_or_else(|| {
        failed(format!(
            "ACL GENPASS argument must be the number of bits for the output password, a positive number up to {MAX_BITS}"
        ))
    })?;
    let mut random = vec![0_u8; bits.div_ceil(4)];
    getrandom::fill(&mut random)
        .map_err(|error| failed(format!("cannot get random bytes from the system: {error}")))?;
    Ok(random.iter().filter_map(|byte| char::from_digit(u32::from(byte % 16), 16)).collect())
}

fn log(reply: &mut Reply<'_>, refusals: &mut Refusals, clock: Clock, args: Args<'_>) -> CommandResult {
    if args.is(2, "reset") {
        refusals.entries.clear();
        reply.ok();
        return Ok(());
    }
    let count = if args.len() > 2 { usize::try_from(args.integer(2)?).unwrap_or(0) } else { 10 };
    let entries = refusals.entries.iter().take(count);
    let now_ms = clock.unix_ms;
    reply.array(entries.len());
    entries.for_each(|entry| log_entry(reply, entry, now_ms));
    Ok(())
}

fn log_entry(reply: &mut Reply<'_>, entry: &Refusal, now_ms: u64) {
    reply.map(10);
    reply.field("count").unsigned(entry.count);
    reply.field("reason").bulk(entry.refused.reason.name().as_ref());
    reply.field("context").bulk(entry.refused.context.name().as_ref());
    reply.field("object").bulk(entry.refused.object.as_ref());
    reply.field("username").bulk(entry.refused.user.as_ref());
    reply.field("age-seconds").double(now_ms.saturating_sub(entry.last_ms) as f64 / 1000.0);
    reply.field("client-info").bulk(entry.client.as_ref());
    reply.field("entry-id").unsigned(entry.id);
    reply.field("timestamp-created").unsigned(entry.first_ms);
    reply.field("timestamp-last-updated").unsigned(entry.last_ms);
}

fn load(server: &mut Server, key: ClientKey) -> CommandResult {
    if server.routing.is_managed() {
        return Err(failed(
            "ACL LOAD not allowed: this node gets its users from its KvCluster (spec.users) and from ACL \
             SETUSER",
        ));
    }
    server.users =
        Users::load(&server.config).map_err(|error| failed(format!("{error}. No users were changed")))?;
    server.reply(key).ok();
    server.clients.refresh_permissions(&server.users, Some(key));
    Ok(())
}

fn save(server: &mut Server, key: ClientKey) -> CommandResult {
    if !server.routing.is_managed() {
        server.users.save(&server.config).map_err(failed)?;
    } else if !server.accounts.are_written() {
        return Err(failed("cannot save ACL users: see the node's log for details"));
    }
    server.reply(key).ok();
    Ok(())
}
