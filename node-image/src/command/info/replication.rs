//! The Replication section of `INFO`: the upstream, the replicas and the replication stream.

use std::fmt::Write as _;
use std::time::Instant;

use kv_protocol::control::LinkState;
use kv_protocol::max_lag::MaxLagReport;

use super::line;
use crate::replication::{ParentLink, Stage};
use crate::server::Server;
use crate::server::failover::Failover;

pub(super) fn replication(server: &Server, text: &mut String) {
    match server.replication.link() {
        None => line!(text, "role:master"),
        Some(link) => upstream(server, link, text),
    }
    if let Some(record) = server.replication.site.record() {
        line!(text, "kv_site_role:{}", format!("{:?}", record.stage.role).to_lowercase());
        line!(text, "kv_site_epoch:{}", record.stage.epoch);
    }
    if server.keyspace.is_active() {
        line!(text, "kv_site_role:active");
        line!(text, "kv_site_conflicts:{}", kv_data::active::conflicts_total(&server.keyspace));
        line!(text, "kv_site_merged_slots:{}", server.replication.active.merged_slots());
        line!(text, "kv_site_deletion_records_bytes:{}", kv_data::active::resets_memory(&server.keyspace));
        line!(text, "kv_site_slot_metadata_bytes:{}", kv_data::active::slots_memory(&server.keyspace));
        line!(text, "kv_site_tombstones_bytes:{}", kv_data::active::tombstones_memory(&server.keyspace));
    }
    let replicas: Vec<_> = server.clients.feeds().collect();
    line!(text, "connected_slaves:{}", replicas.len());
    if let Some((good, _)) = server.replication.good_replicas(&server.clients, &server.tunables, server.clock)
    {
        line!(text, "min_slaves_good_slaves:{good}");
    }
    for (index, (client, feed)) in replicas.into_iter().enumerate() {
        let ip = if feed.address.is_empty() { client.peer.ip().to_string() } else { feed.address.clone() };
        line!(
            text,
            "slave{index}:ip={ip},port={},state={},offset={},lag={},type=replica",
            feed.port,
            feed.state_name(),
            feed.acked,
            server.clock.millis_since(feed.acked_at) / 1000
        );
    }
    let waiting = server.clients.feeds().filter(|(_, feed)| feed.is_waiting()).count();
    line!(text, "replicas_waiting_psync:{waiting}");
    let history = server.log.history();
    let (previous, switch) = match &history.previous {
        Some((id, switch)) => (id.clone(), i64::try_from(switch + 1).unwrap_or(i64::MAX)),
        None => ("0".repeat(40), -1),
    };
    line!(text, "master_failover_state:{}", Failover::state_name(server.replication.failover()));
    line!(text, "master_replid:{}", history.replid);
    line!(text, "master_replid2:{previous}");
    line!(text, "master_repl_offset:{}", history.offset());
    line!(text, "second_repl_offset:{switch}");
    for (cause, bytes) in server.log.bytes_by_cause() {
        line!(text, "kv_stream_bytes_{cause}:{bytes}");
    }
    let durability = server.gate.durability.report(&server.routing);
    let acknowledge = server.routing.config().map(|config| config.acknowledge).unwrap_or_default();
    line!(text, "kv_acknowledge:{acknowledge}");
    line!(text, "kv_durable_offset:{}", durability.map_or(history.offset(), |known| known.durable));
    line!(text, "kv_degraded:{}", u8::from(durability.is_some_and(|known| known.degraded)));
    line!(text, "kv_isolated:{}", u8::from(server.shard.isolated()));
    line!(text, "kv_held_clients:{}", server.gate.durability.held_clients());
    line!(text, "kv_degradations:{}", server.gate.durability.degradations);
    line!(text, "kv_uncertain_replies:{}", server.gate.durability.uncertain);
    if let MaxLagReport { limit_ms: Some(limit_ms), refuses_writes } = server.max_lag_report() {
        line!(text, "kv_max_lag_ms:{limit_ms}");
        line!(text, "kv_max_lag_exceeded:{}", u8::from(refuses_writes));
        // Rounded up, so that 0 means that a replica has all writes.
        line!(
            text,
            "kv_unreplicated_ms:{}",
            server.gate.lag.lag(Instant::now()).as_nanos().div_ceil(1_000_000)
        );
    }
    line!(text, "repl_backlog_active:{}", u8::from(history.is_recorded()));
    line!(text, "repl_backlog_size:{}", server.tunables.backlog);
    let first = if history.is_recorded() { history.backlog.start() + 1 } else { 0 };
    line!(text, "repl_backlog_first_byte_offset:{first}");
    line!(text, "repl_backlog_histlen:{}", history.backlog.len());
}

/// The fields that only a replica has.
fn upstream(server: &Server, link: &ParentLink, text: &mut String) {
    let up = link.client().is_some();
    line!(text, "role:slave");
    line!(text, "master_host:{}", link.address.0);
    line!(text, "master_port:{}", link.address.1);
    line!(text, "master_link_status:{}", if up { "up" } else { "down" });
    line!(
        text,
        "master_last_io_seconds_ago:{}",
        if up { (server.clock.millis_since(link.heard) / 1000) as i64 } else { -1 }
    );
    line!(text, "master_sync_in_progress:{}", u8::from(link.state() == LinkState::Syncing));
    if let Stage::Syncing(attach) = &link.stage {
        let (read, total) = attach.progress();
        let left = i64::try_from(total).unwrap_or(i64::MAX).saturating_sub_unsigned(read);
        line!(text, "master_sync_total_bytes:{total}");
        line!(text, "master_sync_read_bytes:{read}");
        line!(text, "master_sync_left_bytes:{left}");
        line!(text, "master_sync_perc:{:.2}", read as f64 * 100.0 / total.max(1) as f64);
        line!(text, "master_sync_last_io_seconds_ago:{}", server.clock.millis_since(link.heard) / 1000);
    }
    line!(text, "slave_read_repl_offset:{}", server.log.offset());
    line!(text, "slave_repl_offset:{}", server.log.offset());
    if let Some(age) = server
        .replication
        .data_age_ms(&server.log, &server.routing, server.clock)
        .filter(|age| *age < u64::MAX)
    {
        line!(text, "kv_data_age_ms:{age}");
    }
    if let Some(bytes) = server.replication.source_discarded_bytes() {
        line!(text, "kv_source_discarded_bytes:{bytes}");
    }
    if let Some(since) = link.down_since {
        line!(text, "master_link_down_since_seconds:{}", server.clock.millis_since(since) / 1000);
    }
    // While a snapshot loads, the replication stream is buffered on the upstream.
    line!(text, "replicas_repl_buffer_size:0");
    line!(text, "replicas_repl_buffer_peak:0");
    line!(text, "kv_link_error:{}", server.stats.last_link_error.replace(['\r', '\n'], " "));
    line!(text, "kv_follows_source:{}", u8::from(server.replication.source(&server.routing).is_some()));
    line!(text, "kv_stream_refused:{}", server.stats.stream_refused);
    line!(text, "kv_stream_left_out:{}", server.stats.stream_left_out);
    // A managed node may be migrating data from a server monitored by Sentinels. Priority 0 keeps
    // them from promoting it.
    let priority = server.config.settings.number("replica-priority");
    line!(text, "slave_priority:{}", if server.routing.is_managed() { 0 } else { priority });
    line!(text, "slave_read_only:{}", u8::from(server.tunables.replica_read_only));
    line!(text, "replica_announced:{}", u8::from(server.config.settings.bool("replica-announced")));
}
