//! Answers the cross-site replicators' requests for a master's status and stream, and for changes to its record.

use kv_protocol::backup::stream::SnapshotStart;
use kv_protocol::sites::{Local, Loss, Order, Position, Record, Status};
use kv_protocol::terms::Term;
use kv_types::digest::digest;
use kv_types::slot::SlotSet;

use super::{Site, error};
use crate::command::{Args, CommandError, CommandResult, change_libraries};
use crate::server::replication::reader::Purpose;
use crate::server::{Cause, Refusal, Server};
use crate::{notice, warning};

impl Server {
    /// Called periodically to save the site's role, and to remove the record once `spec.sites` has been removed.
    pub(in crate::server) fn tick_site(&mut self) {
        self.replication.site.batches.expire(self.clock.instant);
        self.replication.site.save_role(&self.config, &self.storage);
        if self.replication.site.is_detached && self.may_originate() {
            notice!("spec.sites was removed: this shard accepts writes and no longer belongs to a site");
            self.replication.site.write_record(&mut self.log, &self.routing, None);
            self.replication.reader.forget(Purpose::Site);
            self.stats.dirty += 1;
        }
    }

    /// `STATUS`, used by the replicators of both sites.
    pub(crate) fn site_status(&mut self) -> Result<Status, CommandError> {
        let (wish, head) = (self.replication.site.configured()?.clone(), self.stream_head(Purpose::Site)?);
        self.routing.check_groups_agreed(&self.keyspace)?;
        let config = self.routing.config().ok_or(Refusal::NotMaster)?;
        let mut libraries: Vec<_> = self.functions.texts().iter().map(|text| digest(text)).collect();
        libraries.sort_unstable();
        let Site { record, staged, applied, .. } = &self.replication.site;
        Ok(Status {
            uid: config.uid.clone(),
            shard: config.shard,
            wish,
            record: record.clone(),
            slots: config.slots.clone(),
            groups: self.routing.groups().groups.clone(),
            databases: self.keyspace.databases(),
            keys: self.keyspace.total() as u64,
            head,
            data_offset: self.log.data_offset(),
            has_replicas: self.clients.has_replicas(config, self.clock),
            staged: *staged,
            applied: *applied,
            now_ms: self.clock.unix_ms,
            libraries_digest: digest(libraries.concat().as_bytes()),
            users_digest: self.accounts.digest().to_owned(),
        })
    }

    /// `SITESYNC READ`.
    pub(crate) fn read_for_site(
        &mut self,
        replid: &str,
        offset: u64,
        kept: u64,
    ) -> Result<(Status, Vec<u8>), CommandError> {
        let status = self.site_status()?;
        let bytes = self.replication.reader.read(
            Purpose::Site,
            (self.log.history(), &status.head),
            (replid, offset),
            kept,
            self.clock.instant,
        );
        Ok((status, bytes))
    }

    /// `SITESYNC SNAPSHOT`.
    pub(crate) fn snapshot_for_site(&mut self, slots: SlotSet) -> Result<SnapshotStart, CommandError> {
        if !self.site_status()?.slots.is_superset(&slots) {
            return Err(CommandError::text("TRYAGAIN these slots have been migrated"));
        }
        let start = self.begin_snapshot_for(Purpose::Site, Some(slots))?;
        self.replication.reader.keep(Purpose::Site, self.log.offset(), self.clock.instant);
        Ok(start)
    }

    /// Collects the local state that the rules for updating the site record depend on. Fails unless this master may
    /// append to its stream now.
    pub(super) fn site_local(&mut self) -> Result<Local, CommandError> {
        let status = self.site_status()?;
        if !self.may_originate() || self.unmanaged.neighbours.may_be_replaced() {
            return Err(CommandError::text("TRYAGAIN writes are temporarily paused"));
        }
        if let Some(why) = self.storage.disk_error(&self.log, &self.tunables) {
            return Err(CommandError::text(format!("MISCONF {why}")));
        }
        let db = self.log.history().stream_db.unwrap_or(0);
        let end = Position { life: self.random.u32(1..), ..status.position(self.log.offset(), db) };
        let Status { uid, slots, keys, now_ms, .. } = status;
        Ok(Local { uid, slots, end, keys, data_offset: self.log.data_offset(), now_ms })
    }

    /// `KV SITE ENTER`.
    pub(crate) fn enter_stage(&mut self, order: Order) -> CommandResult {
        let local = self.site_local()?;
        let Some(record) = self.replication.site.prepare_stage(
            &mut self.replication.reader,
            &self.log,
            order,
            &local,
            self.clock.instant,
        )?
        else {
            return Ok(());
        };
        // A slot migration target has already received the site's previous role, and must not take over the slots with
        // that outdated role.
        self.drop_exports("the role of the site has changed");
        let is_restart = has_master_restarted(self.shard.terms().terms());
        self.replication.site.note_missing_data(&record, is_restart, &self.routing, self.clock);
        self.replication.site.note_stream(&self.log, &self.routing, self.clock);
        self.replication.site.write_record(&mut self.log, &self.routing, Some(record));
        self.replication.site.save_role(&self.config, &self.storage);
        self.log.note_data();
        self.stats.dirty += 1;
        self.replication.site.staged = self.log.offset();
        self.review_waiting();
        // If a power failure lost this change, the shard could accept writes at the same time as the other
        // site.
        if self.log.file().is_open() {
            self.flush_aof();
            self.log.file_mut().complete().map_err(error)?;
        }
        Ok(())
    }

    /// `KV SITE SYNCED`.
    pub(crate) fn note_synced(&mut self, epoch: u64, time_ms: u64) -> CommandResult {
        self.site_local()?;
        let record = self.replication.site.standby_record(epoch)?;
        self.stats.dirty += u64::from(record.synced_ms.is_none());
        self.replication.site.write_record(
            &mut self.log,
            &self.routing,
            Some(Record { synced_ms: Some(time_ms), ..record }),
        );
        Ok(())
    }

    /// `KV SITE LOST`.
    pub(crate) fn note_loss(&mut self, epoch: u64, loss: &Loss) -> CommandResult {
        self.site_local()?;
        let mut record = self.replication.site.standby_record(epoch)?;
        record.note_loss(loss);
        if self.replication.site.record() != Some(&record) {
            warning!(
                "Shard {} of the primary has lost data: its slots are no longer being replicated",
                loss.shard
            );
            // A migration target has already received the old record.
            self.drop_exports("the primary has lost data");
            self.replication.site.write_record(&mut self.log, &self.routing, Some(record));
            self.stats.dirty += 1;
        }
        Ok(())
    }

    /// `KV SITE LIBRARIES`.
    pub(crate) fn replace_libraries(&mut self, epoch: u64, payload: &[u8]) -> CommandResult {
        self.site_local()?;
        self.replication.site.standby_record(epoch)?;
        let words: [&[u8]; 4] = [b"FUNCTION", b"RESTORE", payload, b"FLUSH"];
        change_libraries(&mut self.functions, Args::new(&words), None)?;
        self.stats.dirty += 1;
        self.replicate(Cause::Client, 0, &words);
        self.replication.site.applied = self.log.offset();
        Ok(())
    }
}

/// Whether the latest master has restarted since it took over. It can have several terms in a row.
fn has_master_restarted(terms: &[Term]) -> bool {
    let own = terms.chunk_by(|one, next| one.master == next.master).next_back();
    own.unwrap_or_default().iter().any(|term| term.is_restart)
}

#[cfg(test)]
mod tests {
    use kv_protocol::terms;
    use kv_types::id::Epoch;

    use super::*;

    #[test]
    fn a_restart_counts_until_another_node_takes_over() {
        // Each letter is the master of a term. A capital letter means that the term began with a restart.
        let term = |master: char| Term {
            epoch: Epoch(1),
            master: master.to_lowercase().collect(),
            started_ms: 0,
            predecessor: None,
            is_restart: master.is_uppercase(),
            start: terms::Position { epoch: Epoch(0), offset: 0, keys: 0 },
            end: None,
        };
        for (masters, expected) in [("", false), ("bA", true), ("Aa", true), ("Ab", false), ("Aba", false)] {
            let terms: Vec<_> = masters.chars().map(term).collect();
            assert_eq!(has_master_restarted(&terms), expected, "{masters}");
        }
    }
}
