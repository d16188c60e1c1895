//! `FAILOVER`: switches an unmanaged master over to one of its replicas without losing writes.
//!
//! Writes are paused until the replica has caught up. This node then attaches to the replica and sends
//! `PSYNC ... FAILOVER` to promote it. Source: the Redis "FAILOVER" command. Either side can be a Redis
//! server.

use std::time::{Duration, Instant};

use crate::command::{Args, CommandError, CommandResult};
use crate::replication::{Feed, PsyncRejection};
use crate::server::{ClientKey, Clients, PauseReason, PauseScope, Server};
use crate::{notice, warning};

/// A switchover in progress.
#[derive(Debug)]
pub struct Failover {
    /// Host and port of the replica to promote. `None` selects the first replica to catch up.
    target: Option<(String, u16)>,
    /// Promote the target at the deadline even if it has not caught up.
    force: bool,
    /// When the switchover is cancelled, or forced.
    deadline: Option<Instant>,
    /// A replica has been chosen and asked to become master.
    requested: bool,
}

/// Minimum timeout for the chosen replica's reply.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Failover {
    /// The name of the state in INFO.
    #[must_use]
    pub fn state_name(failover: Option<&Self>) -> &'static str {
        match failover {
            None => "no-failover",
            Some(failover) if failover.requested => "failover-in-progress",
            Some(_) => "waiting-for-sync",
        }
    }

    /// Whether a replica has been chosen and asked to become master.
    #[must_use]
    pub fn in_progress(&self) -> bool {
        self.requested
    }

    /// Reads the options `[TO host port [FORCE]] [TIMEOUT milliseconds]`, in any order.
    fn parse(args: Args<'_>, now: Instant) -> Result<Self, CommandError> {
        let (mut target, mut timeout, mut force, mut index) = (None, None, false, 1);
        while index < args.len() {
            if args.is(index, "timeout") && index + 1 < args.len() && timeout.is_none() {
                let millis = u64::try_from(args.integer(index + 1)?).ok().filter(|millis| *millis > 0);
                let error = CommandError::text("ERR FAILOVER timeout must be greater than 0");
                timeout = Some(millis.ok_or(error)?);
                index += 2;
            } else if args.is(index, "to") && index + 2 < args.len() && target.is_none() {
                let port = u16::try_from(args.integer(index + 2)?).map_err(|_| CommandError::NotInteger)?;
                target = Some((args.text(index + 1)?.to_owned(), port));
                index += 3;
            } else if args.is(index, "force") && !force {
                force = true;
                index += 1;
            } else {
                return Err(CommandError::Syntax);
            }
        }
        if force && (timeout.is_none() || target.is_none()) {
            return Err(CommandError::text(
                "ERR FAILOVER with force option requires both a timeout and target HOST and IP.",
            ));
        }
        let deadline = timeout.and_then(|millis| now.checked_add(Duration::from_millis(millis)));
        Ok(Self { target, force, deadline, requested: false })
    }
}

impl Clients {
    /// Finds the connected replica that listens on this address.
    pub(crate) fn find_replica(&self, (host, port): &(String, u16)) -> Option<&Feed> {
        let is = |(client, feed): &(&crate::server::Client, &Feed)| {
            let named = feed.address == *host || client.peer.ip().to_string() == *host;
            let local = *host == "localhost" && client.peer.ip().is_loopback();
            feed.port == *port && (named || local)
        };
        self.feeds().find(is).map(|(_, feed)| feed)
    }
}

impl Server {
    /// `FAILOVER`
    pub(crate) fn begin_failover(&mut self, key: ClientKey, args: Args<'_>) -> CommandResult {
        let refuse = |text: &'static str| Err(CommandError::text(text));
        if args.len() == 2 && args.is(1, "abort") {
            if self.replication.failover.is_none() {
                return refuse("ERR No failover in progress.");
            }
            self.abort_failover("Failover manually aborted");
            self.reply(key).ok();
            return Ok(());
        }
        let failover = Failover::parse(args, self.clock.instant)?;
        if self.replication.failover.is_some() {
            return refuse("ERR FAILOVER already in progress.");
        }
        if self.replication.link.is_some() {
            return refuse("ERR FAILOVER is not valid when server is a replica.");
        }
        if self.clients.feeds().next().is_none() {
            return refuse("ERR FAILOVER requires connected replicas.");
        }
        if let Some(target) = &failover.target {
            match self.clients.find_replica(target) {
                None => return refuse("ERR FAILOVER target HOST and PORT is not a replica."),
                Some(feed) if !feed.online() => return refuse("ERR FAILOVER target replica is not online."),
                Some(_) => {}
            }
        }
        notice!("FAILOVER requested to {}.", shown(failover.target.as_ref()));
        self.replicate_beat(&[b"REPLCONF", b"GETACK", b"*"]);
        self.replication.failover = Some(failover);
        self.pauses.begin(PauseReason::Failover, PauseScope::Stream, None, self.clock.instant);
        self.reply(key).ok();
        Ok(())
    }

    /// Called when a replica asks to become master. It is promoted once it has caught up, unless that takes
    /// longer than `time`. Returns whether the switchover was started.
    pub(crate) fn change_places(&mut self, target: (String, u16), time: Duration) -> bool {
        let feed = self.clients.find_replica(&target).filter(|feed| feed.online());
        if self.replication.failover.is_some() || self.replication.link.is_some() || feed.is_none() {
            return false;
        }
        notice!("Replica {} asked to become the master.", shown(Some(&target)));
        self.replicate_beat(&[b"REPLCONF", b"GETACK", b"*"]);
        let deadline = self.clock.instant.checked_add(time);
        self.replication.failover =
            Some(Failover { target: Some(target), force: false, deadline, requested: false });
        self.pauses.begin(PauseReason::Failover, PauseScope::Stream, None, self.clock.instant);
        true
    }

    /// Advances the switchover, choosing a replica as soon as one has caught up.
    pub(crate) fn tick_failover(&mut self) {
        let Some(failover) = &self.replication.failover else { return };
        let now = self.clock.instant;
        let over = failover.deadline.is_some_and(|deadline| now >= deadline);
        if failover.requested {
            if over {
                self.abort_failover("The failover target did not reply in time");
            }
            return;
        }
        if over && !failover.force {
            return self.abort_failover("Replica never caught up before timeout");
        }
        let offset = self.log.offset();
        let chosen = match &failover.target {
            Some(target) => {
                let level = self
                    .clients
                    .find_replica(target)
                    .is_some_and(|feed| feed.online() && feed.acked >= offset);
                (level || over).then(|| target.clone())
            }
            None => self.clients.feeds().find(|(_, feed)| feed.online() && feed.acked >= offset).map(
                |(client, feed)| {
                    let ip = client.peer.ip().to_string();
                    (if feed.address.is_empty() { ip } else { feed.address.clone() }, feed.port)
                },
            ),
        };
        let Some(chosen) = chosen else { return };
        notice!(
            "Failover target {} is {}, failing over.",
            shown(Some(&chosen)),
            if over { "forced" } else { "synced" }
        );
        // In a cluster, the replica requested the switchover with its own time limit. Keep that deadline,
        // because the replica must not take over after it.
        let bounded = self.routing.is_unmanaged();
        if let Some(failover) = &mut self.replication.failover {
            failover.requested = true;
            if !bounded {
                failover.deadline = now.checked_add(self.tunables.repl_timeout.max(TIMEOUT));
            }
        }
        self.follow(chosen, None);
    }

    /// Called once the chosen replica is the master and this node is replicating from it. In a cluster,
    /// paused clients are not redirected until the new master has announced its slots.
    pub(crate) fn complete_failover(&mut self) {
        if self.routing.is_unmanaged_master() {
            return;
        }
        if self.replication.failover.take().is_some() {
            self.pauses.end(PauseReason::Failover, self.clock.instant);
            notice!("Failover completed.");
            self.release_waits();
            // Sentinel pauses writes during its failover and then disconnects the clients. They must not
            // receive an error before that.
            if !self.pauses.blocks_writes() {
                self.retry_held();
            }
        }
    }

    /// Called when the chosen replica rejected `PSYNC`.
    pub(crate) fn failover_refused(&mut self, rejection: PsyncRejection) {
        // The first reply was lost. The target is already the master, so this node only needs to replicate
        // from it.
        if rejection == PsyncRejection::AlreadyMaster {
            warning!("The failover target is already a master");
            return self.complete_failover();
        }
        if self.replication.failover.as_ref().is_some_and(Failover::in_progress) {
            self.abort_failover("Failover target rejected psync request");
        }
    }

    /// Cancels the switchover. This node remains the master.
    fn abort_failover(&mut self, why: &str) {
        warning!("Aborting failover: {why}");
        self.pauses.end(PauseReason::Failover, self.clock.instant);
        if self.replication.failover.take().is_some_and(|failover| failover.requested) {
            self.follow_nobody();
        }
        self.retry_held();
    }

    /// `PSYNC replid offset FAILOVER`: the master asks this replica to take over.
    pub(crate) fn take_over(&mut self, replid: &str, offset: u64) -> CommandResult {
        let refuse = |text: &'static str| Err(CommandError::text(text));
        if self.routing.is_managed() {
            return refuse(
                "ERR FAILOVER is not valid for a node of a KvCluster: failovers are managed by its operator",
            );
        }
        if self.replication.link.is_none() {
            return refuse(PsyncRejection::ALREADY_MASTER);
        }
        if replid != self.log.history().replid {
            return refuse("ERR PSYNC FAILOVER replid must match my replid.");
        }
        if !self.unmanaged.switchover.may_take_over(&self.routing, self.clock.instant) {
            return refuse(
                "ERR PSYNC FAILOVER was not requested by CLUSTER FAILOVER, or the request has expired.",
            );
        }
        warning!("Failover request received for replid {replid}.");
        self.drain_link();
        self.claim_slots(offset)?;
        self.follow_nobody();
        Ok(())
    }
}

fn shown(address: Option<&(String, u16)>) -> String {
    address.map_or_else(|| "any replica".to_owned(), |(host, port)| format!("{host}:{port}"))
}
