//! The points at which the server records the start and the end of its terms as master.

use kv_core::control::DataState;
use kv_core::shard::Role;
use kv_core::terms::{Position, Predecessor, Term};

use crate::persist::terms::TermLog;
use crate::server::Server;

impl Server {
    /// Reads the term history.
    pub(in crate::server) fn open_terms(&mut self) {
        let dir = self.config.dir();
        self.shard.terms =
            if self.routing.config().is_some() { TermLog::open(&dir) } else { TermLog::new(&dir) };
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

    fn position_at(&self, offset: u64) -> Position {
        Position { epoch: self.routing.write_epoch(), offset, keys: self.keyspace.total() as u64 }
    }
}
