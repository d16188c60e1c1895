//! Builds the `kv-backup` objects for `spec.backup`, `spec.restore` and `spec.sites`.
//!
//! Like the proxies, the pod does not have the cluster label, and it mounts its configuration from an
//! annotation.

use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::api::core::v1::PodSpec;
use kv_api::archiving::{BackupPlace, BackupWork};
use kv_api::{BackupResources, EnvVar, Stream};
use kv_types::id::ClusterUid;
use serde_json::{Value, json};

use super::pod::{MAY_GO, TLS_FILE, container_security, pod_security};
use super::proxy::shared;
use super::{Built, DesiredCluster, Kind, merge, service_port};
use crate::names;
use crate::secrets::CONTROL_KEY;

/// The directory for operator-managed files, followed by the paths within it.
const FOLDER: &str = "/etc/kv";
const PASSWORD_FILE: &str = "control/control-password";

/// Each Secret and PVC in the spec is mounted under one of these directories, by name.
const SECRETS: &str = "/secrets";
const CLAIMS: &str = "/claims";

/// Name and mount point of the scratch volume for restores and restore tests.
const SCRATCH: (&str, &str) = ("scratch", "/scratch");

/// The default memory request, which covers the buffers of a backup or a restore.
const MEMORY_REQUEST: &str = "128Mi";

/// The taints on a failed Kubernetes node, and how many seconds the pod tolerates them. With the default
/// toleration, archiving would stop for five minutes.
const LOST: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];
const LOST_SECONDS: u32 = 10;

/// Label that a pod needs to receive an Azure workload identity token.
const AZURE_IDENTITY: &str = "azure.workload.identity/use";

/// A container of the pod.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Role {
    name: &'static str,
    /// The name and number of its port.
    port: (&'static str, u16),
    /// The annotation with its configuration.
    annotation: &'static str,
}

const MAIN: Role =
    Role { name: names::BACKUP, port: ("client", names::CLIENT_PORT), annotation: names::BACKUP_CONFIG };
const REPLICATOR: Role = Role {
    name: names::REPLICATOR,
    port: (names::REPLICATOR, names::REPLICATOR_PORT),
    annotation: names::REPLICATOR_CONFIG,
};

impl Role {
    fn all(work: &BackupWork) -> impl Iterator<Item = Self> {
        std::iter::once(MAIN).chain(work.has_separate_replicator().then_some(REPLICATOR))
    }

    fn config_file(self) -> String {
        format!("{}.json", self.name)
    }

    fn limits_disk(self, work: &BackupWork) -> bool {
        json!(self.resources(work)).pointer("/limits/ephemeral-storage").is_some()
    }

    fn resources(self, work: &BackupWork) -> Option<&BackupResources> {
        if self == REPLICATOR { work.replicator_resources.as_ref() } else { work.resources() }
    }
}

impl DesiredCluster {
    /// Builds the `kv-backup` objects, in creation order.
    pub(super) fn backup_objects(&self, work: &BackupWork, operator_namespace: Option<&str>) -> Vec<Built> {
        let (name, selector) = (names::backup(&self.name), names::backup_selector(&self.name));
        // The operator connects to the pod directly, and Istio sidecars only learn pod addresses from
        // headless Services.
        let service = json!({
            "clusterIP": "None",
            "publishNotReadyAddresses": true,
            "selector": selector,
            "ports": Vec::from_iter(Role::all(work).map(|Role { port: (name, port), .. }| service_port(name, port, name))),
        });
        let deployment = json!({
            "replicas": 1,
            "revisionHistoryLimit": 2,
            "selector": { "matchLabels": selector },
            // Unlike Recreate, this starts the new pod while the old one is terminating and still archiving.
            "strategy": { "type": "RollingUpdate", "rollingUpdate": { "maxSurge": 0, "maxUnavailable": 1 } },
            "template": self.backup_template(work),
        });
        let mut objects = vec![self.service(name.clone(), service, None)];
        objects.extend(self.backup_policy(operator_namespace));
        objects.push(self.finish(Kind::Deployment, name, None, json!({ "spec": deployment })));
        for labels in objects.iter_mut().filter_map(|built| built.object.pointer_mut("/metadata/labels")) {
            names::merge(labels, json!({ names::COMPONENT: names::BACKUP }));
        }
        objects
    }

    fn backup_template(&self, work: &BackupWork) -> Value {
        let (volumes, mounts): (Vec<_>, Vec<_>) = self.backup_volumes(work).into_iter().unzip();
        let mut spec = json!({
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": handover_seconds(work) + 5,
            "securityContext": pod_security(self.pod_ids),
            "containers": Vec::from_iter(Role::all(work).map(|role| self.backup_container(work, role, &mounts))),
            "volumes": volumes,
        });
        self.place(&mut spec);
        let mut annotations = json!({ MAY_GO: SCRATCH.0 });
        for role in Role::all(work) {
            names::merge(&mut annotations, json!({ role.annotation: self.backup_config(work, role) }));
        }
        if let Some(id) = work.restore_id() {
            names::merge(&mut annotations, json!({ names::RESTORE_ID: id }));
        }
        let mut labels = names::backup_labels(&self.name);
        if work.stores().any(|(store, _)| store.url.starts_with("az:") && store.workload_identity().is_some())
        {
            names::merge(&mut labels, json!({ AZURE_IDENTITY: "true" }));
        }
        let mut metadata = json!({ "labels": labels, "annotations": annotations });
        if let Some(template) = &self.spec.pod_template {
            merge::describe(&mut metadata, &template.metadata);
            spec = merge::merged::<PodSpec>(spec, &shared(&template.spec));
        }
        let account =
            work.stores().find_map(|(store, _)| store.workload_identity()?.service_account_name.as_ref());
        if let Some(account) = account {
            names::merge(&mut spec, json!({ "serviceAccountName": account }));
        }
        leave_lost_machines(&mut spec);
        json!({ "metadata": metadata, "spec": spec })
    }

    fn backup_config(&self, work: &BackupWork, role: Role) -> String {
        let port = names::CLIENT_PORT;
        let mut settings = work.settings(BackupPlace {
            uid: ClusterUid(self.uid.clone()),
            listen: format!("[::]:{}", role.port.1),
            nodes: vec![format!("{}.{}.svc:{port}", names::nodes(&self.name), self.namespace)],
            password_file: Path::new(FOLDER).join(PASSWORD_FILE),
            tls_file: self.has_tls.then(|| Path::new(FOLDER).join(TLS_FILE)),
            scratch: SCRATCH.1.into(),
            node_program: "/kv-node".into(),
            secret_dir: &|name| Path::new(SECRETS).join(name),
            claim_dir: &|name| Some(Path::new(CLAIMS).join(name)),
        });
        if role == REPLICATOR {
            (settings.backup, settings.restore) = (None, None);
            settings.scratch.push(role.name);
        } else if work.has_separate_replicator() {
            settings.sites = None;
        }
        if let Some(backup) = &mut settings.backup {
            backup.handover_ms = Some(1000 * handover_seconds(work));
        }
        serde_json::to_string(&settings).unwrap_or_default()
    }

    fn backup_container(&self, work: &BackupWork, role: Role, mounts: &[Value]) -> Value {
        let mut container = json!({
            "name": role.name,
            "image": self.image,
            "imagePullPolicy": "IfNotPresent",
            "command": [names::BACKUP_PROGRAM],
            "args": ["run", "--config", format!("{FOLDER}/{}", role.config_file())],
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "ports": [{ "name": role.port.0, "containerPort": role.port.1, "protocol": "TCP" }],
            "securityContext": container_security(),
            "volumeMounts": mounts,
        });
        let given = role.resources(work).map(|given| json!(given)).filter(|given| *given != json!({}));
        let default =
            || (!self.is_limited).then(|| json!({ "requests": { "cpu": "10m", "memory": MEMORY_REQUEST } }));
        if let Some(resources) = given.or_else(default) {
            names::merge(&mut container, json!({ "resources": resources }));
        }
        if role == REPLICATOR {
            return container;
        }
        // No liveness probe, because some network plugins also apply the NetworkPolicy to the kubelet.
        let probe = json!({ "tcpSocket": { "port": role.port.0 }, "periodSeconds": 5 });
        names::merge(&mut container, json!({ "readinessProbe": probe }));
        let mut env: Vec<_> = work.env().iter().map(env_var).collect();
        // An emptyDir reports the host's free space, even though the pod is evicted at its own limit.
        let limited = Role::all(work).find(|role| role.limits_disk(work)).or(self.is_limited.then_some(MAIN));
        if let Some(limited) = limited.filter(|_| work.scratch().is_none() && work.stores().next().is_some())
        {
            let mut field = json!({ "resource": "limits.ephemeral-storage", "divisor": "1" });
            if limited != MAIN {
                names::merge(&mut field, json!({ "containerName": limited.name }));
            }
            let limit = json!({ "resourceFieldRef": field });
            env.push(json!({ "name": "KV_SCRATCH_LIMIT", "valueFrom": limit }));
        }
        if !env.is_empty() {
            names::merge(&mut container, json!({ "env": env }));
        }
        container
    }

    /// Each volume, with its mount.
    fn backup_volumes(&self, work: &BackupWork) -> Vec<(Value, Value)> {
        let config = |role: Role| {
            let annotation = format!("metadata.annotations['{}']", role.annotation);
            json!({ "path": role.config_file(), "fieldRef": { "apiVersion": "v1", "fieldPath": annotation } })
        };
        let password = json!({ "key": CONTROL_KEY, "path": PASSWORD_FILE });
        let mut sources = vec![
            json!({ "downwardAPI": { "items": Vec::from_iter(Role::all(work).map(config)) } }),
            json!({ "secret": { "name": names::control(&self.name), "items": [password] } }),
        ];
        sources.extend(self.tls_source());
        let mut volumes = vec![
            (
                json!({ "name": "config", "projected": { "defaultMode": self.pod_ids.file_mode(), "sources": sources } }),
                json!({ "name": "config", "mountPath": FOLDER, "readOnly": true }),
            ),
            (scratch_volume(work), json!({ "name": SCRATCH.0, "mountPath": SCRATCH.1 })),
        ];
        // Use an index, because Secret and PVC names may be too long for a volume name or contain dots.
        for (index, secret) in work.secrets().collect::<BTreeSet<_>>().into_iter().enumerate() {
            let name = format!("secret-{index}");
            // Optional, so that kv-backup still starts and reports what is missing.
            let source =
                json!({ "secretName": secret, "defaultMode": self.pod_ids.file_mode(), "optional": true });
            volumes.push((
                json!({ "name": name, "secret": source }),
                json!({ "name": name, "mountPath": format!("{SECRETS}/{secret}"), "readOnly": true }),
            ));
        }
        let claims: BTreeSet<_> = work.stores().filter_map(|(store, _)| store.claim_name.as_ref()).collect();
        for (index, claim) in claims.into_iter().enumerate() {
            let name = format!("claim-{index}");
            volumes.push((
                json!({ "name": name, "persistentVolumeClaim": { "claimName": claim } }),
                json!({ "name": name, "mountPath": format!("{CLAIMS}/{claim}") }),
            ));
        }
        volumes
    }
}

/// Escapes `$`, which Kubernetes would otherwise interpret. An empty value is omitted, as the API server does.
fn env_var(variable: &EnvVar) -> Value {
    let value =
        variable.value.as_ref().filter(|value| !value.is_empty()).map(|value| value.replace('$', "$$"));
    json!(EnvVar { value, ..variable.clone() })
}

/// How long a terminating pod continues to archive while its replacement starts. A PVC may be attachable to only one
/// Kubernetes node, so a pod that has one only archives the last writes.
fn handover_seconds(work: &BackupWork) -> u64 {
    match &work.backup {
        None => 0,
        Some(backup) if backup.store.claim_name.is_some() || backup.stream == Stream::Off => 3,
        Some(_) => 120,
    }
}

fn scratch_volume(work: &BackupWork) -> Value {
    let Some(scratch) = work.scratch() else { return json!({ "name": SCRATCH.0, "emptyDir": {} }) };
    let mut claim =
        json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": scratch.size } } });
    if let Some(class) = &scratch.storage_class_name {
        names::merge(&mut claim, json!({ "storageClassName": class }));
    }
    json!({ "name": SCRATCH.0, "ephemeral": { "volumeClaimTemplate": { "spec": claim } } })
}

/// Adds tolerations for the [`LOST`] taints to a pod spec, unless the user has set their own.
fn leave_lost_machines(spec: &mut Value) {
    let mut tolerations = spec.get("tolerations").and_then(Value::as_array).cloned().unwrap_or_default();
    for key in LOST {
        if !tolerations.iter().any(|own| own.get("key").and_then(Value::as_str) == Some(key)) {
            tolerations.push(json!({
                "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": LOST_SECONDS,
            }));
        }
    }
    names::merge(spec, json!({ "tolerations": tolerations }));
}
