//! What a shard keeps about the sites, and the changes that its master allows.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ClusterUid;
use crate::key_groups::KeyGroups;
use crate::slot::SlotSet;

/// The most imports that a record tells apart.
const MOST_IMPORTS: usize = 8;

/// What a site does in a site epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SiteRole {
    /// It follows the primary of the epoch.
    #[default]
    Standby,
    /// It takes writes.
    Primary,
    /// It was the primary, and has stopped for good, so that the standby can take over.
    Demoted,
}

/// The receipt of a promotion without the consent of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Forced {
    /// The site that was promoted.
    pub site: String,
    /// The site epoch that began.
    pub epoch: u64,
    /// When, in milliseconds since 1970.
    pub time_ms: u64,
    /// The site had all writes up to this time of the primary's clock; `None` if it had been demoted itself.
    pub synced_ms: Option<u64>,
    /// The offset up to which it had the stream of each shard of the primary.
    pub offsets: BTreeMap<u16, u64>,
    /// Slots that were being copied anew, and so lack older keys, too.
    pub partial: SlotSet,
}

/// A site epoch, and the role of a site in it. A shard only ever goes on to later stages.
///
/// One site has the odd epochs, and the other the even ones. So no epoch has two primaries, even by force.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Stage {
    /// The UIDs of the two clusters that first met. Sites of different pairs have unrelated data.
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

    /// The same epoch with another role.
    #[must_use]
    pub fn with(&self, role: SiteRole) -> Self {
        Self { role, ..self.clone() }
    }

    /// The next epoch in which this site can be the primary.
    #[must_use]
    pub const fn next_own_epoch(&self) -> u64 {
        self.epoch.saturating_add(if matches!(self.role, SiteRole::Standby) { 1 } else { 2 })
    }

    /// The receipt, if this very epoch began by force.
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
    /// The index of that shard.
    pub shard: u16,
    /// Its [`Record::life`].
    pub life: u32,
    /// The digest of its key groups, by which keys were put into slots; empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub groups: String,
    /// The id of its history.
    pub replid: String,
    /// The offset.
    pub offset: u64,
    /// No command between this offset and `offset` has changed data.
    pub data_offset: u64,
    /// The database that the stream has selected there.
    pub db: usize,
    /// If not 0, only so many parts of the data at this point have arrived.
    pub parts: u32,
}

/// Slots whose keys are as they were at a position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The slots.
    pub slots: SlotSet,
    /// The position.
    pub position: Position,
}

/// The positions of slots. Each slot has at most one, and equal contents compare as equal.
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

    /// The slots of which only a part has arrived.
    #[must_use]
    pub fn partial(&self) -> SlotSet {
        let partial = self.iter().filter(|place| place.position.parts > 0);
        partial.fold(SlotSet::default(), |all, place| all.union(&place.slots))
    }

    /// The positions of these slots only.
    #[must_use]
    pub fn of(&self, slots: &SlotSet) -> Self {
        let cut = |place: &Place| Place { slots: place.slots.clone().intersection(slots), ..place.clone() };
        Self(self.iter().filter(|place| !place.slots.is_disjoint(slots)).map(cut).collect())
    }

    /// Gives these slots this position.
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

/// The writes that a former primary gives up, because the other site was promoted without them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Discarded {
    /// The site epoch of which it heard.
    pub epoch: u64,
    /// When it heard, in milliseconds since 1970.
    pub time_ms: u64,
    /// The other site has all writes up to this time; `None` if that is not known.
    pub since_ms: Option<u64>,
    /// The bytes of the stream that the other site lacks, at the most; `None` if that is not known.
    pub bytes: Option<u64>,
}

/// Data that the primary has lost, and the standby has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// A shard of the primary that has started empty, or from older files.
    pub shard: u16,
    /// The slots that such shards had.
    pub slots: SlotSet,
}

/// What a shard keeps about the sites. It changes in one transaction with the data that it describes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// The cluster. Another one that adopts its data ignores the record.
    pub uid: ClusterUid,
    /// A random number that is lost with the shard's data. It is 0 if the shard had no slots when it got the record.
    pub life: u32,
    /// The stage.
    pub stage: Stage,
    /// At a standby, the positions of the slots. Slots without one are yet to be copied.
    pub places: Places,
    /// At a standby, the time of the primary's clock up to which the site has all writes; `None` until it has a full copy.
    pub synced_ms: Option<u64>,
    /// At a primary after a switchover: the slots that were as at the other site, and the point in the own stream at which they were.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub began: Option<Place>,
    /// At a primary, the slots that have moved here, each with an offset at or behind the beginning of its move. A slot that has come back
    /// is deleted in the stream before that.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub imports: Vec<(SlotSet, u64)>,
    /// At a standby, what it must not copy. Later the primary may show no sign of the loss: its slots move on, and its histories change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss: Option<Loss>,
    /// What the shard has last given up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discarded: Option<Discarded>,
}

/// `KV SITE ENTER`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The stage to go on to.
    pub stage: Stage,
    /// For the way back after a switchover: where the writes of the new primary begin.
    pub places: Places,
}

/// `KV SITE APPLY`: what its commands do to the positions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The site epoch.
    pub epoch: u64,
    /// The key groups by which the commands were routed.
    pub groups: KeyGroups,
    /// The slots, which include those of all commands.
    pub slots: SlotSet,
    /// Their positions before. With any others the batch is refused, so none is applied twice or out of order.
    pub from: Places,
    /// Their position afterwards.
    pub to: Position,
    /// Whether their keys are deleted first.
    pub replaces: bool,
}

/// What a master knows of itself when it changes its record.
#[derive(Clone, Debug, Default)]
pub struct Local {
    /// Its cluster.
    pub uid: ClusterUid,
    /// Its slots.
    pub slots: SlotSet,
    /// The end of its stream. Its `life` is a random number, which a new record gets.
    pub end: Position,
    /// How many keys it has.
    pub keys: u64,
    /// The offset after the last change of data.
    pub data_offset: u64,
    /// Its clock, in milliseconds since 1970.
    pub now_ms: u64,
}

/// Why a master does not change its record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The order is for other sites.
    #[error("this shard belongs to another pair of sites")]
    OtherPair,
    /// A copy would delete keys that never were those of a site.
    #[error(
        "this shard has keys of its own; to give them up, remove spec.sites, run FLUSHALL, and add spec.sites again"
    )]
    NotEmpty,
    /// The shard has gone on.
    #[error("this shard is {1:?} in site epoch {0}")]
    OtherStage(u64, SiteRole),
    /// A promotion would lose keys.
    #[error("only a part of the slots {0} has arrived")]
    Partial(SlotSet),
    /// The batch does not continue what the shard has.
    #[error("the slots have other positions, or belong to another shard")]
    OtherPositions,
    /// The batch would replace keys that only the standby has.
    #[error("shard {0} of the primary has lost the data of these slots")]
    Lost(u16),
}

impl Record {
    /// The record after an order. To repeat an order changes nothing.
    ///
    /// # Errors
    /// If the order is older than the record, is for other sites, would delete keys of the shard's own, or would promote a part of a copy without force.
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

    /// The record of a shard to which `slots` begin to move from a shard with the record `theirs`. They get no position.
    #[must_use]
    pub fn inherit(before: Option<&Self>, theirs: &Self, slots: &SlotSet, local: &Local) -> Self {
        let mut next = before.cloned().unwrap_or_else(|| Self::blank(local));
        if before.is_some() && !local.slots.is_empty() {
            // The link brings a shard with slots to its stage: only the link knows the positions for the way back.
            next.synced_ms = next.synced_ms.min(theirs.synced_ms);
        } else if next.stage.rank() <= theirs.stage.rank() {
            (next.stage, next.synced_ms, next.began) = (theirs.stage.clone(), theirs.synced_ms, None);
        }
        if next.stage.role != SiteRole::Standby {
            next.imports.push((slots.clone(), local.end.offset));
        } else if let Some(loss) = &theirs.loss {
            next.note_loss(loss);
        }
        if next.imports.len() > MOST_IMPORTS {
            let (oldest, _) = next.imports.remove(0);
            next.imports.iter_mut().take(1).for_each(|(slots, _)| *slots = oldest.clone().union(slots));
        }
        next
    }

    /// Adds to the slots that are not to be copied.
    pub fn note_loss(&mut self, loss: &Loss) {
        let known = self.loss.get_or_insert_with(|| loss.clone());
        known.slots = loss.slots.clone().union(&known.slots);
    }

    /// The loss that was noted, if it is of any of these slots.
    #[must_use]
    pub fn loss_of(&self, slots: &SlotSet) -> Option<&Loss> {
        self.loss.as_ref().filter(|loss| !loss.slots.is_disjoint(slots))
    }

    /// The slots that have begun to move here at or behind an offset.
    #[must_use]
    pub fn imported_since(&self, offset: u64) -> SlotSet {
        let later = self.imports.iter().filter(|(_, began)| *began >= offset);
        later.fold(SlotSet::default(), |all, (slots, _)| all.union(slots))
    }

    /// Checks that this is the standby of an epoch.
    ///
    /// # Errors
    /// If it is not.
    pub fn check_standby(&self, epoch: u64) -> Result<(), Refused> {
        if self.stage.rank() == (epoch, SiteRole::Standby) { Ok(()) } else { Err(self.other_stage()) }
    }

    /// Checks that a batch continues what a shard with these slots has.
    ///
    /// # Errors
    /// If it does not.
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
