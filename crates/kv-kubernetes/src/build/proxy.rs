//! Builds the objects for the proxies.
//!
//! Proxy pods do not have the cluster label, which Services, disruption budgets and watches use to select
//! nodes. Each pod mounts its configuration from an annotation. A configuration change therefore triggers a
//! rollout, and a pod that restarts during the rollout keeps its own configuration.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::PodSpec;
use kv_api::{PROXY_PASSWORD_KEY, Proxy};
use kv_engine::provider::proxy::{ProxyPlace, ProxySettings};
use serde_json::{Map, Value, json};

use super::pod::{TLS_FILE, container_security, pod_security};
use super::{Built, DesiredCluster, Kind, merge, service_port};
use crate::machines::ZONE;
use crate::names;

/// The directory for all files that a proxy reads, followed by the paths within it.
const FOLDER: &str = "/etc/kv";
const CONFIG_FILE: &str = "proxy.json";
const PASSWORD_FILE: &str = "login/password";

/// How long a proxy keeps accepting clients after SIGTERM. Its removal from the Service takes a moment to
/// propagate.
const LINGER: Duration = Duration::from_secs(5);

/// Margin added to the maximum request wait. The sum limits how long a proxy drains its clients, and how long
/// it stays ready without a master.
const MARGIN: Duration = Duration::from_secs(10);

/// Time allowed for a proxy to exit after draining its clients.
const EXIT: Duration = Duration::from_secs(5);

/// Fields of `spec.podTemplate.spec` that also apply to proxies and `kv-backup`: those for placement and
/// identity.
const SHARED: [&str; 11] = [
    "dnsConfig",
    "dnsPolicy",
    "hostAliases",
    "imagePullSecrets",
    "nodeSelector",
    "priorityClassName",
    "runtimeClassName",
    "schedulerName",
    "securityContext",
    "serviceAccountName",
    "tolerations",
];

impl DesiredCluster {
    /// Builds the proxy objects, in creation order. Empty if there are no proxies.
    pub(super) fn proxy_objects(&self, operator_namespace: Option<&str>) -> Vec<Built> {
        let Some(proxy) = &self.proxy() else { return Vec::new() };
        let (name, selector) = (names::proxy(&self.name), names::proxy_selector(&self.name));
        let object = |kind, spec: Value| self.finish(kind, name.clone(), None, json!({ "spec": spec }));
        let service =
            json!({ "selector": selector, "ports": [service_port("client", names::CLIENT_PORT, "client")] });
        // The operator connects to each proxy directly, even unready ones. Istio sidecars only learn pod
        // addresses from headless Services.
        let mut headless = service.clone();
        names::merge(&mut headless, json!({ "clusterIP": "None", "publishNotReadyAddresses": true }));
        // Proxies that the user did not ask for go away again, so applications must not depend on their Service.
        let own =
            self.spec.proxy.as_ref().map(|_| self.service(name.clone(), service, proxy.service.as_ref()));
        let mut objects = Vec::from_iter(own);
        objects.push(self.service(names::proxies(&self.name), headless, None));
        objects.extend(self.proxy_policy(operator_namespace));
        let deployment = json!({
            "replicas": proxy.replicas,
            "revisionHistoryLimit": 2,
            "selector": { "matchLabels": selector },
            "strategy": { "type": "RollingUpdate", "rollingUpdate": { "maxUnavailable": 0, "maxSurge": "25%" } },
            "template": self.proxy_template(proxy),
        });
        let budget = json!({
            "maxUnavailable": 1,
            "selector": { "matchLabels": selector },
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        });
        objects.extend([object(Kind::Deployment, deployment), object(Kind::PodDisruptionBudget, budget)]);
        for labels in objects.iter_mut().filter_map(|built| built.object.pointer_mut("/metadata/labels")) {
            names::merge(labels, json!({ names::COMPONENT: names::PROXY }));
        }
        objects
    }

    fn proxy_template(&self, proxy: &Proxy) -> Value {
        let settings = ProxySettings::from_spec(&self.spec, proxy);
        let timeout = settings.max_wait + MARGIN;
        // Use anti-affinity, because with topology spread constraints the scheduler does not score Kubernetes
        // nodes that lack one of the topology labels.
        let apart = ["kubernetes.io/hostname", ZONE].map(|key| {
            json!({ "weight": 100, "podAffinityTerm": {
                "topologyKey": key,
                "labelSelector": { "matchLabels": names::proxy_selector(&self.name) },
                // Ignore old pods during a rollout, or they would crowd their replacements onto the other
                // Kubernetes nodes.
                "matchLabelKeys": [names::TEMPLATE_HASH],
            } })
        });
        let mut spec = json!({
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": (LINGER + timeout + EXIT).as_secs(),
            "securityContext": pod_security(self.pod_ids),
            "affinity": { "podAntiAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": apart } },
            "containers": [self.proxy_container(proxy, timeout)],
            "volumes": [self.proxy_volume()],
        });
        self.place(&mut spec);
        let annotations = json!({ names::PROXY_CONFIG: self.proxy_config(&settings, timeout) });
        let mut metadata = json!({ "labels": names::proxy_labels(&self.name), "annotations": annotations });
        if let Some(template) = &self.spec.pod_template {
            merge::describe(&mut metadata, &template.metadata);
            spec = merge::merged::<PodSpec>(spec, &shared(&template.spec));
        }
        json!({ "metadata": metadata, "spec": spec })
    }

    fn proxy_config(&self, settings: &ProxySettings, drain: Duration) -> String {
        // A leading `-` makes an address optional: the pod may have no IPv6.
        let everywhere = |port: u16| vec![format!("0.0.0.0:{port}"), format!("-[::]:{port}")];
        let [password_file, tls_file] = [PASSWORD_FILE, TLS_FILE].map(|file| Path::new(FOLDER).join(file));
        settings.config(&ProxyPlace {
            listen: everywhere(names::CLIENT_PORT),
            health_listen: everywhere(names::HEALTH_PORT),
            nodes: vec![format!(
                "{}.{}.svc:{}",
                names::nodes(&self.name),
                self.namespace,
                names::CLIENT_PORT
            )],
            password_file: &password_file,
            tls_file: self.has_tls.then_some(&tls_file),
            linger: LINGER,
            drain,
        })
    }

    fn proxy_container(&self, proxy: &Proxy, timeout: Duration) -> Value {
        let mut container = json!({
            "name": names::PROXY,
            "image": proxy.image.as_ref().unwrap_or(&self.image),
            "imagePullPolicy": "IfNotPresent",
            "command": [names::PROXY_PROGRAM],
            "args": ["--config", format!("{FOLDER}/{CONFIG_FILE}")],
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "ports": [
                { "name": "client", "containerPort": names::CLIENT_PORT, "protocol": "TCP" },
                { "name": "metrics", "containerPort": names::HEALTH_PORT, "protocol": "TCP" },
            ],
            // With one shard, all proxies lose the master at the same time, so they must stay in the Service
            // for longer than a failover takes.
            "readinessProbe": {
                "httpGet": { "path": "/readyz", "port": "metrics" },
                "periodSeconds": 1,
                "timeoutSeconds": 1,
                "failureThreshold": timeout.as_secs(),
            },
            "livenessProbe": {
                "httpGet": { "path": "/livez", "port": "metrics" },
                "periodSeconds": 5,
                "timeoutSeconds": 5,
                "failureThreshold": 3,
            },
            "securityContext": container_security(),
            "volumeMounts": [{ "name": "config", "mountPath": FOLDER, "readOnly": true }],
        });
        if let Some(resources) = self.resources(proxy.resources.as_ref().map(|given| json!(given))) {
            names::merge(&mut container, json!({ "resources": resources }));
        }
        container
    }

    fn proxy_volume(&self) -> Value {
        let annotation = format!("metadata.annotations['{}']", names::PROXY_CONFIG);
        let config =
            json!({ "path": CONFIG_FILE, "fieldRef": { "apiVersion": "v1", "fieldPath": annotation } });
        let password = json!({ "key": PROXY_PASSWORD_KEY, "path": PASSWORD_FILE });
        let mut sources = vec![
            json!({ "downwardAPI": { "items": [config] } }),
            json!({ "secret": { "name": names::proxy(&self.name), "items": [password] } }),
        ];
        sources.extend(self.tls_source());
        json!({ "name": "config", "projected": { "defaultMode": self.pod_ids.file_mode(), "sources": sources } })
    }
}

/// Returns the part of `spec.podTemplate.spec` that also applies to proxies and `kv-backup`. Pod affinities
/// apply only to KV nodes.
pub(super) fn shared(spec: &Map<String, Value>) -> Map<String, Value> {
    let mut shared = spec.clone();
    shared.retain(|name, _| SHARED.contains(&name.as_str()));
    let machines = spec.get("affinity").and_then(|affinity| affinity.get("nodeAffinity"));
    shared.extend(machines.map(|machines| ("affinity".to_owned(), json!({ "nodeAffinity": machines }))));
    shared
}
