//! Counters since startup or the last `CONFIG RESETSTAT`.

use std::fmt::Write as _;

use super::line;
use crate::acl::Reason;
use crate::server::counters::hit_rates::estimated_hits;
use crate::server::{ClientKey, Scope, Server};

pub(super) fn stats(server: &Server, text: &mut String) {
    let stats = &server.stats;
    line!(text, "total_connections_received:{}", stats.connections);
    line!(text, "total_commands_processed:{}", stats.commands);
    let rates = server.counters.rates();
    line!(text, "instantaneous_ops_per_sec:{}", rates.commands.per_second);
    line!(text, "total_net_input_bytes:{}", stats.input_bytes);
    line!(text, "total_net_output_bytes:{}", stats.output_bytes + stats.replication_bytes);
    line!(text, "total_net_repl_input_bytes:{}", stats.replication_input_bytes);
    line!(text, "total_net_repl_output_bytes:{}", stats.replication_bytes);
    for (name, rate) in [
        ("input", rates.input),
        ("output", rates.output),
        ("input_repl", rates.replication_input),
        ("output_repl", rates.replication_output),
    ] {
        line!(text, "instantaneous_{name}_kbps:{:.2}", rate.per_second as f64 / 1024.0);
    }
    line!(text, "rejected_connections:{}", stats.rejected_connections);
    line!(text, "sync_full:{}", stats.sync_full);
    line!(text, "sync_partial_ok:{}", stats.sync_partial_ok);
    line!(text, "sync_partial_err:{}", stats.sync_partial_err);
    line!(text, "kv_snapshots_for_replicas:{}", stats.replica_snapshots);
    line!(text, "kv_full_syncs:{}", stats.full_syncs);
    line!(text, "kv_partial_syncs:{}", stats.partial_syncs);
    line!(text, "kv_discarded_bytes:{}", stats.discarded_bytes);
    keys(server, text);
    line!(text, "pubsub_channels:{}", server.pubsub.of(Scope::Channel).len());
    line!(text, "pubsub_patterns:{}", server.pubsub.of(Scope::Pattern).len());
    line!(text, "pubsubshard_channels:{}", server.pubsub.of(Scope::Shard).len());
    let (keys, items, prefixes) = server.tracking.totals();
    line!(text, "tracking_total_keys:{keys}");
    line!(text, "tracking_total_items:{items}");
    line!(text, "tracking_total_prefixes:{prefixes}");
    let compaction = &server.storage.compaction;
    line!(text, "active_defrag_hits:{}", compaction.moved);
    line!(text, "total_active_defrag_time:{}", compaction.time.as_millis());
    // These are always 0: the node does not fork, keeps no further defragmentation counters, uses I/O threads
    // only to read and write, and counts slot migration traffic as client traffic.
    for name in [
        "latest_fork_usec",
        "total_forks",
        "active_defrag_misses",
        "active_defrag_key_hits",
        "active_defrag_key_misses",
        "current_active_defrag_time",
        "unexpected_error_replies",
        "io_threaded_freed_objects",
        "io_threaded_accept_processed",
        "io_threaded_poll_processed",
        "io_threaded_total_prefetch_batches",
        "io_threaded_total_prefetch_entries",
        "total_net_cluster_slot_import_bytes",
        "total_net_cluster_slot_export_bytes",
    ] {
        line!(text, "{name}:0");
    }
    line!(text, "total_error_replies:{}", server.tally.total_errors());
    line!(text, "dump_payload_sanitizations:{}", server.tally.calls("restore"));
    line!(text, "total_reads_processed:{}", stats.reads);
    line!(text, "total_writes_processed:{}", stats.writes);
    line!(text, "io_threaded_reads_processed:{}", stats.threaded_reads);
    line!(text, "io_threaded_writes_processed:{}", stats.threaded_writes);
    line!(text, "client_query_buffer_limit_disconnections:{}", stats.query_limit_disconnections);
    line!(text, "client_output_buffer_limit_disconnections:{}", stats.output_limit_disconnections);
    line!(text, "reply_buffer_shrinks:0");
    line!(text, "reply_buffer_expands:0");
    line!(text, "eventloop_cycles:{}", stats.turns);
    line!(text, "eventloop_duration_sum:{}", stats.busy.as_micros());
    line!(text, "eventloop_duration_cmd_sum:{:.0}", server.tally.total_us());
    let (turns, busy) = (rates.turns.per_second, rates.busy.per_second);
    line!(text, "instantaneous_eventloop_cycles_per_sec:{turns}");
    line!(text, "instantaneous_eventloop_duration_usec:{}", busy / turns.max(1));
    for (name, reason) in [
        ("auth", Reason::Login),
        ("cmd", Reason::Command),
        ("key", Reason::Key),
        ("channel", Reason::Channel),
        ("tls_cert", Reason::Certificate),
        ("db", Reason::Database),
    ] {
        line!(text, "acl_access_denied_{name}:{}", server.refusals.count(reason));
    }
}

/// The counters of key expiration, eviction and lookups.
fn keys(server: &Server, text: &mut String) {
    let stats = &server.stats;
    line!(text, "expired_keys:{}", stats.expired);
    line!(text, "expired_fields:{}", stats.expired_fields);
    line!(text, "expired_stale_perc:{:.2}", stats.stale_percent);
    // Active expiry counts hash fields together with keys.
    line!(text, "expired_keys_with_volatile_items_stale_perc:0.00");
    line!(text, "expired_time_cap_reached_count:{}", stats.expiry_cut_short);
    line!(text, "expire_cycle_cpu_milliseconds:{}", stats.expiry_time.as_millis());
    line!(text, "slave_expires_tracked_keys:{}", server.storage.local_keys.count());
    line!(text, "migrate_cached_sockets:{}", server.shard.migrations.target_count());
    line!(text, "evicted_keys:{}", stats.evicted);
    line!(text, "evicted_clients:{}", stats.evicted_clients);
    line!(text, "evicted_scripts:{}", server.stats.evicted_scripts);
    let exceeded = server.storage.eviction.over_maxmemory_for(server.clock.instant);
    line!(text, "total_eviction_exceeded_time:{}", (stats.over_maxmemory + exceeded).as_millis());
    line!(text, "current_eviction_exceeded_time:{}", exceeded.as_millis());
    line!(text, "keyspace_hits:{}", stats.lookups.hits);
    line!(text, "keyspace_misses:{}", stats.lookups.misses);
    let lookups = stats.lookups.hits + stats.lookups.misses;
    for estimate in estimated_hits(&server.keyspace, stats, server.replication.link().is_none()) {
        line!(text, "kv_estimated_hits_{}:{}", estimate.size, estimate.hits);
        if lookups > 0 {
            let rate = estimate.hits as f64 / lookups as f64;
            line!(text, "kv_estimated_hit_rate_{}:{rate:.4}", estimate.size);
        }
    }
}

pub(super) fn commands(server: &Server, text: &mut String) {
    for (name, calls) in server.tally.commands() {
        let (mean_us, ran) = (calls.mean_us(), calls.ran);
        line!(
            text,
            "cmdstat_{name}:calls={ran},usec={:.0},usec_per_call={mean_us:.2},rejected_calls={},failed_calls={}",
            mean_us * ran as f64,
            calls.rejected,
            calls.failed
        );
    }
}

/// Writes bytes rather than text, because scripts can return arbitrary bytes as error codes.
pub(super) fn errors(server: &Server, _: ClientKey, bytes: &mut Vec<u8>) {
    for (code, count) in server.tally.all_errors() {
        bytes.extend_from_slice(&[b"errorstat_", code, format!(":count={count}\r\n").as_bytes()].concat());
    }
}

/// Event loop timings, in microseconds.
pub(super) fn event_loop(server: &Server, text: &mut String) {
    let turns = server.counters.turns();
    line!(text, "eventloop_duration_aof_sum:{}", turns.aof.as_micros());
    line!(text, "eventloop_duration_cron_sum:{}", turns.cron.as_micros());
    line!(text, "eventloop_duration_max:{}", turns.longest.as_micros());
    line!(text, "eventloop_cmd_per_cycle_max:{}", turns.max_commands);
    // I/O threads read and write independently, so no jobs are ever queued for them.
    line!(text, "io_threaded_reads_pending:0");
    line!(text, "io_threaded_writes_pending:0");
}

pub(super) fn latencies(server: &Server, text: &mut String) {
    let percentiles = server.config.settings.words("latency-tracking-info-percentiles").iter();
    let percentiles: Vec<f64> = percentiles.filter_map(|text| text.parse().ok()).collect();
    for (name, calls) in server.tally.commands() {
        let of = |percent: &f64| Some(format!("p{percent}={:.3}", calls.percentile_us(*percent)?));
        let shown: Vec<String> = percentiles.iter().filter_map(of).collect();
        if !shown.is_empty() {
            line!(text, "latency_percentiles_usec_{name}:{}", shown.join(","));
        }
    }
}
