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

use super::Connections;
use crate::command::CommandError;
use crate::server::{ClientKey, Clients, Routing};

/// How long a redirected client stays connected.
const GRACE: Duration = Duration::from_millis(100);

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
        let is_due = |redirected: Instant| now.saturating_duration_since(redirected) >= GRACE;
        let (mut lost, mut later) = (Vec::new(), Vec::new());
        for key in std::mem::take(&mut self.misdirected) {
            // The `ClientKey` may have been reused for another client.
            let Some(client) = clients.get(key).filter(|client| !client.can_be_redirected()) else {
                continue;
            };
            match client.misdirected {
                Some(redirected) if is_due(redirected) && client.input.is_empty() => lost.push(key),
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
