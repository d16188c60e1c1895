//! Drives the conversion of a shard that had keys before it became part of an active-active site, for example from
//! `spec.source` or `spec.restore`. See [`Site::continue_conversion`].

use std::time::{Duration, Instant};

use kv_crdt::note::Note;
use kv_data::active::{self, Site, Updates};
use kv_protocol::backup::orders::Problem;

use super::active::are_replicas_upgraded;
use super::reader::Purpose;
use super::sites::has_lagging_replica;
use crate::command::CommandError;
use crate::notice;
use crate::server::{Cause, Server};

/// Time budget per cycle.
const TIME: Duration = Duration::from_millis(25);

/// Divisor of `maxmemory` that gives the memory that the conversion leaves to clients, unless any key can be evicted.
const PART_FOR_CLIENTS: u64 = 16;

impl Server {
    /// `KV SITE CONVERT`. Starts the conversion if possible, and returns why the shard cannot replicate yet, if it
    /// cannot.
    ///
    /// Converted keys count as new writes, so they would overwrite newer data at other sites. The caller must
    /// therefore know that those sites are empty.
    pub(crate) fn convert_site(&mut self, are_peers_empty: bool) -> Result<Option<Problem>, CommandError> {
        self.stream_head(Purpose::Site)?;
        let problem = |reason: &str, message: &str| {
            Ok(Some(Problem { reason: reason.to_owned(), message: message.to_owned() }))
        };
        if !self.keyspace.is_active() {
            if !are_peers_empty {
                return problem(
                    "NotEmpty",
                    "this site has keys from before it was active-active, and another site has data or is \
                     unreachable; to keep these keys as new writes, set `peers: []` until SitesInSync is true; to \
                     discard them, recreate this KvCluster with empty volumes and without spec.restore or spec.source",
                );
            }
            if self.keyspace.has_expiring_fields() {
                return problem(
                    "NotEmpty",
                    "this site has hash fields with a TTL, which active-active sites do not support; remove these \
                     TTLs with HPERSIST, or delete the keys",
                );
            }
            if !self.may_convert()
                || self.shard.moves.is_exporting()
                || !self.shard.moves.imports().is_empty()
            {
                return problem(
                    "Copying",
                    "the conversion of this site's keys waits for a slot migration to end, or for a replica that runs Redis, \
                     Valkey or an earlier release to disconnect",
                );
            }
            self.begin_conversion();
        }
        match active::is_converting(&self.keyspace) {
            false => Ok(None),
            true if self.lacks_memory_to_convert() => problem(
                "NoRoomForData",
                "there is not enough memory for the active-active metadata of this site's keys; raise maxmemory or the \
                 memory limit, or delete keys",
            ),
            true => problem("Copying", "this site's keys are being converted for active-active replication"),
        }
    }

    fn lacks_memory_to_convert(&self) -> bool {
        let limit = self.storage.memory_limit(&self.tunables);
        let is_almost_full =
            limit.is_some_and(|limit| self.footprint().counted() > limit - limit / PART_FOR_CLIENTS);
        let is_cache = self.tunables.eviction_policy.is_some_and(|policy| !policy.volatile);
        self.out_of_memory() || (is_almost_full && !is_cache)
    }

    fn may_convert(&self) -> bool {
        self.may_originate() && are_replicas_upgraded(&self.clients)
    }

    fn begin_conversion(&mut self) {
        notice!("Converting {} keys for active-active replication", self.keyspace.total());
        let mut updates = Updates::default();
        // The other sites have nothing that this shard would have to wait for.
        self.routing.config().into_iter().for_each(|config| updates.push_caught_up(&config.slots));
        self.replication.active.writer.restart_conversion();
        self.atomically(|server| {
            for note in [Note::Converting(true), Note::Upgraded(true)] {
                _ = server.take_update(Cause::Client, b"", &note.to_update());
            }
            server.take_updates(Cause::Client, &updates);
        });
    }

    /// Called periodically to convert some keys.
    pub(super) fn step_conversion(&mut self) {
        let began = Instant::now();
        while active::is_converting(&self.keyspace) && began.elapsed() < TIME {
            self.watch_memory();
            self.make_room(None);
            if !self.may_convert()
                || self.lacks_memory_to_convert()
                || has_lagging_replica(&self.clients, &self.log, self.clock)
            {
                return;
            }
            if self.upkeep(|site, ctx, _| Site::continue_conversion(site, ctx)) == Some(false) {
                notice!("All keys have been converted for active-active replication");
                _ = self.take_update(Cause::Client, b"", &Note::Converting(false).to_update());
            }
        }
    }
}
