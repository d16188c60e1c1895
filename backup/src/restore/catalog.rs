//! Reads the facts about all archives of one cluster name, and describes those archives in messages.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use kv_archive::{Ambiguous, Caveat, Identity, Owner, Summary, is_name, overlooked, own_newest};
use kv_protocol::backup::catalog::Manifest;

use super::find::{Found, Target, contents, in_archive, some};
use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::identity;
use crate::store::Store;
use crate::time::shown;

/// Number of archives to read concurrently.
const READERS: usize = 4;

/// The archives of the clusters that had one name.
pub(crate) struct Catalog {
    store: Arc<Store>,
    /// Ordered by when the archives began.
    pub summaries: Vec<Summary>,
    /// The readable manifests of each archive.
    backups: Vec<Vec<Manifest>>,
}

impl Catalog {
    /// Reads the archives under `NAME` or `NAME/UID`. Fails if the store does, but not because of damage.
    pub(crate) async fn read(store: &Arc<Store>, cluster: &str) -> Result<Self> {
        if cluster.split('/').count() > 2 || !cluster.split('/').all(is_name) {
            return Err(Error::Settings(format!(
                "{cluster:?} is not a valid cluster name; expected NAME or NAME/UID"
            )));
        }
        let names: Vec<_> = match cluster.contains('/') {
            true => vec![cluster.to_owned()],
            false => store.list(cluster).await?.0.iter().map(|uid| format!("{cluster}/{uid}")).collect(),
        };
        let archives: Vec<_> =
            names.into_iter().map(|cluster| Archive { store: Arc::clone(store), cluster }).collect();
        let mut all: Vec<_> = stream::iter(archives).map(summarize).buffered(READERS).try_collect().await?;
        all.sort_by_key(|(summary, _)| summary.began_ms);
        let (summaries, backups) = all.into_iter().unzip();
        Ok(Self { store: Arc::clone(store), summaries, backups })
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Summary> {
        self.summaries.iter().find(|one| one.name == name)
    }

    /// The readable manifests of an archive, oldest first.
    pub(crate) fn backups(&self, archive: &Summary) -> &[Manifest] {
        let mut all = self.summaries.iter().zip(&self.backups);
        all.find(|(one, _)| one.name == archive.name).map_or(&[], |(_, backups)| backups)
    }

    /// Returns an archive and its readable manifests. A restore needs a manifest only to look up a backup's name.
    pub(crate) fn open(&self, summary: &Summary) -> (Archive, Vec<Manifest>) {
        let archive = Archive { store: Arc::clone(&self.store), cluster: summary.name.clone() };
        (archive, self.backups(summary).to_vec())
    }

    /// Finds the recovery point for `target` in one archive, and adds the caveats to its warnings.
    pub(super) async fn find(
        &self,
        summary: &Summary,
        target: &Target,
        caveats: Vec<Caveat<'_>>,
    ) -> Result<Found> {
        let (archive, backups) = self.open(summary);
        let mut found = in_archive(archive, backups, target).await?;
        found.warnings.extend(caveats.into_iter().map(warning));
        Ok(found)
    }

    /// Describes the archive with keys that the cluster of the archive `own` could restore instead of starting empty.
    /// Returns `None` once that cluster has a backup of its own.
    pub(crate) fn restorable(&self, own: &str, owner: &Owner) -> Option<String> {
        if self.get(own).is_some_and(|own| !own.is_incomplete) {
            return None;
        }
        let candidates = match own_newest(&self.summaries, owner, None) {
            Ok(choice) => Vec::from_iter(choice.archive),
            Err(Ambiguous(archives)) => archives,
        };
        candidates.into_iter().rfind(|archive| archive.keys != Some(0)).map(describe)
    }

    /// The warning for a cluster whose first backup has only `keys` keys, although an earlier archive has data.
    pub(crate) fn overlooked(&self, own: &str, keys: u64, includes_foreign: bool) -> Option<String> {
        let earlier = overlooked(&self.summaries, self.get(own)?, keys, includes_foreign)?;
        Some(format!(
            "this cluster started without the data of the earlier archive {}; {}",
            describe(earlier),
            remedy(earlier)
        ))
    }
}

async fn summarize(archive: Archive) -> Result<(Summary, Vec<Manifest>)> {
    let record = identity::read(&archive).await?;
    let (backups, unreadable) = archive.manifests().await?;
    let last = unless_damaged(last_recovery_point(&archive).await)?;
    let span = unless_damaged(contents(&archive, backups.clone()).await)?.and_then(|all| all.span);
    // The archiver stores its first recovery point before its first manifest.
    let is_incomplete = backups.is_empty() && unreadable.is_none() && matches!(last, Some(None));
    let last = last.flatten().map(|found| found.moment);
    let keys =
        last.as_ref().map(|moment| moment.cuts.iter().map(|cut| cut.keys).fold(0, u64::saturating_add));
    let (created_ms, last_ms) =
        (record.as_ref().map(|record| record.created_ms), last.map(|moment| moment.time_ms));
    let began_ms = match [created_ms, span.map(|(from, _)| from), last_ms].into_iter().flatten().min() {
        Some(time) => time,
        None => last_written_ms(&archive).await?,
    };
    let summary = Summary {
        identity: record.map(|record| record.identity),
        began_ms,
        ended_ms: span.map(|(_, until)| until).or(last_ms).unwrap_or(began_ms),
        is_incomplete,
        keys,
        was_always_empty: keys == Some(0) && backups.iter().all(|backup| backup.keys == 0),
        name: archive.cluster,
    };
    Ok((summary, backups))
}

/// Returns `None` if the archive has never had a recovery point.
async fn last_recovery_point(archive: &Archive) -> Result<Option<Found>> {
    let Some(number) = archive.last_segment().await? else { return Ok(None) };
    let Some(latest) = archive.index(number).await?.latest else { return Ok(None) };
    Found::at(archive.clone(), latest.segment, latest.time_ms).await.map(Some)
}

/// Dates an archive of which nothing is readable.
async fn last_written_ms(archive: &Archive) -> Result<u64> {
    let objects = archive.store.list_all(&archive.cluster, None).await?;
    Ok(objects.iter().map(|object| object.written_ms).max().unwrap_or(0))
}

fn unless_damaged<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if error.is_damage() => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Formats an identity, such as `namespace prod, site eu, restored from shop/1`.
pub(crate) fn describe_identity(Identity { owner, predecessor, .. }: &Identity) -> String {
    let site = owner.site.as_ref().map(|site| format!(", site {site}"));
    let origin = predecessor.as_ref().map(|name| format!(", restored from {name}"));
    format!("namespace {}{}{}", owner.namespace, site.unwrap_or_default(), origin.unwrap_or_default())
}

fn describe(archive: &Summary) -> String {
    let identity = archive.identity.as_ref().map(|identity| describe_identity(identity) + ", ");
    let keys = archive.keys.map(|keys| format!("{keys} keys, "));
    let (from, until) = (shown(archive.began_ms), shown(archive.ended_ms));
    format!(
        "{} ({}{}{from} to {until})",
        archive.name,
        identity.unwrap_or_default(),
        keys.unwrap_or_default()
    )
}

/// Describes the newest few archives.
pub(super) fn listed<'a>(archives: impl DoubleEndedIterator<Item = &'a Summary>) -> String {
    some(&archives.rev().map(describe).collect::<Vec<_>>())
}

pub(super) fn ambiguous(Ambiguous(archives): Ambiguous<'_>) -> Error {
    Error::NotRestorable(format!(
        "several clusters have this name; specify one as NAME/UID: {}",
        listed(archives.into_iter())
    ))
}

fn remedy(archive: &Summary) -> String {
    format!(
        "to restore that archive, delete the KvCluster and its volumes, and create it again with spec.restore: \
         {{policy: IfArchiveExists, cluster: {}}}",
        archive.name
    )
}

pub(super) fn warning(caveat: Caveat<'_>) -> String {
    match caveat {
        Caveat::Successor(later) => {
            format!("this archive has a successor with newer data: {}", describe(later))
        }
        Caveat::IncompleteSuccessor(later) => format!(
            "{} was restored from this archive but never completed a backup, so any writes that it accepted are \
             missing",
            later.name
        ),
        Caveat::UnknownOwner => {
            "the archive does not record this cluster's namespace and site, and was chosen \
             because no other archive can belong to this cluster"
                .to_owned()
        }
        Caveat::SkippedEmpty(later) => {
            format!("the newer archive {} was skipped because it is empty", later.name)
        }
        Caveat::Unrelated(other) => {
            format!(
                "the restored data does not descend from the archive {}; {}",
                describe(other),
                remedy(other)
            )
        }
        Caveat::Foreign(other) => format!(
            "the archive {} was not restored because it belongs to another namespace or site; {}",
            describe(other),
            remedy(other)
        ),
    }
}
