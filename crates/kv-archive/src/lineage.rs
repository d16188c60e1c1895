//! Chooses among the archives of clusters that had the same name.
//!
//! Each KvCluster writes its own archive, `NAME/UID`. A cluster that was restored or adopted records the archive that
//! it came from as its predecessor, so repeated losses form a chain whose newest member has the current data.

use serde::{Deserialize, Serialize};

/// How far the clocks of two archivers may differ, in milliseconds.
const CLOCK_SKEW_MS: u64 = 10_000;

/// How long the old backup pod of adopted nodes may continue to write their previous archive while it terminates.
const ADOPTION_OVERLAP_MS: u64 = 180_000;

/// What distinguishes clusters with the same name in one store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Owner {
    /// The namespace of the KvCluster.
    pub namespace: String,
    /// `spec.sites.self`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
}

/// Whose archive this is, and where its data came from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Identity {
    #[serde(flatten)]
    pub owner: Owner,
    /// The archive that the cluster was restored from, or that its adopted nodes had, as `NAME/UID`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<String>,
    /// Whether the cluster has adopted the nodes of its predecessor.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_adopted: bool,
}

/// The facts about an archive that a choice depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// `NAME/UID`.
    pub name: String,
    /// `None` if an earlier release wrote the archive, or if the record is damaged.
    pub identity: Option<Identity>,
    /// When archiving began, as Unix time in milliseconds.
    pub began_ms: u64,
    /// The time of the last recovery point, or `began_ms` if that is unknown.
    pub ended_ms: u64,
    /// Whether the first backup never completed. This is false for a damaged archive.
    pub is_incomplete: bool,
    /// The number of keys at the last recovery point, if known.
    pub keys: Option<u64>,
    /// Whether all backups and the last recovery point are known to have no keys.
    pub was_always_empty: bool,
}

/// Something that the user should know about a choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caveat<'a> {
    /// This archive continues the chosen one, and has newer data.
    Successor(&'a Summary),
    /// A cluster was restored from the chosen archive, but never completed a backup of its own.
    IncompleteSuccessor(&'a Summary),
    /// The chosen archive does not prove that it belongs to this cluster.
    UnknownOwner,
    /// This archive is newer than the chosen one, but has never had any keys.
    SkippedEmpty(&'a Summary),
    /// This archive of the same cluster is newer or much larger, and is not a predecessor of the chosen one.
    Unrelated(&'a Summary),
    /// Nothing was chosen, and this archive belongs to another namespace or site.
    Foreign(&'a Summary),
}

/// The archive to restore, if there is one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Choice<'a> {
    pub archive: Option<&'a Summary>,
    pub caveats: Vec<Caveat<'a>>,
}

/// Several archives could be the right one, so the user has to choose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ambiguous<'a>(pub Vec<&'a Summary>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ownership {
    Own,
    Unknown,
    Foreign,
}

impl Summary {
    fn predecessor(&self) -> Option<&str> {
        self.identity.as_ref()?.predecessor.as_deref()
    }

    /// Whether neither this archive nor any of its predecessors among `all` has ever had keys.
    #[must_use]
    pub fn is_blank(&self, all: &[Self]) -> bool {
        let first = lineage(all, self).take_while(|one| one.was_always_empty).last();
        first.is_some_and(|first| first.predecessor().is_none())
    }

    fn ownership(&self, owner: &Owner) -> Ownership {
        match self.identity.as_ref().map(|identity| &identity.owner) {
            None => Ownership::Unknown,
            Some(recorded) if recorded == owner => Ownership::Own,
            Some(recorded) if recorded.namespace != owner.namespace => Ownership::Foreign,
            Some(recorded) if recorded.site.is_some() && owner.site.is_some() => Ownership::Foreign,
            // `spec.sites` may have been added or removed after the record was written.
            Some(_) => Ownership::Unknown,
        }
    }

    /// Whether this cluster was still running after `other` had started.
    fn outlived_start_of(&self, other: &Self) -> bool {
        let is_adopted = other.identity.as_ref().is_some_and(|identity| identity.is_adopted);
        self.ended_ms
            > other.began_ms.saturating_add(if is_adopted { ADOPTION_OVERLAP_MS } else { CLOCK_SKEW_MS })
    }

    /// Whether this cluster replaced `other`. A copy of a cluster that kept running does not replace it.
    fn continues(&self, other: &Self) -> bool {
        self.predecessor() == Some(&other.name) && self.name != other.name && !other.outlived_start_of(self)
    }

    /// Whether this archive ended with more than twice as many keys as `keys`.
    fn is_much_larger_than(&self, keys: u64) -> bool {
        self.keys.is_some_and(|own| own > keys.saturating_mul(2))
    }
}

fn complete(all: &[Summary]) -> impl Iterator<Item = &Summary> {
    all.iter().filter(|one| !one.is_incomplete)
}

/// `archive` and the archives that its data came from, including those that kept growing afterwards.
fn lineage<'a>(all: &'a [Summary], archive: &'a Summary) -> impl Iterator<Item = &'a Summary> {
    let parent =
        move |child: &&'a Summary| all.iter().find(|parent| child.predecessor() == Some(&parent.name));
    std::iter::successors(Some(archive), parent).take(all.len() + 1)
}

/// The archives that `archive` continues, directly or indirectly.
fn ancestors<'a>(all: &'a [Summary], archive: &'a Summary) -> impl Iterator<Item = &'a Summary> {
    let parent = move |child: &&'a Summary| all.iter().find(|parent| child.continues(parent));
    // The limit ends a cycle, which only edited records can form.
    std::iter::successors(Some(archive), parent).skip(1).take(all.len())
}

/// The candidates that no other candidate continues, ordered by when they began.
fn heads<'a>(all: &'a [Summary], candidates: impl Iterator<Item = &'a Summary>) -> Vec<&'a Summary> {
    let candidates: Vec<_> = candidates.collect();
    let mut heads = candidates.clone();
    for ancestor in candidates.iter().flat_map(|one| ancestors(all, one)) {
        heads.retain(|head| head.name != ancestor.name);
    }
    let mut heads = if heads.is_empty() { candidates } else { heads };
    heads.sort_by_key(|head| head.began_ms);
    heads
}

/// Resolves a cluster name to the newest member of the one chain that has an archive for which `fits` is true.
///
/// # Errors
/// Fails if there are several chains, or if the chain has such archives of several owners. A copy in another namespace
/// looks like a successor while the original has no newer recovery point.
pub fn resolve(all: &[Summary], fits: impl Fn(&Summary) -> bool) -> Result<Option<&Summary>, Ambiguous<'_>> {
    match heads(all, complete(all).filter(|one| fits(one))) {
        heads if heads.len() > 1 => Err(Ambiguous(heads)),
        heads => {
            let Some(&head) = heads.first() else { return Ok(None) };
            let is_foreign = |one: &&Summary| {
                head.identity.as_ref().is_some_and(|own| one.ownership(&own.owner) == Ownership::Foreign)
            };
            match ancestors(all, head).filter(|one| fits(one)).find(is_foreign) {
                Some(original) => Err(Ambiguous(vec![original, head])),
                None => Ok(Some(head)),
            }
        }
    }
}

/// Names the newest archive that continues `archive`, if there is one.
#[must_use]
pub fn successor<'a>(all: &'a [Summary], archive: &Summary) -> Option<Caveat<'a>> {
    let later = all.iter().filter(|one| ancestors(all, one).any(|ancestor| ancestor.name == archive.name));
    let newest = later.max_by_key(|one| (!one.is_incomplete, one.began_ms))?;
    Some(if newest.is_incomplete { Caveat::IncompleteSuccessor(newest) } else { Caveat::Successor(newest) })
}

/// Chooses the newest archive of the cluster that `owner` identifies. If `root` names an archive, only those that
/// descend from it are considered.
///
/// # Errors
/// Fails if two of the cluster's archives were written at the same time, or if an archive whose owner is unknown
/// might be the newest. Also fails if a newer archive might descend from `root` through a deleted one, or descends
/// from an earlier state of it.
pub fn own_newest<'a>(
    all: &'a [Summary],
    owner: &Owner,
    root: Option<&str>,
) -> Result<Choice<'a>, Ambiguous<'a>> {
    let with = |ownership| complete(all).filter(move |one| one.ownership(owner) == ownership);
    let is_wanted = |one: &&'a Summary| root.is_none_or(|root| descends(all, one, owner, root));
    let considered = heads(all, with(Ownership::Own).chain(with(Ownership::Unknown)).filter(is_wanted));
    // A cluster that was recreated empty by accident must not hide the archive that has the data.
    let has_data = considered.iter().any(|one| !one.is_blank(all));
    let (blank, candidates): (Vec<_>, Vec<_>) =
        considered.into_iter().partition(|one| has_data && one.is_blank(all));
    let others = heads(all, with(Ownership::Own).chain(with(Ownership::Unknown)));
    if let Some(root) = root {
        let chosen = candidates.last().copied().or(all.iter().find(|one| one.name == root));
        let is_newer = |one: &&Summary| chosen.is_none_or(|chosen| one.began_ms > chosen.began_ms);
        let may_descend = |one: &&'a Summary| {
            lacks_ancestor(all, one) || lineage(all, one).any(|link| link.predecessor() == Some(root))
        };
        let mut orphans = others.iter().copied().filter(is_newer).filter(may_descend);
        if let Some(orphan) = orphans.next_back() {
            return Err(Ambiguous(chosen.into_iter().chain([orphan]).collect()));
        }
    }
    let Some((&newest, older)) = candidates.split_last() else {
        let foreign = with(Ownership::Foreign).max_by_key(|one| one.ended_ms).filter(|_| root.is_none());
        return Ok(Choice { archive: None, caveats: Vec::from_iter(foreign.map(Caveat::Foreign)) });
    };
    let is_own = |one: &Summary| one.ownership(owner) == Ownership::Own;
    if older.iter().any(|one| !is_own(newest) || (is_own(one) && one.outlived_start_of(newest))) {
        return Err(Ambiguous(candidates));
    }
    let mut caveats = Vec::from_iter((!is_own(newest)).then_some(Caveat::UnknownOwner));
    caveats.extend(successor(all, newest));
    let skipped = blank.into_iter().rfind(|one| one.began_ms > newest.began_ms);
    caveats.extend(skipped.map(Caveat::SkippedEmpty));
    let is_notable = |one: &&Summary| {
        (one.began_ms > newest.began_ms && !one.is_blank(all))
            || newest.keys.is_some_and(|keys| one.is_much_larger_than(keys))
    };
    caveats.extend(others.into_iter().rfind(is_notable).map(Caveat::Unrelated));
    Ok(Choice { archive: Some(newest), caveats })
}

/// Whether an earlier archive of the same cluster has been deleted from the chain, which hides where the data came from.
fn lacks_ancestor(all: &[Summary], archive: &Summary) -> bool {
    let oldest = ancestors(all, archive).last().unwrap_or(archive);
    oldest.predecessor().is_some_and(|name| {
        name.split('/').next() == archive.name.split('/').next() && all.iter().all(|one| one.name != name)
    })
}

/// Whether the data of `archive` came from the archive named `root`, which may have been deleted since.
fn descends(all: &[Summary], archive: &Summary, owner: &Owner, root: &str) -> bool {
    // Another cluster's archive may keep growing after it has been copied.
    let own_root = all.iter().find(|one| one.name == root && one.ownership(owner) == Ownership::Own);
    std::iter::once(archive).chain(ancestors(all, archive)).any(|one| match own_root {
        Some(root) => one.continues(root),
        None => one.predecessor() == Some(root),
    })
}

/// Returns the archive whose data the cluster of the archive `own` probably should have started with: `own` has no
/// predecessor, and its first backup has only `keys` keys. Archives of other owners count if `includes_foreign` is
/// true.
#[must_use]
pub fn overlooked<'a>(
    all: &'a [Summary],
    own: &Summary,
    keys: u64,
    includes_foreign: bool,
) -> Option<&'a Summary> {
    let owner = &own.identity.as_ref().filter(|identity| identity.predecessor.is_none())?.owner;
    let is_foreign = |one: &Summary| one.ownership(owner) == Ownership::Foreign;
    let earlier = complete(all).filter(|one| one.name != own.name && one.began_ms <= own.began_ms);
    heads(all, earlier.filter(|one| includes_foreign || !is_foreign(one)))
        .into_iter()
        .filter(|one| one.keys.map_or(keys == 0, |_| one.is_much_larger_than(keys)))
        .max_by_key(|one| (!is_foreign(one), one.began_ms))
}

/// The archives that the nodes of an adopted cluster may have had before the archive `own`, ordered by when they ended.
/// `root` is named after the nodes' UID. Each adoption since then has added an archive.
#[must_use]
pub fn before_adoption<'a>(all: &'a [Summary], own: &str, owner: &Owner, root: &str) -> Vec<&'a Summary> {
    let is_related = |one: &&'a Summary| {
        one.name == root || lineage(all, one).any(|link| link.predecessor() == Some(root))
    };
    let others = complete(all).filter(|one| one.name != own && one.ownership(owner) != Ownership::Foreign);
    let mut earlier: Vec<_> = others.filter(is_related).collect();
    earlier.sort_by_key(|one| one.ended_ms);
    earlier
}

#[cfg(test)]
mod tests;
