//! The `kv-backup` of a local cluster, for `backup` and `backups`.

use std::time::Duration;

use jiff::Timestamp;
use kv_api::{Backup, Stream};
use kv_archive::{Report, Request};
use kv_engine::client::NodeClient;
use kv_engine::dialer::Dialer;
use kv_engine::quote::{quoted, quoted_path};
use kv_engine::{backup_client, hindrance, moment};
use kv_local::layout::{Layout, LayoutError};
use kv_local::{admit, backup, tls};
use tokio::time::{sleep, timeout};

use super::Failure;
use crate::backup::{Archive, check_archived};

/// How long shutdown waits for the last writes to be archived.
const LAST_WRITES: Duration = Duration::from_secs(5);

/// A connection to a local cluster's `kv-backup`.
pub(super) struct LocalArchive {
    layout: Layout,
    client: NodeClient,
    stream: Stream,
}

impl LocalArchive {
    /// Fails if backups are not enabled, or if neither `up` nor `kv-backup` is running.
    pub(super) fn of(layout: &Layout) -> Result<Self, Failure> {
        let (cluster, _) =
            admit::load_cluster(layout)?.ok_or_else(|| LayoutError::NoCluster(layout.dir().to_owned()))?;
        check_archived(&cluster)?;
        let (url, stream) = cluster
            .spec
            .backup
            .clone()
            .map(|Backup { store, stream, .. }| (store.url, stream))
            .unwrap_or_default();
        if layout.lock_holder().is_none() && backup::running(layout).is_none() {
            let (dir, url) = (quoted_path(layout.dir()), quoted(&url));
            let remedy = format!(
                "start it with `kv-operator local up --dir {dir}`, or read the store {url} with `kv-backup list`"
            );
            return Err(format!("the cluster is not running: {remedy}").into());
        }
        let address = backup::address(layout.load_settings()?.unwrap_or_default().base_port);
        let password = layout.load_control_password()?.unwrap_or_default();
        let dialer =
            Dialer::of(tls::state(layout, cluster.metadata.name.as_deref().unwrap_or_default())?.as_ref());
        Ok(Self { layout: layout.clone(), client: backup_client(address, password, dialer), stream })
    }

    /// Waits briefly for all writes so far to be archived. Returns early if archiving is not possible.
    pub(super) async fn catch_up(&self) {
        let now = Timestamp::now();
        let lags = |report: Report| {
            let span = report.archive.as_ref().and_then(|contents| contents.span);
            hindrance(&report).is_none() && span.is_some_and(|(_, until)| moment(until) < now)
        };
        let wait = async {
            while self.stream == Stream::Continuous && self.report().await.is_ok_and(lags) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        _ = timeout(LAST_WRITES, wait).await;
    }
}

impl Archive for LocalArchive {
    async fn report(&self) -> Result<Report, Failure> {
        self.client.order_backups(None).await.map_err(|error| {
            // The status explains why kv-backup is failing to start.
            let conditions = self.layout.load_status().ok().flatten().map(|file| file.status.conditions);
            let cause =
                conditions.into_iter().flatten().find(|one| one.reason == kv_engine::BACKUP_NOT_RUNNING);
            cause.map_or_else(|| error.to_string(), |cause| cause.message).into()
        })
    }

    async fn send(&self, request: &Request) -> Result<(), Failure> {
        Ok(self.client.request_of_backup(request).await?)
    }

    async fn request(&self, name: &str) -> Result<(), Failure> {
        super::needs_up(&self.layout)?;
        Ok(backup::request(&self.layout, name)?)
    }

    async fn withdraw(&self, name: &str) -> Result<(), Failure> {
        Ok(backup::withdraw(&self.layout, name)?)
    }
}
