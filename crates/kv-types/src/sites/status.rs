//! The status that masters report to both sites' replicators, and the standby progress derived from it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::record::{Loss, Position, Record, SiteRole, Stage};
use crate::digest::digest;
use crate::id::ClusterUid;
use crate::key_groups::KeyGroups;
use crate::slot::SlotSet;
use crate::stream::Head;

/// The desired state from `spec.sites`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Wish {
    /// The name of this site.
    pub site: String,
    /// The site that should accept writes.
    pub primary: String,
    /// The epoch that this site may enter without the other site's agreement; 0 for none.
    pub force_epoch: u64,
}

impl Wish {
    /// Whether a shard accepts writes. Without a record, that depends only on `wish`.
    #[must_use]
    pub fn takes_writes(wish: Option<&Self>, record: Option<&Record>) -> bool {
        match record {
            Some(Record { stage, .. }) => {
                stage.role == SiteRole::Primary && !wish.is_some_and(|wish| wish.replaces(stage))
            }
            None => wish.is_none_or(|wish| wish.primary == wish.site),
        }
    }

    /// Whether this site's own spec says that the other site was promoted by force after `stage`. The other site
    /// may then be accepting writes, and any write accepted here would be discarded.
    #[doc(hidden)]
    #[must_use]
    pub fn replaces(&self, stage: &Stage) -> bool {
        self.primary != self.site && self.force_epoch > stage.epoch
    }

    /// Whether a shard belongs to a standby whose initial sync has not completed, so that a missing key may exist at
    /// the primary. A former primary, and a cluster with keys from before it was a site, have data of their own.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_initial_sync(wish: Option<&Self>, record: Option<&Record>, has_keys: bool) -> bool {
        match record {
            Some(Record { stage, synced_ms, discarded, .. }) => {
                stage.role == SiteRole::Standby && synced_ms.is_none() && discarded.is_none()
            }
            None => !has_keys && wish.is_some_and(|wish| wish.primary != wish.site),
        }
    }
}

/// A cluster's masters, with addresses that the requesting client can reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Masters {
    /// The cluster.
    pub uid: ClusterUid,
    /// Host and port of the master of each shard.
    pub masters: BTreeMap<u16, (String, u16)>,
    /// Host and port of some other nodes, to be asked when masters fail.
    pub others: Vec<(String, u16)>,
}

/// The status of a master that holds its lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// The UID of the master's cluster.
    pub uid: ClusterUid,
    /// The index of the master's shard.
    pub shard: u16,
    /// The desired state set by the operator.
    pub wish: Wish,
    /// The shard's record. `None` before the sites have paired, and after data loss.
    pub record: Option<Record>,
    /// The slots that the master serves.
    pub slots: SlotSet,
    /// The master's key groups.
    pub groups: KeyGroups,
    /// The number of databases on the master.
    pub databases: usize,
    /// Number of keys.
    pub keys: u64,
    /// The state of the master's replication stream.
    pub head: Head,
    /// The offset after the last command that modified data.
    pub data_offset: u64,
    /// Whether the master has enough replicas. If not, it confirms its stream without them, and a failover
    /// can still roll back confirmed data.
    pub has_replicas: bool,
    /// An offset by which the stream contains the current stage. A demoted shard has no writes after it.
    pub staged: u64,
    /// An offset by which the stream contains the current positions.
    pub applied: u64,
    /// The master's clock, as Unix time in milliseconds.
    pub now_ms: u64,
    /// Digest of the master's function libraries.
    pub libraries_digest: String,
    /// Digest of the master's user table.
    pub users_digest: String,
}

impl Status {
    /// The current stage, which a failover may still roll back.
    #[must_use]
    pub fn stage(&self) -> Option<&Stage> {
        self.record.as_ref().map(|record| &record.stage)
    }

    /// The current stage, if it would survive a failover.
    #[must_use]
    pub fn confirmed_stage(&self) -> Option<&Stage> {
        self.stage().filter(|_| self.head.confirmed >= self.staged)
    }

    /// Whether the master's confirmed stage is `role` in the epoch of `stage`.
    #[must_use]
    pub fn is(&self, role: SiteRole, stage: &Stage) -> bool {
        self.confirmed_stage().is_some_and(|own| own.pair == stage.pair && own.rank() == (stage.epoch, role))
    }

    /// The position at `offset` in this master's stream.
    #[must_use]
    pub fn position(&self, offset: u64, db: usize) -> Position {
        let groups = Some(&self.groups).filter(|groups| !groups.is_empty());
        Position {
            shard: self.shard,
            life: self.record.as_ref().map_or(0, |record| record.life),
            groups: groups.map(|groups| digest(groups.to_string().as_bytes())).unwrap_or_default(),
            replid: self.head.replid.clone(),
            offset,
            data_offset: offset.min(self.data_offset),
            db,
            parts: 0,
        }
    }

    /// Whether replication from this master can resume at `position`.
    #[must_use]
    pub fn continues(&self, position: &Position) -> bool {
        let (replid, data_offset) = (position.replid.clone(), position.data_offset);
        let own = Position { replid, data_offset, ..self.position(position.offset, position.db) };
        own == *position && self.head.continues(&position.replid, position.offset)
    }

    /// Whether the shard has lost data that it had confirmed at `position`, by restarting empty or from older
    /// files. Heartbeats and Pub/Sub messages do not count as data.
    #[must_use]
    pub fn has_lost(&self, position: &Position) -> bool {
        let life = self.record.as_ref().map_or(0, |record| record.life);
        let (is_next, began) = match &self.head.previous {
            Some((replid, switch)) => (*replid == position.replid, *switch),
            None => (false, self.head.end),
        };
        // A shard that was removed and added again has no incarnation number (`life`), and begins at offset 0.
        let is_behind =
            (is_next || life != 0) && self.head.replid != position.replid && began < position.data_offset;
        position.shard == self.shard && (is_behind || (life != 0 && life != position.life))
    }

    /// The target that a standby must reach to have this master's stream up to `offset`.
    #[must_use]
    pub fn reach(&self, offset: u64) -> Reach {
        Reach { slots: self.slots.clone(), position: self.position(offset, 0) }
    }
}

/// The slots of a shard of the primary, and a point in its stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reach {
    slots: SlotSet,
    position: Position,
}

impl Reach {
    fn is_reached_by(&self, position: &Position) -> bool {
        let Position { offset, data_offset, .. } = self.position;
        position.offset >= offset
            && Position { offset, data_offset, db: 0, ..position.clone() } == self.position
    }
}

/// The loss recorded by any of the standby's masters.
#[must_use]
pub fn noted_loss(standby: &[Status]) -> Option<&Loss> {
    standby.iter().find_map(|master| master.record.as_ref()?.loss.as_ref())
}

/// Finds a loss that some standby master has not recorded yet. `primary` must have been queried after
/// `standby`, because a stale primary status can look like a loss.
#[must_use]
pub fn new_loss(standby: &[Status], primary: &[Status]) -> Option<Loss> {
    let records = || standby.iter().flat_map(|master| &master.record);
    let seen = primary.iter().filter_map(|source| {
        let places = records().flat_map(|record| record.places.iter());
        let lost = places.filter(|place| source.has_lost(&place.position));
        let slots = lost.fold(SlotSet::default(), |all, place| all.union(&place.slots));
        (!slots.is_disjoint(&source.slots))
            .then(|| Loss { shard: source.shard, slots: slots.union(&source.slots) })
    });
    let is_new = |loss: &Loss| {
        let mut standbys = records().filter(|record| record.stage.role == SiteRole::Standby);
        standbys.any(|record| record.loss.as_ref().is_none_or(|noted| !noted.slots.is_superset(&loss.slots)))
    };
    records().filter_map(|record| record.loss.clone()).chain(seen).find(is_new)
}

/// Whether the masters together cover all slots.
#[must_use]
pub fn is_whole(masters: &[Status]) -> bool {
    masters.iter().fold(SlotSet::default(), |all, one| all.union(&one.slots)) == SlotSet::all()
}

/// Whether every slot of a standby is at or past the given points in the primary's streams.
#[must_use]
pub fn has_all(standby: &[Status], primary: &[Reach]) -> bool {
    let primary: BTreeMap<_, _> = primary.iter().map(|reach| (reach.position.shard, reach)).collect();
    let mut all = SlotSet::default();
    for master in standby {
        for place in master.record.iter().flat_map(|record| record.places.iter()) {
            if let Some(reach) =
                primary.get(&place.position.shard).filter(|one| one.is_reached_by(&place.position))
            {
                all = all.union(&place.slots.clone().intersection(&master.slots).intersection(&reach.slots));
            }
        }
    }
    all == SlotSet::all()
}

/// The time, by the primary's clock, up to which a standby has all writes. `None` until the initial sync
/// completes.
#[must_use]
pub fn synced_ms(standby: &[Status]) -> Option<u64> {
    let serving = standby.iter().filter(|master| !master.slots.is_empty());
    serving.map(|master| master.record.as_ref()?.synced_ms).min().flatten().filter(|_| is_whole(standby))
}
