//! Finds the archive that a restore names. [`kv_archive::resolve`] and [`kv_archive::own_newest`] make the choice.

use std::sync::Arc;

use kv_archive::{Ambiguous, Caveat, Choice, Owner, Summary, own_newest, resolve, successor};

use super::catalog::{Catalog, ambiguous, listed, warning};
use super::find::{Found, Target, some};
use crate::error::{Error, Result};
use crate::store::Store;
use crate::time::now_ms;

/// An archive whose last recovery point is more recent than this may still receive writes. The archiver of an idle
/// cluster stores one every 5 seconds.
const QUIET_MS: u64 = 8000;

/// Finds the recovery point for `target` in the archive of cluster `NAME` or `NAME/UID`.
pub(crate) async fn find(store: &Arc<Store>, cluster: &str, target: &Target) -> Result<Found> {
    if let Some(found) = find_if_exists(store, cluster, target).await? {
        return Ok(found);
    }
    let (others, _) = store.list("").await?;
    let others = match others.is_empty() {
        true => "the store is empty".to_owned(),
        false => format!("the store contains {}", some(&others)),
    };
    Err(Error::NotRestorable(format!("{} has no backup of the cluster {cluster}; {others}", store.url(""))))
}

async fn find_if_exists(store: &Arc<Store>, cluster: &str, target: &Target) -> Result<Option<Found>> {
    // The other archives of a `NAME/UID` are only needed for a warning.
    let siblings = match cluster.split_once('/') {
        Some((name, _)) => Catalog::read(store, name).await.ok().filter(|all| all.get(cluster).is_some()),
        None => None,
    };
    let catalog = match siblings {
        Some(catalog) => catalog,
        None => Catalog::read(store, cluster).await?,
    };
    let is_named = |one: &Summary| !one.is_incomplete && (!cluster.contains('/') || one.name == cluster);
    let named: Vec<_> = catalog.summaries.iter().filter(|one| is_named(one)).collect();
    let has_target = |one: &Summary| match target {
        Target::Latest => true,
        Target::Backup(name) => catalog.backups(one).iter().any(|backup| backup.name == *name),
        Target::Time(time) => (one.began_ms..=one.ended_ms).contains(time),
    };
    let archive = match named.as_slice() {
        [] => return Ok(None),
        [only] => *only,
        _ => resolve(&catalog.summaries, has_target).map_err(ambiguous)?.ok_or_else(|| {
            let all = listed(named.iter().copied());
            Error::NotRestorable(format!("none of these clusters has that backup or recovery point: {all}"))
        })?,
    };
    catalog.find(archive, target, Vec::from_iter(successor(&catalog.summaries, archive))).await.map(Some)
}

/// A restore with the policy `IfArchiveExists`.
pub(crate) struct Optional<'a> {
    /// The store that the cluster writes its own archives to, and the cluster's name.
    pub own: (&'a Arc<Store>, &'a str),
    pub owner: &'a Owner,
    /// The store and the cluster in `spec.restore`.
    pub named: (&'a Arc<Store>, &'a str),
}

/// The result of an [`Optional`] lookup.
pub(crate) enum Outcome {
    Found(Box<Found>),
    /// The stores have answered that there is no archive. Contains warnings.
    NoArchive(Vec<String>),
}

impl Optional<'_> {
    /// Finds the latest recovery point of the cluster. Its own archives come first, because they continue whatever
    /// `spec.restore` names.
    pub(crate) async fn find(&self) -> Result<Outcome> {
        let Self { own: (own_store, name), owner, named: (store, cluster) } = *self;
        let root = Some(cluster).filter(|cluster| cluster.contains('/'));
        let mut stores = vec![own_store];
        stores.extend(Some(store).filter(|store| cluster == name && !Arc::ptr_eq(store, own_store)));
        let (mut warnings, mut blank) = (Vec::new(), None);
        for store in stores {
            let catalog = Catalog::read(store, name).await?;
            match own_newest(&catalog.summaries, owner, root).map_err(|all| undecided(all, root))? {
                Choice { archive: Some(archive), caveats } => {
                    if archive.ended_ms.abs_diff(now_ms()) < QUIET_MS {
                        return Err(Error::NotRestorable(format!(
                            "{} is still being written; the restore starts when the previous cluster has stopped",
                            archive.name
                        )));
                    }
                    let found = catalog.find(archive, &Target::Latest, caveats).await?;
                    if !archive.is_blank(&catalog.summaries) {
                        return Ok(Outcome::Found(Box::new(found)));
                    }
                    // A cluster that started empty by accident must not hide what `spec.restore` names.
                    blank = blank.or(Some((found, warning(Caveat::SkippedEmpty(archive)))));
                }
                Choice { archive: None, caveats } => warnings.extend(caveats.into_iter().map(warning)),
            }
        }
        let found = match root {
            // A mistyped UID must not result in an empty cluster.
            Some(root) => Some(find(store, root, &Target::Latest).await?),
            None if cluster == name => None,
            None => find_if_exists(store, cluster, &Target::Latest).await?,
        };
        Ok(match (found, blank) {
            (Some(mut found), blank) => {
                found.warnings.extend(blank.map(|(_, skipped)| skipped));
                Outcome::Found(Box::new(found))
            }
            (None, Some((blank, _))) => Outcome::Found(Box::new(blank)),
            (None, None) => Outcome::NoArchive(warnings),
        })
    }
}

/// The error for archives that the policy cannot choose between. `root` is the archive that the spec names.
fn undecided(archives: Ambiguous<'_>, root: Option<&str>) -> Error {
    let Some(root) = root else { return ambiguous(archives) };
    Error::NotRestorable(format!(
        "cannot tell which archive continues {root}; name the newest one in spec.restore.cluster, or remove the \
         policy to restore exactly the named one: {}",
        listed(archives.0.into_iter())
    ))
}
