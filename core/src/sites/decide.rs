//! What the link of a site tells its own masters next, from what the masters of both sites have said.
//!
//! A switchover has three steps, and each waits until the one before is confirmed in all shards:
//!
//! 1. The primary is demoted, once both specs name the standby, and that is in sync.
//! 2. The standby begins the next epoch, once it has all streams up to the demotion.
//! 3. The old primary follows from where the writes of the new one begin.
//!
//! A step is decided as soon as one shard has taken it. The others are then brought there, whatever the specs say meanwhile.

use std::collections::BTreeMap;

use super::SiteRole::{Demoted, Primary, Standby};
use super::{
    FORCE_AFTER_MS, Forced, MOST_LAG_MS, Order, Places, Stage, Status, Wish, has_all, is_whole, noted_loss,
    synced_ms,
};
use crate::backup::orders::Problem;
use crate::key_groups::KeyGroups;
use crate::slot::SlotSet;

/// Why the sites do not get in sync until a user acts. "The peer" is the other site.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hindrance {
    /// The address leads to the own cluster.
    #[error("the address in spec.sites.peers leads to this cluster itself; name a node of the other site")]
    PeerIsSelf,
    /// Both sites have this name.
    #[error("both sites are called {0}; correct spec.sites.self at one of them")]
    SameName(String),
    /// The name in the spec, and the real one.
    #[error("the address of the site {0} leads to the site {1}; correct spec.sites.peers")]
    OtherName(String, String),
    /// The own groups, and those of the peer.
    #[error("this site has the key groups {0}, and the other has {1}; give both the same spec.keyGroups")]
    KeyGroupsDiffer(KeyGroups, KeyGroups),
    /// The own number, and that of the peer.
    #[error(
        "this site has {0} databases, and the other has {1}; give both the same databases in spec.config"
    )]
    DatabasesDiffer(usize, usize),
    /// The own choice, and that of the peer: before the sites have met, or between active-active ones.
    #[error("spec.sites.primary is {0} here, and {1} at the other site; name the same site at both")]
    PrimaryDiffers(String, String),
    /// The site that is to become the standby, and the number of its keys.
    #[error(
        "{0} has {1} keys of its own, which a copy of the primary would delete. To keep them, name {0} as the primary. To give them up, remove \
         spec.sites there, run FLUSHALL, and add spec.sites again"
    )]
    NotEmpty(String, u64),
    /// A site that has never met the primary has keys, and names itself.
    #[error(
        "both sites take writes, and have different data. At the one whose data is to go, remove spec.sites, run FLUSHALL, and add \
         spec.sites again with the other as the primary"
    )]
    TwoPrimaries,
    /// A switchover waits for the replicas of a shard, at the named site.
    #[error("the switchover waits, since too few replicas follow the master of shard {1} at {0}")]
    TooFewReplicas(String, u16),
    /// The own stage, if any, does not fit that of the peer.
    #[error(
        "the other site has data that this one does not continue, or has lost its data; nothing is copied. At the site whose data is to \
         stay, force a promotion if it is a standby. At the other, remove spec.sites, run FLUSHALL, and add spec.sites again"
    )]
    Unrelated,
    /// This shard of the primary has started empty, or from older files.
    #[error(
        "shard {0} of the primary has lost data, and this site keeps the keys that it had. To keep them, force a promotion here. To \
         give them up, remove spec.sites here, run FLUSHALL, and add spec.sites again"
    )]
    PrimaryLostData(u16),
    /// A promotion is to be forced without a full copy.
    #[error(
        "spec.sites.forceEpoch is refused, since this site has no full copy yet; to write to what it has, remove spec.sites"
    )]
    NoFullCopy,
    /// The sites that the own spec has, the name of the peer, and the sites that its spec has.
    #[error("the sites are {0} here, and {2} at {1}; name all others in spec.sites.peers at each site")]
    PeersDiffer(String, String, String),
    /// An active-active site whose nodes have keys of an ordinary cluster.
    #[error(
        "{0} has keys from before it was active-active, which cannot be merged; create its KvCluster anew, with empty volumes"
    )]
    NotActive(String),
}

impl Hindrance {
    /// The words for the status.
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

/// Whether these masters have all slots, and each is as `holds` asks.
fn all(masters: &[Status], holds: impl Fn(&Status) -> bool) -> bool {
    is_whole(masters) && serving(masters).all(holds)
}

/// The wish of a site, once all its shards have the same.
fn wish_of(masters: &[Status]) -> Option<&Wish> {
    serving(masters).next().map(|first| &first.wish).filter(|wish| all(masters, |one| one.wish == **wish))
}

/// Checks that the masters of the site that the spec calls `name` fit the own ones.
///
/// # Errors
/// What differs.
pub fn check_peer(own: &[Status], peer: &[Status], name: &str) -> Result<(), Hindrance> {
    let Some(own) = serving(own).next() else { return Ok(()) };
    serving(peer).try_for_each(|peer| match () {
        () if peer.uid == own.uid => Err(Hindrance::PeerIsSelf),
        () if peer.wish.site == own.wish.site => Err(Hindrance::SameName(own.wish.site.clone())),
        () if peer.wish.site != name => Err(Hindrance::OtherName(name.to_owned(), peer.wish.site.clone())),
        () if peer.groups != own.groups => {
            Err(Hindrance::KeyGroupsDiffer(own.groups.clone(), peer.groups.clone()))
        }
        () if peer.databases != own.databases => {
            Err(Hindrance::DatabasesDiffer(own.databases, peer.databases))
        }
        () => Ok(()),
    })
}

/// The orders for the own masters, by shard. Masters that do not answer are missing in `own` and `peer`. `away_ms` is for how long
/// [`is_peer_away`] has held.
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

/// The stage of a site that has none. A cluster with keys never becomes a standby.
fn first_stage(own: &[Status], peer: &[Status]) -> Option<Stage> {
    let (wish, theirs) = (wish_of(own)?, wish_of(peer)?);
    if stage_of(peer).is_some() {
        let stage = confirmed_stage_of(peer).filter(|stage| stage.role == Primary)?;
        return (keys(own) == 0).then(|| stage.with(Standby));
    }
    let pair = format!("{}/{}", own.first()?.uid.0, peer.first()?.uid.0);
    let is_agreed = wish.primary == wish.site && theirs.primary == wish.site;
    // A force that a manifest still has from an earlier pair must not name an epoch of this one.
    let epoch = wish.force_epoch.max(theirs.force_epoch).saturating_add(1);
    (is_agreed && keys(peer) == 0).then_some(Stage { pair, epoch, role: Primary, forced: None })
}

fn keys(masters: &[Status]) -> u64 {
    serving(masters).map(|master| master.keys).sum()
}

/// Whether this site takes no writes, and has no primary that is well. With one, a switchover loses nothing, so force is not used.
#[must_use]
pub fn is_peer_away(own: &[Status], peer: &[Status], name: &str) -> bool {
    let Some(stage) = stage_of(own).filter(|stage| stage.role != Primary) else { return false };
    let leads =
        |master: &Status| master.is(Primary, stage) || (master.is(Demoted, stage) && master.has_replicas);
    !(stage.role == Standby && all(peer, leads) && check_peer(own, peer, name).is_ok())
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
                let has_copy = |places: &Places| places.slots().is_superset(&master.slots);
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

/// The wish, if it asks this site to begin its next epoch by force. The epoch that it names is past afterwards, so it works once.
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

/// What a user must put right. For a moment it may also name what the next step of a link ends.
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

/// Whether the later stage is that of a primary. A standby hears of its epoch from the primary, which is behind it only after a loss.
fn are_related(one: &Stage, other: &Stage) -> bool {
    let later = if one.rank() >= other.rank() { one } else { other };
    later.role != Standby
}
