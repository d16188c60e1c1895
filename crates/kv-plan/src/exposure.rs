//! Checks whether clients outside the nodes' network can reach a node that is about to take over.

use crate::view::Seen;

/// Whether a node has an external address.
pub(super) fn is_exposed(seen: &Seen<'_>) -> bool {
    seen.node.address.as_ref().is_some_and(|address| address.external.is_some())
}

/// Whether external clients can be expected to reach a node. Load balancers and proxies need a while to find one that has
/// just started.
pub(super) fn is_reached(seen: &Seen<'_>) -> bool {
    is_exposed(seen) && !seen.node.site.renewed
}

/// Whether the external clients of `from` would fail to connect if they were redirected to `to` now.
pub(super) fn strands_clients(from: &Seen<'_>, to: &Seen<'_>) -> bool {
    is_exposed(from) && !is_reached(to)
}
