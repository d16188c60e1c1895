//! Sends requests to the running `up` by annotating the stored KvCluster.

use kv_api::KvCluster;
use kv_local::admit;
use kv_local::layout::{Layout, LayoutError};

use crate::Failure;
use crate::annotated::Annotated;

impl Annotated for Layout {
    async fn read(&self) -> Result<KvCluster, Failure> {
        let (mut cluster, _) =
            admit::load_cluster(self)?.ok_or_else(|| LayoutError::NoCluster(self.dir().to_owned()))?;
        super::needs_up(self)?;
        cluster.status = self.load_status()?.map(|file| file.status);
        Ok(cluster)
    }

    async fn annotate(&self, name: &str, value: Option<&str>) -> Result<(), Failure> {
        Ok(admit::annotate(self, name, |_| Some(value.map(str::to_owned)))?)
    }
}
