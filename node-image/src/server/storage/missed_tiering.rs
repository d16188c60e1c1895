//! Startup of a node that was down while the operator enabled tiering. Its data may no longer fit in its container, and
//! the operator cannot configure it until it has loaded, so it copies the tiering directives from another node.

use std::path::Path;
use std::time::Duration;

use super::damage::other_voters;
use crate::outside::connect;
use crate::persist::tiering;
use crate::server::Server;
use crate::{notice, warning};

/// Timeout for requests to other nodes, which may be busy moving their values to disk.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Whether this node has missed the switch to tiering.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum MissedTiering {
    #[default]
    Unknown,
    No,
    /// The directives have been stored, and loading must start again.
    Yes,
}

impl MissedTiering {
    /// Called during loading. Asks the other nodes once, when the data has filled half of the container.
    pub(super) fn check(server: &Server) -> Self {
        let known = server.storage.missed_tiering;
        if known != Self::Unknown {
            return known;
        }
        let config =
            server.routing.config().filter(|_| server.routing.is_managed() && !server.storage.spills());
        let Some(config) = config else { return Self::No };
        if kv_cgroup::memory(Path::new("/")).is_none_or(|memory| memory.free > memory.limit / 2) {
            return Self::Unknown;
        }
        let directives = other_voters(&server.routing, config).find_map(|id| {
            server.shared.beat();
            connect(&server.address(id), TIMEOUT).ok()?.call(&["KV", "TIERING"]).ok()
        });
        let Some(directives) = directives else { return Self::No };
        if let Err(error) = tiering::import(&server.config.dir(), &directives) {
            warning!("The shard uses tiering, but its directives cannot be stored: {error}");
            return Self::No;
        }
        notice!("Tiering was enabled while this node was down: loading the data again with tiering");
        Self::Yes
    }
}
