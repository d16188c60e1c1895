//! `spec.keyGroups`.

use kv_core::key_groups::{self, FIELD, KeyGroups, LONGEST, MOST_GROUPS};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::added::Added;
use super::validate::Findings;

/// The groups as the user has written them.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Groups(Vec<KeyGroup>);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct KeyGroup {
    prefix: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hash_tag: Option<String>,
}

impl Added for Groups {
    const FIELD: &'static str = FIELD;

    fn is_default(&self) -> bool {
        self.0.is_empty()
    }

    fn schema() -> Value {
        let text = |least: u8, description: &str| json!({"description": description, "type": "string", "minLength": least, "maxLength": LONGEST});
        json!({
            "description": "Keys with a given prefix share a slot, so that transactions and scripts can use them together. No key is \
                renamed. A change takes effect without a restart, and is refused while keys would belong to another shard.",
            "type": "array",
            "maxItems": MOST_GROUPS,
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["prefix"],
            "items": {
                "type": "object",
                "required": ["prefix"],
                "properties": {
                    "prefix": text(1, "What the keys begin with. The longest prefix that fits a key wins, also over a hash tag in the key."),
                    "hashTag": text(0, "The keys are in the slot of this hash tag. Groups with the same one share a slot; an empty one is the slot of the empty key. Default: the prefix."),
                },
            },
        })
    }
}

impl Findings {
    /// The groups as the nodes know them.
    pub(super) fn key_groups(&mut self, groups: &Groups) -> KeyGroups {
        let list = serde_json::from_value::<Vec<key_groups::KeyGroup>>(json!(groups))
            .map_err(|error| error.to_string());
        let groups = list.and_then(|list| KeyGroups::try_from(list).map_err(|error| error.to_string()));
        groups.map_err(|why| self.add(FIELD, why)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use kv_core::slot::key_slot;

    use super::super::{KvCluster, read};
    use super::*;

    fn cluster(groups: &str) -> Result<KvCluster, String> {
        let head = "apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: a}";
        read(&format!("{{{head}, spec: {{shards: 1, keyGroups: {groups}}}}}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn key_groups_are_read_checked_and_written_like_any_field() {
        let given = cluster("[{prefix: 'q:', hashTag: c}, {prefix: conj}]").unwrap();
        assert_eq!(KeyGroups::of(&given.to_core().unwrap()).slot(b"q:1"), key_slot(b"c"));
        let written = serde_json::to_value(&given).unwrap();
        assert_eq!(
            written["spec"]["keyGroups"],
            json!([{"prefix": "q:", "hashTag": "c"}, {"prefix": "conj"}])
        );
        assert_eq!(written["spec"].get("config"), None);
        assert_eq!(read(&written.to_string()).unwrap(), given);

        assert!(cluster("[]").unwrap().to_core().unwrap().config.is_empty());
        for wrong in ["[{prefix: ''}]", "[{prefix: a}, {prefix: a}]"] {
            let errors = cluster(wrong).unwrap().to_core().unwrap_err();
            assert_eq!(errors.iter().map(|error| &error.field).collect::<Vec<_>>(), [FIELD]);
        }
        assert!(cluster("['rq:']").unwrap_err().starts_with(FIELD));
        assert!(cluster("[{prefix: a, tag: b}]").unwrap_err().starts_with("unknown field: spec.keyGroups"));
    }
}
