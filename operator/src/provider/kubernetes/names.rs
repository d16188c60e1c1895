//! Names and labels of the objects of a cluster. Changing one would orphan clusters that run.

use serde_json::{Value, json};

/// The field manager of everything that is applied.
pub const MANAGER: &str = "kv-operator";

/// The finalizer that earlier releases gave to KvClusters.
pub const FINALIZER: &str = "kvcluster.io/cleanup";

/// Label: name of the KvCluster.
pub const CLUSTER: &str = "kvcluster.io/cluster";

/// Label on the pods of proxies, in place of [`CLUSTER`]: name of the KvCluster.
pub const PROXY_OF: &str = "kvcluster.io/proxy-of";

/// Label: the part of a cluster that an object belongs to.
pub const COMPONENT: &str = "app.kubernetes.io/component";

/// The component of proxies, and the name of their container.
pub const PROXY: &str = "proxy";

/// The program of proxies in their image.
pub const PROXY_PROGRAM: &str = "/kv-proxy";

/// Annotation on the pods of proxies: their configuration file.
pub const PROXY_CONFIG: &str = "kvcluster.io/proxy-config";

/// Label on the pod of `kv-backup`, in place of [`CLUSTER`]: name of the KvCluster.
pub(crate) const BACKUP_OF: &str = "kvcluster.io/backup-of";

/// The component of `kv-backup`, and the name of its container.
pub(crate) const BACKUP: &str = "backup";

/// The program `kv-backup` in the nodes' image.
pub(crate) const BACKUP_PROGRAM: &str = "/kv-backup";

/// Annotation on the pod of `kv-backup`: its configuration file.
pub(crate) const BACKUP_CONFIG: &str = "kvcluster.io/backup-config";

/// Annotation on the pod of `kv-backup`: digest of the restore that it was started for.
pub(crate) const RESTORE_ID: &str = "kvcluster.io/restore-id";

/// Label that Kubernetes gives the pods of proxies. It differs between their templates.
pub(crate) const TEMPLATE_HASH: &str = "pod-template-hash";

/// Label: index of the shard.
pub const SHARD: &str = "kvcluster.io/shard";

/// Label on pods: `master` or `replica`.
pub const ROLE: &str = "kvcluster.io/role";

/// Label: the installation that an object belongs to.
pub const INSTANCE: &str = "app.kubernetes.io/instance";

/// Label: the program that has made an object.
pub(crate) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";

/// Annotation on a KvCluster: the Lease (`NAMESPACE/NAME`) of the operator that takes care of it.
pub const OPERATOR: &str = "kvcluster.io/operator";

/// Annotation: digest of the object as it was last applied.
pub const APPLIED: &str = "kvcluster.io/applied";

/// Annotation on the claim of a volume: the size to which the operator last let the volume grow.
pub const GROWS_TO: &str = "kvcluster.io/grows-to";

/// Annotation on a StatefulSet whose pods are refused: when it was last made to try again.
pub const TRIED: &str = "kvcluster.io/pods-tried";

/// Annotation on pods: digest of the directives that take effect only when a node starts.
pub const FIXED: &str = "kvcluster.io/fixed-directives";

/// Annotation on the ConfigMap: the last valid spec, as JSON.
pub const VALID_SPEC: &str = "kvcluster.io/valid-spec";

/// Name of a node's volume; its PersistentVolumeClaim is named after it and the node.
pub const VOLUME: &str = "data";

/// Port of clients, replication and control.
pub const CLIENT_PORT: u16 = 6379;

/// Port that is announced for the cluster bus.
pub const BUS_PORT: u16 = 16379;

/// Port of the Sentinel protocol.
pub const SENTINEL_PORT: u16 = 26379;

/// A port of the nodes' container for clients outside the pods' network.
#[derive(Clone, Copy, Debug)]
pub struct ExternalPort {
    /// The name by which Services find it.
    pub name: &'static str,
    /// Its number.
    pub number: u16,
    /// The flag that makes a node open it.
    pub flag: &'static str,
}

/// The external ports for data, and for the Sentinel protocol.
pub const EXTERNAL_PORTS: [ExternalPort; 2] = [
    ExternalPort { name: "external", number: 6380, flag: "--kv-external-port" },
    ExternalPort { name: "ext-sentinel", number: 26380, flag: "--kv-external-sentinel-port" },
];

/// Port of health and metrics.
pub const HEALTH_PORT: u16 = 9121;

/// The selector of the masters' pods.
#[must_use]
pub fn masters(cluster: &str) -> String {
    format!("{CLUSTER}={cluster},{ROLE}=master")
}

/// Name of a shard's StatefulSet and PodDisruptionBudget.
#[must_use]
pub fn shard(cluster: &str, shard: u16) -> String {
    format!("{cluster}-{shard}")
}

/// The shard whose StatefulSet has this name; `None` if it is no such name.
#[must_use]
pub fn shard_of_set(cluster: &str, set: &str) -> Option<u16> {
    let index = set.strip_prefix(cluster)?.strip_prefix('-')?.parse().ok()?;
    (shard(cluster, index) == set).then_some(index)
}

/// Shard and ordinal of the node with this name; `None` if it is no name of a node.
#[must_use]
pub fn node_of(cluster: &str, node: &str) -> Option<(u16, u16)> {
    let (set, ordinal) = node.rsplit_once('-')?;
    Some((shard_of_set(cluster, set)?, ordinal.parse().ok()?))
}

/// Shard and ordinal of the node whose PersistentVolumeClaim has this name; `None` if it is no such name.
#[must_use]
pub fn node_of_claim(cluster: &str, claim: &str) -> Option<(u16, u16)> {
    node_of(cluster, claim.strip_prefix(VOLUME)?.strip_prefix('-')?)
}

/// Name of the headless Service that gives the nodes their DNS names.
#[must_use]
pub fn nodes(cluster: &str) -> String {
    format!("{cluster}-nodes")
}

/// Name of the Service of the masters.
#[must_use]
pub fn master(cluster: &str) -> String {
    format!("{cluster}-master")
}

/// Name of the Service of the replicas.
#[must_use]
pub fn readonly(cluster: &str) -> String {
    format!("{cluster}-readonly")
}

/// Name of the external Service of the node with this shard and ordinal, or of the one that leads to all nodes.
#[must_use]
pub fn external(cluster: &str, node: Option<(u16, u16)>) -> String {
    match node {
        Some((shard, ordinal)) => format!("{cluster}-{shard}-{ordinal}-external"),
        None => format!("{cluster}-external"),
    }
}

/// Name of the node or cluster that an external Service leads to; `None` for other Services.
#[must_use]
pub fn behind_external<'a>(cluster: &str, service: &'a str) -> Option<&'a str> {
    service
        .strip_suffix("-external")
        .filter(|behind| *behind == cluster || node_of(cluster, behind).is_some())
}

/// Name of the objects of the proxies, and of the Secret with their password.
#[must_use]
pub fn proxy(cluster: &str) -> String {
    format!("{cluster}-proxy")
}

/// Name of the headless Service of the proxies.
pub(crate) fn proxies(cluster: &str) -> String {
    format!("{cluster}-proxies")
}

/// Name of the objects of `kv-backup`.
pub(crate) fn backup(cluster: &str) -> String {
    format!("{cluster}-backup")
}

/// Name of the ConfigMap.
#[must_use]
pub fn config(cluster: &str) -> String {
    format!("{cluster}-config")
}

/// Name of the Secret that is generated for clients.
#[must_use]
pub fn auth(cluster: &str) -> String {
    format!("{cluster}-auth")
}

/// Name of the Secret of the control protocol.
#[must_use]
pub fn control(cluster: &str) -> String {
    format!("{cluster}-control")
}

/// Name of the Secret with all that an application needs.
pub(crate) fn connection(cluster: &str) -> String {
    format!("{cluster}-connection")
}

/// Name of the Secret with a copy of the generated passwords and keys.
pub(crate) fn recovery(cluster: &str) -> String {
    format!("{cluster}-recovery")
}

/// DNS name of a node, relative to the cluster's domain.
#[must_use]
pub fn hostname(cluster: &str, namespace: &str, node: &str) -> String {
    format!("{node}.{}.{namespace}.svc", nodes(cluster))
}

/// Labels of an object of a cluster, or of a shard.
#[must_use]
pub fn labels(cluster: &str, shard: Option<u16>) -> Value {
    let mut labels = json!({
        "app.kubernetes.io/name": "kvcluster",
        INSTANCE: cluster,
        COMPONENT: "node",
        "app.kubernetes.io/part-of": "kvcluster",
        MANAGED_BY: MANAGER,
    });
    merge(&mut labels, selector(cluster, shard));
    labels
}

/// Labels of the volumes of a shard. They lack `app.kubernetes.io/instance`: by that label, Argo CD before version 3
/// would take a retained volume for a part of an Application, and delete it with the Application.
#[must_use]
pub fn claim_labels(cluster: &str, shard: u16) -> Value {
    let mut labels = labels(cluster, Some(shard));
    if let Value::Object(labels) = &mut labels {
        labels.remove(INSTANCE);
    }
    labels
}

/// Annotations of volumes that keep Argo CD from deleting them.
#[must_use]
pub fn claim_annotations() -> Value {
    json!({ "argocd.argoproj.io/sync-options": "Prune=false,Delete=false" })
}

/// Labels that select the pods of a cluster, or of a shard.
#[must_use]
pub fn selector(cluster: &str, shard: Option<u16>) -> Value {
    match shard {
        Some(shard) => json!({ CLUSTER: cluster, SHARD: shard.to_string() }),
        None => json!({ CLUSTER: cluster }),
    }
}

/// Labels that select the pods of a cluster's proxies.
#[must_use]
pub fn proxy_selector(cluster: &str) -> Value {
    json!({ PROXY_OF: cluster })
}

/// Labels of the pods of a cluster's proxies. No selector of nodes matches them.
#[must_use]
pub fn proxy_labels(cluster: &str) -> Value {
    labels_beside_nodes(cluster, PROXY, PROXY_OF)
}

/// Labels that select the pod of a cluster's `kv-backup`.
pub(crate) fn backup_selector(cluster: &str) -> Value {
    json!({ BACKUP_OF: cluster })
}

/// Labels of the pod of a cluster's `kv-backup`. No selector of nodes or proxies matches them.
pub(crate) fn backup_labels(cluster: &str) -> Value {
    labels_beside_nodes(cluster, BACKUP, BACKUP_OF)
}

/// Labels of pods that name their cluster by the label `of`.
fn labels_beside_nodes(cluster: &str, component: &str, of: &str) -> Value {
    let mut labels = labels(cluster, None);
    merge(&mut labels, json!({ COMPONENT: component, of: cluster }));
    if let Value::Object(labels) = &mut labels {
        labels.remove(CLUSTER);
    }
    labels
}

/// Adds the fields of one JSON object to another.
pub(super) fn merge(into: &mut Value, from: Value) {
    if let (Value::Object(into), Value::Object(from)) = (into, from) {
        into.extend(from);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_back() {
        assert_eq!(shard_of_set("a", "a-3"), Some(3));
        assert_eq!(node_of("a", "a-3-1"), Some((3, 1)));
        assert_eq!(node_of_claim("a-b", "data-a-b-0-2"), Some((0, 2)));
        for foreign in ["a-3", "data-a-b-0-2", "data-a-01-2", "data-a-x-2", "other-a-0-2", "data-ab-0-2"] {
            assert_eq!(node_of_claim("a", foreign), None, "{foreign}");
        }
    }
}
