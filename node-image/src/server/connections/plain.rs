//! Clients that know nothing of a cluster.
//!
//! While one shard has all slots, it serves them like a single server. They can use keys of several slots in one
//! command, transaction or script. This must end before slots move to a second shard. So the
//! operator is told when it was last used.
//!
//! When another node becomes the master, such clients must connect to it. They find the master by the Sentinel
//! protocol. With a real Sentinel, the old master's connections are closed, so that clients look for the new one. They
//! would not understand a redirection. Here all plain clients are closed, too, if any of them used the old master as a
//! single server. If none did, all of them may be clients of a cluster. Then they first get MOVED, and are closed a
//! moment later. A client of a cluster loses nothing by that: its running requests were answered, and it knows the new
//! master.
//!
//! A client that sent `CLIENT CAPA redirect` is served like by a single server, too, but is never closed for a change of
//! master: it gets MOVED.

use std::time::{Duration, Instant};

use kv_core::control::SingleServerUse;

use crate::command::CommandError;
use crate::server::{Client, ClientKey, Kind, Server};

/// How long the requests of a redirected client are still answered.
const GRACE: Duration = Duration::from_millis(100);

impl Server {
    /// Whether one shard has all slots, so that clients without support for clusters can use it.
    pub(in crate::server) fn is_single_shard(&self) -> bool {
        self.routing.has_all_slots()
    }

    /// Whether a client is served like by a single server. Clients with support for clusters are not, so that they see
    /// the same with any number of shards. While slots are being sent to another shard, no client is: changes are
    /// passed on by slot, so each command must stay within one slot.
    pub(crate) fn is_one_server_for(&self, client: &Client) -> bool {
        !client.knows_cluster && self.is_single_shard() && !self.is_exporting()
    }

    /// Takes over the previous master's record of such use, because this node is the master now.
    pub(in crate::server) fn inherit_across_slots(&mut self) {
        let told = self.reported_across_slots_ms().map(Duration::from_millis);
        let last = told.and_then(|ago| self.clock.instant.checked_sub(ago));
        self.connections.combined.note_unlisted(last);
    }

    /// What clients do with this master that would not work with several shards.
    pub(in crate::server) fn single_server_use(&self) -> Option<SingleServerUse> {
        let id = self.routing.id();
        // This must also be reported during a switchover, because the next master asks for it.
        let leads = self.routing.config().is_some_and(|config| config.master == id);
        if !leads || !self.is_single_shard() {
            return None;
        }
        let combined = &self.connections.combined;
        let across_slots_ms = combined.last().map(|last| self.millis_since(last));
        (across_slots_ms.is_some() || combined.has_list())
            .then_some(SingleServerUse { across_slots_ms, database: None })
    }

    /// Called when another node becomes the master. If clients used this one as a single server, all clients without
    /// support for clusters are closed, as by Sentinel. Their libraries connect to the new master, and repeat requests,
    /// none of which has run here. A redirection would be an error for them, and could end a worker. Clients that
    /// connect later get MOVED.
    pub(in crate::server) fn part_with_plain_clients(&mut self) {
        let used = std::mem::take(&mut self.connections.combined).last().is_some();
        if !used || !self.is_single_shard() {
            return;
        }
        // Subscribers can stay, because they get all messages here, too.
        let plain = self.clients.keys_where(|client| {
            matches!(client.kind, Kind::Normal)
                && !client.user.is_peer()
                && !client.can_be_redirected()
                && !client.is_subscriber()
        });
        for key in plain {
            self.close_when_answered(key);
        }
    }

    /// Closes a client when its remaining output was sent.
    pub(in crate::server) fn close_when_answered(&mut self, key: ClientKey) {
        if let Some(client) = self.clients.get_mut(key) {
            client.closing = true;
        }
        self.clients.queue_write(key);
    }

    /// Called when a client gets an error. If the error is a redirection, the client may have to be closed later.
    pub(in crate::server) fn note_refusal(&mut self, key: ClientKey, error: &CommandError) {
        let CommandError::Text(text) = error else { return };
        let elsewhere = text.starts_with("MOVED ") || text.starts_with("CLUSTERDOWN ");
        if elsewhere
            && self.is_single_shard()
            && let Some(client) = self.clients.get_mut(key)
            && client.misdirected.is_none()
        {
            client.misdirected = Some(self.clock.instant);
            self.connections.misdirected.push(key);
        }
    }

    /// Closes redirected clients that have not used any cluster command.
    pub(in crate::server) fn close_misdirected(&mut self) {
        let now = self.clock.instant;
        let is_due = |told: Instant| now.saturating_duration_since(told) >= GRACE;
        let (mut lost, mut later) = (Vec::new(), Vec::new());
        for key in std::mem::take(&mut self.connections.misdirected) {
            // The key may belong to another client by now.
            let Some(client) = self.clients.get(key).filter(|client| !client.can_be_redirected()) else {
                continue;
            };
            match client.misdirected {
                Some(told) if is_due(told) && client.input.is_empty() => lost.push(key),
                Some(_) => later.push(key),
                None => {}
            }
        }
        self.connections.misdirected = later;
        for key in lost {
            self.close_when_answered(key);
        }
    }
}
