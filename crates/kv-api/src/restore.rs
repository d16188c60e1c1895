//! `spec.restore`.

use std::collections::BTreeSet;

use jiff::Timestamp;
use kv_archive::is_name;
use kv_types::digest::digest;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::backup::{BackupResources, Scratch};
use super::env::EnvVar;
use super::source::Exclude;
use super::store::{Encryption, Store};
use super::validate::Findings;
use super::{KvCluster, KvClusterSpec};

/// Condition type that reports the progress of `spec.restore`.
pub const RESTORED: &str = "Restored";

/// Reason of [`RESTORED`] if the nodes already contain data.
pub const HAS_DATA: &str = "ClusterHasData";

pub const NOT_ADDED: &str = "cannot be added to an existing KvCluster, whose data it would replace: restore into a new one, or use the \
     policy IfArchiveExists to prepare for a loss";
pub const NOT_CHANGED: &str =
    "cannot be changed once its data is loaded: remove it, or restore into a new KvCluster";
pub const NOT_REMOVED: &str =
    "cannot be removed before the restore is finished: correct it, or delete the KvCluster";

const MAX_PATTERNS: usize = 32;
const LONGEST_PATTERN: usize = 256;
const MAX_FILES: usize = 1024;
const LONGEST_PATH: usize = 1024;
/// Several annotations repeat the paths of RDB files, and an object's annotations are limited to 256 kB in total.
const ALL_PATHS: usize = 50_000;

/// What a restore does if there is no archive, or if the cluster already has data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Policy {
    /// Both are errors.
    #[default]
    Required,
    /// The cluster starts empty, or keeps its data.
    IfArchiveExists,
}

impl Policy {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_required(&self) -> bool {
        *self == Self::Required
    }
}

/// The value of `spec.restore`. See [`Restore`] for the form with defaults applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSpec {
    #[serde(default, skip_serializing_if = "Policy::is_required")]
    pub(super) policy: Policy,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    store: Option<Store>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    backup: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    keys: Vec<String>,
    #[serde(default, rename = "rdbFiles", skip_serializing_if = "Vec::is_empty")]
    rdb_files: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exclude: Option<Exclude>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    encryption: Option<Encryption>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    resources: Option<BackupResources>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) scratch: Option<Scratch>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    env: Vec<EnvVar>,
}

/// `spec.restore` with its defaults applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    #[serde(default, skip_serializing_if = "Policy::is_required")]
    pub policy: Policy,
    pub store: Store,
    pub cluster: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    #[serde(default, rename = "rdbFiles", skip_serializing_if = "Vec::is_empty")]
    pub rdb_files: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclude: Option<Exclude>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<BackupResources>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scratch: Option<Scratch>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<EnvVar>,
}

fn parse_time_ms(time: &str) -> Option<u64> {
    time.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

impl Restore {
    /// Returns `None` if the KvCluster has no valid `spec.restore`.
    pub fn of(object: &KvCluster) -> Option<Self> {
        let RestoreSpec {
            policy,
            store,
            cluster,
            backup,
            time,
            keys,
            rdb_files,
            exclude,
            encryption,
            resources,
            scratch,
            env,
        } = object.spec.restore.clone()?;
        let own = object.spec.backup.as_ref().filter(|_| policy == Policy::IfArchiveExists);
        Some(Self {
            policy,
            store: store.or_else(|| Some(own?.store.clone()))?,
            cluster: cluster.or_else(|| object.metadata.name.clone())?,
            backup,
            time,
            keys,
            rdb_files,
            exclude,
            encryption: encryption.or_else(|| own?.encryption.clone()),
            resources,
            scratch,
            env: own.filter(|_| env.is_empty()).map_or(env, |own| own.env.clone()),
        })
    }

    /// Whether the policy is `IfArchiveExists`.
    pub fn is_optional(&self) -> bool {
        self.policy == Policy::IfArchiveExists
    }

    /// `time` as Unix time in milliseconds.
    pub(crate) fn time_ms(&self) -> Option<u64> {
        parse_time_ms(self.time.as_ref()?)
    }

    /// A digest of the fields that determine the restored data. Credentials and encryption keys are excluded.
    pub fn id(&self) -> String {
        let Self { store, cluster, backup, keys, rdb_files, exclude, .. } = self;
        let requested =
            json!([store.url, store.endpoint, store.claim_name, cluster, backup, self.time_ms(), keys]);
        let requested = if self.is_optional() { json!([self.policy, requested]) } else { requested };
        let requested = if rdb_files.is_empty() { requested } else { json!([requested, rdb_files, exclude]) };
        digest(requested.to_string().as_bytes())
    }
}

impl RestoreSpec {
    pub(super) const FIELD: &str = "spec.restore";

    pub(super) fn schema(generator: &mut SchemaGenerator) -> Schema {
        let mut exclude = Exclude::json_schema(generator);
        let description = "Data in `rdbFiles` that is not imported. Unsupported data stops the restore unless it is \
             listed here.";
        exclude.insert("description".to_owned(), description.into());
        json_schema!({
            "description": "Initializes a new KvCluster from backups or RDB files. The number of shards may differ. The cluster \
                 becomes Ready once all data is loaded, and the Restored condition reports progress. This \
                 field can be corrected until the data is loaded, and removed afterwards.",
            "type": "object",
            "properties": {
                "policy": {
                    "description": "Required (the default): restores the named cluster once, and can only be set \
                         when the KvCluster is created. IfArchiveExists: a new KvCluster without data restores \
                         its own newest archive, and starts empty only if the store answers that there is \
                         none. It can be added at any time and stay in the manifest.",
                    "type": "string",
                    "enum": ["Required", "IfArchiveExists"],
                },
                "store": Store::schema("spec.restore.store", "Location of the backups, as in spec.backup.store of the \
                     original cluster, or of `rdbFiles`. Default with IfArchiveExists: spec.backup.store."),
                "cluster": {
                    "description": "Name of the KvCluster whose backups to restore. If it has been restored under \
                         the same name before, its newest archive is used. Use `NAME/UID` to choose an \
                         archive. Default with IfArchiveExists: the name of this KvCluster.",
                    "type": "string",
                    "maxLength": 128,
                    "pattern": "^[a-z][-a-z0-9]*(/[-A-Za-z0-9]+)?$",
                },
                "backup": {
                    "description": "The name of the backup to restore.",
                    "type": "string",
                    "maxLength": 253,
                    "pattern": "^[A-Za-z0-9][-A-Za-z0-9._]*$",
                },
                "time": {
                    "description": "Point in time to restore, such as `2026-12-26T09:00:00Z`. Mutually exclusive \
                         with `backup`. Default: the latest recovery point.",
                    "type": "string",
                    "format": "date-time",
                    "maxLength": 40,
                },
                "keys": {
                    "description": "Only keys that match one of these patterns are restored, such as `cart:*`. Default: all keys.",
                    "type": "array",
                    "maxItems": MAX_PATTERNS,
                    "items": { "type": "string", "minLength": 1, "maxLength": LONGEST_PATTERN },
                },
                "rdbFiles": rdb_files_schema(),
                "exclude": exclude,
                "encryption": Encryption::schema("Keys for decrypting the backups. Default with IfArchiveExists: \
                     spec.backup.encryption."),
                "resources": BackupResources::schema(BackupResources::DESCRIPTION),
                "scratch": Scratch::schema(Self::FIELD),
                "env": EnvVar::schema(Self::FIELD),
            },
            "x-kubernetes-validations": [
                {
                    "rule": "!(has(self.backup) && has(self.time))",
                    "message": format!("spec.restore {ONE_MOMENT}"),
                },
                {
                    "rule": format!("{} || (has(self.store) && (has(self.cluster) || has(self.rdbFiles)))", is_optional("self")),
                    "message": format!("spec.restore {NEEDS_ORIGIN}"),
                },
                {
                    "rule": format!(
                        "!{} || !(has(self.backup) || has(self.time) || (has(self.keys) && size(self.keys) > 0))",
                        is_optional("self")
                    ),
                    "message": format!("spec.restore {ONLY_LATEST}"),
                },
                {
                    "rule": format!(
                        "!has(self.rdbFiles) || !({} || has(self.cluster) || has(self.backup) || has(self.time) \
                         || has(self.encryption))",
                        is_optional("self")
                    ),
                    "message": format!("spec.restore.rdbFiles {NO_ARCHIVE}"),
                },
                {
                    "rule": "!has(self.exclude) || has(self.rdbFiles)",
                    "message": format!("spec.restore.exclude {NEEDS_FILES}"),
                },
            ],
        })
    }
}

/// A CEL expression for whether the `spec.restore` at `path` has the policy `IfArchiveExists`.
pub(super) fn is_optional(path: &str) -> String {
    format!("(has({path}.policy) && {path}.policy == 'IfArchiveExists')")
}

fn rdb_files_schema() -> Value {
    json!({
        "description": "Paths of Redis or Valkey RDB files to import instead of a backup, relative to \
             the URL of `store`. Their keys are distributed among the shards. A key that is in two \
             files stops the restore.",
        "type": "array",
        "minItems": 1,
        "maxItems": MAX_FILES,
        "x-kubernetes-list-type": "set",
        "items": {
            "type": "string",
            "maxLength": LONGEST_PATH,
            "x-kubernetes-validations": [{
                "rule": "!self.matches('(^|/)[.]{0,2}(/|$)|[[:cntrl:]]')",
                "message": format!("spec.restore.rdbFiles {RELATIVE_PATHS}"),
            }],
        },
        "x-kubernetes-validations": [{
            "rule": format!("self.map(path, size(path)).sum() <= {ALL_PATHS}"),
            "message": format!("spec.restore.rdbFiles {}", path_limits()),
        }],
    })
}

fn path_limits() -> String {
    format!(
        "must have at most {MAX_FILES} paths, with {LONGEST_PATH} characters each and {ALL_PATHS} in total: move \
         their common prefix to store.url"
    )
}

const RELATIVE_PATHS: &str = "must contain paths relative to store.url, such as export/dump.rdb";
const NO_ARCHIVE: &str =
    "cannot be combined with cluster, backup, time, encryption or the policy IfArchiveExists";
const NEEDS_FILES: &str = "requires rdbFiles: use spec.restore.keys to restore part of a backup";
const NEEDS_ORIGIN: &str =
    "must have store and cluster, or store and rdbFiles, unless its policy is IfArchiveExists";
const NEEDS_STORE: &str = "must have a store if spec.backup is not set";
const ONLY_LATEST: &str = "cannot have backup, time or keys with the policy IfArchiveExists, because every loss \
     would then discard data: restore with the policy Required, and change the policy afterwards";
const ONE_MOMENT: &str = "must have backup or time, not both";
const NO_SOURCE: &str =
    "cannot be combined with spec.source: a new cluster can get its data from only one of them";

/// CEL rules for `spec.restore` that depend on other fields. They belong at the schema root, where both spec
/// and status are visible.
#[cfg(feature = "kubernetes")]
pub(super) fn root_rules() -> [Value; 5] {
    let restored = |test: &str| {
        format!(
            "(has(self.status) && has(self.status.conditions) \
             && self.status.conditions.exists(c, c.type == '{RESTORED}' && ({test})))"
        )
    };
    let (is, was) = ("has(self.spec.restore)", "has(oldSelf.spec.restore)");
    let is_finished = restored("c.status == 'True'");
    let has_ended = restored(&format!("c.status == 'True' || c.reason == '{HAS_DATA}'"));
    let optional = format!("({is} && {})", is_optional("self.spec.restore"));
    let rules = [
        (format!("!({is} && has(self.spec.source))"), NO_SOURCE),
        (format!("!{is} || has(self.spec.restore.store) || has(self.spec.backup)"), NEEDS_STORE),
        // A field pruned by an older CRD is still in effect, so it may be reapplied.
        (format!("!{is} || {was} || {is_finished} || {optional}"), NOT_ADDED),
        (
            format!(
                "!({is} && {was}) || self.spec.restore == oldSelf.spec.restore || !{is_finished} || {optional}"
            ),
            NOT_CHANGED,
        ),
        (format!("{is} || !{was} || {has_ended}"), NOT_REMOVED),
    ];
    rules.map(|(rule, message)| json!({ "rule": rule, "message": format!("spec.restore {message}") }))
}

impl Findings {
    fn rdb_files(&mut self, restore: &RestoreSpec) {
        const FIELD: &str = "spec.restore.rdbFiles";
        let RestoreSpec { policy, cluster, backup, time, encryption, rdb_files, exclude, .. } = restore;
        if let Some(exclude) = exclude {
            self.require(!rdb_files.is_empty(), "spec.restore.exclude", || NEEDS_FILES.to_owned());
            self.exclude("spec.restore.exclude", exclude);
        }
        let names_archive = cluster.is_some() || backup.is_some() || time.is_some() || encryption.is_some();
        self.require(rdb_files.is_empty() || (policy.is_required() && !names_archive), FIELD, || {
            NO_ARCHIVE.to_owned()
        });
        let lengths = || rdb_files.iter().map(|path| path.chars().count());
        let fits = lengths().all(|length| length <= LONGEST_PATH) && lengths().sum::<usize>() <= ALL_PATHS;
        self.require(rdb_files.len() <= MAX_FILES && fits, FIELD, path_limits);
        if let Some(path) = rdb_files.iter().find(|path| !is_relative_path(path)) {
            self.add(FIELD, format!("{RELATIVE_PATHS}, not {path:?}"));
        }
        let mut seen = BTreeSet::new();
        if let Some(path) = rdb_files.iter().find(|path| !seen.insert(*path)) {
            self.add(FIELD, format!("must not contain {path:?} twice"));
        }
    }

    pub(super) fn restore(&mut self, restore: &RestoreSpec, spec: &KvClusterSpec) {
        let RestoreSpec {
            policy,
            store,
            cluster,
            backup,
            time,
            keys,
            encryption,
            resources,
            scratch,
            env,
            ..
        } = restore;
        self.rdb_files(restore);
        self.env(RestoreSpec::FIELD, env);
        self.scratch(RestoreSpec::FIELD, scratch.as_ref());
        self.backup_resources(RestoreSpec::FIELD, resources.as_ref());
        self.require(spec.source.is_none(), RestoreSpec::FIELD, || NO_SOURCE.to_owned());
        self.require(backup.is_none() || time.is_none(), RestoreSpec::FIELD, || ONE_MOMENT.to_owned());
        let store = store.as_ref();
        if *policy == Policy::Required {
            let has_origin = cluster.is_some() || !restore.rdb_files.is_empty();
            self.require(store.is_some() && has_origin, RestoreSpec::FIELD, || NEEDS_ORIGIN.to_owned());
        } else {
            self.require(store.is_some() || spec.backup.is_some(), RestoreSpec::FIELD, || {
                NEEDS_STORE.to_owned()
            });
            let is_latest = backup.is_none() && time.is_none() && keys.is_empty();
            self.require(is_latest, RestoreSpec::FIELD, || ONLY_LATEST.to_owned());
        }
        let inherited = spec.backup.as_ref().map(|backup| &backup.store).filter(|_| encryption.is_some());
        if let Some(store) = store.or(inherited) {
            self.store(RestoreSpec::FIELD, store, encryption.as_ref());
        }
        if let Some(cluster) = cluster.as_ref().filter(|cluster| !is_archive(cluster)) {
            let reason = format!("must be the name of a KvCluster, or NAME/UID, not {cluster:?}");
            self.add("spec.restore.cluster", reason);
        }
        if let Some(name) = backup.as_ref().filter(|name| !is_name(name)) {
            self.add("spec.restore.backup", format!("must be the name of a backup, not {name:?}"));
        }
        if let Some(time) = time.as_ref().filter(|time| parse_time_ms(time).is_none()) {
            let reason =
                format!("must be a timestamp with a time zone, such as 2026-12-26T09:00:00Z, not {time:?}");
            self.add("spec.restore.time", reason);
        }
        let fits = |pattern: &String| (1..=LONGEST_PATTERN).contains(&pattern.chars().count());
        self.require(keys.len() <= MAX_PATTERNS && keys.iter().all(fits), "spec.restore.keys", || {
            format!("must have at most {MAX_PATTERNS} patterns, each of 1 to {LONGEST_PATTERN} characters")
        });
    }
}

fn is_relative_path(path: &str) -> bool {
    !path.contains(|c: char| c.is_ascii_control())
        && path.split('/').all(|part| !["", ".", ".."].contains(&part))
}

/// Whether the string is a valid archive name: `NAME` or `NAME/UID`.
fn is_archive(text: &str) -> bool {
    let (name, uid) = text.split_once('/').unwrap_or((text, "0"));
    text.len() <= 128
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
        && !uid.is_empty()
        && uid.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    fn wrong(fields: &str) -> Vec<String> {
        cluster(fields).validate().err().unwrap_or_default().into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn wrong_fields_are_named() {
        for (parent, fields, expected) in [
            ("restore", "cluster: a, scratch: {size: lots}", "spec.restore.scratch.size"),
            ("restore", "cluster: a, backup: b, time: '2026-12-26T09:00:00Z'", "spec.restore"),
            ("restore", "cluster: a/b/c", "spec.restore.cluster"),
            ("restore", "cluster: a, backup: ../b", "spec.restore.backup"),
            ("restore", "cluster: a, time: '2026-12-26T09:00:00'", "spec.restore.time"),
            ("restore", "cluster: a, time: '1969-12-26T09:00:00Z'", "spec.restore.time"),
            ("restore", "cluster: a, keys: ['']", "spec.restore.keys"),
            ("restore", "rdbFiles: []", "spec.restore"),
            ("restore", "rdbFiles: [a], cluster: a", "spec.restore.rdbFiles"),
            ("restore", "rdbFiles: [a], policy: IfArchiveExists", "spec.restore.rdbFiles"),
            ("restore", "rdbFiles: [a, b, a]", "spec.restore.rdbFiles"),
            ("restore", "rdbFiles: [a/../b]", "spec.restore.rdbFiles"),
            ("restore", "rdbFiles: ['s3://b/a']", "spec.restore.rdbFiles"),
            ("restore", "cluster: a, exclude: {keys: [a]}", "spec.restore.exclude"),
            ("restore", "policy: Required", "spec.restore"),
            ("restore", "policy: IfArchiveExists, backup: b", "spec.restore"),
            ("restore", "policy: IfArchiveExists, keys: ['a*']", "spec.restore"),
            ("source: {host: old}, restore", "cluster: a", "spec.restore"),
        ] {
            assert_eq!(
                wrong(&format!("{parent}: {{store: {{url: 'file:///b'}}, {fields}}}")),
                [expected],
                "{fields}"
            );
        }
    }

    #[test]
    fn only_an_optional_restore_inherits_from_the_backup_settings() {
        let backup = "backup: {store: {url: 'file:///b'}, encryption: {secretRef: {name: k}}}";
        let object = cluster(&format!("{backup}, restore: {{policy: IfArchiveExists}}"));
        let (own, restore) = (object.spec.backup.clone().unwrap(), Restore::of(&object).unwrap());
        assert_eq!((restore.store, restore.encryption), (own.store, own.encryption));
        assert_eq!(Some(restore.cluster), object.metadata.name);
        assert!(object.validate().is_ok());

        let object = cluster(&format!("{backup}, restore: {{store: {{url: 'file:///b'}}, cluster: a}}"));
        assert_eq!(Restore::of(&object).unwrap().encryption, None);
        assert_eq!(wrong(&format!("{backup}, restore: {{cluster: a}}")), ["spec.restore"]);
        assert_eq!(wrong("restore: {policy: IfArchiveExists}"), ["spec.restore"]);
    }
}
