//! Describes the form that a field must have, for values that cannot be deserialized.
//!
//! Serde's own messages name Rust types, and quote the value even if it is a password.

use std::sync::LazyLock;

use schemars::generate::SchemaSettings;
use serde_json::Value;
use serde_path_to_error::{Error, Segment};

use super::{KvClusterSpec, duration};

const STRING: &str = "a string (put numbers and words such as yes, no, on and off in quotes)";
const NUMBER_OR_STRING: &str =
    "a number or a string (put decimals and words such as yes, no, on and off in quotes)";

/// Example values of string fields, by field name.
const EXAMPLES: [(&[&str], &str); 7] = [
    (&["size", "maxSize", "max"], "10Gi"),
    (&["min"], "1Gi"),
    (&["maxBytesPerSecond"], "50Mi"),
    (&["cron", "start"], "\"0 2 * * *\""),
    (&["duration"], "2h"),
    (&["url"], "s3://BUCKET/PREFIX"),
    (&["time"], "2026-12-26T09:00:00Z"),
];

static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
    let settings = SchemaSettings::openapi3().with(|settings| settings.inline_subschemas = true);
    settings.into_generator().into_root_schema_for::<KvClusterSpec>().to_value()
});

/// Explains an error in a KvCluster, using the schema if the field is in the spec.
pub(super) fn of_cluster(error: &Error<serde_json::Error>) -> String {
    let mut path = error.path().iter();
    let is_in_spec = matches!(path.next(), Some(Segment::Map { key }) if key == "spec");
    let field = path.try_fold(("spec", &*SCHEMA), |(name, schema), segment| match segment {
        Segment::Seq { .. } => Some((name, schema.get("items")?)),
        Segment::Map { key } => {
            Some((key.as_str(), property(schema, key).or(schema.get("additionalProperties"))?))
        }
        Segment::Enum { .. } | Segment::Unknown => Some((name, schema)),
    });
    let Some((name, schema)) = field.filter(|_| is_in_spec) else { return of_any(error.inner()) };
    let (message, form) = (error.inner().to_string(), form(name, schema));
    if message.starts_with("missing field") {
        format!("{message}: must be {form}")
    } else {
        format!("must be {form}")
    }
}

/// Explains an error in a value that has no schema.
pub fn of_any(error: &serde_json::Error) -> String {
    let message = error.to_string();
    if message.starts_with("missing field") {
        return message;
    }
    let form = match message.rsplit_once(", expected ").map(|(_, expected)| expected) {
        None => return "has an invalid value".to_owned(),
        Some("u8" | "u16" | "u32" | "u64" | "i32" | "i64") => "a whole number",
        Some("a boolean") => "true or false",
        Some("a sequence") => "a list",
        Some("a string" | "string or map") => STRING,
        Some(expected) if expected.starts_with("one of `") || expected.starts_with('`') => expected,
        Some(expected) => match expected.to_ascii_lowercase() {
            name if name.contains("quantity") => "a quantity such as 1Gi",
            name if name.contains("intorstring") || name.contains("integer") => NUMBER_OR_STRING,
            name if name.contains("time") => "a timestamp such as 2026-12-26T09:00:00Z",
            _ => "an object",
        },
    };
    format!("must be {form}")
}

fn property<'a>(schema: &'a Value, name: &str) -> Option<&'a Value> {
    schema.get("properties")?.get(name)
}

fn text<'a>(schema: &'a Value, keyword: &str) -> Option<&'a str> {
    schema.get(keyword)?.as_str()
}

fn list<'a>(schema: &'a Value, keyword: &str) -> &'a [Value] {
    schema.get(keyword).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// The values of an enum, or none for other types.
fn choices(schema: &Value) -> Vec<&str> {
    let variants = list(schema, "oneOf").iter().chain(list(schema, "anyOf")).flat_map(choices);
    list(schema, "enum").iter().filter_map(Value::as_str).chain(variants).collect()
}

fn string_example(name: &str) -> Option<&'static str> {
    EXAMPLES.iter().find(|(names, _)| names.contains(&name)).map(|(_, example)| *example)
}

fn form(name: &str, schema: &Value) -> String {
    let choices = choices(schema);
    let fields = schema.get("properties").and_then(Value::as_object).filter(|fields| !fields.is_empty());
    match (text(schema, "type"), fields) {
        _ if !choices.is_empty() => format!("one of {}", choices.join(", ")),
        _ if text(schema, "pattern") == Some(duration::PATTERN) => {
            format!("a duration: {}", duration::FORMAT)
        }
        (Some("string"), _) => {
            string_example(name).map_or(STRING.to_owned(), |example| format!("a string such as {example}"))
        }
        (Some("boolean"), _) => "true or false".to_owned(),
        (Some("integer"), _) => match schema.get("minimum").zip(schema.get("maximum")) {
            Some((min, max)) => format!("a whole number from {min} to {max}, without quotes"),
            None => "a whole number, without quotes".to_owned(),
        },
        (Some("array"), _) => format!("a list such as {}", example(name, schema)),
        (Some("object"), Some(fields)) if list(schema, "required").is_empty() => {
            let names: Vec<_> = fields.keys().map(String::as_str).collect();
            format!("an object such as {{}}, with any of the fields {}", names.join(", "))
        }
        (Some("object"), _) => format!("an object such as {}", example(name, schema)),
        _ => NUMBER_OR_STRING.to_owned(),
    }
}

/// A value in YAML flow style that has all required fields.
fn example(name: &str, schema: &Value) -> String {
    if let Some(choice) = choices(schema).first() {
        return (*choice).to_owned();
    }
    match text(schema, "type") {
        Some("integer") => "1".to_owned(),
        Some("array") => format!("[{}]", example(name, schema.get("items").unwrap_or(&Value::Null))),
        Some("object") if schema.get("additionalProperties").is_some() => "{NAME: VALUE}".to_owned(),
        Some("object") => {
            let required = list(schema, "required").iter().filter_map(Value::as_str);
            let fields = required
                .filter_map(|name| Some(format!("{name}: {}", example(name, property(schema, name)?))));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        _ => string_example(name).unwrap_or("\"...\"").to_owned(),
    }
}
