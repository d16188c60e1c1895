//! Controls and observes one cluster. Observation reads the operator's files, because running `kv-operator
//! local status` for every poll would take more CPU time than the cluster itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};

use super::failure::{Result, eventually, pending};
use super::plan::merge;
use crate::cluster::containers::Containers;
use crate::cluster::local::Local;
use crate::cluster::view::View;
use crate::cluster::{Cluster, manifest};

/// What clients need to find a cluster's processes.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub name: &'static str,
    pub base_port: u16,
    dir: PathBuf,
    has_tls: bool,
}

impl Endpoint {
    fn read(&self, file: &str) -> Result<String> {
        fs::read_to_string(self.dir.join(file)).map_err(|error| pending(format!("{file}: {error}")))
    }

    pub fn view(&self) -> Result<View> {
        serde_json::from_str(&self.read("status.json")?).map_err(pending)
    }

    pub fn port(&self, node: &str) -> Result<u16> {
        let index: u16 = self.read(&format!("nodes/{node}/index"))?.trim().parse().map_err(pending)?;
        Ok(self.base_port + index)
    }

    /// The CA certificate, if the cluster uses TLS.
    pub fn ca(&self) -> Result<Option<String>> {
        self.has_tls.then(|| self.read(&format!("secrets/{}-ca/ca.crt", self.name))).transpose()
    }

    /// The PID of the operator that wrote the status.
    pub fn status_writer(&self) -> Result<Option<u64>> {
        let status: Value = serde_json::from_str(&self.read("status.json")?).map_err(pending)?;
        Ok(status.get("pid").and_then(Value::as_u64))
    }
}

/// A cluster, which is killed on drop.
pub(super) struct Site {
    pub local: Local,
    pub endpoint: Endpoint,
    /// The other site's CA certificate.
    pub peer_ca: Option<String>,
    spec: Value,
    generation: i64,
}

fn objects(name: &str, spec: &Value, peer_ca: Option<&str>) -> Value {
    let data = json!({"password": "unused", "ca.crt": peer_ca.unwrap_or("unused")});
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "peer"}, "stringData": data});
    json!({"apiVersion": "v1", "kind": "List", "items": [secret, manifest(name, 1, 0, spec)]})
}

impl Site {
    pub fn start(
        name: &'static str,
        spec: Value,
        peer_ca: Option<String>,
        containers: &Arc<Containers>,
    ) -> Result<Self> {
        let local = Local::up_unwatched(&objects(name, &spec, peer_ca.as_deref()), containers)?;
        let endpoint = Endpoint {
            name,
            base_port: local.base_port(),
            dir: local.dir(),
            has_tls: spec.get("tls").is_some(),
        };
        Ok(Self { local, endpoint, peer_ca, spec, generation: 1 })
    }

    /// Applies a merge patch, which must change the spec.
    pub async fn patch(&mut self, patch: Value) -> Result<()> {
        merge(&mut self.spec, patch);
        self.generation += 1;
        Ok(self.local.apply(&objects(self.endpoint.name, &self.spec, self.peer_ca.as_deref())).await?)
    }

    /// Starts an operator, and waits until it has replaced the status of the operator with the PID `old`.
    pub async fn start_operator(&mut self, old: Option<u64>) -> Result<()> {
        self.local.start_operator()?;
        eventually("the new operator's status", async || {
            (self.endpoint.status_writer()? != old)
                .then_some(())
                .ok_or_else(|| pending("the status is unchanged"))
        })
        .await
    }

    fn number(&self, pointer: &str) -> usize {
        self.spec.pointer(pointer).and_then(Value::as_u64).unwrap_or(0) as usize
    }

    pub fn shards(&self) -> usize {
        self.number("/shards").max(self.number("/autoscaling/shards/min"))
    }

    pub fn replicas(&self) -> usize {
        self.number("/replicasPerShard")
    }

    /// Waits for a status that describes the current spec and satisfies `wanted`.
    pub async fn wait(&self, what: &str, wanted: impl Fn(&View) -> bool) -> Result<View> {
        eventually(&format!("{what} at {}", self.endpoint.name), async || {
            let mut view = self.endpoint.view()?;
            view.metadata.generation = self.generation;
            let is_current = view.status.observed_generation == self.generation;
            if is_current && wanted(&view) { Ok(view) } else { Err(pending(view.summary())) }
        })
        .await
    }

    pub fn is_settled(&self, view: &View) -> bool {
        view.settled(self.shards(), self.replicas() + 1)
            && (self.number("/proxy/replicas") == 0 || view.proxy(1).is_some())
    }

    pub async fn settled(&self) -> Result<View> {
        self.wait("the specified state", |view| self.is_settled(view)).await
    }

    /// The logs, manifest and status, each with a unique file name.
    pub fn diagnostics(&self) -> Vec<(String, String)> {
        let dir = &self.endpoint.dir;
        let files =
            ["../operator.log", "cluster.yaml", "status.json", "proxy/proxy.log", "kv-backup/backup.log"];
        let nodes = fs::read_dir(dir.join("nodes")).into_iter().flatten().flatten();
        let nodes =
            nodes.map(|node| (format!("{}.log", node.file_name().display()), node.path().join("node.log")));
        let named = |file| {
            format!("{}-{}", self.endpoint.name, Path::new(file).file_name().unwrap_or_default().display())
        };
        let all = files.into_iter().map(|file| (named(file), dir.join(file))).chain(nodes);
        all.filter_map(|(name, path)| Some((name, fs::read_to_string(path).ok()?))).collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.local.kill_all();
    }
}
