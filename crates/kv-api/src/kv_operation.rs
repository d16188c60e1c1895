//! The `KvOperation` resource: a request for a routine operation that runs once, and its result.

use std::time::Duration;

#[cfg(feature = "kubernetes")]
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::object::{Condition, Time};
use crate::validate::Findings;
use crate::{InvalidField, schema};

/// The requested operation.
#[cfg_attr(feature = "kubernetes", derive(CustomResource))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[cfg_attr(
    feature = "kubernetes",
    kube(
        group = "kvcluster.io",
        version = "v1alpha1",
        kind = "KvOperation",
        plural = "kvoperations",
        shortname = "kvop",
        namespaced,
        status = "KvOperationStatus",
        doc = "A switchover, restart, rebuild or restore test (drill) of a KvCluster. It runs once and keeps its result. \
             The spec cannot be changed. Deleting this object cancels the remaining steps.",
        printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
        printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
        printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
        printcolumn(
            name = "Message",
            type_ = "string",
            json_path = ".status.conditions[?(@.type==\"Complete\")].message"
        )
    )
)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    { "rule": "self == oldSelf", "message": "spec cannot be changed: create another KvOperation" },
    {
        "rule": "[has(self.switchover), has(self.restart), has(self.rebuild), has(self.drill)].exists_one(given, given)",
        "message": "spec must have exactly one of switchover, restart, rebuild and drill",
    },
]))]
pub struct KvOperationSpec {
    /// Name of a KvCluster in the same namespace.
    #[schemars(length(max = 40), regex(pattern = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"))]
    pub cluster: String,

    /// Makes another node the master of a shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switchover: Option<Switchover>,

    /// Restarts a node once its shard is in sync. A master is switched over first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<Node>,

    /// Replaces a node's volume with an empty one, and waits for the node to resync. A master is switched over first.
    /// Fails if data or quorum would be lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<Node>,

    /// Runs a restore test on the latest recovery point. Write `drill: {}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<Drill>,

    /// Deletes this object this long after the operation has finished, from 1m to 8760h. If unset, the object is kept. Leave
    /// it unset with GitOps tools, which would create the object again and so repeat the operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = crate::duration::PATTERN),
        extend("x-kubernetes-validations" = crate::duration::rules("spec.ttlAfterFinished", "1m", "8760h"))
    )]
    pub ttl_after_finished: Option<String>,
}

/// The shard to switch over, and its next master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Switchover {
    /// Index of the shard.
    #[schemars(range(max = 1023))]
    pub shard: u16,

    /// The node to promote. Default: the ready replica with the lowest lag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub to: Option<String>,
}

/// The node that an operation applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Node {
    /// Name of the node, such as `shop-0-1`.
    #[schemars(length(min = 1, max = 63))]
    pub node: String,
}

/// A restore test has no settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Drill {}

/// A routine operation on a KvCluster.
#[cfg(not(feature = "kubernetes"))]
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KvOperation {
    #[serde(default)]
    pub metadata: crate::object::ObjectMeta,
    pub spec: KvOperationSpec,
    pub status: Option<KvOperationStatus>,
}

/// Observed state of the operation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct KvOperationStatus {
    /// Pending: the operation is waiting for an earlier one or for the cluster. Running: it is in progress. Completed and
    /// Failed are final.
    pub phase: Phase,

    /// When the operation reached the front of its queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::optional_time")]
    pub start_time: Option<Time>,

    /// When the operation completed or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::optional_time")]
    pub completion_time: Option<Time>,

    /// For a drill: the result is that of the first restore test that starts at or after this Unix time in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill_since_ms: Option<u64>,

    /// Complete: the operation has succeeded. Until then, the message says what it is waiting for. Failed: the operation
    /// has failed, and is not retried.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    #[schemars(schema_with = "schema::conditions")]
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Phase {
    #[default]
    Pending,
    Running,
    Completed,
    Failed,
}

/// What a valid spec asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task<'a> {
    Switchover { shard: u16, to: Option<&'a str> },
    Restart(&'a str),
    Rebuild(&'a str),
    Drill,
}

impl Phase {
    pub fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Failed)
    }
}

impl KvOperationStatus {
    /// The result, or what the operation is waiting for.
    pub fn message(&self) -> &str {
        self.conditions.first().map_or("", |condition| &condition.message)
    }
}

impl KvOperation {
    pub fn phase(&self) -> Phase {
        self.status.as_ref().map(|status| status.phase).unwrap_or_default()
    }

    /// Whether `ttlAfterFinished` has passed.
    pub fn is_expired(&self, now: jiff::Timestamp) -> bool {
        let finished = self.status.as_ref().and_then(|status| status.completion_time.as_ref());
        let ttl = self.spec.ttl_after_finished.as_deref().and_then(crate::duration);
        finished
            .zip(ttl)
            .is_some_and(|(finished, ttl)| finished.0.checked_add(ttl).is_ok_and(|end| end <= now))
    }

    /// Checks the spec, and returns what it asks for.
    ///
    /// # Errors
    /// Returns all invalid fields.
    pub fn validate(&self) -> Result<Task<'_>, Vec<InvalidField>> {
        let (mut found, spec) = (Findings::default(), &self.spec);
        found.object_name(self.metadata.name.as_deref().unwrap_or_default());
        if let Some(ttl) = &spec.ttl_after_finished {
            let bounds = Duration::from_secs(60)..=Duration::from_secs(8760 * 3600);
            found.duration("spec.ttlAfterFinished", ttl, bounds, "from 1m to 8760h");
        }
        let tasks = [
            spec.switchover
                .as_ref()
                .map(|Switchover { shard, to }| Task::Switchover { shard: *shard, to: to.as_deref() }),
            spec.restart.as_ref().map(|restart| Task::Restart(&restart.node)),
            spec.rebuild.as_ref().map(|rebuild| Task::Rebuild(&rebuild.node)),
            spec.drill.as_ref().map(|_| Task::Drill),
        ];
        let tasks: Vec<_> = tasks.into_iter().flatten().collect();
        found.require(tasks.len() == 1, "spec", || {
            "must have exactly one of switchover, restart, rebuild and drill".to_owned()
        });
        found.into_result(tasks.first().copied().unwrap_or(Task::Drill))
    }
}
