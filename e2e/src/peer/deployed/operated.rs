//! Our shards, as `kv-operator local` runs them.

use std::io;

use serde_json::{Map, Value, json};
use tokio::runtime::{Builder, Runtime};

use super::Mode;
use super::shard::{PASSWORD, Shard};
use crate::cluster::local::Local;
use crate::cluster::{Programs, Result, patient_manifest};
use crate::peer::SERVER_CORE;
use crate::peer::servers::{loopback, move_to};
use crate::peer::throughput::Target;
use crate::peer::tls::Tls;
use crate::scenario::{Size, settled};

/// Local clusters, which are stopped on drop.
pub(super) struct Operated {
    clusters: Vec<Local>,
    /// A current-thread runtime, so that no status polling runs during a measurement.
    runtime: Runtime,
}

impl Operated {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { clusters: Vec::new(), runtime: Builder::new_current_thread().enable_all().build()? })
    }

    /// Starts a single-shard cluster. All processes except the master stay on this thread's core.
    pub(super) fn start(
        &mut self,
        programs: Programs,
        mode: Mode,
        replicas: usize,
        tls: Option<&Tls>,
    ) -> Result<Shard> {
        let manifest = manifest(mode, replicas, tls)?;
        self.runtime.block_on(async {
            let local = match self.clusters.first() {
                Some(first) => first.beside_from(&manifest, programs)?,
                None => Local::up_from(&manifest, programs).await?,
            };
            let view = settled(&local, Size { shards: 1, nodes: replicas + 1 }).await?;
            let master = local.process(view.master(0).unwrap_or_default()).await?;
            move_to(SERVER_CORE, master.pid.unsigned_abs())?;
            let others = local.processes().await?.into_iter().filter(|process| process.pid != master.pid);
            let shard = Shard {
                master: Target::process(loopback(master.port), master.pid.unsigned_abs()),
                replicas: others.map(|process| loopback(process.port)).collect(),
                proxy: local.proxy().await?.parse().map_err(io::Error::other)?,
                tls: tls.cloned(),
            };
            self.clusters.push(local);
            Ok(shard)
        })
    }
}

fn manifest(mode: Mode, replicas: usize, tls: Option<&Tls>) -> Result<Value> {
    let secret = |name: &str, values: Value| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": values});
    let mut items = vec![secret("login", json!({"password": PASSWORD}))];
    if let Some(tls) = tls {
        let mut files = Map::new();
        for (name, path) in Tls::FILES.into_iter().zip(tls.paths()) {
            files.insert(name.into(), std::fs::read_to_string(path)?.into());
        }
        items.push(secret("certificate", files.into()));
    }
    let acknowledge = match mode {
        Mode::Async => json!({"mode": "Async"}),
        Mode::Quorum => json!({"mode": "Quorum", "copies": 2, "timeout": "10s"}),
    };
    let spec = json!({
        "auth": {"secretRef": {"name": "login"}},
        "tls": tls.map(|_| json!({"secretRef": {"name": "certificate"}})),
        "replication": {"acknowledge": acknowledge},
        "storage": {"volume": {"size": "10Gi", "retention": "Delete"}},
    });
    items.push(patient_manifest("bench", 1, replicas, &spec));
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}
