//! INFO: all that monitoring tools ask for, as text.
//!
//! Fields have the names of Redis and Valkey, in the same sections. A field about something that does not exist here,
//! such as a fork, is 0. A field whose value would be misleading is left out.

mod memory;
mod process;
mod replication;
mod stats;
mod tls;

use std::fmt::Write as _;

use kv_core::opinion::Trouble;

pub(crate) use memory::{Memory, resident};

use super::{Args, CommandResult};
use crate::server::{ClientKey, Kind, Server, Side};

type Section = fn(&Server, &mut String);

/// The sections, the words that select them, and whether a plain `INFO` includes them.
const SECTIONS: [(&str, &[&str], bool, Section); 15] = [
    ("Server", &["server"], true, process::server),
    ("TLS", &["tls"], true, tls::tls),
    ("Clients", &["clients"], true, clients),
    ("Memory", &["memory"], true, memory::memory),
    ("Persistence", &["persistence"], true, persistence),
    ("Stats", &["stats"], true, stats::stats),
    ("Replication", &["replication"], true, replication::replication),
    ("CPU", &["cpu"], true, process::cpu),
    ("Modules", &["modules", "module_list"], true, |_, _| {}),
    ("Commandstats", &["commandstats"], false, stats::commands),
    ("Errorstats", &["errorstats"], true, stats::errors),
    ("Latencystats", &["latencystats"], false, stats::latencies),
    ("Cluster", &["cluster"], true, cluster),
    ("Scripting Engines", &["scriptingengines"], false, memory::engines),
    ("Keyspace", &["keyspace"], true, keyspace),
];

/// The sections of clients on the Sentinel port of one side.
fn sentinel_sections(side: Side) -> [(&'static str, &'static [&'static str], bool, Section); 5] {
    let masters: Section = match side {
        Side::Internal => |server, text| crate::sentinel::info(server, Side::Internal, text),
        Side::External => |server, text| crate::sentinel::info(server, Side::External, text),
    };
    [
        ("Server", &["server"], true, process::sentinel),
        ("Clients", &["clients"], true, clients),
        ("CPU", &["cpu"], true, process::cpu),
        ("Stats", &["stats"], true, stats::stats),
        ("Sentinel", &["sentinel"], true, masters),
    ]
}

/// `INFO [section ...]`
pub(super) fn info(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let says = |word: &str| (1..args.len()).any(|index| args.is(index, word));
    let all = says("all") || says("everything");
    let usual = args.len() == 1 || says("default");
    let mut text = String::new();
    let sentinel = server.clients.get(key).is_some_and(|client| client.sentinel);
    let of_sentinel = sentinel_sections(server.clients.side(key));
    let sections = if sentinel { &of_sentinel[..] } else { &SECTIONS };
    for (name, words, is_usual, section) in sections {
        // A node without a certificate shows the section TLS only when it is asked for.
        let applies = *name != "TLS" || server.tls.context().certificate.is_some();
        if all || (applies && usual && *is_usual) || words.iter().any(|word| says(word)) {
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            let _ = write!(text, "# {name}\r\n");
            section(server, &mut text);
        }
    }
    server.reply(key).verbatim(&text);
    Ok(())
}

/// Adds a line to the text.
macro_rules! line {
    ($text:expr, $($arg:tt)*) => {{ let _ = write!($text, $($arg)*); $text.push_str("\r\n"); }};
}
use line;

fn clients(server: &Server, text: &mut String) {
    let normal = server.clients.iter().filter(|(_, client)| matches!(client.kind, Kind::Normal)).count();
    let blocked = server.clients.iter().filter(|(_, client)| client.blocked.is_some()).count();
    line!(text, "connected_clients:{normal}");
    line!(text, "cluster_connections:0");
    line!(text, "maxclients:{}", server.tunables.maxclients);
    line!(text, "client_recent_max_input_buffer:{}", server.clients.peaks.input());
    line!(text, "client_recent_max_output_buffer:{}", server.clients.peaks.output());
    line!(text, "blocked_clients:{blocked}");
    line!(text, "tracking_clients:{}", server.tracking.clients());
    let subscribers = server.clients.iter().filter(|(_, client)| client.is_subscriber()).count();
    line!(text, "pubsub_clients:{subscribers}");
    let watching = server.clients.iter().filter_map(|(_, client)| client.session.as_ref());
    line!(text, "watching_clients:{}", watching.filter(|session| session.watched() > 0).count());
    line!(text, "clients_in_timeout_table:{}", server.waits.queues().deadlines());
    line!(text, "total_watched_keys:{}", server.keyspace.watched_keys());
    line!(text, "total_blocking_keys:{}", server.waits.queues().keys());
    line!(text, "total_blocking_keys_on_nokey:{}", server.waits.queues().needed_keys());
    let (reason, actions, millis) = match server.pause_in_effect() {
        Some((reason, all, left)) => (reason, if all { "all" } else { "write" }, left.as_millis()),
        None => ("none", "none", 0),
    };
    line!(text, "paused_reason:{reason}");
    line!(text, "paused_actions:{actions}");
    line!(text, "paused_timeout_milliseconds:{millis}");
}

fn persistence(server: &Server, text: &mut String) {
    line!(text, "loading:{}", u8::from(server.storage.loading().is_some()));
    line!(text, "async_loading:{}", u8::from(server.replication.loads_beside()));
    // Snapshots are made without a fork, so no memory is copied on write.
    line!(text, "current_cow_peak:0");
    line!(text, "current_cow_size:0");
    line!(text, "current_cow_size_age:0");
    line!(text, "current_fork_perc:0.00");
    line!(text, "current_save_keys_processed:0");
    line!(text, "current_save_keys_total:0");
    line!(text, "rdb_changes_since_last_save:{}", server.stats.dirty - server.stats.dirty_at_save);
    line!(text, "rdb_bgsave_in_progress:{}", u8::from(server.makes_snapshot()));
    server.storage.persistence().describe(server.clock.instant, text);
    server.log.file().describe(server.clock.instant, text);
    line!(text, "module_fork_in_progress:0");
    line!(text, "module_fork_last_cow_size:0");
    line!(text, "slot_migration_fork_in_progress:0");
    if let Some(loading) = server.storage.loading() {
        let (total, loaded) = (loading.total_bytes.max(1), loading.loaded_bytes.min(loading.total_bytes));
        let elapsed = server.millis_since(loading.began.instant);
        line!(text, "loading_start_time:{}", loading.began.unix_ms / 1000);
        line!(text, "loading_total_bytes:{}", loading.total_bytes);
        line!(text, "loading_loaded_bytes:{loaded}");
        line!(text, "loading_loaded_perc:{:.2}", loaded as f64 * 100.0 / total as f64);
        line!(text, "loading_eta_seconds:{}", elapsed.saturating_mul(total - loaded) / loaded.max(1) / 1000);
    }
}

fn cluster(server: &Server, text: &mut String) {
    line!(text, "cluster_enabled:{}", u8::from(server.tunables.cluster_enabled));
    if let Some(identity) = server.routing.identity() {
        line!(text, "kv_cluster_uid:{}", identity.uid);
        line!(text, "kv_shard:{}", identity.shard);
        line!(text, "kv_node_name:{}", identity.name);
        line!(text, "kv_promised_epoch:{}", server.routing.promised());
        line!(text, "kv_state:{:?}", server.routing.state());
        peers(server, text);
    }
}

/// The state of the other nodes of the shard, as this node sees them.
fn peers(server: &Server, text: &mut String) {
    let members = server.routing.config().into_iter().flat_map(|config| &config.members);
    let heard = members.filter_map(|member| Some((&member.name, server.hearing(member.id)?)));
    for (n, (name, hearing)) in heard.enumerate() {
        let status = match (hearing.failed, hearing.down) {
            (true, _) => "odown",
            (false, true) => "sdown",
            (false, false) => "ok",
        };
        let trouble = hearing.trouble.map_or("none", Trouble::word);
        line!(
            text,
            "kv_peer{n}:name={name},status={status},trouble={trouble},silent_ms={}",
            hearing.silent_ms
        );
    }
}

fn keyspace(server: &Server, text: &mut String) {
    for db in 0..server.keyspace.databases() {
        let (keys, expires) = (server.keyspace.len(db), server.keyspace.expiring_len(db));
        if keys > 0 {
            let ttl = server.keyspace.mean_ttl(db, server.clock.unix_ms);
            let hashes = server.keyspace.expiring_hashes(db);
            line!(
                text,
                "db{db}:keys={keys},expires={expires},avg_ttl={ttl},keys_with_volatile_items={hashes}"
            );
        }
    }
}
