//! Migrations that `kv-backup` routes, checks or fences. `adoption` covers direct replication.

mod changes;
mod data;
mod faults;
mod long;
mod lost_source;
mod obstacles;
mod remedies;
mod servers;
mod sources;

use std::sync::Arc;
use std::time::Duration;

use kv_e2e::cluster::containers::{Containers, Limits};
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Programs, Result, patient_manifest};
use serde_json::{Value, json};

use self::servers::Server;

const WITHIN: Duration = Duration::from_secs(120);

fn with(mut object: Value, more: Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

/// Runs `source check`. Returns whether it found no obstacles, its output, and the suggested `spec.source`.
fn check(servers: &[&Server]) -> Result<(bool, String, Value)> {
    let mut command = std::process::Command::new(Programs::find()?.path("kv-operator"));
    command
        .args(["local", "source", "check"])
        .args(servers.iter().map(|server| format!("127.0.0.1:{}", server.port)));
    let output = command.output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let manifest: Value = serde_saphyr::from_str(&text).unwrap_or_default();
    Ok((output.status.success(), text, manifest["spec"]["source"].clone()))
}

/// A new cluster in which each process has a memory limit.
struct Target {
    local: Local,
    manifest: Value,
    containers: Arc<Containers>,
}

impl Target {
    async fn start(shards: usize, replicas: usize, spec: Value) -> Result<Self> {
        let manifest =
            patient_manifest("new", shards, replicas, &with(json!({"proxy": {"replicas": 0}}), spec));
        let containers = Containers::new(Limits::each(256 << 20))?;
        Ok(Self { local: Local::up_in(&manifest, &containers).await?, manifest, containers })
    }

    /// Sets a field of the spec, or removes it if `value` is null.
    async fn set(&mut self, field: &str, value: Value) -> Result<()> {
        self.manifest["spec"][field] = value;
        self.manifest["spec"].as_object_mut().unwrap().retain(|_, value| !value.is_null());
        self.local.apply(&self.manifest).await
    }

    /// Waits for a condition with this reason, whose message contains all `texts`.
    async fn says(&self, reason: &str, texts: &[&str]) -> Result<View> {
        let says = |view: &View| {
            let mut conditions =
                ["Adopting", "SourceFenced"].into_iter().filter_map(|kind| view.condition(kind));
            conditions.any(|one| one.reason == reason && texts.iter().all(|text| one.message.contains(text)))
        };
        self.local.wait(&format!("{reason} with {texts:?}"), WITHIN, says).await
    }

    /// The ports of the masters.
    async fn masters(&self, view: &View) -> Result<Vec<u16>> {
        let is_master =
            |node: &str| view.status.shards.iter().any(|shard| shard.master.as_deref() == Some(node));
        Ok(self
            .local
            .processes()
            .await?
            .iter()
            .filter(|process| is_master(&process.node))
            .map(|process| process.port)
            .collect())
    }

    /// Cuts over, and asserts that the cluster has the data of `sources`, except for the keys that start with `skip`.
    async fn cut_over(&mut self, sources: &[u16]) -> Result<Vec<u16>> {
        self.set("source", Value::Null).await?;
        let view = self
            .local
            .wait("the cutover", WITHIN, |view| view.ready() && view.condition("Adopting").is_none())
            .await?;
        let masters = self.masters(&view).await?;
        let (mut expected, found) = (data::contents(sources), data::contents(&masters));
        expected.retain(|key, _| !key.contains(" skip"));
        assert!(!expected.is_empty());
        for key in expected.keys().chain(found.keys()) {
            assert_eq!(found.get(key), expected.get(key), "{key}");
        }
        assert!(!self.containers.usage().iter().any(|usage| usage.exceeded()));
        Ok(masters)
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.local.dir().join("kv-backup/backup.log")).unwrap()
    }
}
