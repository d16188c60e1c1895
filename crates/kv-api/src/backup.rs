//! `spec.backup`, and the container settings that it shares with `spec.restore`.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::{Value, json};

use super::env::EnvVar;
use super::schedule::{self, Schedule, ScheduleError};
use super::store::{Encryption, Store};
use super::validate::Findings;
use super::{duration, quantity};
use crate::object::Quantity;

/// Condition type that reports whether the cluster can be restored from its backups.
pub const RESTORABLE: &str = "Restorable";

const DAILY: &str = "0 2 * * *";
const RETENTION: &str = "336h";
const SHORTEST: Duration = Duration::from_secs(60);
const LONGEST: Duration = Duration::from_secs(87_600 * 3600);

/// The value of `spec.backup`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub store: Store,
    #[serde(default, deserialize_with = "stream")]
    pub stream: Stream,
    #[serde(default = "daily")]
    pub schedule: Times,
    #[serde(default = "retention")]
    pub retention: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<Times>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<BackupResources>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scratch: Option<Scratch>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<EnvVar>,
}

/// Compute resources for a container that runs `kv-backup`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BackupResources {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    limits: BTreeMap<String, Quantity>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    requests: BTreeMap<String, Quantity>,
}

// Quantities are compared as strings.
impl Eq for BackupResources {}

impl BackupResources {
    pub(super) const DESCRIPTION: &str = "Compute resources for the kv-backup container. Default: requests of 10m CPU and 128Mi \
         memory, or the namespace's LimitRange defaults. Local clusters ignore this field.";

    pub(super) fn schema(description: &str) -> Value {
        let quantities = |description: &str| {
            let mut schema = super::schema::quantities(&mut schemars::SchemaGenerator::default());
            schema.insert("description".to_owned(), description.into());
            schema
        };
        json!({
            "description": description,
            "type": "object",
            "properties": {
                "limits": quantities("Resource limits, such as `memory: 1Gi`."),
                "requests": quantities("Resource requests, such as `ephemeral-storage: 5Gi` for restores and drills."),
            },
        })
    }
}

/// A volume for the temporary files of `kv-backup`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Scratch {
    pub size: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
}

impl Scratch {
    pub(super) fn schema(parent: &str) -> Value {
        json!({
            "description": "A volume for temporary files, which is deleted with the kv-backup pod. Default: an \
                 emptyDir. Local clusters ignore this field.",
            "type": "object",
            "required": ["size"],
            "properties": {
                "size": {
                    "description": "Size of the volume, such as `100Gi`.",
                    "type": "string",
                    "maxLength": 32,
                    "x-kubernetes-validations": [{
                        "rule": "isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))",
                        "message": format!("{parent}.scratch.size {POSITIVE_SIZE}"),
                    }],
                },
                "storageClassName": {
                    "description": "Storage class of the volume. If unset, the default storage class is used.",
                    "type": "string",
                    "maxLength": 253,
                },
            },
        })
    }
}

const POSITIVE_SIZE: &str = "must be a quantity above 0, such as 100Gi";

/// Whether writes are archived between backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stream {
    #[default]
    Continuous,
    Off,
}

/// Also accepts `false`, which is how YAML reads an unquoted `Off`.
fn stream<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Stream, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Bool(false) => Ok(Stream::Off),
        value => Stream::deserialize(value).map_err(de::Error::custom),
    }
}

/// A schedule for backups or restore tests (drills).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Times {
    cron: String,
    #[serde(default = "schedule::utc")]
    time_zone: String,
}

fn daily() -> Times {
    Times { cron: DAILY.to_owned(), time_zone: schedule::utc() }
}

fn retention() -> String {
    RETENTION.to_owned()
}

impl Backup {
    /// The retention period in milliseconds. The spec must be valid.
    pub(crate) fn retention_ms(&self) -> u64 {
        duration(&self.retention).and_then(|time| time.as_millis().try_into().ok()).unwrap_or(u64::MAX)
    }
}

impl Times {
    /// The first scheduled time after `time_ms`. Both are Unix times in milliseconds.
    pub fn after(&self, time_ms: u64) -> Option<u64> {
        let time = Timestamp::from_millisecond(time_ms.try_into().ok()?).ok()?;
        let next = Schedule::new(&self.cron, &self.time_zone).ok()?.after(time)?;
        next.timestamp().as_millisecond().try_into().ok()
    }

    fn schema(description: &str) -> Value {
        json!({
            "description": description,
            "type": "object",
            "required": ["cron"],
            "properties": {
                "cron": schedule::cron_schema("A five-field cron expression. For example, `0 2 * * *` is daily at 02:00."),
                "timeZone": schedule::zone_schema("cron"),
            },
        })
    }
}

impl Backup {
    pub(super) const FIELD: &str = "spec.backup";

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        let mut schedule = Times::schema(
            "Backup schedule. The first backup is taken immediately. Default: daily at 02:00 UTC.",
        );
        if let Value::Object(schedule) = &mut schedule {
            schedule.insert("default".to_owned(), json!(daily()));
        }
        json_schema!({
            "description": "Backs up the whole cluster to an object store, and archives the writes between backups \
                 for point-in-time recovery. Changes do not restart nodes. The Restorable condition \
                 reports whether the cluster can be restored. Removing this field deletes nothing from the \
                 store.",
            "type": "object",
            "required": ["store"],
            "properties": {
                "store": Store::schema("spec.backup.store", "Where backups are kept."),
                "stream": {
                    "description": "Continuous: writes are archived every second, which allows point-in-time \
                         recovery. \"Off\" (quote it in YAML): only backups can be restored.",
                    "type": "string",
                    "enum": ["Continuous", "Off"],
                    "default": "Continuous",
                },
                "schedule": schedule,
                "retention": {
                    "description": "Length of the recovery window, such as `14d`, from one minute to ten years. \
                         Data that is not needed for \
                         recovery within the window is deleted. The latest backup is always kept.",
                    "type": "string",
                    "maxLength": super::schema::MAX_DURATION,
                    "pattern": super::duration::PATTERN,
                    "default": RETENTION,
                    "x-kubernetes-validations": super::duration::rules("spec.backup.retention", "1m", "87600h"),
                },
                "drill": Times::schema("Schedule for drills (restore tests). A drill restores the latest recovery point, \
                     verifies it and discards the result. If unset, no drills run."),
                "encryption": Encryption::schema("Encrypts data before it is written to the store. Nothing can be restored without the \
                     key."),
                "resources": BackupResources::schema(BackupResources::DESCRIPTION),
                "scratch": Scratch::schema(Self::FIELD),
                "env": EnvVar::schema(Self::FIELD),
            },
        })
    }
}

impl Findings {
    pub(super) fn backup(&mut self, backup: &Backup) {
        self.store(Backup::FIELD, &backup.store, backup.encryption.as_ref());
        self.scratch(Backup::FIELD, backup.scratch.as_ref());
        self.env(Backup::FIELD, &backup.env);
        self.times("spec.backup.schedule", &backup.schedule);
        self.duration(
            "spec.backup.retention",
            &backup.retention,
            SHORTEST..=LONGEST,
            "from 1m to 87600h, such as 14d",
        );
        if let Some(drill) = &backup.drill {
            self.times("spec.backup.drill", drill);
        }
        self.backup_resources(Backup::FIELD, backup.resources.as_ref());
    }

    pub(super) fn backup_resources(&mut self, parent: &str, resources: Option<&BackupResources>) {
        if let Some(BackupResources { limits, requests }) = resources {
            self.resources(&format!("{parent}.resources"), limits, requests);
        }
    }

    pub(super) fn scratch(&mut self, parent: &str, scratch: Option<&Scratch>) {
        if let Some(Scratch { size, .. }) = scratch {
            let is_valid = quantity(size).is_some_and(|bytes| bytes > 0.0);
            self.require(is_valid, &format!("{parent}.scratch.size"), || {
                format!("{POSITIVE_SIZE}, not {size:?}{}", quantity::suggestion(size))
            });
        }
    }

    fn times(&mut self, field: &str, times: &Times) {
        match Schedule::new(&times.cron, &times.time_zone).and_then(Schedule::occurring) {
            Ok(_) => {}
            Err(error @ ScheduleError::Zone(_)) => self.add(&format!("{field}.timeZone"), error.to_string()),
            Err(error) => self.add(&format!("{field}.cron"), error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    fn wrong(fields: &str) -> Vec<String> {
        cluster(fields).validate().err().unwrap_or_default().into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn a_wrong_store_is_refused_by_its_field() {
        let login = "credentials: {secretRef: {name: s3}}";
        for (store, field) in [
            ("url: 'file:///backups'".to_owned(), None),
            (format!("url: 's3://b/p', endpoint: 'http://127.0.0.1:8333', region: eu, {login}"), None),
            ("url: 'gs://b', credentials: {workloadIdentity: {}}".to_owned(), None),
            ("url: 'az://c/p'".to_owned(), Some(".credentials")),
            ("url: 's3://b', credentials: {}".to_owned(), Some(".credentials")),
            (
                "url: 's3://b', credentials: {secretRef: {name: a}, workloadIdentity: {}}".to_owned(),
                Some(".credentials"),
            ),
            (
                "url: 's3://b', credentials: {secretRef: {name: ../a}}".to_owned(),
                Some(".credentials.secretRef.name"),
            ),
            (format!("url: 'https://b', {login}"), Some(".url")),
            (format!("url: 's3://', {login}"), Some(".url")),
            (format!("url: 's3://key:secret@b', {login}"), Some(".url")),
            ("url: 'file://backups'".to_owned(), Some(".url")),
            ("url: 'file:///a/../b'".to_owned(), Some(".url")),
            (format!("url: 'file:///backups', {login}"), Some("")),
            (format!("url: 's3://b', claimName: c, {login}"), Some(".claimName")),
            (format!("url: 's3://b', endpoint: 's3.example.com', {login}"), Some(".endpoint")),
        ] {
            let expected = Vec::from_iter(field.map(|field| format!("spec.backup.store{field}")));
            assert_eq!(wrong(&format!("backup: {{store: {{{store}}}}}")), expected, "{store}");
        }
    }

    #[test]
    fn other_wrong_fields_are_named() {
        for (fields, expected) in [
            ("retention: 14 days", "spec.backup.retention"),
            ("resources: {limits: {memory: 1GB}}", "spec.backup.resources.limits.memory"),
            ("scratch: {size: 0Gi}", "spec.backup.scratch.size"),
            ("retention: 59s", "spec.backup.retention"),
            ("schedule: {cron: '0 2 30 2 *'}", "spec.backup.schedule.cron"),
            ("drill: {cron: '@weekly', timeZone: Mars}", "spec.backup.drill.timeZone"),
        ] {
            assert_eq!(
                wrong(&format!("backup: {{store: {{url: 'file:///b'}}, {fields}}}")),
                [expected],
                "{fields}"
            );
        }
    }

    #[test]
    fn the_default_is_a_backup_each_night_for_two_weeks() {
        let backup: Backup = cluster("backup: {store: {url: 'file:///b'}}").spec.backup.unwrap();
        assert_eq!((backup.stream, backup.retention_ms()), (Stream::Continuous, 14 * 86_400_000));
        let two = 2 * 3_600_000;
        assert_eq!(backup.schedule.after(two - 1), Some(two));
        assert_eq!(backup.schedule.after(two), Some(two + 86_400_000));
    }
}
