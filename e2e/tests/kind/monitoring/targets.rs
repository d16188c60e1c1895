//! Finds the pods of a PodMonitor for Debian's Prometheus, which is built without Kubernetes service discovery.

use std::path::PathBuf;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::runtime::{WatchStreamExt, reflector, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

/// Continuously writes a PodMonitor's targets to a file. `proxy` is the address of a `kubectl proxy`.
pub async fn follow(client: Client, spec: Value, proxy: String, file: PathBuf) {
    let api: Api<Pod> = Api::namespaced(client, spec["namespaceSelector"]["matchNames"][0].as_str().unwrap());
    let selector: LabelSelector = serde_json::from_value(spec["selector"].clone()).unwrap();
    let port = spec["podMetricsEndpoints"][0]["port"].as_str().unwrap();
    let (pods, writer) = reflector::store();
    let config = watcher::Config::default().labels_from(&selector.try_into().unwrap());
    let mut changes = watcher(api, config).default_backoff().reflect(writer).boxed();
    while changes.next().await.is_some() {
        let targets: Value = pods.state().iter().filter_map(|pod| target(pod, port, &proxy)).collect();
        let new = file.with_extension("new");
        std::fs::write(&new, targets.to_string()).unwrap();
        std::fs::rename(new, &file).unwrap();
    }
}

/// The scrape target for a pod's named port, with the labels that service discovery and the Prometheus Operator would
/// add.
fn target(pod: &Pod, port: &str, proxy: &str) -> Option<Value> {
    let mut ports =
        pod.spec.as_ref()?.containers.iter().flat_map(|container| container.ports.iter().flatten());
    let port = ports.find(|one| one.name.as_deref() == Some(port))?.container_port;
    let (namespace, name) = (pod.namespace()?, pod.name_any());
    let mut labels = json!({
        "namespace": namespace,
        "pod": name,
        "__meta_kubernetes_pod_name": name,
        "__metrics_path__": format!("/api/v1/namespaces/{namespace}/pods/{name}:{port}/proxy/metrics"),
    });
    for (label, value) in pod.labels() {
        labels[format!("__meta_kubernetes_pod_label_{}", label.replace(['.', '/', '-'], "_"))] = json!(value);
    }
    Some(json!({"targets": [proxy], "labels": labels}))
}
