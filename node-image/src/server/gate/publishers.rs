//! Preserves message order for subscribers on other shards, such as those connected through a proxy.
//!
//! When a client publishes to such a subscriber, its reply is held until the other masters have received the
//! message. Anything published after that reply, on any master, is therefore delivered later. The client's
//! subsequent requests keep running in the meantime.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::server::{ClientKey, Server};

/// Maximum time a reply waits for another master. After a timeout, replies stop waiting for that master until
/// it has caught up.
const PATIENCE: Duration = Duration::from_secs(1);

/// Clients whose replies are waiting for the bus to confirm delivery.
#[derive(Debug, Default)]
pub(super) struct Publishers {
    /// Clients that published during this tick, with their IDs.
    new: Vec<(ClientKey, u64)>,
    /// Clients from earlier ticks, oldest first.
    ticks: VecDeque<Tick>,
}

#[derive(Debug)]
struct Tick {
    /// Sequence number that the bus uses to confirm this tick's messages.
    receipt: u64,
    since: Instant,
    /// Each client's key, ID and cumulative output size at the end of the tick.
    clients: Vec<(ClientKey, u64, u64)>,
}

impl Server {
    /// Holds the client's replies from this tick until the other masters have received all messages sent to
    /// them so far.
    pub(in crate::server) fn hold_publisher(&mut self, key: ClientKey) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.hold_output();
        if self.gate.publishers.new.last() != Some(&(key, client.id)) {
            self.gate.publishers.new.push((key, client.id));
        }
    }

    /// Called at the end of each tick.
    #[inline]
    pub(in crate::server) fn tend_publishers(&mut self) {
        if !self.gate.publishers.new.is_empty() {
            self.ask_for_receipt();
        }
        if !self.gate.publishers.ticks.is_empty() {
            self.release_publishers();
        }
    }

    fn ask_for_receipt(&mut self) {
        let mut new = std::mem::take(&mut self.gate.publishers.new);
        new.sort_unstable();
        new.dedup();
        let mut clients = Vec::with_capacity(new.len());
        for (key, id) in new {
            if let Some(client) = self.clients.get_mut(key).filter(|client| client.id == id) {
                clients.push((key, id, client.end_held_output()));
            }
        }
        let receipt = self.execution.bus.ask_for_receipt(&self.mailbox.waker);
        self.gate.publishers.ticks.push_back(Tick { receipt, since: Instant::now(), clients });
    }

    fn release_publishers(&mut self) {
        let now = self.clock.instant;
        while let Some(Tick { receipt, since, .. }) = self.gate.publishers.ticks.front() {
            if now.saturating_duration_since(*since) >= PATIENCE {
                self.execution.bus.give_up(*receipt);
            }
            if !self.execution.bus.has_delivered(*receipt) {
                return;
            }
            for (key, id, end) in
                self.gate.publishers.ticks.pop_front().into_iter().flat_map(|tick| tick.clients)
            {
                if let Some(client) = self.clients.get_mut(key).filter(|client| client.id == id) {
                    client.release_output(end);
                    self.clients.queue_write(key);
                }
            }
        }
    }
}
