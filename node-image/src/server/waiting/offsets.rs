//! `WAITOFFSET`: lets a client read its own or another client's writes from a replica.
//!
//! The client obtains the write's offset from the master (`INFO replication`) and waits until the replica has
//! reached it. Later reads on the same connection are at least that recent.

use std::time::Duration;

use crate::config::Tunables;
use crate::replication::Mark;
use crate::server::write_log::Log;
use crate::server::{Blocked, ClientKey, Clients, Server};

impl Clients {
    /// Replies if the requested replication offset has been reached or the wait has timed out (`over`). Returns whether
    /// it replied.
    pub(super) fn answer_offset(
        &mut self,
        log: &Log,
        tunables: &Tunables,
        key: ClientKey,
        mark: &Mark,
        over: bool,
    ) -> bool {
        let reached = log.history().holds(mark);
        if reached || over {
            self.unblock(key);
            self.reply(tunables, key).one_or_zero(reached);
        }
        reached || over
    }
}

impl Server {
    /// Replies to a client once this node has reached `mark` or the timeout expires.
    pub(crate) fn wait_for_offset(&mut self, key: ClientKey, mark: Mark, timeout_ms: u64) {
        // A master receives no replicated data and a transaction cannot block, so reply immediately in both
        // cases.
        let at_once = self.replication.link().is_none() || self.clients.is_executing(key);
        if self.clients.answer_offset(&self.log, &self.tunables, key, &mark, at_once) {
            return;
        }
        let timeout = Duration::from_millis(timeout_ms);
        let deadline = (timeout_ms > 0).then(|| self.clock.instant.checked_add(timeout)).flatten();
        self.waits.block(&mut self.clients, key, Blocked::Offset { mark, deadline });
    }

    /// Replies to clients whose offset may have been reached now.
    pub(in crate::server) fn answer_offsets(&mut self) {
        if self.replication.link().is_some() && self.waits.has_waiting() {
            self.answer_waits();
        }
    }
}
