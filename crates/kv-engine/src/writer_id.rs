//! Passes the writer ID of an active-active master to its successor in a switchover. Each new ID adds
//! metadata to every slot and counter that it writes, at all sites.

use std::time::Duration;

use kv_plan::{Action, Observed};
use tokio::time::timeout;

use super::prober::{NodeHandle, Prober};

/// Clients are waiting, and the successor can pick a new ID instead.
const TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Handover {
    shard: u16,
    from: NodeHandle,
    to: NodeHandle,
}

impl Handover {
    /// Returns the handover that must precede `action`, if the action completes a switchover.
    pub(super) fn before(action: &Action, observed: &Observed, prober: &Prober) -> Option<Self> {
        let Action::Accept { config, first, .. } = action else { return None };
        let shard =
            observed.shards.iter().find(|shard| shard.index == config.shard && *first == config.master)?;
        let mut reports = shard.nodes.iter().filter_map(|node| node.report.as_ref());
        let former = reports.find(|report| report.hands_over_to(config))?;
        Some(Self { shard: config.shard, from: prober.node(former.id)?, to: prober.node(*first)? })
    }

    pub(super) async fn run(self) {
        let steps = async {
            let released = self.from.query_site("KV SITE RELEASE", self.shard, None).await?;
            self.to.query_site("KV SITE ADOPT", self.shard, Some(&released)).await
        };
        let _ = timeout(TIMEOUT, steps).await;
    }
}
