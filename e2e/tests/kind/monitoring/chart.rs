//! The chart's objects for monitoring, as Helm renders them.

use std::process::Command;

use kv_e2e::cluster::kind::OPERATOR_NAMESPACE;
use serde_json::Value;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../charts/kvcluster");

/// The objects of the release that e2e/kind/deploy installs, with these values; or Helm's error.
pub fn render(values: &Value) -> Result<Vec<Value>, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, values.to_string()).unwrap();
    let mut helm = Command::new("helm");
    helm.args(["template", "kvcluster", CHART, "--namespace", OPERATOR_NAMESPACE, "--kube-version=1.30.0"]);
    let output = helm.args(["--set=crds.install=false", "--values"]).arg(file.path()).output().expect("helm");
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    Ok(serde_saphyr::from_multiple(&String::from_utf8_lossy(&output.stdout)).unwrap())
}

/// The objects of one kind.
pub fn of_kind<'a>(objects: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    objects.iter().filter(move |object| object["kind"] == kind)
}

/// The items of a list; none if it is absent.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The alerting rules.
pub fn rules(objects: &[Value]) -> impl Iterator<Item = &Value> {
    let groups = of_kind(objects, "PrometheusRule").flat_map(|rule| items(&rule["spec"]["groups"]));
    groups.flat_map(|group| items(&group["rules"]))
}

/// The PromQL expressions of all dashboards and their variables. `label_values` is rewritten as a query that returns
/// nothing if the label is missing.
pub fn expressions(objects: &[Value]) -> Vec<String> {
    let mut expressions = Vec::new();
    for text in of_kind(objects, "ConfigMap").flat_map(|map| map["data"].as_object().unwrap().values()) {
        let board: Value = serde_json::from_str(text.as_str().unwrap()).unwrap();
        let targets = items(&board["panels"]).flat_map(|panel| items(&panel["targets"]));
        expressions.extend(targets.map(|target| target["expr"].as_str().unwrap().to_owned()));
        for variable in items(&board["templating"]["list"]).filter(|variable| variable["type"] == "query") {
            let call = variable["query"].as_str().unwrap().strip_prefix("label_values(").unwrap();
            let (series, label) = call.trim_end_matches(')').rsplit_once(", ").unwrap();
            expressions.push(format!("{series} unless on ({label}) vector(1)"));
        }
    }
    expressions
}
