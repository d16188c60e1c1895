//! Admission for local clusters: validates a KvCluster as an API server would, and stores it in the cluster
//! directory. An invalid KvCluster is rejected as a whole, leaving the running cluster unchanged.

use std::path::PathBuf;

use jiff::Timestamp;
use kv_api::annotations::restore::{Record, Stage, under_way};
use kv_api::annotations::switchover_request::annotation;
use kv_api::object::{ObjectMeta, Time};
use kv_api::{InvalidField, KvCluster, ReadError, Restore, WantedState};
use kv_engine::quote::quoted_path;
use kv_plan::spec::PlannerSpec;
use kv_sizing::Bounds;

use super::files::{create_dir, random_hex, read, write};
use super::layout::{Layout, LayoutError};

/// Prefix of the annotations that the operator and its commands set.
pub const OURS: &str = "kvcluster.io/";

/// Maximum number of nodes in a local cluster. A higher number must be a mistake, because no single host
/// could run that many.
const MAX_NODES: u64 = 200;

/// Why a KvCluster was rejected.
#[derive(Debug, thiserror::Error)]
pub enum AdmitError {
    /// The file cannot be read.
    #[error("{place}: {source}")]
    Unreadable {
        /// Name of the file.
        place: String,
        /// What is wrong with the file.
        source: Box<ReadError>,
    },
    /// The spec is not valid.
    #[error("{place}: {}", kv_api::describe(.fields))]
    Invalid {
        /// Name of the file.
        place: String,
        /// The invalid fields.
        fields: Vec<InvalidField>,
    },
    /// The cluster directory cannot be used.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The directory contains nodes, but its `cluster.yaml` is missing.
    #[error(
        "{path} is missing, but {} still contains the cluster's nodes: restore the file, or stop the \
         nodes and remove their data with `kv-operator local down --purge --dir {}`", .dir.display(), quoted_path(.dir)
    )]
    Gone {
        /// The file.
        path: PathBuf,
        /// The cluster directory.
        dir: PathBuf,
    },
    /// The KvCluster could not be written as YAML.
    #[error("the KvCluster cannot be written: {0}")]
    Unwritable(String),
}

/// Loads the stored KvCluster and its spec for the planner. Returns `None` for a new directory.
///
/// # Errors
/// Fails if the KvCluster is unreadable or invalid.
pub fn load_cluster(layout: &Layout) -> Result<Option<(KvCluster, PlannerSpec)>, AdmitError> {
    let path = layout.cluster();
    let Some(text) = read(&path)? else { return Ok(None) };
    parse_manifest(&text, &path.display().to_string()).map(Some)
}

/// Parses and validates a KvCluster.
///
/// # Errors
/// Fails if the KvCluster is malformed or invalid.
pub fn parse_manifest(text: &str, place: &str) -> Result<(KvCluster, PlannerSpec), AdmitError> {
    let cluster = kv_api::read(text)
        .map_err(|error| AdmitError::Unreadable { place: place.to_owned(), source: Box::new(error) })?;
    let spec =
        cluster.validate().map_err(|fields| AdmitError::Invalid { place: place.to_owned(), fields })?;
    Ok((cluster, spec))
}

/// Stores a KvCluster and any Secrets, KvUsers and KvOperations in the same manifest. Like an API server, it adds a UID, a creation
/// timestamp, and a generation that increases with each spec change.
///
/// Rejects the manifest if the stored KvCluster has changed since `generation`.
pub fn admit_manifest(
    layout: &Layout,
    text: &str,
    place: &str,
    generation: Option<i64>,
) -> Result<(KvCluster, PlannerSpec), AdmitError> {
    let (cluster, spec) = parse_manifest(text, place)?;
    let secrets = kv_api::secrets(text)
        .map_err(|error| AdmitError::Unreadable { place: place.to_owned(), source: Box::new(error) })?;
    create_dir(layout.dir())?;
    let _alone = layout.edit()?;
    let old = load_cluster(layout)?.map(|(old, _)| old);
    let cluster = review(layout, old.as_ref(), cluster, place, generation)?;
    let name = cluster.metadata.name.as_deref().unwrap_or_default();
    let delegated = super::delegated::Reviewed::of(layout, name, text, place)?;
    for (name, keys) in secrets {
        for (key, value) in keys {
            layout.save_secret(&name, &key, &value)?;
        }
    }
    // Save the pre-pause spec here, because there may be no running `up` to remember it.
    super::lifecycle::in_force(layout, &cluster, &old.as_ref().unwrap_or(&cluster).spec)?;
    save(layout, &cluster)?;
    delegated.save(layout)?;
    Ok((cluster, spec))
}

/// Checks the change from the `old` KvCluster, and returns the new one as it would be stored. Writes nothing.
pub fn review(
    layout: &Layout,
    old: Option<&KvCluster>,
    mut cluster: KvCluster,
    place: &str,
    generation: Option<i64>,
) -> Result<KvCluster, AdmitError> {
    let invalid = |fields| AdmitError::Invalid { place: place.to_owned(), fields };
    let nodes = layout.node_names()?;
    let is_running = |old: &KvCluster| {
        let uid = old.metadata.uid.as_deref().unwrap_or_default();
        nodes.is_empty() || nodes.iter().any(|node| super::running(layout, uid, node).is_some())
    };
    let mut fields = old.map(|old| forbidden_changes(old, &cluster, || is_running(old))).unwrap_or_default();
    fields.extend(too_many(&cluster));
    if cluster.volume().is_none() && old.is_some_and(|old| old.volume().is_some() && is_tiered(layout, old)) {
        let reason = "cannot be removed while tiering is in use: remove spec.storage.tiering first, and wait until the \
                      cluster is Ready";
        fields.push(InvalidField { field: "spec.storage.volume".into(), reason: reason.into() });
    }
    if generation.is_some() && old.is_some_and(|old| old.metadata.generation != generation) {
        fields.push(InvalidField {
            field: "spec".into(),
            reason: "was modified in the meantime; try again".into(),
        });
    }
    if !fields.is_empty() {
        return Err(invalid(fields));
    }
    cluster.status = None;
    let meta = &mut cluster.metadata;
    match old {
        Some(old) => {
            let changed = i64::from(old.spec != cluster.spec);
            meta.uid.clone_from(&old.metadata.uid);
            meta.creation_timestamp.clone_from(&old.metadata.creation_timestamp);
            meta.generation = Some(old.metadata.generation.unwrap_or(1) + changed);
            keep_ours(old, meta);
        }
        None if !nodes.is_empty() => {
            // A new UID would create a different cluster while the old nodes may still be running.
            return Err(AdmitError::Gone { path: layout.cluster(), dir: layout.dir().to_owned() });
        }
        None => {
            let uid = random_hex().map_err(|source| LayoutError::Write { path: layout.cluster(), source })?;
            meta.uid = Some(uid);
            meta.creation_timestamp = Some(Time(now()));
            meta.generation = Some(1);
        }
    }
    Ok(cluster)
}

/// Preserves annotations set by the operator and its commands, as `kubectl apply` does. These include
/// switchover requests and the record of a used forced failover.
fn keep_ours(old: &KvCluster, meta: &mut ObjectMeta) {
    let ours = old.metadata.annotations.iter().flatten().filter(|(name, _)| name.starts_with(OURS));
    let ours: Vec<_> = ours.map(|(name, value)| (name.clone(), value.clone())).collect();
    if !ours.is_empty() {
        let annotations = meta.annotations.get_or_insert_default();
        ours.into_iter().for_each(|(name, value)| _ = annotations.entry(name).or_insert(value));
    }
}

/// Restores the KvCluster file if it is missing. Returns false if it exists.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn restore_manifest(layout: &Layout, cluster: &KvCluster) -> Result<bool, AdmitError> {
    let _alone = layout.edit()?;
    let gone = !layout.cluster().exists();
    if gone {
        save(layout, cluster)?;
    }
    Ok(gone)
}

fn save(layout: &Layout, cluster: &KvCluster) -> Result<(), AdmitError> {
    let text = serde_saphyr::to_string(cluster).map_err(|error| AdmitError::Unwritable(error.to_string()))?;
    Ok(write(&layout.cluster(), text.as_bytes())?)
}

/// Requests a switchover to `node`, or withdraws the request if `node` is `None`.
///
/// # Errors
/// Fails if the directory cannot be read or written.
pub fn request_switchover(layout: &Layout, shard: u16, node: Option<&str>) -> Result<(), AdmitError> {
    annotate(layout, &annotation(shard), |_| Some(node.map(str::to_owned)))
}

/// Sets or removes an annotation on the stored KvCluster. `change` receives the current metadata and returns
/// `None` to leave the annotation unchanged.
///
/// # Errors
/// Fails if the directory cannot be read or written.
pub fn annotate(
    layout: &Layout,
    name: &str,
    change: impl FnOnce(&ObjectMeta) -> Option<Option<String>>,
) -> Result<(), AdmitError> {
    let _alone = layout.edit()?;
    let Some((mut cluster, _)) = load_cluster(layout)? else { return Ok(()) };
    let Some(value) = change(&cluster.metadata) else { return Ok(()) };
    let mut annotations = cluster.metadata.annotations.take().unwrap_or_default();
    match value {
        Some(value) => _ = annotations.insert(name.to_owned(), value),
        None => _ = annotations.remove(name),
    }
    cluster.metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    save(layout, &cluster)
}

/// Sets or removes several annotations of the stored KvCluster in one write. Does nothing if its annotations differ from
/// those in `seen`.
///
/// # Errors
/// Fails if the directory cannot be read or written.
pub fn swap_annotations(
    layout: &Layout,
    seen: &ObjectMeta,
    changes: impl IntoIterator<Item = (String, Option<String>)>,
) -> Result<(), AdmitError> {
    let _alone = layout.edit()?;
    let unchanged =
        load_cluster(layout)?.filter(|(cluster, _)| cluster.metadata.annotations == seen.annotations);
    let Some((mut cluster, _)) = unchanged else { return Ok(()) };
    let mut annotations = cluster.metadata.annotations.take().unwrap_or_default();
    for (name, value) in changes {
        annotations.remove(&name);
        annotations.extend(value.map(|value| (name, value)));
    }
    cluster.metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    save(layout, &cluster)
}

/// Returns the current time, truncated to seconds like a Kubernetes timestamp.
#[must_use]
pub fn now() -> Timestamp {
    let now = Timestamp::now();
    Timestamp::from_second(now.as_second()).unwrap_or(now)
}

/// Whether the nodes use tiering, which outlasts its removal from the spec until the data fits in memory.
fn is_tiered(layout: &Layout, cluster: &KvCluster) -> bool {
    let conditions = layout.load_status().ok().flatten().into_iter().flat_map(|file| file.status.conditions);
    cluster.spec.has_tiering()
        || conditions.map(|one| one.reason).any(|reason| reason == "TieringStillNeeded")
}

fn too_many(cluster: &KvCluster) -> Option<InvalidField> {
    let (spec, policy) = (&cluster.spec, cluster.spec.sizing_policy());
    let max = |count: u16, bounds: Option<Bounds>| bounds.map_or(0, |bounds| bounds.max).max(count.into());
    let nodes =
        max(spec.shards, policy.shards) * (max(spec.replicas_per_shard, policy.replicas_per_shard) + 1);
    let reason = || {
        format!(
            "would need {nodes} processes including replicas; the limit for a local cluster is {MAX_NODES}"
        )
    };
    (nodes > MAX_NODES).then(|| InvalidField { field: "spec.shards".into(), reason: reason() })
}

/// Returns the changes to immutable fields, limited to the fields that apply to local clusters.
fn forbidden_changes(old: &KvCluster, new: &KvCluster, is_running: impl Fn() -> bool) -> Vec<InvalidField> {
    let mut fields = Vec::new();
    let mut require = |holds: bool, field: &str, reason: String| {
        if !holds {
            fields.push(InvalidField { field: field.into(), reason });
        }
    };
    let name = |cluster: &KvCluster| cluster.metadata.name.clone().unwrap_or_default();
    require(
        name(old) == name(new),
        "metadata.name",
        format!(
            "the directory already contains the cluster {:?}; choose another --dir for {:?}",
            name(old),
            name(new)
        ),
    );
    require(
        new.volume().is_some()
            || old.volume().is_none()
            || (is_running() && old.spec.state != WantedState::Hibernated),
        "spec.storage.volume",
        "can only be removed while the cluster is running, because its nodes would start empty".into(),
    );
    fields.extend(
        restore_refusal(old, new)
            .map(|why| InvalidField { field: "spec.restore".into(), reason: why.into() }),
    );
    fields.extend(kv_api::active_active_refusals(&old.spec, &new.spec));
    fields
}

/// Returns the reason if this change to `spec.restore` is not allowed.
fn restore_refusal(old: &KvCluster, new: &KvCluster) -> Option<&'static str> {
    let (was, record) = (Restore::of(old), Record::of(old));
    let stage = record.as_ref().map(|record| record.stage);
    match (&was, &Restore::of(new)) {
        (_, Some(is)) if is.is_optional() => None,
        (None, Some(_)) => Some(kv_api::NOT_ADDED),
        (Some(was), Some(is)) if stage == Some(Stage::Finished) && was != is => Some(kv_api::NOT_CHANGED),
        (Some(was), Some(is)) if stage == Some(Stage::Loaded) && was.id() != is.id() => {
            Some(kv_api::NOT_CHANGED)
        }
        (Some(_), None) if under_way(was.as_ref(), record.as_ref()).is_some() => Some(kv_api::NOT_REMOVED),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(layout: &Layout, text: &str, place: &str) -> Result<(KvCluster, PlannerSpec), AdmitError> {
        admit_manifest(layout, text, place, None)
    }

    fn text(name: &str, spec: &str) -> String {
        format!(
            "{{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {{name: {name}}}, spec: {spec}}}"
        )
    }

    #[test]
    fn a_change_that_was_made_from_an_old_generation_undoes_no_later_one() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        apply(&layout, &text("a", "{shards: 2}"), "f").unwrap();
        let (later, _) = admit_manifest(&layout, &text("a", "{shards: 3}"), "f", Some(1)).unwrap();
        let error = admit_manifest(&layout, &text("a", "{shards: 2, replicasPerShard: 2}"), "f", Some(1))
            .unwrap_err();
        assert!(error.to_string().contains("modified in the meantime"), "{error}");
        assert_eq!(load_cluster(&layout).unwrap().unwrap().0, later);
    }

    #[test]
    fn a_changed_spec_is_a_new_generation_of_the_same_object() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        assert!(load_cluster(&layout).unwrap().is_none());
        let (first, _) = apply(&layout, &text("a", "{shards: 2}"), "f").unwrap();
        assert_eq!(first.metadata.generation, Some(1));
        let (same, _) = apply(&layout, &text("a", "{shards: 2}"), "f").unwrap();
        assert_eq!(same, first);
        let (second, _) = apply(&layout, &text("a", "{shards: 2, replicasPerShard: 2}"), "f").unwrap();
        assert_eq!(second.metadata.generation, Some(2));
        assert_eq!(second.metadata.uid, first.metadata.uid);
        assert_eq!(load_cluster(&layout).unwrap().unwrap().0, second);
    }

    #[test]
    fn what_is_refused_leaves_the_cluster_alone() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let (first, _) = apply(&layout, &text("a", "{shards: 2}"), "f").unwrap();
        for (name, spec, field) in [
            ("b", "{shards: 2}", "metadata.name"),
            ("a", "{shards: 0}", "spec.shards"),
            ("a", "{shards: 101, replicasPerShard: 1}", "spec.shards: would need 202 processes"),
            ("a", "{shards: 2, config: {nonsense: 1}}", "spec.config.nonsense"),
            ("a", "{shards: 2, replica: 1}", "spec.replica"),
        ] {
            let error = apply(&layout, &text(name, spec), "f").unwrap_err().to_string();
            assert!(error.starts_with("f: ") && error.contains(field), "{error}");
        }
        assert_eq!(load_cluster(&layout).unwrap().unwrap().0, first);
    }

    #[test]
    fn edits_at_the_same_time_are_all_kept() {
        const ROUNDS: u16 = 50;
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        apply(&layout, &text("a", "{shards: 2}"), "f").unwrap();
        std::thread::scope(|scope| {
            for shard in 0..2 {
                let layout = &layout;
                scope.spawn(move || {
                    for round in 0..ROUNDS {
                        request_switchover(layout, shard, Some(&round.to_string())).unwrap();
                    }
                });
            }
            for round in 0..ROUNDS {
                let spec = format!("{{shards: 2, replicasPerShard: {}}}", round % 3);
                apply(&layout, &text("a", &spec), "f").unwrap();
            }
        });
        let (cluster, spec) = load_cluster(&layout).unwrap().unwrap();
        let last = (ROUNDS - 1).to_string();
        assert_eq!(
            kv_api::annotations::switchover_request::pending(&cluster.metadata),
            [(0, last.clone()), (1, last)].into()
        );
        assert_eq!(spec.replicas_per_shard, (ROUNDS - 1) % 3);
        assert_eq!(cluster.metadata.generation, Some(i64::from(ROUNDS) + 1));
    }

    #[test]
    fn a_restore_can_be_corrected_until_it_is_loaded_and_removed_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let admit = |whose: Option<&str>| {
            let restore =
                whose.map(|name| format!("restore: {{store: {{url: 'file:///b'}}, cluster: {name}}}"));
            let outcome =
                apply(&layout, &text("a", &format!("{{shards: 1, {}}}", restore.unwrap_or_default())), "f");
            outcome.map(|(cluster, _)| cluster).map_err(|error| error.to_string())
        };
        admit(Some("wrong")).unwrap();
        assert!(admit(None).unwrap_err().ends_with(kv_api::NOT_REMOVED));
        let cluster = admit(Some("right")).unwrap();
        let (restore, uid) = (Restore::of(&cluster).unwrap(), cluster.metadata.uid.unwrap());
        let record = Record {
            uid,
            stage: Stage::Finished,
            restore,
            origin: None,
            shards: 1,
            groups: kv_types::key_groups::KeyGroups::default(),
            awaits_backup: false,
            counts: None,
            warnings: Vec::new(),
        };
        annotate(&layout, kv_api::annotations::restore::ANNOTATION, |_| Some(Some(record.text()))).unwrap();
        assert!(admit(Some("other")).unwrap_err().ends_with(kv_api::NOT_CHANGED));
        admit(None).unwrap();
        assert!(admit(Some("right")).unwrap_err().ends_with(kv_api::NOT_ADDED));
    }

    #[test]
    fn volumes_can_be_removed_only_while_the_nodes_are_running() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let admit =
            |storage: &str| apply(&layout, &text("a", &format!("{{shards: 2, storage: {storage}}}")), "f");
        for storage in ["{}", "{volume: {size: 2Gi}}", "{volume: {size: 1Gi}}"] {
            admit(storage).unwrap();
        }
        create_dir(&layout.node("a-0-0")).unwrap();
        let error = admit("{}").unwrap_err().to_string();
        assert!(
            error.contains("spec.storage.volume: can only be removed while the cluster is running"),
            "{error}"
        );
    }
}
