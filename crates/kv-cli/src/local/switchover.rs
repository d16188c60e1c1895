//! `kv-operator local switchover`.

use std::process::ExitCode;

use kv_api::KvClusterStatus;
use kv_api::object::ObjectMeta;
use kv_local::admit;
use kv_local::layout::Layout;

use crate::Failure;
use crate::switchover::{Place, Switchover};

/// Asks the running `up` to switch over a shard. Fails if there is no eligible node, `up` is not running, or
/// the switchover times out.
pub(crate) async fn switchover(layout: &Layout, change: &Switchover) -> Result<ExitCode, Failure> {
    super::needs_up(layout)?;
    change.run(layout).await
}

impl Place for Layout {
    async fn observe(&self) -> Result<(ObjectMeta, KvClusterStatus), Failure> {
        let metadata = admit::load_cluster(self)?.map(|(cluster, _)| cluster.metadata).unwrap_or_default();
        Ok((metadata, self.load_status()?.map(|file| file.status).unwrap_or_default()))
    }

    async fn set_request(&self, shard: u16, node: Option<&str>) -> Result<(), Failure> {
        Ok(admit::request_switchover(self, shard, node)?)
    }
}
