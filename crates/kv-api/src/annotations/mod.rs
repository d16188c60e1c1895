//! The annotations of a KvCluster. They carry requests from users, and records that must outlive an operator.

use std::collections::BTreeMap;

use crate::object::ObjectMeta;
use crate::sizing;

pub mod consent;
pub mod force;
pub mod founded;
pub mod migration;
pub mod operation;
pub mod partial_restore;
pub mod rebuild;
pub mod restarts;
pub mod restore;
pub mod switchover_request;

/// Annotations by name.
pub type Annotations = BTreeMap<String, String>;

/// The annotation with the stop records of masters that were shut down and have no successor yet.
pub const STOPPED_MASTERS: &str = "kvcluster.io/stopped-masters";

/// Annotation that, if `true`, permits resources that exceed every current Kubernetes node.
pub const HOSTS_ON_DEMAND: &str = "kvcluster.io/hosts-on-demand";

/// Selects the annotations that providers pass to the engine.
pub fn own_annotations(meta: &ObjectMeta) -> Annotations {
    let is_own = |name: &str| {
        [
            founded::ANNOTATION,
            consent::PREFIX,
            consent::CLUSTER,
            rebuild::PREFIX,
            restore::ANNOTATION,
            migration::ANNOTATION,
            restarts::ANNOTATION,
            STOPPED_MASTERS,
            sizing::ANNOTATION,
            sizing::KEPT_VOLUME_SIZE,
            HOSTS_ON_DEMAND,
        ]
        .iter()
        .any(|own| name.starts_with(own))
    };
    let own = meta.annotations.iter().flatten().filter(|(name, _)| is_own(name));
    own.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns the values of annotations named `prefix` followed by a shard index, keyed by shard.
pub fn of_shards<'a>(annotations: &'a Annotations, prefix: &str) -> BTreeMap<u16, &'a String> {
    let shard = |name: &str| {
        name.strip_prefix(prefix)?.parse().ok().filter(|shard: &u16| format!("{prefix}{shard}") == name)
    };
    annotations.iter().filter_map(|(name, value)| Some((shard(name)?, value))).collect()
}
