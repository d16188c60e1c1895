//! Decides when a node may exit after a shutdown request, and when a master stops accepting writes. The node
//! waits until another node has taken over as master, if one can, and until clients are no longer routed to it.

use std::time::{Duration, Instant};

/// The reply to SHUTDOWN if the process does not exit.
pub(crate) const NO_SHUTDOWN: &str = "ERR Errors trying to SHUTDOWN. Check logs.";

/// Minimum time that a former master stays up to redirect its clients.
const LEAST: Duration = Duration::from_millis(100);

/// How long a master without a possible successor waits for one to return. The operator and the other nodes
/// read its stop record meanwhile.
const ALONE: Duration = Duration::from_secs(1);

/// How long a stopping master accepts writes while no replica confirms them.
const UNCONFIRMED: Duration = Duration::from_millis(300);

/// A node's remaining responsibility in its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Duty {
    /// The node is the master, and another node can take over.
    Lead,
    /// The node is the master, and its potential successor is still in a full resync.
    Fill,
    /// The node is the master, and no other node can take over.
    Alone,
    /// The node is not the master.
    None,
}

/// Shutdown timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patience {
    /// How long to wait for another node to take over.
    pub handover: Duration,
    /// Grace period after which the process is killed and its in-memory state is lost.
    pub grace: Duration,
    /// How long clients may still be routed to this node.
    pub linger: Duration,
}

/// The state of replication at a stopping master whose shard has other nodes.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Handover {
    /// The end of the replication stream.
    pub offset: u64,
    /// The offset just after the last write.
    pub data_offset: u64,
    /// The highest offset that a connected replica has acknowledged, or 0.
    pub acknowledged: u64,
    /// Whether writes are paused for a switchover.
    pub is_switching_over: bool,
    /// Whether the master has keys that it would not have after a restart.
    pub destroys_data: bool,
}

/// State of a pending shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leave {
    requested: Instant,
    timeouts: Patience,
    /// The node's current responsibility in its shard, and when that responsibility started.
    duty: (Duty, Instant),
    /// The offset that a replica has been asked to acknowledge, and when. `None` before the first request.
    awaited: Option<(u64, Instant)>,
    /// The highest acknowledged offset so far.
    acknowledged: u64,
    /// The last time at which it was worth waiting for the replicas to catch up.
    catching_up: Instant,
    has_stopped_writes: bool,
    /// Whether an unmanaged node exits even if saving fails.
    pub(in crate::server) is_forced: bool,
}

impl Leave {
    pub(in crate::server) fn new(requested: Instant, duty: Duty, timeouts: Patience) -> Self {
        Self {
            requested,
            timeouts,
            duty: (duty, requested),
            awaited: None,
            acknowledged: 0,
            catching_up: requested,
            has_stopped_writes: false,
            is_forced: false,
        }
    }

    /// The node's last known responsibility in its shard.
    pub(in crate::server) fn duty(&self) -> Duty {
        self.duty.0
    }

    /// Whether this node is a master that accepts no more writes, so that its replicas can catch up.
    pub(in crate::server) fn has_stopped_writes(&self) -> bool {
        self.has_stopped_writes && self.duty() != Duty::None
    }

    /// Records the node's current responsibility in its shard.
    pub(in crate::server) fn set_duty(&mut self, now: Instant, duty: Duty) {
        if self.duty.0 != duty {
            self.duty = (duty, now);
        }
    }

    /// Records the state of replication. Returns whether to ask the replicas for an acknowledgement.
    ///
    /// Writes continue while a replica keeps up, so that clients notice only the switchover itself. They stop
    /// halfway to the deadline at the latest, which leaves time to replicate the rest.
    pub(in crate::server) fn observe(&mut self, now: Instant, handover: Handover) -> bool {
        let Handover { offset, data_offset, acknowledged, is_switching_over, destroys_data } = handover;
        let has_advanced = acknowledged > self.acknowledged;
        self.acknowledged = self.acknowledged.max(acknowledged);
        if self.has_stopped_writes && acknowledged < data_offset && (has_advanced || destroys_data) {
            self.catching_up = now;
        }
        let keeps_up = self.awaited.is_none_or(|(awaited, _)| acknowledged >= awaited && !is_switching_over);
        if keeps_up {
            self.awaited = Some((offset, now));
        }
        let is_overdue = self.awaited.is_some_and(|(_, since)| now >= since + UNCONFIRMED);
        let is_half_over = now - self.requested >= self.deadline().saturating_duration_since(now);
        self.has_stopped_writes |= is_overdue || is_half_over || self.duty() == Duty::Alone;
        keeps_up && !self.has_stopped_writes
    }

    /// Whether the node may exit now.
    pub(in crate::server) fn is_over(&self, now: Instant) -> bool {
        now >= self.deadline()
    }

    fn deadline(&self) -> Instant {
        let ((duty, since), Patience { handover, grace, linger }) = (self.duty, self.timeouts);
        let latest = self.requested + grace.max(handover);
        match duty {
            Duty::Lead => (since.max(self.catching_up) + handover).min(latest),
            Duty::Fill => latest,
            Duty::Alone => (since + ALONE).max(self.requested + linger).min(latest),
            Duty::None => since + linger.max(LEAST),
        }
    }
}

/// The shutdown state of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Not shutting down.
    No,
    /// The node keeps running until other nodes no longer depend on it.
    Leaving {
        /// The node's remaining obligations and their timeouts.
        leave: Leave,
        /// See `Ending::Now`.
        save: Option<bool>,
    },
    /// The data is saved. The process waits for its replicas to catch up, until this deadline.
    Draining(Instant),
    /// The process exits after this tick.
    Now {
        /// Whether to save a snapshot. `None` means to save one if there are save points.
        save: Option<bool>,
    },
}

impl Ending {
    /// Whether a shutdown is pending.
    pub(crate) fn is_pending(&self) -> bool {
        matches!(*self, Ending::Draining(_) | Ending::Leaving { .. })
    }

    /// Milliseconds left to wait for replicas, if the shutdown is waiting for them.
    pub(crate) fn ends_in(&self, now: Instant) -> Option<u128> {
        let Ending::Draining(until) = *self else { return None };
        Some(until.saturating_duration_since(now).as_millis())
    }

    /// Whether this node is a master that is shutting down and accepts no more writes.
    pub(crate) fn has_stopped_writes(&self) -> bool {
        matches!(self, Ending::Leaving { leave, .. } if leave.has_stopped_writes())
    }

    /// Whether this node is shutting down and clients should connect elsewhere. False while it is still the
    /// master, since clients have no alternative.
    pub(in crate::server) fn rejects_connections(&self) -> bool {
        matches!(self, Ending::Leaving { leave, .. } if leave.duty() == Duty::None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBERNETES: Patience = Patience {
        handover: Duration::from_secs(10),
        grace: Duration::from_secs(25),
        linger: Duration::from_millis(2500),
    };

    const ELSEWHERE: Patience = Patience { linger: Duration::ZERO, ..KUBERNETES };

    /// Returns the time in milliseconds until the node exits. `duties` lists each duty with its start time.
    fn ends_after(timeouts: Patience, duties: &[(u64, Duty)]) -> u64 {
        let start = Instant::now();
        let mut leave = Leave::new(start, duties[0].1, timeouts);
        let over = (0..60_000).step_by(100).find(|millis| {
            let now = start + Duration::from_millis(*millis);
            leave.set_duty(now, duties.iter().rfind(|(from, _)| from <= millis).unwrap().1);
            leave.is_over(now)
        });
        over.unwrap()
    }

    #[test]
    fn a_node_goes_on_until_clients_are_sent_elsewhere() {
        /// A sequence of duties, and the expected exit times on Kubernetes and elsewhere.
        type Case = (&'static [(u64, Duty)], u64, u64);
        use Duty::{Alone, Fill, Lead, None};
        let cases: [Case; 9] = [
            (&[(0, None)], 2500, 100),
            (&[(0, Lead), (400, None)], 2900, 500),
            // The node exits even if the switchover fails.
            (&[(0, Lead)], 10_000, 10_000),
            (&[(0, Lead), (9900, None)], 12_400, 10_000),
            // All nodes of the shard were stopped at the same time.
            (&[(0, Lead), (300, Alone)], 2500, 1300),
            (&[(0, Lead), (5000, Alone)], 6000, 6000),
            (&[(0, Lead), (5000, Alone), (5500, Lead), (6000, None)], 8500, 6100),
            // A replica is doing its initial sync, which can take a long time.
            (&[(0, Fill), (20_000, Lead), (20_500, None)], 23_000, 20_600),
            (&[(0, Fill)], 25_000, 25_000),
        ];
        for (duties, kubernetes, elsewhere) in cases {
            assert_eq!(ends_after(KUBERNETES, duties), kubernetes, "{duties:?}");
            assert_eq!(ends_after(ELSEWHERE, duties), elsewhere, "{duties:?}");
        }
    }

    /// Simulates a master that nobody replaces. It starts at offset 10,000 and writes one byte per millisecond.
    /// `acknowledged` gives the replica's offset at a time. Returns when writes stop and when the node exits.
    fn stops_and_exits(duty: Duty, destroys_data: bool, acknowledged: fn(u64) -> u64) -> (u64, u64) {
        let start = Instant::now();
        let (mut leave, mut stopped) = (Leave::new(start, duty, KUBERNETES), None);
        let exit = (0..60_000).step_by(100).find(|&millis| {
            let (now, offset) = (start + Duration::from_millis(millis), 10_000 + stopped.unwrap_or(millis));
            let acknowledged = acknowledged(millis).min(offset);
            let is_switching_over = false;
            leave.observe(
                now,
                Handover { offset, data_offset: offset, acknowledged, is_switching_over, destroys_data },
            );
            stopped = stopped.or(leave.has_stopped_writes().then_some(millis));
            leave.is_over(now)
        });
        (stopped.unwrap(), exit.unwrap())
    }

    #[test]
    fn a_master_accepts_writes_only_while_a_replica_keeps_up() {
        assert_eq!(stops_and_exits(Duty::Lead, false, |millis| 9900 + millis), (5000, 10_000));
        assert_eq!(stops_and_exits(Duty::Lead, false, |millis| 9900 + millis.min(1000)), (1300, 10_000));
        assert_eq!(stops_and_exits(Duty::Fill, false, |_| 0), (300, 25_000));
        assert_eq!(stops_and_exits(Duty::Alone, false, |_| 0), (0, 2500));
    }

    #[test]
    fn a_master_waits_longer_if_a_replica_advances_or_the_data_would_be_lost() {
        assert_eq!(stops_and_exits(Duty::Lead, false, |_| 5000), (300, 10_000));
        assert_eq!(stops_and_exits(Duty::Lead, false, |millis| millis / 4), (300, 25_000));
        assert_eq!(stops_and_exits(Duty::Lead, true, |_| 5000), (300, 25_000));
    }
}
