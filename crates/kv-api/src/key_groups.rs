//! `spec.keyGroups`.

use kv_types::key_groups::{self, FIELD, KeyGroups, LONGEST, MOST_GROUPS};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::validate::Findings;

/// The unvalidated groups from the spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Groups(Vec<KeyGroup>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct KeyGroup {
    prefix: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hash_tag: Option<String>,
}

impl Groups {
    pub(super) fn is_default(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn prefixes(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|group| group.prefix.as_str())
    }

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        let text = |least: u8, description: &str| json!({"description": description, "type": "string", "minLength": least, "maxLength": LONGEST});
        json_schema!({
            "description": "Assigns all keys with a given prefix to the same slot, so that transactions and scripts \
                 can use them together. Keys are not renamed. Changes take effect without a restart, and \
                 migrate the affected keys between shards.",
            "type": "array",
            "maxItems": MOST_GROUPS,
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["prefix"],
            "items": {
                "type": "object",
                "required": ["prefix"],
                "properties": {
                    "prefix": text(1, "Key prefix. The longest matching prefix applies, and takes precedence over a \
                         hash tag in the key. Other keys belong to the group if their hash tag has the prefix."),
                    "hashTag": text(0, "Hash tag that determines the group's slot. Groups with the same hash tag share a \
                         slot. An empty string selects the slot of the empty key. Default: the prefix."),
                },
            },
        })
    }
}

impl Findings {
    /// Validates the groups and converts them to the type that nodes use.
    pub(super) fn key_groups(&mut self, groups: &Groups) -> KeyGroups {
        let list = serde_json::from_value::<Vec<key_groups::KeyGroup>>(json!(groups))
            .map_err(|error| error.to_string());
        let groups = list.and_then(|list| KeyGroups::try_from(list).map_err(|error| error.to_string()));
        groups.map_err(|why| self.add(FIELD, why)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use kv_types::slot::key_slot;

    use super::*;
    use crate::{KvCluster, read};

    fn cluster(groups: &str) -> Result<KvCluster, String> {
        let head = "apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: a}";
        read(&format!("{{{head}, spec: {{shards: 1, keyGroups: {groups}}}}}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn key_groups_are_read_checked_and_written_like_any_field() {
        let given = cluster("[{prefix: 'q:', hashTag: c}, {prefix: conj}]").unwrap();
        assert_eq!(given.validate().unwrap().key_groups.slot(b"q:1"), key_slot(b"c"));
        let written = serde_json::to_value(&given).unwrap();
        assert_eq!(
            written["spec"]["keyGroups"],
            json!([{"prefix": "q:", "hashTag": "c"}, {"prefix": "conj"}])
        );
        assert_eq!(written["spec"].get("config"), None);
        assert_eq!(read(&written.to_string()).unwrap(), given);

        assert!(cluster("[]").unwrap().validate().unwrap().key_groups.is_empty());
        for wrong in ["[{prefix: ''}]", "[{prefix: a}, {prefix: a}]"] {
            let errors = cluster(wrong).unwrap().validate().unwrap_err();
            assert_eq!(errors.iter().map(|error| &error.field).collect::<Vec<_>>(), [FIELD]);
        }
        assert!(cluster("['rq:']").unwrap_err().starts_with(FIELD));
        assert!(cluster("[{prefix: a, tag: b}]").unwrap_err().starts_with("unknown field: spec.keyGroups"));
    }
}
