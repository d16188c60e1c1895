//! Support for non-cluster-aware ("plain") clients.
//!
//! While one shard owns all slots, it serves these clients like a standalone server, so a command,
//! transaction or script may span slots. Such use must stop before slots migrate to a second shard, so the
//! node reports the time of the last use to the operator.
//!
//! After a failover or switchover, these clients must find the new master through the Sentinel protocol,
//! because they do not understand redirects. Real Sentinel triggers this by closing the old master's
//! connections. We also close all plain clients if any of them made cross-slot requests. If none did, they
//! may all be cluster clients, so they first get MOVED and are closed shortly afterwards. This is harmless to
//! a cluster client: its in-flight requests have been answered, and it knows the new master.
//!
//! A client that sent `CLIENT CAPA redirect` also gets standalone semantics, but receives MOVED instead of
//! being closed when the master changes.

use std::time::{Duration, Instant};

use kv_core::control::SingleServerUse;

use crate::command::CommandError;
use crate::server::{Client, ClientKey, Kind, Server};

/// How long a redirected client stays connected.
const GRACE: Duration = Duration::from_millis(100);

impl Server {
    /// Whether one shard owns all slots, so that non-cluster-aware clients can use it.
    pub(in crate::server) fn is_single_shard(&self) -> bool {
        self.routing.has_all_slots()
    }

    /// Whether a client gets standalone semantics. Cluster-aware clients never do, so they see the same
    /// behaviour with any number of shards. No client does during an outgoing slot migration, because changes
    /// are forwarded per slot and each command must stay within one slot.
    pub(crate) fn is_one_server_for(&self, client: &Client) -> bool {
        !client.knows_cluster && self.is_single_shard() && !self.is_exporting()
    }

    /// Called on promotion. Inherits the previous master's record of cross-slot use.
    pub(in crate::server) fn inherit_across_slots(&mut self) {
        let told = self.reported_across_slots_ms().map(Duration::from_millis);
        let last = told.and_then(|ago| self.clock.instant.checked_sub(ago));
        self.connections.combined.note_unlisted(last);
    }

    /// Reports client usage of this master that would not work with multiple shards.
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

    /// Called when another node becomes the master. If clients used this node as a standalone server, closes
    /// all non-cluster-aware clients, as Sentinel does. Their libraries reconnect to the new master and retry
    /// requests, none of which ran here. A redirect would surface as an error and could crash a worker.
    /// Clients that connect later get MOVED.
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

    /// Closes a client once its remaining output has been sent.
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
