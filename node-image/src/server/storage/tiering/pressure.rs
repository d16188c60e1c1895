//! Backpressure: while the disk is falling behind, client writes are paused and streams from other nodes are
//! not read.

use super::{Node, Tiering};
use crate::server::Client;
use crate::server::persistence::Persistence;
use crate::server::write_log::LogFile;

/// Unwritten AOF data and unwritten snapshot data may each use up to `1 / BUFFER_PART` of the memory limit.
const BUFFER_PART: u64 = 64;
const BUFFER_MIN: u64 = 1 << 20;

impl Tiering {
    /// Whether writes must wait because the disk cannot keep up with spilling or persistence.
    pub(super) fn awaits_disk(&self, limit: Option<u64>, file: &LogFile, snapshots: &Persistence) -> bool {
        let are_files_behind = |limit: u64| {
            // After an error, writes are rejected rather than paused.
            let unwritten = if file.error().is_none() { file.buffered() } else { 0 };
            let copied = file.rewrite_excess() + snapshots.excess();
            unwritten.max(copied) as u64 > (limit / BUFFER_PART).max(BUFFER_MIN)
        };
        self.room.awaits_disk
            || self.room.is_crowded
            || self.slowdown.holds_writes
            || (self.is_on && limit.is_some_and(are_files_behind))
    }

    /// Pauses or resumes reading the streams from other nodes. Called once per tick.
    pub(super) fn throttle_streams(&mut self, node: &mut Node<'_>, awaits_disk: bool, is_full: bool) {
        // A stream cannot be rejected, and would fill up memory while nothing can be spilled.
        let throttles = awaits_disk || (is_full && self.is_on && self.room.write_error.is_some());
        if std::mem::replace(&mut self.throttles_streams, throttles) && !throttles {
            for key in node.clients.keys_where(Client::is_applied) {
                node.clients.wake(key);
                node.clients.queue_write(key); // this makes the I/O thread resume reading
            }
        }
    }
}
