//! The chart's PodMonitors and alerts, in a Prometheus that the Prometheus Operator runs.

use std::collections::BTreeMap;
use std::path::Path;

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Installed, apply, install, kubectl, start};
use crate::long::chart::CHART;
use crate::long::chart::release::Release;

const IMAGE: &str = "kvcluster/prometheus-operator:local";

/// A Prometheus that selects objects as one from kube-prometheus-stack does.
fn prometheus() -> Value {
    let selector = json!({"matchLabels": {"release": "prometheus"}});
    json!({"apiVersion": "monitoring.coreos.com/v1", "kind": "Prometheus", "metadata": {"name": "test"}, "spec": {
        "image": IMAGE, "version": "v2.34.0", "scrapeInterval": "5s", "evaluationInterval": "5s",
        "podMonitorSelector": selector, "podMonitorNamespaceSelector": {},
        "ruleSelector": selector, "ruleNamespaceSelector": {},
        "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
    }})
}

/// Waits until `expected` accepts the `data` of a response from the Prometheus API.
async fn responds(kind: &Kind, path: &str, expected: impl Fn(&Value) -> bool) -> Result<()> {
    let url =
        format!("/api/v1/namespaces/{}/pods/prometheus-test-0:9090/proxy/api/v1/{path}", kind.namespace());
    eventually(path, SETTLE_WITHIN, async || {
        let response = kubectl(&["get", "--raw", &url]).unwrap_or_else(|error| error.to_string());
        let is_expected = serde_json::from_str::<Value>(&response).is_ok_and(|body| expected(&body["data"]));
        Ok(if is_expected { Ok(()) } else { Err(response) })
    })
    .await
}

async fn evaluates_to(kind: &Kind, query: &str, value: &str) -> Result<()> {
    let query = form_urlencoded::Serializer::new(String::new()).append_pair("query", query).finish();
    responds(kind, &format!("query?{query}"), |data| data["result"][0]["value"][1] == value).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_prometheus_operator_scrapes_all_pods_and_evaluates_all_alerts() -> Result<()> {
    let tool = install("prometheus-operator")?;
    let crds = ["podmonitors", "probes", "prometheuses", "prometheusrules", "servicemonitors"].map(|name| {
        let file = format!("source/example/prometheus-operator-crd/monitoring.coreos.com_{name}.yaml");
        std::fs::read_to_string(tool.join(file)).unwrap()
    });
    let (_crds, _release) = (Installed::crds(&crds)?, Release::new()?);
    let enabled = json!({"enabled": true, "labels": {"release": "prometheus"}});
    let values = format!("--set-json=monitoring={}", json!({"podMonitor": enabled, "rules": enabled}));
    Release::upgrade(Path::new(CHART), &values, env!("CARGO_PKG_VERSION"))?;

    let mut kind = Kind::new("prometheus").await?;
    let namespace = kind.namespace().to_owned();
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": namespace},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": namespace}],
    });
    let _binding = Installed::new(&binding.to_string())?;
    let flags =
        ["--web.listen-address=127.0.0.1:0", "--log-level=warn", "--prometheus-config-reloader", IMAGE];
    let _controller =
        start(Command::new(tool.join("operator")).args(flags).arg("--config-reloader-cpu-limit=0"))?;
    apply(&namespace, &[prometheus()])?;
    let mut fields = json!({"proxy": {"replicas": 1}, "tls": {}});
    kind.apply(&patient_manifest("shop", 1, 1, &fields)).await?;
    scenario::settled(&kind, Size { shards: 1, nodes: 2 }).await?;

    let shop = format!("namespace={namespace:?}, kvcluster='shop'");
    evaluates_to(&kind, &format!("sum(up{{job='kvcluster-node', shard='0', {shop}}})"), "2").await?;
    evaluates_to(&kind, &format!("sum(up{{job='kvcluster-proxy', {shop}}})"), "1").await?;
    evaluates_to(&kind, "sum(kv_operator_leader)", "1").await?;
    evaluates_to(&kind, &format!("kv_cluster_shards_serving{{{shop}}}"), "1").await?;
    let alerts: BTreeMap<String, Value> =
        serde_saphyr::from_str(&std::fs::read_to_string(Path::new(CHART).join("alerts.yaml"))?).unwrap();
    responds(&kind, "rules", |data| {
        let rules = data["groups"][0]["rules"].as_array().into_iter().flatten();
        rules.filter(|rule| rule["health"] == "ok").map(|rule| &rule["name"]).eq(alerts.keys())
    })
    .await?;
    evaluates_to(&kind, &format!("absent(ALERTS{{alertstate='firing', {shop}}})"), "1").await?;

    fields["proxy"]["image"] = json!("127.0.0.1:1/absent:1");
    kind.apply(&patient_manifest("shop", 1, 1, &fields)).await?;
    evaluates_to(&kind, &format!("ALERTS{{alertname='KvClusterDegraded', {shop}}}"), "1").await
}
