//! A Prometheus on this machine, configured from PodMonitors and rules. The pod network cannot be reached from here, so
//! it scrapes through the API server.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use kv_e2e::cluster::{Result, eventually};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::chart::{self, items};
use super::targets;

/// The Prometheus server, stopped on drop.
pub struct Prometheus {
    client: kube::Client,
    _discovery: JoinSet<()>,
    _processes: [Child; 2],
    _folder: TempDir,
}

impl Prometheus {
    /// Starts Prometheus with the PodMonitors and rules in `objects`. Alerts fire without their `for` delay.
    pub async fn start(kubernetes: &kube::Client, objects: &[Value]) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let mut kubectl = Command::new("kubectl");
        kubectl.args(["proxy", "--port=0", "--reject-methods=POST,PUT,PATCH,DELETE"]);
        kubectl.arg("--accept-paths=/proxy/metrics$");
        let (kubectl, api) =
            serve(kubectl, &folder.path().join("proxy.log"), "Starting to serve on ").await?;

        let mut rules: Vec<_> = chart::rules(objects).cloned().collect();
        rules.iter_mut().for_each(|rule| rule["for"] = json!("0s"));
        let (mut jobs, mut discovery) = (Vec::new(), JoinSet::new());
        for (index, monitor) in chart::of_kind(objects, "PodMonitor").enumerate() {
            let file = folder.path().join(format!("targets-{index}.json"));
            jobs.push(job(monitor, &file));
            discovery.spawn(targets::follow(kubernetes.clone(), monitor["spec"].clone(), api.clone(), file));
        }
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": ["rules.yml"],
            "scrape_configs": jobs,
        });
        let rules = json!({"groups": [{"name": "kvcluster", "rules": rules}]});
        std::fs::write(folder.path().join("rules.yml"), rules.to_string())?;
        std::fs::write(folder.path().join("prometheus.yml"), config.to_string())?;

        let mut server = Command::new("prometheus");
        server.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address=127.0.0.1:0",
        ]);
        server.current_dir(&folder);
        let (server, address) =
            serve(server, &folder.path().join("log"), "\"Listening on\" address=").await?;
        let client = kube::Config::new(format!("http://{address}").parse().unwrap()).try_into()?;
        Ok(Self { client, _discovery: discovery, _processes: [server, kubectl], _folder: folder })
    }

    async fn get(&self, path: &str) -> Result<Value> {
        let request = http::Request::get(format!("/api/v1/{path}")).body(Vec::new()).unwrap();
        Ok(self.client.request::<Value>(request).await?["data"].take())
    }

    /// The current values of an expression.
    pub async fn values(&self, expression: &str) -> Result<Vec<f64>> {
        let query: String = form_urlencoded::byte_serialize(expression.as_bytes()).collect();
        let data = self.get(&format!("query?query={query}")).await?;
        Ok(items(&data["result"])
            .map(|series| series["value"][1].as_str().unwrap().parse().unwrap())
            .collect())
    }

    /// The names of the alerts that fire. Panics if a rule fails, or the text of an alert lacks a label.
    pub async fn firing(&self) -> Result<BTreeSet<String>> {
        let data = self.get("rules").await?;
        let mut firing = BTreeSet::new();
        for rule in items(&data["groups"][0]["rules"]) {
            assert_ne!(rule["health"], "err", "{rule}");
            for alert in items(&rule["alerts"]).filter(|alert| alert["state"] == "firing") {
                let text = format!(" {}", alert["annotations"]["description"].as_str().unwrap());
                assert!(["<error", " /", "/ "].iter().all(|gap| !text.contains(gap)), "{alert}");
                firing.insert(rule["name"].as_str().unwrap().to_owned());
            }
        }
        Ok(firing)
    }
}

/// Starts a server, and returns it with the address that follows `sign` in its output.
async fn serve(mut command: Command, log: &Path, sign: &str) -> Result<(Child, String)> {
    let file = File::create(log)?;
    command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).kill_on_drop(true);
    let process = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let address = eventually("the server listens", SETTLE_WITHIN, async || {
        let text = std::fs::read_to_string(log)?;
        let line = text.split_once(sign).and_then(|(_, rest)| rest.split_once('\n'));
        Ok(line.map(|(address, _)| address.to_owned()).ok_or(text))
    })
    .await?;
    Ok((process, address))
}

/// Builds the scrape job equivalent to a PodMonitor. The job reads its targets from a file.
fn job(monitor: &Value, targets: &Path) -> Value {
    let endpoint = &monitor["spec"]["podMetricsEndpoints"][0];
    let steps = items(&endpoint["relabelings"]).map(|step| {
        let fields = step.as_object().unwrap().iter();
        fields.map(|(name, value)| (name.replace("Label", "_label"), value.clone())).collect::<Value>()
    });
    json!({
        "job_name": monitor["metadata"]["name"],
        "honor_labels": endpoint["honorLabels"] == true,
        "file_sd_configs": [{"files": [targets], "refresh_interval": "1s"}],
        "relabel_configs": steps.collect::<Value>(),
    })
}
