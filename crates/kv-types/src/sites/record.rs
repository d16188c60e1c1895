//! A shard's persistent cross-site state (its "record"), and the transitions that its master allows.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ClusterUid;
use crate::key_groups::KeyGroups;
use crate::slot::SlotSet;

/// Maximum number of imports that a record tracks separately.
const MAX_IMPORTS: usize = 8;

/// The value of [`Position::groups`] for slots that have migrated within the standby. It equals no digest, so no
/// release resumes replication from such a position.
const MIGRATED: &str = "migrated";

/// A site's role in a site epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SiteRole {
    /// Replicates from the epoch's primary.
    #[default]
    Standby,
    /// Accepts writes.
    Primary,
    /// A former primary that has irrevocably stopped accepting writes so that the standby can take over.
    Demoted,
}

/// The record (receipt) of a promotion forced without the primary's agreement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Forced {
    /// The site that was promoted.
    pub site: String,
    /// The site epoch that began.
    pub epoch: u64,
    /// Unix time of the promotion, in milliseconds.
    pub time_ms: u64,
    /// The time, by the primary's clock, up to which the site had all writes. `None` if the site was itself a
    /// demoted primary.
    pub synced_ms: Option<u64>,
    /// The offset applied from each of the primary's shards.
    pub offsets: BTreeMap<u16, u64>,
    /// Slots that were in the middle of a resync, and may therefore be missing older keys too.
    pub partial: SlotSet,
}

/// A site epoch and a site's role in it. A shard's stage only ever advances.
///
/// One site owns the odd epochs and the other the even ones, so no epoch has two primaries, even after a
/// forced promotion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Stage {
    /// The UIDs of the two clusters that originally paired. Sites from different pairs have unrelated data.
    pub pair: String,
    /// The site epoch.
    pub epoch: u64,
    /// The role.
    pub role: SiteRole,
    /// The last forced promotion, in this epoch or before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forced: Option<Forced>,
}

impl Stage {
    /// Later stages have greater ranks.
    #[must_use]
    pub const fn rank(&self) -> (u64, SiteRole) {
        (self.epoch, self.role)
    }

    /// Returns a copy of this stage with a different role.
    #[must_use]
    pub fn with(&self, role: SiteRole) -> Self {
        Self { role, ..self.clone() }
    }

    /// The next epoch in which this site can be the primary.
    #[must_use]
    pub const fn next_own_epoch(&self) -> u64 {
        self.epoch.saturating_add(if matches!(self.role, SiteRole::Standby) { 1 } else { 2 })
    }

    /// The failover record, if this epoch began with a forced promotion.
    #[must_use]
    pub fn force(&self) -> Option<&Forced> {
        self.forced.as_ref().filter(|forced| forced.epoch == self.epoch)
    }

    /// Whether a switchover leads from `before` to this stage. Both sites then have the same data.
    #[must_use]
    pub fn is_switchover_from(&self, before: &Self) -> bool {
        use SiteRole::{Demoted, Primary, Standby};
        matches!((before.role, self.role), (Standby, Primary) | (Demoted, Standby))
            && before.epoch.checked_add(1) == Some(self.epoch)
            && self.force().is_none()
    }
}

/// A point in the stream of a shard of the other site.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Position {
    /// The index of the shard at the other site.
    pub shard: u16,
    /// The shard's incarnation number; see [`Record::life`].
    pub life: u32,
    /// Digest of the key groups that the shard used to map keys to slots. Empty if there are none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub groups: String,
    /// The shard's replication ID.
    pub replid: String,
    /// The offset.
    pub offset: u64,
    /// No command between this offset and `offset` has changed data.
    pub data_offset: u64,
    /// The database selected in the stream at `offset`.
    pub db: usize,
    /// If non-zero, the copy at this position is incomplete, and only this many parts have arrived.
    pub parts: u32,
}

/// A set of slots whose keys reflect the same replication position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The slots.
    pub slots: SlotSet,
    /// The position.
    pub position: Position,
}

/// Maps each slot to at most one position. Kept in canonical form, so equal mappings compare equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Places(Vec<Place>);

impl Places {
    /// Each position, with its slots.
    pub fn iter(&self) -> impl Iterator<Item = &Place> {
        self.0.iter()
    }

    /// The slots that have a position.
    #[must_use]
    pub fn slots(&self) -> SlotSet {
        self.iter().fold(SlotSet::default(), |all, place| all.union(&place.slots))
    }

    /// The slots that have been only partially copied.
    #[must_use]
    pub fn partial(&self) -> SlotSet {
        let partial = self.iter().filter(|place| place.position.parts > 0);
        partial.fold(SlotSet::default(), |all, place| all.union(&place.slots))
    }

    /// The slots that need no new copy: they are complete, and have not migrated since they were copied.
    #[must_use]
    #[doc(hidden)]
    pub fn resumable(&self) -> SlotSet {
        let resumable = self.iter().filter(|it| it.position.parts == 0 && it.position.groups != MIGRATED);
        resumable.fold(SlotSet::default(), |all, place| all.union(&place.slots))
    }

    /// Adds the positions of migrating slots. Their keys may be newer than these positions, so the slots must be copied
    /// again. Until then, the positions show whether the primary has lost writes that the slots contain.
    #[doc(hidden)]
    pub fn add_migrating(&mut self, migrating: &Self) {
        for Place { slots, position } in migrating.iter() {
            self.set(slots, Position { groups: MIGRATED.to_owned(), ..position.clone() });
        }
    }

    /// If any slot is partially copied, marks all slots with a position and all of `slots` as needing a new copy.
    #[must_use]
    #[doc(hidden)]
    pub fn widen_partial(&self, slots: &SlotSet) -> Self {
        let Some(partial) = self.iter().find(|place| place.position.parts > 0) else { return self.clone() };
        let places =
            std::iter::once(Place { slots: slots.clone(), ..partial.clone() }).chain(self.iter().cloned());
        places
            .map(|Place { slots, position }| Place {
                slots,
                position: Position { parts: u32::MAX, ..position },
            })
            .collect()
    }

    /// The positions of these slots only.
    #[must_use]
    pub fn of(&self, slots: &SlotSet) -> Self {
        let cut = |place: &Place| Place { slots: place.slots.clone().intersection(slots), ..place.clone() };
        Self(self.iter().filter(|place| !place.slots.is_disjoint(slots)).map(cut).collect())
    }

    /// Sets the position of `slots`.
    pub fn set(&mut self, slots: &SlotSet, position: Position) {
        let mut all = slots.clone();
        for place in std::mem::take(&mut self.0) {
            if place.position == position {
                all = all.union(&place.slots);
            } else {
                self.0.push(Place { slots: place.slots.without(slots), position: place.position });
            }
        }
        self.0.push(Place { slots: all, position });
        self.0.retain(|place| !place.slots.is_empty());
        self.0.sort_by(|one, other| one.position.cmp(&other.position));
    }
}

impl FromIterator<Place> for Places {
    fn from_iter<I: IntoIterator<Item = Place>>(places: I) -> Self {
        let mut all = Self::default();
        places.into_iter().for_each(|place| all.set(&place.slots, place.position));
        all
    }
}

/// The writes that a former primary discards because the other site was promoted without them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Discarded {
    /// The new site epoch.
    pub epoch: u64,
    /// When the former primary learned of the epoch, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The other site has all writes up to this time; `None` if that is not known.
    pub since_ms: Option<u64>,
    /// Upper bound on the stream bytes that the other site is missing, if known.
    pub bytes: Option<u64>,
}

/// Data that the primary has lost but the standby still has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// A shard of the primary that restarted empty or from older files.
    pub shard: u16,
    /// The slots of all such shards.
    pub slots: SlotSet,
}

/// A shard's persistent cross-site state. It is updated in the same transaction as the data that it
/// describes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// The owning cluster. Another cluster that imports the data ignores the record.
    pub uid: ClusterUid,
    /// A random incarnation number that is lost along with the shard's data. 0 if the shard had no slots when
    /// the record was created.
    pub life: u32,
    /// The site epoch, and the site's role in that epoch.
    pub stage: Stage,
    /// At a standby: each slot's replication position. Slots without a position have not been copied yet.
    pub places: Places,
    /// At a standby: the time, by the primary's clock, up to which the site has all writes. `None` until the
    /// initial sync completes.
    pub synced_ms: Option<u64>,
    /// At a primary after a switchover: the slots that were identical at both sites, and the local stream
    /// position at that time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub began: Option<Place>,
    /// At a primary: the slots migrated to this shard, each with an offset at or after the start of the
    /// migration. If a slot has returned, the stream deletes its keys before that offset.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub imports: Vec<(SlotSet, u64)>,
    /// At a standby: slots that must not be copied because the primary lost their data. Recorded here because
    /// slot migrations and new replication IDs can later hide the loss.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss: Option<Loss>,
    /// The writes that the shard last discarded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discarded: Option<Discarded>,
}

/// The argument of `KV SITE ENTER`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The stage to advance to.
    pub stage: Stage,
    /// For reversing replication after a switchover: the positions where the new primary's writes begin.
    pub places: Places,
}

/// The argument of `KV SITE APPLY` that describes how its commands advance the slots' positions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The site epoch.
    pub epoch: u64,
    /// The key groups by which the commands were routed.
    pub groups: KeyGroups,
    /// The affected slots, including those of every command in the batch.
    pub slots: SlotSet,
    /// The slots' expected current positions. A mismatch rejects the batch, so none is applied twice or out
    /// of order.
    pub from: Places,
    /// The slots' position after the batch is applied.
    pub to: Position,
    /// Whether the slots' existing keys are deleted first.
    pub replaces: bool,
}

/// The master's local state at the time of a record update.
#[derive(Clone, Debug, Default)]
pub struct Local {
    /// The UID of the master's cluster.
    pub uid: ClusterUid,
    /// The slots that the master serves.
    pub slots: SlotSet,
    /// The end of the master's stream. The `life` field is a random number for use in a new record.
    pub end: Position,
    /// The number of keys on the master.
    pub keys: u64,
    /// The offset after the last command that modified data.
    pub data_offset: u64,
    /// The master's clock, as Unix time in milliseconds.
    pub now_ms: u64,
}

/// Why a master rejects a record update.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The request is for a different pair of sites.
    #[error("this shard belongs to another pair of sites")]
    OtherPair,
    /// Becoming a standby would delete keys that predate the pairing.
    #[error(
        "this shard has keys of its own; to discard them, remove spec.sites, run FLUSHALL, and add \
         spec.sites again"
    )]
    NotEmpty,
    /// The shard is in a different stage.
    #[error("this shard is {1:?} in site epoch {0}")]
    OtherStage(u64, SiteRole),
    /// A promotion would lose keys.
    #[error("slots {0} have been only partially copied")]
    Partial(SlotSet),
    /// The batch does not follow on from the shard's current positions.
    #[error("the slots are at different replication offsets, or belong to another shard")]
    OtherPositions,
    /// The batch would replace keys that only the standby has.
    #[error("shard {0} of the primary has lost the data for these slots")]
    Lost(u16),
}

impl Record {
    /// Returns the record that results from a `KV SITE ENTER` request. These requests are idempotent.
    ///
    /// # Errors
    /// If the request is older than the record, is for a different pair of sites, would delete the shard's own
    /// keys, or would promote a partial copy without force.
    pub fn enter(
        before: Option<&Self>,
        Order { stage, places }: Order,
        local: &Local,
    ) -> Result<Self, Refused> {
        let Some(before) = before else {
            let would_lose = stage.role == SiteRole::Standby && local.keys > 0 && !local.slots.is_empty();
            return if would_lose {
                Err(Refused::NotEmpty)
            } else {
                Ok(Self { stage, ..Self::blank(local) })
            };
        };
        if stage.pair != before.stage.pair {
            return Err(Refused::OtherPair);
        }
        if stage.rank() <= before.stage.rank() {
            return if stage.rank() == before.stage.rank() {
                Ok(before.clone())
            } else {
                Err(before.other_stage())
            };
        }
        let (had, is_switchover) = (before.places.of(&local.slots), stage.is_switchover_from(&before.stage));
        let mut next = Self { places: Places::default(), synced_ms: None, began: None, ..before.clone() };
        match (before.stage.role, stage.role) {
            (SiteRole::Standby, SiteRole::Standby) => (next.places, next.synced_ms) = (had, before.synced_ms),
            (_, SiteRole::Standby) if is_switchover => {
                (next.places, next.synced_ms) = (places.of(&local.slots), Some(local.now_ms));
            }
            (_, SiteRole::Standby) => {
                let offset = stage.force().and_then(|forced| forced.offsets.get(&local.end.shard));
                next.discarded = Some(Discarded {
                    epoch: stage.epoch,
                    time_ms: local.now_ms,
                    since_ms: stage.force().and_then(|forced| forced.synced_ms),
                    bytes: offset.map(|offset| local.data_offset.saturating_sub(*offset)),
                });
            }
            _ if is_switchover && !had.partial().is_empty() => return Err(Refused::Partial(had.partial())),
            _ if is_switchover => {
                let position = Position { life: before.life, ..local.end.clone() };
                next.began = Some(Place { slots: had.slots(), position });
            }
            _ => {}
        }
        next.imports.retain(|_| stage.role != SiteRole::Standby);
        next.loss.take_if(|_| stage.role != SiteRole::Standby);
        Ok(Self { stage, ..next })
    }

    /// Returns the target shard's record when `slots` start migrating to it from a shard with the record
    /// `theirs`.
    #[must_use]
    pub fn inherit(before: Option<&Self>, theirs: &Self, slots: &SlotSet, local: &Local) -> Self {
        let mut next = before.cloned().unwrap_or_else(|| Self::blank(local));
        if before.is_some() && !local.slots.is_empty() {
            // Leave the stage of a shard with slots to the replicator, which alone knows the positions for
            // reversing replication.
            next.synced_ms = next.synced_ms.min(theirs.synced_ms);
        } else if next.stage.rank() <= theirs.stage.rank() {
            (next.stage, next.synced_ms, next.began) = (theirs.stage.clone(), theirs.synced_ms, None);
        }
        next.places = next.places.of(&SlotSet::all().without(slots));
        if next.stage.role == SiteRole::Standby {
            next.places.add_migrating(&theirs.places.of(slots));
            theirs.loss.iter().for_each(|loss| next.note_loss(loss));
            if local.slots.is_empty() && theirs.synced_ms.is_none() {
                // The keys are those of a former primary. The source shard reports the discarded bytes.
                next.discarded = theirs.discarded.map(|discarded| Discarded { bytes: None, ..discarded });
            }
        } else {
            next.imports.push((slots.clone(), local.end.offset));
        }
        if next.imports.len() > MAX_IMPORTS {
            let (oldest, _) = next.imports.remove(0);
            next.imports.iter_mut().take(1).for_each(|(slots, _)| *slots = oldest.clone().union(slots));
        }
        next
    }

    /// The time, by the primary's clock, after which a loss at the primary makes this shard's keys the better copy.
    /// A former primary has such keys from the forced promotion on, even before its resync.
    #[doc(hidden)]
    #[must_use]
    pub fn has_copy_since_ms(&self) -> Option<u64> {
        let was_primary = self.discarded.is_some_and(|discarded| discarded.epoch == self.stage.epoch);
        self.synced_ms.or(self.stage.force().filter(|_| was_primary).map(|forced| forced.time_ms))
    }

    /// Whether this record is older than the data with which the site was promoted by force into `stage`.
    #[doc(hidden)]
    #[must_use]
    pub fn predates_promotion(&self, stage: &Stage) -> bool {
        let forced = stage.force().filter(|_| stage.role == SiteRole::Primary);
        self.stage.rank() < stage.rank() && forced.is_some_and(|forced| self.synced_ms < forced.synced_ms)
    }

    /// Adds to the set of slots that must not be copied.
    pub fn note_loss(&mut self, loss: &Loss) {
        let known = self.loss.get_or_insert_with(|| loss.clone());
        known.slots = loss.slots.clone().union(&known.slots);
    }

    /// The recorded loss, if it affects any of `slots`.
    #[must_use]
    pub fn loss_of(&self, slots: &SlotSet) -> Option<&Loss> {
        self.loss.as_ref().filter(|loss| !loss.slots.is_disjoint(slots))
    }

    /// The slots whose migration to this shard started at or after `offset`.
    #[must_use]
    pub fn imported_since(&self, offset: u64) -> SlotSet {
        let later = self.imports.iter().filter(|(_, began)| *began >= offset);
        later.fold(SlotSet::default(), |all, (slots, _)| all.union(slots))
    }

    /// Checks that the shard is a standby in site epoch `epoch`.
    ///
    /// # Errors
    /// If the shard has a different role or site epoch.
    pub fn check_standby(&self, epoch: u64) -> Result<(), Refused> {
        if self.stage.rank() == (epoch, SiteRole::Standby) { Ok(()) } else { Err(self.other_stage()) }
    }

    /// Checks that a batch follows on from the current positions of a shard that owns `slots`.
    ///
    /// # Errors
    /// If the batch does not match the shard's current state.
    pub fn check_batch(&self, batch: &Batch, slots: &SlotSet) -> Result<(), Refused> {
        self.check_standby(batch.epoch)?;
        if let Some(loss) = self.loss_of(&batch.slots) {
            return Err(Refused::Lost(loss.shard));
        }
        let continues = slots.is_superset(&batch.slots) && self.places.of(&batch.slots) == batch.from;
        if continues { Ok(()) } else { Err(Refused::OtherPositions) }
    }

    fn blank(local: &Local) -> Self {
        let life = if local.slots.is_empty() { 0 } else { local.end.life.max(1) };
        Self { uid: local.uid.clone(), life, ..Self::default() }
    }

    const fn other_stage(&self) -> Refused {
        Refused::OtherStage(self.stage.epoch, self.stage.role)
    }
}
