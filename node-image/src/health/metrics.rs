//! Renders the metrics published by the data thread, using prometheus-client.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;

use super::commands::{CommandCounts, Commands};

/// A Prometheus metric.
#[derive(Clone, Debug)]
pub struct Metric {
    /// The metric name, ending in the unit and, for counters, `_total`.
    pub name: &'static str,
    /// `counter` or `gauge`.
    pub kind: &'static str,
    /// The help text.
    pub help: &'static str,
    /// The names and values of the labels.
    pub labels: Vec<(&'static str, String)>,
    /// The value.
    pub value: f64,
}

/// Renders the metrics in the Prometheus text format. Metrics with the same name must be adjacent.
pub(super) fn text(metrics: Vec<Metric>, commands: Vec<CommandCounts>) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Published(metrics)));
    registry.register_collector(Box::new(Commands(commands)));
    let mut text = String::new();
    // Writing to a String cannot fail.
    let _ = prometheus_text::encode(&mut text, &registry);
    text
}

#[derive(Debug)]
struct Published(Vec<Metric>);

impl Collector for Published {
    fn encode(&self, mut page: DescriptorEncoder<'_>) -> fmt::Result {
        for family in self.0.chunk_by(|one, next| one.name == next.name) {
            let Some(first) = family.first() else { continue };
            // The library appends `_total` to counters.
            let counter = first.name.strip_suffix("_total").filter(|_| first.kind == "counter");
            let kind = if counter.is_some() { MetricType::Counter } else { MetricType::Gauge };
            let mut encoder =
                page.encode_descriptor(counter.unwrap_or(first.name), first.help, None, kind)?;
            for Metric { labels, value, .. } in family {
                let mut series = encoder.encode_family(labels)?;
                // Whole numbers are written without a decimal point.
                let whole = Some(*value as u64).filter(|whole| *whole as f64 == *value);
                match (counter, whole) {
                    (Some(_), Some(whole)) => ConstCounter::new(whole).encode(series)?,
                    (Some(_), None) => ConstCounter::new(*value).encode(series)?,
                    (None, Some(whole)) => series.encode_gauge(&whole)?,
                    (None, None) => series.encode_gauge(value)?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_keeps_its_name_and_its_fraction() {
        let busy =
            Metric { name: "busy_total", kind: "counter", help: "Busy.", labels: Vec::new(), value: 1.5 };
        assert_eq!(
            text(vec![busy], Vec::new()),
            "# HELP busy_total Busy.\n# TYPE busy_total counter\nbusy_total 1.5\n"
        );
    }
}
