//! Reads KvClusters that may have been written for a later release, for example after a chart rollback.
//! Performs no I/O.
//!
//! Unknown fields and values are recorded in annotations on the operator's in-memory copy. These annotations
//! are never written to the API server.

use kube::ResourceExt;
use kube::api::DynamicObject;
use kube::runtime::watcher::Event;
use kv_api::{InvalidField, KvCluster, KvClusterSpec, KvClusterStatus, fields};
use kv_engine::UNKNOWN_FIELDS;
use kv_plan::Problem;
use kv_plan::spec::PlannerSpec;
use kv_types::VERSION;
use serde::Deserialize;
use serde_json::{Value, json};

/// Annotation listing the paths of fields unknown to this release.
const FIELDS: &str = "kvcluster.io/unknown-fields";

/// Annotation with the path of a value that this release cannot parse, and the error.
const VALUE: &str = "kvcluster.io/unknown-value";

/// Maximum number of fields listed in a message.
const SHOWN: usize = 10;

/// Converts the object in a watch event to a KvCluster.
pub fn event(event: Event<DynamicObject>) -> Option<Event<KvCluster>> {
    Some(match event {
        Event::Apply(object) => Event::Apply(read(object)?),
        Event::Delete(object) => Event::Delete(read(object)?),
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(read(object)?),
        Event::InitDone => Event::InitDone,
    })
}

/// Parses a KvCluster leniently, so that one unreadable object does not break the watch for all others. An
/// unreadable spec is replaced by a placeholder, which [`checked`] rejects.
pub(super) fn read(mut object: DynamicObject) -> Option<KvCluster> {
    let mut take = |part: &str| object.data.get_mut(part).map(Value::take).unwrap_or_default();
    let (spec, status) = (take("spec"), take("status"));
    let mut unknown = Vec::new();
    let spec = fields::read::<KvClusterSpec>(spec, &mut unknown);
    let annotations = object.metadata.annotations.get_or_insert_default();
    annotations.retain(|name, _| ![FIELDS, VALUE].contains(&name.as_str()));
    if !unknown.is_empty() {
        let mut shown =
            unknown.iter().take(SHOWN).map(|path| format!("spec.{path}")).collect::<Vec<_>>().join(", ");
        if unknown.len() > SHOWN {
            shown = format!("{shown} and {} more", unknown.len() - SHOWN);
        }
        annotations.insert(FIELDS.to_owned(), shown);
    }
    let spec = match spec {
        Ok(spec) => spec,
        Err(error) => {
            // An unknown enum value has passed a newer CRD. Other messages may quote a password.
            let reason = Some(error.inner().to_string()).filter(|text| text.starts_with("unknown variant"));
            let reason = reason.unwrap_or_else(|| kv_api::expected::of_any(error.inner()));
            annotations.insert(VALUE.to_owned(), format!("spec.{}\n{reason}", error.path()));
            serde_json::from_value(json!({ "shards": 1 })).ok()?
        }
    };
    Some(KvCluster { metadata: object.metadata, spec, status: read_status(status) })
}

/// The parts of a status that this release can read; `None` if no operator has written one.
fn read_status(mut status: Value) -> Option<KvClusterStatus> {
    let read = KvClusterStatus::deserialize(&status).or_else(|_| {
        if let Value::Object(parts) = &mut status {
            parts.retain(|name, part| KvClusterStatus::deserialize(&json!({ name: part })).is_ok());
        }
        KvClusterStatus::deserialize(&status)
    });
    read.ok().filter(KvClusterStatus::is_written)
}

/// Whether the object has its real spec rather than a placeholder.
pub fn is_read(object: &KvCluster) -> bool {
    !object.annotations().contains_key(VALUE)
}

/// Like [`KvCluster::validate`], but also rejects a value that could not be parsed, because there is no safe
/// substitute for it.
pub(super) fn checked(object: &KvCluster) -> Result<PlannerSpec, Vec<InvalidField>> {
    let Some((field, why)) = object.annotations().get(VALUE).and_then(|text| text.split_once('\n')) else {
        return object.validate();
    };
    let reason = format!("operator {VERSION} cannot read it ({why}); change it, or upgrade the operator");
    Err(vec![InvalidField { field: field.to_owned(), reason }])
}

/// The problem to report if the spec has fields unknown to this release. The other fields still apply.
pub(super) fn problem(object: &KvCluster) -> Option<Problem> {
    let fields = object.annotations().get(FIELDS)?;
    let message = format!(
        "{fields}: unknown to operator {VERSION} and ignored; correct the name, remove the field, or \
         upgrade the operator"
    );
    Some(Problem { reason: UNKNOWN_FIELDS.to_owned(), message })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(spec: &Value, status: &Value) -> KvCluster {
        let metadata = json!({ "name": "shop", "annotations": { FIELDS: "forged", VALUE: "forged\n" } });
        let object = json!({ "metadata": metadata, "spec": spec, "status": status });
        read(serde_json::from_value(object).unwrap()).unwrap()
    }

    #[test]
    fn unknown_fields_are_named_and_the_others_are_in_force() {
        let spec = json!({
            "shards": 3, "later": {}, "failover": { "busyAfter": "20s", "sooner": 1 }, "tls": { "cipher": "x" },
            "podTemplate": { "spec": { "hostAliases": [] } },
        });
        let object = cluster(&spec, &Value::Null);
        assert_eq!(checked(&object).unwrap().shards, 3);
        let message = problem(&object).unwrap().message;
        let mut named: Vec<_> = message.split(':').next().unwrap().split(", ").collect();
        named.sort_unstable();
        assert_eq!(named, ["spec.failover.sooner", "spec.later", "spec.tls.cipher"]);
        assert_eq!(problem(&cluster(&json!({ "shards": 1 }), &Value::Null)), None);
    }

    #[test]
    fn the_objects_of_added_fields_may_have_unknown_fields_too() {
        let spec = json!({
            "shards": 1,
            "keyGroups": [{ "prefix": "a", "later": 1 }],
            "tls": { "issuerRef": { "name": "ca" }, "privateKey": { "later": 1 } },
            "updates": { "later": 1, "windows": [{ "start": "0 3 * * 6", "duration": "2h", "later": 1 }] },
        });
        let object = cluster(&spec, &Value::Null);
        checked(&object).unwrap();
        let message = problem(&object).unwrap().message;
        assert_eq!(message.matches(".later").count(), 4, "{message}");
    }

    #[test]
    fn an_unknown_value_makes_only_this_spec_invalid() {
        let spec = json!({ "shards": 3, "replication": { "acknowledge": { "mode": "Everybody" } } });
        let object = cluster(&spec, &Value::Null);
        let fields = checked(&object).unwrap_err();
        assert_eq!(fields[0].field, "spec.replication.acknowledge.mode");
        assert!(fields[0].reason.contains("Everybody") && !is_read(&object), "{fields:?}");
    }

    #[test]
    fn a_status_keeps_what_can_be_read() {
        let status = |status: Value| cluster(&json!({ "shards": 1 }), &status).status;
        let later =
            status(json!({ "observedGeneration": 4, "state": "Dreaming", "targetShards": 2 })).unwrap();
        assert_eq!((later.observed_generation, later.state, later.target_shards), (Some(4), None, Some(2)));
        assert_eq!(status(json!({ "observedGeneration": -1, "ready": "" })), None, "the schema's default");
        assert_eq!(status(Value::Null), None);
    }
}
