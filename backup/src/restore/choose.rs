//! Chooses among the archives of clusters that had the same name.

use std::sync::Arc;

use kv_archive::{Contents, is_name};
use kv_core::backup::catalog::Manifest;

use super::find::{Found, Target, contents, in_archive, some};
use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::store::Store;
use crate::time::shown;

/// Returns each archive under `NAME` or `NAME/UID` that has backups, along with its manifests.
pub(crate) async fn archives(store: &Arc<Store>, cluster: &str) -> Result<Vec<(Archive, Vec<Manifest>)>> {
    if cluster.split('/').count() > 2 || !cluster.split('/').all(is_name) {
        return Err(Error::Settings(format!(
            "{cluster:?} is not a valid cluster name; expected NAME or NAME/UID"
        )));
    }
    let names = match cluster.contains('/') {
        true => vec![cluster.to_owned()],
        false => store.list(cluster).await?.0.iter().map(|uid| format!("{cluster}/{uid}")).collect(),
    };
    let mut all = Vec::new();
    for cluster in names {
        let archive = Archive { store: Arc::clone(store), cluster };
        match archive.manifests().await? {
            (backups, Some(error)) if backups.is_empty() => return Err(error),
            (backups, _) if backups.is_empty() => {}
            (backups, _) => all.push((archive, backups)),
        }
    }
    Ok(all)
}

/// Finds the recovery point for `target` in the archive of cluster `NAME` or `NAME/UID`.
pub(crate) async fn find(store: &Arc<Store>, cluster: &str, target: &Target) -> Result<Found> {
    let mut all = archives(store, cluster).await?;
    if all.len() > 1 {
        all = choose(all, target).await?;
    }
    let Some((archive, backups)) = all.pop() else {
        let (others, _) = store.list("").await?;
        let others = if others.is_empty() {
            "the store is empty".to_owned()
        } else {
            format!("the store contains {}", some(&others))
        };
        return Err(Error::NotRestorable(format!(
            "{} has no backup of the cluster {cluster}; {others}",
            store.url("")
        )));
    };
    in_archive(archive, backups, target).await
}

/// Picks the one archive that matches `target` among clusters with the same name. Ambiguity is an error,
/// because a guess could restore data from another namespace or from an empty, recreated cluster.
async fn choose(
    all: Vec<(Archive, Vec<Manifest>)>,
    target: &Target,
) -> Result<Vec<(Archive, Vec<Manifest>)>> {
    let mut spans = Vec::new();
    for (archive, backups) in all {
        let Contents { backups, span, .. } = contents(&archive, backups).await?;
        spans.push((span.unwrap_or_default(), archive, backups));
    }
    let line = |((from, until), archive, _): &((u64, u64), Archive, _)| {
        format!("{} ({} to {})", archive.cluster, shown(*from), shown(*until))
    };
    let listed = some(&spans.iter().map(line).collect::<Vec<_>>());
    spans.retain(|((from, until), _, backups)| match target {
        Target::Latest => true,
        Target::Backup(name) => backups.iter().any(|backup| backup.name == *name),
        Target::Time(time) => (from..=until).contains(&time),
    });
    match spans.len() {
        1 => Ok(spans.into_iter().map(|(_, archive, backups)| (archive, backups)).collect()),
        0 => Err(Error::NotRestorable(format!(
            "none of these clusters has that backup or recovery point: {listed}"
        ))),
        _ => Err(Error::NotRestorable(format!(
            "several clusters have this name; specify one as NAME/UID: {listed}"
        ))),
    }
}
