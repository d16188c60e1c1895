//! Back pressure: while the disk lags behind, the writes of clients wait, and the streams of other nodes are not read.

use crate::server::{Client, Server};

/// Bytes for the append-only file, and for a snapshot's file, may each take this part of the memory while they wait.
const BUFFER_PART: u64 = 64;
const BUFFER_MIN: u64 = 1 << 20;

/// What replicas lack may take this part of the memory.
const REPLICAS_PART: u64 = 4;

impl Server {
    /// Whether writes must wait, because the disk takes values or files more slowly than they come.
    pub(in crate::server) fn awaits_disk(&self) -> bool {
        let Some(tiering) = &self.storage.tiering else { return false };
        let are_files_behind = |limit: u64| {
            let file = self.log.file();
            // After an error writes are refused, not held.
            let unwritten = if file.error().is_none() { file.buffered() } else { 0 };
            let copied = file.rewrite_excess() + self.storage.persistence().excess();
            unwritten.max(copied) as u64 > (limit / BUFFER_PART).max(BUFFER_MIN)
        };
        tiering.room.awaits_disk
            || tiering.room.is_crowded
            || tiering.slowdown.holds_writes
            || (tiering.is_on && self.memory_limit().is_some_and(are_files_behind))
    }

    /// Whether the volume needs all its free space to get rid of garbage.
    pub(in crate::server) fn is_volume_crowded(&self) -> bool {
        self.storage.tiering.as_ref().is_some_and(|tiering| tiering.room.is_crowded)
    }

    /// What a replica may lack whatever its output limit says. Writes wait before that, so that a long synchronisation can end.
    pub(in crate::server) fn room_for_replicas(&self) -> u64 {
        if self.spills() { self.memory_limit().map_or(0, |limit| limit / (REPLICAS_PART - 1)) } else { 0 }
    }

    /// Whether so many values have left memory for the buffers of replicas that memory counts as short.
    pub(in crate::server) fn do_replicas_displace_values(&self) -> bool {
        self.spills()
            && self.memory_limit().is_some_and(|limit| self.memory_for_replicas() > limit / REPLICAS_PART)
    }

    /// Whether the streams of the parent and of slot moves are left in their sockets. A change of role still reads them.
    #[inline]
    pub(in crate::server) fn throttles_streams(&self) -> bool {
        self.storage.tiering.as_ref().is_some_and(|tiering| tiering.throttles_streams)
    }

    /// Begins or ends that, once in a tick.
    pub(super) fn tend_streams(&mut self) {
        let (offset, now) = (self.log.offset(), self.clock.instant);
        self.storage.tiering.iter_mut().for_each(|tiering| tiering.slowdown.note(offset, now));
        // A stream cannot be refused, and would fill the memory while no value can leave.
        let has_failed = self.spills() && self.tiering_write_error().is_some() && self.is_over_maxmemory();
        let throttles = self.awaits_disk() || has_failed;
        let Some(tiering) = &mut self.storage.tiering else { return };
        if std::mem::replace(&mut tiering.throttles_streams, throttles) && !throttles {
            for key in self.clients.keys_where(Client::is_applied) {
                self.clients.wake(key);
                self.clients.queue_write(key); // which gives an I/O thread its order to read
            }
        }
    }
}
