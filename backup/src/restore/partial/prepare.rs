//! Reads the selected data from the archive into the scratch directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use kv_archive::{PartialActivity, PartialMethod, PartialOrder, PartialPreview, Progress};
use kv_protocol::backup::catalog::Moment;
use kv_types::slot::SlotSet;
use ring::digest::{SHA256, digest};
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::masters::{RETRY, owners};
use super::spool::Spool;
use super::{Failure, PREVIEW_TIMEOUT, Result, Task, percent, recovery_point};
use crate::budget::Budget;
use crate::error::Error;
use crate::restore::files::{Files, Layout};
use crate::restore::footprint::Footprint;
use crate::restore::scratch::{Quota, Scratch};
use crate::restore::source::{Content, Source};

pub(super) struct Prepared {
    /// The ID of the restore.
    pub id: String,
    /// The preview, without the figures that depend on the cluster's current keys.
    pub preview: PartialPreview,
    pub data: Data,
    _dir: TempDir,
}

pub(super) enum Data {
    /// A shard's index and RDB file.
    Shard(u16, PathBuf),
    Keys(Spool, Vec<Part>),
}

/// The selected keys that belonged to one shard when they were read.
pub(super) struct Part {
    pub shard: u16,
    pub slots: SlotSet,
    pub footprint: Footprint,
}

impl Prepared {
    pub(super) async fn read(task: &Task<'_>) -> Result<Self> {
        let parent = &task.state.settings.scratch;
        let dir = tempfile::tempdir_in(parent).map_err(Error::file(parent))?;
        let path = dir.path().to_owned();
        let quota = Quota::new(&path);
        tokio::select! {
            prepared = Self::read_into(task, dir) => prepared,
            error = quota.exceeded() => Err(Failure::Refused(error.to_string())),
        }
    }

    async fn read_into(task: &Task<'_>, dir: TempDir) -> Result<Self> {
        let scope = &task.order.scope;
        let path = |shard: u16| dir.path().join(format!("shard-{shard}.rdb"));
        let owners = match scope.method.loading_shard() {
            Some(shard) => vec![(shard, scope.slots.clone())],
            None => await_owners(task).await?,
        };
        let layout = Layout {
            shares: owners.iter().map(|(shard, slots)| (path(*shard), slots.clone())).collect(),
            groups: scope.groups.clone(),
            patterns: Vec::from_iter(scope.pattern.clone()),
            ..Layout::default()
        };
        let id = task.order.id.clone();
        if let PartialMethod::LoadNothing { shard } = scope.method {
            Files::create(layout, &Moment::default())?.finish()?;
            let (preview, data) = (PartialPreview::default(), Data::Shard(shard, path(shard)));
            return Ok(Self { id, preview, data, _dir: dir });
        }

        let (found, scratch) =
            (recovery_point::find(task).await?, Scratch::new(dir.path(), Budget::of_container()));
        let notify = |now: Progress| {
            task.show(PartialActivity::Reading(percent(now.done_bytes, now.total_bytes)));
        };
        let written = crate::restore::write(&found, layout, &scratch, notify).await?;
        let mut preview = PartialPreview {
            origin: found.origin(),
            keys: written.keys(),
            bytes: written.shares.iter().map(|share| share.footprint.total).sum(),
            expired: written.shares.iter().map(|share| share.expired).sum(),
            warnings: found.warnings.iter().chain(&written.warnings).cloned().collect(),
            ..PartialPreview::default()
        };
        let data = match scope.method.loading_shard() {
            Some(shard) => Data::Shard(shard, path(shard)),
            None => {
                let files: Vec<_> = owners.iter().map(|(shard, _)| path(*shard)).collect();
                let (owner, groups) = (Arc::new(()), scope.groups.clone());
                let scratch = scratch.owned_by(&owner);
                let spool = spawn_blocking(move || Spool::new(&files, &groups, &scratch));
                let spool = spool.await.map_err(Error::from)??;
                (preview.keys, preview.expired) = (spool.len(), 0);
                let parts = owners.into_iter().zip(written.shares);
                let parts =
                    parts.map(|((shard, slots), share)| Part { shard, slots, footprint: share.footprint });
                Data::Keys(spool, parts.collect())
            }
        };
        Ok(Self { id, preview, data, _dir: dir })
    }

    /// The replication source for a shard's file. Its replication ID survives a restart of `kv-backup`, so that a
    /// master that has the data does not load it again.
    pub(super) fn source(&self, order: &PartialOrder, shard: u16, path: &Path) -> Source {
        let content = serde_json::json!([self.id, self.preview.origin, order.scope]).to_string();
        let hash = digest(&SHA256, content.as_bytes());
        let mut replids = vec![String::new(); shard.into()];
        replids.push(hash.as_ref().iter().take(20).map(|byte| format!("{byte:02x}")).collect());
        Source { password: order.password.clone(), replids, content: Content::File(path.to_owned()) }
    }
}

/// Waits briefly until the cluster map has an owner for every selected slot.
async fn await_owners(task: &Task<'_>) -> crate::error::Result<Vec<(u16, SlotSet)>> {
    let began = Instant::now();
    loop {
        match owners(task.nodes, &task.order.scope.slots) {
            Err(_) if began.elapsed() < PREVIEW_TIMEOUT => sleep(RETRY).await,
            outcome => return outcome,
        }
    }
}
