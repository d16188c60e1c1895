//! Whether the masters of a new cluster have room for their files. A node loads whatever its source sends, and would be killed.

use kv_core::control::NodeReport;
use kv_wire::Command;

use super::files::Share;
use crate::error::{Error, Result};
use crate::nodes::{Master, Nodes};

/// Fails if a shard has no room for its share. It goes by the limit in the master's report, as moves of slots do.
pub(super) async fn check(nodes: &Nodes, shares: &[Share]) -> Result<()> {
    for (shard, share) in (0..).zip(shares) {
        let report: NodeReport = Master::new(shard).ask(nodes, &Command::new("KV REPORT")).await?;
        let (needed, most) = (share.memory, report.usage.max_bytes);
        // A tenth more is allowed, so that a cluster that was full can be restored at its size. A container has a quarter more.
        if most > 0 && needed > most.saturating_add(most / 10) {
            return Err(Error::NoRoom { shard, needed, most });
        }
    }
    Ok(())
}
