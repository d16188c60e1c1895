//! Keeps fields of the spec through a rollback to the chart 0.1.0, whose CRD makes the API server drop the fields that it lacks. Pure.
//!
//! An annotation of the KvCluster has a copy of such fields. One that vanishes without a user's doing stays in force, until the user
//! sets it again or removes the annotation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use kube::ResourceExt;
use kv_core::plan::Problem;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::crd::{ADDED_FIELDS, KvCluster, KvClusterSpec, WantedState};
use crate::engine::FIELDS_LOST;
use crate::provider::kubernetes::names;

/// The annotation with the [`Record`].
pub(super) const ANNOTATION: &str = "kvcluster.io/kept-fields";

/// The fields that commit 764e4932 has, and commit 9ba4bab lacks. Those that matter most come first.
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

/// The most bytes of copies. All annotations of an object together may have 256 KiB, and kubectl keeps the whole spec in one.
const MOST_BYTES: usize = 64 << 10;

/// The fields of one generation of a KvCluster that an older CRD would drop.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// A manifest that was copied from another KvCluster has that one's record.
    uid: String,
    generation: i64,
    /// The values by their paths, unless they are defaults.
    fields: BTreeMap<String, Value>,
    /// The paths of those that the spec has lost.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    lost: BTreeSet<String>,
}

impl Record {
    fn of(object: &KvCluster) -> Option<Self> {
        let record: Self = serde_json::from_str(object.annotations().get(ANNOTATION)?).ok()?;
        (Some(&record.uid) == object.metadata.uid.as_ref()).then_some(record)
    }

    /// Whether a field that the spec no longer has was dropped by a CRD, and not removed by a user.
    fn was_dropped(&self, field: &str, object: &KvCluster) -> bool {
        // This operator renews the record before its status names a generation.
        let observed = object.status.as_ref().and_then(|status| status.observed_generation);
        let had_older_operator = observed > Some(self.generation);
        let had_first_operator = object.finalizers().iter().any(|one| one == names::FINALIZER);
        self.lost.contains(field)
            || object.metadata.generation == Some(self.generation)
            || had_first_operator
            || (had_older_operator && ADDED_FIELDS.contains(&field))
    }
}

/// The KvCluster with the fields that it has lost, and with the annotation that it should have; `None` if it is right as it is.
pub(super) fn restored(object: &KvCluster) -> Option<KvCluster> {
    let mut whole = json!({ "spec": object.spec });
    let mut lost = BTreeSet::new();
    if let Some(record) = Record::of(object) {
        // An object comes before its fields.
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

/// The problem of a KvCluster that has lost fields.
pub(super) fn problem(object: &KvCluster) -> Option<Problem> {
    let lost = Record::of(object).map(|record| record.lost).filter(|lost| !lost.is_empty())?;
    let message = format!(
        "{}: dropped from the spec by an older CRD, as in a rollback of the chart, and still in force; apply the manifest again, or \
         remove the annotation {ANNOTATION}, which has the values, to go on without them",
        Vec::from_iter(lost).join(", ")
    );
    Some(Problem { reason: FIELDS_LOST.to_owned(), message })
}

fn paths() -> impl Iterator<Item = &'static str> {
    ADDED_FIELDS.iter().copied().chain(SINCE_FIRST_RELEASE)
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

/// Sets a field; `None` if the object that would have it is gone.
fn put(whole: &mut Value, field: &str, value: &Value) -> Option<()> {
    let (parent, name) = field.rsplit_once('.')?;
    whole.pointer_mut(&pointer(parent))?.as_object_mut()?.insert(name.to_owned(), value.clone());
    Some(())
}

/// The fields that an older CRD would drop, as far as they have room.
fn copies(whole: &Value) -> BTreeMap<String, Value> {
    let mut room = MOST_BYTES;
    let copy = |field: &str| {
        let value = chosen(whole, field)?;
        // An older operator wakes the cluster, and the next upgrade must not stop it under its clients.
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
    use super::*;
    use crate::crd::KvClusterStatus;
    use crate::testing::cluster;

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
            assert_eq!(restored(&dropped).unwrap_or(dropped).spec.state(), expected);
        }
    }

    #[test]
    fn a_large_field_leaves_room_for_the_others() {
        let large =
            format!("tls: {{}}, podTemplate: {{spec: {{schedulerName: {}}}}}", "a".repeat(MOST_BYTES));
        let record = Record::of(&restored(&changed(&cluster(""), &large, 1, 1)).unwrap()).unwrap();
        assert_eq!(Vec::from_iter(record.fields.keys()), ["spec.tls"]);
    }
}
