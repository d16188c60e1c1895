//! Per-command metrics: call counts and durations.

use std::fmt;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

/// Bucket upper bounds, in microseconds. There are few because each adds a time series per command and node.
const BOUNDS: [u32; 10] = [5, 25, 100, 500, 1_000, 5_000, 25_000, 100_000, 500_000, 2_500_000];

/// A histogram of a command's durations. Calls are sampled, and each sample is weighted by the number of
/// calls since the previous one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Durations {
    buckets: [u64; BOUNDS.len()],
    count: u64,
    seconds: f64,
}

impl Durations {
    /// Records a sample. `calls` is the total number of calls so far.
    pub(crate) fn record(&mut self, took: Duration, calls: u64) {
        let weight = calls.saturating_sub(self.count);
        let place = BOUNDS.partition_point(|bound| u128::from(*bound) * 1000 < took.as_nanos());
        self.buckets.get_mut(place).into_iter().for_each(|bucket| *bucket += weight);
        self.count += weight;
        self.seconds += took.as_secs_f64() * weight as f64;
    }
}

/// The counters of a command that has been used.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommandCounts {
    pub name: &'static str,
    pub calls: u64,
    pub rejected: u64,
    pub failed: u64,
    pub durations: Durations,
}

/// A counter's name, help text and getter. The library appends `_total` to the name.
type Counter = (&'static str, &'static str, fn(&CommandCounts) -> u64);

const COUNTERS: [Counter; 3] = [
    (
        "kv_command_calls",
        "Calls of the command, including those from scripts and the replication stream.",
        |it| it.calls,
    ),
    ("kv_command_rejected_calls", "Calls that were rejected or redirected.", |it| it.rejected),
    ("kv_command_failed_calls", "Calls that ran and returned an error.", |it| it.failed),
];

#[derive(Debug)]
pub(super) struct Commands(pub Vec<CommandCounts>);

impl Collector for Commands {
    fn encode(&self, mut page: DescriptorEncoder<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        for (name, help, value) in COUNTERS {
            let mut family = page.encode_descriptor(name, help, None, MetricType::Counter)?;
            for command in &self.0 {
                let labels = [("command", command.name)];
                ConstCounter::new(value(command)).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Command execution time, excluding waits. For constant-time commands, it is estimated from \
             one call in 64.";
        let mut family =
            page.encode_descriptor("kv_command_duration_seconds", help, None, MetricType::Histogram)?;
        for CommandCounts { name, durations, .. } in &self.0 {
            let labels = [("command", *name)];
            let buckets: Vec<_> =
                BOUNDS.iter().map(|bound| f64::from(*bound) / 1e6).zip(durations.buckets).collect();
            family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
                durations.seconds,
                durations.count,
                &buckets,
                None,
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timed_call_stands_for_those_since_the_last_one() {
        let mut durations = Durations::default();
        durations.record(Duration::from_micros(25), 64);
        durations.record(Duration::from_secs(3), 65);
        let get = CommandCounts { name: "get", calls: 70, rejected: 2, failed: 1, durations };
        let text = super::super::metrics::text(Vec::new(), vec![get]);
        for line in [
            "kv_command_calls_total{command=\"get\"} 70",
            "kv_command_rejected_calls_total{command=\"get\"} 2",
            "kv_command_duration_seconds_bucket{command=\"get\",le=\"2.5\"} 64",
            "kv_command_duration_seconds_bucket{command=\"get\",le=\"+Inf\"} 65",
        ] {
            assert!(text.lines().any(|other| other == line), "{line}: {text}");
        }
        assert_eq!(durations.buckets[..2], [0, 64]);
    }
}
