//! Decides the next stage changes that a site's replicator requests from the local masters, based on the state
//! reported by the masters of both sites.
//!
//! A switchover has three steps. Each waits until the previous one is confirmed in all shards:
//!
//! 1. The primary is demoted, once both specs name the standby as primary and the standby is in sync.
//! 2. The standby starts the next epoch, once it has applied all streams up to the demotion.
//! 3. The old primary starts replicating from the point where the new primary's writes begin.
//!
//! A step is committed as soon as one shard has taken it. The other shards then follow, even if the specs
//! change in the meantime.

use std::collections::BTreeMap;

use kv_types::key_groups::KeyGroups;
use kv_types::slot::SlotSet;

use super::SiteRole::{Demoted, Primary, Standby};
use super::{
    FORCE_AFTER_MS, Forced, MOST_LAG_MS, Order, Places, Stage, Status, Wish, has_all, is_whole, noted_loss,
    synced_ms,
};
use crate::backup::orders::Problem;

/// A problem that keeps the sites from syncing until the user acts. "The peer" is the other site.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hindrance {
    /// The peer address points to the local cluster.
    #[error(
        "the address in spec.sites.peers points to this cluster itself; use the address of a node at the \
         other site"
    )]
    PeerIsSelf,
    /// Both sites have this name.
    #[error("both sites are called {0}; correct spec.sites.self at one of them")]
    SameName(String),
    /// The peer's name in the spec differs from its actual name.
    #[error("the address for the site {0} points to the site {1}; correct spec.sites.peers")]
    OtherName(String, String),
    /// The local and the peer's key groups differ.
    #[error("{}", groups_differ(.0, .1))]
    KeyGroupsDiffer(KeyGroups, KeyGroups),
    /// The local and the peer's database counts differ.
    #[error(
        "this site has {0} databases, and the other has {1}; set spec.config.databases to the same value \
         at both"
    )]
    DatabasesDiffer(usize, usize),
    /// The local and the peer's spec name different primaries. Applies before pairing, and to active-active
    /// sites.
    #[error("spec.sites.primary is {0} here, but {1} at the other site; set it to the same value at both")]
    PrimaryDiffers(String, String),
    /// The intended standby already has keys. Holds its name and key count.
    #[error(
        "{0} has {1} keys of its own, which a sync from the primary would delete. To keep them, make {0} \
         the primary. To discard them, remove spec.sites there, run FLUSHALL, and add spec.sites again"
    )]
    NotEmpty(String, u64),
    /// A site that has never paired with the primary has keys and names itself as primary.
    #[error(
        "both sites are accepting writes and have different data. At the site whose data you want to \
         discard, remove spec.sites, run FLUSHALL, and add spec.sites again with the other site as the \
         primary"
    )]
    TwoPrimaries,
    /// A switchover waits for the replicas of a shard, at the named site.
    #[error(
        "the switchover is waiting because the master of shard {1} at {0} has too few connected replicas"
    )]
    TooFewReplicas(String, u16),
    /// The local stage, if any, is incompatible with the peer's.
    #[error(
        "the other site has unrelated data or has lost its data, so nothing is replicated. At the site \
         whose data you want to keep, force a promotion if it is a standby. At the other, remove \
         spec.sites, run FLUSHALL, and add spec.sites again"
    )]
    Unrelated,
    /// This shard of the primary restarted empty or from older files.
    #[error(
        "shard {0} of the primary has lost data, but this site still has those keys. To keep them, force \
         a promotion here, or remove spec.sites if this is a former primary that has not resynced. To discard them, remove spec.sites here, run FLUSHALL, and add spec.sites again"
    )]
    PrimaryLostData(u16),
    /// A forced promotion was requested before the initial sync completed.
    #[error(
        "spec.sites.forceEpoch is rejected because this site has not completed its initial sync; to \
         accept writes with the partial data, remove spec.sites"
    )]
    NoFullCopy,
    /// The specs list different sites. Holds the local list, the peer's name and the peer's list.
    #[error("the sites are {0} here, but {2} at {1}; at each site, list all other sites in spec.sites.peers")]
    PeersDiffer(String, String, String),
    /// An active-active site has keys from when it was an ordinary cluster.
    #[error(
        "{0} has keys from before it was active-active, which have not been converted yet; see the \
         SitesInSync condition of that site"
    )]
    NotActive(String),
}

fn groups_differ(own: &KeyGroups, peer: &KeyGroups) -> String {
    let [own, peer] = [own, peer].map(|groups| groups.after_migration().list());
    if own == peer {
        return "replication resumes once both sites have applied spec.keyGroups; see their Progressing conditions, \
                and upgrade any site that runs release 0.2.0".to_owned();
    }
    format!("this site has the key groups {own}, and the other has {peer}; give both the same spec.keyGroups")
}

impl Hindrance {
    /// The reason and message for the status.
    #[must_use]
    pub fn problem(&self) -> Problem {
        let reason = match self {
            Self::PeerIsSelf => "PeerIsSelf",
            Self::SameName(_) => "SameName",
            Self::OtherName(..) => "OtherName",
            Self::KeyGroupsDiffer(..) => "KeyGroupsDiffer",
            Self::DatabasesDiffer(..) => "DatabasesDiffer",
            Self::PrimaryDiffers(..) => "PrimaryDiffers",
            Self::NotEmpty(..) | Self::NotActive(_) => "NotEmpty",
            Self::PeersDiffer(..) => "PeersDiffer",
            Self::TwoPrimaries => "TwoPrimaries",
            Self::TooFewReplicas(..) => "TooFewReplicas",
            Self::Unrelated => "Unrelated",
            Self::PrimaryLostData(_) => "PrimaryLostData",
            Self::NoFullCopy => "NoFullCopy",
        };
        Problem { reason: reason.to_owned(), message: self.to_string() }
    }
}

/// The latest stage that any of these masters has.
#[must_use]
pub fn stage_of(masters: &[Status]) -> Option<&Stage> {
    masters.iter().filter_map(Status::stage).max_by_key(|stage| stage.rank())
}

fn confirmed_stage_of(masters: &[Status]) -> Option<&Stage> {
    masters.iter().filter_map(Status::confirmed_stage).max_by_key(|stage| stage.rank())
}

fn serving(masters: &[Status]) -> impl Iterator<Item = &Status> + Clone {
    masters.iter().filter(|master| !master.slots.is_empty())
}

/// Whether the masters cover all slots and each satisfies `holds`.
fn all(masters: &[Status], holds: impl Fn(&Status) -> bool) -> bool {
    is_whole(masters) && serving(masters).all(holds)
}

/// A site's desired state, once all its shards agree on it.
fn wish_of(masters: &[Status]) -> Option<&Wish> {
    serving(masters).next().map(|first| &first.wish).filter(|wish| all(masters, |one| one.wish == **wish))
}

/// Checks that the masters of the site called `name` in the spec are compatible with the local masters.
///
/// # Errors
/// The first mismatch.
pub fn check_peer(own: &[Status], peer: &[Status], name: &str) -> Result<(), Hindrance> {
    let Some(own) = serving(own).next() else { return Ok(()) };
    serving(peer).try_for_each(|peer| match () {
        () if peer.uid == own.uid => Err(Hindrance::PeerIsSelf),
        () if peer.wish.site == own.wish.site => Err(Hindrance::SameName(own.wish.site.clone())),
        () if peer.wish.site != name => Err(Hindrance::OtherName(name.to_owned(), peer.wish.site.clone())),
        // Incomplete copies are tracked by slot, and the keys of a staging slot are about to leave it.
        () if peer.groups != own.groups || own.groups.migrating_to().is_some() => {
            Err(Hindrance::KeyGroupsDiffer(own.groups.clone(), peer.groups.clone()))
        }
        () if peer.databases != own.databases => {
            Err(Hindrance::DatabasesDiffer(own.databases, peer.databases))
        }
        () => Ok(()),
    })
}

/// Returns the `KV SITE ENTER` requests for the local masters, by shard. `own` and `peer` contain only the
/// masters that replied. `away_ms` is how long [`is_peer_away`] has been true.
#[must_use]
pub fn decide(own: &[Status], peer: &[Status], name: &str, away_ms: u64) -> Vec<(u16, Order)> {
    let fits = check_peer(own, peer, name).is_ok();
    let is_lost = noted_loss(own).is_some() || (away_ms >= FORCE_AFTER_MS && is_peer_away(own, peer, name));
    let next = match stage_of(own) {
        None => first_stage(own, peer).filter(|_| fits),
        Some(stage) => overtaken(stage, peer)
            .or_else(|| switchover(stage, own, peer).filter(|_| fits))
            .or_else(|| forced(stage, own).filter(|_| is_lost))
            .or_else(|| Some(stage.clone())),
    };
    let Some(stage) = next else { return Vec::new() };
    let began = peer.iter().filter_map(|master| master.record.as_ref()?.began.clone());
    let way_back = all(peer, |master| master.is(Primary, &stage)).then(|| began.collect::<Places>());
    let order = |master: &Status| {
        let places = match master.stage() {
            Some(before) if before.rank() >= stage.rank() => return None,
            Some(before) if stage.role == Standby && stage.is_switchover_from(before) => way_back.clone()?,
            _ => Places::default(),
        };
        Some((master.shard, Order { stage: stage.clone(), places }))
    };
    own.iter().filter_map(order).collect()
}

/// The initial stage of an unpaired site. A cluster with keys never becomes a standby.
fn first_stage(own: &[Status], peer: &[Status]) -> Option<Stage> {
    let (wish, theirs) = (wish_of(own)?, wish_of(peer)?);
    if stage_of(peer).is_some() {
        let stage = confirmed_stage_of(peer).filter(|stage| stage.role == Primary)?;
        return (keys(own) == 0).then(|| stage.with(Standby));
    }
    let pair = format!("{}/{}", own.first()?.uid.0, peer.first()?.uid.0);
    let is_agreed = wish.primary == wish.site && theirs.primary == wish.site;
    // Start above any `forceEpoch` left in a manifest from an earlier pairing, so that it cannot take effect.
    let epoch = wish.force_epoch.max(theirs.force_epoch).saturating_add(1);
    (is_agreed && keys(peer) == 0).then_some(Stage { pair, epoch, role: Primary, forced: None })
}

fn keys(masters: &[Status]) -> u64 {
    serving(masters).map(|master| master.keys).sum()
}

/// Whether this site rejects writes and has no healthy primary. With a healthy primary, a switchover is
/// lossless, so promotion is never forced.
#[must_use]
pub fn is_peer_away(own: &[Status], peer: &[Status], name: &str) -> bool {
    let Some(stage) = stage_of(own).filter(|stage| stage.role != Primary) else { return false };
    let leads =
        |master: &Status| master.is(Primary, stage) || (master.is(Demoted, stage) && master.has_replicas);
    let fits = match check_peer(own, peer, name) {
        // Replication resumes automatically after a key migration.
        Err(Hindrance::KeyGroupsDiffer(own, peer)) => own.after_migration() == peer.after_migration(),
        outcome => outcome.is_ok(),
    };
    !(stage.role == Standby && all(peer, leads) && fits)
}

/// The stage of a site whose peer has begun a later epoch.
fn overtaken(stage: &Stage, peer: &[Status]) -> Option<Stage> {
    let theirs = confirmed_stage_of(peer)?;
    (theirs.pair == stage.pair && theirs.epoch > stage.epoch && theirs.role != Standby)
        .then(|| theirs.with(Standby))
}

/// The next step of a switchover.
fn switchover(stage: &Stage, own: &[Status], peer: &[Status]) -> Option<Stage> {
    if !all(own, |master| master.is(stage.role, stage)) {
        return None;
    }
    match stage.role {
        Primary => {
            let (wish, theirs) = (wish_of(own)?, wish_of(peer)?);
            let now_ms = own.iter().map(|master| master.now_ms).max()?;
            let follows = |master: &Status| {
                let has_copy = |places: &Places| places.resumable().is_superset(&master.slots);
                master.is(Standby, stage)
                    && master.record.as_ref().is_some_and(|one| has_copy(&one.places) && one.loss.is_none())
            };
            let is_in_sync = serving(own).chain(serving(peer)).all(|master| master.has_replicas)
                && all(peer, follows)
                && now_ms.saturating_sub(synced_ms(peer)?) <= MOST_LAG_MS;
            (wish.primary == theirs.site && theirs.primary == theirs.site && is_in_sync)
                .then(|| stage.with(Demoted))
        }
        Standby => {
            let ends: Vec<_> = serving(peer).map(|master| master.reach(master.staged)).collect();
            let libraries = &serving(peer).next()?.libraries_digest;
            let keeps = |master: &Status| {
                master.head.confirmed >= master.applied && master.libraries_digest == *libraries
            };
            (all(peer, |master| master.is(Demoted, stage) && master.has_replicas)
                && has_all(own, &ends)
                && all(own, keeps))
            .then(|| Stage { epoch: stage.next_own_epoch(), role: Primary, ..stage.clone() })
        }
        Demoted => None,
    }
}

/// Returns the desired state if it requests a forced promotion into this site's next epoch. The request names
/// that epoch, so it works only once.
fn force_wish<'a>(stage: &Stage, own: &'a [Status]) -> Option<&'a Wish> {
    wish_of(own).filter(|wish| {
        stage.role != Primary && wish.primary == wish.site && wish.force_epoch == stage.next_own_epoch()
    })
}

fn has_full_copy(own: &[Status]) -> bool {
    all(own, |master| {
        master.record.as_ref().is_some_and(|one| one.stage.role == Demoted || one.synced_ms.is_some())
    })
}

fn forced(stage: &Stage, own: &[Status]) -> Option<Stage> {
    let wish = force_wish(stage, own).filter(|_| has_full_copy(own))?;
    let records = || serving(own).filter_map(|master| master.record.as_ref());
    let mut offsets = BTreeMap::new();
    for position in records().flat_map(|record| record.places.iter()).map(|place| &place.position) {
        let offset = offsets.entry(position.shard).or_insert(position.offset);
        *offset = position.offset.min(*offset);
    }
    let forced = Forced {
        site: wish.site.clone(),
        epoch: wish.force_epoch,
        time_ms: own.iter().map(|master| master.now_ms).max()?,
        synced_ms: records().filter_map(|record| record.synced_ms).min(),
        offsets,
        partial: records().fold(SlotSet::default(), |all, record| all.union(&record.places.partial())),
    };
    Some(Stage { pair: stage.pair.clone(), epoch: wish.force_epoch, role: Primary, forced: Some(forced) })
}

/// Returns a problem that the user must fix. It may briefly report a state that a replicator's next step will
/// resolve.
#[must_use]
pub fn hindrance(own: &[Status], peer: &[Status], name: &str) -> Option<Hindrance> {
    if stage_of(own).is_some_and(|stage| force_wish(stage, own).is_some()) && !has_full_copy(own) {
        return Some(Hindrance::NoFullCopy);
    }
    if let Some(loss) = noted_loss(own) {
        return Some(Hindrance::PrimaryLostData(loss.shard));
    }
    if let Err(hindrance) = check_peer(own, peer, name) {
        return Some(hindrance);
    }
    let (wish, theirs) = (wish_of(own)?, wish_of(peer)?);
    let not_empty = |site: &[Status], wish: &Wish| match keys(site) {
        0 => None,
        _ if wish.primary == wish.site => Some(Hindrance::TwoPrimaries),
        keys => Some(Hindrance::NotEmpty(wish.site.clone(), keys)),
    };
    match (stage_of(own), stage_of(peer)) {
        (None, None) if wish.primary != theirs.primary => {
            Some(Hindrance::PrimaryDiffers(wish.primary.clone(), theirs.primary.clone()))
        }
        (None, None) if wish.primary == wish.site => not_empty(peer, theirs),
        (None, None) => not_empty(own, wish),
        (None, Some(stage)) if stage.role == Primary => not_empty(own, wish),
        (Some(stage), None) if stage.role == Primary => not_empty(peer, theirs),
        (Some(stage), Some(other)) if stage.pair == other.pair && are_related(stage, other) => {
            let standby = if stage.role == Standby { &wish.site } else { &theirs.site };
            let is_switching = [stage.role, other.role].contains(&Demoted)
                || (wish.primary == *standby && theirs.primary == *standby);
            let alone =
                serving(own).chain(serving(peer)).find(|master| is_switching && !master.has_replicas)?;
            Some(Hindrance::TooFewReplicas(alone.wish.site.clone(), alone.shard))
        }
        _ => Some(Hindrance::Unrelated),
    }
}

/// Whether the later of two stages belongs to a primary. A standby learns its epoch from the primary, so the
/// primary can be behind only after losing data.
fn are_related(one: &Stage, other: &Stage) -> bool {
    let later = if one.rank() >= other.rank() { one } else { other };
    later.role != Standby
}
