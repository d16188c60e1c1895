//! Keepalives between this node and its replicas.

use std::time::Duration;

use super::feeding::Feeder;
use crate::server::{Client, ClientKey, Server};

impl Feeder<'_> {
    /// Sends a keepalive to replicas that are waiting for a snapshot.
    pub(in crate::server) fn keep_waiting_replicas(&mut self) {
        const EVERY: Duration = Duration::from_secs(1);
        if self.clock.instant.saturating_duration_since(self.replication.last_line) < EVERY {
            return;
        }
        self.replication.last_line = self.clock.instant;
        for key in self.clients.replicas().to_vec() {
            let Some(client) = self.clients.get_mut(key) else { continue };
            let waits = client.feed_mut().filter(|feed| feed.is_waiting());
            if let Some(feed) = waits {
                feed.acked_at = self.clock.instant; // a waiting replica cannot send acknowledgements
                client.output.push(b'\n');
                self.clients.queue_write(key);
            }
        }
    }

    pub(in crate::server) fn drop_silent_replicas(&mut self) {
        let (now, timeout) = (self.clock.instant, self.tunables.repl_timeout);
        let feed = |key: &ClientKey| self.clients.get(*key).and_then(Client::feed);
        let is_silent = |key: &&ClientKey| {
            feed(key)
                .is_some_and(|feed| !feed.silent && now.saturating_duration_since(feed.acked_at) > timeout)
        };
        let silent: Vec<_> = self.clients.replicas().iter().filter(is_silent).copied().collect();
        for key in silent {
            crate::warning!("Disconnecting timedout replica");
            self.clients.doom(key);
        }
    }
}

impl Server {
    /// Appends a PING to the replication stream if one is due.
    pub(in crate::server) fn beat(&mut self) {
        let due = self.clock.instant.saturating_duration_since(self.replication.last_ping)
            >= self.tunables.ping_period;
        if due && !self.clients.replicas().is_empty() {
            self.replication.last_ping = self.clock.instant;
            self.replicate_beat(&[b"PING"]);
        }
    }
}
