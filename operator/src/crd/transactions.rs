//! `spec.proxy.transactionsAcrossShards`.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::KvClusterSpec;
use super::added::Added;

/// How proxies handle a transaction that spans slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum AcrossShards {
    Refuse,
    Split,
}

impl Added for AcrossShards {
    const FIELD: &'static str = "spec.proxy.transactionsAcrossShards";

    fn is_default(&self) -> bool {
        *self == Self::Refuse
    }

    fn schema() -> Value {
        json!({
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
        self.added() == Some(AcrossShards::Split)
    }
}

#[cfg(test)]
mod tests {
    use crate::crd::read;
    use crate::testing::cluster;

    #[test]
    fn the_field_is_read_and_written_and_reaches_no_node() {
        let split = cluster("proxy: {transactionsAcrossShards: Split, replicas: 3}");
        assert!(split.spec.splits_transactions());
        assert_eq!(split.to_core().unwrap().config, cluster("proxy: {}").to_core().unwrap().config);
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
