//! Builds the CustomResourceDefinition from the derived schema and the rules that the derive macro cannot
//! express.

use std::borrow::Cow;

#[cfg(feature = "kubernetes")]
use kube::CustomResourceExt;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
#[cfg(feature = "kubernetes")]
use serde_json::Value;
use serde_json::json;

use super::Scalar;
#[cfg(feature = "kubernetes")]
use super::kv_backup::KvBackup;
#[cfg(feature = "kubernetes")]
use super::{KvCluster, KvClusterStatus};

/// Maximum length of a KvCluster name. Pod names and labels derived from it must fit in 63 characters.
pub const MAX_NAME: usize = 40;

/// Maximum length of the name of a KvUser or KvOperation.
pub const MAX_OBJECT_NAME: usize = 128;

/// Maximum length of a duration string. Every allowed duration fits.
pub const MAX_DURATION: usize = 16;

impl JsonSchema for Scalar {
    fn schema_name() -> Cow<'static, str> {
        "Scalar".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "x-kubernetes-int-or-string": true })
    }

    fn inline_schema() -> bool {
        true
    }
}

/// The schema of a map of quantities. The API's own type would add a long essay on quantities to every description.
pub(super) fn quantities(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 32,
        "additionalProperties": { "x-kubernetes-int-or-string": true },
    })
}

/// Schema of a timestamp. Deriving it from the Kubernetes API types would compile the schemas of all objects,
/// which is slow.
pub(super) fn time(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "format": "date-time" })
}

/// Schema of an optional timestamp.
pub(super) fn optional_time(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": ["string", "null"], "format": "date-time" })
}

/// Schema of a standard Kubernetes condition list.
pub(super) fn conditions(_: &mut SchemaGenerator) -> Schema {
    let text = |description: &str| json!({ "type": "string", "description": description });
    json_schema!({
        "type": "array",
        "items": {
            "type": "object",
            "description": "A condition.",
            "required": ["lastTransitionTime", "message", "reason", "status", "type"],
            "properties": {
                "lastTransitionTime": {
                    "type": "string", "format": "date-time", "description": "When the status last changed.",
                },
                "message": text("Human-readable explanation, including any suggested action."),
                "observedGeneration": {
                    "type": "integer", "format": "int64", "description": "The metadata.generation that the condition is based on.",
                },
                "reason": text("Machine-readable reason, in CamelCase."),
                "status": text("True, False or Unknown."),
                "type": text("Type of the condition."),
            },
        },
    })
}

/// The CustomResourceDefinition as JSON.
#[must_use]
#[cfg(feature = "kubernetes")]
pub fn definition() -> Value {
    let mut value = json!(KvCluster::crd());
    tidy(&mut value);
    let root = "/spec/versions/0/schema/openAPIV3Schema";
    if let Some(Value::Object(schema)) = value.pointer_mut(root) {
        let rules = std::iter::once(name_rule()).chain(super::restore::root_rules());
        let rules = rules.chain(super::active_active::root_rules());
        schema.insert("x-kubernetes-validations".into(), rules.collect());
    }
    if let Some(Value::Object(status)) = value.pointer_mut(&format!("{root}/properties/status")) {
        status.insert("default".into(), json!({ "observedGeneration": KvClusterStatus::UNSEEN }));
    }
    value
}

/// The CustomResourceDefinition of KvBackups as JSON.
#[cfg(feature = "kubernetes")]
pub fn backup_definition() -> Value {
    let mut value = json!(KvBackup::crd());
    tidy(&mut value);
    value
}

/// The CustomResourceDefinition of KvUsers as JSON.
#[cfg(feature = "kubernetes")]
pub fn user_definition() -> Value {
    let mut value = with_root_rules(json!(super::kv_user::KvUser::crd()), Some(super::kv_user::root_rule()));
    let status = "/spec/versions/0/schema/openAPIV3Schema/properties/status";
    if let Some(Value::Object(status)) = value.pointer_mut(status) {
        status.insert("default".into(), json!({ "observedGeneration": KvClusterStatus::UNSEEN }));
    }
    value
}

/// The CustomResourceDefinition of KvOperations as JSON.
#[cfg(feature = "kubernetes")]
pub fn operation_definition() -> Value {
    with_root_rules(json!(super::kv_operation::KvOperation::crd()), None)
}

/// Completes the derived definition of KvUsers or KvOperations.
#[cfg(feature = "kubernetes")]
fn with_root_rules(mut definition: Value, rule: Option<Value>) -> Value {
    tidy(&mut definition);
    let name = json!({
        "rule": format!("self.metadata.name.size() <= {MAX_OBJECT_NAME}"),
        "message": format!("metadata.name must have at most {MAX_OBJECT_NAME} characters"),
    });
    if let Some(Value::Object(schema)) = definition.pointer_mut("/spec/versions/0/schema/openAPIV3Schema") {
        schema.insert("x-kubernetes-validations".into(), std::iter::once(name).chain(rule).collect());
    }
    definition
}

/// The CustomResourceDefinition for `crds/`.
///
/// # Errors
/// Fails if YAML serialization fails, which would be a bug.
#[cfg(feature = "kubernetes")]
pub fn definition_yaml() -> Result<String, serde_saphyr::ser::Error> {
    yaml_of(&definition())
}

/// Like [`definition_yaml`], for any definition.
#[cfg(feature = "kubernetes")]
pub fn yaml_of(definition: &Value) -> Result<String, serde_saphyr::ser::Error> {
    Ok(format!("---\n{}", serde_saphyr::to_string(definition)?))
}

/// The CustomResourceDefinition as a Helm chart template. Helm keeps it on uninstall, because deleting it
/// would delete all KvClusters.
///
/// The spec preserves unknown fields, so that rolling back to this chart does not prune the fields of a later
/// release. Instead, the chart's admission policy rejects newly added unknown fields, except in the objects
/// listed in the `kvcluster.io/free-form` annotation.
///
/// # Errors
/// If YAML serialization fails, which would be a bug.
#[cfg(feature = "kubernetes")]
pub fn definition_template() -> Result<String, serde_saphyr::ser::Error> {
    template_of(definition())
}

/// Like [`definition_template`], for any definition.
#[cfg(feature = "kubernetes")]
pub fn template_of(mut definition: Value) -> Result<String, serde_saphyr::ser::Error> {
    let mut free_form = Vec::new();
    if let Some(spec) = definition.pointer_mut("/spec/versions/0/schema/openAPIV3Schema/properties/spec") {
        keep_unknown_fields("spec", spec, &mut free_form);
    }
    let annotations =
        json!({ "helm.sh/resource-policy": "keep", "kvcluster.io/free-form": free_form.join(",") });
    annotated_template(definition, annotations)
}

/// Like [`template_of`], but the API server rejects unknown fields. This is for resources in which an ignored field would
/// change the meaning, such as a misspelled `passwordsFrom`.
#[cfg(feature = "kubernetes")]
pub fn strict_template_of(definition: Value) -> Result<String, serde_saphyr::ser::Error> {
    annotated_template(definition, json!({ "helm.sh/resource-policy": "keep" }))
}

#[cfg(feature = "kubernetes")]
fn annotated_template(mut definition: Value, annotations: Value) -> Result<String, serde_saphyr::ser::Error> {
    if let Some(Value::Object(metadata)) = definition.get_mut("metadata") {
        metadata.insert("annotations".into(), annotations);
    }
    let yaml = serde_saphyr::to_string(&definition)?;
    Ok(format!("{{{{- if .Values.crds.install }}}}\n{yaml}{{{{- end }}}}\n"))
}

/// Makes every object in a schema preserve unknown fields. The paths of objects that already preserved them are
/// appended to `free_form`.
#[cfg(feature = "kubernetes")]
fn keep_unknown_fields(path: &str, schema: &mut Value, free_form: &mut Vec<String>) {
    let Value::Object(schema) = schema else { return };
    if let Some(items) = schema.get_mut("items") {
        keep_unknown_fields(&format!("{path}[]"), items, free_form);
    }
    if !schema.contains_key("properties") {
        return;
    }
    if schema.insert("x-kubernetes-preserve-unknown-fields".into(), json!(true)).is_some() {
        free_form.push(path.to_owned());
    } else if let Some(Value::Object(fields)) = schema.get_mut("properties") {
        for (name, field) in fields {
            keep_unknown_fields(&format!("{path}.{name}"), field, free_form);
        }
    }
}

#[cfg(feature = "kubernetes")]
fn name_rule() -> Value {
    json!({
        "rule": format!(
            "self.metadata.name.size() <= {MAX_NAME} && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')"
        ),
        "message": format!(
            "metadata.name must have at most {MAX_NAME} characters, start with a lower-case letter and \
             contain only lower-case letters, digits or '-', because Services and pods are named after it"
        ),
    })
}

/// Removes Rust's unsigned integer formats, which the API server warns about, and converts whole floats to
/// integers.
#[cfg(feature = "kubernetes")]
fn tidy(value: &mut Value) {
    match value {
        Value::Object(map) => {
            if map.get("format").and_then(Value::as_str).is_some_and(|format| format.starts_with("uint")) {
                map.remove("format");
            }
            map.values_mut().for_each(tidy);
        }
        Value::Array(items) => items.iter_mut().for_each(tidy),
        Value::Number(number) => {
            let whole = number.as_f64().filter(|float| float.fract() == 0.0 && float.abs() < 1e9);
            if let Some(whole) = whole {
                #[allow(clippy::cast_possible_truncation, reason = "it is whole and small")]
                let whole = whole as i64;
                *value = json!(whole);
            }
        }
        _ => {}
    }
}

#[cfg(all(test, feature = "kubernetes"))]
mod tests {
    use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

    use super::*;

    #[test]
    fn the_definition_is_one_that_the_api_knows() {
        let crd: CustomResourceDefinition = serde_json::from_value(definition()).unwrap();
        assert_eq!(crd.metadata.name.as_deref(), Some("kvclusters.kvcluster.io"));
        assert_eq!(crd.spec.names.short_names, Some(vec!["kvc".into()]));
        assert_eq!(crd.spec.names.categories, Some(vec!["kv".into()]));
    }

    #[test]
    fn every_field_of_the_spec_is_described() {
        fn walk(path: &str, schema: &Value, missing: &mut Vec<String>) {
            for (name, field) in schema.get("properties").and_then(Value::as_object).into_iter().flatten() {
                let path = format!("{path}.{name}");
                if field.get("description").is_none() {
                    missing.push(path.clone());
                }
                walk(&path, field, missing);
            }
        }
        let definition = definition();
        let schema = definition.pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec").unwrap();
        let mut missing = Vec::new();
        walk("spec", schema, &mut missing);
        assert_eq!(missing, Vec::<String>::new());
    }

    #[test]
    fn defaults_are_visible() {
        let definition = definition();
        let default = |path: &str| {
            definition
                .pointer(&format!(
                    "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/{path}/default"
                ))
                .cloned()
        };
        assert_eq!(default("replicasPerShard"), Some(json!(1)));
        assert_eq!(
            default("failover"),
            Some(json!({
                "downAfter": "2s", "onIsolation": "RefuseWrites", "onQuorumLoss": "Abort", "failback": "Never", "failbackAfter": "1m",
                "gameDays": "Forbidden",
            }))
        );
        assert_eq!(default("replication/properties/topology/properties/type"), Some(json!("Star")));
        assert_eq!(default("storage/properties/volume/properties/retention"), Some(json!("Retain")));
    }

    #[test]
    fn the_charts_definition_drops_no_field_of_a_later_release() {
        fn walk(path: &str, schema: &Value) {
            let keeps = schema["x-kubernetes-preserve-unknown-fields"] == true;
            assert!(keeps || schema.get("properties").is_none(), "{path}");
            let fields = schema.get("properties").and_then(Value::as_object).into_iter().flatten();
            fields.for_each(|(name, field)| walk(&format!("{path}.{name}"), field));
            let parts = ["items", "additionalProperties"].into_iter().filter_map(|part| schema.get(part));
            parts.for_each(|part| walk(path, part));
        }
        let template = definition_template().unwrap();
        let yaml: Vec<_> = template.lines().filter(|line| !line.starts_with("{{")).collect();
        let definition: Value = serde_saphyr::from_str(&yaml.join("\n")).unwrap();
        let parts = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"];
        walk("spec", &parts["spec"]);
        assert_eq!(parts["status"]["default"], json!({ "observedGeneration": -1 }));
    }

    /// The committed CRDs, chart templates and field reference must match the generated ones.
    /// `KV_UPDATE_GOLDEN=1` regenerates them, as does `make crd`.
    #[test]
    fn installed_definitions_do_not_drift() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let files = [
            ("crds/kvclusters.yaml", definition_yaml().unwrap()),
            ("charts/kvcluster/templates/crd.yaml", definition_template().unwrap()),
            ("crds/kvbackups.yaml", yaml_of(&backup_definition()).unwrap()),
            ("charts/kvcluster/templates/crd-kvbackups.yaml", template_of(backup_definition()).unwrap()),
            ("crds/kvusers.yaml", yaml_of(&user_definition()).unwrap()),
            ("charts/kvcluster/templates/crd-kvusers.yaml", strict_template_of(user_definition()).unwrap()),
            ("crds/kvoperations.yaml", yaml_of(&operation_definition()).unwrap()),
            (
                "charts/kvcluster/templates/crd-kvoperations.yaml",
                strict_template_of(operation_definition()).unwrap(),
            ),
            ("docs/reference/delegation.md", crate::delegation_reference()),
            ("docs/reference/spec.md", crate::reference(&definition())),
            ("docs/reference/status.md", crate::status_reference::render()),
        ];
        for (file, printed) in files {
            if std::env::var_os("KV_UPDATE_GOLDEN").is_some() {
                std::fs::write(root.join(file), &printed).unwrap();
            }
            let found = std::fs::read_to_string(root.join(file)).unwrap_or_default();
            assert_eq!(found, printed, "{file} differs from the types: run `make crd`");
        }
    }
}
