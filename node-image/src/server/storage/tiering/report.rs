//! What `INFO`, the metrics and the operator learn of the values on disk.

use std::fmt::Write as _;
use std::time::Duration;

use super::Tiering;
use crate::health::Metric;
use crate::keyspace::Keyspace;
use crate::keyspace::tier::{Parts, Unreadable};
use crate::server::Clients;
use crate::warning;

#[derive(Debug, Default)]
pub(super) struct Counts {
    reads: u64,
    hits: u64,
    blocking_reads: u64,
    read_errors: u64,
    /// Values that were read for commands which have not run yet. These will find them in memory, but have no hit.
    unclaimed: u64,
    /// [`Parts::blocking_reads`] before the present command.
    part_reads: u64,
    last_error: String,
    pub(super) compacted: u64,
}

impl Counts {
    pub(super) fn note_fetch(&mut self) {
        self.reads += 1;
        self.unclaimed += 1;
    }

    /// Counts what a command has found of a value. Returns whether it is a hit.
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

    pub(super) fn begin_command(&mut self, parts: &Parts) {
        self.part_reads = parts.blocking_reads();
    }

    /// Counts the parts that a command has read by itself.
    pub(super) fn end_command(&mut self, parts: &Parts) {
        let reads = parts.blocking_reads() - self.part_reads;
        (self.reads, self.blocking_reads) = (self.reads + reads, self.blocking_reads + reads);
    }
}

/// A figure: its field in `INFO`, its metric, the metric's help, and its value.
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
                "Collections that are kept in parts.",
                keyspace.cold().in_parts as u64,
            ),
            ("cold_bytes", "kv_tiering_cold_bytes", "Bytes of the live values on disk.", space.live),
            (
                "disk_bytes",
                "kv_tiering_disk_bytes",
                "Bytes of the segments, with their garbage.",
                space.files,
            ),
            (
                "disk_limit_bytes",
                "kv_tiering_disk_limit_bytes",
                "The most bytes of live values on disk.",
                self.room.disk_limit,
            ),
            (
                "waiting_clients",
                "kv_tiering_waiting_clients",
                "Clients that wait for a value.",
                waiting as u64,
            ),
            (
                "pending_bytes",
                "kv_tiering_pending_bytes",
                "Bytes that wait in memory for the disk.",
                self.store.live_and_pending().1,
            ),
            (
                "delayed_write_rate",
                "kv_tiering_delayed_write_rate",
                "The bytes in a second to which writes are slowed for compaction; 0 if they are not.",
                self.slowdown.rate.unwrap_or(0),
            ),
            ("reads", "kv_tiering_reads_total", "Values that commands needed from the disk.", counts.reads),
            ("hits", "kv_tiering_hits_total", "Values that commands found in memory.", counts.hits),
            (
                "blocking_reads",
                "kv_tiering_blocking_reads_total",
                "Reads for which all clients waited.",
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

    /// Writes lines of `INFO tiering`.
    pub(super) fn describe(&self, keyspace: &Keyspace, clients: &Clients, text: &mut String) {
        for (name, .., value) in self.figures(keyspace, clients) {
            let _ = write!(text, "tiering_{name}:{value}\r\n");
        }
        let _ = write!(text, "tiering_last_error:{}\r\n", self.counts.last_error);
    }

    pub(super) fn metrics(&self, keyspace: &Keyspace, clients: &Clients) -> impl Iterator<Item = Metric> {
        self.figures(keyspace, clients).into_iter().map(|(_, name, help, value)| {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            Metric { name, kind, help, labels: Vec::new(), value: value as f64 }
        })
    }

    /// What is wrong, if a value has been unreadable for at least this time.
    pub(super) fn damage(&self, least: Duration) -> Option<String> {
        let (why, _) = self.store.damage().filter(|(_, age)| *age >= least)?;
        Some(format!("A value cannot be read from the disk: {why}"))
    }
}
