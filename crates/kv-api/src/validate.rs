//! Converts a KvCluster's spec to the planner's spec, or reports every invalid field. Each section's checks
//! are next to its types, in `failover`, `proxy`, `rebalance`, `replication`, `source` and `users`.
//!
//! The API server enforces the same rules through the schema, except for the directives in `spec.config` and
//! the shard indexes in `spec.rebalance.weights`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use kv_plan::spec::PlannerSpec;
use kv_protocol::heartbeat::BUSY_AFTER;
use kv_types::directive;

use crate::object::Quantity;

use super::duration::{FORMAT, duration};
use super::quantity::{quantity, suggestion};
use super::redact::without_credentials;
use super::schema::{MAX_NAME, MAX_OBJECT_NAME};
use super::{GameDays, KvCluster, TIERING, Volume, memory};

/// A field with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct InvalidField {
    /// The path of the field, such as `spec.shards`.
    pub field: String,
    /// What is wrong and how to fix it.
    pub reason: String,
}

/// Formats all invalid fields as a single line.
#[must_use]
pub fn describe(fields: &[InvalidField]) -> String {
    fields.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

impl KvCluster {
    /// Checks the spec, and returns it in the form that the planner needs.
    ///
    /// # Errors
    /// Returns all invalid fields, in the order in which they appear in the spec.
    pub fn validate(&self) -> Result<PlannerSpec, Vec<InvalidField>> {
        let mut found = Findings::default();
        let spec = &self.spec;
        found.require(valid_name(self.metadata.name.as_deref().unwrap_or_default()), "metadata.name", || {
            format!(
                "must have 1 to {MAX_NAME} characters: a lower-case letter, then lower-case letters, digits or '-', \
                 and no '-' at the end"
            )
        });
        found.require((1..=1024).contains(&spec.shards), "spec.shards", || {
            format!("must be from 1 to 1024, not {}", spec.shards)
        });
        found.require(spec.replicas_per_shard <= 8, "spec.replicasPerShard", || {
            format!("must be from 0 to 8, not {}", spec.replicas_per_shard)
        });
        let topology = found.topology(&spec.replication.topology);
        let acknowledge = found.acknowledge(spec, topology);
        let failover = found.failover(spec);
        let preferred = found.preferred(spec);
        if let Some(volume) = self.volume() {
            found.volume(volume);
        }
        if let Some(resources) = &spec.resources {
            found.resources("spec.resources", &resources.limits, &resources.requests);
        }
        found.services(self);
        #[cfg(feature = "kubernetes")]
        found.templates(spec);
        found.proxy(spec);
        let rebalance = found.rebalance(&spec.rebalance);
        found.access(spec);
        found.master_names(spec.master_names());
        if let Some(tls) = &spec.tls {
            found.tls(tls);
            if let Some(key) = tls.private_key {
                found.private_key(key, tls);
            }
        }
        found.state(spec, self.volume().is_some());
        found.updates(&spec.updates);
        if let Some(backup) = &spec.backup {
            found.backup(backup);
        }
        if let Some(restore) = &spec.restore {
            found.restore(restore, spec);
        }
        let source = found.source(spec);
        let mut config: BTreeMap<String, String> =
            spec.config.iter().map(|(name, value)| (name.clone(), value.to_string())).collect();
        let busy_after = spec.failover.busy_after.as_ref().map(|busy_after| found.busy_after(busy_after));
        let key_groups = found.key_groups(&spec.key_groups);
        found.0.extend(wrong_directives(&config));
        config.extend(busy_after.map(|milliseconds| (BUSY_AFTER.to_owned(), milliseconds.to_string())));
        config.extend(spec.replication.acknowledge.directives());
        config.extend(spec.sentinel_directive().map(|(name, value)| (name.to_owned(), value)));
        if let Some(sites) = &spec.sites {
            found.sites(sites);
            found.active_active(spec);
            config.extend(sites.directives());
        }
        if memory::is_derived(spec)
            && let Some(max) = memory::maxmemory(spec.resources.as_ref())
        {
            config.insert("maxmemory".to_owned(), max);
        }
        if spec.has_tiering() {
            found.tiering(&config, self.volume().is_some());
            config.insert(TIERING.to_owned(), "yes".to_owned());
        }
        if spec.failover.game_days == GameDays::Allowed {
            config.insert("kv-game-days".to_owned(), "yes".to_owned());
        }
        found.sizing(self);
        if found.is_empty() {
            Ok(PlannerSpec {
                shards: spec.shards,
                replicas_per_shard: spec.replicas_per_shard,
                topology,
                acknowledge,
                failover,
                preferred,
                source,
                rebalance,
                durable: self.volume().is_some(),
                volumes: Default::default(),
                without_temporary_node: Default::default(),
                stops: Default::default(),
                health: Default::default(),
                key_groups,
                config,
            })
        } else {
            Err(found.0)
        }
    }
}

fn wrong_directives(config: &BTreeMap<String, String>) -> Vec<InvalidField> {
    let errors = directive::validate_spec_config(config).err().unwrap_or_default();
    errors
        .into_iter()
        .map(|error| InvalidField {
            field: format!("spec.config.{}", error.name),
            reason: without_credentials(&error.problem.to_string()),
        })
        .collect()
}

/// The invalid fields that were found so far.
#[derive(Default)]
pub(super) struct Findings(Vec<InvalidField>);

impl Findings {
    /// Returns `value` if no field is invalid.
    pub(super) fn into_result<T>(self, value: T) -> Result<T, Vec<InvalidField>> {
        if self.0.is_empty() { Ok(value) } else { Err(self.0) }
    }

    /// Checks the name of a KvUser or KvOperation. A valid name is also safe to use as a file name.
    pub(super) fn object_name(&mut self, name: &str) {
        let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let is_valid = name.len() <= MAX_OBJECT_NAME
            && name.starts_with(is_alphanumeric)
            && name.chars().all(|c| is_alphanumeric(c) || "-.".contains(c));
        self.require(is_valid, "metadata.name", || {
            format!("must have 1 to {MAX_OBJECT_NAME} lower-case letters, digits, '-' or '.', and start with a letter or digit")
        });
    }

    fn volume(&mut self, Volume { size, metadata, rebuild_after, .. }: &Volume) {
        self.require(quantity(size).is_some_and(|size| size > 0.0), "spec.storage.volume.size", || {
            format!("must be a quantity above 0, such as 10Gi, not {size:?}{}", suggestion(size))
        });
        self.metadata("spec.storage.volume.metadata", metadata);
        if let Some(text) = rebuild_after {
            self.rebuild_after(text);
        }
    }

    fn services(&mut self, KvCluster { metadata, spec, .. }: &KvCluster) {
        if let Some(service) = &spec.service {
            self.service(service);
        }
        if let Some((external, name)) = spec.external().zip(metadata.name.as_deref()) {
            self.external(external, name, metadata.namespace.as_deref().unwrap_or("default"));
        }
        if let Some(time) = spec.external().and_then(|external| external.settle_time.as_ref()) {
            self.settle_time(time);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn describe(&self) -> String {
        describe(&self.0)
    }

    pub(super) fn add(&mut self, field: &str, reason: impl Into<String>) {
        self.0.push(InvalidField { field: field.into(), reason: without_credentials(&reason.into()) });
    }

    pub(super) fn require(&mut self, holds: bool, field: &str, reason: impl FnOnce() -> String) {
        if !holds {
            self.add(field, reason());
        }
    }

    /// Validates a container's resource quantities. Otherwise the API server would reject the workload later,
    /// quoting a regular expression but no field name. Also catches a memory value such as `512m`, which
    /// means half a byte.
    pub(super) fn resources(
        &mut self,
        field: &str,
        limits: &BTreeMap<String, Quantity>,
        requests: &BTreeMap<String, Quantity>,
    ) {
        for (part, quantities) in [("limits", limits), ("requests", requests)] {
            for (name, Quantity(text)) in quantities {
                let least = if name == "memory" { 1024.0 * 1024.0 } else { 0.0 };
                let holds = quantity(text).is_some_and(|number| number == 0.0 || number >= least);
                self.require(holds, &format!("{field}.{part}.{name}"), || {
                    if name == "cpu" {
                        return format!("must be a number of cores such as 2 or 500m, not {text:?}");
                    }
                    format!("must be a quantity such as 512Mi or 1Gi, not {text:?}{}", suggestion(text))
                });
            }
        }
    }

    /// Parses a duration into milliseconds and checks it against `bounds`. `allowed` describes the bounds in the
    /// error message.
    pub(super) fn duration(
        &mut self,
        field: &str,
        text: &str,
        bounds: RangeInclusive<Duration>,
        allowed: &str,
    ) -> u64 {
        match duration(text).filter(|duration| bounds.contains(duration)) {
            Some(duration) => u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
            None => {
                let hint = duration(text).map_or(format!(": write {FORMAT}"), |_| String::new());
                self.add(field, format!("must be a duration {allowed}, not {text:?}{hint}"));
                0
            }
        }
    }
}

fn valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
}

#[cfg(test)]
mod tests {
    use crate::read;
    use crate::testing::{cluster, with_spec};

    /// Each case lists the `spec` fields and the paths of the invalid ones.
    #[test]
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn wrong_fields_are_named() {
        let cases: &[(&str, &[&str])] = &[
            ("{shards: 3}", &[]),
            ("{shards: 0}", &["spec.shards"]),
            ("{shards: 1025, replicasPerShard: 9}", &["spec.shards", "spec.replicasPerShard"]),
            ("{shards: 1, replication: {topology: {type: Chain}}}", &[]),
            ("{shards: 1, replication: {topology: {type: Tree, fanout: 2}}}", &[]),
            ("{shards: 1, replication: {topology: {type: Tree}}}", &["spec.replication.topology.fanout"]),
            ("{shards: 1, replication: {topology: {fanout: 2}}}", &["spec.replication.topology.fanout"]),
            ("{shards: 1, failover: {downAfter: 500ms}}", &[]),
            ("{shards: 1, failover: {downAfter: 1m}}", &[]),
            ("{shards: 1, failover: {downAfter: 499ms}}", &["spec.failover.downAfter"]),
            ("{shards: 1, failover: {downAfter: -2s}}", &["spec.failover.downAfter"]),
            ("{shards: 1, failover: {downAfter: soon}}", &["spec.failover.downAfter"]),
            ("{shards: 1, failover: {downAfter: 1s, lease: 999ms, onIsolation: KeepWriting}}", &[]),
            ("{shards: 1, failover: {downAfter: 1s, lease: 1s}}", &["spec.failover.lease"]),
            ("{shards: 1, failover: {lease: 1s, pingInterval: 250ms, gameDays: Allowed}}", &[]),
            ("{shards: 1, failover: {lease: 1s, pingInterval: 251ms}}", &["spec.failover.pingInterval"]),
            ("{shards: 1, failover: {pingInterval: 49ms}}", &["spec.failover.pingInterval"]),
            (
                "{shards: 1, failover: {onIsolation: KeepWriting}, replication: {acknowledge: {mode: SemiSync}}}",
                &["spec.failover.onIsolation"],
            ),
            (
                "{shards: 1, failover: {preferred: {ordinal: 1}, failback: WhenCaughtUp, failbackAfter: 1h}}",
                &[],
            ),
            ("{shards: 1, failover: {preferred: {zone: eu}}}", &[]),
            ("{shards: 1, failover: {preferred: {ordinal: 2}}}", &["spec.failover.preferred.ordinal"]),
            ("{shards: 1, failover: {preferred: {zone: eu, ordinal: 0}}}", &["spec.failover.preferred"]),
            ("{shards: 1, failover: {preferred: {}}}", &["spec.failover.preferred"]),
            (
                "{shards: 1, failover: {failback: WhenCaughtUp, failbackAfter: 999ms}}",
                &["spec.failover.failbackAfter", "spec.failover.failback"],
            ),
            ("{shards: 1, replication: {acknowledge: {mode: SemiSync}}}", &[]),
            ("{shards: 1, replication: {acknowledge: {mode: Quorum, copies: 2, timeout: 200ms}}}", &[]),
            (
                "{shards: 1, replication: {acknowledge: {mode: Quorum, copies: 3}}}",
                &["spec.replication.acknowledge.copies"],
            ),
            (
                "{shards: 1, replicasPerShard: 0, replication: {acknowledge: {mode: Quorum}}}",
                &["spec.replicasPerShard"],
            ),
            (
                "{shards: 1, replicasPerShard: 0, replication: {acknowledge: {mode: SemiSync}}}",
                &["spec.replicasPerShard"],
            ),
            (
                "{shards: 1, replicasPerShard: 4, replication: {topology: {type: Chain}, acknowledge: {mode: Quorum}}}",
                &["spec.replication.topology"],
            ),
            (
                "{shards: 1, replicasPerShard: 3, replication: {topology: {type: Chain}, acknowledge: {mode: SemiSync, \
                 replicas: 2}}}",
                &["spec.replication.acknowledge.replicas"],
            ),
            (
                "{shards: 1, replication: {acknowledge: {copies: 2, replicas: 1, timeout: 1h}}}",
                &[
                    "spec.replication.acknowledge.timeout",
                    "spec.replication.acknowledge.replicas",
                    "spec.replication.acknowledge.copies",
                ],
            ),
            ("{shards: 1, config: {maxmemory: 512mb, timeout: 60}}", &[]),
            ("{shards: 1, config: {port: 1}}", &["spec.config.port"]),
            (
                "{shards: 1, config: {maxmemroy: 512mb, timeout: soon}}",
                &["spec.config.maxmemroy", "spec.config.timeout"],
            ),
            ("{shards: 1, source: {host: old.example}}", &[]),
            ("{shards: 2, source: {host: old.example, method: Scan, exclude: {modules: [search]}}}", &[]),
            ("{shards: 2, source: {masters: [{host: a, slots: [0-16383]}]}}", &["spec.shards"]),
            ("{shards: 5, source: {servers: [{host: a}, {host: 'b c'}]}}", &["spec.source.servers[1].host"]),
            (
                "{shards: 1, source: {servers: [], maxBytesPerSecond: 5m}}",
                &["spec.source.servers", "spec.source.maxBytesPerSecond"],
            ),
            ("{shards: 1, source: {}}", &["spec.source"]),
            ("{shards: 1, source: {host: a, masters: [{host: b, slots: [0-16383]}]}}", &["spec.source"]),
            (
                "{shards: 2, source: {masters: [{host: a, slots: [0-99, '100']}, {host: b, slots: [101-16383]}]}}",
                &[],
            ),
            ("{shards: 1, source: {masters: [{host: a, slots: [0-16382]}]}}", &["spec.source.masters"]),
            (
                "{shards: 2, source: {masters: [{host: a, slots: [0-99]}, {host: '', slots: [99-16383]}]}}",
                &["spec.source.masters[1].slots", "spec.source.masters[1].host"],
            ),
            ("{shards: 1, source: {host: 'a b', port: 0}}", &["spec.source.host", "spec.source.port"]),
            (
                "{shards: 1, rebalance: {batchSlots: 64, maxConcurrentMoves: 2, maxBytesPerSecond: 50Mi, stabilizationWindow: 1h}}",
                &[],
            ),
            (
                "{shards: 1, rebalance: {batchSlots: 0, maxConcurrentMoves: 65, maxBytesPerSecond: '1023', stabilizationWindow: 25h}}",
                &[
                    "spec.rebalance.batchSlots",
                    "spec.rebalance.maxConcurrentMoves",
                    "spec.rebalance.maxBytesPerSecond",
                    "spec.rebalance.stabilizationWindow",
                ],
            ),
            ("{shards: 1, rebalance: {strategy: Memory, weights: {0: 2, '7': 100}}}", &[]),
            (
                "{shards: 1, rebalance: {weights: {'0': 0, '01': 1, '1024': 101}}}",
                &[
                    "spec.rebalance.weights.0",
                    "spec.rebalance.weights",
                    "spec.rebalance.weights",
                    "spec.rebalance.weights.1024",
                ],
            ),
            (
                "{shards: 1, resources: {limits: {memory: 1Gi, cpu: '1.5'}, requests: {memory: 5e8, cpu: 500m}}}",
                &[],
            ),
            (
                "{shards: 1, resources: {limits: {memory: 1GB, cpu: 2}, requests: {memory: 512 Mi}}}",
                &["spec.resources.limits.memory", "spec.resources.requests.memory"],
            ),
            ("{shards: 1, resources: {requests: {memory: 512m}}}", &["spec.resources.requests.memory"]),
            (
                "{shards: 1, service: {metadata: {labels: {team: a, example.com/b: ''}, annotations: {c: 'd e'}}, \
                 ipFamilyPolicy: PreferDualStack, ipFamilies: [IPv6, IPv4]}}",
                &[],
            ),
            (
                "{shards: 1, service: {metadata: {labels: {team: 'a b', kvcluster.io/shard: '1'}, \
                 annotations: {c d: e}}, ipFamilies: [IPv4, IPv4]}}",
                &[
                    "spec.service.metadata.labels.kvcluster.io/shard",
                    "spec.service.metadata.labels.team",
                    "spec.service.metadata.annotations.c d",
                    "spec.service.ipFamilies",
                ],
            ),
            ("{shards: 1, storage: {volume: {size: 1.5Gi}}}", &[]),
            ("{shards: 1, storage: {volume: {size: lots}}}", &["spec.storage.volume.size"]),
            ("{shards: 1, storage: {volume: {size: 0Gi}}}", &["spec.storage.volume.size"]),
        ];
        for (spec, wrong) in cases {
            let found = with_spec(spec).validate().err().unwrap_or_default();
            let fields: Vec<_> = found.iter().map(|invalid| invalid.field.as_str()).collect();
            assert_eq!(&fields, wrong, "{spec}: {found:?}");
        }
    }

    #[test]
    fn a_unit_of_others_is_told_with_the_field_and_what_is_meant() {
        let found = cluster("resources: {limits: {memory: 1GB}}").validate().unwrap_err();
        let expected = "spec.resources.limits.memory: must be a quantity such as 512Mi or 1Gi, not \"1GB\"; did you mean 1Gi?";
        assert_eq!(super::describe(&found), expected);
    }

    #[test]
    fn a_name_must_fit_the_names_made_from_it() {
        for (name, valid) in
            [("shop", true), ("s-1", true), ("1shop", false), ("Shop", false), ("shop-", false)]
        {
            let text = format!(
                "{{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {{name: {name}}}, spec: {{shards: 1}}}}"
            );
            assert_eq!(read(&text).unwrap().validate().is_ok(), valid, "{name}");
        }
    }
}
