//! `spec.proxy.transactionsAcrossShards`.

use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::KvClusterSpec;

/// How proxies handle a transaction that spans slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AcrossShards {
    #[default]
    Refuse,
    Split,
}

impl AcrossShards {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::Refuse
    }

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "How to handle a transaction whose keys span several slots. Refuse: fail with CROSSSLOT. \
                 Split: run a separate transaction on each shard, so the transaction as a whole is not \
                 atomic. Split is intended for libraries that wrap pipelines in transactions.",
            "type": "string",
            "enum": ["Refuse", "Split"],
            "default": "Refuse",
        })
    }
}

impl KvClusterSpec {
    /// Whether the proxies split transactions.
    pub(crate) fn splits_transactions(&self) -> bool {
        self.proxy.as_ref().is_some_and(|proxy| proxy.transactions_across_shards == AcrossShards::Split)
    }
}

#[cfg(test)]
mod tests {
    use crate::api::read;
    use crate::testing::cluster;

    #[test]
    fn the_field_is_read_and_written_and_reaches_no_node() {
        let split = cluster("proxy: {transactionsAcrossShards: Split, replicas: 3}");
        assert!(split.spec.splits_transactions());
        assert_eq!(split.validate().unwrap().config, cluster("proxy: {}").validate().unwrap().config);
        let written = serde_json::to_value(&split).unwrap();
        assert_eq!(written["spec"]["proxy"]["transactionsAcrossShards"], "Split");
        assert_eq!(written["spec"].get("config"), None);
        assert_eq!(read(&written.to_string()).unwrap().spec, split.spec);
        assert_eq!(cluster("proxy: {transactionsAcrossShards: Refuse}").spec, cluster("proxy: {}").spec);
        assert_eq!(cluster("proxy: null").spec.proxy, None);
        let error = read(&written.to_string().replace("Split", "split")).unwrap_err().to_string();
        assert!(
            error.starts_with("spec.proxy.transactionsAcrossShards: ") && error.contains("Split"),
            "{error}"
        );
    }
}
