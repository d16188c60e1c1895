//! `WAITOFFSET`: lets a client read its own writes, or those of another client, at a replica.
//!
//! The client gets the offset of the write from the master (`INFO replication`), and waits at the replica until it has
//! reached that offset. Later reads over the same connection are at least as recent.

use std::time::Duration;

use crate::replication::Mark;
use crate::server::{Blocked, ClientKey, Server};

impl Server {
    /// Replies to a client when this node has everything up to `mark`, or when the time is over.
    pub(crate) fn wait_for_offset(&mut self, key: ClientKey, mark: Mark, timeout_ms: u64) {
        // A master gets no data from others, and a transaction cannot wait. So both reply at once.
        let at_once = self.replication.link().is_none() || self.is_executing(key);
        if self.answer_offset(key, &mark, at_once) {
            return;
        }
        let timeout = Duration::from_millis(timeout_ms);
        let deadline = (timeout_ms > 0).then(|| self.clock.instant.checked_add(timeout)).flatten();
        self.wait(key, Blocked::Offset { mark, deadline });
    }

    /// Replies if the mark is reached, or if the time is `over`. Returns whether there was a reply.
    pub(super) fn answer_offset(&mut self, key: ClientKey, mark: &Mark, over: bool) -> bool {
        let reached = self.log.history().holds(mark);
        if reached || over {
            self.unblock(key);
            self.reply(key).one_or_zero(reached);
        }
        reached || over
    }

    /// Replies to clients whose offset may have been reached now.
    pub(in crate::server) fn answer_offsets(&mut self) {
        if self.replication.link().is_some() && self.has_waiting() {
            self.answer_waits();
        }
    }
}
