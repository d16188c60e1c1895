//! Faults that a game day inflicts on this node (`KVFAULT`), if `spec.failover.gameDays` allows it. Each fault ends by
//! itself, because the client that asked for it may be gone by then.

use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Signal, getpid, kill_process};

use crate::server::Server;
use crate::{notice, warning};

/// The longest duration of a fault.
pub const LONGEST: Duration = Duration::from_secs(60);

impl Server {
    /// Ends the process like `kill -9`.
    pub(crate) fn crash(&self) -> ! {
        warning!("A game day kills this process");
        crate::log::flush();
        let _ = kill_process(getpid(), Signal::KILL);
        // In a container, the first process ignores signals that it sends to itself.
        std::process::abort();
    }

    /// Stops the data thread for some time, as if it were stuck.
    pub(crate) fn freeze(&self, time: Duration) {
        warning!("A game day freezes the data thread for {} ms", time.as_millis());
        thread::sleep(time.min(LONGEST));
        notice!("The data thread goes on");
    }

    /// Cuts the connections between this node and the operator and other nodes, in both directions. Clients can still
    /// reach it.
    pub(crate) fn isolate(&mut self, time: Duration) {
        warning!("A game day cuts this node off from its shard for {} ms", time.as_millis());
        self.gate.cut_off_until = Some(Instant::now() + time.min(LONGEST));
        self.share_membership();
        self.ask_peers();
        self.drop_link();
        self.drop_replicas();
    }

    /// Ends the isolation when its time is over. Messages that were sent in the meantime arrive late, as in a network
    /// that was repaired.
    pub(in crate::server) fn tend_fault(&mut self) {
        if self.gate.cut_off_until.is_some_and(|until| self.clock.instant >= until) {
            notice!("This node is not cut off any more");
            self.gate.cut_off_until = None;
            self.share_membership();
            self.ask_peers();
            self.attach_now();
            self.retry_held();
        }
    }
}
