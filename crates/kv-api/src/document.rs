//! Reads a KvCluster from a manifest file, as strictly as the API server does with field validation enabled.
//!
//! Every form that kubectl accepts or prints is supported: multi-document files, Lists and null fields.

use std::collections::BTreeMap;

use crate::object::ByteString;
use serde::Deserialize;
use serde_json::Value;

use super::KvCluster;

/// An error while parsing a KvCluster manifest.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The text is neither YAML nor JSON.
    #[error("not valid YAML or JSON: {0}")]
    Syntax(#[from] serde_saphyr::Error),
    /// The manifest contains no objects.
    #[error("the manifest is empty; expected a KvCluster")]
    Empty,
    /// The object is of another kind.
    #[error("expected apiVersion kvcluster.io/v1alpha1 and kind KvCluster, not {api_version:?} and {kind:?}")]
    OtherKind {
        /// The `apiVersion` of the object.
        api_version: String,
        /// The `kind` of the object.
        kind: String,
    },
    /// The manifest contains several objects, but no KvCluster.
    #[error("expected a KvCluster, found only: {}", .0.join(", "))]
    OtherKinds(Vec<String>),
    /// The manifest contains several KvClusters.
    #[error("expected one KvCluster, found {}; put each in its own file", .0.join(", "))]
    Several(Vec<String>),
    /// A field has the wrong type, or is missing.
    #[error("{field}: {reason}")]
    Field {
        /// Path of the field.
        field: String,
        /// Why the field is invalid.
        reason: String,
    },
    /// The manifest has unknown fields. Ignoring them would hide typos.
    #[error("unknown field: {}", .0.join(", "))]
    UnknownFields(Vec<String>),
}

/// Parses the KvCluster in a YAML or JSON manifest, which may also contain objects of other kinds.
///
/// # Errors
/// If the manifest does not contain exactly one KvCluster, or the KvCluster is invalid.
pub fn read(text: &str) -> Result<KvCluster, ReadError> {
    let all = objects(text)?;
    let kinds: Vec<_> = all.iter().map(|object| word(object, "kind")).collect();
    let (mut clusters, others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_cluster);
    let value = match (clusters.pop(), others.first()) {
        (Some(one), _) if clusters.is_empty() => one,
        (Some(last), _) => {
            let names = clusters.iter().chain([&last]).map(name_of);
            return Err(ReadError::Several(names.collect()));
        }
        (None, None) => return Err(ReadError::Empty),
        (None, Some(other)) if others.len() == 1 && other.get("kind").is_none() => {
            let reason = "is missing: apply a complete KvCluster, or add these lines to the existing one with \
                          `kv-operator local edit` or `kubectl edit`";
            return Err(ReadError::Field { field: "kind".to_owned(), reason: reason.to_owned() });
        }
        (None, Some(other)) if others.len() == 1 => {
            return Err(ReadError::OtherKind {
                api_version: word(other, "apiVersion"),
                kind: word(other, "kind"),
            });
        }
        (None, Some(_)) => return Err(ReadError::OtherKinds(kinds)),
    };
    let mut unknown = Vec::new();
    let cluster: KvCluster = super::fields::read(value, &mut unknown).map_err(|error| ReadError::Field {
        field: error.path().to_string(),
        reason: super::expected::of_cluster(&error),
    })?;
    // `apiVersion` and `kind` were already checked, although the typed object does not store them.
    unknown.retain(|path| !["apiVersion", "kind"].contains(&path.as_str()));
    if unknown.is_empty() { Ok(cluster) } else { Err(ReadError::UnknownFields(unknown)) }
}

/// Parses a manifest's objects of one kind in the API group `kvcluster.io`.
///
/// # Errors
/// If the manifest is neither YAML nor JSON, or such an object has a malformed or unknown field.
pub fn objects_of_kind<T: serde::de::DeserializeOwned>(text: &str, kind: &str) -> Result<Vec<T>, ReadError> {
    let parse = |object: Value| {
        let (name, mut unknown) = (format!("{kind} {}", name_of(&object)), Vec::new());
        if word(&object, "apiVersion") != "kvcluster.io/v1alpha1" {
            let reason = "must be kvcluster.io/v1alpha1".to_owned();
            return Err(ReadError::Field { field: format!("{name}: apiVersion"), reason });
        }
        let parsed = super::fields::read(object, &mut unknown).map_err(|error| ReadError::Field {
            field: format!("{name}: {}", error.path()),
            reason: error.inner().to_string(),
        })?;
        unknown.retain(|path| !["apiVersion", "kind"].contains(&path.as_str()));
        if unknown.is_empty() { Ok(parsed) } else { Err(ReadError::UnknownFields(unknown)) }
    };
    objects(text)?.into_iter().filter(|object| word(object, "kind") == kind).map(parse).collect()
}

/// Returns the values of the Secrets in a manifest, by Secret name and key.
///
/// # Errors
/// If the manifest is neither YAML nor JSON, or a Secret is invalid.
pub fn secrets(text: &str) -> Result<BTreeMap<String, BTreeMap<String, Vec<u8>>>, ReadError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Secret {
        #[serde(default)]
        data: BTreeMap<String, ByteString>,
        #[serde(default)]
        string_data: BTreeMap<String, String>,
    }
    let all = objects(text)?.into_iter();
    let secrets = all.filter(|object| word(object, "kind") == "Secret" && word(object, "apiVersion") == "v1");
    secrets
        .map(|object| {
            let name = name_of(&object);
            let field = |_| ReadError::Field {
                field: format!("Secret {name}"),
                reason: "data must map keys to base64 text, and stringData must map keys to strings (put numbers and \
                         words such as yes and no in quotes)"
                    .to_owned(),
            };
            // Secret names and keys are used as file names.
            let sound = |name: &str| {
                let known = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
                !name.is_empty() && !name.starts_with('.') && name.len() <= 253 && name.chars().all(known)
            };
            let unsound = |what: &str| ReadError::Field {
                field: format!("Secret {name:?}"),
                reason: format!("{what} must consist of letters, digits, '-', '_' and '.'"),
            };
            if !sound(&name) {
                return Err(unsound("its name"));
            }
            let Secret { data, string_data } = serde_json::from_value(object).map_err(field)?;
            let data = data.into_iter().map(|(key, bytes)| (key, bytes.0));
            // `stringData` takes precedence over `data`, as in Kubernetes.
            let keys = data.chain(string_data.into_iter().map(|(key, text)| (key, text.into_bytes())));
            let keys: BTreeMap<_, _> = keys.collect();
            if !keys.keys().all(|key| sound(key)) {
                return Err(unsound("its keys"));
            }
            Ok((name, keys))
        })
        .collect()
}

/// Returns the names of the Secrets in a manifest, whose values may be encrypted.
///
/// # Errors
/// If the manifest is neither YAML nor JSON.
pub fn secret_names(text: &str) -> Result<Vec<String>, ReadError> {
    Ok(objects(text)?.iter().filter(|object| word(object, "kind") == "Secret").map(name_of).collect())
}

/// Returns all objects in a manifest, with Lists flattened.
///
/// # Errors
/// If the manifest is neither YAML nor JSON.
pub fn objects(text: &str) -> Result<Vec<Value>, ReadError> {
    let mut objects = as_written(text)?;
    objects.iter_mut().for_each(tidy);
    Ok(objects)
}

/// Returns a warning for each key without a value in the KvCluster's spec. Kubernetes treats such keys as
/// unset, so a bare `tls:` does not enable TLS.
pub fn keys_without_value(text: &str) -> Vec<String> {
    fn collect(path: &str, value: &Value, found: &mut Vec<String>) {
        match value {
            Value::Null => found.push(path.to_owned()),
            Value::Object(fields) => {
                fields.iter().for_each(|(key, value)| collect(&format!("{path}.{key}"), value, found));
            }
            Value::Array(items) => {
                (0..).zip(items).for_each(|(at, item)| collect(&format!("{path}[{at}]"), item, found));
            }
            _ => {}
        }
    }
    let (objects, mut found) = (as_written(text).unwrap_or_default(), Vec::new());
    let specs = objects.iter().filter(|object| is_cluster(object)).filter_map(|cluster| cluster.get("spec"));
    specs.for_each(|spec| collect("spec", spec, &mut found));
    let warning = |path: &String| {
        // YAML reads `{password:secret}` as a single key.
        if let Some((path, _)) = path.split_once(':') {
            return format!("{path} is ignored: add a space after the colon");
        }
        let remedy = match path.strip_prefix("spec.").unwrap_or(path) {
            key @ ("tls" | "source.tls" | "proxy" | "networkPolicy") => {
                format!("write `{}: {{}}` to enable it", key.trim_start_matches("source."))
            }
            _ => "set a value".to_owned(),
        };
        format!("{path} has no value and is treated as unset: {remedy}, or remove the line")
    };
    found.iter().map(warning).collect()
}

fn as_written(text: &str) -> Result<Vec<Value>, ReadError> {
    let mut objects = Vec::new();
    // A snippet would quote the lines around a syntax error, which may belong to a Secret.
    let options = serde_saphyr::options! { with_snippet: false };
    for mut document in serde_saphyr::from_multiple_with_options::<Value>(text, options)? {
        let is_list = word(&document, "kind").ends_with("List");
        match document.get_mut("items").filter(|_| is_list).map(Value::take) {
            Some(Value::Array(items)) => objects.extend(items),
            _ => objects.push(document),
        }
    }
    Ok(objects)
}

/// Normalizes an object as kubectl does before sending it: removes null fields and converts whole floats to
/// integers.
fn tidy(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(tidy);
        }
        Value::Array(items) => items.iter_mut().for_each(tidy),
        Value::Number(number) if !number.is_i64() && !number.is_u64() => {
            let whole = number.as_f64().filter(|float| float.fract() == 0.0 && float.abs() < 1e15);
            #[allow(clippy::cast_possible_truncation, reason = "it is whole and small")]
            let whole = whole.map(|whole| whole as i64);
            *value = whole.map_or(Value::Number(number.clone()), Value::from);
        }
        _ => {}
    }
}

/// Whether an object is a KvCluster.
#[must_use]
pub fn is_cluster(object: &Value) -> bool {
    word(object, "apiVersion") == "kvcluster.io/v1alpha1" && word(object, "kind") == "KvCluster"
}

fn name_of(object: &Value) -> String {
    object.get("metadata").map(|metadata| word(metadata, "name")).unwrap_or_default()
}

fn word(object: &Value, field: &str) -> String {
    object.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(spec: &str) -> String {
        read(&format!(
            "{{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {{name: a}}, spec: {spec}}}"
        ))
        .unwrap_err()
        .to_string()
    }

    #[test]
    fn errors_name_the_field() {
        assert_eq!(error("{shards: 1, replica: 2}"), "unknown field: spec.replica");
        assert_eq!(
            error("{shards: 1, storage: {volume: {size: 1Gi, class: x}}}"),
            "unknown field: spec.storage.volume.class"
        );
        let text = error("{shards: many}");
        assert!(text.starts_with("spec.shards: "), "{text}");
        let text = error("{shards: 1, config: {rdbcompression: yes}}");
        assert!(text.starts_with("spec.config.rdbcompression: ") && text.contains("quotes"), "{text}");
        let text = error("{}");
        assert!(text.contains("shards"), "{text}");
    }

    #[test]
    fn each_key_without_a_value_gets_a_warning() {
        let text = "apiVersion: kvcluster.io/v1alpha1\nkind: KvCluster\nmetadata: {name: a, creationTimestamp: null}\n\
                    spec:\n  auth:\n    secretRef:\n  shards: 1\n  tls:\n  users:\n  - name: app\n    rules:\n";
        let found = keys_without_value(text);
        let paths: Vec<_> = found.iter().filter_map(|warning| warning.split(' ').next()).collect();
        assert_eq!(paths, ["spec.auth.secretRef", "spec.tls", "spec.users[0].rules"]);
        assert!(found[1].contains("write `tls: {}`"), "{found:?}");
    }

    #[test]
    fn other_objects_are_told_apart() {
        let text = read("{apiVersion: v1, kind: Pod}").unwrap_err().to_string();
        assert!(text.contains("Pod"), "{text}");
    }

    #[test]
    fn numbers_are_spoken_of_as_people_do() {
        for spec in ["{shards: '3'}", "{shards: 1.5}", "{shards: -1}"] {
            assert_eq!(error(spec), "spec.shards: must be a whole number from 1 to 1024, without quotes");
        }
    }

    #[test]
    fn a_cluster_is_found_among_what_kubectl_takes_and_prints() {
        let cluster = "apiVersion: kvcluster.io/v1alpha1\nkind: KvCluster\nmetadata: {name: a}\nspec:\n  shards: 3.0\n  config:\n  #  x: 1\n";
        let secret = "apiVersion: v1\nkind: Secret\nmetadata: {name: login}\nstringData: {password: open}\n";
        let encoded = "{apiVersion: v1, kind: Secret, metadata: {name: other}, data: {password: b3Blbg==}}";
        let item =
            "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: a}, spec: {shards: 3}}";
        let expected = read(item).unwrap();
        for text in [
            cluster.to_owned(),
            format!("---\n{cluster}---\n"),
            format!("# nothing\n---\n{secret}---\n{cluster}"),
            format!(
                "{{apiVersion: v1, kind: List, metadata: {{resourceVersion: ''}}, items: [{encoded}, {item}]}}"
            ),
        ] {
            assert_eq!(read(&text).unwrap_or_else(|error| panic!("{text}: {error}")), expected, "{text}");
        }
        let found = secrets(&format!("{secret}---\n{encoded}\n---\n{cluster}")).unwrap();
        let password = |name: &str| String::from_utf8(found[name]["password"].clone()).unwrap();
        assert_eq!((found.len(), password("login"), password("other")), (2, "open".into(), "open".into()));
        for (text, expected) in [
            (String::new(), "the manifest is empty"),
            ("---\n# only words\n".to_owned(), "the manifest is empty"),
            (format!("{secret}---\n{encoded}"), "expected a KvCluster, found only: Secret, Secret"),
            (format!("{item}\n---\n{item}"), "expected one KvCluster, found a, a;"),
        ] {
            let error = read(&text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn json_and_yaml_are_read() {
        let json = r#"{"apiVersion":"kvcluster.io/v1alpha1","kind":"KvCluster","metadata":{"name":"a"},"spec":{"shards":2}}"#;
        let yaml = "apiVersion: kvcluster.io/v1alpha1\nkind: KvCluster\nmetadata:\n  name: a\nspec:\n  shards: 2\n  config:\n    maxclients: 100\n    maxmemory-policy: noeviction\n";
        assert_eq!(read(json).unwrap().spec.shards, 2);
        assert_eq!(read(yaml).unwrap().spec.config.len(), 2);
    }
}
