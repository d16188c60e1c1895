//! Changes that can be made from the dashboard. The page first requests a preview, then submits the change
//! once the user confirms it.

use std::sync::Arc;

use jiff::Timestamp;
use kv_api::KvCluster;
use kv_api::annotations::switchover_request;
use kv_api::object::ObjectMeta;
use kv_archive::is_name;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{App, Backend, Seen};
use crate::backup::{Archive, unused_name};
use crate::client::SlotSizes;
use crate::{Failure, IS_HIBERNATED, slots};

const OVERTAKEN: &str = "the KvCluster has changed since this preview; close the preview and try again";

/// A change to a cluster. The preview fills in any missing names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase", deny_unknown_fields)]
pub(crate) enum Change {
    Scale { shards: Option<u16>, replicas: Option<u16> },
    PauseMoves { paused: bool },
    Switchover { shard: u16, to: Option<String> },
    CancelSwitchover { shard: u16 },
    Backup { name: Option<String> },
}

/// A change request from the page.
#[derive(Deserialize)]
pub(super) struct ChangeRequest {
    cluster: String,
    change: Change,
    /// The spec version on which the preview was based.
    version: Option<String>,
}

impl Change {
    /// Returns the KvCluster with this change applied to its spec.
    pub fn applied_to(&self, mut cluster: KvCluster) -> KvCluster {
        let spec = &mut cluster.spec;
        match self {
            Self::Scale { shards, replicas } => {
                spec.shards = shards.unwrap_or(spec.shards);
                spec.replicas_per_shard = replicas.unwrap_or(spec.replicas_per_shard);
            }
            Self::PauseMoves { paused } => spec.rebalance.paused = *paused,
            Self::Switchover { .. } | Self::CancelSwitchover { .. } | Self::Backup { .. } => {}
        }
        cluster
    }

    /// Fails if the spec, or the switchover request that this change would replace, differs between `before`
    /// and `now`.
    pub fn check_same(&self, before: &ObjectMeta, now: &ObjectMeta) -> Result<(), Failure> {
        let requested = |meta: &ObjectMeta| match self {
            Self::Switchover { shard, .. } | Self::CancelSwitchover { shard } => {
                switchover_request::pending(meta).remove(shard)
            }
            _ => None,
        };
        let is_same = before.uid == now.uid
            && before.generation == now.generation
            && requested(before) == requested(now);
        if is_same { Ok(()) } else { Err(OVERTAKEN.into()) }
    }

    /// Validates the change against the cluster, drops unchanged values, and resolves the switchover target.
    fn checked(self, cluster: &KvCluster) -> Result<Self, Failure> {
        if cluster.metadata.deletion_timestamp.is_some() {
            return Err("the cluster is being deleted".into());
        }
        match self {
            Self::Scale { shards, replicas } => {
                let shards = shards.filter(|shards| *shards != cluster.spec.shards);
                let replicas = replicas.filter(|replicas| *replicas != cluster.spec.replicas_per_shard);
                shards.or(replicas).ok_or("the spec already has these values")?;
                let change = Self::Scale { shards, replicas };
                change.applied_to(cluster.clone()).validate().map_err(|fields| kv_api::describe(&fields))?;
                Ok(change)
            }
            Self::Switchover { shard, to } => {
                let status = cluster.status.as_ref().ok_or("the cluster has no status yet")?;
                if status.is_hibernated() {
                    return Err(IS_HIBERNATED.into());
                }
                let node = switchover_request::successor(status, shard, to.as_deref())?;
                if switchover_request::leads(status, shard, &node) {
                    return Err(format!("{node} is already the master of shard {shard}").into());
                }
                Ok(Self::Switchover { shard, to: Some(node) })
            }
            Self::Backup { name: Some(name) } if !is_name(&name) => Err("invalid backup name".into()),
            other => Ok(other),
        }
    }
}

pub(super) fn find<B>(app: &App<B>, id: &str) -> Result<Arc<Seen>, Failure> {
    let board = app.board.borrow();
    if let Some(problem) = &board.problem {
        return Err(format!("the page is out of date: {problem}").into());
    }
    Ok(board.get(id).ok_or("the cluster no longer exists")?)
}

/// Returns the effect of a change and the equivalent command line, without applying the change.
pub(super) async fn preview<B: Backend>(app: &App<B>, request: ChangeRequest) -> Result<Value, Failure> {
    let seen = find(app, &request.cluster)?;
    let mut change = request.change.checked(&seen.cluster)?;
    let mut plan = None;
    match &mut change {
        Change::Scale { shards: Some(shards), .. } => {
            let sizes = SlotSizes::measure(&app.backend.reach(&seen)?, &app.who, &seen.cluster).await;
            plan = Some(slots::preview(&seen.cluster, *shards, sizes)?);
        }
        Change::Backup { name } => {
            let known = app.backend.archive(&seen).await?.report().await?.archive.unwrap_or_default();
            *name = Some(unused_name(&known.backups, Timestamp::now()));
        }
        _ => {}
    }
    // Users without permission to apply the change can still preview it.
    let refusal = match &change {
        Change::Backup { .. } => None,
        change => app.backend.check(&seen, change).await.err().map(|why| why.to_string()),
    };
    let command = app.backend.command(&seen, &change);
    Ok(
        json!({ "change": change, "version": seen.version(), "plan": plan, "command": command, "refusal": refusal }),
    )
}

/// Applies a change, unless the spec has been modified since the preview.
pub(super) async fn apply<B: Backend>(app: &App<B>, request: ChangeRequest) -> Result<Value, Failure> {
    let seen = find(app, &request.cluster)?;
    if request.version != Some(seen.version()) {
        return Err(OVERTAKEN.into());
    }
    match request.change.checked(&seen.cluster)? {
        Change::Backup { name } => {
            app.backend.archive(&seen).await?.request(&name.ok_or("the backup has no name")?).await?;
        }
        change => app.backend.apply(&seen, &change).await?,
    }
    Ok(json!({}))
}

#[cfg(test)]
mod tests {
    use super::super::board::tests::seen;
    use super::*;

    #[test]
    fn a_change_is_completed_or_refused_with_its_cause() {
        let mut cluster = seen(2).cluster;
        cluster.spec.config.clear();
        let checked = |change: Change| change.checked(&cluster).map_err(|why| why.to_string());
        let scale = |shards, replicas| Change::Scale { shards, replicas };
        assert_eq!(checked(scale(Some(3), Some(1))), Ok(scale(Some(3), None)));
        assert!(checked(scale(Some(2), None)).unwrap_err().contains("already"));
        assert!(checked(scale(Some(0), None)).unwrap_err().contains("spec.shards"));
        let switchover = |to: Option<&str>| Change::Switchover { shard: 1, to: to.map(str::to_owned) };
        assert_eq!(checked(switchover(None)), Ok(switchover(Some("a-1-1"))));
        assert!(checked(switchover(Some("a-1-0"))).is_err() && checked(switchover(Some("a-0-1"))).is_err());
        assert!(checked(Change::Backup { name: Some("../a".into()) }).is_err());
    }
}
