//! Preserves spec fields across a rollback to chart 0.1.0, whose CRD makes the API server prune newer fields.
//! Performs no I/O.
//!
//! An annotation on the KvCluster holds a copy of these fields. A field that was pruned, rather than removed
//! by a user, stays in effect until the user sets it again or removes the annotation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use kube::ResourceExt;
use kv_api::{KvCluster, KvClusterSpec, NEWER_FIELDS, WantedState};
use kv_engine::FIELDS_LOST;
use kv_plan::Problem;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::names;

/// The annotation with the [`Record`].
pub(super) const ANNOTATION: &str = "kvcluster.io/kept-fields";

/// Fields added between commits 9ba4bab and 764e4932, most important first.
const SINCE_FIRST_RELEASE: [&str; 9] = [
    "spec.tls",
    "spec.networkPolicy",
    "spec.proxy",
    "spec.auth.gracePeriod",
    "spec.rebalance.singleServerClients",
    "spec.service",
    "spec.storage.volume.metadata",
    "spec.users",
    "spec.podTemplate",
];

/// Maximum total size of the copies. An object's annotations are limited to 256 KiB in total, and kubectl
/// stores the whole spec in one of them.
const MAX_BYTES: usize = 64 << 10;

/// The fields of one generation of a KvCluster that an older CRD would drop.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// Detects a record that was copied from another KvCluster along with its manifest.
    uid: String,
    generation: i64,
    /// Non-default values, keyed by field path.
    fields: BTreeMap<String, Value>,
    /// Paths of the fields that were pruned from the spec.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    lost: BTreeSet<String>,
}

impl Record {
    fn of(object: &KvCluster) -> Option<Self> {
        let record: Self = serde_json::from_str(object.annotations().get(ANNOTATION)?).ok()?;
        (Some(&record.uid) == object.metadata.uid.as_ref()).then_some(record)
    }

    /// Whether a missing field was pruned by a CRD rather than removed by a user.
    fn was_dropped(&self, field: &str, object: &KvCluster) -> bool {
        // This operator updates the record before it reports a generation as observed.
        let observed = object.status.as_ref().and_then(|status| status.observed_generation);
        let had_older_operator = observed > Some(self.generation);
        let had_first_operator = object.finalizers().iter().any(|one| one == names::FINALIZER);
        self.lost.contains(field)
            || object.metadata.generation == Some(self.generation)
            || had_first_operator
            || (had_older_operator && NEWER_FIELDS.contains(&field))
    }
}

/// Returns the KvCluster with its pruned fields restored and its annotation updated, or `None` if nothing
/// changes.
pub(super) fn restored(object: &KvCluster) -> Option<KvCluster> {
    let mut whole = json!({ "spec": object.spec });
    let mut lost = BTreeSet::new();
    if let Some(record) = Record::of(object) {
        // Paths are sorted, so an object is restored before its fields.
        for (field, value) in &record.fields {
            let is_missing = paths().any(|path| path == field) && chosen(&whole, field).is_none();
            if is_missing && record.was_dropped(field, object) && put(&mut whole, field, value).is_some() {
                lost.insert(field.clone());
            }
        }
    }
    let spec = if lost.is_empty() { None } else { spec_of(&whole) };
    let fields = copies(&whole);
    let text = (!fields.is_empty()).then(|| {
        let (uid, generation) =
            (object.uid().unwrap_or_default(), object.metadata.generation.unwrap_or_default());
        json!(Record { uid, generation, fields, lost }).to_string()
    });
    if spec.is_none() && text.as_ref() == object.annotations().get(ANNOTATION) {
        return None;
    }
    let mut restored = object.clone();
    if let Some(spec) = spec {
        restored.spec = spec;
    }
    restored.annotations_mut().remove(ANNOTATION);
    restored.annotations_mut().extend(text.map(|text| (ANNOTATION.to_owned(), text)));
    Some(restored)
}

/// The problem to report if fields were pruned from the KvCluster.
pub(super) fn problem(object: &KvCluster) -> Option<Problem> {
    let lost = Record::of(object).map(|record| record.lost).filter(|lost| !lost.is_empty())?;
    let message = format!(
        "{}: dropped from the spec by an older CRD (for example in a chart rollback) but still in effect; \
         apply the manifest again, or discard the saved values by removing the annotation {ANNOTATION}",
        Vec::from_iter(lost).join(", ")
    );
    Some(Problem { reason: FIELDS_LOST.to_owned(), message })
}

fn paths() -> impl Iterator<Item = &'static str> {
    NEWER_FIELDS.iter().copied().chain(SINCE_FIRST_RELEASE)
}

fn pointer(field: &str) -> String {
    format!("/{}", field.replace('.', "/"))
}

/// The value of a field, unless it is absent or has its default.
fn chosen<'a>(whole: &'a Value, field: &str) -> Option<&'a Value> {
    static DEFAULTS: LazyLock<Value> =
        LazyLock::new(|| json!({ "spec": spec_of(&json!({ "spec": { "shards": 1, "auth": {} } })) }));
    let pointer = pointer(field);
    whole.pointer(&pointer).filter(|value| Some(*value) != DEFAULTS.pointer(&pointer))
}

fn spec_of(whole: &Value) -> Option<KvClusterSpec> {
    serde_json::from_value(whole.get("spec")?.clone()).ok()
}

/// Sets a field. Returns `None` if its parent object no longer exists.
fn put(whole: &mut Value, field: &str, value: &Value) -> Option<()> {
    let (parent, name) = field.rsplit_once('.')?;
    whole.pointer_mut(&pointer(parent))?.as_object_mut()?.insert(name.to_owned(), value.clone());
    Some(())
}

/// Copies the fields that an older CRD would prune, up to the size limit.
fn copies(whole: &Value) -> BTreeMap<String, Value> {
    let mut room = MAX_BYTES;
    let copy = |field: &str| {
        let value = chosen(whole, field)?;
        // An older operator resumes a hibernated cluster. The next upgrade must not stop it again while
        // clients are using it.
        if field == "spec.state" && *value == json!(WantedState::Hibernated) {
            return None;
        }
        room = room.checked_sub(value.to_string().len())?;
        Some((field.to_owned(), value.clone()))
    };
    paths().filter_map(copy).collect()
}

#[cfg(test)]
mod tests {
    use kv_api::KvClusterStatus;
    use kv_api::testing::cluster;

    use super::*;

    const ALL: &str = "tls: {}, keyGroups: [{prefix: 'rq:'}], proxy: {transactionsAcrossShards: Split}, auth: {gracePeriod: 5m}";
    const OF_SECOND_RELEASE: &str = "tls: {}, proxy: {}, auth: {gracePeriod: 5m}";

    /// The KvCluster `before` after a change of its spec. `observed` is the generation in its status.
    fn changed(before: &KvCluster, fields: &str, generation: i64, observed: i64) -> KvCluster {
        let status =
            Some(KvClusterStatus { observed_generation: Some(observed), ..KvClusterStatus::default() });
        let mut object = KvCluster { metadata: before.metadata.clone(), status, ..cluster(fields) };
        (object.metadata.uid, object.metadata.generation) = (Some("u".into()), Some(generation));
        object
    }

    fn recorded() -> KvCluster {
        restored(&changed(&cluster(""), ALL, 3, 3)).unwrap()
    }

    fn lost(object: &KvCluster) -> String {
        let problem = problem(&restored(object).unwrap_or_else(|| object.clone()));
        problem.map(|problem| problem.message.split(':').next().unwrap().to_owned()).unwrap_or_default()
    }

    #[test]
    fn nothing_is_written_without_need() {
        assert_eq!(restored(&cluster("auth: {secretRef: {name: a}}, rebalance: {}")), None);
        assert_eq!(restored(&recorded()), None);
        let emptied = restored(&changed(&recorded(), "", 4, 3)).unwrap();
        assert_eq!(emptied.annotations().get(ANNOTATION), None);
    }

    #[test]
    fn dropped_fields_stay_in_force_until_they_are_set_again_or_given_up() {
        let held = restored(&changed(&recorded(), "auth: {}", 3, 3)).unwrap();
        assert_eq!(held.spec, cluster(ALL).spec);
        assert_eq!(
            lost(&changed(&held, "auth: {}", 3, 3)),
            "spec.auth.gracePeriod, spec.keyGroups, spec.proxy, spec.tls"
        );

        let edited = restored(&changed(&held, "auth: {}, replicasPerShard: 2", 4, 3)).unwrap();
        assert_eq!(edited.spec, cluster(&format!("{ALL}, replicasPerShard: 2")).spec);
        assert_eq!(lost(&changed(&edited, ALL, 5, 4)), "");

        let mut given_up = changed(&edited, "", 4, 4);
        given_up.annotations_mut().clear();
        assert_eq!(restored(&given_up), None);
    }

    #[test]
    fn a_field_that_a_user_has_removed_is_not_lost() {
        let before = recorded();
        assert_eq!(lost(&changed(&before, "", 4, 3)), "");
        let added = "spec.keyGroups, spec.proxy.transactionsAcrossShards";
        assert_eq!(lost(&changed(&before, OF_SECOND_RELEASE, 5, 5)), added, "changed under 764e4932");
        assert_eq!(lost(&changed(&before, "", 5, 5)), "spec.keyGroups", "764e4932 knows the others");

        let mut first = changed(&before, "", 5, 5);
        first.finalizers_mut().push(names::FINALIZER.into());
        assert_eq!(lost(&first), "spec.keyGroups, spec.proxy, spec.tls", "changed under 9ba4bab");
        first.metadata.uid = Some("a copy".into());
        assert_eq!(lost(&first), "");
    }

    #[test]
    fn a_pause_holds_again_and_a_hibernation_does_not() {
        for (state, expected) in [("Paused", WantedState::Paused), ("Hibernated", WantedState::Running)] {
            let before = changed(&cluster(""), &format!("tls: {{}}, state: {state}"), 3, 3);
            let dropped = changed(&restored(&before).unwrap(), "tls: {}", 3, 3);
            assert_eq!(restored(&dropped).unwrap_or(dropped).spec.state, expected);
        }
    }

    #[test]
    fn a_large_field_leaves_room_for_the_others() {
        let large = format!("tls: {{}}, podTemplate: {{spec: {{schedulerName: {}}}}}", "a".repeat(MAX_BYTES));
        let record = Record::of(&restored(&changed(&cluster(""), &large, 1, 1)).unwrap()).unwrap();
        assert_eq!(Vec::from_iter(record.fields.keys()), ["spec.tls"]);
    }
}
