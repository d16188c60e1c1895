//! The site's role as this node last knew it. The role is also stored with the data, but a node may restart empty or
//! from an old snapshot, and become the master while the operator is down.

use std::io;
use std::path::Path;

use kv_core::sites::{Record, SiteRole, Stage, Wish};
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
}

impl KnownRole {
    /// Whether the site stopped accepting writes after `record` was written.
    pub(crate) fn overrides(&self, record: Option<&Record>) -> bool {
        self.read_only.as_ref().is_some_and(|known| {
            record.is_none_or(|Record { stage, .. }| stage.pair == known.pair && stage.rank() < known.rank())
        })
    }

    /// Takes the stage from the shard's record, unless the record is outdated.
    pub(crate) fn observe(&mut self, record: Option<&Record>, is_live_replica: bool) {
        // A failover can roll back a demotion, and the site can be detached while a replica is down.
        let may_be_obsolete =
            is_live_replica || self.read_only.as_ref().is_some_and(|stage| stage.role == SiteRole::Demoted);
        let is_wished_primary = self.wish.as_ref().is_some_and(|wish| wish.primary == wish.site);
        if !self.overrides(record) || (may_be_obsolete && is_wished_primary) {
            let stage = record.map(|record| &record.stage).filter(|_| self.wish.is_some());
            self.read_only = stage.filter(|stage| stage.role != SiteRole::Primary).cloned();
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
