//! Manual failover in an unmanaged cluster. A replica takes over either in a lossless switchover
//! (`CLUSTER FAILOVER`) or by a vote of the other masters (`FORCE`). With `SHUTDOWN FAILOVER`, the master
//! invites a replica to take over before it exits.

use std::time::{Duration, Instant};

use kv_types::id::NodeId;

use super::roster::{NodeRecord, Roster, majority};
use crate::command::{CommandError, CommandResult};
use crate::config::Config;
use crate::server::{Routing, Server};
use crate::{notice, warning};

/// Maximum lifetime of a replica's switchover request. Same as in Redis.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Extra time for which the master may pause writes, so that the replica learns the outcome first.
const CHANGE_MARGIN: Duration = Duration::from_secs(1);

/// Switchover requests that this node has made or accepted.
#[derive(Debug, Default)]
pub(crate) struct Switchover {
    /// When this replica's switchover request expires.
    requests_until: Option<Instant>,
    /// The last request that this master accepted, as replica ID and request number. Each request is
    /// attempted only once.
    heeded: Option<(NodeId, u64)>,
}

/// Builds a master's invitation for node `to` to take over. It is sent as the last argument of
/// `REPLCONF GETACK`, which other servers ignore. The run ID invalidates an invitation that a replica reads
/// after the master has restarted.
fn offer(run_id: &str, to: NodeId) -> String {
    format!("kv-lead:{run_id}:{to}")
}

impl Config {
    /// Lifetime of a switchover request: `cluster-manual-failover-timeout`, capped at [`CHANGE_TIMEOUT`]
    /// because the master relies on that bound.
    pub(super) fn switchover_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.number("cluster-manual-failover-timeout")).min(CHANGE_TIMEOUT)
    }
}

impl Switchover {
    /// Whether this replica may take over when its master tells it to. In a cluster, its own switchover
    /// request must still be pending.
    pub(crate) fn may_take_over(&self, routing: &Routing, now: Instant) -> bool {
        let asks = |own: NodeRecord| own.asks.is_some() && own.asks.map(|(master, _)| master) == own.master;
        let in_time = self.requests_until.is_some_and(|until| now < until);
        routing.roster().is_none_or(|roster| in_time && asks(roster.own()))
    }
}

impl Server {
    /// Invites the most up-to-date replica to take over. Returns whether there is such a replica.
    pub(crate) fn offer_place(&mut self) -> bool {
        let Some(roster) = self.routing.roster().filter(|_| self.replication.link().is_none()) else {
            return false;
        };
        let fed = roster
            .replicas()
            .filter_map(|(id, record)| Some((*id, self.clients.find_replica(&record.place())?)));
        let best = fed.filter(|(_, feed)| feed.online()).max_by_key(|(_, feed)| (feed.acked, feed.acked_at));
        let Some((successor, _)) = best else {
            notice!("No connected replica can take over before the shutdown");
            return false;
        };
        notice!("Asking {successor} to take over as master");
        self.log.append_signal(
            &self.routing,
            &[b"REPLCONF", b"GETACK", offer(&self.run_id, successor).as_bytes()],
        );
        true
    }

    /// Called with the last argument of each `REPLCONF GETACK` from the upstream. Requests a switchover if it
    /// is an invitation for this node.
    pub(crate) fn heed_offer(&mut self, word: &[u8]) {
        let parent = self.replication.link().and_then(|link| link.lineage.first());
        let is_offered = |run_id: &String| offer(run_id, self.routing.id()).as_bytes() == word;
        if word != b"*" && self.routing.is_unmanaged() && parent.is_some_and(is_offered) {
            notice!("The master is shutting down and has asked this node to take over");
            if let Err(error) = self.request_handover() {
                warning!("Cannot take over from the master: {error}");
            }
        }
    }

    /// Unmanaged `CLUSTER FAILOVER`: asks the master for a lossless switchover. Fails if this replica is not
    /// connected to its master, or if the request cannot be persisted.
    pub(super) fn request_handover(&mut self) -> CommandResult {
        if self.replication.link().is_none_or(|link| link.client().is_none()) {
            return Err(CommandError::text(
                "ERR Master is down or failed, please use CLUSTER FAILOVER FORCE or TAKEOVER: any data \
                 that this replica has not received will be lost",
            ));
        }
        self.revise(|roster| roster.ask(true))?;
        self.unmanaged.switchover.requests_until =
            Some(self.clock.instant + self.config.switchover_timeout());
        Ok(())
    }

    /// Unmanaged `CLUSTER FAILOVER FORCE`: requests votes from the masters, and takes over once it has a majority.
    /// Fails if too few masters are reachable, or if the vote request cannot be persisted.
    pub(super) fn request_votes(&mut self) -> CommandResult {
        let voters = self.routing.roster().map(Roster::voters).unwrap_or_default();
        let heard =
            voters.iter().filter(|id| !self.unmanaged.peer_monitor.liveness().silent().contains(id)).count();
        if heard < majority(voters.len()) {
            return Err(CommandError::text(format!(
                "ERR FORCE needs the votes of a majority of the masters with slots, but this replica can \
                 reach only {heard} of {}. CLUSTER FAILOVER TAKEOVER does not require a vote",
                voters.len()
            )));
        }
        self.revise(Roster::bid)?;
        self.unmanaged.switchover.requests_until =
            Some(self.clock.instant + self.config.switchover_timeout());
        Ok(())
    }

    /// Accepts switchover requests from replicas. A request is deferred during `MIGRATE`, during the final
    /// steps of a slot migration, and until the replica knows about the migrations that it will have to
    /// continue or clean up.
    pub(crate) fn heed_replicas(&mut self) {
        let rests = |roster: &&Roster| !roster.is_finishing_move() && self.shard.migrations.is_idle();
        let Some(roster) = self.routing.roster().filter(rests) else { return };
        let is_informed = |id: NodeId| {
            let echo = self.unmanaged.neighbours.echoes.at(id);
            let moves = roster.has_open() || roster.taking().next().is_some();
            !moves || (echo.revision >= roster.own().revision && echo.has_marks == roster.has_open())
        };
        let requests = roster
            .asked()
            .filter(|request| self.unmanaged.switchover.heeded != Some(*request) && is_informed(request.0));
        let requests: Vec<_> = requests
            .filter_map(|request| Some((request, roster.records().get(&request.0)?.place())))
            .collect();
        for (request, place) in requests {
            if self.change_places(place, CHANGE_TIMEOUT + CHANGE_MARGIN) {
                self.unmanaged.switchover.heeded = Some(request);
            }
        }
    }

    /// Withdraws this replica's request once it has expired.
    pub(super) fn end_late_request(&mut self) {
        if self.unmanaged.switchover.requests_until.is_some_and(|until| self.clock.instant >= until) {
            if self.routing.roster().is_some_and(|roster| roster.own().bids.is_some()) {
                warning!("CLUSTER FAILOVER FORCE timed out: not enough masters voted for this replica");
            }
            match self.revise(|roster| roster.ask(false)) {
                Ok(()) => self.unmanaged.switchover.requests_until = None,
                Err(error) => crate::verbose!("{error}"),
            }
        }
    }

    /// Makes this replica the owner of its master's slots, if it has the stream up to `offset`.
    pub(crate) fn claim_slots(&mut self, offset: u64) -> CommandResult {
        if self.routing.is_unmanaged() && self.log.offset() < offset {
            return Err(CommandError::text("ERR PSYNC FAILOVER offset is ahead of my replication offset."));
        }
        Ok(self.revise(Roster::take_over)?)
    }
}
