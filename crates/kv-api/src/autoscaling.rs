//! `spec.autoscaling` and `spec.storage.volume.maxSize`.

use std::ops::RangeInclusive;
use std::time::Duration;

use kv_sizing::{Bounds, Policy};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::schema::MAX_DURATION;
use super::validate::Findings;
use super::{KvCluster, KvClusterSpec, bytes, duration, memory};

const SHARDS: RangeInclusive<u16> = 1..=1024;
const REPLICAS: RangeInclusive<u16> = 1..=8;
const TARGETS: RangeInclusive<u8> = 10..=90;
const SCALE_IN_AFTER: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(168 * 3600);

/// The lowest memory limit that leaves a node useful space for data.
const LEAST_MEMORY: u64 = 32 << 20;

/// The value of `spec.autoscaling`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", expecting = "an object")]
pub struct Autoscaling {
    #[serde(default)]
    mode: Mode,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shards: Option<Range<u16>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replicas_per_shard: Option<Range<u16>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    memory: Option<Range<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    targets: Option<Targets>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scale_in_after: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Mode {
    #[default]
    Auto,
    Recommend,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(expecting = "an object with min and max")]
struct Range<T> {
    min: T,
    max: T,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", expecting = "an object")]
struct Targets {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    memory_percent: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cpu_percent: Option<u8>,
}

impl Autoscaling {
    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        let range = |description: &str, value: Value, rule: &str, message: &str| {
            let bound = |description: &str| {
                let mut bound = value.clone();
                bound.as_object_mut().map(|bound| bound.insert("description".into(), description.into()));
                bound
            };
            json!({
                "description": description, "type": "object", "required": ["min", "max"],
                "properties": { "min": bound("The lower bound."), "max": bound("The upper bound.") },
                "x-kubernetes-validations": [{ "rule": rule, "message": message }],
            })
        };
        let counts = |description: &str, allowed: RangeInclusive<u16>| {
            let value = json!({ "type": "integer", "minimum": allowed.start(), "maximum": allowed.end() });
            range(description, value, "self.min <= self.max", "min must not be above max")
        };
        let percent = |description: &str| json!({ "description": description, "type": "integer", "minimum": TARGETS.start(), "maximum": TARGETS.end() });
        json_schema!({
            "description": "Lets the operator choose the memory limit, shard count and replica count within bounds, \
                 based on the nodes' own reports. A dimension without bounds is not scaled. The spec is never \
                 edited: its values are the initial size, and the Autoscaling condition shows the current one. \
                 Removing this field does not shrink the cluster.",
            "type": "object",
            "properties": {
                "mode": {
                    "description": "Auto: take the steps. Recommend: only report them in the Autoscaling condition.",
                    "type": "string", "enum": ["Auto", "Recommend"], "default": "Auto",
                },
                "shards": counts("Bounds for spec.shards. Requires a memory limit, `maxmemory` or `memory`.", SHARDS),
                "replicasPerShard": counts("Bounds for spec.replicasPerShard. Replicas are added when reads keep them busy.", REPLICAS),
                "memory": range(
                    "Bounds for spec.resources.limits.memory, such as `1Gi`. The memory request changes in proportion. \
                     Cannot be combined with `maxmemory` in spec.config.",
                    json!({ "type": "string", "maxLength": 32 }),
                    "isQuantity(self.min) && isQuantity(self.max) && quantity(self.min).compareTo(quantity('32Mi')) >= 0 \
                     && quantity(self.min).compareTo(quantity(self.max)) <= 0",
                    "min and max must be quantities such as 1Gi, with min from 32Mi to max",
                ),
                "targets": {
                    "description": "The utilization that steps aim for. The cluster grows when it is a tenth higher.",
                    "type": "object",
                    "properties": {
                        "memoryPercent": percent("Percentage of `maxmemory` in the fullest shard. Default: 70."),
                        "cpuPercent": percent("Percentage of time that a node's command thread is busy. Default: 60."),
                    },
                },
                "scaleInAfter": {
                    "description": "How long a smaller size must have been sufficient before the cluster shrinks, from \
                         10s to 168h. Default: 1h.",
                    "type": "string", "maxLength": MAX_DURATION, "pattern": super::duration::PATTERN,
                    "x-kubernetes-validations": super::duration::rules("spec.autoscaling.scaleInAfter", "10s", "168h"),
                },
            },
            "x-kubernetes-validations": [{
                "rule": "has(self.shards) || has(self.replicasPerShard) || has(self.memory)",
                "message": "spec.autoscaling needs bounds for shards, replicasPerShard or memory",
            }],
        })
    }
}

impl KvClusterSpec {
    /// The settings for sizing the cluster. Invalid values count as unset.
    pub fn sizing_policy(&self) -> Policy {
        let volume = self.storage.as_ref().and_then(|storage| storage.volume.as_ref());
        let max_volume = volume.and_then(|volume| bytes(volume.max_size.as_ref()?));
        let defaults = Policy { max_volume, ..Policy::default() };
        let Some(given) = &self.autoscaling else { return defaults };
        let counts = |range: Range<u16>| Bounds { min: range.min.into(), max: range.max.into() };
        let targets = given.targets.unwrap_or_default();
        let scale_in_after = given.scale_in_after.as_deref().and_then(duration);
        Policy {
            only_recommends: given.mode == Mode::Recommend,
            // A migration needs as many shards as its source has.
            shards: given.shards.filter(|_| self.source.is_none()).map(counts),
            replicas_per_shard: given.replicas_per_shard.map(counts),
            memory: given
                .memory
                .as_ref()
                .and_then(|range| Some(Bounds { min: bytes(&range.min)?, max: bytes(&range.max)? })),
            memory_percent: targets.memory_percent.unwrap_or(defaults.memory_percent),
            cpu_percent: targets.cpu_percent.unwrap_or(defaults.cpu_percent),
            scale_in_after_ms: scale_in_after
                .map_or(defaults.scale_in_after_ms, |time| time.as_millis() as u64),
            max_volume,
        }
    }
}

impl Findings {
    pub(super) fn sizing(&mut self, cluster: &KvCluster) {
        if let Some((volume, max)) =
            cluster.volume().and_then(|volume| Some((volume, volume.max_size.as_ref()?)))
        {
            self.require(
                bytes(max).is_some() && bytes(max) >= bytes(&volume.size),
                "spec.storage.volume.maxSize",
                || {
                    format!(
                        "must be a quantity of at least spec.storage.volume.size ({}), not {max:?}{}",
                        volume.size,
                        super::quantity::suggestion(max)
                    )
                },
            );
        }
        let (spec, Some(given)) = (&cluster.spec, &cluster.spec.autoscaling) else { return };
        let field = |name: &str| format!("spec.autoscaling.{name}");
        self.require(
            given.shards.or(given.replicas_per_shard).is_some() || given.memory.is_some(),
            "spec.autoscaling",
            || "needs bounds for shards, replicasPerShard or memory".to_owned(),
        );
        for (name, range, allowed) in
            [("shards", given.shards, SHARDS), ("replicasPerShard", given.replicas_per_shard, REPLICAS)]
        {
            let is_valid =
                |Range { min, max }| allowed.contains(&min) && allowed.contains(&max) && min <= max;
            self.require(range.is_none_or(is_valid), &field(name), || {
                format!(
                    "min and max must be from {} to {}, and min must not be above max",
                    allowed.start(),
                    allowed.end()
                )
            });
        }
        if let Some(Range { min, max }) = &given.memory {
            self.require(bytes(min) >= Some(LEAST_MEMORY) && bytes(min) <= bytes(max), &field("memory"), || {
                format!("min and max must be quantities such as 1Gi, with min from 32Mi to max, not {min:?} and {max:?}")
            });
            self.require(memory::is_derived(spec), &field("memory"), || {
                "has no effect while spec.config sets maxmemory: remove one of them".to_owned()
            });
        }
        self.require(given.shards.is_none() || given.memory.is_some() || memory::is_limited(spec), &field("shards"), || {
            "requires spec.resources.limits.memory, spec.config.maxmemory or spec.autoscaling.memory, because the \
             operator must know how much data fits in a shard"
                .to_owned()
        });
        let Targets { memory_percent, cpu_percent } = given.targets.unwrap_or_default();
        for (name, percent) in
            [("targets.memoryPercent", memory_percent), ("targets.cpuPercent", cpu_percent)]
        {
            self.require(percent.is_none_or(|percent| TARGETS.contains(&percent)), &field(name), || {
                format!("must be from {} to {}", TARGETS.start(), TARGETS.end())
            });
        }
        if let Some(text) = &given.scale_in_after {
            self.duration(&field("scaleInAfter"), text, SCALE_IN_AFTER, "from 10s to 168h");
        }
        if let Some(Range { min, max }) = given.replicas_per_shard.filter(|_| self.is_empty()) {
            self.replica_count(cluster, min, &field("replicasPerShard.min"));
            self.replica_count(cluster, max, &field("replicasPerShard.max"));
        }
    }

    /// Checks that the rest of the spec would be valid with this number of replicas.
    fn replica_count(&mut self, cluster: &KvCluster, replicas_per_shard: u16, field: &str) {
        let (mut found, spec) =
            (Self::default(), KvClusterSpec { replicas_per_shard, ..cluster.spec.clone() });
        let topology = found.topology(&spec.replication.topology);
        found.acknowledge(&spec, topology);
        found.preferred(&spec);
        self.require(found.is_empty(), field, || {
            format!("with {replicas_per_shard} replicas, {}", found.describe())
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn bounds_that_cannot_work_are_rejected() {
        let cases = [
            ("autoscaling: {}", "spec.autoscaling"),
            ("autoscaling: {shards: {min: 1, max: 4}}", "spec.autoscaling.shards"),
            ("autoscaling: {shards: {min: 5, max: 4}}, config: {maxmemory: 1gb}", "spec.autoscaling.shards"),
            ("autoscaling: {memory: {min: 500m, max: 4Gi}}", "spec.autoscaling.memory"),
            (
                "autoscaling: {memory: {min: 1Gi, max: 4Gi}}, config: {maxmemory: 1gb}",
                "spec.autoscaling.memory",
            ),
            (
                "autoscaling: {memory: {min: 1Gi, max: 4Gi}, scaleInAfter: 1s}",
                "spec.autoscaling.scaleInAfter",
            ),
            (
                "autoscaling: {memory: {min: 1Gi, max: 4Gi}, targets: {cpuPercent: 0}}",
                "spec.autoscaling.targets.cpuPercent",
            ),
            (
                "replicasPerShard: 2, replication: {acknowledge: {mode: Quorum, copies: 3}}, \
                 autoscaling: {replicasPerShard: {min: 1, max: 3}}",
                "spec.autoscaling.replicasPerShard.min",
            ),
            ("storage: {volume: {size: 2Gi, maxSize: 1Gi}}", "spec.storage.volume.maxSize"),
        ];
        for (fields, expected) in cases {
            let errors = cluster(fields).validate().unwrap_err();
            assert_eq!(errors.iter().map(|error| &error.field).collect::<Vec<_>>(), [expected], "{fields}");
        }
        let valid = "autoscaling: {mode: Recommend, shards: {min: 2, max: 12}, replicasPerShard: {min: 1, max: 3}, \
             memory: {min: 1Gi, max: 16Gi}, targets: {memoryPercent: 70, cpuPercent: 60}, scaleInAfter: 1h}";
        cluster(valid).validate().unwrap();
    }
}
