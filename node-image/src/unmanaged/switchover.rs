//! A replica takes its master's place without losing a write (`CLUSTER FAILOVER`), or by the votes of the other masters
//! (`FORCE`). With `SHUTDOWN FAILOVER` the master offers its place to a replica before it ends.

use std::time::{Duration, Instant};

use kv_core::id::NodeId;

use super::roster::{NodeRecord, Roster, majority};
use crate::command::{CommandError, CommandResult};
use crate::server::Server;
use crate::{notice, warning};

/// How long a replica asks its master for a switchover at most. This is the same time as in Redis.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The master may hold writes for this much longer, so that the replica knows the result first.
const CHANGE_MARGIN: Duration = Duration::from_secs(1);

/// The requests for a switchover that this node has made or accepted.
#[derive(Debug, Default)]
pub(super) struct Switchover {
    /// Until when this replica asks its master for a switchover.
    asks_until: Option<Instant>,
    /// The last such request that this master has accepted: the replica's id and the number of the request. Each is
    /// tried once.
    heeded: Option<(NodeId, u64)>,
}

/// The offer that a master with this run id makes to a node. It is the last word of a `REPLCONF GETACK`, which other
/// servers ignore. The run id voids an offer that a replica reads after the master has started again.
fn offer(run_id: &str, to: NodeId) -> String {
    format!("kv-lead:{run_id}:{to}")
}

impl Server {
    /// Offers the place of this master to the replica that has acknowledged most. Returns whether there is one.
    pub(crate) fn offer_place(&mut self) -> bool {
        let Some(roster) = self.routing.roster().filter(|_| self.replication.link().is_none()) else {
            return false;
        };
        let fed =
            roster.replicas().filter_map(|(id, record)| Some((*id, self.find_replica(&record.place())?)));
        let best = fed.filter(|(_, feed)| feed.online()).max_by_key(|(_, feed)| (feed.acked, feed.acked_at));
        let Some((successor, _)) = best else {
            notice!("No replica is attached that could take over before the shutdown");
            return false;
        };
        notice!("Offering the place of the master to {successor}");
        self.append_beat(&[b"REPLCONF", b"GETACK", offer(&self.run_id, successor).as_bytes()]);
        true
    }

    /// Called with the last word of each `REPLCONF GETACK` of the parent. Asks for its place if it is offered to this node.
    pub(crate) fn heed_offer(&mut self, word: &[u8]) {
        let parent = self.replication.link().and_then(|link| link.lineage.first());
        let is_offered = |run_id: &String| offer(run_id, self.routing.id()).as_bytes() == word;
        if word != b"*" && self.routing.is_unmanaged() && parent.is_some_and(is_offered) {
            notice!("The master is about to end, and offers its place to this node");
            if let Err(error) = self.ask_master() {
                warning!("Cannot take the place of the master: {error}");
            }
        }
    }

    /// `CLUSTER FAILOVER` without an operator: this replica asks its master for a switchover, without losing a write.
    /// Fails if this replica is not connected to its master, or if the request cannot be written.
    pub(super) fn ask_master(&mut self) -> CommandResult {
        if self.replication.link().is_none_or(|link| link.client().is_none()) {
            return Err(CommandError::text(
                "ERR Master is down or failed, please use CLUSTER FAILOVER FORCE or TAKEOVER: what this replica has not got of its data \
                 is lost then",
            ));
        }
        self.revise(|roster| roster.ask(true))?;
        self.unmanaged.switchover.asks_until = Some(self.clock.instant + self.change_timeout());
        Ok(())
    }

    /// `CLUSTER FAILOVER FORCE` without an operator: this replica asks the masters for their votes, and takes over
    /// when it has most of them.
    /// Fails if too few masters answer, or if the bid cannot be written.
    pub(super) fn ask_voters(&mut self) -> CommandResult {
        let voters = self.routing.roster().map(Roster::voters).unwrap_or_default();
        let heard = voters.iter().filter(|id| !self.liveness().silent().contains(id)).count();
        if heard < majority(voters.len()) {
            return Err(CommandError::text(format!(
                "ERR FORCE needs the votes of most masters with slots, and this replica hears {heard} of {}. CLUSTER FAILOVER \
                 TAKEOVER needs no vote",
                voters.len()
            )));
        }
        self.revise(Roster::bid)?;
        self.unmanaged.switchover.asks_until = Some(self.clock.instant + self.change_timeout());
        Ok(())
    }

    /// Whether this replica may take over when its master says so. In a cluster it must still be asking for that.
    pub(crate) fn may_take_over(&self) -> bool {
        let asks = |own: NodeRecord| own.asks.is_some() && own.asks.map(|(master, _)| master) == own.master;
        let in_time = self.unmanaged.switchover.asks_until.is_some_and(|until| self.clock.instant < until);
        self.routing.roster().is_none_or(|roster| in_time && asks(roster.own()))
    }

    /// How long a replica asks its master for a switchover: `cluster-manual-failover-timeout`, but at most
    /// [`CHANGE_TIMEOUT`], on which the master relies.
    pub(super) fn change_timeout(&self) -> Duration {
        Duration::from_millis(self.config.settings.number("cluster-manual-failover-timeout"))
            .min(CHANGE_TIMEOUT)
    }

    /// Accepts requests of replicas for a switchover. Requests wait for `MIGRATE`, for the last steps of a move, and
    /// until the replica knows of the moves that it will have to go on with or to clean up.
    pub(crate) fn heed_replicas(&mut self) {
        let rests = |roster: &&Roster| !roster.is_finishing_move() && self.shard.migrations().is_idle();
        let Some(roster) = self.routing.roster().filter(rests) else { return };
        let is_informed = |id: NodeId| {
            let echo = self.unmanaged.neighbours.echoes.at(id);
            let moves = roster.has_open() || roster.taking().next().is_some();
            !moves || (echo.revision >= roster.own().revision && echo.has_marks == roster.has_open())
        };
        let asked = roster
            .asked()
            .filter(|asked| self.unmanaged.switchover.heeded != Some(*asked) && is_informed(asked.0));
        let asked: Vec<_> =
            asked.filter_map(|asked| Some((asked, roster.records().get(&asked.0)?.place()))).collect();
        for (asked, place) in asked {
            if self.change_places(place, CHANGE_TIMEOUT + CHANGE_MARGIN) {
                self.unmanaged.switchover.heeded = Some(asked);
            }
        }
    }

    /// Ends this replica's request when its time is over.
    pub(super) fn end_late_request(&mut self) {
        if self.unmanaged.switchover.asks_until.is_some_and(|until| self.clock.instant >= until) {
            if self.routing.roster().is_some_and(|roster| roster.own().bids.is_some()) {
                warning!("CLUSTER FAILOVER FORCE is given up: too few masters have voted for this replica");
            }
            match self.revise(|roster| roster.ask(false)) {
                Ok(()) => self.unmanaged.switchover.asks_until = None,
                Err(error) => crate::verbose!("{error}"),
            }
        }
    }

    /// Makes this replica the owner of its master's slots, if it has the stream up to `offset`.
    pub(crate) fn claim_slots(&mut self, offset: u64) -> CommandResult {
        if self.routing.is_unmanaged() && self.log.offset() < offset {
            return Err(CommandError::text("ERR PSYNC FAILOVER is ahead of what I have."));
        }
        Ok(self.revise(Roster::take_over)?)
    }
}
