//! Follows the container's memory limit, and keeps the kernel's socket queues within it.
//!
//! The queues are outside the budget, because they let clients wait during a failover without using the proxy's
//! buffers. They may take whatever memory is free.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use kv_cgroup::Usage;
use kv_cgroup::sockets::PACKET;

use super::Worker;

/// When a worker must measure the container again.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// By how much the queues may have grown since the last measurement.
    pub unmeasured: usize,
    /// The growth that is safe. `None` unless the kernel charges the queues to a limited container.
    interval: Option<usize>,
}

impl Queues {
    pub fn are_charged(&self) -> bool {
        self.interval.is_some()
    }

    #[inline]
    pub fn is_due(&self) -> bool {
        self.interval.is_some_and(|interval| self.unmeasured > interval)
    }
}

/// How many bytes of socket queues must be freed.
fn excess(usage: Usage) -> u64 {
    let margin = (usage.memory.limit / 8).max(6 << 20);
    match usage.socket_queues {
        Some(queued) if usage.memory.free < margin => {
            (margin / 2 * 3 - usage.memory.free).min(queued.saturating_sub(margin / 2))
        }
        _ => 0,
    }
}

impl Worker {
    /// Picks up changes to the memory limit, such as an in-place pod resize, and frees socket queues if necessary.
    #[cold]
    pub(super) fn measure_container(&mut self) {
        const MIN_INTERVAL: u64 = 256 << 10;
        let shared = &self.hub.shared;
        let usage = kv_cgroup::usage(Path::new("/"), shared.sockets() as u64);
        shared.container.store(usage.map_or(0, |usage| usage.memory.limit as usize), Relaxed);
        let threads = shared.config.threads;
        self.hub.fair_share = shared.update_limits().budget / threads;
        let charged = usage.filter(|usage| usage.socket_queues.is_some());
        let interval = charged.map(|usage| (usage.memory.free / 4).max(MIN_INTERVAL) as usize / threads);
        self.hub.queues = Queues { unmeasured: 0, interval };
        if let Some(bytes @ 1..) = charged.map(excess) {
            self.free_queues(bytes as usize / threads);
        }
    }

    /// Disconnects the clients with the longest queues, and the newest among equals, until `bytes` are freed.
    fn free_queues(&mut self, mut bytes: usize) {
        let queues = self.clients.iter().map(|(_, client)| (client.socket.queued_bytes(), client.me));
        let mut longest: Vec<_> = queues.filter(|(queued, _)| *queued as u64 > PACKET).collect();
        longest.sort_unstable_by_key(|(queued, client)| (*queued, client.id));
        while let Some((queued, client)) = longest.pop().filter(|_| bytes > 0) {
            self.evict(client, queued);
            bytes = bytes.saturating_sub(queued);
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_cgroup::Memory;

    use super::*;

    #[test]
    fn queues_are_freed_only_if_they_fill_the_container() {
        for (free, queued, expected) in
            [(40, Some(200), 0), (20, Some(200), 28), (20, Some(10), 0), (1, None, 0)]
        {
            let memory = Memory { limit: 256 << 20, free: free << 20 };
            let usage = Usage { memory, socket_queues: queued.map(|megabytes: u64| megabytes << 20) };
            assert_eq!(excess(usage) >> 20, expected, "{usage:?}");
        }
    }
}
