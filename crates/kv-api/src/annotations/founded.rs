//! Records which shards have been bootstrapped ("founded") and have data on volumes, in an annotation on the
//! KvCluster. The record outlives volumes, workloads and operators, so it distinguishes a shard that has lost
//! all of its data from a new shard.

use std::collections::BTreeMap;

use kv_types::id::Epoch;
use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

/// The name of the annotation.
pub const ANNOTATION: &str = "kvcluster.io/founded";

/// Slots are omitted from a record that would exceed this size. An object's annotations are limited to 256
/// KiB in total.
const MAX_BYTES: usize = 64 * 1024;

/// The slots of each shard, or `None` if unknown, for example during a slot migration.
pub type Shards = BTreeMap<u16, Option<SlotSet>>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Record {
    uid: String,
    pub shards: Shards,
    /// Whether the volumes contain data from a previous KvCluster whose shards are not all known yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inherited: bool,
    /// For each shard with several voters, an epoch since which it has had them. A volume with one voter and an epoch
    /// up to this one is outdated.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replicated: BTreeMap<u16, Epoch>,
}

/// Parses a record. Returns `None` if it is invalid or was copied from another KvCluster.
pub fn read(text: &str, uid: &str) -> Option<Record> {
    serde_json::from_str::<Record>(text).ok().filter(|record| record.uid == uid)
}

/// Serializes the record for the KvCluster with this UID.
pub fn write(shards: Shards, inherited: bool, replicated: BTreeMap<u16, Epoch>, uid: &str) -> String {
    let mut record = Record { uid: uid.to_owned(), shards, inherited, replicated };
    let text = serde_json::to_string(&record).unwrap_or_default();
    if text.len() <= MAX_BYTES {
        return text;
    }
    record.shards.values_mut().for_each(|slots| *slots = None);
    serde_json::to_string(&record).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_counts_only_for_its_own_cluster_and_stays_short() {
        let shards = Shards::from([(0, Some(SlotSet::all())), (1, None)]);
        let read = |text: &str, uid: &str| read(text, uid).map(|record| record.shards);
        let text = write(shards.clone(), false, BTreeMap::new(), "u");
        assert_eq!((read(&text, "u"), read(&text, "other"), read("{", "u")), (Some(shards), None, None));
        let scattered = (0..2).map(|shard| (shard, Some((shard..16384).step_by(2).collect()))).collect();
        assert_eq!(
            read(&write(scattered, false, BTreeMap::new(), "u"), "u"),
            Some(Shards::from([(0, None), (1, None)]))
        );
    }
}
