//! Compares the catalog with the source code, where reasons and condition types are CamelCase string literals.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::sections;

const SOURCES: &[&str] = &[
    "backup/src",
    "crates/kv-api/src",
    "crates/kv-archive/src",
    "crates/kv-cli/src",
    "crates/kv-client/src",
    "crates/kv-engine/src",
    "crates/kv-kubernetes/src",
    "crates/kv-local/src",
    "crates/kv-plan/src",
    "crates/kv-protocol/src",
    "crates/kv-sites/src",
    "crates/kv-sizing/src",
    "crates/kv-types/src",
];

/// Files and directories that define no reasons.
const SKIPPED: &[&str] = &[
    "tests",
    "tests.rs",
    "testing.rs",
    "compat",
    "compat.rs",
    "status_reference",
    "build",
    "directive",
    "quantity.rs",
    "schema.rs",
    "gameday",
    "dashboard",
    "client",
    "report",
];

/// Other CamelCase literals, such as Kubernetes kinds, pod states, spec values and the output of `plan --file`.
const OTHER_WORDS: &str = "
    DoesNotExist Exists Gt In Lt Namespace NotBestEffort NotIn NotTerminating PreferNoSchedule PriorityClass
    KvOperation KvOperationStatus KvOperations KvUser KvUserStatus KvUsers Reason
    CapacityUnknown Clients CopiesSource Incomplete LoadUnknown MigrationBlocked NoIssuer NodesUnreachable
    PrimarySiteChanges Refused Unsettled Warnings
    ActiveActive Age Always Approved Async Auto BlobArchived Bound Bytes Certificate CertificateRequest Cluster ClusterIP
    Complete Container ContainerCreating Continuous ControllerResizeError CrashLoopBackOff Created Credentials Deferred Delete
    DeletionByPodGC Deployment Do Empty Encoded ErrImageNeverPull ErrImagePull Error Evicted ExternalIP ExternalName
    Failed FailedBinding FailedScheduling False FileSystemResizePending Gi Give IfArchiveExists Image
    ImageInspectError
    ImagePullBackOff Infeasible Insufficient InternalIP InvalidImageName Issued Issuing Keys KvBackupStatus
    KvCluster KvClusterSpec KvClusterStatus Lease List Live LoadBalancer Login Master Masters Message Mi Moved
    NodeResizeError Normal Nothing Off Opaque Orphan Outcome PartialEq PascalCase PersistentVolumeClaim
    Phase Pod PodDisruptionBudget PodInitializing PodResize PodScheduled Progress Pulled Pulling Quorum Recommend Refuse
    RegistryUnavailable Replica ReplicaFailure ReplicaSet Replicas Required RestartContainer Retain Running SchedulingGated Secret
    Self SemiSync Service Shards SignatureValidationFailed SlowDown Split Standby Star Started StatefulSet Status
    String Succeeded Syncing Ti Time ToBeDeletedByClusterAutoscaler Topology True Unknown Wait Warning";

fn literals(path: &Path) -> BTreeSet<String> {
    if SKIPPED.iter().any(|name| path.ends_with(name)) {
        return BTreeSet::new();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return fs::read_dir(path)
            .into_iter()
            .flatten()
            .flat_map(|entry| literals(&entry.unwrap().path()))
            .collect();
    }
    let is_camel_case = |text: &&str| {
        text.starts_with(char::is_uppercase)
            && text.ends_with(char::is_lowercase)
            && text.chars().all(char::is_alphabetic)
    };
    let source = fs::read_to_string(path).unwrap();
    let code = source.split("mod tests {").next().unwrap();
    code.split('"').filter(is_camel_case).map(str::to_owned).collect()
}

#[test]
fn the_catalog_has_exactly_the_reasons_in_the_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let found: BTreeSet<_> = SOURCES.iter().flat_map(|source| literals(&root.join(source))).collect();
    let reasons = || sections().flat_map(|section| section.reasons).map(|(reason, _)| *reason);
    let types = sections().map(|section| section.heading.trim_start_matches(['#', ' ']));
    let known: BTreeSet<_> = reasons().chain(types).chain(OTHER_WORDS.split_whitespace()).collect();

    let missing: Vec<_> = found.iter().filter(|word| !known.contains(word.as_str())).collect();
    assert!(missing.is_empty(), "add {missing:?} to status_reference, or to OTHER_WORDS if not a reason");
    let unused: Vec<_> = reasons().filter(|reason| !found.contains(*reason)).collect();
    assert!(unused.is_empty(), "{unused:?} are documented, but do not occur in SOURCES");
}
