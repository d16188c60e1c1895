//! `spec.proxy.transactionsAcrossShards` and `spec.proxy.splitTransactionsFor`.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::validate::Findings;
use super::{KvClusterSpec, Proxy};

/// Maximum length of each list in [`SplitClients`], and of a user name.
const LONGEST: usize = 256;

// This field excludes `transactionsAcrossShards: Split`, so a release that ignores it splits for no client rather
// than for all.
/// The clients whose transactions are split.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(expecting = "an object such as {users: [jobs], databases: [1]}")]
pub struct SplitClients {
    /// User names. Clients that do not authenticate with a name are the user `default`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = LONGEST), inner(length(min = 1, max = LONGEST)))]
    users: Vec<String>,

    /// Database numbers, as in `SELECT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = LONGEST))]
    databases: Vec<u16>,
}

impl Findings {
    pub(super) fn split_clients(&mut self, proxy: &Proxy) {
        let Some(SplitClients { users, databases }) = &proxy.split_transactions_for else { return };
        self.require(proxy.transactions_across_shards.is_default(), "spec.proxy.transactionsAcrossShards", || {
            "must not be Split, which applies to all clients, if splitTransactionsFor is set: remove this field".into()
        });
        let are_names = users.iter().all(|user| (1..=LONGEST).contains(&user.chars().count()));
        self.require(are_names && users.len() <= LONGEST, "spec.proxy.splitTransactionsFor.users", || {
            format!("must have at most {LONGEST} names of 1 to {LONGEST} characters")
        });
        self.require(databases.len() <= LONGEST, "spec.proxy.splitTransactionsFor.databases", || {
            format!("must have at most {LONGEST} entries, not {}", databases.len())
        });
    }
}

/// How proxies handle a transaction that spans slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcrossShards {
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
    /// Whether the proxies split the transactions of all clients.
    pub fn splits_transactions(&self) -> bool {
        self.proxy.as_ref().is_some_and(|proxy| proxy.transactions_across_shards == AcrossShards::Split)
    }
}

#[cfg(test)]
mod tests {
    use crate::read;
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
