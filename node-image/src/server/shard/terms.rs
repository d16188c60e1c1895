//! The points at which the server records the start and the end of its terms as master, and its stop record.

use kv_protocol::control::DataState;
use kv_protocol::shard::Role;
use kv_protocol::stop::StopRecord;
use kv_protocol::terms::{Position, Predecessor, Term};

use super::Shard;
use crate::config::Config;
use crate::keyspace::Keyspace;
use crate::persist::terms::TermLog;
use crate::server::write_log::Log;
use crate::server::{Clock, Routing};

impl Shard {
    /// Reads the term history.
    pub(in crate::server) fn open_terms(&mut self, config: &Config, routing: &Routing) {
        let dir = config.dir();
        self.terms = if routing.config().is_some() { TermLog::open(&dir) } else { TermLog::new(&dir) };
    }

    /// Call this after accepting a config, and before the new role changes the data or its state. `had_no_successor`
    /// is [`Lease::rules_out_successor`](kv_consensus::Lease::rules_out_successor) under the previous config.
    pub(crate) fn record_term_change(
        &mut self,
        keyspace: &Keyspace,
        log: &Log,
        routing: &Routing,
        had_no_successor: bool,
        predecessor: Option<Predecessor>,
        clock: Clock,
    ) {
        let is_master = routing.role() == Some(Role::Master);
        if had_no_successor && is_master && self.terms.is_in_term() {
            return;
        }
        self.end_term(keyspace, log, routing, false);
        let (Some(config), Some(identity)) = (routing.config(), routing.identity()) else { return };
        if is_master && config.source.is_none() {
            self.terms.begin(Term {
                epoch: config.epoch,
                master: identity.name.clone(),
                started_ms: clock.unix_ms,
                predecessor,
                is_restart: routing.data() != DataState::Live,
                start: position_at(keyspace, routing, log.offset()),
                end: None,
            });
        }
    }

    /// The latest known stop record, unless this node's data belongs to a later epoch.
    pub(crate) fn stop_record(&self, routing: &Routing) -> Option<StopRecord> {
        self.terms.stop().filter(|stop| stop.epoch >= routing.write_epoch())
    }

    /// See [`TermLog::merge_stop`].
    pub(crate) fn record_stop(&mut self, stop: StopRecord) {
        self.terms.merge_stop(Some(stop));
    }

    /// See [`TermLog::end`].
    pub(in crate::server) fn end_term(
        &mut self,
        keyspace: &Keyspace,
        log: &Log,
        routing: &Routing,
        sync: bool,
    ) {
        self.terms.end(position_at(keyspace, routing, log.data_offset()), sync);
    }
}

fn position_at(keyspace: &Keyspace, routing: &Routing, offset: u64) -> Position {
    Position { epoch: routing.write_epoch(), offset, keys: keyspace.total() as u64 }
}
