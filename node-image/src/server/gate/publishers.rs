//! Preserves message order for subscribers on other shards, such as those connected through a proxy.
//!
//! When a client publishes to such a subscriber, its reply is held until the other masters have received the
//! message. Anything published after that reply, on any master, is therefore delivered later. The client's
//! subsequent requests keep running in the meantime.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::bus::Bus;
use crate::server::{ClientKey, Clients, Mailbox};

/// Maximum time a reply waits for another master. After a timeout, replies stop waiting for that master until
/// it has caught up.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Clients whose replies are waiting for the bus to confirm delivery.
#[derive(Debug, Default)]
pub(crate) struct Publishers {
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

impl Publishers {
    /// Holds the client's replies from this tick until the other masters have received all messages sent to
    /// them so far.
    pub(in crate::server) fn hold(&mut self, clients: &mut Clients, key: ClientKey) {
        let Some(client) = clients.get_mut(key) else { return };
        client.hold_output();
        if self.new.last() != Some(&(key, client.id)) {
            self.new.push((key, client.id));
        }
    }

    /// Called at the end of each tick.
    #[inline]
    pub(in crate::server) fn tick(
        &mut self,
        clients: &mut Clients,
        bus: &mut Bus,
        mailbox: &Mailbox,
        now: Instant,
    ) {
        if !self.new.is_empty() {
            self.request_receipt(clients, bus, mailbox);
        }
        if !self.ticks.is_empty() {
            self.release(clients, bus, now);
        }
    }

    fn request_receipt(&mut self, all_clients: &mut Clients, bus: &mut Bus, mailbox: &Mailbox) {
        let mut new = std::mem::take(&mut self.new);
        new.sort_unstable();
        new.dedup();
        let mut clients = Vec::with_capacity(new.len());
        for (key, id) in new {
            if let Some(client) = all_clients.get_mut(key).filter(|client| client.id == id) {
                clients.push((key, id, client.end_held_output()));
            }
        }
        let receipt = bus.request_receipt(&mailbox.waker);
        self.ticks.push_back(Tick { receipt, since: Instant::now(), clients });
    }

    fn release(&mut self, clients: &mut Clients, bus: &mut Bus, now: Instant) {
        while let Some(Tick { receipt, since, .. }) = self.ticks.front() {
            if now.saturating_duration_since(*since) >= TIMEOUT {
                bus.give_up(*receipt);
            }
            if !bus.has_delivered(*receipt) {
                return;
            }
            for (key, id, end) in self.ticks.pop_front().into_iter().flat_map(|tick| tick.clients) {
                if let Some(client) = clients.get_mut(key).filter(|client| client.id == id) {
                    client.release_output(end);
                    clients.queue_write(key);
                }
            }
        }
    }
}
