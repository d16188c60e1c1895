//! Tiering statistics for `INFO`, metrics and the operator.

use std::fmt::Write as _;
use std::time::Duration;

use super::Tiering;
use crate::health::Metric;
use crate::keyspace::Keyspace;
use crate::keyspace::tier::{ChunkTable, Unreadable};
use crate::server::Clients;
use crate::warning;

#[derive(Debug, Default)]
pub(super) struct Counts {
    reads: u64,
    hits: u64,
    blocking_reads: u64,
    read_errors: u64,
    /// Values prefetched for commands that have not run yet. Those commands will find the values in memory,
    /// but must not count as hits.
    unclaimed: u64,
    /// Value of [`ChunkTable::blocking_reads`] before the current command.
    part_reads: u64,
    last_error: String,
    pub(super) compacted: u64,
}

impl Counts {
    pub(super) fn note_fetch(&mut self) {
        self.reads += 1;
        self.unclaimed += 1;
    }

    /// Counts the outcome of loading a value for a command. Returns whether it was a hit.
    pub(super) fn note_load(&mut self, outcome: &Result<Option<bool>, Unreadable>) -> bool {
        let hits = self.hits;
        match outcome {
            Ok(None) => {}
            Ok(Some(false)) if self.unclaimed > 0 => self.unclaimed -= 1,
            Ok(Some(false)) => self.hits += 1,
            Ok(Some(true)) => (self.reads, self.blocking_reads) = (self.reads + 1, self.blocking_reads + 1),
            Err(error) => self.note_error(error),
        }
        self.hits > hits
    }

    pub(super) fn note_error(&mut self, error: &Unreadable) {
        if self.read_errors.is_power_of_two() || self.read_errors == 0 {
            warning!("{error}");
        }
        (self.read_errors, self.last_error) = (self.read_errors + 1, error.to_string());
    }

    pub(super) fn begin_command(&mut self, parts: &ChunkTable) {
        self.part_reads = parts.blocking_reads();
    }

    /// Counts the chunks that a command read synchronously.
    pub(super) fn end_command(&mut self, parts: &ChunkTable) {
        let reads = parts.blocking_reads() - self.part_reads;
        (self.reads, self.blocking_reads) = (self.reads + reads, self.blocking_reads + reads);
    }
}

/// A statistic: `INFO` field name, metric name, metric help text and value.
type Figure = (&'static str, &'static str, &'static str, u64);

impl Tiering {
    fn figures(&self, keyspace: &Keyspace, clients: &Clients) -> Vec<Figure> {
        let (space, counts) = (self.store.space(), &self.counts);
        let waiting = match self.fetches.running() {
            0 => 0,
            _ => clients.iter().filter(|(_, client)| client.fetching.waits()).count(),
        };
        vec![
            (
                "cold_keys",
                "kv_tiering_cold_keys",
                "Keys whose values are only on disk.",
                keyspace.cold().keys as u64,
            ),
            (
                "keys_in_parts",
                "kv_tiering_keys_in_parts",
                "Collections stored in chunks.",
                keyspace.cold().in_parts as u64,
            ),
            ("cold_bytes", "kv_tiering_cold_bytes", "Bytes of the live values on disk.", space.live),
            (
                "disk_bytes",
                "kv_tiering_disk_bytes",
                "Size of the segment files, including garbage.",
                space.files,
            ),
            (
                "disk_limit_bytes",
                "kv_tiering_disk_limit_bytes",
                "Maximum size of the live values on disk.",
                self.room.disk_limit,
            ),
            (
                "waiting_clients",
                "kv_tiering_waiting_clients",
                "Clients waiting for a value to be read from disk.",
                waiting as u64,
            ),
            (
                "pending_bytes",
                "kv_tiering_pending_bytes",
                "Bytes in memory waiting to be written to disk.",
                self.store.live_and_pending().1,
            ),
            (
                "delayed_write_rate",
                "kv_tiering_delayed_write_rate",
                "Write rate limit in bytes per second while compaction catches up; 0 if not throttled.",
                self.slowdown.rate.unwrap_or(0),
            ),
            ("reads", "kv_tiering_reads_total", "Values read from disk for commands.", counts.reads),
            ("hits", "kv_tiering_hits_total", "Values that commands found in memory.", counts.hits),
            (
                "blocking_reads",
                "kv_tiering_blocking_reads_total",
                "Disk reads that blocked all clients.",
                counts.blocking_reads,
            ),
            (
                "read_errors",
                "kv_tiering_read_errors_total",
                "Commands whose value could not be read.",
                counts.read_errors,
            ),
            (
                "written_bytes",
                "kv_tiering_written_bytes_total",
                "Bytes appended to segments.",
                self.store.appended(),
            ),
            (
                "compacted_bytes",
                "kv_tiering_compacted_bytes_total",
                "Bytes that compaction has copied.",
                counts.compacted,
            ),
        ]
    }

    /// Writes the fields of `INFO tiering`.
    pub(super) fn describe(&self, keyspace: &Keyspace, clients: &Clients, text: &mut String) {
        for (name, .., value) in self.figures(keyspace, clients) {
            let _ = write!(text, "tiering_{name}:{value}\r\n");
        }
        // The dashboard limits its key scan on older nodes, which lack this field.
        text.push_str("tiering_memory_usage_loads_values:0\r\n");
        let _ = write!(text, "tiering_last_error:{}\r\n", self.counts.last_error);
    }

    pub(super) fn metrics(&self, keyspace: &Keyspace, clients: &Clients) -> impl Iterator<Item = Metric> {
        self.figures(keyspace, clients).into_iter().map(|(_, name, help, value)| {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            Metric { name, kind, help, labels: Vec::new(), value: value as f64 }
        })
    }

    /// Returns an error message if a value has been unreadable for at least `least`.
    pub(super) fn damage(&self, least: Duration) -> Option<String> {
        let (why, _) = self.store.damage().filter(|(_, age)| *age >= least)?;
        Some(format!("A value cannot be read from the disk: {why}"))
    }
}
