//! The site's role as this node last knew it. The role is also stored with the data, but a node may restart empty or
//! from an old snapshot, and become the master while the operator is down.

use std::io;
use std::path::Path;

use kv_protocol::sites::{Record, SiteRole, Stage, Wish};
use serde::{Deserialize, Serialize};

use super::{checksum, fs};

const FILE: &str = "site.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KnownRole {
    /// The operator's last site directives.
    pub wish: Option<Wish>,
    /// The site's latest stage, if the site rejects writes in that stage.
    read_only: Option<Stage>,
    /// The [`Record::life`] of the record that had this stage.
    life: u32,
}

impl KnownRole {
    /// Whether the site stopped accepting writes after `record` was written.
    pub(crate) fn overrides(&self, record: Option<&Record>) -> bool {
        self.read_only.as_ref().is_some_and(|known| {
            record.is_none_or(|Record { stage, .. }| stage.pair == known.pair && stage.rank() < known.rank())
        })
    }

    /// Whether a shard with this record must be filled from the other site before it serves reads.
    pub(crate) fn awaits_initial_sync(&self, record: Option<&Record>, has_keys: bool) -> bool {
        let has_restarted_empty = record.is_none() && !has_keys && self.read_only.is_some();
        has_restarted_empty || Wish::awaits_initial_sync(self.wish.as_ref(), record, has_keys)
    }

    /// Takes the stage from the shard's record, unless the record is outdated.
    pub(crate) fn observe(&mut self, record: Option<&Record>) {
        // A failover can roll back a demotion, and pairing the sites again creates a new record.
        let may_be_obsolete = record.is_some_and(|record| record.life != self.life)
            || self.read_only.as_ref().is_some_and(|stage| stage.role == SiteRole::Demoted);
        let is_configured_primary = self.wish.as_ref().is_some_and(|wish| wish.primary == wish.site);
        // Epochs start over when sites are paired again, and a higher epoch from before would block a promotion.
        let is_standby = record.is_some_and(|record| record.stage.role == SiteRole::Standby);
        if !self.overrides(record) || is_standby || (may_be_obsolete && is_configured_primary) {
            let stage = record.map(|record| &record.stage).filter(|_| self.wish.is_some());
            self.read_only = stage.filter(|stage| stage.role != SiteRole::Primary).cloned();
            self.life = record.filter(|_| self.read_only.is_some()).map_or(0, |record| record.life);
        }
    }

    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        let bytes = match std::fs::read(dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            outcome => outcome?,
        };
        let json = checksum::open(&bytes).ok_or_else(|| io::Error::other(format!("{FILE} is damaged")))?;
        Ok(serde_json::from_slice(json)?)
    }

    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        fs::write_atomically(&dir.join(FILE), checksum::seal(&serde_json::to_string(self)?).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(epoch: u64, role: SiteRole) -> Record {
        Record { stage: Stage { pair: "eu/us".into(), epoch, role, forced: None }, ..Record::default() }
    }

    fn standby(primary: &str) -> KnownRole {
        let wish = Wish { site: "us".into(), primary: primary.into(), ..Wish::default() };
        KnownRole { wish: Some(wish), read_only: Some(record(3, SiteRole::Standby).stage), life: 0 }
    }

    #[test]
    fn an_earlier_pairing_does_not_block_a_promotion() {
        let (mut known, primary) = (standby("eu"), record(2, SiteRole::Primary));
        assert!(known.overrides(Some(&primary)));
        known.observe(Some(&record(1, SiteRole::Standby)));
        assert!(!known.overrides(Some(&primary)));
    }

    #[test]
    fn a_new_pairing_makes_the_site_writable_but_an_old_snapshot_does_not() {
        let (mut known, old) = (standby("us"), record(2, SiteRole::Primary));
        known.observe(Some(&old));
        assert!(known.overrides(Some(&old)));
        let new = Record { life: 7, ..old };
        known.observe(Some(&new));
        assert!(!known.overrides(Some(&new)));
    }

    #[test]
    fn an_empty_shard_serves_nothing_while_its_promotion_is_pending() {
        let mut known = standby("us");
        known.observe(None);
        assert!(known.overrides(None) && known.awaits_initial_sync(None, false));
    }
}
