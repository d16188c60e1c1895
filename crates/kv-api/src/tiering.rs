//! `spec.storage.tiering`.

use std::collections::BTreeMap;

use kv_types::directive::parse_memory;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::KvClusterSpec;
use super::validate::Findings;

/// The directive that enables tiering. It is added to the planner's `config` if the spec enables tiering.
pub const TIERING: &str = "kv-tiering";

/// The value of `spec.storage.tiering`, which has no settings yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(expecting = "an object, such as {}")]
pub struct Tiering {}

impl Tiering {
    pub(super) const FIELD: &str = "spec.storage.tiering";

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "Set to `{}` to spill rarely used values to the volume when a node reaches `maxmemory`. \
                 Keys stay in memory. Requires `volume`, AOF persistence, and either a memory limit in \
                 spec.resources or `maxmemory` in spec.config. Adding this field does not restart nodes. \
                 After it is removed, tiering stays enabled until every shard's data fits in 90% of \
                 `maxmemory`.",
            "type": "object",
            "properties": {},
        })
    }
}

impl KvClusterSpec {
    /// Whether the spec has `spec.storage.tiering`.
    pub fn has_tiering(&self) -> bool {
        self.storage.as_ref().is_some_and(|storage| storage.tiering.is_some())
    }
}

impl Findings {
    /// `config` holds the nodes' directives, including any `maxmemory` derived from the memory limit.
    pub(super) fn tiering(&mut self, config: &BTreeMap<String, String>, has_volumes: bool) {
        self.require(has_volumes, Tiering::FIELD, || "requires spec.storage.volume".to_owned());
        let max = config.get("maxmemory").and_then(|max| parse_memory(max));
        self.require(max.is_some_and(|max| max > 0), Tiering::FIELD, || {
            "requires spec.resources.limits.memory, or a maxmemory above 0 in spec.config".to_owned()
        });
        let is_off = |(name, value): (&String, &String)| {
            name.eq_ignore_ascii_case("appendonly") && value.trim().eq_ignore_ascii_case("no")
        };
        self.require(!config.iter().any(is_off), Tiering::FIELD, || {
            "requires AOF persistence: remove appendonly from spec.config".to_owned()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster;
    use crate::{describe, read};

    const STORAGE: &str = "storage: {volume: {size: 1Gi}, tiering: {}}";

    #[test]
    fn tiering_needs_a_volume_a_limit_and_the_append_only_file() {
        let limit = "resources: {limits: {memory: 1Gi}}";
        for (fields, wrong) in [
            (format!("{STORAGE}, {limit}"), ""),
            (format!("{STORAGE}, config: {{maxmemory: 1gb, appendonly: 'yes'}}"), ""),
            (format!("storage: {{tiering: {{}}}}, {limit}"), "tiering: requires spec.storage.volume"),
            (STORAGE.to_owned(), "tiering: requires spec.resources.limits.memory"),
            (format!("{STORAGE}, {limit}, config: {{maxmemory: 0}}"), "a maxmemory above 0"),
            (format!("{STORAGE}, {limit}, config: {{appendonly: 'no'}}"), "requires AOF persistence"),
            ("config: {kv-tiering: 'yes'}".to_owned(), "spec.config.kv-tiering: "),
            ("config: {kv-tiering-volume-size: 1gb}".to_owned(), "spec.config.kv-tiering-volume-size: "),
        ] {
            let found = cluster(&fields).validate().err().unwrap_or_default();
            assert_eq!(found.len(), usize::from(!wrong.is_empty()), "{fields}: {found:?}");
            assert!(describe(&found).contains(wrong), "{fields}: {found:?}");
        }
    }

    #[test]
    fn the_field_is_written_as_it_was_read_and_becomes_a_directive() {
        let given = cluster(&format!("{STORAGE}, config: {{maxmemory: 1gb}}"));
        assert_eq!(given.validate().unwrap().config[TIERING], "yes");
        let written = serde_json::to_value(&given).unwrap();
        assert_eq!(written["spec"]["storage"]["tiering"], serde_json::json!({}));
        assert_eq!(read(&written.to_string()).unwrap(), given);
        assert!(!cluster("storage: {volume: {size: 1Gi}}").validate().unwrap().config.contains_key(TIERING));
    }
}
