//! Decides when a node may exit after a shutdown request. The node waits until another node has taken over as
//! master, if one can, and until clients are no longer routed to it.

use std::time::{Duration, Instant};

/// The reply to SHUTDOWN if the process does not exit.
pub(crate) const NO_SHUTDOWN: &str = "ERR Errors trying to SHUTDOWN. Check logs.";

/// Minimum time that a former master stays up to redirect its clients.
const LEAST: Duration = Duration::from_millis(100);

/// How long a master without a possible successor waits for one to return.
const ALONE: Duration = Duration::from_secs(1);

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

/// State of a pending shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leave {
    asked: Instant,
    patience: Patience,
    /// The node's current responsibility in its shard, and when that responsibility started.
    duty: (Duty, Instant),
    /// Whether an unmanaged node exits even if saving fails.
    pub(super) is_forced: bool,
}

impl Leave {
    pub(in crate::server) fn new(asked: Instant, duty: Duty, patience: Patience) -> Self {
        Self { asked, patience, duty: (duty, asked), is_forced: false }
    }

    /// The node's last known responsibility in its shard.
    pub(super) fn duty(&self) -> Duty {
        self.duty.0
    }

    /// Records the node's current responsibility in its shard and returns whether the node may exit now.
    pub(in crate::server) fn is_over(&mut self, now: Instant, duty: Duty) -> bool {
        if self.duty.0 != duty {
            self.duty = (duty, now);
        }
        let (since, Patience { handover, grace, linger }) = (self.duty.1, self.patience);
        let latest = self.asked + grace.max(handover);
        let end = match duty {
            Duty::Lead => (since + handover).min(latest),
            Duty::Fill => latest,
            Duty::Alone => (since + ALONE).max(self.asked + linger).min(latest),
            Duty::None => since + linger.max(LEAST),
        };
        now >= end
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

    const ELSEWHERE: Patience = Patience { grace: KUBERNETES.handover, linger: Duration::ZERO, ..KUBERNETES };

    /// Returns the time in milliseconds until the node exits. `duties` lists each duty with its start time.
    fn ends_after(patience: Patience, duties: &[(u64, Duty)]) -> u64 {
        let start = Instant::now();
        let mut leave = Leave::new(start, duties[0].1, patience);
        let over = (0..60_000).step_by(100).find(|millis| {
            let duty = duties.iter().rfind(|(from, _)| from <= millis).map(|(_, duty)| *duty);
            leave.is_over(start + Duration::from_millis(*millis), duty.unwrap())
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
            (&[(0, Fill), (20_000, Lead), (20_500, None)], 23_000, 10_000),
            (&[(0, Fill)], 25_000, 10_000),
        ];
        for (duties, kubernetes, elsewhere) in cases {
            assert_eq!(ends_after(KUBERNETES, duties), kubernetes, "{duties:?}");
            assert_eq!(ends_after(ELSEWHERE, duties), elsewhere, "{duties:?}");
        }
    }
}
