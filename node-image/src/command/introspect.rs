//! COMMAND: describes the command table to clients.

mod access;
mod usage;

use kv_data::command::row::{Categories, Details, KeyFlags};

use super::glob::glob_match;
use super::table::{self, Table};
use super::{Args, CommandError, CommandResult, CommandSpec, Flags, Group, help, may_run_in_scripts};
use crate::resp::Reply;
use crate::server::{Client, ClientKey, Server};
use crate::types;

/// `COMMAND [COUNT | LIST | INFO name ... | DOCS name ... | GETKEYS command ... | GETKEYSANDFLAGS command ...]`
pub(super) fn command(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let table = server.clients.get(key).map_or(&*table::NODE, Client::table);
    let (mut reply, inner) = (server.reply(key), Args::new(args.from(2)));
    let all = |reply: &mut Reply<'_>| {
        reply.array(table.all().len());
        table.all().for_each(|spec| describe(reply, spec));
    };
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"" => all(&mut reply),
        b"help" => help::reply(&mut reply, args.len(), help::COMMAND)?,
        b"count" => reply.count(table.all().len()),
        b"list" => {
            let filter = Filter::parse(args)?;
            let specs = table.all().flat_map(|spec| std::iter::once(spec).chain(table::subcommands_of(spec)));
            let found: Vec<_> = specs.filter(|spec| filter.lets(spec)).collect();
            reply.array(found.len());
            found.into_iter().for_each(|spec| reply.bulk(spec.full_name.as_bytes()));
        }
        b"info" if args.len() == 2 => all(&mut reply),
        b"info" => {
            reply.array(args.len() - 2);
            for name in args.from(2) {
                match named(table, name) {
                    Some(spec) => describe(&mut reply, spec),
                    None => reply.nil_array(),
                }
            }
        }
        b"docs" => {
            let wanted: Vec<_> = if args.len() > 2 {
                args.from(2).iter().filter_map(|name| named(table, name)).collect()
            } else {
                table.all().collect()
            };
            reply.map(wanted.len());
            wanted.into_iter().for_each(|spec| document(&mut reply, spec));
        }
        b"getkeys" => {
            let (spec, count) = keys_of(table, inner)?;
            reply.array(count);
            spec.keys.indices(inner).for_each(|index| reply.bulk(inner.at(index)));
        }
        b"getkeysandflags" => {
            let (spec, count) = keys_of(table, inner)?;
            reply.array(count);
            for (index, access) in table::details(spec).keys(spec.keys, inner) {
                reply.array(2);
                reply.bulk(inner.at(index));
                access::reply_flags(
                    &mut reply,
                    access.flags - KeyFlags::INCOMPLETE - KeyFlags::VARIABLE_FLAGS,
                );
            }
        }
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}

/// The command with this name, or the subcommand with a name like `config|get`.
fn named(table: &Table, name: &[u8]) -> Option<&'static CommandSpec> {
    let mut words = name.splitn(2, |byte| *byte == b'|');
    let spec = table.lookup(words.next()?)?;
    words.next().map_or(Some(spec), |word| table::subcommand(spec, word))
}

/// Resolves the command passed to `COMMAND GETKEYS` or `GETKEYSANDFLAGS`, and counts its keys.
fn keys_of(table: &Table, inner: Args<'_>) -> Result<(&'static CommandSpec, usize), CommandError> {
    let spec = table.lookup(inner.at(0));
    let spec =
        spec.map(|spec| table::as_asked(spec, inner)).filter(|spec| !spec.flags.contains(Flags::CONTAINER));
    let spec = spec.ok_or(CommandError::text("ERR Invalid command specified"))?;
    if !spec.has_keys() {
        return Err(CommandError::text("ERR The command has no key arguments"));
    }
    if spec.check(inner).is_err() {
        return Err(CommandError::text("ERR Invalid number of arguments specified for command"));
    }
    let keys = spec.keys.indices(inner).count();
    // A script may have no keys.
    if keys == 0 && spec.group != Group::Scripting {
        return Err(CommandError::text("ERR Invalid arguments specified for command"));
    }
    Ok((spec, keys))
}

fn flag_names(spec: &CommandSpec) -> Vec<&'static str> {
    if spec.needs_subcommand() {
        return Vec::new(); // the flags are on its subcommands
    }
    [
        (Flags::WRITE, "write"),
        (Flags::READONLY, "readonly"),
        (Flags::DENYOOM, "denyoom"),
        (Flags::ADMIN, "admin"),
        (Flags::FAST, "fast"),
        (Flags::LOADING, "loading"),
        (Flags::STALE, "stale"),
        (Flags::NO_AUTH, "no_auth"),
        (Flags::MOVABLE_KEYS, "movablekeys"),
        (Flags::NO_MULTI, "no_multi"),
        (Flags::PUBSUB, "pubsub"),
        (Flags::ASKING, "asking"),
        (Flags::BLOCKING, "blocking"),
    ]
    .into_iter()
    .filter(|(flag, _)| spec.flags.contains(*flag))
    .map(|(_, name)| name)
    .chain((!may_run_in_scripts(spec)).then_some("noscript"))
    .chain(spec.runs_script().then_some(["no_mandatory_keys", "skip_monitor"]).into_iter().flatten())
    .collect()
}

/// Writes a command table entry in the `COMMAND INFO` format.
fn describe(reply: &mut Reply<'_>, spec: &CommandSpec) {
    reply.array(10);
    reply.bulk(spec.full_name.as_bytes());
    reply.integer(i64::from(spec.arity));
    let flags = flag_names(spec);
    reply.set(flags.len());
    flags.into_iter().for_each(|name| reply.simple(name));
    let (first, last, step) = access::range(spec);
    [first, last, step].into_iter().for_each(|number| reply.integer(number));
    let details = table::details(spec);
    let categories = details.acl.with_implied(spec);
    reply.set(categories.iter().count());
    categories.iter_names().for_each(|(name, _)| reply.simple(format!("@{}", name.to_ascii_lowercase())));
    let tips = details.tips.split(' ').filter(|tip| !tip.is_empty());
    reply.set(tips.clone().count());
    tips.for_each(|tip| reply.bulk(tip.as_bytes()));
    access::reply_specifications(reply, spec, details.access);
    let subcommands = table::subcommands_of(spec);
    reply.array(subcommands.clone().count());
    subcommands.for_each(|spec| describe(reply, spec));
}

/// The `FILTERBY` option of `COMMAND LIST`.
enum Filter<'a> {
    None,
    Module(&'a [u8]),
    Category(&'a [u8]),
    Pattern(&'a [u8]),
}

impl<'a> Filter<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        match args.len() {
            2 => Ok(Self::None),
            5 if !args.is(2, "filterby") => Err(CommandError::Syntax),
            5 if args.is(3, "module") => Ok(Self::Module(args.at(4))),
            5 if args.is(3, "aclcat") => Ok(Self::Category(args.at(4))),
            5 if args.is(3, "pattern") => Ok(Self::Pattern(args.at(4))),
            _ => Err(CommandError::Syntax),
        }
    }

    fn lets(&self, spec: &CommandSpec) -> bool {
        match self {
            Self::None => true,
            Self::Module(name) => {
                name.eq_ignore_ascii_case(types::json::MODULE_NAME.as_bytes()) && group_name(spec) == "json"
            }
            Self::Category(name) => Categories::named(&String::from_utf8_lossy(name))
                .is_some_and(|category| table::details(spec).acl.with_implied(spec).contains(category)),
            Self::Pattern(pattern) => glob_match(&pattern.to_ascii_lowercase(), spec.full_name.as_bytes()),
        }
    }
}

/// The name of a command's group in `COMMAND DOCS`.
pub(super) fn group_name<H>(spec: &kv_data::command::CommandSpec<H>) -> &'static str {
    match spec.group {
        _ if let Some(group) = types::command_group(spec.full_name) => group,
        Group::Generic => "generic",
        Group::String => "string",
        Group::Bitmap => "bitmap",
        Group::HyperLogLog => "hyperloglog",
        Group::Hash => "hash",
        Group::List => "list",
        Group::Set => "set",
        Group::SortedSet => "sorted-set",
        Group::Geo => "geo",
        Group::Stream => "stream",
        Group::Bloom => "bloom",
        Group::Connection => "connection",
        Group::Server => "server",
        Group::Cluster => "cluster",
        Group::Transactions => "transactions",
        Group::PubSub => "pubsub",
        Group::Scripting => "scripting",
    }
}

/// Writes the reply to `COMMAND DOCS` for one command.
fn document(reply: &mut Reply<'_>, spec: &CommandSpec) {
    let &Details { usage, complexity, history, .. } = table::details(spec);
    let usage = usage::parse(usage);
    let subcommands = table::subcommands_of(spec);
    let count = subcommands.clone().count();
    reply.bulk(spec.full_name.as_bytes());
    let mut texts = vec![("summary", spec.summary), ("since", spec.since), ("group", group_name(spec))];
    texts.extend((!complexity.is_empty()).then_some(("complexity", complexity)));
    reply.map(
        texts.len()
            + usize::from(!history.is_empty())
            + usize::from(!usage.is_empty())
            + usize::from(count > 0),
    );
    for (field, text) in texts {
        reply.field(field).bulk(text.as_bytes());
    }
    if !history.is_empty() {
        reply.field("history").set(history.len());
        for (version, change) in history {
            reply.strings(&[version, change]);
        }
    }
    if !usage.is_empty() {
        usage::reply_parts(reply.field("arguments"), &usage);
    }
    if count > 0 {
        reply.field("subcommands").map(count);
        subcommands.for_each(|spec| document(reply, spec));
    }
}
