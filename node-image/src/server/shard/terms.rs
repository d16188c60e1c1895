//! The points at which the server records the start and the end of its terms as master.

use kv_core::control::DataState;
use kv_core::shard::Role;
use kv_core::terms::{Position, Predecessor, Term};

use crate::persist::aof::FsyncPolicy;
use crate::persist::terms::TermLog;
use crate::server::Server;

impl Server {
    /// Reads the term history. The data must have been loaded.
    pub(in crate::server) fn open_terms(&mut self) {
        let (dir, loaded) = (self.config.dir(), self.position_at(self.log.offset()));
        self.shard.terms = match self.routing.config() {
            None => TermLog::new(&dir),
            Some(config) => {
                let was_master = config.master == self.routing.id() && loaded.epoch == config.epoch;
                TermLog::open(&dir, (was_master && self.storage.has_loaded_aof()).then_some(loaded))
            }
        };
    }

    /// Call this after accepting a config, and before the new role changes the data or its state.
    pub(crate) fn record_term_change(&mut self, was_master: bool, predecessor: Option<Predecessor>) {
        let is_master = self.routing.role() == Some(Role::Master);
        if was_master && is_master && self.shard.terms.is_in_term() {
            return;
        }
        self.end_term(false);
        let (Some(config), Some(identity)) = (self.routing.config(), self.routing.identity()) else { return };
        if is_master && config.source.is_none() {
            self.shard.terms.begin(Term {
                epoch: config.epoch,
                master: identity.name.clone(),
                started_ms: self.clock.unix_ms,
                predecessor,
                is_restart: self.routing.data() != DataState::Live,
                start: self.position_at(self.log.offset()),
                end: None,
            });
        }
    }

    /// See [`TermLog::end`].
    pub(in crate::server) fn end_term(&mut self, sync: bool) {
        self.shard.terms.end(self.position_at(self.log.data_offset()), sync);
    }

    /// Call this periodically, and whenever the AOF settings have changed.
    pub(in crate::server) fn track_term_fsync(&mut self) {
        let file = self.log.file();
        let synced = file.synced().filter(|_| file.policy() == FsyncPolicy::Always && !file.is_first());
        self.shard.terms.track_fsync(synced, self.log.offset());
    }

    fn position_at(&self, offset: u64) -> Position {
        Position { epoch: self.routing.write_epoch(), offset, keys: self.keyspace.total() as u64 }
    }
}
