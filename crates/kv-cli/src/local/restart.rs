//! `kv-operator local restart`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use kv_api::KvCluster;
use kv_local::layout::{Layout, LayoutError};
use kv_local::lifecycle::started;
use kv_local::{admit, proxy};

use super::output::all_processes;
use crate::Failure;
use crate::restart::{Instance, Place};

impl Place for Layout {
    async fn observe(&self) -> Result<(KvCluster, BTreeMap<String, Instance>), Failure> {
        super::needs_up(self)?;
        let (mut cluster, _) =
            admit::load_cluster(self)?.ok_or_else(|| LayoutError::NoCluster(self.dir().to_owned()))?;
        cluster.status = self.load_status()?.map(|file| file.status);
        let base_port = self.load_settings()?.unwrap_or_default().base_port;
        let nodes = all_processes(self, &cluster, base_port).into_iter().filter(|row| row.pid.is_some());
        let name = proxy::name(cluster.metadata.name.as_deref().unwrap_or_default());
        let records = nodes
            .map(|row| (self.process(&row.node), row.node))
            .chain(proxy::recorded(self).map(|_| (self.proxy_process(), name)));
        let instances = records.filter_map(|(record, name)| {
            Some((name, Instance { started: started(&record)?, is_ready: true }))
        });
        let instances = instances.collect();
        Ok((cluster, instances))
    }

    async fn annotate(&self, name: &str, value: &str) -> Result<(), Failure> {
        Ok(admit::annotate(self, name, |_| Some(Some(value.to_owned())))?)
    }

    fn now(&self) -> Option<Timestamp> {
        Some(Timestamp::now())
    }
}
