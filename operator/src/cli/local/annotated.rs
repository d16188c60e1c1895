//! Sends requests to the running `up` by annotating the stored KvCluster.

use crate::api::KvCluster;
use crate::cli::Failure;
use crate::cli::annotated::Annotated;
use crate::provider::local::admit;
use crate::provider::local::layout::{Layout, LayoutError};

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
