//! User-defined labels and annotations for a cluster's objects.

use std::collections::BTreeMap;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::validate::Findings;

/// Label and annotation prefix reserved for the operator, which uses it to find its objects.
const RESERVED: &str = "kvcluster.io/";

/// Labels and annotations of objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))",
        "message": "labels that begin with kvcluster.io/ are set by the operator",
    },
    {
        "rule": "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))",
        "message": "annotations that begin with kvcluster.io/ are set by the operator",
    },
]))]
pub struct Metadata {
    /// Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "labels")]
    pub labels: BTreeMap<String, String>,

    /// Annotations. The prefix `kvcluster.io/` is reserved for the operator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "annotations")]
    pub annotations: BTreeMap<String, String>,
}

impl Metadata {
    /// Whether there is neither a label nor an annotation.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.annotations.is_empty()
    }
}

fn labels(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 64,
        "additionalProperties": {
            "type": "string", "maxLength": 63, "pattern": "^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$",
        },
    })
}

fn annotations(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 64,
        "additionalProperties": { "type": "string", "maxLength": 4096 },
    })
}

impl Findings {
    /// Validates label values and all names, since the schema cannot check names. `field` is the path of the
    /// metadata.
    pub(super) fn metadata(&mut self, field: &str, metadata: &Metadata) {
        for (kind, map) in [("labels", &metadata.labels), ("annotations", &metadata.annotations)] {
            for (name, value) in map {
                let path = format!("{field}.{kind}.{name}");
                self.require(!name.starts_with(RESERVED), &path, || {
                    format!("{kind} that begin with {RESERVED} are set by the operator")
                });
                self.require(is_name(name), &path, || {
                    "the name must look like `team` or `example.com/team`: at most 63 letters, digits, \
                     '-', '_' and '.', beginning and ending with a letter or digit"
                        .to_owned()
                });
                self.require(kind == "annotations" || value.is_empty() || is_word(value), &path, || {
                    format!(
                        "must have at most 63 letters, digits, '-', '_' and '.', and begin and end with a \
                         letter or digit; got {value:?}"
                    )
                });
            }
        }
    }
}

/// Whether this is a valid Kubernetes label or annotation name.
fn is_name(name: &str) -> bool {
    match name.split_once('/') {
        None => is_word(name),
        Some((domain, name)) => is_word(name) && is_domain(domain),
    }
}

/// Whether Kubernetes accepts this as a DNS name.
pub(super) fn is_domain(domain: &str) -> bool {
    let part = |part: &str| {
        let known = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        !part.is_empty() && part.chars().all(known) && !part.starts_with('-') && !part.ends_with('-')
    };
    domain.len() <= 253 && domain.split('.').all(part)
}

fn is_word(text: &str) -> bool {
    let ends = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    text.len() <= 63
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && ends(text.chars().next())
        && ends(text.chars().next_back())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_values_are_those_that_kubernetes_takes() {
        for (name, valid) in [
            ("team", true),
            ("example.com/Team_1", true),
            ("a-b.example/c.d", true),
            ("", false),
            ("-a", false),
            ("a b", false),
            ("a/b/c", false),
            ("Example.com/a", false),
            ("/a", false),
            ("a./b", false),
            ("example.com/", false),
            (&*"a".repeat(64), false),
        ] {
            assert_eq!(is_name(name), valid, "{name:?}");
        }
    }
}
