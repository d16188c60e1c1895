//! Checks that the masters of a new cluster have enough memory for their files. A node loads whatever its
//! source sends, so it would otherwise be OOM-killed.

use kv_client::{Master, Nodes};
use kv_core::control::NodeReport;
use kv_wire::Command;

use super::files::Share;
use crate::error::{Error, Result};

/// Fails if a shard's data does not fit in memory. Like slot migration, this uses the limit that the master
/// reports.
pub(super) async fn check(nodes: &Nodes, shares: &[Share]) -> Result<()> {
    for (shard, share) in (0..).zip(shares) {
        let report: NodeReport = Master::new(shard).ask(nodes, &Command::new("KV REPORT")).await?;
        let (needed, most) = (share.memory, report.usage.max_bytes);
        // Allow 10% extra so that a full cluster can be restored at the same size. Containers have 25%
        // headroom.
        if most > 0 && needed > most.saturating_add(most / 10) {
            return Err(Error::NoRoom { shard, needed, most });
        }
    }
    Ok(())
}
