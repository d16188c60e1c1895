//! CONFIG: shows and changes the directives of a running node.

use kv_types::directive::{self, Change, DIRECTIVES, Directive, Effect, Kind, Settings, Value};

use super::{shared, values};
use crate::command::{Args, CommandError, CommandResult, help};
use crate::persist::pace;
use crate::server::{ClientKey, Server, Tally};

/// Directives that would let a client make the node overwrite arbitrary files (`enable-protected-configs`).
pub(super) const PROTECTED: [&str; 2] = ["dir", "dbfilename"];

pub(super) fn config(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"get" if args.len() >= 3 => get(server, key, args),
        b"set" if args.len() >= 4 && args.len().is_multiple_of(2) => {
            let mut pairs = Vec::new();
            for index in (2..args.len()).step_by(2) {
                pairs.push((args.text(index)?, args.text(index + 1)?));
            }
            set_by_user(server, key, &pairs)?;
            server.reply(key).ok();
            Ok(())
        }
        b"resetstat" if args.len() == 2 => {
            server.stats.reset();
            server.keyspace.reset_hit_estimates();
            server.pauses.reset_totals(server.clock.instant);
            std::mem::take(server.counters.turns_mut());
            server.refusals.reset_counts();
            server.tally = Tally::default();
            server.keyspace.reset_lazyfreed();
            server.counters.reset_slot_costs();
            server.log.file_mut().reset_stats();
            server.reply(key).ok();
            Ok(())
        }
        b"help" => help::reply(&mut server.reply(key), args.len(), help::CONFIG),
        b"rewrite" if args.len() == 2 => rewrite(server).map(|()| server.reply(key).ok()),
        b"get" | b"set" | b"resetstat" | b"rewrite" => {
            let name = String::from_utf8_lossy(args.at(1)).to_lowercase();
            Err(CommandError::Arity(format!("config|{name}")))
        }
        _ => Err(help::unknown(args)),
    }
}

/// Writes the current directives to the configuration file.
pub(in crate::command) fn rewrite(server: &Server) -> CommandResult {
    if server.routing.is_managed() {
        return Err(CommandError::text(
            "ERR CONFIG REWRITE not allowed: this node gets its directives from its KvCluster (spec.config)",
        ));
    }
    // In cluster mode, the upstream is stored in the nodes file instead.
    let link = server.replication.link().filter(|_| !server.tunables.cluster_enabled);
    let parent = link.map(|link| link.address.clone());
    let users = server
        .users
        .directives(&server.config)
        .map_err(|error| CommandError::text(format!("ERR {error}")))?;
    server.config.rewrite(parent, users).map_err(|error| CommandError::text(format!("ERR {error}")))?;
    crate::notice!("CONFIG REWRITE executed with success.");
    Ok(())
}

fn get(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let mut found: Vec<(&str, String)> = Vec::new();
    let is_limited = server.clients.get(key).is_some_and(|client| client.limited_user().is_some());
    let lines = |directive: &&Directive| matches!(directive.kind, Kind::Lines { .. });
    for directive in DIRECTIVES.iter().filter(|directive| !lines(directive)) {
        for name in std::iter::once(&directive.name).chain(directive.aliases) {
            let wanted = |pattern: &&[u8]| {
                let is_named = pattern.eq_ignore_ascii_case(name.as_bytes());
                let is_found =
                    || crate::command::glob::glob_match(&pattern.to_ascii_lowercase(), name.as_bytes());
                is_named || (!pace::DIRECTIVES.contains(name) && is_found())
            };
            if args.from(2).iter().any(wanted) {
                // The operator gives a managed node credentials for other servers. Clients must not see them.
                let logs_in = directive.name == "masterauth" || directive.name.starts_with("kv-source-");
                // The cluster password would give a restricted user full permissions.
                let is_above = is_limited && directive.kind == Kind::Secret;
                let hidden = (logs_in || is_above) && server.routing.is_managed();
                let is_derived = directive.name == "cluster-databases" && server.routing.is_managed();
                let source = if is_derived { "databases" } else { directive.name };
                let value = server.config.settings.get(source).map(ToString::to_string);
                let value = value.filter(|_| !hidden);
                found.push((name, value.unwrap_or_default()));
            }
        }
    }
    found.sort_unstable();
    let mut reply = server.reply(key);
    reply.map(found.len());
    for (name, value) in found {
        reply.field(name).bulk(value.as_bytes());
    }
    Ok(())
}

fn set_by_user(server: &mut Server, key: ClientKey, pairs: &[(&str, &str)]) -> CommandResult {
    let managed = server.routing.is_managed();
    let is_for_cluster = managed && server.clients.get(key).is_some_and(|client| client.is_proxy);
    for (name, text) in pairs {
        let Some(directive) = directive::lookup(name) else { continue };
        if managed && directive.set_by == directive::SetBy::Operator {
            return Err(failed(name, "this directive is set by the operator of this node's KvCluster"));
        }
        let present = server.config.settings.get(directive.name);
        let differs = || values::parse(directive, text).is_ok_and(|value| present != Some(&value));
        // A client must not suspend the audit log, even until the operator reverts the change.
        let is_enforced = is_for_cluster || directive.name == kv_audit::DIRECTIVE;
        if is_enforced && server.given.contains_key(directive.name) && differs() {
            return Err(failed(
                name,
                "this directive is managed by the KvCluster, so the change would be reverted: edit \
                 spec.config instead",
            ));
        }
        let is_protected = PROTECTED.contains(&directive.name) && server.config.settings.text(name) != *text;
        if is_protected && !server.config.enables(&server.clients, "enable-protected-configs", key) {
            return Err(failed(name, "can't set protected config"));
        }
    }
    set_directives(server, pairs.iter().copied())?;
    if is_for_cluster {
        shared::share(server, pairs);
    }
    let given = |name: &str| directive::lookup(name).is_some_and(|d| server.given.contains_key(d.name));
    if pairs.iter().any(|(name, _)| given(name)) {
        // This may have overwritten directives set by the operator. Clearing the digest makes the operator
        // resend them.
        server.config_digest.clear();
    }
    Ok(())
}

fn failed(name: &str, why: &str) -> CommandError {
    CommandError::text(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"))
}

/// Sets several directives atomically. Fails without changing any if a directive is unknown, cannot be
/// changed at run time, or has an invalid value.
pub(crate) fn set_directives<'a>(
    server: &mut Server,
    pairs: impl Iterator<Item = (&'a str, &'a str)>,
) -> CommandResult {
    let mut changes: Vec<(&'static Directive, Value)> = Vec::new();
    let mut named = Vec::new();
    for (name, text) in pairs {
        let directive = directive::lookup(name).ok_or_else(|| {
            CommandError::text(format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'"))
        })?;
        if named.contains(&directive.name) {
            return Err(failed(name, "duplicate parameter"));
        }
        named.push(directive.name);
        let value = match directive.name {
            "dir" if is_live(server, directive) => directory(server, text)?,
            _ => values::parse(directive, text).map_err(|why| failed(name, &why))?,
        };
        if server.config.settings.get(directive.name) == Some(&value) {
            continue;
        }
        if !is_live(server, directive) {
            return Err(failed(name, "can't set immutable config"));
        }
        changes.push((directive, value));
    }
    prepare(server, &changes)?;
    for (directive, value) in changes {
        let shown = if directive.kind == Kind::Secret { "(hidden)".to_owned() } else { value.to_string() };
        let nothing = if directive.effect == Effect::None { ", which has no effect" } else { "" };
        crate::notice!("Directive {} is now {shown}{nothing}", directive.name);
        server.config.settings.set(directive, value);
    }
    server.apply_settings();
    if named.contains(&"appendonly")
        && !server.log.settle_appendonly(&mut server.config, server.storage.loading().is_some())
    {
        return Err(failed("appendonly", "Unable to turn on AOF. Check server logs."));
    }
    Ok(())
}

/// Resolves a new value for `dir`. The path may be relative to the current one.
fn directory(server: &Server, path: &str) -> Result<Value, CommandError> {
    if server.storage.loading().is_some() {
        return Err(CommandError::text("LOADING Redis is loading the dataset in memory"));
    }
    let present = server.config.dir();
    let dir = std::fs::canonicalize(present.join(path)).map_err(|error| failed("dir", &error.to_string()))?;
    if dir != present && server.log.file().is_in_use() {
        return Err(failed(
            "dir",
            "the append-only file is in use: set appendonly to no first, and to yes afterwards",
        ));
    }
    dir.into_os_string().into_string().map(Value::Text).map_err(|_| failed("dir", "the path is not UTF-8"))
}

/// Whether this node can change the directive at run time.
pub(super) fn is_live(server: &Server, directive: &Directive) -> bool {
    match directive.name {
        // The operator restarts a managed node to change these. After a restart, the node would look for the
        // AOF according to its startup directives.
        "appendonly" | "io-threads" => !server.routing.is_managed(),
        // The other cluster nodes depend on this node's address.
        "bind" | "port" | "tls-port" | "tls-cluster" => !server.tunables.cluster_enabled,
        // A cluster node stores its election promises and its view of the cluster in this directory.
        "dir" => !server.tunables.cluster_enabled,
        _ => directive.change == Change::Live,
    }
}

/// Performs the fallible steps of a configuration change. If one fails, the node is left unchanged.
fn prepare(server: &mut Server, changes: &[(&'static Directive, Value)]) -> CommandResult {
    let mut wanted: Settings = server.config.settings.clone();
    changes.iter().for_each(|(directive, value)| wanted.set(directive, value.clone()));
    let first = |is: fn(&str) -> bool| changes.iter().map(|(one, _)| one.name).find(|name| is(name));
    let refused = |name: &str, error: &dyn std::error::Error| failed(name, &error.to_string());
    let file = first(|name| PROTECTED.contains(&name));
    let lock = file
        .map(|name| {
            server.process.lock_snapshot(&server.tunables, &wanted).map_err(|error| refused(name, &error))
        })
        .transpose()?;
    if let Some(name) = first(|name| name == "kv-tiering") {
        server.prepare_tiering(&wanted).map_err(|error| refused(name, &error))?;
    }
    if let Some(name) = first(|name| name == "io-threads") {
        server.io_threads.start_threads(&wanted).map_err(|error| refused(name, &error))?;
    }
    if let Some(name) = first(|name| name.starts_with("oom-score-adj")) {
        server
            .process
            .set_oom_score(server.replication.link(), &wanted)
            .map_err(|error| refused(name, &error))?;
    }
    if let Some(name) = first(|name| name == "bind" || name == "port" || name.starts_with("tls-"))
        && let Err(error) = server.change_ports(&wanted)
    {
        server.process.restore_oom_score(&server.config, server.replication.link());
        return Err(refused(name, &error));
    }
    lock.into_iter().for_each(|lock| server.process.keep_snapshot_lock(lock));
    Ok(())
}
