//! Support for non-cluster-aware ("plain") clients.
//!
//! While one shard owns all slots, it serves these clients like a standalone server, so a command,
//! transaction or script may span slots. Such use must stop before slots migrate to a second shard, so the
//! node reports the time of the last use to the operator.
//!
//! After a failover or switchover, these clients must find the new master through the Sentinel protocol,
//! because they do not understand redirects. Real Sentinel triggers this by closing the old master's
//! connections. We also close all plain clients if any of them made cross-slot requests, or if they may have come
//! through a Kubernetes Service. Otherwise they may all be cluster clients, so they first get MOVED and are closed
//! shortly afterwards. This is harmless to a cluster client: its in-flight requests have been answered, and it
//! knows the new master.
//!
//! A client that sent `CLIENT CAPA redirect` also gets standalone semantics, but receives MOVED instead of
//! being closed when the master changes.

use std::time::{Duration, Instant};

use kv_core::control::SingleServerUse;

use super::Connections;
use super::combined::Combined;
use crate::command::CommandError;
use crate::server::shard::lease::Lease;
use crate::server::shard::moves::Moves;
use crate::server::{Client, ClientKey, Clients, Clock, Kind, Routing, Side};

/// How long a redirected client stays connected.
const GRACE: Duration = Duration::from_millis(100);

/// How long a plain client that has disconnected still counts, since some connect for each request.
const RECENT: Duration = Duration::from_secs(600);

impl Routing {
    /// Whether a client gets standalone semantics. Cluster-aware clients never do, so they see the same
    /// behaviour with any number of shards. No client does during an outgoing slot migration, because changes
    /// are forwarded per slot and each command must stay within one slot.
    pub(crate) fn is_one_server_for(&self, moves: &Moves, client: &Client) -> bool {
        !client.knows_cluster && self.has_all_slots() && !moves.is_exporting()
    }
}

impl Client {
    /// Whether the client has accessed keys like a client of a standalone server. The data connections of some
    /// cluster clients look the same.
    pub(super) fn is_plain(&self) -> bool {
        let is_ordinary = matches!(self.kind, Kind::Normal) && !self.user.is_peer() && !self.is_proxy;
        is_ordinary && self.has_accessed_keys && !self.knows_cluster
    }

    /// Whether the client may have connected through the Service for the master.
    fn may_use_service(&self) -> bool {
        !self.is_proxy && !self.sentinel && self.side == Side::Internal && self.peer.ip() != self.local.ip()
    }
}

impl Clients {
    /// Whether a plain client is connected, or was active recently.
    pub(in crate::server) fn has_plain_clients(&self, now: Instant) -> bool {
        self.last_closed_plain.is_some_and(|at| now.saturating_duration_since(at) < RECENT)
            || self.iter().any(|(_, client)| client.is_plain())
    }

    /// Closes a client once its remaining output has been sent.
    pub(in crate::server) fn close_when_answered(&mut self, key: ClientKey) {
        if let Some(client) = self.get_mut(key) {
            client.closing = true;
        }
        self.queue_write(key);
    }
}

impl Connections {
    /// Called when a client gets an error. If the error is a redirection, the client may have to be closed later.
    pub(in crate::server) fn note_refusal(
        &mut self,
        clients: &mut Clients,
        routing: &Routing,
        key: ClientKey,
        error: &CommandError,
        now: Instant,
    ) {
        let CommandError::Text(text) = error else { return };
        let elsewhere = text.starts_with("MOVED ") || text.starts_with("CLUSTERDOWN ");
        if elsewhere
            && routing.has_all_slots()
            && let Some(client) = clients.get_mut(key)
            && client.misdirected.is_none()
        {
            client.misdirected = Some(now);
            self.misdirected.push(key);
        }
    }

    /// Closes redirected clients that have not used any cluster command.
    pub(in crate::server) fn close_misdirected(&mut self, clients: &mut Clients, now: Instant) {
        let is_due = |told: Instant| now.saturating_duration_since(told) >= GRACE;
        let (mut lost, mut later) = (Vec::new(), Vec::new());
        for key in std::mem::take(&mut self.misdirected) {
            // The `ClientKey` may have been reused for another client.
            let Some(client) = clients.get(key).filter(|client| !client.can_be_redirected()) else {
                continue;
            };
            match client.misdirected {
                Some(told) if is_due(told) && client.input.is_empty() => lost.push(key),
                Some(_) => later.push(key),
                None => {}
            }
        }
        self.misdirected = later;
        for key in lost {
            clients.close_when_answered(key);
        }
    }
}

impl Combined {
    /// Called on promotion. Inherits the previous master's record of cross-slot use.
    pub(in crate::server) fn inherit_across_slots(&self, lease: &Lease, now: Instant) {
        let told = lease.reported_across_slots_ms().map(Duration::from_millis);
        let last = told.and_then(|ago| now.checked_sub(ago));
        self.note_unlisted(last);
    }

    /// Reports client usage of this master that would not work with multiple shards.
    pub(in crate::server) fn single_server_use(
        &self,
        routing: &Routing,
        clock: Clock,
    ) -> Option<SingleServerUse> {
        let id = routing.id();
        // Report this usage during a switchover too, because the next master inherits the information.
        let leads = routing.config().is_some_and(|config| config.master == id);
        if !leads || !routing.has_all_slots() {
            // An empty value only prompts the operator to send `KV COMBINED`.
            return (leads && self.has_failed_scripts(clock.instant)).then(SingleServerUse::default);
        }
        let across_slots_ms = self.last().map(|last| clock.millis_since(last));
        (across_slots_ms.is_some() || self.has_list())
            .then_some(SingleServerUse { across_slots_ms, database: None })
    }

    /// Called when another node becomes the master. If clients used this node as a standalone server, closes
    /// all non-cluster-aware clients, as Sentinel does. Their libraries reconnect to the new master and retry
    /// requests, none of which ran here. A redirect would surface as an error and could crash a worker.
    /// `is_behind_service` means that this node has just been demoted while a Service routes clients to it. Remote
    /// clients are then closed in any case, and are forwarded if they connect again.
    pub(in crate::server) fn close_non_cluster_clients(
        &mut self,
        clients: &mut Clients,
        routing: &Routing,
        is_behind_service: bool,
    ) {
        let used = std::mem::take(self).last().is_some();
        if !(used || is_behind_service) || !routing.has_all_slots() {
            return;
        }
        // Subscribers stay connected, because they still receive all messages on this node.
        let plain = clients.keys_where(|client| {
            matches!(client.kind, Kind::Normal)
                && !client.user.is_peer()
                && !client.can_be_redirected()
                && !client.is_subscriber()
                && (used || client.may_use_service())
        });
        for key in plain {
            clients.close_when_answered(key);
        }
    }
}
