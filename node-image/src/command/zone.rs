//! Makes zone-aware clients notice the zone that the operator has given this node.

use crate::notice;
use crate::server::{Client, Clients};

/// Disconnects Valkey GLIDE clients if the zone has changed. GLIDE reads the zone only when it connects, and may reconnect
/// to a restarted pod before the operator has reached that pod. It would then read from other zones indefinitely.
pub(super) fn announce_change(clients: &mut Clients, before: &str, zone: &str) {
    if zone == before || zone.is_empty() {
        return;
    }
    let outdated = clients.keys_where(|client: &Client| client.lib_name.starts_with("Glide"));
    if !outdated.is_empty() {
        notice!(
            "Closing {} connections of GLIDE clients, so that they learn the zone {zone}",
            outdated.len()
        );
    }
    outdated.into_iter().for_each(|key| clients.close_when_answered(key));
}
