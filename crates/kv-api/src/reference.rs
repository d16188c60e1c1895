//! Generates the KvCluster field reference from the CRD.

use std::fmt::Write as _;

use serde_json::{Map, Value};

const TITLE: &str = "\
# Fields of a KvCluster

This page lists all `spec` fields. It is generated from the CRD (`make crd`); `kubectl explain kvc.spec --recursive` shows the same
fields. The [manual](../README.md) explains how to use them.

A duration is a number followed by `ms`, `s`, `m` (minutes), `h`, `d` (24 hours) or `w`, such as `14d` or `1h30m`. Only its first unit can
be `d` or `w`. A size is a Kubernetes quantity, such as `500Mi` or `10Gi`.

";

const HEAD: &str = "| field | values | default | meaning |\n|---|---|---|---|\n";

/// Renders `docs/reference/spec.md` from the CRD.
#[must_use]
pub fn reference(definition: &Value) -> String {
    let schema = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";
    let spec = definition.pointer(schema).unwrap_or(&Value::Null);
    let (groups, single): (Vec<_>, Vec<_>) = fields(spec).partition(|(_, field)| has_fields(field));
    let mut text = format!("{TITLE}{HEAD}");
    for (name, field) in &single {
        text.push_str(&row(name, field, is_required(spec, name)));
        if let Some(items) = field.get("items").filter(|items| fields(items).count() > 1) {
            add_rows(&mut text, &format!("{name}[]."), items);
        }
    }
    for (name, field) in groups {
        // Writing to a String cannot fail.
        let _ = write!(text, "\n## {name}\n\n{}\n\n{HEAD}", description(field));
        add_rows(&mut text, "", field);
    }
    text
}

/// Renders `docs/reference/delegation.md` from the CRDs.
#[must_use]
pub fn delegation_reference() -> String {
    let mut text =
        "# Fields of a KvUser and a KvOperation\n\nThis page is generated from the CRDs (`make crd`). \
                    [Delegation](../operating/delegation.md) explains how to use these resources.\n"
            .to_owned();
    for definition in [crate::user_definition(), crate::operation_definition()] {
        let kind = definition.pointer("/spec/names/kind").and_then(Value::as_str).unwrap_or_default();
        let root = definition.pointer("/spec/versions/0/schema/openAPIV3Schema").unwrap_or(&Value::Null);
        // Writing to a String cannot fail.
        let _ = write!(text, "\n## {kind}\n\n{}\n\n{HEAD}", description(root));
        add_rows(&mut text, "spec.", root.pointer("/properties/spec").unwrap_or(&Value::Null));
        for (name, field) in fields(root.pointer("/properties/status").unwrap_or(&Value::Null)) {
            text.push_str(&format!("| `status.{name}` | {} | | {} |\n", values(field), description(field)));
        }
    }
    text
}

fn fields(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema.get("properties").and_then(Value::as_object).into_iter().flat_map(Map::iter)
}

fn has_fields(schema: &Value) -> bool {
    fields(schema).next().is_some()
}

fn add_rows(text: &mut String, prefix: &str, schema: &Value) {
    for (name, field) in fields(schema) {
        let path = format!("{prefix}{name}");
        text.push_str(&row(&path, field, is_required(schema, name)));
        add_rows(text, &format!("{path}."), field);
        if let Some(items) = field.get("items") {
            add_rows(text, &format!("{path}[]."), items);
        }
    }
}

fn is_required(schema: &Value, name: &str) -> bool {
    let required = schema.get("required").and_then(Value::as_array);
    required.is_some_and(|required| required.iter().any(|one| one == name))
}

fn row(path: &str, field: &Value, required: bool) -> String {
    let default = match field.get("default") {
        _ if required => "required".to_owned(),
        // The fields of an object have rows of their own.
        None | Some(Value::Object(_)) => String::new(),
        Some(Value::String(text)) => format!("`{text}`"),
        Some(other) => format!("`{other}`"),
    };
    format!("| `{path}` | {} | {default} | {} |\n", values(field), description(field))
}

/// Describes a field's allowed values as an enum list, a range or a type.
fn values(field: &Value) -> String {
    if let Some(words) = field.get("enum").and_then(Value::as_array) {
        let words: Vec<_> = words.iter().filter_map(Value::as_str).map(|word| format!("`{word}`")).collect();
        return words.join(", ");
    }
    let bound = |name| field.get(name).and_then(Value::as_f64);
    if let (Some(min), Some(max)) = (bound("minimum"), bound("maximum")) {
        return format!("{min} to {max}");
    }
    match field.get("type").and_then(Value::as_str) {
        Some("string") => "string",
        Some("integer" | "number") => "number",
        Some("boolean") => "`true`, `false`",
        Some("array") => "list",
        _ => "",
    }
    .to_owned()
}

/// The description of a field in one line, with `|` escaped for a table.
fn description(field: &Value) -> String {
    let text = field.get("description").and_then(Value::as_str).unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
}
