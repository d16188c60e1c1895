//! The operator's JSON log format. Every line about a cluster has `namespace` and `cluster` fields,
//! regardless of where it is logged.

use std::fmt;

use serde_json::{Map, Value};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::{Format, Json, JsonFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

/// Fields that a log line inherits from its enclosing spans.
const INHERITED: [&str; 2] = ["namespace", "cluster"];

/// Writes an event as one flat JSON object.
pub(super) struct Flat(Format<Json>);

impl Flat {
    pub(super) fn new() -> Self {
        Self(Format::default().json().flatten_event(true).with_current_span(false).with_span_list(false))
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, JsonFields> for Flat {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, JsonFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        writer.write_str(line.trim_end().strip_suffix('}').ok_or(fmt::Error)?)?;
        let spans = context.event_scope().into_iter().flatten();
        let spans: Vec<Map<String, Value>> = spans
            .filter_map(|span| {
                serde_json::from_str(span.extensions().get::<FormattedFields<JsonFields>>()?).ok()
            })
            .collect();
        for name in INHERITED.into_iter().filter(|name| event.metadata().fields().field(name).is_none()) {
            if let Some(value) = spans.iter().find_map(|fields| fields.get(name)) {
                write!(writer, ",\"{name}\":{value}")?;
            }
        }
        writer.write_str("}\n")
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_line_names_namespace_and_cluster_once() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let log = tracing_subscriber::fmt().json().event_format(Flat::new()).with_writer(Arc::clone(&file));
        tracing::subscriber::with_default(log.finish(), || {
            tracing::info!("of no cluster");
            let _cluster = kv_kubernetes::controller::span("market", "shop").entered();
            let _inner = tracing::info_span!("inner", other = 1).entered();
            tracing::warn!(shard = 3, "of a cluster");
            tracing::info!(cluster = "shop", "with its name");
        });
        let mut text = String::new();
        (&*file).rewind().unwrap();
        (&*file).read_to_string(&mut text).unwrap();
        let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let names =
            |line: &Value| [line["level"].clone(), line["namespace"].clone(), line["cluster"].clone()];
        assert_eq!(names(&lines[0]), ["INFO".into(), Value::Null, Value::Null]);
        assert_eq!(names(&lines[1]), ["WARN", "market", "shop"]);
        assert_eq!(names(&lines[2]), ["INFO", "market", "shop"]);
        assert_eq!(text.matches("\"cluster\"").count(), 2, "{text}");
    }
}
