//! Environment variables for `kv-backup`, in `spec.backup.env` and `spec.restore.env`.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::store::{is_object_name, name_schema};
use super::validate::Findings;

const MAX_VARIABLES: usize = 32;
const MAX_NAME: usize = 253;
const MAX_VALUE: usize = 4096;

/// The prefix of the variables that the operator sets.
const RESERVED: &str = "KV_";

const NOT_RESERVED: &str = "must not begin with KV_, which is reserved for the operator";
const ONE_SOURCE: &str = "must have value or valueFrom, not both";

/// The subset of a Kubernetes `EnvVar` that local clusters can also provide.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnvVar {
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_from: Option<EnvSource>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnvSource {
    pub secret_key_ref: SecretKey,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretKey {
    pub name: String,
    pub key: String,
}

impl EnvVar {
    /// The schema of the field `env` under `parent`.
    pub(super) fn schema(parent: &str) -> Value {
        let secret = json!({
            "description": "An entry of a Secret in the same namespace. It is read when kv-backup starts.",
            "type": "object",
            "required": ["key", "name"],
            "properties": {
                "name": name_schema("Name of the Secret."),
                "key": {
                    "description": "Key of the entry.",
                    "type": "string",
                    "maxLength": MAX_NAME,
                    "pattern": r"^\.?[-_A-Za-z0-9][-._A-Za-z0-9]*$",
                },
            },
        });
        json!({
            "description": "Environment variables for kv-backup, such as `HTTPS_PROXY`. Changes restart kv-backup.",
            "type": "array",
            "maxItems": MAX_VARIABLES,
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["name"],
            "items": {
                "type": "object",
                "required": ["name"],
                "properties": {
                    "name": {
                        "description": "Name of the variable. Names that begin with `KV_` are reserved.",
                        "type": "string",
                        "maxLength": MAX_NAME,
                        "pattern": "^[A-Za-z_][A-Za-z0-9_]*$",
                    },
                    "value": {
                        "description": "The literal value. References such as `$(NAME)` are not expanded.",
                        "type": "string",
                        "maxLength": MAX_VALUE,
                    },
                    "valueFrom": {
                        "description": "Source of a confidential value.",
                        "type": "object",
                        "required": ["secretKeyRef"],
                        "properties": { "secretKeyRef": secret },
                    },
                },
                "x-kubernetes-validations": [
                    {
                        "rule": format!("!self.name.startsWith('{RESERVED}')"),
                        "message": format!("names in {parent}.env {NOT_RESERVED}"),
                    },
                    {
                        "rule": "!(has(self.value) && has(self.valueFrom))",
                        "message": format!("each entry of {parent}.env {ONE_SOURCE}"),
                    },
                ],
            },
        })
    }
}

fn is_variable_name(name: &str) -> bool {
    name.len() <= MAX_NAME
        && name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn is_secret_key(key: &str) -> bool {
    key.len() <= MAX_NAME
        && key.strip_prefix('.').unwrap_or(key).starts_with(|c: char| c != '.')
        && key.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

impl Findings {
    /// Validates the field `env` under `parent`. Errors never quote a value, because it may contain a password.
    pub(super) fn env(&mut self, parent: &str, variables: &[EnvVar]) {
        if variables.len() > MAX_VARIABLES {
            return self.add(&format!("{parent}.env"), format!("must have at most {MAX_VARIABLES} entries"));
        }
        for (index, EnvVar { name, value, value_from }) in variables.iter().enumerate() {
            let field = |rest: &str| format!("{parent}.env[{index}]{rest}");
            self.require(is_variable_name(name), &field(".name"), || {
                "must consist of letters, digits and '_', and not begin with a digit".to_owned()
            });
            self.require(!name.starts_with(RESERVED), &field(".name"), || NOT_RESERVED.to_owned());
            let is_first = variables.iter().take(index).all(|other| other.name != *name);
            self.require(is_first, &field(".name"), || format!("must be unique, but {name} is set twice"));
            self.require(value.is_none() || value_from.is_none(), &field(""), || ONE_SOURCE.to_owned());
            let fits = |value: &String| value.chars().count() <= MAX_VALUE && !value.contains('\0');
            self.require(value.as_ref().is_none_or(fits), &field(".value"), || {
                format!("must have at most {MAX_VALUE} characters, and no NUL")
            });
            if let Some(EnvSource { secret_key_ref: SecretKey { name, key } }) = value_from {
                self.require(
                    is_object_name(name) && is_secret_key(key),
                    &field(".valueFrom.secretKeyRef"),
                    || format!("must name a Secret and one of its keys, not {name:?} and {key:?}"),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn an_invalid_variable_is_refused_by_its_field() {
        for (entries, field) in [
            ("{name: HTTPS_PROXY, valueFrom: {secretKeyRef: {name: a, key: url}}}, {name: no_proxy}", None),
            ("{name: 'A=B'}", Some("[0].name")),
            ("{name: ''}", Some("[0].name")),
            ("{name: KV_SCRATCH_LIMIT, value: '1'}", Some("[0].name")),
            ("{name: A}, {name: A}", Some("[1].name")),
            ("{name: A, value: b, valueFrom: {secretKeyRef: {name: a, key: b}}}", Some("[0]")),
            (
                "{name: A, valueFrom: {secretKeyRef: {name: a, key: ../b}}}",
                Some("[0].valueFrom.secretKeyRef"),
            ),
        ] {
            let spec = format!("backup: {{store: {{url: 'file:///b'}}, env: [{entries}]}}");
            let errors = cluster(&spec).validate().err().unwrap_or_default();
            let found: Vec<_> = errors.into_iter().map(|error| error.field).collect();
            assert_eq!(
                found,
                Vec::from_iter(field.map(|field| format!("spec.backup.env{field}"))),
                "{entries}"
            );
        }
    }
}
