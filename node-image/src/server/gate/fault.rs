//! Fault injection for game days (`KVFAULT`), if `spec.failover.gameDays` allows it. Every fault clears
//! automatically, because the client that requested it may no longer be around.

use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Signal, getpid, kill_process};

use crate::server::Server;
use crate::{notice, warning};

/// Maximum duration of a fault.
pub const LONGEST: Duration = Duration::from_secs(60);

/// Terminates the process like `kill -9`.
pub(crate) fn crash() -> ! {
    warning!("Game day fault injection: killing this process");
    crate::log::flush();
    let _ = kill_process(getpid(), Signal::KILL);
    // In a container, PID 1 ignores signals that it sends to itself.
    std::process::abort();
}

/// Stops the data thread for some time, as if it were stuck.
pub(crate) fn freeze(time: Duration) {
    warning!("Game day fault injection: freezing the data thread for {} ms", time.as_millis());
    thread::sleep(time.min(LONGEST));
    notice!("The data thread has resumed");
}

impl Server {
    /// Partitions this node from the operator and the other nodes, in both directions. Clients can still
    /// reach it.
    pub(crate) fn isolate(&mut self, time: Duration) {
        warning!("Game day fault injection: isolating this node from its shard for {} ms", time.as_millis());
        self.gate.cut_off_until = Some(Instant::now() + time.min(LONGEST));
        self.share_membership();
        self.poll_peers();
        self.drop_link();
        self.feeder().drop_replicas();
    }

    /// Ends the isolation once it expires. Messages sent in the meantime arrive late, as they would after a
    /// network partition heals.
    pub(in crate::server) fn tick_fault(&mut self) {
        if self.gate.cut_off_until.is_some_and(|until| self.clock.instant >= until) {
            notice!("This node is no longer isolated");
            self.gate.cut_off_until = None;
            self.share_membership();
            self.poll_peers();
            self.attach_now();
            self.retry_held();
        }
    }
}
