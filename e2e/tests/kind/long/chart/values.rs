//! `helm upgrade --reuse-values`, which replaces values.yaml by that of the installed chart.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{CHART, changed_chart, run};

/// The values of the first release.
const FIRST: &str = "
replicas: 2
operator:
  image: {repository: kvcluster/operator, tag: '', pullPolicy: IfNotPresent}
  resources: {requests: {cpu: 50m, memory: 64Mi}, limits: {memory: 256Mi}}
  log: info
node: {image: {repository: kvcluster/node, tag: ''}}
watchNamespace: ''
notify: {url: '', secretName: ''}
watchNodes: true
crds: {install: true}
imagePullSecrets: []
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ''
";

/// The values of the first release, with the defaults that have changed since. `--reuse-values` keeps the old ones.
fn first_with_current_defaults() -> String {
    FIRST.replace("memory: 256Mi", "memory: 2Gi").replace("watchNodes: true", "watchNodes: auto")
}

fn render(chart: &Path, values: &[&str]) -> String {
    let mut helm = Command::new("helm");
    helm.args(["template", "kvcluster", "--kube-version=1.30.0"]).arg(chart);
    run(helm.args(values.iter().map(|value| format!("--set={value}")))).unwrap()
}

#[test]
fn the_values_of_the_first_release_and_the_added_ones_are_all_values() {
    let read = |text: &str| serde_saphyr::from_str::<Value>(text).unwrap();
    let mut all = read(&first_with_current_defaults());
    let added = read(include_str!("../../../../../charts/kvcluster/added-values.yaml"));
    for (version, values) in added.as_object().unwrap() {
        all["defaultsVersion"] = json!(version.parse::<u32>().unwrap());
        for (path, default) in values.as_object().unwrap() {
            *path.split('.').fold(&mut all, |parent, name| &mut parent[name]) = default.clone();
        }
    }
    let values = read(include_str!("../../../../../charts/kvcluster/values.yaml"));
    assert_eq!(all, values, "each new value belongs in added-values.yaml, too");
}

#[test]
fn reused_values_of_the_first_release_give_the_same_objects() {
    let reused = changed_chart("values.yaml", |_| first_with_current_defaults()).unwrap();
    let monitoring =
        "monitoring.podMonitor.enabled=true,monitoring.rules.enabled=true,monitoring.dashboards.enabled=true";
    for values in [&[][..], &[monitoring, "flowSchema=false", "crds.refuseUnknownFields=false"]] {
        assert!(render(reused.path(), values) == render(Path::new(CHART), values), "{values:?}");
    }
}

#[test]
fn reused_values_of_the_second_release_stay_without_what_was_set_to_null() {
    let second = FIRST.replace("kvcluster/node,", "kvcluster/node, digest: '',") + "extraEnv: []\n";
    let objects = render(changed_chart("values.yaml", |_| second).unwrap().path(), &[]);
    assert!(objects.contains("kind: ValidatingAdmissionPolicy") && !objects.contains("runAsUser: 65532"));
}

#[test]
fn watched_namespaces_need_no_cluster_scoped_object() {
    let objects = |values: &[&str]| -> Vec<String> {
        let all: Vec<Value> = serde_saphyr::from_multiple(&render(Path::new(CHART), values)).unwrap();
        let describe = |object: &Value| {
            let namespace = object["metadata"]["namespace"].as_str().unwrap_or("the cluster");
            format!("{} in {namespace}", object["kind"].as_str().unwrap())
        };
        all.iter().map(describe).collect()
    };
    let listed = objects(&["watchNamespaces={a,b},watchNamespace=c,crds.install=false"]);
    assert!(!listed.iter().any(|object| object.ends_with("the cluster")), "{listed:?}");
    for expected in ["Role in a", "RoleBinding in a", "Role in b", "RoleBinding in c"] {
        assert!(listed.contains(&expected.to_owned()), "{expected}: {listed:?}");
    }
    for values in ["watchNamespaces={a},watchNodes=true", "watchNamespace=a"] {
        assert!(objects(&[values]).contains(&"ClusterRoleBinding in the cluster".to_owned()), "{values}");
    }
}

#[test]
fn on_openshift_the_operator_has_only_the_ids_that_the_user_chose() {
    let render = |values: &str| {
        let line = ["template", "kvcluster", CHART, "--kube-version=1.30.0", "--set", values];
        run(Command::new("helm").args(line).arg("--api-versions=security.openshift.io/v1")).unwrap()
    };
    assert!(!render("replicas=2").contains("65532"));
    assert!(render("podSecurityContext.runAsUser=1000650000").contains("runAsUser: 1000650000"));
}
